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
use axum::response::{IntoResponse as _, Response};
use futures::future::join_all;
use futures::stream::{self, Stream, StreamExt as _};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

use super::listable::Unlistable;
use super::{AppState, MAX_PATHS, REACHABILITY_TIMEOUT, Reply, data, error_reply};
use crate::cells::Cells;
use crate::conn::Conn;
use crate::model::{Error, ErrorKind, ZkPath};
use crate::view::{self, Change, ViewOptions};
use crate::wildcard;

/// Changed paths are sent together if they come within this time.
const BATCH_WINDOW: Duration = Duration::from_millis(100);

/// The maximum number of paths in one event. With more, the event names only the watched path.
const MAX_CHANGED: usize = 100;

#[derive(Deserialize)]
pub(super) struct PatternQuery {
    pattern: String,
}

#[derive(Deserialize)]
pub(super) struct PathQuery {
    path: String,
}

/// Returns the response that sends `events`.
fn respond(events: impl Stream<Item = Event> + Send + 'static) -> Response {
    let events = Sse::new(events.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::default());
    // By default, nginx holds a response back until its buffer is full.
    ([("x-accel-buffering", "no")], events).into_response()
}

/// Removes the nodes below unreadable nodes from the changes of a view.
struct PublicChanges {
    conn: Arc<dyn Conn>,
    pattern: wildcard::Pattern,
    /// The nodes that the client has. Their ancestors are not checked again.
    sent: BTreeSet<ZkPath>,
}

impl PublicChanges {
    /// The ancestor of `path` that the pattern names without a wildcard, given the cell.
    fn known_ancestor(&self, path: &ZkPath) -> ZkPath {
        let cell = path.components().take(2).fold(ZkPath::root(), |above, name| above.child(name));
        self.pattern.extend_to_wildcard(cell)
    }

    /// Returns the `changes` that the client may see; `None` if a cell fails during the check.
    async fn filter(&mut self, changes: Vec<Change>) -> Option<Vec<Change>> {
        let has_node =
            |change: &&Change| matches!(change, Change::Created(..) | Change::Updated(..));
        let new = changes.iter().filter(has_node).map(Change::path);
        let forgets = |change: &Change| matches!(change, Change::Deleted(_) | Change::Reset(_));
        let may_be_forgotten = changes.iter().any(forgets);
        let new = new.filter(|path| may_be_forgotten || !self.sent.contains(*path));
        let new: Vec<_> = new.map(|path| (self.known_ancestor(path), path.clone())).collect();
        let unlistable = Unlistable::among(&*self.conn, &new).await;
        let mut public = Vec::new();
        for change in changes {
            match change {
                Change::Created(path, node) | Change::Updated(path, node)
                    if !self.sent.contains(&path) =>
                {
                    match unlistable.above(&self.known_ancestor(&path), &path) {
                        None => {
                            self.sent.insert(path.clone());
                            public.push(Change::Created(path, node));
                        }
                        Some((_, ErrorKind::NoAuth | ErrorKind::NoNode)) => {}
                        Some(_) => return None,
                    }
                }
                Change::Deleted(path) => public.extend(self.sent.take(&path).map(Change::Deleted)),
                Change::Reset(root) => {
                    self.sent.retain(|path| !path.is_in(&root));
                    public.push(Change::Reset(root));
                }
                change => public.push(change),
            }
        }
        Some(public)
    }
}

/// Reserves a slot for a stream. Fails with status 503 if all slots are taken.
fn reserve_slot(app: &AppState) -> Reply<OwnedSemaphorePermit> {
    app.streams.clone().try_acquire_owned().map_err(|_| {
        let error =
            json!({ "error": format!("too many streams; the limit is {}", super::MAX_STREAMS) });
        (StatusCode::SERVICE_UNAVAILABLE, Json(error))
    })
}

/// Sends the nodes that match a pattern, and then each change, as server-sent events.
///
/// The stream ends if a cell fails while a new node is checked. A new stream starts with all nodes.
pub(super) async fn watch(
    State(app): State<AppState>,
    Query(PatternQuery { pattern }): Query<PatternQuery>,
) -> Reply<Response> {
    let slot = reserve_slot(&app)?;
    let conn = app.source().uncached.clone();
    let pattern = wildcard::Pattern::new(pattern).map_err(|err| error_reply(&err))?;
    let changes = view::watch(conn.clone(), pattern.clone(), ViewOptions::default());
    let batches = changes.map_err(|err| error_reply(&err))?.ready_chunks(MAX_PATHS);
    let public = PublicChanges { conn, pattern, sent: BTreeSet::new() };
    let batches = stream::unfold((batches, public), |(mut batches, mut public)| async move {
        let changes = public.filter(batches.next().await?).await?;
        Some((stream::iter(changes), (batches, public)))
    });
    let events = batches.flatten().map(move |change| {
        // The closure holds the slot until the client closes the stream.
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
        Event::default().event(event).data(body.to_string())
    });
    Ok(respond(events))
}

/// Streams lists of the changed paths at, above and below `path`.
///
/// Any node below a listed path may have changed, too. The first event lists `path` itself, because
/// anything may have changed before. A path below a private or deleted node is replaced by that node.
///
/// No event covers a cell that is not watched: it is down, or has no persistent watches. Then the first event
/// lists only the other cells, if there are any.
pub(super) async fn changes(
    State(app): State<AppState>,
    Query(PathQuery { path }): Query<PathQuery>,
) -> Reply<Response> {
    let slot = reserve_slot(&app)?;
    let path = ZkPath::new(path).map_err(|err: Error| error_reply(&err))?;
    let source = app.source();
    // Events come from the cache's watch of a cell, which starts at its first use. If it starts later, an
    // event names the cell.
    let cells: Vec<ZkPath> = match Cells::cell_of(&path) {
        Ok(cell) => vec![Cells::path_of(&cell)],
        Err(_) => {
            let known = app.core.cells().known();
            known.iter().map(Cells::path_of).filter(|cell| cell.is_in(&path)).collect()
        }
    };
    let receiver = app.core.changes.subscribe();
    let started = join_all(cells.iter().map(|cell| source.conn.watched(cell)));
    let _ = tokio::time::timeout(REACHABILITY_TIMEOUT, started).await;
    let (watched, unwatched): (Vec<_>, Vec<_>) =
        cells.into_iter().partition(|cell| source.conn.is_watched(cell));
    let first = if unwatched.is_empty() { vec![path.clone()] } else { watched };
    let first = stream::iter(Some(first).filter(|paths| !paths.is_empty()));
    let later = stream::unfold(receiver, move |mut receiver| {
        // The closure holds the slot and the source. An unused source would be dropped with its watches.
        let _ = (&slot, Arc::strong_count(&source));
        let (path, conn) = (path.clone(), source.uncached.clone());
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
                changed = BTreeSet::from([path.clone()]);
            }
            Some((public_paths(&*conn, &path, changed).await, receiver))
        }
    });
    let events = first.chain(later).map(|changed| {
        let paths: Vec<&str> = changed.iter().map(ZkPath::as_str).collect();
        Event::default().event("changed").data(json!(paths).to_string())
    });
    Ok(respond(events))
}

/// Replaces each path in `changed` with its highest ancestor in `top` that cannot be listed, if it has one.
async fn public_paths(conn: &dyn Conn, top: &ZkPath, changed: BTreeSet<ZkPath>) -> Vec<ZkPath> {
    let changed: Vec<_> = changed.into_iter().map(|path| (top.clone(), path)).collect();
    let unlistable = Unlistable::among(conn, &changed).await;
    let public = changed.iter().map(|(top, path)| match unlistable.above(top, path) {
        Some((ancestor, _)) => ancestor.clone(),
        None => path.clone(),
    });
    Vec::from_iter(public.collect::<BTreeSet<_>>())
}
