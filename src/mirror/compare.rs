//! Reads whole trees, to find what no event has reported: earlier changes, new ACLs, and writes to the copy.
//!
//! A comparison names paths, and a round reads them again, so the data that a comparison has seen is never written. Its
//! ACLs are used only if the round's own stats confirm them.
//! Only the first comparison of an attempt reads data. Later ones compare ACLs, and stats with the `Ledger`.
//!
//! [`inbox`](super::inbox) defines rounds and resyncs. An *attempt* lasts from taking the lock until the first error.

use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;

use super::acl::{self, CopyAcls};
use super::claim::{Claim, Progress, Trees};
use super::inbox::Inbox;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Error, ErrorKind, Moment, Result, ZkPath};
use crate::runtime::background::sleep;
use crate::runtime::backoff;
use crate::tree::cut::last_change;
use crate::tree::diff::{Aspects, ComparedTree, Pair, pairs};
use crate::tree::scan::{ScanOptions, scan_all};
use crate::tree::scope::Scope;

/// The shortest pause between comparisons.
const MIN_PAUSE: Duration = Duration::from_secs(30);
/// The shortest pause between scans of a source that is behind its copy.
const MIN_PAUSE_BEHIND: Duration = Duration::from_secs(5);
/// How much longer than a scan the pause after it is, which bounds the load of a large tree.
const PAUSE_FACTOR: u32 = 20;

/// What a comparison reads besides ACLs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Data,
    Stats,
}

/// Returns one side of a comparison.
fn side<'a>(conn: &'a dyn Conn, scope: &'a Scope, depth: Depth) -> ComparedTree<'a> {
    let only_stats = depth == Depth::Stats;
    let read = move |roots, options| scan_all(conn, roots, ScanOptions { only_stats, ..options });
    ComparedTree { conn: Some(conn), scope, missing: &[], read: Box::new(read) }
}

/// Compares the trees for each resync and periodically, until an error.
pub(super) async fn run(trees: &Trees, claim: &Claim, inbox: &Inbox) -> Result<Infallible> {
    let mut pause = MIN_PAUSE;
    // The rounds of a first copy read all data anyway.
    let mut depth = if claim.record.position == 0 { Depth::Stats } else { Depth::Data };
    loop {
        inbox.begin_comparison(pause).await;
        let is_resync = inbox.is_resyncing();
        let read_time = compare(trees, &claim.acls, inbox, depth).await?;
        pause = backoff::about(MIN_PAUSE);
        // The reads of a resync queue behind its writes, so they say nothing about the next comparison.
        if !is_resync {
            pause = pause.max(read_time * PAUSE_FACTOR);
        }
        depth = Depth::Stats;
    }
}

/// Adds all possible differences to `inbox`. Returns how long it has read, without its waits for rounds.
async fn compare(trees: &Trees, acls: &CopyAcls, inbox: &Inbox, depth: Depth) -> Result<Duration> {
    let copy = Scope::new([trees.paths.copy.clone()]);
    let source = side(&trees.source, &trees.settings.scope, depth);
    let target = side(&trees.target, &copy, depth);
    let to_source = trees.to_copy.inverse();
    let mut unvisited_skipped = inbox.skipped.lock().clone();
    let mut newest_zxid = 0;
    let mut read_time = Duration::ZERO;
    let mut pairs = pairs(source, target, Aspects::default().without_counters());
    loop {
        let start = Moment::now();
        let Some(pair) = pairs.next().await else { break };
        read_time += start.elapsed();
        match pair {
            Ok(mut pair) => {
                let stat = pair.source.as_ref().map(|entry| entry.stat).unwrap_or_default();
                newest_zxid = newest_zxid.max(last_change(&stat));
                pair.source.take_if(|entry| trees.skip_ephemeral(entry));
                let may_differ = compare_and_record(&pair, acls, inbox, depth);
                if may_differ
                    && let Some(path) = to_source.apply(&pair.path)
                    // A subtree that is no longer skipped gets its own resync.
                    && path.parent().is_none_or(|parent| !inbox.is_skipped(&parent))
                {
                    unvisited_skipped.remove(&path);
                    inbox.add_compared(path, pair).await;
                }
            }
            // The error does not say which side is unreadable.
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                let path = ZkPath::new(err.path())?;
                let original = to_source.apply(&path).filter(|original| *original != path);
                match original {
                    // Either path may be meant. A wrong guess in `add_unreadable` would repeat the resync forever.
                    Some(original) => {
                        inbox.add_difference(original).await;
                        inbox.add_difference(path).await;
                    }
                    None => inbox.add_unreadable(path).await,
                }
            }
            Err(err) => return Err(err),
        }
    }
    // These may have been deleted or become readable without an event.
    for path in unvisited_skipped {
        inbox.add_difference(path).await;
    }
    // The copy may have these from a mirror with other options.
    for path in &trees.settings.scope.excluded {
        inbox.add_difference(path.clone()).await;
    }
    inbox.end_comparison(newest_zxid);
    Ok(read_time)
}

/// Returns whether a round must read the nodes of `pair`. Records their stats in the ledger if their data is equal.
fn compare_and_record(pair: &Pair, acls: &CopyAcls, inbox: &Inbox, depth: Depth) -> bool {
    let (Some(source), Some(target)) = (&pair.source, &pair.target) else {
        return pair.source.is_some() || pair.target.is_some();
    };
    if target.stat.is_ephemeral()
        || !acls.for_copy(&source.acl).is_ok_and(|acl| acl::is_same(&acl, &target.acl))
    {
        return true;
    }
    let mut ledger = inbox.ledger.lock();
    if depth == Depth::Data && source.data == target.data {
        ledger.note_compared(&pair.path, &source.stat, &target.stat);
    }
    !ledger.is_equal(&pair.path, &source.stat, &target.stat)
}

/// Waits until the source shows the zxid `position`, so that a restored source does not take the copy back in time.
pub(super) async fn wait_for_position(
    trees: &Trees,
    position: i64,
    on_wait: impl Fn(Error),
) -> Result<()> {
    let state = trees.target.get(&trees.paths.state).await?.stat;
    loop {
        let start = Moment::now();
        trees.source.sync(trees.top()).await?;
        if trees.progress(position).await? != Progress::Behind {
            return Ok(());
        }
        let why = format!(
            "no node of the source is as new as the copy (zxid {position:#x}); \
             if the source was restored on purpose, delete {} to overwrite the copy",
            trees.paths.state
        );
        let behind = trees.error(ErrorKind::Diverged, why);
        on_wait(behind.clone());
        sleep(MIN_PAUSE_BEHIND.max(start.elapsed() * PAUSE_FACTOR)).await;
        // If an operator has deleted or changed `state`, the mirror must start again to use the new position.
        if trees.target.exists(&trees.paths.state).await? != Some(state) {
            return Err(behind);
        }
    }
}
