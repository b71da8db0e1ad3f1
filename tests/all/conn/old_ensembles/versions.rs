//! After 2³¹ writes, versions are negative. They pass through -1, which means "any version" in a request.

use std::sync::Arc;

use zkcells::recipes::Counter;
use zkcells::{
    Acl, Conn, ConnExt as _, ErrorKind, MemoryEnsemble, Multi, MultiReply, Version, tree,
};
use zkcells_testkit::cells::next_age;
use zkcells_testkit::servers::Ensemble;

use crate::support::clients::{PATIENT, connect};

const MINUS_ONE: Version = Version::Exact(-1);

async fn check_negative_versions(conn: Arc<dyn Conn>) {
    let node = |number| format!("/apps/old/minus-two-{number}");
    for path in ["/apps/old/0".to_owned(), node(0)] {
        let counter = Counter::new(conn.clone(), path);
        for sum in 1..=5 {
            assert_eq!(counter.add(1).await.unwrap(), sum);
        }
    }

    let set =
        async || conn.set(node(1), "x", MINUS_ONE).await.map_err(|err| (err.kind(), err.index()));
    assert_eq!(set().await, Err((ErrorKind::BadVersion, None)));
    conn.set(node(1), "", Version::Exact(-2)).await.unwrap();
    assert_eq!(set().await.unwrap().version, 0);
    assert_eq!(set().await, Err((ErrorKind::BadVersion, None)));

    assert_eq!(conn.delete(node(2), MINUS_ONE).await.unwrap_err().kind(), ErrorKind::BadVersion);
    conn.set(node(2), "", Version::Exact(-2)).await.unwrap();
    let both = Multi::new().delete(node(2), MINUS_ONE).set(node(3), "x", MINUS_ONE);
    assert_eq!(conn.multi(both.clone()).await.unwrap_err().index(), Some(1));
    conn.set(node(3), "", Version::Exact(-2)).await.unwrap();
    let replies = conn.multi(both).await.unwrap();
    assert!(matches!(replies[..], [MultiReply::Deleted, MultiReply::Set(_)]), "{replies:?}");

    let checked = conn.multi(Multi::new().check(node(3), MINUS_ONE)).await;
    assert_eq!(checked.unwrap_err().kind(), ErrorKind::BadArguments);
    let set_acl = conn.set_acl(node(3), Acl::open(), MINUS_ONE).await;
    assert_eq!(set_acl.unwrap_err().kind(), ErrorKind::BadArguments);
}

#[tokio::test]
async fn writes_stay_conditional_at_negative_versions() {
    let ensemble = Ensemble::start_aged(1, next_age()).await.unwrap();
    check_negative_versions(connect(ensemble.addr(1), PATIENT).await).await;
}

#[tokio::test]
async fn writes_stay_conditional_at_negative_versions_in_memory() {
    let conn = MemoryEnsemble::from_json(r#"{"/apps/old/0": ""}"#).unwrap().with_age(1).connect();
    for number in 0..4 {
        let path = format!("/apps/old/minus-two-{number}");
        tree::ensure_path(&conn, &path).await.unwrap();
        conn.ensemble().set_data_version(path, -2).unwrap();
    }
    check_negative_versions(Arc::new(conn)).await;
}
