//! The sequence of all changes and states of the tree, rebuilt from the replies to writes.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use zkcells::Stat;
use zkcells_wire::{ErrorCode, Request, Response, WatchEvent};

use super::{CLOCK, DIR, SECRET};
use crate::gateway::twin::client::Call;
use crate::support::raw::{CHANGED, CHILDREN_CHANGED, CREATED, DELETED, Reply};

#[derive(Clone, Debug)]
struct Node {
    data: Option<Bytes>,
    czxid: i64,
    mzxid: i64,
    version: i32,
}

impl Node {
    fn has(&self, stat: &Stat) -> bool {
        (self.czxid, self.mzxid, self.version) == (stat.czxid, stat.mzxid, stat.version)
    }
}

/// The tree between two writes.
#[derive(Clone, Debug, Default)]
pub struct State {
    zxid: i64,
    nodes: BTreeMap<String, Node>,
    /// The `cversion` of [`DIR`].
    cversion: i32,
}

impl State {
    /// Returns a number that differs after each change that fires a watch on `path`. `None` if it is missing.
    pub fn stamp(&self, path: &str) -> Option<i64> {
        if path == DIR {
            return Some(self.cversion.into());
        }
        self.nodes.get(path).map(|node| node.mzxid)
    }

    /// Applies one operation. Returns the events that it can fire, in order.
    fn apply(&mut self, op: &Request) -> Result<Vec<WatchEvent>, ErrorCode> {
        let event = |kind, path: &str| WatchEvent { kind, state: 3, path: path.into() };
        let (kind, path) = match op {
            Request::SetData { path, .. } if path == CLOCK => (CHANGED, path),
            Request::SetData { path, data, .. } => {
                let node = self.nodes.get_mut(path).ok_or(ErrorCode::NO_NODE)?;
                node.data = data.clone();
                node.mzxid = self.zxid;
                node.version += 1;
                (CHANGED, path)
            }
            Request::Create2 { path, data, .. } => {
                let czxid = self.zxid;
                let mzxid = self.zxid;
                let node = Node { data: data.clone(), czxid, mzxid, version: 0 };
                if self.nodes.insert(path.clone(), node).is_some() {
                    return Err(ErrorCode::NODE_EXISTS);
                }
                (CREATED, path)
            }
            Request::Delete { path, .. } => {
                self.nodes.remove(path).ok_or(ErrorCode::NO_NODE)?;
                (DELETED, path)
            }
            _ => panic!("the checker does not know {op:?}"),
        };
        if kind == CHANGED {
            return Ok(vec![event(kind, path)]);
        }
        self.cversion += 1;
        Ok(vec![event(kind, path), event(CHILDREN_CHANGED, DIR)])
    }

    /// Returns the error of `write` in this state.
    fn error_of(&self, write: &Request) -> Option<ErrorCode> {
        let mut state = self.clone();
        ops_of(write).iter().find_map(|op| state.apply(op).err())
    }

    /// Whether a server in this state gives `reply` to a request that is no write.
    fn allows_reply(&self, request: &Request, reply: &Reply) -> bool {
        let node = request.path().and_then(|path| self.nodes.get(path));
        match (request, reply) {
            (Request::GetData { path, .. }, _) if path == SECRET => true,
            (Request::GetData { .. } | Request::Exists { .. }, Err(err)) => {
                *err == ErrorCode::NO_NODE && node.is_none()
            }
            (_, Ok(Response::GetData { data, stat })) => {
                node.is_some_and(|node| node.has(stat) && node.data == *data)
            }
            (_, Ok(Response::Exists { stat })) => node.is_some_and(|node| node.has(stat)),
            (_, Ok(Response::GetChildren { children })) => self.has_children(children),
            (_, Ok(Response::GetChildren2 { children, stat })) => {
                stat.cversion == self.cversion && self.has_children(children)
            }
            (Request::MultiRead { ops }, Ok(Response::MultiRead { results })) => {
                let mut pairs = ops.0.iter().zip(&results.0);
                ops.0.len() == results.0.len()
                    && pairs.all(|(op, reply)| self.allows_reply(op, reply))
            }
            _ => reply.is_ok(),
        }
    }

    fn has_children(&self, names: &[String]) -> bool {
        let is_listed = |path: &String| names.iter().any(|name| *name == path[DIR.len() + 1..]);
        names.len() == self.nodes.len() && self.nodes.keys().all(is_listed)
    }
}

/// A position is the number of changes that have happened.
pub struct Timeline {
    changes: Vec<WatchEvent>,
    /// The state at each position; `None` inside a write.
    states: Vec<Option<State>>,
    writes: Vec<Write>,
}

/// A successful write. Both times grow from one write to the next.
struct Write {
    /// The position after it.
    end: usize,
    /// When it and all earlier writes had been sent.
    earliest: Instant,
    /// When it or a later write was first confirmed.
    latest: Instant,
}

impl Timeline {
    pub fn of<'a>(calls: impl Iterator<Item = &'a Call>) -> Result<Timeline, String> {
        let mut calls: Vec<_> = calls.filter_map(|call| Some((zxid_of(call)?, call))).collect();
        calls.sort_by_key(|(zxid, _)| *zxid);
        let mut state = State::default();
        let mut changes = Vec::new();
        let mut states = vec![Some(state.clone())];
        let mut writes: Vec<Write> = Vec::new();
        for (zxid, call) in calls {
            state.zxid = zxid;
            for op in ops_of(&call.request) {
                let events = state.apply(op);
                changes.extend(events.map_err(|err| format!("{call:?} should fail with {err}"))?);
            }
            states.resize(changes.len(), None);
            states.push(Some(state.clone()));
            let earliest = writes.last().map_or(call.sent, |last| last.earliest.max(call.sent));
            writes.push(Write { end: changes.len(), earliest, latest: call.received });
        }
        for later in (1..writes.len()).rev() {
            writes[later - 1].latest = writes[later - 1].latest.min(writes[later].latest);
        }
        Ok(Timeline { changes, states, writes })
    }

    /// Returns the change that follows `position`.
    pub fn change(&self, position: usize) -> Option<&WatchEvent> {
        self.changes.get(position)
    }

    pub fn state(&self, position: usize) -> Option<&State> {
        self.states[position].as_ref()
    }

    /// Returns the last position that the tree can have reached at `time`.
    pub fn end_at(&self, time: Instant) -> usize {
        self.position_after(self.writes.partition_point(|write| write.earliest <= time))
    }

    /// Returns the position after all writes that were confirmed before `time`.
    pub fn confirmed_at(&self, time: Instant) -> usize {
        self.position_after(self.writes.partition_point(|write| write.latest < time))
    }

    fn position_after(&self, writes: usize) -> usize {
        self.writes[..writes].last().map_or(0, |write| write.end)
    }

    /// Whether `call` can have been executed at `position`.
    pub fn explains(&self, position: usize, call: &Call) -> bool {
        let Some(state) = self.state(position) else { return false };
        if !is_write(&call.request) {
            return state.allows_reply(&call.request, &call.reply);
        }
        match zxid_of(call) {
            Some(zxid) => state.zxid == zxid,
            None => state.error_of(&call.request) == Some(error_in(&call.reply)),
        }
    }

    /// Describes the changes that follow `position`.
    pub fn describe(&self, position: usize) -> String {
        let line = |(before, change): (usize, &WatchEvent)| {
            let zxid = self.state(before + 1).map(|state| state.zxid);
            format!("then event {} of {}, up to zxid {zxid:?}", change.kind, change.path)
        };
        let lines = self.changes.iter().enumerate().skip(position).take(20).map(line);
        lines.collect::<Vec<_>>().join("\n")
    }
}

pub fn is_write(request: &Request) -> bool {
    matches!(request, Request::SetData { .. } | Request::Create2 { .. } | Request::Multi { .. })
}

fn ops_of(write: &Request) -> &[Request] {
    match write {
        Request::Multi { ops } => &ops.0,
        _ => std::slice::from_ref(write),
    }
}

/// Returns the zxid of a successful write.
fn zxid_of(call: &Call) -> Option<i64> {
    let first = match call.reply.as_ref().ok()? {
        Response::Multi { results } => results.0.first()?.as_ref().ok()?,
        single => single,
    };
    match first {
        Response::SetData { stat } | Response::Create2 { stat, .. } => Some(stat.mzxid),
        _ => None,
    }
}

/// Returns the error of a write. In a `multi`, operations before the failed one have the code 0.
fn error_in(reply: &Reply) -> ErrorCode {
    match reply {
        Ok(Response::Multi { results }) => {
            let mut errors = results.0.iter().map(error_in);
            errors.find(|err| *err != ErrorCode::OK).unwrap_or_default()
        }
        Ok(_) => ErrorCode::OK,
        Err(err) => *err,
    }
}
