//! How long servers keep a session, derived from its committed writes.
//!
//! The leader expires a session that has been silent for its timeout. Followers report the activity of clients
//! when they reply to the leader's pings, every half tick. So a committed write alone does not show when the
//! leader last heard of the session. There are two bounds:
//!
//! * One commit: half of the timeout after it was sent. A tick is at most half of a timeout, so the
//!   leader has heard of the session recently enough.
//! * Three commits `a`, `b`, `c` over one connection, where `b` was sent at least half a tick and one second
//!   after the reply to `a`, and `c` after the reply to `b`: the whole timeout after `a` was sent. The leader
//!   has pinged the follower after `a` and before `b` was committed. The follower replied before it forwarded
//!   `c`, so the leader knew of `a` when it committed `c`.

use std::collections::VecDeque;
use std::time::Duration;

use super::moment::Moment;

/// How much later than every half tick a leader may ping its followers.
const MAX_PING_DELAY: Duration = Duration::from_secs(1);
/// The limit for remembered commits. They are spaced so that they cover one timeout.
const MAX_RECENT: u32 = 64;

#[derive(Clone, Copy, Debug)]
struct Commit {
    sent: Moment,
    replied: Moment,
}

/// The committed writes of a session, and what they prove.
#[derive(Debug)]
pub(crate) struct Commits {
    /// The shortest timeout that a server has granted.
    pub(crate) timeout: Duration,
    /// The servers' tick: half of the timeout unless configured.
    tick: Duration,
    /// When the latest write was sent.
    pub(crate) last_sent: Moment,
    /// The time until which servers keep the session.
    pub(crate) until: Moment,
    /// How often the session has lost its connection.
    pub(crate) interruptions: u64,
    /// The writes over the current connection, oldest first.
    recent: VecDeque<Commit>,
}

impl Commits {
    /// Commits of a session that was opened by a request sent at `opened`.
    pub(crate) fn new(timeout: Duration, opened: Moment) -> Self {
        let tick = timeout / 2;
        let until = opened.plus(timeout / 2);
        Commits {
            timeout,
            tick,
            last_sent: opened,
            until,
            interruptions: 0,
            recent: VecDeque::new(),
        }
    }

    pub(crate) fn set_tick(&mut self, tick: Duration) {
        self.tick = tick.min(self.timeout / 2);
    }

    /// Lowers the timeout. Servers count it from the request that resumed the session, sent at `sent`, so
    /// earlier proofs no longer hold.
    pub(crate) fn shorten_timeout(&mut self, timeout: Duration, sent: Moment) {
        self.timeout = self.timeout.min(timeout);
        self.set_tick(self.tick);
        self.until = self.until.min(sent.plus(self.timeout / 2));
    }

    /// Adds a write that was sent at `sent` and confirmed at `replied`.
    pub(crate) fn add(&mut self, sent: Moment, replied: Moment) {
        self.last_sent = self.last_sent.max(sent);
        self.until = self.until.max(sent.plus(self.timeout / 2));
        let min_spacing = self.timeout / MAX_RECENT;
        if self.recent.back().is_some_and(|last| sent < last.sent.plus(min_spacing)) {
            return;
        }
        // This commit is `c` in the module's description. `middle` is `b`, and `first` is `a`.
        let middle = self.recent.iter().rfind(|b| b.replied <= sent);
        let first = middle.and_then(|b| {
            let max_ping_interval = self.tick / 2 + MAX_PING_DELAY;
            self.recent.iter().rfind(|a| a.replied.plus(max_ping_interval) <= b.sent)
        });
        if let Some(first) = first {
            // Clock rates differ by less than 0.1 %.
            self.until = self.until.max(first.sent.plus(self.timeout - self.timeout / 1000));
        }
        self.recent.push_back(Commit { sent, replied });
        while self.recent.len() > MAX_RECENT as usize {
            self.recent.pop_front();
        }
    }

    /// Forgets the commits of this connection: later ones may use another server.
    pub(crate) fn disconnected(&mut self) {
        self.interruptions += 1;
        self.recent.clear();
    }

    /// Moves all commits `by` into the past, when a test advances the clock.
    pub(crate) fn advance(&mut self, by: Duration) {
        self.last_sent = self.last_sent.minus(by);
        self.until = self.until.minus(by);
        self.recent.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how long servers keep the session, in seconds after it was opened.
    ///
    /// `commits` are the seconds at which writes are sent. Each reply takes 100 ms.
    fn bound(tick: Option<u64>, commits: &[f64]) -> f64 {
        let start = Moment::now();
        let at = |seconds: f64| start.plus(Duration::from_secs_f64(seconds));
        let mut proof = Commits::new(Duration::from_secs(30), start);
        if let Some(tick) = tick {
            proof.set_tick(Duration::from_secs(tick));
        }
        for sent in commits {
            proof.add(at(*sent), at(sent + 0.1));
        }
        // `remaining` is never negative, so both times are moved into the future.
        let day = Duration::from_secs(86_400);
        let left = proof.until.plus(day).remaining().as_secs_f64() - day.as_secs_f64();
        let start = start.plus(day).remaining().as_secs_f64() - day.as_secs_f64();
        ((left - start) * 100.0).round() / 100.0
    }

    #[test]
    fn one_commit_proves_half_a_timeout() {
        assert_eq!(bound(None, &[]), 15.0);
        assert_eq!(bound(None, &[4.0]), 19.0);
        assert_eq!(bound(Some(2), &[4.0, 4.0, 4.0]), 19.0);
    }

    #[test]
    fn three_commits_with_a_ping_between_prove_the_whole_timeout_after_the_first() {
        // The second is sent 2.4 s after the first reply. Half a tick and one second are 2 s.
        assert_eq!(bound(Some(2), &[1.0, 3.5, 6.0]), 30.97);
        // 1.9 s are too short.
        assert_eq!(bound(Some(2), &[1.0, 3.0, 5.0]), 20.0);
    }

    #[test]
    fn the_third_commit_must_be_sent_after_the_reply_to_the_second() {
        let start = Moment::now();
        let at = |seconds: u64| start.plus(Duration::from_secs(seconds));
        let mut proof = Commits::new(Duration::from_secs(30), start);
        proof.set_tick(Duration::from_secs(2));
        proof.add(at(1), at(1));
        proof.add(at(5), at(7));
        proof.add(at(6), at(7));
        assert_eq!(proof.until, at(21));
    }

    #[test]
    fn without_a_known_tick_half_the_timeout_is_assumed() {
        assert_eq!(bound(None, &[1.0, 3.5, 6.0]), 21.0);
        let steady: Vec<f64> = (0..20).map(|n| f64::from(n) * 2.5).collect();
        // The three commits of the proof are sent at 35, 45 and 47.5 s.
        assert_eq!(bound(None, &steady), 64.97);
    }

    #[test]
    fn commits_of_another_connection_prove_nothing_together() {
        let start = Moment::now();
        let at = |seconds: u64| start.plus(Duration::from_secs(seconds));
        let mut proof = Commits::new(Duration::from_secs(30), start);
        proof.set_tick(Duration::from_secs(2));
        proof.add(at(1), at(1));
        proof.disconnected();
        proof.add(at(5), at(5));
        proof.add(at(9), at(9));
        assert_eq!(proof.until, at(24));
    }
}
