//! After 2³¹ creates in a directory, its sequence number and its `pzxid` stand still.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use zkcells::fault::OpKind;
use zkcells::recipes::{Layout, Lock, Queue, QueueLock, RwLock, Semaphore};
use zkcells::{Acl, Conn, ConnExt as _, ErrorKind, MemoryConn, Mode, Perms, Version, tree};
use zkcells_testkit::UntilStalled as _;
use zkcells_testkit::cells::{aged_ensemble, next_age};
use zkcells_testkit::servers::Ensemble;

use crate::support::clients::{PATIENT, connect};
use crate::support::recipes::{Recipe, all};
use crate::support::soon;

/// Returns a connection to an ensemble in which `/d` has no numbers left.
async fn exhausted() -> Arc<MemoryConn> {
    let conn = aged_ensemble().connect();
    conn.create("/d", "", Mode::Persistent).await.unwrap();
    conn.ensemble().set_sequence("/d", i32::MAX).unwrap();
    Arc::new(conn)
}

/// Lets each of `conns` acquire three times, and fails if two hold at once, or if a token does not grow.
async fn contest(recipe: &dyn Recipe, conns: &[Arc<dyn Conn>], path: &str) {
    let is_held = AtomicBool::new(false);
    let last_token = std::sync::Mutex::new(None);
    let contend = async |conn: &Arc<dyn Conn>| {
        for _ in 0..3 {
            let guard = recipe.acquire(conn.clone(), path).await.unwrap();
            assert!(!is_held.swap(true, Ordering::Relaxed), "two hold the {}", recipe.name());
            let before = last_token.lock().unwrap().replace(guard.token().clone());
            assert!(before.is_none_or(|before| before < *guard.token()));
            conn.sync(path).await.unwrap();
            tokio::task::yield_now().await;
            is_held.store(false, Ordering::Relaxed);
            guard.release().await;
        }
    };
    soon(recipe.name(), join_all(conns.iter().map(contend))).await;
}

fn recipes() -> impl Iterator<Item = Arc<dyn Recipe>> {
    all().into_iter().filter(|recipe| recipe.is_exclusive() && recipe.outlives_its_numbers())
}

#[tokio::test]
async fn each_recipe_has_one_holder_across_the_last_number() {
    for recipe in recipes() {
        for left in 0..4 {
            let ensemble = aged_ensemble();
            let conns = [(); 5].map(|()| Arc::new(ensemble.connect()) as Arc<dyn Conn>);
            let dir = recipe.dir("/app/r");
            recipe.prepare(conns[0].clone(), "/app/r").await;
            tree::ensure_path(&conns[0], &dir).await.unwrap();
            ensemble.set_sequence(&dir, i32::MAX - left).unwrap();
            ensemble.set_data_version(&dir, i32::MAX - left).unwrap();
            contest(&*recipe, &conns, "/app/r").await;
        }
    }
}

#[tokio::test]
async fn each_recipe_has_one_holder_across_the_last_number_of_a_real_server() {
    let ensemble = Ensemble::start_aged(1, next_age()).await.unwrap();
    let mut conns: Vec<Arc<dyn Conn>> = Vec::new();
    for _ in 0..5 {
        conns.push(connect(ensemble.addr(1), PATIENT).await);
    }
    for (number, recipe) in recipes().filter(|recipe| recipe.is_queue()).enumerate() {
        let path = format!("/apps/old/{number}");
        assert_eq!(conns[0].get(&path).await.unwrap().stat.next_sequence(), (1 << 31) - 3);
        recipe.prepare(conns[0].clone(), &path).await;
        contest(&*recipe, &conns, &path).await;
    }
}

#[tokio::test]
async fn a_sole_contender_never_holds_with_one_of_the_last_numbers() {
    for left in [1, 2, 7, 8, 1000] {
        let conn = exhausted().await;
        conn.ensemble().set_sequence("/d", i32::MAX - left).unwrap();
        let held = RwLock::new(conn, "/d").write().await.unwrap();
        assert!(held.path().name().ends_with("0000000000"), "{left}: {}", held.path());
    }
}

#[tokio::test]
async fn a_second_writer_is_not_admitted_with_any_names() {
    for names in [Layout::Zksync, Layout::Curator, Layout::Kazoo] {
        let lock = RwLock::new(exhausted().await, "/d").with_layout(names);
        let _held = lock.write().await.unwrap();
        assert!(lock.write().until_stalled().is_none(), "{names:?}");
    }
}

#[tokio::test]
async fn semaphores_of_other_libraries_keep_their_limit() {
    for layout in [Layout::Curator, Layout::Kazoo] {
        let conn = Arc::new(aged_ensemble().connect());
        let semaphore = Semaphore::new(conn.clone(), "/app/s", 1).with_layout(layout);
        semaphore.acquire().await.unwrap().release().await;
        for path in tree::walk(&conn, "/app").await.unwrap() {
            conn.ensemble().set_sequence(path, i32::MAX).unwrap();
        }
        let _held = semaphore.acquire().await.unwrap();
        assert!(semaphore.acquire().until_stalled().is_none(), "{layout}");
    }
}

#[tokio::test]
async fn the_new_directory_has_the_old_data_and_acl_even_after_a_fault() {
    for lose in [MemoryConn::swallow_reply, MemoryConn::drop_request] {
        let conn = exhausted().await;
        let acl = vec![Acl::world(Perms::READ | Perms::CREATE | Perms::DELETE)];
        conn.set("/d", "of team a", Version::Any).await.unwrap();
        conn.set_acl("/d", acl.clone(), Version::Any).await.unwrap();
        lose(&conn, OpKind::Multi);
        let held = Lock::new(conn.clone(), "/d").acquire().await.unwrap();
        assert!(held.path().name().ends_with("__lock__0000000000"), "{held:?}");
        assert_eq!(conn.get("/d").await.unwrap().data, "of team a");
        assert_eq!(conn.acl("/d").await.unwrap().0, acl);
    }
}

#[tokio::test]
async fn a_directory_that_cannot_be_replaced_is_refused_with_advice() {
    let with_child = exhausted().await;
    with_child.create("/d/notes", "", Mode::Persistent).await.unwrap();
    let protected = exhausted().await;
    protected.set_acl("/", vec![Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let with_hidden_acl = exhausted().await;
    let acl = vec![
        Acl::world(Perms::READ | Perms::CREATE | Perms::DELETE),
        Acl::new(Perms::ALL, "digest", "ops:c2VjcmV0"),
    ];
    with_hidden_acl.set_acl("/d", acl, Version::Any).await.unwrap();
    for conn in [with_child, protected, with_hidden_acl] {
        let err = RwLock::new(conn.clone(), "/d").write().await.unwrap_err();
        assert!(err.to_string().contains("delete the directory"), "{err}");
        assert!(conn.ephemerals("/").await.unwrap().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_of_kazoo_2_11_with_the_last_number_is_waited_for() {
    let conn = exhausted().await;
    let (theirs, _) = conn.create("/d/ff__lock__", "", Mode::EphemeralSequential).await.unwrap();
    let lock = Lock::new(conn.clone(), "/d").with_layout(Layout::Kazoo);
    let err = lock.acquire().within(Duration::from_secs(5)).await.unwrap_err();
    assert!(err.to_string().contains("sequence numbers"), "{err}");
    conn.delete(theirs, Version::Any).await.unwrap();
    assert!(lock.try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn a_queue_lock_refuses_a_node_with_the_last_number() {
    let conn = exhausted().await;
    let (node, _) = conn.create("/d/turn-", "", Mode::EphemeralSequential).await.unwrap();
    let err = QueueLock::new(conn, node).acquire().await.unwrap_err();
    assert!(err.to_string().contains("delete the directory"), "{err}");
}

#[tokio::test]
async fn a_queue_refuses_puts_until_it_is_empty_and_then_keeps_its_order() {
    for (layout, lane) in [(Layout::Native, "/q/items/100"), (Layout::Kazoo, "/q/entries")] {
        let conn = Arc::new(aged_ensemble().connect());
        let open = || Queue::new(conn.clone(), "/q").with_layout(layout);
        open().put("old").await.unwrap();
        conn.ensemble().set_sequence(lane, i32::MAX - 2).unwrap();
        let queue = open();
        let items: Vec<String> = (0..10).map(|number| number.to_string()).collect();
        let err = queue.put_all(&items).await.unwrap_err();
        assert!(err.to_string().contains("sequence numbers"), "{err}");
        queue.take().await.unwrap().ack().await.unwrap();
        queue.put_all(&items).await.unwrap();
        for item in items {
            let claim = queue.take().await.unwrap();
            assert_eq!(*claim.data(), item);
            claim.ack().await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_create_with_a_lost_reply_is_not_taken_for_unapplied() {
    let conn = exhausted().await;
    conn.swallow_reply(OpKind::Create);
    let err = conn.create("/d/a", "", Mode::Persistent).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::OutcomeUnknown);
}

#[tokio::test]
async fn a_restored_watch_reports_a_new_child() {
    let conn = exhausted().await;
    let (_, watch) = conn.children_watch("/d").await.unwrap();
    conn.lose_connection();
    conn.ensemble().connect().create("/d/a", "", Mode::Persistent).await.unwrap();
    conn.accept();
    assert!(watch.until_stalled().is_some());
}

/// Kazoo 2.11 takes a negative number for the lowest one, and would ignore a holder with any of the last numbers.
#[tokio::test]
async fn a_lock_that_is_free_near_the_limit_is_reset_early() {
    let conn = exhausted().await;
    conn.ensemble().set_sequence("/d", i32::MAX - 1000).unwrap();
    let held = Lock::new(conn, "/d").acquire().await.unwrap();
    assert!(held.path().name().ends_with("__lock__0000000000"), "{held:?}");
}
