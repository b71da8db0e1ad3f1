//! `Slots`: limits the number of streams or searches, in all and for each client.

use std::sync::Arc;

use axum::http::StatusCode;
use parking_lot::Mutex;

use super::reply::{Reply, failure};
use super::sources::HttpClient;

pub(super) struct Slots {
    what: &'static str,
    limit: usize,
    /// The client of each slot that is taken.
    taken: Mutex<Vec<HttpClient>>,
}

/// A slot that is taken until it is dropped.
pub(super) struct Slot {
    slots: Arc<Slots>,
    client: HttpClient,
}

impl Slots {
    pub(super) fn new(what: &'static str, limit: usize) -> Arc<Self> {
        Arc::new(Slots { what, limit, taken: Mutex::default() })
    }

    /// Takes a slot. Fails with status 503 if all are taken, or if `client` has half of them.
    pub(super) fn reserve(self: &Arc<Self>, client: HttpClient) -> Reply<Slot> {
        let mut taken = self.taken.lock();
        let own = taken.iter().filter(|other| **other == client).count();
        if taken.len() >= self.limit || own >= self.limit / 2 {
            let why = format!("too many {}; try again later", self.what);
            return Err(failure(StatusCode::SERVICE_UNAVAILABLE, why));
        }
        taken.push(client.clone());
        Ok(Slot { slots: self.clone(), client })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut taken = self.slots.taken.lock();
        if let Some(index) = taken.iter().position(|other| *other == self.client) {
            taken.swap_remove(index);
        }
    }
}
