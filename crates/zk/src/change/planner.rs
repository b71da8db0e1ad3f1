//! `Planner`: collects the edits of a subcommand, and hands them to the executor.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{OptionFuture, join_all};
use futures::stream::{self, StreamExt as _};
use zkcells::tree::Entry;
use zkcells::unstable::Backoff;
use zkcells::unstable::tree::TreePin;
use zkcells::{CellName, Conn, CreateOptions, Error, ErrorKind, ZkPath};
use zkcells_change::journal::{Change, Header, Kind};
use zkcells_change::rollout::{Edit, Plan, PlanAge, Rollout, missing_ancestors};
use zkcells_change::{Depth, Fingerprint};

use super::executor::{self, Consent, Executed, Proposal};
use super::report::View;
use super::targets::{Matches, cell_of, has_cell_wildcard};
use super::{PlanArgs, identity};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::address;
use crate::input::read_ahead::ReadAhead;
use crate::term::names::with_parent_hint;
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// The most bytes of a whole plan.
pub(crate) const MAX_PLAN_BYTES: usize = 256 << 20;
/// How many nodes or subtrees are read for a plan at the same time.
const MAX_CONCURRENT_NODES: usize = 512;
const MAX_CONCURRENT_TREES: usize = 32;
/// The most errors that are printed about cells and nodes that cannot take a change.
const MAX_FAILURES: usize = 5;
/// After this many conflicts in a row, the nodes of a change count as busy.
const MAX_CONFLICTS_OF_QUIET_NODES: u32 = 5;

/// What a plan has found at a path.
pub(crate) enum Found {
    Node(Entry),
    Missing,
    /// The permission to write does not include the permission to read.
    Unreadable(Error),
}

/// Returns the edit for a path, given its position and what is there.
pub(crate) type EditOf<'a> =
    dyn FnMut(usize, &ZkPath, Found) -> Result<Option<Edit>, Error> + Send + 'a;

/// What becomes of the missing parents of a new node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parents {
    Created,
    Required,
    /// The change creates no node, so parents are not read.
    Irrelevant,
}

impl Parents {
    pub(crate) fn created_if(flag: bool) -> Self {
        if flag { Parents::Created } else { Parents::Required }
    }
}

/// What one attempt has read.
#[derive(Default)]
struct Draft {
    plan: Plan,
    bytes: usize,
    /// The cells that were read, with or without edits.
    cells: Vec<String>,
    /// The errors that stop the change, unless it may be partial.
    failures: Vec<Error>,
    reads: Vec<Fingerprint>,
    /// The nodes that are written, but not shown.
    hidden: HashSet<ZkPath>,
}

enum State {
    Open,
    /// The nodes are as this plan wants them.
    Applied(Plan),
    NotApplied,
}

/// A change while it is planned.
///
/// A subcommand adds edits and calls [`run`](Self::run). If it can plan again, it repeats its reads and
/// [`execute`](Self::execute) while the planner [is open](Self::is_open), so that a small change is retried after a conflict.
pub(crate) struct Planner<'a> {
    pub(crate) args: &'a PlanArgs,
    pub(crate) conn: Arc<dyn Conn>,
    pub(crate) consent: Consent,
    /// The subcommand's main arguments, for the journal.
    subject: String,
    /// The tree of each cell, as it was before its first read.
    pins: HashMap<String, TreePin>,
    draft: Draft,
    state: State,
    conflicts: u32,
    /// The plan of the last attempt, and its error.
    last_conflict: Option<(Plan, Error)>,
    backoff: Backoff,
    start: Instant,
}

impl<'a> Planner<'a> {
    pub(crate) fn new(conn: Arc<dyn Conn>, args: &'a PlanArgs, subject: &str) -> Self {
        // The user cannot know which cells a wildcard matches.
        let mut paths = subject.split(' ').map(address::path);
        let always_asks = paths.any(|path| path.starts_with('/') && has_cell_wildcard(path));
        Planner {
            args,
            conn,
            consent: Consent { always_asks, ..Consent::default() },
            subject: subject.into(),
            pins: HashMap::new(),
            draft: Draft::default(),
            state: State::Open,
            conflicts: 0,
            last_conflict: None,
            backoff: Backoff::new(Duration::from_millis(2), Duration::from_millis(200)),
            start: Instant::now(),
        }
    }

    /// Whether the change has yet to be planned, for the first time or after a conflict.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.state, State::Open)
    }

    /// Returns the plan if it was applied. Its sequential nodes have their numbers.
    pub(crate) fn applied(&self) -> Option<&Plan> {
        if let State::Applied(plan) = &self.state { Some(plan) } else { None }
    }

    /// Whether other clients write the nodes so often that a conditional write keeps failing.
    ///
    /// The caller may then write blindly. That is not worth a question, because undo would leave such nodes anyway.
    pub(crate) fn gives_up_on_conditions(&mut self) -> bool {
        let is_busy = self.conflicts >= MAX_CONFLICTS_OF_QUIET_NODES && !self.args.is_rollout();
        self.consent.accepts_irreversible |= is_busy;
        is_busy
    }

    /// Notes that a cell or a node cannot take the change.
    pub(crate) fn fail(&mut self, err: Error) {
        let is_known =
            |known: &Error| known.is_unavailable() && cell_of(known.path()) == cell_of(err.path());
        if !self.draft.failures.iter().any(is_known) {
            self.draft.failures.push(err);
        }
    }

    /// Notes the failures of `matches`, and returns its paths.
    pub(crate) fn paths_of(&mut self, matches: Matches) -> Vec<ZkPath> {
        matches.failures.into_iter().for_each(|err| self.fail(err));
        matches.paths
    }

    pub(crate) fn has_failures(&self) -> bool {
        !self.draft.failures.is_empty()
    }

    /// Adds the edits for the node or subtree `path`.
    pub(crate) fn add(&mut self, path: &ZkPath, edits: Result<Vec<Edit>, Error>) {
        match edits {
            Ok(edits) => {
                let draft = &mut self.draft;
                let cell = cell_of(path.as_str());
                if !draft.cells.iter().rev().any(|known| known == cell) {
                    draft.cells.push(cell.into());
                }
                draft.bytes += edits.iter().map(Edit::size).sum::<usize>();
                if draft.bytes <= MAX_PLAN_BYTES {
                    draft.plan.extend(edits);
                }
            }
            Err(err) if err.path().is_empty() => self.fail(err.at(path)),
            Err(err) => self.fail(err),
        }
    }

    /// Makes the result of `read` the whole plan, as one transaction in the cell of `path`.
    pub(crate) async fn add_transaction(
        &mut self,
        path: &ZkPath,
        read: impl Future<Output = Result<Vec<Edit>, Error>>,
    ) -> Result<(), Error> {
        let edits = self.while_pinning(std::slice::from_ref(path), read).await?;
        self.draft.plan = Plan::transaction(edits);
        Ok(())
    }

    /// Leaves the edits of `paths` out of all that is shown. They are bookkeeping, which the user has not asked for.
    pub(crate) fn hide(&mut self, paths: impl IntoIterator<Item = ZkPath>) {
        self.draft.hidden.extend(paths);
    }

    /// Runs `reads` concurrently, and adds the edits that each returns for its path. They read down to `depth`.
    pub(crate) async fn add_all<F>(&mut self, reads: Vec<(ZkPath, F)>, depth: Depth)
    where
        F: Future<Output = Result<Vec<Edit>, Error>>,
    {
        let (paths, reads): (Vec<_>, Vec<_>) = reads.into_iter().unzip();
        self.depend_on(&paths, depth).await;
        let results = self.while_pinning(&paths, read_edits(reads, depth)).await;
        for (path, edits) in paths.iter().zip(results) {
            self.add(path, edits);
        }
    }

    /// Reads the nodes `paths` in batches, and adds the edit that `edit_of` returns for each of them and its position.
    pub(crate) async fn add_nodes(
        &mut self,
        paths: &[ZkPath],
        parents: Parents,
        edit_of: &mut EditOf<'_>,
    ) {
        self.depend_on(paths, Depth::Node).await;
        let conn = self.conn.clone();
        let may_be_new = if parents == Parents::Irrelevant { &[] } else { paths };
        let reads = futures::future::join(
            read_nodes(conn.clone(), paths, edit_of),
            missing_ancestors(&*conn, may_be_new),
        );
        let (results, mut missing) = self.while_pinning(paths, reads).await;
        let new = results.iter().flatten().flatten().filter(|edit| missing.contains(edit.path()));
        let new_parents: HashMap<_, _> =
            new.map(|edit| (edit.path().clone(), edit.clone())).collect();
        for (path, result) in paths.iter().zip(results) {
            let edits = result.and_then(|edit| match edit {
                Some(create @ Edit::Create(_)) => {
                    with_ancestors(create, parents, &mut missing, &new_parents)
                }
                edit => Ok(Vec::from_iter(edit)),
            });
            self.add(path, edits);
        }
    }

    /// Makes a saved plan fail if one of `paths` changes. Call it before they are read.
    ///
    /// With `--check`, the paths in a canary count for unsaved plans, too.
    pub(crate) async fn depend_on(&mut self, paths: &[ZkPath], depth: Depth) {
        let PlanArgs { save, first, check, .. } = self.args;
        let is_canary =
            |path: &ZkPath| check.is_some() && first.iter().any(|it| it == cell_of(path.as_str()));
        let paths: Vec<_> = paths.iter().filter(|path| save.is_some() || is_canary(path)).collect();
        let conn = self.conn.clone();
        let reads: Vec<_> =
            paths.iter().map(|path| Fingerprint::take(&*conn, path, depth)).collect();
        let reads: Vec<_> = stream::iter(reads).buffered(concurrency(depth)).collect().await;
        for read in reads {
            match read {
                Ok(read) => self.draft.reads.push(read),
                Err(err) => self.fail(err),
            }
        }
    }

    /// Pins the cells of `paths` in the same round trip in which `read` begins.
    async fn while_pinning<T>(&mut self, paths: &[ZkPath], read: impl Future<Output = T>) -> T {
        let mut firsts = BTreeMap::new();
        for path in paths.iter().filter(|_| !self.args.confirm.dry_run) {
            if !self.pins.contains_key(cell_of(path.as_str())) {
                firsts.entry(cell_of(path.as_str())).or_insert(path);
            }
        }
        let pins: Vec<_> = firsts.values().map(|path| TreePin::take(&*self.conn, path)).collect();
        let (pins, value) = tokio::join!(join_all(pins), read);
        for (cell, pin) in firsts.into_keys().zip(pins) {
            // The reads report a cell that is down.
            self.pins.extend(pin.ok().map(|pin| (cell.to_owned(), pin)));
        }
        value
    }

    /// Whether the plan would change a node that is shown.
    pub(crate) fn has_changes(&self) -> bool {
        self.draft.plan.edits().any(|edit| !self.draft.hidden.contains(edit.path()))
    }

    /// Executes the plan once. Returns whether the nodes are now as it wants them.
    pub(crate) async fn run(mut self, context: &mut Context) -> Result<bool, Stop> {
        self.execute(context).await?;
        match self.last_conflict.take().filter(|_| self.is_open()) {
            Some((_, err)) => Err(err.into()),
            None => Ok(self.applied().is_some()),
        }
    }

    /// Executes the plan. The planner stays open if another client has got in the way of a change that asks nothing.
    pub(crate) async fn execute(&mut self, context: &mut Context) -> Result<(), Stop> {
        self.state = State::NotApplied;
        let mut draft = std::mem::take(&mut self.draft);
        let left_out = draft.check_failures(context, self.args)?;
        if let Some((plan, err)) = self.last_conflict.take()
            && plan.edits().eq(draft.plan.edits())
        {
            // Nothing has changed, so the cause was not another client.
            return Err(err.into());
        }
        let proposal = self.propose(context, draft).await?;
        match executor::execute(context, &self.conn, proposal, self.args).await? {
            Executed::Applied(plan) => self.state = State::Applied(plan),
            Executed::NotApplied => {}
            Executed::Conflict(_, err)
                if !left_out.is_empty() || self.start.elapsed() > context.timeout =>
            {
                return Err(err.into());
            }
            Executed::Conflict(plan, err) => {
                self.last_conflict = Some((plan, err));
                self.conflicts += 1;
                self.state = State::Open;
                tokio::time::sleep(self.backoff.next_delay()).await;
            }
        }
        if !left_out.is_empty() {
            let advice = if self.args.partial {
                "repeat the command for the rest"
            } else {
                "this plan needs --partial"
            };
            print_message(format!("left out: {}; {advice}", left_out.join(" ")));
        }
        Ok(())
    }

    async fn propose(&mut self, context: &Context, draft: Draft) -> Result<Proposal, Stop> {
        let Draft { mut plan, cells, reads, hidden, .. } = draft;
        let schedule = self.args.schedule();
        if let Some(name) = schedule.first.iter().find(|name| !cells.contains(name)) {
            let err = Error::new("", "--first", ErrorKind::BadArguments);
            return Err(Stop::Usage(
                err.with_detail(format!("the change is not for a cell named {name}")),
            ));
        }
        drop_local_duplicates(context, &mut plan);
        plan.put_counters_last();
        plan.put_first(&schedule.first);
        let planned: HashSet<&str> = plan.cells().iter().map(|plan| plan.cell.as_str()).collect();
        let unchanged = cells.into_iter().filter(|cell| !planned.contains(cell.as_str())).collect();
        let mut header = Header::new(executor::title(context, &self.subject), Kind::of(&plan));
        header.schedule = schedule;
        let mut trees = BTreeMap::new();
        if !self.args.confirm.dry_run {
            let firsts = plan.cells().iter().filter_map(|cell| cell.edits.first());
            let firsts: Vec<_> = firsts.map(|edit| identity::existing_path(edit.path())).collect();
            self.while_pinning(&firsts, std::future::ready(())).await;
            let is_stored = self.args.save.is_some() || !self.args.no_undo;
            let described = is_stored.then(|| {
                identity::trees_of(context, &*self.conn, &self.subject, &plan, &self.pins)
            });
            trees = OptionFuture::from(described).await.transpose()?.unwrap_or_default();
        }
        let mut rollout = Rollout::new(plan);
        self.pins.iter().for_each(|(cell, pin)| rollout.set_pin(cell, pin.clone()));
        Ok(Proposal {
            change: Change { header, trees, reads, rollout },
            view: View { unchanged, hidden },
            consent: self.consent,
            age: PlanAge::JustRead,
        })
    }
}

impl Draft {
    /// Reports the failures, and returns what they leave out. Returns an error if they stop the change.
    fn check_failures(
        &mut self,
        context: &mut Context,
        args: &PlanArgs,
    ) -> Result<Vec<String>, Stop> {
        let stop = |kind, why: String| Err(Stop::Failed(Error::from(kind).with_detail(why)));
        if self.bytes > MAX_PLAN_BYTES {
            let why = format!(
                "a plan holds at most {} MiB; change fewer nodes at a time",
                MAX_PLAN_BYTES >> 20
            );
            return stop(ErrorKind::TooLarge, why);
        }
        // The subcommand has reported arguments that it could not use.
        if self.failures.is_empty() && (!context.has_failed() || self.plan.is_empty()) {
            return Ok(Vec::new());
        }
        let mut failures = std::mem::take(&mut self.failures);
        let down: BTreeSet<String> = failures
            .iter()
            .filter(|err| err.is_unavailable())
            .map(|err| cell_of(err.path()).into())
            .collect();
        self.cells.retain(|cell| !down.contains(cell));
        if self.cells.is_empty() && failures.len() == 1 {
            return Err(Stop::Failed(failures.remove(0)));
        }
        failures.iter().take(MAX_FAILURES).for_each(|err| context.print(err.clone()));
        if let Some(more) = failures.get(MAX_FAILURES..).filter(|more| !more.is_empty()) {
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
        if self.cells.is_empty() {
            return stop(ErrorKind::Cancelled, "nothing was changed".into());
        }
        if !args.partial && !args.confirm.dry_run {
            return stop(
                ErrorKind::Cancelled,
                "nothing was changed; add --partial to change the rest".into(),
            );
        }
        context.count_difference();
        if !down.is_empty() {
            let kept = self.plan.cells().iter().filter(|plan| !down.contains(&plan.cell));
            self.plan = kept.flat_map(|plan| plan.edits.clone()).collect();
            self.reads.retain(|read| !down.contains(cell_of(&read.path)));
        }
        let mut left_out = Vec::from_iter(down);
        let nodes = failures.iter().filter(|err| !err.is_unavailable()).count();
        left_out.extend((nodes > 0).then(|| "what has failed above".into()));
        Ok(left_out)
    }
}

fn concurrency(depth: Depth) -> usize {
    if depth == Depth::Node { MAX_CONCURRENT_NODES } else { MAX_CONCURRENT_TREES }
}

/// Returns the results of `reads` in order. It stops reading when they are too large for a plan.
async fn read_edits<F>(reads: Vec<F>, depth: Depth) -> Vec<Result<Vec<Edit>, Error>>
where
    F: Future<Output = Result<Vec<Edit>, Error>>,
{
    let progress = Progress::new("paths planned");
    progress.add_total(reads.len());
    let mut pending = stream::iter(reads).buffered(concurrency(depth));
    let mut results = Vec::new();
    let mut bytes = 0;
    while bytes <= MAX_PLAN_BYTES
        && let Some(edits) = pending.next().await
    {
        progress.add(1);
        bytes += edits.iter().flatten().map(Edit::size).sum::<usize>();
        results.push(edits);
    }
    results
}

/// Like [`read_edits`], for one edit of each of the nodes `paths`.
async fn read_nodes(
    conn: Arc<dyn Conn>,
    paths: &[ZkPath],
    edit_of: &mut EditOf<'_>,
) -> Vec<Result<Option<Edit>, Error>> {
    let progress = Progress::new("paths planned");
    progress.add_total(paths.len());
    let mut ahead = ReadAhead::new(conn, paths.to_vec());
    let mut results = Vec::new();
    let mut bytes = 0;
    for (position, path) in paths.iter().enumerate() {
        let Some(read) = ahead.next().await.filter(|_| bytes <= MAX_PLAN_BYTES) else { break };
        progress.add(1);
        let is_cell = path.components().count() == 2;
        let found = match read {
            Ok(node) => Ok(Found::Node(Entry::new(path.clone(), node.data, node.stat))),
            Err(err) if err.kind() == ErrorKind::NoNode => Ok(Found::Missing),
            Err(err) if err.kind() == ErrorKind::NoCellRoot && is_cell => Ok(Found::Missing),
            Err(err) if err.kind() == ErrorKind::NoAuth => Ok(Found::Unreadable(err)),
            Err(err) => Err(err),
        };
        let edit = found.and_then(|found| edit_of(position, path, found));
        bytes += edit.iter().flatten().map(Edit::size).sum::<usize>();
        results.push(edit);
    }
    results
}

/// Returns `create` after the creates of its `missing` ancestors, which are then no longer missing.
///
/// `new_parents` has the creates of those that the same change names.
fn with_ancestors(
    create: Edit,
    parents: Parents,
    missing: &mut BTreeSet<ZkPath>,
    new_parents: &HashMap<ZkPath, Edit>,
) -> Result<Vec<Edit>, Error> {
    let path = create.path().clone();
    let mut edits = vec![create];
    for ancestor in
        std::iter::successors(path.parent(), ZkPath::parent).filter(|it| missing.contains(it))
    {
        edits.push(match new_parents.get(&ancestor) {
            Some(named) => named.clone(),
            None if parents == Parents::Created => {
                Edit::create(ancestor, Bytes::new(), CreateOptions::default())
            }
            None => return Err(with_parent_hint(Error::new("", &path, ErrorKind::NoNode), &path)),
        });
    }
    for edit in &edits {
        missing.remove(edit.path());
    }
    edits.reverse();
    Ok(edits)
}

/// Drops the edits below `/zk/local` that `plan` also has under the real name of that cell.
fn drop_local_duplicates(context: &Context, plan: &mut Plan) {
    let Ok(real) = context.cells.resolve(&CellName::local()) else { return };
    let edits_of =
        |cell: &str| plan.cells().iter().find(|plan| plan.cell == cell).map(|plan| &plan.edits);
    let (Some(real_edits), Some(_), false) =
        (edits_of(real.as_str()), edits_of("local"), real.is_local())
    else {
        return;
    };
    let key =
        |edit: &Edit| (edit.name(), edit.path().components().skip(2).collect::<Vec<_>>().join("/"));
    let known: HashSet<_> = real_edits.iter().map(key).collect();
    let is_duplicate =
        |edit: &&Edit| cell_of(edit.path().as_str()) == "local" && known.contains(&key(edit));
    *plan = plan.edits().filter(|edit| !is_duplicate(edit)).cloned().collect();
}
