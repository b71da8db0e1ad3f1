//! Mirrors and `GlobalConn`. Except in the contract suites, the clock is paused, so a sleep takes no real time.

mod acls;
mod contract;
mod copying;
mod global_cells;
mod global_conn;
mod ownership;
mod revocation;
mod selection;
mod simulation;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use zkcells::mirror::{Mirror, Status};
use zkcells::{
    Acl, Auth, Bytes, Conn, ConnExt as _, Error, ErrorKind, MemoryConn, MemoryEnsemble, Mode,
    Perms, SessionOptions, Version,
};
use zkcells_testkit::UntilStalled as _;

use crate::support::soon;

const SOURCE: &str = "/config";
const COPY: &str = "/copy";
const STATE: &str = "/copy.mirror/state";
const LOCK: &str = "/copy.mirror/lock";
const WAIT: &str = "/copy.mirror/wait";

/// Enough time for the round after an event, but not for an idle round.
const ROUND: Duration = Duration::from_secs(1);
/// Enough time for retries and for a periodic comparison.
const COMPARISON: Duration = Duration::from_secs(90);

/// The data of each node, by its path below the top node.
type Tree = BTreeMap<String, Bytes>;

/// Returns the result of calls on a `MemoryConn` without faults. No other task can run meanwhile.
fn now<T>(calls: impl Future<Output = T>) -> T {
    calls.until_stalled().expect("the replies are ready")
}

fn read_tree(conn: &MemoryConn, top: &str) -> Tree {
    let mut tree = Tree::new();
    let mut unread = vec![String::new()];
    while let Some(relative) = unread.pop() {
        let path = format!("{top}{relative}");
        let Ok(node) = now(conn.get(&path).start()) else { continue };
        if node.stat.num_children > 0 {
            let children = now(conn.children(&path).start()).unwrap();
            unread.extend(children.names.iter().map(|name| format!("{relative}/{name}")));
        }
        tree.insert(relative, node.data);
    }
    tree
}

fn credentials(name: &str) -> SessionOptions {
    SessionOptions::default().with_auth(Auth::digest(name, "secret"))
}

fn user(name: &str, perms: Perms) -> Acl {
    Acl::digest(perms, name, "secret")
}

/// Returns an ACL for only the user `name` and the mirror.
fn private(name: &str) -> Vec<Acl> {
    vec![user(name, Perms::ALL), user("mirror", Perms::ALL)]
}

#[track_caller]
fn assert_error(err: &Error, kind: ErrorKind, text: &str) {
    assert_eq!(err.kind(), kind, "{err}");
    assert!(err.to_string().contains(text), "{err}");
}

/// Starts a mirror whose target may have no credentials.
fn insecure(source: impl Conn, from: &str, target: impl Conn, to: &str) -> Mirror {
    let options = zkcells::mirror::MirrorOptions::default().with_credentials_optional();
    Mirror::start_with(source, from, target, to, options).unwrap()
}

/// Starts a mirror from `SOURCE` to `COPY`, and waits until it is ready.
async fn follow(source: impl Conn, target: impl Conn) -> Mirror {
    let mirror = insecure(source, SOURCE, target, COPY);
    soon("the first copy", mirror.ready()).await.unwrap();
    mirror
}

/// Returns why a new mirror stops.
async fn refusal(source: impl Conn, from: &str, target: impl Conn, to: &str) -> Error {
    let mirror = insecure(source, from, target, to);
    soon("the refusal", mirror.ready()).await.unwrap_err()
}

/// The superusers of two ensembles. The source starts with `/config/a`, whose data is `1`.
#[derive(Clone)]
struct Sites {
    source: Arc<MemoryConn>,
    target: Arc<MemoryConn>,
}

impl Sites {
    fn new() -> Self {
        let superuser = || Arc::new(MemoryEnsemble::new().connect_as_superuser());
        let sites = Sites { source: superuser(), target: superuser() };
        sites.put(SOURCE, "");
        sites.put("/config/a", "1");
        sites
    }

    /// Opens a session on the source with the mirror's credentials.
    fn source_conn(&self) -> Arc<MemoryConn> {
        Arc::new(self.source.ensemble().connect_with(credentials("mirror")))
    }

    /// Opens a session on the target with the mirror's credentials.
    fn target_conn(&self) -> Arc<MemoryConn> {
        Arc::new(self.target.ensemble().connect_with(credentials("mirror")))
    }

    /// Opens a session on the target without credentials.
    fn stranger(&self) -> MemoryConn {
        self.target.ensemble().connect()
    }

    async fn mirror(&self) -> Mirror {
        follow(self.source_conn(), self.target_conn()).await
    }

    /// Sets or creates a node of the source.
    fn put(&self, path: &str, data: &str) {
        if now(self.source.set(path, data, Version::Any).start()).is_err() {
            now(self.source.create(path, data, Mode::Persistent).start()).unwrap();
        }
    }

    /// Sets an ACL at the source.
    fn set_acl(&self, path: &str, acl: Vec<Acl>) {
        now(self.source.set_acl(path, acl, Version::Any).start()).unwrap();
    }

    fn copy(&self) -> Tree {
        read_tree(&self.target, COPY)
    }

    fn status(&self) -> Status {
        now(Status::read(&self.stranger(), COPY)).unwrap()
    }

    #[track_caller]
    fn assert_equal(&self) {
        assert_eq!(self.copy(), read_tree(&self.source, SOURCE));
    }
}
