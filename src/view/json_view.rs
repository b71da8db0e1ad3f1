//! `view::watch_json`: a wildcard view whose nodes are decoded from JSON.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::changes::Change;
use super::options::ViewOptions;
use super::watch::{WildcardView, watch};
use crate::conn::Conn;
use crate::model::{Failed, Node, Partial, Result, Stat, Updates, Versioned, ZkPath};
use crate::wildcard::IntoPattern;

/// Follows all nodes that match `pattern` as values of the type `T`. Otherwise it is like [`watch`](watch()).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::view::{self, ViewOptions};
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/ports/web": 80, "/ports/db": "?"}"#)?.connect();
/// let ports = view::watch_json::<u16>(conn, "/ports/*", ViewOptions::default())?;
/// assert_eq!(ports.ready().await?[0].prefix, "/ports/db");
/// assert_eq!(ports.get("/ports/web")?.unwrap().value, 80);
/// assert_eq!(ports.values().found.len(), 1);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// The errors of [`watch`](watch()).
pub fn watch_json<T: DeserializeOwned>(
    conn: impl Conn,
    pattern: impl IntoPattern,
    options: ViewOptions,
) -> Result<JsonView<T>> {
    let decoded = Decoded { values: HashMap::new(), kept: 0 };
    Ok(JsonView { nodes: watch(conn, pattern, options)?, decoded: Arc::new(Mutex::new(decoded)) })
}

/// The values that match a pattern, in memory. [`watch_json`] returns it, and has an example.
///
/// Each write is decoded once, on the thread that first asks for its value.
#[must_use = "nodes are followed only while this exists"]
pub struct JsonView<T> {
    nodes: WildcardView,
    decoded: Arc<Mutex<Decoded<T>>>,
}

/// The stat of a node, and what its data has decoded to.
type Outcome<T> = (Stat, Result<Arc<Versioned<T>>>);

/// The node that was last decoded at each path.
struct Decoded<T> {
    values: HashMap<ZkPath, Outcome<T>>,
    /// How many were left when those of deleted nodes were last removed.
    kept: usize,
}

impl<T: DeserializeOwned> JsonView<T> {
    /// Like [`WildcardView::ready`], but also returns the nodes that do not decode.
    ///
    /// # Errors
    ///
    /// The error of the first cell, if no cell could be read.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn ready(&self) -> Result<Vec<Failed>> {
        let failed = self.nodes.ready().await?;
        let nodes = Partial { found: self.nodes.nodes().found, failed };
        Ok(nodes.try_map(|path, node| self.decode(path, node)).failed)
    }

    /// Returns the value at `path`, if the view has that node. No I/O.
    ///
    /// # Errors
    ///
    /// `BadData` if the node does not decode, and `BadPath`.
    pub fn get(&self, path: impl AsRef<str>) -> Result<Option<Arc<Versioned<T>>>> {
        let path = ZkPath::new(path)?;
        self.nodes.get(&path).map(|node| self.decode(&path, node)).transpose()
    }

    /// Like [`WildcardView::nodes`]. A node that does not decode is listed as failed, with `BadData`. No I/O.
    pub fn values(&self) -> Partial<(ZkPath, Arc<Versioned<T>>)> {
        self.nodes.nodes().try_map(|path, node| self.decode(path, node))
    }

    /// Returns the changes of the nodes; see [`WildcardView::changes`]. After one, [`get`](Self::get) has its value or
    /// a newer one.
    pub fn changes(&self) -> Updates<Change> {
        self.nodes.changes()
    }

    /// Returns the age of the stalest cell; see [`WildcardView::age`].
    pub fn age(&self) -> Duration {
        self.nodes.age()
    }

    fn decode(&self, path: &ZkPath, node: Node) -> Result<Arc<Versioned<T>>> {
        if let Some((known, value)) = self.decoded.lock().values.get(path)
            && *known == node.stat
        {
            return value.clone();
        }
        // This is the user's code, so it must not hold up other readers.
        let stat = node.stat;
        let value = Versioned::decode("watch", path, node).map(Arc::new);
        let mut decoded = self.decoded.lock();
        decoded.values.insert(path.clone(), (stat, value.clone()));
        if decoded.values.len() > 2 * decoded.kept {
            decoded.values.retain(|path, _| self.nodes.get(path).is_some());
            decoded.kept = decoded.values.len();
        }
        value
    }
}

impl<T> Clone for JsonView<T> {
    fn clone(&self) -> Self {
        JsonView { nodes: self.nodes.clone(), decoded: self.decoded.clone() }
    }
}

impl<T> fmt::Debug for JsonView<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JsonView").field(&self.nodes).finish()
    }
}
