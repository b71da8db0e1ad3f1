//! `FieldName`: the keys that lead to a field.

use std::fmt;
use std::str::FromStr;

/// The most keys in a name that a user writes.
const MAX_PARTS: usize = 100;

/// Objects that are nested deeper than this are compared as one value.
pub(super) const MAX_DEPTH: usize = 16;

/// The most bytes of all field names of a node. Each name repeats the names of the objects around it.
pub(super) const MAX_NAME_BYTES: usize = 16 << 20;

/// The name of a field: `db.pool`, `hosts.0`, or a JSON Pointer (RFC 6901) such as `/labels/app.kubernetes.io~1name`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct FieldName {
    pub(super) keys: Vec<String>,
    /// Whether it was written with dots. Each of them may separate two keys, or be a part of one.
    pub(super) is_dotted: bool,
}

impl FieldName {
    pub(super) fn exact(keys: Vec<String>) -> FieldName {
        FieldName { keys, is_dotted: false }
    }

    pub(super) fn child(&self, key: &str) -> FieldName {
        FieldName::exact(self.keys.iter().cloned().chain([key.to_owned()]).collect())
    }

    /// Like [`child`](Self::child), but subtracts the name's memory from `budget`. Returns `None` if it exceeds `budget`.
    pub(super) fn child_within(&self, key: &str, budget: &mut usize) -> Option<FieldName> {
        let keys = self.keys.iter().map(String::as_str).chain([key]);
        *budget = budget.checked_sub(keys.map(|key| size_of::<String>() + key.len()).sum())?;
        Some(self.child(key))
    }

    /// Whether `name`, as [`fields_of`](super::fields_of) returns it, is this field or is inside it. A dot in a key counts as nesting.
    pub(crate) fn contains(&self, name: &str) -> bool {
        let prefix = |name: &FieldName| name.keys.join(".") + ".";
        name.parse::<FieldName>().is_ok_and(|name| prefix(&name).starts_with(&prefix(self)))
    }

    /// Returns the name as a JSON Pointer.
    pub fn pointer(&self) -> String {
        let escaped = self.keys.iter().map(|key| key.replace('~', "~0").replace('/', "~1"));
        escaped.flat_map(|key| ["/".to_owned(), key]).collect()
    }
}

impl FromStr for FieldName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let separator = if text.starts_with('/') { '/' } else { '.' };
        if text.strip_prefix(separator).unwrap_or(text).split(separator).count() > MAX_PARTS {
            return Err(format!("a field may have at most {MAX_PARTS} parts"));
        }
        if let Some(pointer) = text.strip_prefix('/') {
            let keys = pointer.split('/').map(|key| key.replace("~1", "/").replace("~0", "~"));
            return Ok(FieldName::exact(keys.collect()));
        }
        let keys: Vec<String> =
            text.strip_prefix('.').unwrap_or(text).split('.').map(String::from).collect();
        if keys.iter().any(String::is_empty) {
            return Err(
                "expected a field such as db.pool, or a JSON Pointer such as /db/pool".into()
            );
        }
        Ok(FieldName { keys, is_dotted: true })
    }
}

impl fmt::Display for FieldName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.keys.iter().all(|key| !key.is_empty() && !key.contains(['.', '/'])) {
            return f.write_str(&self.keys.join("."));
        }
        f.write_str(&self.pointer())
    }
}
