//! Writes a tree as a ZooKeeper snapshot, from which new servers start.
//!
//! The parts of the file go to unnamed temporary files, which are joined at the end.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use futures::StreamExt as _;
use zkcells::internal::Rebase;
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Acl, Error, ErrorKind, Mode, Perms, Stat, ZkPath};
use zkcells_os::files;
use zkcells_wire::rules::MAX_TTL_MILLIS;

use super::parents::MissingParents;
use crate::PathFilter;
use crate::snapshot_file::{AclOffset, Parts};
use crate::sources::{Consistency, Source, hidden_acl, is_above_cells, scope_without_reserved};

const OPERATION: &str = "restore";
const CONTAINER_OWNER: i64 = i64::MIN;
/// The owner of a TTL node, without its milliseconds.
const TTL_OWNER: i64 = -1 << 56;
/// The zxid of nodes whose real zxids are unknown.
const FIRST_ZXID: i64 = 1;

/// The options of [`write_snapshot`].
#[derive(Clone, Debug, Default)]
pub struct SnapshotOptions {
    /// The path on the new servers of the source's [top](zkcells::internal::tree::Scope::top). Default: the same path.
    pub target: Option<ZkPath>,
    /// Whether all nodes get `stated_acl` instead of their own ACLs. This raises each `aversion`. Default: no.
    pub no_acl: bool,
    /// The ACL of the ancestors that the source lacks. Default: empty, for one that protects the nodes below them.
    pub stated_acl: Vec<Acl>,
    /// Nodes become containers if their new path matches one of these filters.
    pub containers: Vec<PathFilter>,
}

/// What [`write_snapshot`] has written.
#[derive(Clone, Debug, Default)]
pub struct WrittenSnapshot {
    /// The file: `version-2/snapshot.<zxid>` in the data directory.
    pub file: PathBuf,
    /// The zxid after which the servers continue. No zxid of the source is higher.
    pub zxid: i64,
    /// The number of nodes from the source.
    pub nodes: usize,
    /// The number of ephemeral nodes that were left out.
    pub ephemerals: usize,
    /// The number of TTL nodes. Servers without `extendedTypesEnabled` delete them when they start.
    pub ttl_nodes: usize,
    /// The size of the largest node data in bytes, which the servers' `jute.maxbuffer` must allow.
    pub max_data_length: usize,
    /// The ancestors that the source lacks, or has as virtual nodes. They are empty.
    pub ancestors: Vec<ZkPath>,
    /// The `ancestors` that have got the ACLs of the protected nodes below them. The others have the stated ACL, or
    /// else are open to all clients.
    pub protected_ancestors: Vec<ZkPath>,
}

/// Writes `source` as a snapshot into the empty or missing directory `data_dir`.
///
/// Servers that start with it as their `dataDir` serve the same data, ACLs, versions, zxids, times and
/// sequence counters. The guide `etc/docs/backups.md` shows how to start them. Only the owner can read the file.
/// Memory does not grow with the tree; the disk needs room for the file twice.
///
/// `report` gets each node that was read, and an error for each subtree that is left out because it is
/// unreadable or its password hashes are hidden. The [consistency](Source::consistency) of `source` is not checked.
///
/// - An ephemeral node counts as deleted in its parent's `cversion`; the sequence counter and `pzxid` stay.
/// - A missing ancestor of protected nodes gets their ACL entries. All clients may also list and create the children
///   of `/`, `/zk` and the root of a cell.
/// - TTLs count from the saved `mtime`.
/// - Quotas are written only if `source` has them.
/// - `/zookeeper/config` is never written, because it lists the old servers. It stays empty on the first leader.
/// - ClickHouse Keeper cannot use the snapshot.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use zkcells_data::archive::{self, SnapshotOptions};
/// use zkcells_data::sources::Subtree;
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/app/motd": "hello"}"#)?.connect();
/// let source = Subtree::at(&conn, "/app")?;
/// let dir = tempfile::tempdir()?;
/// let written = archive::write_snapshot(&source, dir.path(), &SnapshotOptions::default(), |_| {}).await?;
/// assert!(written.nodes == 2 && written.file.starts_with(dir.path().join("version-2")));
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `Io` if `data_dir` contains anything but `lost+found`, or cannot be written.
/// - `InvalidAcl` if `source` has no ACLs, unless [`SnapshotOptions::no_acl`] is set.
/// - `InvalidAcl` if a missing ancestor needs [`SnapshotOptions::stated_acl`], because no user may write the protected
///   nodes below it.
/// - `BadArguments` if no node is left to write, or if a node would replace one of the servers' own.
/// - The errors of `source`, other than `NoAuth`.
///
/// # Cancel safety
///
/// If it fails or the future is dropped, `data_dir` gets no file.
pub async fn write_snapshot(
    source: &dyn Source,
    data_dir: impl AsRef<Path>,
    options: &SnapshotOptions,
    mut report: impl FnMut(Result<&Entry, &Error>) + Send,
) -> Result<WrittenSnapshot, Error> {
    let scope = scope_without_reserved(source).await?;
    let rebase = Rebase::new(scope.top(), options.target.clone().unwrap_or_else(|| scope.top()));
    let roots = scope.roots.iter().filter_map(|root| rebase.apply(root)).collect();
    let mut writer = TreeWriter::new(source, data_dir.as_ref(), options, roots)?;
    let mut scan = ScanOptions::default();
    scan.acl = !options.no_acl;
    scan.excluded = scope.excluded;
    let mut entries = source.entries(scope.roots, scan);
    let mut skipped: Option<ZkPath> = None;
    while let Some(entry) = entries.next().await {
        // A file is always ready, so without this the future could not be cancelled.
        tokio::task::coop::consume_budget().await;
        let entry = match entry {
            Ok(entry) => entry,
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                report(Err(&err.with_op(OPERATION)));
                continue;
            }
            Err(err) => return Err(err.with_op(OPERATION)),
        };
        let Stat { czxid, mzxid, pzxid, .. } = entry.stat;
        writer.written.zxid = writer.written.zxid.max(czxid).max(mzxid).max(pzxid);
        if skipped.as_ref().is_some_and(|skipped| entry.path.is_in(skipped)) {
            continue;
        }
        if entry.stat.is_ephemeral() {
            // Without its session, only the leader would delete it, and the servers would differ.
            writer.written.ephemerals += 1;
        } else if let Some(err) = hidden_acl(&entry) {
            report(Err(&err.with_op(OPERATION)));
            skipped = Some(entry.path);
            continue;
        } else {
            let path = rebase.apply(&entry.path).ok_or_else(|| out_of_order(&entry.path))?;
            writer.add(path, &entry)?;
        }
        report(Ok(&entry));
    }
    writer.finish()
}

/// Turns the entries of a source into a whole tree: with all ancestors, and with `/zookeeper`.
struct TreeWriter<'a> {
    dir: &'a Path,
    options: &'a SnapshotOptions,
    parts: Parts,
    /// The stat of a node that the source lacks.
    new_stat: Stat,
    /// The new paths of the source's roots.
    roots: Vec<ZkPath>,
    /// The last node and its ancestors, from the top down.
    branch: Vec<ZkPath>,
    /// The nodes that every server needs and that are not written yet, parents first.
    reserved: Vec<ZkPath>,
    config: ZkPath,
    missing_parents: MissingParents,
    written: WrittenSnapshot,
}

impl<'a> TreeWriter<'a> {
    fn new(
        source: &dyn Source,
        dir: &'a Path,
        options: &'a SnapshotOptions,
        roots: Vec<ZkPath>,
    ) -> Result<Self, Error> {
        let parts = prepare(dir).and_then(|()| Parts::new(dir));
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let now = i64::try_from(now).unwrap_or_default();
        let cut = match source.consistency() {
            Consistency::At(cuts) => cuts.into_iter().map(|(_, zxid)| zxid).max(),
            _ => None,
        };
        let zookeeper = ZkPath::root().child("zookeeper");
        let czxid = FIRST_ZXID;
        let mzxid = FIRST_ZXID;
        let pzxid = FIRST_ZXID;
        Ok(TreeWriter {
            dir,
            options,
            parts: parts.map_err(|err| file_error(dir, &err))?,
            new_stat: Stat { czxid, mzxid, pzxid, ctime: now, mtime: now, ..Stat::default() },
            roots,
            branch: Vec::new(),
            config: zookeeper.child("config"),
            missing_parents: MissingParents::default(),
            reserved: vec![zookeeper.clone(), zookeeper.child("quota")],
            written: WrittenSnapshot {
                zxid: cut.unwrap_or_default().max(FIRST_ZXID),
                ..WrittenSnapshot::default()
            },
        })
    }

    /// Writes `entry` at `path`, after the ancestors that the source lacks.
    fn add(&mut self, path: ZkPath, entry: &Entry) -> Result<(), Error> {
        let is_config = path.is_in(&self.config);
        // The servers' own nodes have the `czxid` 0. Below a chroot, a client may have created a `/zookeeper`, too.
        let is_of_servers = path == entry.path && entry.stat.czxid == 0;
        if !is_of_servers && (is_config || path.as_str() == "/zookeeper") {
            let why = format!(
                "it would replace the servers' own {path}; exclude it, or use another path"
            );
            return Err(
                Error::new(OPERATION, &entry.path, ErrorKind::BadArguments).with_detail(why)
            );
        }
        if is_config {
            // It lists the old servers.
            return Ok(());
        }
        while self.branch.pop_if(|last| !path.is_in(last) || path == *last).is_some() {}
        if path.parent().as_ref() != self.branch.last() {
            self.add_ancestors(&path)?;
        }
        if is_above_cells(entry) {
            return self.add_missing(path, entry.stat.num_children);
        }
        let options = self.options;
        let acl = if options.no_acl { &options.stated_acl } else { &entry.acl };
        if acl.is_empty() && !options.no_acl {
            let why = "the source has no ACLs; use --no-acl to open all nodes to all clients";
            return Err(invalid_acl(&entry.path, why));
        }
        let stat = Stat {
            // Dropping the ACL raises `aversion`, so that a later backup does not reuse the old ACL from its base.
            aversion: entry.stat.aversion.wrapping_add(self.options.no_acl.into()),
            // Snapshots store the sequence counter in this field.
            cversion: entry.stat.next_sequence().cast_signed(),
            ephemeral_owner: self.owner(&path, entry)?,
            ..entry.stat
        };
        self.written.nodes += 1;
        self.written.max_data_length = self.written.max_data_length.max(entry.data.len());
        self.missing_parents.protect(&path, acl);
        self.write(path, &entry.data, acl, stat).map(drop)
    }

    fn add_ancestors(&mut self, root: &ZkPath) -> Result<(), Error> {
        if !self.roots.contains(root) {
            return Err(out_of_order(root));
        }
        let missing = std::iter::successors(root.parent(), ZkPath::parent);
        let missing: Vec<_> = missing.take_while(|it| Some(it) != self.branch.last()).collect();
        for path in missing.into_iter().rev() {
            let depth = path.components().count();
            let below = self.roots.iter().filter(|root| root.is_in(&path));
            let children: BTreeSet<_> = below.filter_map(|it| it.components().nth(depth)).collect();
            let cversion = i32::try_from(children.len()).unwrap_or(i32::MAX);
            self.add_missing(path, cversion)?;
        }
        Ok(())
    }

    /// Writes an ancestor that the source lacks.
    fn add_missing(&mut self, path: ZkPath, cversion: i32) -> Result<(), Error> {
        let acl = &self.options.stated_acl;
        let offset = self.write(path.clone(), &[], acl, Stat { cversion, ..self.new_stat })?;
        self.written.ancestors.push(path.clone());
        if acl.is_empty() {
            self.missing_parents.add(path, offset);
        }
        Ok(())
    }

    /// Returns the value with which servers mark containers and TTL nodes.
    fn owner(&mut self, path: &ZkPath, entry: &Entry) -> Result<i64, Error> {
        if let Some(ttl) = entry.mode.and_then(Mode::ttl) {
            self.written.ttl_nodes += 1;
            let millis = i64::try_from(ttl.as_millis()).ok();
            let millis = millis.filter(|millis| (1..=MAX_TTL_MILLIS).contains(millis));
            return millis.map(|millis| TTL_OWNER | millis).ok_or_else(|| {
                Error::new(OPERATION, &entry.path, ErrorKind::BadArguments)
                    .with_detail("its TTL is outside the range that ZooKeeper supports")
            });
        }
        let is_container = entry.mode == Some(Mode::Container)
            || entry.stat.is_container()
            || self.options.containers.iter().any(|filter| filter.matches(path));
        let may_vanish = !path.is_root() && !self.reserved.contains(path);
        Ok(if is_container && may_vanish { CONTAINER_OWNER } else { 0 })
    }

    fn write(
        &mut self,
        path: ZkPath,
        data: &[u8],
        acl: &[Acl],
        stat: Stat,
    ) -> Result<AclOffset, Error> {
        if acl.iter().any(|it| it.scheme == "auth") {
            return Err(invalid_acl(
                &path,
                "the scheme auth needs a session; name the user instead",
            ));
        }
        // The `czxid` 0 distinguishes the servers' own node from an ordinary node below a chroot.
        let stat = if path == "/zookeeper" { Stat { czxid: 0, ..stat } } else { stat };
        let offset = self
            .parts
            .add_node(path.as_str(), data, acl, &stat)
            .map_err(|err| file_error(self.dir, &err))?;
        self.reserved.retain(|reserved| *reserved != path);
        self.branch.push(path);
        Ok(offset)
    }

    fn finish(mut self) -> Result<WrittenSnapshot, Error> {
        if self.written.nodes == 0 {
            return Err(Error::new(OPERATION, self.dir.to_string_lossy(), ErrorKind::BadArguments)
                .with_detail("no persistent node could be read, so no snapshot was written"));
        }
        if let Some(path) = self.missing_parents.without_owner() {
            let why = "the source lacks this parent, and no user may write the protected nodes below it, \
                       so it has no owner; state an ACL for missing parents with --acl";
            return Err(invalid_acl(path, why));
        }
        for path in std::mem::take(&mut self.reserved) {
            self.write(path, &[], &[], Stat::default())?;
        }
        // Write permission on this node would allow every client to reconfigure the ensemble.
        self.write(self.config.clone(), &[], &[Acl::world(Perms::READ)], Stat::default())?;
        let protected = self.missing_parents.finish(&mut self.parts);
        self.written.protected_ancestors = protected.map_err(|err| file_error(self.dir, &err))?;
        let file = publish(self.parts, self.dir, self.written.zxid);
        Ok(WrittenSnapshot {
            file: file.map_err(|err| file_error(self.dir, &err))?,
            ..self.written
        })
    }
}

fn invalid_acl(path: &ZkPath, why: &str) -> Error {
    Error::new(OPERATION, path, ErrorKind::InvalidAcl).with_detail(why)
}

fn out_of_order(path: &ZkPath) -> Error {
    Error::new(OPERATION, path, ErrorKind::BadData)
        .with_detail("its parent in the source is missing, ephemeral or out of order")
}

fn file_error(dir: &Path, err: &io::Error) -> Error {
    Error::new(OPERATION, dir.to_string_lossy(), ErrorKind::Io).with_detail(err.to_string())
}

/// Creates `dir`, or checks that it is empty. Servers would prefer a newer snapshot, and replay old logs.
fn prepare(dir: &Path) -> io::Result<()> {
    if !dir.exists() {
        files::create_private_dirs(dir)?;
    }
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name != "lost+found" {
            let why = format!("it is not empty: it contains {name:?}; name a new directory");
            return Err(io::Error::other(why));
        }
    }
    Ok(())
}

/// Joins the parts, and makes `version-2` appear in `dir` with the whole file or not at all.
fn publish(parts: Parts, dir: &Path, zxid: i64) -> io::Result<PathBuf> {
    let name = format!("snapshot.{zxid:x}");
    let mut staging = files::temporary_with_mode(0o700).tempdir_in(dir)?;
    let mut file = files::options_with_mode(0o600)
        .write(true)
        .create_new(true)
        .open(staging.path().join(&name))?;
    parts.join(&mut file)?;
    file.sync_all()?;
    // Windows cannot rename a directory with an open file.
    drop(file);
    files::sync_dir(staging.path())?;
    // This fails if a server has written to `version-2` meanwhile.
    let published = dir.join("version-2");
    fs::rename(staging.path(), &published)?;
    staging.disable_cleanup(true);
    if let Err(err) = files::sync_dir(dir) {
        // The first error is the one to report.
        let _ = fs::remove_dir_all(&published);
        return Err(err);
    }
    // `dir` may be new. Its parent may be unreadable, which is no reason to fail.
    let _ = files::sync_dir(&dir.join(".."));
    Ok(published.join(name))
}
