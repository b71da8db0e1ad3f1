//! What observes the clients of a gateway. Nothing here knows the ports or the cache.
//!
//! | module | question |
//! |---|---|
//! | `audit`, `auditor` | Who wrote what? |
//! | `log` | Which cell is down, and which request is slow? |
//! | `metrics`, `recorder`, `top` | What do the clients cost? |
//! | `rate_limit` | Who must wait? |

pub(crate) mod audit;
pub(crate) mod auditor;
pub(crate) mod log;
pub(crate) mod metrics;
pub(crate) mod rate_limit;
pub(crate) mod recorder;
pub(crate) mod top;
