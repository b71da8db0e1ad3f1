//! A client that sends exactly the given frames, and never retries or reconnects by itself.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zkcells_wire::{
    Acl, ClientFrame, ConnectRequest, Dialogue, ErrorCode, Hidden, MultiRequest, MultiResult,
    Request, Response, ServerFrame, WatchEvent, frame, xid,
};

use super::{LIMIT, soon};
use crate::cells::fresh_root;

/// The types of watch events.
pub const CREATED: i32 = 1;
pub const DELETED: i32 = 2;
pub const CHANGED: i32 = 3;
pub const CHILDREN_CHANGED: i32 = 4;

/// The credentials of a user, and the id that ACLs have for them.
pub const ALICE: &str = "alice:secret";
pub const ALICE_ID: &str = "alice:aYXlLOpEooaV1cRAvUL1fp9Qt7E=";

pub type Reply = Result<Response, ErrorCode>;

/// Why a server did not accept a handshake.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    Expired,
    /// The connection was closed without a reply.
    Closed,
}

/// One connection with a session.
pub struct RawClient {
    stream: TcpStream,
    input: BytesMut,
    dialogue: Dialogue,
    next_xid: i32,
    /// The handshake that resumes the session: its id, the granted timeout, and the latest zxid.
    pub session: ConnectRequest,
    /// The events that [`reply`](Self::reply) has passed.
    pub events: Vec<WatchEvent>,
}

impl RawClient {
    /// Opens a session with a timeout of a minute.
    pub async fn connect(addr: &str) -> RawClient {
        Self::connect_with_timeout(addr, LIMIT).await
    }

    pub async fn connect_with_timeout(addr: &str, timeout: Duration) -> RawClient {
        Self::connect_on(TcpStream::connect(addr).await.unwrap(), timeout).await
    }

    /// Opens a session on a stream that is already connected.
    pub async fn connect_on(stream: TcpStream, timeout: Duration) -> RawClient {
        let request = ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: 0,
            timeout: timeout.as_millis().try_into().unwrap(),
            session_id: 0,
            passwd: Hidden::from(&[0; 16][..]),
            read_only: Some(false),
        };
        Self::handshake_on(stream, &request).await.unwrap()
    }

    /// Resumes `session`. Tries again while the server closes without a reply.
    pub async fn resume(addr: &str, session: &ConnectRequest) -> Result<RawClient, Refusal> {
        let attempts = async {
            loop {
                match Self::handshake(addr, session).await {
                    Err(Refusal::Closed) => tokio::time::sleep(Duration::from_millis(20)).await,
                    decided => return decided,
                }
            }
        };
        soon("the reply to a handshake", attempts).await
    }

    pub async fn handshake(addr: &str, request: &ConnectRequest) -> Result<RawClient, Refusal> {
        Self::handshake_on(TcpStream::connect(addr).await.unwrap(), request).await
    }

    async fn handshake_on(
        stream: TcpStream,
        request: &ConnectRequest,
    ) -> Result<RawClient, Refusal> {
        stream.set_nodelay(true).unwrap();
        let mut client = RawClient {
            stream,
            input: BytesMut::new(),
            dialogue: Dialogue::new(),
            next_xid: 1,
            session: request.clone(),
            events: Vec::new(),
        };
        client.write([ClientFrame::Connect(request.clone())]).await;
        let reply = soon("the reply to a handshake", client.receive()).await;
        let Some(ServerFrame::Connected(granted)) = reply else { return Err(Refusal::Closed) };
        if granted.timeout == 0 {
            return Err(Refusal::Expired);
        }
        client.session.session_id = granted.session_id;
        client.session.passwd = granted.passwd;
        client.session.timeout = granted.timeout;
        Ok(client)
    }

    /// The granted session timeout.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.session.timeout.try_into().unwrap())
    }

    /// Sends all requests at once, without waiting for replies. Returns their xids.
    pub async fn send(&mut self, requests: &[Request]) -> Vec<i32> {
        let xids: Vec<i32> = requests.iter().map(|request| self.xid_for(request)).collect();
        let frames = xids.iter().zip(requests);
        let frame = |(xid, request): (&i32, &Request)| ClientFrame::Request {
            xid: *xid,
            request: request.clone(),
        };
        self.write(frames.map(frame)).await;
        xids
    }

    fn xid_for(&mut self, request: &Request) -> i32 {
        match request {
            Request::Ping {} => xid::PING,
            Request::Auth { .. } => xid::AUTH,
            _ => {
                self.next_xid += 1;
                self.next_xid - 1
            }
        }
    }

    /// Sends `request` with null for each string `NULL` in it, and returns the reply.
    pub async fn call_with_nulls(&mut self, request: Request) -> Reply {
        let payload = ClientFrame::Request { xid: self.xid_for(&request), request }.encode();
        let mut bytes = payload.to_vec();
        let marker = b"\0\0\0\x04NULL";
        while let Some(at) = bytes.windows(marker.len()).position(|it| it == marker) {
            bytes.splice(at..at + marker.len(), [0xff; 4]);
        }
        self.dialogue.client(payload).unwrap();
        self.stream.write_all(&frame::framed(&bytes)).await.unwrap();
        self.reply().await.expect("the connection closed")
    }

    async fn write(&mut self, frames: impl IntoIterator<Item = ClientFrame>) {
        let mut bytes = BytesMut::new();
        for payload in frames.into_iter().map(|frame| frame.encode()) {
            bytes.extend_from_slice(&frame::framed(&payload));
            self.dialogue.client(payload).unwrap();
        }
        // The next read reports a broken connection.
        let _ = self.stream.write_all(&bytes).await;
    }

    /// Returns the next frame, or `None` at the end of the connection. Sends nothing, and has no time limit.
    pub async fn receive(&mut self) -> Option<ServerFrame> {
        loop {
            if let Some(payload) = frame::next(&mut self.input, frame::FROM_SERVER).unwrap() {
                let frame = self.dialogue.server(payload).unwrap();
                if let ServerFrame::Reply { zxid: zxid @ 1.., .. } = frame {
                    self.session.last_zxid_seen = zxid;
                }
                return Some(frame);
            }
            self.input.reserve(16 << 10);
            if self.stream.read_buf(&mut self.input).await.unwrap_or(0) == 0 {
                return None;
            }
        }
    }

    /// Like [`receive`](Self::receive), but pings while it waits, and skips the replies to pings.
    pub async fn frame(&mut self) -> Option<ServerFrame> {
        let waiting = async {
            loop {
                match timeout(self.timeout() / 4, self.receive()).await {
                    Ok(Some(ServerFrame::Reply { xid: xid::PING, .. })) => {}
                    Ok(frame) => return frame,
                    Err(_) => drop(self.send(&[Request::Ping {}]).await),
                }
            }
        };
        soon("a frame", waiting).await
    }

    /// Returns the next reply, or `None` at the end of the connection. Adds events before it to `events`.
    pub async fn reply(&mut self) -> Option<Reply> {
        loop {
            match self.frame().await? {
                ServerFrame::Event { event, .. } => self.events.push(event),
                ServerFrame::Reply { result, .. } => return Some(result),
                other => panic!("{other:?} after the handshake"),
            }
        }
    }

    /// Sends all requests at once, and returns their replies.
    pub async fn pipeline<const N: usize>(&mut self, requests: [Request; N]) -> [Reply; N] {
        self.send(&requests).await;
        let mut replies = Vec::new();
        for request in &requests {
            let reply = self.reply().await;
            replies.push(reply.unwrap_or_else(|| panic!("disconnected during {request:?}")));
        }
        replies.try_into().unwrap()
    }

    /// Sends all requests at once, and panics unless all succeed.
    pub async fn call_all<const N: usize>(&mut self, requests: [Request; N]) {
        let replies = self.pipeline(requests).await;
        assert!(replies.iter().all(Result::is_ok), "{replies:?}");
    }

    pub async fn call(&mut self, request: Request) -> Reply {
        let [reply] = self.pipeline([request]).await;
        reply
    }
}

/// An ACL that gives all permissions to one identity.
pub fn acl(scheme: &str, id: &str) -> Option<Vec<Acl>> {
    Some(vec![Acl { perms: 31, scheme: scheme.into(), id: id.into() }])
}

pub fn add_auth(credentials: &str) -> Request {
    Request::Auth { kind: 0, scheme: "digest".into(), auth: Hidden::from(credentials.as_bytes()) }
}

/// Creates a persistent node with null data, open to all.
pub fn create(path: &str) -> Request {
    Request::Create { path: path.into(), data: None, acl: acl("world", "anyone"), flags: 0 }
}

/// Creates a persistent node that only [`ALICE`] may use.
pub fn create_private(path: &str) -> Request {
    Request::Create { path: path.into(), data: None, acl: acl("digest", ALICE_ID), flags: 0 }
}

pub fn delete(path: &str) -> Request {
    Request::Delete { path: path.into(), version: -1 }
}

pub fn get(path: &str) -> Request {
    Request::GetData { path: path.into(), watch: false }
}

pub fn set(path: &str, data: &str) -> Request {
    let data = Some(Bytes::copy_from_slice(data.as_bytes()));
    Request::SetData { path: path.into(), data, version: -1 }
}

pub fn sync(path: &str) -> Request {
    Request::Sync { path: path.into() }
}

/// Asserts that the server at `addr` rejects ACL entries with a null id, such as Java's `new ACL(perms, new Id())`.
pub async fn assert_null_ids_are_invalid(addr: &str) {
    let mut client = RawClient::connect(addr).await;
    let root = format!("/{}", fresh_root());
    client.call(create(&root)).await.unwrap();
    for (scheme, id) in [("NULL", "NULL"), ("NULL", "anyone"), ("auth", "NULL")] {
        let acl = acl(scheme, id);
        let invalid = Err(ErrorCode::INVALID_ACL);
        let create =
            Request::Create { path: format!("{root}/a"), data: None, acl: acl.clone(), flags: 0 };
        let multi = Request::Multi { ops: MultiRequest(vec![create.clone()]) };
        let failed = Ok(Response::Multi { results: MultiResult(vec![invalid.clone()]) });
        let set_acl = Request::SetAcl { path: root.clone(), acl, version: -1 };
        assert_eq!(client.call_with_nulls(create).await, invalid, "{addr} {scheme}:{id}");
        assert_eq!(client.call_with_nulls(set_acl).await, invalid, "{addr} {scheme}:{id}");
        assert_eq!(client.call_with_nulls(multi).await, failed, "{addr} {scheme}:{id}");
    }
}
