//! Collects the metrics of the library, so that they appear on the same page as the gateway's.

use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use zkcells::{Error, ErrorKind};

use super::metrics::BUCKETS;

/// How often samples are moved into their buckets. Until then, the exporter keeps each of them.
const UPKEEP_PERIOD: Duration = Duration::from_secs(5);

/// Installs the global recorder of the `metrics` crate. Returns a function that renders all it has recorded.
///
/// Pass that function to [`bind_http`](crate::Gateway::bind_http) or [`bind_metrics`](crate::Gateway::bind_metrics).
/// Call this before any connection is opened, because connections register their metrics once. Histograms must be in
/// seconds.
///
/// ```
/// let render = zkcells_server::record_metrics()?;
/// metrics::counter!("jobs_total", "queue" => "mail").increment(2);
/// assert!(render().contains("jobs_total{queue=\"mail\"} 2\n"));
/// # Ok::<(), zkcells::Error>(())
/// ```
///
/// # Errors
///
/// `Config` if the process has a recorder already, and `Io` if it cannot start a thread.
pub fn record_metrics() -> Result<impl Fn() -> String + Clone + Send + Sync + 'static, Error> {
    let failed = |kind| Error::new("metrics", "", kind);
    let builder = PrometheusBuilder::new().set_buckets(&BUCKETS.map(|micros| micros as f64 / 1e6));
    let recorder = builder.and_then(PrometheusBuilder::install_recorder);
    let recorder = recorder.map_err(|err| failed(ErrorKind::Config).with_cause(err))?;
    let kept_up = recorder.clone();
    let upkeep = move || loop {
        std::thread::sleep(UPKEEP_PERIOD);
        kept_up.run_upkeep();
    };
    zkcells_os::process::start_thread("zkcells-metrics", upkeep)
        .map_err(|err| failed(ErrorKind::Io).with_cause(err))?;
    Ok(move || recorder.render())
}
