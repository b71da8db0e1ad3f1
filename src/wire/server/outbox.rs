//! The queue of outgoing messages from a server to one client.
//!
//! The in-memory server adds replies and watch events to an `Outbox`. The connection's task in
//! `serve::connection` writes them to the socket.

use bytes::{BufMut as _, BytesMut};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::wire::code::ErrorCode;
use crate::wire::event::WatchEvent;
use crate::wire::raw;
use crate::wire::response::Response;

/// The frames for one client, in order.
#[derive(Default)]
pub(crate) struct Outbox {
    waiting: Mutex<Waiting>,
    /// Wakes the task that sends the frames.
    arrived: Notify,
}

#[derive(Default)]
struct Waiting {
    frames: BytesMut,
    end: End,
}

/// Whether and when the connection ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum End {
    #[default]
    Open,
    /// The connection ends when all frames are sent.
    WhenSent,
    /// The connection ends now, and unsent frames are dropped.
    Now,
}

impl Outbox {
    /// If more bytes than this are unsent after an event is added, the connection ends.
    const MAX_UNSENT_BYTES: usize = 64 << 20;

    /// Adds a payload that is not a reply to a request.
    pub(crate) fn payload(&self, payload: &[u8]) {
        self.push(|to| raw::put_frame(to, |to| to.put_slice(payload)));
    }

    /// Adds the reply to a request, from the connection's own task.
    pub(crate) fn reply(&self, xid: i32, zxid: i64, result: &Result<Response, ErrorCode>) {
        self.push(|to| raw::put_reply(to, xid, zxid, result));
    }

    /// Adds the reply to a failed SASL message.
    pub(crate) fn sasl_failed(&self, xid: i32) {
        self.push(|to| raw::put_sasl_failure(to, xid));
    }

    /// Adds a watch event.
    pub(crate) fn event(&self, zxid: i64, event: &WatchEvent) {
        self.push(|to| raw::put_event(to, zxid, event));
        let mut waiting = self.waiting.lock();
        if waiting.frames.len() > Self::MAX_UNSENT_BYTES {
            waiting.end = End::Now;
        }
        drop(waiting);
        self.arrived.notify_one();
    }

    /// Ends the connection.
    pub(crate) fn end(&self, end: End) {
        let mut waiting = self.waiting.lock();
        waiting.end = waiting.end.max(end);
        drop(waiting);
        self.arrived.notify_one();
    }

    /// Moves all frames into `to`, which must be empty. Returns whether and when the connection ends.
    pub(crate) fn take(&self, to: &mut BytesMut) -> End {
        let mut waiting = self.waiting.lock();
        std::mem::swap(&mut waiting.frames, to);
        waiting.end
    }

    /// Returns the number of unsent bytes.
    pub(crate) fn len(&self) -> usize {
        self.waiting.lock().frames.len()
    }

    /// Waits until there may be new frames or an end.
    pub(crate) async fn changed(&self) {
        self.arrived.notified().await;
    }

    /// Whether the connection must end now.
    pub(crate) fn is_aborted(&self) -> bool {
        self.waiting.lock().end == End::Now
    }

    /// Waits until the connection must end now.
    pub(crate) async fn aborted(&self) {
        while !self.is_aborted() {
            self.changed().await;
        }
    }

    fn push(&self, write: impl FnOnce(&mut BytesMut)) {
        let mut waiting = self.waiting.lock();
        if waiting.end == End::Open {
            write(&mut waiting.frames);
        }
    }
}
