//! Faults that tests can inject into a connection to a quorum in memory.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::conn::MemoryConn;
use crate::fault::{FaultCounts, Target};

impl MemoryConn {
    /// How often each fault has happened so far.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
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
        let mut counts = self.link.inner().counts.clone();
        self.link.events.add_counts(&mut counts);
        counts
    }

    // --- the connection

    /// Breaks the connection and restores it at once.
    ///
    /// The session continues with its ephemeral nodes. Tree watches report a gap, and delayed
    /// replies are lost. After [`refuse`](Self::refuse), the connection is not restored until
    /// [`join`](Self::join).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
    /// use zkcells::{ConnExt, MemoryConn, TreeEvent};
    /// let conn = MemoryConn::new();
    /// let mut tree = conn.watch_tree("/").await?;
    /// conn.cut();
    /// assert_eq!(tree.next().await, Some(TreeEvent::Gap));
    /// # Ok(()) }
    /// ```
    pub fn cut(&self) {
        self.link.update(|link, inner| inner.counts.cut += u64::from(link.disconnect(inner)));
    }

    /// Keeps the connection from being restored after it breaks, until [`join`](Self::join).
    ///
    /// A connection that is up stays up. A test can thus act between a fault and the reconnect:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
    /// use zkcells::fault::OpKind;
    /// use zkcells::{ConnExt, ErrorKind, MemoryConn, Version};
    /// let conn = MemoryConn::new();
    /// let rival = conn.quorum().connect();
    /// conn.refuse();
    /// conn.swallow_reply(OpKind::Set);
    /// let write = conn.set("/", "ours", Version::Exact(0));
    /// rival.set("/", "theirs", Version::Exact(1)).await?;
    /// conn.join();
    /// assert_eq!(write.await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    /// assert_eq!(conn.fault_counts().swallowed, 1);
    /// # Ok(()) }
    /// ```
    pub fn refuse(&self) {
        self.link.update(|_, inner| inner.faults.refusing = true);
    }

    /// Breaks the connection until [`join`](Self::join), as if no server answered.
    ///
    /// Calls wait, and fail with `NotSent` at their deadlines, in real time. The session is
    /// `Disconnected`, and watches wait. Leases are lost as [`Unproven`](crate::Loss::Unproven)
    /// after half a session timeout, and the session ends after a whole one, in real time or when
    /// the [clock is advanced](crate::MemoryQuorum::advance).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
    /// use zkcells::{ConnExt, Loss, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// let other = conn.quorum().connect();
    /// conn.create("/lock", "", Mode::Ephemeral).await?;
    /// let lease = conn.lease("/lock").await?;
    /// conn.lose_connection();
    /// conn.quorum().advance(lease.session().timeout() / 2);
    /// // The lease is lost before any other client can get the lock.
    /// assert_eq!(lease.lost().await, Loss::Unproven);
    /// assert!(other.exists("/lock").await?.is_some());
    /// conn.quorum().advance(lease.session().timeout() / 2);
    /// assert!(other.exists("/lock").await?.is_none());
    /// conn.join();
    /// assert!(conn.session("/").await?.generation() > lease.session().generation());
    /// # Ok(()) }
    /// ```
    pub fn lose_connection(&self) {
        self.refuse();
        self.cut();
    }

    /// Restores the connection, and lets it be restored automatically from now on.
    ///
    /// One-shot watches report what they missed, and tree watches report a gap. The outcomes of
    /// writes with lost replies are resolved. Then the waiting calls are executed in order. If the
    /// session has ended meanwhile, the connection learns of it now.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
    /// use zkcells::{ConnExt, EventKind, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// let other = conn.quorum().connect();
    /// let (_, watch) = conn.exists_watch("/motd").await?;
    /// conn.lose_connection();
    /// other.create("/motd", "hello", Mode::Persistent).await?;
    /// let read = conn.get("/motd");
    /// conn.join();
    /// assert_eq!(watch.await.kind, EventKind::Created);
    /// assert_eq!(read.await?.data, "hello");
    /// # Ok(()) }
    /// ```
    pub fn join(&self) {
        self.link.update(|link, inner| {
            inner.faults.refusing = false;
            link.reconnect(inner);
        });
    }

    /// Delays each reply by `delay`, in order. Requests are still executed at once.
    ///
    /// A `delay` of zero turns the fault off for later calls.
    ///
    /// Watch events are not delayed. The delay uses the clock of the quorum, so a test can advance
    /// it instead of waiting. Deadlines of calls use real time.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
    /// use std::time::Duration;
    /// use zkcells::{ConnExt, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// conn.delay(Duration::from_secs(5));
    /// let made = conn.create("/motd", "hello", Mode::Persistent);
    /// assert!(conn.quorum().connect().exists("/motd").await?.is_some());
    /// conn.quorum().advance(Duration::from_secs(5));
    /// made.await?;
    /// assert_eq!(conn.fault_counts().delayed, 1);
    /// # Ok(()) }
    /// ```
    pub fn delay(&self, delay: Duration) {
        self.link.update(|_, inner| inner.faults.delay = delay);
    }

    // --- requests

    /// Applies the next matching request, loses its reply, and breaks the connection as
    /// [`cut`](Self::cut) does.
    ///
    /// The call then behaves as with [`ZkConn`](crate::ZkConn): a read is repeated. For a write,
    /// the outcome is resolved after the reconnect, or `OutcomeUnknown` if the nodes cannot tell.
    /// `sync` and `lease` count as checks, as on the wire. Each call of this method affects one
    /// request.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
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
        self.link.update(|_, inner| inner.faults.swallow.push(target));
    }

    /// Loses the next matching request before it is applied, and breaks the connection as
    /// [`cut`](Self::cut) does.
    ///
    /// The connection cannot tell this from a lost reply, so it does the same as after
    /// [`swallow_reply`](Self::swallow_reply). A request that was certainly not applied is sent
    /// again. Each call of this method affects one request.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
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
        self.link.update(|_, inner| inner.faults.drop.push(target));
    }

    // --- events

    /// Delays the next watch event by this much, on the clock of the quorum.
    ///
    /// Later events and replies overtake it, also those that show the change. Each call of this
    /// method affects one event.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
    /// use std::time::Duration;
    /// use zkcells::{ConnExt, EventKind, MemoryConn, Version};
    /// let conn = MemoryConn::new();
    /// let (_, watch) = conn.get_watch("/").await?;
    /// conn.late_event(Duration::from_secs(5));
    /// conn.set("/", "x", Version::Any).await?;
    /// assert_eq!(conn.fault_counts().late, 1);
    /// conn.quorum().advance(Duration::from_secs(5));
    /// assert_eq!(watch.await.kind, EventKind::DataChanged);
    /// # Ok(()) }
    /// ```
    pub fn late_event(&self, delay: Duration) {
        self.link.events.delay_next(delay);
        self.link.update(|_, _| {});
    }

    /// Delivers the next watch event twice.
    ///
    /// A one-shot watch fires once all the same; a tree watch reports the change twice. Each call
    /// of this method affects one event.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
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

    /// Ends this session as servers do after its timeout. The next call opens another one.
    ///
    /// A [lost](Self::lose_connection) connection learns of the expiry when it is restored.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
    /// use zkcells::{ConnExt, MemoryConn, SessionState};
    /// let conn = MemoryConn::new();
    /// let session = conn.session("/").await?;
    /// conn.expire();
    /// assert_eq!(session.lost().await, SessionState::Expired);
    /// assert_eq!(conn.session("/").await?.generation(), 2);
    /// # Ok(()) }
    /// ```
    pub fn expire(&self) {
        self.link.update(|link, inner| {
            if link.quorum.expire(inner.session.id()) {
                inner.count_end();
            }
        });
    }
}
