//! Closures with which a test routes the connections of a `FaultProxy` and rewrites its frames.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::faults::Direction;

/// What a client sends first on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Greeting {
    /// A four-letter word, such as the `srvr` of a probe.
    FourLetterWord,
    /// A request to open or resume a session.
    Handshake,
    /// The client has closed the connection without sending anything.
    Empty,
}

/// What a proxy does with a new connection. See [`FaultProxy::route`](super::FaultProxy::route).
#[derive(Clone, Debug)]
pub enum Route {
    /// Forwards it to the proxy's server.
    Forward,
    /// Forwards it after a delay. Later frames are not delayed.
    ForwardAfter(Duration),
    /// Forwards it to another server.
    ForwardTo(SocketAddr),
    /// Keeps it open, but never forwards it.
    Ignore,
    /// Replies to its four-letter word with this text, and closes it.
    Reply(String),
}

/// Rewrites the frames of one connection.
pub(super) type Rewriter = Box<dyn FnMut(Direction, Bytes) -> Option<Bytes> + Send>;

#[derive(Default)]
pub(super) struct Hooks {
    pub(super) router: Option<Box<dyn FnMut(Greeting) -> Route + Send>>,
    pub(super) new_rewriter: Option<Box<dyn Fn() -> Rewriter + Send>>,
}
