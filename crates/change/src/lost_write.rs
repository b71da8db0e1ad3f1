//! Lets an operation continue after a write whose outcome is unknown.
//!
//! The operation is not started again, because a second comparison would take the newer writes of other clients
//! for differences, and undo them. Only the lost write is settled, by reading its nodes:
//!
//! | the nodes are | then |
//! |---|---|
//! | all as the write leaves them | the write is done |
//! | all as the write expects them, and none is a new node of the same name | it is sent again |
//! | anything else | another client has changed them, so the operation fails |
//!
//! A change of an ACL is sent again if the node's ACL version is unchanged, even to a new node of the same name.
//!
//! The first copy may still arrive (see `conn::engine::late_copy` in `zkcells`). The writes are conditional, so only one copy
//! succeeds, and the nodes are read again if the second one fails. Steps of a sequence counter have no condition:
//! a late copy leaves the counter ahead, which is harmless.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use futures::future::try_join_all;
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::unstable::tree::{
    BatchReader, COUNTER_STEP, MAX_INTERRUPTIONS, TreePin, Window, has_stable_czxids,
    is_interrupted, is_lost, send_batch, send_one,
};
use zkcells::{
    Acl, Conn, ConnExt as _, Error, ErrorKind, Mode, MultiOp, Node, Pending, Perms, Read,
    ReadReply, Result, Stat, Version, ZkPath,
};

/// What is known about the copies of a write that were sent so far.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copies {
    AllFailed,
    SomeLost,
}

/// What the nodes of a write show.
enum Found {
    Applied,
    Unapplied,
    Changed,
}

/// Finishes a write that has ended in `failure`, as the table of this module says.
async fn settle<F>(
    mut failure: Error,
    inspect: impl Fn(Copies) -> F,
    send: impl Fn() -> Pending<Reply>,
) -> Result<()>
where
    F: Future<Output = Result<Found>>,
{
    let mut copies = Copies::AllFailed;
    for resends in 0.. {
        if is_lost(&failure) {
            copies = Copies::SomeLost;
        }
        let may_resend = resends == 0 || (is_interrupted(&failure) && resends < MAX_INTERRUPTIONS);
        match inspect(copies).await {
            Ok(Found::Applied) => return Ok(()),
            Ok(Found::Unapplied) if may_resend => {}
            Err(err) if err.kind() == ErrorKind::WrongEnsemble => return Err(err.after_write()),
            _ => break,
        }
        match send().await {
            Ok(_) => return Ok(()),
            Err(err) => failure = err,
        }
    }
    Err(failure.after_write())
}

/// Atomic, conditional writes, with what is needed to find out whether they were applied.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    /// Creates, steps of counters, and sets and deletes at exact versions.
    pub(crate) ops: Vec<MultiOp>,
    /// The `czxid` of the nodes that are set or deleted, as far as it is known.
    pub(crate) originals: HashMap<ZkPath, i64>,
    /// The values that sequence counters have after their steps.
    pub(crate) counters: HashMap<ZkPath, u32>,
}

impl Transaction {
    /// Sends the transaction, and settles it if it is lost.
    pub(crate) async fn write(&self, conn: &dyn Conn, pin: &TreePin) -> Result<()> {
        match self.send(conn, pin).await {
            Err(err) if is_interrupted(&err) => self.settle(conn, pin, err).await,
            written => written.map(drop),
        }
    }

    /// Finishes the transaction after `failure`: it was lost, or it has overtaken a lost one.
    ///
    /// # Errors
    ///
    /// The error of the last copy, if the nodes cannot be read, if another client has changed them, or if the
    /// transaction keeps failing.
    pub(crate) async fn settle(
        &self,
        conn: &dyn Conn,
        pin: &TreePin,
        failure: Error,
    ) -> Result<()> {
        settle(failure, |copies| self.inspect(conn, pin, copies), || self.send(conn, pin)).await
    }

    /// Returns one of the writes, by which [`Sample::is_undone`] can tell later whether the transaction is still applied.
    pub(crate) fn sample(&self) -> Option<Sample> {
        self.ops.iter().rev().filter(|op| op.path().name() != COUNTER_STEP).find_map(|op| {
            let before = match op {
                MultiOp::Create { options, .. } if options.mode == Mode::Persistent => {
                    Before::Missing
                }
                MultiOp::Set { version: Version::Exact(version), .. } => Before::Version(*version),
                MultiOp::Delete { path, .. } => Before::Node(*self.originals.get(path)?),
                _ => return None,
            };
            Some(Sample { path: op.path().clone(), before })
        })
    }

    fn send(&self, conn: &dyn Conn, pin: &TreePin) -> Pending<Reply> {
        match &self.ops[..] {
            // It may be too large for a `multi`.
            [op] => send_one(conn, pin, op.clone()),
            ops => send_batch(conn, pin, ops.to_vec()),
        }
    }

    async fn inspect(&self, conn: &dyn Conn, pin: &TreePin, copies: Copies) -> Result<Found> {
        let Some(any) = self.ops.first() else { return Ok(Found::Applied) };
        pin.sync(conn, any.path()).await?;
        // The first and the last write of each node.
        let mut writes: BTreeMap<&ZkPath, (&MultiOp, &MultiOp)> = BTreeMap::new();
        for op in &self.ops {
            if self.counters.is_empty() || op.path().name() != COUNTER_STEP {
                writes.entry(op.path()).or_insert((op, op)).1 = op;
            }
        }
        if writes.is_empty() {
            return self.inspect_counters(conn).await;
        }
        let mut reads = Vec::new();
        for (_, last) in writes.values() {
            reads.push(match last {
                MultiOp::Delete { path, .. } => Read::Exists(path.clone()),
                _ => Read::Get(last.path().clone()),
            });
        }
        let replies = BatchReader::new(conn, reads, Window::BULK).read_to_end().await?;
        let mut is_applied = true;
        let mut is_unapplied = true;
        let mut new_acls = Vec::new();
        for ((first, last), reply) in writes.into_values().zip(replies) {
            let node = match reply {
                Ok(ReadReply::Node(node)) => Some(node),
                Ok(ReadReply::Exists(stat)) => stat.map(|stat| Node { data: Bytes::new(), stat }),
                Ok(_) => return Ok(Found::Changed),
                Err(err) => match (err.kind(), first) {
                    (ErrorKind::NoNode, _) => None,
                    // The ACL of the new node does not let this session read it.
                    (ErrorKind::NoAuth, MultiOp::Create { options, .. })
                        if copies == Copies::SomeLost && !allows_all(&options.acl, Perms::READ) =>
                    {
                        is_unapplied = false;
                        continue;
                    }
                    _ => return Err(err),
                },
            };
            let original = self.originals.get(first.path());
            let is_replaced =
                node.as_ref().zip(original).is_some_and(|(node, czxid)| node.stat.czxid != *czxid);
            if is_replaced && !has_stable_czxids(conn, first.path()).await? {
                return Ok(Found::Changed);
            }
            let node = node.filter(|_| !is_replaced);
            if let (MultiOp::Create { path, options, .. }, Some(node)) = (first, &node) {
                is_applied &= node.stat.is_ephemeral() == options.mode.is_ephemeral();
                if !allows_all(&options.acl, Perms::ALL) {
                    new_acls.push((path, &options.acl));
                }
            }
            is_unapplied &= is_expected_by(first, node.as_ref());
            is_applied &= is_result_of(last, node.as_ref());
        }
        if is_applied {
            let found = try_join_all(new_acls.iter().map(|(path, _)| conn.acl(*path))).await?;
            is_applied = new_acls
                .iter()
                .zip(found)
                .all(|((_, sent), (found, _))| is_stored_as(sent, &found));
        }
        Ok(match (is_applied, is_unapplied) {
            (true, _) => Found::Applied,
            (_, true) => Found::Unapplied,
            _ => Found::Changed,
        })
    }

    async fn inspect_counters(&self, conn: &dyn Conn) -> Result<Found> {
        for (path, wanted) in &self.counters {
            if conn.exists(path).await?.is_none_or(|stat| stat.next_sequence() < *wanted) {
                return Ok(Found::Unapplied);
            }
        }
        Ok(Found::Applied)
    }
}

/// A confirmed write. Servers that are restored from older data no longer have it.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) path: ZkPath,
    before: Before,
}

/// What a write has found at its path.
#[derive(Clone, Copy, Debug)]
enum Before {
    Missing,
    Version(i32),
    /// The node with this `czxid`.
    Node(i64),
}

impl Sample {
    /// Whether `stat` shows the node as it was before the write.
    pub(crate) fn is_undone(&self, stat: Option<Stat>) -> bool {
        match self.before {
            Before::Missing => stat.is_none(),
            Before::Version(old) => stat.is_none_or(|stat| stat.version.wrapping_sub(old) <= 0),
            Before::Node(czxid) => stat.is_some_and(|stat| stat.czxid == czxid),
        }
    }
}

/// Whether `node` meets the condition of `op`.
fn is_expected_by(op: &MultiOp, node: Option<&Node>) -> bool {
    match (op, node) {
        (MultiOp::Create { .. }, None) => true,
        (MultiOp::Set { version, .. } | MultiOp::Delete { version, .. }, Some(node)) => {
            *version == Version::Exact(node.stat.version)
        }
        _ => false,
    }
}

/// Whether `node` is as `op` leaves it. A later transaction may have raised its version further.
fn is_result_of(op: &MultiOp, node: Option<&Node>) -> bool {
    match (op, node) {
        (MultiOp::Create { data, .. }, Some(node)) => node.data == *data,
        (MultiOp::Set { data, version: Version::Exact(before), .. }, Some(node)) => {
            node.data == *data && node.stat.version.wrapping_sub(*before) > 0
        }
        (MultiOp::Delete { .. }, None) => true,
        _ => false,
    }
}

/// Whether a node that is created with `acl` gives `perms` to all clients.
fn allows_all(acl: &[Acl], perms: Perms) -> bool {
    acl.is_empty() || acl.iter().any(|one| one.scheme == "world" && one.perms.has(perms))
}

/// Whether servers may store the ACL `sent` as `found`.
fn is_stored_as(sent: &[Acl], found: &[Acl]) -> bool {
    let has = |list: &[Acl], one: &Acl| {
        list.iter().any(|other| other.is_same_identity(one) && other.perms == one.perms)
    };
    // Servers replace such an entry by the authenticated identities of the session.
    let is_creator = |one: &Acl| one.scheme == "auth";
    let has_creator = sent.iter().any(is_creator);
    let may_be_creator = |one: &Acl| has_creator && !matches!(&*one.scheme, "world" | "ip");
    sent.iter().all(|one| is_creator(one) || has(found, one))
        && found.iter().all(|one| may_be_creator(one) || has(sent, one))
}

/// A new ACL for a node.
#[derive(Debug)]
pub(crate) struct AclChange {
    pub(crate) path: ZkPath,
    pub(crate) acl: Vec<Acl>,
    /// The ACL version of the node before the change.
    pub(crate) aversion: i32,
}

impl AclChange {
    /// Sends the change at `version`.
    pub(crate) fn send(&self, conn: &dyn Conn, pin: &TreePin, version: Version) -> Pending<Reply> {
        let op = Op::SetAcl { acl: self.acl.clone(), version };
        pin.send(conn, Request::new(op, self.path.clone()).reorderable())
    }

    /// Awaits `sent`, and settles the change if it is lost.
    pub(crate) async fn finish(
        &self,
        conn: &dyn Conn,
        pin: &TreePin,
        sent: Pending<Reply>,
    ) -> Result<()> {
        match sent.await {
            Err(err) if is_interrupted(&err) => {
                let resend = || self.send(conn, pin, Version::Exact(self.aversion));
                settle(err, |_| self.inspect(conn, pin), resend).await
            }
            written => written.map(drop),
        }
    }

    async fn inspect(&self, conn: &dyn Conn, pin: &TreePin) -> Result<Found> {
        pin.sync(conn, &self.path).await?;
        let (found, stat) = conn.acl(&self.path).await?;
        if stat.aversion == self.aversion {
            return Ok(Found::Unapplied);
        }
        Ok(if is_stored_as(&self.acl, &found) { Found::Applied } else { Found::Changed })
    }
}
