//! `Rounds`: the dial loop of `ZkConn` and of the gateway's links, without I/O.
//!
//! A round tries the servers of a survey one by one. If one was silent, another round follows with a new survey: the
//! silent server may be a replaced leader, and the others may serve by now. Attempts get 1, 1, 2, 4, … times the first wait.
//!
//! A *survey* probes all addresses to find the candidates. [`Avoided`] explains why some servers are tried last.

use std::time::Duration;

use super::handshakes::MAX_WAIT;
use super::preference::Avoided;
use super::probed_server::ProbedServer;

/// The shortest time for an attempt in the first two rounds, in addition to its round trips.
pub(super) const FIRST_WAIT: Duration = Duration::from_secs(1);
/// The number of rounds of a dial that is repeated anyway.
const BRIEF_ROUNDS: u32 = 4;
/// The number of rounds in which an avoided server is skipped while a better one is silent.
const AVOIDING_ROUNDS: u32 = 2;

/// How long a dial keeps trying.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DialEffort {
    /// The caller dials again after a failure. So the dial ends after a round without silence or a rejection, or
    /// after four rounds.
    Brief,
    /// The caller has a deadline, and reports a failure to its client. Its first survey may be an old one. So the dial
    /// uses at least two surveys, and continues while a server is silent.
    Thorough,
}

/// What a dial does next.
pub(super) enum DialStep {
    /// Probe the servers, and pass the result to `surveyed`.
    Survey,
    /// Connect to `server`. Call `timed_out` if it is silent for `wait` and its round trips.
    Attempt { server: ProbedServer, wait: Duration },
}

/// The progress of one dial.
pub(super) struct Rounds {
    effort: DialEffort,
    avoided: Avoided,
    candidates: Vec<ProbedServer>,
    first_wait: Duration,
    surveys: u32,
    /// The current round, from 0.
    round: u32,
    /// The index of the next candidate.
    position: usize,
    /// Whether an attempt of this round has timed out, or was rejected.
    needs_another: bool,
    /// Whether the rest of this round skips avoided servers.
    is_avoiding: bool,
}

impl Rounds {
    /// Starts with the `candidates` of a first survey, in the order in which to try them.
    pub(super) fn new(effort: DialEffort, avoided: Avoided, candidates: Vec<ProbedServer>) -> Self {
        Rounds {
            effort,
            avoided,
            candidates,
            first_wait: FIRST_WAIT,
            surveys: 1,
            round: 0,
            position: 0,
            needs_another: false,
            is_avoiding: false,
        }
    }

    /// Gives the attempts of the first two rounds at least `wait`.
    pub(super) fn with_first_wait(mut self, wait: Duration) -> Self {
        self.first_wait = self.first_wait.max(wait);
        self
    }

    /// Returns the next step, given that all attempts so far have failed; `None` to give up.
    pub(super) fn next_step(&mut self) -> Option<DialStep> {
        while let Some(server) = self.candidates.get(self.position) {
            self.position += 1;
            if !(self.is_avoiding && self.avoided.contains(server)) {
                let factor = 2_u32.saturating_pow(self.round.saturating_sub(1));
                let wait = self.first_wait.saturating_mul(factor).min(MAX_WAIT);
                return Some(DialStep::Attempt { server: server.clone(), wait });
            }
        }
        // A single address may be a round-robin load balancer. If probes and attempts alternated, each attempt could
        // reach the same bad server. So every other round reuses the survey.
        let keeps_survey = self.candidates.len() == 1 && self.round.is_multiple_of(2);
        let continues = match self.effort {
            DialEffort::Brief => self.needs_another && self.round + 1 < BRIEF_ROUNDS,
            DialEffort::Thorough => self.needs_another || self.surveys < 2 || keeps_survey,
        };
        if !continues {
            return None;
        }
        self.round += 1;
        self.position = 0;
        self.needs_another = false;
        self.is_avoiding = false;
        if keeps_survey { self.next_step() } else { Some(DialStep::Survey) }
    }

    /// Takes the result of a new survey. Servers that the last round did not have come first.
    pub(super) fn surveyed(&mut self, mut candidates: Vec<ProbedServer>) {
        candidates.sort_by_key(|found| {
            let was_tried = self.candidates.iter().any(|tried| tried.address == found.address);
            (self.avoided.rank(found), was_tried)
        });
        self.candidates = candidates;
        self.surveys += 1;
    }

    /// Drops the server of the last attempt. Another round follows, because the survey may have missed slower servers.
    pub(super) fn rejected(&mut self) {
        // Invariant: `next_step` has just passed this candidate.
        self.position -= 1;
        self.candidates.remove(self.position);
        self.needs_another = true;
    }

    pub(super) fn timed_out(&mut self, server: &ProbedServer) {
        self.needs_another = true;
        self.is_avoiding |= self.round < AVOIDING_ROUNDS && !self.avoided.contains(server);
    }
}

#[cfg(test)]
mod tests {
    use super::DialEffort::{Brief, Thorough};
    use super::*;

    /// Returns one server for each letter.
    fn servers(hosts: &str) -> Vec<ProbedServer> {
        hosts
            .bytes()
            .map(|host| {
                ProbedServer::new(char::from(host).into(), ([127, 0, 0, host], 1).into(), None)
            })
            .collect()
    }

    /// Returns up to ten steps, such as `a2` for an attempt of 2 s. The server `s` is silent, and the others refuse.
    fn steps(mut rounds: Rounds, later_surveys: &str) -> String {
        let mut steps = Vec::new();
        while let Some(step) = rounds.next_step().filter(|_| steps.len() < 10) {
            match step {
                DialStep::Survey => {
                    rounds.surveyed(servers(later_surveys));
                    steps.push("survey".into());
                }
                DialStep::Attempt { server, wait } => {
                    if server.host == "s" {
                        rounds.timed_out(&server);
                    }
                    steps.push(format!("{}{}", server.host, wait.as_secs()));
                }
            }
        }
        steps.join(" ")
    }

    fn start(effort: DialEffort, hosts: &str) -> Rounds {
        Rounds::new(effort, Avoided::default(), servers(hosts))
    }

    #[test]
    fn refusals_end_a_thorough_dial_only_after_a_second_survey() {
        assert_eq!(steps(start(Brief, "ab"), "abc"), "a1 b1");
        assert_eq!(steps(start(Thorough, "ab"), "abc"), "a1 b1 survey c1 a1 b1");
        assert_eq!(steps(start(Thorough, ""), ""), "survey");
    }

    #[test]
    fn a_single_address_gets_two_attempts_between_probes() {
        assert_eq!(steps(start(Brief, "s"), "s"), "s1 s1 survey s2 s4");
        assert_eq!(steps(start(Thorough, "a"), "a"), "a1 a1 survey a2 a4");
        assert!(steps(start(Thorough, "s"), "s").starts_with("s1 s1 survey s2 s4 survey s8"));
    }

    #[test]
    fn an_avoided_server_waits_two_rounds_for_a_silent_one() {
        let mut avoided = Avoided::default();
        avoided.add(&servers("a")[0]);
        let rounds = Rounds::new(Brief, avoided, servers("sa"));
        assert_eq!(steps(rounds, "as"), "s1 survey s1 survey s2 a2 survey s4 a4");
    }
}
