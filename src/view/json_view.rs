//! `view::watch_json`: a wildcard view whose nodes are decoded from JSON.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tracing::warn;

use super::changes::Change;
use super::options::ViewOptions;
use super::watch::{WildcardView, watch};
use crate::conn::Conn;
use crate::model::{Error, Failed, Node, Partial, Result, Stat, Updates, Versioned, ZkPath};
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
///
/// If a node gets data that does not decode, for example from a newer release of your program, it keeps the last value that
/// was decoded from it. The view logs a warning once, and [`values`](Self::values) has the reason among its failures. A node
/// that is deleted and created again has no earlier value.
///
/// Only values that you ask for are decoded, so a good value that you never asked for is not kept. To keep the most
/// recent good value, call `get` after each of the [`changes`](Self::changes).
#[must_use = "nodes are followed only while this exists"]
pub struct JsonView<T> {
    nodes: WildcardView,
    decoded: Arc<Mutex<Decoded<T>>>,
}

/// What a node has decoded to.
struct Outcome<T> {
    stat: Stat,
    /// Its last good value.
    value: Option<Arc<Versioned<T>>>,
    /// Why that is not its current value.
    error: Option<Error>,
}

/// The node that was last decoded at each path.
struct Decoded<T> {
    values: HashMap<ZkPath, Arc<Outcome<T>>>,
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
        Ok(self.decode_all(Partial { found: self.nodes.nodes().found, failed }).failed)
    }

    /// Returns the last good value at `path`, if the view has that node. No I/O.
    ///
    /// # Errors
    ///
    /// `BadData` if the node does not decode and has no earlier value, and `BadPath`.
    pub fn get(&self, path: impl AsRef<str>) -> Result<Option<Arc<Versioned<T>>>> {
        let path = ZkPath::new(path)?;
        let Some(node) = self.nodes.get(&path) else { return Ok(None) };
        match &*self.decode(&path, node) {
            Outcome { value: None, error: Some(err), .. } => Err(err.clone()),
            outcome => Ok(outcome.value.clone()),
        }
    }

    /// Like [`WildcardView::nodes`]. A node that does not decode is listed as failed, with `BadData`. If it has a last
    /// good value, it is listed in `found`, too. No I/O.
    pub fn values(&self) -> Partial<(ZkPath, Arc<Versioned<T>>)> {
        self.decode_all(self.nodes.nodes())
    }

    /// Returns the changes of the nodes; see [`WildcardView::changes`]. After a change, [`get`](Self::get) returns the
    /// value of that change or a newer one.
    pub fn changes(&self) -> Updates<Change> {
        self.nodes.changes()
    }

    /// Returns the age of the stalest cell; see [`WildcardView::age`].
    pub fn age(&self) -> Duration {
        self.nodes.age()
    }

    fn decode_all(&self, nodes: Partial<(ZkPath, Node)>) -> Partial<(ZkPath, Arc<Versioned<T>>)> {
        let mut values = Partial { found: Vec::new(), failed: nodes.failed };
        for (path, node) in nodes.found {
            let Outcome { value, error, .. } = &*self.decode(&path, node);
            values.failed.extend(error.clone().map(|error| Failed { prefix: path.clone(), error }));
            values.found.extend(value.clone().map(|value| (path, value)));
        }
        values
    }

    fn decode(&self, path: &ZkPath, node: Node) -> Arc<Outcome<T>> {
        let stat = node.stat;
        if let Some(known) = self.decoded.lock().values.get(path).filter(|it| it.stat == stat) {
            return known.clone();
        }
        // This is the user's code, so it must not hold up other readers.
        let result = Versioned::decode("watch", path, node).map(Arc::new);
        let mut decoded = self.decoded.lock();
        let earlier = decoded
            .values
            .get(path)
            .filter(|it| (it.stat.czxid, it.stat.ctime) == (stat.czxid, stat.ctime));
        let is_new_write = earlier.is_none_or(|it| it.stat.mzxid != stat.mzxid);
        let value = result.clone().ok().or_else(|| earlier?.value.clone());
        let outcome = Arc::new(Outcome { stat, value, error: result.err() });
        decoded.values.insert(path.clone(), outcome.clone());
        if decoded.values.len() > 2 * decoded.kept {
            decoded.values.retain(|path, _| self.nodes.get(path).is_some());
            decoded.kept = decoded.values.len();
        }
        drop(decoded);
        if let Some(reason) = outcome.error.as_ref().filter(|_| is_new_write) {
            warn!(target: "zkcells::view", %reason, "a node does not decode");
        }
        outcome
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
