//! The layouts of a `Semaphore`: how to recognize them, and how to acquire in Curator's and Kazoo's.
//!
//! In both libraries, contenders queue for a mutex, and only its holder waits for a permit:
//!
//! ```text
//! Curator   <path>/locks/…   then create <path>/leases/_c_<id>-lease-N, and wait until it is within the limit
//! Kazoo     <path>-__lock__/…   then wait until <path> has fewer children than the limit, and create <path>/<id>
//! ```
//!
//! Both libraries call the node of a permit a *lease*. That is not this crate's [`Lease`](crate::Lease).

use std::time::Duration;

use super::Semaphore;
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::{Conn, ConnExt, Pending};
use crate::model::{
    CreateOptions, Error, ErrorKind, Mode, Moment, Multi, Node, Read, ReadReply, Result, Version,
    ZkPath, if_exists,
};
use crate::recipes::common::NodeKind::{self, SemaphoreChild};
use crate::recipes::common::layouts::node_names::{
    CURATOR_LEASES, CURATOR_MUTEX, curator_lease_number, distance,
};
use crate::recipes::common::layouts::permits::LimitRecord;
use crate::recipes::common::layouts::unknown::unknown_contenders;
use crate::recipes::common::watched_read::{self, Hint, wait_for_change};
use crate::recipes::common::{
    ContenderQueue, GrantRecord, Guard, Json, KnownName, Layout, LockMode, LockRole, NameChoice,
    Token, WaitLimit, Waiter, check_writable, directory, explain_loss, foreign_data, loss_error,
    random_id,
};
use crate::runtime::backoff;

/// How long a contender that may not wait tries to get the mutex while a permit is free.
const MUTEX_PATIENCE: Duration = Duration::from_secs(2);

/// The layouts that a semaphore can have.
const LAYOUTS: [Layout; 3] = [Layout::Native, Layout::Curator, Layout::Kazoo];

/// What a layout means for a semaphore.
impl Layout {
    /// The limit, if `data` stores one in the format of this layout.
    pub(crate) fn stored_limit(self, data: &[u8]) -> Option<u32> {
        match self {
            Layout::Native => LimitRecord::parse(data).map(|record| record.permits),
            Layout::Kazoo => zkcells_text::decode(data).ok()?.trim().parse().ok(),
            _ => None,
        }
    }

    /// The layout in whose format `data` stores a limit.
    pub(crate) fn of_limit(data: &[u8]) -> Option<Self> {
        LAYOUTS.into_iter().find(|layout| layout.stored_limit(data).is_some())
    }

    /// Explains why this layout cannot be used in the directory `found`.
    pub(crate) fn conflict(self, found: &Directory) -> Option<String> {
        // The child `locks` of the default layout would be taken for Curator's.
        let is_native = self != Layout::Native && LimitRecord::parse(&found.node.data).is_some();
        let Some(child) = SemaphoreChild.find_conflict(self, &found.names).filter(|_| !is_native)
        else {
            return self.data_conflict(&found.node.data);
        };
        // The stored limit shows that this layout is the right one.
        if child.kind == SemaphoreChild && self.stored_limit(&found.node.data).is_some() {
            return Some(format!("{child}; delete that child if it is not in use"));
        }
        // Curator's directories stay if their creator has exited first.
        let may_be_leftover = child.kind == SemaphoreChild && child.layout == Some(Layout::Curator);
        let unused =
            if may_be_leftover { ", or delete that child if it is not in use" } else { "" };
        Some(child.refusal(SemaphoreChild) + unused)
    }

    /// Explains why this layout cannot be used in a directory with this `data`.
    pub(crate) fn data_conflict(self, data: &[u8]) -> Option<String> {
        match Self::of_limit(data) {
            Some(Self::Kazoo) if self == Self::Native => Some(String::from(
                "its data is a number, as in the kazoo layout; set it to {\"permits\":N}, or join Kazoo's \
                 clients by choosing that layout",
            )),
            Some(layout) => (layout != self).then(|| layout.refusal()),
            None if data.starts_with(b"{") && GrantRecord::from_json(data).is_some() => {
                Some("it is a queue lock; choose another path".into())
            }
            None if data == directory::GROUP_MARKER.as_bytes() => {
                Some("it is a group; choose another path".into())
            }
            None if data.is_empty() || self == Layout::Curator => None,
            None => {
                let limit = if self == Self::Native {
                    r#"{"permits":N} or {"permits":N,"override":true}, in at most 40 bytes"#
                } else {
                    "a number"
                };
                Some(format!("its data is not a limit; set it to {limit}, or choose another path"))
            }
        }
    }

    /// The message for a client that finds this layout instead of its own.
    pub(crate) fn refusal(self) -> String {
        let which = if self == Layout::Native { "the default" } else { "that" };
        format!("it has the {self} layout of a semaphore; choose {which} layout, or another path")
    }
}

/// The children and the data of a semaphore's path. The children are always read first.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) names: Vec<String>,
    pub(crate) node: Node,
}

impl Directory {
    /// Reads `dir`, in one request if the servers have multi-read. It is queued before this returns.
    pub(crate) fn read(conn: &dyn Conn, dir: &ZkPath) -> Pending<Directory> {
        let replies = conn.read_many(Directory::reads(dir)).start();
        let dir = dir.clone();
        replies.and_then(move |replies| Directory::from_replies(&dir, replies.into_iter()))
    }

    pub(crate) fn reads(dir: &ZkPath) -> [Read; 2] {
        [Read::Children(dir.clone()), Read::Get(dir.clone())]
    }

    /// Parses the `replies` to [`reads`](Self::reads).
    pub(crate) fn from_replies(
        dir: &ZkPath,
        mut replies: impl Iterator<Item = Result<ReadReply>>,
    ) -> Result<Self> {
        match (replies.next().transpose()?, replies.next().transpose()?) {
            (Some(ReadReply::Children(names)), Some(ReadReply::Node(node))) => {
                Ok(Directory { names, node })
            }
            _ => Err(Error::new("read_many", dir, ErrorKind::Unexpected)),
        }
    }

    /// Reads `dir`, and watches its children and its data.
    pub(crate) async fn watch(conn: &dyn Conn, dir: &ZkPath) -> Result<(Self, Vec<Hint>)> {
        let children = watched_read::children(conn, dir.clone());
        let data = watched_read::get(conn, dir.clone());
        let (children, on_children) = children.await?;
        let (node, on_data) = data.await?;
        Ok((Directory { names: children.names, node }, vec![on_children, on_data]))
    }
}

/// Stores Kazoo's `limit` in the directory `found`, which has no data, unless another client is first.
async fn store_kazoo_limit(
    conn: &dyn Conn,
    wait: &WaitLimit,
    limit: u32,
    found: &Directory,
) -> Result<()> {
    refuse_topo_lock(conn, wait, found).await?;
    match conn.set(&wait.path, limit.to_string(), Version::Exact(found.node.stat.version)).await {
        Err(err) if err.kind() != ErrorKind::BadVersion => Err(err),
        _ => Ok(()),
    }
}

/// Fails if `found` has a contender in `Layout::VitessTopo`. Its name is a bare number, so only its stat identifies it.
async fn refuse_topo_lock(conn: &dyn Conn, wait: &WaitLimit, found: &Directory) -> Result<()> {
    let is_number = |name: &&String| NodeKind::of_name(name) == Some(NodeKind::BareNumber);
    let numbers: Vec<String> = found.names.iter().filter(is_number).cloned().collect();
    let contenders = unknown_contenders(conn, &wait.path, &numbers).await?;
    let Some(child) = contenders.first().and_then(|one| KnownName::parse(one.path.name())) else {
        return Ok(());
    };
    Err(wait.error(ErrorKind::BadArguments).with_detail(child.refusal(SemaphoreChild)))
}

/// The directory of Kazoo's mutex, if it exists. On a path that already existed, Kazoo leaves nothing else.
async fn kazoo_mutex(conn: &dyn Conn, wait: &WaitLimit) -> Result<Option<ZkPath>> {
    let Some(mutex) = Layout::Kazoo.mutex_dir(&wait.path) else { return Ok(None) };
    match conn.exists(&mutex).await {
        Err(err) if matches!(err.kind(), ErrorKind::NoAuth | ErrorKind::UnknownCell) => Ok(None),
        found => Ok(found?.map(|_| mutex)),
    }
}

/// Fails if Kazoo has used the path.
async fn refuse_idle_kazoo(conn: &dyn Conn, wait: &WaitLimit) -> Result<()> {
    let Some(mutex) = kazoo_mutex(conn, wait).await? else { return Ok(()) };
    let why = format!("{mutex} exists, so {}", Layout::Kazoo.refusal());
    Err(wait.error(ErrorKind::BadArguments).with_detail(why))
}

impl Semaphore {
    /// Acquires one permit as Curator does.
    pub(crate) async fn acquire_as_curator(&self, wait: &WaitLimit) -> Result<Guard> {
        let layout = Layout::Curator;
        let found = self.checked_directory(&self.queue.conn, wait, layout).await?;
        if found.is_some_and(|found| found.names.is_empty()) {
            refuse_idle_kazoo(&self.queue.conn, wait).await?;
        }
        let mutex = self.acquire_mutex(wait, layout).await?;
        // A client of another layout that arrives from now on sees the mutex. An earlier one is seen here.
        if let Err(err) = self.checked_directory(&mutex.conn, wait, layout).await {
            if err.kind() == ErrorKind::BadArguments {
                // The mutex's empty directory would make that client refuse the path, so it is deleted. If that fails,
                // the other client's error explains the conflict.
                let _ = mutex.release().await;
                let dir = wait.path.child(CURATOR_MUTEX);
                if foreign_data::is_disposable(&self.queue.conn, &dir, 0).await {
                    let _ = self.queue.conn.delete(&dir, Version::Exact(0)).await;
                }
            }
            return Err(err);
        }
        let (leases, leases_wait) =
            self.queue_in(wait.path.child(CURATOR_LEASES), Layout::Curator, wait);
        let dir = &leases_wait.path;
        let stem = |id: &str| Ok(format!("_c_{id}-lease-"));
        let (mut waiter, first, _) =
            leases.enter_as(&leases_wait, stem, |conn| conn.children(dir).start()).await?;
        let own = curator_lease_number(waiter.path.name()).unwrap_or(0);
        // Curator counts all children. A later lease counts this one, so the mutex is not needed for safety.
        let is_ahead = |name: &&String| {
            curator_lease_number(name).is_none_or(|other| distance(other, own) > 0)
        };
        // The first listing has no watch, because a contender that finds a free permit needs none.
        let mut listing = first.map(|children| (children, None));
        loop {
            match listing {
                Ok((children, _)) if !children.names.iter().any(|it| it == waiter.path.name()) => {
                    waiter.own_node.confirm_gone();
                    return Err(waiter.why_missing().await);
                }
                Ok((children, _))
                    if self.has_room(children.names.iter().filter(is_ahead).count()) =>
                {
                    return into_permit(waiter, mutex).await;
                }
                Ok(_) if !wait.may_wait => {
                    waiter.delete_node().await;
                    return Err(give_up(mutex, wait).await);
                }
                // It must wait, so it lists again with a watch.
                Ok((_, None)) => {}
                Ok((_, Some(hint))) => {
                    wait.set_wait_reason(format!("the limit of {} is reached", self.limit));
                    let due = async {
                        Hint::due(hint).await;
                        Ok(())
                    };
                    waiter.until(due).await?;
                }
                Err(err) => waiter.pause_after(err).await?,
            }
            let watched = watched_read::children(&waiter.conn, dir.clone()).await;
            listing = watched.map(|(children, hint)| (children, Some(hint)));
        }
    }

    /// Acquires one permit as Kazoo does.
    pub(crate) async fn acquire_as_kazoo(&self, wait: &WaitLimit) -> Result<Guard> {
        self.kazoo_directory(&self.queue.conn, wait).await?;
        let mutex = self.acquire_mutex(wait, Layout::Kazoo).await?;
        let conn = mutex.conn.clone();
        let session = mutex.session().clone();
        match self.wait_for_kazoo_lease(mutex, wait).await {
            Err(err) => Err(explain_loss(&conn, &session, err).await),
            acquired => acquired,
        }
    }

    /// Waits for a permit as the holder of Kazoo's `mutex`.
    async fn wait_for_kazoo_lease(&self, mutex: Guard, wait: &WaitLimit) -> Result<Guard> {
        let dir = &wait.path;
        let conn = mutex.conn.clone();
        let session = mutex.session().clone();
        // The first attempt sets no watch, because a contender that finds a free permit needs none.
        let mut is_watching = false;
        loop {
            if let Some(loss) = mutex.loss() {
                return Err(loss_error(wait.op, mutex.path(), loss));
            }
            let watched = if is_watching { Some(Directory::watch(&conn, dir).await) } else { None };
            let failed = match watched {
                Some(Ok((found, hints))) if !self.has_room(found.names.len()) => {
                    wait.set_wait_reason(format!("the limit of {} is reached", self.limit));
                    tokio::select! {
                        _ = mutex.lost() => {}
                        () = wait_for_change(&session, hints) => {}
                    }
                    continue;
                }
                Some(Err(err)) if err.kind() == ErrorKind::NoNode => {
                    return Err(wait.error(ErrorKind::Revoked));
                }
                Some(Err(err)) => Some(err),
                None | Some(Ok(_)) => match self.create_kazoo_lease(&mutex, wait).await {
                    Ok(Some(waiter)) => return into_permit(waiter, mutex).await,
                    Ok(None) if !wait.may_wait => return Err(give_up(mutex, wait).await),
                    Ok(None) => None,
                    Err(err) => Some(err),
                },
            };
            if let Some(err) = failed {
                wait.pause_after(&conn, err).await?;
            }
            is_watching = true;
        }
    }

    /// Creates a Kazoo lease, if there is room for it.
    async fn create_kazoo_lease(&self, mutex: &Guard, wait: &WaitLimit) -> Result<Option<Waiter>> {
        let conn = &mutex.conn;
        let session = mutex.session();
        if !self.has_room(self.kazoo_directory(conn, wait).await?.names.len()) {
            return Ok(None);
        }
        let id = random_id();
        let options = CreateOptions::from(Mode::Ephemeral)
            .with_acl(self.queue.acl.clone())
            .with_id(id.as_str());
        // The count is valid only while this client holds the mutex.
        let steps = Multi::new().check(mutex.path(), Version::Any).create(
            wait.path.child(&id),
            self.queue.node_data(&id),
            options,
        );
        match Waiter::new(conn, session, wait, OwnedNode::create_last(conn, session, steps)).await {
            Err(err) if err.kind() == ErrorKind::NoNode => Err(wait.error(ErrorKind::Revoked)),
            created => created.map(Some),
        }
    }

    /// Reads the directory of Kazoo's leases. Creates it and stores the limit if necessary.
    async fn kazoo_directory(&self, conn: &dyn Conn, wait: &WaitLimit) -> Result<Directory> {
        let layout = Layout::Kazoo;
        loop {
            let Some(found) = self.checked_directory(conn, wait, layout).await? else {
                let limit = self.limit.to_string();
                let acl = &self.queue.acl;
                directory::make(conn, &wait.path, limit, acl, Mode::Persistent).await?;
                continue;
            };
            match layout.stored_limit(&found.node.data) {
                Some(stored) if stored == self.limit => return Ok(found),
                Some(stored) => {
                    return Err(wait.error(ErrorKind::BadArguments).with_detail(format!(
                        "its limit is {stored}, not {}; all clients with the kazoo layout need the same limit",
                        self.limit
                    )));
                }
                // Kazoo's clients have a limit that they did not store, and would refuse a different one.
                None if kazoo_mutex(conn, wait).await?.is_some() => return Ok(found),
                None => match store_kazoo_limit(conn, wait, self.limit, &found).await {
                    Err(err) if err.kind() != ErrorKind::OutcomeUnknown => return Err(err),
                    // The next read shows which limit was stored, if any.
                    _ => {}
                },
            }
        }
    }

    /// Reads the directory, and refuses it if it does not have `layout`. `None` if it is missing.
    async fn checked_directory(
        &self,
        conn: &dyn Conn,
        wait: &WaitLimit,
        layout: Layout,
    ) -> Result<Option<Directory>> {
        check_writable(conn, &wait.path).await?;
        let found = if_exists(Directory::read(conn, &wait.path).await)?;
        match found.as_ref().and_then(|found| layout.conflict(found)) {
            Some(why) => Err(wait.error(ErrorKind::BadArguments).with_detail(why)),
            None => Ok(found),
        }
    }

    /// Acquires the mutex. Even a contender that may not wait tries again while a permit is free, because the
    /// holder of the mutex is then about to release it.
    async fn acquire_mutex(&self, wait: &WaitLimit, layout: Layout) -> Result<Guard> {
        let dir = layout.mutex_dir(&wait.path).ok_or_else(|| wait.error(ErrorKind::BadPath))?;
        let (queue, mutex_wait) = self.queue_in(dir, layout, wait);
        if wait.may_wait {
            return queue.acquire(&mutex_wait).await;
        }
        let leases = match layout {
            Layout::Curator => wait.path.child(CURATOR_LEASES),
            _ => wait.path.clone(),
        };
        let deadline = Moment::after(MUTEX_PATIENCE);
        let mut conflicts = 0;
        while !deadline.is_past() {
            // Each attempt has its own limit, because a timeout that is recorded in `wait` would end the whole call.
            let mut once = WaitLimit::none(wait.op, mutex_wait.path.clone());
            once.may_wait = false;
            match queue.acquire(&once).await {
                Err(_) if once.has_waited() => conflicts += 1,
                acquired => return acquired,
            }
            let holders = if_exists(self.queue.conn.children(&leases).await)?;
            if !self.has_room(holders.map_or(0, |holders| holders.names.len())) {
                return Err(wait.set_timeout_error(wait.error(ErrorKind::Timeout)));
            }
            backoff::after_conflicts(conflicts, deadline.remaining()).await;
        }
        Err(wait.set_wait_reason("another client is still acquiring"))
    }

    /// Returns the queue in another directory of this semaphore, and `wait` for that directory.
    fn queue_in(
        &self,
        dir: ZkPath,
        names: Layout,
        wait: &WaitLimit,
    ) -> (ContenderQueue, WaitLimit) {
        let mut wait = wait.clone();
        wait.path = dir.clone();
        let dir = Ok(dir);
        let names = NameChoice::new(names);
        (ContenderQueue { dir, names, role: LockRole::Lock, ..self.queue.clone() }, wait)
    }

    /// Whether a permit is free beside so many `holders`.
    fn has_room(&self, holders: usize) -> bool {
        u32::try_from(holders).is_ok_and(|holders| holders < self.limit)
    }
}

/// Releases the mutex, and returns the guard of the lease that `waiter` has created.
async fn into_permit(mut waiter: Waiter, mutex: Guard) -> Result<Guard> {
    // The permit does not depend on the mutex any more, so the result of the release does not matter.
    let _ = mutex.release().await;
    let lease = waiter.lease().await?;
    let token = Token::of(&waiter.session, LockMode::Shared, waiter.stat.czxid);
    Ok(waiter.into_guard(lease, token))
}

/// Releases the mutex, and returns a `Timeout` error.
async fn give_up(mutex: Guard, wait: &WaitLimit) -> Error {
    // An unconfirmed release continues in the background.
    let _ = mutex.release().await;
    wait.set_timeout_error(wait.error(ErrorKind::Timeout))
}
