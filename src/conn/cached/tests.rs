use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::Intercept;
use crate::cells::Cells;
use crate::conn::meta::MetaConn;
use crate::conn::scoped::ScopedConn;
use crate::conn::{ConnExt as _, MemoryConn, MemoryEnsemble};
use crate::model::{Acl, Mode, Perms, Version};

/// A cache, and the number of reads that reach its connection.
async fn counted(conn: impl Conn, options: CacheOptions) -> (CachedConn, Arc<AtomicUsize>) {
    let reads = Arc::new(AtomicUsize::new(0));
    let count = reads.clone();
    let conn = Intercept::new(Arc::new(conn)).on(move |request| {
        let is_read =
            matches!(request.op, Op::Get(_) | Op::Exists(_) | Op::Children(_) | Op::ReadMany(_));
        count.fetch_add(usize::from(is_read), Ordering::SeqCst);
        None
    });
    let conn = CachedConn::new(conn, options);
    (conn, reads)
}

async fn cached() -> (CachedConn, MemoryConn, Arc<AtomicUsize>) {
    let ensemble = MemoryEnsemble::new();
    let (conn, reads) = counted(ensemble.connect(), CacheOptions::default()).await;
    conn.create("/a", "1", Mode::Persistent).await.unwrap();
    conn.watched("/a").await;
    (conn, ensemble.connect(), reads)
}

#[tokio::test]
async fn a_node_is_read_once_until_it_changes() {
    let (conn, other, reads) = cached().await;
    for _ in 0..3 {
        assert_eq!(conn.get("/a").await.unwrap().data, "1");
        assert!(conn.exists("/a").await.unwrap().is_some());
        assert!(conn.children("/a").await.unwrap().names.is_empty());
    }
    assert_eq!(reads.load(Ordering::SeqCst), 1);
    other.set("/a", "2", Version::Any).await.unwrap();
    assert_eq!(conn.get("/a").await.unwrap().data, "2");
    assert_eq!(reads.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn missing_nodes_and_lists_are_cached_until_they_change() {
    let (conn, other, reads) = cached().await;
    for _ in 0..3 {
        assert_eq!(conn.get("/a/b").await.unwrap_err().kind(), crate::ErrorKind::NoNode);
        assert_eq!(conn.exists("/a/b").await.unwrap(), None);
        assert!(conn.children("/a").await.unwrap().names.is_empty());
    }
    assert_eq!(reads.load(Ordering::SeqCst), 2);
    other.create("/a/b", "", Mode::Persistent).await.unwrap();
    assert!(conn.exists("/a/b").await.unwrap().is_some());
    assert_eq!(conn.children("/a").await.unwrap().names, ["b"]);
    other.delete("/a/b", Version::Any).await.unwrap();
    assert_eq!(conn.exists("/a/b").await.unwrap(), None);
    assert!(conn.children("/a").await.unwrap().names.is_empty());
}

#[tokio::test]
async fn unrelated_creates_invalidate_no_entry() {
    let ensemble = MemoryEnsemble::new();
    let other = ensemble.connect();
    let paths: Vec<String> = (0..1000).map(|number| format!("/app/{number}")).collect();
    let nodes = paths.iter().map(|path| (path.as_str(), ""));
    crate::tree::create_many(&other, nodes, Mode::Persistent).await.unwrap();
    let conn = CachedConn::new(ensemble.connect(), CacheOptions::default().with_acl_bound(HOUR));
    conn.watched("/").await;
    conn.state.preload(ZkPath::new("/app").unwrap()).await;

    let unrelated = (0..100_000).map(|number| (format!("/jobs/{number}"), ""));
    crate::tree::create_many(&other, unrelated, Mode::Persistent).await.unwrap();
    // This reply follows all events.
    conn.exists("/jobs").await.unwrap().unwrap();
    let mut hits = 0;
    for path in &paths {
        hits += usize::from(conn.read(get(path)).await.unwrap().is_cached);
    }
    assert_eq!(hits, paths.len());
}

#[tokio::test]
async fn a_sequential_create_without_a_name_invalidates_only_its_parent() {
    let (conn, _, _) = cached().await;
    conn.get("/").await.unwrap();
    conn.get("/a").await.unwrap();
    conn.create("/a/", "", Mode::PersistentSequential).await.unwrap();
    assert!(conn.read(get("/")).await.unwrap().is_cached);
    assert_eq!(conn.get("/a").await.unwrap().stat.num_children, 1);
}

/// The write was called and not awaited.
#[tokio::test]
async fn a_read_sees_earlier_writes_by_any_name_of_the_cell() {
    let cells = Cells::builder().cell("nyc", "memory:").local_cell("nyc").build().unwrap();
    let (conn, _) = counted(MetaConn::new(cells), CacheOptions::default()).await;
    conn.create("/zk/nyc/a", "0", Mode::Persistent).await.unwrap();
    for path in ["/zk/nyc/a", "/zk/local/a"] {
        conn.watched(path).await;
        conn.get(path).await.unwrap();
    }
    for (number, paths) in
        [["/zk/nyc/a", "/zk/local/a"], ["/zk/local/a", "/zk/nyc/a"]].iter().enumerate()
    {
        let written = conn.set(paths[0], number.to_string(), Version::Any).start();
        let read = conn.get(paths[1]).start();
        assert_eq!(read.await.unwrap().data, number.to_string());
        written.await.unwrap();
    }
}

#[tokio::test]
async fn callers_share_a_read_unless_the_node_has_changed() {
    let inner = Arc::new(MemoryConn::new());
    let (late, replies) = tokio::sync::mpsc::unbounded_channel();
    inner.create("/a", "1", Mode::Persistent).await.unwrap();
    let behind = inner.clone();
    // Each reply waits for the test.
    let conn = Intercept::new(inner.clone()).on(move |request| {
        let Op::Get(_) = request.op else { return None };
        let (go, gone) = tokio::sync::oneshot::channel::<()>();
        late.send(go).unwrap();
        let reply = behind.call(request.clone());
        Some(Pending::new(async move {
            let reply = reply.await;
            gone.await.unwrap();
            reply
        }))
    });
    let mut replies = replies;
    let conn = CachedConn::new(conn, CacheOptions::default());
    conn.exists("/a").await.unwrap();
    conn.watched("/a").await;
    let conn = ScopedConn::new(conn).with_idempotence();
    let one = conn.get("/a").start();
    let two = conn.get("/a").start();
    let first = replies.recv().await.unwrap();
    assert!(replies.try_recv().is_err(), "two reads for one path");
    inner.set("/a", "2", Version::Any).await.unwrap();
    // The first read may be older than the change.
    let three = conn.get("/a").start();
    replies.recv().await.unwrap().send(()).unwrap();
    assert_eq!(three.await.unwrap().data, "2");
    first.send(()).unwrap();
    assert_eq!((one.await.unwrap().data, two.await.unwrap().data), ("1".into(), "1".into()));
    // The late reply has not replaced the newer reply.
    assert_eq!(conn.get("/a").await.unwrap().data, "2");
}

#[tokio::test]
async fn a_read_does_not_depend_on_an_earlier_read_that_fails_or_is_dropped() {
    for (is_shared, is_dropped) in [(true, true), (true, false), (false, true), (false, false)] {
        let inner = Intercept::new(Arc::new(MemoryConn::new()));
        let cache = CachedConn::new(inner.clone(), CacheOptions::default());
        cache.create("/a", "old", Mode::Persistent).await.unwrap();
        cache.watched("/a").await;
        let reads = AtomicUsize::new(0);
        inner.on(move |request| {
            let fails =
                matches!(request.op, Op::Get(_)) && reads.fetch_add(1, Ordering::SeqCst) == 0;
            fails.then(|| Pending::ready(Err(request.error(crate::ErrorKind::Timeout))))
        });
        let first = cache.get("/a").start();
        let conn = ScopedConn::new(cache);
        let conn = if is_shared { conn.with_idempotence() } else { conn };
        let second = conn.get("/a").start();
        if is_dropped {
            drop(first);
        }
        conn.set("/a", "new", Version::Any).await.unwrap();
        // Only an idempotent read may show the later write.
        assert_eq!(second.await.unwrap().data, if is_shared { "new" } else { "old" });
    }
}

#[tokio::test]
async fn acl_changes_are_noticed_in_time() {
    let ensemble = MemoryEnsemble::new();
    let owner = ensemble.connect();
    owner.create("/a", "secret", Mode::Persistent).await.unwrap();
    let bound = Duration::from_millis(200);
    let options = CacheOptions::default().with_acl_bound(bound);
    let (conn, _) = counted(ensemble.connect(), options).await;
    conn.watched("/a").await;
    conn.get("/a").await.unwrap();
    owner.set_acl("/a", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
    tokio::time::sleep(bound).await;
    assert_eq!(conn.get("/a").await.unwrap_err().kind(), crate::ErrorKind::NoAuth);
}

#[tokio::test]
async fn a_subtree_can_be_read_in_advance() {
    let ensemble = MemoryEnsemble::new();
    let owner = ensemble.connect();
    for path in ["/a", "/a/b", "/a/b/c", "/x"] {
        owner.create(path, path, Mode::Persistent).await.unwrap();
    }
    let conn =
        CachedConn::new(ensemble.connect(), CacheOptions::default().with_preload("/a").unwrap());
    let has = |path, kind, op| {
        let request = Request::new(op, ZkPath::new(path).unwrap());
        conn.state
            .find(&conn.state.subtrees.of(path).unwrap(), &request, kind, Duration::MAX)
            .is_some()
    };
    for path in ["/a", "/a/b", "/a/b/c"] {
        while !has(path, ReadKind::Node, Op::Get(LeaveWatch::No))
            || !has(path, ReadKind::Children, Op::Children(LeaveWatch::No))
        {
            tokio::task::yield_now().await;
        }
    }
    assert!(!has("/x", ReadKind::Node, Op::Get(LeaveWatch::No)));
}

#[tokio::test]
async fn a_preload_reads_a_list_again_before_it_expires() {
    let (conn, other, _) = cached().await;
    other.create("/a/b", "", Mode::Persistent).await.unwrap();
    let path = ZkPath::new("/a").unwrap();
    let list = CachedValue::Children(other.children("/a").await.unwrap());
    let sent = Moment::now().minus(conn.state.options.acl_bound / 2);
    conn.state.store(&path, list, conn.state.subtrees.ticket(&path).unwrap(), sent);
    conn.state.preload(path.clone()).await;
    assert!(
        conn.state
            .subtrees
            .of("/")
            .unwrap()
            .entries
            .get(&Key { path, kind: ReadKind::Children })
            .unwrap()
            .sent
            > sent
    );
}

#[tokio::test]
async fn a_refresh_needs_no_sample_of_the_nodes_that_have_not_changed() {
    let ensemble = MemoryEnsemble::new();
    let other = ensemble.connect();
    let nodes = [("/a/changed", ""), ("/a/same", "")];
    crate::tree::create_many(&other, nodes, Mode::Persistent).await.unwrap();
    let (sender, sent_gets) = std::sync::mpsc::channel();
    let inner = Intercept::new(Arc::new(ensemble.connect())).on(move |request| {
        if let Op::ReadMany(reads) = &request.op {
            let size = if request.bulk.node_size.is_some() { "known" } else { "unknown" };
            for read in reads.iter().filter(|read| matches!(read, Read::Get(_))) {
                sender.send(format!("{}: {size}", read.path())).unwrap();
            }
        }
        None
    });
    let bound = Duration::from_secs(120);
    let conn = CachedConn::new(inner, CacheOptions::default().with_acl_bound(bound));
    conn.watched("/").await;
    for (name, _) in nodes {
        let path = ZkPath::new(name).unwrap();
        let node = CachedValue::Node(other.get(name).await.unwrap());
        let sent = Moment::now().minus(bound / 2);
        conn.state.store(&path, node, conn.state.subtrees.ticket(&path).unwrap(), sent);
    }
    conn.set("/a/changed", "longer", Version::Any).await.unwrap();

    conn.state.preload(ZkPath::new("/a").unwrap()).await;
    let gets: Vec<_> = sent_gets.try_iter().collect();
    assert_eq!(gets, ["/a: unknown", "/a/changed: unknown", "/a/same: known"]);
}

#[tokio::test]
async fn a_dropped_cache_ends_its_session() {
    for abandoned_reads in 0..3 {
        let (conn, other, _) = cached().await;
        conn.create("/mine", "", Mode::Ephemeral).await.unwrap();
        let (_, deleted) = other.exists_watch("/mine").await.unwrap();
        let reads: Vec<_> = (0..abandoned_reads).map(|_| conn.fresh(get("/a")).start()).collect();
        drop(reads);
        drop(conn);
        let deleted = tokio::time::timeout(Duration::from_secs(60), deleted).await;
        assert!(deleted.is_ok(), "the session is alive after {abandoned_reads} abandoned reads");
    }
}

/// A cache with `/x` and `/y` at "old", and the connection below it. The cache has not yet received the
/// events of a change of both nodes to "new".
async fn cache_behind_its_server() -> (CachedConn, Arc<Intercept<MemoryConn>>) {
    let nodes = |data| format!(r#"{{"/x": "{data}", "/y": "{data}", "/z": "{data}"}}"#);
    let connect = |data| Arc::new(MemoryEnsemble::from_json(&nodes(data)).unwrap().connect());
    let old = connect("old");
    let new = connect("new");
    let inner = Intercept::new(old);
    let conn = CachedConn::new(inner.clone(), CacheOptions::default().with_acl_bound(HOUR));
    conn.watched("/").await;
    conn.get("/x").await.unwrap();
    conn.get("/y").await.unwrap();
    inner.on(move |request| Some(new.call(request.clone())));
    assert_eq!(conn.get("/x").await.unwrap().data, "old");
    (conn, inner)
}

const HOUR: Duration = Duration::from_secs(3600);

fn get(path: &str) -> Read {
    Read::Get(ZkPath::new(path).unwrap())
}

async fn data_of(read: Pending<Vec<Result<ReadReply, Error>>>) -> Vec<bytes::Bytes> {
    let data = |reply| match reply {
        Ok(ReadReply::Node(node)) => node.data,
        other => panic!("{other:?}"),
    };
    read.await.unwrap().into_iter().map(data).collect()
}

#[tokio::test]
async fn a_read_does_not_overtake_a_sync() {
    let (conn, _inner) = cache_behind_its_server().await;
    let synced = conn.sync("/").start();
    let one = conn.get("/x").start();
    let many = conn.read_many([get("/y")]).start();
    let read = conn.read(get("/x")).start();
    assert_eq!(one.await.unwrap().data, "new");
    assert_eq!(data_of(many).await, ["new"]);
    assert!(!read.await.unwrap().is_cached);
    synced.await.unwrap();
}

#[tokio::test]
async fn a_read_does_not_overtake_a_write_of_another_node() {
    let (conn, _inner) = cache_behind_its_server().await;
    let written = conn.set("/z", "", Version::Any).start();
    assert_eq!(conn.get("/x").await.unwrap().data, "new");
    written.await.unwrap();
    assert!(conn.read(get("/y")).await.unwrap().is_cached);
}

#[tokio::test]
async fn a_read_after_a_sync_is_sent_after_it() {
    let spy = Arc::new(crate::spy::Spy::slow(MemoryConn::new()));
    let conn = CachedConn::new(spy.clone(), CacheOptions::default());
    conn.watched("/").await;
    spy.take();
    let _calls = (
        conn.sync("/").start(),
        conn.get("/").start(),
        conn.sync("/").start(),
        conn.get("/").start(),
    );
    assert_eq!(spy.take(), ["sync /", "get /", "sync /", "get /"]);
}

#[tokio::test]
async fn a_write_in_flight_affects_only_its_cell_under_any_name() {
    let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").local_cell("nyc");
    let conn = CachedConn::new(
        MetaConn::new(cells.build().unwrap()),
        CacheOptions::default().with_acl_bound(HOUR),
    );
    let paths = ["/zk/nyc/a", "/zk/local/a", "/zk/sjc/a"];
    for path in paths {
        crate::tree::put(&conn, path, "", Mode::Persistent).await.unwrap();
        conn.watched(path).await;
    }
    conn.create("/zk/nyc/b", "", Mode::Persistent).await.unwrap();
    conn.read_many(paths.map(get)).await.unwrap();
    let _written = conn.set("/zk/nyc/b", "", Version::Any).start();
    for (path, is_cached) in paths.into_iter().zip([false, false, true]) {
        assert_eq!(conn.read(get(path)).await.unwrap().is_cached, is_cached, "{path}");
    }
}

#[tokio::test]
async fn read_many_does_not_mix_cached_and_fresh_nodes() {
    let (conn, _inner) = cache_behind_its_server().await;
    assert_eq!(data_of(conn.read_many([get("/x"), get("/y")]).start()).await, ["old", "old"]);
    assert_eq!(data_of(conn.read_many([get("/z"), get("/x")]).start()).await, ["new", "new"]);
}

/// A cache that has read `/a` and the missing `/a/secret`. Then another client has created `/a/secret`,
/// for which ZooKeeper 3.9.5 sends the cache no event.
async fn cache_without_a_hidden_child() -> CachedConn {
    let ensemble = MemoryEnsemble::from_json(r#"{"/a": ""}"#).unwrap().with_version([3, 9, 5]);
    let conn = CachedConn::new(ensemble.connect(), CacheOptions::default().with_acl_bound(HOUR));
    conn.watched("/").await;
    conn.get("/a").await.unwrap();
    conn.get("/a/secret").await.unwrap_err();
    let hidden = crate::CreateOptions::default().with_acl(vec![Acl::world(Perms::ADMIN)]);
    ensemble.connect().create("/a/secret", "", hidden).await.unwrap();
    conn
}

#[tokio::test]
async fn a_sync_shows_a_child_that_the_session_may_not_read() {
    let conn = cache_without_a_hidden_child().await;
    conn.sync("/").await.unwrap();
    assert_eq!(conn.children("/a").await.unwrap().names, ["secret"]);
    assert_eq!(conn.get("/a").await.unwrap().stat.num_children, 1);
    assert_eq!(conn.get("/a/secret").await.unwrap_err().kind(), crate::ErrorKind::NoAuth);
    assert!(conn.read(get("/a")).await.unwrap().is_cached);
}

#[tokio::test]
async fn a_fresh_read_shows_a_child_that_the_session_may_not_read() {
    let conn = cache_without_a_hidden_child().await;
    let listed = conn.fresh(Read::Children(ZkPath::new("/a").unwrap())).await.unwrap();
    assert_eq!(listed.reply, ReadReply::Children(vec!["secret".into()]));
    assert_eq!(conn.fresh(get("/a/secret")).await.unwrap_err().kind(), crate::ErrorKind::NoAuth);
    assert!(conn.fresh(get("/a")).await.unwrap().is_cached);
}

/// A `MemoryConn` does not report its replies, so the test gives the cache a session that does.
#[tokio::test(start_paused = true)]
async fn a_cell_that_keeps_replying_to_other_requests_is_not_silent() {
    let memory = MemoryConn::new();
    let (sender, session) = crate::Session::channel("nyc", 1, HOUR, 1, Moment::now());
    let inner = Intercept::new(Arc::new(memory.clone())).on(move |request| {
        let reply = || Pending::ready(Ok(Reply::Session(session.clone())));
        matches!(request.op, Op::Session).then(reply)
    });
    let conn = CachedConn::new(inner, CacheOptions::default().with_max_stale(HOUR));
    conn.watched("/").await;
    conn.get("/").await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    memory.delay(Duration::from_secs(3));
    let replying = async {
        loop {
            sender.replied(Moment::now());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let reading = async {
        let hurried = conn.read(get("/")).within(Duration::from_millis(200)).await.unwrap();
        assert!(hurried.is_cached && !hurried.is_reachable);
        assert!(!conn.read(get("/")).await.unwrap().is_cached);
    };
    tokio::select! {
        biased;
        () = replying => {}
        () = reading => {}
    }
}
