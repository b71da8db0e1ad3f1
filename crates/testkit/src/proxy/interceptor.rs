//! Decodes the frames of one `FaultProxy` connection, and chooses a `FrameAction` for each from the faults.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use zkcells::fault::{OpKind, Target};
use zkcells_wire::{
    ClientFrame, ConnectRequest, ConnectResponse, Dialogue, ErrorCode, OpCode, Request, Response,
    ServerFrame, frame, xid,
};

use super::connection::Live;
use super::faults::{Direction, ProxyState, kind_of};
use super::hooks::Rewriter;
use super::log::{Fate, LogEntry};
use super::queue::CountedFault;

/// The next piece of a stream.
pub(super) enum Payload {
    /// The payload of a frame.
    Frame(Bytes),
    /// Bytes that are not frames.
    Raw(Bytes),
    /// A frame at which the rewriter breaks the connection.
    Rejected,
}

/// The proxy's decision about one frame.
pub(super) enum FrameAction {
    Pass,
    Withhold,
    /// Break the connection instead.
    Break(CountedFault),
    /// Reply to it without the server.
    Respond(Bytes, CountedFault),
    /// Send another frame to the server instead.
    Replace(Bytes, CountedFault),
    Late(Duration),
    Twice,
}

/// The parsed state of one connection.
pub(super) struct Interceptor {
    state: Mutex<ParserState>,
    shared: Arc<ProxyState>,
    live: Live,
    number: u64,
}

#[derive(Default)]
struct ParserState {
    /// Whether the rest of the stream is not frames.
    raw: bool,
    /// Whether the client got a false report that its session has expired.
    over: bool,
    rewriter: Option<Rewriter>,
    dialogue: Dialogue,
    asked: HashMap<i32, Asked>,
}

/// A request without a reply.
struct Asked {
    op: OpCode,
    kind: OpKind,
    paths: Vec<String>,
    swallow: bool,
}

impl Interceptor {
    pub(super) fn new(shared: Arc<ProxyState>, live: Live, number: u64) -> Self {
        let rewriter = shared.hooks.lock().new_rewriter.as_ref().map(|new| new());
        let state = Mutex::new(ParserState { rewriter, ..ParserState::default() });
        Interceptor { state, shared, live, number }
    }

    /// Stops parsing frames on this connection.
    pub(super) fn set_raw(&self) {
        self.state.lock().raw = true;
    }

    /// Removes the next complete piece from `bytes`, and rewrites it if it is a frame.
    pub(super) fn next(&self, direction: Direction, bytes: &mut BytesMut) -> Option<Payload> {
        let mut state = self.state.lock();
        if !state.raw {
            match frame::next(bytes, frame::FROM_SERVER) {
                Ok(None) => return None,
                Ok(Some(payload)) => {
                    let rewritten = match &mut state.rewriter {
                        Some(rewrite) => rewrite(direction, payload),
                        None => Some(payload),
                    };
                    return Some(rewritten.map_or(Payload::Rejected, Payload::Frame));
                }
                // The server handles invalid frames.
                Err(_) => state.raw = true,
            }
        }
        (!bytes.is_empty()).then(|| Payload::Raw(bytes.split().freeze()))
    }

    /// Decides what to do with a frame of the client.
    pub(super) fn client(&self, payload: &Bytes) -> FrameAction {
        let mut state = self.state.lock();
        let mut entry = self.entry(Direction::ToServer, payload);
        let action = match state.dialogue.client(payload.clone()) {
            Ok(ClientFrame::Connect(connect)) => {
                let expire = connect.session_id != 0
                    && self.change(|faults| match faults.expire.checked_sub(1) {
                        Some(rest) => {
                            faults.expire = rest;
                            true
                        }
                        None => false,
                    });
                state.over = expire;
                let another = connect.session_id != 0
                    && self.change(|faults| {
                        let any = faults.another_session > 0;
                        faults.another_session -= usize::from(any);
                        any
                    });
                let most = self.change(|faults| faults.max_session_timeout);
                let most = most.and_then(|most| i32::try_from(most.as_millis()).ok());
                if expire {
                    let response = ConnectResponse::expired(&connect).encode();
                    FrameAction::Respond(response, CountedFault::FalseExpiration)
                } else if another {
                    let new = ConnectRequest { session_id: 0, ..connect };
                    FrameAction::Replace(new.encode(), CountedFault::AnotherSession)
                } else if let Some(timeout) = most.filter(|most| *most < connect.timeout) {
                    let shorter = ConnectRequest { timeout, ..connect };
                    FrameAction::Replace(shorter.encode(), CountedFault::Shortened)
                } else {
                    FrameAction::Pass
                }
            }
            Ok(ClientFrame::Request { xid, request }) => {
                let kind = kind_of(&request);
                let paths = paths(&request);
                entry.xid = xid;
                entry.op = Some(request.op());
                entry.kind = Some(kind);
                entry.paths = paths.clone();
                let dropped =
                    self.change(|faults| Target::take_first_match(&mut faults.drop, kind, &paths));
                if dropped {
                    FrameAction::Break(CountedFault::Dropped)
                } else {
                    let swallow = self.change(|faults| {
                        Target::take_first_match(&mut faults.swallow, kind, &paths)
                    });
                    let asked = Asked { op: request.op(), kind, paths, swallow };
                    state.asked.insert(xid, asked);
                    FrameAction::Pass
                }
            }
            // The server handles invalid frames.
            Err(_) => FrameAction::Pass,
        };
        let over = state.over && matches!(action, FrameAction::Pass);
        self.enter(entry, if over { FrameAction::Withhold } else { action })
    }

    /// Decides what to do with a frame of the server.
    pub(super) fn server(&self, payload: &Bytes) -> FrameAction {
        let mut state = self.state.lock();
        let mut entry = self.entry(Direction::ToClient, payload);
        let action = match state.dialogue.server(payload.clone()) {
            Ok(ServerFrame::Connected(connected)) => {
                if connected.session_id != 0 && connected.timeout != 0 {
                    self.live.set_session(connected.session_id, connected.passwd);
                }
                FrameAction::Pass
            }
            Ok(ServerFrame::Event { event, .. }) => {
                entry.xid = xid::EVENT;
                entry.paths = vec![event.path];
                if let Some(delay) = self.change(|faults| faults.late.pop_front()) {
                    FrameAction::Late(delay)
                } else if self.change(|faults| {
                    let any = faults.twice > 0;
                    faults.twice -= usize::from(any);
                    any
                }) {
                    FrameAction::Twice
                } else {
                    FrameAction::Pass
                }
            }
            Ok(ServerFrame::Reply { xid, result, .. }) => {
                entry.xid = xid;
                entry.error = error(&result);
                let asked = state.asked.remove(&xid);
                let swallow = asked.as_ref().is_some_and(|asked| asked.swallow);
                if let Some(asked) = asked {
                    entry.op = Some(asked.op);
                    entry.kind = Some(asked.kind);
                    entry.paths = asked.paths;
                }
                if swallow {
                    FrameAction::Break(CountedFault::Swallowed)
                } else {
                    FrameAction::Pass
                }
            }
            Err(_) => FrameAction::Pass,
        };
        self.enter(entry, action)
    }

    fn entry(&self, direction: Direction, payload: &Bytes) -> LogEntry {
        LogEntry {
            at: Instant::now(),
            connection: self.number,
            direction,
            bytes: payload.len(),
            xid: 0,
            op: None,
            kind: None,
            paths: Vec::new(),
            error: None,
            fate: Fate::Passed,
        }
    }

    fn enter(&self, mut entry: LogEntry, action: FrameAction) -> FrameAction {
        entry.fate = match action {
            FrameAction::Pass | FrameAction::Replace(..) => Fate::Passed,
            FrameAction::Withhold | FrameAction::Break(_) | FrameAction::Respond(..) => {
                Fate::Withheld
            }
            FrameAction::Late(_) => Fate::Late,
            FrameAction::Twice => Fate::Doubled,
        };
        self.shared.log().enter(entry);
        action
    }

    /// Takes an injected fault without waking the queues, which do not wait for it.
    fn change<T>(&self, change: impl FnOnce(&mut super::faults::ProxyFaults) -> T) -> T {
        let mut change = Some(change);
        let mut result = None;
        self.shared.faults.send_if_modified(|faults| {
            result = change.take().map(|change| change(faults));
            false
        });
        // `send_if_modified` runs the closure exactly once.
        #[allow(clippy::expect_used, reason = "see above")]
        result.expect("the change was made")
    }
}

fn paths(request: &Request) -> Vec<String> {
    match request {
        Request::Multi { ops } | Request::MultiRead { ops } => {
            ops.0.iter().filter_map(Request::path).map(str::to_owned).collect()
        }
        other => other.path().map(str::to_owned).into_iter().collect(),
    }
}

/// The error in a reply, including the error of a failed multi.
fn error(result: &Result<Response, ErrorCode>) -> Option<ErrorCode> {
    match result {
        Err(error) => Some(*error),
        Ok(Response::Multi { results }) => {
            let errors = results.0.iter().filter_map(|result| result.as_ref().err());
            let mut errors = errors.filter(|error| **error != ErrorCode::OK);
            errors.next().copied()
        }
        Ok(_) => None,
    }
}
