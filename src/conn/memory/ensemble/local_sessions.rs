//! ZooKeeper's local sessions, which only the server that has opened them knows.

use super::MemoryEnsemble;

/// Whether an in-memory ensemble has local sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum LocalSessions {
    /// All servers know each session. This is ZooKeeper's default.
    #[default]
    Disabled,
    /// `localSessionsEnabled` and `localSessionsUpgradingEnabled`: a session is local until it creates an
    /// ephemeral node.
    Upgrading,
    /// Only `localSessionsEnabled`: ephemeral nodes are refused.
    NotUpgrading,
}

impl MemoryEnsemble {
    /// Gives the ensemble local sessions.
    ///
    /// A local session cannot move to another server, and a [`MemoryConn`](crate::MemoryConn) moves at each
    /// reconnect. The ensemble also applies the [late writes](crate::MemoryConn::deliver_dropped) of sessions that
    /// have ended.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::internal::LocalSessions;
    /// use zkcells::{ConnExt, MemoryEnsemble};
    /// let conn = MemoryEnsemble::new().with_local_sessions(LocalSessions::Upgrading).connect();
    /// let session = conn.session("/").await?;
    /// conn.cut();
    /// assert!(session.state().is_over());
    /// # Ok(()) }
    /// ```
    #[must_use]
    #[doc(hidden)] // A test hook.
    pub fn with_local_sessions(self, local_sessions: LocalSessions) -> Self {
        self.state().local_sessions = local_sessions;
        self
    }
}
