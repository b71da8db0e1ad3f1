//! `TreePin`: keeps the writes of a long operation in the tree that it started on.
//!
//! An address is not an identity: after a reconnect, a forwarded port or a DNS name may lead to another ensemble.
//! That ensemble does not know the session. So writes are bound to a session, and move to a later session only after
//! it has shown one of the nodes that the operation saw at its start.
//!
//! Copies of one data directory have the same nodes, so a pin cannot tell them apart.

use std::sync::Arc;

use futures::future::join_all;
use parking_lot::Mutex;

use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{Error, ErrorKind, Reply, Request, Result, Session, Stat, ZkPath};

/// A node that identifies its tree.
#[derive(Clone, Debug)]
struct Anchor {
    path: ZkPath,
    czxid: i64,
    ctime: i64,
}

impl Anchor {
    /// Returns `None` for the root of an ensemble and for virtual nodes, which are the same everywhere.
    fn of(path: ZkPath, stat: &Stat) -> Option<Anchor> {
        let Stat { czxid, ctime, .. } = *stat;
        (czxid != 0 || ctime != 0).then_some(Anchor { path, czxid, ctime })
    }

    fn matches(&self, stat: &Stat) -> bool {
        stat.czxid == self.czxid && stat.ctime == self.ctime
    }
}

/// The tree of one cell, and the session that is known to reach it. The default pin accepts any tree.
#[derive(Clone, Debug, Default)]
pub struct TreePin {
    anchors: Vec<Anchor>,
    session: Arc<Mutex<Option<Session>>>,
}

impl TreePin {
    /// Pins the tree that has `path` now, by that node and its ancestors. It takes one round trip.
    ///
    /// # Errors
    ///
    /// Only those of an unavailable cell. The operation itself reports all others.
    pub async fn take(conn: &dyn Conn, path: &ZkPath) -> Result<TreePin> {
        // The session comes first. If it ends before the reads, no write is sent in it.
        let session = conn.session(path);
        let synced = conn.sync(path);
        let paths: Vec<_> = std::iter::successors(Some(path.clone()), ZkPath::parent).collect();
        let stats = join_all(paths.iter().map(|path| conn.exists(path)));
        let session = unless_unavailable(session.await)?;
        unless_unavailable(synced.await)?;
        let mut anchors = Vec::new();
        for (path, stat) in paths.into_iter().zip(stats.await) {
            let stat = unless_unavailable(stat)?.flatten();
            anchors.extend(stat.and_then(|stat| Anchor::of(path, &stat)));
        }
        // A replicated cell checks the identity of its ensembles itself, and a promotion changes all its nodes.
        let session = session.filter(|session| session.epoch() == 0);
        Ok(TreePin { anchors, session: Arc::new(Mutex::new(session)) })
    }

    /// Returns the session to which writes are bound, if they are.
    pub fn session(&self) -> Option<Session> {
        self.session.lock().clone()
    }

    /// Returns the `czxid` that `path` had when the pin was taken at or below it.
    pub fn czxid_of(&self, path: &ZkPath) -> Option<i64> {
        self.anchors.iter().find(|anchor| anchor.path == *path).map(|anchor| anchor.czxid)
    }

    /// Sends the write `request`. After the session has ended, it fails with `SessionExpired` until [`sync`](Self::sync).
    pub fn send(&self, conn: &dyn Conn, mut request: Request) -> Pending<Reply> {
        request.session = self.session.lock().as_ref().map(Session::id);
        conn.call(request)
    }

    /// Like [`ConnExt::sync`](crate::ConnExt::sync). If there is a new session, it also checks the tree, and binds later
    /// writes to that session.
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if the new session shows none of the pinned nodes, and the errors of requests.
    pub async fn sync(&self, conn: &dyn Conn, path: &ZkPath) -> Result<()> {
        conn.sync(path).await?;
        let Some(bound) = self.session() else { return Ok(()) };
        let current = conn.session(path).await?;
        if current.id() == bound.id() {
            return Ok(());
        }
        let stats = join_all(self.anchors.iter().map(|anchor| conn.exists(&anchor.path)));
        for (anchor, stat) in self.anchors.iter().zip(stats.await) {
            if unless_unavailable(stat)?.flatten().is_some_and(|stat| anchor.matches(&stat)) {
                *self.session.lock() = Some(current);
                return Ok(());
            }
        }
        Err(Error::new("sync", path, ErrorKind::WrongEnsemble).with_detail(
            "the session has ended, and no node shows that the new one is on the same tree; \
             check where the address leads, and try again",
        ))
    }
}

fn unless_unavailable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(err) if err.is_unavailable() => Err(err),
        result => Ok(result.ok()),
    }
}
