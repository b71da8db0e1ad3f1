//! How the gateway reaches a cell.
//!
//! | module | question |
//! |---|---|
//! | `running_cell` | Which ensemble serves the cell now? |
//! | `cell`, `link` | How is a connection to that ensemble opened? |
//! | `link_task` | How does the shared link survive a break? |
//! | `fence`, `fence_task` | Is the cell still on these servers, or has `zk split` paused or moved it? |
//! | `probe` | Could the gateway use the servers to which `zk split` is about to move the cell? |

pub(crate) mod cell;
pub(crate) mod fence;
mod fence_task;
pub(crate) mod link;
mod link_task;
mod probe;
pub(crate) mod running_cell;
