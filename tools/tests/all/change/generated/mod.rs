//! Generates trees and commands from a seed, and judges by the servers' state whether `zk` keeps its three rules.
//!
//! No judge calls the code of a rule. `ZKCELLS_SEED` chooses other trials, `ZKCELLS_LONG` runs more of them, and
//! `ZKCELLS_BINARY` names another `zk`, such as a release.

mod access;
mod advice;
mod rows;
mod slips;
mod world;

use std::collections::BTreeMap;

use fastrand::Rng;

/// The seed of `tests/run`, which must try the same cases each time.
const DEFAULT_SEED: u64 = 1;

/// Returns one generator of random numbers for each trial.
fn trials(short: usize, long: usize) -> Vec<Rng> {
    let seed = std::env::var("ZKCELLS_SEED").map_or(DEFAULT_SEED, |seed| seed.parse().unwrap());
    println!("ZKCELLS_SEED={seed}");
    let mut rng = Rng::with_seed(seed);
    (0..crate::support::random::rounds(short, long)).map(|_| rng.fork()).collect()
}

fn pick<T: Clone>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())].clone()
}

/// A broken rule.
#[derive(Debug)]
struct Fault {
    kind: &'static str,
    detail: String,
}

/// The results of all trials of one generator.
#[derive(Default)]
struct Findings {
    trials: usize,
    /// The trials that have come far enough to be judged: their commands succeeded, or gave advice.
    applied: usize,
    /// The commands that a rule has refused, although they would have broken none.
    needless_refusals: Vec<String>,
    /// The cases of each kind of fault, by that kind and the template of the command.
    faults: BTreeMap<(&'static str, &'static str), Vec<String>>,
}

impl Findings {
    fn add(&mut self, template: &'static str, story: &str, faults: Vec<Fault>) {
        let first_of_each: BTreeMap<_, _> =
            faults.into_iter().rev().map(|fault| (fault.kind, fault.detail)).collect();
        for (kind, detail) in first_of_each {
            let case = format!("trial {}: {detail}\n{story}", self.trials);
            self.faults.entry((kind, template)).or_default().push(case);
        }
    }

    fn assert_none(&self) {
        let Findings { trials, applied, needless_refusals, faults } = self;
        let refused = needless_refusals.len();
        println!("{trials} trials: {applied} applied, {refused} harmless ones refused");
        for refusal in needless_refusals {
            println!("harmless, but refused: {refusal}");
        }
        for ((kind, template), cases) in faults {
            println!("FAULT: {kind}: {} of `{template}`, such as {}", cases.len(), cases[0]);
        }
        assert!(faults.is_empty(), "{:#?}", faults.keys());
        assert!(applied * 3 > *trials, "too few trials show anything");
        assert!(refused * 20 <= *trials, "more than 5 % of the commands are refused needlessly");
    }
}
