//! Runs `tree::sync` for `zk sync`, `restore` and `cp -r`, and prints its plan or summary.

use super::names::display_name;
use super::output::print_message;
use super::progress::Progress;
use crate::cli::context::Context;
use crate::cli::exit::Stop;
use crate::cli::input::location::{Location, not_a_node};
use crate::inspect::item::Item;
use crate::model::{Error, ErrorKind};
use crate::tree::{self, Step, SyncOptions};

/// Syncs, and prints the plan or a summary. Returns the number of changes.
pub(crate) async fn run(
    context: &mut Context,
    source: &Location,
    target: &Location,
    options: &SyncOptions,
) -> Result<usize, Stop> {
    let target = target.subtree().ok_or_else(|| not_a_node(""))?;
    let mut summary = Summary {
        is_plan: options.dry_run,
        is_finished: false,
        advice: RERUN,
        counts: StepCounts::default(),
    };
    let progress = Progress::new("nodes");
    progress.add_total(source.node_count());
    let mut printed = Ok(());
    let synced = tree::sync(source, &target, options, |step| {
        let (count, action, path) = match &step {
            Step::Compared => return progress.add(1),
            Step::Created(path) => (&mut summary.counts.created, "create", path),
            Step::Set(path) => (&mut summary.counts.set, "set", path),
            Step::AclSet(path) => (&mut summary.counts.acls, "acl", path),
            Step::CounterRaised(path, _) => (&mut summary.counts.counters, "counter", path),
            Step::Deleted(path) => (&mut summary.counts.deleted, "delete", path),
            Step::Ephemeral(_) => return summary.counts.ephemerals += 1,
            Step::Skipped(err) => {
                context.count_difference();
                context.print(err.clone());
                return summary.counts.skipped += 1;
            }
        };
        *count += 1;
        let by = if let Step::CounterRaised(_, by) = step { Some(by) } else { None };
        if printed.is_ok() {
            printed = context.out.item(|| Item::new(path).with("action", action).with("by", by));
        }
        if printed.is_ok() && options.dry_run {
            let by = by.map(|by| format!(" +{by}")).unwrap_or_default();
            printed = context.out.line(format!("{action:8}{}{by}", display_name(path)));
        }
    });
    let synced = synced.await;
    let printed = printed.and(context.out.flush());
    if synced.is_err() && summary.counts.changes() == 0 {
        // Nothing has changed, so only the error is printed: an unfinished plan has no summary.
        summary.is_plan = true;
    }
    synced.inspect_err(|err| summary.advice = advice_after(err))?;
    summary.is_finished = true;
    context.count_success();
    printed.map(|()| summary.counts.changes())
}

/// The end of the summary of a copy that was interrupted.
pub(crate) const RERUN: &str = "; run the command again to finish";

/// Returns the end of the summary of a copy that `err` has stopped. Most errors would stop it again.
pub(crate) fn advice_after(err: &Error) -> &'static str {
    if err.is_unavailable() || err.kind() == ErrorKind::OutcomeUnknown { RERUN } else { "" }
}

/// The number of sync steps of each kind, for the summary line.
#[derive(Default)]
struct StepCounts {
    created: usize,
    set: usize,
    acls: usize,
    counters: usize,
    deleted: usize,
    ephemerals: usize,
    skipped: usize,
}

impl StepCounts {
    fn changes(&self) -> usize {
        self.created + self.set + self.acls + self.counters + self.deleted
    }
}

/// Prints the summary line on drop, so that an interrupted sync prints one too.
struct Summary {
    is_plan: bool,
    is_finished: bool,
    /// What to do if the sync is not finished.
    advice: &'static str,
    counts: StepCounts,
}

impl Drop for Summary {
    fn drop(&mut self) {
        let StepCounts { created, set, acls, counters, deleted, ephemerals, skipped } = self.counts;
        let counts = [
            ("created", created),
            ("set", set),
            ("with a new ACL", acls),
            ("with a raised counter", counters),
            ("deleted", deleted),
            ("ephemeral left out", ephemerals),
            ("skipped", skipped),
        ];
        let counts = counts.into_iter().filter(|(_, count)| *count > 0);
        let counts: Vec<_> = counts.map(|(name, count)| format!("{count} {name}")).collect();
        let counts = if counts.is_empty() { "no changes".into() } else { counts.join(", ") };
        let partial = if skipped > 0 { " (partial)" } else { "" };
        match (self.is_plan, self.is_finished) {
            (true, true) => print_message(format!("plan{partial}: {counts}")),
            (true, false) => {}
            (false, true) => print_message(format!("done{partial}: {counts}")),
            (false, false) => print_message(format!(
                "stopped: {counts}, and perhaps the last writes{}",
                self.advice
            )),
        }
    }
}
