//! `LinkSpeed`: how fast one network connection delivers replies, and how well their sizes were predicted.

use std::collections::VecDeque;
use std::time::Duration;

use crate::model::Moment;

/// Each reply lowers the weight of the earlier predictions by this fraction.
const PREDICTION_DECAY: usize = 8;
/// Replies may exceed their predictions by this much, and still count as exact.
const PREDICTION_SLACK: usize = 64 * 1024;

#[derive(Default)]
pub(super) struct LinkSpeed {
    fastest: Option<Duration>,
    /// The time and the size of the replies that have arrived since the latest answered request was sent.
    arrivals: VecDeque<(Moment, usize)>,
    arrived_bytes: usize,
    /// `bytes_per_second` at the latest reply, and the time of that reply.
    rate: Option<(f64, Moment)>,
    /// The predicted and the real size of the latest replies to scans.
    predicted: usize,
    received: usize,
}

impl LinkSpeed {
    /// Notes a reply of `bytes` to a request that was sent at `sent`.
    ///
    /// As in BBR, the rate is what has arrived while a request was in flight, divided by that time.
    pub(super) fn replied(&mut self, bytes: usize, sent: Moment, now: Moment) {
        while let Some((_, earlier)) = self.arrivals.pop_front_if(|(at, _)| *at <= sent) {
            self.arrived_bytes -= earlier;
        }
        self.arrivals.push_back((now, bytes));
        self.arrived_bytes += bytes;
        let took = now.duration_since(sent).max(Duration::from_micros(1));
        self.fastest = Some(self.fastest.map_or(took, |fastest| fastest.min(took)));
        let rate = self.arrived_bytes as f64 / took.as_secs_f64();
        self.rate = Some((rate.max(self.bytes_per_second(now) as f64), now));
    }

    /// Notes that a reply which was `predicted` to have so many bytes has `received` bytes.
    pub(super) fn compare(&mut self, predicted: usize, received: usize) {
        self.predicted = self.predicted - self.predicted / PREDICTION_DECAY + predicted;
        self.received = self.received - self.received / PREDICTION_DECAY + received;
    }

    /// How many times larger the latest replies were than predicted, as if nodes have grown, or names are long.
    pub(super) fn overshoot(&self) -> usize {
        (self.received / (self.predicted + PREDICTION_SLACK)).max(1)
    }

    /// The highest delivery rate, which decays with a time constant of one second.
    pub(super) fn bytes_per_second(&self, now: Moment) -> usize {
        let Some((rate, at)) = self.rate else { return 0 };
        (rate / now.duration_since(at).as_secs_f64().exp()) as usize
    }

    /// The shortest time that a reply has taken.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.fastest
    }
}
