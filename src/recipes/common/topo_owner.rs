//! `TopoOwner`: the JSON that today's Vitess writes into the nodes of its locks.

use std::fmt;

use serde::Deserialize;

use crate::model::json;

/// The holder of a lock of today's Vitess, or a waiter, as stored in its node.
///
/// It has no process id, so it is not an [`Owner`](crate::recipes::Owner). Parse it from the data of a
/// [`Contender`](crate::recipes::Contender):
///
/// ```
/// use zkcells::vitess::TopoOwner;
/// let owner = TopoOwner::parse(br#"{"Action": "DeleteShard", "HostName": "vtctld-1", "Status": "Running"}"#).unwrap();
/// assert_eq!(owner.to_string(), "vtctld-1 for DeleteShard");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct TopoOwner {
    /// The name of the host.
    #[serde(rename = "HostName")]
    pub hostname: String,
    /// The operation that needs the lock, such as a reparent.
    #[serde(rename = "Action")]
    pub action: String,
}

impl TopoOwner {
    /// Parses the data of a node; `None` if it has another format.
    pub fn parse(data: &[u8]) -> Option<Self> {
        json::parse(data)
    }
}

impl fmt::Display for TopoOwner {
    /// For example `vtctld-1 for DeleteShard`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {}", self.hostname, self.action)
    }
}
