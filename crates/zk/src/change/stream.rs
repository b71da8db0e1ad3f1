//! Streams a copy into one target for `zk sync`, `restore` and `cp -r`, and prints its plan or summary.
//!
//! Its memory is bounded, because each difference goes to the journal and then to the servers as soon as it is found.

use std::collections::HashSet;
use std::time::Duration;

use futures::future::try_join_all;
use indicatif::DecimalBytes;
use zkcells::tree::{self, Consistency, ScanOptions, Source as _, Subtree, Versions};
use zkcells::unstable::tree::{BatchReader, TreePin, Window, compared_scope};
use zkcells::{Conn, Error, ErrorKind, Read, ReadReply, ZkPath};
use zkcells_change::damage::irreversibility;
use zkcells_change::journal::{Ending, JournalFile, Kind};
use zkcells_change::rollout::{CellOutcome, Edit};
use zkcells_change::{Step, SyncOptions};
use zkcells_data::archive::{Cut, CutOptions};

use super::executor::{self, MAX_UNCONFIRMED_NODES, MAX_WARNINGS};
use super::targets::cell_of;
use super::{PlanArgs, identity, report};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::address;
use crate::input::location::{Location, no_versions, not_a_node, places_of};
use crate::term::describe::counted;
use crate::term::names::{display_name, is_cell_list};
use crate::term::output::print_message;
use crate::term::progress::Progress;
use crate::term::prompt;

/// The most steps of counters and versions that a copy writes, unless the user allows more.
pub(crate) const DEFAULT_MAX_STEPS: u64 = 1_000_000;
/// What one step of a sequence counter cost a ZooKeeper server, as measured over 200,000 steps.
const STEP_CPU: Duration = Duration::from_micros(28);
const STEP_LOG_BYTES: u64 = 95;
/// The most creates and deletes that are read again after a copy, for the journal.
const MAX_SETTLED_NODES: usize = 200_000;
/// The most cells whose zxids a message lists.
const MAX_NAMED_ZXIDS: usize = 5;

/// The options that allow a copy that would otherwise be refused.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct GuardArgs {
    /// Copy a tree even if it could not be read as it was at one zxid
    #[arg(long)]
    allow_inconsistent: bool,
    /// The most steps by which counters and versions are raised; each is a write
    #[arg(long, value_name = "N", default_value_t = DEFAULT_MAX_STEPS)]
    max_steps: u64,
}

impl GuardArgs {
    /// Reads `source` as a consistent cut. Without one, only a plan may continue, unless the user allows more.
    pub(crate) async fn cut<'a>(
        self,
        source: &'a Location,
        options: &SyncOptions,
    ) -> Result<Cut<'a>, Error> {
        let progress = Progress::new("nodes read");
        let cut_options = CutOptions { no_acl: !options.aspects.acl, base: None };
        let cut = Cut::take(source, cut_options, || progress.add(1)).await?;
        drop(progress);
        if cut.is_interrupted() && !self.allow_inconsistent {
            let err = Error::new("", cut.scope().top(), ErrorKind::ConnectionLoss);
            return Err(err.with_detail(
                "each read of the source was interrupted; nothing was changed; run the command again",
            ));
        }
        self.check_consistency(&cut, options).map(|()| cut)
    }

    /// Fails if `source` is inconsistent, unless this is a plan or the user allows it.
    pub(crate) fn check_consistency(
        self,
        source: &dyn tree::Source,
        options: &SyncOptions,
    ) -> Result<(), Error> {
        let Consistency::Inconsistent(why) = source.consistency() else { return Ok(()) };
        if self.allow_inconsistent {
            print_message(format!("the source is inconsistent: {why}"));
        } else if options.dry_run {
            print_message(format!(
                "the source is inconsistent: {why}; a copy needs --allow-inconsistent"
            ));
        } else {
            let err = Error::new("", source.scope().top(), ErrorKind::BadData);
            return Err(err.with_detail(format!(
                "the source is inconsistent: {why}; nothing was changed; add --allow-inconsistent to copy it anyway"
            )));
        }
        Ok(())
    }

    /// Fails if the copy would raise counters and versions by too many steps.
    pub(super) async fn check_steps(
        self,
        source: &Cut<'_>,
        target: &Subtree<'_>,
        options: &SyncOptions,
    ) -> Result<(), Error> {
        // Most sources have too few steps even for an empty target, which saves reading the target twice.
        let mut entries = source.entries(source.scope().roots.clone(), ScanOptions::default());
        let mut most = 0;
        while let Some(entry) = entries.next().await {
            let Ok(entry) = entry else { continue };
            let children = entry.stat.num_children.unsigned_abs();
            most += u64::from(entry.stat.next_sequence().saturating_sub(children));
            if options.aspects.versions.include(&entry) || !options.versions_of.is_empty() {
                most += u64::from(entry.stat.version.cast_unsigned());
            }
        }
        if most <= self.max_steps {
            return Ok(());
        }
        let mut plan = options.clone();
        plan.dry_run = true;
        let mut steps = 0;
        zkcells_change::sync(source, target, &plan, |step| {
            steps += u64::from(steps_of(&step).unwrap_or(0))
        })
        .await?;
        if steps <= self.max_steps {
            return Ok(());
        }
        let why = format!("{}; nothing was changed; {}", cost(steps), advice_for(steps));
        Err(Error::new("", target.scope.top(), ErrorKind::TooLarge).with_detail(why))
    }
}

fn steps_of(step: &Step) -> Option<u32> {
    match step {
        Step::CounterRaised(_, by) | Step::VersionRaised(_, by) => Some(*by),
        _ => None,
    }
}

fn cost(steps: u64) -> String {
    let cpu = Duration::from_micros((STEP_CPU.as_micros() as u64).saturating_mul(steps));
    let cpu = match cpu.as_secs() {
        0 => "less than 1s".into(),
        seconds => format!("about {}", humantime::format_duration(Duration::from_secs(seconds))),
    };
    let log = DecimalBytes(steps.saturating_mul(STEP_LOG_BYTES));
    format!(
        "steps of counters and versions: {steps}, which cost each server {cpu} of CPU time and about {log} of log"
    )
}

fn advice_for(steps: u64) -> String {
    format!(
        "zk restore --data-dir sets them at no cost on new servers; or allow the steps with --max-steps {steps}"
    )
}

/// Returns the zxids of a cut for a message, with their roots if there are several.
pub(crate) fn zxids_text(zxids: &[(ZkPath, i64)]) -> String {
    if zxids.len() > MAX_NAMED_ZXIDS {
        return format!("one zxid in each of {} cells", zxids.len());
    }
    let texts = zxids.iter().map(|(root, zxid)| match zxids.len() {
        1 => format!("{zxid:#x}"),
        _ => format!("{zxid:#x} in {}", display_name(root)),
    });
    format!("zxid {}", texts.collect::<Vec<_>>().join(", "))
}

/// The journal entry of a streamed copy. Dropping it ends the entry.
struct Recorder {
    file: Option<JournalFile>,
    /// The nodes of the first creates and deletes.
    unsettled: Vec<ZkPath>,
    /// A path in each cell of the target, and its tree.
    pins: Vec<(ZkPath, TreePin)>,
    /// How many edits cannot be undone.
    irreversible: usize,
    /// `None` while nothing has been written.
    ending: Option<Ending>,
}

impl Recorder {
    /// Opens the journal, and notes the tree of each cell of `target` that `source` reaches.
    async fn begin(
        context: &Context,
        source: &Cut<'_>,
        target: &Subtree<'_>,
        request: &Request<'_>,
    ) -> Result<Self, Error> {
        let title = executor::title(context, request.subject);
        let file = if request.options.dry_run {
            None
        } else if request.args.no_undo {
            executor::begin_without_undo(title)
        } else {
            executor::begin_empty(title, Kind::Stream)?
        };
        let mut recorder = Recorder {
            file,
            unsettled: Vec::new(),
            pins: Vec::new(),
            irreversible: 0,
            ending: None,
        };
        let Some(file) = recorder.file.as_mut().filter(|file| file.kind == Kind::Stream) else {
            return Ok(recorder);
        };
        let scope = compared_scope(source, &target.scope);
        let mut roots = scope.roots.clone();
        if !address::is_address(request.subject) && roots.iter().any(is_cell_list) {
            roots = places_of(context, &scope).into_iter().map(|place| place.path).collect();
        }
        roots.dedup_by(|one, other| cell_of(one.as_str()) == cell_of(other.as_str()));
        let pins = try_join_all(roots.iter().map(|root| TreePin::take(target.conn, root))).await?;
        for (root, pin) in roots.into_iter().zip(pins) {
            let cell = cell_of(root.as_str()).to_owned();
            let tree = identity::tree_of(
                context,
                target.conn,
                request.subject,
                (root.clone(), Some(&pin)),
                HashSet::new(),
            );
            file.add_tree(&cell, tree.await?)?;
            recorder.pins.push((root, pin));
        }
        Ok(recorder)
    }

    /// Whether the edits are stored.
    fn is_on(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.kind == Kind::Stream)
    }

    /// Stores `edits`, which are about to be written.
    fn add(&mut self, edits: Vec<Edit>) -> Result<(), Error> {
        let Some(file) = &mut self.file else { return Ok(()) };
        self.ending = Some(Ending::Failed);
        for why in edits.iter().filter_map(irreversibility) {
            self.irreversible += 1;
            if self.irreversible <= MAX_WARNINGS {
                print_message(executor::irreversibility_warning(&why));
            }
        }
        let nodes = edits.iter().filter(|edit| matches!(edit, Edit::Create(_) | Edit::Delete(_)));
        let room = MAX_SETTLED_NODES.saturating_sub(self.unsettled.len());
        self.unsettled.extend(nodes.map(|edit| edit.path().clone()).take(room));
        file.add_edits(edits)
    }

    /// Stores which of the created and deleted nodes exist now, so that undo does not take other nodes for them.
    async fn settle(&mut self, conn: &dyn Conn) {
        let Some(file) = &mut self.file else { return };
        let reads = self.unsettled.drain(..).map(Read::Exists).collect();
        let mut reader = BatchReader::new(conn, reads, Window::BULK);
        let mut found = Vec::new();
        while let Some(batch) = reader.next().await {
            found.extend(batch.into_replies().filter_map(|(path, reply)| match reply {
                Ok(ReadReply::Exists(stat)) => Some((path, stat.map(|stat| stat.czxid))),
                _ => None,
            }));
        }
        // The replies may have come from another tree.
        let checks: Vec<_> = self.pins.iter().map(|(path, pin)| pin.sync(conn, path)).collect();
        if try_join_all(checks).await.is_ok() {
            // Without these lines, undo goes by the data and the version.
            let _ = file.add_found(found);
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        match (self.file.take(), self.ending) {
            (Some(file), Some(ending)) => file.end(ending),
            (Some(file), None) => file.discard(),
            (None, _) => {}
        }
    }
}

/// What the command line says about a copy.
pub(crate) struct Request<'a> {
    pub(crate) options: &'a SyncOptions,
    pub(crate) guards: GuardArgs,
    pub(crate) args: &'a PlanArgs,
    /// The target as the user has named it.
    pub(crate) subject: &'a str,
}

/// Asks if a copy that is not confirmed would overwrite many nodes.
async fn confirm_overwrites(
    source: &Cut<'_>,
    target: &Subtree<'_>,
    options: &SyncOptions,
) -> Result<(), Error> {
    let mut plan = options.clone();
    plan.dry_run = true;
    let mut count = 0;
    let overwrites = |step| count += usize::from(matches!(step, Step::Set(_) | Step::AclSet(_)));
    zkcells_change::sync(source, target, &plan, overwrites).await?;
    if count > MAX_UNCONFIRMED_NODES {
        print_message(format!(
            "plan: {} overwritten; --dry-run lists them",
            counted(count, "node")
        ));
        prompt::confirm_plan("apply this plan?").await?;
    }
    Ok(())
}

/// Syncs, and prints the plan or a summary. Returns the number of changes.
pub(crate) async fn run(
    context: &mut Context,
    source: &Location,
    target: &Location,
    request: Request<'_>,
) -> Result<usize, Stop> {
    let guards = request.guards;
    let mut options = request.options.clone();
    let target = target.subtree().ok_or_else(|| not_a_node(""))?;
    let wants_versions =
        options.aspects.versions == Versions::All || !options.versions_of.is_empty();
    if wants_versions && !source.has_stats() {
        return Err(no_versions());
    }
    let cut = guards.cut(source, &options).await?;
    // 0 if the source does not say.
    let nodes = source.node_count().max(cut.nodes());
    if !options.dry_run {
        guards.check_steps(&cut, &target, &options).await?;
        if !request.args.confirm.yes && !(1..=MAX_UNCONFIRMED_NODES).contains(&nodes) {
            confirm_overwrites(&cut, &target, &options).await?;
        }
    }
    let mut recorder = Recorder::begin(context, &cut, &target, &request).await?;
    options.report_differences = recorder.is_on();
    let id = recorder.file.as_ref().map(|file| file.id);
    let mut summary = Summary {
        is_plan: options.dry_run,
        is_finished: false,
        advice: RERUN,
        undo_hint: String::new(),
        counts: StepCounts::default(),
        consistency: cut.consistency(),
    };
    let progress = Progress::new("nodes");
    progress.add_total(nodes);
    let mut printed = Ok(());
    let mut steps = 0;
    let synced = zkcells_change::try_sync(&cut, &target, &options, |step| {
        let (count, action, path) = match &step {
            Step::Compared => {
                progress.add(1);
                return Ok(());
            }
            Step::Differs(pair) if pair.source.is_none() && options.keep_extra => return Ok(()),
            Step::Differs(pair) => {
                summary.name_change(&recorder);
                return recorder.add(Edit::of_pair((**pair).clone()));
            }
            Step::Deleting => {
                return recorder.file.as_mut().map_or(Ok(()), JournalFile::begin_deletes);
            }
            Step::Created(path) => (&mut summary.counts.created, "create", path),
            Step::Set(path) => (&mut summary.counts.set, "set", path),
            Step::AclSet(path) => (&mut summary.counts.acls, "acl", path),
            Step::CounterRaised(path, _) => (&mut summary.counts.counters, "counter", path),
            Step::VersionRaised(path, _) => (&mut summary.counts.versions, "version", path),
            Step::Deleted(path) => (&mut summary.counts.deleted, "delete", path),
            Step::Ephemeral(_) => {
                summary.counts.ephemerals += 1;
                return Ok(());
            }
            Step::Skipped(err) => {
                context.count_difference();
                context.print(err.clone());
                summary.counts.skipped += 1;
                return Ok(());
            }
            _ => return Ok(()),
        };
        *count += 1;
        summary.name_change(&recorder);
        recorder.ending = Some(Ending::Failed);
        let by = steps_of(&step);
        steps += u64::from(by.unwrap_or(0));
        if printed.is_ok() {
            let outcome = (!options.dry_run).then_some(CellOutcome::Changed.name());
            printed = context.out.item(|| {
                report::item(path, action)
                    .with("outcome", outcome)
                    .with("change", id)
                    .with("by", by)
            });
        }
        if printed.is_ok() && options.dry_run {
            let by = by.map(|by| format!(" +{by}")).unwrap_or_default();
            printed = context.out.line(format!("{action:8}{}{by}", display_name(path)));
        }
        Ok(())
    });
    let synced = synced.await;
    let printed = printed.and(context.out.flush());
    if synced.as_ref().is_err_and(|err| !err.may_have_applied()) && summary.counts.changes() == 0 {
        // Nothing has changed, so only the error is printed: an unfinished plan has no summary.
        summary.is_plan = true;
        recorder.ending = None;
    }
    if recorder.ending.is_some() && !synced.as_ref().is_err_and(is_in_doubt) {
        recorder.settle(target.conn).await;
    }
    if recorder.irreversible > MAX_WARNINGS {
        let more = counted(recorder.irreversible - MAX_WARNINGS, "more node");
        print_message(format!("the same holds for {more}"));
    }
    synced.inspect_err(|err| summary.advice = advice_after(err))?;
    summary.is_finished = true;
    if summary.counts.changes() == 0 {
        summary.undo_hint.clear();
        recorder.ending = None;
    } else {
        recorder.ending = Some(Ending::Done);
    }
    if options.dry_run && steps > guards.max_steps {
        print_message(format!("{}; {}", cost(steps), advice_for(steps)));
    } else if options.dry_run && steps > 0 {
        print_message(cost(steps));
    }
    context.count_success();
    printed.map(|()| summary.counts.changes())
}

/// The end of the summary of a copy that was interrupted.
const RERUN: &str = "; run the command again to finish";

/// Returns the end of the summary of a copy that `err` has stopped. Most errors would stop it again.
fn advice_after(err: &Error) -> &'static str {
    if is_in_doubt(err) { RERUN } else { "" }
}

/// Whether writes may still arrive after `err`.
fn is_in_doubt(err: &Error) -> bool {
    err.is_unavailable() || err.kind() == ErrorKind::OutcomeUnknown
}

/// The number of sync steps of each kind, for the summary line.
#[derive(Default)]
struct StepCounts {
    created: usize,
    set: usize,
    acls: usize,
    counters: usize,
    versions: usize,
    deleted: usize,
    ephemerals: usize,
    skipped: usize,
}

impl StepCounts {
    fn changes(&self) -> usize {
        self.created + self.set + self.acls + self.counters + self.versions + self.deleted
    }
}

/// Prints the summary line on drop, so that an interrupted sync prints one too.
struct Summary {
    is_plan: bool,
    is_finished: bool,
    /// What to do if the sync is not finished.
    advice: &'static str,
    undo_hint: String,
    counts: StepCounts,
    consistency: Consistency,
}

impl Summary {
    /// Adds the number of the change. Before the first write, a later change could still get that number.
    fn name_change(&mut self, recorder: &Recorder) {
        if recorder.ending.is_none() {
            self.undo_hint = executor::undo_hint(recorder.file.as_ref());
        }
    }
}

impl Drop for Summary {
    fn drop(&mut self) {
        let StepCounts { created, set, acls, counters, versions, deleted, ephemerals, skipped } =
            self.counts;
        let counts = [
            ("created", created),
            ("set", set),
            ("with a new ACL", acls),
            ("with a raised counter", counters),
            ("with a raised version", versions),
            ("deleted", deleted),
            ("ephemeral left out", ephemerals),
            ("skipped", skipped),
        ];
        let counts = counts.into_iter().filter(|(_, count)| *count > 0);
        let counts: Vec<_> = counts.map(|(name, count)| format!("{count} {name}")).collect();
        let counts = if counts.is_empty() { "no changes".into() } else { counts.join(", ") };
        let partial = if skipped > 0 { " (partial)" } else { "" };
        let source = match &self.consistency {
            Consistency::At(zxids) if !zxids.is_empty() => {
                format!("; source at {}", zxids_text(zxids))
            }
            _ => String::new(),
        };
        match (self.is_plan, self.is_finished) {
            (true, true) => print_message(format!("plan{partial}: {counts}{source}")),
            (true, false) => {}
            (false, true) => {
                print_message(format!("done{partial}: {counts}{source}{}", self.undo_hint))
            }
            (false, false) => {
                let Summary { advice, undo_hint, .. } = &*self;
                let confirmed =
                    if self.counts.changes() == 0 { "no write was confirmed" } else { &counts };
                print_message(format!(
                    "stopped: {confirmed}, and more may have been written{advice}{undo_hint}"
                ));
            }
        }
    }
}
