//! Feeds tonic's `balance_channel` from a group. Copy it together with `discover.rs`.
//!
//! `main.rs` does not use this file, because the library does not depend on tonic. `tests/long grpc` runs it.

use std::time::Duration;

use futures::StreamExt as _;
use tokio::sync::mpsc::Sender;
use tonic::transport::channel::Change as TonicChange;
use tonic::transport::{Channel, Endpoint};
use tower::discover::Change;

use super::discover::{Backend, Changes};

/// How many changes can wait for the next request.
pub(crate) const CAPACITY: usize = 1024;

/// Returns a channel that balances over the backends of `changes`. Its task exits when its last clone is dropped.
///
/// Tonic applies changes only while there are requests. After many changes without a request, the first requests can
/// still go to backends that have left, so retry `Unavailable`. While there is no backend, requests wait, so wrap them
/// in `tokio::time::timeout`.
pub(crate) fn channel(changes: Changes) -> Channel {
    let (channel, sender) = Channel::balance_channel(CAPACITY);
    tokio::spawn(forward(changes, sender));
    channel
}

async fn forward(mut changes: Changes, sender: Sender<TonicChange<Backend, Endpoint>>) {
    // The queue fills up while there are no requests. `try_send` would then lose changes, and leak endpoints.
    while let Ok(permit) = sender.reserve().await {
        let change = tokio::select! {
            change = changes.next() => change,
            () = sender.closed() => None,
        };
        match change {
            Some(Change::Insert(backend, address)) => {
                match Endpoint::from_shared(format!("http://{address}")) {
                    Ok(endpoint) => {
                        let endpoint = endpoint.connect_timeout(Duration::from_secs(5));
                        permit.send(TonicChange::Insert(backend, endpoint));
                    }
                    Err(error) => tracing::warn!("skipping {address}: {error}"),
                }
            }
            Some(Change::Remove(backend)) => permit.send(TonicChange::Remove(backend)),
            None => return,
        }
    }
}
