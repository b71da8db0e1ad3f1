//! Checks the histories of concurrent sessions against ZooKeeper's rules.
//!
//! The zxids of all successful writes give the sequence of states that the tree had. A session moves through
//! that sequence, and never back. The checker keeps all positions that explain the session's frames so far:
//!
//! - A reply shows the state at its position, which is never inside a `multi`. The replies to `setWatches` and
//!   `closeSession` show no state.
//! - A write is at its own position. A write or `sync` is behind all writes that were confirmed before it was sent.
//! - Passing a change that fires a watch takes exactly that event. So an event comes after the reply that set
//!   the watch and before the data that shows the change, and none is lost or invented.
//!
//! At a reconnect, and when a client leaves the shared link, watches are set again. There each watch must
//! fire once if its node differs, in any order. A client leaves the shared link when it adds credentials or a
//! persistent watch. It may leave it for a while when it reads in bulk.

mod timeline;

use std::collections::BTreeMap;
use std::time::Instant;

use zkcells_wire::{ErrorCode, Request, WatchEvent};

use self::timeline::{State, Timeline, is_write};
use super::client::{Call, Seen};
use crate::support::raw::{CHANGED, CHILDREN_CHANGED, CREATED, DELETED};

/// The node for recursive watches. Before 3.9, a one-shot watch on the same node would end them.
pub const TOP: &str = "/nyc/top";
/// The parent of the nodes that come and go.
pub const DIR: &str = "/nyc/top/dir";
pub const NODES: usize = 5;
/// Each `multi` sets this node first, to learn its zxid.
pub const CLOCK: &str = "/nyc/clock";
/// A node that only clients with credentials may read.
pub const SECRET: &str = "/nyc/secret";

pub fn node_path(number: usize) -> String {
    format!("{DIR}/{number}")
}

/// All that one session has received.
pub struct History {
    pub seen: Vec<Seen>,
    pub starts_on_shared_link: bool,
}

/// Returns the first violation, with the frames that led to it.
pub fn check(histories: &[History]) -> Result<(), String> {
    let timeline = Timeline::of(histories.iter().flat_map(calls))?;
    for history in histories {
        check_headers(history)?;
        check_permissions(history)?;
        check_positions(history, &timeline)?;
    }
    Ok(())
}

fn calls(history: &History) -> impl Iterator<Item = &Call> {
    history.seen.iter().filter_map(|seen| match seen {
        Seen::Reply(call) => Some(&**call),
        Seen::Event(..) => None,
    })
}

fn is_auth(call: &Call) -> bool {
    matches!(call.request, Request::Auth { .. })
}

fn check_headers(history: &History) -> Result<(), String> {
    let mut latest = 0;
    for call in calls(history).filter(|call| !is_auth(call)) {
        if call.zxid < latest {
            return Err(format!("the zxid falls from {latest}: {call:?}"));
        }
        latest = call.zxid;
    }
    Ok(())
}

/// Servers may apply credentials to earlier requests that are still queued, so one batch is undecided.
fn check_permissions(history: &History) -> Result<(), String> {
    let first_auth = calls(history).find(|call| is_auth(call));
    for call in calls(history).filter(|call| call.request.path() == Some(SECRET)) {
        let is_right = match call.reply {
            Ok(_) => first_auth.is_some_and(|auth| auth.sent <= call.sent),
            Err(ErrorCode::NO_AUTH) => first_auth.is_none_or(|auth| auth.sent >= call.sent),
            Err(_) => false,
        };
        if !is_right {
            return Err(format!("wrong permissions: {call:?}"));
        }
    }
    Ok(())
}

fn check_positions(history: &History, timeline: &Timeline) -> Result<(), String> {
    let mut session =
        Session { timeline, positions: vec![0], watches: BTreeMap::new(), is_recursive: false };
    let mut is_shared = history.starts_on_shared_link;
    let mut events = Vec::new();
    let mut has_credentials = false;
    let mut may_be_away = false;
    for (place, seen) in history.seen.iter().enumerate() {
        let call = match seen {
            Seen::Event(event, at) => {
                events.push((event, *at));
                continue;
            }
            Seen::Reply(call) if is_auth(call) => {
                has_credentials = true;
                continue;
            }
            Seen::Reply(call) => call,
        };
        let request = &call.request;
        let needs_session = matches!(request, Request::AddWatch { .. });
        let moves = is_shared && (has_credentials || needs_session);
        is_shared &= !moves;
        let resumes = matches!(request, Request::SetWatches { .. } | Request::SetWatches2 { .. });
        may_be_away &= !resumes;
        may_be_away |= !resumes && is_in_bulk(history, call);
        let start = session.positions[0];
        let watches = session.watches.clone();
        let verdict = if moves || (is_shared && may_be_away) {
            session.pass_gap(&events, call)
        } else if resumes {
            // If the old connection ended with the reply to an `auth`, its last events precede the gap.
            let (old, new) = events.split_at(events.partition_point(|(_, at)| *at < call.sent));
            session.pass_events(old).and_then(|()| session.pass_gap(new, call))
        } else {
            session.pass(&events, call)
        };
        if let Err(violation) = verdict {
            let frames = history.seen[place.saturating_sub(events.len() + 5)..=place].iter();
            let frames: Vec<_> = frames.map(|seen| format!("{seen:?}")).collect();
            let frames = frames.join("\n");
            let changes = timeline.describe(start);
            return Err(format!("{violation}\n{frames}\nwatches: {watches:?}\n{changes}"));
        }
        events.clear();
    }
    Ok(())
}

/// Whether `call` was sent with reads of more than 16 values. With so few nodes, that takes three multi-reads.
fn is_in_bulk(history: &History, call: &Call) -> bool {
    let batch = calls(history).filter(|other| other.sent == call.sent);
    batch.filter(|other| matches!(other.request, Request::MultiRead { .. })).count() >= 3
}

/// What the checker knows of a session.
#[derive(Clone)]
struct Session<'a> {
    timeline: &'a Timeline,
    /// The numbers of changes that the session may have passed, in ascending order.
    positions: Vec<usize>,
    /// The paths with a one-shot watch, and their [`State::stamp`] when it was set.
    watches: BTreeMap<String, Option<i64>>,
    is_recursive: bool,
}

impl Session<'_> {
    /// Takes a reply, and the events before it.
    fn pass(&mut self, events: &[(&WatchEvent, Instant)], call: &Call) -> Result<(), String> {
        self.pass_events(events)?;
        self.take_reply(self.reachable(call.received), call)
    }

    fn pass_events(&mut self, events: &[(&WatchEvent, Instant)]) -> Result<(), String> {
        for (event, at) in events {
            let is_next = |position: &usize| {
                let change = self.timeline.change(*position);
                change.is_some_and(|change| change == *event && self.fires(change))
            };
            let before = self.reachable(*at).into_iter().filter(is_next);
            self.positions = before.map(|position| position + 1).collect();
            if self.positions.is_empty() {
                return Err(format!("{event:?} is invented, or an earlier event is missing"));
            }
            self.watches.remove(&event.path);
        }
        Ok(())
    }

    /// Like [`pass`](Self::pass), where the watches were set again. Any number of the events may stem from that.
    fn pass_gap(&mut self, events: &[(&WatchEvent, Instant)], call: &Call) -> Result<(), String> {
        let attempt = |replayed: usize| {
            let mut session = self.clone();
            session.set_watches(&events[..replayed], call.received)?;
            session.pass(&events[replayed..], call).map(|()| session)
        };
        let mut sessions: Vec<Session> = (0..events.len()).flat_map(attempt).collect();
        let mut joined = attempt(events.len()).or_else(|err| sessions.pop().ok_or(err))?;
        joined.positions.extend(sessions.into_iter().flat_map(|session| session.positions));
        joined.positions.sort_unstable();
        joined.positions.dedup();
        *self = joined;
        Ok(())
    }

    /// Moves to the positions up to `time` at which `events` cover all watched nodes that differ.
    fn set_watches(
        &mut self,
        events: &[(&WatchEvent, Instant)],
        time: Instant,
    ) -> Result<(), String> {
        let start = self.positions[0];
        let end = self.timeline.end_at(time);
        let mut earliest = start;
        for (event, _) in events {
            let stamp = self.watches.remove(&event.path);
            let stamp = stamp.ok_or_else(|| format!("{event:?} has no watch"))?;
            let is_due = |position: &usize| {
                let state = self.timeline.state(*position);
                state.and_then(|state| replay(state, &event.path, stamp)) == Some(event.kind)
            };
            let due = (start..=end).find(is_due);
            earliest = earliest.max(due.ok_or_else(|| format!("{event:?} is invented"))?);
        }
        let misses_no_event = |position: &usize| {
            self.timeline.state(*position).is_some_and(|state| {
                self.watches.iter().all(|(path, stamp)| state.stamp(path) == *stamp)
            })
        };
        self.positions = (earliest..=end).filter(misses_no_event).collect();
        Ok(())
    }

    fn take_reply(&mut self, mut positions: Vec<usize>, call: &Call) -> Result<(), String> {
        // The read port makes these replies itself, and may put them between the events of one write.
        let shows_no_state = matches!(
            call.request,
            Request::SetWatches { .. } | Request::SetWatches2 { .. } | Request::CloseSession {}
        );
        if shows_no_state && call.reply.is_ok() && !positions.is_empty() {
            self.positions = positions;
            return Ok(());
        }
        if is_write(&call.request) || matches!(call.request, Request::Sync { .. }) {
            let confirmed = self.timeline.confirmed_at(call.sent);
            positions.retain(|position| *position >= confirmed);
        }
        positions.retain(|position| self.timeline.explains(*position, call));
        let Some(state) = positions.first().and_then(|first| self.timeline.state(*first)) else {
            return Err("the reply is stale or wrong, or an event is missing before it".into());
        };
        match (&call.request, &call.reply) {
            (Request::Exists { path, watch: true }, _)
            | (Request::GetData { path, watch: true }, Ok(_))
            | (Request::GetChildren2 { path, watch: true }, Ok(_)) => {
                self.watches.insert(path.clone(), state.stamp(path));
            }
            (Request::AddWatch { .. }, _) => self.is_recursive = true,
            _ => {}
        }
        self.positions = positions;
        Ok(())
    }

    fn fires(&self, change: &WatchEvent) -> bool {
        let is_below_top = change.kind != CHILDREN_CHANGED && change.path != CLOCK;
        self.watches.contains_key(&change.path) || (self.is_recursive && is_below_top)
    }

    /// Returns the positions that the session can reach by `time` without an event.
    fn reachable(&self, time: Instant) -> Vec<usize> {
        let end = self.timeline.end_at(time);
        let mut reached: Vec<usize> = Vec::new();
        for start in &self.positions {
            if reached.last().is_some_and(|last| last >= start) {
                continue;
            }
            for position in *start..=end {
                reached.push(position);
                if self.timeline.change(position).is_none_or(|change| self.fires(change)) {
                    break;
                }
            }
        }
        reached
    }
}

/// Returns the event that `setWatches` causes in `state`, for a watch that was set at `stamp`.
fn replay(state: &State, path: &str, stamp: Option<i64>) -> Option<i32> {
    match (stamp, state.stamp(path)) {
        (then, now) if then == now => None,
        _ if path == DIR => Some(CHILDREN_CHANGED),
        (None, _) => Some(CREATED),
        (_, None) => Some(DELETED),
        _ => Some(CHANGED),
    }
}

#[test]
fn events_before_a_reconnect_do_not_close_the_gap_of_a_recursive_watch() {
    use zkcells::Stat;
    use zkcells_wire::Response;

    use crate::support::raw::{ALICE, acl, add_auth, set};

    let start = Instant::now();
    let path = node_path(0);
    let at = |second| start + std::time::Duration::from_secs(second);
    let call = |second, request, response| {
        let sent = at(second);
        let received = at(second);
        Seen::Reply(Box::new(Call { request, reply: Ok(response), zxid: 0, sent, received }))
    };
    let created = Stat { czxid: 1, mzxid: 1, ..Stat::default() };
    let changed = Stat { mzxid: 2, version: 1, ..created };
    let create =
        Request::Create2 { path: path.clone(), data: None, acl: acl("world", "anyone"), flags: 0 };
    let writer = vec![
        call(1, create, Response::Create2 { path: path.clone(), stat: created }),
        call(4, set(&path, "missed"), Response::SetData { stat: changed }),
    ];
    let resume = Request::SetWatches2 {
        relative_zxid: 0,
        data: vec![],
        exist: vec![],
        child: vec![],
        persistent: vec![],
        recursive: vec![TOP.into()],
    };
    let exists = Request::Exists { path: path.clone(), watch: false };
    let watcher = vec![
        call(0, Request::AddWatch { path: TOP.into(), mode: 1 }, Response::AddWatch { error: 0 }),
        Seen::Event(WatchEvent { kind: CREATED, state: 3, path }, at(2)),
        call(3, add_auth(ALICE), Response::Auth {}),
        call(5, resume, Response::SetWatches2 {}),
        call(6, exists, Response::Exists { stat: changed }),
    ];
    check(&[writer, watcher].map(|seen| History { seen, starts_on_shared_link: false })).unwrap();
}

#[test]
fn a_session_may_close_between_the_events_of_one_write() {
    use zkcells::Stat;
    use zkcells_wire::Response;

    use crate::support::raw::{acl, sync};

    let now = Instant::now();
    let path = node_path(0);
    let call = |request, reply| {
        Seen::Reply(Box::new(Call { request, reply, zxid: 0, sent: now, received: now }))
    };
    let check_with_last = |request, response| {
        let acl = acl("world", "anyone");
        let create = Request::Create2 { path: path.clone(), data: None, acl, flags: 0 };
        let stat = Stat { czxid: 1, mzxid: 1, ..Stat::default() };
        let writer = vec![call(create, Ok(Response::Create2 { path: path.clone(), stat }))];
        let empty = Response::GetChildren2 { children: vec![], stat: Stat::default() };
        let watcher = vec![
            call(Request::Exists { path: path.clone(), watch: true }, Err(ErrorCode::NO_NODE)),
            call(Request::GetChildren2 { path: DIR.into(), watch: true }, Ok(empty)),
            Seen::Event(WatchEvent { kind: CREATED, state: 3, path: path.clone() }, now),
            call(request, Ok(response)),
        ];
        check(&[writer, watcher].map(|seen| History { seen, starts_on_shared_link: false }))
    };
    // The control: before the reply to a `sync`, the parent's event is still due.
    check_with_last(sync(DIR), Response::Sync { path: DIR.into() }).unwrap_err();
    check_with_last(Request::CloseSession {}, Response::CloseSession {}).unwrap();
}
