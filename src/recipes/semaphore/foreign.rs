//! Acquires a permit in Curator's and Kazoo's layouts.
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
use super::layout::{Directory, kazoo_mutex, refuse_topo_lock};
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    CreateOptions, Error, ErrorKind, Mode, Moment, Multi, Result, Version, ZkPath, if_exists,
};
use crate::recipes::common::layouts::node_names::{
    CURATOR_LEASES, CURATOR_MUTEX, curator_lease_number, distance,
};
use crate::recipes::common::watched_read::{Hint, wait_for_change};
use crate::recipes::common::{
    ContenderQueue, Guard, Layout, LockMode, LockRole, NameChoice, Token, WaitLimit, Waiter,
    check_writable, directory, explain_loss, foreign_data, loss_error, random_id, watched_read,
};
use crate::runtime::backoff;

/// How long a contender that may not wait tries to get the mutex while a permit is free.
const MUTEX_PATIENCE: Duration = Duration::from_secs(2);

impl Semaphore {
    /// Acquires one permit as Curator does.
    pub(super) async fn acquire_as_curator(&self, wait: &WaitLimit) -> Result<Guard> {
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
    pub(super) async fn acquire_as_kazoo(&self, wait: &WaitLimit) -> Result<Guard> {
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
        match found.as_ref().and_then(|found| layout.conflict(&wait.path, found)) {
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
            return queue.acquire_as_mutex(&mutex_wait).await;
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
            match queue.acquire_as_mutex(&once).await {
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

/// Fails if Kazoo has used the path.
async fn refuse_idle_kazoo(conn: &dyn Conn, wait: &WaitLimit) -> Result<()> {
    let Some(mutex) = kazoo_mutex(conn, wait).await? else { return Ok(()) };
    let why = format!("{mutex} exists, so {}", Layout::Kazoo.refusal());
    Err(wait.error(ErrorKind::BadArguments).with_detail(why))
}
