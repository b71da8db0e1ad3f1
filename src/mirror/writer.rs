//! `Writer`: applies a `Plan` to the copy, in transactions that each set the node `state` at its expected version.

use std::collections::VecDeque;
use std::mem::take;

use parking_lot::Mutex;

use super::claim::{Claim, Trees};
use super::ledger::Ledger;
use super::nodes::{OPERATION, Record};
use super::plan::{AclChange, Plan};
use crate::conn::ConnExt as _;
use crate::model::panics::contain;
use crate::model::{Error, ErrorKind, Multi, MultiOp, MultiReply, Result, Version, ZkPath};
use crate::recipes::common::Json as _;

/// How many ACLs are set at once.
const MAX_IN_FLIGHT: usize = 256;

/// The only writer of a copy.
pub(super) struct Writer<'a> {
    trees: &'a Trees,
    pub(super) ledger: &'a Mutex<Ledger>,
    /// The basis of the next data of `state`.
    pub(super) record: Record,
    version: i32,
}

/// Whether `err` means that the target does not accept a node, so that a retry is pointless.
fn is_rejection(err: &Error) -> bool {
    use ErrorKind::{InvalidAcl, NoAuth, QuotaExceeded, TooLarge};
    matches!(err.kind(), InvalidAcl | NoAuth | QuotaExceeded | TooLarge)
}

/// Sets the metric for the skipped nodes of `copy`.
pub(super) fn export_skipped(copy: &ZkPath, count: usize) {
    contain(|| {
        metrics::gauge!("zkcells_mirror_skipped_nodes", "copy" => copy.to_string())
            .set(count as f64);
    });
}

impl<'a> Writer<'a> {
    pub(super) fn new(trees: &'a Trees, claim: &Claim, ledger: &'a Mutex<Ledger>) -> Self {
        Writer { trees, ledger, record: claim.record.clone(), version: claim.version }
    }

    /// Applies `plan`, and adds the nodes that the target rejects to its skipped ones. `finish` completes the record
    /// of the last transaction; earlier ones say that the copy is not consistent.
    pub(super) async fn apply(
        &mut self,
        plan: &mut Plan,
        finish: impl Fn(&Plan, &mut Record),
    ) -> Result<()> {
        if plan.narrow.is_empty() && plan.widen.is_empty() {
            self.record.consistent &= plan.ops.is_empty();
            return self.write_ops(plan, &finish).await;
        }
        // A `multi` cannot set ACLs.
        self.record.consistent = false;
        self.commit_record().await?;
        self.set_acls(take(&mut plan.narrow), plan).await?;
        self.write_ops(plan, &|_, _| {}).await?;
        self.set_acls(take(&mut plan.widen), plan).await?;
        // No operations are left, so this only writes the finished record.
        self.write_ops(plan, &finish).await
    }

    /// Takes the operations of `plan`, and writes them in as few transactions as the target accepts, at least in one.
    async fn write_ops(
        &mut self,
        plan: &mut Plan,
        finish: &impl Fn(&Plan, &mut Record),
    ) -> Result<()> {
        let mut ops = VecDeque::from(take(&mut plan.ops));
        let mut max_ops = usize::MAX;
        loop {
            ops.retain(|(path, _)| !plan.is_skipped(path));
            let count = ops.len().min(max_ops);
            let is_last = count == ops.len();
            let mut record = self.record.clone();
            if is_last {
                finish(plan, &mut record);
            }
            let batch = ops.iter().take(count).map(|(_, op)| op.clone()).collect();
            let err = match self.commit(batch, record).await {
                Ok(()) if is_last => return Ok(()),
                Ok(()) => {
                    ops.drain(..count);
                    max_ops = count * 2;
                    continue;
                }
                Err(err) if is_rejection(&err) => err,
                Err(err) => return Err(err),
            };
            // `commit` adds one operation before the batch, and some after it.
            let rejected = match err.index() {
                Some(index) if (1..=count).contains(&index) => ops.get(index - 1),
                Some(_) => None,
                None if count <= 1 => ops.front(),
                // An error without an index is about the whole request, which is probably too large. Only the
                // connection knows the limit, so the batch is halved.
                None => {
                    max_ops = count / 2;
                    continue;
                }
            };
            let Some((path, _)) = rejected else { return Err(err) };
            plan.skipped.insert(path.clone(), err.at_index(None).at(path).to_string());
            // Otherwise many rejected nodes would each cost a large request.
            max_ops = count.div_ceil(2);
        }
    }

    /// Applies `changes`, except in skipped subtrees, whose old data must not get the new ACL.
    async fn set_acls(&self, changes: Vec<(ZkPath, AclChange)>, plan: &mut Plan) -> Result<()> {
        for chunk in changes.chunks(MAX_IN_FLIGHT) {
            let mut replies = Vec::new();
            for (source, AclChange { path, acl, version }) in chunk {
                if !plan.is_skipped(source) {
                    let version = Version::Exact(*version);
                    replies.push((
                        source,
                        self.trees.target.set_acl(path, acl.clone(), version).start(),
                    ));
                }
            }
            for (source, reply) in replies {
                match reply.await {
                    Err(err) if is_rejection(&err) => {
                        plan.skipped.insert(source.clone(), err.to_string());
                    }
                    Err(err) => return Err(err),
                    Ok(_) => {}
                }
            }
        }
        Ok(())
    }

    /// Writes `self.record` to `state`, without a change to the copy.
    pub(super) async fn commit_record(&mut self) -> Result<()> {
        self.commit(Vec::new(), self.record.clone()).await
    }

    /// Writes `ops` and `record` in one transaction, unless another client has written `state`, or deleted the lock
    /// or the copy.
    pub(super) async fn commit(&mut self, ops: Vec<MultiOp>, record: Record) -> Result<()> {
        let version = Version::Exact(self.version);
        let mut transaction = Multi::new().set(&self.trees.paths.state, record.to_json(), version);
        transaction.extend(ops.iter().cloned());
        let paths = &self.trees.paths;
        let transaction =
            transaction.check(&paths.lock, Version::Any).check(&paths.copy, Version::Any);
        let replies = self.trees.target.multi(transaction).await?;
        let Some(MultiReply::Set(state)) = replies.first() else {
            return Err(Error::unexpected_reply(OPERATION, &paths.state));
        };
        for op in &ops {
            self.ledger.lock().note_write(op, state.mzxid);
        }
        self.version = self.version.wrapping_add(1);
        export_skipped(&paths.copy, record.skipped);
        self.record = record;
        Ok(())
    }
}
