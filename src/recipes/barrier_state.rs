//! The state and the members of a barrier of any kind, as `inspect` returns them.

use crate::model::Stat;
use crate::recipes::common::Owner;

/// The state of a barrier, as [`inspect`](super::inspect()) has found it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum BarrierState {
    /// A [`Barrier`](super::Barrier) that this crate has closed. Its waiters have no nodes, so they are unknown.
    #[non_exhaustive]
    Closed {
        /// The process that has closed it.
        owner: Owner,
        /// The stat of its node. If the node is ephemeral, the barrier opens when that session ends.
        stat: Stat,
    },
    /// A [`DoubleBarrier`](super::DoubleBarrier).
    #[non_exhaustive]
    Double {
        /// The number of parties that the open round expects, or that the earliest member expects if no round is open.
        /// Other libraries do not store it.
        parties: Option<usize>,
        /// The stat of the node that has opened the round, if a round is open.
        ready: Option<Stat>,
        /// The parties that are inside or wait, in arrival order.
        members: Vec<BarrierParty>,
    },
    /// The current generation of a [`CyclicBarrier`](super::CyclicBarrier).
    #[non_exhaustive]
    Cyclic {
        /// The number of the generation.
        generation: u64,
        /// How many parties make a generation complete.
        parties: usize,
        /// Whether a party still counts after its session has ended.
        tolerates_failures: bool,
        /// Why it is broken, if it is.
        broken: Option<String>,
        /// The parties that have arrived, in arrival order. It is empty if the barrier is broken.
        members: Vec<BarrierParty>,
    },
}

/// A party at a double or cyclic barrier.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BarrierParty {
    /// The name of its node.
    pub id: String,
    /// The process, if the node's data names it.
    pub owner: Option<Owner>,
    /// The number of parties that it expects, if the node's data has it.
    pub parties: Option<usize>,
    /// The stat of its node; `None` if the node is deleted, or may not be read.
    pub stat: Option<Stat>,
    /// Whether it is a member of the open round of a double barrier.
    pub inside: bool,
}

impl BarrierState {
    /// How many members are waiting, without the members that expect a different number of parties.
    pub fn waiting(&self) -> usize {
        let BarrierState::Double { parties, members, .. } = self else {
            return self.members().len();
        };
        let agrees =
            |member: &&BarrierParty| member.parties.is_none() || member.parties == *parties;
        members.iter().filter(|member| !member.inside).filter(agrees).count()
    }

    /// How many parties the others wait for; `None` if that is unknown, or if the barrier is open or broken.
    pub fn missing(&self) -> Option<usize> {
        let parties = match self {
            BarrierState::Double { ready: None, parties, .. } => *parties,
            BarrierState::Cyclic { broken: None, parties, .. } => Some(*parties),
            _ => None,
        };
        Some(parties?.saturating_sub(self.waiting()))
    }

    /// Returns the parties in the order of arrival. A simple barrier has none.
    pub fn members(&self) -> &[BarrierParty] {
        match self {
            BarrierState::Closed { .. } => &[],
            BarrierState::Double { members, .. } | BarrierState::Cyclic { members, .. } => members,
        }
    }
}
