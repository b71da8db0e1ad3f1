//! A cyclic barrier: a number of parties wait for each other, round after round.
//!
//! A party is one call of `wait`. A generation is one round: it opens when all parties have arrived, or
//! breaks, which fails all its waits. A barrier is strict by default: the death of a waiting party breaks the
//! generation. In a tolerant barrier (`with_tolerated_failures`), the arrival of a dead party still counts.
//!
//! ```text
//! <path>               persistent: the state, as JSON; every change is a compare-and-set
//! <path>/party-<id>    one per party that waits: ephemeral, or persistent in a tolerant barrier
//!
//!                arrival          last arrival: generation + 1
//!   generation ◀───────▶ waiting ──────────────────────────────▶ open, and the next one begins
//!                           │ a party gives up, dies, or the barrier is reset
//!                           ▼             reset: generation + 1
//!                         broken ─────────────────────────────▶ the next one begins
//! ```
//!
//! The state contains the generation, its arrivals, whether and why it is broken, and why earlier generations
//! were broken. An arrival writes the state and creates the party's node in one transaction. The last arrival
//! writes the next generation and deletes all party nodes. So no generation opens with too few arrivals, and no
//! party arrives in a generation that is over. A slow party can still read how its generation ended, until 64
//! later generations have been broken. If another client overwrites an arrival or deletes the barrier, the
//! party gets an error.
//!
//! **Watches.** Each party watches the node of the party that arrived before it. The first party watches the
//! state instead. Opening or breaking a generation deletes all party nodes, so every party wakes up.
//!
//! **Dead parties** are detected only in a strict barrier:
//!
//! - A watched node that is deleted while its generation waits belongs to a dead party. The watcher breaks
//!   the generation. The first party also watches the newest node, so every node has a watcher.
//! - All watchers may be dead, too. So each arrival checks that the node of the previous party exists, and
//!   the last arrival fails if any node is missing.
//!
//! **Giving up.** A party that reaches its deadline or is dropped breaks the generation, in a strict and in a
//! tolerant barrier, as in `java.util.concurrent`.
//!
//! **Compatibility.** No other library can share the path. The Java library menagerie has a cyclic barrier,
//! but its two versions are not compatible with each other, and both can block forever. Curator, Kazoo and
//! zksync have none.

mod party;
mod snapshot;
mod state;

use std::collections::BTreeMap;
use std::time::Duration;

pub(super) use self::snapshot::{is_cyclic_state, read_cyclic_snapshot};
pub(super) use self::state::PARTY_PREFIX;
use self::state::{Arrival, CyclicState};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Acl, Error, ErrorKind, IntoPath, Mode, Multi, Node, Result, Version, ZkPath, if_exists,
};
use crate::recipes::common::{Json, Owner, directory, foreign_data, sync_for_writes};
use crate::runtime::backoff;

/// The operation name in error messages.
const OP: &str = "wait";

/// A barrier at a path at which parties wait until all have arrived, round after round.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::CyclicBarrier;
/// let conn = MemoryConn::new();
/// let barrier = CyclicBarrier::new(conn.clone(), "/app/phase", 2);
/// for _phase in 0..3 {
///     let (first, last) = futures::join!(barrier.wait(), barrier.wait());
///     assert_eq!((first?, last?), (1, 0));
/// }
/// # Ok(()) }
/// ```
///
/// Each call of [`wait`](Self::wait) is a party. All parties must specify the same number of parties, and the
/// same [tolerance of failures](Self::with_tolerated_failures).
///
/// Modelled on menagerie's `ZkCyclicBarrier`, with the semantics of `java.util.concurrent.CyclicBarrier`.
///
/// # Cost
///
/// Each arrival reads and rewrites one node, which lists all arrivals so far. A party that arrives alone takes a few
/// round trips. Parties that arrive together conflict, and only one wins in each round trip, so the last of `n` parties
/// waits for about `n` round trips. For many parties or a distant cell, a [`DoubleBarrier`](super::DoubleBarrier) is
/// far faster.
///
/// # Faults
///
/// - If a party's session expires or its node is deleted, the generation breaks, even if no party was watching. With
///   tolerated failures, the arrival still counts, and the client may continue in another session.
/// - If another client deletes the barrier, parties get `Revoked`. If it overwrites the data, parties whose arrival is
///   no longer listed get `Revoked`, or `BadData` if the data is not a valid state.
/// - A party that expects a different number of parties gets `Disagreement`. But if all waiting parties are dead and
///   failures are not tolerated, the generation breaks instead.
#[derive(Clone, Debug)]
#[doc(alias = "ZkCyclicBarrier")]
pub struct CyclicBarrier {
    conn: ScopedConn,
    path: Result<ZkPath>,
    parties: usize,
    tolerant: bool,
    acl: Vec<Acl>,
}

impl CyclicBarrier {
    /// A barrier at `path` for this number of parties. No request is sent; invalid arguments are reported on
    /// first use.
    pub fn new(conn: impl Conn, path: impl IntoPath, parties: usize) -> Self {
        let conn = ScopedConn::for_recipe(conn);
        let path = path.into_path();
        CyclicBarrier { conn, path, parties, tolerant: false, acl: Vec::new() }
    }

    /// Tolerates failures: an arrival counts even if its party dies afterwards. Without this, a death breaks
    /// the barrier.
    #[must_use]
    #[doc(alias = "tolerateFailures")]
    pub fn with_tolerated_failures(mut self) -> Self {
        self.tolerant = true;
        self
    }

    /// Uses `acl` for all nodes. All parties must be able to read, write and delete them.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Begins the next generation. Waiting parties get `Broken`.
    ///
    /// # Errors
    ///
    /// `Contended` if other clients keep changing the state. Otherwise the errors of `get` and `multi`. A
    /// missing node is not an error: there is nothing to reset.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the barrier may be reset or not.
    pub async fn reset(&self) -> Result<()> {
        const OP: &str = "reset";
        let path = self.path.clone().map_err(|err| err.with_op(OP))?;
        let why = format!("{} reset it", Owner::here(""));
        let mut first = None;
        let reset = self.end_generation(&path, |state| {
            let now = (state.id, state.generation);
            // If the generation to reset is over, the current parties came later.
            (*first.get_or_insert(now) == now).then(|| state.reset(&why).with_settings_of(self))
        });
        reset.await.map(drop).map_err(|err| err.with_op(OP).after_write_if(first.is_some()))
    }

    /// Whether the barrier is broken. The death of a party shows only after another party has detected it.
    ///
    /// # Errors
    ///
    /// The errors of `get`. A missing node is not an error: it is treated as an unused barrier.
    pub async fn is_broken(&self) -> Result<bool> {
        let state = self.read_state("is_broken").await?;
        Ok(state.is_some_and(|state| state.broken.is_some()))
    }

    /// The number of parties.
    pub fn parties(&self) -> usize {
        self.parties
    }

    /// The number of parties waiting in the current generation.
    ///
    /// # Errors
    ///
    /// The errors of `get`. A missing node is not an error: it is treated as an unused barrier.
    #[doc(alias = "getNumberWaiting")]
    pub async fn waiting(&self) -> Result<usize> {
        let state = self.read_state("waiting").await?;
        Ok(state.filter(|state| state.broken.is_none()).map_or(0, |state| state.arrived.len()))
    }

    async fn read_state(&self, op: &'static str) -> Result<Option<CyclicState>> {
        let found = async { self.read(&self.path.clone()?).await };
        let found = found.await.map_err(|err: Error| err.with_op(op))?;
        Ok(found.map(|(_, state)| state))
    }

    /// The node and its state; `None` if there is no node.
    async fn read(&self, path: &ZkPath) -> Result<Option<(Node, CyclicState)>> {
        let Some(node) = self.conn.get_opt(path).await? else { return Ok(None) };
        let state = self.parse_state(path, &node)?;
        Ok(Some((node, state)))
    }

    fn parse_state(&self, path: &ZkPath, node: &Node) -> Result<CyclicState> {
        if node.data.is_empty() {
            return Ok(CyclicState::new(self));
        }
        CyclicState::parse(&node.data)
            .ok_or_else(|| foreign_data::refusal("a cyclic barrier", path).with_op(OP))
    }

    /// Breaks or resets the generation: writes the state that `next` returns, if any, and retries after
    /// conflicts. Returns the state afterwards; `None` if there is no node.
    async fn end_generation(
        &self,
        path: &ZkPath,
        mut next: impl FnMut(&CyclicState) -> Option<CyclicState>,
    ) -> Result<Option<(Node, CyclicState)>> {
        for conflicts in 0..100 {
            backoff::after_conflicts(conflicts, Duration::MAX).await;
            // After this, an arrival that was sent is applied, or never will be.
            sync_for_writes(&self.conn, path).await?;
            let Some((node, state)) = self.read(path).await? else { return Ok(None) };
            let Some(next) = next(&state) else { return Ok(Some((node, state))) };
            if self.write(path, &node, &state, &next).await? {
                return Ok(Some((node, next)));
            }
        }
        Err(Error::new(OP, path, ErrorKind::Contended))
    }

    /// Replaces `state` by `next`, and deletes the nodes of its parties. Returns `false` if the state has
    /// changed, a node to delete is gone, or the outcome is unknown.
    async fn write(
        &self,
        path: &ZkPath,
        node: &Node,
        state: &CyclicState,
        next: &CyclicState,
    ) -> Result<bool> {
        let ops = Multi::new().set(path, next.to_json(), Version::Exact(node.stat.version));
        let parties = existing_party_nodes(&self.conn, path, state).await?;
        let ops = parties.iter().fold(ops, |ops, party| ops.delete(party, Version::Any));
        match self.conn.multi(ops).await.map_err(|err| (err.kind(), err)) {
            Ok(_) => Ok(true),
            Err((ErrorKind::BadVersion | ErrorKind::NoNode | ErrorKind::OutcomeUnknown, _)) => {
                Ok(false)
            }
            Err((_, err)) => Err(err),
        }
    }

    /// Creates the barrier's node with its first state.
    async fn create_node(&self, path: &ZkPath) -> Result<()> {
        let state = CyclicState::new(self).to_json();
        directory::make(&self.conn, path, state, &self.acl, Mode::Persistent).await
    }
}

/// The existing nodes of the parties in `state`. If the barrier is deleted, the next write reports that.
async fn existing_party_nodes(
    conn: &dyn Conn,
    path: &ZkPath,
    state: &CyclicState,
) -> Result<Vec<ZkPath>> {
    let listed = if_exists(conn.children(path).await)?;
    let names = listed.map(|children| children.names).unwrap_or_default();
    let index_of = |arrival: &Arrival| names.binary_search(&arrival.node_name()).ok();
    Ok(state.arrived.iter().filter_map(index_of).map(|at| path.child(&names[at])).collect())
}

impl CyclicState {
    /// The first state of a barrier.
    pub(super) fn new(barrier: &CyclicBarrier) -> Self {
        CyclicState {
            id: fastrand::u64(..),
            parties: barrier.parties,
            tolerate_failures: barrier.tolerant,
            generation: 0,
            arrived: Vec::new(),
            broken: None,
            opened: None,
            breaks: BTreeMap::new(),
        }
    }

    /// The same state with the number of parties and the tolerance of `barrier`.
    pub(super) fn with_settings_of(mut self, barrier: &CyclicBarrier) -> Self {
        self.parties = barrier.parties;
        self.tolerate_failures = barrier.tolerant;
        self
    }

    /// Whether `barrier` has the parameters of the waiting parties, or no party is waiting.
    pub(super) fn agrees(&self, barrier: &CyclicBarrier) -> bool {
        self.parties == barrier.parties && self.tolerate_failures == barrier.tolerant
            || self.arrived.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::conn::MemoryEnsemble;
    use crate::model::Op;
    use crate::spy::{Spy, refuse};

    /// The outcome of a reset is unknown, and another party arrives before the next read.
    #[tokio::test]
    async fn a_reset_with_a_lost_reply_breaks_one_generation() {
        let ensemble = MemoryEnsemble::new();
        let conn = Arc::new(ensemble.connect());
        let ours = CyclicBarrier::new(conn.clone(), "/phase", 2);
        let before = tokio::spawn({
            let before = ours.clone();
            async move { before.wait().await }
        });
        while ours.waiting().await.unwrap() == 0 {
            tokio::task::yield_now().await;
        }
        let newcomer = Arc::new(parking_lot::Mutex::new(Some(ours.clone())));
        let arrived = Arc::new(parking_lot::Mutex::new(None));
        let other = ensemble.connect();
        let arriving = arrived.clone();
        let spy = Spy::meddling(ensemble.connect(), move |request, _| {
            if !matches!(request.op, Op::Multi(_)) {
                return None;
            }
            let newcomer = newcomer.lock().take()?;
            drop(other.call(request.clone()));
            let mut waiting = Box::pin(async move { newcomer.wait().await });
            for _ in 0..100 {
                let polled = waiting.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                assert_eq!(polled.map_err(|err| err.kind()), Poll::Pending);
            }
            *arriving.lock() = Some(waiting);
            refuse(request, ErrorKind::OutcomeUnknown)
        });
        CyclicBarrier::new(spy, "/phase", 2).reset().await.unwrap();
        assert_eq!(before.await.unwrap().unwrap_err().kind(), ErrorKind::Broken);
        assert_eq!(
            ours.waiting().await.unwrap(),
            1,
            "the party that arrived after the reset waits"
        );
        let arrived = arrived.lock().take().unwrap();
        let (first, last) = futures::join!(arrived, ours.wait());
        assert_eq!((first.unwrap(), last.unwrap()), (1, 0));
    }
}
