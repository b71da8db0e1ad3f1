//! The HTTP control port of the in-memory server (`zk test-server --control`).
//!
//! Tests use it to reset the tree and to inject faults. Each reply comes when the effect is complete.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router, middleware};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use zkcells::Error;
use zkcells_wire::OpCode;

use super::allowed_hosts::{AllowedHosts, check_host};
use super::ensemble::ServedEnsemble;
use super::served::RequestFault;

type Ensemble = State<Arc<ServedEnsemble>>;

/// The query parameters of `/stop`, `/start` and `/restart`. A misspelled parameter must not stop all members.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberQuery {
    /// The number of a member, from 1. `None` means all members.
    member: Option<usize>,
}

/// The query parameters of `/lose-reply` and `/throttle-request`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestQuery {
    op: Option<String>,
    #[serde(default)]
    path: String,
}

/// The query parameters of `/expire` and `/drop`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SessionQuery {
    /// A session id in hexadecimal, such as `0x1234`. `None` means all sessions.
    session: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Millis {
    ms: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Percent {
    percent: u8,
}

/// The query of a request that applies to all members.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NoQuery {}

/// How far one request can move the clock: a century. Far beyond that, the clock would stop.
const MAX_ADVANCE: Duration = Duration::from_secs(100 * 366 * 24 * 3600);

type Reply = Result<String, (StatusCode, String)>;

fn bad_request(why: impl ToString) -> (StatusCode, String) {
    (StatusCode::BAD_REQUEST, why.to_string() + "\n")
}

impl SessionQuery {
    fn session(&self) -> Result<Option<i64>, (StatusCode, String)> {
        let parse = |text: &String| {
            // The packages for Java and Node send only the digits.
            let id = zkcells_wire::parse_id(text).or(zkcells_wire::parse_id(&format!("0x{text}")));
            id.ok_or_else(|| bad_request("expected session=0x1234"))
        };
        self.session.as_ref().map(parse).transpose()
    }
}

/// Serves the control port for as long as the server exists.
pub(super) async fn serve(listener: TcpListener, hosts: AllowedHosts, state: Arc<ServedEnsemble>) {
    let routes = Router::new()
        .route("/reset", post(reset))
        .route("/expire", post(expire))
        .route("/drop", post(cut))
        .route("/delay", post(delay))
        .route("/stop", post(stop))
        .route("/start", post(start))
        .route("/restart", post(restart))
        .route("/lose-quorum", post(async |ensemble, _: Query<NoQuery>| partition(ensemble, true)))
        .route(
            "/restore-quorum",
            post(async |ensemble, _: Query<NoQuery>| partition(ensemble, false)),
        )
        .route("/lose-reply", post(lose_reply))
        .route("/throttle-request", post(throttle_request))
        .route("/throttle", post(throttle))
        .route("/snapshot", post(snapshot))
        .route("/restore", post(restore))
        .route("/advance", post(advance))
        .route("/heal", post(heal))
        .route("/state", get(members))
        .layer(middleware::from_fn(run_to_the_end))
        .layer(middleware::from_fn(refuse_web_pages))
        .layer(middleware::from_fn_with_state(hosts, check_host))
        .with_state(state);
    // `axum::serve` never returns; dropping the server aborts this task.
    let _ = axum::serve(listener, routes).await;
}

/// Rejects requests with an `Origin` header. A browser lets any site send a `POST` here, and adds that header.
async fn refuse_web_pages(request: Request, next: Next) -> Response {
    if request.headers().contains_key(header::ORIGIN) {
        let why = "web pages may not use the control port; send no Origin header\n";
        return (StatusCode::FORBIDDEN, why).into_response();
    }
    next.run(request).await
}

/// Rejects a body, whose parameters would be ignored. Finishes the request even if its client disconnects.
async fn run_to_the_end(request: Request, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    if axum::body::to_bytes(body, 0).await.is_err() {
        return bad_request("expected no body; put parameters in the URL: /stop?member=1")
            .into_response();
    }
    let running = tokio::spawn(next.run(Request::from_parts(parts, Body::empty())));
    running.await.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

fn failed(err: Error) -> (StatusCode, String) {
    let cause = std::error::Error::source(&err).map(|cause| format!(": {cause}"));
    bad_request(format!("{err}{}", cause.unwrap_or_default()))
}

async fn reset(ensemble: Ensemble, _: Query<NoQuery>) -> Reply {
    ensemble.reset().map_err(failed)?;
    Ok("reset\n".into())
}

async fn expire(ensemble: Ensemble, query: Query<SessionQuery>) -> Reply {
    let served = &ensemble.served;
    let sessions = query.session()?.map_or_else(|| served.served_sessions(None), |one| vec![one]);
    let ended = sessions.into_iter().filter(|session| served.end_served_session(*session)).count();
    if ended == 0 && query.session.is_some() {
        return Err(bad_request(
            "there is no such session; expected its id in hexadecimal, as in GET /state",
        ));
    }
    Ok(format!("{ended} sessions ended\n"))
}

async fn cut(ensemble: Ensemble, query: Query<SessionQuery>) -> Reply {
    let closed = ensemble.served.close_served_connections(query.session()?);
    Ok(format!("{closed} connections closed\n"))
}

async fn delay(ensemble: Ensemble, Query(Millis { ms }): Query<Millis>) -> String {
    ensemble.delay(Duration::from_millis(ms));
    format!("each reply is delayed by {ms} ms\n")
}

async fn stop(ensemble: Ensemble, query: Query<MemberQuery>) -> Reply {
    ensemble.stop(ensemble.select(query.member).map_err(failed)?).await;
    Ok("stopped\n".into())
}

async fn start(ensemble: Ensemble, query: Query<MemberQuery>) -> Reply {
    ensemble.start_again(ensemble.select(query.member).map_err(failed)?).await.map_err(failed)?;
    Ok("started\n".into())
}

async fn restart(ensemble: Ensemble, query: Query<MemberQuery>) -> Reply {
    ensemble.stop(ensemble.select(query.member).map_err(failed)?).await;
    start(ensemble, query).await
}

fn partition(ensemble: Ensemble, is_partitioned: bool) -> &'static str {
    ensemble.served.set_partitioned(is_partitioned);
    if is_partitioned { "the members are partitioned\n" } else { "the partition is healed\n" }
}

async fn lose_reply(ensemble: Ensemble, query: Query<RequestQuery>) -> Reply {
    plan_fault(&ensemble, RequestFault::LoseReply, &query)?;
    Ok("the next matching request gets no reply\n".into())
}

async fn throttle_request(ensemble: Ensemble, query: Query<RequestQuery>) -> Reply {
    plan_fault(&ensemble, RequestFault::Throttle, &query)?;
    Ok("the next matching request gets ThrottledOp\n".into())
}

fn plan_fault(
    ensemble: &ServedEnsemble,
    fault: RequestFault,
    query: &RequestQuery,
) -> Result<(), (StatusCode, String)> {
    let named = |name: &String| {
        let op = OpCode::ALL.iter().find(|op| op.name().eq_ignore_ascii_case(name)).copied();
        op.ok_or_else(|| {
            bad_request("expected an op such as create, delete, setData, getData or multi")
        })
    };
    let op = query.op.as_ref().map(named).transpose()?;
    ensemble.plan_fault(fault, op, &query.path).map_err(failed)
}

async fn throttle(ensemble: Ensemble, Query(Percent { percent }): Query<Percent>) -> Reply {
    if percent > 100 {
        return Err(bad_request("expected a percent from 0 to 100"));
    }
    ensemble.served.set_throttled_percent(percent);
    Ok(format!("{percent} % of the requests get ThrottledOp\n"))
}

async fn snapshot(ensemble: Ensemble, _: Query<NoQuery>) -> &'static str {
    *ensemble.snapshot.lock() = Some(ensemble.served.ensemble.snapshot());
    "saved\n"
}

async fn restore(ensemble: Ensemble, _: Query<NoQuery>) -> Reply {
    let Some(snapshot) = &*ensemble.snapshot.lock() else {
        return Err(bad_request("there is no snapshot; POST /snapshot first"));
    };
    ensemble.served.ensemble.restore(snapshot);
    Ok("restored; all sessions have expired\n".into())
}

async fn advance(ensemble: Ensemble, Query(Millis { ms }): Query<Millis>) -> Reply {
    if Duration::from_millis(ms) > MAX_ADVANCE {
        return Err(bad_request("that is too far; expected at most 100 years"));
    }
    ensemble.served.ensemble.advance(Duration::from_millis(ms));
    Ok(format!("the clock has moved by {ms} ms\n"))
}

async fn heal(ensemble: Ensemble, _: Query<NoQuery>) -> Reply {
    ensemble.heal().await.map_err(failed)?;
    Ok("healed\n".into())
}

async fn members(ensemble: Ensemble) -> Json<Value> {
    let members = ensemble.status().into_iter().map(|member| {
        let sessions: Vec<_> = member.sessions.iter().map(|id| format!("{id:#x}")).collect();
        let id = member.id;
        let address = member.address;
        let mode = member.mode.to_string();
        json!({ "id": id, "address": address, "mode": mode, "sessions": sessions })
    });
    Json(json!({ "members": members.collect::<Vec<_>>() }))
}
