//! JSON as node data: the trait `Json` for the records of recipes, and `encode` and `decode` for callers' values.

use std::any::type_name;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::error::Category;

use super::{Error, ErrorKind, Result};

/// A value that a recipe keeps in a node.
pub(crate) trait Json: Serialize + DeserializeOwned {
    /// Parses the data of a node; `None` if it holds something else.
    fn from_json(data: &[u8]) -> Option<Self> {
        parse(data)
    }

    /// Encodes the value as the data of a node.
    fn to_json(&self) -> Vec<u8> {
        // Strings and numbers always convert to JSON.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

impl<T: Serialize + DeserializeOwned> Json for T {}

/// Returns `value` as JSON, or a `BadData` error of `op` on `path`.
pub(crate) fn encode<T: Serialize + ?Sized>(
    op: &'static str,
    path: &str,
    value: &T,
) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|_| {
        let why = format!("this {} has no JSON form; check its map keys", type_name::<T>());
        Error::new(op, path, ErrorKind::BadData).with_detail(why)
    })
}

/// Parses `data`; `None` if it is not a `T`.
pub(crate) fn parse<T: DeserializeOwned>(data: &[u8]) -> Option<T> {
    serde_json::from_str(&zkcells_text::decode(data).ok()?).ok()
}

/// Parses `data`, or returns a `BadData` error of `op` on `path`. The error never has the data, which may be secret.
pub(crate) fn decode<T: DeserializeOwned>(op: &'static str, path: &str, data: &[u8]) -> Result<T> {
    let failed = |why: String| Error::new(op, path, ErrorKind::BadData).with_detail(why);
    if data.is_empty() {
        return Err(failed("the data is empty, but should be JSON".into()));
    }
    let text = zkcells_text::decode(data).or(Err("the data is not valid JSON: it is not text"));
    serde_json::from_str(&text.map_err(|why| failed(why.into()))?)
        .map_err(|err| failed(describe::<T>(&err)))
}

/// Explains why data is not a `T`. Serde's messages quote the data, so only their parts about `T` are used.
fn describe<T>(err: &serde_json::Error) -> String {
    let position = format!(" at line {} column {}", err.line(), err.column());
    if err.classify() != Category::Data {
        return format!("the data is not valid JSON{position}");
    }
    let text = err.to_string();
    let text = text.strip_suffix(&position).unwrap_or(&text);
    let is_mismatch = text.starts_with("invalid type: ") || text.starts_with("invalid value: ");
    let reason = match text.rsplit_once(", expected ") {
        Some((_, expected)) if is_mismatch => format!(": expected {expected}"),
        Some((_, expected))
            if text.starts_with("unknown variant `") && !text.ends_with("no variants") =>
        {
            format!(": unknown variant, expected {expected}")
        }
        _ if text.starts_with("missing field `") || text.starts_with("duplicate field `") => {
            format!(": {text}")
        }
        _ => String::new(),
    };
    // Serde has no position for errors in buffered data, for example in a tagged enum.
    let position = if err.line() == 0 { "" } else { &position };
    format!("the data is not a valid {}{position}{reason}", type_name::<T>())
}
