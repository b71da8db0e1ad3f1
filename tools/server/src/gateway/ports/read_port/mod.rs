//! A connection to the read port: a state machine without I/O, and the task that drives it.
//!
//! `etc/docs/read-port.md` explains the design. T is the client's session timeout.
//!
//! A *link* is a connection to a server. A client has one *route* to each cell that it uses: either the *shared link*,
//! whose session and cache serve many clients, or a *dedicated session* on a link of its own.
//!
//! ```text
//!   client frames ──┐                 ┌──▶ frames for the client, and for its links
//!   link frames ────┤                 │
//!   dialed links ───┼─ Input ─▶ Machine ──▶ Command: dial, hang up
//!   the time ───────┘              ▲ │
//!                         messages │ ▼ reads
//!                            shared links
//! ```
//!
//! | module | what it decides |
//! |---|---|
//! | `connection` | nothing: it moves bytes, and carries out commands |
//! | `machine` | what happens at each input, and when the client is disconnected |
//! | `dispatch`, `queue` | when a request starts, and on which link |
//! | `scatter_gather`, `virtual_nodes`, `writes` | the replies to requests that no single cell serves |
//! | `client`, `routes`, `session`, `clock` | the state that these share, as `Context` |

mod client;
mod clock;
mod connection;
mod dispatch;
mod machine;
mod queue;
mod routes;
mod scatter_gather;
mod session;
mod virtual_nodes;
mod writes;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zkcells::Moment;
use zkcells_wire::{ConnectRequest, ConnectResponse, ErrorCode, Request, Response, raw};

use self::client::{Client, ReadOnly};
use self::clock::Clock;
pub(super) use self::connection::serve;
use self::routes::Routes;
use crate::gateway::upstream::cell::Upstream;

/// The session id in a `WatchTable` that has the watches of only one client.
const SOLE_WATCHER: i64 = 0;

/// An input of the state machine.
enum Input {
    /// The clock has reached this time, which applies to the inputs that follow.
    Time(Moment),
    /// Bytes of the client have arrived.
    ClientBytes,
    /// A request with this xid and size. The error is the reply to a request that cannot be decoded.
    Request { xid: i32, request: Result<Request, ErrorCode>, bytes: usize },
    /// The client's socket has taken bytes, and `unsent` are left.
    Sent { unsent: usize },
    /// Bytes have arrived on the link of this route.
    LinkBytes { route: usize },
    /// A whole frame has arrived on the link of this route.
    LinkFrame { route: usize, payload: Bytes },
    /// The link of this route has failed or closed.
    LinkBroke { route: usize },
    /// The dial for which the machine waits has finished, with the server's reply if it has succeeded.
    Dialed(Option<ConnectResponse>),
}

/// What the machine asks for.
enum Command {
    /// Open a link. Only one dial is under way at a time, and it is dropped when the machine stops waiting for it.
    Dial(Dial),
    /// Send these last frames on the link of this route, and close it.
    HangUp { route: usize, last_frames: BytesMut },
}

/// The command to open a link for a route.
struct Dial {
    route: usize,
    upstream: Arc<Upstream>,
    handshake: ConnectRequest,
    deadline: Moment,
}

/// How a connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// At once, and nothing more is sent.
    Abort,
    /// After the frames so far.
    Disconnect,
}

/// The state that all parts of the machine share.
struct Context {
    client: Client,
    routes: Routes,
    clock: Clock,
    /// The frames for the client that the connection has not taken yet.
    output: BytesMut,
}

impl Context {
    /// Adds a reply to the output, without advancing the zxid that the client sees in reply headers.
    fn reply(&mut self, xid: i32, result: &Result<Response, ErrorCode>) {
        raw::put_reply(&mut self.output, xid, self.client.position.encode(), result);
    }

    /// Makes the client reconnect soon, because one of its requests fails with `ConnectionLoss`.
    ///
    /// Recipes start again only after a reconnect, and Curator gives up its session if none follows.
    fn on_connection_loss(&mut self) -> Result<(), Stop> {
        self.clock.leave_within(self.client.timeout / 4);
        // A handshake without the read-only flag suggests go-zookeeper. That library does not know the code
        // `ConnectionLoss`, and retries only after a real disconnect.
        if self.client.read_only == ReadOnly::Unknown { Err(Stop::Disconnect) } else { Ok(()) }
    }
}
