//! The term check: asks replicas whether the primary has been replaced.
//!
//! A promotion seals all members but `require` at most. So if the primary and `require` replicas have no later seal,
//! no promotion had finished when the first of them was read. These replicas are the *witnesses*. A confirmed write
//! needs no check, because a sealed replica rejects its batch.
//!
//! A check proves nothing about later times. So it begins after the reply of the primary that it vouches for.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;

use super::nodes::{MemberIdentity, parse};
use super::route::Route;
use super::{ReplicatedCell, reason, until};
use crate::conn::ConnExt as _;
use crate::model::{Error, ErrorKind, Moment, Result, if_exists};
use crate::runtime::background::sleep;

/// How often replicas are asked again while a check lacks witnesses.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The channels between term checks and the readers of the replicas. Concurrent checks share reads.
#[derive(Default)]
pub(super) struct Witnesses {
    /// The number of the last request.
    asked: watch::Sender<u64>,
    /// The last reply of each ensemble, by its index.
    replies: watch::Sender<BTreeMap<usize, IdentityReply>>,
}

struct IdentityReply {
    /// The last request before the read began.
    request: u64,
    identity: Result<MemberIdentity>,
}

/// What a term check is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The reads and writes of a session. A cell whose `require` is 0 does without witnesses.
    Session,
    /// A lock or another ephemeral node.
    Grant,
}

impl Purpose {
    /// Returns how many witnesses the primary `identity` needs.
    pub(super) fn witnesses(self, identity: &MemberIdentity) -> usize {
        let at_least = usize::from(self == Purpose::Grant);
        identity.require.max(at_least).min(identity.members.len().saturating_sub(1))
    }
}

impl Witnesses {
    fn ask(&self) -> u64 {
        let mut request = 0;
        self.asked.send_modify(|last| {
            *last += 1;
            request = *last;
        });
        request
    }
}

impl ReplicatedCell {
    /// Waits until enough replicas have shown, after this call began, that `primary` has not been replaced.
    ///
    /// Fails with `NotSent` at `deadline`.
    pub(super) async fn check_term(
        &self,
        primary: &Route,
        purpose: Purpose,
        deadline: Moment,
    ) -> Result<()> {
        if purpose.witnesses(&primary.identity) == 0 {
            return Ok(());
        }
        let request = self.witnesses.ask();
        let replies = &self.witnesses.replies;
        loop {
            let is_enough = |all: &_| self.judge(primary, purpose, request, all).ok();
            tokio::select! {
                biased;
                () = until(replies, is_enough) => return Ok(()),
                () = self.stopped() => return Err(self.error(ErrorKind::Closed, "during a term check")),
                () = sleep(RETRY_INTERVAL.min(deadline.remaining())) => {}
            }
            if deadline.is_past() {
                return self.judge(primary, purpose, request, &replies.borrow());
            }
            self.witnesses.ask();
        }
    }

    /// Like `check_term` for a grant, but fails with `WrongEnsemble` as soon as another primary is known.
    pub(super) async fn check_grant(&self, primary: &Route, deadline: Moment) -> Result<()> {
        self.unless_replaced(primary, self.check_term(primary, Purpose::Grant, deadline)).await
    }

    /// Runs `work`, but fails with `WrongEnsemble` as soon as another primary than `primary` is known.
    pub(super) async fn unless_replaced<T>(
        &self,
        primary: &Route,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            () = self.term_ended(primary.identity.term) => {
                Err(self.error(ErrorKind::WrongEnsemble, "the primary was replaced"))
            }
            done = work => done,
        }
    }

    /// Fails unless the `replies` to `request` or later ones have enough witnesses for `primary`.
    fn judge(
        &self,
        primary: &Route,
        purpose: Purpose,
        request: u64,
        replies: &BTreeMap<usize, IdentityReply>,
    ) -> Result<()> {
        let mut needed = purpose.witnesses(&primary.identity);
        let mut members = vec![&primary.identity.member];
        let mut problems = Vec::new();
        for index in (0..self.ensembles.len()).filter(|index| *index != primary.index) {
            let Some(reply) = replies.get(&index).filter(|it| it.request >= request) else {
                problems.push(format!("ensemble {} has not replied", index + 1));
                continue;
            };
            let identity = reply.identity.as_ref().map_err(Error::clone);
            match identity
                .and_then(|it| self.check_replica(&primary.identity, index, it).map(|()| it))
            {
                Ok(identity) if members.contains(&&identity.member) => {
                    problems.push(format!("ensemble {} is listed twice", index + 1));
                }
                Ok(identity) => {
                    // `init` changes replicas first, so this may be newer than what the primary has shown.
                    needed = needed.max(purpose.witnesses(identity));
                    members.push(&identity.member);
                }
                Err(err) => problems.push(reason(&err)),
            }
        }
        if members.len() > needed {
            Ok(())
        } else {
            Err(self.unchecked_error(primary.index, &problems))
        }
    }

    /// Returns the error for the primary `index`, whose replicas are no witnesses because of `problems`.
    pub(super) fn unchecked_error(&self, index: usize, problems: &[String]) -> Error {
        let problems = match problems {
            [] => "the configuration lacks some of them".into(),
            problems => problems.join("; "),
        };
        let why = format!(
            "too few replicas show that ensemble {} is still the primary ({problems}); \
             see the replication status",
            index + 1
        );
        self.error(ErrorKind::NotSent, why)
    }

    /// Reads the identity of the ensemble `index` whenever a term check asks for it.
    pub(super) async fn read_for_checks(&self, index: usize) {
        let mut request = 0;
        loop {
            request = until(&self.witnesses.asked, |now| (*now > request).then_some(*now)).await;
            if self.route.borrow().as_ref().is_some_and(|route| route.index == index) {
                continue;
            }
            let identity = self.read_identity(index).await;
            self.witnesses.replies.send_modify(|replies| {
                replies.insert(index, IdentityReply { request, identity });
            });
        }
    }

    async fn read_identity(&self, index: usize) -> Result<MemberIdentity> {
        let conn = self.ensemble(index);
        let home = &self.options.home;
        // A lease is a committed check. A `sync` is not enough: a leader that has lost its quorum still replies to it,
        // and would hide a seal.
        let (committed, node) = tokio::join!(conn.lease(home), conn.get(home));
        let node =
            if_exists(committed.and(node)).map_err(|err| self.ensemble_error(index, &err))?;
        parse(home, &node.ok_or_else(|| self.empty_error(index))?.data)
    }
}
