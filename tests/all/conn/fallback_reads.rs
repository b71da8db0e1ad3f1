//! A `CachedConn` with `with_max_stale` serves valid entries in every outage, and never breaks a task's order.

use std::future::pending;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{LocalBoxFuture, join_all};
use futures::{FutureExt as _, TryStreamExt as _};
use tokio::time::{Instant, sleep};
use zkcells::conn::plumbing::{Op, Request};
use zkcells::recipes::{Barrier, Election, Lock, TypedNode};
use zkcells::{
    Acl, CacheOptions, CachedConn, CachedReply, Cells, Conn, ConnExt as _, CreateOptions,
    ErrorKind, Intercept, MemoryConn, MemoryEnsemble, MetaConn, Mode, MountedConn, Multi, Perms,
    Read, ReadReply, Result, ScopedConn, Version, ZkPath, tree, wildcard,
};
use zkcells_testkit::Spy;

use crate::support::table::Table;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// Tokio rounds its timers up.
const ROUNDING: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outage {
    /// The connection knows that it is broken.
    Refused,
    /// No reply arrives by its deadline.
    Silent,
    /// Replies take three seconds.
    Slow,
}

impl Outage {
    const ALL: [Outage; 3] = [Outage::Refused, Outage::Silent, Outage::Slow];

    fn begin(self, link: &MemoryConn) {
        match self {
            Outage::Refused => link.lose_connection(),
            Outage::Silent => link.delay(HOUR * 100),
            Outage::Slow => link.delay(SECOND * 3),
        }
    }
}

/// A cache whose entries of `/a` and `/b` are valid, but older than its `acl_bound`.
struct Rig {
    cache: CachedConn,
    /// The connection below the cache.
    link: MemoryConn,
    /// Another client.
    other: MemoryConn,
    /// The number of requests that the cache has sent.
    requests: Arc<AtomicUsize>,
}

impl Rig {
    async fn new() -> Rig {
        Rig::with(|conn| CachedConn::new(conn, stale_for(HOUR))).await
    }

    async fn with(wrap: impl FnOnce(Arc<Intercept<MemoryConn>>) -> CachedConn) -> Rig {
        let nodes = r#"{"/a": "1", "/b": "1", "/c": "1", "/app/leader": ""}"#;
        let ensemble = MemoryEnsemble::from_json(nodes).unwrap();
        let link = ensemble.connect();
        let requests = Arc::new(AtomicUsize::new(0));
        let count = requests.clone();
        let cache = wrap(Intercept::new(Arc::new(link.clone())).on(move |_| {
            count.fetch_add(1, Ordering::SeqCst);
            None
        }));
        cache.watched("/").await;
        cache.get("/a").await.unwrap();
        cache.get("/b").await.unwrap();
        sleep(MINUTE).await;
        Rig { cache, link, other: ensemble.connect(), requests }
    }
}

fn stale_for(time: Duration) -> CacheOptions {
    CacheOptions::default().with_max_stale(time)
}

fn get(path: &str) -> Read {
    Read::Get(ZkPath::new(path).unwrap())
}

fn is_fallback(reply: &Result<CachedReply>) -> bool {
    reply.as_ref().is_ok_and(|reply| reply.is_cached && !reply.is_reachable)
}

fn unreadable() -> Vec<Acl> {
    vec![Acl::world(Perms::ADMIN)]
}

async fn timed<T>(future: impl Future<Output = T>) -> (T, Duration) {
    let start = Instant::now();
    (future.await, start.elapsed())
}

#[tokio::test(start_paused = true)]
async fn only_the_first_read_of_an_outage_waits_and_at_most_a_second() {
    for outage in Outage::ALL {
        let Rig { cache, link, requests, .. } = Rig::new().await;
        outage.begin(&link);
        let (first, waited) = timed(cache.read(get("/a"))).await;
        assert!(is_fallback(&first), "{outage:?}: {first:?}");
        assert!(first.unwrap().age >= MINUTE, "{outage:?}");
        let expected = if outage == Outage::Refused { Duration::ZERO } else { SECOND };
        assert!(waited.abs_diff(expected) < ROUNDING, "{outage:?}: {waited:?}");

        let sent = requests.load(Ordering::SeqCst);
        assert!(is_fallback(&cache.read(get("/b")).now_or_never().unwrap()), "{outage:?}");
        assert_eq!(cache.get("/b").now_or_never().unwrap().unwrap().data, "1");
        assert!(cache.exists("/b").now_or_never().unwrap().unwrap().is_some());
        assert!(cache.children("/b").now_or_never().unwrap().unwrap().names.is_empty());
        assert_eq!(requests.load(Ordering::SeqCst), sent, "{outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_read_fails_in_a_long_outage_and_the_cell_gets_few_requests() {
    for outage in [Outage::Refused, Outage::Silent] {
        let Rig { cache, link, requests, .. } = Rig::new().await;
        outage.begin(&link);
        let sent = requests.load(Ordering::SeqCst);
        for _ in 0..1000 {
            assert!(is_fallback(&cache.read(get("/a")).await), "{outage:?}");
            sleep(SECOND / 10).await;
        }
        assert!(requests.load(Ordering::SeqCst) - sent <= 12, "{outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_that_were_started_together_wait_together() {
    let Rig { cache, link, .. } = Rig::new().await;
    Outage::Silent.begin(&link);
    let start = Instant::now();
    let reads: Vec<_> = (0..20).map(|_| cache.get("/a").start()).collect();
    for read in reads {
        read.await.unwrap();
    }
    assert!(start.elapsed() < SECOND * 2, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_read_falls_back_by_its_deadline_and_its_entry_is_still_refreshed() {
    for deadline in [SECOND / 5, SECOND * 10] {
        let Rig { cache, link, .. } = Rig::new().await;
        Outage::Slow.begin(&link);
        let reads = ["/a", "/b"].map(|path| cache.read(get(path)).within(deadline));
        let (replies, waited) = timed(join_all(reads)).await;
        assert!(replies.iter().all(is_fallback), "{deadline:?}: {replies:?}");
        assert!(waited < deadline.min(SECOND) + ROUNDING, "{deadline:?}: {waited:?}");
        sleep(SECOND * 7 / 2).await;
        for path in ["/a", "/b"] {
            let reply = cache.read(get(path)).await.unwrap();
            assert!(reply.is_cached && reply.is_reachable, "{deadline:?}: {reply:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_is_noticed_without_a_caller() {
    let Rig { cache, link, .. } = Rig::new().await;
    link.delay(MINUTE);
    assert!(is_fallback(&cache.read(get("/a")).await));
    link.delay(Duration::ZERO);
    sleep(MINUTE * 2).await;
    let reply = cache.read(get("/b")).await.unwrap();
    assert!(!reply.is_cached && reply.is_reachable, "{reply:?}");
}

#[tokio::test(start_paused = true)]
async fn a_cell_that_replies_in_time_is_read_as_without_stale_reads() {
    let Rig { cache, link, other, .. } = Rig::new().await;
    link.delay(SECOND * 9 / 10);
    other.set_acl("/b", unreadable(), Version::Any).await.unwrap();
    assert!(!cache.read(get("/a")).await.unwrap().is_cached);
    assert_eq!(cache.get("/b").await.unwrap_err().kind(), ErrorKind::NoAuth);
}

#[tokio::test(start_paused = true)]
async fn only_a_cache_of_one_client_with_max_stale_serves_old_entries() {
    for outage in [Outage::Refused, Outage::Silent] {
        let strict = Rig::with(|conn| CachedConn::new(conn, CacheOptions::default())).await;
        let shared =
            Rig::with(|conn| CachedConn::with_listener(conn, stale_for(HOUR), Box::new(|_| {})))
                .await;
        for Rig { cache, link, .. } in [strict, shared] {
            outage.begin(&link);
            assert!(cache.get("/a").await.unwrap_err().is_unavailable(), "{outage:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn max_stale_limits_the_outage_and_not_the_age() {
    for outage in [Outage::Refused, Outage::Silent] {
        let Rig { cache, link, .. } =
            Rig::with(|conn| CachedConn::new(conn, stale_for(SECOND * 20))).await;
        outage.begin(&link);
        assert!(is_fallback(&cache.read(get("/a")).await), "{outage:?}");
        sleep(SECOND * 18).await;
        assert!(is_fallback(&cache.read(get("/a")).await), "{outage:?}");
        sleep(SECOND * 2).await;
        assert!(cache.get("/a").await.unwrap_err().is_unavailable(), "{outage:?}");
    }
}

/// `moka` expires entries by real time.
#[tokio::test]
async fn an_entry_is_kept_for_longer_than_max_stale() {
    const MAX_STALE: Duration = Duration::from_millis(300);
    let link = MemoryConn::new();
    let options = stale_for(MAX_STALE).with_acl_bound(Duration::ZERO);
    let cache = CachedConn::new(link.clone(), options);
    cache.watched("/").await;
    cache.get("/").await.unwrap();
    sleep(MAX_STALE * 2).await;
    let start = Instant::now();
    link.lose_connection();
    let reply = cache.read(get("/")).now_or_never();
    // On a busy machine, the outage may already be too long.
    assert!(reply.is_some_and(|reply| is_fallback(&reply)) || start.elapsed() >= MAX_STALE);
}

#[tokio::test(start_paused = true)]
async fn a_deep_preloaded_subtree_is_complete_whenever_the_outage_begins() {
    let paths: Vec<String> = (1..=10).map(|depth| "/n".repeat(depth)).collect();
    for seconds in 11..=15 {
        let link = MemoryConn::new();
        tree::ensure_path(&link, &paths[9]).await.unwrap();
        link.delay(Duration::from_millis(300));
        let cache = CachedConn::new(link.clone(), stale_for(HOUR).with_preload("/n").unwrap());
        sleep(SECOND * (10 + seconds)).await;
        link.lose_connection();
        for path in &paths {
            assert!(is_fallback(&cache.read(get(path)).await), "{path} after {seconds} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn wildcards_and_scans_of_a_preloaded_subtree_fall_back() {
    for outage in Outage::ALL {
        let nodes = r#"{"/svc/db/1": "a", "/svc/web/1": "b"}"#;
        let link = MemoryEnsemble::from_json(nodes).unwrap().connect();
        let cache = CachedConn::new(link.clone(), stale_for(HOUR).with_preload("/svc").unwrap());
        sleep(MINUTE).await;
        outage.begin(&link);
        sleep(SECOND * 6).await;
        let nodes = wildcard::read(&cache, "/svc/*/*").await.unwrap().complete().unwrap();
        assert_eq!(nodes.len(), 2, "{outage:?}");
        let nodes: Vec<_> = tree::read(cache, "/svc").try_collect().await.unwrap();
        assert_eq!(nodes.len(), 5, "{outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_reads_only_the_nodes_that_the_cache_lacks() {
    for options in [CacheOptions::default(), stale_for(HOUR)] {
        let direct = MemoryConn::new();
        let nodes = (0..100).map(|n| (format!("/svc/{n}"), ""));
        tree::create_many(&direct, nodes, Mode::Persistent).await.unwrap();
        let spy = Arc::new(Spy::new(direct.clone()));
        let cache = Arc::new(CachedConn::new(spy.clone(), options));
        let scan = async || {
            sleep(SECOND).await;
            spy.take();
            let nodes: Vec<_> = tree::read(cache.clone(), "/svc").try_collect().await.unwrap();
            nodes.iter().filter(|(_, node)| node.data == "new").count()
        };
        assert_eq!([scan().await, scan().await], [0, 0]);
        direct.set("/svc/50", "new", Version::Any).await.unwrap();
        assert_eq!(scan().await, 1);
        assert_eq!(
            spy.take(),
            ["read_many(1) /svc/0"],
            "a request has the first path of its batch"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_reads_of_a_new_cache_are_served_in_an_outage() {
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let nyc =
        MemoryEnsemble::from_json(r#"{"/zk/nyc/a": "1", "/zk/nyc/b": "1"}"#).unwrap().connect();
    let conn = MetaConn::new(cells).with_conn("nyc", nyc.clone()).unwrap();
    let cache = CachedConn::new(conn, stale_for(HOUR));
    let (one, missing, many) = tokio::join!(
        cache.get("/zk/nyc/a"),
        cache.get_opt("/zk/nyc/missing"),
        cache.read_many([get("/zk/nyc/b")]),
    );
    assert!(one.is_ok() && missing.is_ok() && many.is_ok());
    sleep(SECOND).await;
    nyc.lose_connection();
    assert!(is_fallback(&cache.read(get("/zk/nyc/a")).await));
    assert!(is_fallback(&cache.read(get("/zk/nyc/b")).await));
    assert_eq!(cache.get_opt("/zk/nyc/missing").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn at_most_a_thousand_first_reads_are_repeated() {
    let gets = Arc::new(AtomicUsize::new(0));
    let count = gets.clone();
    let conn = Intercept::new(Arc::new(MemoryConn::new())).on(move |request| {
        count.fetch_add(usize::from(matches!(request.op, Op::Get(_))), Ordering::SeqCst);
        None
    });
    let cache = CachedConn::new(conn, stale_for(HOUR));
    let reads: Vec<_> = (0..3000).map(|_| cache.get("/").start()).collect();
    // Background tasks must not run before all replies are taken.
    for mut read in reads {
        while (&mut read).now_or_never().is_none() {}
    }
    sleep(MINUTE).await;
    assert_eq!(gets.load(Ordering::SeqCst), 4000);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_a_valid_listing_lacks_is_missing() {
    let nodes = r#"{"/t/1/action": "stop", "/t/2/other": "", "/t/3": ""}"#;
    let link = MemoryEnsemble::from_json(nodes).unwrap().connect();
    let cache = CachedConn::new(link.clone(), stale_for(HOUR).with_preload("/t").unwrap());
    sleep(MINUTE).await;
    link.lose_connection();
    let actions = wildcard::read(&cache, "/t/*/action").await.unwrap().complete().unwrap();
    assert_eq!(actions.len(), 1);
    assert_eq!(cache.exists("/t/4/a/b").await.unwrap(), None);

    // Neither of these nodes is known to be missing.
    assert!(cache.exists("/elsewhere").await.unwrap_err().is_unavailable());
    cache.create("/t/3/action", "", Mode::Persistent).await.unwrap_err();
    assert!(cache.exists("/t/3/action").await.unwrap_err().is_unavailable());
}

type Step = for<'a> fn(&'a Rig) -> LocalBoxFuture<'a, ()>;

/// Each step concerns `/a`. The control is the first row.
#[tokio::test(start_paused = true)]
async fn an_entry_that_has_ended_is_not_served() {
    async fn revoke(rig: &Rig) {
        rig.other.set_acl("/a", unreadable(), Version::Any).await.unwrap();
    }
    #[rustfmt::skip]
    let steps: [(&str, Step); 10] = [
        ("nothing", |rig| revoke(rig).boxed_local()),
        ("an event", |rig| rig.other.set("/a", "2", Version::Any).map(drop).boxed_local()),
        ("a reconnect", |rig| async { rig.link.cut() }.boxed_local()),
        ("an expiry", |rig| async { rig.link.expire() }.boxed_local()),
        ("a rejected write", |rig| rig.cache.set("/a", "2", Version::Exact(7)).map(drop).boxed_local()),
        ("a denied get", |rig| revoke(rig).then(|()| rig.cache.get("/a")).map(drop).boxed_local()),
        ("a denied list", |rig| revoke(rig).then(|()| rig.cache.children("/a")).map(drop).boxed_local()),
        ("a denied watch", |rig| revoke(rig).then(|()| rig.cache.get_watch("/a")).map(drop).boxed_local()),
        ("a denied read_many", |rig| revoke(rig).then(|()| rig.cache.read_many([get("/a")])).map(drop).boxed_local()),
        ("a denied fresh", |rig| revoke(rig).then(|()| rig.cache.fresh(get("/a"))).map(drop).boxed_local()),
    ];
    for outage in [Outage::Refused, Outage::Silent] {
        for (name, step) in steps {
            let rig = Rig::new().await;
            step(&rig).await;
            outage.begin(&rig.link);
            let reply = rig.cache.read(get("/a")).await;
            assert_eq!(reply.is_ok(), name == "nothing", "{outage:?} after {name}: {reply:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_ends_no_entry() {
    let Rig { cache, link, .. } = Rig::new().await;
    link.lose_connection();
    let steps = Multi::new().check("/a", Version::Any).set("/b", "2", Version::Any);
    cache.multi(steps).await.unwrap_err();
    assert!(is_fallback(&cache.read(get("/a")).await));
    assert!(cache.get("/b").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_mount_above_or_below_the_cache_keeps_the_fallback() {
    for outage in Outage::ALL {
        let link = MemoryEnsemble::from_json(r#"{"/app/a": "1"}"#).unwrap().connect();
        let below = MountedConn::new(link.clone(), "/app");
        let caches = [
            CachedConn::new(below, stale_for(HOUR)),
            CachedConn::new(link.clone(), stale_for(HOUR)),
        ];
        let above = MountedConn::new(caches[1].clone(), "/app");
        join_all(caches.iter().map(|cache| cache.watched("/"))).await;
        let conns: [&dyn Conn; 2] = [&caches[0], &above];
        for conn in conns {
            conn.get("/a").await.unwrap();
        }
        sleep(MINUTE).await;
        outage.begin(&link);
        for conn in conns {
            let (node, waited) = timed(conn.get("/a")).await;
            assert!(node.is_ok() && waited < SECOND * 2, "{outage:?}, {conn}: {node:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_ends_while_its_read_waits_is_not_served() {
    let Rig { cache, link, other, .. } = Rig::new().await;
    // Events still arrive.
    Outage::Silent.begin(&link);
    let read = cache.get("/a").start();
    other.set("/a", "2", Version::Any).await.unwrap();
    assert!(read.await.unwrap_err().is_unavailable());
}

/// A read of another task can overtake a write that waits in the queue.
#[tokio::test(start_paused = true)]
async fn a_write_without_a_reply_ends_the_entry_of_a_read_that_has_overtaken_it() {
    for is_dropped in [true, false] {
        let link = MemoryEnsemble::from_json(r#"{"/a": "1"}"#).unwrap().connect();
        let conn = Intercept::new(Arc::new(link.clone())).on(|request| {
            let lost = Err(request.error(ErrorKind::OutcomeUnknown));
            request.op.is_write().then(|| zkcells::Pending::new(async { lost }))
        });
        let cache = CachedConn::new(conn, stale_for(HOUR));
        cache.watched("/").await;
        let write = cache.set("/a", "2", Version::Any).start();
        cache.get("/a").await.unwrap();
        link.lose_connection();
        if is_dropped {
            drop(write);
        } else {
            write.await.unwrap_err();
        }
        assert!(cache.get("/a").await.unwrap_err().is_unavailable());
    }
}

#[tokio::test(start_paused = true)]
async fn reads_that_may_decide_a_write_never_fall_back() {
    for outage in [Outage::Refused, Outage::Silent] {
        let Rig { cache, link, .. } = Rig::new().await;
        let session = cache.session("/").await.unwrap();
        outage.begin(&link);
        assert!(is_fallback(&cache.read(get("/a")).await), "the control");
        let bound = ScopedConn::new(cache.clone()).with_session(&session);
        let recipe = ScopedConn::new(cache.clone()).with_reordering();
        let unchanged = cache.retry_change("/a", Mode::Persistent, |_| Ok(Some("1")));
        let rows = [
            ("fresh", cache.fresh(get("/a")).await.is_err()),
            ("a watch", cache.get_watch("/a").await.is_err()),
            ("a session's read", bound.get("/a").await.is_err()),
            ("a recipe's read", recipe.get("/a").await.is_err()),
            ("retry_change", unchanged.await.is_err()),
            ("ensure_path", tree::ensure_path(&cache, "/a").await.is_err()),
        ];
        assert!(rows.iter().all(|(_, has_failed)| *has_failed), "{outage:?}: {rows:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_writes_and_syncs_of_its_own_task_hold_a_read_back() {
    for outage in [Outage::Refused, Outage::Silent] {
        for op in [Op::Sync, Op::set("2".into(), Version::Any)] {
            let Rig { cache, link, .. } = Rig::new().await;
            outage.begin(&link);
            let request = Request::new(op, ZkPath::new("/c").unwrap()).with_timeout(HOUR);
            let row = format!("{outage:?}, {}", request.op.name());
            let waiting = cache.call(request);
            let clone = cache.clone();
            let of_another_task = tokio::spawn(async move { clone.read(get("/a")).await });
            assert!(is_fallback(&of_another_task.await.unwrap()), "{row}");
            assert!(cache.get("/a").await.is_err(), "{row}");
            assert!(cache.read_many([get("/a")]).await.is_err(), "{row}");
            drop(waiting);
            assert!(is_fallback(&cache.read(get("/a")).await), "{row}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_falls_back_once_the_write_of_its_task_has_failed() {
    let Rig { cache, link, .. } = Rig::new().await;
    link.lose_connection();
    let write = cache.set("/c", "2", Version::Any).within(SECOND * 5 / 2);
    let (written, (read, waited)) = tokio::join!(write, timed(cache.read(get("/a"))));
    assert!(written.is_err() && is_fallback(&read));
    assert!((SECOND * 5 / 2..SECOND * 4).contains(&waited), "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn recipes_hold_no_read_back_even_in_their_task() {
    for outage in [Outage::Refused, Outage::Silent] {
        let Rig { cache, link, .. } = Rig::new().await;
        let election = Election::new(cache.clone(), "/app/leader");
        let leading = election.run(pending(), |leader| async move {
            leader.stopped().await;
            Ok(ControlFlow::<()>::Continue(()))
        });
        let setting = TypedNode::<u32>::new(cache.clone(), "/c");
        let updating = async {
            sleep(SECOND * 2).await;
            loop {
                setting.update(|_| Ok(2)).await.unwrap_err();
            }
        };
        let reading = async {
            sleep(SECOND).await;
            outage.begin(&link);
            for second in 0..120 {
                assert!(is_fallback(&cache.read(get("/a")).await), "{outage:?} after {second} s");
                sleep(SECOND).await;
            }
        };
        tokio::select! {
            ended = leading => panic!("{ended:?}"),
            () = updating => {}
            () = reading => {}
        }
    }
}

/// Recipes send a sync and a read together, and rely on their order.
#[tokio::test(start_paused = true)]
async fn the_read_of_a_recipe_stays_behind_its_sync() {
    let Rig { cache, link, .. } = Rig::new().await;
    Outage::Slow.begin(&link);
    let recipe = ScopedConn::new(cache).with_reordering();
    let (synced, (read, waited)) = tokio::join!(recipe.sync("/"), timed(recipe.get("/a")));
    assert!(synced.is_ok() && read.is_ok());
    assert!(waited >= SECOND * 3, "{waited:?}");
}

/// A cache of the cells `nyc`, which is local, and `sjc`, with old entries of `a` in both. Returns the link to `nyc`.
async fn two_cells() -> (CachedConn, MemoryConn) {
    let nyc = MemoryConn::new();
    let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").local_cell("nyc");
    let conn = MetaConn::new(cells.build().unwrap()).with_conn("nyc", nyc.clone()).unwrap();
    for path in ["/zk/nyc/a", "/zk/nyc/unread", "/zk/sjc/a", "/zk/sjc/unread"] {
        tree::put(&conn, path, "1", Mode::Persistent).await.unwrap();
    }
    let cache = CachedConn::new(conn, stale_for(HOUR));
    for path in ["/zk/nyc/a", "/zk/local/a", "/zk/sjc/a"] {
        cache.watched(path).await;
        cache.get(path).await.unwrap();
    }
    sleep(MINUTE).await;
    (cache, nyc)
}

#[tokio::test(start_paused = true)]
async fn read_many_falls_back_for_all_nodes_of_a_cell_or_for_none() {
    let rows = [
        ("nyc/a sjc/a local/a sjc/unread", "memory servers memory servers"),
        ("nyc/a sjc/a nyc/unread", "failed servers failed"),
        ("nyc/a local/unread sjc/a", "failed failed servers"),
        ("nyc/a unknown/a", "memory failed"),
        ("local/a unknown/a", "memory failed"),
    ];
    for outage in [Outage::Refused, Outage::Silent] {
        for (paths, expected) in rows {
            let (cache, nyc) = two_cells().await;
            outage.begin(&nyc);
            let reads = paths.split(' ').map(|path| get(&format!("/zk/{path}")));
            let (replies, waited) = timed(cache.read_together(reads.collect())).await;
            let source = |reply: &Result<CachedReply>| match reply {
                Ok(CachedReply { reply: ReadReply::Node(_), .. }) if is_fallback(reply) => "memory",
                Ok(_) => "servers",
                Err(_) => "failed",
            };
            let sources: Vec<_> = replies.unwrap().iter().map(source).collect();
            assert_eq!(sources.join(" "), expected, "{outage:?}: {paths}");
            assert!(waited < SECOND * 2 || expected.starts_with("failed"), "{outage:?}: {paths}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_cell_is_known_by_all_its_names_and_affects_no_other() {
    let (cache, nyc) = two_cells().await;
    Outage::Silent.begin(&nyc);
    assert!(is_fallback(&cache.read(get("/zk/nyc/a")).await));
    assert!(cache.read(get("/zk/sjc/a")).await.unwrap().is_reachable);
    cache.get("/zk/unknown/a").await.unwrap_err();
    assert!(is_fallback(&cache.read(get("/zk/local/a")).now_or_never().unwrap()));
    let _waiting = cache.set("/zk/local/unread", "2", Version::Any).within(HOUR).start();
    assert!(cache.get("/zk/nyc/a").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_cache_that_is_dropped_in_an_outage_sends_no_more_requests() {
    let options = stale_for(HOUR).with_preload("/app").unwrap().with_preload("/c").unwrap();
    let Rig { cache, link, requests, .. } = Rig::with(|conn| CachedConn::new(conn, options)).await;
    Outage::Silent.begin(&link);
    assert!(is_fallback(&cache.read(get("/a")).await));
    sleep(MINUTE).await;
    drop(cache);
    sleep(SECOND).await;
    // The handler that counts requests has been dropped with its connection.
    assert_eq!(Arc::strong_count(&requests), 1);
}

mod real_time {
    use zkcells_test_server::Server;
    use zkcells_testkit::proxy::{Direction, FaultProxy};

    use super::*;
    use crate::support::clients::{PATIENT, connect};
    use crate::support::soon;

    /// Only a `ZkConn` reports its replies, and replaces a silent connection.
    #[tokio::test]
    async fn no_read_fails_while_all_packets_are_dropped() {
        let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let proxy = FaultProxy::start(&server.address().to_string()).await.unwrap();
        let conn = connect(&proxy.addr(), PATIENT).await;
        conn.create("/a", "1", Mode::Persistent).await.unwrap();
        let options = stale_for(HOUR).with_acl_bound(SECOND / 10);
        let strict = CachedConn::new(conn.clone(), options.clone().with_max_stale(Duration::ZERO));
        let cache = CachedConn::new(conn, options);
        for cache in [&strict, &cache] {
            soon("the watch", cache.watched("/")).await;
            cache.get("/a").await.unwrap();
        }
        proxy.black_hole(Direction::Both);
        sleep(SECOND / 5).await;
        let mut waited = Duration::ZERO;
        for _ in 0..150 {
            let (reply, time) = timed(cache.read(get("/a"))).await;
            assert!(is_fallback(&reply), "{reply:?}");
            waited += time;
            sleep(SECOND / 10).await;
        }
        assert!(waited < SECOND * 2, "{waited:?}");
        assert!(strict.get("/a").within(SECOND).await.is_err(), "the control");
    }
}

/// Returns a cache that has preloaded `/app`, the record of its requests since then, and another client.
async fn preloaded_app() -> (CachedConn, Arc<Spy>, MemoryConn) {
    let nodes = r#"{"/app/a": "1", "/app/b": "1", "/app/dir/c": "1", "/other": ""}"#;
    let ensemble = MemoryEnsemble::from_json(nodes).unwrap();
    let spy = Arc::new(Spy::new(ensemble.connect()));
    let cache = CachedConn::new(spy.clone(), stale_for(HOUR).with_preload("/app").unwrap());
    sleep(MINUTE).await;
    spy.take();
    (cache, spy, ensemble.connect())
}

#[tokio::test(start_paused = true)]
async fn a_preload_reads_only_what_has_changed() {
    let (cache, spy, other) = preloaded_app().await;
    sleep(HOUR).await;
    assert_eq!(spy.take(), [""; 0]);
    other.set("/app/b", "2", Version::Any).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(spy.count("get"), 1);
    spy.take();
    // A caller still gets no entry that is older than `acl_bound`.
    assert!(!cache.read(get("/app/a")).await.unwrap().is_cached);
}

#[tokio::test(start_paused = true)]
async fn a_preload_that_does_not_fit_pauses_and_tries_again_later() {
    let ensemble = MemoryEnsemble::new();
    let other = ensemble.connect();
    let nodes = (0..200).map(|number| (format!("/app/{number}"), vec![0; 1000]));
    tree::create_many(&other, nodes, Mode::Persistent).await.unwrap();
    let link = ensemble.connect();
    let spy = Arc::new(Spy::new(link.clone()));
    let options = stale_for(HOUR).with_max_bytes(100_000).with_preload("/app").unwrap();
    let cache = CachedConn::new(spy.clone(), options);
    sleep(ROUNDING).await;
    assert!(spy.take().len() > 1, "the first round");
    sleep(MINUTE * 4).await;
    assert_eq!(spy.take().len(), 0);

    tree::remove_all(&other, "/app").await.unwrap();
    tree::create_all(&other, "/app/small", "1", Mode::Persistent).await.unwrap();
    sleep(MINUTE * 2).await;
    link.lose_connection();
    assert_eq!(cache.get("/app/small").await.unwrap().data, "1");
}

#[tokio::test(start_paused = true)]
async fn a_preload_of_all_cells_has_the_limit_for_each_cell() {
    let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").local_cell("nyc");
    let mut conn = MetaConn::new(cells.build().unwrap());
    let mut links = Vec::new();
    let mut paths = Vec::new();
    for cell in ["nyc", "sjc"] {
        let link = MemoryConn::new();
        conn = conn.with_conn(cell, link.clone()).unwrap();
        links.push(link);
        paths.extend((0..50).map(|number| format!("/zk/{cell}/app/{number}")));
    }
    for path in &paths {
        tree::put(&conn, path, vec![0; 1000], Mode::Persistent).await.unwrap();
    }
    let options = stale_for(HOUR).with_max_bytes(100_000).with_preload("/zk").unwrap();
    let cache = CachedConn::new(conn, options);
    sleep(SECOND * 30).await;
    for path in &paths {
        cache.set(path, vec![1; 1000], Version::Any).await.unwrap();
    }
    sleep(SECOND * 30).await;
    links.iter().for_each(MemoryConn::lose_connection);
    for path in &paths {
        assert_eq!(cache.get(path).await.unwrap().data, vec![1; 1000]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pending_write_does_not_make_a_preload_read_everything() {
    let (cache, spy, _) = preloaded_app().await;
    let _unawaited = cache.set("/other", "", Version::Any).start();
    sleep(MINUTE).await;
    assert_eq!(spy.take(), ["set /other"]);
}

#[tokio::test(start_paused = true)]
async fn no_recipe_or_helper_makes_a_preload_read_everything() {
    let mut table = Table::default();
    for call in ["update", "barrier", "try_acquire", "remove_all", "ensure_path", "until_ready"] {
        let (cache, spy, other) = preloaded_app().await;
        let _holder = Lock::new(other, "/lock").acquire().await.unwrap();
        let done = match call {
            "update" => {
                TypedNode::<u32>::new(cache.clone(), "/n").update(|_| Ok(1)).await.map(drop)
            }
            "barrier" => Barrier::new(cache.clone(), "/n").wait().await,
            "try_acquire" => Lock::new(cache.clone(), "/lock").try_acquire().await.map(drop),
            "remove_all" => tree::remove_all(&cache, "/other").await.map(drop),
            "ensure_path" => tree::ensure_path(&cache, "/other").await,
            _ => cache.until_ready("/other", MINUTE).await,
        };
        done.unwrap();
        sleep(MINUTE).await;
        let mut requests = spy.take();
        requests.retain(|request| request.contains("/app"));
        table.check(call, requests, Vec::new());
    }
}

#[tokio::test(start_paused = true)]
async fn remove_all_finds_a_child_that_the_cache_has_missed() {
    let (cache, spy, other) = preloaded_app().await;
    cache.children("/app/dir").await.unwrap();
    // Servers send no event for a node that the session may not read.
    let hidden = CreateOptions::default().with_acl([Acl::world(Perms::WRITE)]);
    other.create("/app/dir/hidden", "", hidden).await.unwrap();
    tree::remove_all(&cache, "/app").await.unwrap();
    assert_eq!(other.exists("/app").await.unwrap(), None, "{:?}", spy.take());
}

#[tokio::test(start_paused = true)]
async fn a_preload_retries_only_the_node_that_it_may_not_read() {
    let (cache, spy, other) = preloaded_app().await;
    other.set_acl("/app/b", unreadable(), Version::Any).await.unwrap();
    assert_eq!(cache.get("/app/b").await.unwrap_err().kind(), ErrorKind::NoAuth);
    spy.take();
    sleep(MINUTE).await;
    let retries = spy.take();
    assert!(retries.len() > 10 && retries.iter().all(|it| it.starts_with("read_many(1) ")));
    // No event reports that the node is readable again.
    other.set_acl("/app/b", [Acl::world(Perms::ALL)], Version::Any).await.unwrap();
    sleep(MINUTE).await;
    spy.take();
    sleep(MINUTE).await;
    assert_eq!(spy.take(), [""; 0]);
}
