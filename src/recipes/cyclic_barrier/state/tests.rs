use super::*;
use crate::conn::MemoryConn;

fn state(parties: usize) -> State {
    State::new(&CyclicBarrier::new(MemoryConn::new(), "/b", parties))
}

fn arrival(id: &str) -> Arrival {
    Arrival { id: id.into(), who: id.into() }
}

#[test]
fn a_generation_opens_with_its_last_arrival() {
    let state = state(2).arrive(arrival("a"));
    assert_eq!(
        (state.generation, state.position("a"), state.outcome(0)),
        (0, Some(0), Outcome::Waiting)
    );
    let state = state.arrive(arrival("b"));
    assert_eq!((state.generation, state.arrived.len()), (1, 0));
    assert_eq!((state.outcome(0), state.outcome(1)), (Outcome::Opened, Outcome::Waiting));
    assert_eq!((state.position("a"), state.position_in_opened("b")), (None, Some(1)));
    assert_eq!(State::parse(&state.to_json()), Some(state));
}

#[test]
fn a_break_is_reported_to_its_generation_only() {
    let state = state(2).arrive(arrival("a")).to_broken("a gave up");
    assert_eq!(state.outcome(0), Outcome::Broken("a gave up".into()));
    let state = state.reset("a client reset it");
    assert_eq!((state.generation, state.broken.as_ref()), (1, None));
    let state = state.arrive(arrival("b")).arrive(arrival("c"));
    assert_eq!(state.outcome(0), Outcome::Broken("a gave up".into()));
    assert_eq!((state.outcome(1), state.outcome(2)), (Outcome::Opened, Outcome::Waiting));
}

#[test]
fn a_reset_without_waiters_breaks_nothing() {
    let state = state(2).reset("reset");
    assert_eq!((state.generation, state.outcome(0)), (1, Outcome::Opened));
    let state = state.arrive(arrival("a")).reset("reset");
    assert_eq!(state.outcome(1), Outcome::Broken("reset".into()));
}

#[test]
fn old_generations_are_forgotten() {
    let mut state = state(2);
    for _ in 0..=MAX_RECORDED_BREAKS {
        state = state.arrive(arrival("a")).reset("reset");
    }
    assert_eq!(state.outcome(0), Outcome::Forgotten);
    assert_eq!(state.outcome(1), Outcome::Broken("reset".into()));
    assert_eq!(state.outcome(state.generation + 1), Outcome::Forgotten);
}
