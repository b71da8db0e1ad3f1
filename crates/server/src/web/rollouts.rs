//! `POST /v1/rollout`: makes one edit of a node in several cells, by a plan. It is enabled by `with_http_writes`.
//!
//! The gateway keeps no plans. The first request returns the plan with a digest of what it saw. The second request
//! plans again, and applies that plan only if it has the same digest. The rollout then is in the
//! [history](super::history), where `POST /v1/rollout/{id}` continues or undoes it. An undo takes two requests, too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{self, BoxFuture, join_all};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use zkcells::tree::plumbing::TreePin;
use zkcells::{CellName, Cells, Error, ErrorKind, MetaConn, Node, ScopedConn, ZkPath};
use zkcells_change::executor::{Approval, Execution, Proposal, Recording};
use zkcells_change::fields::{self, MissingFields};
use zkcells_change::journal::Change;
use zkcells_change::plans;
use zkcells_change::rollout::{
    CellOutcome, CellPlan, Edit, Plan, Receipt, Reversal, RolloutEvent, RolloutOptions,
    RolloutReport, Supervisor, cell_name, plan_change,
};
use zkcells_wire::OpCode;

use super::admission::HttpUser;
use super::extract::Source;
use super::history::{
    Author, CellStatus, MAX_CLIENT_BYTES, MAX_PINNED_DEPTH, RolloutKey, Stage, StoredRollout,
    size_of_plan,
};
use super::sources::{HttpClient, HttpSource};
use super::writes::Writer;
use super::{AppState, Failure, Reply, describe, error_reply, failure, hex};

/// The body of the request.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RolloutRequest {
    /// The path below each cell.
    path: String,
    /// The text before the edit.
    from: String,
    /// The text after the edit.
    to: String,
    /// The digest of the plan to apply. Without it, nothing is written.
    plan: Option<String>,
    /// Whether cells that cannot take the edit are left out.
    #[serde(default)]
    partial: bool,
    /// The cells to change, in this order. Default: all.
    cells: Option<Vec<String>>,
    /// The number of cells in each wave. The last number repeats.
    #[serde(default = "default_waves")]
    waves: Vec<usize>,
    /// Whether the rollout waits for its author after each wave.
    #[serde(default)]
    pause: bool,
    /// The id of the rollout, with which its author finds it even if the reply is lost. Default: a random one.
    id: Option<String>,
}

/// The number of hexadecimal digits in the id of a rollout.
const ID_LENGTH: usize = 32;

/// One cell comes first, which finds most mistakes, such as missing permissions.
fn default_waves() -> Vec<usize> {
    vec![1, 16]
}

/// The body of `POST /v1/rollout/{id}`.
#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "lowercase", deny_unknown_fields)]
pub(super) enum Action {
    Show,
    /// Writes the next wave. `written` is the number of cells so far, so that a repeated request writes no second wave.
    Continue {
        written: usize,
    },
    /// Plans the undo, and applies it if `plan` is its digest.
    Undo {
        plan: Option<String>,
    },
}

/// A plan, and the cells that are not in it. It has one edit for each cell, so it is in memory and can always be read.
#[derive(Default)]
struct Planned {
    plan: Plan,
    /// The tree that each cell of the plan led to.
    pins: Vec<(String, TreePin)>,
    unchanged: Vec<String>,
    failures: Vec<Error>,
}

fn digest(plan: &Plan) -> String {
    let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
    for mut edit in plan.edits().flatten() {
        // A digest of password hashes would let the user guess passwords. The ACL version stands for the ACL.
        if let Edit::Set { before, .. } = &mut edit {
            before.acl.clear();
        }
        // An edit has only strings and numbers, so it always converts.
        digest.update(&serde_json::to_vec(&edit).unwrap_or_default());
    }
    hex(digest.finish().as_ref())
}

fn groups(plan: &Plan) -> Vec<plans::Group> {
    plans::groups(plan, &|_| true, plans::Secrets::Masked).flatten().flatten().collect()
}

/// Returns the names of the cells of each wave.
fn waves<'a>(plan: &'a Plan, sizes: &[usize]) -> Vec<Vec<&'a str>> {
    let mut options = RolloutOptions::default();
    options.waves = sizes.to_vec();
    let names = |wave| {
        let cells: &[CellPlan] = plan.cells().get(wave).unwrap_or_default();
        cells.iter().map(|it| it.cell.as_str()).collect()
    };
    options.divide(plan.cells().len()).into_iter().map(names).collect()
}

async fn plan(
    app: &AppState,
    source: &HttpSource,
    request: &RolloutRequest,
) -> Result<Planned, Error> {
    let below = ZkPath::new(&request.path)?;
    fields::check_json(&below, request.from.as_bytes(), request.to.as_bytes()).map_err(|_| {
        Error::new("rollout", &below, ErrorKind::BadArguments)
            .with_detail("the old text is JSON, and the new text is not")
    })?;
    let edits = fields::edits_between(request.from.as_bytes(), request.to.as_bytes());
    let compute = |path: &ZkPath, node: Option<&Node>| match (node, &edits) {
        (None, _) => Ok(None),
        (Some(node), _) if node.data == request.from || node.data == request.to => {
            Ok(Some(Bytes::from(request.to.clone())))
        }
        (Some(node), Some(edits)) if str::from_utf8(&node.data).is_ok() => {
            fields::patch(path, &node.data, edits, MissingFields::ALLOWED)
                .map(|data| Some(data.into()))
        }
        (Some(_), _) => Err(Error::new("", path, ErrorKind::BadData).with_detail(
            "it has other data, and a merge needs JSON objects or KEY=VALUE lines with at most \
             1,000 changed keys, none of them repeated",
        )),
    };
    let mut cells = app.site.cells().listed();
    if let Some(chosen) = &request.cells {
        let is_unknown = |name: &&String| !cells.iter().any(|cell| cell.as_str() == *name);
        if let Some(name) = chosen.iter().find(is_unknown) {
            return Err(Error::new("rollout", format!("/zk/{name}"), ErrorKind::UnknownCell));
        }
        cells.retain(|cell| chosen.iter().any(|name| name == cell.as_str()));
        cells.sort_by_cached_key(|cell| chosen.iter().position(|name| name == cell.as_str()));
    }
    let conn = &*source.uncached;
    let below = &below;
    let compute = &compute;
    let plan_cell = |cell: CellName| async move {
        let path_to = |depth| {
            below
                .components()
                .take(depth)
                .fold(Cells::path_of(&cell), |path, name| path.child(name))
        };
        // The pin comes first, so that no write reaches a tree that has taken the place of the planned one.
        let pin = TreePin::take(conn, &path_to(MAX_PINNED_DEPTH)).await?;
        let path = path_to(usize::MAX);
        Ok::<_, Error>((pin, plan_change(conn, &path, |node| compute(&path, node)).await?))
    };
    let reads: Vec<_> = cells.iter().cloned().map(plan_cell).collect();
    let mut planned = Planned::default();
    for (cell, found) in cells.iter().zip(join_all(reads).await) {
        match found {
            Ok((_, edits)) if edits.is_empty() => planned.unchanged.push(cell.to_string()),
            Ok((pin, edits)) => {
                planned.plan.extend(edits);
                planned.pins.push((cell.to_string(), pin));
            }
            Err(err) => planned.failures.push(err),
        }
    }
    if size_of_plan(&planned.plan) > MAX_CLIENT_BYTES {
        let limit = MAX_CLIENT_BYTES >> 20;
        let why = format!("its undo would need more than {limit} MiB; choose fewer cells");
        return Err(Error::new("rollout", below, ErrorKind::TooLarge).with_detail(why));
    }
    Ok(planned)
}

fn texts(errors: &[Error]) -> Vec<String> {
    errors.iter().map(|err| err.clone().with_op("").to_string().trim().to_owned()).collect()
}

fn conflict(why: &str) -> Failure {
    failure(StatusCode::CONFLICT, why)
}

fn check_digest(plan: &Plan, confirmed: &str) -> Reply<()> {
    let why = "a cell has changed since the plan was made, so nothing was written; plan again";
    if digest(plan) == confirmed { Ok(()) } else { Err(conflict(why)) }
}

/// Runs `work` in a task of its own, so that a client that disconnects does not leave a wave half written.
async fn detached(work: impl Future<Output = Reply<Value>> + Send + 'static) -> Reply<Json<Value>> {
    let result = tokio::spawn(work).await;
    result.map_err(|_| error_reply(&ErrorKind::OutcomeUnknown.into()))?.map(Json)
}

/// Returns the plan. With its digest, applies it in waves, and rolls it back after a failure.
pub(super) async fn plan_or_apply(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    client: HttpClient,
    Source(source): Source,
    Json(mut request): Json<RolloutRequest>,
) -> Reply<Json<Value>> {
    if request.waves.is_empty() || request.waves.contains(&0) {
        return Err(failure(StatusCode::BAD_REQUEST, "expected waves of at least one cell"));
    }
    let id = request.id.take().unwrap_or_else(|| uuid::Uuid::new_v4().simple().to_string());
    if id.len() != ID_LENGTH || !id.bytes().all(|it| it.is_ascii_hexdigit()) {
        let why = format!("expected an id of {ID_LENGTH} random hexadecimal digits");
        return Err(failure(StatusCode::BAD_REQUEST, why));
    }
    let key = RolloutKey { author: Author { client, credentials: source.credentials.clone() }, id };
    let confirmed = request.plan.clone();
    let operator = Operator { app: app.clone(), user, source, key: key.clone() };
    let result = start(operator, request).await;
    // A browser or a proxy may repeat a request whose reply was lost. That fails, because the first one has written.
    if result.is_err()
        && let Some(confirmed) = confirmed
        && let Some(stored) = app.site.history.lock(&key).await
        && digest(stored.execution.change.rollout.plan()) == confirmed
    {
        let rollout = status(&key.id, &stored);
        return Ok(Json(json!({
            "plan": confirmed,
            "groups": rollout["groups"],
            "waves": rollout["waves"],
            "unchanged": [],
            "failures": [],
            "rollout": rollout,
        })));
    }
    result
}

/// Plans a rollout, and starts it if `request` has the digest of that plan.
async fn start(operator: Operator, mut request: RolloutRequest) -> Reply<Json<Value>> {
    let Operator { app, source, key, .. } = &operator;
    let planned = plan(app, source, &request).await.map_err(|err| error_reply(&err))?;
    let mut reply = json!({
        "plan": digest(&planned.plan),
        "groups": groups(&planned.plan),
        "waves": waves(&planned.plan, &request.waves),
        "unchanged": planned.unchanged,
        "failures": texts(&planned.failures),
    });
    let Some(confirmed) = &request.plan else { return Ok(Json(reply)) };
    if let Some(err) = planned.failures.first().filter(|_| !request.partial) {
        return Err(error_reply(err));
    }
    check_digest(&planned.plan, confirmed)?;
    // The history keeps both, and a request can make them long.
    request.waves.truncate(planned.plan.cells().len().max(1));
    let path = if planned.plan.is_empty() { String::new() } else { request.path };
    let untouched = CellStatus { outcome: CellOutcome::Unchanged, problems: Vec::new() };
    let cells = vec![untouched; planned.plan.cells().len()];
    let mut change = Change::new("rollout".into(), planned.plan);
    change.header.schedule.waves = request.waves.clone();
    for (cell, pin) in planned.pins {
        change.rollout.set_pin(&cell, pin);
    }
    let execution = begin(source, change).await?;
    let stage = Stage::Paused { written: 0 };
    let stored = StoredRollout { path, execution, stage, cells, failure: None };
    let mut stored = app.site.history.add(key.clone(), stored).map_err(|why| conflict(&why))?;
    let pace = if request.pause { Pace::OneWave } else { Pace::AllWaves };
    detached(async move {
        operator.advance(&mut stored, 0, pace).await;
        reply["rollout"] = status(&operator.key.id, &stored);
        Ok(reply)
    })
    .await
}

/// Shows, continues or undoes a rollout of the same author. It reads and writes with the credentials of this request.
pub(super) async fn act(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    client: HttpClient,
    Source(source): Source,
    Path(id): Path<String>,
    Json(action): Json<Action>,
) -> Reply<Json<Value>> {
    let key = RolloutKey { author: Author { client, credentials: source.credentials.clone() }, id };
    let why =
        "this login and these credentials have no such rollout; the gateway may have forgotten it";
    let stored = app.site.history.lock(&key).await;
    let mut stored = stored.ok_or_else(|| failure(StatusCode::NOT_FOUND, why))?;
    let operator = Operator { app, user, source, key };
    detached(async move {
        let mut reply = json!({});
        match action {
            Action::Show => {}
            Action::Continue { written } => operator.resume(&mut stored, written).await?,
            Action::Undo { plan } => reply = operator.undo(&mut stored, plan).await?,
        }
        reply["rollout"] = status(&operator.key.id, &stored);
        Ok(reply)
    })
    .await
}

/// Describes how far a rollout is.
fn status(id: &str, stored: &StoredRollout) -> Value {
    let change = &stored.execution.change;
    let plan = change.rollout.plan();
    let state = match stored.stage {
        Stage::Paused { .. } => "paused",
        Stage::Done => "done",
        Stage::Failed => "failed",
        Stage::Undone => "undone",
        Stage::PartlyUndone => "partly undone",
    };
    let is_paused = matches!(stored.stage, Stage::Paused { .. });
    let cells = plan.cells().iter().zip(&stored.cells).map(|(plan, status)| {
        let is_waiting = is_paused && status.outcome == CellOutcome::Unchanged;
        let outcome = if is_waiting { "waiting" } else { status.outcome.name() };
        json!({ "cell": plan.cell, "outcome": outcome, "problems": texts(&status.problems) })
    });
    let mut status = json!({
        "id": id,
        "path": stored.path,
        "time": change.header.time,
        "state": state,
        "groups": groups(plan),
        "waves": waves(plan, &change.header.schedule.waves),
        "cells": cells.collect::<Vec<_>>(),
    });
    if let Some(failure) = texts(stored.failure.as_slice()).pop() {
        status["failure"] = failure.into();
    }
    status
}

async fn begin(source: &HttpSource, change: Change) -> Reply<Execution> {
    let conn = &*source.uncached;
    let assessed = Proposal::new(change, Recording::Off).assess(conn).await;
    let assessed = assessed.map_err(|err| error_reply(&err))?;
    assessed.begin(conn, Approval::AfterReview).await.map_err(|err| error_reply(&err))
}

/// How much of a rollout one request writes.
#[derive(Clone, Copy)]
enum Pace {
    OneWave,
    AllWaves,
}

/// Holds a rollout after a wave, and collects the receipts of the writes that revert it.
#[derive(Default)]
struct WaveGate {
    /// The rollout is held once fewer cells than this are left, unless it is complete.
    approved_left: usize,
    /// Gets the number of cells that are left when the rollout is held.
    held: watch::Sender<usize>,
    is_reverting: AtomicBool,
    receipts: Mutex<Vec<Receipt>>,
}

impl Supervisor for WaveGate {
    fn record(&self, event: &RolloutEvent) -> Result<(), Error> {
        match event {
            RolloutEvent::RollingBack => self.is_reverting.store(true, Ordering::Relaxed),
            RolloutEvent::Wrote(receipts) if self.is_reverting.load(Ordering::Relaxed) => {
                self.receipts.lock().extend(receipts.iter().cloned());
            }
            _ => {}
        }
        Ok(())
    }

    fn check<'a>(&'a self, _: &'a [CellPlan], left: usize) -> BoxFuture<'a, Result<(), Error>> {
        if left == 0 || left >= self.approved_left {
            return future::ok(()).boxed();
        }
        self.held.send_replace(left);
        future::pending().boxed()
    }
}

/// A request that works on the rollout of `key`.
struct Operator {
    app: AppState,
    user: HttpUser,
    source: Arc<HttpSource>,
    key: RolloutKey,
}

impl Operator {
    fn conn(&self) -> ScopedConn<Arc<MetaConn>> {
        ScopedConn::new(self.source.uncached.clone()).with_reordering()
    }

    /// Writes the next wave of a rollout that is paused after `written` cells.
    async fn resume(&self, stored: &mut StoredRollout, written: usize) -> Reply<()> {
        if stored.stage != (Stage::Paused { written }) {
            return Err(conflict(
                "the rollout is no longer at that wave; open it again to see its state",
            ));
        }
        // Compare first, because the same error in `run` would roll back all waves.
        if let Err(err) = stored.execution.compare(&self.conn()).await {
            let why = describe(&err);
            return Err(conflict(&format!(
                "{why}; nothing was written, and the rollout stays paused"
            )));
        }
        self.app.site.history.check_open().map_err(|why| conflict(&why))?;
        self.advance(stored, written, Pace::OneWave).await;
        Ok(())
    }

    /// Runs a rollout that has `written` cells.
    async fn advance(&self, stored: &mut StoredRollout, written: usize, pace: Pace) {
        let total = stored.cells.len();
        let approved_left = match pace {
            Pace::OneWave => total - written,
            Pace::AllWaves => 0,
        };
        let gate = WaveGate { approved_left, ..WaveGate::default() };
        let mut held = gate.held.subscribe();
        let conn = self.conn();
        // No write is in flight during a check, so the run can be dropped there. The next run repeats that check, and
        // then verifies the cells that were written.
        let report = tokio::select! {
            report = stored.execution.run(&conn, &gate) => Some(report),
            _ = held.changed() => None,
        };
        if let Some(RolloutReport { failure, cells, .. }) = report {
            stored.stage = if failure.is_some() { Stage::Failed } else { Stage::Done };
            stored.failure = failure;
            let cells = cells.into_iter();
            stored.cells =
                cells.map(|it| CellStatus { outcome: it.outcome, problems: it.problems }).collect();
        } else {
            let written = total - *gate.held.borrow();
            stored.stage = Stage::Paused { written };
            for cell in stored.cells.iter_mut().take(written) {
                cell.outcome = CellOutcome::Changed;
            }
        }
        let outcomes: Vec<_> = stored.cells.iter().map(|cell| cell.outcome).collect();
        self.audit(&stored.execution, &outcomes, written).await;
        self.app.site.history.note_reverted(&self.key, &gate.receipts.into_inner());
    }

    /// Returns the plan of the undo, and applies it if its digest is `confirmed`.
    async fn undo(&self, stored: &mut StoredRollout, confirmed: Option<String>) -> Reply<Value> {
        if stored.stage == Stage::Undone {
            return Err(conflict("the rollout has already been undone"));
        }
        let conn = self.conn();
        let original = &mut stored.execution.change.rollout;
        let Reversal { plan, mut left, unreachable, finished, .. } = original.reversal(&conn).await;
        left.extend(unreachable);
        let reply =
            json!({ "plan": digest(&plan), "groups": groups(&plan), "failures": texts(&left) });
        let Some(confirmed) = confirmed else { return Ok(reply) };
        check_digest(&plan, &confirmed)?;
        self.app.site.history.check_open().map_err(|why| conflict(&why))?;
        let mut change = Change::new("undo".into(), plan);
        // Without a journal, the original has no number.
        change.header.undoes = Some(0);
        change.rollout.copy_pins(original);
        let mut execution = begin(&self.source, change).await?;
        original.replay(&RolloutEvent::RollingBack);
        let gate = WaveGate { is_reverting: AtomicBool::new(true), ..WaveGate::default() };
        let report = execution.run(&conn, &gate).await;
        let outcomes: Vec<_> = report.cells.iter().map(|cell| cell.outcome).collect();
        self.audit(&execution, &outcomes, 0).await;
        self.app.site.history.note_reverted(&self.key, &gate.receipts.into_inner());
        record_undo(stored, report, &left, &finished);
        Ok(reply)
    }

    /// Logs the writes that have led to the `outcomes` of the cells. The first `logged` cells have their first write in the log.
    async fn audit(&self, execution: &Execution, outcomes: &[CellOutcome], logged: usize) {
        let writer = Writer { app: &self.app, user: &self.user, source: &self.source };
        let cells = execution.change.rollout.plan().cells().iter().zip(outcomes);
        for (index, (plan, outcome)) in cells.enumerate() {
            let paths: Vec<_> =
                plan.edits.iter().flatten().map(|edit| edit.path().clone()).collect();
            let first = usize::from(index >= logged);
            let (writes, result) = match outcome {
                CellOutcome::Unchanged => continue,
                CellOutcome::Changed => (first, Ok(())),
                CellOutcome::RolledBack => (first + 1, Ok(())),
                CellOutcome::Unknown => (1, Err(Error::from(ErrorKind::OutcomeUnknown))),
            };
            for _ in 0..writes {
                // This only logs a result that the report has, too.
                let _ =
                    writer.audited((OpCode::SetData, &paths), future::ready(result.clone())).await;
            }
        }
    }
}

/// Updates a rollout from the `report` of its undo. `left` and `finished` come from its [`Reversal`].
fn record_undo(
    stored: &mut StoredRollout,
    report: RolloutReport,
    left: &[Error],
    finished: &[RolloutEvent],
) {
    let original = &mut stored.execution.change.rollout;
    let names: Vec<_> = original.plan().cells().iter().map(|it| it.cell.clone()).collect();
    for (index, (name, status)) in names.iter().zip(&mut stored.cells).enumerate() {
        let undo = report.cells.iter().find(|it| it.cell == *name);
        let event = finished.iter().find(|event| {
            matches!(event, RolloutEvent::Edits { cell, edits, .. } if *cell == index && !edits.is_empty())
        });
        let left = left.iter().filter(|err| cell_name(err.path()) == name.as_str());
        let problems: Vec<_> =
            left.chain(undo.into_iter().flat_map(|it| &it.problems)).cloned().collect();
        // A cell needs no write if another client has restored it.
        let is_reverted = undo.map_or(event.is_some(), |it| it.outcome == CellOutcome::Changed);
        if is_reverted && let Some(event) = event {
            // A repeated undo then leaves the cell alone.
            original.replay(event);
        }
        if is_reverted && problems.is_empty() {
            status.outcome = CellOutcome::RolledBack;
        } else if undo.is_some_and(|it| it.outcome == CellOutcome::Unknown) {
            status.outcome = CellOutcome::Unknown;
        }
        // A write with an unknown outcome may still arrive, so keep its error.
        if is_reverted || !problems.is_empty() {
            status.problems = problems;
        }
    }
    let has_old_data = |cell: &CellStatus| {
        matches!(cell.outcome, CellOutcome::RolledBack | CellOutcome::Unchanged)
    };
    let is_complete = stored.cells.iter().all(has_old_data);
    stored.stage = if is_complete { Stage::Undone } else { Stage::PartlyUndone };
    if is_complete || report.failure.is_some() {
        stored.failure = report.failure;
    }
}
