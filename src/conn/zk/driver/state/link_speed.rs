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
    /// The replies that have arrived since the latest answered request was sent.
    arrivals: VecDeque<Arrival>,
    arrived_bytes: usize,
    /// `bytes_per_second` at the latest reply, and the time of that reply.
    rate: Option<(f64, Moment)>,
    /// The predicted and the real size of the latest replies to scans.
    predicted: usize,
    received: usize,
}

/// A reply, and the time in which it can have travelled.
struct Arrival {
    start: Moment,
    end: Moment,
    bytes: usize,
}

impl LinkSpeed {
    /// Notes a reply of `bytes` to a request that was sent at `sent`.
    ///
    /// As in BBR, the rate is what has arrived while a request was in flight, divided by that time.
    pub(super) fn replied(&mut self, bytes: usize, sent: Moment, now: Moment) {
        let start = self.arrivals.back().map_or(sent, |last| last.end.max(sent));
        while let Some(earlier) = self.arrivals.pop_front_if(|it| it.end <= sent) {
            self.arrived_bytes -= earlier.bytes;
        }
        self.arrivals.push_back(Arrival { start, end: now, bytes });
        self.arrived_bytes += bytes;
        let since = |start: Moment| now.duration_since(start).max(Duration::from_micros(1));
        self.fastest = Some(self.fastest.map_or(since(sent), |fastest| fastest.min(since(sent))));
        // Most of a large reply may have travelled before this request was sent.
        let first = self.arrivals.front().map_or(sent, |first| first.start.min(sent));
        let rate = self.arrived_bytes as f64 / since(first).as_secs_f64();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_near_the_end_of_a_large_reply_does_not_inflate_the_rate() {
        let start = Moment::now();
        let at = |millis| start.plus(Duration::from_millis(millis));
        let mut speed = LinkSpeed::default();
        speed.replied(1_000_000, at(0), at(1000));
        speed.replied(100, at(950), at(1010));
        assert!(speed.bytes_per_second(at(1010)) <= 1_000_000);
    }
}
