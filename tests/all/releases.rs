//! Today's recipes read and continue the nodes that a release has written; see `tests/releases`.

use std::fmt::Debug;
use std::pin::pin;
use std::time::Duration;

use serde_json::{Value, json};
use zkcells::mirror::{Mirror, MirrorOptions, State, Status};
use zkcells::naming::{self, ServiceEntry};
use zkcells::recipes::{
    Barrier, BarrierState, Contender, Counter, CounterLayout, CyclicBarrier, DoubleBarrier,
    Election, FencedRegister, Group, ItemState, Layout, Lock, LockMode, NewItem, Owner, PidNode,
    PidPolicy, PidState, Queue, QueueLock, RecipeState, RwLock, Semaphore, SetAsideReason,
    ShardLock, Token, TypedNode, inspect,
};
use zkcells::{
    Acl, Auth, ConnExt as _, ErrorKind, MemoryConn, Mode, Perms, Result, SessionOptions, Version,
};
use zkcells_testkit::support::releases::{Dump, stored_by};
use zkcells_testkit::support::{soon, until};

use LockMode::{Exclusive, Shared};

/// The host on which the release ran.
const HOST: &str = "app-1";

/// Returns the nodes of the release with their sessions, and a client of today.
async fn released() -> (Dump, MemoryConn) {
    let dump = Dump::load(&stored_by("d117c6ca").join("recipes.jsonl")).await;
    let conn = connect(&dump);
    (dump, conn)
}

fn connect(dump: &Dump) -> MemoryConn {
    let auth = Auth::digest("alice", "secret");
    dump.ensemble.connect_with(SessionOptions::default().with_label("sjc").with_auth(auth))
}

fn private() -> Vec<Acl> {
    vec![Acl::digest(Perms::ALL, "alice", "secret")]
}

/// Asserts that `call` waits until the owners of all `nodes` have expired, and returns its result.
async fn after_expiry_of<T: Debug>(
    dump: &Dump,
    nodes: &[impl AsRef<str>],
    call: impl IntoFuture<Output = Result<T>>,
) -> T {
    let mut call = pin!(call.into_future());
    for node in nodes {
        let early = tokio::time::timeout(Duration::from_secs(5), &mut call).await;
        assert!(early.is_err(), "did not wait for {}: {early:?}", node.as_ref());
        dump.expire_owner_of(node.as_ref());
    }
    soon("the end of the wait", call).await.unwrap()
}

/// Asserts that a client without a chosen layout is not granted anything: it either waits or refuses the path.
async fn assert_kept_out<T: Debug>(call: impl IntoFuture<Output = Result<T>>) {
    if let Ok(result) = tokio::time::timeout(Duration::from_secs(5), call).await {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::BadArguments);
    }
}

/// Returns the mode of each contender, and whether it holds. Asserts that its owner is known.
fn roles(contenders: &[Contender]) -> Vec<(LockMode, bool)> {
    for contender in contenders {
        assert_eq!(contender.owner.as_ref().unwrap().hostname, HOST);
    }
    contenders.iter().map(|contender| (contender.mode, contender.holds)).collect()
}

fn paths(contenders: &[Contender]) -> Vec<String> {
    contenders.iter().map(|contender| contender.path.to_string()).collect()
}

async fn recipe_at(conn: &MemoryConn, path: &str) -> RecipeState {
    inspect(conn, path).await.unwrap().unwrap()
}

async fn barrier_at(conn: &MemoryConn, path: &str) -> BarrierState {
    match recipe_at(conn, path).await {
        RecipeState::Barrier(state) => state,
        other => panic!("{path} is no barrier: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_lists_old_contenders_and_queues_behind_them_with_their_layout() {
    for (path, layout) in [
        ("/lock", Layout::Vitess),
        ("/lock-curator", Layout::Curator),
        ("/lock-kazoo", Layout::Kazoo),
    ] {
        let (dump, conn) = released().await;
        let contenders = Lock::new(conn.clone(), path).contenders().await.unwrap();
        assert_eq!(roles(&contenders), [(Exclusive, true), (Exclusive, false)], "{path}");
        assert!(contenders.iter().all(|contender| contender.layout == Some(layout)), "{path}");
        let RecipeState::Lock(state) = recipe_at(&conn, path).await else { panic!("{path}") };
        assert_eq!(paths(&state.contenders), paths(&contenders));

        assert_kept_out(Lock::new(connect(&dump), path).acquire()).await;
        let lock = Lock::new(conn, path).with_layout(layout);
        let guard = after_expiry_of(&dump, &paths(&contenders), lock.acquire()).await;
        assert!(*guard.token() > contenders[1].token, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_write_lock_lists_old_contenders_and_queues_behind_them_with_their_layout() {
    let (dump, conn) = released().await;
    let contenders = RwLock::new(conn.clone(), "/rw-lock").contenders().await.unwrap();
    assert_eq!(roles(&contenders), [(Shared, true), (Shared, true), (Exclusive, false)]);
    // The first reader has downgraded, so its grant is older than its node.
    assert!(contenders[0].token.zxid() < contenders[0].stat.czxid);
    let RecipeState::Lock(state) = recipe_at(&conn, "/rw-lock").await else { panic!("no lock") };
    assert_eq!(paths(&state.contenders), paths(&contenders));

    assert_kept_out(RwLock::new(connect(&dump), "/rw-lock").read()).await;
    assert_kept_out(RwLock::new(connect(&dump), "/rw-lock").write()).await;
    let nodes = paths(&contenders);
    let lock = RwLock::new(conn, "/rw-lock").with_layout(Layout::Zksync);
    after_expiry_of(&dump, &nodes[2..], lock.read()).await.release().await;
    let guard = after_expiry_of(&dump, &nodes[..2], lock.write()).await;
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn a_queue_lock_waits_for_an_old_holder_whose_name_sorts_later() {
    let (dump, conn) = released().await;
    let (node, _) = conn.create("/queue-lock/a-", "", Mode::EphemeralSequential).await.unwrap();
    let lock = QueueLock::new(conn, node);
    let guard = after_expiry_of(&dump, &["/queue-lock/b-0000000000"], lock.acquire()).await;
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn an_election_shows_the_old_leader_and_queues_behind_old_candidates_with_their_layout() {
    let (dump, conn) = released().await;
    let observer = Election::new(conn.clone(), "/election");
    let candidates = observer.contenders().await.unwrap();
    assert_eq!(roles(&candidates), [(Exclusive, true), (Exclusive, false)]);
    let leader = observer.leader().await.unwrap().unwrap();
    assert_eq!(leader.candidate.as_str(), "/election/candidates/lock-0000000000");
    assert_eq!(leader.info.as_deref(), Some("first:80"));
    assert_eq!(leader.owner.unwrap().hostname, HOST);
    assert_eq!(leader.token, candidates[0].token);
    let RecipeState::Election(state) = recipe_at(&conn, "/election").await else {
        panic!("no election")
    };
    assert_eq!(paths(&state.contenders), paths(&candidates));

    assert_kept_out(Election::new(connect(&dump), "/election").campaign()).await;
    let election = Election::new(conn, "/election").with_layout(Layout::Vitess).with_info("new:80");
    let guard = after_expiry_of(&dump, &paths(&candidates), election.campaign()).await;
    assert!(*guard.token() > leader.token);
    assert_eq!(election.leader().await.unwrap().unwrap().info.as_deref(), Some("new:80"));
}

#[tokio::test(start_paused = true)]
async fn an_idle_old_election_has_no_leader_and_elects_a_new_one() {
    let (_dump, conn) = released().await;
    assert_eq!(conn.children("/idle-election").await.unwrap().stat.num_children, 2);
    let election = Election::new(conn, "/idle-election").with_info("new:80");
    assert!(election.leader().await.unwrap().is_none());

    let guard = soon("the leadership", election.campaign().into_future()).await.unwrap();
    let leader = election.leader().await.unwrap().unwrap();
    assert_eq!(leader.info.as_deref(), Some("new:80"));
    assert_eq!(leader.token, *guard.token());
}

#[tokio::test(start_paused = true)]
async fn a_semaphore_counts_old_permits() {
    let (dump, conn) = released().await;
    let RecipeState::Semaphore(state) = recipe_at(&conn, "/semaphore").await else {
        panic!("no semaphore")
    };
    assert_eq!(state.limit, Some(3));
    let permits: Vec<_> = state.contenders.iter().map(|it| (it.permits, it.holds)).collect();
    assert_eq!(permits, [(2, true), (1, true), (1, false)]);

    let semaphore = Semaphore::new(conn, "/semaphore", 3);
    assert_kept_out(semaphore.acquire()).await;
    dump.expire_owner_of(state.contenders[0].path.as_str());
    assert_kept_out(semaphore.acquire_many(2)).await;
    dump.expire_owner_of(state.contenders[1].path.as_str());
    dump.expire_owner_of(state.contenders[2].path.as_str());
    let guard = soon("all permits", semaphore.acquire_many(3).into_future()).await.unwrap();
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn an_idle_old_semaphore_keeps_its_limit() {
    let (_dump, conn) = released().await;
    let semaphore = Semaphore::new(conn, "/idle-semaphore", 5);
    assert_eq!(semaphore.limit().await.unwrap(), 2);
    let _first = semaphore.try_acquire().await.unwrap().unwrap();
    let _second = semaphore.try_acquire().await.unwrap().unwrap();
    assert!(semaphore.try_acquire().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn an_old_barrier_is_closed_until_it_is_unset() {
    let (_dump, conn) = released().await;
    let BarrierState::Closed { owner, .. } = barrier_at(&conn, "/barrier").await else {
        panic!("not closed")
    };
    assert_eq!(owner.hostname, HOST);

    let barrier = Barrier::new(conn, "/barrier");
    let error = barrier.wait().within(Duration::from_secs(5)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout);
    barrier.unset().await.unwrap();
    soon("the opening", barrier.wait().into_future()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_double_barrier_counts_an_old_party() {
    let (_dump, conn) = released().await;
    let state = barrier_at(&conn, "/double-waiting").await;
    assert!(matches!(state, BarrierState::Double { parties: Some(2), ready: None, .. }));
    let members: Vec<_> = state.members().iter().map(|it| (&*it.id, it.inside)).collect();
    assert_eq!(members, [("a", false)]);

    let party = DoubleBarrier::new(conn, "/double-waiting", "b", 2);
    let guard = soon("the entry", party.enter().into_future()).await.unwrap();
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn a_double_barrier_waits_for_the_end_of_an_old_round() {
    let (dump, conn) = released().await;
    let state = barrier_at(&conn, "/double-inside").await;
    assert!(matches!(state, BarrierState::Double { parties: Some(2), ready: Some(_), .. }));
    let mut members: Vec<_> = state.members().iter().map(|it| (&*it.id, it.inside)).collect();
    members.sort_unstable();
    assert_eq!(members, [("a", true), ("b", true)]);

    let first = DoubleBarrier::new(conn, "/double-inside", "c", 2);
    let second = DoubleBarrier::new(connect(&dump), "/double-inside", "d", 2);
    let next_round = async { tokio::try_join!(first.enter(), second.enter()) };
    let (first, second) =
        after_expiry_of(&dump, &["/double-inside/a", "/double-inside/b"], next_round).await;
    assert!(first.is_valid() && second.is_valid());
}

#[tokio::test(start_paused = true)]
async fn a_cyclic_barrier_completes_an_old_generation() {
    let (_dump, conn) = released().await;
    let strict = CyclicBarrier::new(conn.clone(), "/cyclic", 2);
    let tolerant =
        CyclicBarrier::new(conn.clone(), "/cyclic-tolerant", 2).with_tolerated_failures();
    for (path, barrier, number) in [("/cyclic", strict, 1), ("/cyclic-tolerant", tolerant, 0)] {
        let BarrierState::Cyclic {
            generation, parties, tolerates_failures, broken, members, ..
        } = barrier_at(&conn, path).await
        else {
            panic!("{path} is not cyclic")
        };
        assert_eq!((generation, parties, broken), (number, 2, None));
        assert_eq!(tolerates_failures, path == "/cyclic-tolerant");
        assert_eq!(members.len(), 1);
        assert_eq!(members[0].owner.as_ref().unwrap().hostname, HOST);

        soon("the opening", barrier.wait().into_future()).await.unwrap();
        let state = barrier_at(&conn, path).await;
        assert!(
            matches!(state, BarrierState::Cyclic { generation, .. } if generation == number + 1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_broken_cyclic_barrier_is_broken_until_it_is_reset() {
    let (_dump, conn) = released().await;
    let BarrierState::Cyclic { broken, .. } = barrier_at(&conn, "/cyclic-broken").await else {
        panic!("not cyclic")
    };
    assert!(broken.unwrap().ends_with("on app-1 gave up: timed out"));

    let barrier = CyclicBarrier::new(conn, "/cyclic-broken", 2);
    assert!(barrier.is_broken().await.unwrap());
    barrier.reset().await.unwrap();
    soon("the opening", async { tokio::try_join!(barrier.wait(), barrier.wait()) }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_shard_lock_waits_for_the_old_holder_and_shares_with_the_old_waiter() {
    let (dump, conn) = released().await;
    let lock = ShardLock::new(conn.clone(), "/shards");
    let workers = lock.contenders().await.unwrap();
    let ranges: Vec<_> = workers.iter().map(|worker| worker.range()).collect();
    assert_eq!(ranges, [Some(0.0..1.0), None]);
    assert!(workers.iter().all(|worker| worker.owner.as_ref().unwrap().hostname == HOST));
    assert!(matches!(recipe_at(&conn, "/shards").await, RecipeState::ShardLock { .. }));

    let guard = after_expiry_of(&dump, &[workers[0].path.as_str()], lock.acquire()).await;
    assert_eq!(guard.shard().count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_queue_lists_old_items_and_delivers_them_in_order() {
    let (dump, conn) = released().await;
    let queue = Queue::new(conn.clone(), "/queue");
    let items = queue.list().await.unwrap();
    let mut listed = Vec::new();
    for item in &items {
        let data = conn.get(&item.path).await.unwrap().data;
        let state = match item.state {
            ItemState::Delayed(_) => "Delayed".to_owned(),
            other => format!("{other:?}"),
        };
        listed.push(format!("{data:?} {state} {:?}", item.priority));
    }
    let expected = [
        r#"b"urgent" Ready Some(7)"#,
        r#"b"delayed" Delayed Some(100)"#,
        r#"b"claimed" Claimed Some(100)"#,
        r#"b"first" Ready Some(100)"#,
        r#"b"second" Ready Some(100)"#,
        r#"b"failed" SetAside Some(100)"#,
    ];
    assert_eq!(listed, expected);

    queue.put(NewItem::new("new")).await.unwrap();
    queue.requeue(&items[5]).await.unwrap();
    for data in ["urgent", "first", "second", "new", "failed"] {
        let claim = queue.try_take().await.unwrap().unwrap();
        assert_eq!(claim.data(), data);
        claim.ack().await.unwrap();
    }
    let old_claim = items[2].claim.as_ref().unwrap().as_str();
    let claim = after_expiry_of(&dump, &[old_claim], queue.take()).await;
    assert_eq!(claim.data(), "claimed");
    assert_eq!(claim.attempt(), Some(2));
    assert!(queue.try_take().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_counter_continues_from_its_old_value() {
    let (_dump, conn) = released().await;
    for (path, layout) in [
        ("/counter", CounterLayout::Text),
        ("/counter-integer", CounterLayout::CuratorInteger),
        ("/counter-long", CounterLayout::CuratorLong),
    ] {
        let counter = Counter::new(conn.clone(), path).with_layout(layout);
        assert_eq!(counter.get().await.unwrap(), 42, "{path}");
        assert_eq!(counter.add(1).await.unwrap(), 43, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_typed_node_reads_and_replaces_its_old_value_and_keeps_its_acl() {
    let (_dump, conn) = released().await;
    let node = TypedNode::<Value>::new(conn.clone(), "/typed");
    let old = node.get().await.unwrap();
    assert_eq!(old.value, json!({"pool": 10, "hosts": ["a", "b"]}));
    node.compare_and_set(Some(&old.stat), &json!({"pool": 20})).await.unwrap();
    let (acl, _) = conn.acl("/typed").await.unwrap();
    assert_eq!(acl, [private(), vec![Acl::world(Perms::READ)]].concat());
}

#[tokio::test(start_paused = true)]
async fn a_fenced_register_keeps_its_old_value_and_token() {
    let (dump, conn) = released().await;
    let lock = Lock::new(conn.clone(), "/register-lock");
    let writer = lock.contenders().await.unwrap().remove(0);
    let register = FencedRegister::new(conn, "/register");
    let value = register.read().await.unwrap().unwrap();
    assert_eq!(value.data, &b"fenced\n\xff"[..]);
    assert_eq!(value.token.as_ref(), Some(&writer.token));

    let older = Token::new("sjc", Exclusive, writer.token.zxid() - 1);
    assert_eq!(register.write(&older, "late").await.unwrap_err().kind(), ErrorKind::StaleToken);
    dump.expire_owner_of(writer.path.as_str());
    let guard = lock.try_acquire().await.unwrap().unwrap();
    register.write(guard.token(), "new").await.unwrap();
    assert_eq!(register.read().await.unwrap().unwrap().data, "new");
}

#[tokio::test(start_paused = true)]
async fn a_pid_node_waits_for_its_old_owner() {
    let (dump, conn) = released().await;
    assert_eq!(Owner::parse(&conn.get("/pid").await.unwrap().data).unwrap().hostname, HOST);
    let node = PidNode::new(conn, "/pid").with_policy(PidPolicy::Wait);
    let guard = after_expiry_of(&dump, &["/pid"], node.hold()).await;
    assert!(matches!(guard.state(), PidState::Held));
}

#[tokio::test(start_paused = true)]
async fn a_group_lists_old_members_beside_new_ones() {
    let (_dump, conn) = released().await;
    let group = Group::new(conn, "/group");
    let _membership = group.join("c", "c:80").await.unwrap();
    let members = group.members().await.unwrap();
    let listed: Vec<_> = members.iter().map(|it| format!("{} {:?}", it.id, it.data)).collect();
    assert_eq!(listed, [r#"a b"a:80""#, r#"b b"b:80""#, r#"c b"c:80""#]);
}

#[tokio::test(start_paused = true)]
async fn old_service_names_resolve() {
    let (_dump, conn) = released().await;
    let mut host = ServiceEntry::host("web1.example").with_port("_http", 8080);
    host.priority = 1;
    host.weight = 5;
    host.ttl = Some(60);
    let mut address = ServiceEntry::address([192, 0, 2, 1].into()).with_port("_http", 8081);
    address.priority = 2;
    address.txt = vec!["spare".to_owned()];
    assert_eq!(naming::read(&conn, "/names/web").await.unwrap().0.entries, [host, address]);

    for (name, expected) in [
        ("/names/web:_http", &["web1.example:8080", "192.0.2.1:8081"][..]),
        ("/names/api:_http", &["api1.example:9090"]),
    ] {
        let targets = naming::lookup(&conn, name).await.unwrap();
        let found: Vec<_> = targets.iter().map(|it| format!("{}:{}", it.host, it.port)).collect();
        assert_eq!(found, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_mirror_stands_by_for_the_old_one_and_continues_its_copy() {
    let (dump, conn) = released().await;
    let status = Status::read(&conn, "/copy").await.unwrap();
    assert_eq!(status.source, "/source");
    assert!(status.has_mirror && status.is_consistent);
    assert_eq!((status.skipped, status.stopped), (0, None));
    let unchanged = conn.get("/copy/private").await.unwrap();

    let options = MirrorOptions::default().with_excluded("scratch");
    let mirror =
        Mirror::start_with(connect(&dump), "/source", connect(&dump), "/copy", options).unwrap();
    until("the standby", || async { matches!(mirror.state(), State::Standby) }).await;
    conn.set("/source/motd", "bye", Version::Any).await.unwrap();
    assert_eq!(conn.get("/copy/motd").await.unwrap().data, "hello");
    dump.expire_owner_of("/copy.mirror/lock");
    until("the takeover", || async { matches!(mirror.state(), State::Following) }).await;

    assert_eq!(conn.get("/copy").await.unwrap().data, "top");
    assert_eq!(conn.get("/copy/motd").await.unwrap().data, "bye");
    assert_eq!(conn.get("/copy/private").await.unwrap().stat, unchanged.stat);
    assert_eq!(unchanged.data, "1234");
    assert_eq!(conn.acl("/copy/private").await.unwrap().0, private());
    assert!(conn.exists("/copy/scratch").await.unwrap().is_none());
}

/// Returns the nodes of the first release with today's default names, and a client of today.
async fn released_with_default_names() -> (Dump, MemoryConn) {
    let dump = Dump::load(&stored_by("6e8616d3").join("recipes.jsonl")).await;
    let conn = connect(&dump);
    (dump, conn)
}

#[tokio::test(start_paused = true)]
async fn default_locks_queue_behind_released_default_names() {
    let (dump, conn) = released_with_default_names().await;
    let lock = Lock::new(conn.clone(), "/lock");
    let contenders = lock.contenders().await.unwrap();
    assert_eq!(roles(&contenders), [(Exclusive, true), (Exclusive, false)]);
    let guard = after_expiry_of(&dump, &paths(&contenders), lock.acquire()).await;
    assert!(*guard.token() > contenders[1].token);

    let lock = RwLock::new(conn, "/rw-lock");
    let contenders = lock.contenders().await.unwrap();
    assert_eq!(roles(&contenders), [(Shared, true), (Shared, true), (Exclusive, false)]);
    assert!(after_expiry_of(&dump, &paths(&contenders), lock.write()).await.is_valid());
}

#[tokio::test(start_paused = true)]
async fn a_default_election_queues_behind_released_default_names() {
    let (dump, conn) = released_with_default_names().await;
    let election = Election::new(conn, "/election").with_info("new:80");
    assert_eq!(election.leader().await.unwrap().unwrap().info.as_deref(), Some("first:80"));
    let candidates = election.contenders().await.unwrap();
    assert_eq!(roles(&candidates), [(Exclusive, true), (Exclusive, false)]);
    let _guard = after_expiry_of(&dump, &paths(&candidates), election.campaign()).await;
    assert_eq!(election.leader().await.unwrap().unwrap().info.as_deref(), Some("new:80"));
}

#[tokio::test(start_paused = true)]
async fn a_semaphore_counts_released_default_names_and_takes_the_lower_limit() {
    let (dump, conn) = released_with_default_names().await;
    let RecipeState::Semaphore(state) = recipe_at(&conn, "/semaphore").await else {
        panic!("no semaphore")
    };
    let permits: Vec<_> = state.contenders.iter().map(|it| (it.permits, it.holds)).collect();
    assert_eq!(permits, [(2, true), (1, true), (1, false)]);
    let semaphore = Semaphore::new(conn.clone(), "/semaphore", 3);
    let contenders: Vec<_> = state.contenders.iter().map(|it| it.path.to_string()).collect();
    assert!(after_expiry_of(&dump, &contenders, semaphore.acquire_many(3)).await.is_valid());

    // The release has raised this limit from 2 to 5.
    for (own, expected) in [(2, 2), (9, 5)] {
        let semaphore = Semaphore::new(conn.clone(), "/raised-semaphore", own);
        assert_eq!(semaphore.limit().await.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_released_override_and_the_reasons_of_set_aside_items_still_hold() {
    let dump = Dump::load(&stored_by("744d97e7").join("recipes.jsonl")).await;
    let conn = connect(&dump);
    for own in [2, 9] {
        let semaphore = Semaphore::new(conn.clone(), "/raised-semaphore", own);
        assert_eq!(semaphore.limit().await.unwrap(), 5);
    }

    let mut found = Vec::new();
    for item in Queue::new(conn.clone(), "/queue").list().await.unwrap() {
        found.push((conn.get(&item.path).await.unwrap().data, item.reason));
    }
    found.sort_by(|one, other| one.0.cmp(&other.0));
    let expected = [
        ("not JSON", SetAsideReason::Undecodable),
        ("out of attempts", SetAsideReason::Attempts),
        ("rejected", SetAsideReason::Rejected),
    ];
    assert_eq!(found, expected.map(|(data, reason)| (data.into(), Some(reason))));
}
