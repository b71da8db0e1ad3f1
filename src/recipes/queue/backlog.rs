//! `Backlog`: a worker's copy of the item names, from which it chooses what to claim without listing the queue.
//!
//! A *lane* is a directory of items; the native layout has up to two for each priority. Each lane is listed with a
//! watch, and listed again only if the watch has fired and
//! - its copy has nothing to take, or
//! - new items may sort before the copy's (delayed items, and other libraries' layouts).
//!
//! The copy is only a guess: the claim decides. A worker that is alone claims the first name. After a conflict it
//! *probes* first: one request reads the claims, and which of the first items still exist. If claims fail even so,
//! workers are racing, and each chooses at random among the first free items.
//!
//! `Contention::spread` holds that state:
//!
//! | `spread` | the worker | after a failed claim | after a probe that finds free items |
//! |---|---|---|---|
//! | 0 | claims the first item without a probe | 1 | |
//! | 1 | probes, and claims the first free item | grows | 0 if no other worker was seen |
//! | more | probes, and chooses among that many free items | grows up to `MAX_SPREAD` | shrinks |

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture, Shared};
use tokio::sync::watch;

use super::Queue;
use super::layout::{Dirs, ItemName, is_delayed, is_retry};
use super::skipped::{Decoder, Skipped};
use crate::conn::Conn;
use crate::model::{
    Batching, Error, ErrorKind, Lease, Moment, Op, Read, ReadReply, Reply, Request, Result, ZkPath,
    wall_clock,
};
use crate::recipes::common::watched_read::{self, Hint};
use crate::runtime::background::{or_pending, sleep};
use crate::runtime::backoff;
use crate::runtime::join::try_join_all;

/// The pause between two listings of a lane, for each name in its copy. It bounds the share of time spent listing.
const RELIST_PAUSE_PER_ITEM: Duration = Duration::from_micros(20);
/// How long a listing is trusted without an event, because events can be lost.
const RECHECK_AFTER: Duration = Duration::from_secs(30);
/// The most free items, or batches of them, among which racing workers choose.
const MAX_SPREAD: usize = 64;
/// The factor by which that number grows when a claim fails despite a probe.
const SPREAD_GROWTH: usize = 4;
/// The factor by which a probe grows when it has found no free item.
const PROBE_GROWTH: usize = 4;
/// About how many names can be listed for the cost of probing one item.
const NAMES_PER_PROBE: usize = 16;
/// A lane with no more names than this is listed again without a pause.
const SHORT_LANE: usize = 256;

/// Completes when a listing may be out of date.
pub(super) type Stale = Shared<BoxFuture<'static, ()>>;

fn stale(hint: Option<Hint>) -> Stale {
    let recheck = Moment::after(backoff::about(RECHECK_AFTER));
    let due = async move {
        tokio::select! {
            _ = or_pending(hint.map(Hint::due)) => {}
            () = sleep(recheck.remaining()) => {}
        }
    };
    due.boxed().shared()
}

fn is_stale(listing: Option<&Stale>) -> bool {
    listing.is_none_or(|stale| tokio::task::unconstrained(stale.clone()).now_or_never().is_some())
}

/// What the clones of one `Queue` know without asking the servers.
///
/// It is in a `watch` channel. A change that need not wake waiting workers returns `false` to `send_if_modified`.
#[derive(Debug, Default)]
pub(super) struct Local {
    /// The names that have a `Ticket`.
    reserved: HashMap<String, ItemReservation>,
    pub(super) skipped: Skipped,
    /// Until then, new items go before retries, because a retry has failed again.
    new_items_first_until: Option<Moment>,
    /// The items that were removed since the last choice.
    removed: Vec<ZkPath>,
    /// The lanes that got items since the last choice. Their watch events may still be on the way.
    pub(super) changed_lanes: HashSet<ZkPath>,
}

#[derive(Debug)]
struct ItemReservation {
    /// Keeps the drop of an old ticket from removing a newer reservation of the same item.
    ticket_id: u64,
    /// The lease of the claim, once there is one.
    lease: Option<Lease>,
}

impl Local {
    /// Whether a take with `decoder` may choose the item `name`: it does not skip it, and no clone has a ticket for it.
    fn is_open(&self, name: &str, decoder: Decoder) -> bool {
        !self.skipped.contains(name, decoder) && !self.reserved.contains_key(name)
    }
}

/// Keeps the clones of one `Queue` from choosing the same item.
#[derive(Debug)]
pub(super) struct Ticket {
    pub(super) item: ZkPath,
    id: u64,
    /// When the item was claimed, if it is a retry that has not succeeded.
    retry_start: Option<Moment>,
    local: Arc<watch::Sender<Local>>,
}

impl Ticket {
    fn new(item: ZkPath, local: &Arc<watch::Sender<Local>>) -> Self {
        let id = fastrand::u64(..);
        local.send_if_modified(|local| {
            let reservation = ItemReservation { ticket_id: id, lease: None };
            local.reserved.insert(item.name().to_owned(), reservation);
            false
        });
        Ticket { item, id, retry_start: None, local: local.clone() }
    }

    /// Records that the item no longer exists.
    pub(super) fn note_removal(&self) {
        self.local.send_if_modified(|local| {
            local.reserved.remove(self.item.name());
            local.removed.push(self.item.clone());
            false
        });
    }

    /// Records that the item was acknowledged. Any other end of a claim is treated as a failure.
    pub(super) fn note_success(&mut self) {
        self.retry_start = None;
    }

    /// Records that the item is claimed. From now on, it is reserved only as long as `lease` is valid.
    pub(super) fn note_claim(&mut self, lease: &Lease) {
        self.retry_start = is_retry(self.item.name()).then(Moment::now);
        self.local.send_modify(|local| {
            let reservation = ItemReservation { ticket_id: self.id, lease: Some(lease.clone()) };
            local.reserved.insert(self.item.name().to_owned(), reservation);
        });
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let until = self.retry_start.map(|start| Moment::after(start.elapsed()));
        self.local.send_if_modified(|local| {
            local.new_items_first_until = local.new_items_first_until.max(until);
            let name = self.item.name();
            local.reserved.get(name).is_some_and(|it| it.ticket_id == self.id)
                && local.reserved.remove(name).is_some()
        });
    }
}

/// The result of [`Backlog::choose`].
pub(super) enum Choice {
    /// Items to claim, and whether a probe has just shown them free.
    Items { tickets: Vec<Ticket>, is_probed: bool },
    /// Nothing can be taken before one of these completes.
    Wait(Vec<BoxFuture<'static, ()>>),
}

/// The items that one pass over the lanes considers.
#[derive(Clone, Copy)]
enum Pass {
    All,
    /// The items that no worker has postponed, including those that were put with a delay.
    New,
    Retries,
}

impl Pass {
    fn includes(self, name: &str) -> bool {
        match self {
            Pass::All => true,
            Pass::New => !is_retry(name),
            Pass::Retries => is_retry(name),
        }
    }
}

#[derive(Default)]
pub(super) struct Backlog {
    lanes: Vec<Lane>,
    lanes_listing: Option<Stale>,
    /// When the layout was last checked, missing directories were created, and the skipped items were pruned.
    prepared: Option<Moment>,
    contention: Contention,
    /// How many claims have failed because of other workers.
    conflicts: u32,
    /// Whether the last choice had an item that was given back with a delay.
    chose_retry: bool,
}

/// What a worker has seen of other workers.
#[derive(Default)]
struct Contention {
    /// Among how many free items, or batches, to choose after a probe. At 0 the worker is alone, and does not probe.
    spread: usize,
    /// How many items the last probe found claimed or removed by other workers.
    taken_by_others: usize,
}

struct Lane {
    dir: ZkPath,
    names: BTreeSet<ItemName>,
    listing: Option<Stale>,
    listed: Moment,
    /// How many items had been created in the lane by its last watched listing, including removed items.
    arrivals: u32,
}

impl Backlog {
    /// Records that another worker had claimed or removed a chosen item.
    pub(super) fn note_conflict(&mut self, was_probed: bool) {
        self.conflicts = self.conflicts.wrapping_add(1);
        let spread = self.contention.spread;
        self.contention.spread = if was_probed {
            (spread * SPREAD_GROWTH).clamp(SPREAD_GROWTH, MAX_SPREAD)
        } else {
            spread.max(1)
        };
    }

    /// Returns a number that changes when an undelayed item arrives or a claim is lost to another worker.
    pub(super) fn generation(&self) -> u32 {
        let undelayed = self.lanes.iter().filter(|lane| !is_delayed(&lane.dir));
        undelayed.map(|lane| lane.arrivals).fold(self.conflicts, u32::wrapping_add)
    }

    /// Makes the next choice list everything again.
    pub(super) fn invalidate(&mut self) {
        self.lanes.clear();
        self.lanes_listing = None;
    }

    /// Records that a directory is missing.
    pub(super) fn note_deletion(&mut self) {
        self.invalidate();
        self.prepared = None;
    }

    /// Chooses up to `want` items of the most urgent lane that has any.
    pub(super) async fn choose(
        &mut self,
        queue: &Queue,
        dirs: &Dirs,
        want: usize,
    ) -> Result<Choice> {
        self.apply_local_changes(queue);
        if is_stale(self.lanes_listing.as_ref()) {
            self.list_lanes(queue, dirs).await?;
        }
        // Most lanes are empty, so they are listed together.
        let empty = self.lanes.iter_mut().filter(|lane| lane.names.is_empty());
        try_join_all(empty.map(|lane| lane.relist_if_stale(&queue.conn, dirs))).await?;
        let mut claimed = HashSet::new();
        let is_probed = self.contention.spread > 0;
        for &pass in self.passes(queue) {
            for lane in &mut self.lanes {
                let items = lane
                    .choose(queue, dirs, pass, want, &mut self.contention, &mut claimed)
                    .await?;
                if items.is_empty() {
                    continue;
                }
                self.chose_retry = items.iter().any(|item| is_retry(item.name()));
                let tickets =
                    items.into_iter().map(|item| Ticket::new(item, &queue.shared.local)).collect();
                return Ok(Choice::Items { tickets, is_probed });
            }
        }
        self.reasons_to_look_again(queue, dirs, &claimed).await.map(Choice::Wait)
    }

    /// Returns the passes of the next choice.
    ///
    /// Items that keep failing are due again and again, so they take turns with new items. Turns by count alone would
    /// give slow failures nearly all the time, and turns by time alone would not hold back instant failures.
    fn passes(&self, queue: &Queue) -> &'static [Pass] {
        let until = queue.shared.local.borrow().new_items_first_until;
        if self.chose_retry || until.is_some_and(|until| !until.is_past()) {
            &[Pass::New, Pass::Retries]
        } else {
            &[Pass::All]
        }
    }

    fn apply_local_changes(&mut self, queue: &Queue) {
        let mut removed: Vec<ZkPath> = Vec::new();
        let mut changed: HashSet<ZkPath> = HashSet::new();
        queue.shared.local.send_if_modified(|local| {
            // A claim that is lost reserves nothing.
            local.reserved.retain(|_, it| it.lease.as_ref().is_none_or(Lease::is_valid));
            removed = std::mem::take(&mut local.removed);
            changed = std::mem::take(&mut local.changed_lanes);
            false
        });
        for lane in &mut self.lanes {
            for item in removed.iter().filter(|item| item.is_in(&lane.dir)) {
                lane.names.remove(&item.into());
            }
            if changed.remove(&lane.dir) {
                lane.listing = None;
            }
        }
        // The remaining lanes are not in the listing yet.
        if !changed.is_empty() {
            self.lanes_listing = None;
        }
    }

    async fn list_lanes(&mut self, queue: &Queue, dirs: &Dirs) -> Result<()> {
        if self.prepared.is_none_or(|prepared| prepared.elapsed() > RECHECK_AFTER / 2) {
            dirs.prepare(&queue.conn, &queue.acl).await?;
            forget_departed_items(queue, dirs).await?;
            self.prepared = Some(Moment::now());
        }
        let (paths, hint) = if dirs.is_native() {
            let (lanes, hint) = watched_read::children(&queue.conn, dirs.items.clone()).await?;
            (dirs.lanes(&lanes.names), Some(hint))
        } else {
            (vec![dirs.items.clone()], None)
        };
        let mut known: HashMap<_, _> =
            self.lanes.drain(..).map(|lane| (lane.dir.clone(), lane)).collect();
        for dir in paths {
            let new = || Lane {
                dir: dir.clone(),
                names: BTreeSet::new(),
                listing: None,
                listed: Moment::now(),
                arrivals: 0,
            };
            self.lanes.push(known.remove(&dir).unwrap_or_else(new));
        }
        self.lanes_listing = Some(stale(hint));
        Ok(())
    }

    /// Returns futures that complete when an item may have become free. Other workers hold the `claimed` items.
    async fn reasons_to_look_again(
        &self,
        queue: &Queue,
        dirs: &Dirs,
        claimed: &HashSet<String>,
    ) -> Result<Vec<BoxFuture<'static, ()>>> {
        let mut reasons: Vec<_> = self.lanes_listing.iter().map(|it| it.clone().boxed()).collect();
        let now = wall_clock();
        for lane in &self.lanes {
            let listing = lane.listing.clone();
            let relist_at = lane.relist_at();
            let relist = async move {
                OptionFuture::from(listing).await;
                sleep(relist_at.remaining()).await;
            };
            reasons.push(relist.boxed());
            // An item that became due during this choice must count too.
            let is_open = |name: &&String| {
                !claimed.contains(*name) && queue.shared.local.borrow().is_open(name, queue.decoder)
            };
            if let Some(due) =
                lane.names.iter().map(|name| &name.0).find(is_open).and_then(|name| dirs.due(name))
            {
                reasons.push(sleep(due.saturating_sub(now)).boxed());
            }
        }
        if !claimed.is_empty() {
            let (claims, hint) = watched_read::children(&queue.conn, dirs.claims.clone()).await?;
            if claimed.iter().any(|name| claims.names.binary_search(name).is_err()) {
                // A claim was deleted before the watch was set, so the worker looks again at once.
                reasons.push(async {}.boxed());
            }
            reasons.push(stale(Some(hint)).boxed());
        }
        let local = queue.shared.local.borrow();
        let held = local.reserved.values().filter_map(|it| it.lease.clone());
        reasons.extend(held.map(|lease| async move { _ = lease.lost().await }.boxed()));
        Ok(reasons)
    }
}

impl Lane {
    /// Chooses up to `want` free items. If there are none, adds the names of the items that
    /// other workers have claimed to `claimed`.
    async fn choose(
        &mut self,
        queue: &Queue,
        dirs: &Dirs,
        pass: Pass,
        want: usize,
        contention: &mut Contention,
        claimed: &mut HashSet<String>,
    ) -> Result<Vec<ZkPath>> {
        let needs_listing =
            !dirs.is_append_only(&self.dir) || self.first(queue, dirs, pass, want).len() < want;
        let mut is_fresh = needs_listing && self.relist_if_stale(&queue.conn, dirs).await?;
        let spread = contention.spread;
        if spread == 0 {
            return Ok(self.first(queue, dirs, pass, want));
        }
        // The probe must get past the items that others have taken, which may be more than last time.
        let mut probe_len = 2 * contention.taken_by_others + spread * want;
        loop {
            let first = self.first(queue, dirs, pass, probe_len);
            if first.is_empty() {
                return Ok(first);
            }
            let count = first.len();
            let known = self.names.len();
            let claims = self.probe(&queue.conn, dirs, &first).await?;
            let (taken, free): (Vec<_>, Vec<_>) = first
                .into_iter()
                .filter(|item| self.names.contains(&item.into()))
                .partition(|item| claims.contains(item.name()));
            if !free.is_empty() {
                contention.taken_by_others = count - free.len();
                contention.spread = match (spread, contention.taken_by_others) {
                    // There is no sign of another worker, so probing stops.
                    (1, 0) if claimed.is_empty() && self.names.len() >= known => 0,
                    (1, _) => 1,
                    (_, 0) => spread / 2,
                    // A conflict costs two requests, so the spread shrinks slowly while other workers are active.
                    _ => spread - 1,
                };
                let batch = fastrand::usize(..(free.len() / want).clamp(1, spread));
                return Ok(free.into_iter().skip(batch * want).take(want).collect());
            }
            if count == probe_len {
                // No probed item is free, but the copy may have more names.
                probe_len *= PROBE_GROWTH;
            } else if is_fresh || !self.relist_if_stale(&queue.conn, dirs).await? {
                // The whole copy has no free item, and no newer listing is due.
                claimed.extend(taken.iter().map(|item| item.name().to_owned()));
                return Ok(free);
            } else {
                is_fresh = true;
            }
        }
    }

    /// Returns the first `count` items of `pass` that are due and [open](Local::is_open).
    fn first(&self, queue: &Queue, dirs: &Dirs, pass: Pass, count: usize) -> Vec<ZkPath> {
        let local = queue.shared.local.borrow();
        let now = wall_clock();
        let due = self
            .names
            .iter()
            .map(|name| &name.0)
            .take_while(|name| dirs.due(name).is_none_or(|due| due <= now));
        let open = due.filter(|name| pass.includes(name) && local.is_open(name, queue.decoder));
        open.take(count).map(|name| self.dir.child(name)).collect()
    }

    fn relist_at(&self) -> Moment {
        self.listed.plus(RELIST_PAUSE_PER_ITEM * self.names.len().try_into().unwrap_or(u32::MAX))
    }

    /// Lists the lane if it has changed and the pause since the last listing is over. Returns whether it did.
    async fn relist_if_stale(&mut self, conn: &dyn Conn, dirs: &Dirs) -> Result<bool> {
        let is_long = self.names.len() > SHORT_LANE;
        let is_too_soon = is_long && !self.relist_at().is_past();
        if is_too_soon || !is_stale(self.listing.as_ref()) {
            return Ok(false);
        }
        let (children, hint) = watched_read::children(conn, self.dir.clone()).await?;
        self.set_names(dirs, children.names)?;
        self.arrivals = children.stat.next_sequence();
        self.listing = Some(stale(Some(hint)));
        self.listed = Moment::now();
        Ok(true)
    }

    fn set_names(&mut self, dirs: &Dirs, names: Vec<String>) -> Result<()> {
        if dirs.is_curator() {
            dirs.check(&names)?;
        }
        self.names = dirs.items(&self.dir, names);
        Ok(())
    }

    /// Forgets the `items` that no longer exist, and returns the names of all claims.
    async fn probe(
        &mut self,
        conn: &dyn Conn,
        dirs: &Dirs,
        items: &[ZkPath],
    ) -> Result<HashSet<String>> {
        let lists_lane = self.names.len() <= items.len() * NAMES_PER_PROBE;
        let lane = [self.dir.clone()];
        let probed = if lists_lane { &lane } else { items };
        // Listing an item shows whether it exists, without its data.
        let reads =
            std::iter::once(&dirs.claims).chain(probed).cloned().map(Read::Children).collect();
        let mut replies = read_at_once(conn, &dirs.claims, reads).await?.into_iter();
        let claims = match replies.next().transpose()? {
            Some(ReadReply::Children(names)) => names.into_iter().collect(),
            _ => return Err(Error::unexpected_reply("take", &dirs.claims)),
        };
        for (path, reply) in probed.iter().zip(replies) {
            match reply {
                Ok(ReadReply::Children(names)) if lists_lane => self.set_names(dirs, names)?,
                Ok(_) => {}
                Err(err) if lists_lane => return Err(err),
                Err(err) if err.kind() == ErrorKind::NoNode => _ = self.names.remove(&path.into()),
                // The claim reports any other error.
                Err(_) => {}
            }
        }
        Ok(claims)
    }
}

/// Forgets the skipped items that have left the queue.
async fn forget_departed_items(queue: &Queue, dirs: &Dirs) -> Result<()> {
    // Items that clones skip meanwhile are not in this copy, so an older listing cannot remove them.
    let skipped = queue.shared.local.borrow().skipped.clone();
    let departed = skipped.into_departed(&queue.conn, dirs).await?;
    queue.shared.local.send_if_modified(|local| {
        local.skipped.remove_all(&departed);
        false
    });
    Ok(())
}

/// Like `read_many`, but with fewer, larger requests, because these replies are known to be small.
async fn read_at_once(
    conn: &dyn Conn,
    path: &ZkPath,
    reads: Vec<Read>,
) -> Result<Vec<Result<ReadReply>>> {
    let request = Request::new(Op::ReadMany(reads), path.clone());
    match conn.call(request.with(|new| new.bulk.batching = Batching::AtOnce)).await? {
        Reply::Many(replies) => Ok(replies),
        _ => Err(Error::unexpected_reply("take", path)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::coop::{consume_budget, has_budget_remaining};

    use super::*;

    #[tokio::test]
    async fn a_spent_budget_does_not_hide_that_a_listing_is_stale() {
        let (sender, event) = tokio::sync::oneshot::channel::<()>();
        let listing: Stale = event.map(drop).boxed().shared();
        assert!(!is_stale(Some(&listing)));
        sender.send(()).unwrap();
        while has_budget_remaining() {
            consume_budget().await;
        }
        assert!(listing.clone().now_or_never().is_none(), "a plain poll misses the event");
        assert!(is_stale(Some(&listing)));
    }
}
