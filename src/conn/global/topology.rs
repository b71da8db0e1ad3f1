//! Finds the primary and the valid replicas of a replicated cell.
//!
//! A `MemberSurvey` reads the metadata of each ensemble into a `MemberState`. Routing, `init`, `status` and
//! `promote` base their decisions on a survey.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};

use super::nodes::{Applied, Beat, Blocked, Heartbeat, MemberIdentity, MemberState, json, parse};
use super::{ReplicatedCell, reason};
use crate::conn::ConnExt as _;
use crate::conn::scoped::ScopedConn;
use crate::model::{Error, ErrorKind, Moment, Multi, Result, Stat, Version, if_exists};
use crate::runtime::background::sleep;

/// How long a survey waits for the remaining ensembles after enough have replied.
pub(super) const STRAGGLER_WAIT: Duration = Duration::from_millis(500);

/// The replies of all ensembles. `None` is an ensemble without an identity.
pub(super) struct MemberSurvey<'a> {
    cell: &'a ReplicatedCell,
    /// The id of the cell that this connection has used so far.
    known_cell: Option<String>,
    pub(super) replies: Vec<Result<Option<MemberState>>>,
}

impl ReplicatedCell {
    /// Syncs and then reads the metadata of the ensemble `index`, so that the result is not stale.
    pub(super) async fn read_fresh(&self, index: usize) -> Result<Option<MemberState>> {
        let synced = self.ensemble(index).sync("/");
        match tokio::try_join!(synced, self.read(index)) {
            Err(err) if err.kind() == ErrorKind::SessionExpired => self.read(index).await,
            read => read.map(|((), member)| member),
        }
    }

    pub(super) async fn read(&self, index: usize) -> Result<Option<MemberState>> {
        let options = &self.options;
        let home = &self.options.home;
        let session = self.ensemble(index).session(home).await?;
        if session.is_keeper() {
            // Replication relies on sequence counters, and on deletions that raise `pzxid`.
            let why = "ClickHouse Keeper cannot be part of a replicated cell; use ZooKeeper";
            return Err(self.error(ErrorKind::Unsupported, why));
        }
        let conn = ScopedConn::new(self.ensemble(index).clone()).with_session(&session);
        let (identity, applied, writes) =
            tokio::join!(conn.get(home), conn.get(options.applied()), conn.get(options.writes()));
        let Some(identity) = if_exists(identity)? else { return Ok(None) };
        // Missing nodes are reported as damage.
        let (applied, writes) = if_exists(applied)?.zip(if_exists(writes)?).unwrap_or_default();
        Ok(Some(MemberState {
            index,
            session,
            identity: parse(home, &identity.data)?,
            version: Version::Exact(identity.stat.version),
            applied: parse(home, &applied.data)?,
            applied_stat: applied.stat,
            writes: writes.stat,
        }))
    }

    /// Reads the heartbeat of the replica `member` on `primary`.
    pub(super) async fn heartbeat(
        &self,
        primary: &MemberState,
        member: &str,
    ) -> Result<Option<(Heartbeat, Stat)>> {
        let path = self.options.heartbeat(member);
        let node = if_exists(self.ensemble(primary.index).get(&path).await)?;
        node.map(|node| Ok((parse(&path, &node.data)?, node.stat))).transpose()
    }

    /// Applies `change` to the identity of `member`, in one multi with `other_ops`.
    ///
    /// Fails if the identity has changed since `member` was read.
    pub(super) async fn update_identity(
        &self,
        member: &MemberState,
        other_ops: Multi,
        change: impl FnOnce(&mut MemberIdentity),
    ) -> Result<()> {
        let mut identity = member.identity.clone();
        change(&mut identity);
        let conn =
            ScopedConn::new(self.ensemble(member.index).clone()).with_session(&member.session);
        let ops = other_ops.set(&self.options.home, json(&identity), member.version);
        conn.multi(ops).await.map(drop)
    }

    /// Makes `member` a replica in the term and with the definition of `primary`. It keeps its position until it has caught up.
    pub(super) async fn adopt(&self, primary: &MemberState, member: &MemberState) -> Result<()> {
        let before = member.state();
        // Equal trees need no comparison: only changes since the promotion are copied.
        let is_equal = member.identity.definition == primary.identity.definition
            && before.exact_position().is_some()
            && before.exact_position() == primary.applied.exact_position();
        let zxid = if is_equal { primary.applied_stat.mzxid } else { 0 };
        let beat = Beat { zxid, ..Beat::default() };
        let applied = Applied { term: primary.identity.term, beat, newest: 0, ..before };
        let version = Version::Exact(member.applied_stat.version);
        let other_ops = Multi::new().set(self.options.applied(), json(&applied), version);
        let id = member.identity.member.clone();
        let identity = MemberIdentity { member: id, sealed: None, ..primary.identity.clone() };
        self.update_identity(member, other_ops, |own| *own = identity).await
    }

    /// Fails with the reason if the ensemble `index`, whose identity is `own`, may not follow `primary`.
    pub(super) fn check_replica(
        &self,
        primary: &MemberIdentity,
        index: usize,
        own: &MemberIdentity,
    ) -> Result<()> {
        let problem = match own.blocked {
            _ if own.cell != primary.cell => {
                "belongs to another replicated cell; check its address, or"
            }
            Some(Blocked::Restored) => "was restored from an old backup;",
            None if own.sealed.unwrap_or(own.term) > primary.term => {
                return Err(self.sealed_error(index));
            }
            _ if own.blocked.is_some() || (own.member == own.primary && own.sealed.is_none()) => {
                "is an old primary; save what only it has, then"
            }
            _ if !primary.members.contains(&own.member) => "is not a member;",
            _ => return Ok(()),
        };
        let why = format!("{problem} take it over, which overwrites it");
        Err(self.wrong_ensemble(index, &why))
    }

    /// Fails if `member` replicates other nodes than this connection expects.
    pub(super) fn check_definition(&self, member: &MemberState) -> Result<()> {
        let own = self.options.definition();
        let stored = &member.identity.definition;
        if *stored == own {
            return Ok(());
        }
        let why = format!(
            "the cell replicates {stored}, but this configuration has {own}; \
             correct \"root\" and \"exclude\", or, if the cell is to change for all clients, redefine it"
        );
        Err(self.error(ErrorKind::Config, why))
    }

    /// Returns the error for the ensemble `index`, which has no identity.
    pub(super) fn empty_error(&self, index: usize) -> Error {
        let why = "is new or has lost its data; initialize the replicated cell to add it";
        self.wrong_ensemble(index, why)
    }

    /// Returns the error for the ensemble `index`, whose read has failed with `err`.
    pub(super) fn ensemble_error(&self, index: usize, err: &Error) -> Error {
        let kind = if err.is_safe_to_retry() { ErrorKind::NotSent } else { err.kind() };
        self.error(kind, format!("ensemble {}: {}", index + 1, reason(err)))
    }

    pub(super) fn sealed_error(&self, index: usize) -> Error {
        let why = "is sealed for a promotion; if that was interrupted, \
                   promote again";
        self.error(ErrorKind::NotSent, format!("ensemble {} {why}", index + 1))
    }

    pub(super) fn wrong_ensemble(&self, index: usize, why: &str) -> Error {
        self.error(ErrorKind::WrongEnsemble, format!("ensemble {} {why}", index + 1))
    }
}

impl<'a> MemberSurvey<'a> {
    pub(super) fn new(cell: &'a ReplicatedCell) -> Self {
        let no_reply = |conn| Err(cell.error(ErrorKind::NotSent, format!("{conn} is unreachable")));
        let known_cell = cell.gate.lock().last.as_ref().map(|it| it.identity.cell.clone());
        MemberSurvey { cell, known_cell, replies: cell.ensembles.iter().map(no_reply).collect() }
    }

    /// Reads all ensembles. Once `enough` accepts the replies, waits at most [`STRAGGLER_WAIT`] for the rest.
    pub(super) async fn take(
        cell: &'a ReplicatedCell,
        enough: impl Fn(&MemberSurvey) -> bool,
    ) -> Self {
        let mut survey = MemberSurvey::new(cell);
        let mut end = Moment::after(cell.options.wait);
        let read = |index| async move { (index, cell.read_fresh(index).await) };
        let mut reads: FuturesUnordered<_> = (0..cell.ensembles.len()).map(read).collect();
        while !reads.is_empty() {
            tokio::select! {
                biased;
                Some((index, reply)) = reads.next() => survey.replies[index] = reply,
                () = sleep(end.remaining()) => break,
            }
            if enough(&survey) {
                end = end.min(Moment::after(STRAGGLER_WAIT));
            }
        }
        // If this fails, the error comes up again when the primary is used.
        let _ = survey.block_outdated().await;
        survey
    }

    /// Returns the survey as it would be if the primary had not replied.
    pub(super) fn without_primary(mut self) -> Self {
        if let Ok(index) = self.primary().map(|it| it.index) {
            self.known_cell = self.newest().ok().map(|it| it.cell.clone());
            self.replies[index] =
                Err(self.cell.error(ErrorKind::NotSent, "it is assumed to be lost"));
        }
        self
    }

    fn all(&self) -> impl Iterator<Item = &MemberState> {
        self.replies.iter().flatten().flatten()
    }

    /// Whether all ensembles have replied that they have no identity.
    pub(super) fn is_new(&self) -> bool {
        !self.replies.is_empty() && self.replies.iter().all(|it| matches!(it, Ok(None)))
    }

    /// Returns the ensembles that belong to this cell, each once.
    ///
    /// A connection that has not used a cell yet takes the cell id found in most replies.
    pub(super) fn members(&self) -> Vec<&MemberState> {
        let votes = |cell: &str| self.all().filter(|it| it.identity.cell == cell).count();
        // A member id repeats if an ensemble is listed twice, or was started from the files of another one.
        let is_first = |it: &MemberState| {
            let mut earlier = self.all().filter(|other| other.index < it.index);
            !earlier.any(|other| other.identity.member == it.identity.member)
        };
        // The known cell is given up only if all ensembles have replied and none of them belongs to it.
        let is_own = |cell: &str| match &self.known_cell {
            Some(known) if votes(known) > 0 || self.first_error().is_some() => known == cell,
            _ => 2 * votes(cell) > self.all().count(),
        };
        self.all().filter(|it| is_own(&it.identity.cell) && is_first(it)).collect()
    }

    /// Returns the ids of the [members](Self::members).
    pub(super) fn member_ids(&self) -> Vec<String> {
        self.members().iter().map(|it| it.identity.member.clone()).collect()
    }

    /// Returns the identity with the newest term.
    pub(super) fn newest(&self) -> Result<&MemberIdentity> {
        // Within a term the primary's identity wins. `init` changes it last, so all members have its settings.
        let newest =
            self.members().into_iter().max_by_key(|it| (it.identity.term, it.is_primary()));
        newest.map(|it| &it.identity).ok_or_else(|| {
            let name = self.cell.name();
            let why = match self.first_error() {
                _ if self.replies.is_empty() => "a replicated cell needs at least one ensemble",
                _ if self.is_new() => "no ensemble has an identity; initialize the replicated cell",
                Some(err) => return err,
                None => &format!(
                    "the ensembles belong to different cells; check the addresses, \
                     or delete /zkcells/{name} on the wrong one"
                ),
            };
            self.cell.error(ErrorKind::WrongEnsemble, why)
        })
    }

    /// Returns how many of the members in `identity` have not replied, or have got a new id since.
    pub(super) fn unheard(&self, identity: &MemberIdentity) -> usize {
        let members = self.members();
        let is_heard = |id: &String| members.iter().any(|it| it.identity.member == *id);
        identity.members.iter().filter(|id| !is_heard(id)).count()
    }

    /// Returns the longest grace period of all members. They differ while `init` changes it.
    pub(super) fn longest_grace(&self) -> Duration {
        self.members().iter().map(|it| it.identity.grace).max().unwrap_or_default()
    }

    /// Returns the error of the first ensemble that has not replied.
    pub(super) fn first_error(&self) -> Option<Error> {
        (0..self.replies.len()).find_map(|index| self.reply(index).err())
    }

    fn reply(&self, index: usize) -> Result<&Option<MemberState>> {
        // Invariant: there is a result for each ensemble.
        self.replies[index].as_ref().map_err(|err| self.cell.ensemble_error(index, err))
    }

    /// Returns the primary, which may be sealed.
    pub(super) fn primary(&self) -> Result<&MemberState> {
        let newest = self.newest()?;
        let advice = "promote a replica";
        match self.members().into_iter().find(|it| it.identity.member == newest.primary) {
            Some(it) if it.identity.term == newest.term && it.identity.blocked.is_none() => Ok(it),
            Some(it) if it.identity.blocked == Some(Blocked::Replaced) => {
                Err(self.first_error().unwrap_or_else(|| {
                    self.cell.wrong_ensemble(it.index, "is an old primary; list all ensembles")
                }))
            }
            // It is blocked as restored, or has forgotten the term in which it became the primary.
            Some(it) => {
                let why = format!("was restored from an old backup; {advice}");
                Err(self.cell.wrong_ensemble(it.index, &why))
            }
            None => Err(self.first_error().unwrap_or_else(|| {
                let why =
                    format!("the primary has lost its data, or its address is wrong; {advice}");
                self.cell.error(ErrorKind::WrongEnsemble, why)
            })),
        }
    }

    /// Returns the ensemble `index` if it is a valid replica.
    pub(super) fn replica(&self, index: usize) -> Result<&MemberState> {
        let Some(member) = self.reply(index)? else { return Err(self.cell.empty_error(index)) };
        let newest = self.newest()?;
        let is_counted = self.members().iter().any(|it| it.index == index);
        if member.identity.cell == newest.cell && !is_counted {
            let why = format!(
                "ensemble {} is listed twice, or was started from the files of another one; \
                 check the addresses",
                index + 1
            );
            return Err(self.cell.error(ErrorKind::Config, why));
        }
        self.cell.check_replica(newest, index, &member.identity).map(|()| member)
    }

    /// Blocks primaries that were replaced or restored, so that no client writes to them.
    pub(super) async fn block_outdated(&mut self) -> Result<()> {
        let Ok(newest) = self.newest() else { return Ok(()) };
        let is_open = |it: &&MemberState| it.is_primary() && it.identity.blocked.is_none();
        let mut outdated = Vec::new();
        for primary in self.members().into_iter().filter(is_open) {
            if primary.identity.term < newest.term && primary.identity.sealed.is_none() {
                outdated.push((primary.clone(), Blocked::Replaced));
            } else if self.lacks_heartbeat(primary).await? {
                // The server may just be lagging, so the check is repeated after a sync.
                self.cell.ensemble(primary.index).sync("/").await?;
                if self.lacks_heartbeat(primary).await? {
                    outdated.push((primary.clone(), Blocked::Restored));
                }
            }
        }
        for (mut primary, why) in outdated {
            let block = |identity: &mut MemberIdentity| identity.blocked = Some(why);
            // If that fails, another client was faster, or the next survey tries again.
            let _ = self.cell.update_identity(&primary, Multi::new(), block).await;
            primary.identity.blocked = Some(why);
            let index = primary.index;
            // If the identity is unchanged, the update has failed. This survey still treats the primary as blocked.
            self.replies[index] = self.cell.read(index).await.map(|now| match now {
                Some(now) if now.version != primary.version => Some(now),
                _ => Some(primary),
            });
        }
        Ok(())
    }

    /// Whether a replica has applied a heartbeat that `primary` lacks.
    async fn lacks_heartbeat(&self, primary: &MemberState) -> Result<bool> {
        let mut replicas = self.members();
        replicas
            .retain(|it| it.applied.term == primary.identity.term && it.applied.beat.id.is_some());
        let beats = replicas.iter().map(|it| self.cell.heartbeat(primary, &it.identity.member));
        let beats = futures::future::try_join_all(beats.collect::<Vec<_>>()).await?;
        Ok(replicas
            .iter()
            .zip(beats)
            .any(|(it, beat)| beat.is_none_or(|(_, stat)| stat.mzxid < it.applied.beat.zxid)))
    }
}
