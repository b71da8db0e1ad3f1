//! ZooKeeper's local sessions, which only the server that has opened them knows.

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
