//! The HTTP control port of the in-memory server (`zk serve --memory --control`).
//!
//! Tests use it to reset the tree, expire sessions, drop connections and delay replies.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::routing::post;
use serde::Deserialize;
use tokio::net::TcpListener;

use super::Shared;
use crate::conn::memory::MemoryQuorum;

/// The server state that the HTTP handlers act on.
#[derive(Clone)]
pub(super) struct Served {
    pub(super) quorum: MemoryQuorum,
    pub(super) shared: Arc<Shared>,
    /// The initial tree as JSON, which `/reset` restores.
    pub(super) tree: Arc<str>,
}

/// The query parameters of `/expire` and `/drop`.
#[derive(Deserialize)]
struct Which {
    /// A session as servers print it: 0x and hexadecimal digits. Without one, all are meant.
    session: Option<String>,
}

#[derive(Deserialize)]
struct Delay {
    ms: u64,
}

type Reply = Result<String, (StatusCode, String)>;

fn refused(why: impl ToString) -> (StatusCode, String) {
    (StatusCode::BAD_REQUEST, why.to_string() + "\n")
}

impl Which {
    fn session(&self) -> Result<Option<i64>, (StatusCode, String)> {
        let parse = |text: &String| {
            let digits = text.strip_prefix("0x").unwrap_or(text);
            let number = u64::from_str_radix(digits, 16);
            number.map(u64::cast_signed).map_err(|_| refused("expected session=0x1234"))
        };
        self.session.as_ref().map(parse).transpose()
    }
}

/// Answers commands for as long as the server exists.
pub(super) async fn serve(listener: TcpListener, served: Served) {
    let routes = Router::new()
        .route("/reset", post(reset))
        .route("/expire", post(expire))
        .route("/drop", post(cut))
        .route("/delay", post(delay))
        .with_state(served);
    // It only ends with its task.
    let _ = axum::serve(listener, routes).await;
}

async fn reset(State(served): State<Served>) -> Reply {
    served.quorum.reset(&served.tree).map_err(refused)?;
    Ok("reset\n".into())
}

async fn expire(State(served): State<Served>, Query(which): Query<Which>) -> Reply {
    let sessions = match which.session()? {
        Some(session) => vec![session],
        None => served.quorum.served_sessions(),
    };
    let ended = sessions.into_iter().filter(|session| served.quorum.end_served(*session)).count();
    Ok(format!("{ended} sessions ended\n"))
}

async fn cut(State(served): State<Served>, Query(which): Query<Which>) -> Reply {
    Ok(format!("{} connections closed\n", served.quorum.drop_served(which.session()?)))
}

async fn delay(State(served): State<Served>, Query(Delay { ms }): Query<Delay>) -> Reply {
    served.shared.delay.store(ms, Ordering::Relaxed);
    Ok(format!("each reply is delayed by {ms} ms\n"))
}
