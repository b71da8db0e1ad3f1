//! `TreePin`: keeps the writes of a long operation in the tree that it started on.
//!
//! An address is not an identity: after a reconnect, a forwarded port or a DNS name may lead to another ensemble.
//! That ensemble does not know the session. So writes are bound to a session, and move to a later session only if
//! one of the nodes that the operation saw at its start is still there.
//!
//! Copies of one data directory have the same nodes, so a pin cannot tell them apart.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{
    BindingPin, Error, ErrorKind, Op, Reply, Request, Result, Session, Stat, ZkPath,
};
use crate::runtime::join::join_all;

/// How many children of a top node `TreeIdentity::without` reads when no other anchor is left.
const MAX_TOP_NODES: usize = 8;

/// A node that identifies its tree.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Anchor {
    path: String,
    czxid: i64,
    /// `None` if only the `czxid` is known.
    ctime: Option<i64>,
    /// An older copy of the tree has a lower `pzxid`.
    pzxid: i64,
}

impl Anchor {
    /// Returns `None` for the root of an ensemble and for virtual nodes, which are the same everywhere.
    fn of(path: &ZkPath, stat: &Stat) -> Option<Anchor> {
        let Stat { czxid, ctime, pzxid, .. } = *stat;
        let anchor = Anchor { path: path.to_string(), czxid, ctime: Some(ctime), pzxid };
        (czxid != 0).then_some(anchor)
    }

    fn matches(&self, stat: &Stat) -> bool {
        stat.czxid == self.czxid
            && self.ctime.is_none_or(|ctime| ctime == stat.ctime)
            && stat.pzxid >= self.pzxid
    }
}

/// What identifies the tree of one cell. It can be stored with serde.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TreeIdentity {
    anchors: Vec<Anchor>,
    remains: Option<Remains>,
}

/// What is left of a tree after an operation has deleted all nodes that identify it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Remains {
    top: String,
    /// The children of `top` that the operation creates.
    created: Vec<String>,
}

/// How a tree relates to a [`TreeIdentity`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recognition {
    /// It is the same tree, or a copy of its data directory.
    Same,
    /// It is another tree, or the nodes that identified it are gone.
    Other,
    /// The identity is empty, or the tree looks as expected after its deletion.
    Unknown,
}

impl TreeIdentity {
    /// Whether nothing identifies the tree.
    pub fn is_empty(&self) -> bool {
        self.anchors.is_empty()
    }

    /// Compares the identity with the tree that `conn` reaches.
    ///
    /// # Errors
    ///
    /// It fails only if the cell is unavailable.
    pub async fn recognize(&self, conn: &dyn Conn) -> Result<Recognition> {
        let stats = join_all(self.anchors.iter().map(|anchor| conn.exists(&*anchor.path).start()));
        for (anchor, stat) in self.anchors.iter().zip(stats.await) {
            if unless_unavailable(stat)?.flatten().is_some_and(|stat| anchor.matches(&stat)) {
                return Ok(Recognition::Same);
            }
        }
        let may_be_same = self.is_empty() || self.matches_remains(conn).await?;
        Ok(if may_be_same { Recognition::Unknown } else { Recognition::Other })
    }

    /// Notes that all nodes of the identity will be deleted, and that `top` will then have only the children `created`.
    #[must_use]
    pub fn with_remains(self, top: &ZkPath, created: Vec<String>) -> TreeIdentity {
        TreeIdentity { remains: Some(Remains { top: top.to_string(), created }), ..self }
    }

    /// Whether the tree has no unexpected top node, and is old enough to have lost the nodes of the identity.
    async fn matches_remains(&self, conn: &dyn Conn) -> Result<bool> {
        let Some(Remains { top, created }) = &self.remains else { return Ok(false) };
        let top = ZkPath::new(top)?;
        let is_expected = |path: &str| created.iter().any(|it| it == path);
        let others = TreeIdentity::default().without(conn, &top, &is_expected).await?;
        let stat = unless_unavailable(conn.exists(&top).await)?.flatten();
        let is_later = |stat: Stat| self.anchors.iter().all(|it| it.pzxid < stat.pzxid);
        Ok(others.is_empty() && stat.is_none_or(is_later))
    }

    /// Returns the identity without the nodes for which `is_deleted` holds.
    ///
    /// If none is left, it reads other children of `top`, which takes two round trips.
    ///
    /// # Errors
    ///
    /// It fails only if the cell is unavailable.
    pub async fn without(
        mut self,
        conn: &dyn Conn,
        top: &ZkPath,
        is_deleted: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<TreeIdentity> {
        self.anchors.retain(|anchor| !is_deleted(&anchor.path));
        if !self.is_empty() {
            return Ok(self);
        }
        let names = unless_unavailable(conn.children(top).await)?.unwrap_or_default().names;
        let paths = names.iter().map(|name| top.child(name));
        let paths: Vec<_> =
            paths.filter(|path| !is_deleted(path.as_str())).take(MAX_TOP_NODES).collect();
        let stats = join_all(paths.iter().map(|path| conn.exists(path).start()));
        for (path, stat) in paths.iter().zip(stats.await) {
            let stat = unless_unavailable(stat)?.flatten().filter(|stat| !stat.is_ephemeral());
            self.anchors.extend(stat.and_then(|stat| Anchor::of(path, &stat)));
        }
        Ok(self)
    }

    /// Also accepts the node with `new_czxid` in the place of the one with `old_czxid`, if that is a part of the identity.
    pub fn add_successor(&mut self, path: &str, old_czxid: i64, new_czxid: i64) {
        if self.anchors.iter().any(|anchor| anchor.path == path && anchor.czxid == old_czxid) {
            self.anchors.push(Anchor {
                path: path.into(),
                czxid: new_czxid,
                ctime: None,
                pzxid: 0,
            });
        }
    }
}

/// The tree of one cell, and the session that is known to reach it. The default pin accepts any tree.
#[derive(Clone, Debug, Default)]
pub struct TreePin {
    identity: TreeIdentity,
    session: Arc<Mutex<Option<Session>>>,
    /// Detects that a reload of the configuration has changed the cell. The session does not show that, because cells
    /// can share one.
    binding: Option<BindingPin>,
}

impl TreePin {
    /// Pins the tree that has `path` now, by that node and its ancestors. It takes one round trip.
    ///
    /// # Errors
    ///
    /// It fails only if the cell is unavailable, or at a read server. The operation itself reports all other errors.
    pub async fn take(conn: &dyn Conn, path: &ZkPath) -> Result<TreePin> {
        // The session comes first. If it ends before the reads, no write is sent in it.
        let session = conn.session(path).start();
        let binding = BindingPin::default();
        let synced = conn.call(Request::new(Op::Sync, path.clone()).pinned(&binding));
        let paths: Vec<_> = std::iter::successors(Some(path.clone()), ZkPath::parent).collect();
        let stats = join_all(paths.iter().map(|path| conn.exists(path).start()));
        match synced.await {
            Err(err) if err.kind() == ErrorKind::Unsupported => return Err(err),
            synced => unless_unavailable(synced)?,
        };
        let session = unless_unavailable(session.await)?;
        let mut anchors = Vec::new();
        for (path, stat) in paths.into_iter().zip(stats.await) {
            let stat = unless_unavailable(stat)?.flatten();
            anchors.extend(stat.and_then(|stat| Anchor::of(&path, &stat)));
        }
        let identity = TreeIdentity { anchors, remains: None };
        Ok(TreePin { identity, session: Arc::new(Mutex::new(session)), binding: Some(binding) })
    }

    /// Returns what identifies the tree.
    pub fn identity(&self) -> &TreeIdentity {
        &self.identity
    }

    /// Returns the session to which writes are bound, if they are.
    pub fn session(&self) -> Option<Session> {
        self.session.lock().clone()
    }

    /// Returns the `czxid` that `path` had when the pin was taken at or below it.
    pub fn czxid_of(&self, path: &ZkPath) -> Option<i64> {
        self.identity
            .anchors
            .iter()
            .find(|anchor| anchor.path == path.as_str())
            .map(|anchor| anchor.czxid)
    }

    /// Sends the write `request`. After the session has ended, it fails with `SessionExpired` until [`sync`](Self::sync).
    pub fn send(&self, conn: &dyn Conn, mut request: Request) -> Pending<Reply> {
        request.session = self.session.lock().as_ref().map(Session::id);
        request.route.pin.clone_from(&self.binding);
        conn.call(request)
    }

    /// Like [`ConnExt::sync`](crate::ConnExt::sync). If there is a new session, it also checks the tree, and binds later
    /// writes to that session.
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if the new session shows none of the pinned nodes, and the errors of requests.
    pub async fn sync(&self, conn: &dyn Conn, path: &ZkPath) -> Result<()> {
        // It is reorderable, so that a cache keeps its other entries.
        let sync = Request::new(Op::Sync, path.clone()).reorderable();
        conn.call(sync).await?;
        if self.binding.as_ref().is_some_and(|binding| !binding.is_current()) {
            let why = "the configuration of its cell has changed; check the path, and try again";
            return Err(Error::new("sync", path, ErrorKind::WrongEnsemble).with_detail(why));
        }
        let Some(bound) = self.session() else { return Ok(()) };
        let current = conn.session(path).await?;
        if current.id() == bound.id() {
            return Ok(());
        }
        if self.identity.recognize(conn).await? == Recognition::Same {
            *self.session.lock() = Some(current);
            return Ok(());
        }
        Err(Error::new("sync", path, ErrorKind::WrongEnsemble).with_detail(
            "the session has ended, and no node shows that the new one is on the same tree; \
             check where the address points, and try again",
        ))
    }
}

/// Fails if the cell is unavailable, and turns any other error into `None`.
fn unless_unavailable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(err) if err.is_unavailable() => Err(err),
        result => Ok(result.ok()),
    }
}
