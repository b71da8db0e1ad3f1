//! What a promotion would lose. `status`, the metrics, a dry run and the promotion itself all ask this module.
//!
//! It does no I/O: it judges a survey.

use std::fmt;

use super::ReplicatedCell;
use super::nodes::{Applied, Blocked, Integrity, LowCounters, MemberState, list};
use super::topology::MemberSurvey;
use super::witness::Purpose;
use crate::model::{ErrorKind, Result, ZkPath};

/// The most steps by which a promotion raises one sequence counter. The cell rejects writes meanwhile.
pub(super) const MAX_PROMOTION_STEPS: u32 = 100_000;

/// What a promotion does, or has done.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{GlobalConn, GlobalOptions, MemoryConn};
/// let conn = GlobalConn::new([MemoryConn::new(), MemoryConn::new()], GlobalOptions::default());
/// conn.init().await?;
/// let plan = conn.plan_failover().await?;
/// assert!(plan.ensemble == 2 && !plan.needs_accept_loss());
/// for risk in &plan.risks {
///     println!("{risk}");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PromotionPlan {
    /// The number of the new primary, from 1.
    pub ensemble: usize,
    /// The epoch of the new primary.
    pub epoch: u64,
    /// What may be lost. Those that [stop a promotion](RiskKind::needs_accept_loss) come first.
    pub risks: Vec<Risk>,
    /// What the operator must do afterwards, as sentences.
    pub next_steps: Vec<String>,
}

impl PromotionPlan {
    /// Whether the promotion is refused without [`accept_loss`](super::Promotion::accept_loss).
    pub fn needs_accept_loss(&self) -> bool {
        self.risks.iter().any(|risk| risk.kind.needs_accept_loss())
    }
}

/// Something that a promotion may lose. It prints as a sentence for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Risk {
    /// What kind of loss it is.
    pub kind: RiskKind,
    /// The affected subtrees or directories, as on the ensembles. It is empty if any node may be affected.
    pub paths: Vec<ZkPath>,
    text: String,
}

/// The kinds of [`Risk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RiskKind {
    /// Too few ensembles have replied. The others may have confirmed writes, or continue without the new primary.
    TooFewEnsembles,
    /// The new primary lacks writes that another ensemble has, or has no first copy yet.
    MissingWrites,
    /// The replicator could not copy some subtrees.
    SkippedSubtrees,
    /// Some subtrees may have only a part of a `multi`.
    PartialMulti,
    /// Some directories would give out sequence numbers that were given out before.
    LowCounters,
    /// No replicator is running, so the writes of other tools may have been missing for a long time.
    NoReplicator,
    /// The old primary works, but the new one is not known to have the same tree.
    NotCompared,
    /// A warning: the last writes are lost if nobody has waited for their confirmation.
    UnconfirmedWrites,
    /// A warning: the replicator was not a superuser, so servers may have hidden nodes from it.
    HiddenNodes,
    /// A warning: the cell excludes subtrees from replication.
    ExcludedSubtrees,
    /// A warning: the ensembles that have not replied are enough for a promotion of their own.
    RivalPromotion,
    /// A warning: the new primary has too few replicas, so the cell rejects calls until `init` has run.
    TooFewReplicas,
    /// A warning: the zxids of the new primary may be lower. Clients that connect to it without a
    /// `GlobalConn` do not know its epoch, so their fencing tokens go back.
    LowerZxids,
    /// A warning: the new primary grants no locks while leases of the old one may be valid.
    GracePeriod,
}

impl RiskKind {
    /// Whether this risk is about locks, and not about the tree or the availability of the cell.
    pub fn is_about_locks(self) -> bool {
        matches!(self, RiskKind::LowerZxids | RiskKind::GracePeriod)
    }

    /// Whether this risk stops a promotion that has no [`accept_loss`](super::Promotion::accept_loss).
    pub fn needs_accept_loss(self) -> bool {
        use RiskKind::*;
        !matches!(
            self,
            UnconfirmedWrites
                | HiddenNodes
                | ExcludedSubtrees
                | RivalPromotion
                | TooFewReplicas
                | LowerZxids
                | GracePeriod
        )
    }
}

impl Risk {
    pub(super) fn new(kind: RiskKind, text: String) -> Risk {
        Risk { kind, paths: Vec::new(), text }
    }

    fn at(self, paths: Vec<ZkPath>) -> Risk {
        Risk { paths, ..self }
    }

    /// Returns the risk that the subtrees `paths` of the ensemble `number` have a part of a `multi`.
    pub(super) fn partial_multi(number: usize, paths: Vec<ZkPath>, advice: &str) -> Risk {
        let text = format!(
            "ensemble {number} may have only a part of a multi; possibly inconsistent subtrees: {}{advice}",
            list(&paths)
        );
        Risk::new(RiskKind::PartialMulti, text).at(paths)
    }

    /// Returns the risk of the `counters` of the ensemble `number` that need more than `max_steps` steps.
    pub(super) fn low_counters(
        number: usize,
        counters: &LowCounters,
        max_steps: u32,
    ) -> Option<Risk> {
        let costly: Vec<_> = counters.listed.iter().filter(|it| it.steps > max_steps).collect();
        let mut parts: Vec<_> = costly
            .iter()
            .map(|it| {
                format!("{} (at {} of {})", it.path, it.next.saturating_sub(it.steps), it.next)
            })
            .collect();
        parts.extend(counters.unlisted.iter().map(|path| format!("directories in {path}")));
        let paths: Vec<_> =
            costly.iter().map(|it| it.path.clone()).chain(counters.unlisted.clone()).collect();
        let text =
            format!("ensemble {number} would repeat sequence numbers in {}", parts.join(", "));
        (!paths.is_empty()).then(|| Risk::new(RiskKind::LowCounters, text).at(paths))
    }
}

impl fmt::Display for Risk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Names the ensembles with these `indexes`, such as "ensembles 1 and 3".
fn ensembles(indexes: &[usize]) -> String {
    let numbers: Vec<_> = indexes.iter().map(|index| (index + 1).to_string()).collect();
    match numbers.split_last() {
        Some((only, [])) => format!("ensemble {only}"),
        Some((last, others)) => format!("ensembles {} and {last}", others.join(", ")),
        None => "the ensembles that the configuration lacks".into(),
    }
}

/// Orders members by how much of the cell's history they have.
fn rank(member: &&MemberState) -> impl Ord + use<> {
    let state = member.state();
    let is_sure = !matches!(state.integrity, Integrity::MaybeInconsistent(_));
    (state.position, state.is_complete(), is_sure, std::cmp::Reverse(member.index))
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

/// Returns the indexes of the ensembles that the cell can use after the promotion of `chosen`.
fn remaining(survey: &MemberSurvey, chosen: &MemberState) -> Vec<usize> {
    let members = survey.members().into_iter();
    let usable = members.filter(|it| it.index == chosen.index || it.identity.blocked.is_none());
    usable.map(|it| it.index).collect()
}

impl ReplicatedCell {
    /// Returns the ensemble `number`, or else the best replica.
    pub(super) fn choose<'a>(
        &self,
        survey: &'a MemberSurvey,
        number: Option<usize>,
    ) -> Result<&'a MemberState> {
        let chosen = match number {
            Some(number) => survey.members().into_iter().find(|it| it.index + 1 == number),
            None => candidates(survey)?.into_iter().filter(|it| !it.is_primary()).max_by_key(rank),
        };
        let chosen = chosen.ok_or_else(|| {
            let why = match number {
                Some(number) => format!("ensemble {number} is unreachable, or not a member"),
                None => "no replica with a copy of the tree is reachable".into(),
            };
            self.error(ErrorKind::WrongEnsemble, why)
        })?;
        self.check_definition(chosen).map(|()| chosen)
    }

    /// Returns the risk that the members of `survey` are too few for the promotion of `chosen`.
    pub(super) fn count_risk(survey: &MemberSurvey, chosen: &MemberState) -> Result<Option<Risk>> {
        let newest = survey.newest()?;
        let count = candidates(survey)?.len();
        let needed = survey.members().iter().map(|it| it.identity.needed).max().unwrap_or(1);
        let is_witness = |it: &&MemberState| {
            it.index != chosen.index
                && newest.members.contains(&it.identity.member)
                && it.identity.blocked != Some(Blocked::Restored)
        };
        // An interrupted `init` leaves ensembles with new ids, which are no witnesses, but have replaced a member.
        let has_all = survey.members().len() >= newest.members.len().max(survey.replies.len());
        if chosen.is_primary()
            && !has_all
            && survey.members().into_iter().filter(is_witness).count()
                < Purpose::Grant.witnesses(newest)
        {
            let text = format!(
                "too few replicas show that ensemble {} has not been replaced; another primary may have more writes",
                chosen.index + 1
            );
            return Ok(Some(Risk::new(RiskKind::TooFewEnsembles, text)));
        }
        // The primary has all confirmed writes, unless a rival has hidden behind the members that were not heard. A rival
        // leaves traces on `rival_seals` members, and its writes are on more than `require`.
        let is_primary = survey.primary().is_ok_and(|it| it.index == chosen.index);
        let unheard = survey.unheard(newest);
        if is_primary && has_all && unheard < newest.rival_seals() && unheard <= newest.require {
            return Ok(None);
        }
        let text = format!(
            "to find all confirmed writes, {needed} complete ensembles must be reachable, not {count}; \
             the others may have more writes, and may still be granting locks"
        );
        Ok((count < needed).then(|| Risk::new(RiskKind::TooFewEnsembles, text)))
    }

    /// Returns the risk that `chosen` is behind another member, or cannot be trusted.
    pub(super) fn position_risk(
        &self,
        survey: &MemberSurvey,
        chosen: &MemberState,
    ) -> Result<Option<Risk>> {
        let candidates = candidates(survey)?;
        // Replicators can still move positions after the last write of a sealed primary.
        let best = survey.primary().ok().or(candidates.iter().copied().max_by_key(rank));
        let number = chosen.index + 1;
        let text = match best {
            Some(best) if chosen.state().position < best.state().position => format!(
                "ensemble {number} lacks writes of ensemble {0}; to keep them, promote ensemble {0}",
                best.index + 1
            ),
            _ if candidates.iter().any(|it| it.index == chosen.index) => return Ok(None),
            _ => format!(
                "ensemble {number} has no complete copy, was restored, or is a former primary"
            ),
        };
        Ok(Some(Risk::new(RiskKind::MissingWrites, text)))
    }

    /// Returns the risks of the gaps that the replicator has recorded. Counters within `max_steps` can be raised.
    pub(super) fn copy_risks(&self, index: usize, state: &Applied, max_steps: u32) -> Vec<Risk> {
        let mut risks = Vec::new();
        if !state.skipped.is_empty() {
            let text = self.skipped_message(index, &state.skipped);
            risks.push(Risk::new(RiskKind::SkippedSubtrees, text).at(state.skipped.clone()));
        }
        risks.extend(Risk::low_counters(index + 1, &state.low_counters, max_steps));
        risks
    }

    /// Returns the risks of `chosen` that only the old primary could rule out.
    pub(super) fn failover_risks(&self, chosen: &MemberState, has_replicator: bool) -> Vec<Risk> {
        let number = chosen.index + 1;
        let Applied { beat, sees_all_nodes, .. } = &chosen.applied;
        let since = match beat.id {
            Some(_) => format!("in the last {:.1} s", beat.age().as_secs_f64()),
            None => "since the last promotion".into(),
        };
        let writers = if chosen.identity.require == 0 {
            "any client (\"require\" is 0)"
        } else {
            "other tools, or clients that got no confirmation,"
        };
        let lacks = format!("may lack what {writers} wrote {since}");
        let mut risks = vec![if has_replicator {
            Risk::new(RiskKind::UnconfirmedWrites, format!("ensemble {number} {lacks}"))
        } else {
            let text = format!(
                "ensemble {number} has no running replicator, \
                 so it gets nothing that other tools write, and {lacks}"
            );
            Risk::new(RiskKind::NoReplicator, text)
        }];
        if !sees_all_nodes {
            let text = format!(
                "the replicator of ensemble {number} was not a superuser, so it may not have seen every node; \
                 a node that it may not read can be missing, although the rest of its multi is there"
            );
            risks.push(Risk::new(RiskKind::HiddenNodes, text));
        }
        risks
    }

    /// Returns the plan that promotes `chosen` to `epoch`. It has `risks`, and the warnings of every promotion.
    pub(super) fn plan_with(
        &self,
        survey: &MemberSurvey,
        chosen: &MemberState,
        epoch: u64,
        mut risks: Vec<Risk>,
    ) -> Result<PromotionPlan> {
        let newest = survey.newest()?;
        let excluded = &self.options.excluded;
        if !excluded.is_empty() && !chosen.is_primary() {
            let text = format!(
                "in the excluded subtrees {}, ensemble {} has only its own nodes, which may be old",
                list(excluded),
                chosen.index + 1
            );
            risks.push(Risk::new(RiskKind::ExcludedSubtrees, text).at(excluded.clone()));
        }
        let members = survey.members();
        let has_old_primary = members.iter().any(|it| it.identity.member == newest.primary);
        let unheard = newest.members.len().saturating_sub(members.len());
        let unheard_replicas = unheard.saturating_sub(usize::from(!has_old_primary));
        if unheard_replicas >= newest.rival_seals() {
            let text = format!(
                "{unheard_replicas} of the replicas did not reply; \
                 if another operator has promoted one of them, the cell now has two histories"
            );
            risks.push(Risk::new(RiskKind::RivalPromotion, text));
        }
        if let Some(rejected) = Self::rejected_calls(survey, chosen)? {
            let text = format!(
                "with too few replicas left, the cell REJECTS {rejected} after the promotion, until enough ensembles are replicas again, or the missing ones are removed"
            );
            risks.insert(0, Risk::new(RiskKind::TooFewReplicas, text));
        }
        // The old primary may have gone on within its ZooKeeper epoch, which is the upper half of a zxid.
        let old_zxid = chosen.applied.position.map_or(i64::MAX, |(_, zxid)| zxid);
        if !chosen.is_primary() && chosen.applied_stat.mzxid >> 32 <= old_zxid >> 32 {
            let text =
                "fencing tokens may decrease for direct clients, which get plain zxids".into();
            risks.push(Risk::new(RiskKind::LowerZxids, text));
        }
        let grace = humantime::format_duration(survey.longest_grace());
        let text = if has_old_primary {
            format!("no lock is granted until the old holders have released, for {grace} at most")
        } else {
            format!(
                "no lock is granted for {grace}, until the leases of the old holders have expired"
            )
        };
        risks.push(Risk::new(RiskKind::GracePeriod, text));
        risks.sort_by_key(|risk| !risk.kind.needs_accept_loss());
        let next_steps = self.next_steps(survey, chosen)?;
        Ok(PromotionPlan { ensemble: chosen.index + 1, epoch, risks, next_steps })
    }

    /// Returns the calls that fail after the promotion of `chosen`, if it has too few replicas.
    fn rejected_calls(survey: &MemberSurvey, chosen: &MemberState) -> Result<Option<&'static str>> {
        let newest = survey.newest()?;
        let replicas = remaining(survey, chosen).len().saturating_sub(1);
        if replicas < Purpose::Session.witnesses(newest) {
            return Ok(Some("reads, writes and locks"));
        }
        Ok((replicas < Purpose::Grant.witnesses(newest)).then_some("locks"))
    }

    /// Returns what the operator must do after the promotion of `chosen`.
    fn next_steps(&self, survey: &MemberSurvey, chosen: &MemberState) -> Result<Vec<String>> {
        let remaining = remaining(survey, chosen);
        let missing: Vec<_> =
            (0..self.ensembles.len()).filter(|it| !remaining.contains(it)).collect();
        let mut steps = Vec::new();
        if Self::rejected_calls(survey, chosen)?.is_some() {
            let them = if missing.len() == 1 { "it" } else { "them" };
            steps.push(format!(
                "to end the outage, make sure that nobody has promoted {} or will, \
                 remove {them} from \"replicas\", and initialize the cell, declaring that removed ensembles are off",
                ensembles(&missing)
            ));
        }
        if survey.primary().is_err() {
            steps.push(
                "to use the old primary again, save what only it has, list it in \"replicas\", \
                 and take it over"
                    .into(),
            );
        }
        if !chosen.is_primary() {
            steps.push("give the new primary's address to tools that do not use zkcells".into());
        }
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use super::super::nodes::LowCounter;
    use super::*;

    #[test]
    fn only_counters_that_a_promotion_cannot_raise_are_a_risk() {
        let path = |text| ZkPath::new(text).unwrap();
        let listed = vec![
            LowCounter { path: path("/old"), next: 3000, steps: 2000 },
            LowCounter { path: path("/burst"), next: 900, steps: 600 },
        ];
        let mut counters = LowCounters { listed, ..LowCounters::default() };
        assert_eq!(Risk::low_counters(2, &counters, 2000), None);
        counters.unlisted.push(path("/many"));
        assert_eq!(
            Risk::low_counters(2, &counters, 1000).unwrap().to_string(),
            "ensemble 2 would repeat sequence numbers in /old (at 1000 of 3000), directories in /many"
        );
    }
}
