//! A double barrier: all parties enter together and leave together.
//!
//! ```text
//! <path>          persistent; removed after its last use
//! <path>/<id>     one per member: ephemeral; its owner and the number of parties n, as JSON
//! <path>/ready    during a round: {"parties": 3, "members": ["a", "b", "c"], "id": …}
//!
//!             n members                      exit            all others gone
//!   waiting ────────────▶ ready made: inside ──────▶ leaving ────────────────▶ out
//! ```
//!
//! **Enter.** A member that counts n members creates `ready`, in one transaction that checks the node of each.
//! So a dead member is never counted. The last member to arrive always counts n. If it dies before it has
//! created `ready`, the member whose name sorts first takes over: it reads the list after each change, and all
//! others do so once per session timeout. `ready` admits members whose nodes are older than it. It lists n of
//! them, so a surplus member gets an error. A newcomer reads the n of all earlier members, and fails if any
//! differs from its own.
//!
//! **Between two rounds.** A `ready` that is older than this party's node belongs to an earlier round. While a
//! member of that round exists, a newcomer deletes its own node and waits, so that it does not delay the
//! members that are leaving. If none exists, a crash left this `ready`, and the newcomer deletes it.
//!
//! A client that creates `ready`, or deletes it but not the directory, also raises the directory's version. A
//! newcomer deletes its node only at the version at which it saw the old `ready`: after that, the node may
//! already count for the next round.
//!
//! A member that finds `ready` already deleted again enters only if a client of another library deleted it.
//! Clients of this crate delete `ready` only after all members have left.
//!
//! **Leave.** The member whose name sorts first waits for the last of the others. Each other member deletes its
//! node and waits for the first. The first then deletes its node, `ready` and the directory at once. The node
//! of a dead member is deleted when its session expires. Nodes newer than `ready` are not waited for.
//!
//! A member that loses its node inside gets an error from the guard and from `exit`.
//!
//! Clients of zksync can share a path with this barrier. They neither write nor read the data of the nodes,
//! accept a `ready` that a crash left, and do not take over from a dead last member. The same holds for
//! Curator (`DistributedDoubleBarrier`) and Kazoo (`DoubleBarrier`). Their members also delete `ready` before
//! all have left: then a newcomer looks like a member of the next round.

mod enter;
mod exit;
pub(super) mod round;
mod snapshot;

pub use exit::Inside;
pub(super) use snapshot::read_double_snapshot;

pub(super) use self::round::READY;
use crate::conn::Conn;
use crate::conn::scoped::ScopedConn;
use crate::model::{Acl, IntoPath, Result, ZkPath};

/// A barrier at a path that a number of parties enter and leave together.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::DoubleBarrier;
/// let conn = MemoryConn::new();
/// let [a, b] = ["a", "b"].map(|id| DoubleBarrier::new(conn.clone(), "/app/step", id, 2));
/// let (a, b) = futures::join!(a.enter(), b.enter());
/// let a = a?;
/// let b = b?;
/// assert_eq!(a.token(), b.token());
/// let (a, b) = futures::join!(a.exit(), b.exit());
/// (a?, b?);
/// # Ok(()) }
/// ```
///
/// Each party has its own id, and all specify the same number of parties. One object can take part in several
/// rounds, one after the other.
///
/// Modelled on zksync's `DoubleBarrier`.
///
/// # Faults
///
/// - If a party's session expires while it enters, it gets an error, and is not counted in any round that begins later.
///   If the party is already inside, it gets an error while the others continue, and their `exit` does not wait for it.
/// - If another client deletes a party's node or the directory, the party gets `Revoked`, while entering and inside.
///   Overwriting the data has no effect.
/// - If all parties die inside, the node `ready` stays. It lets no later party pass, and the next party that enters
///   removes it. If a child of that name has data that no barrier has written, parties get `BadData` instead.
/// - If parties disagree about their number, the later ones get `Disagreement`.
/// - After `NoAuth`, the party's node is removed as soon as that is permitted.
/// - ZooKeeper never lets a reply overtake an earlier event. If your own `Conn` or an injected fault does, the event
///   can arrive in the next round, after a party has left that round. The round then looks like another library's, so
///   the waiter enters or gets `Disagreement`.
#[derive(Clone, Debug)]
#[doc(alias = "DistributedDoubleBarrier")]
pub struct DoubleBarrier {
    conn: ScopedConn,
    dir: Result<ZkPath>,
    id: String,
    parties: usize,
    acl: Vec<Acl>,
}

impl DoubleBarrier {
    /// The barrier at `path`, for the party `id` of `parties`. No request is sent; invalid arguments are
    /// reported on first use.
    pub fn new(
        conn: impl Conn,
        path: impl IntoPath,
        id: impl Into<String>,
        parties: usize,
    ) -> Self {
        let conn = ScopedConn::for_recipe(conn);
        let dir = path.into_path();
        DoubleBarrier { conn, dir, id: id.into(), parties, acl: Vec::new() }
    }

    /// Uses `acl` for this party's nodes, and for the directory if it has to be created. All parties must be
    /// able to read and delete its children.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }
}

#[cfg(test)]
mod tests;
