//! `State`: the nodes of an ensemble together with its network clients, while the ensemble is locked.

use parking_lot::{Mutex, MutexGuard};
use zkcells::internal::store::EnsembleState;

use super::network_clients::NetworkClients;

/// An ensemble that is locked, and its network clients.
///
/// The ensemble reports its changes to the clients, which locks them. So it can be changed only through
/// [`change`](Self::change), which unlocks them meanwhile. No other thread can get them in between, because each thread
/// locks the ensemble first.
pub(super) struct State<'a> {
    pub(super) served: MutexGuard<'a, NetworkClients>,
    store: &'a mut EnsembleState,
}

impl<'a> State<'a> {
    pub(super) fn new(store: &'a mut EnsembleState, clients: &'a Mutex<NetworkClients>) -> Self {
        State { served: clients.lock(), store }
    }

    pub(super) fn store(&self) -> &EnsembleState {
        self.store
    }

    pub(super) fn change<T>(&mut self, change: impl FnOnce(&mut EnsembleState) -> T) -> T {
        MutexGuard::unlocked(&mut self.served, || change(self.store))
    }

    /// Returns the time of the ensemble, in milliseconds since 1970.
    pub(super) fn now(&mut self) -> i64 {
        self.store.now()
    }

    /// Uses up `count` zxids.
    pub(super) fn skip_zxids(&mut self, count: i64) {
        self.store.skip_zxids(count);
    }
}
