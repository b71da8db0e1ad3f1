//! The ensemble of the benchmark, its sessions, the stall of its leader, and its rolling restart.

use std::time::Duration;

use tokio::time::sleep;
use zkcells::{SessionOptions, ZkConn};
use zkcells_testkit::servers::Ensemble;

use crate::side::Failure;

/// The session timeout of all clients. It is also the default of the other libraries' processes.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a session can outlive its last contact: its timeout, and two ticks.
pub(crate) const EXPIRY: Duration = SESSION_TIMEOUT.saturating_add(Duration::from_secs(4));
/// How long the leader stalls. Its followers wait for 10 s.
const STALL: Duration = Duration::from_secs(8);
/// How long clients may still react to a stall after its end.
const AFTER_STALL: Duration = Duration::from_secs(10);
/// How long all servers serve between two restarts.
const BETWEEN_RESTARTS: Duration = Duration::from_secs(5);

/// Starts three servers with the timeouts of ZooKeeper's sample configuration.
pub(crate) async fn start() -> Result<Ensemble, Failure> {
    Ok(Ensemble::start_with(3, "", "tickTime=2000\ninitLimit=10\nsyncLimit=5").await?)
}

/// Opens a session.
pub(crate) async fn connect(servers: &str) -> Result<ZkConn, Failure> {
    let options = SessionOptions::default().with_session_timeout(SESSION_TIMEOUT);
    Ok(ZkConn::connect(servers, options).await?)
}

/// Returns the number of transactions that `ensemble` commits in the next `time`.
pub(crate) async fn count_commits(ensemble: &Ensemble, time: Duration) -> Result<i64, Failure> {
    let before = zxid(ensemble).await?;
    sleep(time).await;
    let after = zxid(ensemble).await?;
    check_epoch(before, after)?;
    Ok(after - before)
}

/// Suspends the leader for `STALL`, and waits until clients have recovered.
pub(crate) async fn stall_leader(ensemble: &Ensemble) -> Result<(), Failure> {
    let before = zxid(ensemble).await?;
    let leader = ensemble.until_one_leads().await;
    ensemble.stop(leader);
    sleep(STALL).await;
    ensemble.cont(leader);
    sleep(AFTER_STALL).await;
    check_epoch(before, zxid(ensemble).await?)
}

/// Restarts the servers one by one, and waits until the session of a client that has not recovered would have expired.
pub(crate) async fn restart_in_turn(ensemble: &Ensemble) {
    for server in 1..=ensemble.count() {
        ensemble.kill(server);
        ensemble.restart(server);
        ensemble.until_all_serve().await;
        sleep(BETWEEN_RESTARTS).await;
    }
    sleep(EXPIRY).await;
}

async fn zxid(ensemble: &Ensemble) -> Result<i64, Failure> {
    let leader = ensemble.until_one_leads().await;
    Ok(ensemble.info(leader).await.ok_or("the leader does not serve")?.zxid)
}

/// Fails if there was an election between two zxids, because an election disconnects all clients.
fn check_epoch(before: i64, after: i64) -> Result<(), Failure> {
    if before >> 32 != after >> 32 {
        return Err("an election has spoiled the counts; use a less busy machine".into());
    }
    Ok(())
}
