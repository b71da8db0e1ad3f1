//! The registry of in-process ensembles for cells with a `memory:` address.
//!
//! It makes all connections from one `Cells` configuration see the same nodes.

use std::any::Any;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::address::Address;
use crate::model::{CellName, Result};

/// The in-memory ensembles of one configuration, shared by all its connections.
///
/// Connections are in a higher layer, so their type is erased here.
#[derive(Clone, Default)]
pub(crate) struct Embedded(Arc<Mutex<HashMap<Key, Arc<dyn Any + Send + Sync>>>>);

/// The cell and its address.
type Key = (CellName, Address);

impl Embedded {
    /// Returns the ensemble of `key`. If there is none, `make` creates it.
    ///
    /// # Errors
    ///
    /// The errors of `make`.
    pub(crate) fn ensemble<Q: Clone + Send + Sync + 'static>(
        &self,
        key: Key,
        make: impl FnOnce() -> Result<Q>,
    ) -> Result<Q> {
        let mut ensembles = self.0.lock();
        if let Some(ensemble) =
            ensembles.get(&key).and_then(|ensemble| ensemble.downcast_ref::<Q>())
        {
            return Ok(ensemble.clone());
        }
        let ensemble = make()?;
        ensembles.insert(key, Arc::new(ensemble.clone()));
        Ok(ensemble)
    }
}

/// All values are equal, so that configurations are compared only by their settings.
impl PartialEq for Embedded {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Embedded {}

impl fmt::Debug for Embedded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Embedded")
    }
}
