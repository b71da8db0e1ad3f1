//! The write side of `sync`: packs writes into `multi` requests and pipelines them in order.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use futures::future::join_all;
use zkcells::conn::plumbing::{MAX_REQUEST, Reply};
use zkcells::tree::{Entry, Scope, ensure_path};
use zkcells::unstable::tree::{
    Batch, BatchReader, TreePin, Window, counter_step, is_interrupted, repeat, send_batch,
};
use zkcells::{
    Acl, Cells, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, Multi, MultiOp, Pending,
    Perms, Read, ReadReply, Result, Session, Version, ZkPath, null,
};

use super::{OPERATION, Step, SyncOptions};
use crate::lost_write::{AclChange, Sample, Transaction};

/// How many roots are pinned at the same time.
const MAX_CONCURRENT_PINS: usize = 32;
/// How many batches may wait for their replies at the same time.
const MAX_IN_FLIGHT: usize = 8;

/// The maximum number of queued ACLs, and of cached results of `missing_permissions`.
const MAX_ACLS: usize = 1000;

/// Larger writes are sent on their own, because the headers of a `multi` might make them too large.
const MAX_BATCHED_WRITE: usize = MAX_REQUEST / 2;

/// The most bytes of steps of a version in one request.
const MAX_VERSION_STEP_BYTES: usize = 100_000;
/// Room for what a chroot or a mount adds to a path.
const MOUNT_MARGIN: usize = 128;

/// What is written to a new node after its creation.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Needs {
    /// Children are created and deleted.
    pub(super) children: bool,
    /// The data is set.
    pub(super) write: bool,
}

/// The writes that raise the version of a node with `data`.
pub(crate) struct VersionRaise {
    pub(crate) from: u32,
    pub(crate) to: u32,
    pub(crate) data: Bytes,
}

/// A batch that waits for its reply.
struct SentBatch {
    reply: Pending<Reply>,
    transaction: Transaction,
    steps: Vec<Step>,
    /// Whether an earlier batch was lost, so that this one may have failed for lack of its nodes.
    follows_lost: bool,
}

/// The target in one cell.
struct PinnedRoot {
    root: ZkPath,
    pin: TreePin,
    /// The session at the start, and the number of its interruptions then.
    start: Option<(Session, u64)>,
    /// One write of each confirmed batch.
    samples: Vec<Sample>,
}

/// Sends writes and reports each `Step` once it is confirmed. In a dry run, it only reports.
pub(crate) struct SyncWriter<'a> {
    conn: &'a dyn Conn,
    roots: Vec<PinnedRoot>,
    dry_run: bool,
    report: &'a mut (dyn FnMut(Step) + Send),
    batch: Batch,
    /// The steps that `batch` completes.
    steps: Vec<Step>,
    /// What settles `batch` if it is lost. It gets the operations when they are sent.
    transaction: Transaction,
    /// The node that the next sets and deletes are meant for, and its `czxid`.
    original: Option<(ZkPath, i64)>,
    sent: VecDeque<SentBatch>,
    /// ACLs to set. They wait for all earlier writes, which they may forbid.
    acls: Vec<AclChange>,
    /// The cached results of `missing_permissions`, by ACL.
    missing_permissions: HashMap<(Vec<Acl>, Needs), Option<Acl>>,
    /// Whether the target has accepted a TTL node. Until then, such nodes are created one by one.
    has_ttl_nodes: bool,
    /// Whether a write was sent.
    has_written: bool,
}

impl<'a> SyncWriter<'a> {
    pub(crate) fn new(
        conn: &'a dyn Conn,
        options: &SyncOptions,
        report: &'a mut (dyn FnMut(Step) + Send),
    ) -> Self {
        SyncWriter {
            conn,
            roots: Vec::new(),
            dry_run: options.dry_run,
            report,
            batch: Batch::default(),
            steps: Vec::new(),
            transaction: Transaction::default(),
            original: None,
            sent: VecDeque::new(),
            acls: Vec::new(),
            missing_permissions: HashMap::new(),
            has_ttl_nodes: false,
            has_written: false,
        }
    }

    /// Keeps the writes to `scope` in the trees that are there now. Call it before they are read.
    pub(super) async fn pin(&mut self, scope: &Scope) -> Result<()> {
        let mut roots = Vec::new();
        for root in scope.roots.iter().filter(|_| !self.dry_run) {
            roots.push(root.clone());
            // Each cell below `/zk` is a tree of its own.
            if root == Cells::PREFIX && self.conn.session(root).await.is_err() {
                let cells = self.conn.children(root).await.unwrap_or_default().names;
                roots.extend(cells.iter().map(|cell| root.child(cell)));
            }
        }
        roots.retain(|root| !scope.excluded.iter().any(|excluded| root.is_in(excluded)));
        for roots in roots.chunks(MAX_CONCURRENT_PINS) {
            let pins: Vec<_> = roots.iter().map(|root| TreePin::take(self.conn, root)).collect();
            for (root, pin) in roots.iter().zip(join_all(pins).await) {
                self.add_pin(root, pin?);
            }
        }
        Ok(())
    }

    /// Records the confirmed write `sample`. If no node identifies its tree yet, the written one does from now on.
    async fn add_sample(&mut self, sample: Sample) {
        let Some(pinned) = self.roots.iter_mut().rfind(|it| sample.path.is_in(&it.root)) else {
            return;
        };
        if let Some((session, interruptions)) = &pinned.start
            && pinned.pin.identity().is_empty()
            && let Ok(pin) = TreePin::take(self.conn, &sample.path).await
            && session.interruptions() == *interruptions
        {
            pinned.pin = pin;
        }
        pinned.samples.push(sample);
    }

    pub(crate) fn add_pin(&mut self, root: &ZkPath, pin: TreePin) {
        let start = pin.session().map(|session| (session.clone(), session.interruptions()));
        self.roots.push(PinnedRoot { root: root.clone(), pin, start, samples: Vec::new() });
    }

    fn pin_of(&self, path: &ZkPath) -> TreePin {
        let pinned = self.roots.iter().rfind(|pinned| path.is_in(&pinned.root));
        pinned.map(|pinned| pinned.pin.clone()).unwrap_or_default()
    }

    fn pin_for(&self, transaction: &Transaction) -> TreePin {
        transaction.ops.first().map(|op| self.pin_of(op.path())).unwrap_or_default()
    }

    /// Fails if a cell has lost confirmed writes while its connection was interrupted.
    pub(super) async fn verify(&mut self) -> Result<()> {
        for PinnedRoot { root, pin, start, samples } in &self.roots {
            if start.as_ref().is_none_or(|(session, count)| session.interruptions() == *count) {
                continue;
            }
            pin.sync(self.conn, root).await?;
            let reads = samples.iter().map(|sample| Read::Exists(sample.path.clone())).collect();
            let replies = BatchReader::new(self.conn, reads, Window::BULK).read_to_end().await?;
            for (sample, reply) in samples.iter().zip(replies) {
                if matches!(reply, Ok(ReadReply::Exists(stat)) if sample.is_undone(stat)) {
                    let err = Error::new(OPERATION, &sample.path, ErrorKind::Contended);
                    return Err(err.with_detail(
                        "a confirmed write to it is gone, so its servers were restored \
                         or another client has undone it; try again",
                    ));
                }
            }
        }
        Ok(())
    }

    pub(super) fn has_written(&self) -> bool {
        self.has_written
    }

    /// Records that a write is sent, and returns the connection for it.
    fn begin_write(&mut self) -> &'a dyn Conn {
        self.has_written = true;
        self.conn
    }

    pub(super) fn report(&mut self, step: Step) {
        (self.report)(step);
    }

    /// Notes that the next writes to `path` must not be resent to another node than the one created at `czxid`.
    pub(super) fn aim_at(&mut self, path: &ZkPath, czxid: i64) {
        self.original = Some((path.clone(), czxid));
    }

    /// Returns the `czxid` that `op` is meant for, with its path.
    fn original_of(&self, op: &MultiOp) -> Option<(ZkPath, i64)> {
        self.original.as_ref().filter(|(path, _)| path == op.path()).cloned()
    }

    /// Writes `op` in a request of its own.
    async fn write_alone(&mut self, op: MultiOp) -> Result<()> {
        let originals = self.original_of(&op).into_iter().collect();
        let transaction = Transaction { ops: vec![op], originals, ..Transaction::default() };
        transaction.write(self.begin_write(), &self.pin_for(&transaction)).await
    }

    pub(super) async fn write(&mut self, op: MultiOp, step: Step) -> Result<()> {
        if !self.dry_run {
            self.push([op]).await?;
        }
        self.report_when_confirmed(step);
        Ok(())
    }

    /// Like [`write`](Self::write), for a create or a set. Returns the reason if the node is too large.
    pub(super) async fn write_data(
        &mut self,
        mut op: MultiOp,
        step: Step,
    ) -> Result<Option<Error>> {
        if let (MultiOp::Create { path, data, options }, false) = (&mut op, self.dry_run)
            && options.mode.ttl().is_some()
            && !self.has_ttl_nodes
        {
            self.flush().await?;
            match create_large(self.begin_write(), &self.pin_of(path), path, data, options).await {
                Ok(()) => {
                    self.has_ttl_nodes = true;
                    self.report(step);
                    return Ok(None);
                }
                Err(err) if err.kind() == ErrorKind::TooLarge => return Ok(Some(err)),
                Err(err) if err.kind() == ErrorKind::Unsupported => {
                    options.mode = Mode::Persistent;
                    let why = "it is created without its TTL, which needs zookeeper.extendedTypesEnabled=true";
                    let err = Error::new(OPERATION, &*path, ErrorKind::Unsupported);
                    self.report(Step::Skipped(err.with_detail(why)));
                }
                Err(err) => return Err(err),
            }
        }
        if self.dry_run || op.wire_size() <= MAX_BATCHED_WRITE {
            return self.write(op, step).await.map(|()| None);
        }
        self.flush().await?;
        let written = match op {
            MultiOp::Create { path, data, options } => {
                create_large(self.begin_write(), &self.pin_of(&path), &path, &data, &options).await
            }
            op => self.write_alone(op).await,
        };
        match written {
            Ok(()) => self.report(step),
            Err(err) if err.kind() == ErrorKind::TooLarge => return Ok(Some(err)),
            Err(err) => return Err(err),
        }
        Ok(None)
    }

    /// Raises the sequence counter of `path` by `by`, after which it is at `to`.
    pub(crate) async fn raise_counter(&mut self, path: &ZkPath, by: u32, to: u32) -> Result<()> {
        // `/zk` may be the virtual list of cells, which has no counter.
        if by == 0 || (*path == "/zk" && self.conn.session(path).await.is_err()) {
            return Ok(());
        }
        if !self.dry_run {
            // Earlier creates must be confirmed first. If they fail and a later run repeats them, the
            // counter would end up too high.
            self.await_replies(0).await?;
            for left in (0..by).rev() {
                let has_sent = self.push(counter_step(path)).await?;
                self.transaction.counters.insert(path.clone(), to.saturating_sub(left));
                if has_sent {
                    self.await_replies(0).await?;
                }
            }
        }
        self.report_when_confirmed(Step::CounterRaised(path.clone(), by));
        Ok(())
    }

    pub(crate) async fn raise_version(&mut self, path: &ZkPath, raise: VersionRaise) -> Result<()> {
        let VersionRaise { from, to, data } = raise;
        let set = |version: u32, data| MultiOp::Set {
            path: path.clone(),
            data,
            version: Version::Exact(version.cast_signed()),
        };
        let mut version = from;
        // A node that is too large for one create has been set once.
        if data.len() > MAX_BATCHED_WRITE && from == 0 && !self.dry_run {
            version = self.conn.exists(path).await?.is_some_and(|stat| stat.version > 0).into();
        }
        // Other clients never see the empty data, because each request ends with the real data.
        let size = |data| set(0, data).wire_size() + MOUNT_MARGIN;
        let room = MAX_REQUEST.saturating_sub(size(data.clone())).min(MAX_VERSION_STEP_BYTES);
        let empty_steps = u32::try_from(room / size(Bytes::new())).unwrap_or(0);
        while version < to && !self.dry_run {
            let last = (to - 1).min(version.saturating_add(empty_steps));
            if last == version && data.len() > MAX_BATCHED_WRITE {
                self.flush().await?;
                self.write_alone(set(last, data.clone())).await?;
            } else {
                let steps = (version..last).map(|version| set(version, Bytes::new()));
                self.push(steps.chain([set(last, data.clone())]).collect::<Vec<_>>()).await?;
            }
            version = last + 1;
        }
        self.report_when_confirmed(Step::VersionRaised(path.clone(), to - from));
        Ok(())
    }

    pub(super) async fn set_acl(&mut self, change: AclChange) -> Result<()> {
        if self.dry_run {
            self.report(Step::AclSet(change.path));
        } else {
            self.acls.push(change);
        }
        if self.acls.len() < MAX_ACLS { Ok(()) } else { self.flush().await }
    }

    /// Adds the entries of `acl` to the ACL of `node`, because the next writes may need them.
    pub(super) async fn add_permissions(&mut self, node: &mut Entry, acl: &[Acl]) -> Result<()> {
        if self.dry_run || node.acl.contains(&Acl::world(Perms::ALL)) {
            return Ok(());
        }
        let acl = [&node.acl, acl].concat();
        self.replace_acl(node, acl).await
    }

    /// Sets the ACL of `node` at once, and updates its `aversion`.
    async fn replace_acl(&mut self, node: &mut Entry, acl: Vec<Acl>) -> Result<()> {
        let aversion = node.stat.aversion;
        let change = AclChange { path: node.path.clone(), acl, aversion };
        let conn = self.begin_write();
        let pin = self.pin_of(&node.path);
        change.finish(conn, &pin, change.send(conn, &pin, Version::Exact(aversion))).await?;
        node.stat.aversion = aversion.wrapping_add(1);
        Ok(())
    }

    /// Replaces the ACL of `node` by `acl` and an entry for this session.
    ///
    /// Returns `false` and changes nothing if the session has no credentials.
    pub(super) async fn restrict(&mut self, node: &mut Entry, acl: &[Acl]) -> Result<bool> {
        if self.dry_run {
            return Ok(true);
        }
        let acl = [acl, &[Acl::creator(Perms::ALL)]].concat();
        match self.replace_acl(node, acl).await {
            Err(err) if err.kind() == ErrorKind::InvalidAcl => Ok(false),
            set => set.map(|()| true),
        }
    }

    pub(super) async fn create_ancestors(&mut self, path: &ZkPath) -> Result<()> {
        match path.parent() {
            Some(parent) if !self.dry_run && self.conn.exists(&parent).await?.is_none() => {
                self.pin_of(path).sync(self.conn, path).await?;
                ensure_path(self.conn, parent).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the extra ACL entry, if any, that this session needs for later writes to the new node `path`.
    pub(super) async fn missing_permissions(
        &mut self,
        path: &ZkPath,
        acl: &[Acl],
        needs: Needs,
    ) -> Result<Option<Acl>> {
        let is_open = acl.is_empty() || acl.contains(&Acl::world(Perms::ALL));
        if self.dry_run || is_open || !(needs.children || needs.write) {
            return Ok(None);
        }
        let key = (acl.to_vec(), needs);
        if let Some(known) = self.missing_permissions.get(&key) {
            return Ok(known.clone());
        }
        self.flush().await?;
        let mut missing = Some(Acl::world(Perms::ALL));
        for entry in [None, Some(Acl::creator(Perms::ALL))] {
            // The last operation always fails, so the server only checks the permissions.
            let options = CreateOptions::default().with_acl([acl, entry.as_slice()].concat());
            let mut probe = Multi::new().create(path, "", options);
            let mut last = 1;
            if needs.children {
                probe.extend(counter_step(path));
                last += 2;
            }
            if needs.write {
                probe = probe.set(path, "", Version::Any);
                last += 1;
            }
            let probe = probe.delete(path, Version::Exact(2)).into_ops()?;
            let conn = self.conn;
            match repeat(|| send_batch(conn, &TreePin::default(), probe.clone())).await {
                Err(err) if err.index() == Some(last) => {
                    missing = entry;
                    break;
                }
                Err(err) if err.kind() == ErrorKind::NoAuth && err.index() != Some(0) => {}
                // The session has no credentials.
                Err(err) if err.kind() == ErrorKind::InvalidAcl && entry.is_some() => {}
                Err(err) => return Err(err.at_index(None)),
                Ok(_) => return Err(Error::unexpected_reply(OPERATION, path)),
            }
        }
        if self.missing_permissions.len() == MAX_ACLS {
            self.missing_permissions.clear();
        }
        self.missing_permissions.insert(key, missing.clone());
        Ok(missing)
    }

    /// Sends everything, and waits for the replies.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.send();
        self.await_replies(0).await?;
        self.has_written |= !self.acls.is_empty();
        let conn = self.conn;
        let changes = std::mem::take(&mut self.acls);
        let sent: Vec<_> = changes
            .iter()
            .map(|change| change.send(conn, &self.pin_of(&change.path), Version::Any))
            .collect();
        let mut done = Ok(());
        for (change, sent) in changes.into_iter().zip(sent) {
            // After an error, the cell may be down, and each attempt to settle would wait for it.
            let written = if done.is_ok() {
                change.finish(conn, &self.pin_of(&change.path), sent).await
            } else {
                sent.await.map(drop)
            };
            done = done.and(written.map(|()| self.report(Step::AclSet(change.path))));
        }
        done
    }

    /// Reports `step` once the current batch is confirmed, or at once in a dry run.
    fn report_when_confirmed(&mut self, step: Step) {
        if self.dry_run { self.report(step) } else { self.steps.push(step) }
    }

    /// Adds `ops` to one batch. Returns whether the previous batch was sent to make room.
    async fn push(&mut self, ops: impl Into<Vec<MultiOp>>) -> Result<bool> {
        let ops = ops.into();
        let cell = |ops: &[MultiOp]| Cells::cell_of(ops.first()?.path()).ok();
        let is_full = !self.batch.can_add(&ops) || cell(&self.batch.ops) != cell(&ops);
        if is_full {
            self.send();
            self.await_replies(MAX_IN_FLIGHT).await?;
        }
        let original = ops.first().and_then(|op| self.original_of(op));
        self.transaction.originals.extend(original);
        self.batch.extend(ops);
        Ok(is_full)
    }

    fn send(&mut self) {
        let ops = std::mem::take(&mut self.batch).ops;
        if !ops.is_empty() {
            self.has_written = true;
            let transaction = Transaction { ops, ..std::mem::take(&mut self.transaction) };
            self.sent.push_back(SentBatch {
                reply: send_batch(self.conn, &self.pin_for(&transaction), transaction.ops.clone()),
                transaction,
                steps: std::mem::take(&mut self.steps),
                follows_lost: false,
            });
        }
    }

    /// Waits until at most `max_pending` batches are unanswered. Lost batches are settled in their order.
    ///
    /// After an error, waits for all batches and drops the unsent writes.
    async fn await_replies(&mut self, max_pending: usize) -> Result<()> {
        let mut done = Ok(());
        while (self.sent.len() > max_pending || done.is_err())
            && let Some(SentBatch { reply, transaction, steps, follows_lost }) =
                self.sent.pop_front()
        {
            let written = match reply.await {
                Err(err) if done.is_ok() && (is_interrupted(&err) || follows_lost) => {
                    for later in &mut self.sent {
                        later.follows_lost = true;
                    }
                    transaction.settle(self.conn, &self.pin_for(&transaction), err).await
                }
                written => written.map(drop),
            };
            if let Some(sample) = transaction.sample().filter(|_| written.is_ok()) {
                self.add_sample(sample).await;
            }
            done = done.and(written.map(|()| steps.into_iter().for_each(&mut *self.report)));
        }
        done.map_err(|err: Error| {
            self.batch = Batch::default();
            self.transaction = Transaction::default();
            self.acls.clear();
            err.at_index(None)
        })
    }
}

/// Creates a node whose data may fit into a `set`, but not into a `create`, which also has the ACL.
pub(crate) async fn create_large(
    conn: &dyn Conn,
    pin: &TreePin,
    path: &ZkPath,
    data: &[u8],
    options: &CreateOptions,
) -> Result<()> {
    let alone = |op| Transaction { ops: vec![op], ..Transaction::default() };
    let create =
        |data| alone(MultiOp::Create { path: path.clone(), data, options: options.clone() });
    let data = null::copy(data);
    match create(data.clone()).write(conn, pin).await {
        Err(err) if err.kind() == ErrorKind::TooLarge => {
            create(Bytes::new()).write(conn, pin).await?
        }
        created => return created,
    }
    let version = Version::Exact(0);
    let set = alone(MultiOp::Set { path: path.clone(), data, version }).write(conn, pin).await;
    if set.as_ref().is_err_and(|err| err.kind() == ErrorKind::TooLarge) {
        alone(MultiOp::Delete { path: path.clone(), version }).write(conn, pin).await?;
    }
    set
}
