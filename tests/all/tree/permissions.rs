//! Permissions never widen: a new parent lets no client write that may not write its child.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use zkcells::conn::plumbing::Op;
use zkcells::recipes::{
    Barrier, Counter, CyclicBarrier, DoubleBarrier, Election, FencedRegister, Group, Lock, PidNode,
    Queue, RwLock, Semaphore, ShardLock, Token, TypedNode,
};
use zkcells::{
    Acl, Auth, Cells, Conn, ConnExt as _, CreateOptions, ErrorKind, Intercept, MemoryEnsemble,
    MetaConn, Pending, Perms, Result, SessionOptions, tree,
};
use zkcells_test_server::Server;

use crate::support::command::Workdir;
use crate::support::soon;
use crate::support::table::Table;

/// The calls that create all missing parents. `ShardLock` creates only the root of a cell.
pub(crate) const CALLS: [&str; 17] = [
    "create_all",
    "put",
    "create_many",
    "put_many",
    "Barrier",
    "Counter",
    "CyclicBarrier",
    "DoubleBarrier",
    "Election",
    "FencedRegister",
    "Group",
    "Lock",
    "PidNode",
    "Queue",
    "RwLock",
    "Semaphore",
    "TypedNode",
];

/// Makes the call `name`, which creates nodes with `acl` at or below `path`.
pub(crate) async fn call(name: &str, conn: impl Conn, path: &str, acl: Vec<Acl>) -> Result<()> {
    let conn: Arc<dyn Conn> = Arc::new(conn);
    soon(name, Box::pin(dispatch(name, conn, path, acl))).await
}

async fn dispatch(name: &str, conn: Arc<dyn Conn>, path: &str, acl: Vec<Acl>) -> Result<()> {
    let options = CreateOptions::default().with_acl(acl.clone());
    let token: Token = "nyc/w/0x1".parse()?;
    match name {
        "create_all" => tree::create_all(&conn, path, "", options).await.map(drop),
        "put" => tree::put(&conn, path, "", options).await.map(drop),
        "create_many" => tree::create_many(&conn, [(path, "")], options).await.map(drop),
        "put_many" => tree::put_many(&conn, [(path, "")], options).await.map(drop),
        "Barrier" => Barrier::new(conn, path).with_acl(acl).set().await,
        "Counter" => Counter::new(conn, path).with_acl(acl).add(1).await.map(drop),
        "CyclicBarrier" => CyclicBarrier::new(conn, path, 1).with_acl(acl).wait().await.map(drop),
        "DoubleBarrier" => {
            DoubleBarrier::new(conn, path, "a", 1).with_acl(acl).enter().await.map(drop)
        }
        "Election" => Election::new(conn, path).with_acl(acl).campaign().await.map(drop),
        "FencedRegister" => {
            FencedRegister::new(conn, path).with_acl(acl).write(&token, "").await.map(drop)
        }
        "Group" => Group::new(conn, path).with_acl(acl).join("a", "").await.map(drop),
        "Lock" => Lock::new(conn, path).with_acl(acl).acquire().await.map(drop),
        "PidNode" => PidNode::new(conn, path).with_acl(acl).hold().await.map(drop),
        "Queue" => Queue::new(conn, path).with_acl(acl).put("job").await,
        "RwLock" => RwLock::new(conn, path).with_acl(acl).write().await.map(drop),
        "Semaphore" => Semaphore::new(conn, path, 1).with_acl(acl).acquire().await.map(drop),
        "TypedNode" => TypedNode::<u32>::new(conn, path).with_acl(acl).set(&1).await.map(drop),
        "ShardLock" => {
            let lock = ShardLock::new(conn, path).with_wait_time(Duration::ZERO);
            lock.with_acl(acl).acquire().await.map(drop)
        }
        _ => panic!("{name} is unknown"),
    }
}

/// Returns a tree whose cell `nyc` is on the ensemble of `conn`.
pub(crate) fn as_cell(conn: impl Conn) -> MetaConn {
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    MetaConn::new(cells).with_conn("nyc", conn).unwrap()
}

fn ann() -> SessionOptions {
    SessionOptions::default().with_auth(Auth::digest("ann", "secret"))
}

/// The ACL that lets Ann do anything, and others read.
fn protected() -> Vec<Acl> {
    vec![Acl::digest(Perms::ALL, "ann", "secret"), Acl::world(Perms::READ)]
}

async fn acl_of(ensemble: &MemoryEnsemble, path: &str) -> Option<Vec<Acl>> {
    ensemble.connect_as_superuser().acl(path).await.ok().map(|(acl, _)| acl)
}

#[tokio::test]
async fn a_reader_gains_no_permission_on_any_new_node() {
    let mut table = Table::default();
    for name in CALLS {
        let ensemble = MemoryEnsemble::new();
        call(name, ensemble.connect_with(ann()), "/a/b/c", protected()).await.unwrap();
        let below = tree::walk(&ensemble.connect(), "/a").await.unwrap();
        for path in below.iter().map(|path| path.as_str()).chain(["/a"]) {
            if let Some(acl) = acl_of(&ensemble, path).await {
                table.check((name, path), acl, protected());
            }
        }
    }
}

#[tokio::test]
async fn a_new_limit_is_protected_even_after_a_lost_create() {
    for mut is_lost in [false, true] {
        let ensemble = MemoryEnsemble::new();
        let conn = Intercept::new(Arc::new(ensemble.connect_with(ann()))).on(move |request| {
            let fails = matches!(request.op, Op::Create { .. }) && std::mem::take(&mut is_lost);
            fails.then(|| Pending::ready(Err(request.error(ErrorKind::OutcomeUnknown))))
        });
        Semaphore::new(conn, "/s", 1).with_acl(protected()).set_limit(2).await.unwrap();
        assert_eq!(acl_of(&ensemble, "/s").await, Some(protected()));
    }
}

#[tokio::test]
async fn a_worker_without_an_acl_keeps_moved_items_protected() {
    let mut table = Table::default();
    for name in ["retry_after", "postpone", "set_aside", "requeue"] {
        let ensemble = MemoryEnsemble::new();
        call("Queue", ensemble.connect_with(ann()), "/q", protected()).await.unwrap();
        let worker = Queue::new(ensemble.connect_with(ann()), "/q");
        let claim = worker.take().await.unwrap();
        match name {
            "retry_after" => claim.retry_after(Duration::ZERO).await.unwrap(),
            "postpone" => claim.postpone(Duration::ZERO).await.unwrap(),
            _ => claim.set_aside().await.unwrap(),
        }
        if name == "requeue" {
            worker.requeue(&worker.list().await.unwrap()[0]).await.unwrap();
        }
        let item = worker.list().await.unwrap().remove(0).path;
        for path in [item.parent().unwrap(), item] {
            table.check((name, &path), acl_of(&ensemble, path.as_str()).await, Some(protected()));
        }
    }
}

#[tokio::test]
async fn a_worker_that_sees_no_digest_hashes_keeps_moved_items_protected() {
    let without_admin = Perms::READ | Perms::WRITE | Perms::CREATE | Perms::DELETE;
    for others in [None, Some(without_admin), Some(Perms::ALL), Some(Perms::ADMIN)] {
        let mut acl = vec![Acl::digest(without_admin, "ann", "secret")];
        acl.extend(others.map(|perms| Acl::digest(perms, "bob", "secret")));
        let ensemble = MemoryEnsemble::new();
        call("Queue", ensemble.connect_with(ann()), "/q", acl.clone()).await.unwrap();
        let worker = Queue::new(ensemble.connect_with(ann()), "/q");
        let moved = worker.take().await.unwrap().set_aside().await;
        assert_eq!(moved.err().map(|err| err.kind()), others.map(|_| ErrorKind::NoAuth));
        let item = worker.list().await.unwrap().remove(0).path;
        assert_eq!(acl_of(&ensemble, item.as_str()).await, Some(acl));
    }
}

#[tokio::test]
async fn an_acl_without_a_writer_creates_no_parent() {
    let mut table = Table::default();
    for name in CALLS {
        let ensemble = MemoryEnsemble::new();
        let result = call(name, ensemble.connect(), "/a/b/c", vec![Acl::world(Perms::READ)]).await;
        let result = result.map_err(|err| err.kind());
        let acl = acl_of(&ensemble, "/a").await;
        table.check(name, (result, acl), (Err(ErrorKind::InvalidAcl), None));
    }
}

#[tokio::test]
async fn a_protected_node_creates_a_root_only_with_a_private_acl_of_the_cell() {
    let private = vec![Acl::digest(Perms::ALL, "ann", "secret")];
    let mut table = Table::default();
    for name in CALLS.into_iter().chain(["ShardLock"]) {
        for (of_cell, expected) in
            [(Acl::open(), Err(ErrorKind::NoCellRoot)), (private.clone(), Ok(()))]
        {
            let ensemble = MemoryEnsemble::new();
            let conn = as_cell(ensemble.connect_with(ann().with_acl(of_cell.clone())));
            let result = call(name, conn, "/zk/nyc/a", protected()).await.map_err(|err| err.kind());
            for path in ["/zk", "/zk/nyc"] {
                let acl = acl_of(&ensemble, path).await;
                let expected_acl = expected.is_ok().then(|| of_cell.clone());
                table.check((name, path), (result, acl), (expected, expected_acl));
            }
        }
    }
}

/// A server, and a directory in which `zk` uses all of it as the cell `nyc`.
struct Site {
    server: Server,
    dir: Workdir,
}

impl Site {
    async fn start() -> Site {
        let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let config = json!({"nyc": {"addrs": server.connect_string(), "root": "/"}});
        let dir = Workdir::new(&config.to_string());
        for user in ["ann", "bob"] {
            std::fs::write(dir.dir.join(user), format!("{user}:secret")).unwrap();
        }
        Site { server, dir }
    }

    #[track_caller]
    fn zk(&self, user: &str, words: &str) {
        let line = format!("--timeout 60s --auth digest:{user} {words}");
        let (code, _, errors) = self.dir.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(code, Some(0), "{line}: {errors}");
    }

    async fn is_protected(&self, path: &str) -> bool {
        let admin = self.server.ensemble().connect_as_superuser();
        admin.acl(path).await.unwrap().0 == protected()
    }
}

const WITH_ACL: &str = "--acl auth::cdrwa,world:anyone:r";

#[tokio::test(flavor = "multi_thread")]
async fn plans_protect_the_parents_of_protected_nodes() {
    let site = Site::start().await;
    site.zk("ann", "touch /zk/nyc/app");
    site.zk("ann", &format!("create {WITH_ACL} /zk/nyc/app/key"));
    site.zk("ann", "backup /zk/nyc/app/key -o saved");
    let commands = [
        ("ann", format!("create -p {WITH_ACL}")),
        ("ann", format!("create -p -s {WITH_ACL}")),
        ("ann", "cp /zk/nyc/app/key".into()),
        ("ann", "cp -r /zk/nyc/app/key".into()),
        ("ann", "sync /zk/nyc/app/key".into()),
        ("ann", "restore saved".into()),
        ("bob", "restore saved".into()),
        ("ann", "mv /zk/nyc/app/key".into()),
    ];
    let mut table = Table::default();
    for (number, (user, command)) in commands.iter().enumerate() {
        site.zk(user, &format!("{command} /zk/nyc/{number}/new/key --yes"));
        for path in [format!("/{number}"), format!("/{number}/new")] {
            table.check((command, user, &path), site.is_protected(&path).await, true);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sources_with_different_acls_share_no_new_parent() {
    let site = Site::start().await;
    site.zk("ann", "touch -p /zk/nyc/app/open");
    site.zk("ann", &format!("create {WITH_ACL} /zk/nyc/app/key"));
    site.zk("ann", &format!("create {WITH_ACL} /zk/nyc/app/same"));
    site.zk("ann", "create --acl auth::cdrwa /zk/nyc/app/secret");
    site.zk("ann", "backup /zk/nyc/app/key /zk/nyc/app/secret -o saved");
    let mut commands = vec![("restore saved /zk/nyc/NEW".to_string(), false)];
    for name in ["cp", "cp -r", "mv"] {
        for first in ["open", "secret", "same"] {
            let command = format!("{name} /zk/nyc/app/{first} /zk/nyc/app/key /zk/nyc/NEW/");
            commands.push((command, first == "same"));
        }
    }
    let admin = site.server.ensemble().connect_as_superuser();
    let mut table = Table::default();
    for (number, (command, is_allowed)) in commands.into_iter().enumerate() {
        let command = command.replace("NEW", &number.to_string());
        let line = format!("--timeout 60s --auth digest:ann {command} --yes");
        let (_, _, errors) = site.dir.run(&Vec::from_iter(line.split(' ')));
        let is_created = admin.exists(format!("/{number}")).await.unwrap().is_some();
        let found = (is_created, errors.contains("ACLs differ"));
        table.check((command, errors), found, (is_allowed, !is_allowed));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_restore_takes_missing_parents_from_the_backup() {
    let site = Site::start().await;
    site.zk("ann", "touch /zk/nyc/app");
    site.zk("ann", &format!("create {WITH_ACL} /zk/nyc/app/vault label"));
    site.zk("ann", "touch /zk/nyc/app/vault/key /zk/nyc/app/vault/other");
    site.zk("ann", "backup /zk/nyc/app -o saved");
    site.zk("ann", "rm -r /zk/nyc/app/vault --yes");
    site.zk("ann", "restore saved --only /zk/nyc/app/vault/key --yes");
    assert!(site.is_protected("/app/vault").await);
    let vault = site.server.ensemble().connect().get("/app/vault").await.unwrap();
    assert_eq!(vault.data, "label");
    assert_eq!(vault.stat.num_children, 1);
}
