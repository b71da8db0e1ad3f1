//! `Provenance`: whether requests still go where an earlier request went.
//!
//! A remembered reply is valid only while that is so. The route changes with the session, or at a *reload* of the
//! cells' configuration. A wrapper cannot just compare sessions, because it would miss a reload.

use std::fmt;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::session::Session;

type Condition = Box<dyn Fn() -> bool + Send>;

/// The route that a request has taken. Each connection that chooses a part of it adds a condition.
#[derive(Clone, Default)]
pub(crate) struct Provenance(Arc<Mutex<Vec<Condition>>>);

impl Provenance {
    /// Notes a choice that lasts while `holds` returns `true`. It must not use a connection.
    pub(crate) fn add(&self, holds: impl Fn() -> bool + Send + 'static) {
        self.0.lock().push(Box::new(holds));
    }

    /// Notes that the request is sent in `session`. The next session may be with another ensemble.
    pub(crate) fn add_session(&self, session: Session) {
        self.add(move || !session.state().is_over());
    }

    pub(crate) fn is_current(&self) -> bool {
        self.0.lock().iter().all(|holds| holds())
    }
}

/// Keeps the requests of one operation in the cell and root of its first request, whatever a reload does.
///
/// Unlike a [`Provenance`], it outlasts sessions.
#[derive(Clone, Debug, Default)]
pub(crate) struct BindingPin(Arc<OnceLock<Provenance>>);

impl BindingPin {
    /// Returns whether a request may be sent. The first always may, and later ones while the first request's `holds`
    /// returns `true`.
    pub(crate) fn admit(&self, holds: impl Fn() -> bool + Send + 'static) -> bool {
        let mut is_first = false;
        self.0.get_or_init(|| {
            is_first = true;
            let first = Provenance::default();
            first.add(holds);
            first
        });
        is_first || self.is_current()
    }

    pub(crate) fn is_current(&self) -> bool {
        self.0.get().is_none_or(Provenance::is_current)
    }
}

impl fmt::Debug for Provenance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Provenance")
    }
}
