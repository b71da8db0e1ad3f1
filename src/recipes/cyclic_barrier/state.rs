//! `CyclicState`: the JSON data in the node of a `CyclicBarrier`, and its transitions (arrive, break, reset).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::recipes::common::Json;

/// Precedes the id in the name of a party's node.
pub(crate) const PARTY_PREFIX: &str = "party-";
/// For how many broken generations the reason is kept.
const MAX_RECORDED_BREAKS: usize = 64;

/// The data of the barrier's node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CyclicState {
    /// A random number, chosen when the barrier is created. A different number shows that a client has
    /// overwritten the state.
    #[serde(default)]
    pub(super) id: u64,
    pub(super) parties: usize,
    pub(super) tolerate_failures: bool,
    pub(super) generation: u64,
    /// The waiting parties, in arrival order.
    pub(super) arrived: Vec<Arrival>,
    /// Why this generation is broken, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) broken: Option<String>,
    /// The last generation that opened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) opened: Option<Opened>,
    /// Why the latest broken generations were broken.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) breaks: BTreeMap<u64, String>,
}

/// The arrival of a party.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Arrival {
    /// The random id of one call of `wait`.
    pub(super) id: String,
    /// Host and process.
    pub(super) who: String,
}

/// A generation that opened, and the ids of its parties, in arrival order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Opened {
    generation: u64,
    by: Vec<String>,
}

/// Whether a generation still waits, has opened, or is broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum GenerationOutcome {
    Waiting,
    Opened,
    Broken(String),
    /// The state has no record of the generation: it is too old, or later than the current one.
    Forgotten,
}

impl CyclicState {
    /// Parses the data of the node; `None` if it is not a state, or cannot have a next generation.
    pub(super) fn parse(data: &[u8]) -> Option<Self> {
        let state = CyclicState::from_json(data)?;
        (state.generation < u64::MAX).then_some(state)
    }

    /// The state with one more arrival.
    pub(super) fn arrive(&self, arrival: Arrival) -> Self {
        let mut next = self.clone();
        next.arrived.push(arrival);
        if next.arrived.len() >= next.parties {
            let by = next.arrived.drain(..).map(|arrival| arrival.id).collect();
            next.opened = Some(Opened { generation: self.generation, by });
            next.generation += 1;
        }
        next
    }

    /// The same state, broken.
    pub(super) fn to_broken(&self, why: &str) -> Self {
        CyclicState { broken: Some(why.to_owned()), ..self.clone() }
    }

    /// The state in the next generation. The current one is recorded as broken if it is broken or has
    /// arrivals.
    pub(super) fn reset(&self, why: &str) -> Self {
        let mut next = self.clone();
        let broken = next.broken.take();
        if broken.is_some() || !next.arrived.is_empty() {
            next.breaks.insert(next.generation, broken.unwrap_or_else(|| why.to_owned()));
        }
        while next.breaks.len() > MAX_RECORDED_BREAKS {
            next.breaks.pop_first();
        }
        next.arrived.clear();
        next.generation += 1;
        next
    }

    /// Whether a generation still waits, has opened, or is broken.
    pub(super) fn outcome(&self, generation: u64) -> GenerationOutcome {
        if generation >= self.generation {
            return match &self.broken {
                _ if generation > self.generation => GenerationOutcome::Forgotten,
                Some(why) => GenerationOutcome::Broken(why.clone()),
                None => GenerationOutcome::Waiting,
            };
        }
        match (self.breaks.get(&generation), self.breaks.first_key_value()) {
            (Some(why), _) => GenerationOutcome::Broken(why.clone()),
            // Its break may have been removed from the full record.
            (None, Some((first, _)))
                if self.breaks.len() == MAX_RECORDED_BREAKS && generation < *first =>
            {
                GenerationOutcome::Forgotten
            }
            _ => GenerationOutcome::Opened,
        }
    }

    /// The position of the arrival `id` in this generation.
    pub(super) fn position(&self, id: &str) -> Option<usize> {
        self.arrived.iter().position(|arrival| arrival.id == id)
    }

    /// The position of the arrival `id` in the last generation that opened.
    pub(super) fn position_in_opened(&self, id: &str) -> Option<usize> {
        self.opened.as_ref()?.by.iter().position(|by| by == id)
    }

    /// Whether the state lists the parties of `generation`, which has opened.
    pub(super) fn lists_parties_of(&self, generation: u64) -> bool {
        self.opened.as_ref().is_some_and(|opened| opened.generation == generation)
    }
}

impl Arrival {
    /// The name of its node.
    pub(super) fn node_name(&self) -> String {
        format!("{PARTY_PREFIX}{}", self.id)
    }

    /// Returns the reason to record when the deletion of this party's node breaks the generation.
    pub(super) fn gone_reason(&self) -> String {
        format!("{} is gone: its session ended, or its node was deleted", self.who)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;
    use crate::recipes::CyclicBarrier;

    fn state(parties: usize) -> CyclicState {
        CyclicState::new(&CyclicBarrier::new(MemoryConn::new(), "/b", parties))
    }

    fn arrival(id: &str) -> Arrival {
        Arrival { id: id.into(), who: id.into() }
    }

    #[test]
    fn a_generation_opens_with_its_last_arrival() {
        let state = state(2).arrive(arrival("a"));
        assert_eq!(
            (state.generation, state.position("a"), state.outcome(0)),
            (0, Some(0), GenerationOutcome::Waiting)
        );
        let state = state.arrive(arrival("b"));
        assert_eq!((state.generation, state.arrived.len()), (1, 0));
        assert_eq!(
            (state.outcome(0), state.outcome(1)),
            (GenerationOutcome::Opened, GenerationOutcome::Waiting)
        );
        assert_eq!((state.position("a"), state.position_in_opened("b")), (None, Some(1)));
        assert_eq!(CyclicState::parse(&state.to_json()), Some(state));
    }

    #[test]
    fn a_break_is_reported_to_its_generation_only() {
        let state = state(2).arrive(arrival("a")).to_broken("a gave up");
        assert_eq!(state.outcome(0), GenerationOutcome::Broken("a gave up".into()));
        let state = state.reset("a client reset it");
        assert_eq!((state.generation, state.broken.as_ref()), (1, None));
        let state = state.arrive(arrival("b")).arrive(arrival("c"));
        assert_eq!(state.outcome(0), GenerationOutcome::Broken("a gave up".into()));
        assert_eq!(
            (state.outcome(1), state.outcome(2)),
            (GenerationOutcome::Opened, GenerationOutcome::Waiting)
        );
    }

    #[test]
    fn a_reset_without_waiters_breaks_nothing() {
        let state = state(2).reset("reset");
        assert_eq!((state.generation, state.outcome(0)), (1, GenerationOutcome::Opened));
        let state = state.arrive(arrival("a")).reset("reset");
        assert_eq!(state.outcome(1), GenerationOutcome::Broken("reset".into()));
    }

    #[test]
    fn old_generations_are_forgotten() {
        let mut state = state(2);
        for _ in 0..=MAX_RECORDED_BREAKS {
            state = state.arrive(arrival("a")).reset("reset");
        }
        assert_eq!(state.outcome(0), GenerationOutcome::Forgotten);
        assert_eq!(state.outcome(1), GenerationOutcome::Broken("reset".into()));
        assert_eq!(state.outcome(state.generation + 1), GenerationOutcome::Forgotten);
    }
}
