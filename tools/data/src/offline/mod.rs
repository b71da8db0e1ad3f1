//! Reads the snapshots and transaction logs of ZooKeeper. The guide is `etc/docs/backups.md`.

mod commits;
mod conn;
mod deletion;
mod files;
mod history;
mod input;
mod log;
mod point;
mod recovery;
mod replay;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::{fmt, io, iter};

use futures::{FutureExt as _, StreamExt as _};
use zkcells::internal::tree::Scope;
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Error, ErrorKind, ZkPath};

pub use self::deletion::Deletion;
pub use self::files::NumberedFile;
pub use self::history::History;
use self::input::{GZIP_MAGIC, SNAPPY_MAGIC, file_error};
pub use self::log::{LoggedOp, Transaction};
pub use self::point::Point;
pub use self::recovery::Recovery;
use self::snapshot::Snapshot;
use self::store::{Meta, NodeId, ROOT, Store, Tree, UNKNOWN_ACL, UNREADABLE, nullable};
use crate::archive::Archive;
use crate::sources::{CaptureInfo, Consistency, Place, Source};

/// How a data directory is read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OfflineOptions {
    /// Where to stop. Default: at the end of the logs.
    pub at: Option<Point>,
    /// The server's `dataLogDir`. Default: the data directory.
    pub log_dir: Option<PathBuf>,
}

/// A read-only connection to the tree in a data directory, a snapshot or a backup.
///
/// The whole tree is in memory, and clones share it. ACLs are shown, but not enforced. Writes fail with
/// `ReadOnly`; watches, sessions and leases with `Unsupported`. As a [`Source`], it also shows which nodes are
/// containers or have a TTL.
///
/// # Limits
///
/// - It reads the files of ZooKeeper 3.4 to 3.9, with plain, gzip or Snappy snapshots, but not ClickHouse Keeper's.
/// - Memory holds names, data, and about 110 bytes per node. A value or transaction may have up to 256 MiB.
/// - Where the logs break off at a change of leader, they are trusted only up to the last zxid that a snapshot
///   confirms. Without snapshots, none of that epoch is trusted.
/// - A point at which a snapshot was being written needs an older snapshot. A time after the end of the logs is refused
///   if a snapshot is newer than the logs.
/// - Repeated records are read once if they are equal, and are an error otherwise. A used directory without logs is an
///   error, and so is a gap, which a server has after it has received a whole snapshot from its leader.
/// - A missing newest log goes unnoticed unless a snapshot has later changes.
/// - A missing log at the end of an epoch is noticed only if a snapshot's name falls into the gap, or by the digests
///   that servers log by default since 3.6. Digests do not help if the epoch ends while a snapshot is being written.
///   [`History`] compares digests only if the next epoch starts without a write.
/// - A last record that is damaged in several places can look incomplete, and is then ignored with only a warning.
/// - A fuzzy snapshot may lack ACLs (ZOOKEEPER-4846). Before 3.6, a snapshot can be fuzzy without showing it. If a
///   session ended during a snapshot, the parents of its ephemeral nodes may have an outdated `pzxid`, and a point just
///   before that may lack the nodes.
/// - Quota usage and `/zookeeper/config` may be outdated, because servers compute them at startup.
/// - In a backup, the ancestors of a saved subtree appear as empty nodes without an ACL. They can be listed, but not
///   copied or compared. A backup of such an ancestor has only the subtrees of the original backup.
///
/// # Example
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::ConnExt;
/// use zkcells_data::offline::{OfflineConn, OfflineOptions, Point};
/// let options = OfflineOptions { at: Some(Point::Zxid(0x1_0000_002a)), log_dir: None };
/// let conn = OfflineConn::open("/var/lib/zookeeper", &options)?;
/// println!("{:?}", conn.children("/brokers/ids").await?.names);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct OfflineConn(Arc<Saved>);

struct Saved {
    name: PathBuf,
    tree: Tree,
    /// The last transaction in `tree`, or 0 unless a data directory was read.
    zxid: i64,
    sessions: Option<HashSet<i64>>,
    scope: Scope,
    capture_info: CaptureInfo,
    consistency: Consistency,
    has_acls: bool,
    warnings: Vec<Error>,
    is_closed: AtomicBool,
}

impl OfflineConn {
    /// Reads a `dataDir` or its `version-2`, one snapshot file, or a backup. It blocks, and never writes there.
    ///
    /// A snapshot file is read without logs, and `options.at` may name a transaction that was never committed.
    /// So check the [`consistency`](Source::consistency).
    ///
    /// # Errors
    ///
    /// `Io` if a file cannot be read.
    /// `BadData`, with file and offset, if a file is damaged or foreign, or if transactions or an ACL are missing.
    /// Also if the files cannot give the tree at `options.at`, or if a file comes with options.
    pub fn open(name: impl AsRef<Path>, options: &OfflineOptions) -> Result<Self, Error> {
        let name = name.as_ref();
        let saved = if name.is_dir() {
            let replayed = replay::read(name, options)?;
            let consistency = match replayed.doubt {
                Some(why) => Consistency::Inconsistent(why),
                None => Consistency::At(vec![(ZkPath::root(), replayed.zxid)]),
            };
            Saved {
                zxid: replayed.zxid,
                warnings: replayed.warnings,
                sessions: Some(replayed.sessions),
                ..Saved::new(name, replayed.store, consistency)
            }
        } else if *options != OfflineOptions::default() {
            let err = Error::new("read", name.to_string_lossy(), ErrorKind::BadArguments);
            return Err(err.with_detail("--at and --log-dir need a data directory"));
        } else if is_snapshot(name) {
            Saved::of_snapshot(name)?
        } else {
            Saved::of_backup(name).map_err(|err| err.with_op("read"))?
        };
        Ok(OfflineConn(Arc::new(saved)))
    }

    /// Returns the last transaction in the tree, or 0 unless a data directory was read.
    pub fn zxid(&self) -> i64 {
        self.0.zxid
    }

    /// Returns the ids of the open sessions; `None` unless a data directory was read.
    pub fn sessions(&self) -> Option<&HashSet<i64>> {
        self.0.sessions.as_ref()
    }

    /// Returns the damage that did not affect the tree: incomplete last records, empty logs, and skipped snapshots.
    pub fn warnings(&self) -> &[Error] {
        &self.0.warnings
    }
}

impl Saved {
    fn new(name: &Path, store: Store, consistency: Consistency) -> Self {
        let root = ZkPath::root();
        let servers = std::path::absolute(name).unwrap_or_else(|_| name.into());
        let servers = format!("file:{}:", servers.display());
        let mut capture_info = CaptureInfo::default();
        capture_info.places.push(Place::new(root.clone(), servers, Some(root.clone())));
        capture_info.ensembles.push(root.clone());
        Saved {
            name: name.into(),
            tree: store.finish(),
            zxid: 0,
            sessions: None,
            scope: Scope { roots: vec![root.clone()], excluded: Scope::reserved(&root).into() },
            capture_info,
            consistency,
            has_acls: true,
            warnings: Vec::new(),
            is_closed: AtomicBool::new(false),
        }
    }

    fn of_snapshot(name: &Path) -> Result<Self, Error> {
        let snapshot = Snapshot::read(name)?;
        snapshot.check_acls()?;
        let consistency = match NumberedFile::new(name, "snapshot") {
            Some(file) if replay::fuzzy_end(&snapshot) <= file.zxid => {
                Consistency::At(vec![(ZkPath::root(), file.zxid)])
            }
            Some(_) => Consistency::Inconsistent(
                "the tree changed while the snapshot was written; read its data directory".into(),
            ),
            None => Consistency::Inconsistent(
                "the snapshot may be fuzzy; name it snapshot.ZXID to have that checked".into(),
            ),
        };
        Ok(Saved::new(name, snapshot.store, consistency))
    }

    fn of_backup(name: &Path) -> Result<Self, Error> {
        let archive = Archive::open(name)?;
        let mut store = Store::new();
        let scope = archive.scope().clone();
        let mut entries =
            archive.entries(scope.roots.clone(), ScanOptions::default().including_acls());
        // An archive reads with blocking calls, so its stream is always ready.
        for entry in iter::from_fn(|| entries.next().now_or_never().flatten()) {
            let added = match entry {
                Ok(entry) => add_entry(&mut store, &entry),
                Err(err) if err.kind() == ErrorKind::NoAuth => {
                    let id = add_path(&mut store, &ZkPath::new(err.path())?, None);
                    id.map(|id| store.meta_mut(id).acl = UNREADABLE)
                }
                Err(err) => return Err(err),
            };
            added.map_err(|err| file_error(name, err))?;
        }
        count_children(&mut store);
        let saved = Saved::new(name, store, archive.consistency());
        Ok(Saved {
            scope,
            capture_info: archive.capture_info(),
            has_acls: archive.has_acls(),
            ..saved
        })
    }
}

/// Adds a node of a backup. The ancestors of a saved subtree become empty nodes without an ACL.
fn add_path(store: &mut Store, path: &ZkPath, data: Option<&[u8]>) -> io::Result<NodeId> {
    let Some(above) = path.parent() else { return store.set_data(ROOT, data).map(|()| ROOT) };
    let mut parent = ROOT;
    for name in above.components() {
        parent = store.child(parent, name).map_or_else(|| store.insert(parent, name, None), Ok)?;
    }
    store.insert(parent, path.name(), data)
}

/// Gives the ancestors of saved subtrees, which have no sequence counter, the number of their children.
fn count_children(store: &mut Store) {
    let mut counts = vec![0; store.ids().count()];
    // Invariant: ids are below their number.
    store.ids().filter_map(|id| store.parent(id)).for_each(|id| counts[id as usize] += 1);
    for (id, count) in store.ids().zip(counts) {
        let meta = store.meta_mut(id);
        if meta.acl == UNKNOWN_ACL && meta.creates == 0 {
            meta.creates = count;
        }
    }
}

fn add_entry(
    store: &mut Store,
    Entry { path, data, stat, acl, mode, .. }: &Entry,
) -> io::Result<()> {
    let id = add_path(store, path, nullable(data))?;
    *store.meta_mut(id) = Meta {
        czxid: stat.czxid,
        mzxid: stat.mzxid,
        pzxid: stat.pzxid,
        ctime: stat.ctime,
        mtime: stat.mtime,
        owner: mode.map_or(stat.ephemeral_owner, |mode| Meta::owner_of(mode, 0)),
        is_ephemeral: stat.ephemeral_owner != 0,
        version: stat.version,
        creates: stat.next_sequence().cast_signed(),
        aversion: stat.aversion,
        acl: if acl.is_empty() { UNKNOWN_ACL } else { store.acl_id(acl) },
    };
    Ok(())
}

/// Whether `name` is a regular file that starts with one of `prefixes`. A pipe is not read.
fn starts_with_any(name: &Path, prefixes: &[&[u8]]) -> bool {
    let mut start = Vec::new();
    name.is_file()
        && File::open(name).and_then(|file| file.take(32).read_to_end(&mut start)).is_ok()
        && prefixes.iter().any(|prefix| start.starts_with(prefix))
}

/// Whether `name` looks like a snapshot of ZooKeeper.
pub fn is_snapshot(name: &Path) -> bool {
    starts_with_any(name, &[snapshot::MAGIC, GZIP_MAGIC, SNAPPY_MAGIC])
}

/// Whether `name` looks like a backup: compressed with zstd, or JSON with the first key of a backup.
pub fn is_backup(name: &Path) -> bool {
    name.is_file()
        && File::open(name).and_then(crate::archive::format::has_signature).unwrap_or(false)
}

impl fmt::Display for OfflineConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "offline({})", self.0.name.display())
    }
}

impl fmt::Debug for OfflineConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
