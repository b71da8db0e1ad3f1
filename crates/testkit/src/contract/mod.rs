//! The contract suite: one test per promise, for any connection.
//!
//! [`contract_suite!`](crate::contract_suite) creates one test for each clause. So a failure names
//! both the promise and the connection that broke it:
//!
//! ```
//! use std::sync::Arc;
//! use std::time::Duration;
//! use zkcells_testkit::contract::Subject;
//! use zkcells::{Auth, Conn, MemoryEnsemble, Pending, SessionOptions, ZkPath};
//!
//! struct Memory(MemoryEnsemble);
//!
//! impl Subject for Memory {
//!     fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
//!         let options = auth.into_iter().fold(SessionOptions::default(), SessionOptions::with_auth);
//!         Pending::ready(Ok(Arc::new(self.0.connect_with(options))))
//!     }
//!     fn top(&self) -> ZkPath {
//!         ZkPath::root()
//!     }
//!     fn advance(&self, by: Duration) {
//!         self.0.advance(by);
//!     }
//! }
//!
//! zkcells_testkit::contract_suite!(memory, Memory(MemoryEnsemble::new()));
//! # fn main() {}
//! ```
//!
//! All clauses were observed on ZooKeeper 3.8.0. If a fake and ZooKeeper differ, ZooKeeper is
//! right.
//!
//! Clauses do not sleep. They wait for a watch or a reply. To prove that a watch did *not* fire,
//! they write and read in the same session, because servers send events in order with replies.
#![allow(clippy::unwrap_used, reason = "clauses are tests: what they unwrap is what they assert")]

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use zkcells::{Auth, Conn, Pending, ZkPath};

pub use self::bench::{Bench, password};
pub use self::suite::clauses;

#[doc(hidden)]
pub mod acls;
mod bench;
#[doc(hidden)]
pub mod create;
#[doc(hidden)]
pub mod delete;
#[doc(hidden)]
pub mod ephemerals;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod lost_writes;
#[doc(hidden)]
pub mod multi;
#[doc(hidden)]
pub mod order;
#[doc(hidden)]
pub mod read;
#[doc(hidden)]
pub mod read_many;
#[doc(hidden)]
pub mod sequences;
#[doc(hidden)]
pub mod sessions;
#[doc(hidden)]
pub mod stats;
mod suite;
#[doc(hidden)]
pub mod tree_watches;
#[doc(hidden)]
pub mod watches;
#[doc(hidden)]
pub mod write;

/// The timeout for anything that must happen.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Servers check for expired nodes only once a minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The time limit of a clause. All sessions share one thread, so a clause can take minutes on a busy machine.
const CLAUSE_TIMEOUT: Duration = Duration::from_secs(600);

/// A tree to test, and how to connect to it.
pub trait Subject: Send + Sync + 'static {
    /// Opens a new session with these credentials.
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>>;

    /// The node below which the suite may write, as callers of the connections spell it.
    ///
    /// It is created if it is missing. Nodes that clauses create below it are not deleted.
    fn top(&self) -> ZkPath;

    /// Advances the clock of the ensemble by `by`, if tests can do that.
    ///
    /// With real servers the suite waits instead. They check for expired container and TTL nodes
    /// once a minute, unless `znode.container.checkIntervalMs` says otherwise.
    fn advance(&self, by: Duration) {
        let _ = by;
    }
}

/// One test of the contract.
// A pointer and a box: a generic runner would be compiled for each subject and each clause.
pub type Clause = fn(Bench) -> Pin<Box<dyn Future<Output = ()>>>;

/// Runs one clause with `subject`, on a new runtime.
///
/// # Panics
///
/// If the subject breaks the promise, or takes longer than ten minutes.
pub fn run(subject: impl Subject, clause: Clause) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let held = async { clause(Bench::new(subject).await).await };
        let done = tokio::time::timeout(CLAUSE_TIMEOUT, held).await;
        assert!(done.is_ok(), "the clause hangs");
    });
}

#[cfg(test)]
mod tests {
    use zkcells::{Session, Stat, TreeWatch, Watch};

    use super::*;

    #[test]
    fn futures_and_watches_are_send() {
        fn owned<T: Send + 'static>() {}
        owned::<Pending<Stat>>();
        owned::<Pending<(Stat, Watch)>>();
        owned::<Watch>();
        owned::<TreeWatch>();
        owned::<Session>();
        owned::<Arc<dyn Conn>>();
    }
}
