//! `TrafficSampler`: measures the clients of one ensemble for all pages together, and only while a page asks.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};
use zkcells::internal::CellConfig;
use zkcells_ops::{CheckOptions, Target, Traffic, TrafficMeter};

/// How long a sample is served before the servers are asked again.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The same after a failure. Each attempt surveys all members.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The time that the first sample covers.
const FIRST_SAMPLE: Duration = Duration::from_secs(1);
/// A meter that was not read for this long is replaced, because its next rates would be averages of that time.
const MAX_GAP: Duration = Duration::from_secs(30);
/// A meter of this age is replaced, so that new members are found.
const MAX_METER_AGE: Duration = Duration::from_secs(300);

/// Limits the file descriptors that samples take from clients.
static SAMPLES: Semaphore = Semaphore::const_new(16);

/// The traffic of an ensemble, or why it cannot be measured.
pub(super) type TrafficSample = Result<Arc<Traffic>, String>;

#[derive(Default)]
pub(super) struct TrafficSampler(Arc<Mutex<SamplerState>>);

#[derive(Default)]
struct SamplerState {
    /// The meter, and when it was started.
    meter: Option<(TrafficMeter, Instant)>,
    /// The latest sample, and when it was complete.
    latest: Option<(TrafficSample, Instant)>,
}

impl TrafficSampler {
    /// Returns a recent sample of the ensemble in `config`.
    pub(super) async fn sample(&self, config: CellConfig) -> TrafficSample {
        let mut state = self.0.clone().lock_owned().await;
        if let Some((sample, taken)) = &state.latest {
            let interval = if sample.is_ok() { SAMPLE_INTERVAL } else { RETRY_INTERVAL };
            if taken.elapsed() < interval {
                return sample.clone();
            }
        }
        // In a task of its own, or else clients that disconnect could start one sample after the other.
        let task = tokio::spawn(async move {
            let sample = state.measure(&config).await;
            state.latest = Some((sample.clone(), Instant::now()));
            sample
        });
        task.await.unwrap_or_else(|_| Err("the gateway is shutting down".into()))
    }

    /// Frees the list of connections if no page has asked for a while.
    pub(super) fn forget_if_idle(&self) {
        if let Ok(mut state) = self.0.try_lock()
            && state.is_idle()
        {
            *state = SamplerState::default();
        }
    }
}

impl SamplerState {
    fn is_idle(&self) -> bool {
        self.latest.as_ref().is_none_or(|(_, taken)| taken.elapsed() > MAX_GAP)
    }

    async fn measure(&mut self, config: &CellConfig) -> TrafficSample {
        // The semaphore is never closed.
        let _permit = SAMPLES.acquire().await;
        let is_idle = self.is_idle();
        self.meter.take_if(|(_, started)| is_idle || started.elapsed() > MAX_METER_AGE);
        let (meter, _) = match &mut self.meter {
            Some(running) => running,
            empty => {
                let target = Target::new(config);
                let meter = TrafficMeter::start(&target, &CheckOptions::default()).await?;
                sleep(FIRST_SAMPLE).await;
                empty.insert((meter, Instant::now()))
            }
        };
        Ok(Arc::new(meter.sample().await))
    }
}
