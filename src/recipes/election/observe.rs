//! `Observer`: reads and watches the current leader, for `Election::leader` and `Election::observe`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::conn::ConnExt as _;
use crate::model::origin::Origin;
use crate::model::{Error, ErrorKind, Result, Session, ZkPath, if_exists};
use crate::recipes::common::layouts::node_names::CANDIDATES;
use crate::recipes::common::layouts::rivals::check_no_rivals;
use crate::recipes::common::{
    Contender, ContenderName, ContenderQueue, Hint, Json, LONG_PAUSE, Layout, LockMode, Owner,
    RETRY_PAUSE, Token, contenders, watched_read,
};
use crate::runtime::background::{or_pending, sleep};
use crate::runtime::backoff;

/// How long an observer waits for a watch before it reads again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// An observer of an election.
#[derive(Debug)]
pub(super) struct Observer {
    queue: ContenderQueue,
    /// The node `leader`; `None` in the layouts of other systems.
    leader: Option<ZkPath>,
    candidates: ZkPath,
    /// Whether a rival is an error while there is no leader.
    checks_rivals: bool,
    /// The leader that `next` returned last; `None` before the first one, and after an error.
    last: Option<Option<Leader>>,
    /// The session of the last read. It is kept between calls, because an outage can begin then, too.
    session: Option<Session>,
    /// The pause before the next read, after an error.
    pause: Option<Duration>,
}

impl Observer {
    pub(super) fn new(queue: ContenderQueue, leader: Option<ZkPath>, candidates: ZkPath) -> Self {
        Observer {
            queue,
            leader,
            candidates,
            checks_rivals: true,
            last: None,
            session: None,
            pause: None,
        }
    }

    /// Reports no leader instead of an error beside a rival.
    pub(super) fn ignoring_rivals(self) -> Self {
        Observer { checks_rivals: false, ..self }
    }

    /// Returns the current leader on the first call and after an error. Otherwise waits for the next change.
    ///
    /// Fails with `ConnectionLoss` as soon as the session loses its connection.
    pub(super) async fn next(&mut self) -> Result<Option<Leader>> {
        let is_first_read = self.last.is_none() && self.pause.is_none();
        if let Some(pause) = self.pause.take() {
            sleep(pause).await;
        }
        let change = self.next_change();
        let found =
            if is_first_read { change.await } else { Origin::Background.scope(change).await };
        self.last = found.as_ref().ok().cloned();
        if let Err(err) = &found {
            self.session = None;
            // A disconnect needs no long pause, because the next read waits for the reconnect.
            let is_disconnect = err.kind() == ErrorKind::ConnectionLoss;
            self.pause = Some(if is_disconnect { RETRY_PAUSE } else { LONG_PAUSE });
        }
        found.map_err(|err| err.with_op("observe"))
    }

    /// Waits until the leader differs from `last`.
    async fn next_change(&mut self) -> Result<Option<Leader>> {
        loop {
            // After a reload, the path can be in another cell.
            let session = self.while_connected(self.queue.conn.session(&self.candidates)).await??;
            self.session = Some(session);
            let mut hints = Vec::new();
            let leader = self.while_connected(self.read_leader(&mut hints)).await??;
            if self.last.as_ref() != Some(&leader) {
                return Ok(leader);
            }
            tokio::select! {
                due = self.while_connected(watched_read::any_due(hints)) => due?,
                // A lost watch delays an observer by this time at most.
                () = sleep(backoff::about(RECHECK_INTERVAL)) => {}
            }
        }
    }

    /// Awaits `work`, unless `session` is disconnected or has ended.
    async fn while_connected<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            () = or_pending(self.session.as_ref().map(Session::disconnected)) => {
                Err(Error::new("observe", &self.candidates, ErrorKind::ConnectionLoss))
            }
            done = work => Ok(done),
        }
    }

    /// Makes the next call of `next` return the current leader, even if that has not changed.
    pub(super) fn forget(&mut self) {
        self.last = None;
    }

    /// Reads the leader, and adds the watches of these reads to `hints`.
    pub(super) async fn read_leader(&self, hints: &mut Vec<Hint>) -> Result<Option<Leader>> {
        let found = match &self.leader {
            Some(leader) => self.read_leader_node(leader, hints).await,
            None => self.read_first_candidate(hints).await,
        };
        if self.checks_rivals && matches!(found, Ok(None)) {
            let checked =
                check_no_rivals(&self.queue.conn, self.top(), self.queue.names.layout).await;
            checked.map_err(|err| err.with_op("observe"))?;
        }
        found.map_err(|err| err.with_op("observe"))
    }

    /// The leader that the node `leader` describes.
    async fn read_leader_node(
        &self,
        leader: &ZkPath,
        hints: &mut Vec<Hint>,
    ) -> Result<Option<Leader>> {
        let node = loop {
            if let Some((node, changed)) =
                if_exists(watched_read::get(&self.queue.conn, leader.clone()).await)?
            {
                hints.push(changed);
                break node;
            }
            // The watch reports its creation, unless it exists by now.
            if let (None, created) = watched_read::exists(&self.queue.conn, leader.clone()).await? {
                hints.push(created);
                return Ok(None);
            }
        };
        let Some(record) = LeaderRecord::from_json(&node.data) else { return Ok(None) };
        let dir = self.directory_of(&record);
        let found = match (&record.candidate, record.token.as_deref().map(str::parse::<Token>)) {
            (Some(name), Some(Ok(token))) => {
                dir.join(name).ok().map(|candidate| (candidate, token))
            }
            // Vitess writes host and process only.
            _ => self.first_candidate_if_same_process(&dir, &record).await?,
        };
        let Some((candidate, token)) = found else { return Ok(None) };
        let (stat, gone) = watched_read::exists(&self.queue.conn, candidate.clone()).await?;
        hints.push(gone);
        let leads = stat.is_some_and(|stat| stat.czxid == token.zxid());
        let owner = record.owner;
        let info = owner.info.clone();
        Ok(leads.then_some(Leader { owner: Some(owner), info, token, candidate }))
    }

    /// The path of the election.
    fn top(&self) -> &ZkPath {
        self.queue.rival_dir.as_ref().unwrap_or(&self.candidates)
    }

    /// The directory of the candidate that has written `record`. Only default candidates are directly below the path.
    fn directory_of(&self, record: &LeaderRecord) -> ZkPath {
        let name = record.candidate.as_deref().and_then(ContenderName::parse);
        match name {
            Some(name) if name.names == Layout::Native => self.top().clone(),
            _ => self.top().child(CANDIDATES),
        }
    }

    /// Reads the first candidate, which leads in layouts without the node `leader`.
    async fn read_first_candidate(&self, hints: &mut Vec<Hint>) -> Result<Option<Leader>> {
        loop {
            // The watch is set before the candidates are read, so that it reports each new one.
            let listed = watched_read::children(&self.queue.conn, self.candidates.clone()).await;
            let Some((_, children_changed)) = if_exists(listed)? else {
                if let (None, created) =
                    watched_read::exists(&self.queue.conn, self.candidates.clone()).await?
                {
                    hints.push(created);
                    return Ok(None);
                }
                continue;
            };
            let queue = contenders(&self.queue.conn, &self.candidates).await?;
            let Some(first) = queue.into_iter().find(|one| one.holds) else {
                hints.push(children_changed);
                return Ok(None);
            };
            // Later candidates queue after `first`, so only the deletion of `first` matters.
            let (stat, gone) = watched_read::exists(&self.queue.conn, first.path.clone()).await?;
            if stat.is_some_and(|stat| stat.czxid == first.stat.czxid) {
                hints.push(gone);
                let Contender { owner, data, token, path: candidate, .. } = first;
                let info = match &owner {
                    None if !data.is_empty() => Some(String::from_utf8_lossy(&data).into_owned()),
                    _ => None,
                };
                return Ok(Some(Leader { owner, info, token, candidate }));
            }
        }
    }

    /// The first candidate in `dir`, if its host and process match `record`.
    async fn first_candidate_if_same_process(
        &self,
        dir: &ZkPath,
        record: &LeaderRecord,
    ) -> Result<Option<(ZkPath, Token)>> {
        let first = contenders(&self.queue.conn, dir).await?.into_iter().next();
        Ok(first.and_then(|Contender { owner, path, token, stat, .. }| {
            let owner = owner?;
            let same = owner.hostname == record.owner.hostname && owner.pid == record.owner.pid;
            same.then(|| (path, Token::new(token.cell(), LockMode::Exclusive, stat.czxid)))
        }))
    }
}

/// The current leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// Host, process and id. Leaders of other systems may not store them.
    pub owner: Option<Owner>,
    /// Information about the leader ([`Election::with_info`](super::Election::with_info)), such as the participant id of a `LeaderLatch`.
    pub info: Option<String>,
    /// The fencing token of its leadership. Later leaderships have greater tokens.
    pub token: Token,
    /// The node of the leader.
    pub candidate: ZkPath,
}

/// The data of `leader`. Vitess writes the owner only.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LeaderRecord {
    #[serde(flatten)]
    pub(super) owner: Owner,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) candidate: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) token: Option<String>,
}
