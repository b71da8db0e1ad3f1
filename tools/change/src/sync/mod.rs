//! Plans the edits that make a subtree equal to another tree.
//!
//! One pass compares both trees, parents first. The plan has five phases in each cell:
//!
//! 1. ACLs that must be in place before new data: stricter ones that hide it, or wider ones that allow writing it.
//! 2. Creates and sets.
//! 3. Deletes.
//! 4. Sequence counters and versions.
//! 5. The other ACLs, which might have forbidden these writes.
//!
//! *Open* always describes an ACL here: an open node is unprotected.

pub(crate) mod overlap;
pub(crate) mod probe;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::stream::StreamExt as _;
use zkcells::internal::Position;
use zkcells::internal::tree::{CellList, Reserved};
use zkcells::tree::{Aspects, Entry, Pair, ScanOptions};
use zkcells::{Acl, Error, ErrorKind, Mode, Perms, Result, Stat, ZkPath};
use zkcells_data::PathFilter;
use zkcells_data::sources::{
    Consistency, Source, Subtree, check_root_identity, compared_scope, hidden_acl, pairs,
    root_identity,
};

use self::probe::{Access, OPERATION, PlannedWrites, Prober};
use crate::batch::COUNTER_STEP;
use crate::new_acls::{AnonymousPerms, NewAcls};
use crate::openness::{is_more_open, is_open, may_replace, reveals};
use crate::rollout::{
    Edit, MAX_PROBLEMS, Plan, Removal, acl_key, add_acls_to_deletes, after_create, after_set_acl,
    cell_name, conflicting_parent, is_placeholder, missing_ancestors, new_parent,
};

/// The options of [`plan_sync`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SyncOptions {
    /// The node properties to copy besides names and data.
    pub aspects: Aspects,
    /// Whether nodes that only the target has are kept. Default: they are deleted.
    pub keep_extra: bool,
    /// If set, only the extra nodes that match this filter are deleted.
    pub deletable: Option<PathFilter>,
    /// Whether the plan is only shown, so that nothing but reads is sent. Such a plan must not be applied. Default: no.
    pub dry_run: bool,
    /// New nodes are containers if their path in the target matches one of these filters.
    pub containers: Vec<PathFilter>,
    /// Versions are also raised if the path in the target matches one of these filters.
    pub versions_of: Vec<PathFilter>,
    /// Whether ACLs are copied only where the copy would otherwise be more open than its source.
    ///
    /// Other existing nodes then keep their ACLs, and new copies of open nodes get the default ACL. An existing node is
    /// skipped with its subtree if the ACL of its source would give a client more permissions, or leave it without an
    /// administrator. Default: ACLs are copied exactly.
    pub only_restrict: bool,
    /// The rule that will be applied to the plan. Copies of open nodes then inherit no ACL, but the missing parents of a
    /// public copy may; see [`NewAcls::above`]. Default: none.
    pub new_acls: Option<NewAcls>,
    /// Whether a session without credentials may leave a protected node open to all clients while the plan
    /// is applied. After an interruption it stays open. Default: such a subtree is skipped.
    pub open_temporarily: bool,
}

/// The result of [`plan_sync`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PlannedSync {
    /// The missing ancestors of the target, which other syncs may need, too.
    pub ancestors: BTreeMap<ZkPath, Entry>,
    /// The edits, which follow the creates of `ancestors`.
    pub edits: Plan,
    /// Why subtrees are left as they are. If there is one, the plan deletes nothing. See [`MAX_PROBLEMS`].
    pub skipped: Vec<Error>,
    /// The other ways in which the target will differ: parents of ephemeral nodes stay, TTLs may be lost, and a recreated
    /// parent [may be a container](may_be_container).
    pub inexact: Vec<Error>,
    /// The number of persistent nodes that only the target has, and that stay.
    pub kept: usize,
    /// The number of ephemeral nodes of the source, which are left out.
    pub ephemerals: usize,
    /// The number of steps by which counters and versions are raised. Each is a write.
    pub steps: u64,
}

impl PlannedSync {
    /// Moves the creates of the ancestors and the edits to `plan`.
    ///
    /// # Errors
    ///
    /// See [`Plan::try_extend`].
    pub fn add_to(&mut self, plan: &mut Plan) -> Result<()> {
        let ancestors = std::mem::take(&mut self.ancestors);
        plan.try_extend(ancestors.into_values().map(Edit::Create).collect())?;
        plan.append(std::mem::take(&mut self.edits));
        Ok(())
    }
}

/// Gets each pair of nodes before it is planned. An error aborts the planning.
pub type Visitor<'a> = &'a mut (dyn FnMut(&Pair) -> Result<()> + Send);

/// Returns the edits that make `target` equal to `source`.
///
/// - Data and ACLs are exact, and so is [null data](zkcells::null) if both connections keep it.
/// - Sequence counters are raised to the source's values, by creating and deleting a child once for
///   each missing number.
/// - [Versions](zkcells::tree::Versions) are raised to the source's values, by one write for each missing number.
/// - A live source is read while it changes. For a state that it really had, pass a `zkcells_data::archive::Cut`.
/// - Missing ancestors of the target get their data and ACLs from a backup that has them under the same names.
///   Otherwise their ACLs follow from their children, as in [`create_all`](zkcells::tree::create_all). See also
///   [`SyncOptions::new_acls`].
/// - Ephemeral nodes are neither copied nor deleted.
/// - Containers and TTL nodes become persistent unless the source shows their [mode](Entry::mode), which
///   ZooKeeper servers do not. See [`SyncOptions::containers`].
///
/// No other client gains access to a copy that it lacks in the source, not even for a moment or after an
/// error. While a protected node is written, its ACL may have one more entry, for the credentials of this
/// session. Without credentials, such a subtree is skipped, unless its ACL lets every client change that
/// ACL, or [`SyncOptions::open_temporarily`] is set.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells_data::sources::Subtree;
/// use zkcells::{ConnExt, MemoryEnsemble};
/// use zkcells_change::rollout::{Plan, Rollout, Unsupervised};
/// let conn = MemoryEnsemble::from_json(r#"{"/a/motd": "hello", "/b/motd": "bye"}"#)?.connect();
/// let source = Subtree::at(&conn, "/a")?;
/// let target = Subtree::at(&conn, "/b")?;
///
/// let mut plan = Plan::default();
/// zkcells_change::plan_sync(&source, &target, &Default::default(), &mut |_| Ok(())).await?.add_to(&mut plan)?;
/// let report = Rollout::new(plan).run(&conn, &Default::default(), &Unsupervised).await;
/// assert!(report.failure.is_none());
/// assert_eq!(conn.get("/b/motd").await?.data, "hello");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `NoNode` if a root of `source` does not exist.
/// - `InvalidAcl` if `source` is a backup without ACLs, unless [`Aspects::acl`] is off.
/// - `BadArguments` if one tree contains the other, or if the source is an ephemeral node and extra nodes
///   would be deleted. A dry run misses equal trees and overlaps that a chroot or a mount hides, because only a write
///   can detect them. The target may be inside a whole ensemble or cell if the scope of `source` excludes it.
/// - `Contended` if the source was deleted while it was read, so that unread nodes would look deleted.
/// - The errors of `visit`, and of reads.
///
/// # Cancel safety
///
/// It changes no data, children or permissions. Except in a dry run, it may send writes that always fail, to find out
/// what the target accepts, and it may write the same ACL again, to find out whether the trees overlap.
pub async fn plan_sync(
    source: &dyn Source,
    target: &Subtree<'_>,
    options: &SyncOptions,
    visit: Visitor<'_>,
) -> Result<PlannedSync> {
    let planned = async {
        let mut scope = compared_scope(source, &target.scope);
        scope.excluded.extend(Reserved::find(Some(target.conn), &scope).await?.subtrees);
        overlap::check(source, target, options).await?;
        let rule = options.new_acls.as_ref();
        let pass = Pass {
            source,
            target,
            options,
            excluded: scope.excluded,
            prober: Prober::new(target.conn, options.dry_run),
            result: PlannedSync::default(),
            phases: Phases::default(),
            stack: Vec::new(),
            new_top: None,
            skipped: None,
            lacks_acls: false,
            keeps_open_acls: rule.is_some_and(|rule| rule.may_inherit(&target.scope.top())),
        };
        pass.run(visit).await
    };
    planned.await.map_err(|err| err.with_op(OPERATION))
}

/// The parts of the plan. See the [module](self).
#[derive(Default)]
struct Phases {
    first_acls: Plan,
    writes: Plan,
    deletes: Removal,
    counters: Plan,
    last_acls: Plan,
}

/// A node of the source whose children are being compared.
struct PendingNode {
    path: ZkPath,
    /// The sequence counter of the source, and how far the target is behind after the creates so far.
    counter: u32,
    counter_lag: u32,
    /// The edit that sets the final ACL. It is planned after the descendants, whose writes it may forbid.
    last_acl: Option<Edit>,
}

/// The state of the depth-first pass over both trees.
struct Pass<'a> {
    source: &'a dyn Source,
    target: &'a Subtree<'a>,
    options: &'a SyncOptions,
    excluded: Vec<ZkPath>,
    prober: Prober<'a>,
    result: PlannedSync,
    phases: Phases,
    /// The ancestors of the current node.
    stack: Vec<PendingNode>,
    /// The top of the last subtree that is missing in the target.
    new_top: Option<ZkPath>,
    /// The root of the last subtree that cannot be copied. Its descendants are ignored.
    skipped: Option<ZkPath>,
    /// Whether a node to be deleted was read without its ACL.
    lacks_acls: bool,
    /// With `only_restrict`: whether new copies of open nodes get the open ACL, so that they inherit none.
    keeps_open_acls: bool,
}

/// Why a node of the source is not copied.
enum CopyError {
    /// Its subtree is left as it is, and the planning continues.
    Skip(Error),
    /// The whole planning fails.
    Abort(Error),
}

impl From<Error> for CopyError {
    fn from(err: Error) -> Self {
        CopyError::Abort(err)
    }
}

type CopyResult = std::result::Result<(), CopyError>;

impl Pass<'_> {
    async fn run(mut self, visit: Visitor<'_>) -> Result<PlannedSync> {
        let Pass { source, target, options, .. } = self;
        let mut identities = Vec::new();
        // If the source is deleted while it is read, all nodes of the target look extra. So its roots are identified
        // now, and checked before deletes are planned. A consistent cut needs no check, because it is already read.
        if !options.keep_extra && !matches!(source.consistency(), Consistency::At(_)) {
            for root in &source.scope().roots {
                identities.push((root, root_identity(source, root).await?));
            }
        }
        let mut pairs = pairs(source, target, options.aspects);
        while let Some(pair) = pairs.next().await {
            match pair {
                Ok(pair) => {
                    visit(&pair)?;
                    self.enter(pair).await?;
                }
                Err(err) if err.kind() == ErrorKind::NoAuth => note(&mut self.result.skipped, err),
                Err(err) => return Err(err),
            }
        }
        self.leave_until(None).await?;
        let Phases { first_acls, writes, deletes, counters, last_acls } = self.phases;
        let mut deletes = deletes.finish();
        if !self.result.skipped.is_empty() {
            deletes = Plan::default();
        }
        // The source may have become a cut while it was compared.
        let needs_check =
            !deletes.is_empty() && !matches!(source.consistency(), Consistency::At(_));
        for (root, before) in identities.into_iter().filter(|_| needs_check) {
            check_root_identity(source, root, before).await?;
        }
        if self.lacks_acls {
            deletes = add_acls_to_deletes(target.conn, deletes).await?;
        }
        for phase in [first_acls, writes, deletes, counters, last_acls] {
            self.result.edits.append(phase);
        }
        Ok(self.result)
    }

    async fn enter(&mut self, mut pair: Pair) -> Result<()> {
        let path = pair.path.clone();
        if self.skipped.as_ref().is_some_and(|skipped| path.is_in(skipped)) {
            return Ok(());
        }
        self.leave_until(Some(&path)).await?;
        if let Some(entry) = pair.source.take_if(|entry| entry.stat.is_ephemeral()) {
            if self.source.scope().roots == [entry.path.clone()] && !self.options.keep_extra {
                let why = "it is ephemeral, and such nodes are not copied; name a persistent node";
                return Err(Error::new("", entry.path, ErrorKind::BadArguments).with_detail(why));
            }
            self.result.ephemerals += 1;
            // This ephemeral node is a root of the source, so its target is left alone instead of being deleted.
            if self.stack.is_empty() {
                self.skipped = Some(path);
                return Ok(());
            }
        }
        if let (None, Some(extra)) = (&pair.source, &pair.target) {
            self.add_extra(extra);
            return Ok(());
        }
        match self.copy(pair).await {
            Ok(()) => {}
            Err(CopyError::Skip(why)) => {
                self.skipped = Some(path);
                note(&mut self.result.skipped, why);
            }
            Err(CopyError::Abort(err)) => return Err(err),
        }
        Ok(())
    }

    /// Plans a `node` that only the target has.
    fn add_extra(&mut self, node: &Entry) {
        let Entry { path, stat, .. } = node;
        let may_delete = !self.options.keep_extra
            && self.options.deletable.as_ref().is_none_or(|filter| filter.matches(path))
            && !self.excluded.iter().any(|kept| kept.is_in(path));
        if may_delete && !stat.is_ephemeral() {
            self.lacks_acls |= node.acl.is_empty();
            return self.phases.deletes.add(node.clone());
        }
        let ancestors = self.phases.deletes.keep(path);
        self.result.kept += ancestors.len() + usize::from(!stat.is_ephemeral());
        for ancestor in ancestors.into_iter().filter(|_| stat.is_ephemeral()) {
            let why = format!(
                "it is kept because it contains the ephemeral node {path}; stop that node's owner"
            );
            let err = Error::new("", ancestor.path, ErrorKind::NotEmpty).with_detail(why);
            note(&mut self.result.inexact, err);
        }
    }

    /// Plans a node of the source.
    async fn copy(&mut self, mut pair: Pair) -> CopyResult {
        let may_open = self.options.open_temporarily
            || pair.source.as_ref().is_some_and(|source| is_open(&source.acl));
        if self.options.only_restrict && !(self.keeps_open_acls && pair.target.is_none()) {
            forget_unneeded_acl(&mut pair)?;
        }
        if let Some(why) = skip_reason(&pair) {
            return Err(CopyError::Skip(why));
        }
        let version_steps = self.version_steps(&pair);
        let data_differs = pair.data_differs();
        let acl_differs = pair.acl_differs();
        let counter_lag = if self.options.aspects.counters { pair.counter_lag() } else { 0 };
        let Pair { path, source: Some(mut source), target, .. } = pair else { return Ok(()) };
        if data_differs
            && target.as_ref().is_some_and(|target| self.is_recreated_parent(&source, target))
        {
            note(&mut self.result.inexact, may_be_container(&path));
        }
        source.path = path.clone();
        if target.is_none() || data_differs {
            let version = target.as_ref().map_or(0, |target| target.stat.version);
            if let Some(why) = self.prober.too_large(&source, version).await? {
                return Err(CopyError::Skip(why));
            }
        }
        let counter = source.stat.next_sequence();
        // A node that is too large for a create gets its data in a second write.
        let is_set =
            data_differs || (target.is_none() && source.data.len() >= probe::SURELY_FITTING_BYTES);
        let needs = PlannedWrites { children: counter > 0, write: is_set || version_steps > 0 };
        let raise = (version_steps > 0).then(|| Edit::RaiseVersion(source.clone()));
        let mut pending = PendingNode { path, counter, counter_lag, last_acl: None };
        match target {
            None => self.create(&mut pending, source, needs, may_open).await?,
            Some(target) => {
                if acl_differs {
                    let new_data = data_differs.then(|| source.data.clone());
                    self.set_acl(&mut pending, &target, new_data, source.acl, needs, may_open)
                        .await?;
                }
                if data_differs {
                    self.phases.writes.push(Edit::Set { before: target, data: source.data });
                }
            }
        }
        self.result.steps += u64::from(version_steps);
        if let Some(raise) = raise {
            self.phases.counters.push(raise);
        }
        self.stack.push(pending);
        Ok(())
    }

    /// Whether this is a restore of the node `saved`, which a client has since created again as the empty parent `live`.
    fn is_recreated_parent(&self, saved: &Entry, live: &Entry) -> bool {
        let is_restore = self.source.conn().is_none() && self.source.has_stats();
        let cells = [saved, live].map(|node| cell_name(node.path.as_str()));
        let may_be_same_cell =
            cells[0] == cells[1] || cells.contains(&"") || cells.contains(&"local");
        let is_recreated = may_be_same_cell
            && live.path.name() == saved.path.name()
            && live.stat.czxid != saved.stat.czxid
            && live.stat.ctime >= saved.stat.ctime;
        let is_parent = saved.stat.next_sequence() > 0 || live.stat.next_sequence() > 0;
        is_restore
            && is_recreated
            && is_parent
            && is_placeholder(live)
            && !saved.data.is_empty()
            && !Position::of(&live.path).is_shared()
    }

    /// Returns how many writes the version of the target needs once it has the data of the source.
    fn version_steps(&self, pair: &Pair) -> u32 {
        let Some(source) = pair.source.as_ref().filter(|_| self.source.has_stats()) else {
            return 0;
        };
        let is_wanted = self.options.aspects.versions.include(source)
            || self.options.versions_of.iter().any(|filter| filter.matches(&pair.path));
        let version = pair.target.as_ref().map_or(0, |target| target.stat.version.cast_unsigned());
        let from = version.saturating_add(pair.data_differs().into());
        if is_wanted { source.stat.version.cast_unsigned().saturating_sub(from) } else { 0 }
    }

    /// Plans the create of `node`, and notes its ACL in `pending` if that must be set later.
    async fn create(
        &mut self,
        pending: &mut PendingNode,
        mut node: Entry,
        needs: PlannedWrites,
        may_open: bool,
    ) -> CopyResult {
        let path = node.path.clone();
        let mut ancestors = BTreeSet::new();
        if self.stack.is_empty() {
            ancestors = missing_ancestors(self.target.conn, std::slice::from_ref(&path)).await;
        }
        // Probes try to create a node whose parent exists, so they use the top of the missing subtree.
        let new_top = match self.new_top.take().filter(|top| path.is_in(top)) {
            Some(top) => self.new_top.insert(top),
            None => self.new_top.insert(ancestors.first().unwrap_or(&path).clone()),
        };
        let access = self.prober.access(new_top, &node.acl, needs).await?;
        if access == Access::OnlyIfOpen && !may_open {
            return Err(CopyError::Skip(needs_credentials(&path)));
        }
        if node.mode.is_some_and(|mode| mode.ttl().is_some())
            && !self.prober.probe_ttls(new_top).await?
        {
            node.mode = None;
            let why =
                "it is created without its TTL, which needs zookeeper.extendedTypesEnabled=true";
            let err = Error::new("", &path, ErrorKind::Unsupported).with_detail(why);
            note(&mut self.result.inexact, err);
        }
        if node.stat.is_container() || self.options.containers.iter().any(|it| it.matches(&path)) {
            node.mode = Some(Mode::Container);
        }
        self.create_ancestors(ancestors, &node).await?;
        pending.last_acl = grant_temporarily(&mut node, access);
        // The create itself raises the sequence counter of the parent.
        if let Some(parent) = self.stack.last_mut() {
            parent.counter_lag = parent.counter_lag.saturating_sub(1);
        }
        node.stat = Stat { version: node.stat.version, ..Stat::default() };
        self.phases.writes.push(Edit::Create(node));
        Ok(())
    }

    /// Plans the creates of the `missing` ancestors of `node`, which is a root of the source.
    async fn create_ancestors(&mut self, missing: BTreeSet<ZkPath>, node: &Entry) -> CopyResult {
        let Some(top) = missing.first().cloned() else { return Ok(()) };
        let mut saved_path = Some(self.source.scope().top());
        let mut child_acl = node.acl.clone();
        let mut planned = Vec::new();
        let above = match &self.options.new_acls {
            Some(rule) => rule.above(self.target.conn, &top).await?,
            None => AnonymousPerms::default(),
        };
        for path in missing.into_iter().rev() {
            saved_path =
                saved_path.and_then(|it| it.parent()).filter(|it| it.name() == path.name());
            let mut parent = match self.saved_node(saved_path.clone()).await? {
                Some(saved) => Entry::new(path, saved.data, Stat::default()).with_acl(saved.acl),
                None => new_parent(path, above.model(&child_acl)).map_err(CopyError::Skip)?,
            };
            if let Some(why) = hidden_acl(&parent) {
                return Err(CopyError::Skip(why));
            }
            let needs = PlannedWrites { children: true, write: false };
            let access = self.prober.access(&top, &parent.acl, needs).await?;
            // After an interruption it would stay open, because the next run finds it, and leaves it alone.
            if access == Access::OnlyIfOpen && !is_open(&parent.acl) {
                let why = "this missing parent is protected, and would have to be opened to all clients; \
                           authenticate as any user (--auth), or restore the parent itself";
                return Err(CopyError::Skip(
                    Error::new(OPERATION, parent.path, ErrorKind::NoAuth).with_detail(why),
                ));
            }
            child_acl.clone_from(&parent.acl);
            let last_acl = grant_temporarily(&mut parent, access);
            planned.push((parent, last_acl));
        }
        // If several roots share an ancestor, the protected roots decide its ACL, and must agree.
        for (parent, _) in &planned {
            if let Some(known) = self.result.ancestors.get(&parent.path)
                && !known.acl.is_empty()
                && !parent.acl.is_empty()
                && acl_key(&known.acl) != acl_key(&parent.acl)
            {
                return Err(CopyError::Skip(conflicting_parent(&parent.path)));
            }
        }
        for (parent, last_acl) in planned {
            if self.result.ancestors.get(&parent.path).is_none_or(|known| known.acl.is_empty()) {
                self.phases.last_acls.extend(last_acl);
                self.result.ancestors.insert(parent.path.clone(), parent);
            }
        }
        Ok(())
    }

    /// Returns the node `path` above the source, if the source is a part of a backup that is restored exactly.
    async fn saved_node(&self, path: Option<ZkPath>) -> Result<Option<Entry>> {
        let is_restore = self.source.conn().is_none() && !self.options.only_restrict;
        let Some(path) = path.filter(|_| is_restore) else { return Ok(None) };
        let mut options = ScanOptions::default().with_max_depth(0);
        options.acl = self.options.aspects.acl;
        let mut entries = self.source.entries(vec![path], options);
        match entries.next().await {
            Some(Err(err)) if matches!(err.kind(), ErrorKind::Io | ErrorKind::BadData) => Err(err),
            // Other errors mean that the backup begins further down.
            first => Ok(first.and_then(|entry| entry.ok())),
        }
    }

    /// Plans the change of the ACL of `target` to `acl`: before its other writes, after them, or in two steps.
    ///
    /// The *interim* ACL is in force during those writes, and stays if the plan is interrupted. So it must hide the
    /// new content from clients that `acl` excludes, and the old data from clients that the old ACL excludes.
    /// Without an interim ACL, the old one stays until the last phase.
    ///
    /// If that protection needs credentials that this session lacks, the subtree is skipped, unless `may_open` waives it.
    async fn set_acl(
        &mut self,
        pending: &mut PendingNode,
        target: &Entry,
        new_data: Option<Bytes>,
        acl: Vec<Acl>,
        mut needs: PlannedWrites,
        may_open: bool,
    ) -> CopyResult {
        let path = &target.path;
        let gets_content = needs.children || needs.write;
        needs.children |= target.stat.num_children > 0;
        let probe_path = path.child(COUNTER_STEP);
        let interim = if gets_content && reveals(&target.acl, &acl) {
            // The old ACL would expose the new content, so it must be replaced before the writes.
            let mut interim = acl.clone();
            // The old data is still there at that point, so new readers are admitted only after it is overwritten.
            interim
                .retain(|entry| !needs.write || !reveals(std::slice::from_ref(entry), &target.acl));
            // This session must still be able to write. If entries were dropped, its own may be among them.
            let access = if interim == acl {
                self.prober.access(&probe_path, &acl, needs).await?
            } else {
                self.prober.access_as_creator(&probe_path).await?
            };
            match access {
                Access::OnlyIfOpen if may_open => None,
                Access::OnlyIfOpen => return Err(CopyError::Skip(needs_credentials(path))),
                access => Some(interim.into_iter().chain(access.extra_entry()).collect()),
            }
        } else if needs.children || needs.write {
            // The old ACL exposes nothing new, but it may forbid writes that the new ACL allows.
            with_write_permissions(&target.acl, &acl).filter(|_| !self.options.dry_run)
        } else {
            None
        };
        // The last ACL edit follows the write of the data, so it must expect the node in that state.
        let mut written = target.clone();
        if let Some(data) = new_data {
            written.data = data;
            written.stat.version = written.stat.version.wrapping_add(1);
        }
        let Some(interim) = interim else {
            pending.last_acl = Some(Edit::SetAcl { before: written, acl });
            return Ok(());
        };
        if interim != acl {
            pending.last_acl = Some(Edit::later_acl(after_set_acl(written, interim.clone()), acl));
        }
        self.phases.first_acls.push(Edit::SetAcl { before: target.clone(), acl: interim });
        Ok(())
    }

    /// Finishes the pending nodes that are not ancestors of `next`.
    async fn leave_until(&mut self, next: Option<&ZkPath>) -> Result<()> {
        while let Some(PendingNode { path, counter, counter_lag, last_acl }) =
            self.stack.pop_if(|pending| next.is_none_or(|next| !next.is_in(&pending.path)))
        {
            // The list of cells and its parent are virtual, so they have no counter.
            if counter_lag > 0
                && !CellList::find(self.target.conn).await?.path.is_some_and(|it| it.is_in(&path))
            {
                self.result.steps += u64::from(counter_lag);
                self.phases.counters.push(Edit::RaiseCounter {
                    path,
                    to: counter,
                    by: counter_lag,
                });
            }
            if let Some(edit) = last_acl {
                self.phases.last_acls.push(edit);
            }
        }
        Ok(())
    }
}

/// Adds the entry that `access` needs to the ACL of the new `node`. Returns the edit that removes it again.
fn grant_temporarily(node: &mut Entry, access: Access) -> Option<Edit> {
    let entry = access.extra_entry()?;
    let acl = node.acl.clone();
    node.acl.push(entry);
    Some(Edit::later_acl(after_create(&node.path, &node.acl), acl))
}

/// Returns `old` with the permissions to write that only `new` gives, if there are any. The writes may need either.
fn with_write_permissions(old: &[Acl], new: &[Acl]) -> Option<Vec<Acl>> {
    let to_write = |entry: &Acl| {
        let perms = entry.perms & (Perms::WRITE | Perms::CREATE | Perms::DELETE);
        Acl::new(perms, &*entry.scheme, &*entry.id)
    };
    let mut added: Vec<_> = new.iter().map(to_write).collect();
    added.retain(|entry| is_more_open(std::slice::from_ref(entry), old));
    (!added.is_empty()).then(|| [old, &added].concat())
}

fn note(problems: &mut Vec<Error>, why: Error) {
    if problems.len() < MAX_PROBLEMS {
        problems.push(why.with_op(OPERATION));
    }
}

/// Drops the ACL of the source of `pair`, unless the copy needs it for protection.
///
/// The subtree is skipped if the copy needs that ACL, but it must not replace the existing ACL.
fn forget_unneeded_acl(pair: &mut Pair) -> CopyResult {
    // A source such as a local directory may have no ACL for this node.
    let Some(source) = pair.source.as_mut().filter(|source| !source.acl.is_empty()) else {
        return Ok(());
    };
    let is_needed = match &pair.target {
        None => is_more_open(&Acl::open(), &source.acl),
        Some(target) if !is_more_open(&target.acl, &source.acl) => false,
        // Any client may replace the source's ACL, so a conflict with it is no reason to skip the subtree.
        Some(target) if is_open(&source.acl) => !is_more_open(&source.acl, &target.acl),
        Some(target) if may_replace(&target.acl, &source.acl) => true,
        Some(_) => return Err(CopyError::Skip(conflicting_acl(&pair.path))),
    };
    if !is_needed {
        source.acl.clear();
    }
    Ok(())
}

fn skip_reason(pair: &Pair) -> Option<Error> {
    let source = pair.source.as_ref()?;
    if pair.target.as_ref().is_some_and(|target| target.stat.is_ephemeral()) {
        let err = Error::new(OPERATION, &pair.path, ErrorKind::NodeExists);
        return Some(
            err.with_detail("it is ephemeral here, but not in the source; stop its owner"),
        );
    }
    hidden_acl(source).filter(|_| pair.target.is_none() || pair.acl_differs())
}

/// Returns the warning for a restore of data into the node `path`, which another client has created again as a parent.
pub fn may_be_container(path: &ZkPath) -> Error {
    Error::new(OPERATION, path, ErrorKind::NodeExists).with_detail(
        "it gets its data back, but another client has created it again, so it may be a container, \
         which the servers delete with its last child; stop that client, delete the node, and restore again",
    )
}

fn conflicting_acl(path: &ZkPath) -> Error {
    Error::new(OPERATION, path, ErrorKind::BadArguments).with_detail(
        "its ACL allows more than the ACL of the source, \
         which would open it to other clients or lock out its owner; \
         restrict it with zk acl set, or replace it with zk sync",
    )
}

fn needs_credentials(path: &ZkPath) -> Error {
    Error::new(OPERATION, path, ErrorKind::NoAuth).with_detail(
        "without credentials, this protected node would be open to all clients \
         while it is written; authenticate as any user (--auth), or allow that (--open-temporarily)",
    )
}
