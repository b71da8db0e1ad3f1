//! The gateway's part in `zk split`. `zkcells::split` describes the nodes, and why the fence holds.
//!
//! | what | where |
//! |---|---|
//! | Each link watches the state node, and closes at its event. This alone keeps writes safe. | `relay`, `shared_link` |
//! | The shared link does not come up while that node exists. It leads to the new servers. | `fence_task::pass` |
//! | The reply to a handshake has no event before it, so the state is read after it. | `Upstream::open` |
//! | While the new servers are down or closed, the old ones are asked about a revert. | `fence_task::until_reverted` |
//! | A running `zk split` learns which sessions go through this gateway. | `fence_task::attend` |

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell};
use zkcells::split::SplitPaths;
use zkcells::{Address, CellConfig, Conn, Hosts, Moment, ZkPath};

/// How many sessions without a link are remembered while a `zk split` runs.
const MAX_REMEMBERED: usize = 100_000;

/// How long a pause counts as running after it was last seen. The shared link comes up in that time.
const REOPENING_TIME: Duration = Duration::from_secs(2);

/// Where a cell has moved.
pub(crate) type Destination = (CellConfig, Arrival);

/// How a forwarding address has led to an ensemble.
pub(crate) struct Arrival {
    /// The servers that had the address.
    from: Address,
    /// The copy that the address has named.
    copy: String,
    forwards: usize,
}

/// What a gateway knows about splits of a cell, at one ensemble.
pub(crate) struct Fence {
    pub(crate) paths: SplitPaths,
    arrival: Option<Arrival>,
    /// Whether only a forwarding address has led here, and the configuration does not have this address yet.
    is_forwarded: AtomicBool,
    /// The configuration, with this ensemble's address and the latest `may_move_to`.
    config: Mutex<CellConfig>,
    /// Why the cell is not served, while its state node exists.
    closed: Mutex<Option<String>>,
    /// When a pause was last seen, or has led here.
    last_pause: Mutex<Option<Moment>>,
    /// Whether a `zk split` may be running.
    is_planned: AtomicBool,
    pub(super) plan_changed: Notify,
    /// Whether a client has used SASL.
    has_seen_sasl: AtomicBool,
    /// The number of links of each session. While a `zk split` runs, sessions stay when their last link closes.
    sessions: Mutex<HashMap<i64, usize>>,
    /// A connection with the configured credentials, for a cell that enforces authentication.
    authenticated: OnceCell<Arc<dyn Conn>>,
}

impl Fence {
    /// Returns the fence of `config`, if that cell may move.
    pub(crate) fn new(config: &CellConfig, arrival: Option<Arrival>) -> Option<Arc<Fence>> {
        Some(Arc::new(Fence {
            paths: SplitPaths::if_movable(config)?,
            // A copy is not served until its state has been deleted.
            closed: Mutex::new(arrival.as_ref().map(|_| "the cell has just moved".into())),
            last_pause: Mutex::new(arrival.as_ref().map(|_| Moment::now())),
            is_forwarded: AtomicBool::new(arrival.is_some()),
            arrival,
            config: Mutex::new(config.clone()),
            is_planned: AtomicBool::new(false),
            plan_changed: Notify::new(),
            has_seen_sasl: AtomicBool::new(false),
            sessions: Mutex::default(),
            authenticated: OnceCell::new(),
        }))
    }

    /// Takes `new` from a reload, if it differs from `old` only in what concerns a split. Returns whether it did.
    ///
    /// A cell that gains or loses `may_move_to` starts anew, because each of its links has the watch or lacks it.
    pub(crate) fn accepts(&self, old: &CellConfig, new: &CellConfig) -> bool {
        let mut config = self.config.lock();
        let mut expected = old.clone();
        expected.may_move_to = new.may_move_to.clone();
        let has_caught_up =
            self.arrival.is_some() && is_same_address(&config.address, &new.address);
        if has_caught_up {
            expected.address = new.address.clone();
        }
        if expected != *new || new.may_move_to.is_none() {
            return false;
        }
        config.may_move_to = new.may_move_to.clone();
        self.is_forwarded.store(self.arrival.is_some() && !has_caught_up, Ordering::Relaxed);
        true
    }

    /// Whether these servers must show that they have the copy, because the configuration does not name them.
    pub(super) fn is_forwarded(&self) -> bool {
        self.is_forwarded.load(Ordering::Relaxed)
    }

    pub(super) fn config(&self) -> CellConfig {
        self.config.lock().clone()
    }

    /// Sets why the cell is not served, and returns the previous reason.
    pub(super) fn set_closed(&self, why: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.closed.lock(), why)
    }

    pub(crate) fn why_closed(&self) -> Option<String> {
        self.closed.lock().clone()
    }

    pub(super) fn on_pause_seen(&self) {
        *self.last_pause.lock() = Some(Moment::now());
    }

    /// Whether the cell is paused, or about to reopen after a pause.
    pub(crate) fn is_paused(&self) -> bool {
        self.last_pause.lock().is_some_and(|seen| seen.elapsed() < REOPENING_TIME)
    }

    pub(crate) fn is_planned(&self) -> bool {
        self.is_planned.load(Ordering::SeqCst)
    }

    pub(super) fn set_planned(&self, is_planned: bool) {
        let mut sessions = self.sessions.lock();
        self.is_planned.store(is_planned, Ordering::SeqCst);
        if !is_planned {
            sessions.retain(|_, links| *links > 0);
        }
    }

    /// Takes an event for `path` on any link. Fails if that link must close before its next frame.
    pub(crate) fn on_event(&self, path: &str) -> io::Result<()> {
        if self.paths.state == path {
            return Err(self.on_state_seen());
        }
        if self.paths.plan == path {
            self.plan_changed.notify_one();
        }
        Ok(())
    }

    /// Notes that a link cannot rule out the state node. Returns the reason for closing that link.
    pub(crate) fn on_state_seen(&self) -> io::Error {
        self.set_planned(true);
        self.plan_changed.notify_one();
        io::Error::other("zk split has closed the cell")
    }

    /// Returns the sessions that go through this gateway, in order.
    pub(super) fn sessions(&self) -> Vec<i64> {
        let mut sessions: Vec<i64> = self.sessions.lock().keys().copied().collect();
        sessions.sort_unstable();
        sessions
    }

    /// Returns the number of links that belong to one client.
    pub(super) fn links(&self) -> usize {
        self.sessions.lock().values().sum()
    }

    pub(crate) fn on_sasl(&self) {
        self.has_seen_sasl.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_seen_sasl(&self) -> bool {
        self.has_seen_sasl.load(Ordering::Relaxed)
    }

    /// Lists a session that has no link, until the running `zk split` exits.
    pub(super) fn note_session(&self, session: i64) {
        self.sessions.lock().entry(session).or_default();
    }

    pub(crate) fn on_link_opened(&self, session: i64) {
        *self.sessions.lock().entry(session).or_default() += 1;
    }

    pub(crate) fn on_link_closed(&self, session: i64) {
        let mut sessions = self.sessions.lock();
        let remembers = self.is_planned() && sessions.len() <= MAX_REMEMBERED;
        if let Entry::Occupied(mut links) = sessions.entry(session) {
            *links.get_mut() -= 1;
            if *links.get() == 0 && !remembers {
                links.remove();
            }
        }
    }

    /// Returns the connection for a cell that enforces authentication; `None` without credentials.
    pub(super) async fn authenticated(&self) -> Option<&dyn Conn> {
        let config = self.config();
        if config.auth.is_empty() {
            return None;
        }
        let connect = async || config.connect_without_chroot(None).map(|(conn, _)| conn);
        self.authenticated.get_or_try_init(connect).await.ok().map(|conn| &**conn)
    }

    /// Whether a forwarding address with the name `copy` has led here.
    pub(super) fn expects(&self, copy: &str) -> bool {
        self.arrival.as_ref().is_some_and(|arrival| arrival.copy == copy)
    }

    pub(super) fn destination(&self, to: &str, copy: String) -> Result<Destination, String> {
        let forwards = self.arrival.as_ref().map_or(0, |arrival| arrival.forwards) + 1;
        if forwards > SplitPaths::MAX_FORWARDS {
            return Err("its forwarding addresses form a loop; correct its address".into());
        }
        let config = self.config();
        Ok((config.forwarded(to)?, Arrival { from: config.address, copy, forwards }))
    }

    /// Returns the cell at the servers whose forwarding address has led here, and the node that records a revert there.
    pub(super) fn way_back(&self) -> Option<(CellConfig, ZkPath)> {
        let arrival = self.arrival.as_ref()?;
        let mut config = self.config();
        config.address = arrival.from.clone();
        Some((config, self.paths.revert_of(&arrival.copy)))
    }
}

fn is_same_address(one: &Address, other: &Address) -> bool {
    let (Address::Zk(one), Address::Zk(other)) = (one, other) else { return false };
    let has_all =
        |one: &Hosts, other: &Hosts| other.hosts().iter().all(|it| one.hosts().contains(it));
    one.chroot() == other.chroot() && has_all(one, other) && has_all(other, one)
}
