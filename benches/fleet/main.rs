//! What a fleet of clients costs an ensemble of three, with this crate, with Kazoo and with Curator.
//!
//! `cargo bench -p zkcells --bench fleet [-- [zkcells] ROW…]`
//!
//! A `ROW` is a part of `idle`, `preload`, `wake-ups`, `stall`, `restart` or `refusals`, and `zkcells` leaves out the other
//! libraries. All rows together take about nine minutes. `rollout` is a check of this crate that runs only by name.
//!
//! The libraries run at the same time. Each has its own ensemble in its own network namespace, so that the zxid and the
//! kernel's TCP counters count only its clients. That needs Linux, `unshare` and `ip`. This binary has three roles:
//!
//! | first argument | role |
//! |---|---|
//! | none, or a `ROW` | starts a `--measure` for each library, and prints the table |
//! | `--measure` | runs the ensemble, the proxies and the client processes of one library, and prints a `Report` |
//! | `--clients` | is a client process of this crate |

mod clients;
mod kernel;
mod proxies;
mod rollout;
mod rows;
mod servers;
#[path = "../support/side.rs"]
#[expect(dead_code, reason = "counts need no medians, and can be 0, which has no ratio")]
mod side;

use std::process::{ExitCode, Stdio};

use futures::future::join_all;
use rows::{Library, Report, Row};
use side::{Failure, Side};
use tokio::runtime::Builder;
use zkcells_testkit::servers::Ensemble;

const LIBRARIES: [&str; 3] = ["zkcells", "Kazoo", "Curator"];

fn main() -> ExitCode {
    if let Err(why) = run() {
        eprintln!("fleet: {why}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run() -> Result<(), Failure> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    if let ["--clients", servers] = args[..] {
        // Workers that wake each other would add to the wake-ups.
        let runtime = Builder::new_current_thread().enable_all().build()?;
        return runtime.block_on(clients::serve(servers));
    }
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    match &args[..] {
        ["--measure", name, line, words @ ..] => runtime.block_on(measure(name, line, words)),
        _ => runtime.block_on(compare(args)),
    }
}

/// Runs the rows that `words` select, and prints their figures.
async fn compare(mut words: Vec<&str>) -> Result<(), Failure> {
    let has_rivals = !words.contains(&"zkcells");
    let has_rollout = words.contains(&"rollout");
    words.retain(|word| *word != "zkcells" && !word.starts_with('-'));
    if let Some(word) = words.iter().find(|it| **it != "rollout" && Row::select(&[it]).is_empty()) {
        return Err(format!("no row matches {word:?}").into());
    }
    if !Row::select(&words).is_empty() {
        let mut lines = vec![clients::command_line()?];
        if has_rivals {
            lines.extend(Side::install().await?);
        }
        print_table(&measure_libraries(lines, &words).await?);
    }
    if has_rollout {
        rollout::check().await?;
    }
    Ok(())
}

/// Measures each library in its own network namespace. `lines` start their client processes.
async fn measure_libraries(lines: Vec<String>, words: &[&str]) -> Result<Vec<Report>, Failure> {
    // This installs ZooKeeper if it is missing, which cannot be done without a network.
    drop(Ensemble::start(1).await?);
    kernel::check_namespaces().await?;
    let reports = LIBRARIES.into_iter().zip(lines).map(async |(name, line)| {
        let mut command = kernel::in_network_namespace(std::env::current_exe()?);
        command.args(["--measure", name, &line]).args(words).stdout(Stdio::piped());
        let output = command.spawn()?.wait_with_output().await?;
        if !output.status.success() {
            return Err(format!("cannot measure {name}: {}", output.status).into());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    });
    // Waits for all, so that no servers are left when one has failed.
    join_all(reports).await.into_iter().collect()
}

/// Measures the library `name`, and prints its `Report` as JSON.
async fn measure(name: &str, line: &str, words: &[&str]) -> Result<(), Failure> {
    let name = LIBRARIES.into_iter().find(|it| *it == name).ok_or("no such library")?;
    let library = Library::start(name, line).await?;
    let report = library.measure(&Row::select(words)).await?;
    println!("{}", serde_json::to_string(&report)?);
    Ok(())
}

/// Prints `reports`, which are in the order of `LIBRARIES`.
fn print_table(reports: &[Report]) {
    let Some((ours, rivals)) = reports.split_first() else { return };
    print!("{:46}", "for each client");
    for (name, report) in LIBRARIES.iter().zip(reports) {
        print!(" {:>13}", format!("{name} {}", report.version));
    }
    for name in LIBRARIES.iter().take(reports.len()).skip(1) {
        print!(" {:>9}", format!("x {name}"));
    }
    println!();
    for (index, figure) in ours.figures.iter().enumerate() {
        print!("{:46} {:13.2}", figure.title, figure.value);
        // All reports have the same figures.
        let others: Vec<f64> = rivals.iter().map(|rival| rival.figures[index].value).collect();
        for other in &others {
            print!(" {other:13.2}");
        }
        for other in others {
            if figure.is_cost && other > 0.0 {
                print!(" {:9.2}", figure.value / other);
            } else {
                print!(" {:>9}", "-");
            }
        }
        println!();
    }
}
