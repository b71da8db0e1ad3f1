//! A call does nothing until it is polled, and calls that are polled together are queued together.

use std::time::Duration;

use tokio::time::sleep;
use zkcells::fault::OpKind;
use zkcells::recipes::Lock;
use zkcells::{
    Acl, CacheOptions, CachedConn, ConnExt as _, DEFAULT_TIMEOUT, ErrorKind, MemoryConn,
    MemoryEnsemble, Mode, Multi, Read, Version, ZkPath,
};
use zkcells_testkit::Spy;

fn with_two_nodes() -> MemoryConn {
    MemoryEnsemble::from_json(r#"{"/data": "", "/ready": ""}"#).unwrap().connect()
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_never_polled_sends_nothing() {
    let conn = std::sync::Arc::new(Spy::new(with_two_nodes()));
    let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
    let cache = CachedConn::new(conn.clone(), CacheOptions::default());
    let delete = || Multi::new().delete("/data", Version::Any);
    let read = || Read::Get(ZkPath::root());
    conn.take();
    tokio::select! {
        _ = conn.create("/new", "", Mode::Persistent), if false => {}
        _ = conn.set("/data", "", Version::Any), if false => {}
        _ = conn.set_acl("/data", Acl::open(), Version::Any), if false => {}
        _ = conn.delete("/data", Version::Any), if false => {}
        _ = conn.multi(delete()), if false => {}
        _ = guard.multi(delete()), if false => {}
        _ = conn.get_watch("/data"), if false => {}
        _ = conn.read_many([read()]), if false => {}
        _ = conn.lease("/data"), if false => {}
        _ = cache.read(read()), if false => {}
        _ = cache.read_together(vec![read()]), if false => {}
        _ = cache.fresh(read()), if false => {}
        () = sleep(Duration::from_millis(1)) => {}
    }
    assert_eq!(conn.take(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_default_deadline_counts_from_the_first_poll() {
    let conn = with_two_nodes();
    conn.lose_connection();
    let call = conn.get("/data");
    sleep(2 * DEFAULT_TIMEOUT).await;
    conn.accept();
    call.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_guarded_write_checks_its_lease_at_the_first_poll() {
    let conn = with_two_nodes();
    let other = conn.ensemble().connect();
    let guard = Lock::new(conn, "/lock").acquire().await.unwrap();
    let write = guard.multi(Multi::new().delete("/data", Version::Any));
    other.delete(guard.path(), Version::Any).await.unwrap();
    other.create(guard.path(), "", Mode::Ephemeral).await.unwrap();
    assert_eq!(write.await.unwrap_err().kind(), ErrorKind::Revoked);
}

#[tokio::test(start_paused = true)]
async fn a_lost_write_stops_the_later_writes_of_its_join() {
    for is_lost in [false, true] {
        let conn = with_two_nodes();
        if is_lost {
            conn.swallow_reply(OpKind::Set);
        }
        let (data, ready) = tokio::join!(
            conn.set("/data", "1", Version::Any),
            conn.set("/ready", "1", Version::Any)
        );
        assert_eq!(data.err().map(|err| err.kind()), is_lost.then_some(ErrorKind::OutcomeUnknown));
        assert_eq!(ready.err().map(|err| err.kind()), is_lost.then_some(ErrorKind::NotSent));
    }
}

#[tokio::test(start_paused = true)]
async fn within_replaces_the_default_deadline() {
    for limit in [DEFAULT_TIMEOUT / 5, DEFAULT_TIMEOUT * 7 / 5] {
        let conn = with_two_nodes();
        let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
        let cache = CachedConn::new(conn.clone(), CacheOptions::default());
        let read = || Read::Get(ZkPath::root());
        conn.lose_connection();
        let times: [u64; 7] = tokio::join!(
            seconds(conn.get("/data").within(limit)),
            seconds(conn.create("/new", "", Mode::Persistent).within(limit)),
            seconds(conn.retry_change("/data", Mode::Persistent, |_| Ok(Some("1"))).within(limit)),
            seconds(guard.multi(Multi::new().delete("/data", Version::Any)).within(limit)),
            seconds(cache.read(read()).within(limit)),
            seconds(cache.read_together(vec![read()]).within(limit)),
            seconds(cache.fresh(read()).within(limit)),
        )
        .into();
        assert_eq!(times, [limit.as_secs(); 7]);
    }
}

async fn seconds(call: impl Future) -> u64 {
    let start = tokio::time::Instant::now();
    call.await;
    start.elapsed().as_secs_f64().round() as u64
}

#[tokio::test]
async fn racing_tasks_lose_an_update_in_memory_too() {
    let conn = with_two_nodes();
    let append = || {
        let conn = conn.clone();
        tokio::spawn(async move {
            let old = conn.get("/data").await.unwrap().data;
            conn.set("/data", [&old[..], b"x"].concat(), Version::Any).await.unwrap();
        })
    };
    tokio::try_join!(append(), append()).unwrap();
    assert_eq!(conn.get("/data").await.unwrap().data, "x");
}

#[tokio::test]
async fn a_session_in_memory_ends_with_the_last_clone_of_its_connection() {
    let conn = MemoryConn::new();
    let session = conn.clone().session("/").await.unwrap();
    assert!(!session.state().is_over());
    drop(conn);
    assert!(session.state().is_over());
}
