//! `Frontend`: how a server puts clients of its own in front of a `MemoryEnsemble`.

use std::any::Any;
use std::ops::DerefMut;
use std::sync::Arc;

use super::MemoryEnsemble;
use super::access::ClientIdentity;
use super::state::EnsembleState;
use crate::model::Event;

/// The sessions and watches that a server keeps for its own clients. See [`EnsembleState::frontend`].
///
/// All methods run under the ensemble's lock, so they must not use a [`MemoryEnsemble`] or its connections.
pub trait Frontend: Any + Send + Sync {
    /// Reports an `event` of the transaction `zxid`. `may_read` returns whether a client with some identities may see
    /// it.
    fn changed(&self, event: &Event, zxid: i64, may_read: &dyn Fn(&[ClientIdentity]) -> bool);

    /// Whether the ensemble has a quorum. Without one, no container or TTL node expires.
    fn has_quorum(&self) -> bool;

    /// Whether ACLs may name SASL users.
    fn has_sasl(&self) -> bool;

    /// Reports an [advance](MemoryEnsemble::advance) of the clock by `millis`.
    fn clock_advanced(&self, state: &mut EnsembleState, millis: i64);

    /// Reports that a [reset](EnsembleState::reset) has turned the clock back by `millis`.
    fn clock_rewound(&self, millis: i64);

    /// Ends all sessions, before a [restore](MemoryEnsemble::restore).
    fn end_sessions(&self, state: &mut EnsembleState);
}

impl MemoryEnsemble {
    /// Locks the nodes and sessions, for a server. All other users of the ensemble block until the result is dropped.
    ///
    /// ```
    /// let ensemble = zkcells::MemoryEnsemble::from_json(r#"{"/motd": "hello"}"#)?;
    /// assert_eq!(ensemble.lock().node("/").unwrap().names(), ["motd", "zookeeper"]);
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    #[doc(hidden)] // For the test server, which shares the inside of the ensemble.
    pub fn lock(&self) -> impl DerefMut<Target = EnsembleState> + '_ {
        self.state()
    }
}

impl EnsembleState {
    /// Returns the ensemble's frontend of the type `F`, which is created on first use.
    pub fn frontend<F: Frontend + Default>(&mut self) -> Arc<F> {
        let of_type = |known: &Arc<dyn Frontend>| {
            (known.clone() as Arc<dyn Any + Send + Sync>).downcast().ok()
        };
        if let Some(known) = self.frontends.iter().find_map(of_type) {
            return known;
        }
        let new = Arc::<F>::default();
        self.frontends.push(new.clone());
        new
    }
}
