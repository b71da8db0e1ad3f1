//! Clients cannot tell any port of the gateway from a real server.
//!
//! Raw clients send random pipelined requests. In [`lockstep`] they take turns, and each gets the same frames
//! as its twin, which is connected directly. In [`concurrent`] they run at once, and [`checker`] judges what
//! they saw by ZooKeeper's rules. Clients of the read port only read, while other sessions write.
//!
//! `ZKCELLS_REQUESTS` sets how many requests these tests send through gateways in all; 100,000 by default.

#![allow(unreachable_pub, reason = "tests")]

mod checker;
mod client;
mod concurrent;
mod lockstep;
mod paths;
mod site;

/// Returns a percentage of all requests.
fn share(percent: usize) -> usize {
    let all = std::env::var("ZKCELLS_REQUESTS").map_or(100_000, |all| all.parse().unwrap());
    all * percent / 100
}

/// The number of requests for one tree and one gateway. Sequential nodes and histories pile up.
const STAGE: usize = 20_000;

/// Splits `requests` into stages.
fn stages(requests: usize) -> impl Iterator<Item = usize> {
    (0..requests).step_by(STAGE).map(move |done| STAGE.min(requests - done))
}
