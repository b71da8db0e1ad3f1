//! The simulated network: a line from each process to each ensemble, which can be slow, frozen or cut.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::conn::pending::Responder;
use crate::conn::{Conn, MemoryConn, MemoryEnsemble, Pending};
use crate::model::{ErrorKind, Op, Reply, Request};

/// Changes or replies to a request before it is sent, to break a rule of the protocol.
pub(super) type Tamper = Box<dyn FnMut(&mut Request) -> Option<Pending<Reply>> + Send>;

/// A session of one process on one ensemble. Requests and replies each take half of the round trip.
pub(super) struct Line {
    conn: Arc<MemoryConn>,
    state: Mutex<LineState>,
    in_transit: mpsc::UnboundedSender<(Instant, Request, Responder<Reply>)>,
    tamper: Mutex<Option<Tamper>>,
}

struct LineState {
    one_way: Duration,
    /// No request arrives before this time.
    frozen_until: Instant,
    /// The number of faults that keep the line cut.
    cuts: usize,
}

impl Line {
    pub(super) fn open(ensemble: &MemoryEnsemble, round_trip: Duration) -> Arc<Line> {
        let conn = Arc::new(ensemble.connect());
        let (in_transit, requests) = mpsc::unbounded_channel();
        tokio::spawn(deliver(conn.clone(), requests));
        let state = LineState { one_way: Duration::ZERO, frozen_until: Instant::now(), cuts: 0 };
        let line = Line { conn, state: Mutex::new(state), in_transit, tamper: Mutex::new(None) };
        line.set_round_trip(round_trip);
        Arc::new(line)
    }

    pub(super) fn set_round_trip(&self, round_trip: Duration) {
        self.state.lock().one_way = round_trip / 2;
        self.conn.delay(round_trip / 2);
    }

    /// Holds requests back without breaking the connection, as a suspended server does.
    pub(super) fn freeze(&self, until: Instant) {
        self.state.lock().frozen_until = until;
    }

    pub(super) fn cut(&self) {
        self.state.lock().cuts += 1;
        self.conn.lose_connection();
    }

    /// Undoes one `cut`.
    pub(super) fn mend(&self) {
        let mut state = self.state.lock();
        state.cuts -= 1;
        if state.cuts == 0 {
            self.conn.accept();
        }
    }

    pub(super) fn tamper(&self, tamper: Tamper) {
        *self.tamper.lock() = Some(tamper);
    }
}

/// Passes each request to the ensemble when it is due, even if its sender no longer waits for the reply.
async fn deliver(
    conn: Arc<MemoryConn>,
    mut requests: mpsc::UnboundedReceiver<(Instant, Request, Responder<Reply>)>,
) {
    while let Some((due, request, responder)) = requests.recv().await {
        sleep_until(due).await;
        tokio::spawn(forward(conn.call(request), responder));
    }
    // The process has died without closing its session.
    conn.lose_connection();
}

async fn forward(reply: Pending<Reply>, mut responder: Responder<Reply>) {
    tokio::select! {
        biased;
        reply = reply => responder.send(reply),
        () = responder.withdrawn() => {}
    }
}

impl Conn for Line {
    fn call(&self, mut request: Request) -> Pending<Reply> {
        if let Some(reply) = self.tamper.lock().as_mut().and_then(|tamper| tamper(&mut request)) {
            return reply;
        }
        if matches!(request.op, Op::Session) {
            return self.conn.call(request);
        }
        let state = self.state.lock();
        let due = state.frozen_until.max(Instant::now() + state.one_way);
        let (responder, reply) = Pending::channel(|| ErrorKind::OutcomeUnknown.into());
        // The receiver lives as long as this line.
        let _ = self.in_transit.send((due, request, responder));
        reply
    }

    fn close(&self) -> Pending<()> {
        self.conn.close()
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.conn, f)
    }
}

impl fmt::Debug for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Line({})", self.conn)
    }
}
