//! A model of the protocol, checked in all orders of its steps. Without any one of its rules, a write is lost.
//!
//! Three ensembles hold one node, whose value is the set of its writes. One replica confirms a write. Two
//! replicators and two operators can stop at any step for any time.

use rustc_hash::FxHashSet;

use crate::support::random::rounds;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Rule {
    ConditionOnApplied,
    Sealing,
    EnoughMembers,
    HeartbeatId,
    /// A writer also checks the heartbeat on the primary, not only the position of the replica.
    HeartbeatConfirms,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Ensemble {
    is_primary: bool,
    is_lost: bool,
    term: u8,
    sealed: u8,
    /// One bit for each write.
    value: u8,
    /// Term and zxid of the last write.
    position: (u8, u8),
    /// The replicator that has the present version of `applied`.
    claimed_by: Option<u8>,
    beat: u8,
    /// For each replica: the ids of the last two rounds, and the zxid.
    heartbeats: [([u8; 2], u8); 3],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Batch {
    replica: usize,
    beat: u8,
    value: u8,
    position: (u8, u8),
}

/// How many more of each can happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Budget {
    rounds: u8,
    promotions: u8,
    losses: u8,
    restores: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    ensembles: [Ensemble; 3],
    batches: [Option<Batch>; 2],
    /// The primary and the position of each write.
    writes: [Option<(usize, (u8, u8))>; 2],
    confirmed: u8,
    /// For the terms 1 and 2: the positions that their promotion has read.
    promotions: [[Option<(u8, u8)>; 3]; 2],
    backup: Option<Ensemble>,
    /// The writes that an ensemble has lost.
    lost: u8,
    left: Budget,
}

impl State {
    /// A confirmed write is on two ensembles unless one has lost it, and on the newest promoted primary.
    fn is_safe(&self) -> bool {
        let newest = self.ensembles.iter().map(|it| it.term).max().unwrap();
        let promoted =
            self.ensembles.iter().find(|it| it.is_primary && it.term == newest && newest > 0);
        [1, 2].into_iter().filter(|write| self.confirmed & write != 0).all(|write| {
            let copies = self.ensembles.iter().filter(|it| it.value & write != 0).count();
            copies + usize::from(self.lost & write != 0) >= 2
                && promoted.is_none_or(|it| it.value & write != 0)
        })
    }

    fn steps(&self, without: Option<Rule>, found: &mut dyn FnMut(State)) {
        let has = |rule| without != Some(rule);
        let mut step = |is_possible: bool, change: &dyn Fn(&mut State)| {
            if is_possible {
                let mut next = *self;
                change(&mut next);
                found(next);
            }
        };
        let alive = || self.ensembles.into_iter().enumerate().filter(|(_, it)| !it.is_lost);
        let accepts = |ensemble: Ensemble, term| ensemble.sealed <= term || !has(Rule::Sealing);
        for (p, primary) in alive().filter(|(_, it)| it.is_primary) {
            if let Some(write) = self.writes.iter().position(Option::is_none) {
                step(accepts(primary, primary.term), &|next| {
                    next.ensembles[p].value |= 1 << write;
                    next.ensembles[p].position.1 += 1;
                    next.writes[write] = Some((p, next.ensembles[p].position));
                });
            }
            for (r, replica) in alive().filter(|(r, _)| *r != p) {
                let (ids, zxid) = primary.heartbeats[r];
                let may_follow = accepts(replica, primary.term)
                    && (!replica.is_primary || replica.sealed > replica.term);
                // The replica joins a newer term.
                step(may_follow && replica.term < primary.term, &|next| {
                    next.ensembles[r] = Ensemble {
                        term: primary.term,
                        is_primary: false,
                        beat: 0,
                        claimed_by: None,
                        ..replica
                    };
                });
                // A replicator claims `applied`, writes a heartbeat, and reads the node.
                let is_known =
                    replica.beat == 0 || ids.contains(&replica.beat) || !has(Rule::HeartbeatId);
                if let (Some(slot), beat @ 1..) =
                    (self.batches.iter().position(Option::is_none), self.left.rounds)
                {
                    step(may_follow && replica.term == primary.term && is_known, &|next| {
                        let Ensemble { value, position, .. } = primary;
                        next.left.rounds -= 1;
                        next.ensembles[r].claimed_by = Some(beat);
                        next.ensembles[p].heartbeats[r] = ([replica.beat, beat], position.1);
                        next.batches[slot] = Some(Batch { replica: r, beat, value, position });
                    });
                }
                for (write, (_, at)) in
                    self.writes.into_iter().flatten().enumerate().filter(|(_, it)| it.0 == p)
                {
                    let is_reached = replica.position.0 == at.0 && replica.position >= at;
                    // A restore takes longer than the deadline of a write.
                    let is_waiting = self.lost & (1 << write) == 0;
                    step(
                        is_waiting && is_reached && (zxid >= at.1 || !has(Rule::HeartbeatConfirms)),
                        &|next| next.confirmed |= 1 << write,
                    );
                }
            }
        }
        for (slot, batch) in self.batches.into_iter().enumerate() {
            let Some(Batch { replica, beat, value, position }) = batch else { continue };
            let old = self.ensembles[replica];
            let is_claimed = old.claimed_by == Some(beat) || !has(Rule::ConditionOnApplied);
            step(true, &|next| {
                next.batches[slot] = None;
                if is_claimed && !old.is_lost && old.term == position.0 && accepts(old, position.0)
                {
                    next.ensembles[replica] =
                        Ensemble { beat, value, position, claimed_by: None, ..old };
                }
            });
        }
        for (q, ensemble) in alive() {
            for term in 1..=self.left.promotions {
                let promotion = usize::from(term - 1);
                let seen = self.promotions[promotion];
                let is_open = seen != FINISHED;
                step(is_open && ensemble.sealed.max(ensemble.term) < term, &|next| {
                    next.ensembles[q].sealed = term;
                    next.promotions[promotion][q] = Some(ensemble.position);
                });
                let is_enough = seen.iter().flatten().count() >= 2 || !has(Rule::EnoughMembers);
                let is_best = seen.iter().all(|other| *other <= seen[q]);
                step(
                    is_open
                        && is_enough
                        && is_best
                        && ensemble.sealed == term
                        && ensemble.term < term,
                    &|next| {
                        let value = ensemble.value;
                        let position = (term, 0);
                        next.ensembles[q] = Ensemble {
                            is_primary: true,
                            term,
                            value,
                            position,
                            ..Ensemble::default()
                        };
                        next.promotions[promotion] = FINISHED;
                    },
                );
            }
            step(self.left.losses > 0, &|next| {
                next.left.losses -= 1;
                next.lost |= ensemble.value;
                next.ensembles[q] =
                    Ensemble { is_lost: true, term: ensemble.term, ..Ensemble::default() };
            });
        }
        step(self.left.restores > 0, &|next| match next.backup.take() {
            None => next.backup = Some(self.ensembles[0]),
            Some(old) => {
                next.left.restores -= 1;
                next.lost |= self.ensembles[0].value & !old.value;
                next.ensembles[0] = old;
            }
        });
    }
}

const FINISHED: [Option<(u8, u8)>; 3] = [Some((u8::MAX, 0)); 3];

/// Returns the number of states, or one in which a confirmed write is lost.
fn check(left: Budget, without: Option<Rule>) -> Result<usize, Box<State>> {
    let mut first = State { left, ..State::default() };
    first.ensembles[0].is_primary = true;
    let mut seen = FxHashSet::from_iter([first]);
    let mut open = vec![first];
    while let Some(state) = open.pop() {
        if !state.is_safe() {
            return Err(state.into());
        }
        state.steps(without, &mut |next| open.extend(seen.insert(next).then_some(next)));
    }
    Ok(seen.len())
}

const FAILOVER: Budget = Budget { rounds: 2, promotions: 1, losses: 1, restores: 0 };
const RESTORE: Budget = Budget { rounds: 3, promotions: 0, losses: 0, restores: 1 };

#[test]
fn no_order_of_steps_loses_a_confirmed_write() {
    let rivals = Budget { rounds: rounds(1, 2).min(2) as u8, promotions: 2, ..FAILOVER };
    for budget in [FAILOVER, RESTORE, rivals] {
        println!("{budget:?}: {} states", check(budget, None).unwrap());
    }
}

#[test]
fn each_rule_is_needed() {
    for (rule, budget) in [
        (Rule::ConditionOnApplied, FAILOVER),
        (Rule::Sealing, FAILOVER),
        (Rule::EnoughMembers, FAILOVER),
        (Rule::HeartbeatId, RESTORE),
        (Rule::HeartbeatConfirms, RESTORE),
    ] {
        assert!(check(budget, Some(rule)).is_err(), "{rule:?}");
    }
}
