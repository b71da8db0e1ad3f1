//! `Planner`: collects the edits of a subcommand, and hands them to the executor.
//!
//! - A *pin* ([`TreePin`]) identifies the tree of a cell before it is read, so that no write reaches another tree.
//! - A *canary* is a cell named by `--first`, on which a rollout is tried before the others.
//! - A [`Fingerprint`] is a hash of nodes that were read. It shows later whether they have changed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{join_all, join4};
use futures::stream::{self, StreamExt as _};
use zkcells::internal::tree::{Scope, TreePin};
use zkcells::internal::{Backoff, Namespace};
use zkcells::tree::Entry;
use zkcells::{Acl, CellName, Conn, ConnExt as _, Error, ErrorKind, Node, Stat, ZkPath};
use zkcells_change::executor::{Consent, Proposal};
use zkcells_change::fields::FieldName;
use zkcells_change::journal::{Change, Header, Journal, Kind};
use zkcells_change::new_acls::{NewAcls, read_parent_acls};
use zkcells_change::origins::Origins;
use zkcells_change::rollout::{Edit, Plan, PlanAge, Rollout, add_acls_to_sets, missing_ancestors};
use zkcells_change::rules::AclOrigin;
use zkcells_change::slashes::{FinalSlash, Slashed};
use zkcells_change::{Depth, Fingerprint};

use super::canaries::{self, Unchanged};
use super::data::Compute;
use super::draft::Draft;
use super::guards::CopyKind;
use super::identity::{self, Pins};
use super::new_parents::{NewParents, Parents};
use super::report::{UNLESS_IT_APPENDS, View};
use super::targets::{Matches, cell_of, has_cell_wildcard};
use super::terminal::{self, Approved, Executed};
use super::{PlanArgs, earlier_runs};
use crate::context::Context;
use crate::copy_advice::name_source;
use crate::exit::{PARTIAL, Stop};
use crate::input::data_reader::DataReader;
use crate::input::target::PathArgs;
use crate::input::{address, target};
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// A change of up to this many nodes reads them all in one round trip, and is sent without a comparison.
const MAX_SMALL_NODES: usize = 32;
/// The most characters of the arguments in the title of a change.
const MAX_TITLE_CHARS: usize = 200;
/// How many nodes or subtrees are read for a plan at the same time.
const MAX_CONCURRENT_NODES: usize = 512;
const MAX_CONCURRENT_TREES: usize = 32;
/// The range of the pauses between attempts after conflicts.
const MIN_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(200);
/// After this many conflicts in a row, the nodes of a change count as busy.
const MAX_CONFLICTS_OF_QUIET_NODES: u32 = 5;

/// What a plan has found at a path.
pub(crate) enum Found {
    Node(Entry),
    Missing,
    /// The ACL denies reads. It may still allow a write.
    Unreadable(Error),
}

/// Returns the edit for a path, given its position and what is there.
pub(crate) type EditOf<'a> =
    dyn FnMut(usize, &ZkPath, Found) -> Result<Option<Edit>, Error> + Send + 'a;

impl Parents {
    pub(crate) fn created_if(flag: bool) -> Self {
        if flag { Parents::Created } else { Parents::Required }
    }
}

enum State {
    /// The first state, and the state after a conflict that is retried. Only `execute` leaves it.
    NeedsAttempt,
    /// The nodes are as the plan of this rollout wants them.
    Applied(Box<Rollout>),
    /// The plan was only shown, or has failed.
    NotApplied,
}

/// What a subcommand says about its change, besides the edits.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeKind {
    /// The subcommand's main arguments, for the journal. If they name cells by a wildcard, the plan is always shown.
    pub(crate) subject: String,
    pub(crate) consent: Consent,
    /// The ACL of `--acl`, or empty.
    pub(crate) stated_acl: Vec<Acl>,
    /// Where the other ACLs come from.
    pub(crate) acl_origin: AclOrigin,
    /// Whether the arguments select whole subtrees, so that a final slash needs a review even if the plan only creates.
    pub(crate) selects_subtrees: bool,
    /// Whether the connection leads to the quotas of the paths.
    pub(crate) is_for_quotas: bool,
    /// What it copies. The missing parents of copies may inherit an ACL.
    pub(crate) copy_kind: CopyKind,
    /// Whether it is a patch that would change its own result again.
    pub(crate) is_by_position: bool,
    /// Whether a failure in a mirror's read-only copy says where to write instead. That would mislead if the change
    /// also reads nodes that it does not write.
    pub(crate) names_mirror_sources: bool,
    /// The fields that the command line names.
    pub(crate) named_fields: Vec<FieldName>,
}

impl ChangeKind {
    /// Returns an ordinary change with this `subject`.
    pub(crate) fn of(subject: impl Into<String>) -> Self {
        ChangeKind { subject: subject.into(), ..ChangeKind::default() }
    }
}

/// A change while it is planned.
///
/// A subcommand adds edits and calls [`run`](Self::run). If it can plan again, it repeats its reads and
/// [`execute`](Self::execute) while the planner [needs an attempt](Self::needs_attempt), so that a small change is retried after a conflict.
pub(crate) struct Planner<'a> {
    args: &'a PlanArgs,
    conn: Arc<dyn Conn>,
    kind: ChangeKind,
    new_acls: NewAcls,
    /// Whether data is copied without its ACLs, so that the plan must mask all values.
    drops_acls: bool,
    origins: Arc<Origins>,
    /// Which cells without edits already have the change.
    unchanged: Unchanged,
    /// The paths that a delete with a check spells out, and that may be gone already.
    named_deletes: Vec<ZkPath>,
    /// The existing parents of what a delete with a check matches. An earlier run may have emptied them.
    deleted_below: Vec<ZkPath>,
    /// The tree of each cell, as it was before its first read.
    pins: Pins,
    draft: Draft,
    state: State,
    conflicts: u32,
    /// The plan of the last attempt, and its error.
    last_conflict: Option<(Plan, Error)>,
    backoff: Backoff,
    start: Instant,
}

impl<'a> Planner<'a> {
    pub(crate) fn new(
        context: &Context,
        conn: Arc<dyn Conn>,
        args: &'a PlanArgs,
        mut kind: ChangeKind,
    ) -> Self {
        // The user cannot know which cells a wildcard matches.
        let mut paths = kind.subject.split(' ').map(address::path);
        kind.consent.always_asks |=
            paths.any(|path| path.starts_with('/') && has_cell_wildcard(context.namespace(), path));
        if !kind.stated_acl.is_empty() {
            kind.acl_origin = AclOrigin::Requested;
        }
        let mut new_acls = context.new_acls(&conn);
        new_acls.stated.clone_from(&kind.stated_acl);
        Planner {
            args,
            conn,
            kind,
            new_acls,
            drops_acls: false,
            origins: Arc::default(),
            unchanged: Unchanged::IfNodeExists,
            named_deletes: Vec::new(),
            deleted_below: Vec::new(),
            pins: HashMap::new(),
            draft: Draft::default(),
            state: State::NeedsAttempt,
            conflicts: 0,
            last_conflict: None,
            backoff: Backoff::new(MIN_BACKOFF, MAX_BACKOFF),
            start: Instant::now(),
        }
    }

    /// Returns the connection on which the change is made.
    pub(crate) fn conn(&self) -> Arc<dyn Conn> {
        self.conn.clone()
    }

    fn namespace(&self) -> Namespace {
        self.new_acls.namespace()
    }

    /// Notes that data is copied without its ACLs. The plan then masks all values, because any may be private.
    pub(crate) fn note_dropped_acls(&mut self) {
        self.drops_acls = true;
    }

    /// Returns what the sources of the copies allow, so that more can be added.
    pub(crate) fn origins(&mut self) -> &mut Origins {
        Arc::make_mut(&mut self.origins)
    }

    /// Fails if the plan repeats the patch `compute` of an earlier run, and would apply it twice.
    pub(super) fn check_repeat(
        &self,
        context: &Context,
        compute: Compute<'_>,
    ) -> Result<(), Error> {
        if !self.kind.is_by_position {
            return Ok(());
        }
        let mut header = Header::new(self.title(context), Kind::of(&self.draft.plan));
        header.arguments = Some(context.arguments.hash);
        earlier_runs::check_repeat(context, &header, &self.draft, compute)
    }

    /// Notes that the only write is blind because its node [is busy](Self::is_busy).
    ///
    /// That is not worth a prompt, because an undo would leave such a node alone anyway.
    pub(crate) fn note_blind_write(&mut self) {
        self.kind.consent.accepts_irreversible = true;
    }

    /// Whether the change has yet to be planned, for the first time or after a conflict.
    pub(crate) fn needs_attempt(&self) -> bool {
        matches!(self.state, State::NeedsAttempt)
    }

    /// Returns the plan if it was applied. Its sequential nodes have their numbers.
    pub(crate) fn applied(&self) -> Option<&Plan> {
        self.rollout().map(Rollout::plan)
    }

    /// Returns the rollout of the [applied](Self::applied) plan.
    pub(crate) fn rollout(&self) -> Option<&Rollout> {
        if let State::Applied(rollout) = &self.state { Some(rollout) } else { None }
    }

    /// Notes that the change deletes `nodes`, so that a cell which lacks them already has it.
    pub(crate) async fn set_deleted(&mut self, nodes: &PathArgs) {
        self.unchanged = Unchanged::Always;
        self.kind.consent.accepts_missing = nodes.force;
        if self.args.check.is_none() {
            return;
        }
        for text in nodes.paths.iter().map(|text| target::trimmed(text)) {
            let Ok(pattern) = target::pattern(text) else { continue };
            if nodes.force {
                self.named_deletes.extend(target::named_below(&pattern, ZkPath::root()));
            }
            let (parent, _) = text.rsplit_once('/').unwrap_or_default();
            if pattern.wildcard_depth() > 0
                && target::depth(parent) >= self.namespace().cell_depth()
                && let Ok(parents) = target::pattern(target::trimmed(&format!("{parent}/")))
            {
                let search = zkcells::internal::expand(&*self.conn, &parents).await;
                search.failed.into_iter().for_each(|it| self.fail(it.error.at(&it.prefix)));
                self.deleted_below.extend(search.found);
            }
        }
    }

    /// Returns the rule for the ACLs of new nodes.
    pub(crate) fn new_acls(&self) -> NewAcls {
        self.new_acls.clone()
    }

    /// Fails if `--acl` was given for a copy that keeps the ACLs of its source.
    pub(crate) fn refuse_stated_acl(&self) -> Result<(), Stop> {
        if self.kind.stated_acl.is_empty() {
            return Ok(());
        }
        Err(Stop::usage(
            "--acl",
            "a copy keeps the ACLs of its source; add --no-acl to replace them, \
             or create its missing parents first with zk touch -p --acl",
        ))
    }

    /// Whether other clients keep making conditional writes fail, so that only a blind write may succeed.
    pub(crate) fn is_busy(&self) -> bool {
        self.conflicts >= MAX_CONFLICTS_OF_QUIET_NODES && !self.args.is_rollout()
    }

    /// Notes that a cell or a node cannot take the change. A cell that is down is noted only once.
    pub(crate) fn fail(&mut self, err: Error) {
        self.draft.fail(err);
    }

    /// Notes the failures of `matches`, and returns its paths.
    pub(crate) fn paths_of(&mut self, matches: Matches) -> Vec<ZkPath> {
        matches.failures.into_iter().for_each(|err| self.fail(err));
        matches.paths
    }

    pub(crate) fn has_failures(&self) -> bool {
        self.draft.has_failures()
    }

    /// Whether so many `nodes` can be planned from reads that were made before they were added.
    ///
    /// A fingerprint must be older than the reads of its plan, and a small plan is sent without a comparison.
    pub(crate) fn accepts_earlier_reads(&self, nodes: usize) -> bool {
        self.args.save.is_none() && self.args.check.is_none() && nodes > MAX_SMALL_NODES
    }

    /// Notes that `path` was read, or why it could not be. Returns the value of `read`.
    pub(crate) fn accept<T>(&mut self, path: &ZkPath, read: Result<T, Error>) -> Option<T> {
        match read {
            Ok(value) => {
                let cell = cell_of(path.as_str());
                self.draft.add_cell(cell);
                if self.args.check.is_some() || self.args.first.iter().any(|name| name == cell) {
                    self.draft.canary_paths.push(path.clone());
                }
                return Some(value);
            }
            Err(err) if err.path().is_empty() => self.fail(err.at(path)),
            Err(err) => self.fail(err),
        }
        None
    }

    /// Returns the plan so far, for edits whose reads were [accepted](Self::accept).
    pub(crate) fn plan(&mut self) -> &mut Plan {
        &mut self.draft.plan
    }

    /// Adds the edits for the node or subtree `path`.
    pub(crate) fn add(&mut self, path: &ZkPath, edits: Result<Vec<Edit>, Error>) {
        let added = edits.and_then(|edits| self.draft.plan.try_extend(edits));
        self.accept(path, added);
    }

    /// Adds `text` to the summary of the change.
    pub(crate) fn note(&mut self, text: String) {
        if !self.draft.view.notes.contains(&text) {
            self.draft.view.notes.push(text);
        }
    }

    /// Makes the result of `read` the whole plan, as one transaction in the cell of `path`.
    pub(crate) async fn add_transaction(
        &mut self,
        path: &ZkPath,
        read: impl Future<Output = Result<Vec<Edit>, Error>>,
    ) -> Result<(), Error> {
        let edits = self.while_pinning(std::slice::from_ref(path), read).await?;
        self.accept(path, Ok(()));
        self.draft.read_nodes = edits.len();
        self.draft.plan = Plan::transaction(edits);
        Ok(())
    }

    /// Runs `reads` concurrently, and adds the edits that each returns for its path. They read down to `depth`.
    pub(crate) async fn add_all<F>(&mut self, reads: Vec<(ZkPath, F)>, depth: Depth)
    where
        F: Future<Output = Result<Vec<Edit>, Error>>,
    {
        self.read_all(reads, depth, |plan, edits| plan.try_extend(std::mem::take(edits))).await;
    }

    /// Runs `reads` concurrently, and returns the values of those that succeed. They read their paths down to `depth`.
    ///
    /// `add` moves the edits of each value to the plan at once, so that they do not pile up in memory.
    pub(crate) async fn read_all<T, F>(
        &mut self,
        reads: Vec<(ZkPath, F)>,
        depth: Depth,
        add: impl FnMut(&mut Plan, &mut T) -> Result<(), Error> + Send,
    ) -> Vec<(ZkPath, T)>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let paths: Vec<_> = reads.iter().map(|(path, _)| path.clone()).collect();
        self.depend_on(&paths, depth).await;
        self.run_reads(reads, depth, add).await
    }

    /// Like [`read_all`](Self::read_all), after the caller has called [`depend_on_scopes`](Self::depend_on_scopes).
    pub(super) async fn run_reads<T, F>(
        &mut self,
        reads: Vec<(ZkPath, F)>,
        depth: Depth,
        mut add: impl FnMut(&mut Plan, &mut T) -> Result<(), Error> + Send,
    ) -> Vec<(ZkPath, T)>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let (paths, reads): (Vec<_>, Vec<_>) = reads.into_iter().unzip();
        let progress = Progress::new("paths planned");
        progress.add_total(reads.len());
        let mut plan = std::mem::take(&mut self.draft.plan);
        let results = stream::iter(reads).buffered(concurrency(depth)).map(|result| {
            progress.add(1);
            let mut value = result?;
            add(&mut plan, &mut value).map(|()| value)
        });
        let results: Vec<_> = self.while_pinning(&paths, results.collect()).await;
        self.draft.plan = plan;
        let mut values = Vec::new();
        for (path, result) in paths.into_iter().zip(results) {
            values.extend(self.accept(&path, result).map(|value| (path, value)));
        }
        values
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
        let progress = Progress::new("paths planned");
        progress.add_total(paths.len());
        // A small change reads its ACLs with its data, so that `finish_draft` needs no round trip.
        let is_small = paths.len() <= MAX_SMALL_NODES;
        // If the nodes exist, their edits will need their ACLs.
        let mut ahead = if parents == Parents::Irrelevant && !is_small {
            DataReader::with_acls(conn.clone(), paths.to_vec())
        } else {
            DataReader::new(conn.clone(), paths.to_vec())
        };
        let acls = read_acls(&*conn, if is_small { paths } else { &[] });
        let above = may_be_new.iter().filter(|_| is_small).flat_map(|path| {
            // The parent of a sequential node is among `paths`.
            std::iter::successors(Some(path.clone()), ZkPath::parent)
        });
        let above = above.filter(|path| self.namespace().place(path).cell().is_some()).collect();
        let above = read_parent_acls(&*conn, above);
        let first = join4(ahead.next(), missing_ancestors(&*conn, may_be_new), acls, above);
        let (mut read, missing, acls, above) = self.while_pinning(paths, first).await;
        self.draft.parent_acls.extend(above);
        let mut acls = acls.into_iter();
        // If `paths` has both a new node and its new parent, the parent must be created first, with its own data. So
        // the creates are then collected, and added after the loop.
        let names_parents = paths.iter().any(|path| missing.contains(path));
        let mut creates = Vec::new();
        let rule_of_copies = (self.kind.copy_kind != CopyKind::Nothing).then(|| self.new_acls());
        let mut new_parents = NewParents::new(missing, parents, rule_of_copies);
        for (position, path) in paths.iter().enumerate() {
            let Some(node) = read else { break };
            progress.add(1);
            let found =
                found_at(self.namespace(), path, node, acls.next().flatten().or(ahead.take_acl()));
            match found.and_then(|found| edit_of(position, path, found)) {
                Ok(Some(create @ Edit::Create(_))) if names_parents => creates.push(create),
                Ok(Some(create @ Edit::Create(_))) => {
                    let added = new_parents.add(&*conn, &mut self.draft.plan, create).await;
                    self.accept(path, added);
                }
                edit => self.add(path, edit.map(Vec::from_iter)),
            }
            read = ahead.next().await;
        }
        new_parents.name(&creates);
        for create in creates {
            let path = create.path().clone();
            let added = new_parents.add(&*conn, &mut self.draft.plan, create).await;
            self.accept(&path, added);
        }
    }

    /// Makes a saved plan fail if one of `paths` changes. Call it before they are read.
    ///
    /// With `--check`, the paths in a canary count for unsaved plans, too.
    pub(crate) async fn depend_on(&mut self, paths: &[ZkPath], depth: Depth) {
        let scope = Scope { roots: paths.to_vec(), excluded: Vec::new() };
        self.depend_on_scopes(&[scope], depth).await;
    }

    /// Like [`depend_on`](Self::depend_on), for the roots of `scopes` without their excluded subtrees.
    pub(super) async fn depend_on_scopes(&mut self, scopes: &[Scope], depth: Depth) {
        let PlanArgs { save, first, check, .. } = self.args;
        let is_canary =
            |path: &ZkPath| check.is_some() && first.iter().any(|it| it == cell_of(path.as_str()));
        let conn = self.conn.clone();
        let mut reads = Vec::new();
        for Scope { roots, excluded } in scopes {
            let nodes = if depth == Depth::Node { roots.len() } else { usize::MAX };
            self.draft.read_nodes = self.draft.read_nodes.saturating_add(nodes);
            let paths = roots.iter().filter(|path| save.is_some() || is_canary(path));
            reads.extend(paths.map(|path| Fingerprint::take(&*conn, path, depth, excluded)));
        }
        let reads: Vec<_> = stream::iter(reads).buffered(concurrency(depth)).collect().await;
        for read in reads {
            match read {
                Ok(read) => self.draft.reads.push(read),
                Err(err) => self.fail(err),
            }
        }
    }

    /// Pins the cells of `paths`. Call it before they are read.
    pub(crate) async fn pin(&mut self, paths: &[ZkPath]) {
        self.while_pinning(paths, std::future::ready(())).await;
    }

    /// Like [`pin`](Self::pin), for the `roots` of one copy to several cells. Each of them may be a canary.
    pub(super) async fn pin_roots(&mut self, roots: &[ZkPath]) {
        self.draft.canary_paths.extend_from_slice(roots);
        self.pin(roots).await;
    }

    /// Pins the cells of `paths` in the same round trip in which `read` begins.
    async fn while_pinning<T>(&mut self, paths: &[ZkPath], read: impl Future<Output = T>) -> T {
        let mut first_paths = BTreeMap::new();
        for path in paths.iter().filter(|_| !self.args.confirm.dry_run) {
            if !self.pins.contains_key(cell_of(path.as_str())) {
                first_paths.entry(cell_of(path.as_str())).or_insert(path);
            }
        }
        let pins: Vec<_> =
            first_paths.values().map(|path| TreePin::take(&*self.conn, path)).collect();
        let (pins, value) = tokio::join!(biased; join_all(pins), read);
        for (cell, pin) in first_paths.into_keys().zip(pins) {
            // The reads report a cell that is down.
            self.pins.extend(pin.ok().map(|pin| (cell.to_owned(), pin)));
        }
        value
    }

    /// Returns the draft with the ACLs that its new nodes, its rollback and its masking need, and what its failures leave out.
    async fn finish_draft(&mut self, context: &mut Context) -> Result<(Draft, Vec<String>), Stop> {
        for path in self.named_deletes.clone() {
            if !self.draft.has_failed(cell_of(path.as_str())) {
                self.accept(&path, Ok(()));
            }
        }
        for cell in self.deleted_below.iter().map(|parent| cell_of(parent.as_str())) {
            if !self.draft.has_failed(cell) {
                self.draft.add_cell(cell);
            }
        }
        let mut draft = std::mem::take(&mut self.draft);
        if self.kind.names_mirror_sources {
            draft.name_sources(&*self.conn).await;
        }
        let left_out = draft.check_failures(context, self.args)?;
        add_acls_to_sets(&*self.conn, &mut draft.plan).await?;
        if !self.kind.is_for_quotas {
            let mut rule = self.new_acls();
            rule.known = std::mem::take(&mut draft.parent_acls);
            rule.check_existing(&*self.conn, &draft.plan).await?;
            if let Err(mut err) = rule.apply(&*self.conn, &mut draft.plan).await {
                name_source(&*self.conn, &mut err).await;
                return Err(err.into());
            }
            draft.parent_acls = rule.known;
        }
        Ok((draft, left_out))
    }

    /// Executes the plan once. Returns whether the nodes are now as it wants them.
    pub(crate) async fn run(mut self, context: &mut Context) -> Result<bool, Stop> {
        self.execute(context).await?;
        match self.last_conflict.take().filter(|_| self.needs_attempt()) {
            Some((_, err)) => Err(err.into()),
            None => Ok(self.applied().is_some()),
        }
    }

    /// Executes the plan. Another attempt is needed if another client has got in the way of a change that asks nothing.
    pub(crate) async fn execute(&mut self, context: &mut Context) -> Result<(), Stop> {
        self.state = State::NotApplied;
        let (draft, left_out) = self.finish_draft(context).await?;
        if let Some((plan, err)) = self.last_conflict.take()
            && plan.has_same_edits(&draft.plan)
        {
            // Nothing has changed, so the cause was not another client.
            return Err(err.into());
        }
        let (proposal, view) = self.propose(context, draft).await?;
        match terminal::execute(context, &self.conn, proposal, view, self.args).await? {
            Executed::Applied(rollout, _) => self.state = State::Applied(Box::new(rollout)),
            Executed::NotApplied => {}
            Executed::Conflict(plan, err)
                if !left_out.is_empty() || self.start.elapsed() > context.timeout =>
            {
                let why = "other clients keep changing it; stop them, or add --no-undo";
                let is_busy_delete = self.is_busy() && plan.deletes() == plan.len();
                return Err(if is_busy_delete { err.with_detail(why) } else { err }.into());
            }
            Executed::Conflict(plan, err) => {
                self.last_conflict = Some((plan, err));
                self.conflicts += 1;
                self.state = State::NeedsAttempt;
                tokio::time::sleep(self.backoff.next_delay()).await;
            }
        }
        if !left_out.is_empty() {
            let advice = if self.args.partial {
                "repeat the command for the rest"
            } else {
                "this plan needs --partial"
            };
            let is_journaled = !self.args.no_undo && matches!(Journal::from_env(), Ok(Some(_)));
            let may_repeat_edits = self.args.partial && self.kind.is_by_position && !is_journaled;
            let caveat = if may_repeat_edits { UNLESS_IT_APPENDS } else { "" };
            print_message(format!("left out: {}; {advice}{caveat}", left_out.join(" ")));
        }
        Ok(())
    }

    /// Shows the plan and asks, but leaves the writing to the caller. Returns `None` if the plan is only shown.
    pub(crate) async fn approve(mut self, context: &mut Context) -> Result<Option<Approved>, Stop> {
        let (draft, _) = self.finish_draft(context).await?;
        let (proposal, view) = self.propose(context, draft).await?;
        terminal::approve(context, &*self.conn, proposal, view, self.args).await
    }

    async fn propose(&mut self, context: &Context, draft: Draft) -> Result<(Proposal, View), Stop> {
        let Draft { mut plan, mut cells, canary_paths, reads, mut view, read_nodes, .. } = draft;
        view.named_fields.clone_from(&self.kind.named_fields);
        view.copy_kind = self.kind.copy_kind;
        let mut schedule = self.args.schedule();
        let canaries = canaries::Candidates {
            conn: &*self.conn,
            plan: &plan,
            cells: &cells,
            paths: &canary_paths,
            incomplete: &draft.incomplete,
            namespace: self.namespace(),
        };
        canaries.schedule(&mut schedule, self.unchanged).await?;
        if plan.is_empty() && schedule.command.is_none() {
            schedule.first.clear();
        }
        // The unnamed cell, as in a transaction, may have edits of any cell, so none is known to be unchanged.
        let has_unnamed_cell = plan.cells().iter().any(|plan| plan.cell.is_empty());
        drop_local_duplicates(context, &mut plan, &mut schedule.first)?;
        plan.put_counters_last();
        plan.put_first(&schedule.first);
        let is_planned = |cell: &String| plan.cells().iter().any(|plan| plan.cell == *cell);
        cells.retain(|cell| !cell.is_empty() && !is_planned(cell) && !has_unnamed_cell);
        view.unchanged = cells;
        let mut first_paths = Vec::new();
        for cell in plan.cells() {
            first_paths.extend(identity::first_paths(cell)?);
        }
        self.pin(&first_paths).await;
        view.is_routine = !self.kind.consent.always_asks
            && schedule.waves.is_empty()
            && view.notes.is_empty()
            && plan.is_single_write();
        let mut change = Change::new(self.title(context), plan);
        change.header.arguments = Some(context.arguments.hash);
        change.header.schedule = schedule;
        change.header.is_for_quotas = self.kind.is_for_quotas;
        change.header.is_partial = context.exit_code() == PARTIAL;
        change.header.no_undo = self.args.no_undo;
        change.header.drops_acls = self.drops_acls;
        change.header.acl_origin = self.kind.acl_origin;
        change.reads = reads;
        if !self.args.confirm.dry_run && (self.args.save.is_some() || !self.args.no_undo) {
            change.trees =
                identity::trees_of(context, &*self.conn, &self.kind.subject, &change, &self.pins)
                    .await?;
        }
        for cell in first_paths.iter().map(|path| cell_of(path.as_str())) {
            change.rollout.set_pin(cell, self.pins.get(cell).cloned().unwrap_or_default());
        }
        let mut proposal = Proposal::new(change, self.new_acls());
        proposal.consent = self.kind.consent;
        proposal.consent.accepts_no_journal = view.is_routine;
        proposal.new_acls.known = draft.parent_acls;
        proposal.origins = self.origins.clone();
        proposal.final_slashes = self.final_slashes(context);
        let is_small = (1..=MAX_SMALL_NODES).contains(&read_nodes);
        proposal.age = if is_small { PlanAge::JustRead } else { PlanAge::Recent };
        Ok((proposal, view))
    }

    /// Returns the final slashes of the arguments, unless the user has allowed them.
    fn final_slashes(&self, context: &Context) -> Vec<FinalSlash> {
        let mut slashes = context.arguments.final_slashes(self.kind.selects_subtrees);
        // The quota of a root is stored below it, but is no other node's.
        if self.kind.consent.accepts_tops || self.kind.is_for_quotas {
            slashes.retain(|slash| slash.names != Slashed::Root);
        }
        slashes
    }

    /// Returns the title of the change in the journal.
    fn title(&self, context: &Context) -> String {
        let subject = address::safe_file_name(&self.kind.subject);
        let start: String = subject.chars().take(MAX_TITLE_CHARS).collect();
        let end = if start.len() < subject.len() { "…" } else { "" };
        format!("{} {start}{end}", context.subcommand())
    }
}

fn concurrency(depth: Depth) -> usize {
    if depth == Depth::Node { MAX_CONCURRENT_NODES } else { MAX_CONCURRENT_TREES }
}

/// Returns the ACL of each of `paths` that has a readable ACL. The reads of the data report errors.
async fn read_acls(conn: &dyn Conn, paths: &[ZkPath]) -> Vec<Option<(Vec<Acl>, Stat)>> {
    let reads: Vec<_> = paths.iter().map(|path| conn.acl(path).start()).collect();
    join_all(reads).await.into_iter().map(Result::ok).collect()
}

fn found_at(
    namespace: Namespace,
    path: &ZkPath,
    read: Result<Node, Error>,
    acl: Option<(Vec<Acl>, Stat)>,
) -> Result<Found, Error> {
    let is_cell = namespace.place(path).is_mount();
    match read {
        Ok(node) => {
            let acl = acl.filter(|(_, stat)| stat.has_acl_version_of(&node.stat));
            let acl = acl.map(|(acl, _)| acl).unwrap_or_default();
            Ok(Found::Node(Entry::new(path.clone(), node.data, node.stat).with_acl(acl)))
        }
        Err(err) if err.kind() == ErrorKind::NoNode => Ok(Found::Missing),
        Err(err) if err.kind() == ErrorKind::NoCellRoot && is_cell => Ok(Found::Missing),
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(Found::Unreadable(err)),
        Err(err) => Err(err),
    }
}

/// Drops the edits below `/zk/local` that `plan` also has under the real name of that cell.
///
/// If `local` is among the `canaries`, the real cell becomes one, too.
fn drop_local_duplicates(
    context: &Context,
    plan: &mut Plan,
    canaries: &mut Vec<String>,
) -> Result<(), Error> {
    let Ok(real) = context.cells.resolve(&CellName::local()) else { return Ok(()) };
    let cell = |name: &str| plan.cells().iter().find(|plan| plan.cell == name);
    if real.is_local() || plan.is_move || cell("local").is_none() {
        return Ok(());
    }
    let Some(named) = cell(real.as_str()) else { return Ok(()) };
    // The key leaves out `/zk/<cell>`.
    let key =
        |edit: &Edit| (edit.name(), edit.path().components().skip(2).collect::<Vec<_>>().join("/"));
    let known: HashSet<_> =
        named.edits.iter().map(|edit| edit.map(|it| key(&it))).collect::<Result<_, _>>()?;
    for edit in plan.remove_cell("local").unwrap_or_default().iter() {
        let edit = edit?;
        if !known.contains(&key(&edit)) {
            plan.push(edit);
        }
    }
    // A check of `local` also sees the edits of the real cell, so those must be written first.
    if let Some(at) = canaries.iter().position(|name| name == "local") {
        let has_local = plan.cells().iter().any(|plan| plan.cell == "local");
        canaries.splice(at..at + usize::from(!has_local), [real.to_string()]);
        let mut seen = HashSet::new();
        canaries.retain(|name| seen.insert(name.clone()));
    }
    Ok(())
}
