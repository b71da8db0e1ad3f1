//! What an idle client costs its servers. A fleet multiplies each cost by thousands.

mod costs;
mod refusals;

use std::any::Any;
use std::future::pending;
use std::ops::ControlFlow;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use tokio::task::JoinSet;
use zkcells::mirror::Mirror;
use zkcells::naming::{self, ServiceEntry};
use zkcells::recipes::{
    Election, Group, Lock, Membership, PidNode, Queue, Semaphore, ShardLock, TypedNode,
};
use zkcells::view::{self, TreeView, ViewOptions};
use zkcells::{
    BoxError, CacheOptions, CachedConn, Cells, ConnExt as _, MemoryConn, MemoryEnsemble, MetaConn,
    Mode, SessionOptions, ZkConn, tree,
};

/// The parent of the nodes that views, preloads and mirrors read.
const CONFIG: &str = "/config";
/// One of those nodes.
const VALUE: &str = "/config/0";
const NODES: usize = 1000;
const NODE_BYTES: usize = 100;

/// What a client does while nothing changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Session,
    /// A `MetaConn` that uses one of ten cells.
    OneOfTenCells,
    PidNode,
    Member,
    /// A member that sets its data each second.
    UpdatingMember,
    Registration,
    LockHolder,
    Leader,
    PermitHolder,
    ShardHolder,
    LockWaiter,
    Candidate,
    Observer,
    QueueWorker,
    TreeView,
    WildcardView,
    LiveValue,
    MemberList,
    /// A cache with `max_stale`.
    Cache,
    /// A preload with `max_stale`.
    Preload,
    /// A preload without it.
    RefreshedPreload,
    /// Both sessions of a mirror.
    Mirror,
}

/// Keeps a role running until it is dropped.
struct Running {
    _handles: Box<dyn Any>,
    /// The calls that wait for as long as nothing changes.
    waits: JoinSet<()>,
}

impl Running {
    fn has_stopped_waiting(&mut self) -> bool {
        self.waits.try_join_next().is_some()
    }
}

impl Role {
    /// Starts a client of `ensemble` in this role, which connects to `hosts`.
    async fn start(
        self,
        ensemble: &MemoryEnsemble,
        hosts: &str,
        timeout: Duration,
    ) -> zkcells::Result<Running> {
        let options = SessionOptions::default().with_session_timeout(timeout);
        let conn = ZkConn::new(hosts, options.clone())?;
        let other = ensemble.connect();
        create_config(&other).await?;
        let stale = CacheOptions::default().with_max_stale(Duration::from_secs(3600));
        let mut waits = JoinSet::new();
        let handles: Box<dyn Any> = match self {
            Role::Session => Box::new((conn.session("/").await?, conn)),
            Role::OneOfTenCells => {
                let cells = (0..10).fold(Cells::builder(), |cells, number| {
                    cells.cell(format!("cell{number}"), hosts)
                });
                let conn = MetaConn::new(cells.session_options(options).build()?);
                Box::new((conn.session("/zk/cell0").await?, conn))
            }
            Role::PidNode => Box::new(PidNode::new(conn, "/pid").hold().await?),
            Role::Member => Box::new(Group::new(conn, "/web").join("me", [0; 10_000]).await?),
            Role::UpdatingMember => {
                let member = Group::new(conn, "/web").join("me", "").await?;
                Box::new(waits.spawn(update_forever(member)))
            }
            Role::Registration => {
                Box::new(naming::register(conn, "/web", ServiceEntry::host("me")).await?)
            }
            Role::LockHolder => Box::new(Lock::new(conn, "/lock").acquire().await?),
            Role::Leader => Box::new(Election::new(conn, "/led").campaign().await?),
            Role::PermitHolder => Box::new(Semaphore::new(conn, "/permits", 3).acquire().await?),
            Role::ShardHolder => {
                let shards = ShardLock::new(conn, "/shards").with_wait_time(Duration::ZERO);
                Box::new(shards.acquire().await?)
            }
            Role::LockWaiter => {
                let holder = Lock::new(other, "/lock").acquire().await?;
                waits.spawn(Lock::new(conn, "/lock").acquire().map(drop));
                Box::new(holder)
            }
            Role::Candidate => {
                let leader = Election::new(other, "/led").campaign().await?;
                let lead = |_| pending::<Result<ControlFlow<()>, BoxError>>();
                let run = async move { Election::new(conn, "/led").run(pending(), lead).await };
                waits.spawn(run.map(drop));
                Box::new(leader)
            }
            Role::Observer => {
                let leader = Election::new(other, "/led").campaign().await?;
                waits.spawn(Election::new(conn, "/led").observe().count().map(drop));
                Box::new(leader)
            }
            Role::QueueWorker => Box::new(waits.spawn(Queue::new(conn, "/queue").take().map(drop))),
            Role::TreeView => {
                let view = TreeView::new(conn, CONFIG, ViewOptions::default())?;
                view.ready().await?;
                Box::new(view)
            }
            Role::WildcardView => {
                let view = view::watch(conn, "/config/*", ViewOptions::default())?;
                view.ready().await?;
                Box::new(view)
            }
            Role::LiveValue => Box::new(TypedNode::<String>::new(conn, VALUE).follow().await?),
            Role::MemberList => {
                let member = Group::new(other, "/web").join("other", "").await?;
                Box::new((member, Group::new(conn, "/web").follow()?))
            }
            Role::Cache => {
                let cache = CachedConn::new(conn, stale);
                cache.get(VALUE).await?;
                Box::new(cache)
            }
            Role::Preload => Box::new(CachedConn::new(conn, stale.with_preload(CONFIG)?)),
            Role::RefreshedPreload => {
                Box::new(CachedConn::new(conn, CacheOptions::default().with_preload(CONFIG)?))
            }
            Role::Mirror => {
                let options = options.with_auth(zkcells::Auth::digest("mirror", "secret"));
                let mirror = Mirror::start(conn, CONFIG, ZkConn::new(hosts, options)?, "/copy")?;
                mirror.ready().await?;
                Box::new(mirror)
            }
        };
        Ok(Running { _handles: handles, waits })
    }
}

async fn update_forever(member: Membership) {
    for load in 0..u64::MAX {
        tokio::time::sleep(Duration::from_secs(1)).await;
        member.set_json(&load).await.unwrap();
    }
}

/// Creates the nodes below `CONFIG`. Each has a JSON string.
async fn create_config(conn: &MemoryConn) -> zkcells::Result<()> {
    let data = format!("{:?}", "x".repeat(NODE_BYTES - 2));
    for number in 0..NODES {
        tree::create_all(conn, format!("{CONFIG}/{number}"), &data, Mode::Persistent).await?;
    }
    Ok(())
}
