//! Relays one client connection through the `FaultProxy`.
//!
//! The `Interceptor` chooses an action for each frame. One `DeliveryQueue` per direction then
//! writes the frames.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::sync::watch;
use zkcells_wire::{Hidden, frame};

use super::faults::{Direction, ProxyState};
use super::hooks::{Greeting, Route};
use super::interceptor::{FrameAction, Interceptor, Payload};
use super::queue::{CountedFault, DeliveryQueue, QueueItem, Sender};

/// How a connection is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BreakKind {
    /// As when a process exits.
    Close,
    /// As when a host restarts.
    Reset,
    /// As when a firewall forgets the connection: the sockets stay open.
    Stall,
}

/// A handle to an open connection.
#[derive(Clone)]
pub(super) struct Live {
    end: Arc<watch::Sender<Option<BreakKind>>>,
    session: Arc<Mutex<Option<(i64, Hidden)>>>,
}

impl Live {
    fn new() -> Self {
        Live { end: Arc::default(), session: Arc::default() }
    }

    /// Breaks the connection. Nothing more is delivered.
    pub(super) fn kill(&self, end: BreakKind) {
        self.end.send_replace(Some(end));
    }

    pub(super) fn is_killed(&self) -> bool {
        self.end.borrow().is_some()
    }

    async fn killed(&self) -> Option<BreakKind> {
        let mut end = self.end.subscribe();
        // `self` has the sender.
        end.wait_for(Option::is_some).await.ok().and_then(|end| *end)
    }

    /// The session and its password, once the server has granted one.
    pub(super) fn session(&self) -> Option<(i64, Hidden)> {
        self.session.lock().clone()
    }

    pub(super) fn set_session(&self, id: i64, passwd: Hidden) {
        *self.session.lock() = Some((id, passwd));
    }
}

/// Serves one client until either side or a fault closes the connection.
pub(super) async fn serve(mut client: TcpStream, server: SocketAddr, shared: Arc<ProxyState>) {
    // The sender lives as long as `shared`.
    let _ = shared.faults.subscribe().wait_for(|faults| !faults.waiting).await;
    if shared.faults.borrow().refusing {
        shared.count(|counts| counts.refused += 1);
        reset(&client);
        return;
    }
    // Registered before connecting to the server, so that `cut` affects it from now on.
    let live = Live::new();
    let number = shared.open(live.clone());
    tokio::select! {
        biased;
        end = live.killed() => match end {
            Some(BreakKind::Stall) => pending::<()>().await,
            _ => reset(&client),
        },
        server = follow_route(&mut client, server, &shared) => match server {
            Ok(Some(server)) => relay(client, server, &shared, &live, number).await,
            Ok(None) => {}
            Err(_) => reset(&client),
        },
    }
    shared.closed(number);
}

/// Connects to the server for `client`. Returns `None` if the proxy itself has replied.
async fn follow_route(
    client: &mut TcpStream,
    server: SocketAddr,
    shared: &ProxyState,
) -> io::Result<Option<TcpStream>> {
    let target = match choose_route(client, shared).await {
        Route::Forward => server,
        Route::ForwardAfter(delay) => {
            tokio::time::sleep(delay).await;
            server
        }
        Route::ForwardTo(other) => other,
        Route::Ignore => return pending().await,
        Route::Reply(text) => {
            // Closing with the word unread would reset the connection.
            client.read_u32().await?;
            client.write_all(text.as_bytes()).await?;
            return Ok(None);
        }
    };
    TcpStream::connect(target).await.map(Some)
}

async fn choose_route(client: &TcpStream, shared: &ProxyState) -> Route {
    if shared.hooks.lock().router.is_none() {
        return Route::Forward;
    }
    let mut first = [0_u8];
    let peeked = client.peek(&mut first).await;
    let greeting = match (peeked, first) {
        (Ok(0) | Err(_), _) => Greeting::Empty,
        (_, [b'a'..=b'z']) => Greeting::FourLetterWord,
        _ => Greeting::Handshake,
    };
    shared.hooks.lock().router.as_mut().map_or(Route::Forward, |router| router(greeting))
}

/// Makes closing `stream` send a reset, if possible.
fn reset(stream: &TcpStream) {
    let _ = stream.set_zero_linger();
}

async fn relay(
    client: TcpStream,
    server: TcpStream,
    shared: &Arc<ProxyState>,
    live: &Live,
    number: u64,
) {
    for stream in [&client, &server] {
        // Nagle's algorithm would delay frames.
        let _ = stream.set_nodelay(true);
    }
    let (mut from_client, to_client) = client.into_split();
    let (mut from_server, to_server) = server.into_split();
    let queue = |output, way| DeliveryQueue::new(output, shared.clone(), live.clone(), way);
    let (client_sender, client_queue) = queue(to_client, Direction::ToClient);
    let (server_sender, server_queue) = queue(to_server, Direction::ToServer);
    let interceptor = Interceptor::new(shared.clone(), live.clone(), number);
    let passing = async {
        tokio::join!(
            read_client(&mut from_client, &interceptor, server_sender, client_sender.clone()),
            read_server(&mut from_server, &interceptor, client_sender),
            client_queue.run(),
            server_queue.run(),
        )
    };
    let end = tokio::select! {
        biased;
        end = live.killed() => end,
        _ = passing => None,
    };
    match end {
        Some(BreakKind::Reset) => {
            reset(from_client.as_ref());
            reset(from_server.as_ref());
        }
        // The read halves keep both sockets open.
        Some(BreakKind::Stall) => pending::<()>().await,
        Some(BreakKind::Close) | None => {}
    }
}

/// Queues what the client sends for the server.
async fn read_client(
    input: &mut OwnedReadHalf,
    interceptor: &Interceptor,
    server: Sender,
    client: Sender,
) {
    let mut bytes = BytesMut::new();
    // An error is treated like the end of the stream.
    while matches!(input.read_buf(&mut bytes).await, Ok(1..)) {
        if frame::four_letter_word(&bytes).is_some() {
            interceptor.set_raw();
        }
        while let Some(payload) = interceptor.next(Direction::ToServer, &mut bytes) {
            match payload {
                Payload::Rejected => {
                    return put(&server, QueueItem::Break(CountedFault::Dropped)).await;
                }
                Payload::Raw(bytes) => put(&server, QueueItem::Frame(bytes, None)).await,
                Payload::Frame(payload) => match interceptor.client(&payload) {
                    FrameAction::Pass => put(&server, QueueItem::frame(&payload)).await,
                    FrameAction::Withhold => {}
                    FrameAction::Replace(payload, fault) => {
                        put(&server, QueueItem::Frame(frame::framed(&payload), Some(fault))).await;
                    }
                    FrameAction::Break(fault) => put(&server, QueueItem::Break(fault)).await,
                    FrameAction::Respond(response, fault) => {
                        put(&client, QueueItem::Frame(frame::framed(&response), Some(fault))).await;
                        put(&client, QueueItem::Eof).await;
                    }
                    // Only servers send events.
                    FrameAction::Late(_) | FrameAction::Twice => {}
                },
            }
        }
    }
    put(&server, QueueItem::Eof).await;
}

/// Queues what the server sends for the client.
async fn read_server(input: &mut OwnedReadHalf, interceptor: &Interceptor, client: Sender) {
    let mut bytes = BytesMut::new();
    while matches!(input.read_buf(&mut bytes).await, Ok(1..)) {
        while let Some(payload) = interceptor.next(Direction::ToClient, &mut bytes) {
            match payload {
                Payload::Rejected => {
                    return put(&client, QueueItem::Break(CountedFault::Swallowed)).await;
                }
                Payload::Raw(bytes) => put(&client, QueueItem::Frame(bytes, None)).await,
                Payload::Frame(payload) => match interceptor.server(&payload) {
                    FrameAction::Break(fault) => put(&client, QueueItem::Break(fault)).await,
                    FrameAction::Late(delay) => {
                        put(&client, QueueItem::Late(frame::framed(&payload), delay)).await;
                    }
                    FrameAction::Twice => {
                        put(&client, QueueItem::frame(&payload)).await;
                        put(
                            &client,
                            QueueItem::Frame(frame::framed(&payload), Some(CountedFault::Doubled)),
                        )
                        .await;
                    }
                    FrameAction::Pass | FrameAction::Respond(..) | FrameAction::Replace(..) => {
                        put(&client, QueueItem::frame(&payload)).await;
                    }
                    FrameAction::Withhold => {}
                },
            }
        }
    }
    put(&client, QueueItem::Eof).await;
}

/// Queues an item. After the end of the queue, items are discarded.
async fn put(sender: &Sender, item: QueueItem) {
    let _ = sender.put(item).await;
}
