//! `Shard`: the range of [0, 1) that a `ShardLock` worker holds, and its signals.

use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tokio::task::unconstrained;

use super::generation::{Listing, Record};
use crate::conn::ConnExt;
use crate::model::{Acl, ErrorKind, Result, ZkPath};
use crate::recipes::common::{Grant, Owner, lost_or_signalled};
use crate::runtime::background::or_pending;

/// Returns the range number `index` of `count` equal ones. Its end is exactly the start of the next.
pub(super) fn nth_range(index: usize, count: usize) -> Range<f64> {
    // The conversion is exact: a record has room for far fewer than 2^53 members.
    let boundary = |index: usize| index as f64 / count as f64;
    boundary(index)..boundary(index + 1)
}

/// A handle to a held range, for the code that works on the range. Clones do not delay its release.
#[derive(Clone)]
pub struct Shard {
    held: Arc<Grant>,
    assignment: Arc<Assignment>,
    /// `Some` after the decision to reshard, or after a permanent error in following the generation.
    decision: watch::Receiver<Option<Result<()>>>,
    /// `None` outside a run.
    run: Option<Arc<RunSignals>>,
}

/// A worker's place in its generation.
#[derive(Debug)]
pub(super) struct Assignment {
    /// The path of the shard lock.
    pub(super) path: ZkPath,
    /// The node that has the record.
    pub(super) dir: ZkPath,
    pub(super) record: Record,
    pub(super) index: usize,
    /// The data of this worker's node, with its id.
    pub(super) owner: Owner,
    pub(super) acl: Vec<Acl>,
}

/// What a run and one call of its work tell each other.
#[derive(Default)]
pub(super) struct RunSignals {
    pub(super) stop: watch::Sender<bool>,
    /// Whether `check` has returned `true`, so that the work may have left rows.
    pub(super) has_seen_reshard: AtomicBool,
}

impl Shard {
    pub(super) fn new(
        held: Arc<Grant>,
        assignment: Arc<Assignment>,
        decision: watch::Receiver<Option<Result<()>>>,
    ) -> Self {
        Shard { held, assignment, decision, run: None }
    }

    pub(super) fn in_run(&self, signals: Arc<RunSignals>) -> Self {
        Shard { run: Some(signals), ..self.clone() }
    }

    pub(super) fn assignment(&self) -> &Assignment {
        &self.assignment
    }

    /// The part of `0.0..1.0` that this worker holds.
    #[doc(alias = "from", alias = "to")]
    pub fn range(&self) -> Range<f64> {
        nth_range(self.index(), self.count())
    }

    /// Whether `position` is in the range.
    pub fn contains(&self, position: f64) -> bool {
        self.range().contains(&position)
    }

    /// The path of the shard lock. [`path`](Grant::path) is this worker's node.
    pub fn lock_path(&self) -> &ZkPath {
        &self.assignment.path
    }

    /// The number of the range in its generation, from 0.
    ///
    /// Together with the [`token`](Grant::token), it identifies the range uniquely. All ranges of a generation have the
    /// same token, and later generations have greater tokens. So the token alone is enough to fence the writes to a
    /// row.
    pub fn index(&self) -> usize {
        self.assignment.index
    }

    /// The number of ranges in this generation.
    pub fn count(&self) -> usize {
        self.assignment.record.workers.len()
    }

    /// Whether a reshard is pending: a worker waits for a range, or a holder has left without an ack. Also `true`
    /// once it is [requested](Self::requested), or the range is lost. Takes one round trip.
    ///
    /// Call it when the work is finished, to find out whether to acquire again. **Long work should watch
    /// [`stopped`](Self::stopped) instead**, because after a crash a reshard can be pending for a session timeout.
    ///
    /// # Errors
    ///
    /// The errors of `children`, while the range is held.
    pub async fn check(&self) -> Result<bool> {
        let Assignment { dir, record, .. } = self.assignment();
        let needs_reshard = match self.held.conn.children(dir).await {
            _ if !self.is_valid() => true,
            Ok(children) => Listing::of(record, &children).needs_reshard(),
            Err(err) if err.kind() == ErrorKind::NoNode || err.rules().ends_session => true,
            Err(err) => return Err(err.with_op("check")),
        };
        if let Some(run) = &self.run {
            run.has_seen_reshard.fetch_or(needs_reshard, Ordering::Relaxed);
        }
        Ok(needs_reshard)
    }

    /// Waits until a reshard is requested or the range is lost. A request is final, and reaches all holders.
    ///
    /// A [pending](Self::check) reshard is requested once all holders have shown that they are alive, which their
    /// guards do in the background. That takes a few round trips, or lasts until a crashed holder's session expires. A
    /// lost watch delays it by about a session timeout. Transient errors and rejected credentials do not end the wait.
    ///
    /// # Errors
    ///
    /// Permanent errors, such as `NoAuth`. Release the range then, because the other holders wait for it.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect; a later call waits again.
    pub async fn requested(&self) -> Result<()> {
        let mut decision = self.decision.clone();
        let requested = async {
            tokio::select! {
                biased;
                _ = self.lost() => Ok(()),
                Ok(decided) = decision.wait_for(Option::is_some) => decided.clone().unwrap_or(Ok(())),
            }
        };
        unconstrained(requested).await.map_err(|err| err.with_op("requested"))
    }

    /// Waits until the work has to stop: a reshard is requested, the range is lost, or the
    /// [run](super::ShardLock::run) was stopped. It also returns if [`requested`](Self::requested) fails.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect; a later call waits again.
    pub async fn stopped(&self) {
        let signal = self.run.as_ref().map(|run| run.stop.subscribe());
        let signalled = signal.map(|signal| lost_or_signalled(&self.held, signal));
        let stopped = async {
            tokio::select! {
                // `requested` keeps its error for the caller or the run.
                _ = self.requested() => {}
                () = or_pending(signalled) => {}
            }
        };
        unconstrained(stopped).await;
    }
}

impl Deref for Shard {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.held
    }
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard")
            .field("path", self.lock_path())
            .field("range", &self.range())
            .field("token", &format_args!("{}", self.token()))
            .field("state", &self.held.state())
            .finish_non_exhaustive()
    }
}
