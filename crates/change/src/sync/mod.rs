//! Makes a subtree equal to another tree.
//!
//! One pass compares both trees, parents first, and creates and sets nodes on its way. When it leaves
//! a node, it raises the sequence counter and sets the ACL. Deletes wait for the end of the pass.

pub(crate) mod overlap;
pub(crate) mod writer;

use std::sync::OnceLock;

use futures::stream::StreamExt as _;
use zkcells::tree::{
    Aspects, Consistency, Entries, Entry, Pair, PathFilter, ScanOptions, Scope, Source, Subtree,
};
use zkcells::unstable::tree::{
    Reserved, check_root_identity, compared_scope, hidden_acl, is_more_open, is_open, may_replace,
    pairs, reveals, root_identity,
};
use zkcells::{
    Acl, Conn, CreateOptions, Error, ErrorKind, Mode, MultiOp, Perms, Result, Stat, Version, ZkPath,
};

use self::writer::{Needs, SyncWriter, VersionRaise};
use crate::lost_write::AclChange;

/// How many deletes one pass remembers. If there are more, another pass follows.
const MAX_DELETES_PER_PASS: usize = if cfg!(test) { 100 } else { 200_000 };

const OPERATION: &str = "sync";

/// The options of [`sync`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SyncOptions {
    /// The node properties to copy besides names and data.
    pub aspects: Aspects,
    /// Whether nodes that only the target has are kept. Default: they are deleted.
    pub keep_extra: bool,
    /// Whether steps are only reported, and nothing is written. Default: no.
    pub dry_run: bool,
    /// New nodes are containers if their path in the target matches one of these filters.
    pub containers: Vec<PathFilter>,
    /// Versions are also raised if the path in the target matches one of these filters.
    pub versions_of: Vec<PathFilter>,
    /// The ACL of new nodes if ACLs are not copied. Default: the connection's default ACL.
    pub acl: Vec<Acl>,
    /// Whether ACLs are copied only where the copy would otherwise be more open than its source.
    ///
    /// Other existing nodes then keep their ACLs, and new copies of open nodes get the default ACL. If
    /// [`acl`](Self::acl) is set, all new nodes get that ACL. An existing node is skipped with its subtree if
    /// the ACL of its source would give a client more permissions, or leave it without an administrator.
    /// Default: ACLs are copied exactly.
    pub only_restrict: bool,
    /// Whether a session without credentials may leave a protected node open to all clients while it
    /// writes that node. After an error it stays open. Default: such a subtree is skipped.
    pub open_temporarily: bool,
    /// Whether each difference is reported as [`Step::Differs`]. A node to be deleted then has its ACL. Default: no.
    pub report_differences: bool,
}

/// A step that [`sync`] has done. Writes are reported when the server has confirmed them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Step {
    /// One more node was compared.
    Compared,
    /// These nodes differ, and the target has not been written yet. See [`SyncOptions::report_differences`].
    Differs(Box<Pair>),
    /// The nodes that were reported as extra since the last such step are about to be deleted.
    ///
    /// It is reported only with [`SyncOptions::report_differences`], and not in a dry run.
    Deleting,
    /// The node was created.
    Created(ZkPath),
    /// The data of the node was replaced.
    Set(ZkPath),
    /// The ACL of the node was replaced.
    AclSet(ZkPath),
    /// The sequence counter of the node was raised by this number.
    CounterRaised(ZkPath, u32),
    /// The data version of the node was raised by this number.
    VersionRaised(ZkPath, u32),
    /// The node was deleted.
    Deleted(ZkPath),
    /// This node of the source was left out, because it is ephemeral.
    Ephemeral(ZkPath),
    /// A subtree was left as it is, or a node lost its TTL, for this reason. The result is partial.
    Skipped(Error),
}

/// Makes `target` equal to `source`, and passes each step to `report`.
///
/// - Data and ACLs are exact, and so is [null data](zkcells::null) if both connections keep it.
/// - Sequence counters are raised to the source's values, by creating and deleting a child once for
///   each missing number.
/// - [Versions](zkcells::tree::Versions) are raised to the source's values, by one write for each missing number.
/// - A live source is read while it changes. For a state that it really had, pass a `zkcells_data::archive::Cut`.
/// - Ephemeral nodes are neither copied nor deleted.
/// - Containers and TTL nodes become persistent unless the source shows their [mode](Entry::mode), which
///   ZooKeeper servers do not. See [`SyncOptions::containers`].
/// - Nothing is deleted before both trees were read to their end, and nothing if a part was unreadable.
/// - A node that is too large for the target is skipped.
/// - After a lost request or reply, the nodes of that write are read. It is sent again only if they are still as it
///   expects them, so newer data of other clients stays. But if another client deletes a node that the lost write
///   has created, the node is created again.
///
/// No other client gains access to a copy that it lacks in the source, not even for a moment or after an
/// error. While a protected node is written, its ACL may have one more entry, for the credentials of this
/// session. Without credentials, such a subtree is skipped, unless its ACL lets every client change that
/// ACL, or [`SyncOptions::open_temporarily`] is set.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::tree::{self, Subtree};
/// use zkcells_change::SyncOptions;
/// use zkcells::{ConnExt, MemoryConn, Mode, Version};
/// let old = MemoryConn::new();
/// let new = MemoryConn::new();
/// tree::create_all(&old, "/jobs/job-", "", Mode::PersistentSequential).await?;
/// old.delete("/jobs/job-0000000000", Version::Any).await?;
///
/// let source = Subtree::at(&old, "/jobs")?;
/// let target = Subtree::at(&new, "/jobs")?;
/// zkcells_change::sync(&source, &target, &SyncOptions::default(), |step| println!("{step:?}")).await?;
/// let (next, _) = new.create("/jobs/job-", "", Mode::PersistentSequential).await?;
/// assert_eq!(next, "/jobs/job-0000000001");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `NoNode` if a root of `source` does not exist.
/// - `InvalidAcl` if `source` is a backup without ACLs, unless [`Aspects::acl`] is off. Nothing is changed then.
/// - `BadArguments` if one tree contains the other, or if the source is an ephemeral node and extra nodes
///   would be deleted. Nothing is changed then. A dry run misses equal trees and overlaps that a chroot or
///   a mount hides, because only a write can detect them. The target may be inside a whole ensemble or cell
///   if the scope of `source` excludes it.
/// - The first failed read or write, including when another client has changed the target meanwhile.
/// - `WrongEnsemble` if the session of `target` ends, and no node at or above it shows that the next session reaches
///   the same tree.
/// - `Contended` if a confirmed write is gone after a reconnect, as after a restore. One write of each batch is checked.
/// - `OutcomeUnknown` if a write keeps getting lost, or if its nodes are then unreadable or changed by another client.
///
/// # Cancel safety
///
/// If it fails or the future is dropped, only some steps are done. Another call does the rest.
pub async fn sync(
    source: &dyn Source,
    target: &Subtree<'_>,
    options: &SyncOptions,
    mut report: impl FnMut(Step) + Send,
) -> Result<()> {
    let report = |step| {
        report(step);
        Ok(())
    };
    try_sync(source, target, options, report).await
}

/// Like [`sync()`], but if `report` fails for a [`Step::Differs`], that node is not written, and the sync ends.
///
/// # Errors
///
/// The first error of `report`, and those of `sync`.
pub async fn try_sync(
    source: &dyn Source,
    target: &Subtree<'_>,
    options: &SyncOptions,
    mut report: impl FnMut(Step) -> Result<()> + Send,
) -> Result<()> {
    let refusal = OnceLock::new();
    let mut report = |step| {
        if let Err(err) = report(step) {
            refusal.get_or_init(|| err);
        }
    };
    let mut scope = compared_scope(source, &target.scope);
    let reserved = Reserved::find(Some(target.conn), &scope).await;
    scope.excluded.extend(reserved.map_err(|err| err.with_op(OPERATION))?.subtrees);
    overlap::check(source, target, options).await?;
    let mut writer = SyncWriter::new(target.conn, options, &mut report);
    writer.pin(&scope).await.map_err(|err| err.with_op(OPERATION))?;
    loop {
        let mut pass = Pass {
            writer,
            options,
            refusal: &refusal,
            excluded: &scope.excluded,
            open: Vec::new(),
            extra: Vec::new(),
            deferred_acls: Vec::new(),
            skipped: None,
            is_partial: false,
            has_versions: source.has_stats(),
        };
        let done = pass.run(source, target).await;
        writer = pass.writer;
        // Even after an error, so that all confirmed writes are reported.
        let flushed = writer.flush().await;
        let deleted = match (done, flushed) {
            (Ok(deleted), Ok(())) => writer.verify().await.map(|()| deleted),
            (Err(err), _) | (_, Err(err)) => Err(err),
        };
        let has_written = writer.has_written();
        let deleted = deleted.map_err(|err| err.with_op(OPERATION).after_write_if(has_written))?;
        if deleted < MAX_DELETES_PER_PASS || options.dry_run {
            return Ok(());
        }
    }
}

/// A target whose ACLs are always read, because a deleted node cannot be restored without its ACL.
struct WithAcls<'a>(&'a Subtree<'a>);

impl Source for WithAcls<'_> {
    fn scope(&self) -> &Scope {
        self.0.scope()
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> Entries<'_> {
        self.0.entries(roots, options.including_acls())
    }

    fn conn(&self) -> Option<&dyn Conn> {
        Some(self.0.conn)
    }
}

/// The work on a node that is deferred until its children are done.
struct OpenNode {
    path: ZkPath,
    counter_lag: u32,
    /// The sequence counter of the source.
    counter: u32,
    acl: Option<AclChange>,
    /// The stat of a node that only the target has.
    delete: Option<Stat>,
}

/// The state of one depth-first pass over both trees.
struct Pass<'a> {
    writer: SyncWriter<'a>,
    options: &'a SyncOptions,
    /// The first error of the report.
    refusal: &'a OnceLock<Error>,
    excluded: &'a [ZkPath],
    /// The ancestors of the current node.
    open: Vec<OpenNode>,
    /// Nodes to delete with their versions and `czxid`s, children first.
    extra: Vec<(ZkPath, i32, i64)>,
    /// ACLs to set after the deletes, because they might forbid them.
    deferred_acls: Vec<AclChange>,
    /// The root of the last subtree that could not be copied. Its descendants are ignored.
    skipped: Option<ZkPath>,
    /// Whether a subtree was skipped. The pass then deletes nothing.
    is_partial: bool,
    /// Whether the source has data versions.
    has_versions: bool,
}

impl Pass<'_> {
    /// Runs the pass, and returns the number of deleted nodes.
    async fn run(&mut self, source: &dyn Source, target: &Subtree<'_>) -> Result<usize> {
        let mut identities = Vec::new();
        // A cut has been read completely, so it does not depend on its session any more.
        let may_lose_nodes =
            !self.options.keep_extra && !matches!(source.consistency(), Consistency::At(_));
        for root in source.scope().roots.iter().filter(|_| may_lose_nodes) {
            identities.push((root, root_identity(source, root).await?));
        }
        let SyncOptions { report_differences, keep_extra, dry_run, aspects, .. } = *self.options;
        let with_acls = WithAcls(target);
        let reports_deletes = report_differences && !keep_extra && !dry_run;
        let mut pairs = pairs(source, if reports_deletes { &with_acls } else { target }, aspects);
        while let Some(pair) = pairs.next().await {
            match pair {
                Ok(pair) => {
                    self.check_source_top(source, &pair)?;
                    self.enter(pair).await?;
                }
                Err(err) if err.kind() == ErrorKind::NoAuth => self.skip(err),
                Err(err) => return Err(err),
            }
        }
        self.leave_until(None).await?;
        self.writer.flush().await?;
        let count = if self.is_partial { 0 } else { self.extra.len() };
        if count > 0 {
            for (root, before) in identities {
                check_root_identity(source, root, before).await?;
            }
            if report_differences && !dry_run {
                self.writer.report(Step::Deleting);
                self.refusal.get().cloned().map_or(Ok(()), Err)?;
            }
            self.delete_extra().await?;
        }
        if count < MAX_DELETES_PER_PASS || self.options.dry_run {
            for change in std::mem::take(&mut self.deferred_acls) {
                self.writer.set_acl(change).await?;
            }
        }
        Ok(count)
    }

    /// Fails if the whole source is an ephemeral node, because the target would only be deleted.
    fn check_source_top(&self, source: &dyn Source, pair: &Pair) -> Result<()> {
        match (&pair.source, &source.scope().roots[..]) {
            (Some(entry), [root])
                if entry.stat.is_ephemeral() && entry.path == *root && !self.options.keep_extra =>
            {
                let why = "it is ephemeral, and such nodes are not copied; name a persistent node";
                Err(Error::new(OPERATION, root, ErrorKind::BadArguments).with_detail(why))
            }
            _ => Ok(()),
        }
    }

    async fn delete_extra(&mut self) -> Result<()> {
        for (path, version, czxid) in std::mem::take(&mut self.extra) {
            self.writer.aim_at(&path, czxid);
            let step = Step::Deleted(path.clone());
            self.writer
                .write(MultiOp::Delete { path, version: Version::Exact(version) }, step)
                .await?;
        }
        Ok(())
    }

    fn skip(&mut self, why: Error) {
        self.is_partial = true;
        self.writer.report(Step::Skipped(why.with_op(OPERATION)));
    }

    fn skip_subtree(&mut self, path: ZkPath, why: Error) {
        self.skipped = Some(path);
        self.skip(why);
    }

    /// Drops the ACL of the source of `pair`, unless the copy needs it for protection.
    ///
    /// Fails if the copy needs that ACL, but it must not replace the existing ACL.
    fn forget_unneeded_acl(&self, pair: &mut Pair) -> Result<()> {
        let Some(source) = &mut pair.source else { return Ok(()) };
        let is_needed = match &pair.target {
            None => self.options.acl.is_empty() && is_more_open(&Acl::open(), &source.acl),
            Some(target) if !is_more_open(&target.acl, &source.acl) => false,
            Some(target) if is_open(&source.acl) => !is_more_open(&source.acl, &target.acl),
            Some(target) if may_replace(&target.acl, &source.acl) => true,
            Some(_) => return Err(conflicting_acl(&pair.path)),
        };
        if !is_needed {
            source.acl.clear();
        }
        Ok(())
    }

    /// Creates or updates the node of `pair`, and defers the work that must follow its children.
    async fn enter(&mut self, mut pair: Pair) -> Result<()> {
        let path = pair.path.clone();
        self.writer.report(Step::Compared);
        if self.skipped.as_ref().is_some_and(|skipped| path.is_in(skipped)) {
            return Ok(());
        }
        self.leave_until(Some(&path)).await?;
        if let Some(entry) = pair.source.take_if(|entry| entry.stat.is_ephemeral()) {
            self.writer.report(Step::Ephemeral(entry.path));
            // One of several roots: nothing says what its target should contain.
            if self.open.is_empty() {
                self.skipped = Some(path);
                return Ok(());
            }
        }
        let may_open = self.options.open_temporarily
            || pair.source.as_ref().is_some_and(|source| is_open(&source.acl));
        if self.options.only_restrict
            && let Err(why) = self.forget_unneeded_acl(&mut pair)
        {
            self.skip_subtree(path, why);
            return Ok(());
        }
        if let Some(why) = skip_reason(&pair) {
            self.skip_subtree(path, why);
            return Ok(());
        }
        let counter_lag = if self.options.aspects.counters { pair.counter_lag() } else { 0 };
        let data_differs = pair.data_differs();
        let acl_differs = pair.acl_differs();
        let counter = pair.source.as_ref().map_or(0, |source| source.stat.next_sequence());
        let mut open =
            OpenNode { path: path.clone(), counter_lag, counter, acl: None, delete: None };
        let mut raise = self.version_raise(&pair);
        // The next pass reports the rest.
        let may_delete = self.options.dry_run || self.extra.len() < MAX_DELETES_PER_PASS;
        let is_extra = may_delete
            && pair.source.is_none()
            && pair.target.as_ref().is_some_and(|target| !target.stat.is_ephemeral());
        let is_missing = pair.source.is_some() && pair.target.is_none();
        let differs = data_differs || acl_differs || counter_lag > 0 || raise.is_some();
        if self.options.report_differences && (is_extra || is_missing || differs) {
            self.writer.report(Step::Differs(Box::new(pair.clone())));
            self.refusal.get().cloned().map_or(Ok(()), Err)?;
        }
        match (pair.source, pair.target) {
            (Some(source), None) => {
                let needs =
                    Needs { children: source.stat.next_sequence() > 0, write: raise.is_some() };
                if let Some(why) = self.create(&mut open, source, needs, may_open).await? {
                    self.skip_subtree(path, why);
                    return Ok(());
                }
            }
            (Some(Entry { data, acl, stat, .. }), Some(mut target)) => {
                self.writer.aim_at(&path, target.stat.czxid);
                let gets_content = data_differs || raise.is_some() || stat.next_sequence() > 0;
                if acl_differs && gets_content && reveals(&target.acl, &acl) {
                    if !self.writer.restrict(&mut target, &acl).await? && !may_open {
                        self.skip_subtree(path.clone(), needs_credentials(&path));
                        return Ok(());
                    }
                } else if acl_differs && (gets_content || target.stat.num_children > 0) {
                    self.writer.add_permissions(&mut target, &acl).await?;
                }
                if data_differs {
                    let step = Step::Set(path.clone());
                    let version = Version::Exact(target.stat.version);
                    let set = MultiOp::Set { path, data, version };
                    if let Some(why) = self.writer.write_data(set, step).await? {
                        self.skip(why);
                        raise = None;
                    }
                }
                let aversion = target.stat.aversion;
                let change = AclChange { path: open.path.clone(), acl, aversion };
                open.acl = acl_differs.then_some(change);
            }
            (None, Some(target)) if target.stat.is_ephemeral() => self.keep_ancestors(&path),
            (None, Some(target)) => {
                let stays =
                    self.options.keep_extra || self.excluded.iter().any(|kept| kept.is_in(&path));
                open.delete = (!stays).then_some(target.stat);
            }
            (None, None) => {}
        }
        if let Some(raise) = raise {
            self.writer.raise_version(&open.path, raise).await?;
        }
        self.open.push(open);
        Ok(())
    }

    /// Returns the writes that the version of the target needs once it has the data of the source.
    fn version_raise(&self, pair: &Pair) -> Option<VersionRaise> {
        let source = pair.source.as_ref().filter(|_| self.has_versions)?;
        let is_wanted = self.options.aspects.versions.include(source)
            || self.options.versions_of.iter().any(|filter| filter.matches(&pair.path));
        let version = pair.target.as_ref().map_or(0, |target| target.stat.version.cast_unsigned());
        let from = version.saturating_add(pair.data_differs().into());
        let to = source.stat.version.cast_unsigned();
        (is_wanted && from < to).then(|| VersionRaise { from, to, data: source.data.clone() })
    }

    /// Cancels the deletes of the ancestors of `ephemeral`, which cannot be deleted while it exists.
    fn keep_ancestors(&mut self, ephemeral: &ZkPath) {
        for open in &mut self.open {
            if open.delete.take().is_some() {
                let why = format!(
                    "it stays for the ephemeral node {ephemeral}; stop the owner of that node"
                );
                let err = Error::new(OPERATION, &open.path, ErrorKind::NotEmpty).with_detail(why);
                self.writer.report(Step::Skipped(err));
            }
        }
    }

    /// Creates `node`, and notes its ACL if that must be set later. Returns why it was left out, if it was.
    async fn create(
        &mut self,
        node: &mut OpenNode,
        source: Entry,
        needs: Needs,
        may_open: bool,
    ) -> Result<Option<Error>> {
        let path = node.path.clone();
        match self.open.last_mut() {
            Some(parent) => parent.counter_lag = parent.counter_lag.saturating_sub(1),
            None => self.writer.create_ancestors(&path).await?,
        }
        let is_container = source.stat.is_container()
            || self.options.containers.iter().any(|filter| filter.matches(&path));
        let mode = if is_container { Mode::Container } else { source.mode.unwrap_or_default() };
        let acl = if source.acl.is_empty() { self.options.acl.clone() } else { source.acl };
        let extra_entry = self.writer.missing_permissions(&path, &acl, needs).await?;
        if extra_entry == Some(Acl::world(Perms::ALL)) && !may_open {
            return Ok(Some(needs_credentials(&path)));
        }
        let final_acl = || AclChange { path: path.clone(), acl: acl.clone(), aversion: 0 };
        node.acl = extra_entry.is_some().then(final_acl);
        let options =
            CreateOptions::from(mode).with_acl(acl.into_iter().chain(extra_entry).collect());
        let step = Step::Created(path.clone());
        self.writer.write_data(MultiOp::Create { path, data: source.data, options }, step).await
    }

    /// Finishes the open nodes that are not ancestors of `next`.
    async fn leave_until(&mut self, next: Option<&ZkPath>) -> Result<()> {
        while let Some(open) =
            self.open.pop_if(|open| next.is_none_or(|next| !next.is_in(&open.path)))
        {
            self.writer.raise_counter(&open.path, open.counter_lag, open.counter).await?;
            if let Some(change) = open.acl {
                match self.extra.last() {
                    // The next pass sets it.
                    _ if self.extra.len() == MAX_DELETES_PER_PASS && !self.options.dry_run => {}
                    Some((path, ..)) if path.is_in(&open.path) => self.deferred_acls.push(change),
                    _ => self.writer.set_acl(change).await?,
                }
            } else if let Some(stat) = open.delete {
                if self.options.dry_run
                    && self.extra.len() == MAX_DELETES_PER_PASS
                    && !self.is_partial
                {
                    self.delete_extra().await?;
                }
                if self.extra.len() < MAX_DELETES_PER_PASS {
                    self.extra.push((open.path, stat.version, stat.czxid));
                }
            }
        }
        Ok(())
    }
}

/// Returns why the source of `pair` cannot be copied, or `None` if it can.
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

fn conflicting_acl(path: &ZkPath) -> Error {
    Error::new(OPERATION, path, ErrorKind::BadArguments).with_detail(
        "its ACL allows more than the ACL of the source, \
         which would open it to other clients or lock out its owner; \
         keep its ACL with --no-acl, or replace it with zk sync",
    )
}

fn needs_credentials(path: &ZkPath) -> Error {
    Error::new(OPERATION, path, ErrorKind::NoAuth).with_detail(
        "without credentials, this protected node would be open to all clients \
         while it is written; use any credentials (--auth), or allow that (--open-temporarily)",
    )
}

#[cfg(test)]
mod tests {
    use zkcells::MemoryConn;
    use zkcells::tree::{create_many, ensure_path, walk};

    use super::*;

    #[tokio::test]
    async fn more_deletes_than_one_pass_remembers_are_planned_and_done() {
        let conn = MemoryConn::new();
        ensure_path(&conn, "/a").await.unwrap();
        let nodes = (0..3 * MAX_DELETES_PER_PASS).map(|n| (format!("/b/{}/{n}", n % 2), ""));
        create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        let [source, target] = ["/a", "/b"].map(|path| Subtree::at(&conn, path).unwrap());
        for dry_run in [true, false] {
            let options = SyncOptions { dry_run, ..SyncOptions::default() };
            let mut deleted = 0;
            let count = |step| deleted += usize::from(matches!(step, Step::Deleted(_)));
            sync(&source, &target, &options, count).await.unwrap();
            assert_eq!(deleted, 3 * MAX_DELETES_PER_PASS + 2);
            assert_eq!(walk(&conn, "/b").await.unwrap().is_empty(), !dry_run);
        }
    }
}
