//! Records histories of requests and replies, and checks them against the contract.
//!
//! A [`History`] records all calls on its [connections](History::conn). [`check`](History::check)
//! then decides whether the contract of [`Conn`](zkcells::Conn) allows that history. A [`Workload`]
//! creates one: clients that write and read a few nodes at random, while the test injects faults.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use std::sync::Arc;
//! use zkcells_testkit::history::Workload;
//! use zkcells::{Conn, Error, MemoryEnsemble};
//! let ensemble = MemoryEnsemble::new();
//! let connect = |_| {
//!     let conn: Arc<dyn Conn> = Arc::new(ensemble.connect());
//!     async { Ok::<_, Error>(conn) }
//! };
//! let faults = async { tokio::time::sleep(std::time::Duration::from_millis(50)).await };
//! let (history, ()) = Workload::new(7).run("/registers", connect, faults).await?;
//! let report = history.check();
//! println!("{report}");
//! assert!(report.calls > 0 && report.violations.is_empty());
//! # Ok(()) }
//! ```
//!
//! # What is checked
//!
//! Each node is treated as a register: its data with its version, or nothing.
//!
//! - **Writes are linearizable** ([`Fault::NotLinearizable`]). Creates, sets and deletes, both
//!   applied and rejected because of the node's state, have one order that agrees with real time and
//!   with every reply. After `OutcomeUnknown`, or without a reply, the write may have been applied
//!   at any later time, or never. Any other error means that it was not applied.
//! - **Queued writes take effect as a prefix** ([`Fault::NotAPrefix`]). If a write succeeds, then each write that
//!   was pending on its connection when it was called has been executed. So all nodes must be in one cell, each
//!   connection must be used by one task, and servers must not throttle writes.
//! - **Reads right after a `sync`** of the same node on the same connection are part of that order.
//!   Other reads may be stale, as with ZooKeeper.
//! - **Reads never go back** ([`Fault::WentBack`]) on one connection: they are never older than an
//!   earlier read or write of that connection, across all its sessions.
//! - **Reads show what was written** ([`Fault::NeverWritten`]): data of a write that did not fail.
//!   All reads of one transaction agree.
//!
//! The search for this order takes longer the more calls on one node overlap, writes of unknown
//! outcome included. A history that it cannot decide is a violation ([`Fault::Undecided`]), never a
//! pass. Use fewer than 10 clients, and at most 10,000 calls per node; a [`Workload`] moves on to new
//! nodes before that.
//!
//! A history is only conclusive if it is long enough and if the faults happened. Tests must
//! assert both.

mod check;
mod conn;
mod record;
mod register;
mod report;
mod search;
mod workload;

pub use conn::HistoryConn;
pub use record::History;
pub use report::{Fault, Report, Violation};
pub use workload::Workload;
