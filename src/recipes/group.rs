//! `Group`: processes that announce themselves with an id and data, and the list of those that are alive.
//!
//! ```text
//! <path>                      persistent; data: `{"recipe":"group"}`, if a member created it
//! <path>/<id>                 ephemeral; data: the member's       (Curator)
//! <path>/<32 hex>__party__    ephemeral; data: the id             (Kazoo)
//! ```
//!
//! A member is a [`PidNode`]. In Kazoo's layout, the digits are a hash of the id. So in both layouts, two
//! members with one id need the same node, and the first one keeps it.
//!
//! Based on Curator's `GroupMember` and Kazoo's `Party`.

use std::collections::HashSet;
use std::fmt;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha1::{Digest as _, Sha1};
use tokio::sync::watch;

use super::common::Layout;
use super::common::directory::GROUP_MARKER;
use super::common::layouts::node_kind::PARTY_SUFFIX;
use super::common::topo_paths::check_not_topo_lock;
use super::pid_node::{PidGuard, PidNode};
use super::semaphore::layout::Directory;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Acl, Error, ErrorKind, Failed, Mode, Partial, Read, ReadReply, Result, Stat, ZkPath, if_exists,
    null,
};
use crate::recipes::common::{
    KnownName, Latest, NodeKind, Released, Wait, check_writable, directory, json,
    retry_after_expiry,
};
use crate::runtime::background::check_not_forked;
use crate::tree;
use crate::view::{self, Change, State, ViewOptions, WildcardView};
use crate::wildcard::{self, IntoPattern, Pattern};

/// The limit of `set_data`. A rejoin must fit the data in a `create`, which is a larger request than a `set`.
const MAX_DATA_BYTES: usize = 1_000_000;
/// Kazoo's names start with a UUID of this size, in hexadecimal.
const KAZOO_ID_BYTES: usize = 16;
/// How many children `join` checks for being ephemeral. A sample is enough to recognize another recipe, whose path has
/// either a few directories or only persistent nodes.
const CHECKED_CHILDREN: usize = 32;
/// How many changes that have already arrived are combined into one list.
const MAX_COMBINED_CHANGES: usize = 100_000;
/// With more changed members, a new list costs less than changing the last one.
const MAX_UPDATED_MEMBERS: usize = 100;

/// Returns the recipe that a child with this `name` belongs to, if a group in `layout` must refuse it.
fn foreign_recipe(layout: Layout, name: &str) -> Option<&'static str> {
    let known = KnownName::parse(name)?;
    // In other layouts, such a name is a valid id: the ids of containers often start with 32 hexadecimal digits.
    let is_shallow_party = layout == Layout::Kazoo && known.kind == NodeKind::ShallowParty;
    let is_foreign = is_shallow_party || known.conflicts_with(NodeKind::KazooParty, layout);
    is_foreign.then_some(known.recipe)
}

/// Fails if the node at `path`, with `stat` if that is known, cannot be a member in `layout`.
fn check_member(layout: Layout, path: &ZkPath, stat: Option<&Stat>) -> Result<()> {
    if let Some(recipe) = foreign_recipe(layout, path.name()) {
        return Err(conflict_error(path, &format!("a node of {recipe}")));
    }
    if stat.is_some_and(|stat| !stat.is_ephemeral()) {
        return Err(conflict_error(path, "a persistent node, and members are ephemeral"));
    }
    if layout == Layout::Kazoo && NodeKind::of_name(path.name()) != Some(NodeKind::KazooParty) {
        return Err(conflict_error(path, "a member of Curator's GroupMember (Layout::Curator)"));
    }
    Ok(())
}

fn conflict_error(path: &ZkPath, what: &str) -> Error {
    let why = format!("this looks like {what}; use one layout and one recipe for each path");
    Error::new("members", path, ErrorKind::BadArguments).with_detail(why)
}

/// A member of a [`Group`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Its id. Members in different directories can have the same id, and so can Kazoo's own clients.
    pub id: String,
    /// Its data; empty in Kazoo's layout.
    pub data: Bytes,
    /// Its node, which also shows its cell.
    pub path: ZkPath,
    /// The stat of its node.
    pub stat: Stat,
}

impl Member {
    /// Parses the data as JSON. [`Group::join_json`] has an example.
    ///
    /// # Errors
    ///
    /// `BadData` if the data is not a valid `T`. The error has the position, and never the data.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        json::decode("members", self.path.as_str(), &self.data)
    }
}

type Members = Partial<Member>;

impl Members {
    fn add(&mut self, layout: Layout, path: ZkPath, data: Bytes, stat: Stat) {
        if let Err(error) = check_member(layout, &path, Some(&stat)) {
            return self.fail(path, error);
        }
        let (id, data) = match layout {
            Layout::Kazoo => (String::from_utf8_lossy(&data).into_owned(), Bytes::new()),
            _ => (path.name().to_owned(), data),
        };
        self.found.push(Member { id, data, path, stat });
    }

    fn fail(&mut self, prefix: ZkPath, error: Error) {
        self.failed.push(Failed { prefix, error: error.with_op("members") });
    }

    fn sorted(mut self) -> Self {
        self.found.sort_by(|a, b| a.path.cmp(&b.path));
        self
    }

    /// Replaces the member at `path` in this sorted list.
    fn replace(&mut self, path: &ZkPath, new: Option<Member>) {
        match (self.position(path), new) {
            (Ok(index), new) => drop(self.found.splice(index..=index, new)),
            (Err(index), new) => drop(self.found.splice(index..index, new)),
        }
    }

    fn position(&self, path: &ZkPath) -> Result<usize, usize> {
        self.found.binary_search_by(|member| member.path.cmp(path))
    }

    fn is_same(&self, other: &Members) -> bool {
        let key = |failed: &Failed| (failed.prefix.clone(), failed.error.kind());
        self.found == other.found && self.failed.iter().map(key).eq(other.failed.iter().map(key))
    }
}

/// A group of processes, in one directory or in all that match a pattern.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::Group;
/// use zkcells::{Cells, MetaConn};
/// let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build()?;
/// let conn = MetaConn::new(cells);
/// let me = Group::new(conn.clone(), "/zk/nyc/svc/web").join("web-7", "10.0.0.7:80").await?;
/// me.set_data("10.0.0.7:81").await?;
///
/// let members = Group::new(conn, "/zk/*/svc/web").members().await?;
/// assert_eq!((members[0].id.as_str(), &members[0].data[..]), ("web-7", &b"10.0.0.7:81"[..]));
/// me.leave().await;
/// # Ok(()) }
/// ```
///
/// A process that dies stays listed until its session expires.
///
/// # Faults
///
/// - A member has exactly one node, even after a lost request or reply.
/// - After an expiry or a deletion, lists show the member as gone until it has joined again. If another member has its
///   id by then, it is lost as `Taken`, and the other node is not changed.
/// - A member is `Suspended` while its session is disconnected. An id is [not a lock](PidGuard#no-exclusion), because a
///   member renews no lease.
/// - If another client overwrites a member's data, lists can show that data until the member has written its own again.
/// - `join` checks the layout once, before it creates its node. So if clients with different layouts join at the same
///   moment, the conflict shows only when the members are listed.
#[derive(Clone, Debug)]
#[doc(alias = "GroupMember")]
#[doc(alias = "Party")]
pub struct Group {
    conn: ScopedConn,
    dirs: Result<Pattern>,
    layout: Layout,
    jitter: Option<Duration>,
    acl: Vec<Acl>,
}

impl Group {
    /// The group at `path`, which may have wildcards, as in `/zk/*/svc/web`. No request is sent.
    pub fn new(conn: impl Conn, path: impl IntoPattern) -> Self {
        let conn = ScopedConn::for_recipe(conn);
        let dirs = path.into_pattern();
        Group { conn, dirs, layout: Layout::Curator, jitter: None, acl: Vec::new() }
    }

    /// Sets the layout, to share the group with clients of that library. Clients of one layout cannot read the other.
    ///
    /// | layout | the id of a member is | shared with |
    /// |---|---|---|
    /// | `Native`, `Curator` | the name of its node | `GroupMember` |
    /// | `Kazoo` | the data of its node, so members have no other data | `Party` |
    ///
    /// Kazoo clients that repeat an id are listed twice. Kazoo's layout refuses the path of a `ShallowParty`. The
    /// other layouts list its nodes as members, because their names are valid ids.
    #[must_use]
    pub fn with_layout(mut self, layout: Layout) -> Self {
        self.dirs = self.dirs.and_then(|dirs| {
            layout.check("group", &[Layout::Curator, Layout::Kazoo], dirs.as_str()).map(|()| dirs)
        });
        self.layout = if layout == Layout::Native { Layout::Curator } else { layout };
        self
    }

    /// Waits a random time below `jitter` before a member joins again after an expiry. 1 s by default.
    #[must_use]
    pub fn with_jitter(mut self, jitter: Duration) -> Self {
        self.jitter = Some(jitter);
        self
    }

    /// Uses `acl` for the nodes of members. It must let them read and write their own nodes.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Joins as `id` with `data`, and joins again after each session expiry.
    ///
    /// If the cell is down, it fails after one request's deadline, so that a wrong address is noticed. With
    /// [`Wait::within`], it waits for the cell until that timeout instead.
    ///
    /// If another session has `id`, it may be this process before a restart. So `join` waits for up to one and
    /// a half session timeouts for that member to disappear. It never changes the other member's node.
    ///
    /// Do not join twice at the same time with one `id` on one connection, because after a lost reply, both calls can
    /// mistake the same node for their own.
    ///
    /// # Errors
    ///
    /// - `NodeExists` if another member has `id`.
    /// - `BadArguments` if the path has wildcards or nodes of another layout, if `id` cannot be used in this
    ///   layout, or if there is `data` in Kazoo's layout.
    /// - Otherwise the errors of `children` and `create`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future deletes the node in the background.
    pub fn join<'a>(&self, id: &str, data: impl AsRef<[u8]>) -> Wait<'a, Membership> {
        let (path, contents) = match self.node_of(id, null::copy(data.as_ref())) {
            Ok((path, contents)) => (Ok(path), contents),
            Err(err) => (Err(err), Bytes::new()),
        };
        let this = self.clone();
        Wait::new("join", &path, async move |limit| {
            retry_after_expiry(&limit, || this.prepare(&limit.path)).await?;
            let mut node = PidNode::new(this.conn.clone(), &limit.path).for_member();
            if let Some(jitter) = this.jitter {
                node = node.with_jitter(jitter);
            }
            let guard =
                node.with_contents(contents).with_acl(this.acl.clone()).start(limit).await?;
            Ok(Membership { guard, layout: this.layout })
        })
    }

    /// Like [`join`](Self::join), with `value` as JSON.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let group = zkcells::recipes::Group::new(zkcells::MemoryConn::new(), "/svc/web");
    /// let me = group.join_json("web-7", &[80]).await?;
    /// assert_eq!(group.members().await?[0].json::<Vec<u16>>()?, [80]);
    /// me.set_json(&[80, 443]).await?;
    /// assert_eq!(group.members().await?[0].json::<Vec<u16>>()?, [80, 443]);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `BadData` if `value` has no JSON form. The other errors and cancel safety are the same as for `join`.
    pub fn join_json<'a, T: Serialize + ?Sized>(
        &self,
        id: &str,
        value: &T,
    ) -> Wait<'a, Membership> {
        match json::encode("join", self.dirs.as_ref().map_or("", Pattern::as_str), value) {
            Ok(data) => self.join(id, data),
            Err(err) => Wait::failed(err),
        }
    }

    /// Returns the path and the contents of a member's node.
    fn node_of(&self, id: &str, data: Bytes) -> Result<(ZkPath, Bytes)> {
        let dirs = self.dirs.as_ref().map_err(Error::clone)?;
        let refuse = |why: String| {
            Error::new("join", dirs.as_str(), ErrorKind::BadArguments).with_detail(why)
        };
        let Some(dir) = dirs.literal_path() else {
            return Err(refuse("a member joins in one place; use a path without wildcards".into()));
        };
        match self.layout {
            _ if id.is_empty() => Err(refuse("the id is empty".into())),
            Layout::Curator => match (dir.join(id), foreign_recipe(self.layout, id)) {
                (Ok(path), None) if path.name() == id => Ok((path, data)),
                (Ok(path), Some(recipe)) if path.name() == id => {
                    Err(refuse(format!("the id {id:?} looks like a node of {recipe}")))
                }
                _ => Err(refuse(format!("the id {id:?} is not a valid name for a node"))),
            },
            _ if !data.is_empty() => Err(no_data_error("join", &dir)),
            _ => {
                let hash = Sha1::digest(id);
                let hex: String =
                    hash.iter().take(KAZOO_ID_BYTES).map(|byte| format!("{byte:02x}")).collect();
                Ok((dir.child(&format!("{hex}{PARTY_SUFFIX}")), id.to_owned().into()))
            }
        }
    }

    /// Creates the directory of `member`, or checks the layout of its children.
    async fn prepare(&self, member: &ZkPath) -> Result<()> {
        check_writable(&self.conn, member).await?;
        let dir = member.parent().unwrap_or_else(ZkPath::root);
        check_not_topo_lock(&self.conn, &dir).await?;
        let Some(found) = if_exists(Directory::read(&self.conn, &dir).await)? else {
            return directory::make(&self.conn, &dir, GROUP_MARKER, &self.acl, Mode::Persistent)
                .await;
        };
        if Layout::of_limit(&found.node.data).is_some() {
            return Err(conflict_error(&dir, "a semaphore, because its data is a limit"));
        }
        let paths: Vec<ZkPath> = found.names.iter().map(|name| dir.child(name)).collect();
        let reads: Vec<Read> =
            paths.iter().take(CHECKED_CHILDREN).cloned().map(Read::Exists).collect();
        let replies = self.conn.read_many(reads).await?;
        paths.iter().enumerate().try_for_each(|(index, path)| match replies.get(index) {
            Some(Ok(ReadReply::Exists(stat))) => check_member(self.layout, path, stat.as_ref()),
            _ => check_member(self.layout, path, None),
        })
    }

    /// Lists all members, sorted by path. A directory that does not exist has none.
    ///
    /// # Errors
    ///
    /// Any error that makes the list incomplete: an unreachable cell, `NoAuth`, or `BadArguments` for a node of another
    /// layout. In these cases, [`available_members`](Self::available_members) returns the members that can be read.
    pub async fn members(&self) -> Result<Vec<Member>> {
        self.available_members().await?.complete()
    }

    /// Lists the members that can be read, sorted by path, and the parts of the group that cannot: unreachable cells,
    /// unreadable nodes and nodes of another layout.
    ///
    /// # Errors
    ///
    /// `BadPattern`. All other errors are in [`Partial::failed`].
    pub async fn available_members(&self) -> Result<Partial<Member>> {
        let pattern = self.member_pattern()?;
        let conn = ScopedConn::new(self.conn.clone());
        let conn = if pattern.spans_cells() { conn.failing_fast() } else { conn };
        let pattern = pattern.without_repeated_cell(&conn).await;
        let resolved = wildcard::resolve::expand(&conn, &pattern).await;
        let mut members = Members::default();
        resolved.failed.into_iter().for_each(|failed| members.fail(failed.prefix, failed.error));
        let entries = tree::scan::read_entries(
            &conn,
            resolved.found.iter().cloned().map(Read::Get).collect(),
        )
        .await;
        let mut failed_dirs = HashSet::new();
        for (path, entry) in resolved.found.into_iter().zip(entries) {
            match entry {
                Ok(entry) => members.add(self.layout, path, entry.data, entry.stat),
                // It has left since the listing.
                Err(err) if err.kind() == ErrorKind::NoNode => {}
                Err(err) if err.kind() == ErrorKind::NoAuth => members.fail(path, err),
                Err(err) => {
                    let dir = path.parent().unwrap_or(path);
                    if failed_dirs.insert(dir.clone()) {
                        members.fail(dir, err);
                    }
                }
            }
        }
        Ok(members.sorted())
    }

    /// Follows the members in the background; [`LiveMembers::ready`] waits for the first reads.
    ///
    /// It needs one recursive watch in each cell, which servers before 3.6 do not have.
    ///
    /// # Errors
    ///
    /// `BadPattern`. All other errors are in [`Partial::failed`].
    pub fn follow(&self) -> Result<LiveMembers> {
        let view = view::watch(self.conn.clone(), self.member_pattern()?, ViewOptions::default())?;
        let mut unread = Members::default();
        unread.fail(ZkPath::root(), still_reading(&ZkPath::root()));
        let (sender, latest) = watch::channel(Arc::new(unread));
        let publisher = Arc::new(Publisher { layout: self.layout, sender, turn: Mutex::new(()) });
        let weak_publisher = Arc::downgrade(&publisher);
        view::task::spawn(publisher.run(view.clone()));
        Ok(LiveMembers { latest: Latest::new(latest), view, publisher: weak_publisher })
    }

    fn member_pattern(&self) -> Result<Pattern> {
        let dirs = self.dirs.as_ref().map_err(|err| err.clone().with_op("members"))?;
        Pattern::new(format!("{}/*", dirs.as_str().trim_end_matches('/')))
    }
}

fn no_data_error(op: &'static str, path: &ZkPath) -> Error {
    let why = "members of Kazoo's Party have only an id; use no data, or Layout::Curator";
    Error::new(op, path, ErrorKind::BadArguments).with_detail(why)
}

/// This process's membership in a [`Group`]. It lasts until it is dropped.
///
/// After a session expiry or a deletion, its node is created again with the latest data. If another member has
/// taken the id by then, the membership is [lost](PidGuard::lost). It dereferences to the guard of its node.
///
/// Curator's `GroupMember` overwrites the data of a member with its id. A membership then logs a warning,
/// and writes its own data again.
#[derive(Debug)]
#[must_use = "dropping it leaves the group"]
pub struct Membership {
    guard: PidGuard,
    layout: Layout,
}

impl Membership {
    /// Replaces the data, also for later rejoins. Use [`Wait`] to set a timeout.
    ///
    /// It retries after lost replies, and waits while the member rejoins. If another client deletes the node and
    /// creates its own during this call, that node can be overwritten: servers compare only versions.
    ///
    /// # Errors
    ///
    /// `BadArguments` in Kazoo's layout, `TooLarge` above 1,000,000 bytes, and `Revoked` if the membership is
    /// lost. Otherwise the errors of `set` that a retry cannot fix.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the member has the old data or the new data.
    pub fn set_data(&self, data: impl AsRef<[u8]>) -> Wait<'_, ()> {
        let data = null::copy(data.as_ref());
        let path = match self.layout {
            Layout::Curator if data.len() > MAX_DATA_BYTES => {
                let why = format!("a member has at most {MAX_DATA_BYTES} bytes of data");
                Err(Error::new("set_data", self.path(), ErrorKind::TooLarge).with_detail(why))
            }
            Layout::Curator => Ok(self.path().clone()),
            _ => Err(no_data_error("set_data", self.path())),
        };
        Wait::with_end("set_data", &path, async move |limit, end| {
            tokio::select! {
                biased;
                written = self.guard.write(data, &limit) => written,
                never = self.guard.report_suspension(&limit) => match never {},
                // The task of the node may be sending the write.
                err = end => Err(err.after_write()),
            }
        })
    }

    /// Like [`set_data`](Self::set_data), with `value` as JSON.
    ///
    /// # Errors
    ///
    /// `BadData` if `value` has no JSON form. The other errors and cancel safety are the same as for `set_data`.
    pub fn set_json<T: Serialize + ?Sized>(&self, value: &T) -> Wait<'_, ()> {
        match json::encode("set_data", self.path().as_str(), value) {
            Ok(data) => self.set_data(data),
            Err(err) => Wait::failed(err),
        }
    }

    /// Leaves the group, so that the id is free at once. The same as [`PidGuard::release`].
    pub async fn leave(self) -> Released {
        self.guard.release().await
    }
}

impl Deref for Membership {
    type Target = PidGuard;

    fn deref(&self) -> &PidGuard {
        &self.guard
    }
}

/// The changing list of the members of a [`Group`]. It follows the servers until its last clone is dropped.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// let group = zkcells::recipes::Group::new(zkcells::MemoryConn::new(), "/svc/web");
/// let mut lists = group.follow()?;
/// assert!(lists.next().await.unwrap().complete()?.is_empty());
/// let _me = group.join("web-7", "").await?;
/// assert_eq!(lists.next().await.unwrap().complete()?[0].id, "web-7");
///
/// // A request handler needs only a shared reference, or a clone.
/// assert_eq!(lists.get().found.len(), 1);
/// # Ok(()) }
/// ```
///
/// A cell that is unreachable or still being read is in [`Partial::failed`], and keeps its last known members. Like any
/// [view](crate::view), the list lags behind the servers, and can miss members that this client has no permission to
/// read.
///
/// # Save the list for a cold start
///
/// To find backends even if their cell is down when your program starts, save the list in a file. Replace the members
/// of each cell that was read, and keep the saved members of failed cells:
///
/// ```
/// use std::collections::BTreeMap;
/// use std::fs;
/// use std::path::Path;
///
/// use zkcells::recipes::{Group, Member};
/// use zkcells::{BoxError, MemoryConn, Partial, ZkPath};
///
/// /// The addresses of the members, by their paths.
/// type Backends = BTreeMap<String, String>;
///
/// fn load(file: &Path) -> Option<Backends> {
///     serde_json::from_slice(&fs::read(file).ok()?).ok()
/// }
///
/// fn update(backends: &mut Backends, list: &Partial<Member>, file: &Path) -> Result<(), BoxError> {
///     let has_failed = |path: ZkPath| list.failed.iter().any(|failed| path.is_in(&failed.prefix));
///     backends.retain(|path, _| ZkPath::new(path).is_ok_and(has_failed));
///     for member in &list.found {
///         backends.insert(member.path.to_string(), String::from_utf8_lossy(&member.data).into_owned());
///     }
///     // With a rename, a crash of the process leaves the old list or the new one.
///     fs::write(file.with_extension("new"), serde_json::to_vec(backends)?)?;
///     Ok(fs::rename(file.with_extension("new"), file)?)
/// }
///
/// #[tokio::main(flavor = "current_thread", start_paused = true)]
/// async fn main() -> Result<(), BoxError> {
///     let dir = tempfile::tempdir()?;
///     let file = dir.path().join("backends.json");
///     let conn = MemoryConn::new();
///     let _web = Group::new(conn.ensemble().connect(), "/web").join("web-7", "10.0.0.7:80").await?;
///     for _start in ["with the cell", "without it"] {
///         let mut backends = load(&file).unwrap_or_default();
///         let mut lists = Group::new(conn.clone(), "/web").follow()?;
///         // A service uses `backends` at once, and calls `update` for each list.
///         update(&mut backends, &lists.next().await.ok_or("closed")?, &file)?;
///         assert_eq!(backends["/web/web-7"], "10.0.0.7:80");
///         conn.lose_connection();
///     }
///     Ok(())
/// }
/// ```
///
/// Do not simply keep the last non-empty list, because sessions expire in batches, so that list can have only a few
/// members left. Also, when a cell recovers after more than a session timeout, its members can vanish for a few
/// seconds, until they have joined again.
#[derive(Clone)]
#[must_use = "members are followed only while this exists"]
pub struct LiveMembers {
    latest: Latest<Arc<Members>>,
    view: WildcardView,
    /// Weak, so that `latest` ends with the publisher's task.
    publisher: Weak<Publisher>,
}

impl LiveMembers {
    /// Waits until each cell has been read or has failed, and returns the list's [`Partial::failed`].
    ///
    /// Afterwards, [`get`](Self::get) has the members of every cell that was read. A cell that is down delays this
    /// call as much as it delays [`WildcardView::ready`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let group = zkcells::recipes::Group::new(zkcells::MemoryConn::new(), "/svc/web");
    /// let _me = group.join("web-7", "").await?;
    /// let members = group.follow()?;
    /// assert!(members.ready().await?.is_empty());
    /// assert_eq!(members.get().found[0].id, "web-7");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The error of the first cell, if no cell could be read. After an outage, the list still fills when a cell
    /// recovers.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn ready(&self) -> Result<Vec<Failed>> {
        let ready = self.view.ready().await;
        // The task may not have seen the last changes yet. In the child of a `fork`, it may hold the lock forever.
        if let Some(publisher) = self.publisher.upgrade().filter(|_| check_not_forked().is_ok()) {
            publisher.publish(&self.view);
        }
        ready.map_err(|err| err.with_op("members"))?;
        Ok(self.get().failed.clone())
    }

    /// Returns the current list. No I/O.
    ///
    /// Until [`next`](Self::next) has its first list, the result is empty, with a `Timeout` in [`Partial::failed`].
    pub fn get(&self) -> Arc<Partial<Member>> {
        let has_ended = self.latest.has_changed().is_err();
        let mut members = self.latest.borrow().clone();
        // The task has stopped or has stayed in the parent of a fork, so the list must not look current.
        if (has_ended && members.failed.is_empty()) || check_not_forked().is_err() {
            let closed = Error::new("members", "/", ErrorKind::Closed);
            Arc::make_mut(&mut members).fail(ZkPath::root(), closed);
        }
        members
    }

    /// Returns the current list on the first call, and waits for a change on later calls. A clone starts at the
    /// position of its original.
    ///
    /// The first list comes when one cell has been read or has failed, so call [`ready`](Self::ready) first if you need
    /// all cells. If no cell matches, only `ready` gives a first list, which is empty.
    /// Returns `None` after the list with a final error, such as `Closed`.
    ///
    /// Each result is a copy of the whole list, for all changes since the last call. [`get`](Self::get) copies nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no change.
    pub async fn next(&mut self) -> Option<Partial<Member>> {
        StreamExt::next(self).await
    }
}

impl Stream for LiveMembers {
    type Item = Partial<Member>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Members>> {
        // The list is copied after the channel's lock is released.
        self.latest.poll_new(cx, Arc::clone).map(|members| members.map(Arc::unwrap_or_clone))
    }
}

fn still_reading(root: &ZkPath) -> Error {
    Error::new("members", root, ErrorKind::Timeout).with_detail("it is still being read")
}

/// Turns the nodes of a view into the lists of a `LiveMembers`.
struct Publisher {
    layout: Layout,
    sender: watch::Sender<Arc<Members>>,
    /// Held while a list is built and sent, so that an older list cannot replace a newer one.
    turn: Mutex<()>,
}

impl Publisher {
    /// Publishes each new list, until `view` ends or no `LiveMembers` is left.
    async fn run(self: Arc<Self>, view: WildcardView) {
        let mut changes = view.changes();
        // The first list waits until a cell has been read or has failed.
        let mut has_list = false;
        let ends_read = |change: &Change| matches!(change, Change::State(_, state) if !matches!(state, State::Reading));
        loop {
            let change = tokio::select! {
                change = changes.next() => change,
                () = self.sender.closed() => None,
            };
            let Some(change) = change else { return };
            let arrived = || tokio::task::unconstrained(changes.next()).now_or_never().flatten();
            let arrived = std::iter::from_fn(arrived).take(MAX_COMBINED_CHANGES);
            let mut paths = Vec::new();
            let mut needs_new_list = false;
            for change in std::iter::once(change).chain(arrived) {
                has_list |= ends_read(&change);
                needs_new_list |= matches!(change, Change::Reset(_) | Change::State(..))
                    || paths.len() == MAX_UPDATED_MEMBERS;
                paths.extend((!needs_new_list).then(|| change.path().clone()));
            }
            if has_list && (needs_new_list || !self.update(&view, &paths)) {
                self.publish(&view);
            }
        }
    }

    /// Changes the last list in place, to the members that `view` now has at `paths`. Returns `false`, and changes
    /// nothing, if that could miss a change of its failed nodes.
    fn update(&self, view: &WildcardView, paths: &[ZkPath]) -> bool {
        let _turn = self.turn.lock();
        let mut changed = Members::default();
        for (path, node) in paths.iter().filter_map(|path| Some((path, view.get(path)?))) {
            changed.add(self.layout, path.clone(), node.data, node.stat);
        }
        let stays = |Failed { prefix, error }: &Failed| {
            let is_no_member = error.kind() == ErrorKind::BadArguments;
            error.is_unavailable() || (is_no_member && !paths.contains(prefix))
        };
        if !changed.failed.is_empty() || !self.sender.borrow().failed.iter().all(stays) {
            return false;
        }
        self.sender.send_if_modified(|members| {
            let mut is_modified = false;
            for path in paths {
                let new = changed.found.iter().find(|member| member.path == *path);
                let old = members.position(path).ok().and_then(|index| members.found.get(index));
                if new != old {
                    Arc::make_mut(members).replace(path, new.cloned());
                    is_modified = true;
                }
            }
            is_modified
        });
        true
    }

    /// Sends the members that `view` has now, unless the last list is the same.
    fn publish(&self, view: &WildcardView) {
        let _turn = self.turn.lock();
        let nodes = view.nodes();
        let mut members = Members::default();
        for failed in nodes.failed {
            members.fail(failed.prefix, failed.error);
        }
        for (path, node) in nodes.found {
            members.add(self.layout, path, node.data, node.stat);
        }
        let members = members.sorted();
        if !self.sender.borrow().is_same(&members) {
            self.sender.send_replace(Arc::new(members));
        }
    }
}

impl fmt::Debug for LiveMembers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveMembers")
            .field("members", &self.get().found.len())
            .finish_non_exhaustive()
    }
}
