//! The logs and metrics of the ZooKeeper ports and the HTTP API. Nothing here imports from either.
//!
//! | module | question |
//! |---|---|
//! | `audit`, `auditor` | Who wrote what? |
//! | `log` | Which cell is down, and which request is slow? |
//! | `metrics`, `recorder`, `top` | What do the clients cost? |

pub(crate) mod audit;
pub(crate) mod auditor;
pub(crate) mod log;
pub(crate) mod metrics;
pub(crate) mod recorder;
pub(crate) mod top;
