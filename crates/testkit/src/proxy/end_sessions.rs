//! Implements `FaultProxy::end_sessions`: closes sessions on the server with the passwords the proxy saw.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zkcells_wire::{ClientFrame, ConnectRequest, ConnectResponse, Hidden, Request, frame};

use super::faults::ProxyState;

/// How long a server may take to end a session.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Makes new connections wait until it is dropped.
struct AcceptPause<'a>(&'a ProxyState);

impl<'a> AcceptPause<'a> {
    fn begin(shared: &'a ProxyState) -> Self {
        shared.set(|faults| faults.waiting = true);
        AcceptPause(shared)
    }
}

impl Drop for AcceptPause<'_> {
    fn drop(&mut self) {
        self.0.set(|faults| faults.waiting = false);
    }
}

/// Ends the sessions of all connections. Returns their number.
pub(super) async fn end_sessions(shared: &ProxyState, server: SocketAddr) -> io::Result<usize> {
    // The clients reconnect at once, and must not get their sessions back.
    let _waiting = AcceptPause::begin(shared);
    let mut ended = 0;
    for (id, passwd) in shared.credentials() {
        let end = end_session(server, id, passwd);
        if tokio::time::timeout(TIMEOUT, end).await.map_err(io::Error::other)?? {
            ended += 1;
            shared.count(|counts| counts.ended += 1);
        }
    }
    Ok(ended)
}

/// Ends a session. Returns `false` if there was none.
async fn end_session(server: SocketAddr, id: i64, passwd: Hidden) -> io::Result<bool> {
    let mut stream = TcpStream::connect(server).await?;
    let connect = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout: 10_000,
        session_id: id,
        passwd,
        read_only: Some(false),
    };
    stream.write_all(&frame::framed(&connect.encode())).await?;
    let mut bytes = BytesMut::new();
    let response = receive(&mut stream, &mut bytes).await?;
    let response = ConnectResponse::decode(response).map_err(io::Error::other)?;
    if response.session_id != id {
        return Ok(false);
    }
    let close = ClientFrame::Request { xid: 1, request: Request::CloseSession {} };
    stream.write_all(&frame::framed(&close.encode())).await?;
    // The reply comes when the session has ended on all servers.
    receive(&mut stream, &mut bytes).await?;
    Ok(true)
}

async fn receive(stream: &mut TcpStream, bytes: &mut BytesMut) -> io::Result<Bytes> {
    loop {
        if let Some(payload) = frame::next(bytes, frame::FROM_SERVER).map_err(io::Error::other)? {
            return Ok(payload);
        }
        if stream.read_buf(bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
