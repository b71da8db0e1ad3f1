//! `GET /v1/changes`: a stream of server-sent events that name the changed paths.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use futures::future::{join_all, ready};
use futures::stream::{Stream, StreamExt as _};
use futures::{FutureExt as _, stream};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::time::{sleep, timeout};
use zkcells::{CellName, Cells, ZkPath, wildcard};

use super::admission::HttpUser;
use super::extract::{Params, Source};
use super::listable::Unlistable;
use super::reply::{Reply, error_reply, failure};
use super::slots::Slot;
use super::sources::{HttpClient, HttpSource};
use super::{AppState, cells};

/// Changed paths are sent together if they come within this time.
const BATCH_WINDOW: Duration = Duration::from_millis(100);

/// The maximum number of paths in one event. With more, the event names the watched path.
const MAX_CHANGED: usize = 100;

/// How long the first event waits for the watches of all cells.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest time between two `status` events.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The query parameters of `GET /v1/changes`.
#[derive(Deserialize)]
pub(super) struct ChangesQuery {
    path: Option<String>,
    pattern: Option<String>,
    #[serde(default)]
    status: bool,
}

/// Returns the response that sends `events`.
pub(super) fn respond(events: impl Stream<Item = Event> + Send + 'static) -> Response {
    let events = Sse::new(events.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::default());
    // By default, nginx holds a response back until its buffer is full.
    ([("x-accel-buffering", "no")], events).into_response()
}

/// Returns the names of the cells in which `pattern` can match. `/zk` stands for all cells.
pub(super) fn cells_of(app: &AppState, pattern: &wildcard::Pattern) -> Reply<Vec<String>> {
    let is_covered = |cell: &ZkPath| {
        pattern.as_str() == Cells::PREFIX || pattern.matches(cell) || pattern.matches_below(cell)
    };
    let local = app.site.cells().local().ok();
    let named_cells = pattern.names_at(1);
    let is_local_named = named_cells.contains(&CellName::local().to_string());
    let alias = local.as_ref().filter(|_| is_local_named).map(|_| CellName::local());
    let known = app.site.cells().listed().into_iter().chain(alias);
    let mut cells: Vec<String> = known
        .filter(|cell| is_covered(&Cells::path_of(cell)))
        .map(|cell| cell.to_string())
        .collect();
    if cells.is_empty() {
        let why = "matches no cell; expected a pattern such as /zk/*/app";
        return Err(failure(StatusCode::NOT_FOUND, format!("{} {why}", pattern.as_str())));
    }
    if let Some(name) = named_cells.iter().find(|name| !cells.contains(*name)) {
        return Err(failure(StatusCode::NOT_FOUND, format!("there is no cell {name}")));
    }
    // A cell that the pattern also names as `local` is read once.
    if local.is_some_and(|local| cells.contains(&local.to_string())) {
        cells.retain(|name| name != CellName::local().as_str());
    }
    Ok(cells)
}

/// Streams lists of the changed paths at, above and below `path`. A `pattern` stands for the path before its first
/// wildcard in each of its cells, so that events reveal nothing about names that the client may not list.
///
/// Any node below a listed path may have changed, too. The first event lists the watched paths, because
/// anything may have changed before. A path below a private or deleted node is replaced by that node.
///
/// No event covers a cell that is not watched: it is down, or has no persistent watches. Then the first event
/// lists only the other cells, if there are any. `status` events report which cells are watched.
pub(super) async fn changes(
    State(app): State<AppState>,
    client: HttpClient,
    Source(source): Source,
    Extension(user): Extension<HttpUser>,
    Params(query): Params<ChangesQuery>,
) -> Reply<Response> {
    let slot = app.streams.reserve(client)?;
    let roots = match (query.path, query.pattern) {
        (Some(path), None) => vec![ZkPath::new(path).map_err(|err| error_reply(&err))?],
        (None, Some(pattern)) => {
            let pattern = wildcard::Pattern::new(pattern).map_err(|err| error_reply(&err))?;
            let root =
                |cell: String| pattern.extend_to_wildcard(ZkPath::root().child("zk").child(&cell));
            cells_of(&app, &pattern)?.into_iter().map(root).collect()
        }
        (None, None) if query.status => Vec::new(),
        _ => return Err(failure(StatusCode::BAD_REQUEST, "expected either path or pattern")),
    };
    let known: Vec<ZkPath> = app.site.cells().known().iter().map(Cells::path_of).collect();
    // One path for each cell.
    let cell_paths = roots.iter().flat_map(|root| match Cells::cell_of(root) {
        Ok(_) => vec![root.clone()],
        Err(_) => known.iter().filter(|cell| cell.is_in(root)).cloned().collect(),
    });
    let cell_paths: Vec<ZkPath> = cell_paths.collect();
    let status = query.status.then(|| status_events(app, user, source.clone(), cell_paths.clone()));
    let changes = ChangedPaths { receiver: source.changes.subscribe(), source, roots, _slot: slot };
    let first = changes.first(cell_paths).into_stream();
    let later = stream::unfold(changes, async |mut changes| Some((changes.next().await?, changes)));
    let changed = first.filter(|paths| ready(!paths.is_empty())).chain(later).map(|changed| {
        let paths: Vec<&str> = changed.iter().map(ZkPath::as_str).collect();
        Event::default().event("changed").data(json!(paths).to_string())
    });
    Ok(respond(stream::select(changed, stream::iter(status).flatten())))
}

/// Sends the state of all cells, and which of `cell_paths` are watched: at once, after each change, and each second.
fn status_events(
    app: AppState,
    user: HttpUser,
    source: Arc<HttpSource>,
    cell_paths: Vec<ZkPath>,
) -> impl Stream<Item = Event> {
    let changes = stream::unfold(app.site.fleet.changed.subscribe(), async |mut changed| {
        // Either way, an event is due.
        let _ = timeout(STATUS_INTERVAL, changed.changed()).await;
        Some(((), changed))
    });
    stream::once(ready(())).chain(changes).map(move |()| {
        let watched = cell_paths.iter().filter(|path| source.conn.is_watched(path));
        let mut status = cells::status(&app.site, &user);
        status["watched"] = watched.filter_map(|path| path.components().nth(1)).collect();
        Event::default().event("status").data(status.to_string())
    })
}

/// The changes at, above and below `roots`.
struct ChangedPaths {
    receiver: broadcast::Receiver<ZkPath>,
    /// An unused source would be dropped with its watches.
    source: Arc<HttpSource>,
    /// The paths that the client watches.
    roots: Vec<ZkPath>,
    _slot: Slot,
}

impl ChangedPaths {
    /// Starts the watches of the cells of `cell_paths`, and returns the paths of the first event.
    ///
    /// If a watch starts later, an event names its cell.
    fn first(&self, cell_paths: Vec<ZkPath>) -> impl Future<Output = Vec<ZkPath>> + use<> {
        let conn = self.source.conn.clone();
        let roots = self.roots.clone();
        async move {
            // The result is checked below.
            let _ = timeout(WATCH_TIMEOUT, join_all(cell_paths.iter().map(|it| conn.watched(it))))
                .await;
            let (watched, others): (Vec<_>, Vec<_>) =
                cell_paths.into_iter().partition(|it| conn.is_watched(it));
            if others.is_empty() { roots } else { watched }
        }
    }

    /// Adds a path to `changed` with the root that it concerns. `None` stands for missed events.
    fn add(&self, changed: &mut BTreeSet<(ZkPath, ZkPath)>, path: Option<ZkPath>) {
        for root in &self.roots {
            let concerns_root =
                path.as_ref().is_none_or(|path| path.is_in(root) || root.is_in(path));
            if concerns_root {
                // After missed events, or in a full batch, the root stands for everything below it.
                let named = path.as_ref().filter(|_| changed.len() < MAX_CHANGED).unwrap_or(root);
                changed.insert((root.clone(), named.clone()));
            }
        }
    }

    /// Waits for the next batch of changed paths, without the names that the client may not list.
    async fn next(&mut self) -> Option<Vec<ZkPath>> {
        let mut changed = BTreeSet::new();
        while changed.is_empty() {
            match self.receiver.recv().await {
                Err(RecvError::Closed) => return None,
                path => self.add(&mut changed, path.ok()),
            }
        }
        sleep(BATCH_WINDOW).await;
        // Only the paths that have already arrived are taken, because a busy cell could keep this loop running forever.
        for _ in 0..self.receiver.len() {
            match self.receiver.try_recv() {
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
                path => self.add(&mut changed, path.ok()),
            }
        }
        let changed = Vec::from_iter(changed);
        let unlistable = Unlistable::among(&*self.source.uncached, &changed).await;
        let public = changed.iter().map(|(root, path)| match unlistable.above(root, path) {
            Some((ancestor, _)) => ancestor.clone(),
            None => path.clone(),
        });
        Some(Vec::from_iter(public.collect::<BTreeSet<_>>()))
    }
}
