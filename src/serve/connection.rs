//! The TCP layer of the in-memory server and the gateway, with one task per client connection.
//!
//! The task performs the handshake, passes request frames to the `Backend`, and writes the `Outbox` to the
//! socket. During a gateway handover, it may proxy the connection to the previous process instead.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::backend::handover_reply;
use super::{Shared, words};
use crate::conn::memory::served::Attached;
use crate::wire::outbox::{End, Outbox};
use crate::wire::{ConnectRequest, frame};

/// How long a connection may be open without a session.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to drain a client's input before closing. Closing earlier could lose the last reply.
const LINGER: Duration = Duration::from_millis(500);

/// The pause after a failed accept, for example because there are too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The buffer capacity that an idle connection may keep. Also limits short reads during the handshake.
const SMALL_BUFFER: usize = 4096;

/// Accepts connections for as long as the server exists.
pub(super) async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if shared.open.fetch_add(1, Ordering::Relaxed) >= shared.limits.connections {
            shared.open.fetch_sub(1, Ordering::Relaxed);
            continue;
        }
        let shared = shared.clone();
        tokio::spawn(async move {
            // An I/O error just ends the connection, and the client sees that.
            let _ = serve(stream, address, &shared).await;
            shared.open.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

async fn serve(mut stream: TcpStream, address: SocketAddr, shared: &Arc<Shared>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut input = BytesMut::new();
    let Ok(handshake) =
        timeout(HANDSHAKE_TIMEOUT, read_handshake(&mut stream, &mut input, shared)).await
    else {
        return Ok(());
    };
    let Some(handshake) = handshake? else { return Ok(()) };
    let Ok(request) = ConnectRequest::decode(handshake.clone()) else { return Ok(()) };
    if let Some(address) = shared.backend.previous_owner(&request)
        && let Ok(mut previous) = TcpStream::connect(address).await
    {
        let reply = timeout(HANDSHAKE_TIMEOUT, forward_handshake(&mut previous, &handshake))
            .await
            .unwrap_or(Ok(None));
        // Closing the connection without a reply makes the client try again.
        let Some(reply) = reply? else { return Ok(()) };
        if reply == handover_reply(&request).encode() {
            shared.backend.adopt(&request);
        } else {
            stream.write_all(&framed(&reply)).await?;
            previous.write_all(&input).await?;
            tokio::io::copy_bidirectional(&mut stream, &mut previous).await?;
            return Ok(());
        }
    }
    let out = Arc::new(Outbox::default());
    let Some(attached) = shared.backend.attach(&request, address, &out) else {
        let mut expired = BytesMut::new();
        out.take(&mut expired);
        stream.write_all(&expired).await?;
        return close_gracefully(stream).await;
    };
    let done = run(&mut stream, input, &out, attached, shared).await;
    shared.backend.detach(attached);
    done?;
    close_gracefully(stream).await
}

fn framed(payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes(), payload].concat()
}

/// Sends a client's handshake to the previous gateway process, and returns the reply.
///
/// Returns `None` if that process closes the connection.
async fn forward_handshake(
    previous: &mut TcpStream,
    handshake: &[u8],
) -> io::Result<Option<Bytes>> {
    previous.set_nodelay(true)?;
    previous.write_all(&framed(handshake)).await?;
    let mut reply = BytesMut::new();
    loop {
        if let Ok(Some(payload)) = frame::next(&mut reply, SMALL_BUFFER) {
            return Ok(Some(payload));
        }
        // No bytes follow the reply before the client's next request, so none are lost here.
        if previous.read_buf(&mut reply).await? == 0 {
            return Ok(None);
        }
    }
}

/// Reads the handshake frame. If a four-letter command arrives instead, answers it and returns `None`.
async fn read_handshake(
    stream: &mut TcpStream,
    input: &mut BytesMut,
    shared: &Shared,
) -> io::Result<Option<Bytes>> {
    loop {
        if let Some(word) = frame::four_letter_word(input) {
            if let Some(answer) = words::answer(word, || shared.backend.status()) {
                stream.write_all(answer.as_bytes()).await?;
            }
            stream.shutdown().await?;
            // Tools may have sent a line end, too.
            while stream.read_buf(input).await? > 0 && input.len() < SMALL_BUFFER {}
            return Ok(None);
        }
        match frame::next(input, shared.limits.frame) {
            Ok(Some(handshake)) => return Ok(Some(handshake)),
            Ok(None) => {}
            Err(_) => return Ok(None),
        }
        if stream.read_buf(input).await? == 0 {
            return Ok(None);
        }
    }
}

/// Serves a session until the connection ends.
async fn run(
    stream: &mut TcpStream,
    mut input: BytesMut,
    out: &Arc<Outbox>,
    attached: Attached,
    shared: &Shared,
) -> io::Result<()> {
    let mut sending = BytesMut::new();
    loop {
        let mut is_busy = false;
        while out.len() <= shared.limits.unsent {
            is_busy = shared.backend.is_busy(attached);
            if is_busy {
                break;
            }
            match frame::next(&mut input, shared.limits.frame) {
                Ok(Some(payload)) => shared.backend.answer(attached, payload, out),
                Ok(None) => break,
                // Like ZooKeeper, closes the connection without a reply if the frame length is invalid.
                Err(_) => return Ok(()),
            }
        }
        let end = out.take(&mut sending);
        if end == End::Now {
            return Ok(());
        }
        if !sending.is_empty() {
            let delay = shared.delay.load(Ordering::Relaxed);
            if delay > 0 {
                sleep(Duration::from_millis(delay)).await;
            }
            tokio::select! {
                sent = stream.write_all(&sending) => sent?,
                // If the client has stopped reading, the write never finishes.
                () = out.aborted() => return Ok(()),
            }
            sending.clear();
            continue;
        }
        if end == End::WhenSent {
            return Ok(());
        }
        if input.is_empty() && input.capacity() + sending.capacity() > SMALL_BUFFER {
            (input, sending) = (BytesMut::new(), BytesMut::new());
        }
        tokio::select! {
            read = receive(stream, &mut input), if !is_busy => if read? == 0 { return Ok(()) },
            () = out.changed() => {}
        }
    }
}

/// Reads from `stream` into `input`. Buffer space is reserved only once the socket is readable.
async fn receive(stream: &TcpStream, input: &mut BytesMut) -> io::Result<usize> {
    loop {
        stream.readable().await?;
        input.reserve(64 << 10);
        match stream.try_read_buf(input) {
            Err(err) if err.kind() == io::ErrorKind::WouldBlock => {}
            read => return read,
        }
    }
}

/// Shuts down the sending side, and drains the input for up to `LINGER`, so that the last reply arrives.
async fn close_gracefully(mut stream: TcpStream) -> io::Result<()> {
    stream.shutdown().await?;
    let mut rest = [0; 1024];
    let _ =
        timeout(LINGER, async { while stream.read(&mut rest).await.is_ok_and(|read| read > 0) {} })
            .await;
    Ok(())
}
