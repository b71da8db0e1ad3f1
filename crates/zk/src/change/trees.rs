//! Copies one tree to the targets of a pattern by a plan, for `zk sync` and `zk cp -r`.
//!
//! A sync from a directory records the nodes that it manages in `/zkcells/synced` of each cell. It deletes only nodes
//! in that record. The record has hashes of the paths, so it shows no names of protected nodes.
//!
//! Whoever can write the record can make the next sync delete a node. So the record gets the ACL of its target, and a
//! child that keeps clients from replacing it. It is trusted only where its writers could delete nodes themselves.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use sha1::{Digest as _, Sha1};
use zkcells::conn::plumbing::Rebase;
use zkcells::tree::{Entry, Scope, Source, Subtree};
use zkcells::unstable::if_exists;
use zkcells::unstable::tree::is_more_open;
use zkcells::{Acl, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Perms, ZkPath};
use zkcells_change::rollout::{Edit, plan_create, plan_sync};
use zkcells_change::{Depth, SyncOptions};
use zkcells_data::archive::Cut;

use super::stream::GuardArgs;
use super::{JsonArgs, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::directory::{Directory, is_git};
use crate::input::location::Location;
use crate::term::describe::counted;
use crate::term::names::{cell_depth, shell_quoted};
use crate::term::output::print_message;

/// The most nodes whose hashes fit into a record.
const MAX_MANAGED_NODES: usize = 50_000;

/// The child of a record. Deleting it needs a permission on the record, and a node with a child cannot be deleted.
const RECORD_CHILD: &str = "keep";
/// How many ACLs are read at the same time.
const MAX_CONCURRENT_ACLS: usize = 256;

/// How a tree is copied.
pub(crate) struct TreeCopy<'a> {
    pub(crate) source: &'a Location,
    pub(crate) options: &'a SyncOptions,
    pub(crate) guards: GuardArgs,
    pub(crate) json: JsonArgs,
    /// Whether a directory also deletes the nodes that it has never had.
    pub(crate) prune: bool,
    /// Whether a directory without files may delete nodes.
    pub(crate) allows_empty: bool,
}

impl TreeCopy<'_> {
    /// Adds the edits for each of `targets` to `planner`.
    pub(crate) async fn plan(
        &self,
        context: &Context,
        planner: &mut Planner<'_>,
        targets: &[ZkPath],
    ) -> Result<(), Stop> {
        let conn = planner.conn.clone();
        let conn = &*conn;
        if self.options.open_temporarily {
            let why = "it works only for a copy of nodes or of a backup to one target, without waves, --partial or --save; several sources need --yes";
            return Err(Stop::Usage(
                Error::new("", "--open-temporarily", ErrorKind::BadArguments).with_detail(why),
            ));
        }
        let Some(directory) = self.source.as_directory() else {
            if self.source.shared_conn().is_some_and(|source| Arc::ptr_eq(source, &planner.conn)) {
                planner.depend_on(&self.source.scope().roots, Depth::Subtree).await;
            }
            let cut = self.guards.cut(self.source, self.options).await?;
            let is_source = |path: &&ZkPath| {
                self.source.conn().is_some() && **path == self.source.scope().top()
            };
            let targets = targets.iter().filter(|path| targets.len() == 1 || !is_source(path));
            let limits_steps = !planner.args.confirm.dry_run;
            let reads =
                targets.map(|path| (path.clone(), self.plan_tree(conn, &cut, path, limits_steps)));
            planner.add_all(reads.collect(), Depth::Subtree).await;
            return Ok(());
        };
        let kept = AtomicUsize::new(0);
        let records = Mutex::new(Vec::new());
        let mut reads = Vec::new();
        for path in targets {
            let directory = directory.for_target(context, path, self.source.scope());
            reads.push((path.clone(), self.plan_directory(conn, directory, path, &kept, &records)));
        }
        planner.add_all(reads, Depth::Subtree).await;
        planner.hide(records.into_inner());
        let kept = kept.into_inner();
        if kept > 0 && !self.options.keep_extra {
            let advice = if self.prune { "" } else { "; --prune deletes such nodes" };
            print_message(format!(
                "kept {} that the directory does not manage{advice}",
                counted(kept, "node")
            ));
        }
        Ok(())
    }

    async fn plan_tree(
        &self,
        conn: &dyn Conn,
        source: &Cut<'_>,
        path: &ZkPath,
        limits_steps: bool,
    ) -> Result<Vec<Edit>, Error> {
        let target = Subtree { conn, scope: Scope::new([path.clone()]) };
        if limits_steps {
            self.guards.check_steps(source, &target, self.options).await?;
        }
        Ok(plan_sync(source, &target, self.options, &|_| true).await?.edits)
    }

    async fn plan_directory(
        &self,
        conn: &dyn Conn,
        directory: Directory,
        top: &ZkPath,
        kept: &AtomicUsize,
        records: &Mutex<Vec<ZkPath>>,
    ) -> Result<Vec<Edit>, Error> {
        let record_path = record_of(top);
        let keeps_record = !self.options.keep_extra;
        let without_record = |err: Error| match err.is_unavailable() {
            true => err.at(top),
            false => err.with_detail(
                "this is the record of managed nodes; --keep needs none, and deletes nothing",
            ),
        };
        let record = if keeps_record {
            if_exists(conn.get(&record_path).await).map_err(without_record)?
        } else {
            None
        };
        let text =
            record.as_ref().map(|node| String::from_utf8_lossy(&node.data)).unwrap_or_default();
        let managed: HashSet<&str> = text.lines().collect();
        let may_delete = |path: &ZkPath| {
            let is_in_git = path.components().skip(top.components().count()).any(is_git);
            !is_in_git
                && !is_record(path)
                && (self.prune || managed.contains(hash(top, path).as_str()))
        };
        let target = Subtree { conn, scope: Scope::new([top.clone()]) };
        let mut planned = plan_sync(&directory, &target, self.options, &may_delete).await?;
        kept.fetch_add(planned.kept, Ordering::Relaxed);
        self.json.check(&planned.edits)?;
        let deletes = planned.edits.iter().filter(|edit| matches!(edit, Edit::Delete(_)));
        let parents: BTreeSet<_> = deletes.filter_map(|edit| edit.path().parent()).collect();
        if !parents.is_empty() && directory.paths().nth(1).is_none() && !self.allows_empty {
            let why = "the directory has no files, as after a failed checkout; add --allow-empty to delete its nodes";
            return Err(Error::new("", top, ErrorKind::BadArguments).with_detail(why));
        }
        if !parents.is_empty() && !self.prune {
            check_record(conn, &record_path, parents).await?;
        }
        if keeps_record {
            let data = record_data(&directory, top, &managed).map_err(without_record)?;
            let edits = match record {
                Some(node) if node.data == data => Vec::new(),
                Some(node) => {
                    vec![Edit::Set { before: Entry::new(record_path, node.data, node.stat), data }]
                }
                None => {
                    let options = CreateOptions::default()
                        .with_acl(record_acl(conn, top, &planned.edits).await?);
                    let mut edits = plan_create(conn, &record_path, data, &options).await?;
                    edits.push(Edit::create(
                        record_path.child(RECORD_CHILD),
                        Bytes::new(),
                        options,
                    ));
                    edits
                }
            };
            let own: HashSet<_> = planned.edits.iter().map(Edit::path).collect();
            records
                .lock()
                .extend(edits.iter().map(Edit::path).filter(|path| !own.contains(path)).cloned());
            planned.edits.extend(edits);
        }
        Ok(planned.edits)
    }
}

/// Returns the ACL for a new record of the target `top`, to which `edits` are applied. Empty is the default ACL.
async fn record_acl(conn: &dyn Conn, top: &ZkPath, edits: &[Edit]) -> Result<Vec<Acl>, Error> {
    let planned = edits.iter().filter(|edit| edit.path() == top).find_map(|edit| match edit {
        Edit::Create(Entry { acl, .. }) | Edit::SetAcl { acl, .. } => Some(acl.clone()),
        _ => None,
    });
    let mut acl = match planned {
        Some(acl) => acl,
        None => conn.acl(top).await?.0,
    };
    if acl.iter().any(Acl::is_hidden) {
        return Ok(vec![Acl::creator(Perms::ALL), Acl::world(Perms::READ)]);
    }
    // Each writer must be able to update the record. `check_record` refuses deletes if one of them may not delete nodes.
    acl.iter_mut()
        .filter(|entry| entry.perms != Perms::READ && entry.perms != Perms::NONE)
        .for_each(|entry| entry.perms = Perms::ALL);
    Ok(acl)
}

/// Fails if a client could have forged `record` that may not delete the children of one of `parents`.
async fn check_record(
    conn: &dyn Conn,
    record: &ZkPath,
    parents: BTreeSet<ZkPath>,
) -> Result<(), Error> {
    let (acl, stat) = conn.acl(record).await?;
    let may_forge =
        |entry: &&Acl| entry.perms & (Perms::WRITE | Perms::DELETE | Perms::ADMIN) != Perms::NONE;
    let as_deleter = |entry: &Acl| Acl::new(Perms::DELETE, &*entry.scheme, &*entry.id);
    let mut forgers: Vec<_> = acl.iter().filter(may_forge).map(as_deleter).collect();
    forgers.extend((stat.num_children == 0).then(|| Acl::world(Perms::DELETE)));
    let reads: Vec<_> =
        parents.iter().map(|parent| async move { (parent, conn.acl(parent).await) }).collect();
    let mut acls = stream::iter(reads).buffered(MAX_CONCURRENT_ACLS);
    while let Some((parent, read)) = acls.next().await {
        let (mut acl, _) = read?;
        acl.iter_mut()
            .filter(|entry| entry.perms.has(Perms::ADMIN))
            .for_each(|entry| entry.perms = Perms::ALL);
        if is_more_open(&forgers, &acl) {
            return Err(Error::new("", parent, ErrorKind::NoAuth).with_detail(format!(
                "clients that may not delete its children can change the record of managed nodes; \
                 restrict {} with zk acl set, and make sure that it has a child, or use --prune or --keep",
                shell_quoted(record)
            )));
        }
    }
    Ok(())
}

/// Whether `path` is a node in which `zk sync dir:` records what it manages, or one of its ancestors.
fn is_record(path: &ZkPath) -> bool {
    let below: Vec<_> = path.components().skip(cell_depth()).collect();
    matches!(below[..], ["zkcells"] | ["zkcells", "synced", ..])
}

/// Returns the node with the record for the target `top`.
fn record_of(top: &ZkPath) -> ZkPath {
    let cell =
        top.components().take(cell_depth()).fold(ZkPath::root(), |path, name| path.child(name));
    let names: Vec<_> =
        top.components().skip(cell_depth()).map(|name| name.replace('%', "%25")).collect();
    cell.child("zkcells").child("synced").child(&format!("%2F{}", names.join("%2F")))
}

/// Returns 64 bits of a hash of the part of `path` below `top`, in hexadecimal.
fn hash(top: &ZkPath, path: &ZkPath) -> String {
    let below = path.as_str().strip_prefix(top.as_str()).unwrap_or_default();
    Sha1::digest(below).iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the new record. Nodes that are excluded this time stay managed.
fn record_data(
    directory: &Directory,
    top: &ZkPath,
    managed: &HashSet<&str>,
) -> Result<Bytes, Error> {
    let to_target = Rebase::new(directory.scope().top(), top.clone());
    let paths = directory.paths().filter_map(|path| to_target.apply(path));
    let mut lines: BTreeSet<String> = paths.map(|path| hash(top, &path) + "\n").collect();
    if !directory.scope().excluded.is_empty() {
        lines.extend(managed.iter().map(|hash| format!("{hash}\n")));
    }
    if lines.len() > MAX_MANAGED_NODES {
        return Err(Error::new("", record_of(top), ErrorKind::TooLarge));
    }
    Ok(lines.into_iter().collect::<String>().into())
}
