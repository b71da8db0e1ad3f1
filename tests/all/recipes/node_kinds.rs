//! Which names of children make a recipe refuse its path.

use zkcells::recipes::{Election, Group, Layout, Lock, Queue, Semaphore, ShardLock};
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode, Result, tree};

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
        ("0123456789abcdef0123456789abcdef-web", "group"),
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
