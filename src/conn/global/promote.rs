//! Failover of a replicated cell: `GlobalConn::promote` makes another ensemble the primary.
//!
//! A member is an ensemble of the cell. *Sealing* a member makes it reject writes of older terms.
//!
//! A promotion first seals enough members that the old primary can no longer get a write confirmed. Each
//! confirmed write is then on the sealed member with the highest position. An interrupted promotion
//! leaves members sealed, and the next promotion seals them again with a higher term.
//!
//! The new primary is then taken back to its last cut, if a round was applied only in part; see `undo`.
//!
//! Positions do not show changes that raise no event, such as an ACL set by another tool. So if the old
//! primary works, its whole tree is also compared with the new primary.

use futures::future::{join_all, try_join_all};

use super::apply::Copier;
use super::nodes::{FOLLOWER_PREFIX, Integrity, MemberIdentity, Term, json, random};
use super::topology::{GRACE, MemberState, MemberSurvey};
use super::{GlobalConn, ReplicatedCell, reason};
use crate::conn::ConnExt as _;
use crate::model::{Error, ErrorKind, Moment, Multi, Result, Version, ZkPath};

/// How many times the trees are compared while the old primary is sealed, before a promotion gives up.
const MAX_SEALED_COMPARISONS: usize = 3;

/// The operator's choices for [`GlobalConn::promote`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Promotion {
    /// The number of the new primary. Default: the replica with the newest writes.
    pub ensemble: Option<usize>,
    /// Confirms that an unreachable old primary is shut down. Otherwise its clients keep their locks.
    pub old_primary_is_off: bool,
    /// Accepts that the new primary may lack confirmed writes, or writes by other tools, or may have a part
    /// of a `multi`.
    pub accept_loss: bool,
}

impl GlobalConn {
    /// Makes another ensemble the primary, and returns its number. All clients follow, in new sessions.
    ///
    /// If the old primary works, it becomes a replica and no write of a `GlobalConn` is lost. Both
    /// trees are compared and repaired, ACLs included: first while writes continue, then while they are rejected.
    /// This connection must be allowed to read all nodes.
    ///
    /// If it is lost, the new primary gets a state that the old one had: no `multi` is there in part.
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if writes could be lost or the old primary could still be in use. If the primary is
    /// lost, a process that has replicated to the new primary must still be running: otherwise the writes of
    /// other tools may be missing there. Also `WrongEnsemble`, with the paths in doubt, if the replica cannot be
    /// taken back to such a state.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped or an ensemble fails, writes may be rejected until another promotion has finished.
    /// The next promotion may also choose the old primary.
    pub async fn promote(&self, promotion: Promotion) -> Result<usize> {
        for _ in 0..3 {
            match self.promote_once(promotion).await {
                // Clients may still act on an earlier promotion.
                Err(err)
                    if matches!(err.kind(), ErrorKind::SessionExpired | ErrorKind::BadVersion) => {}
                done => return done.map_err(Error::after_write),
            }
        }
        self.promote_once(promotion).await.map_err(Error::after_write)
    }

    async fn promote_once(&self, mut promotion: Promotion) -> Result<usize> {
        let cell = &self.0;
        promotion.ensemble.map(|number| cell.index(number)).transpose()?;
        if cell.route.borrow().is_some() {
            // After an earlier promotion, this connection ends its session on the old primary. Let that
            // happen now, not in the middle of this promotion.
            let _ = tokio::time::timeout(GRACE, cell.current_route()).await;
        }
        let mut survey = MemberSurvey::take(cell, |it| {
            promotion.old_primary_is_off
                && !promotion.accept_loss
                && cell.choose(it, promotion).is_ok()
        })
        .await;
        let newest = survey.newest()?.clone();
        let epochs = survey
            .members()
            .into_iter()
            .map(|it| it.identity.sealed.unwrap_or(it.identity.term).epoch);
        let term = Term { epoch: epochs.max().unwrap_or_default() + 1, id: random() };
        let has_old_primary =
            survey.members().iter().any(|it| it.identity.member == newest.primary);
        if !has_old_primary && !promotion.old_primary_is_off {
            let why = "the old primary was not found; make sure that no client reaches it, \
                       and add --old-primary-is-off";
            return Err(cell.error(ErrorKind::WrongEnsemble, why));
        }
        let is_unsealed = survey.members().iter().all(|it| it.identity.sealed.is_none());
        match survey.primary().cloned() {
            Ok(old) if is_unsealed && !promotion.accept_loss => {
                cell.check_count(&survey, promotion)?;
                let index =
                    cell.choose(&survey, Promotion { accept_loss: true, ..promotion })?.index;
                promotion.ensemble = Some(index + 1);
                let sealed = self.hand_over(&old, &survey, index, term).await?;
                survey.replies[old.index] = Ok(Some(sealed));
            }
            // Checks the choice before sealing, so that a refused promotion changes nothing.
            primary => {
                let chosen = cell.choose(&survey, promotion)?;
                match primary {
                    _ if promotion.accept_loss => {}
                    Ok(old) => cell.check_equal(&old, chosen.index).await?,
                    Err(_) => {
                        cell.check_undoable(chosen).await?;
                        cell.check_followed(chosen).await?;
                    }
                }
            }
        }
        let unsealed = survey.members().into_iter().filter(|it| it.identity.sealed != Some(term));
        let seals: Vec<_> = unsealed.map(|it| cell.seal(it, term)).collect();
        for member in try_join_all(seals).await? {
            let index = member.index;
            survey.replies[index] = Ok(Some(member));
        }
        let chosen = cell.choose(&survey, promotion)?;
        let winner = &cell.return_to_cut(chosen, survey.primary().ok(), promotion).await?;
        let state = Multi::new()
            .set(cell.options.applied(), json(&winner.state()), Version::Any)
            .set(cell.options.writes(), "", Version::Any);
        let member = winner.identity.member.clone();
        let primary = winner.identity.member.clone();
        let identity =
            MemberIdentity { member, primary, term, sealed: None, blocked: None, ..newest };
        cell.update_identity(winner, state, |it| *it = identity).await?;
        cell.adopt_others(&survey, winner.index, term).await;
        cell.route.send_replace(None);
        Ok(winner.index + 1)
    }

    /// Seals the working primary `old`, and waits until the ensemble `index` has the same tree.
    ///
    /// If that fails, `old` is unsealed again.
    async fn hand_over(
        &self,
        old: &MemberState,
        survey: &MemberSurvey<'_>,
        index: usize,
        term: Term,
    ) -> Result<MemberState> {
        let cell = &self.0;
        if index == old.index {
            return cell.seal(old, term).await;
        }
        cell.check_complete(survey.replica(index)?)?;
        // The replica catches up before the seal, so that most refusals do not interrupt writes.
        let route = cell.current_route().await?;
        cell.flush(&route, &[], |have| have.contains(&index)).await?;
        cell.repair_replica(&route, index).await?;
        let sealed = cell.seal(old, term).await?;
        let Err(err) = cell.finish_copy(&sealed, index).await else { return Ok(sealed) };
        // No other member has this seal yet. If another promotion has replaced it, the version check fails.
        if cell.update_identity(&sealed, Multi::new(), |it| it.sealed = None).await.is_ok() {
            return Err(err);
        }
        let name = cell.name();
        let why = format!(
            "{}; ensemble {} may still be sealed, and `zk global promote {name} {}` unseals it",
            reason(&err),
            old.index + 1,
            old.index + 1
        );
        Err(cell.error(ErrorKind::NotSent, why))
    }
}

impl ReplicatedCell {
    /// Makes the other members replicas of the ensemble `index`, if it is still the primary of `term`.
    async fn adopt_others(&self, survey: &MemberSurvey<'_>, index: usize, term: Term) {
        let Ok(Some(primary)) = self.read(index).await else { return };
        let mut others = survey.members();
        others.retain(|it| {
            it.index != index
                && primary.identity.term == term
                && self.check_replica(&primary.identity, it).is_ok()
        });
        let adoptions: Vec<_> = others.into_iter().map(|it| self.adopt(&primary, it)).collect();
        // If an adoption fails, the replicator of that replica repeats it.
        join_all(adoptions).await;
    }

    /// Returns a copier that only works on the undo records of `replica`.
    async fn with_records(&self, replica: &MemberState) -> Result<Copier<'_>> {
        let mut copier = Copier::new(self, &**self.ensemble(replica.index), replica.clone());
        copier.load_records().await?;
        Ok(copier)
    }

    /// Fails with the paths in doubt if `replica` is known to have no way back to a cut.
    async fn check_undoable(&self, replica: &MemberState) -> Result<()> {
        let copier = self.with_records(replica).await?;
        let is_undoable = matches!(replica.applied.integrity, Integrity::Undoable { .. });
        if is_undoable && copier.can_read_records().await {
            return Ok(());
        }
        self.check_at_cut(&copier)
    }

    /// Undoes an unfinished round on the sealed member `chosen`, and returns its state after that.
    async fn return_to_cut(
        &self,
        chosen: &MemberState,
        old: Option<&MemberState>,
        promotion: Promotion,
    ) -> Result<MemberState> {
        if chosen.state().integrity == Integrity::AtCut {
            return Ok(chosen.clone());
        }
        let mut copier = self.with_records(chosen).await?;
        if let Some(old) = old
            && matches!(self.count_differences(old.index, chosen.index).await, Ok(0))
        {
            // The round had written everything. An undo would take back what the comparison has seen.
            copier.replica.applied.integrity = Integrity::AtCut;
            copier.clear_records().await?;
        } else if matches!(chosen.applied.integrity, Integrity::Undoable { .. }) {
            copier.undo().await?;
        }
        match self.check_at_cut(&copier) {
            Err(err) if !promotion.accept_loss => return Err(err),
            Err(err) => {
                crate::runtime::reports::send(tracing::Level::WARN, move || {
                    tracing::warn!(target: "zkcells::conn::global", reason = %err, "loss accepted");
                });
            }
            Ok(()) => {}
        }
        Ok(copier.replica)
    }

    /// Fails with the paths in doubt unless the replica of `copier` is at a cut.
    fn check_at_cut(&self, copier: &Copier<'_>) -> Result<()> {
        let (paths, advice) = match copier.replica.state().integrity {
            Integrity::AtCut => return Ok(()),
            Integrity::Undoable { .. } => {
                (copier.saved_subtrees(), "use --auth with all permissions to undo it, or ")
            }
            Integrity::InDoubt(paths) => (paths, ""),
        };
        let paths: Vec<_> = paths.iter().map(ZkPath::as_str).collect();
        let why = format!(
            "may have only a part of a transaction; subtrees in doubt: {}; \
             {advice}add --accept-loss and check them afterwards",
            paths.join(", ")
        );
        Err(self.wrong_ensemble(copier.replica.index, &why))
    }

    /// Waits until the replica `index` has the last write and the tree of the primary `sealed`.
    async fn finish_copy(&self, sealed: &MemberState, index: usize) -> Result<()> {
        let last = (sealed.identity.term, sealed.writes.mzxid);
        let deadline = Moment::after(self.options.wait);
        self.wait_for(last, &[], |have| have.contains(&index), deadline).await?;
        for _ in 0..MAX_SEALED_COMPARISONS {
            if self.repair_replica(sealed, index).await? == 0 {
                return Ok(());
            }
        }
        let why = "keeps differing from the primary; stop other tools that write, and try again";
        Err(self.wrong_ensemble(index, why))
    }

    /// Repairs the replica `index`, and returns how many nodes differed. Fails if its copy is incomplete.
    async fn repair_replica(&self, primary: &MemberState, index: usize) -> Result<usize> {
        let replica = self.read_fresh(index).await?;
        let replica = replica.ok_or_else(|| self.wrong_ensemble(index, "has lost its identity"))?;
        self.check_complete(&replica)?;
        self.copy_differences(primary, index).await.map_err(|err| {
            if err.kind() != ErrorKind::NoAuth {
                return err;
            }
            let why = format!(
                "cannot be compared with the primary, because {} may not be read; \
                 use --auth with all permissions, or add --accept-loss",
                err.path()
            );
            self.wrong_ensemble(index, &why)
        })
    }

    /// Fails if the replicator has recorded that `replica` lacks a part of the tree.
    fn check_complete(&self, replica: &MemberState) -> Result<()> {
        if let Some(path) = replica.applied.skipped.first() {
            let why = self.skipped_message(replica.index, path);
            return Err(self.error(ErrorKind::WrongEnsemble, why));
        }
        if !replica.applied.is_complete() {
            let name = self.name();
            let why = &format!("has no complete copy yet; `zk global init {name}` waits for it");
            return Err(self.wrong_ensemble(replica.index, why));
        }
        Ok(())
    }

    /// Fails unless the ensemble `index` has the tree of `primary`, after an interrupted promotion.
    ///
    /// The replica may be sealed already, so it cannot be repaired.
    async fn check_equal(&self, primary: &MemberState, index: usize) -> Result<()> {
        if index == primary.index {
            return Ok(());
        }
        let problem = match self.count_differences(primary.index, index).await {
            Ok(0) => return Ok(()),
            Ok(_) => "differs from the primary".into(),
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                format!("cannot be compared with the primary ({err})")
            }
            Err(err) => return Err(err),
        };
        let name = self.name();
        let why = format!(
            "{problem}; run `zk global promote {name} {}` first, or add --accept-loss",
            primary.index + 1
        );
        Err(self.wrong_ensemble(index, &why))
    }

    /// Seals `member`, and returns its state after that.
    async fn seal(&self, member: &MemberState, term: Term) -> Result<MemberState> {
        self.write_seal(member, term).await.map_err(|err| {
            let number = member.index + 1;
            let name = self.name();
            let why =
                format!("ensemble {number} was not sealed; run `zk global promote {name}` again");
            self.error(err.kind(), why)
        })
    }

    async fn write_seal(&self, member: &MemberState, term: Term) -> Result<MemberState> {
        self.update_identity(member, Multi::new(), |it| it.sealed = Some(term)).await?;
        let now = self.read(member.index).await?;
        now.filter(|it| it.identity.sealed == Some(term)).ok_or(ErrorKind::Contended.into())
    }

    /// Fails unless a process that has replicated to `replica` is still running.
    ///
    /// Positions do not show what other tools wrote without a replicator, and a lost primary cannot be queried.
    async fn check_followed(&self, replica: &MemberState) -> Result<()> {
        let names = self.ensemble(replica.index).children(&self.options.home).await?.names;
        if names.iter().any(|name| name.starts_with(FOLLOWER_PREFIX)) {
            return Ok(());
        }
        let beat = replica.applied.beat;
        let since = match beat.id {
            Some(_) => format!("in the last {} s", beat.age().as_secs()),
            None => "since the last promotion".into(),
        };
        let why = format!(
            "has all confirmed writes, but no running replicator, \
             so it lacks what other tools wrote {since}; \
             add --accept-loss if they wrote nothing, or to do without it"
        );
        Err(self.wrong_ensemble(replica.index, &why))
    }

    /// Fails if a confirmed write may be only on ensembles that have not replied.
    fn check_count(&self, survey: &MemberSurvey, promotion: Promotion) -> Result<()> {
        let needed = survey.members().iter().map(|it| it.identity.needed).max().unwrap_or(1);
        let count = candidates(survey)?.len();
        if count >= needed || promotion.accept_loss {
            return Ok(());
        }
        let why = format!(
            "to find all confirmed writes, {needed} complete ensembles must be reachable, not {count}; \
             recover others, or add --accept-loss"
        );
        Err(self.error(ErrorKind::WrongEnsemble, why))
    }

    /// Chooses the new primary. Fails if it may lack writes, unless `accept_loss` is set.
    fn choose<'a>(
        &self,
        survey: &'a MemberSurvey,
        promotion: Promotion,
    ) -> Result<&'a MemberState> {
        self.check_count(survey, promotion)?;
        let candidates = candidates(survey)?;
        let rank = |it: &&&MemberState| {
            let is_sure = !matches!(it.state().integrity, Integrity::InDoubt(_));
            (it.state().position, is_sure, std::cmp::Reverse(it.index))
        };
        // Replicators can still move positions after the last write of a sealed primary.
        let best = survey.primary().ok().or(candidates.iter().max_by_key(rank).copied());
        let chosen = match promotion.ensemble {
            Some(number) => survey.members().into_iter().find(|it| it.index + 1 == number),
            None => candidates.iter().filter(|it| !it.is_primary()).max_by_key(rank).copied(),
        };
        let name = self.name();
        let why = &format!("no matching replica is reachable; see `zk global status {name}`");
        let chosen = chosen.ok_or_else(|| self.error(ErrorKind::WrongEnsemble, why))?;
        let is_complete =
            candidates.iter().any(|it| it.index == chosen.index) && chosen.state().is_complete();
        let promote =
            |best: &MemberState| format!("run `zk global promote {name} {}`", best.index + 1);
        let problem = match best {
            _ if promotion.accept_loss => return Ok(chosen),
            Some(best) if chosen.state().position < best.state().position => {
                format!("lacks writes; {}", promote(best))
            }
            _ if is_complete => return Ok(chosen),
            Some(best) if best.state().is_complete() => {
                format!("has no complete copy; {}", promote(best))
            }
            _ => "has no complete copy; choose another".into(),
        };
        Err(self.wrong_ensemble(chosen.index, &format!("{problem}, or add --accept-loss")))
    }
}

/// Returns the members whose positions can be trusted.
fn candidates<'a>(survey: &'a MemberSurvey) -> Result<Vec<&'a MemberState>> {
    let newest = survey.newest()?;
    let mut members = survey.members();
    members.retain(|it| {
        let is_restored = it.identity.member == newest.primary && it.identity.term < newest.term;
        newest.members.contains(&it.identity.member)
            && it.identity.blocked.is_none()
            && !is_restored
            && it.state().position.is_some()
    });
    Ok(members)
}
