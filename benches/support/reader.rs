//! One client that keeps a window of requests in flight, and can resume its session with its watches.

use std::io::{BufReader, Write as _};
use std::net::TcpStream;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use crate::crowd::{PING_INTERVAL, ping};
use crate::load::{Failure, WINDOW, field, framed, handshake, payload, request, success, text};

/// The time limit for the next frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);

/// The Java client starts another `setWatches` packet when the paths in one have reached this length.
const SET_WATCHES_BYTES: usize = 128 * 1024;

const SET_WATCHES: i32 = 101;
const CLOSE_SESSION: i32 = -11;

const EVENT_XID: i32 = -1;
const PING_XID: i32 = -2;
const SET_WATCHES_XID: i32 = -8;

/// All that is needed to resume a session.
pub(crate) struct Session {
    id: i64,
    password: [u8; 16],
    zxid: i64,
}

impl Session {
    /// Returns the packets that restore data watches on `paths`, split as the Java client does.
    pub(crate) fn set_watches(&self, paths: &[String]) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        let mut batch = Vec::new();
        let mut length = 0;
        for (number, path) in paths.iter().enumerate() {
            batch.push(text(path));
            length += path.len();
            if length >= SET_WATCHES_BYTES || number + 1 == paths.len() {
                packets.push(self.set_watches_packet(&batch));
                batch.clear();
                length = 0;
            }
        }
        packets
    }

    fn set_watches_packet(&self, encoded_paths: &[Vec<u8>]) -> Vec<u8> {
        let no_paths = 0_i32.to_be_bytes();
        let mut packet = Vec::new();
        packet.extend(SET_WATCHES_XID.to_be_bytes());
        packet.extend(SET_WATCHES.to_be_bytes());
        packet.extend(self.zxid.to_be_bytes());
        packet.extend((encoded_paths.len() as u32).to_be_bytes());
        packet.extend(encoded_paths.concat());
        // There are no exist watches and no child watches.
        packet.extend(no_paths);
        packet.extend(no_paths);
        framed(&packet)
    }
}

/// A connection with a session.
pub(crate) struct Reader {
    stream: BufReader<TcpStream>,
    session: Session,
}

impl Reader {
    /// Opens a new session.
    pub(crate) fn connect(address: &str) -> Result<Reader, Failure> {
        Reader::resume(address, &Session { id: 0, password: [0; 16], zxid: 0 })
    }

    /// Resumes `session`, and fails if it has expired.
    pub(crate) fn resume(address: &str, session: &Session) -> Result<Reader, Failure> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(FRAME_TIMEOUT))?;
        stream.write_all(&handshake(session.zxid, session.id, &session.password))?;
        let reply = payload(&mut stream)?;
        let timeout = i32::from_be_bytes(field(&reply, 4)?);
        if timeout == 0 {
            return Err("the session has expired".into());
        }
        let id = i64::from_be_bytes(field(&reply, 8)?);
        let session = Session { id, password: field(&reply, 20)?, zxid: session.zxid };
        Ok(Reader { stream: BufReader::new(stream), session })
    }

    /// Sends `requests` with [`WINDOW`] of them in flight, and returns their number after the last reply.
    pub(crate) fn pipeline<'a>(
        &mut self,
        requests: impl IntoIterator<Item = &'a Vec<u8>>,
    ) -> Result<usize, Failure> {
        let mut requests = requests.into_iter().fuse();
        let mut batch = Vec::new();
        let mut sent = 0;
        let mut replied = 0;
        loop {
            // One write replaces all requests whose replies arrived together.
            if self.stream.buffer().is_empty() {
                batch.clear();
                for request in requests.by_ref().take(replied + WINDOW - sent) {
                    batch.extend_from_slice(request);
                    sent += 1;
                }
                self.stream.get_mut().write_all(&batch)?;
            }
            if replied == sent {
                return Ok(replied);
            }
            self.receive()?;
            replied += 1;
        }
    }

    /// Sends all `requests` at once, and waits for their replies. Returns the number of events meanwhile.
    pub(crate) fn burst(&mut self, requests: &[Vec<u8>]) -> Result<usize, Failure> {
        let writer = self.stream.get_ref().try_clone()?;
        let (waiting, finished) = channel();
        std::thread::scope(|scope| {
            let sender = scope.spawn(|| send_and_ping(writer, requests, finished));
            let events = self.receive_replies(requests.len());
            drop(waiting);
            sender.join().map_err(|_| "the sender failed")??;
            events
        })
    }

    /// Closes the connection, but not the session.
    pub(crate) fn disconnect(self) -> Session {
        self.session
    }

    /// Closes the session, so that it does not expire during the next measurement.
    pub(crate) fn close(mut self) -> Result<(), Failure> {
        self.burst(&[request(CLOSE_SESSION, &[])])?;
        Ok(())
    }

    /// Reads `count` replies. Returns the number of events among them.
    fn receive_replies(&mut self, count: usize) -> Result<usize, Failure> {
        let mut replies = 0;
        let mut events = 0;
        while replies < count {
            match self.receive()? {
                EVENT_XID => events += 1,
                PING_XID => {}
                _ => replies += 1,
            }
        }
        Ok(events)
    }

    /// Reads a reply or an event, and returns its xid.
    fn receive(&mut self) -> Result<i32, Failure> {
        let frame = success(&mut self.stream)?;
        let zxid = i64::from_be_bytes(field(&frame, 4)?);
        if zxid > 0 {
            self.session.zxid = zxid;
        }
        Ok(i32::from_be_bytes(field(&frame, 0)?))
    }
}

/// Sends `requests`, and then pings until the sender of `finished` is dropped.
fn send_and_ping(
    mut stream: TcpStream,
    requests: &[Vec<u8>],
    finished: Receiver<()>,
) -> Result<(), Failure> {
    for request in requests {
        stream.write_all(request)?;
    }
    while finished.recv_timeout(PING_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        stream.write_all(&ping())?;
    }
    Ok(())
}
