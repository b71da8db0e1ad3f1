//! How the gateway reaches a cell.
//!
//! | module | question |
//! |---|---|
//! | `running_cell` | Which ensemble serves the cell now? |
//! | `cell`, `link` | How is a connection to that ensemble opened? |
//! | `link_task` | How does the shared link survive a break? |

pub(crate) mod cell;
pub(crate) mod link;
mod link_task;
pub(crate) mod running_cell;
