//! What `zk who` finds among the contenders of other libraries.

use zkcells::recipes::{Election, ShardLock};
use zkcells::{
    Acl, ConnExt as _, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Perms, Version, ZkPath, tree,
};
use zkcells_data::inspect::who;

#[tokio::test]
async fn who_shows_an_unknown_holder_or_leader() {
    // A candidate in the default layout does not wait for the unknown one, so both lead.
    for (own, count) in [("lock-", 1), ("candidates/lock-", 2)] {
        let conn = MemoryConn::new();
        let create = async |stem: &str| {
            let path = format!("/l/{stem}");
            tree::create_all(&conn, path, "", Mode::EphemeralSequential).await.unwrap().0
        };
        let older = create("n_").await;
        create(own).await;
        let found = who::find(&conn, &ZkPath::new("/l").unwrap()).await.unwrap();
        let who::Finding::Queue(list) = found else { panic!("{found:?}") };
        let holders: Vec<_> = list.contenders.iter().filter(|one| one.holds).collect();
        assert!(holders.len() == count && holders[0].path == older, "{holders:?}");
        assert!(list.warning.unwrap().contains(older.name()));
    }
}

#[tokio::test]
async fn a_shard_lock_with_a_hidden_holder_does_not_look_free() {
    let conn = MemoryEnsemble::new().with_version([3, 9, 5]).connect();
    let shard = ShardLock::new(conn.clone(), "/s").acquire().await.unwrap();
    conn.set_acl(shard.path(), [Acl::world(Perms::WRITE)], Version::Any).await.unwrap();
    let err = who::find(&conn, &ZkPath::new("/s").unwrap()).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoAuth);

    conn.set(shard.path().parent().unwrap(), "damaged", Version::Any).await.unwrap();
    let found = who::find(&conn, &ZkPath::new("/s").unwrap()).await.unwrap();
    assert!(matches!(found, who::Finding::Other(who::Foreign::Unknown(_))), "{found:?}");

    conn.create("/s/shard-generation/worker-2", "", Mode::Ephemeral).await.unwrap();
    let found = who::find(&conn, &ZkPath::new("/s").unwrap()).await.unwrap();
    assert!(matches!(found, who::Finding::Other(who::Foreign::Members(_))), "{found:?}");
}

#[tokio::test]
async fn a_shard_lock_without_workers_is_free() {
    let conn = MemoryConn::new();
    ShardLock::new(conn.clone(), "/s").acquire().await.unwrap().ack().await;
    let found = who::find(&conn, &ZkPath::new("/s").unwrap()).await.unwrap();
    assert!(matches!(found, who::Finding::Other(who::Foreign::Free(_))), "{found:?}");
}

/// Returns the only finding of a search of `/e`.
async fn only_finding(conn: &MemoryConn) -> who::Foreign {
    let top = ZkPath::new("/e").unwrap();
    let mut report = who::WhoReport::below(conn, &top, usize::MAX, |_| {}).await.unwrap();
    match report.places.pop() {
        Some((_, who::Finding::Other(found))) if report.places.is_empty() => found,
        last => panic!("{last:?} after {report:?}"),
    }
}

#[tokio::test]
async fn an_election_whose_leader_has_resigned_is_free() {
    let conn = MemoryConn::new();
    Election::new(conn.clone(), "/e").campaign().await.unwrap().release().await;
    let found = only_finding(&conn).await;
    assert!(matches!(&found, who::Foreign::Free(text) if text.contains("election")), "{found:?}");
}

#[tokio::test]
async fn an_election_is_free_only_if_no_node_can_be_a_leader() {
    let record = r#"{"hostname": "web-8", "pid": 4711}"#;
    let persistent = |path, data| (path, data, Mode::Persistent);
    let candidates = persistent("/e/candidates", "");
    for (nodes, is_free) in [
        (vec![candidates, persistent("/e/leader", record)], true),
        (vec![candidates], true),
        (vec![persistent("/e/leader", record)], true),
        (vec![persistent("/e/leader_election", "")], true),
        (vec![candidates, persistent("/e/leader", "web-8")], false),
        (vec![candidates, ("/e/leader", record, Mode::Ephemeral)], false),
        (vec![candidates, ("/e/other", "", Mode::Ephemeral)], false),
        (vec![("/e/candidates/other", "", Mode::Ephemeral)], false),
    ] {
        let conn = MemoryConn::new();
        for &(path, data, mode) in &nodes {
            tree::create_all(&conn, path, data, mode).await.unwrap();
        }
        let found = only_finding(&conn).await;
        assert_eq!(matches!(found, who::Foreign::Free(_)), is_free, "{nodes:?}: {found:?}");
    }
}
