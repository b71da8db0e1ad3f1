//! A ZooKeeper session and its state.
//!
//! `Session` is the handle for callers. The connection updates it through a `SessionSender`.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::unconstrained;

use super::commits::Commits;
use super::moment::Moment;
use super::node::Stat;
use super::panics::contain_wakeups;
use super::updates::Updates;

/// The state of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SessionState {
    /// Connected to a server.
    Connected,
    /// Not connected at present. The session may survive.
    #[doc(alias = "CONNECTING")]
    Disconnected,
    /// Expired by the servers, with its ephemeral nodes and watches. A read-only session also gets this state when
    /// its client abandons it.
    Expired,
    /// This process closed the connection.
    Closed,
}

impl SessionState {
    /// Whether the session has ended permanently.
    pub fn is_over(self) -> bool {
        matches!(self, SessionState::Expired | SessionState::Closed)
    }
}

impl fmt::Display for SessionState {
    /// Writes the name in lower case, such as `connected`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SessionState::Connected => "connected",
            SessionState::Disconnected => "disconnected",
            SessionState::Expired => "expired",
            SessionState::Closed => "closed",
        })
    }
}

/// A session with one ensemble.
///
/// Clones refer to the same session. They do not keep it alive.
#[derive(Clone)]
pub struct Session(Arc<SessionData>);

/// Asks the servers for their version.
type AskVersion = Arc<dyn Fn() -> BoxFuture<'static, Option<String>> + Send + Sync>;

#[derive(Clone)]
struct SessionData {
    id: i64,
    generation: u64,
    cell: Arc<str>,
    state: watch::Receiver<SessionState>,
    commits: Arc<Mutex<Commits>>,
    contact: Arc<Mutex<Contact>>,
    ask_version: Arc<Mutex<Option<AskVersion>>>,
    extensions: Arc<Mutex<Vec<Box<dyn Any + Send>>>>,
    is_keeper: Arc<AtomicBool>,
    is_read_only: Arc<AtomicBool>,
    /// Becomes `true` when the connection of one cell is closed, while others still use the
    /// session.
    cell_ended: Option<watch::Receiver<bool>>,
}

/// The evidence for [`Session::last_contact`].
#[derive(Default)]
struct Contact {
    /// When the latest request with a reply was sent; `None` if the connection does not report replies.
    request_sent: Option<Moment>,
    /// When the connection was found broken; `None` while connected.
    broken: Option<Moment>,
}

impl Session {
    /// A session and its sender, for implementations of [`Conn`](crate::Conn).
    ///
    /// `cell` is the name of the ensemble, `since` the time at which the request that opened the session was
    /// sent.
    pub fn channel(
        cell: impl Into<Arc<str>>,
        id: i64,
        timeout: Duration,
        generation: u64,
        since: Moment,
    ) -> (SessionSender, Session) {
        let (sender, state) = watch::channel(SessionState::Connected);
        let session = Session(Arc::new(SessionData {
            id,
            generation,
            cell: cell.into(),
            state,
            commits: Arc::new(Mutex::new(Commits::new(timeout, since))),
            contact: Arc::default(),
            ask_version: Arc::default(),
            extensions: Arc::default(),
            is_keeper: Arc::default(),
            is_read_only: Arc::default(),
            cell_ended: None,
        }));
        (SessionSender { state: sender, session: session.clone() }, session)
    }

    /// The ZooKeeper session id, unique within the ensemble.
    pub fn id(&self) -> i64 {
        self.0.id
    }

    /// The name of the ensemble.
    ///
    /// It is the name of the cell in the configuration. For a connection without a configuration it is the
    /// [label](crate::SessionOptions::with_label), or else the list of servers. Fencing
    /// [tokens](crate::recipes::Token) use names and labels to distinguish ensembles.
    pub fn cell(&self) -> &str {
        &self.0.cell
    }

    /// The shortest session timeout that a server has granted.
    ///
    /// Servers negotiate it again at each reconnect, so it can decrease during the session.
    pub fn timeout(&self) -> Duration {
        self.0.commits.lock().timeout
    }

    /// The number of this session on its connection, from 1.
    pub fn generation(&self) -> u64 {
        self.0.generation
    }

    /// Returns a number that grows whenever the session loses its connection.
    ///
    /// Compare two values to detect a disconnect that has already passed. [`state`](Self::state) shows whether the
    /// session has ended.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, MemoryConn};
    /// let conn = MemoryConn::new();
    /// let session = conn.session("/").await?;
    /// let before = session.interruptions();
    /// conn.cut();
    /// assert!(session.interruptions() > before);
    /// # Ok(()) }
    /// ```
    pub fn interruptions(&self) -> u64 {
        self.0.commits.lock().interruptions
    }

    /// The session for `cell`, one of several cells that share it. It counts as closed when `cell_ended`
    /// becomes `true`.
    pub(crate) fn for_cell(&self, cell: Arc<str>, cell_ended: watch::Receiver<bool>) -> Session {
        Session(Arc::new(SessionData {
            cell,
            cell_ended: Some(cell_ended),
            ..SessionData::clone(&self.0)
        }))
    }

    /// Whether both are the same session. Ids can be equal in different ensembles.
    pub(crate) fn is_same(&self, other: &Session) -> bool {
        Arc::ptr_eq(&self.0.commits, &other.0.commits)
    }

    /// Asks the servers for their version, for example `3.8.0`; several with commas if they differ.
    ///
    /// `None` if they do not report it.
    pub async fn server_version(&self) -> Option<String> {
        let ask = self.0.ask_version.lock().clone()?;
        unconstrained(ask()).await
    }

    /// Returns the handle of type `T` that the recipes or views of this session share. The first call creates it.
    pub(crate) fn extension<T: Any + Clone + Default + Send>(&self) -> T {
        let mut extensions = self.0.extensions.lock();
        extensions.iter().find_map(|it| it.downcast_ref().cloned()).unwrap_or_else(|| {
            let new = T::default();
            extensions.push(Box::new(new.clone()));
            new
        })
    }

    /// Whether the servers are ClickHouse Keeper.
    pub(crate) fn is_keeper(&self) -> bool {
        self.0.is_keeper.load(Ordering::Relaxed)
    }

    /// Whether the session is with a server in read-only mode, whose data may be stale.
    ///
    /// See [`SessionOptions::with_read_only_allowed`](crate::SessionOptions::with_read_only_allowed).
    pub fn is_read_only(&self) -> bool {
        self.0.is_read_only.load(Ordering::Relaxed)
    }

    /// The current state, as far as this process knows.
    pub fn state(&self) -> SessionState {
        let state = *self.0.state.borrow();
        let is_over = self.0.cell_ended.as_ref().is_some_and(|cell_ended| *cell_ended.borrow());
        if is_over && !state.is_over() { SessionState::Closed } else { state }
    }

    /// Returns a stream of the current state, and then of each change. It ends after `Expired` or `Closed`.
    ///
    /// A reader that falls behind still sees that the session was disconnected, but not how often. After an expiry,
    /// [`ConnExt::session`](crate::ConnExt::session) returns the next session.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, MemoryConn, SessionState};
    /// let conn = MemoryConn::new();
    /// let mut states = conn.session("/").await?.states();
    /// assert_eq!(states.next().await, Some(SessionState::Connected));
    /// conn.lose_connection();
    /// assert_eq!(states.next().await, Some(SessionState::Disconnected));
    /// # Ok(()) }
    /// ```
    ///
    /// To see all outages of a cell, follow one session after another:
    ///
    /// ```
    /// use zkcells::{ConnExt, MetaConn, Result};
    /// async fn report_outages(conn: &MetaConn) -> Result<()> {
    ///     loop {
    ///         let mut states = match conn.session("/zk/local").await {
    ///             Ok(session) => session.states(),
    ///             Err(err) if err.is_safe_to_retry() => {
    ///                 tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    ///                 continue;
    ///             }
    ///             Err(err) => return Err(err),
    ///         };
    ///         while let Some(state) = states.next().await {
    ///             println!("the session is {state}");
    ///         }
    ///     }
    /// }
    /// ```
    pub fn states(&self) -> Updates<SessionState> {
        let reader =
            StateReader { session: self.clone(), changes: self.0.state.clone(), last: None };
        Updates::new(futures::stream::unfold(reader, |mut reader| async move {
            unconstrained(contain_wakeups(reader.next())).await.map(|state| (state, reader))
        }))
    }

    /// Whether `stat` belongs to an ephemeral node of this session.
    pub fn owns(&self, stat: &Stat) -> bool {
        stat.ephemeral_owner == self.0.id && stat.is_ephemeral()
    }

    /// The time until which servers keep the session, derived from its committed writes.
    ///
    /// It is at least half a timeout after the last write was sent. It can be later if the session writes regularly
    /// over one connection.
    ///
    /// Reads and pings prove nothing. A follower that has lost its leader still replies to them, while the
    /// leader may expire the session.
    ///
    /// No quorum knows a [read-only](Self::is_read_only) session, so its time is always in the past.
    pub fn valid_until(&self) -> Moment {
        let commits = self.0.commits.lock();
        if self.is_read_only() { commits.last_sent } else { commits.until }
    }

    /// When the last committed write was sent, or else the request that opened the session.
    pub(crate) fn last_commit(&self) -> Moment {
        self.0.commits.lock().last_sent
    }

    /// The time up to which the recursive watches of this session have got all events of its server, or a gap.
    ///
    /// Ages count from here, because a silent network connection is found broken much later. A connection that does not
    /// report replies, such as a `MemoryConn`, is in contact for as long as it is connected.
    pub(crate) fn last_contact(&self) -> Moment {
        let contact = self.0.contact.lock();
        contact.request_sent.or(contact.broken).unwrap_or_else(Moment::now)
    }

    /// When the last request was sent that has had a reply; `None` if the connection does not report replies.
    #[cfg(feature = "cache")]
    pub(crate) fn last_reply(&self) -> Option<Moment> {
        self.0.contact.lock().request_sent
    }

    /// Returns a number that identifies the current network connection; `None` without one.
    pub(crate) fn connection(&self) -> Option<u64> {
        let interruptions = self.interruptions();
        (self.state() == SessionState::Connected).then_some(interruptions)
    }

    /// Waits until [`connection`](Self::connection) is no longer `known`, or the session has ended.
    pub(crate) async fn connection_changed(&self, known: Option<u64>) {
        let mut states = self.states();
        while states.next().await.is_some() && self.connection() == known {}
    }

    /// Waits until the session is not connected.
    pub(crate) async fn disconnected(&self) {
        let mut state = self.0.state.clone();
        state.mark_unchanged();
        if self.state() == SessionState::Connected {
            tokio::select! {
                // If the sender is gone, so is the session.
                _ = contain_wakeups(state.changed()) => {}
                () = self.cell_closed() => {}
            }
        }
    }

    /// Waits until the connection of this cell is closed. Never returns for a session that is not
    /// shared.
    async fn cell_closed(&self) {
        match self.0.cell_ended.clone() {
            // The sender is dropped with the connection to the cell.
            Some(mut cell_ended) => drop(cell_ended.wait_for(|cell_ended| *cell_ended).await),
            None => std::future::pending().await,
        }
    }

    /// Waits until the session ends and returns its last state.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect; a later call waits again.
    pub async fn lost(&self) -> SessionState {
        unconstrained(contain_wakeups(self.last_state())).await
    }

    async fn last_state(&self) -> SessionState {
        let mut state = self.0.state.clone();
        tokio::select! {
            biased;
            // If the sender is gone, so is the session.
            state = state.wait_for(|state| state.is_over()) => {
                state.map_or(SessionState::Closed, |state| *state)
            }
            () = self.cell_closed() => SessionState::Closed,
        }
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("id", &format_args!("{:#x}", self.0.id))
            .field("timeout", &self.timeout())
            .field("generation", &self.0.generation)
            .field("state", &self.state())
            .finish()
    }
}

/// The reader behind [`Session::states`].
struct StateReader {
    session: Session,
    changes: watch::Receiver<SessionState>,
    /// The state that `next` returned last.
    last: Option<SessionState>,
}

impl StateReader {
    async fn next(&mut self) -> Option<SessionState> {
        match self.last {
            Some(last) if last.is_over() => return None,
            Some(last) if last == self.session.state() => tokio::select! {
                // The sender sets a final state when it is dropped.
                _ = self.changes.changed() => {}
                () = self.session.cell_closed() => {}
            },
            _ => {}
        }
        let seen = *self.changes.borrow_and_update();
        let cell_ended = self.session.0.cell_ended.as_ref();
        let is_closed = cell_ended.is_some_and(|it| *it.borrow() || it.has_changed().is_err());
        let state = if is_closed && !seen.is_over() { SessionState::Closed } else { seen };
        // The sender reports only real changes, so an equal state means that the session was in the other one.
        self.last = match state {
            SessionState::Connected if self.last == Some(state) => Some(SessionState::Disconnected),
            SessionState::Disconnected if self.last == Some(state) => Some(SessionState::Connected),
            _ => Some(state),
        };
        self.last
    }
}

/// Changes the state of a [`Session`]. Dropping it closes the session.
#[derive(Debug)]
pub struct SessionSender {
    state: watch::Sender<SessionState>,
    session: Session,
}

impl SessionSender {
    /// Sets the state. `Expired` and `Closed` are final.
    pub fn set(&self, next: SessionState) {
        if next != SessionState::Connected {
            self.session.0.commits.lock().disconnected();
            self.session.0.contact.lock().broken.get_or_insert_with(Moment::now);
        } else if !self.session.state().is_over() {
            self.session.0.contact.lock().broken = None;
        }
        self.state.send_if_modified(|state| {
            let changes = *state != next && !state.is_over();
            if changes {
                *state = next;
            }
            changes
        });
    }

    /// Sets how to ask the servers for their version.
    pub(crate) fn on_version_request<F>(&self, ask: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Option<String>> + Send + 'static,
    {
        *self.session.0.ask_version.lock() = Some(Arc::new(move || ask().boxed()));
    }

    /// Notes that the servers are ClickHouse Keeper.
    pub(crate) fn mark_keeper(&self) {
        self.session.0.is_keeper.store(true, Ordering::Relaxed);
    }

    /// Notes that the server is in read-only mode.
    pub(crate) fn mark_read_only(&self) {
        self.session.0.is_read_only.store(true, Ordering::Relaxed);
    }

    /// Adds a committed write that was sent at `sent`. Call it when the reply arrives.
    pub fn committed(&self, sent: Moment) {
        self.session.0.commits.lock().add(sent, Moment::now());
    }

    /// Notes the reply to a request that was sent at `sent`. All earlier events must have been delivered.
    pub(crate) fn replied(&self, sent: Moment) {
        let mut contact = self.session.0.contact.lock();
        contact.request_sent = contact.request_sent.max(Some(sent));
    }

    /// Lowers the timeout to `timeout`, which a server has granted to a request that was sent at `sent`.
    pub(crate) fn shorten_timeout(&self, timeout: Duration, sent: Moment) {
        self.session.0.commits.lock().shorten_timeout(timeout, sent);
    }

    /// Sets the `tickTime` of the servers. The default is half of the session timeout, the longest
    /// that servers allow.
    pub(crate) fn set_tick(&self, tick: Duration) {
        self.session.0.commits.lock().set_tick(tick);
    }

    /// Moves all commits `by` into the past, when a test advances the clock.
    pub(crate) fn advance(&self, by: Duration) {
        self.session.0.commits.lock().advance(by);
    }
}

impl Drop for SessionSender {
    fn drop(&mut self) {
        self.set(SessionState::Closed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_reader_of_states_still_sees_the_disconnect() {
        let (sender, session) =
            Session::channel("nyc", 1, Duration::from_secs(30), 1, Moment::now());
        let mut states = session.states();
        assert_eq!(states.next().await, Some(SessionState::Connected));
        sender.set(SessionState::Disconnected);
        sender.set(SessionState::Connected);
        assert_eq!(states.next().await, Some(SessionState::Disconnected));
        assert_eq!(states.next().await, Some(SessionState::Connected));
        assert_eq!(states.next().now_or_never(), None);
        sender.set(SessionState::Expired);
        assert_eq!(states.next().await, Some(SessionState::Expired));
        assert_eq!(states.next().await, None);
    }

    #[tokio::test]
    async fn the_end_of_a_session_is_final() {
        let (sender, session) =
            Session::channel("nyc", 7, Duration::from_secs(4), 1, Moment::now());
        sender.set(SessionState::Disconnected);
        assert_eq!(session.state(), SessionState::Disconnected);
        sender.set(SessionState::Expired);
        sender.set(SessionState::Connected);
        assert_eq!(session.lost().await, SessionState::Expired);
        drop(sender);
        assert_eq!(session.state(), SessionState::Expired);
    }

    #[test]
    fn a_commit_counts_from_the_time_it_was_sent() {
        let start = Moment::now();
        let (sender, session) = Session::channel("nyc", 7, Duration::from_secs(4), 1, start);
        assert_eq!(session.valid_until(), start.plus(Duration::from_secs(2)));
        sender.committed(start.plus(Duration::from_secs(1)));
        sender.committed(start);
        assert_eq!(session.valid_until(), start.plus(Duration::from_secs(3)));
    }

    #[test]
    fn only_ephemeral_nodes_are_owned() {
        let (_sender, session) =
            Session::channel("nyc", 0, Duration::from_secs(4), 1, Moment::now());
        assert!(!session.owns(&Stat::default()));
    }
}
