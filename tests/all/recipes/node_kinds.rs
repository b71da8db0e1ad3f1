//! Which names of children make a recipe refuse its path.

use std::time::Duration;

use zkcells::recipes::{Election, Group, Layout, Lock, Queue, Semaphore, ShardLock};
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode, Multi, Result, Version, tree};

const RECIPES: [&str; 3] = ["semaphore", "queue", "group"];

/// Uses `recipe` in its default layout, at a path that has an ephemeral child with this `name`.
async fn use_beside(recipe: &str, name: &str) -> Result<()> {
    let conn = MemoryConn::new();
    tree::create_all(&conn, format!("/p/{name}"), "", Mode::Ephemeral).await.unwrap();
    match recipe {
        "semaphore" => Semaphore::new(conn, "/p", 2).try_acquire().await.map(drop),
        "queue" => Queue::new(conn, "/p").put("job").await,
        _ => Group::new(conn, "/p").join("a", "").await.map(drop),
    }
}

#[tokio::test]
async fn a_name_that_proves_a_recipe_is_refused_by_all_others() {
    for (name, owner, named) in [
        ("lock-0000000000", "lock", "a lock"),
        ("a__lock__0000000000", "lock", "a lock"),
        ("permits-1-a-0000000000", "semaphore", "a semaphore"),
        ("a__party__", "party", "Kazoo's Party"),
        ("shard-generation", "shard lock", "a shard lock"),
    ] {
        for recipe in RECIPES.into_iter().filter(|recipe| *recipe != owner) {
            let err = use_beside(recipe, name).await.expect_err(recipe);
            assert_eq!(err.kind(), ErrorKind::BadArguments, "{recipe}: {err}");
            assert!(err.to_string().contains(named), "{recipe}: {err}");
        }
    }
}

#[tokio::test]
async fn a_common_name_is_refused_only_by_another_layout_of_its_recipe() {
    for (name, owner) in [
        ("locks", "semaphore"),
        ("0123456789abcdef0123456789abcdef", "semaphore"),
        ("entries", "queue"),
        ("queue-worker", "queue"),
        ("qn-7", "queue"),
        ("0123456789abcdef0123456789abcdef-web", "none"),
        ("web-7", "none"),
    ] {
        for recipe in RECIPES {
            let refusal = use_beside(recipe, name).await.err().map(|err| err.kind());
            let expected = (recipe == owner).then_some(ErrorKind::BadArguments);
            assert_eq!(refusal, expected, "{recipe} beside {name}");
        }
    }
}

/// Their nodes would make each worker's next acquire fail.
#[tokio::test(start_paused = true)]
async fn locks_and_elections_refuse_the_path_of_a_shard_lock() {
    let conn = MemoryConn::new();
    let _shard = ShardLock::new(conn.clone(), "/p").acquire().await.unwrap();
    let election = Election::new(conn.clone(), "/p");
    for refused in [
        Lock::new(conn.clone(), "/p").acquire().await.map(drop),
        election.clone().with_layout(Layout::CuratorLatch).campaign().await.map(drop),
        election.campaign().await.map(drop),
    ] {
        let err = refused.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadArguments, "{err}");
        assert!(err.to_string().contains("a shard lock"), "{err}");
    }
    assert_eq!(conn.children("/p").await.unwrap().names, ["shard-generation"]);
}

/// The listing of rivals that was sent with its create is out of date by then.
#[tokio::test(start_paused = true)]
async fn a_waiting_candidate_sees_a_rival_that_arrived_during_its_wait() {
    let other = MemoryConn::new();
    let mut leaving = Multi::new();
    for _ in 0..2 {
        let ahead = tree::create_all(&other, "/p/candidates/lock-", "", Mode::EphemeralSequential);
        leaving = leaving.delete(ahead.await.unwrap().0, Version::Any);
    }
    let waiter = tokio::spawn(Election::new(other.ensemble().connect(), "/p").campaign());
    tokio::time::sleep(Duration::from_secs(1)).await;
    other.create("/p/n_", "", Mode::EphemeralSequential).await.unwrap();
    // Both leave at once, so the waiter does not expect its turn when it lists again.
    other.multi(leaving).await.unwrap();
    let err = waiter.await.unwrap().unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadArguments, "{err}");
}
