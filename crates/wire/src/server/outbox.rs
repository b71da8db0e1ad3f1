//! The queue of outgoing messages from a server to one client.
//!
//! The in-memory server adds replies and watch events to an `Outbox`. The connection's task in
//! `zkcells_test_server::connection` writes them to the socket.

use bytes::{BufMut as _, BytesMut};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::code::ErrorCode;
use crate::event::WatchEvent;
use crate::raw;
use crate::response::Response;

/// The frames for one client, in order.
#[derive(Default)]
pub struct Outbox {
    unsent: Mutex<UnsentFrames>,
    /// Wakes the task that sends the frames.
    arrived: Notify,
}

#[derive(Default)]
struct UnsentFrames {
    frames: BytesMut,
    end: ConnectionEnd,
}

/// Whether and when the connection closes. A greater value is more urgent, and replaces a lesser one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionEnd {
    /// The connection stays open.
    #[default]
    Open,
    /// The connection closes when all frames are sent.
    WhenSent,
    /// The connection closes now, and unsent frames are dropped.
    Now,
}

impl Outbox {
    /// If more bytes than this are unsent after an event is added, the connection closes.
    const MAX_UNSENT_BYTES: usize = 64 << 20;

    /// Adds a payload that is not a reply to a request.
    pub fn payload(&self, payload: &[u8]) {
        self.push(|to| raw::put_frame(to, |to| to.put_slice(payload)));
    }

    /// Adds the reply to a request, from the connection's own task.
    pub fn reply(&self, xid: i32, zxid: i64, result: &Result<Response, ErrorCode>) {
        self.push(|to| raw::put_reply(to, xid, zxid, result));
    }

    /// Adds the reply to a failed SASL message.
    pub fn sasl_failed(&self, xid: i32) {
        self.push(|to| raw::put_sasl_failure(to, xid));
    }

    /// Adds a watch event.
    pub fn event(&self, zxid: i64, event: &WatchEvent) {
        self.push(|to| raw::put_event(to, zxid, event));
        let mut unsent = self.unsent.lock();
        if unsent.frames.len() > Self::MAX_UNSENT_BYTES {
            unsent.end = ConnectionEnd::Now;
        }
        drop(unsent);
        self.arrived.notify_one();
    }

    /// Closes the connection.
    pub fn end(&self, end: ConnectionEnd) {
        let mut unsent = self.unsent.lock();
        unsent.end = unsent.end.max(end);
        drop(unsent);
        self.arrived.notify_one();
    }

    /// Moves all frames into `to`, which must be empty. Returns whether and when the connection closes.
    pub fn take(&self, to: &mut BytesMut) -> ConnectionEnd {
        let mut unsent = self.unsent.lock();
        std::mem::swap(&mut unsent.frames, to);
        unsent.end
    }

    /// Whether the connection stays open, and has at most `limit` unsent bytes.
    pub fn has_room(&self, limit: usize) -> bool {
        let unsent = self.unsent.lock();
        unsent.end == ConnectionEnd::Open && unsent.frames.len() <= limit
    }

    /// Waits until there may be new frames or an end.
    pub async fn changed(&self) {
        self.arrived.notified().await;
    }

    /// Waits until the connection must close as `end` specifies, or sooner.
    pub async fn ended(&self, end: ConnectionEnd) {
        while self.unsent.lock().end < end {
            self.changed().await;
        }
    }

    fn push(&self, write: impl FnOnce(&mut BytesMut)) {
        let mut unsent = self.unsent.lock();
        if unsent.end == ConnectionEnd::Open {
            write(&mut unsent.frames);
        }
    }
}
