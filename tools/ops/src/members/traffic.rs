//! `TrafficMeter`: the request rates of an ensemble's clients, from the counters that servers keep for each connection.

use std::collections::HashMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::join_all;
use serde::Serialize;
use tokio::time::Instant;

use super::judge::NO_SERVER;
use super::observed::parse;
use super::roster::Roster;
use super::survey::survey;
use super::words::{Connection, Prober};
use crate::model::text::counted;
use crate::model::{CheckOptions, Role, Target};

/// The traffic of one connection between two samples.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ClientTraffic {
    /// The client's `ip:port`.
    pub client: String,
    /// Its IP address.
    pub ip: String,
    /// The session id, in hexadecimal.
    pub session: String,
    /// The address of the server.
    pub server: String,
    /// The rate of requests, pings included.
    pub requests_per_second: f64,
    /// The requests that wait for a reply now.
    pub queued: u64,
    /// The mean latency since the connection was opened, in milliseconds.
    pub mean_latency_ms: u64,
    /// ZooKeeper's abbreviation of the last operation, such as `GETD`.
    pub last_operation: String,
}

/// The traffic of an ensemble between two samples.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Traffic {
    /// The rate of all requests. It includes connections that have closed since the last sample, which no row has.
    pub requests_per_second: f64,
    /// The connections that are open now.
    pub connections: Vec<ClientTraffic>,
    /// Why some members are not included.
    pub unchecked: Vec<String>,
}

/// The counters of one server.
struct Sample {
    time: Instant,
    received: Option<u64>,
    /// The number of connections on all its ports.
    open: u64,
    connections: Vec<Connection>,
}

struct MeteredServer {
    address: String,
    prober: Arc<Prober>,
    last: Option<Sample>,
}

/// Measures which clients keep an ensemble busy. It needs the four-letter word `cons`, or the admin server.
///
/// `cons` lists either the plain or the TLS port of a server, whereas the admin server lists both.
///
/// ```no_run
/// # async fn busiest(target: &zkcells_ops::Target) -> Result<(), String> {
/// let mut meter = zkcells_ops::TrafficMeter::start(target, &Default::default()).await?;
/// tokio::time::sleep(std::time::Duration::from_secs(1)).await;
/// println!("{:?}", meter.sample().await.connections);
/// # Ok(()) }
/// ```
pub struct TrafficMeter {
    servers: Vec<MeteredServer>,
    /// The members that cannot be sampled.
    unchecked: Vec<String>,
}

impl TrafficMeter {
    /// Finds the members of `target`, and takes the first sample.
    ///
    /// # Errors
    ///
    /// Why no member shows its connections, in one line.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, its sessions expire.
    pub async fn start(target: &Target, options: &CheckOptions) -> Result<TrafficMeter, String> {
        target.hosts().ok_or("a cell in memory has no servers")?;
        let surveyed = survey(target, options).await;
        let mut meter = TrafficMeter { servers: Vec::new(), unchecked: Vec::new() };
        let roster = Roster::of(&surveyed.survey);
        if let Some(problem) = roster.balancer_problem() {
            return Err(problem);
        }
        for row in &roster.rows {
            let prober = row.survey_index().and_then(|index| surveyed.probers.get(index)?.clone());
            match prober.zip(row.status.address.clone()) {
                _ if row.status.role == Some(Role::Gateway) => {
                    return Err(
                        "the address belongs to a gateway; pass its --http address to zk top --gateway-url"
                            .into(),
                    );
                }
                // A member that is down now may recover, and one under too much load may not commit in time.
                Some((prober, address)) => {
                    meter.servers.push(MeteredServer { address, prober, last: None })
                }
                None => meter.unchecked.push(row.status.with_problem()),
            }
        }
        let first = meter.sample().await;
        if meter.servers.iter().all(|server| server.last.is_none()) {
            return Err(first.unchecked.into_iter().next_back().unwrap_or(NO_SERVER.into()));
        }
        Ok(meter)
    }

    /// Returns the traffic since the last sample.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the next sample covers its time, too.
    pub async fn sample(&mut self) -> Traffic {
        let samples = join_all(self.servers.iter().map(|server| read(&server.prober))).await;
        let mut traffic = Traffic { unchecked: self.unchecked.clone(), ..Traffic::default() };
        for (server, sample) in self.servers.iter_mut().zip(samples) {
            match (&server.last, &sample) {
                (Some(before), Ok(now)) => add(&mut traffic, &server.address, before, now),
                (None, Ok(_)) => traffic.unchecked.push(format!(
                    "{}: there is no earlier sample to compare with",
                    server.address
                )),
                (_, Err(why)) => traffic.unchecked.push(format!("{}: {why}", server.address)),
            }
            server.last = sample.ok();
        }
        traffic
    }
}

impl std::fmt::Debug for TrafficMeter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TrafficMeter").finish_non_exhaustive()
    }
}

async fn read(prober: &Prober) -> Result<Sample, &'static str> {
    // A frozen server fails `srvr` soon, whereas the list of connections has a long timeout.
    let srvr = async {
        let reply = prober.srvr().await;
        parse(&reply).mode.ok_or("it does not serve, or does not reply")?;
        Ok(reply)
    };
    let (srvr, connections) = futures::try_join!(srvr, prober.connections().map(Ok::<_, &str>))?;
    let srvr = parse(&srvr);
    if prober.take_timeout() && connections.is_none() {
        return Err("it has not listed its connections in time");
    }
    let connections = connections.ok_or(
        "it does not list its connections; add cons to 4lw.commands.whitelist and restart the server, or use zk top --admin-port",
    )?;
    Ok(Sample {
        time: Instant::now(),
        received: srvr.received,
        open: srvr.connections.unwrap_or_default(),
        connections,
    })
}

fn add(traffic: &mut Traffic, server: &str, before: &Sample, now: &Sample) {
    let seconds = (now.time - before.time).as_secs_f64().max(0.001);
    // A counter that has fallen was reset, and a new connection has no earlier count.
    let rate = |earlier: Option<u64>, later: u64| {
        let count = earlier.and_then(|earlier| later.checked_sub(earlier)).unwrap_or(later);
        (count as f64 / seconds * 10.0).round() / 10.0
    };
    let earlier: HashMap<_, _> =
        before.connections.iter().map(|it| ((&it.client, it.session), it.received)).collect();
    traffic.requests_per_second += rate(before.received, now.received.unwrap_or_default());
    // The two requests of this sample are connections, too.
    if let missing @ 1.. = now.open.saturating_sub(now.connections.len() as u64 + 2) {
        traffic.unchecked.push(format!(
            "{server}: it does not list {}; they have no session yet, or use its other port, which only zk top --admin-port shows",
            counted(missing, "connection")
        ));
    }
    traffic.connections.extend(now.connections.iter().map(|it| ClientTraffic {
        client: it.client.clone(),
        ip: it.ip().into(),
        session: format!("{:#x}", it.session),
        server: server.into(),
        requests_per_second: rate(earlier.get(&(&it.client, it.session)).copied(), it.received),
        queued: it.queued,
        mean_latency_ms: it.mean_latency_ms,
        last_operation: it.last_operation.clone(),
    }));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn rates_come_from_the_growth_of_counters_that_may_be_new_or_reset() {
        let start = Instant::now();
        let sample = |seconds, counts: &[u64]| {
            let connection = |(session, received): (i64, &u64)| Connection {
                session,
                received: *received,
                ..Connection::default()
            };
            let connections = (0..).zip(counts).map(connection).collect();
            Sample {
                time: start + Duration::from_secs(seconds),
                received: Some(100 * seconds),
                open: 0,
                connections,
            }
        };
        let mut traffic = Traffic::default();
        add(&mut traffic, "zk1:2181", &sample(1, &[9000, 500]), &sample(3, &[9002, 40, 60]));
        let rates: Vec<_> = traffic.connections.iter().map(|it| it.requests_per_second).collect();
        assert_eq!((traffic.requests_per_second, rates), (100.0, vec![1.0, 20.0, 30.0]));
    }
}
