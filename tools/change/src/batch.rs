//! The transactions of plans: their size, and the steps that raise a sequence counter.

use zkcells::{Acl, CreateOptions, MultiOp, Version, ZkPath};

/// The size of a batch that even servers with a low `jute.maxbuffer` accept.
const SMALL_BATCH_BYTES: usize = 60_000;

/// The writes of one transaction.
#[derive(Debug, Default)]
pub(crate) struct SmallBatch {
    /// The writes, in order.
    pub(crate) ops: Vec<MultiOp>,
    bytes: usize,
}

impl SmallBatch {
    /// Whether the batch is empty, or stays small enough with `ops` for servers with a low `jute.maxbuffer`.
    pub(crate) fn can_add(&self, ops: &[MultiOp]) -> bool {
        self.ops.is_empty() || self.bytes + wire_size(ops) <= SMALL_BATCH_BYTES
    }

    /// Adds `ops`, however large the batch becomes.
    pub(crate) fn extend(&mut self, ops: Vec<MultiOp>) {
        self.bytes += wire_size(&ops);
        self.ops.extend(ops);
    }
}

fn wire_size(ops: &[MultiOp]) -> usize {
    ops.iter().map(MultiOp::wire_size).sum()
}

/// The name of the node that a step of a sequence counter creates and deletes.
pub(crate) const COUNTER_STEP: &str = ".zkcells-counter";

/// Returns a create and a delete that raise the sequence counter of `parent` by one. Send both in one batch.
pub(crate) fn counter_step(parent: &ZkPath) -> [MultiOp; 2] {
    let path = parent.child(COUNTER_STEP);
    let options = CreateOptions::default().with_acl(Acl::open());
    let create = MultiOp::create(path.clone(), Default::default(), options);
    [create, MultiOp::delete(path, Version::Any)]
}
