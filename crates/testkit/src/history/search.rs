//! The linearizability search: finds an order of the calls on one node that explains every reply.
//!
//! This is the algorithm of Wing and Gong. Like Lowe's variant, it remembers which sets of calls led to which state.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use super::register::{Held, RegisterStep, step};

/// A call with the time in which it took effect.
pub(super) struct Operation {
    pub(super) start: i64,
    pub(super) end: i64,
    pub(super) step: RegisterStep,
}

/// The result of the search.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SearchResult {
    Found,
    Impossible,
    /// The time limit was reached first.
    Undecided,
}

/// The start of an operation, or its end.
#[derive(Clone, Copy)]
enum TimelineEvent {
    Start(usize),
    End,
}

pub(super) fn find_order(operations: &[Operation], limit: Duration) -> SearchResult {
    let stop = Instant::now() + limit;
    let mut timeline = Timeline::new(operations);
    let mut applied = vec![0_u64; operations.len().div_ceil(64)];
    let mut seen: HashSet<(Vec<u64>, Held)> = HashSet::new();
    // The operations in the order found so far, each with the state before it.
    let mut order: Vec<(usize, Held)> = Vec::new();
    let mut state = None;
    let mut at = timeline.first();
    while let Some(event) = timeline.event(at) {
        if Instant::now() > stop {
            return SearchResult::Undecided;
        }
        match event {
            TimelineEvent::Start(operation) => {
                let (explained, next) = step(&state, &operations[operation].step);
                applied[operation / 64] ^= 1 << (operation % 64);
                if explained && seen.insert((applied.clone(), next)) {
                    order.push((operation, state));
                    timeline.remove(operation);
                    state = next;
                    at = timeline.first();
                } else {
                    applied[operation / 64] ^= 1 << (operation % 64);
                    at = timeline.after(at);
                }
            }
            // No operation can come next, and this one must not come later.
            TimelineEvent::End => {
                let Some((operation, before)) = order.pop() else {
                    return SearchResult::Impossible;
                };
                applied[operation / 64] ^= 1 << (operation % 64);
                timeline.restore(operation);
                state = before;
                at = timeline.after(timeline.places[operation].0);
            }
        }
    }
    SearchResult::Found
}

/// The starts and ends of the operations that have no place in the order yet: a linked list, by time.
struct Timeline {
    events: Vec<TimelineEvent>,
    /// The indexes of each operation's start and end in `events`.
    places: Vec<(usize, usize)>,
    /// The neighbours of each event. The index after the last event is both ends of the list.
    next: Vec<usize>,
    previous: Vec<usize>,
}

impl Timeline {
    fn new(operations: &[Operation]) -> Self {
        let starts = operations.iter().enumerate().map(|(n, one)| (one.start, false, n));
        let ends = operations.iter().enumerate().map(|(n, one)| (one.end, true, n));
        let mut times: Vec<_> = starts.chain(ends).collect();
        times.sort_unstable();
        let mut places = vec![(0, 0); operations.len()];
        let events = times.iter().enumerate().map(|(place, (_, is_end, operation))| {
            if *is_end {
                places[*operation].1 = place;
                return TimelineEvent::End;
            }
            places[*operation].0 = place;
            TimelineEvent::Start(*operation)
        });
        let events: Vec<_> = events.collect();
        let count = events.len() + 1;
        let next = (1..=count).map(|place| place % count).collect();
        let previous = (0..count).map(|place| (place + count - 1) % count).collect();
        Timeline { events, places, next, previous }
    }

    fn event(&self, place: usize) -> Option<TimelineEvent> {
        self.events.get(place).copied()
    }

    fn first(&self) -> usize {
        self.next[self.events.len()]
    }

    fn after(&self, place: usize) -> usize {
        self.next[place]
    }

    fn remove(&mut self, operation: usize) {
        let (start, end) = self.places[operation];
        for place in [start, end] {
            let previous = self.previous[place];
            let next = self.next[place];
            self.next[previous] = next;
            self.previous[next] = previous;
        }
    }

    /// Undoes the last `remove`.
    fn restore(&mut self, operation: usize) {
        let (start, end) = self.places[operation];
        for place in [end, start] {
            let previous = self.previous[place];
            let next = self.next[place];
            self.next[previous] = place;
            self.previous[next] = place;
        }
    }
}

#[cfg(test)]
mod tests {
    use zkcells::Version;

    use super::*;
    use crate::history::register::WriteResult;

    fn random_step() -> RegisterStep {
        let data = fastrand::usize(..2);
        let version = Version::Any;
        let end = if fastrand::u8(..4) == 0 { WriteResult::Maybe } else { WriteResult::Done(None) };
        match fastrand::u8(..4) {
            0 => RegisterStep::Create { data, end },
            1 => RegisterStep::Set { data, version, end },
            2 => RegisterStep::Delete { version, end },
            _ => RegisterStep::Read { seen: fastrand::bool().then(|| (fastrand::i32(..2), data)) },
        }
    }

    /// Tries every order.
    fn has_order(state: Held, rest: &[&Operation]) -> bool {
        rest.is_empty()
            || rest.iter().enumerate().any(|(n, first)| {
                let (explained, next) = step(&state, &first.step);
                let mut others = rest.to_vec();
                others.remove(n);
                let may_be_first = others.iter().all(|other| other.end >= first.start);
                explained && may_be_first && has_order(next, &others)
            })
    }

    #[test]
    fn an_order_is_found_if_and_only_if_there_is_one() {
        let seed = fastrand::u64(..);
        fastrand::seed(seed);
        let mut found = 0;
        for _ in 0..3_000 {
            let operations: Vec<_> = (0..fastrand::usize(1..7))
                .map(|_| {
                    let start = fastrand::i64(..20);
                    Operation { start, end: start + fastrand::i64(1..12), step: random_step() }
                })
                .collect();
            let expected = has_order(None, &operations.iter().collect::<Vec<_>>());
            let order = find_order(&operations, Duration::from_secs(60));
            assert_eq!(order == SearchResult::Found, expected, "seed {seed}");
            found += usize::from(expected);
        }
        assert!((300..2_700).contains(&found), "{found} orders, seed {seed}");
    }
}
