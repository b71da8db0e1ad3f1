//! What a contender of a `Semaphore` in the default layout checks and writes before it counts permits.
//!
//! Locks wait for its name, but the semaphores of Curator and Kazoo need more:
//!
//! - Curator's sees only the children `locks` and `leases`. It enters through `locks`, so the contender *closes* that
//!   node: it creates it without the permission `CREATE`. An operator can open it again, so each acquire reads its ACL.
//! - Kazoo's counts all children, and then adds its own, while it holds a mutex. A client between these two steps has
//!   missed the contender, so the contender lists that mutex before the directory.
//!
//! Nothing is written while the contender has a reason to refuse.

use super::layout::Directory;
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, Multi, Perms, Position, Read, ReadReply, Result, Stat,
    Version, ZkPath, if_exists,
};
use crate::recipes::common::layouts::judge::{OwnNode, refusal};
use crate::recipes::common::layouts::node_names::{CURATOR_LEASES, CURATOR_MUTEX, is_contender};
use crate::recipes::common::layouts::permits::LimitRecord;
use crate::recipes::common::layouts::recognition::recognize_contenders;
use crate::recipes::common::layouts::rivals::find_candidate_below;
use crate::recipes::common::{Json as _, Layout, LockRole, Waiter, if_readable};

/// The data of a closed `locks`.
const LOCKS_DATA: &str = "zkcells: this node has no CREATE permission, so that Curator's semaphore cannot hold permits here, too";
/// How often one contender closes `locks`. If it is still open then, the servers or another client undo that.
const MAX_CLOSINGS: u32 = 3;

/// The reads that are sent together with the create of a contender's node.
pub(super) struct Arrival {
    /// The number of contenders of Kazoo's mutex; `None` if its directory is missing.
    kazoo_clients: Option<usize>,
    /// The ACL and the stat of `locks`.
    locks: Result<(Vec<Acl>, Stat)>,
    found: Directory,
}

/// The state of the child `locks`.
enum Locks {
    Missing,
    /// It is childless, and no client may create a child.
    Closed,
    /// It was closed once. This is its present ACL version.
    Opened(i32),
    /// It is Curator's, or is in use.
    Foreign,
    /// This client may not read its ACL.
    Hidden,
    /// It was created or deleted between the reads.
    Changing,
}

/// The result of one look at the directory.
enum Step {
    Ready(Directory),
    ReadAgain,
}

impl Arrival {
    /// Reads `dir`. The requests are queued before this returns.
    pub(super) fn read(conn: &dyn Conn, dir: &ZkPath) -> Pending<Arrival> {
        // The sibling of a cell's root would be another cell.
        let mutex = Layout::Kazoo.mutex_dir(dir).filter(|_| !Position::of(dir).is_mount());
        // A client of either library creates its permit before it leaves its mutex, so this order cannot miss it.
        let locks = conn.acl(dir.child(CURATOR_MUTEX)).start();
        let has_mutex = mutex.is_some();
        let reads = mutex.map(Read::Children).into_iter().chain(Directory::reads(dir));
        let replies = conn.read_many(reads).start();
        let dir = dir.clone();
        Pending::new(async move {
            let mut replies = replies.await?.into_iter();
            let kazoo_clients = match has_mutex.then(|| replies.next()).flatten() {
                Some(Ok(ReadReply::Children(names))) => Some(names.len()),
                Some(Err(err)) => if_readable(Err(err))?,
                _ => None,
            };
            let found = Directory::from_replies(&dir, replies)?;
            Ok(Arrival { kazoo_clients, locks: locks.await, found })
        })
    }

    async fn locks(&self, conn: &dyn Conn, dir: &ZkPath) -> Result<Locks> {
        let is_listed = self.found.names.iter().any(|name| name == CURATOR_MUTEX);
        let (acl, stat) = match &self.locks {
            Ok(locks) if is_listed => locks,
            Ok(_) => return Ok(Locks::Changing),
            Err(err) => {
                return match err.kind() {
                    ErrorKind::NoNode if is_listed => Ok(Locks::Changing),
                    ErrorKind::NoNode => Ok(Locks::Missing),
                    ErrorKind::NoAuth => Ok(Locks::Hidden),
                    _ => Err(err.clone()),
                };
            }
        };
        Ok(if stat.num_children > 0 || stat.is_ephemeral() || stat.data_length == 0 {
            Locks::Foreign
        } else if !acl.iter().any(|entry| entry.perms.has(Perms::CREATE)) {
            Locks::Closed
        } else if has_own_locks(conn, dir).await? {
            Locks::Opened(stat.aversion)
        } else {
            Locks::Foreign
        })
    }
}

/// Checks that `waiter` may use its directory, stores `limit` if there is none, and closes `locks`.
///
/// `read` was sent with the create of its node. Returns the last read. Retries after transient errors.
///
/// # Errors
///
/// `BadArguments` if the path has an older contender of another library or recipe, another layout, or other data.
pub(super) async fn check(
    waiter: &Waiter,
    limit: u32,
    mut read: Result<Arrival>,
) -> Result<Directory> {
    let mut closings = 0;
    loop {
        let step = match read {
            Ok(arrival) => step(waiter, limit, arrival, &mut closings).await,
            Err(err) => Err(err),
        };
        match step {
            Ok(Step::Ready(found)) => return Ok(found),
            Ok(Step::ReadAgain) => {}
            Err(err) => waiter.pause_after(err).await?,
        }
        read = Arrival::read(&waiter.conn, &waiter.limit.path).await;
    }
}

async fn step(waiter: &Waiter, limit: u32, arrival: Arrival, closings: &mut u32) -> Result<Step> {
    let conn = &waiter.conn;
    let dir = &waiter.limit.path;
    if !arrival.found.names.iter().any(|name| name == waiter.path.name()) {
        // The caller reports the missing node.
        return Ok(Step::Ready(arrival.found));
    }
    let locks = arrival.locks(conn, dir).await?;
    if let Some(why) = conflict(waiter, &arrival, &locks).await? {
        return Err(refused(waiter, why));
    }
    let found = arrival.found;
    let has_limit = LimitRecord::parse(&found.node.data).is_some();
    if has_limit && matches!(locks, Locks::Closed) {
        return Ok(Step::Ready(found));
    }
    let dir_acl = matches!(locks, Locks::Missing | Locks::Opened(_)).then(|| conn.acl(dir).start());
    if !has_limit {
        store_limit(waiter, limit, found.node.stat.version).await?;
    }
    if let Some(dir_acl) = dir_acl {
        close(waiter, &locks, without_create(dir_acl.await?.0), *closings).await?;
        *closings += 1;
    }
    Ok(Step::ReadAgain)
}

/// Explains why `waiter` cannot use the directory that it has found at its `arrival`.
async fn conflict(waiter: &Waiter, arrival: &Arrival, locks: &Locks) -> Result<Option<String>> {
    let own = OwnNode::of(waiter, Layout::Native, LockRole::Permits);
    let listing = recognize_contenders(waiter, own, arrival.found.names.clone()).await?;
    if let Some(why) = refusal(own, &listing) {
        return Ok(Some(why));
    }
    // The contenders of locks that are left are younger, so they wait or refuse.
    let mut names = listing.names;
    let is_own_locks = |name: &str| name == CURATOR_MUTEX && !matches!(locks, Locks::Foreign);
    names.retain(|name| !is_contender(name) && !is_own_locks(name));
    let found = Directory { names, node: arrival.found.node.clone() };
    let why = Layout::Native.conflict(&waiter.limit.path, &found);
    Ok(why.or_else(|| mutex_conflict(&waiter.limit.path, arrival, locks)))
}

/// Explains why a client of Curator or Kazoo could enter the semaphore at `dir`.
fn mutex_conflict(dir: &ZkPath, arrival: &Arrival, locks: &Locks) -> Option<String> {
    if matches!(locks, Locks::Hidden) {
        return Some(format!(
            "this client may not read {}, which keeps Curator's semaphore out; allow that, or delete that node",
            dir.child(CURATOR_MUTEX)
        ));
    }
    let mutex = Layout::Kazoo.mutex_dir(dir)?;
    match (arrival.kazoo_clients?, Layout::Native.stored_limit(&arrival.found.node.data)) {
        // On a path that already existed, Kazoo leaves nothing but the directory of its mutex.
        (_, None) => Some(format!("{mutex} exists, so {}", Layout::Kazoo.refusal())),
        (0, _) => None,
        // Kazoo takes `locks` for the only permit. It would wait for ever, and this client would always refuse.
        (_, Some(1)) if !matches!(locks, Locks::Missing) => None,
        _ => Some(format!(
            "a client of Kazoo's semaphore waits in {mutex}; stop it, or delete the path and choose the kazoo \
             layout in all clients"
        )),
    }
}

/// Stores the first limit in the directory, which has no data at this `version`, unless another client is first.
async fn store_limit(waiter: &Waiter, limit: u32, version: i32) -> Result<()> {
    let record = LimitRecord { permits: limit, overrides: false }.to_json();
    // A node that has replaced the directory can have data at the same version.
    let write = Multi::new().check(&waiter.path, Version::Any).set(
        &waiter.limit.path,
        record,
        Version::Exact(version),
    );
    match waiter.conn.multi(write).await {
        Err(err) if err.kind() != ErrorKind::BadVersion => Err(err),
        _ => Ok(()),
    }
}

/// Creates `locks` with this `acl`, or gives it that ACL again. `earlier` counts the attempts so far.
async fn close(waiter: &Waiter, locks: &Locks, acl: Vec<Acl>, earlier: u32) -> Result<()> {
    let conn = &waiter.conn;
    let path = waiter.limit.path.child(CURATOR_MUTEX);
    let still_open = || {
        let why = "Curator's semaphore could hold permits, too";
        refused(
            waiter,
            format!("{why}, because {path} has the permission CREATE; delete that node"),
        )
    };
    if earlier >= MAX_CLOSINGS {
        return Err(still_open());
    }
    let closed = match locks {
        Locks::Opened(version) => {
            conn.set_acl(&path, acl, Version::Exact(*version)).await.map(drop)
        }
        _ => conn.create(&path, LOCKS_DATA, CreateOptions::default().with_acl(acl)).await.map(drop),
    };
    let Err(err) = closed else { return Ok(()) };
    match err.kind() {
        // The next read shows what another client has done.
        ErrorKind::NodeExists | ErrorKind::BadVersion | ErrorKind::NoNode => Ok(()),
        ErrorKind::NoAuth if matches!(locks, Locks::Opened(_)) => Err(still_open()),
        _ => Err(err),
    }
}

/// Returns the ACL of `locks` in a directory with this `acl`.
fn without_create(acl: Vec<Acl>) -> Vec<Acl> {
    let mut closed = Vec::new();
    for mut entry in acl {
        entry.perms = Perms::from_bits(entry.perms.bits() & !Perms::CREATE.bits());
        // A hidden entry cannot be copied, but its user must read the node. That reveals only `LOCKS_DATA`.
        let entry = if entry.is_hidden() { Acl::world(Perms::READ) } else { entry };
        if entry.perms != Perms::NONE && !closed.contains(&entry) {
            closed.push(entry);
        }
    }
    // An empty ACL would stand for the connection's default.
    if closed.is_empty() { vec![Acl::world(Perms::READ)] } else { closed }
}

/// Fails if a client that ignores `waiter` has arrived during its wait. `names` are the children of the directory.
pub(super) async fn check_after_wait(waiter: &Waiter, names: &[String]) -> Result<()> {
    let dir = &waiter.limit.path;
    if let Some(why) = find_candidate_below(&waiter.conn, dir, names, LockRole::Permits).await? {
        return Err(refused(waiter, why));
    }
    if !names.iter().any(|name| name == CURATOR_LEASES) {
        return Ok(());
    }
    match if_exists(waiter.conn.children(dir.child(CURATOR_LEASES)).await)? {
        Some(leases) if !leases.names.is_empty() => Err(refused(waiter, Layout::Curator.refusal())),
        _ => Ok(()),
    }
}

/// Reads `dir`, and leaves out its child `locks` if a contender has created that.
pub(super) async fn read_without_own_locks(conn: &dyn Conn, dir: &ZkPath) -> Result<Directory> {
    let mut found = Directory::read(conn, dir).await?;
    if found.names.iter().any(|name| name == CURATOR_MUTEX) && has_own_locks(conn, dir).await? {
        found.names.retain(|name| name != CURATOR_MUTEX);
    }
    Ok(found)
}

async fn has_own_locks(conn: &dyn Conn, dir: &ZkPath) -> Result<bool> {
    let node = if_readable(conn.get(dir.child(CURATOR_MUTEX)).await)?;
    Ok(node.is_some_and(|node| node.data == LOCKS_DATA))
}

fn refused(waiter: &Waiter, why: String) -> Error {
    waiter.limit.error(ErrorKind::BadArguments).with_detail(why)
}
