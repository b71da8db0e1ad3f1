//! The background task of a guard, which decides with the other holders when to stop for a reshard.
//!
//! A crashed holder keeps its node until its session expires, and no range can be assigned before then. So the
//! others continue their work until every holder has shown that it is alive: each writes an `Answer` into its node.
//!
//! After its own answer, a holder reads all answers. Writes are ordered, so whoever answers last sees all of them,
//! and creates the decision. Therefore holders need not watch each other's nodes.
//!
//! Answers decide only when work stops. Ranges never overlap, however wrong or stale the answers are.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::generation::{DECISION, Listing, WORKER, node_of, read_workers};
use super::shard::Assignment;
use crate::conn::ConnExt;
use crate::model::{Cause, CreateOptions, ErrorKind, Mode, Multi, Result, Version};
use crate::recipes::common::layouts::node_kind::is_random_id;
use crate::recipes::common::{Grant, Json, LONG_PAUSE, Owner, WaitLimit, watched_read};
use crate::runtime::background::sleep;

/// A holder's statement that it was alive after a reshard had become pending.
#[derive(Debug, Serialize, Deserialize)]
struct Answer {
    /// The number of holders at that time. It never grows, so each departure voids all answers.
    holders: usize,
    /// A waiter at that time, without which the answer is void. `None` if a range is unfinished, which is final.
    waiter: Option<String>,
}

/// The data of a holder's node after an answer.
#[derive(Serialize, Deserialize)]
struct AnsweredNode {
    #[serde(flatten)]
    owner: Owner,
    answer: Answer,
}

impl Answer {
    /// Returns the answer to `listing`; `None` if no reshard is pending.
    fn to(listing: &Listing) -> Option<Answer> {
        let waiter = if listing.has_unfinished_range {
            None
        } else {
            Some(listing.waiters.first()?.clone())
        };
        Some(Answer { holders: listing.holders.len(), waiter })
    }

    /// Whether the reshard has been pending ever since this answer, and no holder has left.
    fn is_valid(&self, listing: &Listing) -> bool {
        self.holders == listing.holders.len()
            && self.waiter.as_ref().is_none_or(|waiter| listing.waiters.contains(waiter))
    }
}

/// The state of the task.
pub(super) struct DecisionTask {
    held: Arc<Grant>,
    assignment: Arc<Assignment>,
    /// The last answer after which this holder has read the other answers.
    answered: Option<Answer>,
}

impl DecisionTask {
    pub(super) fn new(held: Arc<Grant>, assignment: Arc<Assignment>) -> Self {
        DecisionTask { held, assignment, answered: None }
    }

    /// Reports the decision, or a permanent error. Dropping the guard ends the lease, and so this task.
    pub(super) async fn run(mut self, decision: watch::Sender<Option<Result<()>>>) {
        let held = self.held.clone();
        let result = tokio::select! {
            biased;
            _ = held.lost() => return,
            result = self.follow() => result,
        };
        decision.send_replace(Some(result));
    }

    async fn follow(&mut self) -> Result<()> {
        let limit = WaitLimit::none("requested", self.assignment.path.clone());
        loop {
            match self.answer_until_decided().await {
                Ok(()) => return Ok(()),
                // The range is lost, although its lease has not reported that yet.
                Err(err) if err.kind() == ErrorKind::NoNode || err.rules().ends_session => {
                    return Ok(());
                }
                Err(err) if err.cause() == Cause::RejectedCredentials => sleep(LONG_PAUSE).await,
                Err(err) => limit.pause_after(&self.held.conn, err).await?,
            }
        }
    }

    async fn answer_until_decided(&mut self) -> Result<()> {
        loop {
            let dir = self.assignment.dir.clone();
            let (children, changed) = watched_read::children(&self.held.conn, dir).await?;
            // Another client has overwritten the record, so waiters may take this holder for one of them.
            if children.stat.mzxid != self.held.token().zxid() {
                self.held.lease.release();
                return Ok(());
            }
            let listing = Listing::of(&self.assignment.record, &children);
            if listing.is_decided {
                return Ok(());
            }
            self.answered.take_if(|answer| !answer.is_valid(&listing));
            if self.answered.is_none()
                && let Some(answer) = Answer::to(&listing)
            {
                let node = AnsweredNode { owner: self.assignment.owner.clone(), answer };
                self.held.conn.set(self.held.path(), node.to_json(), Version::Any).await?;
                self.decide_if_all_answered(&listing).await?;
                self.answered = Some(node.answer);
            }
            watched_read::wait_for_change(self.held.session(), [changed]).await;
        }
    }

    /// Creates the decision if each holder in `listing` has a valid answer.
    ///
    /// The listing is older than the answers, so it is the transaction that checks whether they are valid: all
    /// these holders must still exist, and so must the waiters that they name.
    async fn decide_if_all_answered(&self, listing: &Listing) -> Result<()> {
        let Assignment { dir, acl, .. } = &*self.assignment;
        let mut required = listing.holders.clone();
        for (_, node) in read_workers(&self.held.conn, dir, &listing.holders).await? {
            let answer = AnsweredNode::from_json(&node.data).map(|node| node.answer);
            let Some(answer) = answer.filter(|it| it.holders == listing.holders.len()) else {
                return Ok(());
            };
            required.extend(answer.waiter.filter(|id| is_random_id(id) && !required.contains(id)));
        }
        let options = CreateOptions::from(Mode::Persistent).with_acl(acl.clone());
        let mut steps = Multi::new().create(dir.child(DECISION), "", options);
        for id in &required {
            steps = steps.check(node_of(dir, WORKER, id), Version::Any);
        }
        match self.held.conn.multi(steps).await {
            // A worker has left, so some holder will answer again. Or the decision exists already.
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NodeExists) => Ok(()),
            result => result.map(drop),
        }
    }
}
