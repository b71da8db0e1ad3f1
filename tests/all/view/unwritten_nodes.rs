//! The first write of a `TypedNode` fills an empty node that a lock or a child has created.

use zkcells::recipes::{Lock, TypedNode};
use zkcells::{
    Acl, Auth, ConnExt as _, CreateOptions, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Perms,
    SessionOptions, Version,
};

async fn first_write(node: &TypedNode<u32>, call: &str) -> Result<(), ErrorKind> {
    let written = match call {
        "update" => node.update(|old| Ok(old.map_or(7, |_| 0))).await.map(drop),
        "set" => node.set(&7).await.map(drop),
        _ => node.compare_and_set(None, &7).await.map(drop),
    };
    written.map_err(|err| err.kind())
}

#[tokio::test]
async fn a_value_can_be_created_under_a_lock_on_its_own_path() {
    for call in ["update", "compare_and_set"] {
        let conn = MemoryConn::new();
        let _guard = Lock::new(conn.clone(), "/n").acquire().await.unwrap();
        let node = TypedNode::new(conn, "/n");
        assert_eq!(node.get().await.unwrap_err().kind(), ErrorKind::BadData);
        assert_eq!(first_write(&node, call).await, Ok(()), "{call}");
        assert_eq!(node.get().await.unwrap().value, 7);
    }
}

#[tokio::test]
async fn an_emptied_or_ephemeral_node_does_not_count_as_missing() {
    let conn = MemoryConn::new();
    conn.create("/ephemeral", "", Mode::Ephemeral).await.unwrap();
    conn.create("/emptied", "1", Mode::Persistent).await.unwrap();
    conn.set("/emptied", "", Version::Any).await.unwrap();
    for path in ["/ephemeral", "/emptied"] {
        let node = TypedNode::new(conn.clone(), path);
        assert_eq!(first_write(&node, "update").await, Err(ErrorKind::BadData));
        assert_eq!(first_write(&node, "compare_and_set").await, Err(ErrorKind::BadVersion));
    }
}

#[tokio::test]
async fn a_first_value_is_written_only_under_the_acl_that_it_asks_for() {
    let own = || vec![Acl::creator(Perms::ALL)];
    let ann = || vec![Acl::digest(Perms::ALL, "ann", "secret")];
    let without_admin = || vec![Acl::digest(Perms::READ | Perms::WRITE, "ann", "secret")];
    let shared = || [ann(), vec![Acl::world(Perms::READ)]].concat();
    for call in ["update", "compare_and_set", "set"] {
        for (stored, wanted, is_written) in [
            (Acl::open(), own(), false),
            (shared(), ann(), false),
            (ann(), shared(), false),
            (ann(), own(), true),
            (own(), ann(), true),
            (without_admin(), without_admin(), true),
            (ann(), Vec::new(), true),
        ] {
            let options = SessionOptions::default().with_auth(Auth::digest("ann", "secret"));
            let conn = MemoryEnsemble::new().connect_with(options);
            conn.create("/n", "", CreateOptions::default().with_acl(stored.clone())).await.unwrap();
            let node = TypedNode::new(conn.clone(), "/n").with_acl(wanted.clone());
            let expected = if is_written { Ok(()) } else { Err(ErrorKind::InvalidAcl) };
            assert_eq!(first_write(&node, call).await, expected, "{stored:?}, {wanted:?}");
            assert_eq!(conn.get("/n").await.unwrap().data.is_empty(), !is_written);
        }
    }
}

#[tokio::test]
async fn set_does_not_fill_an_open_node_that_a_lock_has_just_created() {
    let inner = MemoryConn::new();
    let conn = zkcells_testkit::Spy::meddling(inner.clone(), |request, other| {
        if request.op.is_write() {
            drop(other.create("/n", "", Mode::Persistent).start());
        }
        None
    });
    let node = TypedNode::new(conn, "/n").with_acl([Acl::world(Perms::READ | Perms::WRITE)]);
    assert_eq!(first_write(&node, "set").await, Err(ErrorKind::InvalidAcl));
    assert_eq!(inner.get("/n").await.unwrap().data, "");
}
