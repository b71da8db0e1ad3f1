//! `TypedNode`: one node whose data is a Rust value as JSON. `LiveValue` follows it.
//!
//! ```text
//! <path>    persistent; data: the value as JSON
//! ```
//!
//! A conditional write is a `retry_change`, and a `LiveValue` is a [`TreeView`] of one node.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::{Stream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tracing::{Level, warn};

use super::unknown_fields;
use super::unwritten::{self, is_unwritten};
use crate::conn::change::{ChangeOptions, retry_change};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Acl, BoxError, CreateOptions, Error, ErrorKind, IntoPath, Mode, Node, Result, Stat, Version,
    Versioned, ZkPath, if_exists,
};
use crate::recipes::common::{
    Latest, Turns, Wait, WaitLimit, directory, if_readable, json, retry_after_expiry,
    sync_for_writes,
};
use crate::runtime::background::check_not_forked;
use crate::runtime::helpers::Helpers;
use crate::runtime::reports;
use crate::view::{self, State, TreeView, ViewOptions};

/// The threads for checks, deserializers and drops. They have their own limit, so that they cannot delay a dial.
static USER_CODE: Helpers = Helpers::new(512);

type Check<T> = dyn Fn(&T) -> Result<(), BoxError> + Send + Sync;

/// A node whose data is a `T` as JSON.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::TypedNode;
/// use zkcells::{ConnExt, MemoryConn, Version};
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Config {
///     workers: u32,
/// }
///
/// let conn = MemoryConn::new();
/// let config = TypedNode::<Config>::new(conn.clone(), "/app/config");
/// let add_worker = |old: Option<Config>| Config { workers: old.unwrap_or_default().workers + 1 };
/// config.update(|old| Ok(add_worker(old))).await?;
///
/// let mut live = config.follow().await?;
/// conn.set("/app/config", r#"{"workers": "many"}"#, Version::Any).await?;
/// assert!(live.next().await.unwrap().is_err());
/// assert_eq!(live.get().workers, 1);
/// # Ok(()) }
/// ```
///
/// Data that is not a valid `T` causes a `BadData` error. The error shows the position of the problem but never the
/// data, which may be secret.
///
/// A write fails if its value could not be read back. For example, JSON encodes NaN and infinity as `null`, so an `f64`
/// with one of these values is rejected. An `Option<f64>` is written, but reads back as `None`.
///
/// # Empty nodes
///
/// Locking this path, or creating a child below it, leaves an empty node. Until that node is first written, it is
/// called *unwritten*:
///
/// - [`update`](Self::update) and `compare_and_set(None, …)` treat it as missing, unless it is ephemeral.
/// - All writes fail with `InvalidAcl` if its ACL differs from the ACL given to [`with_acl`](Self::with_acl).
/// - Reads fail with `BadData`.
///
/// # Unknown fields
///
/// An update keeps the stored fields that `T` does not know, so an older program does not erase what a newer one has
/// written. This applies to [`update`](Self::update), [`compare_and_set`](Self::compare_and_set) and
/// [`update_json`](crate::Multi::update_json). Here, `Config` does not know `zone`:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryEnsemble, recipes::TypedNode};
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Config {
///     workers: u32,
/// }
///
/// let conn = MemoryEnsemble::new().connect();
/// zkcells::tree::put(&conn, "/config", r#"{"workers":1,"zone":"a"}"#, zkcells::Mode::Persistent).await?;
/// TypedNode::new(conn.clone(), "/config").update(|_| Ok(Config { workers: 2 })).await?;
/// assert_eq!(conn.get("/config").await?.data, r#"{"workers":2,"zone":"a"}"#);
/// # Ok(()) }
/// ```
///
/// If zkcells cannot tell where an unknown field belongs after your update, the write fails with `BadData` and changes
/// nothing. That happens mostly when you edit an array element that has unknown fields, or move such an object to
/// another key. To avoid it, let your type hold its unknown fields in a `#[serde(flatten)]` map. The
/// [details](Self#details-of-unknown-fields) are listed below.
///
/// # Concurrent updates
///
/// Give each task a clone, because clones take turns in [`update`](Self::update) instead of conflicting.
/// [`compare_and_set`](Self::compare_and_set) and a [`set`](Self::set) of an existing node do not wait for a turn, so
/// they can overtake updates.
///
/// # Start during an outage
///
/// With a timeout, [`follow`](Self::follow) waits for a cell that is down:
///
/// ```
/// use std::time::Duration;
///
/// use zkcells::MemoryEnsemble;
/// use zkcells::recipes::TypedNode;
///
/// #[tokio::main(flavor = "current_thread", start_paused = true)]
/// async fn main() -> zkcells::Result<()> {
///     let conn = MemoryEnsemble::from_json(r#"{"/app/workers": "4"}"#)?.connect();
///     let workers = TypedNode::<u32>::new(conn.clone(), "/app/workers");
///     conn.lose_connection();
///     assert!(workers.follow().await.unwrap_err().is_unavailable());
///
///     let following = tokio::spawn(workers.follow().within(Duration::from_secs(3600)));
///     tokio::time::sleep(Duration::from_secs(60)).await;
///     conn.accept();
///     assert_eq!(*following.await.unwrap()?.get(), 4);
///     Ok(())
/// }
/// ```
///
/// # Details of unknown fields
///
/// An update writes the new value as `T` encodes it, and then adds what `T` could not represent:
///
/// - An unknown field keeps its exact text and its path of keys, even if the update puts a new object at that path,
///   or if `T` omits the enclosing struct because it has its default value.
/// - In an array, an unknown field moves with its element, as long as that element is unchanged.
/// - An unknown field is deleted only when the update removes the option, map entry, variant or element that contains
///   it.
/// - A scalar keeps its stored value if `T` encodes it the same before and after the update. So `#[serde(other)]` does
///   not overwrite a variant that a newer program has written.
/// - Another spelling of a value that `T` knows causes no error. Examples are the alias of a variant, `+00:00` for `Z`,
///   and an old format that `T` migrates. If one of them cannot be kept, those in its array or element are written as
///   `T` spells them, and all others only if that does not suffice. A scalar is treated as a newer variant only if `T`
///   also decodes nonsense to the same value.
///
/// The write fails with `BadData` in these cases:
///
/// - The new place of an unknown field or a newer variant is unclear, as in an edited element or an edited array of
///   scalars.
/// - An unchanged object with unknown fields or newer variants moves to another key, or another object moves to its key.
///   Examples are a swap of two fields and a renamed map key. Edits that have the same result are refused, too.
/// - Keeping the field or variant would change the new value.
/// - An unknown field is inside a field that `T` reads through an `alias`.
/// - The search for unknown fields and other spellings would decode more than 256 MiB.
///
/// **Do not rename a field with `alias` while older programs still write.** They keep the new name as an unknown field,
/// and add the old one with its default, such as `null`. The newer program then fails with "duplicate field". Keep the
/// stored name with `rename` instead.
///
/// In these cases, stored data is lost or stays in its old place, without an error:
///
/// - If one update both moves and edits an object, or only copies it, the result looks like a new object. So its unknown
///   fields and newer variants stay under the old key, or are deleted with that key.
/// - If you swap equal objects or elements, their unknown fields do not move, because the JSON of the value is the same.
/// - If an internally tagged enum changes its variant, it keeps the unknown fields of the former variant, because they
///   stay under their keys.
/// - If a key has `skip_deserializing` anywhere in `T`, no stored scalar with that key is kept, in any part of the
///   value.
/// - A scalar that `T` decodes only in part, such as flags whose unknown bits it drops, looks like another spelling. So
///   it loses that part if you edit its array element.
/// - Anything else that `T` loses while decoding is overwritten, such as a newer variant in a field that `T` omits or
///   reads through an `alias`.
pub struct TypedNode<T> {
    conn: Arc<dyn Conn>,
    path: Result<ZkPath>,
    acl: Vec<Acl>,
    check: Arc<Check<T>>,
    turns: Arc<Turns>,
}

impl<T> TypedNode<T> {
    /// The node at `path`. No request is sent.
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        let conn = Arc::new(conn);
        let path = path.into_path();
        TypedNode {
            conn,
            path,
            acl: Vec::new(),
            check: Arc::new(|_| Ok(())),
            turns: Arc::default(),
        }
    }

    /// Uses `acl` if a write creates the node.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Treats values that `check` rejects as bad data, in reads and writes. The message that `check` returns becomes
    /// part of the error.
    ///
    /// For a [`LiveValue`], `check` runs on a helper thread, so a slow check delays only that value.
    #[must_use]
    pub fn with_check(
        mut self,
        check: impl Fn(&T) -> Result<(), BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.check = Arc::new(check);
        self
    }

    fn path(&self, op: &'static str) -> Result<&ZkPath> {
        self.path.as_ref().map_err(|err| err.clone().with_op(op))
    }
}

impl<T: DeserializeOwned> TypedNode<T> {
    /// Reads the value.
    ///
    /// # Errors
    ///
    /// `BadData` if the data is not a valid `T`. Otherwise the errors of `get`, such as `NoNode`.
    pub async fn get(&self) -> Result<Versioned<T>> {
        let Node { data, stat } = self.conn.get(self.path("get")?).await?;
        Ok(Versioned { value: self.decode("get", &data)?, stat, data })
    }

    /// Reads the value, and keeps it up to date in the background.
    ///
    /// If the cell is down, it fails after one request's deadline, so that a wrong address is noticed. With
    /// [`Wait::within`], it waits for the cell until that timeout instead.
    ///
    /// It needs a recursive watch, which servers before 3.6 do not have.
    ///
    /// # Errors
    ///
    /// The errors of [`get`](Self::get), because there is no good value yet, and of [`TreeView::ready`]. It does not
    /// wait for a missing node to be created; for a node that may be missing, use [`follow_or`](Self::follow_or).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub fn follow<'a>(&self) -> Wait<'a, LiveValue<T>>
    where
        T: Send + Sync + 'static,
    {
        let this = self.clone();
        Wait::new("follow", &self.path, async move |limit| {
            let read = || this.read_from_servers(&limit.path);
            let Node { data, stat } = retry_after_expiry(&limit, read).await?;
            let value = this.decode("follow", &data)?;
            let options = ViewOptions::default().with_depth(0);
            let view = TreeView::new(this.conn.clone(), &limit.path, options)?;
            until_ready(&view, &limit).await?;
            let mut follower = Follower::new(this, limit.path, Arc::new(value));
            follower.seen = Some(Ok(last_write(&stat)));
            Ok(follower.spawn(view))
        })
    }

    /// Follows a node that may be missing. While it is missing, the value is `default`, and there is no error.
    ///
    /// It returns once the node has been read or its cell has failed. A failure takes up to 2 s if the servers refuse
    /// connections, and one request's deadline if they do not respond or have no quorum.
    ///
    /// Bad data, `NoAuth` and outages do not fail the call. [`LiveValue::error`] reports them, and the value is the
    /// last good one, or else `default`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::TypedNode;
    /// use zkcells::{ConnExt, MemoryConn, Version};
    /// let conn = MemoryConn::new();
    /// let node = TypedNode::<u32>::new(conn.clone(), "/app/rate_limit");
    /// let mut limit = node.follow_or(100).await?;
    /// assert_eq!(*limit.get(), 100);
    /// node.set(&5).await?;
    /// assert_eq!(*limit.next().await.unwrap()?, 5);
    /// conn.delete("/app/rate_limit", Version::Any).await?;
    /// assert_eq!(*limit.next().await.unwrap()?, 100);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `BadPath`, `Config`, `UnknownCell`, `Closed`, and `Unsupported` for servers before 3.6.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn follow_or(&self, default: T) -> Result<LiveValue<T>>
    where
        T: Send + Sync + 'static,
    {
        let path = self.path("follow")?;
        let conn = ScopedConn::new(self.conn.clone()).failing_fast();
        let view = TreeView::new(conn, path, ViewOptions::default().with_depth(0))?;
        let default = Arc::new(default);
        let mut follower = Follower::new(self.clone(), path.clone(), default.clone());
        follower.default = Some(default);
        // The view may be reading again by the time of the update.
        while follower.seen.is_none() {
            match view.settled().await {
                State::Ended(err) => return Err(err.with_op("follow")),
                State::Down(Some(err)) if is_misconfigured(&err) => {
                    return Err(err.with_op("follow"));
                }
                _ => follower.update(&view).await,
            }
        }
        Ok(follower.spawn(view))
    }

    /// Reads the node in a specific session, which bypasses a cache. A stale read would hide that the cell is down.
    async fn read_from_servers(&self, path: &ZkPath) -> Result<Node> {
        let session = self.conn.session(path).await?;
        ScopedConn::new(self.conn.clone()).with_session(&session).get(path).await
    }

    /// Decodes `node` on a helper thread, because the check and the deserializer are user code and may block.
    async fn decode_on_helper(&self, path: &ZkPath, node: Node) -> Result<Arc<T>>
    where
        T: Send + 'static,
    {
        let typed = self.clone();
        let decoded = USER_CODE.run(move || typed.decode("follow", &node.data));
        let value = decoded.await.map_err(|_| {
            let err = Error::new("follow", path, ErrorKind::BadData);
            err.with_detail("the check or the deserializer panicked")
        })??;
        Ok(Arc::new(value))
    }

    fn decode(&self, op: &'static str, data: &[u8]) -> Result<T> {
        let path = self.path(op)?;
        let error =
            |why: BoxError| Error::new(op, path, ErrorKind::BadData).with_detail(why.to_string());
        let value = json::decode(op, path.as_str(), data)?;
        (self.check)(&value).map_err(error)?;
        Ok(value)
    }
}

impl<T: Serialize + DeserializeOwned> TypedNode<T> {
    /// Replaces all data by `value`, even bad data and unknown fields. Creates the node and its ancestors if needed.
    ///
    /// # Errors
    ///
    /// - `BadData` if `value` is not valid.
    /// - `InvalidAcl` if the node is [unwritten](Self#empty-nodes) and has a different ACL. `Unsupported` if that check
    ///   needs `who_am_i`, which servers before 3.7 lack.
    /// - The errors of [`retry_change`](crate::ConnExt::retry_change). After `OutcomeUnknown`, the value may or may not
    ///   be written.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the value may or may not be written.
    pub async fn set(&self, value: &T) -> Result<Stat> {
        let data = self.encode("set", value)?;
        let path = self.path("set")?;
        let first_write = || self.write("set", Some(&self.turns), |_| Ok(data.clone()));
        if self.may_lack_acl(path).await.map_err(|err| err.with_op("set"))? {
            return first_write().await;
        }
        match self.conn.set(path, data.clone(), Version::Any).await {
            Err(err) if err.kind() == ErrorKind::NoNode => {
                first_write().await.map_err(|later| later.after_write_if(err.may_have_applied()))
            }
            written => written,
        }
    }

    /// Writes `value` if the node was not written since it had the stat `expected`. With `None`, the node must be
    /// missing or [unwritten](Self#empty-nodes).
    ///
    /// A value that equals the current data is not written again. [Unknown fields](Self#unknown-fields) are kept, but
    /// data that is not a valid `T` is replaced.
    ///
    /// Servers compare only versions. So if the node is deleted and created again during this call, and has the
    /// same version, it is overwritten. This also applies to [`update`](Self::update).
    ///
    /// # Errors
    ///
    /// `BadVersion` if the node is not as expected. `BadData` if unknown fields cannot be kept. Otherwise the errors of
    /// [`set`](Self::set).
    ///
    /// # Cancel safety
    ///
    /// The same as for [`set`](Self::set).
    pub async fn compare_and_set(&self, expected: Option<&Stat>, value: &T) -> Result<Stat> {
        const OP: &str = "compare_and_set";
        let path = self.path(OP)?;
        let data = self.encode(OP, value)?;
        // This takes no turn, because any write ahead of it would make `expected` stale.
        self.write(OP, None, |node| {
            let node = node.filter(|node| expected.is_some() || !is_unwritten(&node.stat));
            // Versions begin again if a node is deleted and created; zxids do not.
            if node.map(|node| last_write(&node.stat)) != expected.map(last_write) {
                return Err(Error::new(OP, path, ErrorKind::BadVersion));
            }
            let Some(node) = node else { return Ok(data.clone()) };
            let Some(old) = json::parse::<T>(&node.data) else { return Ok(data.clone()) };
            let old = json::encode(OP, path.as_str(), &old)?;
            unknown_fields::keep::<T>(OP, path, &node.data, &old, &data)
        })
        .await
    }

    /// Replaces the value by the result of `compute`, and returns it with its stat. [Unknown
    /// fields](Self#unknown-fields) are kept.
    ///
    /// `compute` gets the current value, or `None` if the node is missing or [unwritten](Self#empty-nodes). It is
    /// called again after a conflicting write. An update is never applied twice. It can overwrite a node that another
    /// client deletes and creates again meanwhile; see [`compare_and_set`](Self::compare_and_set). As with
    /// `retry_change`, frequent writers can starve a distant client.
    ///
    /// Clones take turns: an update waits for the earlier updates of all clones, and stops waiting only if none of them
    /// succeeds for 10 s. That wait has no deadline, so use `tokio::time::timeout` to limit it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() {
    /// let stock = zkcells::recipes::TypedNode::<u32>::new(zkcells::MemoryConn::new(), "/stock");
    /// let sold = stock.update(|old| Ok(old.unwrap_or(0).checked_sub(1).ok_or("sold out")?)).await;
    /// assert_eq!(sold.unwrap_err().kind(), zkcells::ErrorKind::Aborted);
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of `compute`, as for [`retry_change`](crate::ConnExt::retry_change),
    /// and `BadData` if the current data is bad, or unknown fields cannot be kept. Nothing is written
    /// then. Otherwise the errors of [`set`](Self::set).
    ///
    /// # Cancel safety
    ///
    /// The same as for [`set`](Self::set).
    pub async fn update(
        &self,
        mut compute: impl FnMut(Option<T>) -> Result<T, BoxError>,
    ) -> Result<Versioned<T>> {
        const OP: &str = "update";
        let path = self.path(OP)?;
        let mut data = Vec::new();
        let written = self.write(OP, Some(&self.turns), |node| {
            let node = node.filter(|node| !is_unwritten(&node.stat));
            let old = node.map(|node| self.decode(OP, &node.data)).transpose()?;
            let old_json = old.as_ref().map(|old| json::encode(OP, path.as_str(), old));
            let new = compute(old).map_err(|err| Error::of_caller(OP, path, err))?;
            data = self.encode(OP, &new)?;
            if let Some((node, old_json)) = node.zip(old_json) {
                data = unknown_fields::keep::<T>(OP, path, &node.data, &old_json?, &data)?;
            }
            Ok(data.clone())
        });
        let stat = written.await?;
        Ok(Versioned { value: self.decode(OP, &data)?, stat, data: data.into() })
    }

    /// Whether a plain set could put a private value into an open node of a lock. Costs a request only with `with_acl`.
    async fn may_lack_acl(&self, path: &ZkPath) -> Result<bool> {
        if self.acl.is_empty() {
            return Ok(false);
        }
        // A client may be allowed to write a node that it cannot read. Such a node is not open.
        match if_readable(self.conn.exists(path).await)? {
            Some(Some(stat)) if is_unwritten(&stat) => {
                Ok(if_readable(self.conn.get(path).await)?.is_some())
            }
            found => Ok(found == Some(None)),
        }
    }

    /// Writes the result of `compute` with `retry_change`, queued in `turns` if given. Creates missing ancestors.
    async fn write(
        &self,
        op: &'static str,
        turns: Option<&Turns>,
        mut compute: impl FnMut(Option<&Node>) -> Result<Vec<u8>>,
    ) -> Result<Stat> {
        let path = self.path(op)?;
        let options = CreateOptions::from(Mode::Persistent).with_acl(self.acl.clone());
        let options = ChangeOptions::from(options).after_sync();
        let conn = ScopedConn::for_recipe(self.conn.clone());
        // This comes before the turn, so that the syncs of many updates overlap.
        sync_for_writes(&conn, path).await.map_err(|err| err.with_op(op))?;
        // The first `NoNode` takes this, so the ancestors are created at most once.
        let mut parent = path.parent().filter(|parent| !parent.is_root());
        let mut checked_acl = None;
        loop {
            // If `compute` fails, `retry_change` gets `None` and writes nothing. The error is returned unchanged.
            let mut failure = None;
            let mut needs_acl_check = false;
            let change = retry_change(&conn, path, options.clone(), |node| {
                let unwritten =
                    node.filter(|node| is_unwritten(&node.stat) && !self.acl.is_empty());
                needs_acl_check = unwritten
                    .is_some_and(|node| checked_acl != Some((node.stat.czxid, node.stat.aversion)));
                if needs_acl_check {
                    return Ok(None);
                }
                Ok(compute(node).map_err(|err| failure = Some(err)).ok())
            });
            let changed = match turns {
                Some(turns) => turns.run(change).await,
                None => change.await,
            };
            let err = match changed {
                Ok(_) if needs_acl_check => {
                    let checked = if_exists(unwritten::check_acl(&conn, path, &self.acl).await);
                    checked_acl = checked.map_err(|err| err.with_op(op))?;
                    continue;
                }
                Ok(change) => {
                    let stat = change.into_node().map(|node| node.stat).unwrap_or_default();
                    return failure.map_or(Ok(stat), Err);
                }
                Err(err) => err.with_op(op),
            };
            let Some(dir) = parent.take().filter(|_| err.kind() == ErrorKind::NoNode) else {
                return Err(err);
            };
            let made = directory::make(&conn, &dir, "", &self.acl, Mode::Persistent).await;
            made.map_err(|err| err.with_op(op))?;
        }
    }

    /// Returns `value` as JSON, if readers would accept that.
    fn encode(&self, op: &'static str, value: &T) -> Result<Vec<u8>> {
        let path = self.path(op)?;
        let data = json::encode(op, path.as_str(), value)?;
        self.decode(op, &data)?;
        Ok(data)
    }
}

impl<T> Clone for TypedNode<T> {
    fn clone(&self) -> Self {
        TypedNode {
            conn: self.conn.clone(),
            path: self.path.clone(),
            acl: self.acl.clone(),
            check: self.check.clone(),
            turns: self.turns.clone(),
        }
    }
}

impl<T> fmt::Debug for TypedNode<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedNode").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Turns the states of a view of one node into the values of a `LiveValue`.
struct Follower<T> {
    node: TypedNode<T>,
    path: ZkPath,
    /// The value while the node is missing. Without it, that is an error.
    default: Option<Arc<T>>,
    /// The write that was seen last, or the kind of error that hides the node.
    seen: Option<Result<(i64, i64), ErrorKind>>,
    latest: watch::Sender<LastGood<T>>,
}

impl<T: DeserializeOwned + Send + Sync + 'static> Follower<T> {
    fn new(node: TypedNode<T>, path: ZkPath, first: Arc<T>) -> Self {
        let latest = watch::Sender::new(LastGood { value: first, error: None });
        Follower { node, path, default: None, seen: None, latest }
    }

    /// Follows `view` in the background. The current value and error count as seen.
    fn spawn(mut self, view: TreeView) -> LiveValue<T> {
        let live =
            LiveValue { path: self.path.clone(), latest: Latest::new(self.latest.subscribe()) };
        view::task::spawn(async move {
            self.run(view).await;
            // The `Drop` of the last value is user code.
            drop_on_helper(self).await;
        });
        live
    }

    /// Publishes each state of `view`, until the view ends or no `LiveValue` is left.
    async fn run(&mut self, view: TreeView) {
        let mut changes = view.changes();
        loop {
            tokio::select! {
                change = changes.next() => if change.is_none() { return },
                () = self.latest.closed() => return,
            }
            self.update(&view).await;
        }
    }

    /// Publishes the current state of `view`, unless that was done before or the view is being read.
    async fn update(&mut self, view: &TreeView) {
        let error = |kind| Error::new("follow", &self.path, kind);
        let node = match view.state() {
            State::Reading => return,
            State::Down(err) => Err(err.unwrap_or_else(|| error(ErrorKind::ConnectionLoss))),
            State::Ended(err) => Err(err),
            State::Partial(_) => Err(error(ErrorKind::NoAuth)),
            // The nodes of a view change before its state.
            State::Live if !view.unreadable().is_empty() => Err(error(ErrorKind::NoAuth)),
            State::Live => view.get(&self.path).ok_or_else(|| error(ErrorKind::NoNode)),
        };
        let current = node.as_ref().map(|node| last_write(&node.stat)).map_err(Error::kind);
        if self.seen.replace(current) == Some(current) {
            return;
        }
        let value = match node {
            Ok(node) => self.node.decode_on_helper(&self.path, node).await,
            Err(err) if err.kind() == ErrorKind::NoNode => self.default.clone().ok_or(err),
            Err(err) => Err(err),
        };
        match value {
            Ok(value) => {
                drop_on_helper(self.latest.send_replace(LastGood { value, error: None })).await
            }
            Err(err) => {
                // The connection reports its own outages.
                if !err.is_unavailable() && err.kind() != ErrorKind::Closed {
                    let reason = err.clone();
                    reports::send(Level::WARN, move || {
                        warn!(target: "zkcells::recipes", %reason, "last good value or default kept");
                    });
                }
                self.latest.send_modify(|latest| latest.error = Some(err));
            }
        }
    }
}

/// Whether `err` shows a mistake in the configuration, which a default value must not hide.
fn is_misconfigured(err: &Error) -> bool {
    matches!(err.kind(), ErrorKind::Config | ErrorKind::UnknownCell)
}

/// Waits until `view` is ready. An outage is recorded as the reason for the wait of `limit`.
async fn until_ready(view: &TreeView, limit: &WaitLimit) -> Result<()> {
    let mut changes = view.changes();
    loop {
        tokio::select! {
            biased;
            ready = view.ready() => return ready,
            Some(_) = changes.next() => if matches!(view.state(), State::Down(_)) {
                limit.set_outage_reason(None);
            },
        }
    }
}

/// Drops `value` on a helper thread, so that a slow `Drop` does not freeze all views.
async fn drop_on_helper(value: impl Send + 'static) {
    // A panic in the user's `Drop` does not affect later values.
    let _ = USER_CODE.run(move || drop(value)).await;
}

/// Identifies the last write of a node. After a restore, another write can have the same zxid, but is
/// unlikely to have the same `mtime`.
fn last_write(stat: &Stat) -> (i64, i64) {
    (stat.mzxid, stat.mtime)
}

/// The last good value of a node, and why it is not the current one.
struct LastGood<T> {
    value: Arc<T>,
    error: Option<Error>,
}

/// The last good value of a [`TypedNode`]. It follows the servers until its last clone is dropped.
///
/// It keeps its value while the node has bad data, is unreadable or is unreachable. If the node is deleted, it switches
/// to its [default](TypedNode::follow_or) if it has one, and otherwise keeps its value. Like any [view](crate::view),
/// it lags behind the servers, and may skip values.
///
/// Servers send no event when an ACL changes, or for a write while this client may not read the node. The views of a
/// session [take turns](crate::view#what-a-view-shows) checking for these changes, so a single `LiveValue` notices them
/// after about 10 s.
pub struct LiveValue<T> {
    path: ZkPath,
    latest: Latest<LastGood<T>>,
}

impl<T> LiveValue<T> {
    /// The last good value. No I/O.
    pub fn get(&self) -> Arc<T> {
        self.latest.borrow().value.clone()
    }

    /// Why the value may be out of date: `BadData` for bad data, `NoNode`, `NoAuth`, or an error of the
    /// connection. No I/O.
    ///
    /// `None` does not prove that the value is current: newer data may still be in a slow
    /// [check](TypedNode::with_check).
    pub fn error(&self) -> Option<Error> {
        if let Err(why) = check_not_forked() {
            return Some(Error::new("follow", &self.path, ErrorKind::Closed).with_detail(why));
        }
        let has_ended = self.latest.has_changed().is_err();
        let error = self.latest.borrow().error.clone();
        error.or_else(|| has_ended.then(|| Error::new("follow", &self.path, ErrorKind::Closed)))
    }

    /// Waits for a new value or a new [`error`](Self::error). When an error ends, the value is returned even if
    /// it has not changed. Returns `None` after a final error, such as `Closed`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no change.
    pub async fn next(&mut self) -> Option<Result<Arc<T>>>
    where
        T: Send + Sync + 'static,
    {
        StreamExt::next(self).await
    }
}

impl<T: Send + Sync + 'static> Stream for LiveValue<T> {
    type Item = Result<Arc<T>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.latest.poll_new(cx, |it| it.error.clone().map_or_else(|| Ok(it.value.clone()), Err))
    }
}

impl<T> Clone for LiveValue<T> {
    fn clone(&self) -> Self {
        LiveValue { path: self.path.clone(), latest: self.latest.clone() }
    }
}

impl<T> fmt::Debug for LiveValue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("LiveValue");
        fields.field("path", &self.path).field("error", &self.error()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::conn::MemoryConn;

    #[derive(Debug, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Config {
        port: u16,
        level: Option<Level>,
    }

    #[derive(Debug, Serialize, Deserialize)]
    enum Level {
        Low,
    }

    #[test]
    fn errors_explain_what_is_wrong_and_never_quote_the_data() {
        let node = TypedNode::<Config>::new(MemoryConn::new(), "/c");
        for (data, end) in [
            (r#"{"port": "hunter2"}"#, "Config at line 1 column 18: expected u16"),
            (r#"{"port": "x, expected hunter2"}"#, ": expected u16"),
            (r#"{"port": 7654321}"#, ": expected u16"),
            (r#"{"port": 1, "level": "hunter2"}"#, ": unknown variant, expected `Low`"),
            (
                r#"{"port": 1, "level": "x`, expected hunter2"}"#,
                ": unknown variant, expected `Low`",
            ),
            (r#"{"hunter2": 1}"#, "column 10"),
            ("{}", ": missing field `port`"),
            (r#"{"port": 1, "port": 7654321}"#, ": duplicate field `port`"),
            ("hunter2", "not valid JSON at line 1 column 1"),
            ("", "the data is empty, but should be JSON"),
        ] {
            let err = node.decode("get", data.as_bytes()).unwrap_err();
            assert!(err.to_string().ends_with(end), "{err}");
            let all = format!("{err:?} {err:#?}");
            assert!(!all.contains("hunter2") && !all.contains("7654321"), "{all}");
        }
    }

    #[tokio::test]
    async fn a_value_that_readers_would_reject_is_not_written() {
        let check = |ratio: &f64| if *ratio > 1.0 { Err("above 1".into()) } else { Ok(()) };
        let node = TypedNode::new(MemoryConn::new(), "/ratio").with_check(check);
        assert_eq!(node.set(&f64::NAN).await.unwrap_err().kind(), ErrorKind::BadData);
        let err = node.set(&2.0).await.unwrap_err();
        assert_eq!(err.to_string(), "set /ratio: bad data: above 1");
        assert_eq!(node.get().await.unwrap_err().kind(), ErrorKind::NoNode);
    }
}
