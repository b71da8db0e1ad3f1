//! Typed records: in wildcards, in transactions, and the info of their locks.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zkcells::recipes::{Guard, Layout, Lock, Owner, RwLock, Semaphore, TypedNode};
use zkcells::view::{self, ViewOptions};
use zkcells::{
    ConnExt as _, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Multi, Version, wildcard,
};

#[derive(Debug, Serialize, Deserialize)]
struct Shard {
    primary: u32,
}

fn shards() -> MemoryConn {
    let tree = r#"{"/s/a": {"primary": 1, "range": 1.50}, "/s/b": {"primary": "canary"}, "/s/c": {"primary": 3}}"#;
    MemoryEnsemble::from_json(tree).unwrap().connect()
}

#[tokio::test]
async fn a_value_of_a_wildcard_is_written_back_once_with_its_unknown_fields() {
    let conn = shards();
    let mut read = wildcard::read_json::<Shard>(&conn, "/s/*").await.unwrap();
    assert_eq!((read.found.len(), read.failed[0].error.kind()), (2, ErrorKind::BadData));
    assert!(!format!("{read:?}").contains("canary") && !format!("{read:?}").contains("range"));
    let (path, mut shard) = read.found.remove(0);
    shard.value.primary = 2;
    conn.multi(Multi::new().update_json(&path, &shard)).await.unwrap();
    assert_eq!(conn.get(&path).await.unwrap().data, r#"{"primary":2,"range":1.50}"#);
    let err = conn.multi(Multi::new().update_json(&path, &shard)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadVersion);
}

#[tokio::test]
async fn a_value_that_cannot_be_read_back_fails_its_whole_transaction() {
    let conn = shards();
    let first = || Multi::new().create("/new", "", Mode::Persistent);
    let mut number = TypedNode::new(conn.clone(), "/n").update(|_| Ok(1.0)).await.unwrap();
    number.value = f64::NAN;
    for ops in [
        first().create_json("/nan", &f64::NAN, Mode::Persistent),
        first().set_json("/n", &f64::NAN),
        first().update_json("/n", &number),
    ] {
        let err = conn.multi(ops).await.unwrap_err();
        assert_eq!((err.kind(), err.index()), (ErrorKind::BadData, Some(1)));
    }
    assert!(conn.exists("/new").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_typed_view_decodes_each_write_once() {
    static DECODED: AtomicUsize = AtomicUsize::new(0);
    #[derive(Deserialize)]
    #[serde(from = "Shard")]
    struct Counted(u32);
    impl From<Shard> for Counted {
        fn from(shard: Shard) -> Self {
            DECODED.fetch_add(1, Ordering::Relaxed);
            Counted(shard.primary)
        }
    }
    let conn = shards();
    let view = view::watch_json::<Counted>(conn.clone(), "/s/*", ViewOptions::default()).unwrap();
    assert_eq!(view.ready().await.unwrap()[0].prefix, "/s/b");
    conn.set("/s/b", r#"{"primary": 2}"#, Version::Any).await.unwrap();
    conn.set("/s/a", "{", Version::Any).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    for _ in 0..2 {
        let values = view.values();
        assert!(values.found.iter().map(|(_, shard)| shard.value.0).eq([1, 2, 3]));
        assert!(values.failed.iter().map(|failed| failed.prefix.as_str()).eq(["/s/a"]));
    }
    assert_eq!(view.get("/s/a").unwrap().unwrap().value.0, 1);
    assert!(view.get("/s/none").is_ok_and(|it| it.is_none()));
    assert_eq!(DECODED.load(Ordering::Relaxed), 3);
    conn.delete("/s/a", Version::Any).await.unwrap();
    conn.create("/s/a", "{", zkcells::Mode::Persistent).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(view.get("/s/a").is_err(), "another node has no last good value");
}

#[tokio::test]
async fn an_unknown_variant_is_named_as_the_cause_without_its_data() {
    #[derive(Debug, serde::Deserialize)]
    enum Colour {
        Red,
    }
    let conn = MemoryConn::new();
    conn.create("/colour", r#""hunter2""#, zkcells::Mode::Persistent).await.unwrap();
    let read = zkcells::wildcard::read_json::<Colour>(&conn, "/colour").await.unwrap();
    let why = read.complete().unwrap_err().to_string();
    assert!(why.ends_with("unknown variant, expected `Red`") && !why.contains("hunter2"), "{why}");
}

async fn info_of(conn: &MemoryConn, guard: &Guard) -> Option<String> {
    Owner::parse(&conn.get(guard.path()).await.unwrap().data).unwrap().info
}

#[tokio::test(start_paused = true)]
async fn info_survives_a_wait_and_a_downgrade() {
    let conn = MemoryConn::new();
    let after = async |holder: Guard| {
        tokio::time::sleep(Duration::from_secs(5)).await;
        holder.release().await;
    };
    for layout in [Layout::Native, Layout::Curator, Layout::Kazoo] {
        let lock = Lock::new(conn.clone(), format!("/{layout}/lock")).with_layout(layout);
        let holder = lock.acquire().await.unwrap();
        assert_eq!(info_of(&conn, &holder).await, None);
        let (guard, ()) = tokio::join!(lock.with_info("a").acquire(), after(holder));
        assert_eq!(info_of(&conn, &guard.unwrap()).await.unwrap(), "a", "{layout}");

        let permits =
            Semaphore::new(conn.clone(), format!("/{layout}/permits"), 1).with_layout(layout);
        let holder = permits.acquire().await.unwrap();
        let (guard, ()) = tokio::join!(permits.with_info("b").acquire(), after(holder));
        assert_eq!(info_of(&conn, &guard.unwrap()).await.unwrap(), "b", "{layout}");

        let lock =
            RwLock::new(conn.clone(), format!("/{layout}/rw")).with_layout(layout).with_info("c");
        let reader = lock.write().await.unwrap().downgrade().await.unwrap();
        assert_eq!(info_of(&conn, &reader).await.unwrap(), "c", "{layout}");
    }
}
