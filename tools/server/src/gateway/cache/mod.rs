//! The cache of one cell, and how the clients of the read port share it. It has no I/O.
//!
//! | module | question |
//! |---|---|
//! | `shared_link` | Which requests go to the server, and what becomes of its frames? |
//! | `entries`, `counts` | What is cached, who watches it, and how often does it serve a read? |
//! | `peer` | How do results and events reach a client? |
//! | `position` | Which events has a client missed between two connections? |

pub(crate) mod counts;
pub(crate) mod entries;
pub(crate) mod peer;
pub(crate) mod position;
pub(crate) mod shared_link;
