//! `Observer`: reads and watches the current leader, for `Election::leader` and `Election::observe`.

use std::time::Duration;

use super::{Leader, LeaderRecord};
use crate::background::sleep;
use crate::error::{Error, if_exists};
use crate::path::ZkPath;
use crate::recipes::contenders::{Contender, contenders};
use crate::recipes::json::Json;
use crate::recipes::look::{self, Hint};
use crate::recipes::names::LockMode;
use crate::recipes::primary_ack::PrimaryAckConn;
use crate::recipes::token::Token;

/// How long an observer trusts its watches.
const RECHECK: Duration = Duration::from_secs(30);
/// The pause after a failed read.
const PAUSE: Duration = Duration::from_secs(1);

/// An observer of an election.
#[derive(Debug)]
pub(super) struct Observer {
    conn: PrimaryAckConn,
    /// The node that describes the leader, if there is one.
    leader: Option<ZkPath>,
    candidates: ZkPath,
    last: Option<Option<Leader>>,
    /// The newest leadership that was returned.
    newest: Option<Token>,
    failed: bool,
}

impl Observer {
    pub(super) fn new(conn: PrimaryAckConn, leader: Option<ZkPath>, candidates: ZkPath) -> Self {
        Observer { conn, leader, candidates, last: None, newest: None, failed: false }
    }

    /// The current leader at first, then each next one.
    pub(super) async fn next(&mut self) -> Result<Option<Leader>, Error> {
        if std::mem::take(&mut self.failed) {
            sleep(PAUSE).await;
        }
        loop {
            let mut changes = Vec::new();
            let found = self.look(&mut changes).await;
            self.failed = found.is_err();
            let leader = found?;
            if self.last.as_ref() != Some(&leader) && !self.goes_back(&leader) {
                self.last = Some(leader.clone());
                let token = leader.as_ref().map(|leader| leader.token.clone());
                self.newest = token.or(self.newest.take());
                return Ok(leader);
            }
            tokio::select! {
                () = look::any_due(changes) => {}
                // A lost watch delays an observer by this time at most.
                () = sleep(RECHECK.mul_f64(0.75 + fastrand::f64() / 2.0)) => {}
            }
        }
    }

    /// Whether a server that lags returned an earlier leader.
    fn goes_back(&self, leader: &Option<Leader>) -> bool {
        match (&self.newest, leader) {
            (Some(newest), Some(leader)) => leader.token < *newest,
            _ => false,
        }
    }

    /// Reads the leader, and adds the watches of these reads to `changes`.
    pub(super) async fn look(&self, changes: &mut Vec<Hint>) -> Result<Option<Leader>, Error> {
        let found = match &self.leader {
            Some(leader) => self.announced(leader, changes).await,
            None => self.first(changes).await,
        };
        found.map_err(|err| err.with_op("observe"))
    }

    /// The leader that the node `leader` describes.
    async fn announced(
        &self,
        leader: &ZkPath,
        changes: &mut Vec<Hint>,
    ) -> Result<Option<Leader>, Error> {
        let node = loop {
            if let Some((node, changed)) = if_exists(look::get(&self.conn, leader.clone()).await)? {
                changes.push(changed);
                break node;
            }
            // The watch reports its creation, unless it exists by now.
            if let (None, created) = look::exists(&self.conn, leader.clone()).await? {
                changes.push(created);
                return Ok(None);
            }
        };
        let Some(record) = LeaderRecord::from_json(&node.data) else { return Ok(None) };
        let found = match (&record.candidate, record.token.as_deref().map(str::parse::<Token>)) {
            (Some(name), Some(Ok(token))) => {
                self.candidates.join(name).ok().map(|candidate| (candidate, token))
            }
            // Vitess writes host and process only.
            _ => self.first_of(&record).await?,
        };
        let Some((candidate, token)) = found else { return Ok(None) };
        let (stat, gone) = look::exists(&self.conn, candidate.clone()).await?;
        changes.push(gone);
        let leads = stat.is_some_and(|stat| stat.czxid == token.zxid());
        let LeaderRecord { owner, info, .. } = record;
        Ok(leads.then_some(Leader { owner: Some(owner), info, token, candidate }))
    }

    /// The first candidate. Without the node `leader`, it leads.
    async fn first(&self, changes: &mut Vec<Hint>) -> Result<Option<Leader>, Error> {
        loop {
            // The watch is set before the candidates are read, so that it reports each new one.
            let listed = look::children(&self.conn, self.candidates.clone()).await;
            let Some((_, came)) = if_exists(listed)? else {
                if let (None, created) = look::exists(&self.conn, self.candidates.clone()).await? {
                    changes.push(created);
                    return Ok(None);
                }
                continue;
            };
            let line = contenders(&self.conn, &self.candidates).await?;
            let Some(first) = line.into_iter().find(|one| one.holds) else {
                changes.push(came);
                return Ok(None);
            };
            // Later candidates queue after `first`, so only the deletion of `first` matters.
            let (stat, gone) = look::exists(&self.conn, first.path.clone()).await?;
            if stat.is_some_and(|stat| stat.czxid == first.stat.czxid) {
                changes.push(gone);
                let Contender { owner, data, token, path: candidate, .. } = first;
                let info = match &owner {
                    None if !data.is_empty() => Some(String::from_utf8_lossy(&data).into_owned()),
                    _ => None,
                };
                return Ok(Some(Leader { owner, info, token, candidate }));
            }
        }
    }

    /// The first candidate, if its host and process are those of `record`.
    async fn first_of(&self, record: &LeaderRecord) -> Result<Option<(ZkPath, Token)>, Error> {
        let first = contenders(&self.conn, &self.candidates).await?.into_iter().next();
        Ok(first.and_then(|Contender { owner, path, token, stat, .. }| {
            let owner = owner?;
            let same = owner.hostname == record.owner.hostname && owner.pid == record.owner.pid;
            let (cell, epoch, mode) = (token.cell(), token.epoch(), LockMode::Exclusive);
            same.then(|| (path, Token::new(cell, epoch, mode, stat.czxid)))
        }))
    }
}
