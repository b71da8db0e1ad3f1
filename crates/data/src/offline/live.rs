//! `LiveTree`: the tree of a running server, which follows its log. `zk split` takes its copies from it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use zkcells::{Acl, Error, Mode, Perms, Stat, ZkPath};

use super::files::NumberedFile;
use super::input::file_error;
use super::log::{LogTail, LoggedOp, Transaction};
use super::replay::{self, Replay};
use super::store::{Meta, NodeId, ROOT, Store};
use super::{OfflineOptions, Point};
use crate::snapshot_file::Parts;

/// How often the log is read while a transaction is awaited.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

const QUOTAS: &str = "/zookeeper/quota";

/// A transaction that the caller has committed. Everything before it in a log is committed, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// Its id.
    pub zxid: i64,
    /// The session that has sent it.
    pub session: i64,
}

/// A request that has changed the subtree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubtreeWrite {
    /// The transaction.
    pub zxid: i64,
    /// The session that has sent it.
    pub session: i64,
    /// A node that it has changed.
    pub path: ZkPath,
}

/// What a session does in the subtree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionUse {
    /// The number of its ephemeral nodes.
    pub nodes: usize,
    /// One of them, or else the node that it has written last.
    pub example: String,
}

/// A node of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopiedNode {
    /// The path on the servers.
    pub path: String,
    /// The stat, without the fields that depend on the children.
    pub stat: Stat,
    /// `Container` or `Ttl` for such nodes.
    pub mode: Option<Mode>,
}

/// A snapshot of the subtree, from which new servers start.
pub struct SubtreeCopy {
    /// The last transaction in it. The file must be called `snapshot.<zxid in hex>`.
    pub zxid: i64,
    /// The content of the file.
    pub bytes: Vec<u8>,
    /// The number of nodes of the subtree.
    pub nodes: usize,
    /// The TTL node that expires last, if there is any.
    pub ttl_node: Option<CopiedNode>,
    /// The number of all nodes in the file.
    pub total: u64,
    /// The ephemeral nodes.
    pub ephemerals: Vec<CopiedNode>,
}

/// The tree and the sessions of a running server, with attention to one subtree. All methods block.
///
/// It fails after a leader election, because a log may then end in transactions that were never committed.
pub struct LiveTree {
    directory: PathBuf,
    subtree: ZkPath,
    store: Store,
    sessions: HashMap<i64, i32>,
    ephemerals: BTreeSet<(i64, NodeId)>,
    zxid: i64,
    tail: LogTail,
    /// The last write of each open session that has written to the subtree lately.
    writers: HashMap<i64, ZkPath>,
}

/// Returns a node in `subtree` that a client has changed with `transaction`. Expiries do not count.
fn written<'a>(transaction: &'a Transaction, subtree: &ZkPath) -> Option<&'a ZkPath> {
    transaction.changes.iter().find_map(|change| match change {
        LoggedOp::Create { path, .. }
        | LoggedOp::Set { path, .. }
        | LoggedOp::SetAcl { path, .. }
        | LoggedOp::Delete(path) => Some(path).filter(|path| path.is_in(subtree)),
        _ => None,
    })
}

fn note_writer(writers: &mut HashMap<i64, ZkPath>, transaction: &Transaction, subtree: &ZkPath) {
    if let Some(path) = written(transaction, subtree) {
        writers.insert(transaction.session, path.clone());
    } else if matches!(transaction.changes[..], [LoggedOp::CloseSession(_)]) {
        writers.remove(&transaction.session);
    }
}

impl LiveTree {
    /// Reads the tree at `marker` from the data directory `directory`, whose log may take `wait` to get there.
    ///
    /// Sessions count as [writers](Self::users) if they wrote within `lately`, as far as the logs reach back.
    ///
    /// # Errors
    ///
    /// `BadData` if the files are not from a server that has `marker`, and the errors of
    /// [`OfflineConn::open`](super::OfflineConn::open).
    pub fn open(
        directory: &Path,
        log_dir: Option<&Path>,
        subtree: ZkPath,
        marker: Marker,
        (wait, lately): (Duration, Duration),
    ) -> Result<LiveTree, Error> {
        let log_directory = log_dir.unwrap_or(directory);
        let logs = NumberedFile::list(log_directory, "log")?;
        let is_old = |file: &NumberedFile| {
            let modified = file.path.metadata().and_then(|it| it.modified());
            modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > lately))
        };
        let Some(first) = logs.iter().find(|file| !is_old(file)).or(logs.last()) else {
            let why = "it has no transaction logs; give the server's dataLogDir as --log-dir";
            return Err(file_error(log_directory, why));
        };
        let since = zkcells::conn::plumbing::wall_clock().saturating_sub(lately).as_millis();
        let mut tail = LogTail::new(log_directory, first.clone());
        let mut writers = HashMap::new();
        let mut deadline = None;
        let found = loop {
            match tail.next()? {
                Some(next) if next.zxid >= marker.zxid => break Some(next),
                Some(next) if u128::try_from(next.time).is_ok_and(|time| time >= since) => {
                    note_writer(&mut writers, &next, &subtree);
                }
                Some(_) => {}
                None if *deadline.get_or_insert(Instant::now() + wait) < Instant::now() => {
                    break None;
                }
                None => std::thread::sleep(POLL_INTERVAL),
            }
        };
        let is_found =
            found.is_some_and(|it| (it.zxid, it.session) == (marker.zxid, marker.session));
        let options = OfflineOptions {
            at: is_found.then_some(Point::Zxid(marker.zxid)),
            log_dir: log_dir.map(Into::into),
        };
        // Damage in the files is the better explanation of a missing marker.
        let replayed = replay::read(directory, &options)?;
        if !is_found {
            let why = "its log lacks the latest transactions of the cell's ensemble; name the \
                       dataDir of a running member, not a copy";
            return Err(file_error(log_directory, why));
        }
        writers.retain(|session, _| replayed.sessions.contains_key(session));
        Ok(LiveTree {
            directory: log_directory.into(),
            subtree,
            ephemerals: replay::ephemerals_of(&replayed.store),
            store: replayed.store,
            sessions: replayed.sessions,
            zxid: marker.zxid,
            tail,
            writers,
        })
    }

    /// Applies the log up to `marker`, which may take `wait` to arrive. Returns the first write to the subtree on the
    /// way for each session.
    ///
    /// # Errors
    ///
    /// `BadData` after a leader election, for a gap in the log, or if `marker` does not arrive.
    pub fn advance(&mut self, marker: Marker, wait: Duration) -> Result<Vec<SubtreeWrite>, Error> {
        let mut writes = BTreeMap::new();
        let mut deadline = None;
        while self.zxid < marker.zxid {
            if self.zxid >> 32 != marker.zxid >> 32 {
                return Err(file_error(
                    &self.directory,
                    "the ensemble has elected a leader; try again",
                ));
            }
            let Some(next) = self.tail.next()? else {
                if *deadline.get_or_insert(Instant::now() + wait) < Instant::now() {
                    let why = format!(
                        "its log is stuck at {:#x}; is that server behind, or down?",
                        self.zxid
                    );
                    return Err(file_error(&self.directory, why));
                }
                std::thread::sleep(POLL_INTERVAL);
                continue;
            };
            if next.zxid != self.zxid + 1 {
                let why = format!(
                    "the transactions between {:#x} and {:#x} are missing",
                    self.zxid, next.zxid
                );
                return Err(file_error(&self.directory, why));
            }
            self.apply(&next).map_err(|err| file_error(&self.directory, err))?;
            if let Some(path) = written(&next, &self.subtree) {
                let write =
                    || SubtreeWrite { zxid: next.zxid, session: next.session, path: path.clone() };
                writes.entry(next.session).or_insert_with(write);
            }
        }
        Ok(writes.into_values().collect())
    }

    fn apply(&mut self, transaction: &Transaction) -> io::Result<()> {
        let mut replay = Replay {
            store: &mut self.store,
            sessions: &mut self.sessions,
            ephemerals: &mut self.ephemerals,
        };
        for change in &transaction.changes {
            replay.apply(transaction, change)?;
        }
        note_writer(&mut self.writers, transaction, &self.subtree);
        self.zxid = transaction.zxid;
        Ok(())
    }

    /// Returns the timeout of `session`, if it is open and global.
    pub fn timeout(&self, session: i64) -> Option<Duration> {
        self.sessions
            .get(&session)
            .map(|millis| Duration::from_millis(millis.unsigned_abs().into()))
    }

    /// Whether the node at `path` on the servers exists.
    pub fn has_node(&self, path: &str) -> bool {
        self.store.find(path).is_some()
    }

    /// Returns the open sessions that own nodes in the subtree, or have written there lately.
    pub fn users(&self) -> BTreeMap<i64, SessionUse> {
        let mut users = BTreeMap::<i64, SessionUse>::new();
        for (session, id) in &self.ephemerals {
            let path = self.store.path(*id).and_then(|path| ZkPath::new(path).ok());
            if let Some(path) = path.filter(|path| path.is_in(&self.subtree)) {
                let first = || SessionUse { nodes: 0, example: path.to_string() };
                users.entry(*session).or_insert_with(first).nodes += 1;
            }
        }
        for (session, path) in &self.writers {
            users
                .entry(*session)
                .or_insert_with(|| SessionUse { nodes: 0, example: path.to_string() });
        }
        users.retain(|session, _| self.sessions.contains_key(session));
        users
    }

    /// Returns the nodes of the subtree, parents first.
    pub fn nodes(&self) -> Vec<CopiedNode> {
        let mut nodes = Vec::new();
        let roots = Vec::from_iter(self.store.find(self.subtree.as_str()));
        // Collecting cannot fail.
        let _ = self.walk(&roots, &[], |id, path| {
            nodes.push(self.describe(id, path));
            Ok(())
        });
        nodes
    }

    fn describe(&self, id: NodeId, path: &str) -> CopiedNode {
        let meta = self.store.meta(id);
        let stat = Stat {
            cversion: 0,
            pzxid: 0,
            ephemeral_owner: meta.session().unwrap_or(0),
            data_length: self
                .store
                .data(id)
                .map_or(0, |data| data.len().try_into().unwrap_or(i32::MAX)),
            ..stored_stat(meta)
        };
        CopiedNode { path: path.into(), stat, mode: meta.mode() }
    }

    /// Visits the subtrees `roots` and the nodes `single`, parents first. `single` must have all ancestors.
    fn walk(
        &self,
        roots: &[NodeId],
        single: &[NodeId],
        mut visit: impl FnMut(NodeId, &str) -> io::Result<()>,
    ) -> io::Result<()> {
        // Invariant: a node has a higher id than its parent.
        let mut paths: Vec<Option<Box<str>>> = Vec::new();
        for id in self.store.ids() {
            let above =
                self.store.parent(id).and_then(|parent| paths.get(parent as usize)?.as_deref());
            let mut path = above.map(|above| [above, "/", self.store.name(id)].concat());
            if path.is_none() && roots.contains(&id) {
                path = self.store.path(id);
            }
            match &path {
                Some(path) => visit(id, path)?,
                None if single.contains(&id) => {
                    visit(id, &self.store.path(id).unwrap_or_default())?
                }
                None => {}
            }
            paths.push(path.map(String::into_boxed_str));
        }
        Ok(())
    }

    /// Returns a snapshot with the subtree, its ancestors, its quotas, and all sessions.
    ///
    /// It also has the node `new_path` with `new_data`, which everyone may read.
    ///
    /// # Errors
    ///
    /// `BadData` if the subtree, or the parent of the new node, does not exist.
    pub fn copy(&self, new_path: &ZkPath, new_data: &[u8]) -> Result<SubtreeCopy, Error> {
        let missing =
            |path: &ZkPath| file_error(&self.directory, format!("the tree has no {path}"));
        let top = self.store.find(self.subtree.as_str()).ok_or_else(|| missing(&self.subtree))?;
        let parent = new_path.parent().and_then(|parent| self.store.find(parent.as_str()));
        let parent = parent.ok_or_else(|| missing(new_path))?;
        let quotas = self.store.find(&format!("{QUOTAS}{}", self.subtree));
        let roots: Vec<NodeId> = quotas.into_iter().chain([top]).collect();
        let mut single = vec![ROOT];
        for start in roots.iter().copied().chain([parent]).chain(self.store.find(QUOTAS)) {
            single.extend(std::iter::successors(Some(start), |id| self.store.parent(*id)));
        }
        let mut copy = SubtreeCopy {
            zxid: self.zxid,
            bytes: Vec::new(),
            nodes: 0,
            total: 0,
            ttl_node: None,
            ephemerals: Vec::new(),
        };
        let mut last_expiry = i64::MIN;
        let prefix = format!("{}/", self.subtree);
        let mut write = || {
            let mut parts = Parts::new(|| Ok(Cursor::new(Vec::new())))?;
            self.walk(&roots, &single, |id, path| {
                let meta = self.store.meta(id);
                // Servers differ about such a node: only the leader deletes it.
                if meta.session().is_some_and(|session| !self.sessions.contains_key(&session)) {
                    return Err(io::Error::other(format!(
                        "the session of the ephemeral node {} has ended; delete that node",
                        path.escape_debug()
                    )));
                }
                let ttl = meta
                    .mode()
                    .and_then(Mode::ttl)
                    .and_then(|ttl| i64::try_from(ttl.as_millis()).ok());
                if let Some(expiry) =
                    ttl.map(|ttl| meta.mtime.saturating_add(ttl)).filter(|it| *it > last_expiry)
                {
                    last_expiry = expiry;
                    copy.ttl_node = Some(self.describe(id, path));
                }
                if meta.session().is_some() {
                    copy.ephemerals.push(self.describe(id, path));
                }
                copy.total += 1;
                copy.nodes += usize::from(id == top || path.starts_with(&prefix));
                let acl =
                    self.store.acl(id).ok_or_else(|| io::Error::other("a node has no ACL"))?;
                let null = zkcells::null::data();
                parts.add_node(path, self.store.data(id).unwrap_or(&null), acl, &stored_stat(meta))
            })?;
            let read_only = [Acl::world(Perms::READ)];
            // The old one lists the old servers.
            parts.add_node("/zookeeper/config", &[], &read_only, &Stat::default())?;
            let zxid = self.zxid;
            let stat = Stat { czxid: zxid, mzxid: zxid, pzxid: zxid, ..Stat::default() };
            parts.add_node(new_path.as_str(), new_data, &read_only, &stat)?;
            copy.total += 2;
            parts.join(&self.sessions, &mut copy.bytes)
        };
        write().map_err(|err| file_error(&self.directory, err))?;
        Ok(copy)
    }
}

/// Returns the stat as a snapshot stores it: with the sequence counter, and the mark of a container or TTL node.
fn stored_stat(meta: &Meta) -> Stat {
    Stat {
        czxid: meta.czxid,
        mzxid: meta.mzxid,
        pzxid: meta.pzxid,
        ctime: meta.ctime,
        mtime: meta.mtime,
        version: meta.version,
        cversion: meta.creates,
        aversion: meta.aversion,
        ephemeral_owner: meta.owner,
        ..Stat::default()
    }
}

impl std::fmt::Debug for LiveTree {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LiveTree").field("zxid", &self.zxid).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for SubtreeCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SubtreeCopy").field("zxid", &self.zxid).finish_non_exhaustive()
    }
}
