//! The round trips of this crate, of Kazoo and of Curator, counted by a lock-step proxy.
//!
//! `cargo bench -p zkcells --bench round_trips [-- [zkcells] ROW…]`
//!
//! A `ROW` is a part of a row's name, and `zkcells` leaves out the other libraries. Kazoo and Curator have no wildcards
//! or subtree reads, so they send all requests of a level at once. Their views cache the whole subtree.

#[path = "support/cells.rs"]
mod cells;
#[path = "support/side.rs"]
#[expect(dead_code, reason = "counts need no medians or ratios")]
mod side;

use side::{Failure, Side};
use zkcells::{Cells, ZkPath};
use zkcells_testkit::support::round_trips::{Operation, RoundTripRig, SCENARIOS, Scenario};

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<(), Failure> {
    cells::provide()?;
    let mut rows: Vec<String> =
        std::env::args().skip(1).filter(|it| !it.starts_with('-')).collect();
    let has_rivals = !rows.iter().any(|row| row == "zkcells");
    rows.retain(|row| row != "zkcells");
    let mut scenarios = SCENARIOS.to_vec();
    scenarios.retain(|it| rows.is_empty() || rows.iter().any(|row| it.name.contains(row)));
    if scenarios.is_empty() {
        return Err(format!("no row matches {rows:?}").into());
    }

    let server = Cells::from_env()?.address_of(&ZkPath::new("/zk/nyc")?)?.to_string();
    let mut rig = RoundTripRig::start(&server).await;
    let mut sides = Vec::new();
    if has_rivals {
        sides.extend(Side::both(&rig.proxy.addr()).await?);
    }
    let compared = compare(&mut rig, &mut sides, &scenarios).await;
    rig.clean_up().await;
    compared
}

async fn compare(
    rig: &mut RoundTripRig,
    sides: &mut [Side],
    scenarios: &[Scenario],
) -> Result<(), Failure> {
    print!("{:32} {:>7} {:>7}", "round trips", "limit", "zkcells");
    for side in sides.iter() {
        print!(" {:>14}", format!("{} {}", side.name, side.version));
    }
    println!();
    for &scenario in scenarios {
        print!("{:32} {:7} {:7}", scenario.name, scenario.limit, rig.count(scenario).await);
        for side in sides.iter_mut() {
            // Kazoo's `TreeCache` needs a minute for so many nodes, and its stalls split round trips.
            let is_too_slow = side.name == "Kazoo" && scenario.fixture.actions() > 1000;
            // The other libraries run only one party.
            if is_too_slow || matches!(scenario.operation, Operation::TwoParties) {
                print!(" {:>14}", "-");
            } else {
                print!(" {:14}", count_rival(rig, side, scenario).await?);
            }
        }
        println!();
    }
    Ok(())
}

/// Returns the round trips that another library takes. `tests/rivals/kazoo_round_trips.py` describes the command.
async fn count_rival(
    rig: &mut RoundTripRig,
    side: &mut Side,
    scenario: Scenario,
) -> Result<usize, Failure> {
    let top = rig.create(scenario.fixture).await;
    side.ask(&format!("round-trips {:?} {top}", scenario.operation)).await?;
    let (done, round_trips) = rig.proxy.count(async || side.ask("start").await).await;
    let actions = &done?["actions"];
    side.ask("close").await?;
    if *actions != scenario.fixture.actions() {
        return Err(format!("{}: {}: found {actions} actions", side.name, scenario.name).into());
    }
    Ok(round_trips)
}
