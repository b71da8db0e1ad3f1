//! `UnsentCalls`: the bounded queue in which calls wait for a session.
//!
//! A call is either a *bulk read* or a *single* call, which is any other: see [`Scheduling`]. A *release* deletes the
//! node of a guard, or another ephemeral node of the session: see [`CallKind`](crate::model::CallKind).
//!
//! Single calls leave in the order in which they were queued. The exception is a write that needs the result of an
//! earlier call, which blocks only the later calls of its own task. Bulk reads wait for the earlier single calls of
//! their task, but block no single call.
//!
//! Two indexes find the next call without a scan:
//!
//! - A `Sequence` has the calls of one task with one `Scheduling`. Its *heads* wait for no other call in it. They are
//!   its first call, and a write that may overtake the releases before it.
//! - A [`Line`] has the heads that wait for the same thing, from all sequences.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::job::Job;
use crate::model::{Caller, Error, ErrorKind, Moment, Release, Request, Result, Scheduling};

/// The maximum number of calls in a queue. Further calls fail with `NotSent`.
pub(crate) const MAX_CALLS: usize = 64 * 1024;
/// Abandoned calls are removed after this many new calls.
pub(crate) const SWEEP_AFTER_CALLS: usize = 1024;
/// They are also removed after new calls of this total size.
const SWEEP_AFTER_BYTES: usize = 8 << 20;
/// The most releases of its own caller that a write overtakes. They are examined at each change of their sequence.
const MAX_OVERTAKEN: usize = 8;

/// Returns the error of a `request` that finds its queue full.
pub(crate) fn queue_is_full(request: &Request) -> Error {
    let why = "too many requests are queued for this cell already; send fewer at once";
    request.error(ErrorKind::NotSent).with_detail(why)
}

/// A part of the queue. Each line queues separately, because it waits for something else than the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Line {
    /// Single calls other than releases.
    Single,
    Release,
    /// Bulk reads that do not queue behind scans, such as the update of a view.
    Short,
    /// All other bulk reads.
    Scan,
}

impl Line {
    pub(crate) const COUNT: usize = Line::Scan as usize + 1;
    pub(crate) const BULK: [Line; 2] = [Line::Short, Line::Scan];

    pub(crate) fn of<S>(job: &Job<S>) -> Line {
        match job.request.bulk.scheduling {
            Scheduling::Single if job.kind.release.is_some() => Line::Release,
            Scheduling::Single => Line::Single,
            Scheduling::Short => Line::Short,
            Scheduling::Scan => Line::Scan,
        }
    }
}

/// Calls of one task that are sent in order.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Sequence(Caller, Scheduling);

impl Sequence {
    fn of<S>(job: &Job<S>) -> Sequence {
        Sequence(job.request.order.caller, job.request.bulk.scheduling)
    }
}

/// Calls that have not been sent, ordered by position and by deadline.
///
/// The second order finds overdue calls without a scan. So the long queue of an unreachable cell does not
/// slow down the thread that all sessions share.
#[derive(Default)]
pub(crate) struct UnsentCalls<S = ()> {
    calls: BTreeMap<u64, Box<Job<S>>>,
    deadlines: BTreeSet<(Moment, u64)>,
    sequences: HashMap<Sequence, BTreeSet<u64>>,
    /// The calls that wait for no other call of their sequence, by their line.
    lines: [BTreeSet<u64>; Line::COUNT],
    /// The writes that no release may overtake: all but the releases of guards.
    writes: BTreeSet<u64>,
    /// The number of new calls since abandoned ones were removed.
    new_calls: usize,
    /// Their total size.
    new_bytes: usize,
}

impl<S: Default> UnsentCalls<S> {
    /// Removes the abandoned calls at the front. Fails with `NotSent` if the queue then has no room for `request`.
    pub(crate) fn check_room(&mut self, request: &Request) -> Result<()> {
        while self.calls.values().next().is_some_and(|call| call.is_withdrawn()) {
            self.pop();
        }
        if self.calls.len() >= MAX_CALLS {
            // A full queue gets no inserts, so refused calls must lead to its next sweep.
            self.count_new_call(0);
        }
        if self.calls.len() < MAX_CALLS { Ok(()) } else { Err(queue_is_full(request)) }
    }

    /// Inserts a call at `position`, which no other call has.
    pub(crate) fn insert(&mut self, position: u64, call: Box<Job<S>>) {
        debug_assert!(!self.calls.contains_key(&position), "two calls have one position");
        let size = call.request.wire_size();
        self.deadlines.insert((call.request.deadline(), position));
        if call.request.op.is_write() && call.kind.release != Some(Release::Declared) {
            self.writes.insert(position);
        }
        let sequence = Sequence::of(&call);
        self.calls.insert(position, call);
        self.change_sequence(sequence, |own| own.insert(position));
        self.count_new_call(size);
    }

    /// Applies `change` to the positions of `sequence`, which must all be in `calls`, and updates `lines`.
    fn change_sequence(
        &mut self,
        sequence: Sequence,
        change: impl FnOnce(&mut BTreeSet<u64>) -> bool,
    ) {
        let own = self.sequences.entry(sequence).or_default();
        for_each_head(own, &self.calls, |line, head| _ = self.lines[line as usize].remove(&head));
        change(own);
        for_each_head(own, &self.calls, |line, head| _ = self.lines[line as usize].insert(head));
        if own.is_empty() {
            self.sequences.remove(&sequence);
        }
    }

    /// Counts a call of `size` bytes, and sweeps if that is due.
    fn count_new_call(&mut self, size: usize) {
        self.new_calls += 1;
        self.new_bytes += size;
        if self.new_calls >= SWEEP_AFTER_CALLS || self.new_bytes >= SWEEP_AFTER_BYTES {
            self.sweep();
        }
    }

    /// Removes abandoned calls. In an outage they would fill the queue.
    fn sweep(&mut self) {
        self.new_calls = 0;
        self.new_bytes = 0;
        self.remove_all(Job::is_withdrawn);
    }

    /// Removes the chosen calls, and returns them in order.
    pub(crate) fn remove_all(&mut self, is_chosen: impl Fn(&Job<S>) -> bool) -> Vec<Box<Job<S>>> {
        let chosen = self.starting_at(0).filter(|(_, call)| is_chosen(call));
        let positions: Vec<u64> = chosen.map(|(position, _)| position).collect();
        positions.into_iter().filter_map(|position| self.remove(position)).collect()
    }

    pub(crate) fn get(&self, position: u64) -> Option<&Job<S>> {
        self.calls.get(&position).map(Box::as_ref)
    }

    #[cfg(test)]
    pub(crate) fn state_mut(&mut self, position: u64) -> Option<&mut S> {
        self.calls.get_mut(&position).map(|call| &mut call.state)
    }

    /// The position of the first call in `line` that waits for no call of its caller.
    pub(crate) fn first_in(&self, line: Line) -> Option<u64> {
        self.lines[line as usize].iter().copied().find(|&position| {
            self.is_front(position)
                || self.get(position).is_some_and(|call| !self.is_blocked(call, position))
        })
    }

    /// Whether no call is before `position`.
    fn is_front(&self, position: u64) -> bool {
        self.calls.first_key_value().is_none_or(|(first, _)| *first >= position)
    }

    /// Whether `call` must wait for a call that its caller has before `position`.
    fn is_blocked(&self, call: &Job<S>, position: u64) -> bool {
        let ahead: &[Scheduling] = match call.request.bulk.scheduling {
            Scheduling::Single => &[Scheduling::Single],
            Scheduling::Short => &[Scheduling::Single, Scheduling::Short],
            Scheduling::Scan => &[Scheduling::Single, Scheduling::Short, Scheduling::Scan],
        };
        ahead
            .iter()
            .filter_map(|kind| {
                self.sequences.get(&Sequence(call.request.order.caller, *kind))?.first()
            })
            .any(|first| *first < position)
    }

    /// The position of the first single call that may be sent.
    ///
    /// `waits` returns whether the write at a position needs the result of a call in flight.
    pub(crate) fn first_single(&self, waits: impl Fn(u64, &Job<S>) -> bool) -> Option<u64> {
        let is_ready = |&position: &u64| {
            let Some(call) = self.get(position) else { return false };
            if !call.request.op.is_write() {
                // A read is ready, unless it is marked as a release. That read lists the nodes of a closed cell, whose
                // watches and leases end with it, so all earlier calls go first.
                return call.kind.release.is_none() || self.is_front(position);
            }
            let would_overtake_write = call.kind.release.is_some()
                && self.writes.first().is_some_and(|first| *first < position);
            !would_overtake_write && !waits(position, call)
        };
        let releases = &self.lines[Line::Release as usize];
        // The release of a guard waits for earlier plain deletes of ephemeral nodes, which are in both `writes` and
        // `releases`. Such a delete must not queue behind a guard's release, so it is a candidate, too.
        let plain_delete = self.writes.first().filter(|first| releases.contains(*first));
        let release = releases.first().into_iter().chain(plain_delete).copied().find(is_ready);
        let other = self.lines[Line::Single as usize].iter().copied().find(is_ready);
        release.into_iter().chain(other).min()
    }

    /// The calls at and after `position`.
    pub(crate) fn starting_at(&self, position: u64) -> impl Iterator<Item = (u64, &Job<S>)> {
        self.calls.range(position..).map(|(position, call)| (*position, &**call))
    }

    /// Like `starting_at`, but ends before a call that would overtake another call of its caller.
    pub(crate) fn run_at(&self, position: u64) -> impl Iterator<Item = (u64, &Job<S>)> {
        let is_front = self.is_front(position);
        self.starting_at(position)
            .take_while(move |(_, call)| is_front || !self.is_blocked(call, position))
    }

    /// The calls before `position`.
    pub(crate) fn before(&mut self, position: u64) -> impl Iterator<Item = &mut Job<S>> {
        self.calls.range_mut(..position).map(|(_, call)| &mut **call)
    }

    pub(crate) fn remove(&mut self, position: u64) -> Option<Box<Job<S>>> {
        let sequence = Sequence::of(self.get(position)?);
        self.change_sequence(sequence, |own| own.remove(&position));
        let call = self.calls.remove(&position)?;
        self.deadlines.remove(&(call.request.deadline(), position));
        self.writes.remove(&position);
        debug_assert_eq!(self.deadlines.len(), self.calls.len());
        debug_assert_eq!(self.is_empty(), self.lines.iter().all(BTreeSet::is_empty));
        Some(call)
    }

    /// Removes the call at `position`, whose turn it is to be sent.
    pub(crate) fn dequeue(&mut self, position: u64) -> Option<Box<Job<S>>> {
        let call = self.get(position)?;
        debug_assert!(
            self.lines[Line::of(call) as usize].contains(&position)
                && (call.delays_releases() || !self.is_blocked(call, position)),
            "a call overtakes its own task"
        );
        debug_assert!(
            self.lines[Line::Single as usize].range(..position).all(|it| self.writes.contains(it)),
            "a call overtakes a single read that need not wait"
        );
        debug_assert!(
            call.kind.release.is_none() || self.writes.range(..position).next().is_none(),
            "a release overtakes a write"
        );
        self.remove(position)
    }

    /// Removes the first call.
    pub(crate) fn pop(&mut self) -> Option<(u64, Box<Job<S>>)> {
        let position = *self.calls.keys().next()?;
        Some((position, self.remove(position)?))
    }

    /// Removes a call whose deadline has passed.
    pub(crate) fn pop_overdue(&mut self) -> Option<(u64, Box<Job<S>>)> {
        let (deadline, position) = *self.deadlines.first()?;
        if !deadline.is_past() {
            return None;
        }
        Some((position, self.remove(position)?))
    }

    /// Removes all calls, and returns them in order.
    pub(crate) fn take(&mut self) -> impl Iterator<Item = Box<Job<S>>> + use<S> {
        std::mem::take(self).calls.into_values()
    }

    /// The earliest deadline.
    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }
}

/// Visits the calls of `sequence` that wait for no other call of it.
fn for_each_head<S>(
    sequence: &BTreeSet<u64>,
    calls: &BTreeMap<u64, Box<Job<S>>>,
    mut visit: impl FnMut(Line, u64),
) {
    let mut releases: Vec<&Job<S>> = Vec::new();
    for (position, call) in sequence.iter().filter_map(|it| calls.get_key_value(it)) {
        if releases.iter().all(|release| call.may_overtake(release)) {
            visit(Line::of(call), *position);
        }
        let releases_guard =
            call.kind.release == Some(Release::Declared) && call.request.op.is_write();
        if !releases_guard || releases.len() == MAX_OVERTAKEN {
            return;
        }
        releases.push(call);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{LeaveWatch, Op, Version, ZkPath};

    #[test]
    fn a_waiting_write_blocks_only_its_caller_and_later_releases() {
        const WRITE: Op = Op::Delete { version: Version::Any };
        let own = |op: Op| Request::new(op, ZkPath::root());
        let foreign = || std::thread::spawn(move || own(WRITE)).join().unwrap();
        let release = foreign().with(|new| new.order.is_release = true);
        let mut queue = UnsentCalls::<()>::default();
        for (position, request) in
            [(2, own(Op::Get(LeaveWatch::No))), (1, own(WRITE)), (3, release), (4, foreign())]
        {
            queue.insert(position, Job::new(request, None).0);
        }
        let mut sent = Vec::new();
        while let Some(next) = queue.first_single(|position, _| position == 1 && sent.is_empty()) {
            queue.remove(next);
            sent.push(next);
        }
        assert_eq!(sent, [4, 1, 2, 3]);
        assert!(queue.sequences.is_empty());
    }

    #[test]
    fn a_bulk_read_waits_for_earlier_calls_of_its_caller_but_blocks_no_write() {
        let write = Request::new(Op::Delete { version: Version::Any }, ZkPath::root());
        let read = Request::new(Op::Acl, ZkPath::root())
            .with(|new| new.bulk.scheduling = Scheduling::Scan);
        let mut queue = UnsentCalls::<()>::default();
        for (position, request) in [(1, read.clone()), (2, write), (3, read)] {
            queue.insert(position, Job::new(request, None).0);
        }
        assert_eq!(queue.first_single(|_, _| false), Some(2));
        for (position, ready) in [(1, Some(1)), (2, None), (3, Some(3))] {
            assert_eq!(queue.first_in(Line::Scan), ready);
            queue.remove(position);
        }
    }

    #[test]
    fn a_full_queue_has_room_again_when_its_callers_give_up() {
        let request = Request::new(Op::Sync, ZkPath::root());
        let mut queue = UnsentCalls::<()>::default();
        let mut callers = Vec::new();
        while queue.check_room(&request).is_ok() {
            let (job, caller) = Job::new(request.clone(), None);
            queue.insert(callers.len() as u64, job);
            callers.push(caller);
        }
        assert_eq!(callers.len(), MAX_CALLS);
        callers.truncate(1);
        assert!((0..SWEEP_AFTER_CALLS).any(|_| queue.check_room(&request).is_ok()));
        assert_eq!(queue.starting_at(0).count(), 1);
    }
}
