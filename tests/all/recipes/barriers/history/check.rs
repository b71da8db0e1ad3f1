//! Checks a history of parties.
//!
//! There are as many clients as parties. So each call that passed must overlap a call of each other
//! client, and each of those calls lets one call of that client pass.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Numbers events in their order.
#[derive(Debug, Default)]
pub struct Clock(AtomicU64);

impl Clock {
    pub fn now(&self) -> u64 {
        self.0.fetch_add(1, Ordering::SeqCst)
    }
}

/// The end of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// It passed.
    Passed,
    /// It failed, and cannot have counted.
    Failed,
    /// It may have counted, and may still count: it gave up, or lost its session.
    Unknown,
    /// It may have counted, but cannot count any more.
    Settled,
}

/// One call of a client.
#[derive(Clone, Debug)]
pub struct Call {
    pub start: u64,
    pub ended: u64,
    pub end: End,
    /// For calls that entered a double barrier.
    pub inside: Option<Stay>,
}

/// The time of a party inside a double barrier.
#[derive(Clone, Debug)]
pub struct Stay {
    pub round: i64,
    /// When the party began to leave, or was lost.
    pub left: u64,
    /// When its exit ended.
    pub out: Option<u64>,
}

/// The calls of each client, in their order.
#[derive(Debug, Default)]
pub struct History {
    pub clock: Clock,
    calls: Mutex<Vec<Vec<Call>>>,
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct Verdict {
    pub calls: usize,
    pub passed: usize,
    pub failed: usize,
    pub unknown: usize,
    /// Calls that passed without another client.
    pub alone: Vec<String>,
    /// Exits that ended before another client had left.
    pub early: Vec<String>,
}

impl History {
    pub fn of(clients: usize) -> History {
        History { calls: Mutex::new(vec![Vec::new(); clients]), ..History::default() }
    }

    pub fn called(&self, client: usize, call: Call) {
        self.calls.lock().unwrap()[client].push(call);
    }

    pub fn check(&self) -> Verdict {
        let calls = self.calls.lock().unwrap();
        let mut verdict = Verdict::default();
        for call in calls.iter().flatten() {
            verdict.calls += 1;
            match call.end {
                End::Passed => verdict.passed += 1,
                End::Failed => verdict.failed += 1,
                End::Unknown | End::Settled => verdict.unknown += 1,
            }
        }
        for (client, own) in calls.iter().enumerate() {
            for (other, theirs) in calls.iter().enumerate().filter(|(other, _)| *other != client) {
                alone(own, theirs, |call| {
                    let near = |one: &&Call| one.ended + 50 > call.start && one.start < call.ended;
                    let theirs: Vec<_> = theirs.iter().filter(near).collect();
                    let own: Vec<_> = own.iter().filter(near).collect();
                    verdict.alone.push(format!(
                        "client {client} without client {other}: {call:?}, of {own:?}, near {theirs:?}"
                    ));
                });
                early(own, theirs, |call, stay| {
                    verdict.early.push(format!("client {client}: {call:?}, {other}: {stay:?}"));
                });
            }
        }
        verdict
    }
}

/// Finds calls without an overlapping call of the other client. Each of those counts for one call.
fn alone(own: &[Call], theirs: &[Call], mut report: impl FnMut(&Call)) {
    let mut rest = theirs.iter().enumerate();
    for call in own.iter().filter(|call| call.end == End::Passed) {
        let beside = |(at, other): (usize, &Call)| {
            // A call with unknown end may count until its node is deleted. The next call of its client
            // needs that.
            let until = match other.end {
                End::Passed | End::Settled => other.ended,
                End::Failed => return false,
                End::Unknown => {
                    let mut next = theirs[at + 1..].iter().filter(|next| next.end != End::Failed);
                    next.next().map_or(u64::MAX, |next| next.ended)
                }
            };
            until > call.start
        };
        let found = rest.clone().find(|(at, other)| beside((*at, other)));
        match found {
            Some((at, other)) if other.start < call.ended => {
                while rest.next().is_some_and(|(passed, _)| passed < at) {}
            }
            _ => report(call),
        }
    }
}

/// Finds exits that ended before the other client of the round had left.
fn early(own: &[Call], theirs: &[Call], mut report: impl FnMut(&Call, &Stay)) {
    for call in own {
        let Some(Stay { round, out: Some(out), .. }) = call.inside else { continue };
        for stay in theirs.iter().filter_map(|other| other.inside.as_ref()) {
            if stay.round == round && stay.left > out {
                report(call, stay);
            }
        }
    }
}

impl Verdict {
    pub fn violations(&self) -> usize {
        self.alone.len() + self.early.len()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Verdict { calls, passed, failed, unknown, alone, early } = self;
        let alone = alone.len();
        let early = early.len();
        write!(
            f,
            "{calls} calls: {passed} passed, {failed} failed, {unknown} unknown; {alone} alone, {early} out early"
        )
    }
}

#[test]
fn two_passes_with_one_call_of_another_party_are_a_violation() {
    let call = |start, ended, end| Call { start, ended, end, inside: None };
    let check = |own: Vec<Call>, theirs: Vec<Call>| {
        let history = History { calls: Mutex::new(vec![own, theirs]), ..History::default() };
        history.check().alone.len()
    };
    let one = call(0, 10, End::Passed);
    let two = call(11, 20, End::Passed);
    // Two calls overlap the same call.
    assert_eq!(check(vec![one.clone(), two.clone()], vec![call(1, 15, End::Passed)]), 1);
    let both = vec![call(1, 12, End::Passed), call(13, 21, End::Passed)];
    assert_eq!(check(vec![one.clone(), two.clone()], both), 0);
    // A failed call lets no other pass. One with unknown end may.
    assert_eq!(check(vec![one.clone()], vec![call(1, 5, End::Failed)]), 1);
    assert_eq!(check(vec![one.clone()], vec![call(1, 5, End::Unknown)]), 0);
    let gave_up = vec![call(1, 5, End::Unknown), call(6, 8, End::Passed)];
    assert_eq!(check(vec![two.clone()], gave_up), 2);
    assert_eq!(check(vec![two], vec![call(1, 5, End::Unknown), call(6, 8, End::Failed)]), 0);
    // A later call does not count.
    assert_eq!(check(vec![one], vec![call(11, 12, End::Passed)]), 2);
}
