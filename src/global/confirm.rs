//! How a `GlobalConn` learns that a copy has its writes.
//!
//! Comparing zxids cannot show that, because deletes and ACL changes return none. So it sends the mirror a *request*,
//! which is an ephemeral node on the copy's ensemble:
//!
//! ```text
//! GlobalConn   create wait/<id> with the paths ─▶ watch it ───────────────────▶ deleted: check the session
//! mirror                                       ─▶ sync, read the paths, copy ─▶ delete it
//! ```
//!
//! Only the mirror may delete a request. So that none pile up while it is stuck, a connection has at most one on each
//! copy, and the writes that wait meanwhile share the next.
//!
//! If the mirror has *skipped* a path, because it excludes or cannot copy the node, it sets the data of the request. A
//! running mirror holds the copy's *lock* node, so a missing lock means that no reply will come.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::cells::Cells;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::mirror::nodes::{MirrorPaths, Record, SourceId};
use crate::mirror::requests::MAX_REQUEST_PATHS;
use crate::model::origin::Origin;
use crate::model::{
    Acl, CreateOptions, DEFAULT_TIMEOUT, ErrorKind, EventKind, GIVE_UP_AFTER, Mode, Moment, Multi,
    Perms, Rebase, Result, Version, ZkPath,
};
use crate::recipes::common::{Json as _, random_id};
use crate::runtime::background::{BACKGROUND, sleep};
use crate::runtime::backoff::Backoff;
use crate::runtime::join::join_all;

/// The pauses between attempts, as while a mirror starts or a standby takes over.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));
/// How often a request that takes long checks that the copy and its mirror are there.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

const NO_MIRROR: &str = "no mirror holds its lock";

/// One copy of the subtree of a `GlobalConn`. Clones share their requests.
#[derive(Clone, Debug)]
pub(super) struct TreeCopy {
    pub(super) source: Arc<dyn Conn>,
    pub(super) top: ZkPath,
    pub(super) conn: Arc<dyn Conn>,
    pub(super) paths: MirrorPaths,
    /// Whether its path has a cell, and differs from the paths of the source and the other copies.
    is_identified_by_path: bool,
    queue: Arc<Mutex<WriteQueue>>,
}

/// The writes that wait for one copy.
#[derive(Debug, Default)]
struct WriteQueue {
    writes: VecDeque<WaitingWrite>,
    sender: SenderState,
    /// The last request, unless it is known to be deleted.
    last_request: Option<ZkPath>,
    /// Why the last request could not be made.
    problem: Option<String>,
    mirror: MirrorState,
}

/// The task that sends the requests. It runs while writes wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SenderState {
    #[default]
    Idle,
    Running,
}

/// What is known of the copy's mirror.
#[derive(Clone, Copy, Debug, Default)]
enum MirrorState {
    /// The latest check has not found its lock missing.
    #[default]
    Presumed,
    /// Each check from `first` to `last` has found its lock missing.
    Missing { first: Moment, last: Moment },
}

#[derive(Debug)]
struct WaitingWrite {
    /// Its paths, in which `/` is the top node.
    paths: Vec<ZkPath>,
    outcome: oneshot::Sender<Outcome>,
}

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Copied,
    Skipped,
    OtherSource,
    NoMirror,
    Refused,
    Closed,
}

impl WriteQueue {
    /// Notes that a check from `start` has found no lock. Returns for how long the lock has been missing.
    fn note_unlocked(&mut self, start: Moment) -> Duration {
        let first = match self.mirror {
            MirrorState::Missing { first, last } if start < last.plus(GIVE_UP_AFTER) => first,
            // After a long time without checks, the series starts again, because a mirror may have run meanwhile.
            _ => Moment::now(),
        };
        self.mirror = MirrorState::Missing { first, last: Moment::now() };
        first.elapsed()
    }

    /// Notes that a request has been created while a mirror held the lock.
    fn note_request_sent(&mut self) {
        self.problem = None;
        self.mirror = MirrorState::Presumed;
    }

    /// Takes the writes for the next request. If there are none, the task must end.
    fn take_batch(&mut self) -> Option<Vec<WaitingWrite>> {
        self.writes.retain(|write| !write.outcome.is_closed());
        if self.writes.is_empty() {
            self.sender = SenderState::Idle;
            return None;
        }
        let mut paths = 0;
        let fitting = self.writes.iter().take_while(|write| {
            paths += write.paths.len();
            paths <= MAX_REQUEST_PATHS
        });
        let count = fitting.count();
        Some(self.writes.drain(..count).collect())
    }
}

impl TreeCopy {
    /// Returns the copy at `paths` on `conn`. `all_copies` has the path of each copy of `top`, including this one.
    pub(super) fn new(
        source: Arc<dyn Conn>,
        top: ZkPath,
        conn: Arc<dyn Conn>,
        paths: MirrorPaths,
        all_copies: &[ZkPath],
    ) -> Self {
        let uses = all_copies.iter().chain([&top]).filter(|path| **path == paths.copy).count();
        let is_identified_by_path = uses == 1 && Cells::cell_of(&paths.copy).is_ok();
        TreeCopy { source, top, conn, paths, is_identified_by_path, queue: Arc::default() }
    }

    /// Names this copy in a message. Its connection is named only if needed, because a `MetaConn` lists all its servers.
    pub(super) fn name(&self) -> String {
        if self.is_identified_by_path {
            self.paths.copy.to_string()
        } else {
            format!("{} on {}", self.paths.copy, self.conn)
        }
    }

    /// Waits until the copy has the current state of the source's `paths`. The error names the copy and the reason.
    pub(super) async fn confirm(&self, paths: &[ZkPath], deadline: Moment) -> Result<(), String> {
        let to_relative = Rebase::new(self.top.clone(), ZkPath::root());
        let paths: Vec<_> = paths.iter().filter_map(|path| to_relative.apply(path)).collect();
        for paths in paths.chunks(MAX_REQUEST_PATHS) {
            self.wait_for(paths.to_vec(), deadline).await?;
        }
        Ok(())
    }

    async fn wait_for(&self, paths: Vec<ZkPath>, deadline: Moment) -> Result<(), String> {
        let (outcome, ended) = oneshot::channel();
        self.enqueue(WaitingWrite { paths, outcome })?;
        let outcome = tokio::select! {
            biased;
            outcome = ended => outcome.ok(),
            () = sleep(deadline.remaining()) => None,
        };
        let problem = self.queue.lock().problem.clone();
        let why = match outcome {
            Some(Outcome::Copied) => return Ok(()),
            Some(Outcome::Skipped) => {
                "its mirror excludes or cannot copy the node (see its log), or the path is too long to confirm"
            }
            Some(Outcome::OtherSource) => "it is the copy of another source",
            Some(Outcome::NoMirror) => NO_MIRROR,
            Some(Outcome::Refused) => "its servers refuse connections",
            Some(Outcome::Closed) => "the connection is closed",
            None => problem.as_deref().unwrap_or("it has not confirmed in time"),
        };
        Err(format!("{}: {why}", self.name()))
    }

    fn enqueue(&self, write: WaitingWrite) -> Result<(), String> {
        let mut queue = self.queue.lock();
        if queue.sender == SenderState::Idle {
            BACKGROUND.spawn(Origin::Direct.scope(self.clone().send_requests()))?;
            queue.sender = SenderState::Running;
        }
        queue.writes.push_back(write);
        Ok(())
    }

    /// Sends one request after another, until no write waits.
    async fn send_requests(self) {
        // The parts of a batch that was split to find its skipped node. They go before new writes.
        let mut halves: Vec<Vec<WaitingWrite>> = Vec::new();
        while let Some(mut batch) = halves.pop().or_else(|| self.queue.lock().take_batch()) {
            let paths: Vec<_> = batch.iter().flat_map(|write| write.paths.clone()).collect();
            let abandoned: Vec<_> = batch.iter_mut().map(|write| write.outcome.closed()).collect();
            let outcome = tokio::select! {
                biased;
                _ = join_all(abandoned) => continue,
                outcome = self.request_with_retries(paths.to_json()) => outcome,
                outcome = self.until_unavailable() => outcome,
            };
            if matches!(outcome, Outcome::NoMirror | Outcome::Refused) {
                // Otherwise each later batch would wait as long again.
                batch.extend(halves.drain(..).flatten());
                batch.extend(self.queue.lock().writes.drain(..));
            }
            // One skipped node must not fail the other writes.
            if outcome == Outcome::Skipped && batch.len() > 1 {
                halves.push(batch.split_off(batch.len() / 2));
                halves.push(batch);
                continue;
            }
            for write in batch {
                // Its caller may have given up.
                let _ = write.outcome.send(outcome);
            }
        }
    }

    /// Returns once the copy's servers have refused connections, or it has had no mirror, for `GIVE_UP_AFTER`.
    async fn until_unavailable(&self) -> Outcome {
        // As the read of a recipe, a probe never falls back to a cache.
        let conn = ScopedConn::for_recipe(self.conn.clone()).failing_fast();
        loop {
            sleep(PROBE_INTERVAL).await;
            let start = Moment::now();
            match conn.get(&self.paths.lock).within(Moment::after(DEFAULT_TIMEOUT)).await {
                Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoCellRoot) => {
                    if self.queue.lock().note_unlocked(start) >= GIVE_UP_AFTER {
                        return Outcome::NoMirror;
                    }
                }
                // An early `NotSent` means that the servers refuse connections. Silent servers would use up the probe's
                // time instead, and may still reply before the deadline of the write.
                Err(err)
                    if err.kind() == ErrorKind::NotSent
                        && start.elapsed() < DEFAULT_TIMEOUT / 2 =>
                {
                    return Outcome::Refused;
                }
                _ => self.queue.lock().mirror = MirrorState::Presumed,
            }
        }
    }

    async fn request_with_retries(&self, paths: Vec<u8>) -> Outcome {
        let mut pauses = RETRY_BACKOFF;
        loop {
            let problem = match self.request(&paths).await {
                Ok(Some(outcome)) => return outcome,
                Ok(None) => None,
                Err(err) if err.kind() == ErrorKind::Closed => return Outcome::Closed,
                Err(err) if err.kind() == ErrorKind::NoNode => Some(NO_MIRROR.into()),
                Err(err) => Some(err.to_string()),
            };
            self.queue.lock().problem = problem;
            sleep(pauses.next_delay()).await;
        }
    }

    /// Sends a request for `paths`, and waits for the mirror's reply. Returns `None` if it has missed that reply.
    async fn request(&self, paths: &[u8]) -> Result<Option<Outcome>> {
        let session = self.conn.session(&self.paths.wait).await?;
        let conn = ScopedConn::new(self.conn.clone()).with_session(&session).with_reordering();
        let has_mirror = Multi::new().check(&self.paths.lock, Version::Any);
        let last_request = self.queue.lock().last_request.clone();
        // An earlier request must be gone first, or they would pile up while the mirror is stuck.
        if let Some(last) = last_request {
            match conn.exists_watch(last).await {
                Ok((Some(stat), changed)) if session.owns(&stat) => {
                    conn.multi(has_mirror).await?;
                    self.queue.lock().problem = None;
                    changed.await;
                    return Ok(None);
                }
                Err(err) if err.kind() != ErrorKind::NoAuth => return Err(err),
                // It is gone, or a stranger has reused its name.
                _ => {}
            }
        }

        let interruptions = session.interruptions();
        let id = random_id();
        let node = self.paths.wait.child(&id);
        self.queue.lock().last_request = Some(node.clone());
        // The mirror's identity is unknown here. A stranger who writes the request can only make it fail.
        let acl = vec![Acl::world(Perms::READ | Perms::WRITE)];
        let options = CreateOptions::from(Mode::Ephemeral).with_acl(acl).with_id(id);
        let (_, _, (stat, changed)) = {
            let checked = conn.multi(has_mirror.clone()).start();
            let created = conn.create(&node, paths, options).start();
            tokio::try_join!(checked, created, conn.exists_watch(&node).start())?
        };
        self.queue.lock().note_request_sent();
        // It was deleted, changed or replaced before the watch was set.
        if stat.is_none_or(|stat| stat.version != 0 || !session.owns(&stat)) {
            return Ok(None);
        }
        match changed.await.kind {
            EventKind::Deleted => self.queue.lock().last_request = None,
            EventKind::DataChanged => return Ok(Some(Outcome::Skipped)),
            _ => return Ok(None),
        }

        // The end of the session deletes the request, too, so a transaction must show that it is alive.
        let (_, state, top) = tokio::try_join!(
            conn.multi(has_mirror),
            conn.get(&self.paths.state),
            self.source.exists(&self.top)
        )?;
        let record = Record::parse(&self.paths.state, &state.data)?;
        if top.is_none_or(|top| SourceId::of(&self.top, &top) != record.source) {
            return Ok(Some(Outcome::OtherSource));
        }
        // After a reconnect, a watch reports only the deletion of a request that was also marked as skipped.
        Ok((session.interruptions() == interruptions).then_some(Outcome::Copied))
    }
}
