//! The handlers that read single nodes: data and children, stats, ACLs, and the participants of recipes.

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use zkcells::{Acl, Cells, ConnExt as _, ErrorKind, Read, ReadReply, ZkPath};
use zkcells_data::decode::Decoded;
use zkcells_data::inspect::item::Item;
use zkcells_data::inspect::who::{self, Finding, WhoReport, shards_item};

use super::extract::{NodePath, Params, Source};
use super::reply::{Reply, describe, error_reply, failure};
use super::{AppState, MAX_PATHS, reads};

/// The maximum number of characters of decoded data in a reply.
const MAX_TEXT: usize = 2 << 20;

/// The body of `POST /v1/get` and `POST /v1/stat`.
#[derive(Deserialize)]
pub(super) struct Paths {
    paths: Vec<String>,
}

impl Paths {
    fn checked(self) -> Reply<Vec<String>> {
        if self.paths.len() > MAX_PATHS {
            return Err(failure(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("at most {MAX_PATHS} paths"),
            ));
        }
        Ok(self.paths)
    }
}

/// The query parameters of `GET /v1/zk/…`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NodeQuery {
    /// Whether to add the data as human-readable text.
    #[serde(default)]
    decode: bool,
    /// Whether the reply must include all writes that any client has seen confirmed.
    #[serde(default)]
    sync: bool,
    /// Whether to list the children; by default yes.
    children: Option<bool>,
}

/// The query parameters of `GET /v1/who/…`.
#[derive(Deserialize)]
pub(super) struct WhoQuery {
    /// Whether the subtree is searched, too.
    below: Option<bool>,
}

fn json_text(text: String) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

/// Returns the `formats` and the `text` of data. Returns `None` if the runtime is shutting down.
pub(super) async fn decoded(path: ZkPath, data: Bytes) -> Option<Value> {
    // Unpacked data can be large, so one node is decoded at a time, and on another thread.
    static DECODER: Semaphore = Semaphore::const_new(1);
    let permit = DECODER.acquire().await.ok()?;
    let decode = move || {
        let _permit = permit;
        let decoded = Decoded::new(&path, &data);
        let mut text = decoded.text();
        if let Some((end, _)) = text.char_indices().nth(MAX_TEXT) {
            text.replace_range(end.., "\n… zk cat --decode prints the rest");
        }
        json!({ "formats": decoded.formats, "text": text })
    };
    tokio::task::spawn_blocking(decode).await.ok()
}

pub(super) async fn top(State(app): State<AppState>) -> Json<Value> {
    let names: Vec<String> = app.site.cells().known().iter().map(ToString::to_string).collect();
    Json(json!({ "path": Cells::PREFIX, "children": names }))
}

pub(super) async fn node(
    Source(source): Source,
    NodePath(path): NodePath,
    Params(query): Params<NodeQuery>,
) -> Reply<Response> {
    if query.sync {
        source.conn.sync(&path).await.map_err(|err| error_reply(&err))?;
    }
    let found = match query.children {
        Some(false) => reads::alone(&source.conn, &path).await,
        _ => reads::one(&source.conn, &path).await,
    };
    let found = found.map_err(|err| error_reply(&err))?;
    let decoded =
        if query.decode { decoded(path.clone(), found.node.data.clone()).await } else { None };
    Ok(json_text(found.to_json(&path, decoded)))
}

pub(super) async fn nodes(Source(source): Source, Json(paths): Json<Paths>) -> Reply<Response> {
    let found = reads::many(&source.conn, &paths.checked()?).await.ok_or_else(|| {
        let limit = reads::MAX_REPLY_BYTES >> 20;
        let why = format!("the reply would be larger than {limit} MiB; ask for fewer paths");
        failure(StatusCode::PAYLOAD_TOO_LARGE, why)
    })?;
    Ok(json_text(found))
}

/// Returns the stat of each path; `null` if the node is missing, or its stat may not be read.
pub(super) async fn stats(Source(source): Source, Json(paths): Json<Paths>) -> Reply<Response> {
    let reads = paths.checked()?.into_iter().map(|path| ZkPath::new(path).map(Read::Exists));
    let reads: Vec<Read> = reads.collect::<Result<_, _>>().map_err(|err| error_reply(&err))?;
    // The stats of a large directory would displace everything else from the cache.
    let replies = source.uncached.read_many(reads).await.map_err(|err| error_reply(&err))?;
    let stats = replies.into_iter().map(|reply| match reply {
        Ok(ReadReply::Exists(stat)) => Ok(stat),
        Err(err) if !matches!(err.kind(), ErrorKind::NoAuth | ErrorKind::NoNode) => {
            Err(error_reply(&err))
        }
        _ => Ok(None),
    });
    Ok(Json(stats.collect::<Reply<Vec<_>>>()?).into_response())
}

/// Returns the ACL and the stat of a node, always from a server. Password hashes are hidden.
pub(super) async fn acl(Source(source): Source, NodePath(path): NodePath) -> Reply<Json<Value>> {
    let (acl, stat) = source.uncached.acl(&path).await.map_err(|err| error_reply(&err))?;
    let entry = |Acl { scheme, id, perms }: &Acl| {
        let id = match id.split_once(':') {
            Some((user, _)) if scheme == "digest" => format!("{user}:***"),
            _ => id.clone(),
        };
        json!({ "scheme": scheme, "id": id, "permissions": perms.to_string() })
    };
    let acl: Vec<Value> = acl.iter().map(entry).collect();
    Ok(Json(json!({ "path": path.as_str(), "acl": acl, "stat": stat })))
}

/// Returns holders and waiters as in `zk who --json`, and workers as in `zk shards --json`.
pub(super) fn who_items(report: &WhoReport) -> Vec<Item> {
    let items = report.places.iter().flat_map(|(path, found)| match found {
        Finding::Queue(queue) => queue.contenders.iter().map(|one| queue.item(path, one)).collect(),
        Finding::Shards(workers) => vec![shards_item(path, workers)],
        Finding::Barrier(barrier) => vec![who::barrier_item(path, barrier)],
        Finding::Semaphore(semaphore) => vec![who::semaphore_item(path, semaphore)],
        Finding::Work(queue) => vec![queue.item(path)],
        Finding::Other(foreign) => foreign.items(path),
    });
    items.collect()
}

pub(super) async fn who(
    Source(source): Source,
    NodePath(path): NodePath,
    Params(query): Params<WhoQuery>,
) -> Reply<Response> {
    let report = match query.below {
        Some(false) => WhoReport::at(&source.conn, &path).await,
        _ => WhoReport::below(&source.conn, &path, MAX_PATHS, |_| {}).await,
    };
    let report = report.map_err(|err| error_reply(&err))?;
    let failed = report.failed.iter().map(|err| {
        let item = Item::default().with("path", err.path());
        item.with("kind", "incomplete").with("error", describe(err))
    });
    let found: Vec<_> =
        who_items(&report).into_iter().chain(failed).map(|it| it.to_string()).collect();
    Ok(json_text(format!("[{}]", found.join(","))))
}
