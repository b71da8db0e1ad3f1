//! Cells on the same servers share a session, but do not affect each other.

use std::collections::BTreeMap;

use zkcells::{
    Cells, Conn as _, ConnExt as _, ErrorKind, EventKind, Lease, Loss, MetaConn, Mode, Session,
    SessionState, TreeEvent, TreeWatch, Version, Watch, tree,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::FaultProxy;
use zkcells_testkit::servers::Ensemble;

use crate::support::servers::nyc;
use crate::support::{servers, soon};

/// Returns cells with these names and addresses. The first one is local.
fn cells<'a>(addrs: impl IntoIterator<Item = (&'a str, String)>) -> Cells {
    let addrs: BTreeMap<_, _> = addrs.into_iter().collect();
    let builder =
        addrs.iter().fold(Cells::builder(), |cells, (name, addrs)| cells.cell(*name, addrs));
    builder.local_cell(*addrs.keys().next().unwrap()).build().unwrap()
}

#[tokio::test]
async fn seventy_cells_by_chroot_use_one_connection() {
    let servers = Ensemble::start(1).await.unwrap();
    let names: Vec<String> = (0..70).map(|n| format!("kafka-{n}")).collect();
    let addrs = names.iter().map(|name| (name.as_str(), format!("{}/{name}", servers.addrs())));
    let conn = MetaConn::new(cells(addrs));
    for name in &names {
        let path = format!("/zk/{name}/brokers/1");
        conn.create(format!("/zk/{name}"), "", Mode::Persistent).await.unwrap();
        tree::create_all(&conn, &path, name, Mode::Ephemeral).await.unwrap();
        assert_eq!(conn.session(&path).await.unwrap().cell(), name);
    }
    for name in &names {
        assert_eq!(conn.get(format!("/zk/{name}/brokers/1")).await.unwrap().data, *name);
    }
    // A late reply looks like no connection.
    let connected = soon("the connections", async {
        loop {
            let connected = servers.connected(1).await;
            if !connected.is_empty() {
                break connected;
            }
        }
    });
    assert_eq!(connected.await.len(), 1);
    conn.close().await.unwrap();
    soon("the end of the session", async { while !servers.connected(1).await.is_empty() {} }).await;
}

/// Everything that a cell can have in a session.
struct Owned {
    path: String,
    session: Session,
    lease: Lease,
    watch: Watch,
    subtree: TreeWatch,
}

impl Owned {
    async fn new(conn: &MetaConn, cell: &str) -> Owned {
        let path = format!("/zk/{cell}/lock");
        tree::ensure_path(conn, format!("/zk/{cell}")).await.unwrap();
        tree::create_all(conn, &path, "", Mode::Ephemeral).await.unwrap();
        let owned = Owned {
            session: conn.session(&path).await.unwrap(),
            lease: conn.lease(&path).await.unwrap(),
            watch: conn.get_watch(&path).await.unwrap().1,
            subtree: conn.watch_tree(&path).await.unwrap(),
            path,
        };
        assert_eq!((owned.session.cell(), owned.lease.session().cell()), (cell, cell));
        assert_eq!(owned.lease.path().as_str(), owned.path);
        owned
    }
}

#[tokio::test]
async fn a_removed_cell_does_not_affect_the_others() {
    let nyc = nyc();
    let top = fresh_root();
    let both = || cells([("a", format!("{nyc}/{top}/a")), ("b", format!("{nyc}/{top}/b"))]);
    let conn = MetaConn::new(both());
    let kept = Owned::new(&conn, "a").await;
    let removed = Owned::new(&conn, "b").await;
    assert_eq!(kept.session.id(), removed.session.id());

    conn.replace(cells([("a", format!("{nyc}/{top}/a"))])).unwrap();
    assert_eq!(soon("the end", removed.session.lost()).await, SessionState::Closed);
    assert_eq!(soon("the loss", removed.lease.lost()).await, Loss::SessionEnded);
    assert_eq!(soon("the watch", removed.watch).await.kind, EventKind::SessionEnded);
    let mut subtree = removed.subtree;
    while soon("the tree watch", subtree.next()).await != Some(TreeEvent::SessionEnded) {}
    assert_eq!(conn.get(&removed.path).await.unwrap_err().kind(), ErrorKind::UnknownCell);

    conn.replace(both()).unwrap();
    soon("the end of its ephemeral node", async {
        while conn.exists(&removed.path).await.unwrap().is_some() {}
    })
    .await;

    assert_eq!(kept.session.state(), SessionState::Connected);
    assert!(kept.lease.is_valid());
    let stat = conn.set(&kept.path, "x", Version::Any).await.unwrap();
    assert!(kept.session.owns(&stat));
    let event = soon("the event", kept.watch).await;
    assert_eq!((event.kind, event.path.as_str()), (EventKind::DataChanged, kept.path.as_str()));
    let mut subtree = kept.subtree;
    let Some(TreeEvent::Changed(event)) = soon("the change", subtree.next()).await else {
        panic!()
    };
    assert_eq!(event.path.as_str(), kept.path);
    conn.close().await.unwrap();
}

#[tokio::test]
async fn nested_cells_have_separate_sessions() {
    let nyc = nyc();
    let top = fresh_root();
    let text = format!(
        r#"{{"all": {{"addrs": "{nyc}", "root": "/{top}"}}, "part": "{nyc}/{top}/part",
             "other": "{nyc}/{top}-other"}}"#
    );
    let conn = MetaConn::new(Cells::builder().config_json(text).build().unwrap());
    let mut ids = Vec::new();
    for cell in ["all", "part", "other"] {
        conn.create(format!("/zk/{cell}"), "", Mode::Persistent).await.unwrap();
        ids.push(conn.session(format!("/zk/{cell}")).await.unwrap().id());
    }
    assert_ne!(ids[0], ids[1]);
    assert_eq!(ids[0], ids[2]);
    conn.close().await.unwrap();
}

#[tokio::test]
async fn a_session_moves_only_with_all_its_cells() {
    let nyc = nyc();
    let top = fresh_root();
    let first = FaultProxy::start(&nyc).await.unwrap();
    let second = FaultProxy::start(&nyc).await.unwrap();
    let at = |a: &FaultProxy, b: &FaultProxy| {
        cells([("a", format!("{}/{top}/a", a.addr())), ("b", format!("{}/{top}/b", b.addr()))])
    };
    let conn = MetaConn::new(at(&first, &first));
    let a = Owned::new(&conn, "a").await;
    let b = Owned::new(&conn, "b").await;

    conn.replace(at(&second, &second)).unwrap();
    assert_eq!(conn.session("/zk/b").await.unwrap().id(), b.session.id());
    conn.set(&a.path, "", Version::Any).await.unwrap();
    first.down();
    conn.set(&b.path, "", Version::Any).await.unwrap();
    assert!(a.lease.is_valid() && b.lease.is_valid());

    // Only `b` gets a new session.
    let third = FaultProxy::start(&nyc).await.unwrap();
    conn.replace(at(&second, &third)).unwrap();
    assert_eq!(soon("the loss", b.lease.lost()).await, Loss::SessionEnded);
    assert_ne!(conn.session("/zk/b").await.unwrap().id(), a.session.id());
    assert_eq!(conn.session("/zk/a").await.unwrap().id(), a.session.id());
    assert!(a.lease.is_valid());
    conn.close().await.unwrap();
    soon("the end of the session", async {
        while servers::serves_session(&nyc, a.session.id()).await {}
    })
    .await;
}
