//! An in-memory ensemble with ZooKeeper's semantics, and a connection to it.
//!
//! [`MemoryQuorum`] is the server: nodes, sessions, watches, and a clock that tests can advance.
//! Its reference is ZooKeeper 3.8 with TTL nodes enabled. [`MemoryConn`] is a session on it.
//!
//! | folder | job |
//! |---|---|
//! | `quorum` | the tree, sessions and watches, under one lock |
//! | `link` | `MemoryConn`, and the simulated network link that tests can break |
//! | `served` | executes the requests of network clients, for the test server |
//!
//! Known differences:
//!
//! - Exceeding the soft limit of a quota logs no warning.
//! - A `multi` returns the [`Stat`](crate::Stat) of created nodes, as servers do since 3.8.2.
//! - TTL nodes are deleted exactly when they expire, not at a server's next periodic check.
//! - Dropping a connection closes its session at once, unless the connection is lost.
//! - Expired nodes and sessions end at the next call or [`advance`](MemoryQuorum::advance). Their
//!   watches fire then. Under Tokio's [paused clock](MemoryConn#paused-time), they end on time.

mod link;
mod quorum;
#[cfg(feature = "unstable")]
pub(crate) mod served;
#[cfg(test)]
mod tests;

pub use link::MemoryConn;
pub use quorum::MemoryQuorum;
pub use quorum::age::MemorySnapshot;
pub use quorum::local_sessions::LocalSessions;
