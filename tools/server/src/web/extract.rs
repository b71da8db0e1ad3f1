//! The parts of a request that handlers share: its connection to the cells, its node, and its query parameters.

use std::sync::Arc;

use axum::extract::{FromRequestParts, Path, Query};
use axum::http::StatusCode;
use axum::http::request::Parts;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use zkcells::{Auth, Cells, ZkPath};

use super::AppState;
use super::admission::HttpUser;
use super::reply::{Failure, error_reply, failure};
use super::sources::{HttpClient, HttpSource};

/// The header with a user's digest credentials: `user:password` in base64. `Authorization` has the gateway's login.
const DIGEST_HEADER: &str = "zookeeper-digest";

/// The maximum length of that header.
const MAX_DIGEST_BYTES: usize = 1024;

impl FromRequestParts<AppState> for HttpClient {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &AppState) -> Result<Self, Failure> {
        match parts.extensions.get::<HttpUser>() {
            Some(HttpUser { name: Some(name), .. }) => Ok(HttpClient::Login(name.clone())),
            Some(HttpUser { address, .. }) => Ok(HttpClient::Address(address.ip())),
            None => Err(failure(StatusCode::INTERNAL_SERVER_ERROR, "the request was not admitted")),
        }
    }
}

/// The connection with the credentials of the request, or the anonymous connection.
pub(super) struct Source(pub(super) Arc<HttpSource>);

impl FromRequestParts<AppState> for Source {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, Failure> {
        let parse = |value: &[u8]| {
            let bytes =
                STANDARD.decode(Some(value).filter(|it| it.len() <= MAX_DIGEST_BYTES)?).ok()?;
            let (user, password) = std::str::from_utf8(&bytes).ok()?.split_once(':')?;
            Some(Auth::digest(user, password))
        };
        let why = "the header ZooKeeper-Digest is invalid; expected user:password in base64";
        let auth = parts.headers.get(DIGEST_HEADER).map(|value| parse(value.as_bytes()));
        let auth = auth.map(|it| it.ok_or_else(|| failure(StatusCode::BAD_REQUEST, why)));
        let client = HttpClient::from_request_parts(parts, app).await?;
        let why = "too many different credentials are in use; try again later";
        let source = app.site.source(auth.transpose()?, client);
        source.map(Source).ok_or_else(|| failure(StatusCode::SERVICE_UNAVAILABLE, why))
    }
}

/// The node that the rest of the URL names: `nyc/app` is `/zk/nyc/app`.
pub(super) struct NodePath(pub(super) ZkPath);

impl FromRequestParts<AppState> for NodePath {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, Failure> {
        let rest = Path::<String>::from_request_parts(parts, app).await;
        let Path(rest) = rest.map_err(|err| failure(StatusCode::BAD_REQUEST, err.body_text()))?;
        ZkPath::new(format!("{}/{rest}", Cells::PREFIX))
            .map(NodePath)
            .map_err(|err| error_reply(&err))
    }
}

/// The query parameters. Unlike `Query`, it rejects them with JSON.
pub(super) struct Params<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequestParts<AppState> for Params<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &AppState) -> Result<Self, Failure> {
        let query = Query::try_from_uri(&parts.uri).map(|Query(query)| Params(query));
        query.map_err(|err| failure(StatusCode::BAD_REQUEST, err.body_text()))
    }
}
