//! Shows that a server has forwarded all its pending writes to the leader.
//!
//! A session must not be resumed on a follower that still holds one of its writes; `Avoided` explains why. A `ZkConn`
//! knows which server that is. A gateway does not, because the client may come from another gateway. So it first sends
//! a `sync` through each server, in a temporary session. The leader handles that request after the server's earlier
//! ones.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::time::timeout;
use zkcells_wire::{ConnectRequest, Hidden, Request, frame, raw};

use super::probe_result::ProbeResult;
use super::probed_server::ProbedServer;
use crate::conn::engine::late_copy::ServerKind;

/// How long the check of one server may take, in addition to its round trips.
pub(super) const SYNC_WAIT: Duration = Duration::from_secs(1);
/// How long a server may take to close the connection afterwards. Some proxies do not forward the close.
const CLOSE_WAIT: Duration = Duration::from_millis(50);
/// The timeout of the temporary session. It is short, because a cancelled check leaves the session to expire.
const SESSION_TIMEOUT_MS: i32 = 4000;

/// What a survey requires of a server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SurveyCheck {
    Probe,
    /// After the probe, a `sync` must pass through the server.
    ProbeAndSync,
}

impl SurveyCheck {
    /// Runs `probe`, which has no deadline, and then the rest of the check.
    pub(super) async fn run(
        self,
        probe: impl Future<Output = (ProbedServer, ProbeResult)>,
    ) -> (ProbedServer, ProbeResult) {
        let (server, result) = probe.await;
        let may_be_follower = match &result {
            ProbeResult::Serves(_, kind) => *kind != ServerKind::Standalone,
            result => *result == ProbeResult::Listens,
        };
        if self == SurveyCheck::Probe || !may_be_follower {
            return (server, result);
        }
        let result = match timeout(
            SYNC_WAIT + server.round_trips(),
            Box::pin(sync_through(&server)),
        )
        .await
        {
            Ok(Ok(())) => result,
            Ok(Err(err)) => ProbeResult::Failed(server.explain(&err)),
            Err(_) => ProbeResult::Silent,
        };
        (server, result)
    }
}

/// Opens a session on `server`, waits for a `sync`, and closes the session.
async fn sync_through(server: &ProbedServer) -> io::Result<()> {
    let handshake = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout: SESSION_TIMEOUT_MS,
        session_id: 0,
        passwd: Hidden::from(&[0; 16][..]),
        read_only: Some(false),
    };
    let mut stream = server.connect().await?;
    stream.write_all(&frame::framed(&handshake.encode())).await?;
    stream.flush().await?;
    skip_frame(&mut stream).await?;

    let mut requests = BytesMut::new();
    raw::put_request(&mut requests, 1, &Request::Sync { path: "/".into() });
    raw::put_request(&mut requests, 2, &Request::CloseSession {});
    stream.write_all(&requests).await?;
    stream.flush().await?;
    // Any reply counts, because a server that requires authentication rejects the `sync`. There, the handshake has
    // passed through the leader, unless the session is a local one.
    skip_frame(&mut stream).await?;
    // A nearly full server needs this connection for the client, so wait until it is closed. Servers close in many
    // ways, some of which are errors.
    let _ = timeout(CLOSE_WAIT, copy(&mut stream, &mut sink())).await;
    Ok(())
}

async fn skip_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let length = stream.read_u32().await?;
    copy(&mut stream.take(length.into()), &mut sink()).await?;
    Ok(())
}
