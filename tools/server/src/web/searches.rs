//! The requests that take a pattern, and stream their results: `/v1/match`, `/v1/locks`, `/v1/search` and `/v1/usage`.
//!
//! Each starts with the event `cells`, works on these cells concurrently, sends `done` for each, and ends. Closing the
//! connection stops the work.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::response::Response;
use axum::response::sse::Event;
use futures::channel::mpsc;
use futures::future::{BoxFuture, join_all, ready};
use futures::stream::BoxStream;
use futures::{FutureExt as _, SinkExt as _, Stream, StreamExt as _, stream};
use regex::bytes::{Regex, RegexBuilder};
use serde::Deserialize;
use serde_json::{Value, json};
use zkcells::internal::tree::scan_all;
use zkcells::tree::{Entry, ScanOptions};
use zkcells::wildcard::Pattern;
use zkcells::{Conn, Error, ErrorKind, ScopedConn, ZkPath};
use zkcells_data::decode::Compression;
use zkcells_data::inspect::who::WhoReport;

use super::extract::{Params, Source};
use super::reply::{Reply, describe, error_reply, sha256};
use super::slots::Slot;
use super::sources::HttpClient;
use super::streams::{cells_of, respond};
use super::{AppState, MAX_PATHS, nodes};

/// How often a scan reports the number of nodes that it has read.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// How many errors are sent for one cell. `done` counts all.
const MAX_ERRORS: usize = 20;
/// How many nodes `/v1/locks` searches below each match.
const MAX_LOCK_NODES: usize = 20_000;
/// How many matches `/v1/locks` searches at once. Their lists fill at most half of a session's queue.
const MAX_CONCURRENT_ROOTS: usize = 32;
/// How many of the largest subtrees, called parts, `/v1/usage` names for one cell.
const MAX_PARTS: usize = 100;
/// How many parts are collected before the small ones are dropped, so that sorting is rare.
const MAX_COLLECTED_PARTS: usize = 10 * MAX_PARTS;
/// The maximum length of a search text, in bytes.
const MAX_SEARCH_TEXT: usize = 1000;
/// How many bytes of data are shown on each side of a match.
const EXCERPT_BYTES: usize = 60;

#[derive(Deserialize)]
pub(super) struct SearchQuery {
    pattern: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    data: String,
}

/// The work on one cell.
pub(super) struct CellSearch {
    pub(super) conn: Arc<dyn Conn>,
    pub(super) cell: String,
    /// The matching paths.
    pub(super) roots: Vec<ZkPath>,
    /// The errors that may hide further matches.
    pub(super) unresolved: Vec<Error>,
    /// Whether the pattern has no wildcard below the cell.
    is_literal: bool,
    events: mpsc::Sender<Event>,
    errors: usize,
    nodes: u64,
    reported: Instant,
}

impl CellSearch {
    async fn send(&mut self, name: &str, body: impl ToString) {
        // The receiver lives as long as this work.
        let _ = self.events.send(Event::default().event(name).data(body.to_string())).await;
    }

    /// Reports `err`. A limit or an outage is sent even after `MAX_ERRORS`, because it explains missing results.
    pub(super) async fn fail(&mut self, err: &Error) {
        self.errors += 1;
        if self.errors <= MAX_ERRORS || err.kind() == ErrorKind::TooLarge || err.is_unavailable() {
            let body = json!({
                "cell": self.cell,
                "path": err.path(),
                "error": describe(err),
                "unavailable": err.is_unavailable(),
            });
            self.send("failed", body).await;
        }
    }

    async fn stop_at_limit(&mut self, what: &str) {
        let why = format!("only the first {MAX_PATHS} {what} are shown; be more specific");
        let err = Error::new("search", format!("/zk/{}", self.cell), ErrorKind::TooLarge);
        self.fail(&err.with_detail(why)).await;
    }

    /// Counts a node of a scan, or reports its error.
    pub(super) async fn count(&mut self, found: Result<Entry, Error>) -> Option<Entry> {
        if self.reported.elapsed() > PROGRESS_INTERVAL {
            self.reported = Instant::now();
            self.send("progress", json!({ "cell": self.cell, "nodes": self.nodes })).await;
        }
        // This lets other tasks run, because a scan of a cell in memory never waits.
        tokio::task::consume_budget().await;
        match found {
            Ok(entry) => {
                self.nodes += 1;
                return Some(entry);
            }
            Err(err) if err.kind() == ErrorKind::NoNode => {}
            Err(err) => self.fail(&err).await,
        }
        None
    }

    async fn resolve(&mut self, pattern: &str) -> Result<(), Error> {
        let pattern = Pattern::new(pattern)?;
        self.is_literal = pattern.is_literal();
        let resolved = zkcells::internal::expand(&*self.conn, &pattern).await;
        self.roots = resolved.found;
        for failed in resolved.failed {
            self.fail(&failed.error).await;
            self.unresolved.push(failed.error);
        }
        Ok(())
    }

    /// Returns the first `MAX_PATHS` matching paths.
    async fn first_roots(&mut self) -> Vec<ZkPath> {
        if self.roots.len() > MAX_PATHS {
            self.stop_at_limit("matching nodes").await;
        }
        self.roots.drain(..).take(MAX_PATHS).collect()
    }
}

/// The extractors of every search.
type SearchRequest = (State<AppState>, HttpClient, Source, Params<SearchQuery>);

/// Streams the events of `work` on each cell of the request's pattern.
fn in_each_cell(
    (State(app), client, source, Params(query)): SearchRequest,
    work: impl Fn(&mut CellSearch) -> BoxFuture<'_, ()> + Send + Sync + 'static,
) -> Reply<Response> {
    let slot = app.searches.reserve(client)?;
    Ok(respond_in_slot(slot, events_of_cells(&app, source, &query.pattern, work)?))
}

/// Returns the response that sends `events`, and holds `slot` as long as it does.
pub(super) fn respond_in_slot(
    slot: Slot,
    events: impl Stream<Item = Event> + Send + 'static,
) -> Response {
    let release = async move { drop(slot) };
    respond(events.chain(release.into_stream().filter_map(|()| ready(None))))
}

/// Returns the events of `work` on each cell of `pattern`. `work` is dropped when all cells are done.
pub(super) fn events_of_cells(
    app: &AppState,
    Source(source): Source,
    pattern: &str,
    work: impl Fn(&mut CellSearch) -> BoxFuture<'_, ()> + Send + Sync + 'static,
) -> Reply<BoxStream<'static, Event>> {
    let parsed = Pattern::new(pattern).map_err(|err| error_reply(&err))?;
    let cells = cells_of(app, &parsed)?;
    // The part after `/zk/<cell>`, which is resolved in each cell separately.
    let below: String = pattern.splitn(4, '/').skip(3).flat_map(|rest| ["/", rest]).collect();
    let first = Event::default().event("cells").data(json!(cells).to_string());
    let (events, received) = mpsc::channel(0);
    let all = async move {
        let conn = ScopedConn::new(source.uncached.clone()).with_bulk_reads();
        let conn = Arc::new(if cells.len() > 1 { conn.failing_fast() } else { conn });
        let each = cells.into_iter().map(|cell| async {
            let pattern = format!("/zk/{cell}{below}");
            let mut search = CellSearch {
                conn: conn.clone(),
                cell,
                roots: Vec::new(),
                unresolved: Vec::new(),
                is_literal: false,
                events: events.clone(),
                errors: 0,
                nodes: 0,
                reported: Instant::now(),
            };
            match search.resolve(&pattern).await {
                Ok(()) => work(&mut search).await,
                Err(err) => search.fail(&err).await,
            }
            let done =
                json!({ "cell": search.cell, "nodes": search.nodes, "errors": search.errors });
            search.send("done", done).await;
        });
        join_all(each.collect::<Vec<_>>()).await;
    };
    // The work runs as a stream without items, not as a task, so that dropping the response cancels it.
    let working = all.into_stream().filter_map(|()| ready(None));
    Ok(stream::once(ready(first)).chain(stream::select(received, working)).boxed())
}

/// Sends the matching nodes with a hash of their data. Without a wildcard below the cell, it adds the decoded data.
pub(super) async fn matching(request: SearchRequest) -> Reply<Response> {
    in_each_cell(request, |search| send_matching(search).boxed())
}

async fn send_matching(search: &mut CellSearch) {
    let conn = search.conn.clone();
    let only_roots = ScanOptions::default().with_max_depth(0);
    let mut entries = scan_all(&*conn, search.first_roots().await, only_roots);
    while let Some(found) = entries.next().await {
        let Some(Entry { path, data, stat, .. }) = search.count(found).await else { continue };
        let mut node = json!({ "path": path.as_str(), "stat": stat, "sha256": sha256(&data) });
        if search.is_literal {
            node["decoded"] = nodes::decoded(path, data).await.into();
        }
        search.send("node", node).await;
    }
}

/// Sends the items of `zk who --json` for the subtrees of the matching nodes.
pub(super) async fn locks(request: SearchRequest) -> Reply<Response> {
    in_each_cell(request, |search| send_locks(search).boxed())
}

async fn send_locks(search: &mut CellSearch) {
    let conn = search.conn.clone();
    let roots = search.first_roots().await;
    let below = |root| WhoReport::below(&*conn, root, MAX_LOCK_NODES, |_| {}).boxed();
    let reports: Vec<_> = roots.iter().map(below).collect();
    let mut reports = stream::iter(reports).buffered(MAX_CONCURRENT_ROOTS).boxed();
    while let Some(report) = reports.next().await {
        let report = match report {
            Ok(report) => report,
            Err(err) if err.kind() == ErrorKind::NoNode => continue,
            Err(err) => WhoReport { places: Vec::new(), failed: vec![err] },
        };
        search.nodes += 1;
        for item in nodes::who_items(&report) {
            search.send("item", item).await;
        }
        for err in &report.failed {
            search.fail(err).await;
        }
        if report.failed.iter().any(Error::is_unavailable) {
            return;
        }
    }
}

/// Sends the nodes in the subtrees of the matching nodes whose name and data contain the given texts, ignoring case.
pub(super) async fn search(request: SearchRequest) -> Reply<Response> {
    let (.., Params(query)) = &request;
    let compile = |text: &str| {
        let text = Some(text).filter(|text| text.len() <= MAX_SEARCH_TEXT).map(regex::escape);
        text.and_then(|text| RegexBuilder::new(&text).case_insensitive(true).build().ok())
            .ok_or_else(|| {
                let why = format!("expected a text of at most {MAX_SEARCH_TEXT} bytes");
                error_reply(
                    &Error::new("search", query.pattern.as_str(), ErrorKind::BadArguments)
                        .with_detail(why),
                )
            })
    };
    let name = compile(&query.name)?;
    let data = compile(&query.data)?;
    in_each_cell(request, move |it| send_found(it, name.clone(), data.clone()).boxed())
}

async fn send_found(search: &mut CellSearch, name: Regex, text: Regex) {
    let conn = search.conn.clone();
    let mut count = 0;
    let mut compressed = 0;
    let mut entries = scan_all(&*conn, std::mem::take(&mut search.roots), ScanOptions::default());
    while let Some(found) = entries.next().await {
        let Some(Entry { path, data, stat, .. }) = search.count(found).await else { continue };
        if name.is_match(path.name().as_bytes())
            && let Some(found) = text.find(&data)
        {
            count += 1;
            if count > MAX_PATHS {
                return search.stop_at_limit("results").await;
            }
            let start = found.start().saturating_sub(EXCERPT_BYTES);
            let end = (found.end() + EXCERPT_BYTES).min(data.len());
            let excerpt = [start..found.start(), found.range(), found.end()..end]
                .map(|part| String::from_utf8_lossy(data.get(part).unwrap_or_default()));
            search
                .send("node", json!({ "path": path.as_str(), "stat": stat, "excerpt": excerpt }))
                .await;
        } else if name.is_match(path.name().as_bytes()) && Compression::of(&data).is_some() {
            compressed += 1;
        }
    }
    if compressed > 0 {
        let err = Error::new("search", format!("/zk/{}", search.cell), ErrorKind::Unsupported);
        search
            .fail(
                &err.with_detail(format!("compressed nodes that were not unpacked: {compressed}")),
            )
            .await;
    }
}

/// Sends the size of the subtrees of the matching nodes, with their largest parts.
pub(super) async fn usage(request: SearchRequest) -> Reply<Response> {
    in_each_cell(request, |search| send_usage(search).boxed())
}

/// A subtree with the size of its data, and its number of nodes.
struct SubtreeSize {
    path: ZkPath,
    bytes: u64,
    nodes: u64,
}

/// Keeps the `MAX_PARTS` parts with the most nodes, and as many of the others with the most bytes. The page shows either order.
fn keep_largest(parts: &mut Vec<SubtreeSize>) {
    parts.sort_by_key(|part| Reverse(part.nodes));
    if let Some(rest) = parts.get_mut(MAX_PARTS..) {
        rest.sort_by_key(|part| Reverse(part.bytes));
    }
    parts.truncate(2 * MAX_PARTS);
}

async fn send_usage(search: &mut CellSearch) {
    let conn = search.conn.clone();
    let roots = std::mem::take(&mut search.roots);
    // The parts are the children of a single node, or else the matching nodes.
    let depth =
        roots.first().map_or(0, |it| it.components().count()) + usize::from(search.is_literal);
    let mut parts = Vec::<SubtreeSize>::new();
    let mut total = 0;
    let mut entries = scan_all(&*conn, roots, ScanOptions::default().without_data());
    while let Some(found) = entries.next().await {
        let Some(Entry { path, stat, .. }) = search.count(found).await else { continue };
        let size = u64::from(stat.data_length.unsigned_abs());
        total += size;
        if path.components().count() == depth {
            if parts.len() > MAX_COLLECTED_PARTS {
                keep_largest(&mut parts);
            }
            parts.push(SubtreeSize { path, bytes: size, nodes: 1 });
        } else if let Some(part) = parts.last_mut() {
            // The scan is depth-first, so a descendant belongs to the latest part.
            part.bytes += size;
            part.nodes += 1;
        }
    }
    keep_largest(&mut parts);
    let part = |it: &SubtreeSize| {
        let SubtreeSize { path, bytes, nodes } = it;
        json!({ "path": path.as_str(), "bytes": bytes, "nodes": nodes })
    };
    let parts: Vec<Value> = parts.iter().map(part).collect();
    let usage =
        json!({ "cell": search.cell, "bytes": total, "nodes": search.nodes, "parts": parts });
    search.send("usage", usage).await;
}
