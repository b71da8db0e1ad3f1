//! `ProxyCounts`: how often each fault of the proxy has happened.

use std::ops::{Deref, DerefMut};

use zkcells::fault::FaultCounts;

/// How many requests, events or connections each fault of a [`FaultProxy`](super::FaultProxy) affected.
///
/// It dereferences to [`common`](Self::common), so `counts.cut` reads the same with a proxy and in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProxyCounts {
    /// The faults that a [`MemoryConn`](zkcells::MemoryConn) counts, too.
    pub common: FaultCounts,
    /// Connections broken as soon as they were accepted.
    pub refused: u64,
    /// Frames that were slowed down.
    pub throttled: u64,
    /// Clients that received a false report of session expiry.
    pub false_expirations: u64,
    /// Clients that tried to resume their session and got a different session.
    pub another_session: u64,
    /// Clients that got a shorter session timeout than they asked for.
    pub shortened: u64,
}

impl Deref for ProxyCounts {
    type Target = FaultCounts;

    fn deref(&self) -> &FaultCounts {
        &self.common
    }
}

impl DerefMut for ProxyCounts {
    fn deref_mut(&mut self) -> &mut FaultCounts {
        &mut self.common
    }
}
