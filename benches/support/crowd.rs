//! Thousands of clients in one thread. Each step is sent to all of them before the first reply is read.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::load::{Failure, field, framed, handshake, payload, request, success, text};

/// How often clients ping. A gateway disconnects a client that is silent for its session timeout.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(4);

/// The time limit for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// The time limit for the move of all clients.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a request that creates an open node.
pub(crate) fn create(path: &str, is_ephemeral: bool) -> Vec<u8> {
    let acl = [vec![0, 0, 0, 1, 0, 0, 0, 31], text("world"), text("anyone")].concat();
    let flags = i32::from(is_ephemeral).to_be_bytes().to_vec();
    request(1, &[text(path), text("a value of some bytes"), acl, flags])
}

pub(crate) fn ping() -> Vec<u8> {
    framed(&[-2, 11].map(i32::to_be_bytes).concat())
}

/// A connection, and all that is needed to resume its session.
struct Client {
    stream: TcpStream,
    session: i64,
    password: Vec<u8>,
    zxid: i64,
}

fn dial(address: &str, handshake: &[u8]) -> Result<TcpStream, Failure> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.write_all(handshake)?;
    Ok(stream)
}

impl Client {
    fn connect(address: &str) -> Result<Client, Failure> {
        let mut stream = dial(address, &handshake(0, 0, &[0; 16]))?;
        let reply = payload(&mut stream)?;
        let session = i64::from_be_bytes(field(&reply, 8)?);
        Ok(Client { stream, session, password: field::<16>(&reply, 20)?.into(), zxid: 0 })
    }

    /// Reads a reply or an event.
    fn receive(&mut self) -> Result<Vec<u8>, Failure> {
        let reply = success(&mut self.stream)?;
        self.zxid = self.zxid.max(i64::from_be_bytes(field(&reply, 4)?));
        Ok(reply)
    }
}

/// Clients of one address.
pub(crate) struct Crowd {
    clients: Vec<Client>,
    last_ping: Instant,
}

impl Crowd {
    /// Connects `count` clients. Client `n` then sends `first(n)`.
    pub(crate) fn connect(
        address: &str,
        count: usize,
        first: impl Fn(usize) -> Vec<u8>,
    ) -> Result<Crowd, Failure> {
        let mut crowd = Crowd { clients: Vec::new(), last_ping: Instant::now() };
        for number in 0..count {
            let mut client = Client::connect(address)?;
            client.stream.write_all(&first(number))?;
            client.receive()?;
            crowd.clients.push(client);
            if crowd.last_ping.elapsed() > PING_INTERVAL {
                crowd.ask(&ping())?;
            }
        }
        Ok(crowd)
    }

    /// Sends `request` for each client, and waits for all replies.
    pub(crate) fn ask(&mut self, request: &[u8]) -> Result<(), Failure> {
        self.clients.iter_mut().try_for_each(|client| client.stream.write_all(request))?;
        self.receive()?;
        self.last_ping = Instant::now();
        Ok(())
    }

    /// Waits for each client's event, responds with `request`, and waits for all replies.
    pub(crate) fn ask_after_event(&mut self, request: &[u8]) -> Result<(), Failure> {
        for client in &mut self.clients {
            client.receive()?;
            client.stream.write_all(request)?;
        }
        self.receive()
    }

    /// Waits for one reply for each client.
    fn receive(&mut self) -> Result<(), Failure> {
        self.clients.iter_mut().try_for_each(|client| client.receive().map(drop))
    }

    /// Closes all sessions, so that they do not expire during the next measurement.
    pub(crate) fn close(mut self) -> Result<(), Failure> {
        self.ask(&request(-11, &[]))
    }

    /// Moves all clients to `address`, and checks that client `n` still owns the ephemeral node `path(n)`.
    pub(crate) fn move_to(
        &mut self,
        address: &str,
        path: impl Fn(usize) -> String,
    ) -> Result<(), Failure> {
        self.resume(address)?;
        for (number, client) in self.clients.iter_mut().enumerate() {
            client.stream.write_all(&request(3, &[text(&path(number)), vec![0]]))?;
        }
        for (number, client) in self.clients.iter_mut().enumerate() {
            // After the header, and the 44 bytes of the stat that precede `ephemeralOwner`.
            if i64::from_be_bytes(field(&client.receive()?, 16 + 44)?) != client.session {
                return Err(format!("{} has another owner", path(number)).into());
            }
        }
        Ok(())
    }

    /// Resumes all sessions at `address`, without a backoff.
    fn resume(&mut self, address: &str) -> Result<(), Failure> {
        let deadline = Instant::now() + MOVE_TIMEOUT;
        let mut waiting = Vec::from_iter(0..self.clients.len());
        while !waiting.is_empty() {
            if Instant::now() > deadline {
                return Err("handshakes get no response".into());
            }
            for number in &waiting {
                let Client { stream, session, password, zxid } = &mut self.clients[*number];
                *stream = dial(address, &handshake(*zxid, *session, password))?;
            }
            for number in std::mem::take(&mut waiting) {
                match payload(&mut self.clients[number].stream) {
                    Ok(reply) if field(&reply, 4)? == [0; 4] => {
                        return Err("a session has expired".into());
                    }
                    Ok(_) => {}
                    Err(_) => waiting.push(number),
                }
            }
        }
        Ok(())
    }
}
