//! Views do not depend on the caller's runtime, and do not claim to be live when their task has stopped.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use zkcells::recipes::{Group, Lock, TypedNode};
use zkcells::view::{State, TreeView, ViewOptions};
use zkcells::{ConnExt as _, Intercept, MemoryEnsemble, Mode, Version};

use crate::support::{LIMIT, soon, until};

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Waits without a runtime until `condition` holds.
fn block_until(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < LIMIT, "{what} is frozen");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn views_follow_while_the_runtime_of_their_creator_is_idle_or_gone() {
    for is_kept in [true, false] {
        let nodes = r#"{"/n": "1", "/group": ""}"#;
        let ensemble = MemoryEnsemble::from_json(nodes).unwrap();
        let creator = runtime();
        let (view, value, members) = creator.block_on(async {
            let conn = Arc::new(ensemble.connect());
            let view = TreeView::new(conn.clone(), "/n", ViewOptions::default()).unwrap();
            view.ready().await.unwrap();
            let value = TypedNode::<u32>::new(conn.clone(), "/n").follow().await.unwrap();
            let members = Group::new(conn.clone(), "/group").follow().unwrap();
            (view, value, members)
        });
        let _idle = is_kept.then_some(creator);
        let other = ensemble.connect();
        runtime().block_on(async {
            other.set("/n", "2", Version::Any).await.unwrap();
            other.create("/group/a", "", Mode::Ephemeral).await.unwrap();
        });
        block_until("the view", || view.get("/n").unwrap().data == "2");
        block_until("the value", || *value.get() == 2);
        block_until("the group", || members.get().found.len() == 1);
    }
}

#[tokio::test]
async fn a_view_ends_if_its_task_panics() {
    let ensemble = MemoryEnsemble::from_json(r#"{"/n": "1"}"#).unwrap();
    let conn = Intercept::new(Arc::new(ensemble.connect()));
    let view = TreeView::new(conn.clone(), "/n", ViewOptions::default()).unwrap();
    view.ready().await.unwrap();
    let mut changes = view.changes();
    conn.on(|_| panic!("a bug in a connection"));
    ensemble.connect().set("/n", "2", Version::Any).await.unwrap();
    soon("the end", async { while changes.next().await.is_some() {} }).await;
    assert!(matches!(view.state(), State::Ended(_)) && view.ready().await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_that_blocks_stalls_neither_other_views_nor_the_release_of_a_lock() {
    let ensemble = MemoryEnsemble::from_json(r#"{"/n": "1"}"#).unwrap();
    let conn = Arc::new(ensemble.connect());
    let (entered, has_entered) = tokio::sync::watch::channel(false);
    let (_unblock, blocked) = mpsc::channel::<()>();
    let blocked = Mutex::new(blocked);
    let node = TypedNode::<u32>::new(conn.clone(), "/n").with_check(move |value| {
        if *value == 2 {
            entered.send_replace(true);
            // It fails when the test ends.
            let _ = blocked.lock().recv();
        }
        Ok(())
    });
    let _value = node.follow().await.unwrap();
    conn.set("/n", "2", Version::Any).await.unwrap();
    until("the check", || async { *has_entered.borrow() }).await;

    let view = TreeView::new(conn.clone(), "/n", ViewOptions::default()).unwrap();
    soon("another view", view.ready()).await.unwrap();
    let lock = Lock::new(conn, "/lock");
    drop(lock.acquire().await.unwrap());
    soon("the lock", lock.acquire()).await.unwrap().release().await;
}
