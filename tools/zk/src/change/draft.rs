//! `Draft`: what one attempt at a change has read, and the failures that stop the change or leave a part of it out.

use std::collections::{BTreeSet, HashSet};

use futures::future::join_all;
use zkcells::{Conn, Error, ErrorKind, ZkPath};
use zkcells_change::Fingerprint;
use zkcells_change::new_acls::ParentAcls;
use zkcells_change::rollout::Plan;

use super::PlanArgs;
use super::report::View;
use super::targets::cell_of;
use crate::context::Context;
use crate::copy_advice::name_source;
use crate::exit::Stop;
use crate::term::describe::counted;
use crate::term::output::print_message;

/// The most errors that are printed about cells and nodes that cannot take a change.
const MAX_FAILURES: usize = 5;

/// What one attempt has read.
#[derive(Default)]
pub(super) struct Draft {
    pub(super) plan: Plan,
    /// The cells that were read, with or without edits.
    pub(super) cells: Vec<String>,
    /// The paths that were read, at least in the cells of `--first`, or with `--check`.
    pub(super) canary_paths: Vec<ZkPath>,
    /// The errors that stop the change, unless it may be partial.
    failures: Vec<Error>,
    /// The texts of the errors that were noted.
    failed: HashSet<String>,
    /// The cells of the failures, once these have been reported.
    pub(super) incomplete: BTreeSet<String>,
    pub(super) reads: Vec<Fingerprint>,
    /// How many nodes were read, or `usize::MAX` if subtrees were.
    pub(super) read_nodes: usize,
    /// The ACLs above the nodes that may be new.
    pub(super) parent_acls: ParentAcls,
    pub(super) view: View,
}

impl Draft {
    pub(super) fn fail(&mut self, err: Error) {
        let is_known =
            |known: &Error| known.is_unavailable() && cell_of(known.path()) == cell_of(err.path());
        // Each target of a copy fails with the error of their source, and a node can fail in a scan and in its edit.
        if !self.failed.insert(err.clone().with_op("").to_string()) {
            return;
        }
        if !err.is_unavailable() || !self.failures.iter().any(is_known) {
            self.failures.push(err);
        }
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    pub(super) fn first_failure(&self) -> Option<&Error> {
        self.failures.first()
    }

    /// Adds to the failures that will be printed where to write instead, if a mirror's read-only copy has caused them.
    pub(super) async fn name_sources(&mut self, conn: &dyn Conn) {
        let shown = self.failures.iter_mut().take(MAX_FAILURES);
        let lookups: Vec<_> = shown.map(|err| name_source(conn, err)).collect();
        join_all(lookups).await;
    }

    pub(super) fn add_cell(&mut self, cell: &str) {
        if !self.cells.iter().rev().any(|known| known == cell) {
            self.cells.push(cell.into());
        }
    }

    pub(super) fn has_failed(&self, cell: &str) -> bool {
        self.failures.iter().any(|err| cell_of(err.path()) == cell)
    }

    /// Reports the failures, and returns what they leave out. Returns an error if they stop the change.
    pub(super) fn check_failures(
        &mut self,
        context: &mut Context,
        args: &PlanArgs,
    ) -> Result<Vec<String>, Stop> {
        let stop = |kind, why: String| Err(Stop::Failed(Error::from(kind).with_detail(why)));
        // Arguments that the subcommand has already reported as unusable also make a plan incomplete.
        let lacks_arguments = context.has_failed() && !self.plan.is_empty();
        if self.failures.is_empty() && !lacks_arguments {
            return Ok(Vec::new());
        }
        let mut failures = std::mem::take(&mut self.failures);
        let down: BTreeSet<String> = failures
            .iter()
            .filter(|err| err.is_unavailable())
            .map(|err| cell_of(err.path()).into())
            .collect();
        self.cells.retain(|cell| !down.contains(cell));
        self.canary_paths.retain(|path| !down.contains(cell_of(path.as_str())));
        self.incomplete = failures.iter().map(|err| cell_of(err.path()).into()).collect();
        if self.cells.is_empty() && failures.len() == 1 {
            return Err(Stop::Failed(failures.remove(0)));
        }
        // A dry run is the way to see all that would be left out.
        let limit = if args.confirm.dry_run && down.is_empty() { usize::MAX } else { MAX_FAILURES };
        failures.iter().take(limit).for_each(|err| context.print(err.clone()));
        if let Some(more) = failures.get(limit..).filter(|more| !more.is_empty()) {
            let cells: BTreeSet<_> = more
                .iter()
                .map(|err| cell_of(err.path()))
                .filter(|cell| !cell.is_empty())
                .collect();
            let place = if cells.is_empty() {
                String::new()
            } else {
                format!(", in {}", Vec::from_iter(cells).join(" "))
            };
            print_message(format!("and {} more{place}", more.len()));
        }
        if self.cells.is_empty() || context.has_bad_pattern() {
            return stop(ErrorKind::Cancelled, "nothing was changed".into());
        }
        if !args.partial && !args.confirm.dry_run {
            return stop(
                ErrorKind::Cancelled,
                "nothing was changed; add --partial to change the rest".into(),
            );
        }
        context.count_difference();
        // A move keeps the edits of a cell that is down. Otherwise it could delete nodes without copying them.
        let is_move = self.plan.is_move;
        for cell in down.iter().filter(|_| !is_move) {
            self.plan.remove_cell(cell);
        }
        self.reads.retain(|read| !down.contains(cell_of(&read.path)));
        let mut left_out = Vec::from_iter(down);
        let nodes = failures.iter().filter(|err| !err.is_unavailable()).count();
        left_out.extend((nodes > 0).then(|| counted(nodes, "node")));
        Ok(left_out)
    }
}
