//! `Inbox`: the work for the next round, from events, comparisons and requests.
//!
//! A *round* copies changed nodes from the source. A *comparison* reads both trees, to find differences that no event
//! has reported. It is a *resync* if such differences are expected: at the start, and when a skipped subtree can be
//! copied again. Other comparisons are periodic checks. A *request* comes from a `GlobalConn` that waits for its
//! writes.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::ledger::Ledger;
use crate::model::ZkPath;
use crate::runtime::background::sleep;
use crate::tree::diff::Pair;
use crate::tree::scan::Entry;

/// The time between rounds without changes. They show that the copy is still up to date.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The most paths and bytes of data that comparisons and requests queue for one round.
const MAX_PATHS: usize = 2000;
const MAX_BYTES: usize = 4 << 20;

/// Returns `path` and its ancestors, up to the root.
pub(super) fn with_ancestors(path: &ZkPath) -> impl Iterator<Item = ZkPath> + use<> {
    std::iter::successors(Some(path.clone()), ZkPath::parent)
}

/// A request of a `GlobalConn`.
pub(super) struct WaitRequest {
    /// Its node on the target.
    pub(super) node: ZkPath,
    /// The nodes of the source that it waits for; `None` if it is invalid.
    pub(super) paths: Option<Vec<ZkPath>>,
}

/// What a round has to do, apart from the paths of events, which its `Tracker` has.
#[derive(Default)]
pub(super) struct Work {
    /// The paths of the source to read again.
    pub(super) paths: Vec<ZkPath>,
    /// The `paths` whose subtrees a comparison could not read.
    pub(super) unreadable: Vec<ZkPath>,
    /// The nodes of `paths` as a comparison has read them, without their data.
    pub(super) compared: Vec<Entry>,
    /// The paths in the copy that a comparison has found missing.
    pub(super) missing: HashSet<ZkPath>,
    /// The size of the data of `paths`, as far as it is known.
    bytes: usize,
    pub(super) requests: Vec<WaitRequest>,
    /// The newest zxid of the source, if a comparison has ended.
    pub(super) newest: Option<i64>,
    /// Whether a round should start as soon as the resync is done.
    is_due: bool,
}

impl Work {
    fn is_full(&self) -> bool {
        self.paths.len() + self.requests.len() >= MAX_PATHS || self.bytes >= MAX_BYTES
    }
}

/// Whether all differences between the trees are known. A periodic comparison does not change this state.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Resync {
    /// The next comparison starts at once. `request_resync` enters this state from any other.
    #[default]
    Needed,
    /// A resync is running. `begin_comparison` enters this state from `Needed`.
    Comparing,
    /// Events are enough to follow the source. `end_comparison` enters this state from `Comparing`.
    Done,
}

#[derive(Default)]
struct InboxState {
    work: Work,
    resync: Resync,
}

/// What the loops of one mirror share.
#[derive(Default)]
pub(super) struct Inbox {
    state: watch::Sender<InboxState>,
    /// The nodes of the source that are left out with their subtrees.
    pub(super) skipped: Mutex<BTreeSet<ZkPath>>,
    pub(super) ledger: Mutex<Ledger>,
}

impl Inbox {
    async fn until(&self, is_met: impl FnMut(&InboxState) -> bool) {
        // This cannot fail while the sender is borrowed.
        let _ = self.state.subscribe().wait_for(is_met).await;
    }

    /// Whether `path` is in a skipped subtree.
    pub(super) fn is_skipped(&self, path: &ZkPath) -> bool {
        let skipped = self.skipped.lock();
        !skipped.is_empty() && with_ancestors(path).any(|path| skipped.contains(&path))
    }

    /// Makes a round due.
    pub(super) fn wake(&self) {
        self.state.send_if_modified(|state| !std::mem::replace(&mut state.work.is_due, true));
    }

    /// Adds a node that may differ, once there is room.
    pub(super) async fn add_difference(&self, path: ZkPath) {
        self.until(|state| !state.work.is_full()).await;
        self.state.send_modify(|state| state.work.paths.push(path));
    }

    /// Like `add_difference`, with the `pair` that a comparison has read for `path`.
    pub(super) async fn add_compared(&self, path: ZkPath, pair: Pair) {
        self.until(|state| !state.work.is_full()).await;
        self.state.send_modify(|InboxState { work, .. }| {
            work.paths.push(path);
            if let Some(source) = pair.source {
                work.bytes += source.stat.data_bytes();
                work.compared.push(Entry { data: Bytes::new(), ..source });
            }
            if pair.target.is_none() {
                work.missing.insert(pair.path);
            }
        });
    }

    /// Adds a node whose subtree was not compared, once there is room.
    pub(super) async fn add_unreadable(&self, path: ZkPath) {
        self.add_difference(path.clone()).await;
        self.state.send_modify(|state| state.work.unreadable.push(path));
    }

    /// Adds `request`, once there is room and the trees have been compared.
    pub(super) async fn add_request(&self, request: WaitRequest) {
        self.until(|state| !state.work.is_full() && state.resync == Resync::Done).await;
        self.state.send_modify(|state| {
            state.work.paths.extend(request.paths.iter().flatten().cloned());
            state.work.requests.push(request);
            state.work.is_due = true;
        });
    }

    /// Waits until a round is due, and takes its work.
    pub(super) async fn next_round(&self) -> Work {
        // Events wait for the end of a resync, so that a small one takes one atomic round.
        let is_due = |state: &InboxState| {
            state.work.is_full() || (state.work.is_due && state.resync == Resync::Done)
        };
        tokio::select! {
            biased;
            () = self.until(is_due) => {}
            () = sleep(IDLE_INTERVAL) => {}
        }
        // The other events of a transaction arrive meanwhile, and the other mirrors of this thread can run.
        sleep(Duration::from_millis(1)).await;
        let mut work = Work::default();
        self.state.send_modify(|state| work = std::mem::take(&mut state.work));
        work
    }

    /// Whether a resync is needed or running, so that nodes may differ that no comparison or event has reported.
    pub(super) fn is_resyncing(&self) -> bool {
        self.state.borrow().resync != Resync::Done
    }

    /// Asks for a comparison that starts after this call.
    pub(super) fn request_resync(&self) {
        self.state.send_modify(|state| state.resync = Resync::Needed);
    }

    /// Waits until a comparison should start: after `pause`, or when a resync is needed, which then becomes
    /// `Comparing`.
    pub(super) async fn begin_comparison(&self, pause: Duration) {
        tokio::select! {
            biased;
            () = self.until(|state| state.resync == Resync::Needed) => {
                self.state.send_modify(|state| state.resync = Resync::Comparing);
            }
            () = sleep(pause) => {}
        }
    }

    /// Ends a comparison that has seen the source up to the zxid `newest`.
    pub(super) fn end_comparison(&self, newest: i64) {
        self.state.send_modify(|state| {
            // `Needed` stays, because this comparison may have passed the subtree for which it was set.
            if state.resync == Resync::Comparing {
                state.resync = Resync::Done;
            }
            state.work.newest = Some(newest);
            state.work.is_due = true;
        });
    }
}
