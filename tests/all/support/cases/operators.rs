//! Changes that operators make to the nodes of a recipe.

use zkcells::recipes::Released;
use zkcells::{Conn as _, ConnExt as _, ErrorKind, Loss, Mode, Perms, Version, tree};

use crate::support::rig::{Rig, acquired};
use crate::support::soon;

pub async fn held_node_deleted(rig: Rig) {
    let guard = rig.acquire(&rig.faulty).await;
    let id = rig.session().await.id();
    let next = rig.contend(&rig.healthy).await;
    rig.third.delete(guard.path(), Version::Any).await.unwrap();
    let loss = soon("the loss", guard.lost()).await;
    rig.assert_loss(loss, &[Loss::Deleted]);
    assert!(!guard.is_valid());
    let next = acquired(next).await;
    assert_eq!(guard.release().await, Released::WasLost);
    assert!(next.is_valid());
    rig.until_no_nodes_of(id).await;
}

pub async fn waiting_node_deleted(rig: Rig) {
    let holder = rig.acquire(&rig.healthy).await;
    let id = rig.session().await.id();
    let contender = rig.contend_and_watch().await;
    let own = rig.nodes_of(id).await;
    assert_eq!(own.len(), 1);
    rig.third.delete(&own[0], Version::Any).await.unwrap();
    rig.revoke(holder, contender, id).await;
}

pub async fn predecessor_deleted(rig: Rig) {
    let holder = rig.acquire(&rig.healthy).await;
    let id = rig.third.session("/").await.unwrap().id();
    let first = rig.contend(&rig.third).await;
    let contender = rig.contend_and_watch().await;
    let nodes = rig.nodes_of(id).await;
    assert_eq!(nodes.len(), 1);
    rig.healthy.delete(&nodes[0], Version::Any).await.unwrap();
    let err = soon("the error", first).await.unwrap().err().unwrap();
    assert_eq!(err.kind(), ErrorKind::Revoked, "{err}");
    rig.acquire_in_turn(holder, contender).await;
}

/// Sequence numbers start again in a new directory. Tokens continue to grow.
pub async fn directory_deleted(rig: Rig) {
    let guard = rig.acquire(&rig.faulty).await;
    let next = rig.contend(&rig.healthy).await;
    tree::remove_all(&rig.third, &rig.dir).await.unwrap();
    assert_eq!(soon("the loss", guard.lost()).await, Loss::Deleted);
    let err = soon("the error", next).await.unwrap().err().unwrap();
    assert_eq!(err.kind(), ErrorKind::Revoked, "{err}");
    rig.recipe.prepare(rig.healthy.clone(), &rig.path).await;
    let again = rig.acquire(&rig.faulty).await;
    assert!(*again.token() > *guard.token());
    drop(guard);
    let next = rig.contend(&rig.healthy).await;
    rig.hand_over(again, next).await;
}

pub async fn foreign_children(rig: Rig) {
    for name in rig.recipe.foreign().into_iter().skip(1) {
        let path = format!("{}/{name}", rig.dir);
        rig.third.create(path, "", Mode::Persistent).await.unwrap();
    }
    let holder = rig.acquire(&rig.healthy).await;
    let contender = rig.contend(&rig.faulty).await;
    rig.acquire_in_turn(holder, contender).await;
}

/// Contenders have only `perms`.
pub async fn denied(rig: Rig, perms: Perms) {
    rig.restrict(perms | Perms::ADMIN).await;
    let err = soon("the error", rig.recipe.acquire(rig.faulty.clone(), &rig.path)).await;
    let err = err.err().unwrap();
    assert_eq!(err.kind(), ErrorKind::NoAuth, "{err}");
    assert!(err.to_string().contains(&rig.path), "{err}");
    rig.restrict(Perms::ALL).await;
    rig.until_no_nodes_of(rig.session().await.id()).await;
    let guard = rig.acquire(&rig.faulty).await;
    let next = rig.contend(&rig.healthy).await;
    rig.hand_over(guard, next).await;
}

pub async fn delete_denied(rig: Rig) {
    let guard = rig.acquire(&rig.faulty).await;
    let next = rig.contend(&rig.healthy).await;
    rig.restrict(Perms::READ | Perms::WRITE | Perms::CREATE | Perms::ADMIN).await;
    let deadline = guard.valid_until();
    let released = soon("the release", guard.release()).await;
    assert!(released == Released::Unconfirmed && deadline.is_past(), "{released:?}");
    // The client tries to delete the node until its session ends.
    rig.faulty.close().await.unwrap();
    acquired(next).await;
}

/// Servers refuse another node. New contenders get an error, and the holder is not affected.
pub async fn quota_reached(rig: Rig) {
    let guard = rig.acquire(&rig.healthy).await;
    let id = rig.session().await.id();
    let quota = format!("/zookeeper/quota{}", rig.dir);
    let stats = format!("{quota}/zookeeper_stats");
    tree::create_all(&rig.third, stats, "count=0,bytes=0", Mode::Persistent).await.unwrap();
    let limits = "count=1,bytes=-1=;byteHardLimit=-1;countHardLimit=1";
    rig.third.create(format!("{quota}/zookeeper_limits"), limits, Mode::Persistent).await.unwrap();
    rig.faulty.sync(&rig.dir).await.unwrap();
    let refused = rig.recipe.acquire(rig.faulty.clone(), &rig.path);
    let err = soon("the error", refused).await.err().unwrap();
    assert_eq!(err.kind(), ErrorKind::QuotaExceeded, "{err}");
    assert!(err.to_string().contains(&rig.path), "{err}");
    rig.until_no_nodes_of(id).await;
    assert!(guard.is_valid());
    tree::remove_all(&rig.third, quota).await.unwrap();
    rig.faulty.sync(&rig.dir).await.unwrap();
    let next = rig.contend(&rig.faulty).await;
    assert_eq!(guard.release().await, Released::Released);
    acquired(next).await;
}
