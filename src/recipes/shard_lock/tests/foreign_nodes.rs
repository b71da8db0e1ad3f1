//! Nodes that other clients, copies of a tree and operators left at the path.

use super::*;
use crate::model::Op;

#[tokio::test(start_paused = true)]
async fn data_and_acl_of_the_path_are_kept() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let acl = vec![Acl::world(Perms::ALL), Acl::digest(Perms::READ, "a", "b")];
    let options = crate::model::CreateOptions::from(Mode::Persistent).with_acl(acl.clone());
    conn.create(BASE, "for us", &options).await.unwrap();
    for foreign in ["group-x", "group-7", "readme", "lock-0000000000"] {
        conn.create(format!("{BASE}/{foreign}"), "", Mode::Persistent).await.unwrap();
    }
    let created = conn.exists(BASE).await.unwrap().unwrap().czxid;
    for _ in 0..3 {
        assert_eq!(lock.acquire().await.unwrap().ack().await, Released::Released);
    }
    until(async || names(&conn, BASE).await.len() == 4).await;
    let base = conn.get(BASE).await.unwrap();
    assert_eq!((&base.data[..], base.stat.czxid), (&b"for us"[..], created));
    assert_eq!(conn.acl(BASE).await.unwrap().0, acl);
}

#[tokio::test(start_paused = true)]
async fn bad_group_data_is_an_error_that_names_the_node() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let shard = lock.acquire().await.unwrap();
    let group = shard.path().parent().unwrap();
    conn.set(&group, "0,1,2", Version::Any).await.unwrap();
    let (_other, second) = worker(&ensemble);
    let err = second.acquire().await.unwrap_err();
    assert_eq!((err.kind(), err.path()), (ErrorKind::BadData, group.as_str()));
    assert!(err.to_string().contains("text format"), "{err}");
    let err = second.contenders().await.unwrap_err();
    assert_eq!(err.op(), "contenders");
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_group_delays_no_worker() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    // All members crashed after an ack, and two groups await members.
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    let group = "/sys/group-0000000000";
    conn.create(group, "", Mode::Persistent).await.unwrap();
    conn.create(format!("{group}/node-0000000000"), "", Mode::Persistent).await.unwrap();
    conn.create(format!("{group}/ack-0000000001"), "", Mode::Persistent).await.unwrap();
    conn.delete(format!("{group}/node-0000000000"), Version::Any).await.unwrap();
    conn.set(group, [0; 4], Version::Any).await.unwrap();
    conn.create("/sys/group-0000000001", "", Mode::Persistent).await.unwrap();
    conn.create("/sys/group-0000000002", "", Mode::Persistent).await.unwrap();
    let shard = lock.acquire().await.unwrap();
    assert_eq!(shard.path().parent().unwrap().as_str(), "/sys/group-0000000001");
    assert_eq!(names(&conn, BASE).await, ["group-0000000001"]);
}

#[tokio::test(start_paused = true)]
async fn exhausted_numbers_are_reported() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create("/sys/group--2147483648", "", Mode::Persistent).await.unwrap();
    let err = lock.acquire().await.unwrap_err();
    assert_eq!(err.path(), "/sys/group--2147483648");
    assert!(err.to_string().contains("used up"), "{err}");
}

/// The data of a published group.
fn list(numbers: &[i32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

/// A copied tree has the lists but not the ephemeral nodes, and its numbers start at 0.
#[tokio::test(start_paused = true)]
async fn a_list_from_a_copied_tree_is_over() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    let group = "/sys/group-0000000007";
    conn.create(group, list(&[4, 5, 9]), Mode::Persistent).await.unwrap();
    conn.create(format!("{group}/ack-0000000012"), "", Mode::Persistent).await.unwrap();
    assert!(lock.contenders().await.unwrap().is_empty());
    let shard = lock.acquire().await.unwrap();
    assert_eq!((shard.index(), shard.count()), (0, 1));
    assert_eq!(names(&conn, BASE).await, [shard.path().parent().unwrap().name()]);
}

/// The next number belongs to a group that cannot be deleted.
#[tokio::test(start_paused = true)]
async fn taken_group_numbers_are_skipped() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    let group = "/sys/group-0000000001";
    conn.create(group, list(&[0]), Mode::Persistent).await.unwrap();
    conn.create(format!("{group}/readme"), "", Mode::Persistent).await.unwrap();
    let shard = lock.acquire().await.unwrap();
    assert_eq!(shard.path().parent().unwrap().name(), "group-0000000002");
    // A Node.js worker creates the next group this way.
    conn.create("/sys/group-", "", Mode::PersistentSequential).await.unwrap();
    shard.release().await;
    let shard = lock.acquire().await.unwrap();
    assert!(shard.is_valid());
}

/// A client created the node with the number that the server gives next.
#[tokio::test(start_paused = true)]
async fn a_taken_member_number_is_an_error_with_advice() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let group = "/sys/group-0000000000";
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create(group, "", Mode::Persistent).await.unwrap();
    conn.create(format!("{group}/node-0000000001"), "x", Mode::Persistent).await.unwrap();
    let err = lock.acquire().await.unwrap_err();
    assert_eq!((err.kind(), err.path()), (ErrorKind::NodeExists, group));
    assert!(err.to_string().contains("delete that"), "{err}");
    conn.delete(format!("{group}/node-0000000001"), Version::Any).await.unwrap();
    assert!(lock.acquire().await.unwrap().is_valid());
}

/// The Node.js package treats each of these as a member or a group, and waits for it forever.
#[tokio::test(start_paused = true)]
async fn foreign_children_are_not_contenders() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let group = "/sys/group-0000000000";
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create(group, "", Mode::Persistent).await.unwrap();
    let foreign = ["a-node-0000000000", "a-node-x", "bnode-0000000005", "node-7", "readme"];
    for name in foreign {
        conn.create(format!("{group}/{name}"), "", Mode::Persistent).await.unwrap();
    }
    for name in ["empty", "group-", "group-x", "xgroup-0000000000"] {
        conn.create(format!("{BASE}/{name}"), "", Mode::Persistent).await.unwrap();
    }
    conn.create("/sys/full", "7", Mode::Persistent).await.unwrap();
    let shard = lock.acquire().await.unwrap();
    assert_eq!((shard.index(), shard.count()), (0, 1));
    assert_eq!(lock.contenders().await.unwrap().len(), 1);
    assert!(!shard.check().await.unwrap());
    // After the end of its member the group is over, whatever else is in it.
    shard.release().await;
    let shard = lock.acquire().await.unwrap();
    assert_ne!(shard.path().parent().unwrap().as_str(), group);
    let mut left = names(&conn, group).await;
    left.sort();
    assert_eq!(left, foreign);
}

/// A Node.js leader lists any name with `node-`. That range has no worker and delays no other, but the holders
/// get a request to reshard.
#[tokio::test(start_paused = true)]
async fn a_foreign_child_in_a_list_counts_as_departed() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let group = "/sys/group-0000000000";
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create(group, "", Mode::Persistent).await.unwrap();
    conn.create(format!("{group}/node-"), "", Mode::EphemeralSequential).await.unwrap();
    let mut acquiring = Box::pin(lock.acquire());
    assert!(acquiring.as_mut().until_stalled().is_none());
    conn.create(format!("{group}/x-node-0000000009"), "", Mode::Persistent).await.unwrap();
    conn.set(group, list(&[0, 1, 9]), Version::Any).await.unwrap();
    let shard = acquiring.await.unwrap();
    assert_eq!((shard.index(), shard.count()), (1, 3), "the stored list decides");
    assert!(shard.check().await.unwrap());
    shard.ack().await;
    conn.delete(format!("{group}/node-0000000000"), Version::Any).await.unwrap();
    assert_eq!(lock.acquire().await.unwrap().count(), 1, "it delays no worker");
}

/// A name with an id counts as a member, in the Node.js package as well. It sorts first, so it leads.
#[tokio::test(start_paused = true)]
async fn a_protected_member_is_a_member() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let group = "/sys/group-0000000000";
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create(group, "", Mode::Persistent).await.unwrap();
    let stem = format!("{group}/_c_0123-node-");
    let (other, _) = conn.create(stem, "", Mode::EphemeralSequential).await.unwrap();
    let mut acquiring = Box::pin(lock.acquire());
    assert!(acquiring.as_mut().until_stalled().is_none());
    assert!(for_a_while(&mut acquiring).await.is_none(), "the other one leads");
    let seen = conn.get(group).await.unwrap().stat.version;
    conn.set(group, list(&[0, 1]), Version::Exact(seen)).await.unwrap();
    let shard = acquiring.await.unwrap();
    assert_eq!((shard.index(), shard.count()), (1, 2));
    let all = lock.contenders().await.unwrap();
    assert_eq!(all[0].path, other);
}

/// Groups can reuse numbers, because they are deleted. Numbers of members are stored in lists.
#[tokio::test(start_paused = true)]
async fn after_the_last_number_groups_start_again_and_members_fail() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create("/sys/group-2147483647", "", Mode::Persistent).await.unwrap();
    let held = lock.acquire().await.unwrap();
    assert_eq!(held.path().parent().unwrap().name(), "group-2147483647");
    // The next number is taken, and it is the last.
    ensemble.set_sequence(BASE, i32::MAX).unwrap();
    let (_other, second) = worker(&ensemble);
    let mut next = Box::pin(second.acquire());
    assert!(next.as_mut().until_stalled().is_none(), "beside the holder");
    assert!(held.check().await.unwrap(), "a worker waits");
    held.ack().await;
    let shard = next.await.unwrap();
    assert_eq!(shard.path().parent().unwrap().name(), "group-0000000000");
    shard.release().await;
    // Servers give negative numbers now.
    ensemble.set_sequence(BASE, i32::MIN + 5).unwrap();
    let shard = lock.acquire().await.unwrap();
    assert_eq!(shard.path().parent().unwrap().name(), "group-0000000005");
    shard.release().await;
    // The numbers of members.
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let group = "/sys/group-0000000000";
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create(group, "", Mode::Persistent).await.unwrap();
    ensemble.set_sequence(group, i32::MAX - 1).unwrap();
    let mut first = Box::pin(lock.acquire());
    assert!(first.as_mut().until_stalled().is_none());
    assert_eq!(names(&conn, group).await, ["node-2147483646"]);
    ensemble.set_sequence(group, i32::MIN).unwrap();
    let err = second_of(&ensemble).acquire().await.unwrap_err();
    assert!(err.to_string().contains("cannot be stored in the member list"), "{err}");
    until(async || names(&conn, group).await.len() == 1).await;
    let shard = first.await.unwrap();
    assert_eq!((shard.index(), shard.count()), (0, 1));
    assert_eq!(conn.get(group).await.unwrap().data, list(&[2_147_483_646]));
}

/// Another worker.
fn second_of(ensemble: &MemoryEnsemble) -> ShardLock {
    worker(ensemble).1
}

#[tokio::test(start_paused = true)]
async fn a_denied_worker_gets_the_path_and_leaves_no_node() {
    use crate::model::CreateOptions;
    for (perms, op) in [
        (Perms::READ | Perms::WRITE | Perms::DELETE | Perms::ADMIN, "create in the path"),
        (Perms::CREATE | Perms::WRITE | Perms::DELETE | Perms::ADMIN, "list the path"),
    ] {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = worker(&ensemble);
        let open = CreateOptions::from(Mode::Persistent).with_acl(vec![Acl::world(perms)]);
        conn.create(BASE, "", &open).await.unwrap();
        let err = lock.acquire().await.unwrap_err();
        assert_eq!((err.kind(), err.op()), (ErrorKind::NoAuth, "acquire"), "{op}: {err}");
        assert!(err.path().starts_with(BASE), "{op}: {err}");
        conn.set_acl(BASE, Acl::open(), Version::Any).await.unwrap();
        assert!(names(&conn, BASE).await.is_empty(), "{op}");
        assert!(lock.acquire().await.unwrap().is_valid(), "{op}");
    }
}

#[tokio::test(start_paused = true)]
async fn groups_with_foreign_children_are_not_deleted() {
    let spy = Arc::new(Spy::new(MemoryConn::new()));
    spy.create(BASE, "", Mode::Persistent).await.unwrap();
    spy.create("/sys/group-0000000000", [0; 4], Mode::Persistent).await.unwrap();
    spy.create("/sys/group-0000000000/readme", "", Mode::Persistent).await.unwrap();
    spy.take();
    let shard = ShardLock::new(spy.clone(), BASE).with_wait_time(WAIT).acquire().await.unwrap();
    let asked = spy.take();
    let multis = asked.iter().filter(|line| line.starts_with("multi")).count();
    assert!(shard.count() == 1 && multis == 2, "it joins and publishes: {asked:#?}");
}

/// A leader would list it, and the next member would wait forever for its deletion.
#[tokio::test(start_paused = true)]
async fn a_member_without_a_session_is_reported() {
    for number in [0, 7] {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = worker(&ensemble);
        let group = "/sys/group-0000000000";
        conn.create(BASE, "", Mode::Persistent).await.unwrap();
        conn.create(group, "", Mode::Persistent).await.unwrap();
        let copied = format!("{group}/node-{number:010}");
        conn.create(&copied, "{}", Mode::Persistent).await.unwrap();
        let (_other, second) = worker(&ensemble);
        let both =
            tokio::task::unconstrained(futures::future::join(lock.acquire(), second.acquire()));
        let (one, other) = tokio::time::timeout(Duration::from_secs(20), both).await.unwrap();
        // After the leader has failed, the next member leads.
        for failed in [one, other] {
            let err = failed.unwrap_err();
            assert_eq!((err.kind(), err.path()), (ErrorKind::BadData, copied.as_str()));
            assert!(err.to_string().contains("delete it"), "{err}");
        }
        assert!(conn.get(group).await.unwrap().data.is_empty(), "it is listed");
        conn.delete(&copied, Version::Any).await.unwrap();
        assert_eq!(lock.acquire().await.unwrap().count(), 1);
    }
}

/// A member that has left since the leader's read would leave its range without a worker.
#[tokio::test(start_paused = true)]
async fn members_that_left_before_the_publication_are_not_listed() {
    let gone = "/sys/group-0000000000/node-0000000001";
    let spy = Spy::meddling(MemoryConn::new(), move |request, other| {
        if matches!(&request.op, Op::ReadMany(_)) && request.path.as_str() == gone {
            other.delete(gone, Version::Any).until_stalled().unwrap().unwrap();
        }
        None
    });
    let conn = Arc::new(spy);
    let lock = ShardLock::new(conn.clone(), BASE).with_wait_time(WAIT);
    let mut acquiring = Box::pin(lock.acquire());
    assert!(acquiring.as_mut().until_stalled().is_none());
    conn.create("/sys/group-0000000000/node-", "", Mode::EphemeralSequential).await.unwrap();
    let shard = acquiring.await.unwrap();
    assert!(conn.exists(gone).await.unwrap().is_none());
    assert_eq!((shard.count(), shard.check().await.unwrap()), (1, false));
}
