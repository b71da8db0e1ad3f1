//! Implements `CyclicBarrier::wait`. Each call is a `Party`, which records its arrival and waits for the
//! rest.
//!
//! A party that times out or is dropped breaks the current generation, so that the other parties fail too.
//!
//! A *generation* is one round of the barrier. The death of a party breaks it in a *strict* barrier, but not in a
//! *tolerant* one. The [parent module](super) describes the protocol.

use std::time::Duration;

use tracing::warn;

use super::state::{Arrival, CyclicState, GenerationOutcome};
use super::{CyclicBarrier, OP, existing_party_nodes};
use crate::conn::ConnExt;
use crate::conn::scoped::ScopedConn;
use crate::model::{
    CreateOptions, Error, ErrorKind, Mode, Multi, Node, Result, Session, Version, ZkPath, if_exists,
};
use crate::recipes::common::layouts::node_names;
use crate::recipes::common::topo_paths::check_not_topo_lock;
use crate::recipes::common::{
    Hint, Json, Owner, Wait, WaitLimit, is_bound_to_ended_session, session_for_writes, watched_read,
};
use crate::runtime::background::{BACKGROUND, or_pending, sleep};
use crate::runtime::backoff::{self, Backoff};

/// How long a party that gives up waits for the servers to confirm the break.
const GIVE_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// The pauses after failed attempts to break an abandoned generation.
const ABANDON_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

impl CyclicBarrier {
    /// Waits until all parties have arrived. Use [`Wait`] to set a timeout. Returns how many parties were still
    /// missing after this party's arrival: 0 for the last.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::MemoryConn;
    /// use zkcells::recipes::CyclicBarrier;
    /// let alone = CyclicBarrier::new(MemoryConn::new(), "/app/phase", 1);
    /// assert_eq!(alone.wait().await?, 0);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - `Broken`, with the reason: a party gave up or died, or the barrier was reset. It stays broken until
    ///   [`reset`](Self::reset).
    /// - `Disagreement` if waiting parties specify a different number of parties or failure tolerance.
    /// - `SessionExpired`, unless failures are tolerated.
    /// - `Revoked` if another client deleted the barrier or overwrote the arrival.
    /// - `BadArguments` for zero parties. `BadData` if the node holds something else. Any error from writing
    ///   the arrival.
    /// - `OutcomeUnknown` if a reply was lost and the state no longer shows the arrival: another generation
    ///   has opened since, or 64 were broken.
    /// - The errors of a [call that may not wait](Wait#calls-that-may-not-wait), if the timeout is zero.
    ///
    /// After an error, a party that has arrived breaks the barrier for the others, unless they have passed by then.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future after the arrival breaks the barrier in the background, as an interrupt does in
    /// Java.
    #[doc(alias = "await")]
    pub fn wait<'a>(&self) -> Wait<'a, usize> {
        let this = self.clone();
        Wait::with_end(OP, &self.path, async move |limit, end| {
            let mut party = None;
            let waited = async { party.insert(Party::new(&this, limit).await?).run().await };
            let err = tokio::select! {
                biased;
                opened = waited => {
                    let has_arrived = party.as_ref().is_some_and(Party::may_have_arrived);
                    return opened.map_err(|err| err.after_write_if(has_arrived));
                }
                err = end => err,
            };
            match party {
                Some(party) => {
                    let has_arrived = party.may_have_arrived();
                    party.give_up(err).await.map_err(|err| err.after_write_if(has_arrived))
                }
                None => Err(err),
            }
        })
    }
}

/// One call of `wait`.
#[derive(Clone)]
pub(super) struct Party {
    /// Unless failures are tolerated, its connection is bound to one session.
    barrier: CyclicBarrier,
    session: Session,
    limit: WaitLimit,
    own: Arrival,
    /// This party's arrival, until its generation is over.
    arrived: Option<Arrived>,
}

/// An arrival that was written, or may have been.
#[derive(Clone, Copy, Debug)]
struct Arrived {
    /// The id of the state, which changes if the node is created again.
    barrier_id: u64,
    generation: u64,
    position: usize,
    /// Whether a reply or a later read has shown that it was written.
    is_confirmed: bool,
}

/// Why `break_if_gone` has not failed with `Broken`.
enum SuspectCheck {
    /// The suspect's node exists, or there is no suspect.
    NobodyGone,
    /// The caller must read the state again.
    StateOutdated,
}

impl Party {
    pub(super) async fn new(barrier: &CyclicBarrier, limit: WaitLimit) -> Result<Self> {
        if barrier.parties == 0 {
            let err = limit.error(ErrorKind::BadArguments);
            return Err(err.with_detail("expected at least one party"));
        }
        limit.wait_for_servers(&barrier.conn).await;
        check_not_topo_lock(&barrier.conn, &limit.path).await?;
        let session = session_for_writes(&barrier.conn, &limit.path).await?;
        let conn = if barrier.tolerant {
            barrier.conn.clone()
        } else {
            barrier.conn.clone().with_session(&session)
        };
        let own = Arrival { id: node_names::random_id(), who: Owner::here("").to_string() };
        let barrier = CyclicBarrier { conn, ..barrier.clone() };
        Ok(Party { barrier, session, limit, own, arrived: None })
    }

    /// Arrives, and waits until the generation is over. Returns the index of the arrival: the number of
    /// parties that were still missing after it.
    pub(super) async fn run(&mut self) -> Result<usize> {
        let passed = self.arrive_and_wait().await;
        // A generation that has opened or is broken leaves nothing for `give_up` or `Drop` to break.
        if passed.as_ref().err().is_none_or(|err| err.kind() == ErrorKind::Broken) {
            self.arrived = None;
        }
        passed
    }

    async fn arrive_and_wait(&mut self) -> Result<usize> {
        // The state after a write by this party need not be read.
        let mut written = None;
        let mut conflicts = 0;
        loop {
            backoff::under_contention(conflicts).await;
            let found = match written.take() {
                Some(written) => Ok(Some(written)),
                None => self.barrier.read(&self.limit.path).await,
            };
            let (node, state) = match found {
                Ok(Some(found)) => found,
                Ok(None) if self.arrived.is_some_and(|arrived| arrived.is_confirmed) => {
                    return Err(self.limit.error(ErrorKind::Revoked));
                }
                Ok(None) => {
                    self.barrier.create_node(&self.limit.path).await?;
                    conflicts += 1;
                    continue;
                }
                Err(err) if self.arrived.is_some() => {
                    self.limit.pause_after(&self.barrier.conn, err).await?;
                    continue;
                }
                Err(err) => return Err(err),
            };
            if let Some(index) = self.index_if_opened(&state)? {
                return Ok(index);
            }
            let Some(position) = state.position(&self.own.id) else {
                match self.arrive(node, &state).await? {
                    Some(next) => {
                        written = Some(next);
                        conflicts = 0;
                    }
                    None => conflicts += 1,
                }
                continue;
            };
            let barrier_id = state.id;
            let generation = state.generation;
            self.arrived = Some(Arrived { barrier_id, generation, position, is_confirmed: true });
            match self.watch_and_break(&state, position).await {
                Ok(next) => written = next,
                Err(err) => self.limit.pause_after(&self.barrier.conn, err).await?,
            }
        }
    }

    /// Waits until something may have changed. If a party is gone, breaks the generation and returns the new state.
    async fn watch_and_break(
        &self,
        state: &CyclicState,
        position: usize,
    ) -> Result<Option<(Node, CyclicState)>> {
        let Some(gone) = self.watch(state, position).await? else { return Ok(None) };
        // If the generation has ended meanwhile, this only reads the new state.
        self.break_generation(&gone.gone_reason()).await.map(Some)
    }

    /// The index of this party's arrival if its generation has opened. `None` if the party waits or has not
    /// arrived.
    ///
    /// # Errors
    ///
    /// The generation is broken, or the arrival is no longer recorded.
    fn index_if_opened(&self, state: &CyclicState) -> Result<Option<usize>> {
        let Some(Arrived { barrier_id: arrived_id, generation, position, is_confirmed }) =
            self.arrived
        else {
            return Ok(None);
        };
        // Another client created the node again, or overwrote the state.
        let is_state_replaced = arrived_id != state.id || generation > state.generation;
        let are_parties_known = state.lists_parties_of(generation);
        // Only the last generation that opened lists its parties. For an older one, a confirmed arrival is enough.
        let was_counted = state.position_in_opened(&self.own.id).is_some()
            || (!are_parties_known && is_confirmed);
        let kind = match state.outcome(generation) {
            _ if is_confirmed && is_state_replaced => ErrorKind::Revoked,
            GenerationOutcome::Broken(why) => return Err(self.broken_error(&why)),
            GenerationOutcome::Opened if was_counted => {
                return Ok(Some((self.barrier.parties - 1).saturating_sub(position)));
            }
            GenerationOutcome::Waiting if state.position(&self.own.id).is_some() => {
                return Ok(None);
            }
            // The arrival was written, so another client has removed it.
            GenerationOutcome::Waiting | GenerationOutcome::Opened if is_confirmed => {
                ErrorKind::Revoked
            }
            // The unconfirmed arrival was not written.
            GenerationOutcome::Waiting => return Ok(None),
            GenerationOutcome::Opened if are_parties_known => return Ok(None),
            GenerationOutcome::Opened | GenerationOutcome::Forgotten => ErrorKind::OutcomeUnknown,
        };
        Err(self.limit.error(kind))
    }

    /// Writes this party's arrival. Returns the state afterwards, or `None` if the caller must read the state
    /// again.
    async fn arrive(
        &mut self,
        node: Node,
        state: &CyclicState,
    ) -> Result<Option<(Node, CyclicState)>> {
        let is_refused = state.broken.is_some() || !state.agrees(&self.barrier);
        if is_refused && self.limit.sync_once(&self.barrier.conn).await? {
            return Ok(None);
        }
        if let Some(why) = &state.broken {
            return Err(self.broken_error(why));
        }
        if !state.agrees(&self.barrier) {
            // Dead parties do not count for a disagreement. Checking the newest is enough: if it is alive, it
            // detects earlier deaths.
            let newest = state.arrived.last().filter(|_| !state.tolerate_failures);
            return match self.break_if_gone(&node, state, newest).await? {
                SuspectCheck::StateOutdated => Ok(None),
                SuspectCheck::NobodyGone => Err(self.disagreement_error(state)),
            };
        }
        let state = state.clone().with_settings_of(&self.barrier);
        let next = state.arrive(self.own.clone());
        let opens = next.generation > state.generation;
        let ops = self.arrival_ops(&node, &state, &next).await?;
        let barrier_id = state.id;
        let position = state.arrived.len();
        let arrived =
            Arrived { barrier_id, generation: state.generation, position, is_confirmed: false };
        // This precedes the write, so that `Drop` cleans up if the wait is cancelled during it.
        let before = self.arrived.replace(arrived);
        let Err(err) = self.barrier.conn.multi(ops).await else {
            self.arrived = Some(Arrived { is_confirmed: true, ..arrived });
            return Ok(Some((node, next)));
        };
        let is_unapplied =
            err.index().is_some() || matches!(err.kind(), ErrorKind::NotSent | ErrorKind::ReadOnly);
        if is_unapplied {
            self.arrived = before;
        }
        match (err.kind(), err.index()) {
            // The first operation sets the state, which another client has changed or deleted.
            (ErrorKind::BadVersion | ErrorKind::NoNode, Some(0)) => {}
            // A party that had arrived is gone, and no other party has noticed it yet.
            (ErrorKind::NoNode, Some(index)) => {
                // After the `set`, the last arrival deletes each party's node in order. Others check only the newest.
                let gone = if opens { state.arrived.get(index - 1) } else { state.arrived.last() };
                let gone = gone.filter(|_| !self.barrier.tolerant);
                self.break_if_gone(&node, &state, gone).await?;
            }
            _ => self.limit.pause_after(&self.barrier.conn, err).await?,
        }
        Ok(None)
    }

    /// The transaction of an arrival. In a strict barrier, the last arrival fails if any party's node is
    /// missing. Each other arrival checks only the node of the previous party.
    async fn arrival_ops(
        &self,
        node: &Node,
        state: &CyclicState,
        next: &CyclicState,
    ) -> Result<Multi> {
        let path = &self.limit.path;
        let tolerant = self.barrier.tolerant;
        let ops = Multi::new().set(path, next.to_json(), Version::Exact(node.stat.version));
        if next.generation > state.generation {
            let nodes = if tolerant {
                existing_party_nodes(&self.barrier.conn, path, state).await?
            } else {
                state.arrived.iter().map(|arrival| self.party_path(arrival)).collect()
            };
            return Ok(nodes.iter().fold(ops, |ops, node| ops.delete(node, Version::Any)));
        }
        let options =
            CreateOptions::from(if tolerant { Mode::Persistent } else { Mode::Ephemeral })
                .with_acl(self.barrier.acl.clone())
                .with_id(self.own.id.as_str());
        let ops =
            ops.create(self.party_path(&self.own), Owner::here(&self.own.id).to_json(), options);
        Ok(match state.arrived.last().filter(|_| !tolerant) {
            Some(last) => ops.check(self.party_path(last), Version::Any),
            None => ops,
        })
    }

    /// Whether other parties may have counted this one.
    pub(super) fn may_have_arrived(&self) -> bool {
        self.arrived.is_some()
    }

    fn party_path(&self, arrival: &Arrival) -> ZkPath {
        self.limit.path.child(&arrival.node_name())
    }

    /// Breaks the generation if the node of `suspect` is deleted, and then fails with `Broken`.
    async fn break_if_gone(
        &self,
        node: &Node,
        state: &CyclicState,
        suspect: Option<&Arrival>,
    ) -> Result<SuspectCheck> {
        let Some(suspect) = suspect else { return Ok(SuspectCheck::NobodyGone) };
        // The node existed at the version of `state`, so a missing node was deleted since.
        if self.barrier.conn.exists(self.party_path(suspect)).await?.is_some() {
            return Ok(SuspectCheck::NobodyGone);
        }
        let why = suspect.gone_reason();
        if self.barrier.write(&self.limit.path, node, state, &state.to_broken(&why)).await? {
            Err(self.broken_error(&why))
        } else {
            Ok(SuspectCheck::StateOutdated)
        }
    }

    /// Waits until something may have changed. Returns a party that is gone.
    ///
    /// Each party watches its predecessor's node. The first watches the state and, in a strict barrier, the
    /// node of the newest party.
    async fn watch(&self, state: &CyclicState, position: usize) -> Result<Option<Arrival>> {
        let CyclicBarrier { conn, parties, tolerant, .. } = &self.barrier;
        self.limit.set_wait_reason(format!("{position} of {parties} parties had arrived earlier"));
        if let Some(before) =
            position.checked_sub(1).and_then(|position| state.arrived.get(position))
        {
            match watched_read::exists(conn, self.party_path(before)).await? {
                (Some(_), gone) => return self.until_changed([gone]).await,
                (None, _) if !tolerant => return Ok(Some(before.clone())),
                (None, _) => {}
            }
        }
        let found = if_exists(watched_read::get(conn, self.limit.path.clone()).await)?;
        let Some((node, changed)) = found else { return Ok(None) };
        let now = self.barrier.parse_state(&self.limit.path, &node)?;
        if now.outcome(state.generation) != GenerationOutcome::Waiting {
            return Ok(None);
        }
        match now.arrived.last().filter(|newest| !tolerant && newest.id != self.own.id) {
            None => self.until_changed([changed]).await,
            Some(newest) => match watched_read::exists(conn, self.party_path(newest)).await? {
                (Some(_), gone) => self.until_changed([changed, gone]).await,
                (None, _) => Ok(Some(newest.clone())),
            },
        }
    }

    /// Waits for one of the `hints`, or for about a session timeout. Never returns `Some`.
    async fn until_changed<const N: usize>(&self, hints: [Hint; N]) -> Result<Option<Arrival>> {
        let session_end = (!self.barrier.tolerant).then(|| self.session.lost());
        tokio::select! {
            biased;
            () = watched_read::wait_for_change(&self.session, hints) => Ok(None),
            _ = or_pending(session_end) => Err(self.limit.error(ErrorKind::SessionExpired)),
        }
    }

    /// Breaks the generation if this party waits in it. Returns the state afterwards, and its node.
    async fn break_generation(&self, why: &str) -> Result<(Node, CyclicState)> {
        let broken = self.barrier.end_generation(&self.limit.path, |state| {
            let waits = state.position(&self.own.id).is_some() && state.broken.is_none();
            waits.then(|| state.to_broken(why))
        });
        broken.await?.ok_or_else(|| self.limit.error(ErrorKind::Revoked))
    }

    /// Breaks the generation, unless it is over. Returns the result of the wait.
    pub(super) async fn give_up(mut self, err: Error) -> Result<usize> {
        if self.arrived.is_none() {
            return Err(err);
        }
        let why = format!("{} gave up: {}", self.own.who, err.kind());
        let broken = tokio::select! {
            biased;
            broken = self.break_generation(&why) => broken,
            () = sleep(GIVE_UP_TIMEOUT) => {
                return Err(err.with_detail("no server confirmed that it gave up"));
            }
        };
        let Ok((_, state)) = broken else { return Err(err) };
        // The last party may have arrived in time.
        let index = self.index_if_opened(&state).ok().flatten();
        // An arrival that is not in the state may still have a node.
        if index.is_some() || state.position(&self.own.id).is_some() {
            self.arrived = None;
        }
        index.ok_or(err)
    }

    /// Breaks the generation of an abandoned wait, and deletes this party's node. Retries until that is done.
    async fn abandon(mut self) {
        self.barrier.conn = ScopedConn::for_cleanup(self.barrier.conn.clone());
        let why = format!("{} gave up", self.own.who);
        let mut pauses = ABANDON_BACKOFF;
        loop {
            match self.break_and_leave(&why).await.map_err(|err| err.kind()) {
                // If failures are tolerated, any session will do, unless the caller has bound the connection.
                Err(ErrorKind::SessionExpired)
                    if !self.barrier.tolerant
                        || is_bound_to_ended_session(
                            &self.barrier.conn,
                            self.limit.path.as_str(),
                        )
                        .await =>
                {
                    return;
                }
                Ok(())
                | Err(
                    ErrorKind::NoNode
                    | ErrorKind::NoAuth
                    | ErrorKind::Revoked
                    | ErrorKind::Closed
                    | ErrorKind::UnknownCell,
                ) => return,
                Err(_) => sleep(pauses.next_delay()).await,
            }
        }
    }

    /// One attempt of `abandon`.
    async fn break_and_leave(&self, why: &str) -> Result<()> {
        match self.break_generation(why).await {
            // After `BadData` or `NoAuth` the state cannot be written. The node is deleted anyway,
            // so that other parties see that this one is gone.
            Err(err) if !matches!(err.kind(), ErrorKind::BadData | ErrorKind::NoAuth) => Err(err),
            _ => self.barrier.conn.delete(self.party_path(&self.own), Version::Any).await,
        }
    }

    fn broken_error(&self, why: &str) -> Error {
        self.limit.error(ErrorKind::Broken).with_detail(why)
    }

    fn disagreement_error(&self, state: &CyclicState) -> Error {
        let describe = |parties: usize, tolerant: bool| {
            let failures = if tolerant { "tolerated" } else { "not tolerated" };
            format!("{parties} parties with failures {failures}")
        };
        let ours = describe(self.barrier.parties, self.barrier.tolerant);
        let theirs = describe(state.parties, state.tolerate_failures);
        self.limit
            .error(ErrorKind::Disagreement)
            .with_detail(format!("expected {ours}, and the waiting parties expect {theirs}"))
    }
}

impl Drop for Party {
    fn drop(&mut self) {
        if self.arrived.take().is_some()
            && let Err(why) = BACKGROUND.spawn(self.clone().abandon())
        {
            warn!(target: "zkcells::recipes", why, "a party that gave up still counts as waiting");
        }
    }
}
