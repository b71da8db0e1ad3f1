//! The time until a client is served by another server after its follower has frozen, compared with Kazoo and
//! the Java client. All have a session timeout of 30 s.
//!
//! `cargo bench --bench failover`
//!
//! The follower gets SIGSTOP, and the client then reads until it has a reply. The results are medians.

#[path = "rivals/side.rs"]
mod side;

use std::time::Instant;

use side::{Failure, Side, median};
use zkcells::{ConnExt as _, SessionOptions, ZkConn};
use zkcells_testkit::servers::Ensemble;

const ROUNDS: usize = 3;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let ensemble = Ensemble::start(3).await?;
    let leader = ensemble.until_one_leads().await;
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let servers = followers.map(|n| ensemble.addr(n)).join(",");
    let conn = ZkConn::connect(&servers, SessionOptions::default()).await?;
    let mut rivals = Side::both(&servers).await?;
    let mut ours = Vec::new();
    let mut theirs = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        conn.sync("/").await?;
        let read = async {
            while conn.exists("/").await.is_err() {}
            Ok(())
        };
        ours.push(measure(&ensemble, conn.session("/").await?.id(), read).await?);
        for (rival, times) in rivals.iter_mut().zip(&mut theirs) {
            let reply = rival.ask("exists /").await?;
            let session = reply["session"].as_i64().ok_or("no session in the reply")?;
            let read = async { rival.ask("exists /").await.map(drop) };
            times.push(measure(&ensemble, session, read).await?);
        }
    }
    let ours = median(ours);
    println!("zkcells      {ours:5.1} s          (goal: at most 4 s)");
    for (name, times) in ["Kazoo", "Java client"].into_iter().zip(theirs) {
        let seconds = median(times);
        println!("{name:12} {seconds:5.1} s  {:4.1} ×  (goal: at least 2 ×)", seconds / ours);
    }
    Ok(())
}

/// Freezes the server of `session`, and returns the seconds that `read` takes then.
async fn measure(
    ensemble: &Ensemble,
    session: i64,
    read: impl Future<Output = Result<(), Failure>>,
) -> Result<f64, Failure> {
    for server in 1..=ensemble.count() {
        if ensemble.connected(server).await.contains(&session) {
            ensemble.stop(server);
            let start = Instant::now();
            read.await?;
            let seconds = start.elapsed().as_secs_f64();
            // A follower that was frozen may have to join its leader again.
            ensemble.kill(server);
            ensemble.mend().await;
            return Ok(seconds);
        }
    }
    Err("no server has the session".into())
}
