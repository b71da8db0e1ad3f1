//! `Link`: a proxy that delays replies and counts requests. It costs far less CPU time than the proxy of the tests.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

const CHUNK_BYTES: usize = 256 << 10;

/// The way to one server. It serves until the process exits.
pub(crate) struct Link {
    pub(crate) address: String,
    requests: Arc<AtomicUsize>,
}

impl Link {
    pub(crate) async fn start(server: String, round_trip: Duration) -> io::Result<Link> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let link = Link { address: listener.local_addr()?.to_string(), requests: Arc::default() };
        let requests = link.requests.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, server.clone(), round_trip, requests.clone()));
            }
        });
        Ok(link)
    }

    /// Returns the number of requests since the last call.
    pub(crate) fn take_requests(&self) -> usize {
        self.requests.swap(0, Ordering::Relaxed)
    }
}

async fn serve(
    client: TcpStream,
    server: String,
    round_trip: Duration,
    requests: Arc<AtomicUsize>,
) -> io::Result<()> {
    let server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    tokio::try_join!(
        count(from_client, to_server, &requests),
        delay(from_server, to_client, round_trip)
    )
    .map(drop)
}

/// Forwards frames, each of which starts with its length, and counts them.
async fn count(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    frames: &AtomicUsize,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(CHUNK_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        let mut whole = 0;
        while let Some((length, rest)) = buffer[whole..].split_first_chunk()
            && rest.len() >= u32::from_be_bytes(*length) as usize
        {
            whole += length.len() + u32::from_be_bytes(*length) as usize;
            frames.fetch_add(1, Ordering::Relaxed);
        }
        to.write_all(&buffer[..whole]).await?;
        buffer.drain(..whole);
    }
    Ok(())
}

async fn delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, time: Duration) -> io::Result<()> {
    if time.is_zero() {
        return tokio::io::copy(&mut from, &mut to).await.map(drop);
    }
    let (sender, mut chunks) = mpsc::unbounded_channel();
    let receive = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let length = from.read(&mut buffer).await?;
            if length == 0
                || sender.send((Instant::now() + time, buffer[..length].to_vec())).is_err()
            {
                return io::Result::Ok(());
            }
        }
    };
    let deliver = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            to.write_all(&chunk).await?;
        }
        Ok(())
    };
    tokio::try_join!(receive, deliver).map(drop)
}
