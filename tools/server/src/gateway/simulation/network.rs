//! Hosts and TCP connections on Tokio's paused clock, with delays, cuts, resets and frozen processes.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::AbortHandle;
use tokio::time::{Instant, Sleep, sleep};
use zkcells_test_server::internal::SimulatedStream;

/// The number of a machine.
pub(super) type HostId = usize;

/// A port of a host: the cell of a gateway's cell port, or `None` for its read port and for a server.
pub(super) type Port = Option<usize>;

/// The pause before TCP repeats a connection request that got no reply.
const SYN_RETRY: Duration = Duration::from_secs(1);

/// The opcode and the body of a `sync` for `/`.
const SYNC: &[u8] = b"\0\0\0\x09\0\0\0\x01/";

/// One direction between two hosts.
#[derive(Clone, Default)]
pub(super) struct Path {
    pub(super) latency: Duration,
    /// The bandwidth in bytes per millisecond, for each connection; 0 is unlimited.
    pub(super) rate: usize,
    /// The number of faults that hold all packets. As with TCP, the bytes arrive when the last fault ends.
    pub(super) cuts: u32,
    /// The number of faults that drop only new connections, as a full firewall table does.
    pub(super) blocks: u32,
    /// Until then, a `sync` holds up its connection, as on a follower whose leader pauses.
    pub(super) leader_resumes: Option<Instant>,
    /// The bytes that have been sent.
    pub(super) carried: usize,
}

/// One direction of a connection.
struct Pipe {
    ends: (HostId, HostId),
    /// The bytes with their times of arrival. An empty chunk is the end of the stream.
    chunks: VecDeque<(Instant, Bytes)>,
    last_arrival: Instant,
    is_reset: bool,
    /// Whether nothing arrives any more, not even the end of the stream.
    is_lost: bool,
    reader: Option<Waker>,
}

type Listener = Arc<dyn Fn(Endpoint, Port) + Send + Sync>;

#[derive(Default)]
struct State {
    paths: BTreeMap<(HostId, HostId), Path>,
    /// The two directions of a connection have the indexes `n` and `n ^ 1`.
    pipes: Vec<Pipe>,
    listeners: BTreeMap<HostId, Listener>,
}

/// All hosts of a run.
#[derive(Default)]
pub(super) struct Network(Mutex<State>);

impl Network {
    /// Changes the path from the first host to the second.
    pub(super) fn change(&self, ends: (HostId, HostId), change: impl FnOnce(&mut Path)) {
        let mut state = self.0.lock();
        change(state.paths.entry(ends).or_default());
        for pipe in state.pipes.iter_mut().filter(|pipe| pipe.ends == ends) {
            pipe.wake();
        }
    }

    /// Breaks the connections between two hosts. Only `notified` learns of it, as when a load balancer fails over.
    pub(super) fn reset(&self, notified: HostId, other: HostId) {
        for pipe in &mut self.0.lock().pipes {
            if pipe.ends == (other, notified) {
                pipe.is_reset = true;
                pipe.wake();
            }
            pipe.is_lost |= pipe.ends == (notified, other);
        }
    }

    pub(super) fn listen(
        &self,
        host: HostId,
        accept: impl Fn(Endpoint, Port) + Send + Sync + 'static,
    ) {
        self.0.lock().listeners.insert(host, Arc::new(accept));
    }

    pub(super) fn stop_listening(&self, host: HostId) {
        let listener = self.0.lock().listeners.remove(&host);
        drop(listener);
    }

    /// Opens a connection. It has no deadline.
    pub(super) async fn connect(
        self: &Arc<Self>,
        from: HostId,
        to: HostId,
        port: Port,
    ) -> io::Result<Endpoint> {
        loop {
            let there = self.0.lock().paths.entry((from, to)).or_default().clone();
            let back = self.0.lock().paths.entry((to, from)).or_default().clone();
            if there.cuts + there.blocks + back.cuts == 0 {
                sleep(there.latency + back.latency).await;
                break;
            }
            sleep(SYN_RETRY).await;
        }
        let mut state = self.0.lock();
        let accept = state.listeners.get(&to).cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
        let first = state.pipes.len();
        state.pipes.extend([(from, to), (to, from)].map(Pipe::new));
        drop(state);
        accept(Endpoint::new(self, first), port);
        Ok(Endpoint::new(self, first + 1))
    }
}

impl Pipe {
    fn new(ends: (HostId, HostId)) -> Pipe {
        Pipe {
            ends,
            chunks: VecDeque::new(),
            last_arrival: Instant::now(),
            is_reset: false,
            is_lost: false,
            reader: None,
        }
    }

    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

/// One end of a connection.
pub(crate) struct Endpoint {
    network: Arc<Network>,
    /// The pipe that this end reads.
    input: usize,
    timer: Pin<Box<Sleep>>,
}

impl Endpoint {
    fn new(network: &Arc<Network>, input: usize) -> Endpoint {
        Endpoint { network: network.clone(), input, timer: Box::pin(sleep(Duration::ZERO)) }
    }

    fn send(&self, bytes: Bytes) {
        let state = &mut *self.network.0.lock();
        let pipe = &mut state.pipes[self.input ^ 1];
        if pipe.is_lost {
            return;
        }
        let path = state.paths.get_mut(&pipe.ends).unwrap();
        path.carried += bytes.len();
        let transfer = bytes.len().checked_div(path.rate).unwrap_or_default();
        if let Some(resumes) = path.leader_resumes
            && bytes.windows(SYNC.len()).any(|it| it == SYNC)
        {
            pipe.last_arrival = pipe.last_arrival.max(resumes);
        }
        let start = pipe.last_arrival.max(Instant::now() + path.latency);
        pipe.last_arrival = start + Duration::from_millis(transfer as u64);
        pipe.chunks.push_back((pipe.last_arrival, bytes));
        if pipe.chunks.len() == 1 {
            pipe.wake();
        }
    }
}

impl SimulatedStream for Endpoint {
    fn has_peer_closed(&self) -> bool {
        let state = self.network.0.lock();
        let pipe = &state.pipes[self.input];
        let is_end = |(at, bytes): &(Instant, Bytes)| bytes.is_empty() && *at <= Instant::now();
        pipe.is_reset
            || (state.paths[&pipe.ends].cuts == 0 && pipe.chunks.back().is_some_and(is_end))
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.send(Bytes::new());
    }
}

impl AsyncRead for Endpoint {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let endpoint = self.get_mut();
        let state = &mut *endpoint.network.0.lock();
        let pipe = &mut state.pipes[endpoint.input];
        if pipe.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        pipe.reader = Some(cx.waker().clone());
        let Some((at, bytes)) = pipe.chunks.front_mut() else { return Poll::Pending };
        if state.paths[&pipe.ends].cuts > 0 {
            return Poll::Pending;
        }
        if *at > Instant::now() {
            if endpoint.timer.deadline() != *at {
                endpoint.timer.as_mut().reset(*at);
            }
            ready!(endpoint.timer.as_mut().poll(cx));
        }
        let count = bytes.len().min(to.remaining());
        to.put_slice(&bytes[..count]);
        bytes.advance(count);
        if count > 0 && bytes.is_empty() {
            pipe.chunks.pop_front();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Endpoint {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Small segments, so that a long frame arrives bit by bit.
        for segment in bytes.chunks(16 << 10) {
            self.send(Bytes::copy_from_slice(segment));
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(Bytes::new());
        Poll::Ready(Ok(()))
    }
}

/// The process of a gateway, which can be frozen and killed.
pub(crate) struct Process {
    network: Arc<Network>,
    host: HostId,
    state: Mutex<ProcessState>,
}

#[derive(Default)]
struct ProcessState {
    freezes: u32,
    /// The tasks that were woken during a freeze.
    woken: Vec<Waker>,
    tasks: Vec<AbortHandle>,
}

impl Process {
    pub(super) fn new(network: &Arc<Network>, host: HostId) -> Arc<Process> {
        Arc::new(Process { network: network.clone(), host, state: Mutex::default() })
    }

    /// Connects to the cell whose address is `hosts`. The port is the number of its host, plus one.
    pub(crate) async fn connect(&self, hosts: &str) -> io::Result<Endpoint> {
        let port = hosts.split([':', '/']).nth(1).unwrap().parse::<HostId>().unwrap();
        self.network.connect(self.host, port - 1, None).await
    }

    /// Starts a task that stands still while the process is frozen.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        let process = self.clone();
        let gated = async move {
            let mut task = pin!(task);
            let poll = |cx: &mut Context<'_>| {
                let mut state = process.state.lock();
                if state.freezes > 0 {
                    state.woken.push(cx.waker().clone());
                    return Poll::Pending;
                }
                drop(state);
                task.as_mut().poll(cx)
            };
            poll_fn(poll).await;
        };
        let handle = tokio::spawn(gated).abort_handle();
        self.state.lock().tasks.push(handle.clone());
        handle
    }

    pub(super) fn freeze(&self) {
        self.state.lock().freezes += 1;
    }

    /// Ends a freeze. The tasks continue in any order.
    pub(super) fn thaw(&self) {
        let mut state = self.state.lock();
        state.freezes -= 1;
        fastrand::shuffle(&mut state.woken);
        state.woken.drain(..).for_each(Waker::wake);
    }

    pub(super) fn kill(&self) {
        self.network.stop_listening(self.host);
        let tasks = std::mem::take(&mut self.state.lock().tasks);
        tasks.iter().for_each(AbortHandle::abort);
    }
}

impl std::fmt::Debug for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "process on host {}", self.host)
    }
}
