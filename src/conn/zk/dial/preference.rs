//! `Preference`: the order in which to try the servers that have responded to a probe.
//!
//! The nearest servers come first, because an ensemble may span sites. Servers at about the same distance come in random
//! order, which spreads the clients.

use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;

use super::probed_server::ProbedServer;
use crate::model::Moment;

/// How much the probes of one site may differ, in addition to half of their time. A probe takes at least two round trips.
const PROBE_NOISE: Duration = Duration::from_millis(10);
/// How long a demoted server comes last. It covers the timeouts of a few other servers.
const DEMOTE_FOR: Duration = Duration::from_secs(30);
/// How long a server that may hold a write is avoided. A leader drops a silent follower after `syncLimit`,
/// usually 10 s.
const AVOID_FOR: Duration = Duration::from_secs(60);

/// The order of the servers of one ensemble.
#[derive(Default)]
pub(super) struct Preference {
    /// The demoted servers, most recent last, and when each demotion ends.
    demoted: Mutex<Vec<(SocketAddr, Moment)>>,
    /// The nearest servers of the last survey, with the times of their probes. The server in use is last.
    nearest: Mutex<Vec<(SocketAddr, Duration)>>,
}

impl Preference {
    /// Puts a server last that grants sessions but fails requests. If it is the nearest, each dial would return to it.
    pub(super) fn demote(&self, address: SocketAddr) {
        let mut demoted = self.demoted.lock();
        demoted.retain(|(known, until)| *known != address && !until.is_past());
        demoted.push((address, Moment::after(DEMOTE_FOR)));
        self.nearest.lock().retain(|(near, _)| *near != address);
    }

    /// Remembers the servers among the sorted `candidates` that are about as near as the nearest.
    ///
    /// Clearly nearer servers of an earlier survey stay ahead of them, because they may only have been restarting.
    pub(super) fn remember_nearest(&self, candidates: &[ProbedServer]) {
        let Some(fastest) = candidates.iter().map(|server| server.took).min() else { return };
        let mut nearest = self.nearest.lock();
        nearest.retain(|(near, took)| {
            same_distance(*took) < fastest && candidates.iter().all(|it| it.address != *near)
        });
        let found = candidates.iter().filter(|server| server.took <= same_distance(fastest));
        nearest.extend(found.map(|server| (server.address, server.took)));
    }

    /// Puts the server at `address` last among the nearest, because it may be down when its connection breaks.
    pub(super) fn note_connection(&self, address: SocketAddr) {
        self.nearest.lock().sort_by_key(|(near, _)| *near == address);
    }

    pub(super) fn nearest(&self) -> Vec<(SocketAddr, Duration)> {
        self.nearest.lock().clone()
    }

    /// Sorts `servers`, best first.
    pub(super) fn sort(&self, servers: &mut [ProbedServer]) {
        let took = |server: &ProbedServer| server.took;
        servers.sort_by_key(took);
        // Shuffle each group of servers at about the same distance.
        let mut rest = &mut *servers;
        while let Some(fastest) = rest.first().map(took) {
            let limit = same_distance(fastest);
            let count = rest.partition_point(|server| took(server) <= limit);
            let (nearest, others) = rest.split_at_mut(count);
            fastrand::shuffle(nearest);
            rest = others;
        }
        let demoted = self.demoted.lock();
        servers.sort_by_cached_key(|server| {
            demoted.iter().position(|(known, until)| *known == server.address && !until.is_past())
        });
    }
}

/// Returns the longest probe of a server that is about as far away as a server whose probe `took` this time.
fn same_distance(took: Duration) -> Duration {
    took + took / 2 + PROBE_NOISE
}

/// Servers that may still hold a write of the session, most recent last. They are tried only if others fail.
///
/// A follower that is cut off from its leader forwards its pending writes later. The leader rejects such a write,
/// because the session has moved. But if a request to resume the session follows it, the leader may handle that
/// request first, and then apply the write. ZooKeeper 3.8.0 does that.
#[derive(Clone, Default)]
pub(crate) struct Avoided(Vec<(ProbedServer, Moment)>);

impl Avoided {
    pub(crate) fn add(&mut self, server: &ProbedServer) {
        self.0.retain(|(known, until)| known.address != server.address && !until.is_past());
        self.0.push((server.clone(), Moment::after(AVOID_FOR)));
    }

    pub(super) fn contains(&self, server: &ProbedServer) -> bool {
        self.rank(server).0.is_some()
    }

    /// Sorts other hosts first. Then come other addresses of avoided hosts, which may be the same servers.
    ///
    /// The key has the positions of the server's address and of its host in this list. `None` sorts first.
    pub(super) fn rank(&self, server: &ProbedServer) -> (Option<usize>, Option<usize>) {
        let find = |is_same: &dyn Fn(&ProbedServer) -> bool| {
            self.0.iter().rposition(|(known, until)| is_same(known) && !until.is_past())
        };
        (find(&|known| known.address == server.address), find(&|known| known.host == server.host))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn address(millis: u16) -> SocketAddr {
        ([127, 0, 0, 1], millis).into()
    }

    /// Returns a server that is named by the milliseconds of its probe.
    fn server(millis: u16) -> ProbedServer {
        ProbedServer {
            took: Duration::from_millis(u64::from(millis)),
            ..ProbedServer::new(String::new(), address(millis), None)
        }
    }

    #[test]
    fn a_near_server_that_was_down_during_a_survey_is_tried_first_again() {
        let preference = Preference::default();
        preference.remember_nearest(&[1, 100, 110].map(server));
        preference.remember_nearest(&[100, 110].map(server));
        preference.note_connection(address(100));
        let ports: Vec<_> = preference.nearest().iter().map(|(near, _)| near.port()).collect();
        assert_eq!(ports, [1, 110, 100]);
    }

    /// Returns all orders that occur.
    fn orders(preference: &Preference, servers: [u16; 3]) -> Vec<[u16; 3]> {
        let mut seen = BTreeSet::new();
        for _ in 0..200 {
            let mut order = servers.map(server);
            preference.sort(&mut order);
            seen.insert(order.map(|server| server.address.port()));
        }
        seen.into_iter().collect()
    }

    #[test]
    fn nearer_sites_come_first_and_clients_spread_within_each() {
        let preference = Preference::default();
        assert_eq!(orders(&preference, [320, 1, 40]), [[1, 40, 320]]);
        assert_eq!(orders(&preference, [40, 8, 1]), [[1, 8, 40], [8, 1, 40]]);
        assert_eq!(orders(&preference, [130, 100, 1]), [[1, 100, 130], [1, 130, 100]]);
    }

    #[test]
    fn servers_that_fail_requests_take_turns_whatever_their_distance() {
        let preference = Preference::default();
        for (failing, next) in [(1, [40, 320, 1]), (40, [320, 1, 40]), (1, [320, 40, 1])] {
            preference.demote(address(failing));
            assert_eq!(orders(&preference, [1, 40, 320]), [next]);
        }
    }

    #[test]
    fn avoided_servers_come_last_and_other_addresses_of_their_hosts_before_them() {
        let server =
            |host: &str, port| ProbedServer::new(host.into(), ([127, 0, 0, 1], port).into(), None);
        let mut servers = [server("a", 1), server("b", 2), server("a", 3), server("c", 4)];
        let mut avoided = Avoided::default();
        [0, 1, 0].into_iter().for_each(|n| avoided.add(&servers[n]));
        servers.sort_by_key(|server| avoided.rank(server));
        assert_eq!(servers.map(|server| server.address.port()), [4, 3, 2, 1]);
    }
}
