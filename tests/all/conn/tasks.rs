//! One task never fails another, and no write is resent after its lease or its holder's release.

use std::sync::Arc;
use std::time::Duration;

use zkcells::recipes::{Election, Guard, Lock, QueueLock, RwLock, Semaphore};
use zkcells::{
    Acl, Conn, ConnExt as _, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Multi, Pending, Result,
    ScopedConn, SessionOptions, Version, ZkConn,
};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, FaultProxy, OpKind};
use zkcells_wire::OpCode;

use crate::support::table::Table;
use crate::support::{LIMIT, disconnect, soon, until};

const TREE: &str = r#"{"/a/child": "", "/b": "", "/turns/first": ""}"#;
/// No test waits this long.
const LONG: Duration = Duration::from_secs(300);

/// A connection whose link can break, and another client of its ensemble.
struct Rig {
    conn: Arc<dyn Conn>,
    witness: MemoryConn,
    link: Link,
}

enum Link {
    Memory(Arc<MemoryConn>),
    Network(Arc<ZkConn>, Box<FaultProxy>, Box<Server>),
}

fn options() -> SessionOptions {
    SessionOptions::default().with_session_timeout(LONG).assume_no_local_sessions()
}

impl Rig {
    fn memory() -> Rig {
        let ensemble = MemoryEnsemble::from_json(TREE).unwrap();
        let memory = Arc::new(ensemble.connect_with(options()));
        let conn = Arc::new(ScopedConn::new(memory.clone()).with_timeout(LIMIT));
        Rig { conn, witness: ensemble.connect(), link: Link::Memory(memory) }
    }

    async fn network() -> Rig {
        let server = Server::memory().with_tick(LONG / 20).with_tree(TREE).unwrap();
        let server = server.bind("127.0.0.1:0").await.unwrap();
        let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
        let zk = Arc::new(ZkConn::connect(&proxy.addr(), options()).await.unwrap());
        let conn = Arc::new(ScopedConn::new(zk.clone()).with_timeout(LIMIT));
        let witness = server.ensemble().connect();
        Rig { conn, witness, link: Link::Network(zk, Box::new(proxy), Box::new(server)) }
    }

    async fn both() -> [Rig; 2] {
        [Rig::memory(), Rig::network().await]
    }

    fn hold_replies(&self) {
        match &self.link {
            Link::Memory(conn) => conn.delay(LONG),
            Link::Network(_, proxy, _) => proxy.black_hole(Direction::ToClient),
        }
    }

    /// Breaks the link, which loses the replies that it holds.
    async fn disconnect(&self) {
        match &self.link {
            Link::Memory(conn) => {
                conn.lose_connection();
                conn.delay(Duration::ZERO);
            }
            Link::Network(conn, proxy, _) => {
                disconnect(proxy, conn).await;
                proxy.heal();
            }
        }
    }

    fn accept(&self) {
        match &self.link {
            Link::Memory(conn) => conn.accept(),
            Link::Network(_, proxy, _) => proxy.accept(),
        }
    }

    async fn until_deleted(&self, path: &str) {
        until("the deletion", || async { self.witness.exists(path).await.unwrap().is_none() })
            .await;
    }

    /// Lets `caller` make `call`, and returns its future reply.
    async fn call_from(&self, caller: Caller, call: Call) -> Pending<()> {
        let conn = self.conn.clone();
        match caller {
            Caller::SameTask => call(conn),
            Caller::OtherTask => {
                tokio::spawn(async move { Some(call(conn)) }).await.unwrap().unwrap()
            }
            Caller::OtherThread => std::thread::spawn(move || call(conn)).join().unwrap(),
        }
    }
}

type Call = fn(Arc<dyn Conn>) -> Pending<()>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Caller {
    /// The control, whose calls keep their order.
    SameTask,
    OtherTask,
    OtherThread,
}

const CALLERS: [Caller; 3] = [Caller::SameTask, Caller::OtherTask, Caller::OtherThread];

fn done<T: Send + 'static>(reply: Pending<T>) -> Pending<()> {
    reply.and_then(|_| Ok(()))
}

fn failure<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|err| err.kind())
}

#[tokio::test]
async fn a_missed_deadline_stops_only_the_writes_of_its_task() {
    let writes: [(&str, Call); 5] = [
        ("create", |conn| done(conn.create("/c", "", Mode::Persistent).start())),
        ("set", |conn| done(conn.set("/b", "", Version::Any).start())),
        ("delete", |conn| conn.delete("/b", Version::Any).start()),
        ("set_acl", |conn| done(conn.set_acl("/b", Acl::open(), Version::Any).start())),
        ("multi", |conn| done(conn.multi(Multi::new().delete("/b", Version::Any)).start())),
    ];
    let impatient: Call = |conn| {
        ScopedConn::new(conn)
            .with_timeout(Duration::from_millis(20))
            .delete("/b", Version::Any)
            .start()
    };
    let mut table = Table::default();
    for (name, write) in writes {
        for caller in CALLERS {
            for rig in Rig::both().await {
                rig.disconnect().await;
                let late = rig.call_from(caller, impatient).await;
                let written = write(rig.conn.clone());
                assert_eq!(failure(late.await), Some(ErrorKind::NotSent));
                rig.accept();
                let seen = failure(written.await);
                let expected = (caller == Caller::SameTask).then_some(ErrorKind::NotSent);
                table.check((name, caller, rig.conn.to_string()), seen, expected);
            }
        }
    }
}

#[tokio::test]
async fn a_read_is_resent_unless_its_own_task_has_overwritten_it() {
    let reads: [(&str, Call); 6] = [
        ("get", |conn| done(conn.get("/a").start())),
        ("exists", |conn| done(conn.exists("/a").start())),
        ("children", |conn| done(conn.children("/a").start())),
        ("acl", |conn| done(conn.acl("/a").start())),
        ("get_watch", |conn| done(conn.get_watch("/a").start())),
        ("watch_tree", |conn| done(conn.watch_tree("/a").start())),
    ];
    let mut table = Table::default();
    for caller in CALLERS {
        for (name, read) in reads {
            for rig in Rig::both().await {
                rig.hold_replies();
                let reply = read(rig.conn.clone());
                let _write = rig
                    .call_from(caller, |conn| conn.delete("/a/child", Version::Any).start())
                    .await;
                rig.until_deleted("/a/child").await;
                rig.disconnect().await;
                rig.accept();
                let seen = failure(reply.await);
                let expected = (caller == Caller::SameTask).then_some(ErrorKind::ConnectionLoss);
                table.check((name, caller, rig.conn.to_string()), seen, expected);
            }
        }
    }
}

/// A recursive watch feeds the watches on its path. A read is repeated if an event has arrived before its reply.
#[tokio::test]
async fn a_read_that_races_with_a_recursive_watch_does_not_show_a_later_write() {
    // Without a later write of its task, the read is repeated. That is the control.
    for (caller, expected) in
        CALLERS.map(|it| (it, if it == Caller::SameTask { "earlier" } else { "later" }))
    {
        let rig = Rig::network().await;
        let Link::Network(_, proxy, _) = &rig.link else { unreachable!() };
        let _tree = rig.conn.watch_tree("/b").await.unwrap();
        rig.hold_replies();
        rig.witness.set("/b", "earlier", Version::Any).await.unwrap();
        let read = rig.conn.get_watch("/b").start();
        let _write =
            rig.call_from(caller, |conn| done(conn.set("/b", "later", Version::Any).start())).await;
        until("the write", async || rig.witness.get("/b").await.unwrap().data == "later").await;
        proxy.heal();
        assert_eq!(read.await.unwrap().0.data, expected, "{caller:?}");
    }
}

#[tokio::test]
async fn a_throttled_write_fails_only_behind_its_own_task_or_a_release() {
    let mut table = Table::default();
    for caller in CALLERS {
        for mode in [Mode::Persistent, Mode::Ephemeral] {
            let rig = Rig::network().await;
            let Link::Network(_, proxy, server) = &rig.link else { unreachable!() };
            rig.conn.create("/own", "", mode).await.unwrap();
            rig.hold_replies();
            server.throttle_request(Some(OpCode::SetData), "/b").unwrap();
            let throttled = rig.conn.set("/b", "", Version::Any).start();
            let _later =
                rig.call_from(caller, |conn| conn.delete("/own", Version::Any).start()).await;
            rig.until_deleted("/own").await;
            proxy.heal();
            let seen = failure(throttled.await);
            let is_ordered = caller == Caller::SameTask || mode.is_ephemeral();
            table.check((caller, mode), seen, is_ordered.then_some(ErrorKind::NotSent));
        }
    }
}

const RECIPES: [&str; 5] = ["lock", "reader", "semaphore", "election", "persistent queue lock"];

async fn acquire(recipe: &str, conn: Arc<dyn Conn>) -> Guard {
    let guard = match recipe {
        "lock" => Lock::new(conn, "/held").acquire().await,
        "reader" => RwLock::new(conn, "/held").read().await,
        "semaphore" => Semaphore::new(conn, "/held", 1).acquire().await,
        "election" => Election::new(conn, "/held").campaign().await,
        _ => QueueLock::new(conn, "/turns/first").acquire().await,
    };
    guard.unwrap()
}

#[tokio::test]
async fn a_write_is_not_resent_after_another_task_has_released_the_guard() {
    let mut table = Table::default();
    for recipe in RECIPES {
        for is_released in [true, false] {
            for rig in Rig::both().await {
                let guard = soon("the guard", acquire(recipe, rig.conn.clone())).await;
                let node = guard.path().to_string();
                rig.conn.get("/a").await.unwrap();
                rig.hold_replies();
                // The server rejects this, but would accept a second attempt.
                let deleted = rig.conn.delete("/a", Version::Any).start();
                let _marker = rig
                    .call_from(Caller::OtherTask, |conn| conn.delete("/b", Version::Any).start())
                    .await;
                rig.until_deleted("/b").await;
                if is_released {
                    tokio::spawn(guard.release());
                    rig.until_deleted(&node).await;
                }
                rig.disconnect().await;
                rig.witness.delete("/a/child", Version::Any).await.unwrap();
                rig.accept();
                let seen = failure(deleted.await);
                let expected = is_released.then_some(ErrorKind::NotSent);
                table.check((recipe, is_released, rig.conn.to_string()), seen, expected);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_fenced_write_is_resent_ahead_of_the_release_but_not_after_its_lease() {
    let mut table = Table::default();
    for recipe in RECIPES {
        for has_lapsed in [true, false] {
            let rig = Rig::memory();
            let Link::Memory(memory) = &rig.link else { unreachable!() };
            let guard = acquire(recipe, rig.conn.clone()).await;
            rig.conn.get("/b").await.unwrap();
            memory.refuse();
            memory.drop_request(OpKind::Multi);
            let written = guard.multi(Multi::new().delete("/b", Version::Any)).start();
            if has_lapsed {
                memory.ensemble().advance(guard.valid_until().remaining() + Duration::from_secs(1));
            }
            drop(guard);
            rig.accept();
            let seen = failure(written.await);
            table.check(
                (recipe, has_lapsed),
                seen,
                has_lapsed.then_some(ErrorKind::SessionExpired),
            );
        }
    }
}
