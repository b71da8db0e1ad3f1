//! Nodes that other clients, copies of a tree and operators left at the path.

use super::*;
use crate::model::CreateOptions;

#[tokio::test(start_paused = true)]
async fn data_and_acl_of_the_path_are_kept() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let acl = vec![Acl::world(Perms::ALL), Acl::digest(Perms::READ, "a", "b")];
    let options = CreateOptions::from(Mode::Persistent).with_acl(acl.clone());
    let (_, created) = conn.create(BASE, "for us", &options).await.unwrap();
    for _ in 0..3 {
        assert_eq!(lock.acquire().await.unwrap().ack().await, Released::Released);
    }
    assert_eq!(names(&conn, DIR).await.len(), 1, "only the last ack stays");
    let base = conn.get(BASE).await.unwrap();
    assert_eq!((&base.data[..], base.stat.mzxid), (&b"for us"[..], created.mzxid));
    assert_eq!(conn.acl(BASE).await.unwrap().0, acl);
}

#[tokio::test(start_paused = true)]
async fn foreign_data_in_the_record_is_an_error_that_names_the_node() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    tree::create_all(&conn, DIR, "precious", Mode::Persistent).await.unwrap();
    let err = lock.acquire().await.unwrap_err();
    assert_eq!((err.kind(), err.path()), (ErrorKind::BadData, DIR));
    let err = lock.contenders().await.unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::BadData, "contenders"));
    assert_eq!(conn.get(DIR).await.unwrap().data, "precious");
}

/// Among these are the nodes of npm's `shard-lock` 2.0.1, whose workers would hold the same ranges.
#[tokio::test(start_paused = true)]
async fn only_acquire_refuses_other_children() {
    for name in ["group-0000000000", "lock-0000000000", "readme"] {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = worker(&ensemble);
        let shard = lock.acquire().await.unwrap();
        conn.create(format!("{BASE}/{name}"), "", Mode::Persistent).await.unwrap();
        let err = lock.acquire().await.unwrap_err();
        assert_eq!((err.kind(), err.path()), (ErrorKind::BadArguments, BASE));
        assert!(err.to_string().contains(name), "{err}");
        assert!(!shard.check().await.unwrap() && !is_requested(&shard).await);
        assert_eq!(lock.contenders().await.unwrap().len(), 1);
        assert_eq!(shard.ack().await, Released::Released);
    }
}

#[tokio::test(start_paused = true)]
async fn foreign_children_of_the_record_are_ignored_and_kept() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let foreign = ["ack-1", "readme", "reshard-now", "worker-1"];
    for name in foreign {
        tree::ensure_path(&conn, format!("{DIR}/{name}")).await.unwrap();
    }
    let shard = lock.acquire().await.unwrap();
    assert_eq!((shard.count(), shard.check().await.unwrap()), (1, false));
    assert_eq!(lock.contenders().await.unwrap().len(), 1);
    shard.release().await;
    assert_eq!(names(&conn, DIR).await, foreign);
}

/// A copied tree has the record and its markers, but not the ephemeral nodes.
#[tokio::test(start_paused = true)]
async fn a_generation_from_a_copied_tree_is_over() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    tree::create_all(&conn, DIR, record("abc"), Mode::Persistent).await.unwrap();
    for marker in [node(ACK, 'a'), format!("{DIR}/{DECISION}")] {
        conn.create(marker, "", Mode::Persistent).await.unwrap();
    }
    assert!(lock.contenders().await.unwrap().is_empty());
    let shard = lock.acquire().await.unwrap();
    assert_eq!((shard.count(), shard.check().await.unwrap()), (1, false));
    assert_eq!(names(&conn, DIR).await, [shard.path().name()]);
}

/// It would hold its range forever, whether it has one already or would get one.
#[tokio::test(start_paused = true)]
async fn a_worker_without_a_session_is_reported() {
    for data in [String::new(), record("a")] {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = worker(&ensemble);
        tree::create_all(&conn, DIR, &data, Mode::Persistent).await.unwrap();
        let copied = node(WORKER, 'a');
        conn.create(&copied, "{}", Mode::Persistent).await.unwrap();
        let (one, other) = tokio::join!(lock.acquire(), worker(&ensemble).1.acquire());
        for failed in [one, other] {
            let err = failed.unwrap_err();
            assert_eq!((err.kind(), err.path()), (ErrorKind::BadData, copied.as_str()));
            assert!(err.to_string().contains("delete it"), "{err}");
        }
        assert_eq!(conn.get(DIR).await.unwrap().data, data);
        conn.delete(&copied, Version::Any).await.unwrap();
        assert_eq!(lock.acquire().await.unwrap().count(), 1);
    }
}

/// For example by a restore. The next worker takes the holder for a waiter, and would publish beside it.
#[tokio::test(start_paused = true)]
async fn a_holder_loses_its_range_if_the_record_is_overwritten() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let old = lock.acquire().await.unwrap();
    assert!(!is_requested(&old).await);
    conn.set(DIR, record("a"), Version::Any).await.unwrap();
    let new = worker(&ensemble).1.acquire().await.unwrap();
    assert!(new.is_valid() && !old.is_valid());
    assert_eq!(old.ack().await, Released::WasLost);
}

#[tokio::test(start_paused = true)]
async fn a_denied_worker_gets_the_path_and_leaves_no_node() {
    for node in [BASE, DIR] {
        for perms in [Perms::READ | Perms::WRITE, Perms::CREATE | Perms::WRITE] {
            let ensemble = MemoryEnsemble::new();
            let (conn, lock) = worker(&ensemble);
            tree::ensure_path(&conn, node).await.unwrap();
            let acl = [Acl::world(perms | Perms::DELETE | Perms::ADMIN)];
            conn.set_acl(node, acl, Version::Any).await.unwrap();
            let err = lock.acquire().await.unwrap_err();
            assert_eq!((err.kind(), err.op()), (ErrorKind::NoAuth, "acquire"), "{node}: {err}");
            assert!(err.path().starts_with(BASE), "{node}: {err}");
            conn.set_acl(node, Acl::open(), Version::Any).await.unwrap();
            until(async || names(&conn, node).await.is_empty()).await;
            assert!(lock.acquire().await.unwrap().is_valid(), "{node}");
        }
    }
}
