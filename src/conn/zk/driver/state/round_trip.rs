//! `RoundTrip`: how long the reads of one network connection take, and how much they transfer.
//!
//! It classifies the server as *near* or *distant*, which decides how `Reads` batches a scan. During a *probe*, scans
//! have only one request in flight, so that a reply shows the round-trip time without queueing.
//!
//! | state | event | next state |
//! |---|---|---|
//! | distant, probing | a reply is faster than `NEAR` | near |
//! | near | all replies are `SLOW` for `MAX_SLOW_TIME` | distant |
//! | distant | a probe is due, and replies were once much faster | probing |
//! | probing | a slower reply to a request of the probe arrives, or the probe times out | distant |

use std::time::Duration;

use crate::model::Moment;

/// Below this time, multi-reads of unknown size are faster than a request for the size of each node.
const NEAR: Duration = Duration::from_millis(3);
/// A near server can take this long only because of the requests ahead.
const SLOW: Duration = Duration::from_millis(30);
/// A server is no longer near when all replies have been slow for this long.
const MAX_SLOW_TIME: Duration = Duration::from_millis(250);
/// The time before the first probe. It doubles after each probe that does not find the server near.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const MAX_PROBE_DOUBLINGS: u32 = 5;

/// A server is distant until a reply shows otherwise.
#[derive(Default)]
pub(super) struct RoundTrip {
    latest: Duration,
    is_near: bool,
    fastest: Option<Duration>,
    /// When the latest probe began or ended.
    probe_time: Option<Moment>,
    /// When the running probe ends at the latest, because failed reads are not measured.
    probe_deadline: Option<Moment>,
    probe_doublings: u32,
    /// When the first of the latest slow requests was sent.
    slow_since: Option<Moment>,
    /// `bytes_per_second` at the latest reply, and the time of that reply.
    throughput: Option<(usize, Moment)>,
}

impl RoundTrip {
    pub(super) fn replied(&mut self, bytes: usize, sent: Moment, now: Moment) {
        self.throughput = Some((self.bytes_per_second(now).saturating_add(bytes), now));
        self.latest = now.duration_since(sent);
        if self.latest < SLOW {
            self.slow_since = None;
            self.is_near |= self.latest < NEAR;
        } else if now.duration_since(*self.slow_since.get_or_insert(sent)) > MAX_SLOW_TIME {
            self.is_near = false;
        }
        self.update_probe(sent, now);
    }

    /// A scan keeps so many requests in flight to a distant server that no reply is fast. So a server that was slow for
    /// a moment would stay distant, unless the scan lets them drain. That is a probe, like ProbeRTT in BBR.
    fn update_probe(&mut self, sent: Moment, now: Moment) {
        let fastest = self.fastest.unwrap_or(self.latest).min(self.latest);
        self.fastest = Some(fastest);
        let since = *self.probe_time.get_or_insert(now);
        let is_due = now.duration_since(since) > PROBE_INTERVAL * (1 << self.probe_doublings);
        let is_probe_reply = self.probe_deadline.is_some() && sent >= since;
        let may_be_queueing = fastest < SLOW && self.latest > 4 * fastest;
        if self.is_near || is_probe_reply {
            self.probe_doublings =
                if self.is_near { 0 } else { MAX_PROBE_DOUBLINGS.min(self.probe_doublings + 1) };
            self.probe_deadline = None;
            self.probe_time = Some(now);
        } else if self.probe_deadline.is_none() && is_due && may_be_queueing {
            self.probe_deadline = Some(now.plus(2 * self.latest));
            self.probe_time = Some(now);
        }
    }

    /// Whether a scan must have only one request in flight.
    pub(super) fn is_probing(&self, now: Moment) -> bool {
        self.probe_deadline.is_some_and(|deadline| now < deadline)
    }

    /// The sum of the bytes of all replies, which decays with a time constant of one second.
    pub(super) fn bytes_per_second(&self, now: Moment) -> usize {
        let Some((bytes, at)) = self.throughput else { return 0 };
        (bytes as f64 / now.duration_since(at).as_secs_f64().exp()) as usize
    }

    pub(super) fn latest(&self) -> Duration {
        self.latest
    }

    pub(super) fn is_near(&self) -> bool {
        self.is_near
    }
}
