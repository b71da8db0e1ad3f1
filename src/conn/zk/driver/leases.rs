//! Sends the requests that `Leases` needs, and reports lost leases.

use std::time::Instant;

use super::Driver;
use super::state::leases::{LeaseEvent, renewal_interval};
use crate::conn::zk::client::ServerReply;
use crate::conn::zk::queue::Job;
use crate::model::origin::Origin;
use crate::model::{
    ErrorKind, LeaseFrom, LeaveWatch, Loss, Moment, MultiOp, Op, Reply, Request, Result, Version,
    ZkPath,
};

impl Driver {
    /// The reply to a request for a lease, if no server is needed.
    pub(super) fn local_lease(&mut self, request: &Request) -> Option<Reply> {
        let Op::Lease { from, czxid } = request.op else { return None };
        let session = self.sessions.current().filter(|session| !session.is_read_only())?;
        let sent = session.last_commit();
        // A lease needs no server if it proves nothing, or if a recent commit proves that the session is alive.
        let checked = match from {
            LeaseFrom::Nothing => None,
            LeaseFrom::LastWrite if !sent.plus(renewal_interval(session)).is_past() => Some(sent),
            LeaseFrom::LastWrite | LeaseFrom::Check => return None,
        };
        Some(self.lease(&request.path, czxid, checked))
    }

    /// Returns a reply with a new lease; see `Leases::grant`.
    pub(super) fn lease(
        &mut self,
        path: &ZkPath,
        czxid: Option<i64>,
        checked: Option<Moment>,
    ) -> Reply {
        let Some(session) = self.sessions.current() else { return Reply::Done };
        let lease = self.leases.grant(session, path, czxid, checked);
        if let Some(checked) = checked {
            // A lease can also be granted between two dials.
            self.dials.suspend_backoff();
            self.timer.schedule(checked.plus(renewal_interval(session)));
        }
        self.schedule_leases(Moment::now());
        Reply::Lease(lease)
    }

    /// Ends expired leases, renews the others when due, and watches new ones.
    pub(super) fn check_leases(&mut self) {
        let Some(session) = self.sessions.current().cloned() else { return };
        let now = Moment::now();
        self.leases.sweep(now, |path| self.report.lease_lost(Some(&session), path, Loss::Unproven));
        if self.leases.renewal_due().is_some_and(Moment::is_past) {
            self.renew();
        }
        // These are ordinary calls, so that their watches are restored after a reconnect like any others.
        self.leases.set_watches(now, |path| {
            let mut request = Request::new(Op::Exists(LeaveWatch::Yes), path.clone());
            request.session = Some(session.id());
            request.origin = Origin::Background;
            let (mut job, reply) = Job::new(request, None);
            job.meter = Some((self.report.meters().clone(), Instant::now()));
            self.calls.push(job);
            reply
        });
        self.schedule_leases(now);
    }

    /// Schedules the next `check_leases`.
    fn schedule_leases(&mut self, now: Moment) {
        // An overdue renewal waits for a reply or a connection. It is tried again with each upkeep.
        if let Some(due) = self.leases.renewal_due().filter(|due| *due > now) {
            self.timer.schedule(due);
        }
        if let Some(upkeep) = self.leases.next_upkeep(now) {
            self.timer.schedule(upkeep);
        }
    }

    /// Sends the write that renews all leases, unless one is pending or no lease needs it yet.
    ///
    /// It bypasses the queue, so no number of calls can delay it by more than the calls in flight.
    pub(super) fn renew(&mut self) {
        let Some(session) = self.sessions.current() else { return };
        if self.link.client().is_none() {
            return;
        }
        let sent = Moment::now();
        let paths = self.leases.start_renewal(session, sent);
        self.schedule_leases(sent);
        let Some(paths) = paths else { return };
        let check = |path: &ZkPath| MultiOp::Check { path: path.clone(), version: Version::Any };
        let checks = Op::Multi(paths.iter().map(check).collect());
        self.send_internal(checks, ZkPath::root(), move |driver, result| {
            driver.renewed(sent, &paths, result);
        });
    }

    fn renewed(&mut self, sent: Moment, paths: &[ZkPath], result: Result<ServerReply>) {
        let Some(session) = self.sessions.current() else { return };
        let Err(err) = result else {
            self.sessions.committed(sent);
            return self.leases.renewed(paths, sent, session.valid_until());
        };
        self.leases.renewal_failed();
        // A broken connection proves nothing. The next connection renews at once.
        if err.kind() == ErrorKind::ConnectionLoss {
            return;
        }
        // The node is gone or unreadable. Check the others again.
        if let Some(path) = err.index().and_then(|index| paths.get(index)) {
            let is_gone = err.kind() == ErrorKind::NoNode;
            self.end_leases(path, if is_gone { Loss::Deleted } else { Loss::Unproven });
            self.renew();
        }
    }

    /// Ends the leases on the node at `path`.
    pub(super) fn end_leases(&mut self, path: &ZkPath, why: Loss) {
        self.leases.end(path, why, || {
            // The event of this session's own deletion comes before its reply, and is no reason for a warning.
            let mut pending = self.calls.pending();
            if !pending.any(|job| job.request.deleted_paths().any(|deleted| deleted == path)) {
                self.report.lease_lost(self.sessions.current(), path, why);
            }
        });
    }

    pub(super) fn on_lease_event(&mut self, event: LeaseEvent) {
        let Some(session) = self.sessions.current() else { return };
        match self.leases.on_event(session, event) {
            Some(gone) => self.end_leases(&gone, Loss::Deleted),
            None => self.schedule_leases(Moment::now()),
        }
    }
}
