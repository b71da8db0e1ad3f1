//! `POST /v1/rollout`: makes one edit of a node in all cells, by a plan. It is enabled by `with_http_writes`.
//!
//! The gateway keeps no plans. The first request returns the plan with a digest of what it saw. The second request
//! plans again, and applies that plan only if it has the same digest.

use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use bytes::Bytes;
use futures::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use zkcells::{Cells, Error, ErrorKind, Node, ScopedConn, ZkPath};
use zkcells_change::executor::{Approval, Execution, Proposal, Recording};
use zkcells_change::fields::{self, MissingFields};
use zkcells_change::journal::Change;
use zkcells_change::plans;
use zkcells_change::rollout::{CellOutcome, Edit, Plan, RolloutReport, Unsupervised, plan_change};
use zkcells_wire::OpCode;

use super::admission::HttpUser;
use super::extract::Source;
use super::sources::HttpSource;
use super::writes::Writer;
use super::{AppState, Reply, error_reply, hex};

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
}

/// A plan, and the cells that are not in it. It has one edit for each cell, so it is in memory and can always be read.
#[derive(Default)]
struct Planned {
    plan: Plan,
    unchanged: Vec<String>,
    failures: Vec<Error>,
}

impl Planned {
    fn digest(&self) -> String {
        let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
        for mut edit in self.plan.edits().flatten() {
            // A digest of password hashes would let the user guess passwords. The ACL version stands for the ACL.
            if let Edit::Set { before, .. } = &mut edit {
                before.acl.clear();
            }
            // An edit has only strings and numbers, so it always converts.
            digest.update(&serde_json::to_vec(&edit).unwrap_or_default());
        }
        hex(digest.finish().as_ref())
    }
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
            "it has other data, and only JSON objects and KEY=VALUE lines can be merged",
        )),
    };
    let cells = app.site.cells().listed();
    let paths = cells
        .iter()
        .map(|cell| below.components().fold(Cells::path_of(cell), |path, name| path.child(name)));
    let paths: Vec<_> = paths.collect();
    let reads =
        paths.iter().map(|path| plan_change(&*source.uncached, path, |node| compute(path, node)));
    let mut planned = Planned::default();
    for (cell, edits) in cells.iter().zip(join_all(reads.collect::<Vec<_>>()).await) {
        match edits {
            Ok(edits) if edits.is_empty() => planned.unchanged.push(cell.to_string()),
            Ok(edits) => planned.plan.extend(edits),
            Err(err) => planned.failures.push(err),
        }
    }
    Ok(planned)
}

fn texts(errors: &[Error]) -> Vec<String> {
    errors.iter().map(|err| err.clone().with_op("").to_string().trim().to_owned()).collect()
}

/// Returns the plan. With its digest, applies it one cell at a time, and rolls it back after a failure.
pub(super) async fn plan_or_apply(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    Source(source): Source,
    Json(request): Json<RolloutRequest>,
) -> Reply<Json<Value>> {
    let planned = plan(&app, &source, &request).await.map_err(|err| error_reply(&err))?;
    let digest = planned.digest();
    let groups: Vec<_> = plans::groups(&planned.plan, &|_| true, plans::Secrets::Masked)
        .flatten()
        .flatten()
        .collect();
    let mut reply = json!({
        "plan": digest,
        "groups": groups,
        "unchanged": planned.unchanged,
        "failures": texts(&planned.failures),
    });
    let Some(confirmed) = request.plan else { return Ok(Json(reply)) };
    if let Some(err) = planned.failures.first().filter(|_| !request.partial) {
        return Err(error_reply(err));
    }
    if confirmed != digest {
        let why = "a cell has changed since the plan was made, so nothing was written; plan again";
        return Err(error_reply(
            &Error::new("rollout", request.path, ErrorKind::BadVersion).with_detail(why),
        ));
    }
    let execution = begin(&source, planned.plan).await.map_err(|err| error_reply(&err))?;
    // In a task of its own, so that a client that disconnects does not leave the cells half changed.
    let task = tokio::spawn(apply(app, user, source, execution));
    let report = task.await.map_err(|_| error_reply(&ErrorKind::OutcomeUnknown.into()))?;
    let cells = report.cells.iter().map(|cell| {
        json!({ "cell": cell.cell, "outcome": cell.outcome.name(), "problems": texts(&cell.problems) })
    });
    reply["cells"] = cells.collect();
    if let Some(failure) = texts(report.failure.as_slice()).pop() {
        reply["failure"] = failure.into();
    }
    Ok(Json(reply))
}

async fn begin(source: &HttpSource, plan: Plan) -> Result<Execution, Error> {
    let mut change = Change::new("rollout".into(), plan);
    // One cell first, which finds most mistakes, such as missing permissions.
    change.header.schedule.waves = vec![1, 16];
    let conn = &*source.uncached;
    let assessed = Proposal::new(change, Recording::Off).assess(conn).await?;
    assessed.begin(conn, Approval::AfterReview).await
}

async fn apply(
    app: AppState,
    user: HttpUser,
    source: Arc<HttpSource>,
    mut execution: Execution,
) -> RolloutReport {
    let report = execution
        .run(&ScopedConn::new(source.uncached.clone()).with_reordering(), &Unsupervised)
        .await;
    let writer = Writer { app: &app, user: &user, source: &source };
    for (plan, cell) in execution.change.rollout.plan().cells().iter().zip(&report.cells) {
        let paths: Vec<_> = plan.edits.iter().flatten().map(|edit| edit.path().clone()).collect();
        let (writes, result) = match cell.outcome {
            CellOutcome::Unchanged => continue,
            CellOutcome::Changed => (1, Ok(())),
            CellOutcome::RolledBack => (2, Ok(())),
            CellOutcome::Unknown => (1, Err(Error::from(ErrorKind::OutcomeUnknown))),
        };
        for _ in 0..writes {
            // This only logs a result that the report has, too.
            let _ =
                writer.audited((OpCode::SetData, &paths), std::future::ready(result.clone())).await;
        }
    }
    report
}
