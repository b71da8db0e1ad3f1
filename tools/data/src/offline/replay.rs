//! Rebuilds the tree of a data directory: picks a snapshot, and replays the logs over it.
//!
//! A snapshot has every transaction up to the zxid in its name, and parts of some later ones: its *fuzzy range*.
//! Each transaction holds its results, not its conditions, so replaying that range repairs the tree. At a point
//! inside the range, the tree is a mix of states, and an older snapshot is needed.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::Path;

use zkcells::{Error, Mode, ZkPath};

use super::commits::{describe_doubt, doubtful_after};
use super::files::{NumberedFile, files_directory};
use super::input::file_error;
use super::log::{LoggedOp, Logs, Transaction, epoch_of, epoch_start, is_epoch_start};
use super::snapshot::Snapshot;
use super::store::{Meta, NodeId, Store, nullable};
use super::{OfflineOptions, Point};

/// The first transaction of a new standalone server, and of a new ensemble.
pub(super) const FIRST_ZXIDS: [i64; 2] = [1, epoch_start(1) + 1];
/// The number of nodes of a new server.
const INITIAL_NODES: usize = 4;

/// The tree after the transaction `zxid`.
pub(super) struct Replayed {
    pub(super) store: Store,
    pub(super) sessions: HashSet<i64>,
    pub(super) zxid: i64,
    /// Why the ensemble perhaps never had this tree.
    pub(super) doubt: Option<String>,
    pub(super) warnings: Vec<Error>,
}

/// Why a snapshot gave no tree.
enum Failure {
    /// It is damaged. An older snapshot may work.
    Damaged(Error),
    /// The wanted zxid is in its fuzzy range. An older snapshot may work.
    Fuzzy(Error),
    /// No snapshot can work.
    Final(Error),
}

/// The files of a server, and the wanted zxid.
struct Directory<'a> {
    path: &'a Path,
    snapshots: Vec<NumberedFile>,
    logs: Vec<NumberedFile>,
    target: Option<i64>,
    has_log_dir: bool,
}

/// Reads the data directory `path`.
pub(super) fn read(path: &Path, options: &OfflineOptions) -> Result<Replayed, Error> {
    let snapshots = NumberedFile::list(path, "snapshot")?;
    let logs = NumberedFile::list(options.log_dir.as_deref().unwrap_or(path), "log")?;
    let target = match options.at {
        None => None,
        Some(Point::Zxid(zxid)) => Some(zxid),
        Some(time) => Some(last_zxid_until(time, &logs, &snapshots)?.ok_or_else(|| {
            file_error(path, "its logs have no transaction at or before that time")
        })?),
    };
    Directory { path, snapshots, logs, target, has_log_dir: options.log_dir.is_some() }.read()
}

/// Returns the zxid of the last transaction that is not after `point`.
fn last_zxid_until(
    point: Point,
    logs: &[NumberedFile],
    snapshots: &[NumberedFile],
) -> Result<Option<i64>, Error> {
    let starts_by_point = |file: &NumberedFile| {
        let first = Logs::new(std::slice::from_ref(file), None).next();
        matches!(first, Some(Ok(first)) if !point.is_before(&first))
    };
    // Earlier logs need not be read, because this one already starts at or before `point`.
    let first = logs.iter().rposition(starts_by_point).unwrap_or(0);
    let mut last = None;
    for next in Logs::new(logs.split_at(first).1, None).with_snapshots(snapshots) {
        let next = next.map_err(|err| match last {
            Some(zxid) => advise(err, &advice_after(zxid, logs, snapshots)),
            None => err,
        })?;
        if point.is_before(&next) {
            return Ok(last);
        }
        last = Some(next.zxid);
    }
    // The logs end without passing `point`.
    if let Some(last) = last
        && let Some(newest) = snapshot_after(last, snapshots)
    {
        let why = format!(
            "the logs end at {last:#x}, before this snapshot, so the tree at that time is unknown; \
             add the missing log, or give --at a zxid"
        );
        return Err(file_error(&newest.path, why));
    }
    Ok(last)
}

/// Returns the newest snapshot, if it proves that there were transactions after `last`.
pub(super) fn snapshot_after(last: i64, snapshots: &[NumberedFile]) -> Option<&NumberedFile> {
    let newest = snapshots.last().filter(|newest| newest.zxid > last)?;
    // Its name may only mark the start of an epoch.
    let has_newer_node = || Snapshot::read(&newest.path).is_ok_and(|it| it.newest_node > last);
    (!is_epoch_start(newest.zxid) || has_newer_node()).then_some(newest)
}

impl Directory<'_> {
    /// Tries the snapshots from the newest to the oldest, and returns the first tree that can be rebuilt.
    fn read(&self) -> Result<Replayed, Error> {
        let is_old_enough = |file: &&NumberedFile| self.target.is_none_or(|zxid| file.zxid <= zxid);
        let snapshots = self.snapshots.iter().rev().filter(is_old_enough).map(Some);
        let has_first_log = self.logs.first().is_some_and(|log| FIRST_ZXIDS.contains(&log.zxid));
        // The last candidate, `None`, is the tree of a new server. ZooKeeper 3.4 saves no snapshot of it.
        let initial =
            (has_first_log && self.snapshots.iter().all(|it| it.zxid > 0)).then_some(None);
        // If all candidates fail, the newest one's error is reported, because the others were only fallbacks.
        let mut first_error = None;
        let mut damaged = Vec::new();
        // The zxid that the tree must reach. If `snapshot.500` is damaged and the logs end at 0x400, an older snapshot
        // replays without an error, but its tree is outdated.
        let mut needed = 0;
        for file in snapshots.chain(initial) {
            match self.replay(file) {
                Ok(mut replayed) if replayed.zxid >= needed => {
                    let skipped =
                        damaged.into_iter().map(|err| advise(err, "an older snapshot was used"));
                    replayed.warnings.splice(..0, skipped);
                    return Ok(replayed);
                }
                // An even older snapshot would get no further with the same logs.
                Ok(_) => break,
                Err(Failure::Final(err)) => return Err(first_error.unwrap_or(err)),
                Err(Failure::Fuzzy(err)) => first_error = first_error.or(Some(err)),
                Err(Failure::Damaged(err)) => {
                    // The name proves that this transaction happened.
                    let zxid = file.map(|file| file.zxid).filter(|zxid| !is_epoch_start(*zxid));
                    needed = needed.max(zxid.unwrap_or(0));
                    let advice = "it cannot be rebuilt from an older snapshot and logs; read another server's files";
                    first_error.get_or_insert_with(|| advise(err.clone(), advice));
                    damaged.push(err);
                }
            }
        }
        Err(first_error.unwrap_or_else(|| match (self.snapshots.first(), self.target) {
            (Some(oldest), Some(zxid)) => file_error(
                &oldest.path,
                format!("the oldest snapshot is newer than {zxid:#x}; choose a later point"),
            ),
            _ => {
                file_error(self.path, "it has no snapshot; name the dataDir of a ZooKeeper server")
            }
        }))
    }

    /// Replays the logs over the snapshot `file`, or over the tree of a new server.
    fn replay(&self, file: Option<&NumberedFile>) -> Result<Replayed, Failure> {
        let (start, name) = file.map_or((0, self.path), |file| (file.zxid, &file.path));
        let error = |why: String| file_error(name, why);
        let snapshot = match file {
            Some(file) => Snapshot::read(&file.path),
            None => Snapshot::initial(name).map_err(|err| error(err.to_string())),
        };
        let mut snapshot = snapshot.map_err(Failure::Damaged)?;
        self.check_logs_exist(&snapshot, start).map_err(Failure::Final)?;
        let fuzzy_end = fuzzy_end(&snapshot);
        let fuzzy = |target: i64, end: i64| {
            Failure::Fuzzy(error(format!(
                "{target:#x} was committed while this snapshot was written, and no older snapshot \
                 can be used; choose {end:#x} or later"
            )))
        };
        if let Some(target) = self.target.filter(|target| *target < fuzzy_end) {
            return Err(fuzzy(target, fuzzy_end));
        }
        let mut logs = Logs::new(&self.logs, Some(start)).with_snapshots(&self.snapshots);
        let zxid = self.apply(&mut logs, &mut snapshot, start).map_err(Failure::Final)?;
        if zxid < fuzzy_end {
            return Err(Failure::Final(error(format!(
                "it has changes up to {fuzzy_end:#x}, but the logs end at {zxid:#x}; add the missing \
                 log, or use --at {zxid:#x}"
            ))));
        }
        // A separate log directory may belong to another server, which the digest of the tree reveals.
        let has_foreign_logs =
            self.has_log_dir && logs.digest.is_some_and(|it| it != snapshot.store.digest());
        let warnings = std::mem::take(&mut logs.warnings);
        // `fuzzy_end` can miss deletes and new ACLs, so the transactions after the target are searched for them.
        if self.target.is_some() && file.is_some() {
            // One transaction may have been half applied when the server noted the last zxid.
            let next_snapshot = self.snapshots.iter().map(|it| it.zxid).find(|next| *next > start);
            let bound = snapshot.finished_at.map(|it| it.saturating_add(1)).or(next_snapshot);
            let later = logs.map_while(Result::ok);
            let later = later.take_while(|next| bound.is_none_or(|bound| next.zxid <= bound));
            if let Some(end) = last_applied_early(&snapshot.store, later) {
                return Err(fuzzy(zxid, end));
            }
        }
        // This must follow the replay, because a transaction can provide an ACL that the snapshot lacks.
        snapshot.check_acls().map_err(Failure::Damaged)?;
        let is_newest = self.target.is_none() && file == self.snapshots.last();
        let doubt = if is_newest { None } else { doubt_at(zxid, &self.logs, &self.snapshots) };
        let mismatch = "the last digest in the logs does not match the tree, so they may belong to another server";
        let doubt = doubt.or(has_foreign_logs.then(|| mismatch.into()));
        Ok(Replayed { store: snapshot.store, sessions: snapshot.sessions, zxid, doubt, warnings })
    }

    /// Fails if a server has run on this directory, but its logs are elsewhere: the tree would be outdated.
    fn check_logs_exist(&self, snapshot: &Snapshot, start: i64) -> Result<(), Error> {
        let is_initial = start == 0 && snapshot.store.ids().count() <= INITIAL_NODES;
        // A follower that starts from a restored snapshot writes only its epoch, until the next snapshot is due.
        let has_epoch = files_directory(self.path).join("currentEpoch").exists();
        let has_run =
            has_epoch || self.snapshots.len() > 1 || snapshot.finished_at.is_some() || is_initial;
        if has_run && self.logs.is_empty() && self.target.is_none() {
            let why = "no transaction logs were found; give the server's dataLogDir as --log-dir, \
                       or name one snapshot file to read it alone";
            return Err(file_error(self.path, why));
        }
        Ok(())
    }

    /// Applies the transactions up to the target, and returns the last zxid.
    fn apply(&self, logs: &mut Logs, snapshot: &mut Snapshot, mut zxid: i64) -> Result<i64, Error> {
        let store = &mut snapshot.store;
        let saved_digest = snapshot.digest;
        // Zxids cannot show a gap at the end of an epoch: 0x200000001 may follow 0x100000007 in the logs although
        // 0x100000008 was committed. So the last zxid of an epoch is kept here, until a digest of a later epoch
        // confirms that nothing followed it.
        let mut epoch_end = None;
        let ephemerals = ephemerals_of(store);
        let mut replay = Replay { store, sessions: &mut snapshot.sessions, ephemerals };
        while self.target != Some(zxid) {
            let advice = |err| advise(err, &advice_after(zxid, &self.logs, &self.snapshots));
            let next = logs.next().transpose().map_err(advice)?;
            let Some(next) = next.filter(|next| self.target.is_none_or(|end| next.zxid <= end))
            else {
                let Some(target) = self.target else { break };
                let why = format!(
                    "its logs have no transaction {target:#x}; the last before it is {zxid:#x}"
                );
                return Err(file_error(self.path, why));
            };
            if epoch_of(next.zxid) != epoch_of(zxid) && epoch_end.is_none() {
                let saved = saved_digest.filter(|(at, _)| *at == zxid).map(|(_, digest)| digest);
                // A later difference only proves a gap if the digests agree here; in a fuzzy range they do not.
                let digest = logs.digest_before.or(saved);
                let agrees = digest.is_some_and(|digest| digest == replay.store.digest());
                epoch_end = agrees.then_some(zxid);
            }
            for change in &next.changes {
                replay.apply(&next, change).map_err(|err| file_error(self.path, err))?;
            }
            if let Some(digest) = next.digest
                && let Some(end) = epoch_end.take()
                && digest != replay.store.digest()
            {
                let why = format!(
                    "the digest of {:#x} does not match the tree, so transactions after {end:#x} are \
                     missing; {}",
                    next.zxid,
                    advice_after(end, &self.logs, &self.snapshots)
                );
                return Err(file_error(self.path, why));
            }
            zxid = next.zxid;
        }
        Ok(zxid)
    }
}

/// Returns why the transaction `zxid` was perhaps never committed, if so.
fn doubt_at(zxid: i64, logs: &[NumberedFile], snapshots: &[NumberedFile]) -> Option<String> {
    doubtful_after(epoch_of(zxid), logs, snapshots)
        .filter(|after| *after < zxid)
        .map(describe_doubt)
}

/// Returns what to do if the logs cannot be followed beyond `zxid`.
fn advice_after(zxid: i64, logs: &[NumberedFile], snapshots: &[NumberedFile]) -> String {
    doubt_at(zxid, logs, snapshots)
        .unwrap_or_else(|| format!("--at {zxid:#x} reads the tree before that"))
}

fn advise(err: Error, advice: &str) -> Error {
    let detail = format!("{}; {advice}", err.detail().unwrap_or_default());
    err.with_detail(detail)
}

/// Returns the last zxid of which `snapshot` is known to have, or may have, a part.
pub(super) fn fuzzy_end(snapshot: &Snapshot) -> i64 {
    let finished_at = snapshot.finished_at.filter(|zxid| !is_epoch_start(*zxid));
    snapshot.newest_node.max(finished_at.unwrap_or(0))
}

/// Returns the last of the `later` transactions whose result is already in `store`.
///
/// Only deletes and new ACLs need this search, because they leave no zxid in their node.
fn last_applied_early(store: &Store, later: impl Iterator<Item = Transaction>) -> Option<i64> {
    // A node that one of `later` creates is rightly missing from `store`, so its absence proves nothing.
    let mut created = HashSet::new();
    let mut last = None;
    for Transaction { zxid, changes, .. } in later {
        for change in changes {
            let is_gone =
                |path: &ZkPath| !created.contains(path) && store.find(path.as_str()).is_none();
            let is_early = match change {
                LoggedOp::Delete(path) | LoggedOp::Expire(path) => is_gone(&path),
                LoggedOp::CloseSession(paths) => paths.iter().any(is_gone),
                LoggedOp::SetAcl { path, version, .. } if !created.contains(&path) => {
                    store.find(path.as_str()).is_some_and(|id| store.meta(id).aversion >= version)
                }
                LoggedOp::Create { path, .. } => {
                    created.insert(path);
                    false
                }
                _ => false,
            };
            if is_early {
                last = Some(zxid);
            }
        }
    }
    last
}

/// Returns the owner and id of each node that may be ephemeral.
///
/// That includes apparent TTL nodes. Session ids of server 255 can look like the mark of a TTL node, and the snapshot's
/// list of sessions cannot settle that, because it lacks a session that was being closed.
fn ephemerals_of(store: &Store) -> BTreeSet<(i64, NodeId)> {
    let present = store.ids().filter(|id| store.parent(*id).is_some());
    let owned = present.filter(|id| store.meta(*id).mode() != Some(Mode::Container));
    owned.map(|id| (store.meta(id).owner, id)).filter(|(owner, _)| *owner != 0).collect()
}

/// Applies changes to a tree that may already have them, or later ones.
struct Replay<'a> {
    store: &'a mut Store,
    sessions: &'a mut HashSet<i64>,
    /// The session and id of each ephemeral node.
    ephemerals: BTreeSet<(i64, NodeId)>,
}

impl Replay<'_> {
    /// Applies `change`. A node that is missing is skipped: a later transaction deletes it.
    fn apply(&mut self, transaction: &Transaction, change: &LoggedOp) -> io::Result<()> {
        let Transaction { zxid, time, session, .. } = *transaction;
        match change {
            LoggedOp::Create { path, data, acl, mode, next_sequence } => {
                let Some(parent) = self.parent(path) else { return Ok(()) };
                // Every later change of the node follows in the log, so it starts anew. That also provides
                // an ACL that the snapshot lacks.
                if let Some(id) = self.store.child(parent, path.name()) {
                    self.remove(id);
                }
                let id = self.store.insert(parent, path.name(), nullable(data))?;
                let meta = Meta {
                    czxid: zxid,
                    mzxid: zxid,
                    pzxid: zxid,
                    ctime: time,
                    mtime: time,
                    owner: Meta::owner_of(*mode, session),
                    is_ephemeral: mode.is_ephemeral(),
                    acl: self.store.acl_id(acl),
                    ..Meta::default()
                };
                *self.store.meta_mut(id) = meta;
                self.ephemerals.extend(meta.session().map(|session| (session, id)));
                let parent = self.store.meta_mut(parent);
                // The snapshot may have saved the parent after later creates, and its counter must not go back.
                if *next_sequence > parent.creates {
                    parent.creates = *next_sequence;
                    parent.pzxid = zxid;
                }
            }
            LoggedOp::Set { path, data, version } => {
                let Some(id) = self.store.find(path.as_str()) else { return Ok(()) };
                self.store.set_data(id, nullable(data))?;
                let meta = self.store.meta_mut(id);
                meta.version = *version;
                meta.mzxid = zxid;
                meta.mtime = time;
            }
            LoggedOp::SetAcl { path, acl, version } => {
                let Some(id) = self.store.find(path.as_str()) else { return Ok(()) };
                let acl = self.store.acl_id(acl);
                let meta = self.store.meta_mut(id);
                meta.aversion = *version;
                meta.acl = acl;
            }
            LoggedOp::Delete(path) | LoggedOp::Expire(path) => self.delete(path, zxid),
            LoggedOp::CloseSession(paths) => {
                self.sessions.remove(&session);
                paths.iter().for_each(|path| self.delete(path, zxid));
                // Servers before 3.6 do not log `paths`, so the nodes are also looked up by their owner.
                let owned = self.ephemerals.range((session, 0)..=(session, NodeId::MAX));
                for (_, id) in owned.copied().collect::<Vec<_>>() {
                    if let Some(parent) = self.store.parent(id) {
                        self.touch(parent, zxid);
                    }
                    self.remove(id);
                }
            }
            LoggedOp::OpenSession(_) => {
                self.sessions.insert(session);
            }
        }
        Ok(())
    }

    fn parent(&self, path: &ZkPath) -> Option<NodeId> {
        self.store.find(path.parent()?.as_str())
    }

    fn delete(&mut self, path: &ZkPath, zxid: i64) {
        let Some(parent) = self.parent(path) else { return };
        // The parent may have been saved before the delete, and the child looked for after it.
        self.touch(parent, zxid);
        if let Some(id) = self.store.child(parent, path.name()) {
            self.remove(id);
        }
    }

    /// Records that `parent` has lost a child at `zxid`, unless it already shows a later change.
    fn touch(&mut self, parent: NodeId, zxid: i64) {
        let parent = self.store.meta_mut(parent);
        parent.pzxid = parent.pzxid.max(zxid);
    }

    fn remove(&mut self, id: NodeId) {
        self.ephemerals.remove(&(self.store.meta(id).owner, id));
        self.store.remove(id);
    }
}
