//! An in-memory ensemble with ZooKeeper's semantics, and a connection to it.
//!
//! [`MemoryEnsemble`] is the server: nodes, sessions, watches, and a clock that tests can advance.
//! [`MemoryConn`] is a session on it, and lists the differences from ZooKeeper.
//!
//! | folder | job |
//! |---|---|
//! | `ensemble` | the tree, sessions and watches, under one lock |
//! | `link` | `MemoryConn`, and the simulated network link that tests can break |

pub(crate) mod ensemble;
mod link;
#[cfg(test)]
mod tests;

pub use ensemble::MemoryEnsemble;
pub use ensemble::age::MemorySnapshot;
pub use ensemble::local_sessions::LocalSessions;
pub use link::MemoryConn;
