//! Locks and elections on paths where contenders of other libraries are queued.

use std::future::pending;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use zkcells::recipes::{
    self, DoubleBarrier, Election, Layout, Lock, RecipeState, RwLock, Semaphore, ShardLock,
};
use zkcells::{
    Acl, ConnExt as _, CreateOptions, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Perms, Version,
    ZkPath, tree,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::{Spy, UntilStalled as _};

use crate::support::servers::nyc;
use crate::support::soon;

/// Creates the node of another library's contender in `/l`.
async fn foreign(conn: &MemoryConn, stem: &str) -> ZkPath {
    tree::create_all(conn, format!("/l/{stem}"), "", Mode::EphemeralSequential).await.unwrap().0
}

#[tokio::test]
async fn a_contender_is_refused_if_no_name_is_visible_to_all_others() {
    let conn = Arc::new(MemoryConn::new());
    foreign(&conn, "_c_a-lock-").await;
    let reader = RwLock::new(conn.clone(), "/l");
    let err = soon("the refusal", async { reader.read().await }).await.unwrap_err();
    assert!(err.kind() == ErrorKind::BadArguments && err.to_string().contains("curator"), "{err}");
    foreign(&conn, "a__lock__").await;
    let lock = Lock::new(conn.clone(), "/l");
    let err = soon("the refusal", async { lock.acquire().await }).await.unwrap_err();
    assert!(err.to_string().contains("the curator layout"), "{err}");
    assert_eq!(lock.contenders().await.unwrap().len(), 2);
}

#[tokio::test]
async fn chosen_names_are_kept() {
    let conn = Arc::new(MemoryConn::new());
    foreign(&conn, "a__rlock__").await;
    let lock = RwLock::new(conn, "/l").with_layout(Layout::Zksync);
    assert!(lock.read().await.unwrap().path().name().contains("-read-"));
}

#[tokio::test]
async fn an_election_has_no_second_leader_in_the_other_layout() {
    let conn = Arc::new(MemoryConn::new());
    let default = Election::new(conn.clone(), "/e");
    let vitess = default.clone().with_layout(Layout::Vitess);
    let kazoo = default.clone().with_layout(Layout::Kazoo);
    for (first, second, advice) in [
        (&vitess, &kazoo, "vitess"),
        (&kazoo, &vitess, "kazoo"),
        (&vitess, &default, "vitess"),
        (&default, &vitess, "default"),
        (&kazoo, &default, "kazoo"),
    ] {
        let leader = first.campaign().await.unwrap();
        let err = second.campaign().await.unwrap_err();
        assert!(err.to_string().contains(&format!("the {advice} layout")), "{err}");
        leader.release().await;
        assert_eq!(second.contenders().await.unwrap(), []);
    }
}

/// The name of a candidate of aiozk, without its number.
const AIOZK: &str = "candidate-0123456789abcdef0123456789abcdef-";

/// The names of foreign candidates without their numbers, and the advice that an election gives for each.
const CANDIDATES: [(&str, &str); 9] = [
    (AIOZK, "the curator layout"),
    ("n_", "the curator layout"),
    ("0123456789abcdef0123456789abcdef-n_", "the curator layout"),
    ("queue-", "the curator layout"),
    ("a__lock__", "the kazoo layout"),
    ("_c_a-latch-", "the curator-latch layout"),
    ("", "the vitess-topo layout"),
    ("lock-", "so choose another path"),
    ("_c_a-__WRIT__", "so choose another path"),
];

#[tokio::test(start_paused = true)]
async fn an_election_refuses_every_foreign_candidate() {
    for (stem, advice) in CANDIDATES {
        let conn = MemoryConn::new();
        let candidate = foreign(&conn, stem).await;
        let election = Election::new(conn.clone(), "/l");
        let limit = Duration::from_secs(5);
        let results = [
            election.campaign().within(limit).await.map(drop),
            election.try_campaign().await.map(drop),
            election.run(sleep(limit), async |_| Ok(ControlFlow::Break(()))).await.map(drop),
            election.leader().await.map(drop),
            election.observe().next().await.unwrap().map(drop),
            election.contenders().await.map(drop),
        ];
        for result in results {
            let err = result.expect_err(stem);
            assert_eq!(err.kind(), ErrorKind::BadArguments, "{err}");
            let text = err.to_string();
            assert!(text.contains(candidate.as_str()) && text.contains(advice), "{err}");
        }
        assert_eq!(conn.ephemerals("/").await.unwrap(), [candidate]);
    }
}

#[tokio::test]
async fn a_waiting_candidate_refuses_a_foreign_candidate_that_has_arrived_after_it() {
    for (stem, advice) in CANDIDATES {
        let conn = MemoryConn::new();
        let election = Election::new(conn.clone(), "/l").with_layout(Layout::Vitess);
        let leader = election.campaign().await.unwrap();
        let mut waiter = election.campaign();
        assert!((&mut waiter).until_stalled().is_none());
        foreign(&conn, stem).await;
        leader.release().await;
        let err = soon("the refusal", waiter).await.expect_err(stem);
        assert!(err.kind() == ErrorKind::BadArguments && err.to_string().contains(advice), "{err}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_does_not_lead_again_beside_a_foreign_candidate() {
    let conn = MemoryConn::new();
    let election = Election::new(conn.clone(), "/l");
    let mut has_led = false;
    let run = election.run(pending(), |_| {
        assert!(!std::mem::replace(&mut has_led, true), "it leads again");
        async {
            foreign(&conn, AIOZK).await;
            Ok(ControlFlow::<()>::Continue(()))
        }
    });
    let ended = tokio::time::timeout(Duration::from_secs(60), run).await.expect("it waits");
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::BadArguments);
}

#[tokio::test]
async fn the_advised_layout_leads_in_turn_with_unknown_candidates() {
    let conn = MemoryConn::new();
    let first = foreign(&conn, AIOZK).await;
    let election = Election::new(conn.clone(), "/l").with_layout(Layout::Curator);
    let mut waiter = election.campaign();
    assert!((&mut waiter).until_stalled().is_none());
    let last = foreign(&conn, AIOZK).await;
    assert_eq!(election.leader().await.unwrap().unwrap().candidate, first);
    conn.delete(&first, Version::Any).await.unwrap();
    let leader = soon("the leadership", waiter).await.unwrap();
    // aiozk orders all children by their last ten digits.
    assert!(leader.path().name().ends_with("0000000001") && last.name().ends_with("0000000002"));
}

#[tokio::test]
async fn an_election_in_another_layout_refuses_an_unknown_name_among_the_vitess_candidates() {
    let conn = MemoryConn::new();
    foreign(&conn, "candidates/n_").await;
    let election = Election::new(conn, "/l").with_layout(Layout::Kazoo);
    let err = election.try_campaign().await.unwrap_err();
    assert!(err.to_string().contains("the vitess layout"), "{err}");
}

#[tokio::test]
async fn an_election_refuses_a_foreign_candidate_that_it_may_not_read() {
    let conn = MemoryEnsemble::new().with_version([3, 9, 5]).connect();
    conn.create("/l", "", Mode::Persistent).await.unwrap();
    conn.create("/l/n_", "", unreadable()).await.unwrap();
    let err = Election::new(conn, "/l").try_campaign().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadArguments, "{err}");
}

#[tokio::test]
async fn an_election_ignores_children_that_are_no_candidates() {
    let conn = MemoryConn::new();
    for (stem, _) in CANDIDATES {
        tree::create_all(&conn, format!("/l/{stem}"), "", Mode::PersistentSequential)
            .await
            .unwrap();
    }
    for name in ["web-7", "worker-abcdefabcdefabcdefabcd0123456789"] {
        conn.create(format!("/l/{name}"), "", Mode::Ephemeral).await.unwrap();
    }
    let election = Election::new(conn, "/l");
    // The second campaign also finds the node `leader`.
    for _ in 0..2 {
        election.try_campaign().await.unwrap().unwrap().release().await;
        assert_eq!(election.leader().await.unwrap(), None);
    }
}

#[tokio::test]
async fn an_uncontended_campaign_looks_for_foreign_candidates_with_one_listing() {
    let spy = Arc::new(Spy::new(MemoryConn::new()));
    let election = Election::new(spy.clone(), "/l").with_layout(Layout::Vitess);
    election.campaign().await.unwrap().release().await;
    spy.take();
    let _leader = election.campaign().await.unwrap();
    let requests = spy.take();
    assert_eq!(
        requests[..3],
        ["create /l/candidates/lock-", "children /l/candidates", "children /l"]
    );
    // The others get the lease, and read and write `leader`.
    assert_eq!(requests.len(), 6, "{requests:?}");
}

#[tokio::test]
async fn inspect_shows_a_later_unknown_candidate_as_a_second_leader() {
    let conn = MemoryConn::new();
    let leader =
        Election::new(conn.clone(), "/l").with_layout(Layout::Vitess).campaign().await.unwrap();
    let later = foreign(&conn, AIOZK).await;
    let found = recipes::inspect(&conn, "/l").await.unwrap();
    let Some(RecipeState::Election(state)) = found else { panic!("{found:?}") };
    let shown: Vec<_> = state.contenders.iter().map(|one| (&one.path, one.holds)).collect();
    assert_eq!(shown, [(&later, true), (leader.path(), true)]);
}

/// Tries once to acquire `/l` with `recipe`, and releases it.
async fn try_once(conn: &Arc<MemoryConn>, recipe: &str) -> zkcells::Result<()> {
    let conn = conn.clone();
    let guard = match recipe {
        "lock" => Lock::new(conn, "/l").acquire().within(Duration::ZERO).await?,
        "read" => RwLock::new(conn, "/l").read().within(Duration::ZERO).await?,
        "write" => RwLock::new(conn, "/l").write().within(Duration::ZERO).await?.into(),
        "semaphore" => Semaphore::new(conn, "/l", 5).acquire().within(Duration::ZERO).await?,
        "election" => Election::new(conn, "/l").campaign().within(Duration::ZERO).await?,
        _ => {
            let election = Election::new(conn, "/l").with_layout(Layout::Kazoo);
            election.campaign().within(Duration::ZERO).await?
        }
    };
    guard.release().await;
    Ok(())
}

const RECIPES: [&str; 6] = ["lock", "read", "write", "semaphore", "election", "kazoo election"];

#[tokio::test]
async fn an_older_ephemeral_node_with_an_unknown_name_holds_and_is_named() {
    for recipe in RECIPES {
        // The number of the second one is no sequence number.
        for (name, mode) in [("n_", Mode::EphemeralSequential), ("n9999999999", Mode::Ephemeral)] {
            let conn = Arc::new(MemoryConn::new());
            let (node, _) = tree::create_all(&conn, format!("/l/{name}"), "", mode).await.unwrap();
            let err = try_once(&conn, recipe).await.expect_err(recipe);
            let expected = match recipe {
                "kazoo election" => ErrorKind::Timeout,
                _ => ErrorKind::BadArguments,
            };
            assert_eq!(err.kind(), expected, "{recipe}: {err}");
            assert!(err.to_string().contains(node.name()), "{recipe}: {err}");
            conn.delete(&node, Version::Any).await.unwrap();
            try_once(&conn, recipe).await.unwrap();
        }
    }
}

#[tokio::test]
async fn persistent_nodes_and_other_names_never_block() {
    for recipe in RECIPES {
        let conn = Arc::new(MemoryConn::new());
        for (name, mode) in [
            ("n_", Mode::PersistentSequential),
            ("", Mode::PersistentSequential),
            ("n-123456789", Mode::Ephemeral),
            ("id-abcdefabcdefabcdefabcd0123456789", Mode::Ephemeral),
        ] {
            tree::create_all(&conn, format!("/l/{name}"), "", mode).await.unwrap();
        }
        try_once(&conn, recipe).await.expect(recipe);
    }
}

#[tokio::test]
async fn a_waiter_follows_an_older_unknown_contender_and_ignores_a_younger_one() {
    let conn = Arc::new(MemoryConn::new());
    let older = foreign(&conn, "n_").await;
    let lock = Lock::new(conn.clone(), "/l").with_layout(Layout::Vitess);
    let mut waiter = lock.acquire();
    assert!((&mut waiter).until_stalled().is_none());
    foreign(&conn, "n_").await;
    let queue = lock.contenders().await.unwrap();
    let queue: Vec<_> = queue.iter().map(|one| (one.path.name(), one.holds)).collect();
    assert_eq!(queue, [(older.name(), true), ("lock-0000000001", false), ("n_0000000002", false)]);
    conn.delete(&older, Version::Any).await.unwrap();
    assert!(soon("the lock", waiter).await.unwrap().is_valid());
}

#[tokio::test]
async fn a_lock_waits_for_a_holder_of_zk2topo() {
    for recipe in RECIPES {
        let conn = Arc::new(MemoryConn::new());
        foreign(&conn, "").await;
        let err = try_once(&conn, recipe).await.expect_err(recipe);
        let expected = match recipe {
            "kazoo election" => ErrorKind::Timeout,
            _ => ErrorKind::BadArguments,
        };
        assert_eq!(err.kind(), expected, "{recipe}: {err}");
        assert_eq!(conn.get("/l").await.unwrap().data, "", "{recipe}");
    }
    let conn = Arc::new(MemoryConn::new());
    let holder = foreign(&conn, "locks/").await;
    let lock = Lock::new(conn.clone(), "/l/locks").with_layout(Layout::VitessTopo);
    let mut waiter = lock.acquire();
    assert!((&mut waiter).until_stalled().is_none());
    conn.delete(&holder, Version::Any).await.unwrap();
    let guard = soon("the lock", waiter).await.unwrap();
    // A later contender of zk2topo sorts after it.
    assert!(guard.path().name() < foreign(&conn, "locks/").await.name());
}

/// In zk2topo the lowest name holds, and the last contender deletes the directory.
#[tokio::test]
async fn a_later_contender_of_zk2topo_waits_and_finds_no_directory_afterwards() {
    let conn = Arc::new(MemoryConn::new());
    let lock = Lock::new(conn.clone(), "/shard/locks").with_layout(Layout::VitessTopo);
    tree::ensure_path(&conn, "/shard/locks").await.unwrap();
    conn.swallow_reply(zkcells::fault::OpKind::Create);
    let guard = lock.acquire().await.unwrap();
    let (later, _) = conn.create("/shard/locks/", "", Mode::EphemeralSequential).await.unwrap();
    let names = conn.children("/shard/locks").await.unwrap().names;
    assert_eq!(names, [guard.path().name(), later.name()]);
    guard.release().await;
    assert!(lock.try_acquire().await.unwrap().is_none());
    conn.delete(&later, Version::Any).await.unwrap();
    lock.acquire().await.unwrap().release().await;
    assert_eq!(conn.exists("/shard/locks").await.unwrap(), None);
}

#[tokio::test]
async fn an_unreadable_unknown_contender_is_shown_as_the_holder_of_all_permits() {
    let conn = Arc::new(MemoryConn::new());
    Semaphore::new(conn.clone(), "/permits", 2).acquire().await.unwrap().release().await;
    conn.create("/permits/x-", "", unreadable()).await.unwrap();
    let found = recipes::inspect(&conn, "/permits").await.unwrap();
    let Some(RecipeState::Semaphore(state)) = found else { panic!("{found:?}") };
    assert_eq!(state.held(), 2);
}

#[tokio::test]
async fn an_unreadable_unknown_contender_is_not_shown_before_an_older_one() {
    let conn = Arc::new(MemoryConn::new());
    Semaphore::new(conn.clone(), "/permits", 2).acquire().await.unwrap().release().await;
    let (older, _) = conn.create("/permits/b-", "", Mode::EphemeralSequential).await.unwrap();
    conn.create("/permits/a-", "", unreadable()).await.unwrap();
    let found = recipes::inspect(&conn, "/permits").await.unwrap();
    let Some(RecipeState::Semaphore(state)) = found else { panic!("{found:?}") };
    assert_eq!(state.contenders[0].path, older);
}

/// Returns a connection that may not even read the stat of the holder of `/l`.
async fn with_hidden_holder() -> Arc<MemoryConn> {
    let conn = Arc::new(MemoryEnsemble::new().with_version([3, 9, 5]).connect());
    conn.create("/l", "", Mode::Persistent).await.unwrap();
    conn.create("/l/a__lock__", "", unreadable()).await.unwrap();
    conn
}

#[tokio::test]
async fn a_lock_with_a_hidden_holder_does_not_look_free() {
    let conn = with_hidden_holder().await;
    let shard =
        ShardLock::new(conn.clone(), "/s").with_wait_time(Duration::ZERO).acquire().await.unwrap();
    conn.set_acl(shard.path(), [Acl::world(Perms::WRITE)], Version::Any).await.unwrap();
    let errors = [
        ShardLock::new(conn.clone(), "/s").contenders().await.err(),
        Lock::new(conn.clone(), "/l").contenders().await.err(),
        RwLock::new(conn.clone(), "/l").contenders().await.err(),
        Election::new(conn, "/l").with_layout(Layout::Kazoo).leader().await.err(),
    ];
    assert_eq!(errors.map(|err| err.map(|err| err.kind())), [Some(ErrorKind::NoAuth); 4]);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_behind_a_hidden_holder_is_not_reported_as_an_outage() {
    let lock = Lock::new(with_hidden_holder().await, "/l").with_layout(Layout::Kazoo);
    let err = lock.acquire().within(Duration::from_secs(5)).await.unwrap_err();
    assert!(err.to_string().contains("1 ahead"), "{err}");
}

#[tokio::test(start_paused = true)]
async fn a_double_barrier_does_not_take_a_hidden_member_for_absent() {
    let barrier = DoubleBarrier::new(with_hidden_holder().await, "/l", "b", 2);
    let err = barrier.enter().within(Duration::from_secs(5)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoAuth, "{err}");
}

fn unreadable() -> CreateOptions {
    CreateOptions::from(Mode::EphemeralSequential).with_acl(vec![Acl::world(Perms::WRITE)])
}

mod real_time {
    use zkcells::{SessionOptions, ZkConn};
    use zkcells_testkit::proxy::FaultProxy;

    use super::*;

    /// Debian's ZooKeeper 3.8.0 accepts the watch, but sends no event. Only the recheck after 30 s would notice.
    #[tokio::test]
    async fn a_lock_is_handed_over_soon_after_an_unreadable_contender_has_left() {
        let proxy = FaultProxy::start(&nyc()).await.unwrap();
        let conn = Arc::new(ZkConn::new(&proxy.addr(), SessionOptions::default()).unwrap());
        let dir = format!("/{}", fresh_root());
        tree::ensure_path(&conn, &dir).await.unwrap();
        let (holder, _) = conn.create(format!("{dir}/x-"), "", unreadable()).await.unwrap();
        let lock = Lock::new(conn.clone(), &dir).with_layout(Layout::Curator);
        let waiter = tokio::spawn(async move { lock.acquire().await });
        // The waiter finds the contender, and then asks for it again and again.
        let reads =
            || proxy.log().iter().filter(|it| it.paths.contains(&holder.to_string())).count();
        proxy.clear_log();
        crate::support::until("the wait", || async { reads() >= 3 }).await;
        assert!(!waiter.is_finished());
        conn.delete(holder, Version::Any).await.unwrap();
        let acquired = tokio::time::timeout(Duration::from_secs(15), waiter).await;
        drop(acquired.unwrap().unwrap().unwrap());
    }
}
