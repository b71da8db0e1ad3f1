//! The one name of the default recipes: who waits for it, and behind whom it refuses.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use zkcells::recipes::{
    self, Election, Group, Guard, Layout, Lock, LockMode, Queue, QueueLock, RecipeState, RwLock,
    Semaphore, ShardLock,
};
use zkcells::{
    Acl, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Intercept, MemoryConn, Mode, Multi,
    Perms, Result, Version, ZkPath, tree,
};
use zkcells_testkit::{Spy, UntilStalled as _};

/// The recipes without a layout. The semaphore has one permit.
pub(super) const RECIPES: [&str; 5] = ["lock", "write", "read", "election", "semaphore"];

/// Acquires `/l` with one of `RECIPES`, in `layout`.
pub(super) fn acquire_as(
    conn: impl Conn,
    recipe: &str,
    layout: Layout,
    limit: Duration,
) -> BoxFuture<'static, Result<Guard>> {
    match recipe {
        "lock" => Lock::new(conn, "/l").with_layout(layout).acquire().within(limit).boxed(),
        "read" => RwLock::new(conn, "/l").with_layout(layout).read().within(limit).boxed(),
        "write" => {
            let write = RwLock::new(conn, "/l").with_layout(layout).write().within(limit);
            write.map(|guard| guard.map(Guard::from)).boxed()
        }
        "election" => {
            Election::new(conn, "/l").with_layout(layout).campaign().within(limit).boxed()
        }
        _ => Semaphore::new(conn, "/l", 1).with_layout(layout).acquire().within(limit).boxed(),
    }
}

pub(super) fn acquire(conn: &MemoryConn, recipe: &str) -> BoxFuture<'static, Result<Guard>> {
    acquire_as(conn.clone(), recipe, Layout::Native, Duration::from_secs(600))
}

async fn add(conn: &MemoryConn, stem: &str) -> ZkPath {
    tree::create_all(conn, format!("/l/{stem}"), "", Mode::EphemeralSequential).await.unwrap().0
}

#[track_caller]
fn assert_refused(result: Result<Guard>, advice: &str, row: &str) {
    let err: Error = result.expect_err(row);
    assert_eq!(err.kind(), ErrorKind::BadArguments, "{row}: {err}");
    assert!(err.to_string().contains(advice), "{row}: {err}");
}

/// Whether a later contender of Kazoo and of each of Curator's recipes would wait for the node `name`.
fn stops_kazoo_and_curator(name: &str) -> bool {
    let is_first = |markers: &[&str]| {
        let key = markers.iter().fold(name, |key, marker| key.rsplit(marker).next().unwrap());
        key < "0000000000"
    };
    let kazoo_waits = name[..name.len() - 10].ends_with("__lock__");
    let reader_waits = name.contains("__WRIT__") && is_first(&["__READ__", "__WRIT__"]);
    kazoo_waits && reader_waits && is_first(&["lock-"]) && is_first(&["latch-"])
}

#[tokio::test]
async fn kazoo_and_curator_wait_for_every_default_holder() {
    for (recipe, role) in RECIPES.into_iter().zip(["write", "write", "read", "lead", "permits-1"]) {
        let guard = acquire(&MemoryConn::new(), recipe).await.unwrap();
        let name = guard.path().name();
        assert!(stops_kazoo_and_curator(name), "{name}");
        assert!(name.starts_with(&format!("!lock-!latch-!__WRIT__!{role}-")), "{name}");
        assert_eq!(guard.path().parent().unwrap(), "/l");
    }
    let writer = RwLock::new(MemoryConn::new(), "/l").write().await.unwrap();
    assert!(stops_kazoo_and_curator(writer.downgrade().await.unwrap().path().name()));
    let control = Lock::new(MemoryConn::new(), "/l").with_layout(Layout::Vitess);
    assert!(!stops_kazoo_and_curator(control.acquire().await.unwrap().path().name()));
}

/// The names of other clients without their numbers, and a part of the advice for each.
const FOREIGN: [(&str, &str); 11] = [
    ("lock-", "vitess"),
    ("", "vitess-topo"),
    ("_c_a-lock-", "curator"),
    ("_c_a-latch-", "curator-latch"),
    ("_c_a-__READ__", "curator"),
    ("_c_a-__WRIT__", "curator"),
    ("a__lock__", "kazoo"),
    ("a__rlock__", "kazoo"),
    ("_c_a-read-", "zksync"),
    ("permits-1-a-", "semaphore"),
    ("n_", "layout"),
];

#[tokio::test(start_paused = true)]
async fn a_default_recipe_refuses_behind_every_foreign_contender_and_writes_nothing() {
    for recipe in RECIPES {
        for (stem, advice) in FOREIGN {
            for limit in [Duration::ZERO, Duration::from_secs(600)] {
                let conn = MemoryConn::new();
                let older = add(&conn, stem).await;
                let result = acquire_as(conn.clone(), recipe, Layout::Native, limit).await;
                let row = format!("{recipe} behind {older}");
                assert_refused(result, advice, &row);
                assert_eq!(conn.children("/l").await.unwrap().names, [older.name()], "{row}");
                assert_eq!(conn.get("/l").await.unwrap().data, "", "{row}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_younger_foreign_contender_is_no_reason_to_fail() {
    for recipe in RECIPES {
        for (stem, _) in FOREIGN {
            let conn = MemoryConn::new();
            let holder = acquire(&conn, if recipe == "read" { "write" } else { recipe }).await;
            let mut waiter = acquire(&conn, recipe);
            assert!((&mut waiter).until_stalled().is_none());
            add(&conn, stem).await;
            holder.unwrap().release().await;
            assert!(
                waiter.await.unwrap_or_else(|err| panic!("{recipe}, {stem}: {err}")).is_valid()
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_lost_its_session_names_the_layout_of_the_client_ahead() {
    for recipe in ["lock", "write", "election", "semaphore"] {
        let other = MemoryConn::new();
        let conn = other.ensemble().connect();
        let _holder = acquire(&other, recipe).await.unwrap();
        let mut waiter = acquire(&conn, recipe);
        assert!((&mut waiter).until_stalled().is_none());
        add(&other, "a__lock__").await;
        conn.expire();
        assert_refused(waiter.await, "kazoo", recipe);
    }
}

#[tokio::test(start_paused = true)]
async fn of_two_different_default_recipes_only_locks_share_a_queue() {
    let family = |recipe| if ["write", "read"].contains(&recipe) { "lock" } else { recipe };
    for first in RECIPES {
        for second in RECIPES {
            let conn = MemoryConn::new();
            let holder = acquire(&conn, first).await.unwrap();
            let result = acquire(&conn, second).await;
            let row = format!("{second} behind {first}");
            if family(first) != family(second) {
                assert_refused(result, "another path", &row);
            } else if (first, second) == ("read", "read") {
                assert!(result.unwrap().is_valid());
            } else {
                assert_eq!(result.expect_err(&row).kind(), ErrorKind::Timeout, "{row}");
            }
            assert!(holder.is_valid(), "{row}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_default_recipe_refuses_while_candidates_has_a_contender() {
    for recipe in RECIPES {
        let conn = MemoryConn::new();
        let candidate = add(&conn, "candidates/lock-").await;
        assert_refused(acquire(&conn, recipe).await, "vitess", recipe);
        assert_eq!(conn.children("/l").await.unwrap().names, ["candidates"], "{recipe}");
        conn.delete(candidate, Version::Any).await.unwrap();
        let holder = acquire(&conn, if recipe == "read" { "write" } else { recipe }).await.unwrap();
        let mut waiter = acquire(&conn, recipe);
        assert!((&mut waiter).until_stalled().is_none());
        add(&conn, "candidates/lock-").await;
        holder.release().await;
        assert_refused(waiter.await, "vitess", recipe);
    }
}

#[tokio::test(start_paused = true)]
async fn a_default_recipe_refuses_while_it_may_not_read_candidates() {
    for recipe in RECIPES {
        let conn = MemoryConn::new();
        add(&conn, "candidates/lock-").await;
        let hidden = [zkcells::Acl::world(zkcells::Perms::ADMIN)];
        conn.set_acl("/l/candidates", hidden, Version::Any).await.unwrap();
        assert_refused(acquire(&conn, recipe).await, "may not be read", recipe);
    }
}

#[tokio::test(start_paused = true)]
async fn a_candidate_of_vitess_refuses_while_it_may_not_read_its_path() {
    let conn = MemoryConn::new();
    let _holder = acquire(&conn, "lock").await.unwrap();
    conn.set_acl("/l", [Acl::world(Perms::CREATE | Perms::DELETE)], Version::Any).await.unwrap();
    let leader = acquire_as(conn, "election", Layout::Vitess, Duration::from_secs(600));
    assert_refused(leader.await, "may not be read", "election");
}

#[tokio::test]
async fn a_missing_candidates_is_not_listed() {
    for recipe in RECIPES {
        let spy = Arc::new(Spy::new(MemoryConn::new()));
        let _guard = acquire_as(spy.clone(), recipe, Layout::Native, Duration::MAX).await.unwrap();
        let requests = spy.take();
        assert!(!requests.iter().any(|it| it.contains("candidates")), "{requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_chosen_layout_waits_for_the_default_name() {
    use Layout::{Curator, CuratorLatch, Kazoo, Vitess, VitessTopo, Zksync};
    let locks = [Vitess, Curator, CuratorLatch, Kazoo, Zksync].map(|it| ("lock", it));
    let others = [
        ("read", Curator),
        ("write", Zksync),
        ("election", CuratorLatch),
        ("election", VitessTopo),
    ];
    for first in ["lock", "election"] {
        for (recipe, layout) in locks.into_iter().chain(others) {
            let conn = MemoryConn::new();
            let holder = acquire(&conn, first).await.unwrap();
            let mut waiter = acquire_as(conn.clone(), recipe, layout, Duration::from_secs(600));
            assert!((&mut waiter).until_stalled().is_none(), "{recipe} of {layout}");
            holder.release().await;
            assert!(!waiter.await.unwrap().path().name().starts_with('!'));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_recipes_refuse_the_default_name() {
    for recipe in RECIPES {
        let conn = MemoryConn::new();
        let _holder = acquire(&conn, recipe).await.unwrap();
        let limit = Duration::from_secs(5);
        let chosen = |recipe, layout| acquire_as(conn.clone(), recipe, layout, limit);
        let mut results = vec![
            chosen("election", Layout::Vitess).await.map(drop),
            chosen("semaphore", Layout::Curator).await.map(drop),
            chosen("semaphore", Layout::Kazoo).await.map(drop),
            Queue::new(conn.clone(), "/l").put("job").await,
            Group::new(conn.clone(), "/l").join("a", "").await.map(drop),
            ShardLock::new(conn.clone(), "/l").acquire().within(limit).await.map(drop),
        ];
        // Without the limit of a semaphore, only the name is left to be recognized.
        conn.set("/l", "", Version::Any).await.unwrap();
        let node = add(&conn, "action-").await;
        results.push(QueueLock::new(conn.clone(), node).acquire().within(limit).await.map(drop));
        for (index, result) in results.into_iter().enumerate() {
            let kind = result.err().map(|err| err.kind());
            assert_eq!(kind, Some(ErrorKind::BadArguments), "row {index} beside {recipe}");
        }
    }
}

#[tokio::test]
async fn listings_show_the_role_and_the_owner() {
    for recipe in RECIPES {
        let conn = MemoryConn::new();
        let guard = acquire(&conn, recipe).await.unwrap();
        let contenders = match (recipe, recipes::inspect(&conn, "/l").await.unwrap().unwrap()) {
            ("semaphore", RecipeState::Semaphore(state)) => {
                assert_eq!((state.held(), &state.contenders[0].path), (1, guard.path()));
                continue;
            }
            ("election", RecipeState::Election(state)) => state.contenders,
            ("lock" | "write" | "read", RecipeState::Lock(state)) => state.contenders,
            found => panic!("{found:?}"),
        };
        let [one] = &contenders[..] else { panic!("{contenders:?}") };
        assert_eq!((one.layout, one.holds), (Some(Layout::Native), true));
        assert_eq!(one.mode == LockMode::Shared, recipe == "read");
        assert_eq!(one.owner.as_ref().unwrap().pid, std::process::id());
    }
    let election = Election::new(MemoryConn::new(), "/l").with_info("web-7");
    let _leader = election.campaign().await.unwrap();
    assert!(election.contenders().await.unwrap()[0].owner.is_some());
    assert_eq!(election.leader().await.unwrap().unwrap().info.as_deref(), Some("web-7"));
}

#[tokio::test]
async fn listings_show_a_client_of_kazoo_as_waiting_behind_every_default_holder() {
    for recipe in RECIPES {
        for stem in ["a__lock__", "a__rlock__"] {
            let conn = MemoryConn::new();
            let _guard = acquire(&conn, recipe).await.unwrap();
            add(&conn, stem).await;
            let holds: Vec<bool> = match recipes::inspect(&conn, "/l").await.unwrap().unwrap() {
                RecipeState::Semaphore(state) => {
                    state.contenders.iter().map(|it| it.holds).collect()
                }
                RecipeState::Lock(state) | RecipeState::Election(state) => {
                    assert!(state.rival.is_none());
                    state.contenders.iter().map(|it| it.holds).collect()
                }
                found => panic!("{found:?}"),
            };
            assert_eq!(holds, [true, false], "{stem} behind {recipe}");
        }
    }
    let lock = RwLock::new(MemoryConn::new(), "/l");
    let _default = lock.read().await.unwrap();
    let _chosen = lock.clone().with_layout(Layout::Kazoo).read().await.unwrap();
    assert!(lock.contenders().await.unwrap().iter().all(|it| it.holds));
}

/// Whether a holder harms its successor, if a recursive delete overtakes its next write: a `multi`, or its release.
async fn harms_successor(recipe: &'static str, layout: Layout, write: &str) -> bool {
    let operator = MemoryConn::new();
    operator.create("/data", "", Mode::Persistent).await.unwrap();
    let conn = Intercept::new(Arc::new(operator.ensemble().connect()));
    let former = acquire_as(conn.clone(), recipe, layout, Duration::MAX).await.unwrap();
    let (sender, successors) = std::sync::mpsc::channel();
    let mut other = Some(operator.clone());
    conn.on(move |request| {
        let other = other.take_if(|_| request.op.is_write())?;
        tree::remove_all(&other, "/l").until_stalled().unwrap().unwrap();
        let successor = acquire_as(other, recipe, layout, Duration::MAX).until_stalled();
        sender.send(successor.unwrap().unwrap()).unwrap();
        None
    });
    if write == "multi" {
        return former.multi(Multi::new().set("/data", "stale", Version::Any)).await.is_ok();
    }
    former.release().await;
    operator.exists(successors.try_recv().unwrap().path()).await.unwrap().is_none()
}

#[tokio::test(start_paused = true)]
async fn a_former_holder_never_acts_as_its_successor() {
    for write in ["multi", "release"] {
        for recipe in RECIPES {
            assert!(!harms_successor(recipe, Layout::Native, write).await, "{recipe}: {write}");
        }
        assert!(harms_successor("lock", Layout::Vitess, write).await, "names without an id repeat");
    }
}

#[tokio::test(start_paused = true)]
async fn an_election_does_not_lead_beside_a_writer_that_is_just_downgrading() {
    use Layout::{Curator, Kazoo, Native, Vitess, Zksync};
    for (writes, campaigns) in
        [(Zksync, Native), (Curator, Native), (Kazoo, Native), (Native, Vitess)]
    {
        let other = MemoryConn::new();
        let lock = RwLock::new(other.clone(), "/l").with_layout(writes);
        let mut writer = Some(lock.write().await.unwrap());
        let conn = Intercept::new(Arc::new(other.ensemble().connect()));
        let (sender, readers) = std::sync::mpsc::channel();
        conn.on(move |request| {
            let writer =
                writer.take_if(|it| format!("{:?}", request.op).contains(it.path().name()))?;
            sender.send(writer.downgrade().until_stalled().unwrap().unwrap()).unwrap();
            None
        });
        let result =
            acquire_as(conn.clone(), "election", campaigns, Duration::from_secs(600)).await;
        let row = format!("{campaigns} beside {writes}");
        assert!(readers.try_recv().expect(&row).is_valid(), "{row}");
        assert_refused(result, "belongs to a lock", &row);
    }
}

#[tokio::test(start_paused = true)]
async fn a_used_up_counter_is_reset_beside_leader_and_locks() {
    let acl = vec![Acl::world(Perms::ALL), Acl::new(Perms::READ, "ip", "10.0.0.7")];
    for (recipe, child) in [("election", "/l/leader"), ("semaphore", "/l/locks")] {
        for next in [i32::MAX - 1000, i32::MAX] {
            let conn = MemoryConn::new();
            let options = CreateOptions::default().with_acl(acl.clone());
            conn.create("/l", "", options).await.unwrap();
            acquire(&conn, recipe).await.unwrap().release().await;
            let before = (conn.get(child).await.unwrap().data, conn.acl(child).await.unwrap().0);
            conn.ensemble().set_sequence("/l", next).unwrap();
            let guard = acquire(&conn, recipe).await.unwrap();
            assert!(guard.path().name().contains("__lock__000000000"), "{}", guard.path());
            assert_eq!(conn.acl("/l").await.unwrap().0, acl);
            assert_eq!(conn.acl(child).await.unwrap().0, before.1);
            let node = conn.get(child).await.unwrap();
            // The new leader has written the node that the reset had created.
            assert!(node.data == before.0 || (recipe, node.stat.version) == ("election", 1));
        }
    }
}

/// Returns the heap that each of `count` waiters keeps.
fn heap_per_waiter(recipe: &'static str, count: i64) -> i64 {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    let _entered = runtime.enter();
    let conn = MemoryConn::new();
    let _holder = runtime.block_on(acquire(&conn, recipe)).unwrap();
    let mut waiters = Vec::new();
    let heap = allocation_counter::measure(|| {
        for _ in 0..count {
            let mut waiter = acquire(&conn, recipe);
            assert!((&mut waiter).until_stalled().is_none());
            waiters.push(waiter);
        }
    });
    heap.bytes_current / count
}

#[test]
fn the_heap_of_a_waiter_does_not_grow_with_the_queue() {
    for recipe in ["lock", "election", "semaphore"] {
        let few = heap_per_waiter(recipe, 20);
        let many = heap_per_waiter(recipe, 200);
        assert!(many < few * 5 / 4, "{recipe}: {few} and {many} bytes");
    }
}
