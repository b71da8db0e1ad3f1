//! `zk restore --deleted`: creates the missing nodes of a subtree again, from the files of a server.
//!
//! A [`Deletion`] is a run of deletes by one session in the transaction logs. *Saved* paths and nodes are in the
//! server's files, and *live* ones are in the running cell. The paths differ if the cell has a root or a chroot.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use futures::StreamExt as _;
use futures::future::join_all;
use zkcells::internal::tree::some_of;
use zkcells::internal::{Rebase, if_exists};
use zkcells::tree::{Entry, ScanOptions, depth_first};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Stat, ZkPath};
use zkcells_change::executor::Consent;
use zkcells_change::origins::SourceParent;
use zkcells_change::rollout::{Edit, EditState, Plan, Reversal, Rollout};
use zkcells_change::trees::cell_root;
use zkcells_change::{SyncOptions, may_be_container};
use zkcells_data::inspect::item::Item;
use zkcells_data::offline::{Deletion, History, OfflineConn, OfflineOptions, Point, Recovery};
use zkcells_data::sources::Source as _;

use super::excludes::remove_copies;
use super::guards::{CopyKind, GuardArgs};
use super::{ChangeKind, PlanArgs, Planner, report};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::location::place_of;
use crate::input::{saved, target};
use crate::term::describe::{counted, printable, time};
use crate::term::names::display_name;
use crate::term::output::{print_message, table_with_header};

/// How many of the last deletions are listed, and how many of the largest.
const MAX_LISTED: usize = 10;
/// How many top nodes of a cell, and how many restored subtrees, are compared with the files.
const MAX_COMPARED: usize = 32;

/// Restores what the deletion with the first zxid `chosen` has taken from the subtree `text`, or what its only deletion
/// has. With `--at`, it restores all that has been deleted since then.
pub(crate) async fn restore(
    context: &mut Context,
    directory: &Path,
    text: &str,
    chosen: Option<i64>,
    args: &PlanArgs,
    guards: GuardArgs,
) -> Result<(), Stop> {
    let top = target::literal(text)?;
    let conn = context.conn.clone();
    if let Some(parent) =
        top.parent().filter(|parent| !context.namespace().place(parent).is_cell_or_above())
        && conn.exists(&parent).await?.is_none()
    {
        let why = "it is also missing; restore it instead";
        return Err(Error::new("", parent, ErrorKind::NoNode).with_detail(why).into());
    }
    let saved_top = place_of(context, &top).and_then(|place| place.server_path);
    let saved_top = saved_top.ok_or_else(|| Error::new("", &top, ErrorKind::UnknownCell))?;
    let options = context.offline_options.clone();
    let has_start_point = options.at.is_some();
    if has_start_point && chosen.is_some() {
        return Err(Stop::usage("--deleted", "choose a deletion or a time with --at, not both"));
    }
    let to_live = Rebase::new(saved_top, top.clone());
    let mut files = ServerFiles { directory, options, to_live, guards, parent: SourceParent::Open };
    let mut nodes = if has_start_point {
        files.all_deleted(context).await?
    } else {
        files.one_deletion(context, chosen).await?
    };
    for node in &mut nodes {
        node.path = files.live_path(&node.path);
    }
    // Children come first, as in a recursive delete.
    nodes.sort_by(|one, other| depth_first(&other.path, &one.path));
    let consent = Consent { always_asks: true, ..Consent::default() };
    let kind = ChangeKind {
        consent,
        acl_origin: guards.public.origin(),
        copy_kind: CopyKind::Deleted,
        ..ChangeKind::of(text)
    };
    let mut planner = Planner::new(context, conn.clone(), args, kind);
    planner.origins().set_parent(&top, &files.parent);
    for node in &nodes {
        planner.origins().add(&node.path, &node.acl);
    }
    // The restore is planned as the undo of an imaginary rollout that has deleted all these nodes.
    let deletes =
        Rollout::with_state(nodes.into_iter().map(Edit::Delete).collect(), EditState::Applied);
    planner.pin(std::slice::from_ref(&top)).await;
    let cell = cell_root(context.namespace(), &top);
    let saved_cell = place_of(context, &cell).and_then(|place| place.server_path);
    let to_saved = Rebase::new(cell, saved_cell.unwrap_or_else(ZkPath::root));
    let mut reversal = deletes.reversal(&*conn).await;
    if let Some(err) = reversal.unreachable.pop() {
        return Err(err.into());
    }
    // The checks below use the tree at the end of the logs, which includes the deletion itself. If the logs are damaged
    // and the user has chosen a deletion, the tree before that deletion is used instead.
    let latest = match OfflineConn::open(directory, &files.options_to_end()) {
        Err(gap) if chosen.is_none() => return Err(files.refuse(context, gap)),
        latest => latest.or_else(|_| OfflineConn::open(directory, &files.options))?,
    };
    let paths = compared_paths(&top, &reversal.plan)?;
    check_history(&*conn, &latest, paths, &to_saved).await?;
    if chosen.is_none()
        && let Some(path) = deleted_later(&reversal.plan, &latest, &to_saved).await?
    {
        let why = "it was deleted after these logs end, so they may lack its last data";
        let err = Error::new("", path, ErrorKind::BadData).with_detail(why);
        if !has_start_point {
            return Err(files.refuse(context, err));
        }
        context.print(err);
        context.count_difference();
    }
    drop(latest);
    fill_empty_nodes(&mut reversal)?;
    if !reversal.unreverted.is_empty() {
        report::print_incomplete(context, &reversal.unreverted)?;
        print_message(format!(
            "not restored exactly: {}",
            counted(reversal.unreverted.len(), "node")
        ));
    }
    if has_start_point && reversal.plan.is_empty() && reversal.unreverted.is_empty() {
        planner.note(
            "nothing from that time is missing; for older deletions, use an earlier --at".into(),
        );
    }
    planner.accept(&top, Ok(()));
    planner.plan().append(reversal.plan);
    planner.run(context).await.map(drop)
}

/// The data directory from which a subtree is restored. Its methods return nodes by their paths on the server.
struct ServerFiles<'a> {
    directory: &'a Path,
    options: OfflineOptions,
    /// Leads from the subtree on the server to the path that the user has named.
    to_live: Rebase,
    guards: GuardArgs,
    /// The parent of the subtree at the point that was read last.
    parent: SourceParent,
}

impl ServerFiles<'_> {
    fn options_to_end(&self) -> OfflineOptions {
        OfflineOptions { at: None, ..self.options.clone() }
    }

    fn live_path(&self, path: &ZkPath) -> ZkPath {
        self.to_live.apply(path).unwrap_or_else(|| path.clone())
    }

    /// Returns the persistent nodes of the subtree at `options.at`, and the zxid of that point.
    async fn read(&mut self) -> Result<(Vec<Entry>, i64), Error> {
        let tree = saved::open(self.directory, &self.options)?;
        self.guards.check_consistency(&tree, &SyncOptions::default())?;
        self.parent = SourceParent::read_from(&tree, self.to_live.from()).await;
        let mut entries = tree
            .entries(vec![self.to_live.from().clone()], ScanOptions::default().including_acls());
        let mut nodes = Vec::new();
        while let Some(entry) = entries.next().await {
            nodes.extend(if_exists(entry)?.filter(|node| !node.stat.is_ephemeral()));
        }
        Ok((nodes, tree.zxid()))
    }

    /// Returns the subtree with all that was deleted after `options.at`.
    async fn all_deleted(&mut self, context: &mut Context) -> Result<Vec<Entry>, Stop> {
        self.options.at = Recovery::start(self.directory, &self.options);
        let (nodes, zxid) = self.read().await?;
        let history = History::open(self.directory, &self.options_to_end())?;
        let recovery = Recovery::read(history, zxid, self.to_live.from(), nodes)
            .map_err(|gap| self.refuse(context, gap))?;
        if !recovery.omitted.is_empty() {
            let paths: Vec<_> = recovery.omitted.iter().map(|path| self.live_path(path)).collect();
            print_message(format!(
                "not included: the later deletions of {}; to restore them instead, undo this restore, and use a later --at",
                printable(&some_of(&paths))
            ));
            context.count_difference();
        }
        let mut nodes = recovery.into_nodes();
        remove_copies(&mut nodes, &self.to_live);
        if nodes.is_empty() {
            let why = "it has not existed since then; check the path, or choose an earlier --at";
            return Err(Error::new("", self.to_live.to(), ErrorKind::NoNode)
                .with_detail(why)
                .into());
        }
        Ok(nodes)
    }

    /// Returns the nodes of the deletion that begins at the zxid `chosen`, or of the one that is clearly meant.
    async fn one_deletion(
        &mut self,
        context: &mut Context,
        chosen: Option<i64>,
    ) -> Result<Vec<Entry>, Stop> {
        let top = &self.to_live.to().clone();
        let (deletions, gap) =
            Deletion::find_all(self.directory, &self.options, self.to_live.from())?;
        match gap {
            Some(gap) if chosen.is_none() => return Err(self.refuse(context, gap)),
            Some(gap) => context.print(gap),
            None => {}
        }
        let Some(deletion) = choose(&deletions, chosen) else {
            list(context, &deletions, &self.to_live)?;
            let why = match chosen {
                Some(zxid) => format!("no deletion begins at {zxid:#x}"),
                None => format!("the logs show {}", counted(deletions.len(), "deletion")),
            };
            let why = format!(
                "{why}; choose one with --deleted=ZXID, or use --at to restore everything deleted since a given time"
            );
            return Err(Error::new("", top, ErrorKind::Cancelled).with_detail(why).into());
        };
        describe(deletion, deletions.len(), top);
        if deletion.concurrent_writes > 0 {
            context.count_difference();
        }
        self.options.at = Some(Point::Zxid(deletion.zxid_before));
        let (mut nodes, _) = self.read().await?;
        remove_copies(&mut nodes, &self.to_live);
        if !deletion.is_whole {
            let paths = deletion.paths(self.directory, &self.options_to_end())?.into_iter();
            let wanted: HashSet<_> =
                paths.flat_map(|path| std::iter::successors(Some(path), ZkPath::parent)).collect();
            nodes.retain(|node| wanted.contains(&node.path));
        }
        Ok(nodes)
    }

    /// Prints the `gap` in the logs and the deletions that they do show. Returns the error that leaves the choice to the user.
    fn refuse(&self, context: &mut Context, gap: Error) -> Stop {
        context.print(gap);
        let found = Deletion::find_all(self.directory, &self.options_to_end(), self.to_live.from());
        let (deletions, _) = found.unwrap_or_default();
        let why = "the logs may lack a deletion; use current files of another member, or choose a listed one with --deleted=ZXID";
        let refusal = Error::new("", self.to_live.to(), ErrorKind::Cancelled).with_detail(why);
        list(context, &deletions, &self.to_live).err().unwrap_or(refusal.into())
    }
}

/// Returns a node that `plan` creates, although it exists at the end of the logs, in `latest`.
async fn deleted_later(
    plan: &Plan,
    latest: &OfflineConn,
    to_saved: &Rebase,
) -> Result<Option<ZkPath>, Error> {
    for edit in plan.edits() {
        if let Edit::Create(node) = edit?
            && let Some(path) = to_saved.apply(&node.path)
            && latest.exists(path).await?.is_some()
        {
            return Ok(Some(node.path));
        }
    }
    Ok(None)
}

/// Makes `reversal` restore the data of the nodes that an application has created again as its missing parents.
fn fill_empty_nodes(reversal: &mut Reversal) -> Result<(), Error> {
    for edit in reversal.emptied.edits() {
        let edit = edit?;
        let is_its_conflict = |err: &&mut Error| {
            err.path() == edit.path().as_str() && err.kind() == ErrorKind::BadVersion
        };
        // The node gets its data after all, so a warning replaces its conflict.
        if let Some(err) = reversal.unreverted.iter_mut().find(is_its_conflict) {
            *err = may_be_container(edit.path());
        }
        reversal.plan.push(edit);
    }
    Ok(())
}

/// Returns `top`, the tops of the first subtrees that `plan` restores, and their ancestors.
fn compared_paths(top: &ZkPath, plan: &Plan) -> Result<BTreeSet<ZkPath>, Error> {
    let mut tops: Vec<ZkPath> = Vec::new();
    for edit in plan.edits() {
        let edit = edit?;
        if tops.len() < MAX_COMPARED && !tops.iter().any(|it| edit.path().is_in(it)) {
            tops.push(edit.path().clone());
        }
    }
    tops.push(top.clone());
    Ok(tops.into_iter().flat_map(|it| std::iter::successors(Some(it), ZkPath::parent)).collect())
}

/// Fails unless `saved` looks like an earlier state of `live`, judging by `paths` and the top nodes of the cell.
///
/// One node must match, and none may contradict, because a clone shares its older nodes with the original.
async fn check_history(
    live: &dyn Conn,
    saved: &OfflineConn,
    mut paths: BTreeSet<ZkPath>,
    to_saved: &Rebase,
) -> Result<(), Error> {
    let refusal = |path: &ZkPath, why: &str| {
        Error::new("", path, ErrorKind::WrongEnsemble).with_detail(format!(
            "{why}; nothing was changed; \
             use a current data directory of this cell, or copy from another tree with --at and --only"
        ))
    };
    let end = saved.zxid();
    let cell = to_saved.from();
    // A follower may be behind the files. The reads of `paths` report a cell that is down.
    let _ = live.sync(cell).await;
    let names = live.children(cell).await.unwrap_or_default().names;
    paths.extend(names.iter().take(MAX_COMPARED).map(|name| cell.child(name)));
    paths.retain(|path| path.is_in(cell));
    let reads: Vec<_> = paths.iter().map(|path| live.exists(path).start()).collect();
    let stats = join_all(reads).await;
    let mut has_match = false;
    for (path, stat) in paths.iter().zip(stats) {
        let Some(saved_path) = to_saved.apply(path) else { continue };
        let now = match stat {
            // No transaction has created the root, the server's own nodes or virtual nodes. Among these, only a change
            // to the children of the root is evidence.
            Ok(Some(stat)) if stat.czxid != 0 || (path == cell && stat.pzxid != 0) => stat,
            Err(err) if err.is_unavailable() => return Err(err),
            _ => continue,
        };
        let is_possible = match saved.exists(&saved_path).await? {
            Some(then) if now.czxid == then.czxid && now.ctime == then.ctime => {
                has_match |= now.czxid != 0 || now.pzxid == then.pzxid;
                may_follow(&now, &then, end)
            }
            // The files do not have this node, so it must have been created after their end.
            _ => now.czxid > end,
        };
        if !is_possible {
            let why = "it has another history in these files, so they do not seem to belong to its ensemble";
            return Err(refusal(path, why));
        }
    }
    if !has_match {
        return Err(refusal(cell, "no node shows that these files belong to its ensemble"));
    }
    Ok(())
}

/// Whether a node that had the stat `then` at the zxid `end` can have the stat `now` later in the same history.
///
/// Its data and its children are each unchanged, or were changed after `end`, which has raised their version.
fn may_follow(now: &Stat, then: &Stat, end: i64) -> bool {
    let has_same_data = now.mzxid == then.mzxid && now.mtime == then.mtime;
    let has_later_data = now.mzxid > end && now.version.wrapping_sub(then.version) > 0;
    let has_later_children = now.pzxid > end && now.cversion.wrapping_sub(then.cversion) > 0;
    // `cversion` stops counting when the sequence numbers run out.
    (has_same_data || has_later_data)
        && (now.pzxid == then.pzxid || has_later_children || now.sequences_left() == 0)
}

/// Returns the deletion that begins at the zxid `chosen`, or else the one that is clearly meant.
fn choose(deletions: &[Deletion], chosen: Option<i64>) -> Option<&Deletion> {
    if chosen.is_some() {
        return deletions.iter().find(|deletion| Some(*deletion.zxids.start()) == chosen);
    }
    let (last, earlier) = deletions.split_last()?;
    // Smaller deletions that precede the deletion of the whole subtree were routine.
    let is_routine =
        |other: &Deletion| last.is_whole && !other.is_whole && other.nodes < last.nodes;
    earlier.iter().all(is_routine).then_some(last)
}

/// Prints the last and the largest of `deletions`, newest first.
fn list(context: &mut Context, deletions: &[Deletion], to_live: &Rebase) -> Result<(), Stop> {
    let mut largest: Vec<_> = deletions.iter().rev().skip(MAX_LISTED).collect();
    largest.sort_by_key(|deletion| Reverse(deletion.nodes));
    largest.truncate(MAX_LISTED);
    largest.sort_by_key(|deletion| Reverse(*deletion.zxids.start()));
    let mut rows = Vec::new();
    for Deletion { session, zxids, start, nodes, last_path, .. } in
        deletions.iter().rev().take(MAX_LISTED).chain(largest)
    {
        let zxid = format!("{:#x}", zxids.start());
        let session = format!("{session:#x}");
        let path = to_live.apply(last_path).unwrap_or_else(|| last_path.clone());
        context.out.item(|| {
            Item::new(&path)
                .with("zxid", &zxid)
                .with("time", start)
                .with("session", &session)
                .with("nodes", nodes)
        })?;
        rows.push(vec![
            zxid,
            time(*start, "%F %T"),
            session,
            nodes.to_string(),
            display_name(&path),
        ]);
    }
    table_with_header(&mut context.out, &["ZXID", "TIME", "SESSION", "NODES", "LAST NODE"], &rows)?;
    context.out.flush()
}

/// Prints what `deletion`, which is one of `total`, has deleted.
fn describe(deletion: &Deletion, total: usize, top: &ZkPath) {
    let Deletion { session, zxid_before, start, nodes, .. } = *deletion;
    let place = if deletion.is_whole { "of" } else { "below" };
    print_message(format!(
        "session {session:#x} deleted {} {place} {} at {}; restoring the state after zxid {zxid_before:#x}",
        counted(nodes, "node"),
        display_name(top),
        time(start, "%F %T"),
    ));
    if deletion.concurrent_writes > 0 {
        let writes = counted(deletion.concurrent_writes, "write");
        print_message(format!(
            "not included: {writes} by other sessions during the deletion; zk log shows them"
        ));
    }
    if total > 1 {
        let others = counted(total - 1, "other deletion");
        print_message(format!(
            "not included: {others}; --at restores everything deleted since a given time"
        ));
    }
}
