//! How the gateway reaches a cell.
//!
//! | module | question |
//! |---|---|
//! | `running_cell` | When do the links of a cell start and end? |
//! | `cell`, `link` | How is a connection to that ensemble opened? |
//! | `slots` | Who gets a connection when the gateway is full? |
//! | `link_task` | How does the shared link survive a break? |
//! | `sync_link` | How does a `sync` avoid holding up other readers? |

pub(crate) mod cell;
pub(crate) mod link;
mod link_task;
pub(crate) mod running_cell;
pub(crate) mod slots;
mod sync_link;
