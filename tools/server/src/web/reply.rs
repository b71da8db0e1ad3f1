//! What the replies of the HTTP API have in common: errors, and the encodings of data.

use axum::Json;
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};
use zkcells::{Error, ErrorKind};
use zkcells_change::new_acls;

/// An error status with the body `{"error": "…"}`.
pub(super) type Failure = (StatusCode, Json<Value>);

pub(super) type Reply<T> = Result<T, Failure>;

pub(super) fn failure(status: StatusCode, why: impl ToString) -> Failure {
    (status, Json(json!({ "error": why.to_string() })))
}

pub(super) fn error_reply(err: &Error) -> Failure {
    let status = match err.kind() {
        ErrorKind::NoNode | ErrorKind::UnknownCell => StatusCode::NOT_FOUND,
        ErrorKind::NoAuth => StatusCode::FORBIDDEN,
        ErrorKind::NodeExists | ErrorKind::BadVersion | ErrorKind::NotEmpty => StatusCode::CONFLICT,
        ErrorKind::BadPath
        | ErrorKind::BadPattern
        | ErrorKind::BadArguments
        | ErrorKind::BadData
        | ErrorKind::InvalidAcl
        | ErrorKind::NoChildrenForEphemerals => StatusCode::BAD_REQUEST,
        ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    failure(status, describe(err))
}

/// Returns the text of `err` without advice about the gateway's configuration, which its users cannot see.
pub(super) fn describe(err: &Error) -> String {
    match err.kind() {
        // The detail says what has become of the nodes.
        _ if err.may_have_applied() => err.to_string(),
        _ if let Some(why) = err.detail().and_then(|why| why.strip_suffix(new_acls::ADVICE)) => {
            err.clone().with_detail(format!("{why}run zk create --acl in a terminal")).to_string()
        }
        ErrorKind::UnknownCell if err.path().split('/').nth(2) == Some("local") => {
            err.clone().with_detail("this gateway does not know its local cell").to_string()
        }
        ErrorKind::UnknownCell | ErrorKind::NoCellRoot | ErrorKind::NoAuth | ErrorKind::Config => {
            Error::new(err.op(), err.path(), err.kind()).to_string()
        }
        _ => err.to_string(),
    }
}

/// The data of a node: `data` if it is text, otherwise `data_base64`.
pub(super) fn data(bytes: &Bytes) -> (&'static str, String) {
    match std::str::from_utf8(bytes) {
        Ok(text) => ("data", text.to_string()),
        Err(_) => ("data_base64", STANDARD.encode(bytes)),
    }
}

/// Returns the hash of `bytes` in hexadecimal.
pub(super) fn sha256(bytes: &[u8]) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, bytes);
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
