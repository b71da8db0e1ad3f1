//! Reservations, with which operators exclude each other from stopping members.
//!
//! ```text
//! /zkcells/maintenance          outside any chroot, because all cells of an ensemble share its members
//!     check-<random>            ephemeral: an operator is checking the members
//!     stop-<random>             persistent: an operator got approval, and may have stopped the member
//! ```
//!
//! A child is created only if there is none, in a transaction that raises the version of the directory. So of two
//! operators only one wins. The members are checked after that, and then `check-` becomes `stop-` in one transaction.
//! Names are never reused, so nobody can delete a later reservation by mistake. A reservation never times out:
//! its member may still be about to stop.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zkcells::internal::{CellConfig, if_exists};
use zkcells::recipes::Owner;
use zkcells::{
    Acl, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, Multi, Perms, Version, ZkPath,
    tree,
};

use crate::model::text::{printable, rough};

const TOP: &str = "/zkcells";
const DIRECTORY: &str = "/zkcells/maintenance";

/// The most reservations that are read. There is at most one, unless a client has written there by hand.
const MAX_READ: usize = 10;

/// Returns the ACL of `/zkcells`. It is never more open than the cell's `acl`.
///
/// With credentials, its creator is the administrator, and other clients can only read and add nodes. Without
/// credentials, whoever administers the other nodes of the cell must be able to delete these, too.
pub(crate) fn directory_acl(config: &CellConfig) -> Vec<Acl> {
    let mut acl = config.acl.clone().unwrap_or_else(Acl::open);
    if !config.auth.is_empty() {
        acl.retain(|entry| entry.scheme != "auth");
        for entry in acl.iter_mut().filter(|entry| entry.scheme == "world") {
            entry.perms = entry.perms & (Perms::READ | Perms::CREATE);
        }
        acl.push(Acl::creator(Perms::ALL));
    }
    acl
}

/// The data of a reservation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReservationData {
    pub(crate) member: u64,
    /// The process that has asked, such as `host (pid 7)`.
    pub(crate) process: String,
    pub(crate) run: Run,
}

/// Identifies a server process, so that a restart can be detected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Run {
    /// Whether it refused connections, so that any server there is a new process.
    pub(crate) was_down: bool,
    /// A session that it has opened.
    pub(crate) session: Option<i64>,
    /// How often its process has entered leader election. This and the next fields need `mntr`, and `srst` resets them.
    pub(crate) elections: Option<u64>,
    /// How often it has loaded its tree.
    pub(crate) loads: Option<u64>,
    /// How many milliseconds that took in all, and for the snapshot. Two processes seldom have the same numbers.
    pub(crate) load_times: [Option<u64>; 2],
}

impl ReservationData {
    pub(crate) fn new(member: u64) -> Self {
        let Owner { hostname, pid, .. } = Owner::here("");
        ReservationData { member, process: format!("{hostname} (pid {pid})"), run: Run::default() }
    }

    fn to_json(&self) -> Vec<u8> {
        // Numbers and strings always convert.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// A `check-` or `stop-` node, as it was read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reservation {
    pub(crate) path: String,
    pub(crate) claim: ReservationData,
    /// Whether its operator has got approval.
    pub(crate) is_granted: bool,
    /// Its age when it was read, by this machine's clock. So it is only for messages.
    pub(crate) age: Duration,
    /// When it was stored, in milliseconds by the leader's clock.
    #[serde(default)]
    pub(crate) mtime: i64,
}

impl fmt::Display for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReservationData { member, process, .. } = &self.claim;
        let process = printable(process);
        if self.is_granted {
            write!(f, "member {member} has been reserved for {}, by {process}", rough(self.age))
        } else {
            write!(f, "member {member} is being checked by {process}")
        }
    }
}

/// Returns the reservations of the ensemble.
pub(crate) async fn list(conn: &dyn Conn) -> Result<Vec<Reservation>, Error> {
    let directory = ZkPath::new(DIRECTORY)?;
    let names = if_exists(conn.children(&directory).await)?.map(|it| it.names).unwrap_or_default();
    let mut all = Vec::new();
    for name in names.iter().take(MAX_READ) {
        let path = directory.child(name);
        if let Some(node) = conn.get_opt(&path).await? {
            let claim = serde_json::from_slice(&node.data).unwrap_or_default();
            let age = node.stat.modified().elapsed().unwrap_or_default();
            all.push(Reservation {
                path: path.to_string(),
                claim,
                is_granted: !node.stat.is_ephemeral(),
                age,
                mtime: node.stat.mtime,
            });
        }
    }
    Ok(all)
}

/// Stores `claim` for the session of `conn`, and returns its node. The inner error is the reservation in the way.
pub(crate) async fn begin(
    conn: &dyn Conn,
    top_acl: &[Acl],
    claim: &ReservationData,
) -> Result<Result<ZkPath, Box<Reservation>>, Error> {
    const ATTEMPTS: usize = 10;
    let directory = ZkPath::new(DIRECTORY)?;
    for _ in 0..ATTEMPTS {
        conn.sync("/").await?;
        let Some(stat) = conn.exists(&directory).await? else {
            // The next create shows whether this one was needed and allowed.
            let _ = conn.create(TOP, "", CreateOptions::default().with_acl(top_acl.to_vec())).await;
            match tree::create_all(conn, &directory, "", Mode::Persistent).await {
                Err(err) if err.kind() != ErrorKind::NodeExists => return Err(err),
                _ => continue,
            }
        };
        if let Some(other) = list(conn).await?.into_iter().next() {
            return Ok(Err(Box::new(other)));
        }
        let path = directory.child(&format!("check-{:032x}", fastrand::u128(..)));
        let steps = Multi::new().set(&directory, "", Version::Exact(stat.version));
        match conn.multi(steps.create(&path, claim.to_json(), Mode::Ephemeral)).await {
            Err(err) if err.kind() == ErrorKind::BadVersion => {}
            result => return result.map(|_| Ok(path)),
        }
    }
    Err(Error::new("reserve", DIRECTORY, ErrorKind::Contended))
}

/// Turns the node `check` into a reservation that outlives the session. Fails if `check` is gone.
pub(crate) async fn grant(
    conn: &dyn Conn,
    check: &ZkPath,
    claim: &ReservationData,
) -> Result<(), Error> {
    let directory = ZkPath::new(DIRECTORY)?;
    // An operator who reads the directory meanwhile may see neither node. Raising the version makes the transaction in
    // its `begin` fail.
    let steps = Multi::new().delete(check, Version::Any).set(&directory, "", Version::Any);
    let path = directory.child(&format!("stop-{:032x}", fastrand::u128(..)));
    conn.multi(steps.create(path, claim.to_json(), Mode::Persistent)).await.map(drop)
}

/// Returns the leader's time in milliseconds, which only a write shows. Fails if nothing was ever reserved.
pub(crate) async fn leader_time(conn: &dyn Conn) -> Result<i64, Error> {
    Ok(conn.set(DIRECTORY, "", Version::Any).await?.mtime)
}

/// Deletes the node of a reservation, if it still exists.
pub(crate) async fn end(conn: &dyn Conn, path: &str) -> Result<(), Error> {
    if_exists(conn.delete(path, Version::Any).await).map(drop)
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use zkcells::MemoryEnsemble;
    use zkcells::conn::plumbing::Op;
    use zkcells_testkit::Spy;
    use zkcells_testkit::UntilStalled as _;

    use super::*;

    async fn try_begin(conn: &dyn Conn, member: u64) -> Option<ZkPath> {
        begin(conn, &Acl::open(), &ReservationData::new(member)).await.unwrap().ok()
    }

    #[tokio::test]
    async fn only_one_of_many_operators_wins_even_for_the_same_member() {
        let ensemble = MemoryEnsemble::new();
        let conns: Vec<_> = (0..8).map(|_| ensemble.connect()).collect();
        let results = join_all(conns.iter().map(|conn| try_begin(conn, 1))).await;
        assert_eq!(results.iter().flatten().count(), 1);
    }

    #[tokio::test]
    async fn a_granted_reservation_outlives_its_session_and_a_check_does_not() {
        let ensemble = MemoryEnsemble::new();
        let [killed, granted, later] = [(); 3].map(|()| ensemble.connect());
        try_begin(&killed, 1).await.unwrap();
        killed.close().await.unwrap();
        let check = try_begin(&granted, 2).await.unwrap();
        grant(&granted, &check, &ReservationData::new(2)).await.unwrap();
        granted.close().await.unwrap();
        assert_eq!(try_begin(&later, 2).await, None);
    }

    #[tokio::test]
    async fn an_operator_who_lists_during_a_grant_does_not_win() {
        let ensemble = MemoryEnsemble::new();
        let first = ensemble.connect();
        let check = try_begin(&first, 1).await.unwrap();
        let mut is_granted = false;
        let second = Spy::meddling(ensemble.connect(), move |request, _| {
            if matches!(request.op, Op::Get(_)) && !std::mem::replace(&mut is_granted, true) {
                grant(&first, &check, &ReservationData::new(1)).until_stalled().unwrap().unwrap();
            }
            None
        });
        assert_eq!(try_begin(&second, 2).await, None);
    }
}
