//! `Examination`: periodically runs the server checks of `zk doctor` on the members of an ensemble.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use zkcells::internal::CellConfig;
use zkcells::internal::servers::Servers;
use zkcells_ops::{CheckOptions, Report, Target, Verdict, check_servers};

/// The time between two checks of an ensemble.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The same while the ensemble has a fault, so that its recovery shows soon.
const UNHEALTHY_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time between two checks, however often roles change.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Limits the file descriptors that checks take from clients.
static CHECKS: Semaphore = Semaphore::const_new(16);

/// The doctor's latest report about one ensemble.
#[derive(Default)]
pub(super) struct Examination {
    report: Mutex<Option<Arc<Report>>>,
    /// Asks for the next check ahead of its time.
    pub(super) is_due: Notify,
}

impl Examination {
    /// Returns the latest report; `None` during the first check.
    pub(super) fn report(&self) -> Option<Arc<Report>> {
        self.report.lock().clone()
    }

    /// Checks the ensemble in `config` again and again. Each new verdict is announced on `changed`.
    pub(super) async fn run(
        &self,
        config: &CellConfig,
        servers: Option<&Servers>,
        changed: &watch::Sender<()>,
    ) {
        let options = CheckOptions::default();
        let configured = Target::new(config);
        loop {
            let mut target = configured.clone();
            if let Some(servers) = servers.filter(|_| config.follows_members()) {
                target = target.with_servers(&servers.hosts());
            }
            // The semaphore is never closed.
            let permit = CHECKS.acquire().await;
            let report = Arc::new(check_servers(&target, &options).await);
            drop(permit);
            let before = self.report.lock().replace(report.clone());
            if before.is_none_or(|before| {
                (before.verdict, &before.summary) != (report.verdict, &report.summary)
            }) {
                changed.send_replace(());
            }
            let interval = if report.verdict >= Verdict::Degraded || report.is_slow() {
                UNHEALTHY_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            sleep(MIN_CHECK_INTERVAL).await;
            // Either way, the next check is due.
            let _ = timeout(interval - MIN_CHECK_INTERVAL, self.is_due.notified()).await;
        }
    }
}
