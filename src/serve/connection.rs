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

use super::backend::given_away;
use super::{Shared, words};
use crate::conn::memory::served::Attached;
use crate::wire::outbox::{End, Outbox};
use crate::wire::{ConnectRequest, frame};

/// How long a connection may be open without a session.
const HANDSHAKE: Duration = Duration::from_secs(10);

/// How long to drain a client's input before closing. Closing earlier could lose the last reply.
const LINGER: Duration = Duration::from_millis(500);

/// The pause after a failed accept: there are too many open files.
const PAUSE: Duration = Duration::from_millis(50);

/// Buffers that are larger than this are given back when a client is idle.
const IDLE: usize = 4096;

/// Accepts connections for as long as the server exists.
pub(super) async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        if shared.open.fetch_add(1, Ordering::Relaxed) >= shared.limits.connections {
            shared.open.fetch_sub(1, Ordering::Relaxed);
            continue;
        }
        let shared = shared.clone();
        tokio::spawn(async move {
            // An error is the end of the connection, which its client sees, too.
            let _ = serve(stream, address, &shared).await;
            shared.open.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

async fn serve(mut stream: TcpStream, address: SocketAddr, shared: &Arc<Shared>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut input = BytesMut::new();
    let Ok(first) = timeout(HANDSHAKE, first(&mut stream, &mut input, shared)).await else {
        return Ok(());
    };
    let Some(first) = first? else { return Ok(()) };
    let Ok(request) = ConnectRequest::decode(first.clone()) else { return Ok(()) };
    if let Some(address) = shared.backend.elsewhere(&request)
        && let Ok(mut other) = TcpStream::connect(address).await
    {
        let reply = timeout(HANDSHAKE, ask(&mut other, &first)).await.unwrap_or(Ok(None));
        // Without a reply, the client tries again.
        let Some(reply) = reply? else { return Ok(()) };
        if reply == given_away(&request).encode() {
            shared.backend.adopt(&request);
        } else {
            stream.write_all(&framed(&reply)).await?;
            other.write_all(&input).await?;
            tokio::io::copy_bidirectional(&mut stream, &mut other).await?;
            return Ok(());
        }
    }
    let out = Arc::new(Outbox::default());
    let Some(attached) = shared.backend.attach(&request, address, &out) else {
        let mut expired = BytesMut::new();
        out.take(&mut expired);
        stream.write_all(&expired).await?;
        return finish(stream).await;
    };
    let done = run(&mut stream, input, &out, attached, shared).await;
    shared.backend.detach(attached);
    done?;
    finish(stream).await
}

fn framed(payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes(), payload].concat()
}

/// Sends the first frame of a client to another server. Returns its reply; `None` if it closes the connection.
async fn ask(other: &mut TcpStream, first: &[u8]) -> io::Result<Option<Bytes>> {
    other.set_nodelay(true)?;
    other.write_all(&framed(first)).await?;
    let mut reply = BytesMut::new();
    loop {
        if let Ok(Some(payload)) = frame::next(&mut reply, IDLE) {
            return Ok(Some(payload));
        }
        // Nothing follows before the next request of the client.
        if other.read_buf(&mut reply).await? == 0 {
            return Ok(None);
        }
    }
}

/// Reads the handshake frame. If a four-letter command arrives instead, answers it and returns `None`.
async fn first(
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
            while stream.read_buf(input).await? > 0 && input.len() < IDLE {}
            return Ok(None);
        }
        match frame::next(input, shared.limits.frame) {
            Ok(Some(first)) => return Ok(Some(first)),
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
                // As servers do, without a reply.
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
                // The client may not read, and then it would never be sent.
                () = out.aborted() => return Ok(()),
            }
            sending.clear();
            continue;
        }
        if end == End::WhenSent {
            return Ok(());
        }
        if input.is_empty() && input.capacity() + sending.capacity() > IDLE {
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

/// Closes the connection so that the client gets everything.
async fn finish(mut stream: TcpStream) -> io::Result<()> {
    stream.shutdown().await?;
    let mut rest = [0; 1024];
    let _ =
        timeout(LINGER, async { while stream.read(&mut rest).await.is_ok_and(|read| read > 0) {} })
            .await;
    Ok(())
}
