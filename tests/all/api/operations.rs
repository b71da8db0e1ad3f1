//! Another crate can build every operation and every reply to a transaction, although their types may grow.

use zkcells::conn::plumbing::{LeaseFrom, LeaveWatch, Op, Request};
use zkcells::{Acl, Conn, ConnExt, MemoryConn, Mode, MultiOp, MultiReply, Read, Version, ZkPath};

#[tokio::test]
async fn every_op_can_be_built_and_sent() {
    let conn = MemoryConn::new();
    let path = ZkPath::new("/a").unwrap();
    let ops = [
        ("create", Op::create("1".into(), Mode::Ephemeral)),
        ("set", Op::set("2".into(), Version::Exact(0))),
        ("set_acl", Op::set_acl(Acl::open(), Version::Exact(0))),
        ("get", Op::Get(LeaveWatch::No)),
        ("children", Op::Children(LeaveWatch::Yes)),
        ("exists", Op::Exists(LeaveWatch::No)),
        ("acl", Op::Acl),
        ("watch_tree", Op::WatchTree),
        ("ephemerals", Op::Ephemerals),
        ("who_am_i", Op::WhoAmI),
        ("read_many", Op::ReadMany(vec![Read::Get(path.clone())])),
        ("multi", Op::Multi(vec![MultiOp::check(path.clone(), Version::Exact(1))])),
        ("sync", Op::Sync),
        ("session", Op::Session),
        ("namespace", Op::Namespace),
        ("lease", Op::lease(LeaseFrom::Check, None)),
        ("delete", Op::delete(Version::Exact(1))),
    ];
    for (name, op) in ops {
        assert_eq!(op.name(), name);
        conn.call(Request::new(op, path.clone())).await.unwrap();
    }
    assert_eq!(conn.exists(&path).await.unwrap(), None);
}

#[tokio::test]
async fn every_multi_op_and_its_reply_can_be_built() {
    let conn = MemoryConn::new();
    conn.create("/kept", "", Mode::Persistent).await.unwrap();
    conn.create("/old", "", Mode::Persistent).await.unwrap();
    let [new, kept, old] = ["/new", "/kept", "/old"].map(|path| ZkPath::new(path).unwrap());
    let ops = vec![
        MultiOp::create(new.clone(), "1".into(), Mode::Persistent),
        MultiOp::set(kept.clone(), "2".into(), Version::Exact(0)),
        MultiOp::delete(old, Version::Exact(0)),
        MultiOp::check(kept.clone(), Version::Exact(1)),
    ];
    let replies = conn.multi(ops).await.unwrap();

    let created = conn.get(&new).await.unwrap();
    let set = conn.get(&kept).await.unwrap();
    assert_eq!(created.data, "1");
    assert_eq!(set.data, "2");
    let expected = [
        MultiReply::created(new, Some(created.stat)),
        MultiReply::Set(set.stat),
        MultiReply::Deleted,
        MultiReply::Checked,
    ];
    assert_eq!(replies, expected);
}
