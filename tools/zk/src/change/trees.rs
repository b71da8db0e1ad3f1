//! Plans the copies of one tree, for `zk sync`, `restore` and `cp -r`.
//!
//! The source is a directory of files, or a tree of nodes. [`guards`](super::guards) explains *cuts* and *steps*.

use std::sync::Arc;

use futures::future::join;
use zkcells::internal::tree::Scope;
use zkcells::internal::{MIRROR_SUFFIX, Position};
use zkcells::tree::{Pair, Versions};
use zkcells::{Conn, Error, ErrorKind, ZkPath};
use zkcells_change::copy::plan_copy;
use zkcells_change::origins::Origins;
use zkcells_change::{Depth, PlannedSync, SyncOptions};
use zkcells_data::PathFilter;
use zkcells_data::archive::Cut;
use zkcells_data::sources::{Consistency, Source, Subtree, compared_scope};

use super::excludes::{copy_beside, print_left_out};
use super::guards::{GuardArgs, zxids_text};
use super::pending_cut::PendingCut;
use super::survey::Survey;
use super::{JsonArgs, Planner, report};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::directory::{Directory, is_git};
use crate::input::location::{Location, no_versions, places_of};
use crate::term::describe::counted;
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// How a tree is copied.
pub(crate) struct TreeCopy<'a> {
    pub(crate) source: &'a Location,
    pub(crate) options: &'a SyncOptions,
    pub(crate) guards: GuardArgs,
    pub(crate) json: JsonArgs,
    /// Whether a directory deletes the nodes that have no file.
    pub(crate) prune: bool,
    /// Whether a source without children, or a directory without files, may delete nodes.
    pub(crate) allows_empty: bool,
    /// Whether it is a restore, which leaves out mirrors' copies with their `.mirror` nodes.
    pub(crate) is_restore: bool,
}

impl TreeCopy<'_> {
    /// Adds the edits for each of `targets` to `planner`.
    pub(crate) async fn plan(
        &self,
        context: &mut Context,
        planner: &mut Planner<'_>,
        targets: &[ZkPath],
    ) -> Result<(), Stop> {
        let SyncOptions { aspects, versions_of, .. } = self.options;
        if (aspects.versions == Versions::All || !versions_of.is_empty())
            && !self.source.has_stats()
        {
            return Err(no_versions());
        }
        if !aspects.acl && self.source.has_acls() {
            planner.note_dropped_acls();
        }
        if aspects.acl && self.source.as_directory().is_none() {
            planner.refuse_stated_acl()?;
        }
        let mut options = self.options.clone();
        options.new_acls = Some(planner.new_acls());
        let copy = TreeCopy { options: &options, ..*self };
        match self.source.as_directory() {
            Some(directory) => copy.plan_directories(context, planner, directory, targets).await,
            None => copy.plan_trees(context, planner, targets).await,
        }
    }

    async fn plan_trees(
        &self,
        context: &mut Context,
        planner: &mut Planner<'_>,
        targets: &[ZkPath],
    ) -> Result<(), Stop> {
        let conn = planner.conn();
        let top = self.source.scope().top();
        let is_one_conn =
            self.source.shared_conn().is_some_and(|source| Arc::ptr_eq(source, &conn));
        if is_one_conn {
            planner
                .depend_on_scopes(std::slice::from_ref(self.source.scope()), Depth::Subtree)
                .await;
        }
        let cut = PendingCut::new(self.source, self.guards, self.options);
        // The cut leaves out the reserved nodes of an ensemble, which decides what is read in the targets.
        let may_have_reserved = self
            .source
            .scope()
            .roots
            .iter()
            .any(|root| Position::of(root).is_mount() || context.is_cell_list(root));
        if may_have_reserved && let Err(err) = cut.wait().await {
            return fail_source(planner, err);
        }
        let progress = Progress::new("nodes compared");
        let mut reads = Vec::new();
        let mut scopes = Vec::new();
        for path in targets {
            // A wildcard may match the source itself.
            if targets.len() > 1 && is_one_conn && *path == top {
                continue;
            }
            let target = Subtree { conn: &*conn, scope: Scope::new([path.clone()]) };
            let scope = compared_scope(&cut, &target.scope);
            // `read_all` records the identity of only the cell of `path`, but this target may span several cells.
            if Arc::ptr_eq(&conn, &context.conn)
                && scope.roots.iter().any(|root| context.is_cell_list(root))
            {
                let cells: Vec<_> =
                    places_of(context, &scope).into_iter().map(|it| it.path).collect();
                planner.pin_roots(&cells).await;
            } else if scope.roots.len() > 1 {
                planner.pin_roots(&scope.roots).await;
            }
            scopes.push(scope);
            reads.push((path.clone(), self.plan_tree(&cut, target, &progress)));
        }
        planner.depend_on_scopes(&scopes, Depth::Subtree).await;
        let trees = reads.len();
        let count =
            |cut: &&Cut| progress.add_total(trees * self.source.node_count().max(cut.nodes()));
        let taken = async { cut.wait().await.inspect(count) };
        let copies = planner.run_reads(reads, Depth::Subtree, |plan, (copy, _)| copy.add_to(plan));
        let (cut, copies) = join(taken, copies).await;
        drop(progress);
        let cut = match cut {
            Ok(cut) => cut,
            Err(err) => return fail_source(planner, err),
        };
        // The limit on steps applies to each target, not to their sum.
        if let Some((path, (copy, _))) = copies.iter().max_by_key(|(_, (copy, _))| copy.steps) {
            self.guards.steps.check(copy.steps, path, self.options)?;
            if copy.ephemerals > 0 {
                planner.note(format!("{} ephemeral left out", copy.ephemerals));
            }
        }
        for (_, (copy, origins)) in copies {
            planner.origins().append(origins);
            report::print_incomplete(context, &copy.inexact)?;
            copy.skipped.into_iter().for_each(|err| planner.fail(err));
        }
        if let Consistency::At(zxids) = cut.consistency()
            && !zxids.is_empty()
        {
            planner.note(format!("source at {}", zxids_text(&zxids)));
        }
        Ok(())
    }

    /// Returns the copy of `source` to `target`. If the cut fails, its error replaces any other.
    async fn plan_tree(
        &self,
        source: &PendingCut<'_>,
        target: Subtree<'_>,
        progress: &Progress,
    ) -> Result<(PlannedSync, Origins), Error> {
        let planned = self.plan_without_mirrors(source, target, progress).await;
        source.wait().await.and(planned)
    }

    async fn plan_without_mirrors(
        &self,
        source: &dyn Source,
        mut target: Subtree<'_>,
        progress: &Progress,
    ) -> Result<(PlannedSync, Origins), Error> {
        let mut mirror_dirs = Vec::new();
        let roots = compared_scope(source, &target.scope).roots;
        let mut survey = Survey::new(roots.clone());
        let mut visit = |pair: &Pair| {
            progress.add(1);
            survey.add(pair);
            if self.is_restore && pair.path.name().ends_with(MIRROR_SUFFIX) {
                mirror_dirs.push(pair.path.clone());
            }
            Ok(())
        };
        let mut planned = plan_copy(source, &target, self.options, &mut visit).await?;
        let mut copies = Vec::new();
        for dir in mirror_dirs {
            if let Some(copy) = copy_beside(source, &target, &dir).await {
                target.scope.excluded.extend([copy.clone(), dir]);
                copies.push(copy);
            }
        }
        if !copies.is_empty() {
            // A copy comes before the node that identifies it, so it is planned already.
            drop(planned);
            print_left_out(&copies);
            progress.add_total(self.source.node_count());
            survey = Survey::new(roots);
            let mut visit = |pair: &Pair| {
                progress.add(1);
                survey.add(pair);
                Ok(())
            };
            planned = plan_copy(source, &target, self.options, &mut visit).await?;
        }
        if planned.0.edits.deletes() > 0 && !self.allows_empty {
            survey.check_not_emptied()?;
        }
        if let Some(rule) = self
            .options
            .new_acls
            .as_ref()
            .filter(|_| self.is_restore && planned.0.skipped.is_empty())
        {
            survey.warn_of_unreadable(rule, target.conn).await?;
        }
        Ok(planned)
    }

    async fn plan_directories(
        &self,
        context: &Context,
        planner: &mut Planner<'_>,
        directory: &Directory,
        targets: &[ZkPath],
    ) -> Result<(), Stop> {
        let conn = planner.conn();
        let mut reads = Vec::new();
        let mut scopes = Vec::new();
        for path in targets {
            let directory = directory.for_target(context, path, self.source.scope());
            scopes.push(compared_scope(&directory, &Scope::new([path.clone()])));
            reads.push((path.clone(), self.plan_directory(&*conn, directory, path)));
        }
        let mut kept = 0;
        planner.depend_on_scopes(&scopes, Depth::Subtree).await;
        let copies =
            planner.run_reads(reads, Depth::Subtree, |plan, (copy, _)| copy.add_to(plan)).await;
        for (_, (copy, origins)) in copies {
            planner.origins().append(origins);
            kept += copy.kept;
            copy.skipped.into_iter().for_each(|err| planner.fail(err));
        }
        if kept > 0 && !self.options.keep_extra {
            let advice = if self.prune { "" } else { "; --prune deletes such nodes" };
            print_message(format!("kept {} without a file{advice}", counted(kept, "node")));
        }
        Ok(())
    }

    /// Returns the copy of `directory` to `top`.
    async fn plan_directory(
        &self,
        conn: &dyn Conn,
        directory: Directory,
        top: &ZkPath,
    ) -> Result<(PlannedSync, Origins), Error> {
        let target = Subtree { conn, scope: Scope::new([top.clone()]) };
        let mut visit = |pair: &Pair| match (&pair.target, &pair.source) {
            (Some(old), Some(new)) if pair.data_differs() => self.json.check_data(old, &new.data),
            _ => Ok(()),
        };
        let depth = top.components().count();
        let mut options = self.options.clone();
        options.keep_extra |= !self.prune;
        options.deletable =
            Some(PathFilter::new(move |path| !path.components().skip(depth).any(is_git)));
        let (copy, origins) = plan_copy(&directory, &target, &options, &mut visit).await?;
        if copy.edits.deletes() > 0 && !directory.has_files() && !self.allows_empty {
            let why = "the directory has no file for any node below this one, perhaps after a failed checkout; add --allow-empty to delete those nodes";
            return Err(Error::new("", top, ErrorKind::BadArguments).with_detail(why));
        }
        Ok((copy, origins))
    }
}

/// Reports why there is no cut. Other sources of the command may still be copied if this one is missing or down, so the
/// planner decides whether that stops the change.
fn fail_source(planner: &mut Planner<'_>, err: Error) -> Result<(), Stop> {
    if err.kind() != ErrorKind::NoNode && !err.is_unavailable() {
        return Err(err.into());
    }
    planner.fail(err);
    Ok(())
}
