//! Faults that tests can inject into a `MemoryConn`.

use std::time::Duration;

use super::conn::MemoryConn;
use crate::model::SessionState;
use crate::model::fault::{FaultCounts, Target};

impl MemoryConn {
    /// How often each fault has happened so far.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::fault::OpKind;
    /// use zkcells::{ConnExt, MemoryConn, Version};
    /// let conn = MemoryConn::new();
    /// conn.drop_request(OpKind::Set);
    /// assert_eq!(conn.fault_counts().dropped, 0);
    /// conn.set("/", "x", Version::Any).await?;
    /// assert_eq!(conn.fault_counts().dropped, 1);
    /// # Ok(()) }
    /// ```
    pub fn fault_counts(&self) -> FaultCounts {
        let mut counts = self.link.state().counts.clone();
        self.link.events.add_counts(&mut counts);
        counts
    }

    // --- the connection

    /// Breaks the connection and restores it at once.
    ///
    /// The session continues with its ephemeral nodes. Recursive watches report a gap, and delayed
    /// replies are lost. After [`refuse`](Self::refuse), the connection is not restored until
    /// [`accept`](Self::accept).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, MemoryConn, TreeEvent};
    /// let conn = MemoryConn::new();
    /// let mut tree = conn.watch_tree("/").await?;
    /// conn.cut();
    /// assert_eq!(tree.next().await, Some(TreeEvent::Gap));
    /// # Ok(()) }
    /// ```
    pub fn cut(&self) {
        self.link.update(|link, state| state.counts.cut += u64::from(link.disconnect(state)));
    }

    /// Keeps the connection from being restored after it breaks, until [`accept`](Self::accept).
    ///
    /// A connection that is up stays up. A test can thus act between a fault and the reconnect:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::fault::OpKind;
    /// use zkcells::{ConnExt, ErrorKind, MemoryConn, Version};
    /// let conn = MemoryConn::new();
    /// let rival = conn.ensemble().connect();
    /// conn.refuse();
    /// conn.swallow_reply(OpKind::Set);
    /// let (ours, _) = tokio::join!(conn.set("/", "ours", Version::Exact(0)), async {
    ///     rival.set("/", "theirs", Version::Exact(1)).await.unwrap();
    ///     conn.accept();
    /// });
    /// assert_eq!(ours.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    /// assert_eq!(conn.fault_counts().swallowed, 1);
    /// # Ok(()) }
    /// ```
    pub fn refuse(&self) {
        self.link.update(|_, state| state.faults.refusing = true);
    }

    /// Breaks the connection until [`accept`](Self::accept), as if all servers were down.
    ///
    /// Calls wait, and fail with `NotSent` at their deadlines; a wildcard gives up on such a cell after 1 s. The session is
    /// `Disconnected`, and watches wait. Leases are lost as [`Unproven`](crate::Loss::Unproven)
    /// after half a session timeout, and the session expires after a full timeout, as time passes or when
    /// the [clock is advanced](crate::MemoryEnsemble::advance).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, Loss, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// let other = conn.ensemble().connect();
    /// conn.create("/lock", "", Mode::Ephemeral).await?;
    /// let lease = conn.lease("/lock").await?;
    /// conn.lose_connection();
    /// conn.ensemble().advance(lease.session().timeout() / 2);
    /// // The lease is lost before any other client can get the lock.
    /// assert_eq!(lease.lost().await, Loss::Unproven);
    /// assert!(other.exists("/lock").await?.is_some());
    /// conn.ensemble().advance(lease.session().timeout() / 2);
    /// assert!(other.exists("/lock").await?.is_none());
    /// conn.accept();
    /// assert!(conn.session("/").await?.generation() > lease.session().generation());
    /// # Ok(()) }
    /// ```
    pub fn lose_connection(&self) {
        self.refuse();
        self.cut();
    }

    /// Restores the connection, and lets it be restored automatically from now on.
    ///
    /// One-shot watches report what they missed, and recursive watches report a gap. The outcomes of
    /// writes with lost replies are resolved. Then the waiting calls are executed in order. If the
    /// session has ended meanwhile, the connection learns of it now.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, EventKind, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// let other = conn.ensemble().connect();
    /// let (_, watch) = conn.exists_watch("/motd").await?;
    /// conn.lose_connection();
    /// other.create("/motd", "hello", Mode::Persistent).await?;
    /// conn.accept();
    /// assert_eq!(watch.await.kind, EventKind::Created);
    /// # Ok(()) }
    /// ```
    #[doc(alias = "reconnect")]
    pub fn accept(&self) {
        self.link.update(|link, state| {
            state.faults.refusing = false;
            link.reconnect(state);
        });
    }

    /// Delays each reply by `delay`, in order. Requests are still executed at once.
    ///
    /// A `delay` of zero turns the fault off for later calls.
    ///
    /// Watch events are not delayed. The delay uses the ensemble's clock, so a test can advance
    /// it instead of waiting. Call deadlines ignore that advance.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::time::Duration;
    /// use zkcells::{ConnExt, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// conn.delay(Duration::from_secs(5));
    /// let mut made = conn.create("/motd", "hello", Mode::Persistent);
    /// assert!(futures::poll!(&mut made).is_pending());
    /// conn.ensemble().advance(Duration::from_secs(5));
    /// made.await?;
    /// assert_eq!(conn.fault_counts().delayed, 1);
    /// # Ok(()) }
    /// ```
    pub fn delay(&self, delay: Duration) {
        self.link.update(|_, state| state.faults.delay = delay);
    }

    // --- requests

    /// Applies the next matching request, loses its reply, and breaks the connection as
    /// [`cut`](Self::cut) does.
    ///
    /// The call then behaves as with [`ZkConn`](crate::ZkConn): a read is repeated. For a write, the outcome is
    /// resolved after the reconnect, or `OutcomeUnknown` if the nodes cannot tell. `sync` and `lease` match
    /// `OpKind::Check`, because they are sent as checks. Each call to this method affects one request.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::fault::OpKind;
    /// use zkcells::{ConnExt, ErrorKind, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// conn.swallow_reply(OpKind::Create.below("/motd"));
    /// let err = conn.create("/motd", "hello", Mode::Persistent).await.unwrap_err();
    /// assert_eq!(err.kind(), ErrorKind::OutcomeUnknown);
    /// assert_eq!(conn.get("/motd").await?.data, "hello");
    /// assert_eq!(conn.fault_counts().swallowed, 1);
    /// # Ok(()) }
    /// ```
    pub fn swallow_reply(&self, target: impl Into<Target>) {
        let target = target.into();
        self.link.update(|_, state| state.faults.swallow.push(target));
    }

    /// Loses the next matching request before it is applied, and breaks the connection as
    /// [`cut`](Self::cut) does.
    ///
    /// The connection cannot tell this from a lost reply, so it does the same as after
    /// [`swallow_reply`](Self::swallow_reply). A request that was certainly not applied is sent
    /// again. Each call to this method affects one request.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::fault::OpKind;
    /// use zkcells::{ConnExt, MemoryConn, Version};
    /// let conn = MemoryConn::new();
    /// conn.drop_request(OpKind::Set);
    /// assert_eq!(conn.set("/", "x", Version::Exact(0)).await?.version, 1);
    /// assert_eq!(conn.fault_counts().dropped, 1);
    /// # Ok(()) }
    /// ```
    pub fn drop_request(&self, target: impl Into<Target>) {
        let target = target.into();
        self.link.update(|_, state| state.faults.drop.push(target));
    }

    /// Delivers the last [dropped](Self::drop_request) request after all, as a frozen follower does when it resumes.
    /// Returns whether it has succeeded.
    ///
    /// Only an ensemble with [local sessions](crate::MemoryEnsemble::with_local_sessions) accepts it, and only after
    /// its session has ended.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::fault::OpKind;
    /// use zkcells::internal::LocalSessions;
    /// use zkcells::{ConnExt, ErrorKind, MemoryEnsemble, Mode};
    /// let conn = MemoryEnsemble::new().with_local_sessions(LocalSessions::Upgrading).connect();
    /// conn.drop_request(OpKind::Create);
    /// let created = conn.create("/a", "", Mode::Persistent).await;
    /// assert_eq!(created.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    /// assert!(conn.deliver_dropped());
    /// assert!(conn.exists("/a").await?.is_some());
    /// # Ok(()) }
    /// ```
    #[doc(hidden)] // A test hook.
    pub fn deliver_dropped(&self) -> bool {
        let link = &self.link;
        let Some((session, request)) = link.state().faults.dropped.take() else { return false };
        if !link.ensemble.state().accepts_late(session, &request.op) {
            return false;
        }
        // The request keeps the permissions of its ended session.
        let stand_in = link.ensemble.open(&link.params, 1, &link.events).id();
        let mut ensemble = link.ensemble.state();
        let result = ensemble.execute(stand_in, &request.op, &request.path);
        ensemble.end_session(stand_in, SessionState::Closed);
        result.is_ok()
    }

    // --- events

    /// Delays the next watch event by this much, on the ensemble's clock.
    ///
    /// Later events and replies overtake it, even replies that show the change. Each call to this
    /// method affects one event.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::time::Duration;
    /// use zkcells::{ConnExt, EventKind, MemoryConn, Version};
    /// let conn = MemoryConn::new();
    /// let (_, watch) = conn.get_watch("/").await?;
    /// conn.late_event(Duration::from_secs(5));
    /// conn.set("/", "x", Version::Any).await?;
    /// assert_eq!(conn.fault_counts().late, 1);
    /// conn.ensemble().advance(Duration::from_secs(5));
    /// assert_eq!(watch.await.kind, EventKind::DataChanged);
    /// # Ok(()) }
    /// ```
    pub fn late_event(&self, delay: Duration) {
        self.link.events.delay_next(delay);
        // This starts the timer that will deliver the event.
        self.link.update(|_, _| {});
    }

    /// Delivers the next watch event twice.
    ///
    /// A one-shot watch still fires only once; a recursive watch reports the change twice. Each call to this
    /// method affects one event.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, MemoryConn, Version};
    /// let conn = MemoryConn::new();
    /// let mut tree = conn.watch_tree("/").await?;
    /// conn.duplicate_event();
    /// conn.set("/", "x", Version::Any).await?;
    /// assert_eq!(tree.next().await, tree.next().await);
    /// assert_eq!(conn.fault_counts().doubled, 1);
    /// # Ok(()) }
    /// ```
    pub fn duplicate_event(&self) {
        self.link.events.duplicate_next();
    }

    // --- the session

    /// Expires this session, as a server does after the session timeout. The next call opens a new session.
    ///
    /// A [lost](Self::lose_connection) connection learns of the expiry when it is restored.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, MemoryConn, SessionState};
    /// let conn = MemoryConn::new();
    /// let session = conn.session("/").await?;
    /// conn.expire();
    /// assert_eq!(session.lost().await, SessionState::Expired);
    /// assert_eq!(conn.session("/").await?.generation(), 2);
    /// # Ok(()) }
    /// ```
    pub fn expire(&self) {
        self.link.update(|link, state| {
            if link.ensemble.expire(state.session.id()) {
                state.count_end();
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use zkcells_testkit::UntilStalled as _;

    use crate::conn::scoped::ScopedConn;
    use crate::conn::{Conn as _, ConnExt as _, MemoryConn};
    use crate::model::fault::{FaultCounts, OpKind};
    use crate::model::{
        Acl, CreateOptions, Error, ErrorKind, EventKind, Mode, Multi, MultiReply, TreeEvent,
        Version,
    };

    const ANY: Version = Version::Any;
    const PERSISTENT: Mode = Mode::Persistent;
    const MINUTE: Duration = Duration::from_secs(60);

    async fn with_node(path: &str) -> (MemoryConn, MemoryConn) {
        let conn = MemoryConn::new();
        conn.create(path, "", PERSISTENT).await.unwrap();
        let rival = conn.ensemble().connect();
        (conn, rival)
    }

    fn with_id(mode: Mode) -> CreateOptions {
        CreateOptions::from(mode).with_id("6f1a")
    }

    fn is_unknown<T: std::fmt::Debug>(result: Result<T, Error>) {
        let err = result.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::OutcomeUnknown, "{err}");
    }

    #[tokio::test]
    async fn an_applied_write_is_never_reported_as_failed() {
        let (conn, rival) = with_node("/a").await;
        let first = Version::Exact(0);
        conn.swallow_reply(OpKind::Create);
        is_unknown(conn.create("/plain", "x", PERSISTENT).await);
        conn.swallow_reply(OpKind::Set);
        is_unknown(conn.set("/a", "x", first).await);
        conn.swallow_reply(OpKind::SetAcl);
        is_unknown(conn.set_acl("/a", Acl::open(), first).await);
        conn.swallow_reply(OpKind::Multi);
        is_unknown(conn.multi(Multi::new().set("/a", "y", ANY)).await);
        conn.swallow_reply(OpKind::Delete);
        is_unknown(conn.delete("/plain", ANY).await);
        assert_eq!(rival.get("/a").await.unwrap().data, "y");
        assert_eq!(rival.exists("/plain").await.unwrap(), None);
        let counts = conn.fault_counts();
        assert_eq!((counts.swallowed, counts.cut), (5, 0));
    }

    #[tokio::test]
    async fn the_outcome_of_a_create_with_an_id_is_resolved() {
        let (conn, rival) = with_node("/q").await;
        conn.swallow_reply(OpKind::Create);
        let made = conn.create("/q/n-6f1a", "", with_id(PERSISTENT)).await.unwrap();
        assert_eq!(rival.exists("/q/n-6f1a").await.unwrap(), Some(made.1));
        conn.swallow_reply(OpKind::Create);
        let numbered = with_id(Mode::EphemeralSequential);
        let (path, _) = conn.create("/q/lock-6f1a-", "", &numbered).await.unwrap();
        assert_eq!(rival.children("/q").await.unwrap().names, [path.name(), "n-6f1a"]);
        conn.swallow_reply(OpKind::Multi);
        let multi = Multi::new().create("/m", "6f1a", with_id(PERSISTENT)).set("/q", "x", ANY);
        let replies = conn.multi(multi).await.unwrap();
        assert!(matches!(&replies[..], [MultiReply::Created { .. }, MultiReply::Set(_)]));
        assert_eq!(conn.fault_counts().swallowed, 3);
    }

    #[tokio::test]
    async fn a_sequential_create_without_an_id_is_never_sent_twice() {
        let (conn, rival) = with_node("/q").await;
        conn.swallow_reply(OpKind::Create);
        is_unknown(conn.create("/q/n-", "", Mode::PersistentSequential).await);
        assert_eq!(rival.children("/q").await.unwrap().names.len(), 1);
    }

    #[tokio::test]
    async fn a_lost_request_is_sent_again() {
        let (conn, _) = with_node("/a").await;
        for kind in [OpKind::Create, OpKind::Set, OpKind::SetAcl, OpKind::Multi, OpKind::Delete] {
            conn.drop_request(kind);
        }
        let first = Version::Exact(0);
        conn.create("/q-", "", Mode::PersistentSequential).await.unwrap();
        assert_eq!(conn.set("/a", "x", first).await.unwrap().version, 1);
        assert_eq!(conn.set_acl("/a", Acl::open(), first).await.unwrap().aversion, 1);
        conn.multi(Multi::new().set("/a", "y", Version::Exact(1))).await.unwrap();
        conn.delete("/a", Version::Exact(2)).await.unwrap();
        assert_eq!(conn.children("/").await.unwrap().names, ["q-0000000001", "zookeeper"]);
        assert_eq!(conn.fault_counts().dropped, 5);
    }

    #[tokio::test]
    async fn a_compare_and_set_detects_another_write_by_its_data() {
        let (conn, rival) = with_node("/a").await;
        conn.refuse();
        conn.drop_request(OpKind::Set);
        let lost = conn.set("/a", "ours", Version::Exact(0)).start();
        rival.set("/a", "theirs", Version::Exact(0)).await.unwrap();
        conn.accept();
        assert_eq!(lost.await.unwrap_err().kind(), ErrorKind::BadVersion);
        conn.refuse();
        conn.drop_request(OpKind::Set);
        let lost = conn.set("/a", "same", Version::Exact(1)).start();
        rival.set("/a", "same", Version::Exact(1)).await.unwrap();
        conn.accept();
        is_unknown(lost.await);
        assert_eq!(conn.fault_counts().dropped, 2);
    }

    #[tokio::test]
    async fn nothing_overtakes_a_write_with_an_unresolved_outcome() {
        let (conn, rival) = with_node("/a").await;
        conn.refuse();
        conn.drop_request(OpKind::Create);
        let made = conn.create("/b", "", PERSISTENT).start();
        let read = conn.exists("/b").start();
        let mut made = made;
        let mut read = read;
        assert!((&mut made).until_stalled().is_none() && (&mut read).until_stalled().is_none());
        assert_eq!(rival.exists("/b").await.unwrap(), None);
        conn.accept();
        made.await.unwrap();
        assert!(read.await.unwrap().is_some());
    }

    #[tokio::test]
    async fn a_read_is_repeated() {
        let (conn, rival) = with_node("/a").await;
        conn.refuse();
        conn.swallow_reply(OpKind::Read.below("/a"));
        conn.exists("/other").await.unwrap();
        let read = conn.get_watch("/a").start();
        rival.set("/a", "newer", ANY).await.unwrap();
        conn.accept();
        let (node, mut watch) = read.await.unwrap();
        assert_eq!(node.data, "newer");
        assert!((&mut watch).until_stalled().is_none());
        rival.set("/a", "newest", ANY).await.unwrap();
        assert_eq!(watch.await.kind, EventKind::DataChanged);
        assert_eq!(conn.fault_counts().swallowed, 1);
    }

    #[tokio::test]
    async fn a_node_that_has_ended_with_its_session_is_not_created_again() {
        let (conn, rival) = with_node("/a").await;
        let first = conn.session("/").await.unwrap();
        conn.refuse();
        conn.swallow_reply(OpKind::Write);
        let mine = conn.create("/a/6f1a", "", with_id(Mode::Ephemeral)).start();
        assert!(rival.exists("/a/6f1a").await.unwrap().is_some());
        conn.ensemble().advance(first.timeout());
        assert_eq!(rival.exists("/a/6f1a").await.unwrap(), None);
        conn.accept();
        is_unknown(mine.await);
        assert_eq!(rival.exists("/a/6f1a").await.unwrap(), None);
        assert_eq!((conn.fault_counts().swallowed, conn.fault_counts().ended), (1, 1));
    }

    #[tokio::test]
    async fn delayed_replies_come_in_order() {
        let (conn, rival) = with_node("/a").await;
        conn.delay(MINUTE);
        let mut set = conn.set("/a", "x", ANY).start();
        conn.delay(Duration::ZERO);
        let mut read = conn.get("/a").start();
        assert_eq!(rival.get("/a").await.unwrap().data, "x");
        assert!((&mut set).until_stalled().is_none() && (&mut read).until_stalled().is_none());
        conn.ensemble().advance(MINUTE);
        set.until_stalled().unwrap().unwrap();
        assert_eq!(read.until_stalled().unwrap().unwrap().data, "x");
        assert_eq!(conn.get("/a").until_stalled().unwrap().unwrap().data, "x");
        assert_eq!(conn.fault_counts().delayed, 2);
    }

    #[tokio::test]
    async fn delayed_replies_are_lost_with_the_connection() {
        let (conn, _) = with_node("/a").await;
        conn.delay(MINUTE);
        let set = conn.set("/a", "x", ANY).start();
        let read = conn.get("/a").start();
        conn.delay(Duration::ZERO);
        conn.cut();
        is_unknown(set.await);
        assert_eq!(read.await.unwrap().data, "x");
        assert_eq!((conn.fault_counts().cut, conn.fault_counts().delayed), (1, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reply_after_the_deadline_is_ignored() {
        let (conn, rival) = with_node("/a").await;
        conn.delay(MINUTE);
        let conn = ScopedConn::new(conn).with_timeout(Duration::from_millis(500));
        let set = conn.set("/a", "x", ANY).start();
        let read = conn.get("/a").start();
        is_unknown(set.await);
        assert_eq!(read.await.unwrap_err().kind(), ErrorKind::Timeout);
        assert_eq!(rival.get("/a").await.unwrap().data, "x");
        conn.close().await.unwrap();
    }

    #[tokio::test]
    async fn a_late_event_comes_after_replies_that_show_its_change() {
        let (conn, rival) = with_node("/a").await;
        let mut tree = conn.watch_tree("/").await.unwrap();
        let (_, mut watch) = conn.exists_watch("/b").await.unwrap();
        conn.late_event(MINUTE);
        rival.create("/b", "", PERSISTENT).await.unwrap();
        rival.create("/c", "", PERSISTENT).await.unwrap();
        assert!(conn.exists("/b").await.unwrap().is_some());
        assert!((&mut watch).until_stalled().is_none());
        // Only one event was late.
        assert!(matches!(tree.next().await, Some(TreeEvent::Changed(event)) if event.path == "/b"));
        assert_eq!(conn.fault_counts().late, 1);
        conn.ensemble().advance(MINUTE);
        assert_eq!(watch.until_stalled().unwrap().kind, EventKind::Created);
    }

    #[tokio::test]
    async fn a_late_event_is_delivered_after_a_reconnect() {
        let (conn, rival) = with_node("/a").await;
        let (_, mut watch) = conn.get_watch("/a").await.unwrap();
        conn.late_event(MINUTE);
        rival.set("/a", "x", ANY).await.unwrap();
        conn.lose_connection();
        conn.ensemble().advance(Duration::from_secs(1));
        assert!((&mut watch).until_stalled().is_none());
        conn.accept();
        assert_eq!(watch.await.kind, EventKind::DataChanged);
    }

    #[tokio::test]
    async fn only_one_event_comes_twice() {
        let (conn, rival) = with_node("/a").await;
        let mut tree = conn.watch_tree("/").await.unwrap();
        conn.duplicate_event();
        rival.set("/a", "x", ANY).await.unwrap();
        rival.delete("/a", ANY).await.unwrap();
        let mut kinds = Vec::new();
        while let Some(Some(TreeEvent::Changed(event))) = tree.next().until_stalled() {
            kinds.push(event.kind);
        }
        use EventKind::{DataChanged, Deleted};
        assert_eq!(kinds, [DataChanged, DataChanged, Deleted]);
        assert_eq!(conn.fault_counts().doubled, 1);
    }

    #[tokio::test]
    async fn a_fault_that_affects_nothing_is_not_counted() {
        let (conn, _) = with_node("/a").await;
        conn.refuse();
        conn.swallow_reply(OpKind::Create);
        conn.drop_request(OpKind::Set.below("/elsewhere"));
        conn.late_event(MINUTE);
        conn.duplicate_event();
        conn.set("/a", "x", ANY).await.unwrap();
        conn.sync("/").await.unwrap();
        conn.session("/").await.unwrap();
        assert_eq!(conn.fault_counts(), FaultCounts::default());
    }
}
