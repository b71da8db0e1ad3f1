//! Implements `History::check`: tests the recorded calls on each node for consistency.
//!
//! Writes must be linearizable. Reads must show written data, and must never go back on one connection.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use zkcells::{ErrorKind, ZkPath};

use super::record::{CallOutcome, RecordedCall, Requested};
use super::register::{RegisterStep, WriteResult};
use super::report::{Fault, Report, Violation};
use super::search::{Operation, SearchResult, find_order};

/// The time limit of the search for an order, per node.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of calls on one node that the search may order.
const MAX_CALLS: usize = 10_000;

pub(super) fn check(calls: &[RecordedCall]) -> Report {
    let mut report = counted(calls);
    let fresh = fresh(calls);
    let followers: Vec<_> = (0..calls.len()).map(|at| applied_behind(&calls[at..])).collect();
    let mut keys: BTreeMap<&ZkPath, Vec<usize>> = BTreeMap::new();
    for (place, call) in calls.iter().enumerate() {
        keys.entry(&call.key).or_default().push(place);
    }
    // Nodes with only syncs do not count.
    keys.retain(|_, places| places.iter().any(|at| calls[*at].requested != Requested::Sync));
    report.keys = keys.len();
    for (key, places) in keys {
        let of_key: Vec<&RecordedCall> = places.iter().map(|at| &calls[*at]).collect();
        let is_fresh: Vec<bool> = places.iter().map(|at| fresh[*at]).collect();
        report.fresh += is_fresh.iter().filter(|fresh| **fresh).count();
        let mut found = |fault, shown| {
            report.violations.push(Violation { key: key.clone(), fault, shown });
        };
        if let Some(odd) = of_key.iter().find(|call| matches!(call.requested, Requested::Other(_)))
        {
            found(Fault::NotUnderstood, odd.to_string());
        }
        written(&of_key, &mut found);
        forward(&of_key, &mut found);
        let followers: Vec<_> = places.iter().map(|at| followers[*at]).collect();
        in_call_order(&of_key, &followers, &mut found);
        match linearizable(&of_key, &is_fresh, &followers) {
            Ok(()) => {}
            Err((Fault::NotLinearizable, _))
                if linearizable(&of_key, &is_fresh, &vec![None; of_key.len()]).is_ok() =>
            {
                let why = "a write of unknown outcome was not applied before a write behind it";
                found(Fault::NotAPrefix, why.into());
            }
            Err((fault, shown)) => found(fault, shown),
        }
    }
    report
}

/// If `calls` begins with a write, returns the first successful write that was queued behind it.
fn applied_behind(calls: &[RecordedCall]) -> Option<&RecordedCall> {
    let (first, later) = calls.split_first().filter(|(first, _)| first.is_write())?;
    later.iter().take_while(|call| Some(call.start) < first.end).find(|call| {
        call.connection == first.connection
            && call.is_write()
            && matches!(call.outcome, CallOutcome::Done(_))
    })
}

/// Checks that no write was given up or applied late although its follower was applied.
fn in_call_order(
    calls: &[&RecordedCall],
    followers: &[Option<&RecordedCall>],
    found: &mut impl FnMut(Fault, String),
) {
    for (write, follower) in calls.iter().zip(followers) {
        let Some(follower) = follower else { continue };
        let is_overtaken = match (&write.outcome, &follower.outcome) {
            (CallOutcome::Failed(ErrorKind::NotSent), _) => true,
            (CallOutcome::Done(Some(own)), CallOutcome::Done(Some(next))) => own.mzxid > next.mzxid,
            _ => false,
        };
        if is_overtaken {
            found(Fault::NotAPrefix, format!("{write} but {follower}"));
        }
    }
}

fn counted(calls: &[RecordedCall]) -> Report {
    let mut report = Report { calls: calls.len(), ..Report::default() };
    for call in calls {
        let is_write = call.is_write();
        report.writes += usize::from(is_write);
        report.unknown += usize::from(call.is_unknown());
        match &call.outcome {
            CallOutcome::Seen(_) => report.reads += 1,
            CallOutcome::Done(_) if is_write => report.done += 1,
            CallOutcome::Failed(kind) if is_write && is_refusal(*kind) => report.refused += 1,
            CallOutcome::Failed(_) if is_write && !call.is_unknown() => report.failed += 1,
            _ => {}
        }
    }
    report
}

/// Whether a write that failed with this error may have been applied at an unknown time.
///
/// `NotReplicated` and `Contended` mean that it was applied, but do not report which version it made.
pub(super) fn leaves_open(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::OutcomeUnknown | ErrorKind::NotReplicated | ErrorKind::Contended)
}

fn is_refusal(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NoNode | ErrorKind::NodeExists | ErrorKind::BadVersion)
}

/// Marks the successful reads right after a successful sync of the same node.
fn fresh(calls: &[RecordedCall]) -> Vec<bool> {
    let mut last: HashMap<usize, &RecordedCall> = HashMap::new();
    calls
        .iter()
        .map(|call| {
            let before = last.insert(call.connection, call);
            matches!(call.outcome, CallOutcome::Seen(_))
                && before.is_some_and(|before| {
                    before.requested == Requested::Sync
                        && before.key == call.key
                        && matches!(before.outcome, CallOutcome::Done(_))
                })
        })
        .collect()
}

/// Checks that reads show written data, and that all reads of one transaction agree.
fn written(calls: &[&RecordedCall], found: &mut impl FnMut(Fault, String)) {
    let mut shown: HashMap<i64, (i32, Option<&Bytes>, &RecordedCall)> = HashMap::new();
    for call in calls {
        let (data, stat) = match &call.outcome {
            // After a lost reply, a create may return the node as it is now.
            CallOutcome::Done(Some(stat))
                if !matches!(call.requested, Requested::Create { .. }) =>
            {
                (call.data(), stat)
            }
            CallOutcome::Seen(Some((data, stat))) => (data.as_ref(), stat),
            _ => continue,
        };
        let (version, before, reader) =
            shown.entry(stat.mzxid).or_insert((stat.version, data, call));
        let differs = before.is_some_and(|before| data.is_some_and(|data| data != before));
        if *version != stat.version || differs {
            found(Fault::NeverWritten, format!("{reader} but {call}"));
        }
        *before = before.or(data);
        let CallOutcome::Seen(Some((Some(data), _))) = &call.outcome else { continue };
        let wrote =
            |write: &&&RecordedCall| write.data() == Some(data) && Some(write.start) < call.end;
        if !calls.iter().filter(wrote).any(|write| write.may_be_applied()) {
            let outcome = calls.iter().find(wrote).map(|write| format!("{write} and "));
            found(Fault::NeverWritten, format!("{}{call}", outcome.unwrap_or_default()));
        }
    }
}

/// The latest state of a node that a connection has seen.
#[derive(Default)]
struct Latest {
    /// The transactions that created it and last set it.
    node: Option<(i64, i64)>,
    /// Whether it was seen to be deleted since.
    gone: bool,
}

/// Checks that no connection sees an older state than before.
fn forward(calls: &[&RecordedCall], found: &mut impl FnMut(Fault, String)) {
    let mut latest: HashMap<usize, Latest> = HashMap::new();
    for call in calls {
        let seen = match &call.outcome {
            CallOutcome::Done(Some(stat)) | CallOutcome::Seen(Some((_, stat))) => Some(stat),
            CallOutcome::Seen(None) => None,
            CallOutcome::Done(None) if matches!(call.requested, Requested::Delete { .. }) => None,
            _ => continue,
        };
        let latest = latest.entry(call.connection).or_default();
        let back = match (latest.node, seen) {
            (Some((made, set)), Some(stat)) => {
                stat.mzxid < set || (latest.gone && stat.czxid <= made)
            }
            (Some((made, _)), None) => !latest.gone && !may_be_deleted(calls, made, call),
            (None, _) => false,
        };
        if back {
            let node = latest.node.unwrap_or_default();
            let gone = if latest.gone { ", which was deleted" } else { "" };
            found(
                Fault::WentBack,
                format!("{call} after created {:#x}, set {:#x}{gone}", node.0, node.1),
            );
        }
        match seen {
            Some(stat) => *latest = Latest { node: Some((stat.czxid, stat.mzxid)), gone: false },
            None => latest.gone = true,
        }
    }
}

/// Whether a delete explains why `reader` no longer sees a node created by transaction `made`.
fn may_be_deleted(calls: &[&RecordedCall], made: i64, reader: &RecordedCall) -> bool {
    let maker = calls.iter().find(|call| {
        matches!(call.requested, Requested::Create { .. })
            && matches!(&call.outcome, CallOutcome::Done(Some(stat)) if stat.czxid == made)
    });
    let since = maker.map_or(i64::MIN, |maker| maker.start);
    calls.iter().any(|call| {
        matches!(call.requested, Requested::Delete { .. })
            && call.may_be_applied()
            && Some(call.start) < reader.end
            && (call.is_unknown() || call.end.is_none_or(|end| end > since))
    })
}

/// Searches for an order of `calls`. A write of unknown outcome must take effect before its follower has ended.
fn linearizable(
    calls: &[&RecordedCall],
    fresh: &[bool],
    followers: &[Option<&RecordedCall>],
) -> Result<(), (Fault, String)> {
    let mut numbers: HashMap<&Bytes, usize> = HashMap::new();
    let mut number = |data| {
        let next = numbers.len();
        *numbers.entry(data).or_insert(next)
    };
    let mut operations = Vec::new();
    for (place, (call, fresh)) in calls.iter().zip(fresh).enumerate() {
        let end = match &call.outcome {
            CallOutcome::Done(stat) => WriteResult::Done(match call.requested {
                Requested::Set { .. } => stat.map(|stat| stat.version),
                _ => None,
            }),
            CallOutcome::Failed(kind) if is_refusal(*kind) => WriteResult::Refused(*kind),
            CallOutcome::Nothing => WriteResult::Maybe,
            CallOutcome::Failed(kind) if leaves_open(*kind) => WriteResult::Maybe,
            // Other errors reveal nothing about the node.
            CallOutcome::Failed(_) => continue,
            CallOutcome::Seen(_) if *fresh => WriteResult::Maybe,
            CallOutcome::Seen(_) => continue,
        };
        let step = match (&call.requested, &call.outcome) {
            (Requested::Create { data }, _) => RegisterStep::Create { data: number(data), end },
            (Requested::Set { data, version }, _) => {
                RegisterStep::Set { data: number(data), version: *version, end }
            }
            (Requested::Delete { version }, _) => RegisterStep::Delete { version: *version, end },
            (_, CallOutcome::Seen(seen)) => match seen {
                Some((Some(data), stat)) => {
                    RegisterStep::Read { seen: Some((stat.version, number(data))) }
                }
                Some((None, stat)) => RegisterStep::Exists { seen: Some(stat.version) },
                None => RegisterStep::Exists { seen: None },
            },
            _ => continue,
        };
        let start = match &step {
            // It may show the node as it was when the sync started.
            RegisterStep::Read { .. } | RegisterStep::Exists { .. } => sync_before(calls, place),
            _ => call.start,
        };
        let end = match call.end {
            Some(end) if !call.is_unknown() => end,
            _ => {
                let is_lost = call.outcome == CallOutcome::Failed(ErrorKind::OutcomeUnknown);
                let followed = followers[place].filter(|_| is_lost).and_then(|next| next.end);
                followed.into_iter().chain(shown_by(calls, call)).min().unwrap_or(i64::MAX)
            }
        };
        operations.push(Operation { start, end, step });
    }
    let count = operations.len();
    if count > MAX_CALLS {
        return Err((Fault::Undecided, format!("too many calls: {count}")));
    }
    match find_order(&operations, TIMEOUT) {
        SearchResult::Found => Ok(()),
        SearchResult::Undecided => {
            Err((Fault::Undecided, format!("no order of {count} calls found in time")))
        }
        SearchResult::Impossible => {
            Err((Fault::NotLinearizable, format!("{count} calls have no order")))
        }
    }
}

/// The start of the sync before the fresh read at `place`.
fn sync_before(calls: &[&RecordedCall], place: usize) -> i64 {
    let read = calls[place];
    let before = calls[..place].iter().rev().find(|call| call.connection == read.connection);
    before.map_or(read.start, |sync| sync.start)
}

/// When a write of unknown outcome had certainly been applied: a read had shown its unique data.
fn shown_by(calls: &[&RecordedCall], write: &RecordedCall) -> Option<i64> {
    let data = write.data()?;
    if calls.iter().filter(|call| call.data() == Some(data)).count() > 1 {
        return None;
    }
    let saw = |call: &&&RecordedCall| matches!(&call.outcome, CallOutcome::Seen(Some((Some(seen), _))) if seen == data);
    calls.iter().filter(saw).filter_map(|call| call.end).min()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use zkcells::{ConnExt as _, MemoryConn, Mode, Stat, Version};

    use super::*;
    use crate::history::History;

    /// A history of one node, written by hand.
    struct ByHand(History);

    const UNKNOWN: CallOutcome = CallOutcome::Failed(ErrorKind::OutcomeUnknown);

    fn key() -> ZkPath {
        ZkPath::new("/x").unwrap()
    }

    fn stat(czxid: i64, mzxid: i64, version: i32) -> Stat {
        Stat { czxid, mzxid, version, ..Stat::default() }
    }

    fn done(czxid: i64, mzxid: i64, version: i32) -> CallOutcome {
        CallOutcome::Done(Some(stat(czxid, mzxid, version)))
    }

    fn seen(data: &'static str, czxid: i64, mzxid: i64, version: i32) -> CallOutcome {
        CallOutcome::Seen(Some((Some(data.into()), stat(czxid, mzxid, version))))
    }

    fn create(data: &'static str) -> Requested {
        Requested::Create { data: data.into() }
    }

    fn set(data: &'static str) -> Requested {
        Requested::Set { data: data.into(), version: Version::Any }
    }

    impl ByHand {
        /// A history of sequential calls.
        fn of(calls: impl IntoIterator<Item = (usize, Requested, CallOutcome)>) -> ByHand {
            let history = History::new();
            for (connection, requested, outcome) in calls {
                let place = history.begin(connection, key(), requested);
                if outcome != CallOutcome::Nothing {
                    history.finish(place, outcome);
                }
            }
            ByHand(history)
        }

        fn faults(&self) -> Vec<Fault> {
            self.0.check().violations.into_iter().map(|violation| violation.fault).collect()
        }
    }

    #[test]
    fn sequential_calls_are_valid() {
        let history = ByHand::of([
            (0, create("a"), done(1, 1, 0)),
            (1, create("b"), CallOutcome::Failed(ErrorKind::NodeExists)),
            (1, set("c"), done(1, 2, 1)),
            (0, Requested::Sync, CallOutcome::Done(None)),
            (0, Requested::Get, seen("c", 1, 2, 1)),
            (
                0,
                Requested::Delete { version: Version::Exact(0) },
                CallOutcome::Failed(ErrorKind::BadVersion),
            ),
            (0, Requested::Delete { version: Version::Exact(1) }, CallOutcome::Done(None)),
            (0, Requested::Get, CallOutcome::Seen(None)),
            (1, set("d"), CallOutcome::Failed(ErrorKind::NoNode)),
        ]);
        let report = history.0.check();
        assert!(report.violations.is_empty(), "{:?}", report.violations);
        assert_eq!(
            report.to_string(),
            "9 calls on 1 nodes: 6 writes (3 done, 3 refused, 0 failed, 0 unknown), 2 reads (1 fresh); \
             0 violations"
        );
    }

    #[test]
    fn an_unknown_write_is_applied_late_or_never() {
        for last in [done(1, 2, 1), done(1, 3, 2)] {
            let history = ByHand::of([
                (0, create("a"), done(1, 1, 0)),
                (0, set("b"), UNKNOWN),
                (1, Requested::Sync, CallOutcome::Done(None)),
                (1, Requested::Get, seen("a", 1, 1, 0)),
                (1, set("c"), last),
            ]);
            assert_eq!(history.faults(), []);
        }
    }

    #[test]
    fn a_failed_write_leaves_a_gap_in_the_versions() {
        let history = ByHand::of([
            (0, create("a"), done(1, 1, 0)),
            (0, set("b"), CallOutcome::Failed(ErrorKind::NotSent)),
            (1, set("c"), done(1, 3, 2)),
        ]);
        assert_eq!(history.faults(), [Fault::NotLinearizable]);
    }

    #[test]
    fn a_failed_write_must_not_be_seen() {
        let history = ByHand::of([
            (0, create("a"), done(1, 1, 0)),
            (0, set("b"), CallOutcome::Failed(ErrorKind::NotSent)),
            (1, Requested::Get, seen("b", 1, 2, 1)),
        ]);
        assert_eq!(history.faults(), [Fault::NeverWritten]);
    }

    #[test]
    fn a_write_must_not_be_applied_twice() {
        let history = ByHand::of([
            (0, create("a"), done(1, 1, 0)),
            (0, set("b"), done(1, 3, 2)),
            (1, Requested::Get, seen("b", 1, 3, 2)),
        ]);
        assert_eq!(history.faults(), [Fault::NotLinearizable]);
    }

    #[test]
    fn only_a_read_after_a_sync_must_show_the_latest_write() {
        let old = |sync| {
            let calls = [
                (0, create("a"), done(1, 1, 0)),
                (0, set("b"), done(1, 2, 1)),
                (
                    1,
                    if sync { Requested::Sync } else { Requested::Exists },
                    CallOutcome::Done(None),
                ),
                (1, Requested::Get, seen("a", 1, 1, 0)),
            ];
            ByHand::of(calls).faults()
        };
        assert_eq!(old(false), []);
        assert_eq!(old(true), [Fault::NotLinearizable]);
    }

    #[test]
    fn a_write_is_applied_only_after_those_that_are_queued_ahead_of_it() {
        let pipelined = |first: CallOutcome, second: CallOutcome| {
            let history = ByHand::of([(0, create("a"), done(1, 1, 0))]);
            let places = [set("b"), set("c")].map(|write| history.0.begin(0, key(), write));
            history.0.finish(places[1], second);
            history.0.finish(places[0], first);
            history.faults()
        };
        assert_eq!(pipelined(UNKNOWN, done(1, 3, 2)), []);
        assert_eq!(pipelined(UNKNOWN, CallOutcome::Failed(ErrorKind::NotSent)), []);
        let not_sent = CallOutcome::Failed(ErrorKind::NotSent);
        assert_eq!(pipelined(not_sent, done(1, 2, 1)), [Fault::NotAPrefix]);
        assert!(pipelined(done(1, 3, 2), done(1, 2, 1)).contains(&Fault::NotAPrefix));
    }

    #[test]
    fn an_unknown_write_ahead_of_an_applied_one_must_show() {
        let other = ZkPath::new("/ready").unwrap();
        let then_reads = |node: CallOutcome| {
            let history = ByHand::of([(0, create("a"), done(1, 1, 0))]);
            let lost = history.0.begin(0, key(), set("b"));
            let ready = history.0.begin(0, other.clone(), create("ready"));
            history.0.finish(lost, UNKNOWN);
            history.0.finish(ready, done(3, 3, 0));
            for (read, outcome) in
                [(Requested::Sync, CallOutcome::Done(None)), (Requested::Get, node)]
            {
                history.0.finish(history.0.begin(1, key(), read), outcome);
            }
            history.faults()
        };
        assert_eq!(then_reads(seen("b", 1, 2, 1)), []);
        assert_eq!(then_reads(seen("a", 1, 1, 0)), [Fault::NotAPrefix]);
    }

    #[test]
    fn a_connection_does_not_go_back() {
        let back = |connection| {
            let calls = [
                (0, create("a"), done(1, 1, 0)),
                (0, set("b"), done(1, 2, 1)),
                (connection, Requested::Get, seen("a", 1, 1, 0)),
            ];
            ByHand::of(calls).faults()
        };
        assert_eq!(back(1), [], "another connection may see an older state");
        assert_eq!(back(0), [Fault::WentBack]);
    }

    #[test]
    fn a_node_disappears_only_by_a_delete() {
        let gone = |deleted: bool| {
            let delete = (1, Requested::Delete { version: Version::Any }, CallOutcome::Nothing);
            let calls = [(0, create("a"), done(1, 1, 0))];
            let read = [(0, Requested::Get, CallOutcome::Seen(None))];
            let calls = calls.into_iter().chain(deleted.then_some(delete)).chain(read);
            ByHand::of(calls).faults()
        };
        assert_eq!(gone(true), []);
        assert_eq!(gone(false), [Fault::WentBack]);
    }

    #[test]
    fn a_deleted_node_does_not_reappear() {
        let history = ByHand::of([
            (1, create("a"), done(1, 1, 0)),
            (0, Requested::Get, seen("a", 1, 1, 0)),
            (1, Requested::Delete { version: Version::Any }, CallOutcome::Done(None)),
            (0, Requested::Get, CallOutcome::Seen(None)),
            (0, Requested::Get, seen("a", 1, 1, 0)),
        ]);
        assert_eq!(history.faults(), [Fault::WentBack]);
    }

    #[test]
    fn all_reads_show_the_same_for_one_transaction() {
        let history = ByHand::of([
            (0, create("a"), done(1, 1, 0)),
            (0, set("b"), UNKNOWN),
            (1, Requested::Get, seen("a", 1, 2, 1)),
            (2, Requested::Get, seen("b", 1, 2, 1)),
        ]);
        assert_eq!(history.faults(), [Fault::NeverWritten]);
    }

    #[tokio::test]
    async fn a_write_that_cannot_be_checked_is_reported() {
        let history = History::new();
        let conn = history.conn(Arc::new(MemoryConn::new()));
        conn.create("/x", "", Mode::Ephemeral).await.unwrap();
        let faults: Vec<Fault> =
            history.check().violations.iter().map(|found| found.fault).collect();
        assert_eq!(faults, [Fault::NotUnderstood]);
        assert!(conn.to_string().starts_with("history("));
    }
}
