//! `ReadServer`: sends the plain reads of a cell to a shared `zk gateway` instead of the cell's ensemble.
//!
//! Any other request, such as a write or a watch, switches the connection to the ensemble. Reads also fall back
//! to the ensemble while the read server is unavailable, or lacks the cell.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{MaybeDone, maybe_done};
use parking_lot::Mutex;

use crate::cells::{CellConfig, Cells};
use crate::conn::root::{fits_missing_root, shows_node};
use crate::conn::zk::ZkConn;
use crate::conn::{Conn, Pending};
use crate::model::{Error, ErrorKind, LeaveWatch, Moment, Op, Rebase, Reply, Request, Result};

/// How long reads go to the ensemble after the read server has failed.
const FALLBACK_DURATION: Duration = Duration::from_secs(10);

/// The longest wait for a read from the read server. The rest of the request's time is for the fallback to
/// the ensemble.
const READ_SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the ensemble may be silent before reads stop falling back to it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that reads through a read server until a request needs a session with the ensemble.
///
/// After each switch between read server and ensemble, every read follows a sync of its own until one of these has
/// succeeded. So a read never returns older data than an earlier read, unless an outage of the cell has made a sync
/// fail. That sync is not repeated after the outage.
#[doc(alias = "ZkoccConn")]
#[derive(Clone)]
pub(super) struct ReadServer(Arc<ReadRouter>);

struct ReadRouter {
    cell: Arc<dyn Conn>,
    server: Arc<dyn Conn>,
    /// Maps paths on `cell` to paths on `server`.
    to_server: Rebase,
    /// Whether `server` has shown the root of the cell.
    has_root: AtomicBool,
    state: Arc<Mutex<ReadState>>,
    probe: Mutex<Option<SyncProbe>>,
}

/// A sync that shows whether the ensemble is down while reads fall back to it.
///
/// The reads cannot show that, because they wait until their deadlines, and their callers may drop them earlier.
struct SyncProbe {
    reply: MaybeDone<Pending<Reply>>,
    deadline: Moment,
}

impl SyncProbe {
    /// Takes the reply if it has arrived, without waiting.
    fn poll(&mut self) {
        tokio::task::unconstrained(&mut self.reply).now_or_never();
    }

    fn has_failed(mut self) -> bool {
        self.poll();
        Pin::new(&mut self.reply).take_output().is_none_or(|reply| shows_outage(&reply))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Target {
    #[default]
    Server,
    Cell,
}

/// What is known of the ensemble.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum CellHealth {
    #[default]
    Replying,
    /// It has replied to no read since the last [`SyncProbe`] was sent.
    Probed,
    /// That probe has failed. Until the ensemble replies in time, its late replies require no sync.
    Down,
}

/// Where the reads of a cell go. It outlives connections and reloads, because earlier writes do.
#[derive(Clone, Copy, Default)]
pub(super) struct ReadState {
    target: Target,
    /// When reads return to the read server.
    fallback_end: Option<Moment>,
    /// Grows whenever `target` may have fallen behind what callers have seen.
    epoch: u64,
    needs_sync: bool,
    /// Whether a fallback has opened a session with the ensemble.
    has_fallen_back: bool,
    cell_health: CellHealth,
}

impl ReadState {
    /// The state of one read that tries the ensemble. Its sync counts for no other read.
    const TRIAL: ReadState = ReadState {
        target: Target::Cell,
        fallback_end: None,
        epoch: u64::MAX,
        needs_sync: true,
        has_fallen_back: false,
        cell_health: CellHealth::Replying,
    };

    /// Sends all further requests to the ensemble, because the read server may not show their writes.
    pub(super) fn bypass(&mut self) {
        self.switch(Target::Cell, None);
    }

    pub(super) fn require_sync(&mut self) {
        self.epoch += 1;
        self.needs_sync = true;
    }

    fn switch(&mut self, target: Target, fallback_end: Option<Moment>) {
        if self.target != target {
            self.require_sync();
        }
        self.target = target;
        self.fallback_end = fallback_end;
    }

    /// Returns the state in which a new request is sent.
    fn choose(&mut self, request: &Request) -> ReadState {
        // A pinned read decides a write.
        let is_plain_read = request.session.is_none()
            && request.pin.is_none()
            && matches!(
                request.op,
                Op::Get(LeaveWatch::No)
                    | Op::Children(LeaveWatch::No)
                    | Op::Exists(LeaveWatch::No)
                    | Op::ReadMany(_)
            );
        if !is_plain_read {
            self.bypass();
        } else if self.fallback_end.is_some_and(|end| end.is_past()) {
            self.switch(Target::Server, None);
        }
        *self
    }

    /// Sends reads to the ensemble for [`FALLBACK_DURATION`], unless they go there already.
    fn fall_back(&mut self) {
        self.has_fallen_back = true;
        if self.target == Target::Server {
            self.switch(Target::Cell, Some(Moment::after(FALLBACK_DURATION)));
        }
    }

    /// Whether reads fail if the ensemble is down, although they may be stale: during a fallback, and until its sync.
    fn needs_probe(&self) -> bool {
        match self.target {
            Target::Cell => self.fallback_end.is_some(),
            Target::Server => self.needs_sync && self.has_fallen_back,
        }
    }

    /// Returns to the read server without a sync, which cannot succeed, unless the ensemble was only slow.
    fn probe_failed(&mut self) {
        if self.cell_health == CellHealth::Probed && self.needs_probe() {
            self.cell_health = CellHealth::Down;
            self.switch(Target::Server, None);
            self.needs_sync = false;
        }
    }

    fn accepts_stale(&self) -> bool {
        self.target == Target::Server && self.cell_health == CellHealth::Down
    }

    /// Notes the reply to a read that was sent in the state `sent`, after its sync if it needed one.
    fn replied(&mut self, sent: ReadState) {
        if self.epoch == sent.epoch {
            self.needs_sync = false;
        } else if self.target != sent.target && !self.accepts_stale() {
            // This late reply may be newer than the last sync.
            self.require_sync();
        }
    }
}

impl ReadServer {
    /// Wraps `cell`, the connection for `config`, with the read server at `address`.
    pub(super) fn new(
        cell: Arc<dyn Conn>,
        config: &CellConfig,
        address: &str,
        state: Arc<Mutex<ReadState>>,
    ) -> Result<ReadServer> {
        // Credentials that the cell gets encrypted must not reach its read server as plain text.
        let mut options = config.session_options(Some(Duration::ZERO));
        options.label = Some(format!("{}:_zkocc", config.name));
        options.allow_read_only = true;
        options.follows_members = false;
        options.accepts_stale_reads = true;
        let to_server = Rebase::new(config.mount().to().clone(), Cells::path_of(&config.name));
        let server = Arc::new(ZkConn::new(address, options)?);
        let has_root = AtomicBool::new(false);
        let probe = Mutex::default();
        Ok(ReadServer(Arc::new(ReadRouter { cell, server, to_server, has_root, state, probe })))
    }
}

impl ReadRouter {
    /// Whether the read server has the cell. At a wrong port, all nodes would look deleted.
    async fn serves_cell(&self, read: &Request) -> bool {
        if !self.has_root.load(Ordering::Relaxed) {
            let mut exists =
                read.subrequest(Op::Exists(LeaveWatch::No), self.to_server.to().clone());
            // The reply came in time, but its caller has awaited it late.
            if exists.deadline().is_past() {
                exists = exists.with_timeout(READ_SERVER_TIMEOUT);
            }
            let found = self.server.call(with_time_for_fallback(exists)).await;
            self.has_root.fetch_or(shows_node(found).unwrap_or(false), Ordering::Relaxed);
        }
        self.has_root.load(Ordering::Relaxed)
    }

    /// Sends a [`SyncProbe`], unless the last one has not been checked yet.
    fn start_probe(&self) {
        let mut probe = self.probe.lock();
        if probe.is_none() {
            self.state.lock().cell_health = CellHealth::Probed;
            let sync =
                Request::new(Op::Sync, self.to_server.from().clone()).with_timeout(PROBE_TIMEOUT);
            let deadline = sync.deadline();
            // A `MemoryConn` never replies at the first poll.
            probe.insert(SyncProbe { reply: maybe_done(self.cell.call(sync)), deadline }).poll();
        }
    }

    /// Resumes stale reads if the probe has failed. A probe is kept until its deadline, which limits their rate.
    fn check_probe(&self) {
        let due = self.probe.lock().take_if(|probe| probe.deadline.is_past());
        if due.is_some_and(SyncProbe::has_failed) {
            self.state.lock().probe_failed();
        }
    }

    /// Sends a read to the target of `state`, behind a sync if that is needed.
    fn read(&self, request: Request, state: ReadState) -> Pending<Reply> {
        let send = |request: Request| match state.target {
            Target::Server => self.to_server.call(request, |request| self.server.call(request)),
            Target::Cell => self.cell.call(request),
        };
        let top = self.to_server.from();
        let sync = state.needs_sync.then(|| send(request.subrequest(Op::Sync, top.clone())));
        let unsynced = state.needs_sync.then(|| request.error(ErrorKind::ConnectionLoss));
        let deadline = request.deadline();
        let reply = send(request);
        let current = self.state.clone();
        Pending::new(async move {
            let reply = reply.await;
            if reply.as_ref().is_err_and(|err| err.is_unavailable()) {
                return reply;
            }
            if let Some((sync, unsynced)) = sync.zip(unsynced)
                && let Err(err) = sync.await
            {
                // An ensemble refuses a sync if it is closed, or if the caller has allowed read-only mode.
                let is_refused = state.target == Target::Cell && !err.is_unavailable();
                return if is_refused { reply } else { Err(unsynced.with_cause(err)) };
            }
            let mut current = current.lock();
            if state.target == Target::Cell && shows_health(&reply, deadline) {
                current.cell_health = CellHealth::Replying;
            }
            current.replied(state);
            reply
        })
    }
}

fn with_time_for_fallback(request: Request) -> Request {
    let timeout = (request.deadline().remaining() / 2).min(READ_SERVER_TIMEOUT);
    request.with_timeout(timeout)
}

/// Whether a server was unavailable. A `read_many` reports that in its results.
fn shows_outage(reply: &Result<Reply>) -> bool {
    match reply {
        Ok(Reply::Many(all)) => all.iter().any(|it| it.as_ref().is_err_and(Error::is_unavailable)),
        reply => reply.as_ref().is_err_and(Error::is_unavailable),
    }
}

/// Whether the server of `reply` was available recently. A reply that is awaited after its `deadline` may be of any age.
fn shows_health(reply: &Result<Reply>, deadline: Moment) -> bool {
    !shows_outage(reply) && !deadline.is_past()
}

impl Conn for ReadServer {
    fn call(&self, request: Request) -> Pending<Reply> {
        self.0.check_probe();
        let state = self.0.state.lock().choose(&request);
        if request.op.is_write() || matches!(request.op, Op::Sync | Op::Session) {
            return self.0.cell.call(request);
        }
        if state.needs_probe() {
            self.0.start_probe();
        }
        if state.target == Target::Cell {
            return self.0.read(request, state);
        }
        if let Some(provenance) = &request.provenance {
            // The session with the read server outlives a switch to the ensemble.
            let current = self.0.state.clone();
            provenance.add(move || current.lock().target == Target::Server);
        }
        let reply = self.0.read(with_time_for_fallback(request.clone()), state);
        let router = self.0.clone();
        Pending::new(async move {
            let reply = reply.await;
            let is_miss = fits_missing_root(&reply);
            if reply.is_ok() && !is_miss && !shows_outage(&reply) {
                router.has_root.store(true, Ordering::Relaxed);
            }
            let lacks_cell = is_miss && !router.serves_cell(&request).await;
            if !lacks_cell && !shows_outage(&reply) {
                return reply;
            }
            let deadline = request.deadline();
            let can_try_ensemble = !deadline.is_past();
            // If the ensemble is down, too, other reads must stay with the read server, which may have their nodes.
            let from_ensemble = router.read(request, ReadState::TRIAL).await;
            if shows_health(&from_ensemble, deadline) {
                router.state.lock().fall_back();
            }
            if !shows_outage(&from_ensemble) {
                router.state.lock().has_fallen_back = true;
                return from_ensemble;
            }
            // No sync can succeed now, so later reads go without one, and may be stale.
            if can_try_ensemble {
                router.state.lock().replied(state);
            }
            if reply.is_ok() && !lacks_cell { reply } else { from_ensemble }
        })
    }

    fn close(&self) -> Pending<()> {
        let server = self.0.server.close();
        let cell = self.0.cell.close();
        Pending::new(async move {
            server.await?;
            cell.await
        })
    }
}

impl fmt::Display for ReadServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, read through {}", self.0.cell, self.0.server)
    }
}

impl fmt::Debug for ReadServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadServer").field("server", &self.0.server).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Intercept;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::model::{Mode, Stat, Version, ZkPath};

    /// Returns a connection whose root has `data`, and on which the operations named `failing` time out.
    async fn side(data: &'static str, failing: &'static str) -> Arc<dyn Conn> {
        let conn = Arc::new(MemoryConn::new());
        conn.set("/", data, Version::Any).await.unwrap();
        Intercept::new(conn).on(move |request| {
            let fails = request.op.name() == failing;
            fails.then(|| Pending::ready(Err(request.error(ErrorKind::Timeout))))
        })
    }

    async fn failing(on_server: &'static str, on_cell: &'static str) -> ReadServer {
        ReadServer(Arc::new(ReadRouter {
            cell: side("cell", on_cell).await,
            server: side("server", on_server).await,
            to_server: Rebase::new(ZkPath::root(), ZkPath::root()),
            has_root: AtomicBool::new(false),
            state: Arc::default(),
            probe: Mutex::default(),
        }))
    }

    #[tokio::test]
    async fn only_a_read_server_with_the_cell_can_report_a_missing_node() {
        for (top, falls_back) in [("/", false), ("/zk/nyc", true)] {
            let mut conn = failing("", "").await;
            let router = Arc::get_mut(&mut conn.0).unwrap();
            router.to_server = Rebase::new(ZkPath::root(), ZkPath::new(top).unwrap());
            router.cell.create("/a", "", Mode::Persistent).await.unwrap();
            assert_eq!(conn.exists("/a").await.unwrap().is_some(), falls_back, "{top}");
            assert_eq!(conn.get("/a").await.is_ok(), falls_back, "{top}");
        }
    }

    #[tokio::test]
    async fn a_missing_node_that_is_awaited_late_causes_no_fallback() {
        let mut conn = failing("", "").await;
        let router = Arc::get_mut(&mut conn.0).unwrap();
        router.server = Intercept::new(router.server.clone()).on(|request| {
            let reply = match request.path.as_str() {
                // This stands for a reply that arrived before the deadline.
                "/a" => Ok(Reply::Exists(None, None)),
                _ if request.deadline().is_past() => Err(request.error(ErrorKind::Timeout)),
                _ => Ok(Reply::Exists(Some(Stat::default()), None)),
            };
            Some(Pending::ready(reply))
        });
        let read = Request::new(Op::Exists(LeaveWatch::No), ZkPath::new("/a").unwrap());
        let reply = conn.call(read.with_timeout(Duration::ZERO)).await;
        assert_eq!(conn.0.state.lock().target, Target::Server);
        assert!(matches!(reply, Ok(Reply::Exists(None, _))));
    }

    #[tokio::test]
    async fn a_failed_read_does_not_undo_the_switch_to_the_cell() {
        let conn = failing("get", "").await;
        let read = conn.get("/").start();
        let _watched = conn.get_watch("/").await.unwrap();
        read.await.unwrap();
        let state = *conn.0.state.lock();
        assert_eq!((state.target, state.fallback_end), (Target::Cell, None));
    }

    #[tokio::test]
    async fn no_read_returns_to_the_read_server_without_a_sync() {
        for (on_server, expected) in [("", "server"), ("sync", "cell"), ("get", "cell")] {
            let conn = failing(on_server, "").await;
            conn.0.state.lock().switch(Target::Cell, Some(Moment::now()));
            drop(conn.get("/").start());
            for read in [conn.get("/").start(), conn.get("/").start()] {
                assert_eq!(read.await.unwrap().data, expected, "{on_server}");
            }
            conn.get("/").await.unwrap();
            assert!(!conn.0.state.lock().needs_sync);
        }
    }

    #[tokio::test]
    async fn no_read_falls_back_to_the_cell_without_a_sync() {
        let conn = failing("get", "sync").await;
        for _ in 0..2 {
            assert_eq!(conn.get("/").await.unwrap_err().kind(), ErrorKind::ConnectionLoss);
        }
    }

    #[tokio::test]
    async fn a_late_reply_from_the_other_side_needs_another_sync() {
        let conn = failing("", "").await;
        let late = conn.get("/").start();
        let _watched = conn.get_watch("/").await.unwrap();
        assert!(!conn.0.state.lock().needs_sync);
        late.await.unwrap();
        assert!(conn.0.state.lock().needs_sync);
    }

    #[tokio::test]
    async fn stale_reads_resume_once_neither_side_has_completed_a_sync() {
        let conn = failing("sync", "sync").await;
        conn.0.state.lock().require_sync();
        conn.get("/").await.unwrap_err();
        assert_eq!(conn.get("/").await.unwrap().data, "server");
    }

    #[tokio::test(start_paused = true)]
    async fn stale_reads_resume_after_a_fallback_although_callers_drop_their_reads() {
        let never = || Pending::new(std::future::pending());
        for idle in [Duration::ZERO, 2 * FALLBACK_DURATION] {
            let mut conn = failing("", "").await;
            let router = Arc::get_mut(&mut conn.0).unwrap();
            router.cell = Intercept::new(router.cell.clone()).on(move |_| Some(never()));
            router.server = Intercept::new(router.server.clone())
                .on(move |request| matches!(request.op, Op::Sync).then(never));
            router.state.lock().fall_back();
            tokio::time::sleep(idle).await;
            let read = || tokio::time::timeout(Duration::from_secs(3), conn.get("/"));
            read().await.unwrap_err();
            assert_eq!(read().await.unwrap().unwrap().data, "server", "{idle:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_reply_from_the_cell_outweighs_a_failed_probe() {
        let conn = failing("", "sync").await;
        conn.0.state.lock().fall_back();
        conn.0.state.lock().needs_sync = false;
        for _ in 0..2 {
            assert_eq!(conn.get("/").await.unwrap().data, "cell");
            tokio::time::sleep(2 * PROBE_TIMEOUT).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_ends_no_fallback_to_a_healthy_cell_and_no_bypass() {
        for (on_cell, is_bypassed) in [("", false), ("sync", true)] {
            let conn = failing("", on_cell).await;
            conn.0.state.lock().fall_back();
            drop(conn.get("/").start());
            if is_bypassed {
                conn.0.state.lock().bypass();
            }
            tokio::time::sleep(2 * PROBE_TIMEOUT).await;
            drop(conn.get("/").start());
            assert_eq!(conn.0.state.lock().target, Target::Cell, "{on_cell:?}");
        }
    }

    /// The check of a cell's root is such a read.
    #[tokio::test(start_paused = true)]
    async fn a_fallback_that_is_awaited_during_a_later_outage_keeps_reads_stale() {
        let conn = failing("exists", "").await;
        let mut late = conn.call(Request::new(Op::Exists(LeaveWatch::No), ZkPath::root()));
        assert!((&mut late).now_or_never().is_none());
        tokio::time::sleep(Duration::from_secs(60)).await;
        conn.0.state.lock().cell_health = CellHealth::Down;
        late.await.unwrap();
        let state = *conn.0.state.lock();
        assert_eq!((state.target, state.needs_sync), (Target::Server, false));
        assert!(state.has_fallen_back, "a later outage would not be probed");
    }
}
