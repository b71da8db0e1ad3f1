//! Three parties of a double or cyclic barrier, one of them behind a proxy.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;
use tokio::task::JoinHandle;
use zkcells::recipes::{CyclicBarrier, DoubleBarrier, Inside};
use zkcells::{ConnExt as _, Error, ErrorKind, Mode, ZkConn};
use zkcells_testkit::proxy::{Direction, Fate, LogEntry, OpKind};
use zkcells_wire::OpCode;

use crate::support::clients::Clients;
use crate::support::{all_replied, soon, until, within};

pub const PARTIES: usize = 3;
/// The id of the party behind the proxy. It sorts between the ids of the other parties.
pub const FAULTY: &str = "m";

/// A barrier at which parties wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Double,
    /// A cyclic barrier that breaks if a party fails.
    Strict,
    /// A cyclic barrier that tolerates failures.
    Tolerant,
}

pub const KINDS: [Kind; 3] = [Kind::Double, Kind::Strict, Kind::Tolerant];

/// A party that may still be waiting.
pub type Party = JoinHandle<Result<Passed, Error>>;

/// The result of a party that has passed.
#[derive(Debug)]
pub enum Passed {
    Inside(Box<Inside>),
    Index(usize),
}

impl Kind {
    /// The kind of write with which a party arrives.
    pub fn arrival_op(self) -> OpKind {
        match self {
            Kind::Double => OpKind::Create,
            Kind::Strict | Kind::Tolerant => OpKind::Multi,
        }
    }

    pub fn is_cyclic(self) -> bool {
        self != Kind::Double
    }

    fn barrier(self, conn: &Arc<ZkConn>, path: &str) -> CyclicBarrier {
        let barrier = CyclicBarrier::new(conn.clone(), path, PARTIES);
        if self == Kind::Tolerant { barrier.with_tolerated_failures() } else { barrier }
    }
}

/// A barrier and its clients.
pub struct BarrierRig {
    pub kind: Kind,
    clients: Clients,
}

impl Deref for BarrierRig {
    type Target = Clients;

    fn deref(&self) -> &Clients {
        &self.clients
    }
}

impl BarrierRig {
    /// Connects the clients, and creates the node of the barrier.
    ///
    /// So all later requests come from parties.
    pub async fn new(kind: Kind, server: &str, healthy: &str, session_timeout: Duration) -> Self {
        let name = format!("{kind:?}");
        let clients = Clients::new(&name, server, healthy, session_timeout).await;
        clients.healthy.create(&clients.path, "", Mode::Persistent).await.unwrap();
        clients.settle().await;
        BarrierRig { kind, clients }
    }

    /// Starts a party.
    pub fn start(&self, conn: &Arc<ZkConn>, id: &str) -> Party {
        match self.kind {
            Kind::Double => {
                let party = DoubleBarrier::new(conn.clone(), &self.path, id, PARTIES);
                tokio::spawn(async move { party.enter().await.map(Box::new).map(Passed::Inside) })
            }
            Kind::Strict | Kind::Tolerant => {
                let party = self.kind.barrier(conn, &self.path);
                tokio::spawn(async move { party.wait().await.map(Passed::Index) })
            }
        }
    }

    /// Starts a party, and waits for its node.
    pub async fn arrive(&self, conn: &Arc<ZkConn>, id: &str) -> Party {
        let before = self.nodes().await.len();
        let party = self.start(conn, id);
        let has_node = || async {
            assert!(!party.is_finished(), "the party did not wait");
            self.nodes().await.len() > before
        };
        until("the node of the party", has_node).await;
        party
    }

    /// Starts the party behind the proxy after `before` others, and waits for its watches.
    pub async fn wait_after(&self, before: usize) -> (Party, Vec<Party>) {
        let mut others = Vec::new();
        for _ in 0..before {
            others.push(self.arrive(&self.healthy, "a").await);
        }
        let faulty = self.arrive(&self.faulty, FAULTY).await;
        until("the watches of the party", || async { self.has_watches(before) }).await;
        (faulty, others)
    }

    /// Whether the party behind the proxy has set all its watches.
    fn has_watches(&self, before: usize) -> bool {
        let log = self.proxy.log();
        if !all_replied(&log) {
            return false;
        }
        if self.kind.is_cyclic() {
            let arrived = log.iter().rposition(|entry| {
                entry.kind == Some(OpKind::Multi) && entry.direction == Direction::ToClient
            });
            return arrived
                .is_some_and(|at| log[at..].iter().any(|entry| entry.is_request(OpKind::Read)));
        }
        let reads: Vec<_> = log.iter().filter(|entry| entry.is_request(OpKind::Read)).collect();
        let count = |ops: &[OpCode], below: &str| {
            let path = format!("{}{below}", self.path);
            let matches = |entry: &&&LogEntry| {
                entry.op.is_some_and(|op| ops.contains(&op)) && entry.paths.contains(&path)
            };
            reads.iter().filter(matches).count()
        };
        let own = format!("/{FAULTY}");
        // A party watches `ready` and its own node, and reads the list and one of the others. The first
        // party by name also reads the list at each change.
        let lists = if before == 0 { 2 } else { 1 };
        count(&[OpCode::Exists], "/ready") >= 1
            && count(&[OpCode::MultiRead, OpCode::GetData], "/a") >= before.min(1)
            && count(&[OpCode::Exists], &own) >= 1
            && count(&[OpCode::GetChildren, OpCode::GetChildren2], "") >= lists
    }

    /// Starts the other parties that are missing if `before` of them have arrived.
    pub fn start_missing(&self, before: usize) -> Vec<Party> {
        let mut missing = Vec::new();
        if before < 1 {
            missing.push(self.start(&self.healthy, "a"));
        }
        missing.push(self.start(&self.third, "z"));
        missing
    }

    /// The names of the parties' nodes.
    pub async fn nodes(&self) -> Vec<String> {
        self.healthy.sync(&self.path).await.unwrap();
        let mut names = match self.healthy.children(&self.path).await {
            Ok(children) => children.names,
            Err(err) if err.kind() == ErrorKind::NoNode => Vec::new(),
            Err(err) => panic!("{err}"),
        };
        names.retain(|name| {
            name != "ready"
                && !name.starts_with("foreign")
                && (!self.kind.is_cyclic() || name.starts_with("party-"))
        });
        names
    }

    /// Waits until no party has a node.
    pub async fn until_no_nodes(&self) {
        until("the end of all nodes", || async { self.nodes().await.is_empty() }).await;
    }

    /// The state of a cyclic barrier.
    pub async fn state(&self) -> Value {
        self.healthy.sync(&self.path).await.unwrap();
        serde_json::from_slice(&self.healthy.get(&self.path).await.unwrap().data).unwrap()
    }

    pub async fn reset(&self) {
        self.kind.barrier(&self.healthy, &self.path).reset().await.unwrap();
    }

    /// How many requests of this kind have reached the server.
    pub fn delivered(&self, op: OpKind) -> usize {
        let log = self.proxy.log();
        let delivered = |entry: &&LogEntry| entry.is_request(op) && entry.fate == Fate::Passed;
        log.iter().filter(delivered).count()
    }

    /// Waits until all parties have passed, in one generation or round, and have left.
    pub async fn pass(&self, parties: Vec<Party>) {
        assert_eq!(parties.len(), PARTIES);
        self.leave(passed_all(parties).await).await;
    }

    /// Checks that all parties passed together, and lets them leave. No node may be left.
    pub async fn leave(&self, parties: Vec<Passed>) {
        let mut inside = Vec::new();
        let mut indexes = Vec::new();
        for party in parties {
            match party {
                Passed::Inside(party) => inside.push(*party),
                Passed::Index(index) => indexes.push(index),
            }
        }
        if self.kind.is_cyclic() {
            indexes.sort_unstable();
            assert!(indexes.iter().copied().eq(0..PARTIES), "{indexes:?}");
            assert_eq!(self.nodes().await, [""; 0]);
            return;
        }
        assert!(inside.iter().all(|party| party.token() == inside[0].token()), "two rounds");
        assert!(inside.iter().all(|party| party.is_valid()));
        exit_all(inside).await;
        self.assert_no_nodes().await;
    }

    /// Fails if a double barrier has left a node.
    pub async fn assert_no_nodes(&self) {
        assert_eq!(self.nodes().await, [""; 0]);
        let ready = self.healthy.exists(format!("{}/ready", self.path)).await.unwrap();
        assert!(ready.is_none(), "`ready` is left");
    }

    /// Three new parties pass.
    pub async fn pass_next(&self) {
        let ids = [(&self.healthy, "a"), (&self.third, "m"), (&self.third, "z")];
        self.pass(ids.map(|(conn, id)| self.start(conn, id)).into()).await;
    }

    /// Lets three parties enter a double barrier.
    pub async fn enter(&self, parties: [(&Arc<ZkConn>, &str); PARTIES]) -> [Inside; PARTIES] {
        let parties = parties.map(|(conn, id)| self.start(conn, id));
        let inside = passed_all(parties.into()).await.into_iter().map(|party| match party {
            Passed::Inside(party) => *party,
            Passed::Index(_) => panic!("{party:?}"),
        });
        inside.collect::<Vec<_>>().try_into().unwrap()
    }
}

/// Lets all parties exit a double barrier.
pub async fn exit_all(inside: impl IntoIterator<Item = Inside>) {
    for exited in soon("the exits", join_all(inside.into_iter().map(Inside::exit))).await {
        exited.unwrap();
    }
}

/// Waits until a party has passed.
pub async fn passed(party: Party) -> Passed {
    soon("the party", party).await.unwrap().unwrap()
}

/// Waits until all these parties have passed.
pub async fn passed_all(parties: Vec<Party>) -> Vec<Passed> {
    join_all(parties.into_iter().map(passed)).await
}

/// Waits until a party has passed, for `limit` at most.
pub async fn passed_within(limit: Duration, party: Party) -> Passed {
    within(limit, "the party", party).await.unwrap().unwrap()
}

/// Waits until a party fails with an error of this kind.
pub async fn failed(party: Party, kind: ErrorKind) -> Error {
    let err = soon("the error", party).await.unwrap().expect_err("the party passed");
    assert_eq!(err.kind(), kind, "{err}");
    err
}

/// Waits until an operation fails.
pub async fn error_of<T: std::fmt::Debug>(
    operation: impl Future<Output = Result<T, Error>>,
) -> Error {
    soon("the error", operation).await.expect_err("the operation succeeded")
}
