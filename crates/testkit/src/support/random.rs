//! Reproducible random input, and how much of it to generate.

use std::time::Duration;

/// Returns a random number generator, and prints its seed. `ZKCELLS_SEED` repeats a run.
pub fn random(test: &str) -> fastrand::Rng {
    super::enforce_invariants();
    let seed = match std::env::var("ZKCELLS_SEED") {
        Ok(seed) => seed.parse().unwrap(),
        Err(_) => fastrand::u64(..),
    };
    println!("{test}: ZKCELLS_SEED={seed}");
    fastrand::Rng::with_seed(seed)
}

/// The number of rounds: `short`, or `n` times `long` with `ZKCELLS_LONG=n`.
pub fn rounds(short: usize, long: usize) -> usize {
    match std::env::var("ZKCELLS_LONG") {
        Ok(times) => long * times.parse::<usize>().unwrap(),
        Err(_) => short,
    }
}

/// The pause between the calls of a client that runs until the faults of its test are over.
///
/// Without it, the client takes all processor time from the servers of other tests. Long runs have none.
pub fn pace() -> Duration {
    Duration::from_millis(rounds(20, 0) as u64)
}

/// Waits for [`pace`].
pub async fn pause() {
    if !pace().is_zero() {
        tokio::time::sleep(pace()).await;
    }
}
