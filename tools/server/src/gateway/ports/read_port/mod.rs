//! A connection to the read port: a state machine without I/O, and the task that drives it.
//!
//! `etc/docs/gateway.md` says what clients see. T is the client's session timeout.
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
//!
//! # Design
//!
//! Two state machines without I/O make all decisions: a `Machine` for each client connection, and a `SharedLink` for
//! each cell.
//!
//! A `sync` waits for the leader, so it goes through a second session on the same server, the *sync link*. It is
//! complete when the shared link has seen the zxid of its reply.
//!
//! A session has no state beyond its connection, so any gateway can resume it: the session id is a hash of the
//! password, and the client resends its credentials and watches. Each header zxid encodes a *position*: the last zxid
//! seen in the first cell that the client has read, and a *tag* that identifies that cell's history.
//!
//! # The rules
//!
//! `tests/long broken-rules` breaks each rule in a copy of the source, and checks that a test fails.
//!
//! 1. **One route.** A client has one route to each cell: the shared link, or a dedicated session. A route catches up
//!    with a `sync` before its first use, so a client never reads older data than it has seen, except in stale reads.
//! 2. **One cell at a time.** A request starts when all earlier requests have replies, or were sent on the same link.
//!    The reply to a ping keeps its position, too, unless an earlier request has waited a second, or a quarter of the
//!    session timeout if that is less.
//! 3. **Each cache entry is backed by real one-shot watches.** Rereading the node finds changes that raise no event.
//! 4. **A read is served when it is first in its client's queue**, from the cache as it is then. After a `sync`, the
//!    client uses no older entry.
//! 5. **Events take effect at the shared link's next reply**, so the cache never shows half of a `multi`.
//! 6. **The position tells any gateway which events a client has missed.** A restored watch is compared with that zxid
//!    if the tags match and the cell is not behind it. Otherwise data and child watches fire.
//! 7. **An outage is a disconnect.** The time limits are these:
//!    - A request waits until the outage is T/2 old, or 1.25 ticks if it blocks a request for another cell. It then
//!      gets `ConnectionLoss`, and the client is disconnected within T/3.
//!    - A watcher is disconnected after T/2, or at once if its watches are lost.
//!    - A failed `setWatches`, or a `sync` without a reply, disconnects its client after 2T/3.
//!    - A client that has lost a request or a watch is disconnected again when the cell recovers.
//!    - A client that gets stale reads waits at most 5 s for a cache miss, or 1 s if other requests are queued. It
//!      stays connected until `--max-stale` expires or the cell recovers, except for one reconnect that announces
//!      read-only mode.
//! 8. **Bulk reads do not fill the shared link.**
//! 9. **A node is cached only if it is watched, or read again within `--acl-bound`.**
//! 10. **No write reaches a cell.** A non-sequential create costs one `exists`. Replies to repeated writes are delayed
//!     by up to 0.5 s.
//!
//! # Bulk reads
//!
//! A client gets a dedicated session if it has pending reads of more than 16 nodes that no client has read recently.
//! Large requests or multi-reads, large replies and restoring thousands of watches have the same effect.
//!
//! Without watches there, it returns to the shared link when it is idle for 10 s, or repeats its reads. If the cell has
//! no spare connection, the client stays on the shared link, with multi-reads of up to 16 nodes.
//!
//! # The simulation
//!
//! `cargo test -p zkcells-server simulation` runs the real gateway with simulated sockets, cells, clients and faults.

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
