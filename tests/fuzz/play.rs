//! Replays a fuzz input, for the fuzzer and for tests.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

/// The timeout for a reply.
const PATIENCE: Duration = Duration::from_secs(20);

/// Opens a session: version, zxid, timeout in ms, session, and the length of a password that is missing.
const HELLO: &[u8] =
    b"\0\0\0\x1c\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03\xe8\0\0\0\0\0\0\0\0\xff\xff\xff\xff";

/// Sends `input` to a server, and waits until the server has closed the connection.
///
/// If the first byte is 0, the other bytes are sent as they are. Otherwise they are requests in a session, each after a
/// byte with its length.
pub(crate) fn play(server: SocketAddr, input: &[u8]) -> io::Result<()> {
    let Some((kind, mut rest)) = input.split_first() else { return Ok(()) };
    let mut bytes = Vec::new();
    if *kind == 0 {
        bytes.extend_from_slice(rest);
    } else {
        bytes.extend_from_slice(HELLO);
        while let Some((length, after)) = rest.split_first() {
            let (request, after) = after.split_at(after.len().min(usize::from(*length)));
            bytes.extend_from_slice(&(request.len() as u32).to_be_bytes());
            bytes.extend_from_slice(request);
            rest = after;
        }
    }
    let mut stream = TcpStream::connect(server)?;
    stream.set_write_timeout(Some(PATIENCE))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    // The server may close the connection before it has read everything.
    let sent = stream.write_all(&bytes).and_then(|()| stream.shutdown(Shutdown::Write));
    let received = stream.read_to_end(&mut Vec::new());
    match sent.and(received.map(drop)) {
        Err(err) if !matches!(err.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
            Ok(())
        }
        done => done,
    }
}
