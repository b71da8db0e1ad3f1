//! TCP relays between the servers of a test `Ensemble`. Cutting them simulates a network partition.
//!
//! Each server connects to relays instead of the other servers' ports. During elections, a server
//! may close an incoming connection and connect back to the address that the caller has sent. So
//! the relay replaces that address with its own, and all traffic passes the relays.
//!
//! The relays also work around ZOOKEEPER-4685, a race in ZooKeeper 3.8.0 that can leave two healthy
//! servers without a leader.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep};

/// How long a leader may take to listen for followers.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest address in the first message of an election connection.
const MAX_HELLO: i32 = 2048;
/// The type of a quorum packet that acknowledges a proposal or a new leader.
const ACK: i32 = 3;

/// The ports of one server.
pub(super) struct Ports {
    pub(super) client: u16,
    quorum: u16,
    election: u16,
}

/// Reads the ports of a cell from the file written by `cells/up`. Returns an empty list if the file is missing.
pub(super) fn ports(file: &Path) -> Vec<Ports> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.lines()
        .filter_map(|line| {
            let mut words = line.split(' ').map(|word| word.parse().ok());
            let mut next = || words.next().flatten();
            Some(Ports { client: next()?, quorum: next()?, election: next()? })
        })
        .collect()
}

/// The protocol of a port.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Quorum,
    Election,
}

/// One direction between two servers.
#[derive(Clone)]
struct PeerRelay {
    from: usize,
    to: usize,
    protocol: Protocol,
    /// The address of the relay.
    addr: SocketAddr,
}

/// All relays of an ensemble, stopped on drop.
pub(super) struct Links {
    relays: Vec<PeerRelay>,
    shared: Arc<LinksState>,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

struct LinksState {
    /// The partitioned servers.
    cut: watch::Sender<BTreeSet<usize>>,
    /// Closes the connections of followers to a partitioned leader, at their end only.
    disconnect: Notify,
    held: AtomicU64,
    ports: PathBuf,
}

impl Links {
    /// Starts relays between `servers` servers. Their own ports will be in the file `ports`.
    pub(super) fn between(servers: usize, ports: PathBuf) -> io::Result<Links> {
        let mut relays = Vec::new();
        let mut listeners = Vec::new();
        for from in 1..=servers {
            for to in (1..=servers).filter(|to| *to != from) {
                for protocol in [Protocol::Quorum, Protocol::Election] {
                    let listener = StdListener::bind("127.0.0.1:0")?;
                    listener.set_nonblocking(true)?;
                    relays.push(PeerRelay { from, to, protocol, addr: listener.local_addr()? });
                    listeners.push(listener);
                }
            }
        }
        let shared = Arc::new(LinksState {
            cut: watch::Sender::default(),
            disconnect: Notify::new(),
            held: 0.into(),
            ports,
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (end, ended) = oneshot::channel::<()>();
        let all = relays.clone();
        let sharing = shared.clone();
        let thread =
            std::thread::Builder::new().name("ensemble-links".into()).spawn(move || {
                runtime.block_on(async move {
                    for (relay, listener) in all.iter().zip(listeners) {
                        // A server must connect back through the relay of the opposite direction.
                        let back = all.iter().find(|back| {
                            (back.from, back.to, back.protocol)
                                == (relay.to, relay.from, relay.protocol)
                        });
                        let back = back
                            .filter(|_| relay.protocol == Protocol::Election)
                            .map(|back| back.addr);
                        tokio::spawn(accept(relay.clone(), back, listener, sharing.clone()));
                    }
                    // Exits when the sender is dropped.
                    let _ = ended.await;
                });
            })?;
        Ok(Links { relays, shared, running: Some((end, thread)) })
    }

    /// The table of relays for `cells/up`.
    pub(super) fn table(&self, cell: &str) -> String {
        let mut table = String::new();
        for relay in self.relays.iter().filter(|relay| relay.protocol == Protocol::Quorum) {
            let election = self.relays.iter().find(|other| {
                (other.from, other.to, other.protocol) == (relay.from, relay.to, Protocol::Election)
            });
            let election = election.map_or(0, |other| other.addr.port());
            // Writing to a `String` cannot fail.
            let _ = writeln!(
                table,
                "{cell} {} {} {} {election}",
                relay.from,
                relay.to,
                relay.addr.port()
            );
        }
        table
    }

    pub(super) fn cut(&self, server: usize) {
        self.shared.cut.send_modify(|cut| {
            cut.insert(server);
        });
    }

    pub(super) fn disconnect_followers(&self) {
        self.shared.disconnect.notify_waiters();
    }

    pub(super) fn join(&self, server: usize) {
        self.shared.cut.send_modify(|cut| {
            cut.remove(&server);
        });
    }

    pub(super) fn held(&self) -> u64 {
        self.shared.held.load(Ordering::SeqCst)
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.running.take() {
            drop(end);
            // A panic in the thread must not cause a second panic in `drop`.
            let _ = thread.join();
        }
    }
}

impl PeerRelay {
    fn is_cut(&self, cut: &BTreeSet<usize>) -> bool {
        cut.contains(&self.from) || cut.contains(&self.to)
    }

    /// Waits while the link is cut, and counts that.
    async fn free(&self, shared: &LinksState) {
        if self.is_cut(&shared.cut.borrow()) {
            shared.held.fetch_add(1, Ordering::SeqCst);
            // The sender lives as long as `shared`.
            let _ = shared.cut.subscribe().wait_for(|cut| !self.is_cut(cut)).await;
        }
    }
}

async fn accept(
    relay: PeerRelay,
    back: Option<SocketAddr>,
    listener: StdListener,
    shared: Arc<LinksState>,
) {
    let Ok(listener) = TcpListener::from_std(listener) else { return };
    loop {
        let Ok((caller, _)) = listener.accept().await else {
            // For example, too many open files. The link must not stay cut for that.
            sleep(Duration::from_millis(10)).await;
            continue;
        };
        // The task exits when its streams close, or when the runtime shuts down.
        tokio::spawn(serve(relay.clone(), back, caller, shared.clone()));
    }
}

async fn serve(
    relay: PeerRelay,
    back: Option<SocketAddr>,
    caller: TcpStream,
    shared: Arc<LinksState>,
) {
    relay.free(&shared).await;
    let Some(called) = call(&relay, &shared).await else { return };
    for stream in [&caller, &called] {
        // If this fails, the link is only slower.
        let _ = stream.set_nodelay(true);
    }
    let (mut from_caller, to_caller) = caller.into_split();
    let (from_called, mut to_called) = called.into_split();
    let there = async {
        let greeted = match back {
            Some(back) => {
                relay.free(&shared).await;
                hello(&mut from_caller, &mut to_called, back).await
            }
            None => join_leader(&mut from_caller, &mut to_called, || relay.free(&shared)).await,
        };
        if greeted.is_err() {
            // The end of a stream does not pass a partition, either.
            return relay.free(&shared).await;
        }
        pass(&relay, from_caller, to_called, &shared).await;
    };
    let disconnected = async {
        loop {
            shared.disconnect.notified().await;
            if relay.protocol == Protocol::Quorum && relay.is_cut(&shared.cut.borrow()) {
                return;
            }
        }
    };
    let replies = async {
        tokio::select! {
            () = pass(&relay, from_called, to_caller, &shared) => {}
            () = disconnected => {}
        }
    };
    tokio::join!(there, replies);
}

/// Connects to the target server; `None` if it does not listen.
async fn call(relay: &PeerRelay, shared: &LinksState) -> Option<TcpStream> {
    let ports = ports(&shared.ports);
    let ports = ports.get(relay.to.checked_sub(1)?)?;
    let port = if relay.protocol == Protocol::Quorum { ports.quorum } else { ports.election };
    let end = Instant::now() + TIMEOUT;
    loop {
        match TcpStream::connect(("127.0.0.1", port)).await {
            Ok(stream) => return Some(stream),
            // A follower often starts before its leader. If the relay closed the connection, the
            // follower would assume that there is no such leader and start an election.
            Err(_) if relay.protocol == Protocol::Quorum && Instant::now() < end => {
                sleep(Duration::from_millis(10)).await;
            }
            Err(_) => return None,
        }
    }
}

/// Passes on the first message of an election connection, with `back` as the caller's address.
///
/// The message has a version (a negative `i64`), the caller's number (`i64`), and one or more
/// addresses separated by `|`, after their length. Old versions only send the number.
async fn hello(
    from: &mut OwnedReadHalf,
    to: &mut OwnedWriteHalf,
    back: SocketAddr,
) -> io::Result<()> {
    let version = from.read_i64().await?;
    to.write_i64(version).await?;
    if version >= 0 {
        return Ok(());
    }
    let server = from.read_i64().await?;
    let length = from.read_i32().await?;
    if !(0..=MAX_HELLO).contains(&length) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut address = vec![0; usize::try_from(length).unwrap_or_default()];
    from.read_exact(&mut address).await?;
    let address = back.to_string();
    to.write_i64(server).await?;
    to.write_i32(i32::try_from(address.len()).unwrap_or_default()).await?;
    to.write_all(address.as_bytes()).await
}

/// Passes on the packets of a follower until it has acknowledged its leader. Acknowledgements of
/// proposals are sent after that, as the leader expects. Waits for `free` before each write.
///
/// A packet has a type (`i32`), a zxid (`i64`), data after its length, and an empty list.
async fn join_leader<F: Future<Output = ()>>(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    free: impl Fn() -> F,
) -> io::Result<()> {
    let mut early = Vec::new();
    loop {
        let kind = from.read_i32().await?;
        let zxid = from.read_i64().await?;
        let length = from.read_i32().await?;
        let mut packet =
            [&kind.to_be_bytes()[..], &zxid.to_be_bytes(), &length.to_be_bytes()].concat();
        let rest = u64::try_from(length).unwrap_or_default() + 4;
        from.take(rest).read_to_end(&mut packet).await?;
        // The zxid of a new leader has the counter 0.
        if kind == ACK && zxid as u32 != 0 {
            early.append(&mut packet);
            continue;
        }
        free().await;
        to.write_all(&packet).await?;
        if kind == ACK {
            return to.write_all(&early).await;
        }
    }
}

/// Passes bytes on in one direction until the end or an error.
async fn pass(
    relay: &PeerRelay,
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    shared: &LinksState,
) {
    let mut piece = vec![0; 16384];
    loop {
        let count = from.read(&mut piece).await.unwrap_or(0);
        relay.free(shared).await;
        if count == 0 || to.write_all(&piece[..count]).await.is_err() {
            // Dropping the stream closes it.
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(kind: i32, zxid: i64, data: Option<&[u8]>) -> Vec<u8> {
        let length = data.map_or(-1, |data| i32::try_from(data.len()).unwrap()).to_be_bytes();
        let data = data.unwrap_or_default();
        [&kind.to_be_bytes()[..], &zxid.to_be_bytes(), &length, data, &[0xff; 4]].concat()
    }

    #[tokio::test]
    async fn a_leader_is_acknowledged_before_its_proposals() {
        let other = packet(99, 7, Some(b"data"));
        let proposal = packet(ACK, 7, None);
        let leader = packet(ACK, 2 << 32, None);
        let sent = [&other[..], &proposal, &leader, b"rest"].concat();
        let mut from = &sent[..];
        let mut to = Vec::new();
        join_leader(&mut from, &mut to, || async {}).await.unwrap();
        assert_eq!((to, from), ([other, leader, proposal].concat(), &b"rest"[..]));
    }
}
