//! An in-memory ensemble with ZooKeeper's semantics, and a connection to it.
//!
//! [`MemoryEnsemble`] is the server: nodes, sessions, watches, and a clock that tests can advance.
//! Its reference is ZooKeeper 3.8 with TTL nodes enabled. [`MemoryConn`] is a session on it.
//!
//! | folder | job |
//! |---|---|
//! | `ensemble` | the tree, sessions and watches, under one lock |
//! | `link` | `MemoryConn`, and the simulated network link that tests can break |
//!
//! Known differences:
//!
//! - Exceeding the soft limit of a quota logs no warning.
//! - A `multi` returns the [`Stat`](crate::Stat) of created nodes, as servers do since 3.8.2.
//! - TTL nodes are deleted exactly when they expire, not at a server's next periodic check.
//! - Dropping a connection closes its session at once, unless the connection is lost.
//! - Expired nodes and sessions end at the next call or [`advance`](MemoryEnsemble::advance). Their
//!   watches fire then. Under Tokio's [paused clock](MemoryConn#paused-time), they end on time.

pub(crate) mod ensemble;
mod link;
#[cfg(test)]
mod tests;

pub use ensemble::MemoryEnsemble;
pub use ensemble::age::MemorySnapshot;
pub use ensemble::local_sessions::LocalSessions;
pub use link::MemoryConn;
