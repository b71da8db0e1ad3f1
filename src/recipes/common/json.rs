//! `Json`: a helper trait with which recipes encode and parse the JSON data of their nodes.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A value that a recipe keeps in a node.
pub(crate) trait Json: Serialize + DeserializeOwned {
    /// Parses the data of a node; `None` if it holds something else.
    fn from_json(data: &[u8]) -> Option<Self> {
        serde_json::from_slice(data).ok()
    }

    /// Encodes the value as the data of a node.
    fn to_json(&self) -> Vec<u8> {
        // Strings and numbers always convert to JSON.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

impl<T: Serialize + DeserializeOwned> Json for T {}
