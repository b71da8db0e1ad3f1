//! The commits, requests and bytes of each role. `etc/docs/measurements.md` shows them for default sessions.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, LogEntry, OpKind};

use super::Role;
use crate::support::servers::proxy_to;
use crate::support::table::Table;

/// How long a role gets to start before its first window. Each further attempt adds as much.
const WARM_UP: Duration = Duration::from_secs(2);
/// How often a row is measured before it fails. A busy machine can delay a start or break a short session, but a
/// cost that recurs within a window shows in every attempt.
const ATTEMPTS: u32 = 8;

/// The commits of a session with a lease: 24 and one for the ends of the window, or fewer on a busy machine.
const RENEWALS: RangeInclusive<usize> = 1..=25;
const NONE: RangeInclusive<usize> = 0..=0;

/// The traffic of a client in a *window* of two session timeouts, which is a minute by default.
///
/// Requests include pings, and bytes are the payloads in both directions.
#[derive(Debug)]
struct Cost<T> {
    commits: T,
    requests: T,
    bytes: T,
}

type Limits = Cost<RangeInclusive<usize>>;

fn row(
    role: Role,
    commits: RangeInclusive<usize>,
    requests: RangeInclusive<usize>,
    bytes: RangeInclusive<usize>,
) -> (Role, Limits) {
    (role, Cost { commits, requests, bytes })
}

/// The limits for sessions of 4 s.
#[rustfmt::skip]
fn short_sessions() -> Vec<(Role, Limits)> {
    vec![
        //  role                    commits   requests  bytes
        row(Role::Session,          NONE,     1..=11,   1..=300),
        row(Role::OneOfTenCells,    NONE,     1..=11,   1..=300),
        row(Role::PidNode,          NONE,     1..=14,   1..=700),
        row(Role::Member,           NONE,     1..=14,   1..=700),
        row(Role::Registration,     NONE,     1..=14,   1..=700),
        row(Role::LockHolder,       RENEWALS, 1..=25,   1..=4_200),
        row(Role::Leader,           RENEWALS, 1..=25,   1..=4_200),
        row(Role::PermitHolder,     RENEWALS, 1..=25,   1..=4_200),
        row(Role::ShardHolder,      RENEWALS, 1..=31,   1..=4_500),
        row(Role::LockWaiter,       NONE,     1..=20,   1..=2_000),
        row(Role::Candidate,        NONE,     1..=20,   1..=2_000),
        row(Role::Observer,         NONE,     1..=11,   1..=300),
        row(Role::QueueWorker,      NONE,     1..=11,   1..=300),
        row(Role::TreeView,         NONE,     1..=17,   1..=1_200),
        row(Role::WildcardView,     NONE,     1..=17,   1..=1_200),
        row(Role::LiveValue,        NONE,     1..=17,   1..=1_200),
        row(Role::MemberList,       NONE,     1..=17,   1..=1_200),
        row(Role::Cache,            NONE,     1..=17,   1..=1_200),
        row(Role::Preload,          NONE,     1..=17,   1..=1_200),
        row(Role::RefreshedPreload, NONE,     1..=300,  1..=900_000),
        // It has no lease, and commits twice every 5 s.
        row(Role::Mirror,           1..=4,    1..=45,   1..=5_000),
    ]
}

/// The limits for default sessions, which also show the costs that have fixed periods.
#[rustfmt::skip]
fn default_sessions() -> Vec<(Role, Limits)> {
    vec![
        //  role                    commits   requests     bytes
        row(Role::PidNode,          NONE,     1..=14,      1..=700),
        row(Role::Member,           NONE,     1..=14,      1..=700),
        row(Role::Registration,     NONE,     1..=14,      1..=700),
        row(Role::LockHolder,       23..=25,  1..=25,      1..=4_200),
        row(Role::Observer,         NONE,     1..=25,      1..=2_500),
        row(Role::QueueWorker,      NONE,     1..=25,      1..=2_500),
        row(Role::TreeView,         NONE,     1..=24,      1..=2_000),
        row(Role::LiveValue,        NONE,     1..=24,      1..=2_000),
        row(Role::MemberList,       NONE,     1..=24,      1..=2_000),
        row(Role::Preload,          NONE,     1..=17,      1..=1_200),
        row(Role::RefreshedPreload, NONE,     1..=400,     4_000_000..=5_500_000),
        row(Role::Mirror,           22..=26,  1..=4_100,   1..=700_000),
    ]
}

impl Limits {
    fn allow(&self, cost: &Cost<usize>) -> bool {
        self.commits.contains(&cost.commits)
            && self.requests.contains(&cost.requests)
            && self.bytes.contains(&cost.bytes)
    }
}

/// Starts a client in `role` on a new server, and counts its traffic after `warm_up`.
async fn measure(role: Role, timeout: Duration, warm_up: Duration) -> zkcells::Result<Cost<usize>> {
    let server = Server::memory().bind("127.0.0.1:0").await?;
    let proxy = proxy_to(&server).await;
    let mut running = role.start(server.ensemble(), &proxy.addr(), timeout).await?;
    sleep(warm_up).await;
    proxy.clear_log();
    sleep(timeout * 2).await;
    let log = proxy.log();
    if running.has_stopped_waiting() {
        return Err(zkcells::ErrorKind::Aborted.into());
    }
    let commits = |it: &&LogEntry| it.is_request(OpKind::Write) || it.is_request(OpKind::Check);
    Ok(Cost {
        commits: log.iter().filter(commits).count(),
        requests: log.iter().filter(|it| it.direction == Direction::ToServer).count(),
        bytes: log.iter().map(|it| it.bytes).sum(),
    })
}

/// Measures `role` until its cost is within `limits`. Otherwise returns the results of all attempts.
async fn check(
    role: Role,
    timeout: Duration,
    limits: &Limits,
) -> Result<(), Vec<zkcells::Result<Cost<usize>>>> {
    let mut results = Vec::new();
    for attempt in 1..=ATTEMPTS {
        let cost = measure(role, timeout, WARM_UP * attempt).await;
        println!("{role:?}: {cost:?}");
        if cost.as_ref().is_ok_and(|cost| limits.allow(cost)) {
            return Ok(());
        }
        results.push(cost);
    }
    Err(results)
}

async fn check_all(rows: &[(Role, Limits)], timeout: Duration) {
    let results = join_all(rows.iter().map(|(role, limits)| check(*role, timeout, limits))).await;
    let mut table = Table::default();
    for ((role, limits), result) in rows.iter().zip(results) {
        if let Err(costs) = result {
            table.fail(role, costs, format!("{limits:?}"));
        }
    }
}

#[tokio::test]
async fn no_role_exceeds_its_commits_requests_or_bytes() {
    check_all(&short_sessions(), Duration::from_secs(4)).await;
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn no_role_exceeds_its_traffic_in_a_minute() {
        check_all(&default_sessions(), zkcells::SessionOptions::TIMEOUT).await;
    }
}
