//! Failover of a replicated cell: `GlobalConn::promote` makes another ensemble the primary.
//!
//! A member is an ensemble of the cell. *Sealing* a member makes it reject writes of older terms.
//!
//! 1. The promotion makes a plan; see `risk`. If that is refused, nothing has changed.
//! 2. If the old primary works, it is sealed first, and the new one gets its whole tree. Positions do not show
//!    changes that raise no event, such as an ACL set by another tool, so the trees are compared.
//! 3. It seals enough members that the old primary can no longer get a write or a grant confirmed. Each confirmed
//!    write is then on the sealed member with the highest position.
//! 4. It undoes an unfinished round on the new primary, raises its sequence counters, and makes the plan again.
//! 5. It writes the new primary's identity. Clients then wait out the leases of the old one; see `grants`.
//!
//! An interrupted promotion leaves members sealed, and the next promotion seals them again with a higher term.

use std::sync::Arc;

use futures::future::{join_all, try_join_all};

use super::nodes::{
    FOLLOWER_PREFIX, Integrity, LowCounters, MemberIdentity, MemberState, Term, json, random,
};
use super::risk::{MAX_PROMOTION_STEPS, PromotionPlan, Risk, RiskKind};
use super::round::Copier;
use super::topology::{MemberSurvey, STRAGGLER_WAIT};
use super::{GlobalConn, ReplicatedCell, reason};
use crate::conn::ConnExt as _;
use crate::model::{Error, ErrorKind, Moment, Multi, Result, Version, if_exists};

/// How many times the trees are compared while the old primary is sealed, before a promotion gives up.
const MAX_SEALED_COMPARISONS: usize = 3;
/// How often a promotion begins again because a session has ended, or another client has changed an identity.
const MAX_ATTEMPTS: usize = 5;

/// The operator's choices for [`GlobalConn::promote`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Promotion {
    /// The number of the new primary. Default: the replica with the newest writes.
    pub ensemble: Option<usize>,
    /// Confirms that an unreachable old primary is shut down. Otherwise its clients may keep reading old data.
    pub old_primary_is_off: bool,
    /// Accepts all [risks](super::Risk) that would stop the promotion, including any that an earlier plan did not have.
    pub accept_loss: bool,
}

/// Whether the old primary's tree was copied to the new primary.
enum HandOver {
    Untried,
    /// It has failed, and the operator accepts that.
    Failed(Risk),
}

impl GlobalConn {
    /// Makes another ensemble the primary. All clients follow, in new sessions.
    ///
    /// Returns what was done. Show its risks and next steps to the operator. The new primary serves reads and writes at
    /// once, and grants locks [after a grace period](Self::wait_for_grants).
    ///
    /// If the old primary works, it becomes a replica and no write of a `GlobalConn` is lost. Both
    /// trees are compared and repaired, ACLs included: first while writes continue, then while they are rejected.
    /// This connection must be allowed to read all nodes.
    /// The promotion is refused, and the primary accepts writes again, if a node cannot be read or copied, or if the
    /// trees still differ in the third comparison while writes are rejected. If writes are rejected for `max_lease`,
    /// all locks end, even if the promotion is then refused.
    ///
    /// If the old primary is lost, the new one gets a state that the old one had: no `multi` is there in part.
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if the old primary could still be in use, or with the text of each risk that
    /// [needs `accept_loss`](RiskKind::needs_accept_loss). `Config` if the cell replicates other subtrees than this
    /// connection expects. `OutcomeUnknown`, with the text of each accepted risk, if the last write got no reply.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped or an ensemble fails, calls may be rejected until another promotion has finished.
    /// The next promotion may also choose the old primary.
    #[doc(hidden)]
    pub async fn promote(&self, promotion: Promotion) -> Result<PromotionPlan> {
        let mut hand_over = HandOver::Untried;
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.0.promote_once(promotion, &mut hand_over).await {
                // Clients may still act on an earlier promotion.
                Err(err) if is_conflict(&err) && attempts < MAX_ATTEMPTS => {}
                done => return done.map_err(Error::after_write),
            }
        }
    }

    /// Waits until the grace period after the last promotion has ended, so that the primary grants locks.
    ///
    /// It ends when all holders on the old primary have released, or after [`max_lease`](super::GlobalOptions::max_lease)
    /// at the latest. Any connection that stays open for that long ends it, so this call is optional.
    ///
    /// A process counts as a holder from its first lock until its session ends. Non-blocking calls such as
    /// `try_acquire` fail with `NotSent` if the period outlasts their timeout.
    ///
    /// | at the promotion | the next lock is granted |
    /// |---|---|
    /// | all holders respond | when the last one releases its lost guard; for `zk lock`, when its command exits |
    /// | a holder is frozen, killed or cut off, or keeps a lost guard | after its session timeout, or `max_lease` if sooner |
    /// | a holder dies between the loss and the release; the old primary is unreachable or in its own grace period | after `max_lease` |
    ///
    /// # Errors
    ///
    /// `NotSent` if the primary is unreachable, or the period has not ended in time.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[doc(hidden)]
    pub async fn wait_for_grants(&self) -> Result<()> {
        let route = self.0.current_route().await?;
        let deadline = Moment::after(route.identity.grace + self.0.options.wait);
        self.0.wait_for_grace(&route, deadline).await
    }

    /// Returns what [`promote`](Self::promote) would do now: a dry run.
    ///
    /// If the old primary works, the plan assumes that its last writes can be copied, and reads both trees to see
    /// whether they can be compared. `promotion.accept_loss` does not change the plan.
    ///
    /// # Errors
    ///
    /// The errors of `promote`, except that risks are returned in the plan.
    #[doc(hidden)]
    pub async fn plan_promotion(&self, promotion: Promotion) -> Result<PromotionPlan> {
        let cell = &self.0;
        let survey = cell.survey_for(promotion).await?;
        let chosen = cell.choose(&survey, promotion.ensemble)?;
        let mut risks = cell.risks_before_seal(&survey, chosen).await?;
        if let Some(old) = working_primary(&survey).filter(|old| old.index != chosen.index) {
            match cell.find_low_counters(old.index, chosen.index, MAX_PROMOTION_STEPS).await {
                Err(err) => risks.push(not_compared(&explain_unreadable(err, chosen))),
                Ok(_) if risks.iter().any(|risk| risk.kind == RiskKind::LowCounters) => {}
                Ok(listed) => {
                    let counters = LowCounters { listed, ..LowCounters::default() };
                    risks.extend(Risk::low_counters(
                        chosen.index + 1,
                        &counters,
                        MAX_PROMOTION_STEPS,
                    ));
                }
            }
        }
        cell.plan_with(&survey, chosen, next_epoch(&survey), risks)
    }

    /// Returns what a promotion would do if the primary were lost at this moment.
    ///
    /// A replicator that is lost together with the primary counts as running until its session expires. After that,
    /// the promotion also has the risk [`NoReplicator`](RiskKind::NoReplicator).
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if no replica could be promoted, even with `accept_loss`.
    #[doc(hidden)]
    pub async fn plan_failover(&self) -> Result<PromotionPlan> {
        let cell = &self.0;
        let survey = MemberSurvey::take(cell, |_| false).await.without_primary();
        let chosen = cell.choose_for_failover(&survey)?;
        let risks = cell.risks_before_seal(&survey, chosen).await?;
        cell.plan_with(&survey, chosen, next_epoch(&survey), risks)
    }
}

fn is_conflict(err: &Error) -> bool {
    matches!(err.kind(), ErrorKind::SessionExpired | ErrorKind::BadVersion)
}

/// Returns the primary if no promotion has begun.
fn working_primary<'a>(survey: &'a MemberSurvey) -> Option<&'a MemberState> {
    let is_unsealed = survey.members().iter().all(|it| it.identity.sealed.is_none());
    survey.primary().ok().filter(|_| is_unsealed)
}

/// Returns the member and term of the primary, if no other primary can have granted since that term began.
///
/// That holds once the members of `survey` are sealed, because each seal checks that its member is unchanged.
fn predecessor(survey: &MemberSurvey) -> Option<(String, Term)> {
    let old = &survey.primary().ok()?.identity;
    let unheard = survey.unheard(old);
    let has_no_rival =
        unheard == 0 || (unheard < old.rival_seals() && working_primary(survey).is_some());
    has_no_rival.then(|| (old.member.clone(), old.term))
}

fn next_epoch(survey: &MemberSurvey) -> u64 {
    let terms =
        survey.members().into_iter().map(|it| it.identity.sealed.unwrap_or(it.identity.term));
    terms.map(|term| term.epoch).max().unwrap_or_default() + 1
}

fn not_compared(err: &Error) -> Risk {
    Risk::new(RiskKind::NotCompared, reason(err))
}

/// Adds advice to an error of a comparison with `replica` that comes from missing permissions.
fn explain_unreadable(err: Error, replica: &MemberState) -> Error {
    if err.kind() != ErrorKind::NoAuth {
        return err;
    }
    let why = format!(
        "ensemble {} cannot be compared with the primary, because {} may not be read; \
         authenticate with all permissions",
        replica.index + 1,
        err.path()
    );
    err.with_detail(why)
}

// The plan.
impl ReplicatedCell {
    /// Reads all ensembles for `promotion`. Fails if the old primary may still be in use.
    async fn survey_for(&self, promotion: Promotion) -> Result<MemberSurvey<'_>> {
        promotion.ensemble.map(|number| self.index(number)).transpose()?;
        // Only a lost primary is not waited for. A slow replica may have the newest writes.
        let is_enough = |survey: &MemberSurvey| {
            let replicas = survey.members().iter().filter(|it| !it.is_primary()).count();
            promotion.old_primary_is_off && replicas + 1 >= self.ensembles.len()
        };
        let survey = MemberSurvey::take(self, is_enough).await;
        let newest = survey.newest()?;
        let has_old_primary =
            survey.members().iter().any(|it| it.identity.member == newest.primary);
        if !has_old_primary && !promotion.old_primary_is_off {
            let why = "the old primary was not found; make sure that no client reaches it, \
                       and declare that the old primary is off";
            return Err(self.error(ErrorKind::WrongEnsemble, why));
        }
        Ok(survey)
    }

    fn choose_for_failover<'a>(&self, survey: &'a MemberSurvey) -> Result<&'a MemberState> {
        if survey.members().is_empty() && !survey.is_new() {
            return Err(self.error(ErrorKind::WrongEnsemble, "the cell has no reachable replica"));
        }
        self.choose(survey, None)
    }

    /// Like `GlobalConn::plan_failover`, but assumes that the operator may read all undo records.
    pub(super) async fn forecast(&self, survey: MemberSurvey<'_>) -> Result<PromotionPlan> {
        let survey = survey.without_primary();
        let chosen = self.choose_for_failover(&survey)?;
        let risks = self.recorded_risks(&survey, chosen, MAX_PROMOTION_STEPS).await?;
        self.plan_with(&survey, chosen, next_epoch(&survey), risks)
    }

    /// Returns the risks that the metadata shows. Counters within `max_steps` can still be raised.
    async fn recorded_risks(
        &self,
        survey: &MemberSurvey<'_>,
        chosen: &MemberState,
        max_steps: u32,
    ) -> Result<Vec<Risk>> {
        let state = chosen.state();
        let mut risks = Vec::from_iter(Self::count_risk(survey, chosen)?);
        risks.extend(self.copy_risks(chosen.index, &state, max_steps));
        // A hand-over brings the replica up to date.
        let will_catch_up = working_primary(survey).is_some()
            && survey.replica(chosen.index).is_ok()
            && state.position.is_some();
        if !will_catch_up {
            risks.extend(self.position_risk(survey, chosen)?);
            if let Integrity::MaybeInconsistent(paths) = state.integrity {
                risks.push(Risk::partial_multi(chosen.index + 1, paths, ""));
            }
        }
        if survey.primary().is_err() {
            risks.extend(self.failover_risks(chosen, self.is_followed(chosen).await?));
        }
        Ok(risks)
    }

    /// Returns all risks that are known before anything is changed.
    async fn risks_before_seal(
        &self,
        survey: &MemberSurvey<'_>,
        chosen: &MemberState,
    ) -> Result<Vec<Risk>> {
        let mut risks = self.recorded_risks(survey, chosen, MAX_PROMOTION_STEPS).await?;
        match survey.primary() {
            Ok(_) if working_primary(survey).is_some() => {}
            Ok(old) => risks.extend(self.difference_risk(old, chosen).await?),
            Err(_) if matches!(chosen.state().integrity, Integrity::Undoable { .. }) => {
                let copier = self.with_records(chosen).await?;
                if !copier.can_read_records().await {
                    risks.push(cannot_undo(&copier));
                }
            }
            Err(_) => {}
        }
        Ok(risks)
    }

    /// Whether a process that has replicated to `replica` is still running, with the cell's present definition.
    ///
    /// Positions do not show what other tools wrote without a replicator, and a lost primary cannot be queried.
    async fn is_followed(&self, replica: &MemberState) -> Result<bool> {
        let conn = self.ensemble(replica.index);
        let home = &self.options.home;
        let definition = json(&replica.identity.definition);
        for name in
            conn.children(home).await?.names.iter().filter(|it| it.starts_with(FOLLOWER_PREFIX))
        {
            if if_exists(conn.get(home.child(name)).await)?.is_some_and(|it| it.data == definition)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the risk that `chosen` differs from `primary`, after an interrupted promotion.
    ///
    /// The replica may be sealed already, so it cannot be repaired.
    async fn difference_risk(
        &self,
        primary: &MemberState,
        chosen: &MemberState,
    ) -> Result<Option<Risk>> {
        if chosen.index == primary.index {
            return Ok(None);
        }
        let problem = match self.count_differences(primary.index, chosen.index).await {
            Ok(0) => return Ok(None),
            Ok(_) => "differs from the primary".into(),
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                format!("cannot be compared with the primary ({err})")
            }
            Err(err) => return Err(err),
        };
        let text = format!(
            "ensemble {} {problem}; promote ensemble {} first",
            chosen.index + 1,
            primary.index + 1
        );
        Ok(Some(Risk::new(RiskKind::NotCompared, text)))
    }

    /// Fails with the `risks` that `promotion` does not accept.
    fn refuse(&self, risks: &[Risk], promotion: Promotion) -> Result<()> {
        let refused = risks.iter().filter(|risk| risk.kind.needs_accept_loss());
        let refused: Vec<_> = refused.map(Risk::to_string).collect();
        if refused.is_empty() || promotion.accept_loss {
            return Ok(());
        }
        let why = format!("{}; to promote anyway, accept the loss", refused.join("; "));
        Err(self.error(ErrorKind::WrongEnsemble, why))
    }
}

fn cannot_undo(copier: &Copier) -> Risk {
    let advice = "; authenticate with all permissions to undo that part";
    Risk::partial_multi(copier.replica.index + 1, copier.saved_subtrees(), advice)
}

// The promotion.
impl ReplicatedCell {
    async fn promote_once(
        self: &Arc<Self>,
        mut promotion: Promotion,
        hand_over: &mut HandOver,
    ) -> Result<PromotionPlan> {
        if self.route.borrow().is_some() {
            // After an earlier promotion, this connection ends its session on the old primary. Let that
            // happen now, not in the middle of this promotion.
            let _ = tokio::time::timeout(STRAGGLER_WAIT, self.current_route()).await;
        }
        let mut survey = self.survey_for(promotion).await?;
        let term = Term { epoch: next_epoch(&survey), id: random() };
        let predecessor = predecessor(&survey);
        let chosen = self.choose(&survey, promotion.ensemble)?.clone();
        let mut unchecked = self.risks_before_seal(&survey, &chosen).await?;
        self.refuse(&unchecked, promotion)?;
        // The other risks are found again after the seal.
        unchecked.retain(|risk| risk.kind == RiskKind::NotCompared);
        if survey.primary().is_ok() {
            // The comparisons are about this ensemble.
            promotion.ensemble = Some(chosen.index + 1);
        }
        if let HandOver::Failed(risk) = hand_over {
            unchecked.push(risk.clone());
        } else if let Some(old) = working_primary(&survey).cloned() {
            match self.hand_over(&old, &chosen, term, promotion).await {
                Ok(sealed) => survey.replies[old.index] = Ok(Some(sealed)),
                Err(err) if is_conflict(&err) => return Err(err),
                Err(err) => {
                    let risk = not_compared(&explain_unreadable(err, &chosen));
                    self.refuse(std::slice::from_ref(&risk), promotion)?;
                    *hand_over = HandOver::Failed(risk);
                    return Err(self.error(ErrorKind::BadVersion, "the survey is out of date"));
                }
            }
        }
        self.seal_all(&mut survey, term).await?;
        let prepared = self.prepare_winner(&mut survey, promotion, term, unchecked).await;
        let (winner, plan) = prepared.map_err(|err| self.explain_sealed(err, &survey))?;
        match self.make_primary(&survey, &winner, term, predecessor).await {
            Ok(()) => Ok(plan),
            Err(err) if err.kind() == ErrorKind::OutcomeUnknown => Err(self.explain_unknown(&plan)),
            Err(err) => Err(self.explain_sealed(err, &survey)),
        }
    }

    /// Adds to `err` that the members of `survey` are still sealed, unless the promotion will begin again.
    fn explain_sealed(&self, err: Error, survey: &MemberSurvey) -> Error {
        if is_conflict(&err) {
            return err;
        }
        let mut why = format!("{}; the cell stays sealed until a promotion succeeds", reason(&err));
        if let Ok(old) = survey.primary() {
            why += &format!(", for example of ensemble {}", old.index + 1);
        }
        self.error(err.kind(), why)
    }

    /// Returns the error for a `plan` whose last write got no reply. No later command could name its losses.
    fn explain_unknown(&self, plan: &PromotionPlan) -> Error {
        let mut why = format!(
            "ensemble {} did not reply, and may be the primary now; \
             if the replication status shows that the cell is still sealed, promote again",
            plan.ensemble
        );
        for risk in plan.risks.iter().filter(|risk| risk.kind.needs_accept_loss()) {
            why += &format!("; accepted: {risk}");
        }
        self.error(ErrorKind::OutcomeUnknown, why)
    }

    /// Seals the working primary `old`, and waits until `chosen` has the same tree.
    ///
    /// If that fails, `old` is unsealed again.
    async fn hand_over(
        self: &Arc<Self>,
        old: &MemberState,
        chosen: &MemberState,
        term: Term,
        promotion: Promotion,
    ) -> Result<MemberState> {
        let index = chosen.index;
        if index == old.index {
            return self.seal(old, term).await;
        }
        // The replica catches up before the seal, so that most refusals do not interrupt writes.
        let route = self.current_route().await?;
        self.flush(&route, &[], |have| have.contains(&index)).await?;
        self.copy_differences(&route, index).await?;
        self.check_copy(index, promotion).await?;
        let sealed = self.seal(old, term).await?;
        let finished = async {
            self.finish_copy(&sealed, index).await?;
            self.check_copy(index, promotion).await
        };
        let Err(err) = finished.await else { return Ok(sealed) };
        // No other member has this seal yet. If another promotion has replaced it, the version check fails.
        if self.update_identity(&sealed, Multi::new(), |it| it.sealed = None).await.is_ok() {
            return Err(err);
        }
        let why = format!(
            "{}; ensemble {1} may still be sealed, and promoting it unseals it",
            reason(&explain_unreadable(err, chosen)),
            old.index + 1
        );
        Err(self.error(ErrorKind::NotSent, why))
    }

    /// Fails if the replicator has found a gap in the replica `index` for which `promotion` would be refused.
    ///
    /// Once the replica is sealed, no replicator could close that gap.
    async fn check_copy(&self, index: usize, promotion: Promotion) -> Result<()> {
        let replica = self.read_fresh(index).await?.ok_or_else(|| self.empty_error(index))?;
        let risks = self.copy_risks(index, &replica.state(), MAX_PROMOTION_STEPS);
        match risks.first().filter(|_| !promotion.accept_loss) {
            Some(risk) => Err(self.error(ErrorKind::WrongEnsemble, risk.to_string())),
            None => Ok(()),
        }
    }

    /// Waits until the replica `index` has the last write and the tree of the primary `sealed`.
    async fn finish_copy(&self, sealed: &MemberState, index: usize) -> Result<()> {
        let last = (sealed.identity.term, sealed.writes.mzxid);
        let deadline = Moment::after(self.options.wait);
        self.wait_for(last, &[], |have| have.contains(&index), deadline).await?;
        for _ in 0..MAX_SEALED_COMPARISONS {
            if self.copy_differences(sealed, index).await? == 0 {
                return Ok(());
            }
        }
        let why = "keeps differing from the primary; stop other tools that write, and try again";
        Err(self.wrong_ensemble(index, why))
    }

    /// Seals all members of `survey`, and updates it.
    async fn seal_all(&self, survey: &mut MemberSurvey<'_>, term: Term) -> Result<()> {
        let unsealed = survey.members().into_iter().filter(|it| it.identity.sealed != Some(term));
        let seals: Vec<_> = unsealed.map(|it| self.seal(it, term)).collect();
        for member in try_join_all(seals).await? {
            let index = member.index;
            survey.replies[index] = Ok(Some(member));
        }
        Ok(())
    }

    /// Seals `member`, and returns its state after that.
    async fn seal(&self, member: &MemberState, term: Term) -> Result<MemberState> {
        self.write_seal(member, term).await.map_err(|err| {
            let number = member.index + 1;
            let why = format!("ensemble {number} was not sealed; promote again");
            self.error(err.kind(), why)
        })
    }

    async fn write_seal(&self, member: &MemberState, term: Term) -> Result<MemberState> {
        self.update_identity(member, Multi::new(), |it| it.sealed = Some(term)).await?;
        let now = self.read(member.index).await?;
        now.filter(|it| it.identity.sealed == Some(term)).ok_or(ErrorKind::Contended.into())
    }

    /// Runs step 4, and returns the new primary with the final plan. `risks` cannot be found again after the seal.
    async fn prepare_winner(
        &self,
        survey: &mut MemberSurvey<'_>,
        promotion: Promotion,
        term: Term,
        mut risks: Vec<Risk>,
    ) -> Result<(MemberState, PromotionPlan)> {
        let mut winner = self.choose(survey, promotion.ensemble)?.clone();
        if !winner.is_primary() {
            let copier = self.complete_copy(&winner, survey.primary().ok()).await?;
            if matches!(copier.replica.applied.integrity, Integrity::Undoable { .. }) {
                risks.push(cannot_undo(&copier));
            }
            winner = copier.replica;
            survey.replies[winner.index] = Ok(Some(winner.clone()));
        }
        risks.extend(self.recorded_risks(survey, &winner, 0).await?);
        let plan = self.plan_with(survey, &winner, term.epoch, risks)?;
        self.refuse(&plan.risks, promotion)?;
        Ok((winner, plan))
    }

    /// Runs step 5.
    async fn make_primary(
        &self,
        survey: &MemberSurvey<'_>,
        winner: &MemberState,
        term: Term,
        predecessor: Option<(String, Term)>,
    ) -> Result<()> {
        let state = Multi::new()
            .set(self.options.applied(), json(&winner.state()), Version::Any)
            .set(self.options.writes(), "", Version::Any);
        let identity = MemberIdentity {
            member: winner.identity.member.clone(),
            primary: winner.identity.member.clone(),
            definition: winner.identity.definition.clone(),
            term,
            grace: survey.longest_grace(),
            predecessor,
            sealed: None,
            blocked: None,
            needs_scan: false,
            ..survey.newest()?.clone()
        };
        self.update_identity(winner, state, |it| *it = identity).await?;
        self.adopt_others(survey, winner.index, term).await;
        self.route.send_replace(None);
        Ok(())
    }

    /// Returns a copier that only works on the undo records and the counters of `replica`.
    async fn with_records(&self, replica: &MemberState) -> Result<Copier<'_>> {
        let ensemble = self.ensemble(replica.index).clone();
        let mut copier = Copier::new(&self.options, ensemble, replica.clone());
        copier.load_records().await?;
        Ok(copier)
    }

    /// Undoes an unfinished round on the sealed replica `chosen`, and raises its counters, as far as possible.
    async fn complete_copy(
        &self,
        chosen: &MemberState,
        old: Option<&MemberState>,
    ) -> Result<Copier<'_>> {
        let mut copier = self.with_records(chosen).await?;
        let integrity = &chosen.applied.integrity;
        if let Some(old) = old.filter(|_| *integrity != Integrity::AtCut)
            && matches!(self.count_differences(old.index, chosen.index).await, Ok(0))
        {
            // The round had written everything. An undo would revert what the comparison has seen.
            copier.replica.applied.integrity = Integrity::AtCut;
            copier.clear_records().await?;
        } else if matches!(integrity, Integrity::Undoable { .. }) {
            copier.undo().await?;
        }
        if !copier.replica.applied.low_counters.is_empty() {
            copier.raise_counters(MAX_PROMOTION_STEPS).await?;
        }
        Ok(copier)
    }

    /// Makes the other members replicas of the ensemble `index`, if it is still the primary of `term`.
    async fn adopt_others(&self, survey: &MemberSurvey<'_>, index: usize, term: Term) {
        let Ok(Some(primary)) = self.read(index).await else { return };
        let mut others = survey.members();
        others.retain(|it| {
            it.index != index
                && primary.identity.term == term
                && self.check_replica(&primary.identity, it.index, &it.identity).is_ok()
        });
        let adoptions: Vec<_> = others.into_iter().map(|it| self.adopt(&primary, it)).collect();
        // If an adoption fails, the replicator of that replica repeats it.
        join_all(adoptions).await;
    }
}
