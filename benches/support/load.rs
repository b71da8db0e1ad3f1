//! Clients that send prepared bytes and only count the reply bytes, so they cost little.
#![allow(dead_code, reason = "each benchmark uses a part of it")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

pub(crate) const CLIENTS: usize = 8;
pub(crate) const WINDOW: usize = 64;
pub(crate) const ROUNDS: usize = 5;
pub(crate) const ROUND: Duration = Duration::from_millis(1500);

pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Resident memory of a process, in KB.
pub(crate) fn memory(process: u32) -> Result<f64, Failure> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    Ok(line.and_then(|line| line.split_whitespace().next()).ok_or("no VmRSS")?.parse()?)
}

pub(crate) fn framed(payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes(), payload].concat()
}

/// Opens a session.
pub(crate) fn connect(address: &str) -> Result<TcpStream, Failure> {
    connect_within(address, Duration::from_secs(20))
}

/// Opens a session. A server that is starting may never respond to its first clients.
pub(crate) fn connect_within(address: &str, wait: Duration) -> Result<TcpStream, Failure> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.write_all(&handshake(0, 0, &[0; 16]))?;
    stream.set_read_timeout(Some(wait))?;
    reply(&mut stream)?;
    stream.set_read_timeout(None)?;
    Ok(stream)
}

/// The first frame of a client, for a session timeout of 30 s.
pub(crate) fn handshake(zxid: i64, session: i64, password: &[u8]) -> Vec<u8> {
    let timeout = 30_000_i32.to_be_bytes();
    framed(
        &[&[0; 4][..], &zxid.to_be_bytes(), &timeout, &session.to_be_bytes(), &framed(password)]
            .concat(),
    )
}

/// Reads the next frame, and returns its payload.
pub(crate) fn payload(stream: &mut impl Read) -> Result<Vec<u8>, Failure> {
    let mut head = [0; 4];
    stream.read_exact(&mut head)?;
    let mut rest = vec![0; u32::from_be_bytes(head) as usize];
    stream.read_exact(&mut rest)?;
    Ok(rest)
}

/// The length of the next frame, which it reads.
pub(crate) fn reply(stream: &mut impl Read) -> Result<usize, Failure> {
    Ok(4 + payload(stream)?.len())
}

/// Returns the `N` bytes at `offset` of a payload.
pub(crate) fn field<const N: usize>(payload: &[u8], offset: usize) -> Result<[u8; N], Failure> {
    Ok(payload.get(offset..offset + N).ok_or("a reply is too short")?.try_into()?)
}

/// Returns the error code in the payload of a reply.
pub(crate) fn code(payload: &[u8]) -> Result<i32, Failure> {
    field(payload, 12).map(i32::from_be_bytes)
}

/// Reads the next reply, and returns its payload. Fails if it has an error code.
pub(crate) fn success(stream: &mut impl Read) -> Result<Vec<u8>, Failure> {
    let payload = payload(stream)?;
    match code(&payload)? {
        0 => Ok(payload),
        code => Err(format!("a request failed with the code {code}").into()),
    }
}

pub(crate) fn text(value: &str) -> Vec<u8> {
    framed(value.as_bytes())
}

pub(crate) fn request(op: i32, body: &[Vec<u8>]) -> Vec<u8> {
    framed(&[&1_i32.to_be_bytes()[..], &op.to_be_bytes(), &body.concat()].concat())
}

/// Requests per second of all clients together. Each client repeats one of `batches`.
pub(crate) fn rate(address: &str, batches: &[Vec<u8>]) -> Result<f64, Failure> {
    rate_with(CLIENTS, || connect(address), batches)
}

/// Like [`rate`], for this many `clients`, which get their sessions from `connect`.
pub(crate) fn rate_with<S: Read + Write + Send + 'static>(
    clients: usize,
    connect: impl Fn() -> Result<S, Failure>,
    batches: &[Vec<u8>],
) -> Result<f64, Failure> {
    let client = |(mut stream, batch): (S, Vec<u8>)| {
        move || -> Result<usize, Failure> {
            let requests = count(&batch);
            // A single request stands for a window of identical requests.
            let (batch, requests) =
                if requests == 1 { (batch.repeat(WINDOW), WINDOW) } else { (batch, requests) };
            stream.write_all(&batch)?;
            let mut length = 0;
            for _ in 0..requests {
                length += 4 + success(&mut stream)?.len();
            }
            let mut replies = vec![0; length];
            let start = Instant::now();
            let mut done = 0;
            while start.elapsed() < ROUND {
                stream.write_all(&batch)?;
                stream.read_exact(&mut replies)?;
                done += requests;
            }
            Ok(done)
        }
    };
    let streams: Vec<S> = (0..clients).map(|_| connect()).collect::<Result<_, _>>()?;
    let work = streams.into_iter().zip(batches.iter().cycle().cloned());
    let clients: Vec<_> = work.map(client).map(std::thread::spawn).collect();
    let mut done = 0;
    for client in clients {
        done += client.join().map_err(|_| "a client failed")??;
    }
    Ok(done as f64 / ROUND.as_secs_f64())
}

/// The number of frames in `batch`.
fn count(mut batch: &[u8]) -> usize {
    let mut frames = 0;
    while let Some((length, rest)) = batch.split_first_chunk() {
        batch = rest.get(u32::from_be_bytes(*length) as usize..).unwrap_or_default();
        frames += 1;
    }
    frames
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
