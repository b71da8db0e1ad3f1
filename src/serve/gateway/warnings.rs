//! `Warnings`: the gateway's rate-limited warning log.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::{Level, warn};

use crate::model::Deadline;

/// Logs warnings, each at most once a minute.
#[derive(Default)]
pub(super) struct Warnings(Mutex<HashMap<String, Deadline>>);

impl Warnings {
    const INTERVAL: Duration = Duration::from_secs(60);
    /// How many different warnings are logged in one interval.
    const MAX_COUNT: usize = 256;

    pub(super) fn emit(&self, text: String) {
        let (mut recent, now) = (self.0.lock(), Deadline::now());
        recent.retain(|_, until| *until > now);
        if recent.len() < Self::MAX_COUNT && !recent.contains_key(&text) {
            recent.insert(text.clone(), now.plus(Self::INTERVAL));
            crate::runtime::reports::send(Level::WARN, move || {
                warn!(warning = text.as_str(), "gateway")
            });
        }
    }
}
