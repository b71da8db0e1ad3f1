//! `ProbeResult`: what a probe, or a failed attempt to get a session, shows about an address.

use std::fmt;

use crate::conn::engine::late_copy::ServerKind;

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// Serves clients. With its version, if known.
    Serves(Option<String>, ServerKind),
    /// Accepts connections but does not respond to the probe. It may be a proxy.
    Listens,
    /// Closes connections without sending anything.
    HungUp,
    /// Accepts connections and sends nothing.
    Silent,
    /// A ZooKeeper server without a quorum.
    NoQuorum,
    /// A server in read-only mode, or a gateway that serves from its cache only.
    ReadOnly,
    /// Rejects the credentials. The text names the host.
    Rejected(String),
    /// SASL cannot begin, or has left the session anonymous.
    Unauthenticated(String),
    /// The encrypted connection failed: a certificate, or another protocol.
    TlsFailed(String),
    /// Speaks another protocol. The text specifies which.
    Foreign(&'static str),
    /// Cannot be connected to, or the name has no address.
    Refused(String),
    /// Another error.
    Failed(String),
}

impl ProbeResult {
    pub(super) fn is_about_credentials(&self) -> bool {
        matches!(self, ProbeResult::Rejected(_) | ProbeResult::Unauthenticated(_))
    }
}

impl fmt::Display for ProbeResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProbeResult::Serves(..) => f.write_str("serves"),
            ProbeResult::Listens => f.write_str("listens"),
            ProbeResult::HungUp => f.write_str("closed the connection immediately"),
            ProbeResult::Silent => f.write_str("no response"),
            ProbeResult::NoQuorum => f.write_str("has no quorum"),
            ProbeResult::ReadOnly => f.write_str("has no quorum, and is in read-only mode"),
            ProbeResult::Foreign(what) => f.write_str(what),
            ProbeResult::Rejected(why)
            | ProbeResult::Unauthenticated(why)
            | ProbeResult::TlsFailed(why)
            | ProbeResult::Refused(why)
            | ProbeResult::Failed(why) => f.write_str(why),
        }
    }
}
