//! The gateway's two streams of server-sent events.
//!
//! `GET /v1/watch` sends matching nodes with their data. `GET /v1/changes` sends only changed paths.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures::stream::{self, Stream, StreamExt as _};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

use super::{AppState, Reply, data, error_reply};
use crate::error::Error;
use crate::path::ZkPath;
use crate::view::{self, Change, ViewOptions};

/// Changed paths are sent together if they come within this time.
const BATCH_WINDOW: Duration = Duration::from_millis(100);

/// The maximum number of paths in one event. With more, the event names only the watched path.
const MAX_CHANGED: usize = 100;

#[derive(Deserialize)]
pub(super) struct Pattern {
    pattern: String,
}

#[derive(Deserialize)]
pub(super) struct PathQuery {
    path: String,
}

type Events<S> = Reply<Sse<axum::response::sse::KeepAliveStream<S>>>;

/// Reserves a slot for a stream. Fails with status 503 if all slots are taken.
fn reserve_slot(app: &AppState) -> Reply<OwnedSemaphorePermit> {
    app.streams.clone().try_acquire_owned().map_err(|_| {
        let error = json!({ "error": format!("there are {} streams already", super::MAX_STREAMS) });
        (StatusCode::SERVICE_UNAVAILABLE, Json(error))
    })
}

/// Sends the nodes that match a pattern, and then each change, as server-sent events.
pub(super) async fn watch(
    State(app): State<AppState>,
    Query(Pattern { pattern }): Query<Pattern>,
) -> Events<impl Stream<Item = Result<Event, Infallible>>> {
    let slot = reserve_slot(&app)?;
    let changes = view::watch(app.upstream().uncached.clone(), pattern, ViewOptions::default());
    let changes = changes.map_err(|err| error_reply(&err))?;
    let events = changes.map(move |change| {
        // The closure holds the slot until the client ends the stream.
        let _ = &slot;
        let path = change.path().as_str();
        let (event, body) = match &change {
            Change::Created(_, node) | Change::Updated(_, node) => {
                let (key, text) = data(&node.data);
                let name =
                    if matches!(change, Change::Created(..)) { "created" } else { "updated" };
                (name, json!({ "path": path, key: text, "stat": node.stat }))
            }
            Change::Deleted(_) => ("deleted", json!({ "path": path })),
            Change::Reset(_) => ("reset", json!({ "path": path })),
            Change::State(_, state) => ("state", json!({ "path": path, "state": state.name() })),
        };
        Ok(Event::default().event(event).data(body.to_string()))
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

/// Streams lists of the changed paths at, above and below `path`.
///
/// Any node below a listed path may have changed, too. The first event lists `path` itself, because
/// anything may have changed before.
pub(super) async fn changes(
    State(app): State<AppState>,
    Query(PathQuery { path }): Query<PathQuery>,
) -> Events<impl Stream<Item = Result<Event, Infallible>>> {
    let slot = reserve_slot(&app)?;
    let path = ZkPath::new(path).map_err(|err: Error| error_reply(&err))?;
    let upstream = app.upstream();
    let receiver = app.core.changes.subscribe();
    let first = stream::iter([vec![path.clone()]]);
    let later = stream::unfold(receiver, move |mut receiver| {
        // The closure holds the slot and the upstream. An unused upstream would be dropped with its watches.
        let _ = (&slot, Arc::strong_count(&upstream));
        let path = path.clone();
        async move {
            let mut changed = BTreeSet::new();
            let concerns = |one: &ZkPath| one.is_in(&path) || path.is_in(one);
            while changed.is_empty() {
                match receiver.recv().await {
                    Ok(one) if concerns(&one) => drop(changed.insert(one)),
                    Ok(_) => {}
                    Err(RecvError::Lagged(_)) => drop(changed.insert(path.clone())),
                    Err(RecvError::Closed) => return None,
                }
            }
            tokio::time::sleep(BATCH_WINDOW).await;
            loop {
                match receiver.try_recv() {
                    Ok(one) => changed.extend(concerns(&one).then_some(one)),
                    Err(TryRecvError::Lagged(_)) => drop(changed.insert(path.clone())),
                    Err(_) => break,
                }
            }
            if changed.len() > MAX_CHANGED {
                changed = BTreeSet::from([path]);
            }
            Some((changed.into_iter().collect::<Vec<_>>(), receiver))
        }
    });
    let events = first.chain(later).map(|changed| {
        let paths: Vec<&str> = changed.iter().map(ZkPath::as_str).collect();
        Ok(Event::default().event("changed").data(json!(paths).to_string()))
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}
