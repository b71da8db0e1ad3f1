//! The operations whose round trips a test limits and a benchmark compares with other libraries.

use std::any::Any;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use zkcells::recipes::{DoubleBarrier, Election, Lock, Queue, Semaphore};
use zkcells::view::{self, ViewOptions};
use zkcells::{Conn as _, ConnExt as _, Mode, Result, ZkConn, ZkPath, tree, wildcard};

use super::clients::connect;
use super::soon;
use crate::cells::fresh_root;
use crate::proxy::LockStepProxy;

/// The longest that the local cells grant. Each count has a new session, so it sees no pings or lease renewals.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);
const PERMITS: u32 = 3;

/// One operation on one set of nodes.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name of its row in reports.
    pub name: &'static str,
    /// What is counted.
    pub operation: Operation,
    /// What exists before.
    pub fixture: Fixture,
    /// The most round trips that zkcells may take.
    pub limit: usize,
}

/// An operation on or below the top node of a [`Fixture`]. Recipes are new values, and have no other contenders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Opens a session, and reads the top node. All other operations have a session already.
    ConnectAndGet,
    /// Acquires the lock `lock`.
    Lock,
    /// Acquires a permit of the semaphore `semaphore`, which has been used before.
    Semaphore,
    /// Wins the election at the child `election`.
    Election,
    /// Enters the double barrier `barrier` as its only party.
    DoubleBarrier,
    /// Enters that barrier with two parties at once.
    TwoParties,
    /// Puts an item into the queue `queue`, which has been used before.
    FirstPut,
    /// Like `FirstPut`, with a value that has put an item already.
    LaterPut,
    /// Finds the paths that match `tablets/*/action`.
    Resolve,
    /// Reads the nodes that match `tablets/*/action`.
    ReadMatches,
    /// Loads a view of `tablets/*/action`.
    View,
    /// Reads the subtree `tablets`.
    ReadTree,
}

/// The nodes below a new top node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fixture {
    /// No nodes.
    Empty,
    /// A child with this name. It is persistent, because servers delete empty containers at any time.
    Directory(&'static str),
    /// `tablets`, with this number of children. Each has 100 bytes, and the children `action` and `actionlog`.
    Tablets(usize),
}

impl Fixture {
    /// The number of nodes called `action`, all of which a bulk read must find.
    pub fn actions(self) -> usize {
        match self {
            Fixture::Empty | Fixture::Directory(_) => 0,
            Fixture::Tablets(count) => count,
        }
    }
}

/// All scenarios. The limits for 10,000 tablets have some slack, because their pace depends on measured times.
pub const SCENARIOS: [Scenario; 19] = {
    use Fixture::{Directory, Empty, Tablets};
    const fn row(
        name: &'static str,
        operation: Operation,
        fixture: Fixture,
        limit: usize,
    ) -> Scenario {
        Scenario { name, operation, fixture, limit }
    }
    [
        row("connect and get", Operation::ConnectAndGet, Empty, 4),
        row("lock", Operation::Lock, Directory("lock"), 1),
        row("lock, no directory", Operation::Lock, Empty, 2),
        row("semaphore", Operation::Semaphore, Empty, 1),
        row("election", Operation::Election, Directory("election"), 2),
        row("election, no directory", Operation::Election, Empty, 3),
        row("double barrier", Operation::DoubleBarrier, Directory("barrier"), 3),
        row("double barrier, two parties", Operation::TwoParties, Directory("barrier"), 5),
        row("double barrier, no directory", Operation::DoubleBarrier, Empty, 4),
        row("queue, first put", Operation::FirstPut, Empty, 2),
        row("queue, later put", Operation::LaterPut, Empty, 1),
        row("wildcard resolve, 1,000 tablets", Operation::Resolve, Tablets(1000), 2),
        row("wildcard resolve, 10,000 tablets", Operation::Resolve, Tablets(10_000), 15),
        row("wildcard read, 1,000 tablets", Operation::ReadMatches, Tablets(1000), 3),
        row("wildcard read, 10,000 tablets", Operation::ReadMatches, Tablets(10_000), 17),
        row("view, 1,000 tablets", Operation::View, Tablets(1000), 4),
        row("view, 10,000 tablets", Operation::View, Tablets(10_000), 18),
        row("tree read, 1,000 tablets", Operation::ReadTree, Tablets(1000), 9),
        row("tree read, 10,000 tablets", Operation::ReadTree, Tablets(10_000), 22),
    ]
};

/// A lock-step proxy in front of a server, and the fixtures on that server.
pub struct RoundTripRig {
    /// The proxy for all counted clients.
    pub proxy: LockStepProxy,
    /// Bypasses the proxy.
    direct: Arc<ZkConn>,
    root: String,
    /// The sizes of the tablet fixtures that exist.
    tablet_counts: HashSet<usize>,
}

impl RoundTripRig {
    /// Connects to `server`, given as `host:port`, and starts the proxy.
    pub async fn start(server: &str) -> RoundTripRig {
        RoundTripRig {
            proxy: LockStepProxy::start(server).await.unwrap(),
            direct: connect(server, SESSION_TIMEOUT).await,
            root: format!("/{}", fresh_root()),
            tablet_counts: HashSet::new(),
        }
    }

    /// Creates `fixture`, and returns its top node. Tablets are only read, so they are created once.
    pub async fn create(&mut self, fixture: Fixture) -> String {
        let top = match fixture {
            Fixture::Empty | Fixture::Directory(_) => format!("{}/{}", self.root, fresh_root()),
            Fixture::Tablets(count) => format!("{}/{count}", self.root),
        };
        let nodes = match fixture {
            Fixture::Empty => vec![(top.clone(), String::new())],
            Fixture::Directory(name) => vec![(format!("{top}/{name}"), String::new())],
            Fixture::Tablets(count) if self.tablet_counts.insert(count) => tablets(&top, count),
            Fixture::Tablets(_) => return top,
        };
        tree::create_many(&self.direct, nodes, Mode::Persistent).await.unwrap();
        top
    }

    /// Opens a session through the proxy.
    pub async fn connect(&self) -> Arc<ZkConn> {
        connect(&self.proxy.addr(), SESSION_TIMEOUT).await
    }

    /// Returns the round trips that zkcells takes for `scenario`.
    pub async fn count(&mut self, scenario: Scenario) -> usize {
        let top = self.create(scenario.fixture).await;
        let conn = self.connect().await;
        let queue = Queue::new(conn.clone(), format!("{top}/queue"));
        self.prepare(scenario.operation, &queue, &top).await.unwrap();
        let operation = async || self.run(scenario, &conn, &queue, &top).await.unwrap();
        let (kept, round_trips) = soon(scenario.name, self.proxy.count(operation)).await;
        drop(kept);
        conn.close().await.unwrap();
        round_trips
    }

    /// Deletes all fixtures.
    pub async fn clean_up(self) {
        tree::remove_all(&self.direct, &self.root).await.unwrap();
        self.direct.close().await.unwrap();
    }

    /// Makes the earlier use of a recipe that `operation` assumes.
    async fn prepare(&self, operation: Operation, queue: &Queue, top: &str) -> Result<()> {
        let direct = self.direct.clone();
        match operation {
            Operation::Semaphore => {
                let semaphore = Semaphore::new(direct, format!("{top}/semaphore"), PERMITS);
                semaphore.acquire().await?.release().await;
            }
            Operation::FirstPut => Queue::new(direct, format!("{top}/queue")).put("item").await?,
            Operation::LaterPut => queue.put("item").await?,
            _ => {}
        }
        Ok(())
    }

    /// Runs the operation of `scenario`. Returns its result, because dropping a guard or a view sends requests.
    async fn run(
        &self,
        scenario: Scenario,
        conn: &Arc<ZkConn>,
        queue: &Queue,
        top: &str,
    ) -> Result<Box<dyn Any>> {
        let conn = conn.clone();
        let pattern = format!("{top}/tablets/*/action");
        let actions = scenario.fixture.actions();
        Ok(match scenario.operation {
            Operation::ConnectAndGet => {
                let conn = self.connect().await;
                conn.get(top).await?;
                Box::new(conn)
            }
            Operation::Lock => Box::new(Lock::new(conn, format!("{top}/lock")).acquire().await?),
            Operation::Semaphore => {
                let semaphore = Semaphore::new(conn, format!("{top}/semaphore"), PERMITS);
                Box::new(semaphore.acquire().await?)
            }
            Operation::Election => {
                Box::new(Election::new(conn, format!("{top}/election")).campaign().await?)
            }
            Operation::DoubleBarrier => {
                let barrier = DoubleBarrier::new(conn, format!("{top}/barrier"), "only", 1);
                Box::new(barrier.enter().await?)
            }
            Operation::TwoParties => {
                let [one, other] = ["a", "b"]
                    .map(|id| DoubleBarrier::new(conn.clone(), format!("{top}/barrier"), id, 2));
                Box::new(tokio::try_join!(one.enter(), other.enter())?)
            }
            Operation::FirstPut | Operation::LaterPut => {
                queue.put("item").await?;
                Box::new(())
            }
            Operation::Resolve => {
                let paths = wildcard::resolve(&conn, pattern.as_str()).await?.complete()?;
                assert_eq!(paths.len(), actions);
                Box::new(paths)
            }
            Operation::ReadMatches => {
                let nodes = wildcard::read(&conn, pattern.as_str()).await?.complete()?;
                assert_eq!(nodes.len(), actions);
                Box::new(nodes)
            }
            Operation::View => {
                let view = view::watch(conn, pattern.as_str(), ViewOptions::default())?;
                view.ready().await?;
                assert_eq!(view.nodes().complete()?.len(), actions);
                Box::new(view)
            }
            Operation::ReadTree => {
                let nodes = tree::read(conn, format!("{top}/tablets"));
                let paths: Vec<ZkPath> = nodes.map_ok(|(path, _)| path).try_collect().await?;
                assert_eq!(paths.iter().filter(|path| path.name() == "action").count(), actions);
                Box::new(paths)
            }
        })
    }
}

/// Returns the paths and data of `count` tablets, as Vitess stores them.
fn tablets(top: &str, count: usize) -> Vec<(String, String)> {
    let mut nodes = Vec::new();
    for n in 0..count {
        let tablet = format!("{top}/tablets/{n:010}");
        nodes.push((format!("{tablet}/action"), "idle".to_owned()));
        nodes.push((format!("{tablet}/actionlog"), "empty".to_owned()));
        nodes.push((tablet, "x".repeat(100)));
    }
    nodes
}
