//! The parts of the driver's state. Each has private fields and its own rules, and none knows the `Driver`.
//!
//! | part | decides | starts afresh with each |
//! |---|---|---|
//! | `Calls`, with `Throttle` | which single call is sent next, and which has timed out | `ZkConn` |
//! | `Dials` | where and when to dial, and when to give up | `ZkConn` |
//! | `Closing` | how long `close` waits | `ZkConn` |
//! | `Timer` | when the driver wakes up | `ZkConn` |
//! | `Sessions` | which requests the current session allows | session |
//! | `Leases` | when to renew, check and watch | session |
//! | `Ephemerals` | whether another ephemeral node fits | session |
//! | `Link` | whether the network connection may be used | network connection |
//! | `OwnRequests` | when to restore a watch, or to send a keep-alive | network connection |
//! | `Reads`, with `RoundTrip` | which reads are merged, and which bulk reads wait for room or sizes | network connection |
//! | `Silence` | when to probe or leave a server | network connection |
//! | `Tasks` | the order of replies and events | network connection |

pub(super) mod calls;
pub(super) mod closing;
pub(super) mod dials;
pub(super) mod ephemerals;
pub(super) mod leases;
pub(super) mod link;
mod link_speed;
pub(super) mod merge;
pub(super) mod own_requests;
pub(super) mod reads;
pub(super) mod sessions;
pub(super) mod silence;
pub(super) mod tasks;
#[cfg(test)]
mod tests;
mod throttle;
pub(super) mod timer;

/// The most requests in flight for each of these: single calls, bulk reads, and watches that are restored.
///
/// It is the default `globalOutstandingLimit` of a server.
const MAX_IN_FLIGHT: usize = 1000;
