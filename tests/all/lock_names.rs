//! Locks and elections on paths where contenders of other libraries are queued.

use std::sync::Arc;

use zkcells::recipes::{Election, Lock, LockNames, RwLock, contenders};
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode, Version, ZkPath, tree};
use zkcells_testkit::cells::fresh_root;

use crate::support::fleet::package;
use crate::support::servers::nyc;
use crate::support::{soon, until};

/// Creates the node of another library's contender in `/l`.
async fn foreign(conn: &MemoryConn, stem: &str) -> ZkPath {
    tree::create_all(conn, format!("/l/{stem}"), "", Mode::EphemeralSequential).await.unwrap().0
}

/// Waits until `/l` has `count` contenders, all with `part` in their names.
async fn until_all_named(conn: &MemoryConn, count: usize, part: &str) {
    until(part, || async {
        let names = conn.children("/l").await.unwrap().names;
        names.len() == count && names.iter().all(|name| name.contains(part))
    })
    .await;
}

#[test]
fn zk_excludes_kazoo_2_11_with_default_settings_on_both_sides() {
    let script = concat!(env!("ZKCELLS_REPOSITORY"), "/tests/data/kazoo_lock_names.py");
    let output = std::process::Command::new("python3")
        .args([script, &nyc(), &format!("/{}", fresh_root()), env!("CARGO_BIN_EXE_zk")])
        .env("PYTHONPATH", package())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn a_lock_adopts_the_names_of_the_contenders_and_keeps_them() {
    for part in ["__lock__", "-latch-", "-__WRIT__", "-write-"] {
        let conn = Arc::new(MemoryConn::new());
        let holder = foreign(&conn, &format!("_c_a{part}")).await;
        let lock = Lock::new(conn.clone(), "/l");
        let release = async {
            until_all_named(&conn, 2, part).await;
            conn.delete(&holder, Version::Any).await.unwrap();
        };
        let (guard, ()) = tokio::join!(lock.acquire(), release);
        guard.unwrap().release().await;
        let again = lock.acquire().await.unwrap();
        assert!(again.path().name().contains(part), "{}", again.path());
    }
}

#[tokio::test]
async fn a_waiter_queues_again_behind_a_later_contender_that_cannot_see_it() {
    let conn = Arc::new(MemoryConn::new());
    let first = Lock::new(conn.clone(), "/l");
    let second = Lock::new(conn.clone(), "/l");
    let guard = first.acquire().await.unwrap();
    let others = async {
        until_all_named(&conn, 2, "lock-").await;
        let kazoo = foreign(&conn, "a__lock__").await;
        guard.release().await;
        until_all_named(&conn, 2, "__lock__").await;
        conn.delete(&kazoo, Version::Any).await.unwrap();
    };
    let (guard, ()) = tokio::join!(second.acquire(), others);
    assert!(guard.unwrap().is_valid());
}

#[tokio::test]
async fn readers_and_downgraded_writers_adopt_names_too() {
    let conn = Arc::new(MemoryConn::new());
    let reader = foreign(&conn, "_c_a-__READ__").await;
    let lock = RwLock::new(conn.clone(), "/l");
    let guard = lock.try_read().await.unwrap().unwrap();
    assert!(guard.path().name().contains("__READ__"), "{}", guard.path());
    guard.release().await;
    conn.delete(&reader, Version::Any).await.unwrap();
    let guard = lock.write().await.unwrap().downgrade().await.unwrap();
    assert!(guard.path().name().contains("__READ__"), "{}", guard.path());
}

#[tokio::test]
async fn a_contender_is_refused_if_no_name_is_visible_to_all_others() {
    let conn = Arc::new(MemoryConn::new());
    foreign(&conn, "_c_a-lock-").await;
    let reader = RwLock::new(conn.clone(), "/l");
    let err = soon("the refusal", async { reader.read().await }).await.unwrap_err();
    assert!(err.kind() == ErrorKind::BadArguments && err.to_string().contains("curator"), "{err}");
    foreign(&conn, "a__lock__").await;
    let lock = Lock::new(conn.clone(), "/l");
    let err = soon("the refusal", async { lock.acquire().await }).await.unwrap_err();
    assert!(err.to_string().contains("curator and kazoo"), "{err}");
    assert_eq!(contenders(&conn, "/l").await.unwrap().len(), 2);
}

#[tokio::test]
async fn chosen_names_are_kept() {
    let conn = Arc::new(MemoryConn::new());
    foreign(&conn, "a__rlock__").await;
    let lock = RwLock::new(conn, "/l").with_names(LockNames::Zksync);
    assert!(lock.read().await.unwrap().path().name().contains("-read-"));
}

#[tokio::test]
async fn an_election_has_no_second_leader_in_the_other_layout() {
    let conn = Arc::new(MemoryConn::new());
    let default = Election::new(conn.clone(), "/e");
    let kazoo = default.clone().with_names(LockNames::Kazoo);
    for (first, second, advice) in [(&default, &kazoo, "vitess"), (&kazoo, &default, "kazoo")] {
        let leader = first.campaign().await.unwrap();
        let err = second.campaign().await.unwrap_err();
        assert!(err.to_string().contains(&format!("--names {advice}")), "{err}");
        assert_eq!(second.contenders().await.unwrap(), []);
        leader.release().await;
    }
}
