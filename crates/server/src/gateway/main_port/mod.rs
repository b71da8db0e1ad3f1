//! A connection to the main port: a state machine without I/O, and the task that drives it.
//!
//! `etc/docs/main-port.md` has the diagrams and the numbered rules. T is the client's session timeout.
//!
//! ```text
//!   client frames ──┐                 ┌──▶ frames for the client, and for its links
//!   link frames ────┤                 │
//!   outcomes ───────┼─ Input ─▶ Machine ──▶ Command: look up, dial, hang up, …
//!   the time ───────┘              ▲ │
//!                             mail │ ▼ reads
//!                            shared links
//! ```
//!
//! | module | what it decides |
//! |---|---|
//! | `connection` | nothing: it moves bytes, and carries out commands |
//! | `machine` | what happens at each input, and when frames may go to the client |
//! | `takeover` | whether a session resumes, and which dedicated sessions it has |
//! | `setup` | the steps that make a route ready for a request |
//! | `dispatch`, `queue` | when a request starts, and on which link |
//! | `spread`, `above` | the replies to requests that belong to no single cell |
//! | `client`, `routes`, `session`, `clock` | the state that these share, as `Context` |

mod above;
mod client;
mod clock;
mod connection;
mod dispatch;
mod machine;
mod queue;
mod routes;
mod session;
mod setup;
mod spread;
mod takeover;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zkcells::Moment;
use zkcells_wire::raw::RawReply;
use zkcells_wire::{ConnectRequest, ConnectResponse, ErrorCode, Request, Response, raw};

use self::client::Client;
use self::clock::Clock;
pub(super) use self::connection::serve;
use self::routes::Routes;
use super::cell::{Unavailable, Upstream};
use super::directory::Lookup;
use super::ends::Batch;

/// What the machine is told.
enum Input {
    /// The time has passed. All further inputs happen then.
    Time(Moment),
    /// Bytes of the client have arrived.
    ClientBytes,
    /// A request with this xid and size. The error is the reply to a request that cannot be decoded.
    Request(i32, Result<Request, ErrorCode>, usize),
    /// The client's socket has taken bytes, and this many are left.
    Sent(usize),
    /// Bytes have arrived on the link of this route.
    LinkBytes(usize),
    LinkFrame(usize, Bytes),
    LinkBroke(usize),
    /// The command that the machine waits for is done.
    Outcome(Outcome),
}

/// What the machine asks for. Each command but `HangUp` has an [`Outcome`], and only one of them is under way at a time.
enum Command {
    /// Sync, and read these records. Wait for a cell that is down until the deadline.
    LookUp(Arc<Upstream>, Vec<String>, Moment),
    /// Look up one record in each of these cells, all at once.
    Search(Vec<(Arc<Upstream>, String, Moment)>),
    /// Make sure that the cell has the directory of records.
    PrepareDirectory(Arc<Upstream>, Moment),
    Dial(Dial),
    /// Close the connection if the client has closed its side, even behind unread requests.
    CheckClient,
    Pause(Duration),
    /// Close the link of this route.
    HangUp(usize),
}

/// The command to open a link for a route.
struct Dial {
    route: usize,
    upstream: Arc<Upstream>,
    handshake: ConnectRequest,
    deadline: Moment,
    /// The dial also fails when the cell's shared link has been down this long.
    patience: Duration,
}

/// The result of a [`Command`], or of a request that the gateway has sent for itself.
enum Outcome {
    LookedUp(Lookup),
    /// The cells that have the record, with its data; and whether all cells have answered.
    Searched(Vec<(Arc<Upstream>, Bytes)>, bool),
    Dialed(Greeting),
    Replied(RawReply),
    /// A command without a result is done.
    Done,
    /// The cell is down or full.
    Unavailable,
}

/// A server's reply to a handshake.
struct Greeting {
    response: ConnectResponse,
    /// When the handshake was sent.
    opened: Moment,
    has_who_am_i: bool,
}

/// What a procedure of several steps does next.
enum Action<T> {
    Command(Command),
    /// Send this request, which has server-side paths, on the dedicated session of this route.
    Call(usize, Request),
    Finish(T),
}

/// How a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// At once, and nothing more is sent.
    Abort,
    /// After the frames that may be sent.
    Disconnect,
    /// After all frames, which end in a final reply.
    Finish,
}

/// Why a request cannot start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setback {
    /// Its cell is down or full. The request fails, and was not sent.
    Unavailable,
    Stop(Stop),
}

impl From<Stop> for Setback {
    fn from(stop: Stop) -> Setback {
        Setback::Stop(stop)
    }
}

impl From<Unavailable> for Setback {
    fn from(_: Unavailable) -> Setback {
        Setback::Unavailable
    }
}

/// The state that all parts of the machine share.
struct Context {
    client: Client,
    routes: Routes,
    clock: Clock,
    /// The frames for the client that have not been released yet.
    output: Batch,
}

impl Context {
    /// Adds a reply that shows nothing new of any cell.
    fn reply(&mut self, xid: i32, result: &Result<Response, ErrorCode>) {
        raw::put_reply(&mut self.output.frames, xid, self.client.position.encode(), result);
    }
}

impl Greeting {
    /// Returns the granted session timeout; zero if the session has expired.
    fn timeout(&self) -> Duration {
        Duration::from_millis(self.response.timeout.try_into().unwrap_or_default())
    }
}
