//! `GET /v1/drift`: compares the nodes that match a pattern in all cells, by the rule of `zk diff PATTERN`.
//! Nodes that are too costly to split into fields are compared by hash, so none of their fields can be ignored.
//!
//! It sends the events of a [search](super::searches), and ends with the event `drift`. If some cells are slow, an
//! earlier `drift` event compares the others.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::response::sse::Event;
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use zkcells::internal::tree::scan_all;
use zkcells::tree::ScanOptions;
use zkcells::wildcard::Pattern;
use zkcells::{Error, ErrorKind};
use zkcells_change::drift::{ComparedNode, Comparison, Extent};
use zkcells_change::fields::{FieldName, FieldValues, WHOLE_DATA, fields_of, is_json_object};
use zkcells_change::plans::{Secrets, one_line, one_line_of};

use super::extract::{Params, Source};
use super::reply::{Reply, error_reply, failure, sha256};
use super::searches::{CellSearch, events_of_cells, respond_in_slot};
use super::sources::HttpClient;
use super::streams::cells_of;
use super::{AppState, MAX_PATHS};

/// The most bytes of paths and distinct data in one comparison.
const MAX_BYTES: usize = 32 << 20;
/// The largest node that is split into fields.
const MAX_SPLIT_BYTES: usize = 1 << 16;
/// The most bytes of the fields of one node in all cells.
const MAX_FIELD_BYTES: usize = 32 << 20;
/// The most field names times cells of one node. The comparison has an entry for each pair.
const MAX_FIELD_PAIRS: usize = 500_000;
/// The most fields in one event.
const MAX_FIELDS: usize = 2000;
/// The most ignored fields. Each is compared with every field of every node.
const MAX_IGNORED: usize = 100;
/// If no further cell is done for this long, the cells that are done are compared.
const INTERIM_REPORT_DELAY: Duration = Duration::from_millis(500);
/// The name of the field that says which cells have a node.
const PRESENCE: &str = "(node)";
/// The name of the only field of data that is not split into fields.
const HASH: &str = "(hash)";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DriftQuery {
    pattern: String,
    #[serde(default)]
    descendants: bool,
    /// The fields to leave out, separated by commas.
    #[serde(default)]
    ignore: String,
}

/// What the scans of all cells have read.
#[derive(Clone)]
struct Collected {
    comparison: Comparison,
    /// The cells that were read to the end.
    cells: Vec<String>,
    /// How many cells the pattern covers.
    cell_count: usize,
    has_unreadable: bool,
    ignored: Vec<FieldName>,
}

impl Collected {
    fn add_unreadable(&mut self, path: &str) -> Result<(), Error> {
        self.has_unreadable = true;
        self.comparison.add_unread(path)
    }
}

/// Scans the cells concurrently, and streams their events together with the `drift` events.
pub(super) async fn compare(
    State(app): State<AppState>,
    client: HttpClient,
    source: Source,
    Params(query): Params<DriftQuery>,
) -> Reply<Response> {
    let ignored = parse_ignored(&query.ignore)
        .map_err(|why| failure(StatusCode::BAD_REQUEST, format!("ignore: {why}")))?;
    let slot = app.searches.reserve(client)?;
    let extent = if query.descendants { Extent::Subtrees } else { Extent::Matches };
    let comparison = Comparison::new(extent, MAX_BYTES);
    let pattern = Pattern::new(&query.pattern).map_err(|err| error_reply(&err))?;
    let cell_count = cells_of(&app, &pattern)?.len();
    let collected =
        Collected { comparison, cells: Vec::new(), cell_count, has_unreadable: false, ignored };
    let collected = Arc::new(Mutex::new(collected));
    // Only the scans own senders, so the channel closes when all cells are done, even those whose scan never started.
    let (done_sender, done_receiver) = watch::channel(());
    let reports = drift_events(collected.clone(), done_receiver);
    let scans = events_of_cells(&app, source, &query.pattern, move |search| {
        scan_cell(search, extent, collected.clone(), done_sender.clone()).boxed()
    })?;
    // The scans go first, because the last `drift` event has to follow the `failed` events that explain it.
    let all = stream::select_with_strategy(scans, reports, |(): &mut ()| stream::PollNext::Left);
    Ok(respond_in_slot(slot, all))
}

fn parse_ignored(list: &str) -> Result<Vec<FieldName>, String> {
    let names: Vec<_> = list.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    if names.len() > MAX_IGNORED {
        return Err(format!("expected at most {MAX_IGNORED} fields"));
    }
    names.into_iter().map(str::parse::<FieldName>).collect()
}

/// Which `drift` event is due.
enum ReportDue {
    /// Some cells are done, and the others are slow.
    Interim,
    /// All cells are done.
    Final,
}

/// Returns the `drift` events. `cell_done` changes after each cell, and closes after the last.
fn drift_events(
    collected: Arc<Mutex<Collected>>,
    cell_done: watch::Receiver<()>,
) -> impl Stream<Item = Event> {
    let due = stream::unfold(Some(cell_done), |cell_done| async move {
        let mut cell_done = cell_done?;
        let next_state = match next_report(&mut cell_done).await {
            ReportDue::Interim => Some(cell_done),
            ReportDue::Final => None,
        };
        Some(((), next_state))
    });
    due.filter_map(move |()| drift_event(collected.clone()))
}

/// Waits until all cells are done, or until one is done and no other follows soon.
async fn next_report(cell_done: &mut watch::Receiver<()>) -> ReportDue {
    if cell_done.changed().await.is_err() {
        return ReportDue::Final;
    }
    loop {
        match timeout(INTERIM_REPORT_DELAY, cell_done.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_closed)) => return ReportDue::Final,
            Err(_elapsed) => return ReportDue::Interim,
        }
    }
}

/// Reads one cell or reports its failure, and then signals `cell_done`.
async fn scan_cell(
    search: &mut CellSearch,
    extent: Extent,
    collected: Arc<Mutex<Collected>>,
    cell_done: watch::Sender<()>,
) {
    match read_cell(search, extent, &collected).await {
        Ok(()) => collected.lock().cells.push(search.cell.clone()),
        Err(err) => search.fail(&err).await,
    }
    cell_done.send_replace(());
}

/// Adds the nodes of one cell. A subtree that may not be read is reported and skipped; other errors are returned.
async fn read_cell(
    search: &mut CellSearch,
    extent: Extent,
    collected: &Mutex<Collected>,
) -> Result<(), Error> {
    for err in std::mem::take(&mut search.unresolved) {
        if err.kind() != ErrorKind::NoAuth {
            return Err(err);
        }
        collected.lock().add_unreadable(err.path())?;
    }
    let options = match extent {
        Extent::Matches => ScanOptions::default().with_max_depth(0),
        Extent::Subtrees => ScanOptions::default(),
    };
    let conn = search.conn.clone();
    let mut entries = scan_all(&*conn, std::mem::take(&mut search.roots), options.including_acls());
    while let Some(found) = entries.next().await {
        match &found {
            Ok(node) => collected.lock().comparison.add(node)?,
            Err(err) if err.kind() == ErrorKind::NoNode => {}
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                collected.lock().add_unreadable(err.path())?;
            }
            Err(err) => return Err(err.clone()),
        }
        search.count(found).await;
    }
    Ok(())
}

/// Compares the cells that are done. Returns `None` if the runtime is shutting down.
async fn drift_event(collected: Arc<Mutex<Collected>>) -> Option<Event> {
    // Fields take much more memory than their data, so few comparisons run at a time, and on other threads.
    static COMPARING: Semaphore = Semaphore::const_new(2);
    let permit = COMPARING.acquire().await.ok()?;
    let compare = move || {
        let _permit = permit;
        let collected = collected.lock().clone();
        Event::default().event("drift").data(report(collected).to_string())
    };
    tokio::task::spawn_blocking(compare).await.ok()
}

/// Returns the data of a `drift` event. Nodes with drift come first, so that the limits spare them.
fn report(collected: Collected) -> Value {
    let Collected { mut comparison, mut cells, cell_count, has_unreadable, ignored } = collected;
    cells.sort();
    comparison.retain_cells(&cells);
    let mut drifted = Listing::default();
    let mut others = Listing::default();
    for node in comparison.nodes(&cells) {
        let fields = differences(&node, &ignored);
        let listing = if fields.is_empty() { &mut others } else { &mut drifted };
        listing.add(node.below, &fields);
    }
    let is_complete = cells.len() == cell_count && !has_unreadable && !drifted.is_truncated;
    drifted.nodes.append(&mut others.nodes);
    json!({
        "cells": cells,
        "paths": comparison.path_count(),
        "drifted": drifted.count,
        "complete": is_complete,
        "truncated": drifted.is_truncated,
        "nodes": drifted.nodes,
    })
}

/// The nodes of an event, within its limits.
#[derive(Default)]
struct Listing {
    nodes: Vec<Value>,
    /// The number of all nodes, including those that were left out.
    count: usize,
    fields: usize,
    is_truncated: bool,
}

impl Listing {
    fn add(&mut self, path: &str, fields: &[FieldValues]) {
        self.count += 1;
        if self.nodes.len() == MAX_PATHS || self.fields == MAX_FIELDS {
            self.is_truncated = true;
            return;
        }
        let shown: Vec<_> = fields.iter().take(MAX_FIELDS - self.fields).map(field_json).collect();
        self.fields += shown.len();
        self.is_truncated |= shown.len() < fields.len();
        self.nodes.push(json!({ "path": path, "fields": shown }));
    }
}

/// Returns the fields of `node` that have several values. If it is missing somewhere, the first one says where.
fn differences(node: &ComparedNode, ignored: &[FieldName]) -> Vec<FieldValues> {
    let mut all = Vec::new();
    if !node.missing.is_empty() {
        let present = (Some("exists".into()), node.cells().map(String::from).collect::<Vec<_>>());
        let mut values = vec![present, (None, node.missing.clone())];
        values.sort_by_key(|(_, cells)| std::cmp::Reverse(cells.len()));
        all.push(FieldValues { name: PRESENCE.into(), values });
    }
    if !node.is_equal() {
        let mut fields = compare_fields(node, ignored);
        // Outliers come first.
        fields.sort_by_key(|field| !field.has_majority());
        all.extend(fields.into_iter().filter(FieldValues::is_drift));
    }
    all
}

/// Compares the fields of `node`, or its hashes if it has too many fields.
fn compare_fields(node: &ComparedNode, ignored: &[FieldName]) -> Vec<FieldValues> {
    let mut budget = FieldBudget { cells: node.cells().len(), names: HashSet::new(), bytes: 0 };
    let fields = node.fields(|_, data| budget.split(data), ignored, Secrets::Masked);
    if budget.is_exceeded() {
        node.fields(|_, data| hashed(data), ignored, Secrets::Masked)
    } else {
        fields
    }
}

/// Bounds the memory for the fields of one node in all cells. Their size is known only after splitting.
struct FieldBudget {
    cells: usize,
    names: HashSet<String>,
    bytes: usize,
}

impl FieldBudget {
    fn is_exceeded(&self) -> bool {
        self.bytes > MAX_FIELD_BYTES || self.names.len() * self.cells > MAX_FIELD_PAIRS
    }

    /// Counts and returns the fields of `data`. Over budget it returns none, because the comparison will be discarded.
    fn split(&mut self, data: &[u8]) -> Vec<(String, String)> {
        if self.is_exceeded() {
            return Vec::new();
        }
        let fields = split(data);
        self.names.extend(fields.iter().map(|(name, _)| name.clone()));
        self.bytes += fields.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        if self.is_exceeded() { Vec::new() } else { fields }
    }
}

/// Returns the fields of `data`. Anything but short text is hashed, because unpacking it could hold up the gateway.
fn split(data: &[u8]) -> Vec<(String, String)> {
    let Some(text) = str::from_utf8(data).ok().filter(|text| text.len() <= MAX_SPLIT_BYTES) else {
        return hashed(data);
    };
    match fields_of(data) {
        Some(fields) => fields,
        // The names of its fields are too long, or not valid Unicode.
        None if is_json_object(data) => hashed(data),
        None => vec![(WHOLE_DATA.into(), text.into())],
    }
}

fn hashed(data: &[u8]) -> Vec<(String, String)> {
    vec![(HASH.into(), format!("{} bytes, SHA-256 {}", data.len(), sha256(data)))]
}

fn field_json(field: &FieldValues) -> Value {
    let has_majority = field.has_majority();
    let values = field.values.iter().enumerate().map(|(index, (_, cells))| {
        let value = one_line_of(field, index);
        json!({ "value": value, "cells": cells, "outlier": index > 0 && has_majority })
    });
    json!({
        "name": one_line(&field.name),
        "values": values.collect::<Vec<_>>(),
    })
}
