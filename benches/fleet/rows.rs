//! The rows of the table, measured for one library in its network namespace.

use std::time::{Duration, Instant};

use futures::future::{OptionFuture, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use zkcells::{Conn as _, ConnExt as _, Mode, ZkConn, tree};
use zkcells_testkit::servers::Ensemble;

use crate::clients::Kind;
use crate::kernel::{self, WakeUps};
use crate::proxies::Proxies;
use crate::servers::{self, SESSION_TIMEOUT};
use crate::side::{Failure, Side};

const MEMBERS: u32 = 100;
const PRELOADS: u32 = 3;
const PRELOADED_NODES: u64 = 1000;
const NODE_BYTES: usize = 100;

const MINUTE: Duration = Duration::from_secs(60);
/// How long new clients run before they count as idle.
const WARM_UP: Duration = Duration::from_secs(12);
/// How long connections are refused. All sessions expire meanwhile.
const REFUSALS: Duration = Duration::from_secs(40);
/// The time limit for members to join again.
const REJOIN_LIMIT: Duration = Duration::from_secs(180);
/// How often to count the members meanwhile.
const REJOIN_POLL: Duration = Duration::from_millis(50);

/// The first port of the proxies. The network namespace has no other users.
const PORT: u16 = 2181;
/// The first port of a second set of proxies.
const OTHER_PORT: u16 = 2191;

/// A situation that has one or more figures.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Row {
    Idle,
    Preload,
    WakeUps,
    Stall,
    Restart,
    Refusals,
}

impl Row {
    /// Returns the rows whose names contain any of `words`; all rows if there are no words.
    pub(crate) fn select(words: &[&str]) -> Vec<Row> {
        let mut rows = vec![
            ("idle", Row::Idle),
            ("preload", Row::Preload),
            ("wake-ups", Row::WakeUps),
            ("stall", Row::Stall),
            ("restart", Row::Restart),
            ("refusals", Row::Refusals),
        ];
        rows.retain(|(name, _)| words.is_empty() || words.iter().any(|word| name.contains(word)));
        rows.into_iter().map(|(_, row)| row).collect()
    }
}

/// One library's value in a line of the table.
#[derive(Serialize, Deserialize)]
pub(crate) struct Figure {
    pub(crate) title: String,
    pub(crate) value: f64,
    /// Whether less is better. Other figures only describe the conditions, and get no ratio.
    pub(crate) is_cost: bool,
}

type Figures = Vec<Figure>;

/// The results of one library.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) version: String,
    pub(crate) figures: Figures,
}

/// A process with clients. Dropping it kills the process.
struct ClientProcess {
    _side: Side,
    pid: u64,
}

/// A library, and the ensemble that only its clients use.
pub(crate) struct Library {
    name: &'static str,
    line: String,
    ensemble: Ensemble,
}

impl Library {
    /// Starts an ensemble for the library whose client processes have the command line `line`.
    pub(crate) async fn start(name: &'static str, line: &str) -> Result<Library, Failure> {
        Ok(Library { name, line: line.to_owned(), ensemble: servers::start().await? })
    }

    /// Measures `rows`.
    pub(crate) async fn measure(&self, rows: &[Row]) -> Result<Report, Failure> {
        let version = Side::start(self.name, &self.line, &self.ensemble.addrs()).await?.version;
        let mut figures = Figures::new();
        // This row is first, because the expiries of other rows' sessions are commits, too.
        if rows.contains(&Row::Idle) {
            figures.extend(self.idle().await?);
        }
        // These two rows share no counter, so they share their minute.
        let (preload, wake_ups) = tokio::join!(
            OptionFuture::from(rows.contains(&Row::Preload).then(|| self.preload())),
            OptionFuture::from(rows.contains(&Row::WakeUps).then(|| self.wake_ups())),
        );
        figures.extend(preload.transpose()?.unwrap_or_default());
        figures.extend(wake_ups.transpose()?.unwrap_or_default());
        if rows.contains(&Row::Stall) {
            figures.extend(self.stall().await?);
        }
        if rows.contains(&Row::Restart) {
            figures.extend(self.restart().await?);
        }
        if rows.contains(&Row::Refusals) {
            figures.extend(self.refusals().await?);
        }
        Ok(Report { version, figures })
    }

    /// Counts the commits and the traffic of members in a minute.
    async fn idle(&self) -> Result<Figures, Failure> {
        let proxies = Proxies::start(&self.ensemble, PORT).await?;
        let members = self.start_members(&proxies, "/idle").await?;
        sleep(WARM_UP).await;
        proxies.take_traffic();
        let commits = servers::count_commits(&self.ensemble, MINUTE).await?;
        let traffic = proxies.take_traffic();
        proxies.check_sessions(MEMBERS)?;
        // A cache watches its whole cell, so the next row would count the events of these members' expiries.
        drop(members);
        sleep(servers::EXPIRY).await;
        Ok(vec![
            average("idle member: commits a minute", commits as f64, MEMBERS),
            average("idle member: requests a minute", traffic.requests as f64, MEMBERS),
            average("idle member: kB a minute", traffic.bytes as f64 / 1e3, MEMBERS),
        ])
    }

    /// Counts the traffic of caches of a subtree that does not change, in a minute.
    async fn preload(&self) -> Result<Figures, Failure> {
        let path = "/preload";
        let conn = self.connect().await?;
        tree::ensure_path(&conn, path).await?;
        let creates = (0..PRELOADED_NODES).map(async |n| {
            conn.create(format!("{path}/node-{n}"), [b'x'; NODE_BYTES], Mode::Persistent).await
        });
        try_join_all(creates).await?;
        conn.close().await?;

        let proxies = Proxies::start(&self.ensemble, PORT).await?;
        let _caches = self.start_clients(&proxies.addrs(), Kind::Preload, path, PRELOADS).await?;
        sleep(WARM_UP).await;
        if proxies.take_traffic().bytes < u64::from(PRELOADS) * PRELOADED_NODES * NODE_BYTES as u64
        {
            return Err("the caches have not loaded the subtree".into());
        }
        sleep(MINUTE).await;
        let traffic = proxies.take_traffic();
        proxies.check_sessions(PRELOADS)?;
        Ok(vec![
            average("idle preload: requests a minute", traffic.requests as f64, PRELOADS),
            average("idle preload: kB a minute", traffic.bytes as f64 / 1e3, PRELOADS),
        ])
    }

    /// Counts the wake-ups that one client adds to a process in a minute. A JVM also wakes up without any client.
    async fn wake_ups(&self) -> Result<Figures, Failure> {
        let (member, session, baseline) = tokio::try_join!(
            self.count_wake_ups(Kind::Member, 1),
            self.count_wake_ups(Kind::Session, 1),
            self.count_wake_ups(Kind::Session, 0),
        )?;
        Ok(vec![
            condition("wake-ups a minute: a process without clients", baseline),
            cost("wake-ups a minute: added by a plain session", session - baseline),
            cost("wake-ups a minute: added by a member", member - baseline),
        ])
    }

    /// Returns the wake-ups of a process with `count` clients in a minute.
    async fn count_wake_ups(&self, kind: Kind, count: u32) -> Result<f64, Failure> {
        let process = self.start_clients(&self.ensemble.addrs(), kind, "/wake-ups", count).await?;
        sleep(WARM_UP).await;
        let before = WakeUps::read(process.pid)?;
        sleep(MINUTE).await;
        Ok(WakeUps::read(process.pid)?.since(&before) as f64)
    }

    /// Counts the connections that members open during and shortly after a stall of the leader.
    ///
    /// Both groups of members know all servers, but one group cannot reach the leader while it joins.
    async fn stall(&self) -> Result<Figures, Failure> {
        let leader = self.ensemble.until_one_leads().await;
        let anywhere = Proxies::start(&self.ensemble, PORT).await?;
        let on_followers = Proxies::start(&self.ensemble, OTHER_PORT).await?;
        on_followers.of(leader).refuse();
        let _members = tokio::try_join!(
            self.start_members(&anywhere, "/stall-anywhere"),
            self.start_members(&on_followers, "/stall-on-followers"),
        )?;
        on_followers.of(leader).accept();
        sleep(WARM_UP).await;
        anywhere.check_sessions(MEMBERS)?;
        on_followers.check_sessions(MEMBERS)?;
        if !on_followers.of(self.ensemble.until_one_leads().await).sessions().is_empty() {
            return Err("members have moved to the leader before its stall".into());
        }

        let share_on_leader = anywhere.of(leader).sessions().len() as f64 / f64::from(MEMBERS);
        let anywhere_before = anywhere.opened();
        let on_followers_before = on_followers.opened();
        servers::stall_leader(&self.ensemble).await?;
        let opened_anywhere = (anywhere.opened() - anywhere_before) as f64;
        let opened_on_followers = (on_followers.opened() - on_followers_before) as f64;
        Ok(vec![
            average("stall: connections of a member on a follower", opened_on_followers, MEMBERS),
            average("stall: connections of a member on any server", opened_anywhere, MEMBERS),
            condition("stall: share of the latter on the leader", share_on_leader),
        ])
    }

    /// Counts the connections that members open in a rolling restart, and the sessions that end.
    async fn restart(&self) -> Result<Figures, Failure> {
        let proxies = Proxies::start(&self.ensemble, PORT).await?;
        let _members = self.start_members(&proxies, "/restart").await?;
        sleep(WARM_UP).await;
        proxies.check_sessions(MEMBERS)?;
        let sessions = proxies.sessions();
        let before = proxies.opened();
        servers::restart_in_turn(&self.ensemble).await;
        let opened = (proxies.opened() - before) as f64;
        let lost = sessions.difference(&proxies.sessions()).count();
        Ok(vec![
            average("rolling restart: connections of a member", opened, MEMBERS),
            average("rolling restart: sessions lost", lost as f64, MEMBERS),
        ])
    }

    /// Counts the attempts of members while nothing listens at their addresses, and the time until all have rejoined.
    async fn refusals(&self) -> Result<Figures, Failure> {
        let path = "/refusals";
        let proxies = Proxies::start(&self.ensemble, PORT).await?;
        let _members = self.start_members(&proxies, path).await?;
        let observer = self.connect().await?;
        sleep(WARM_UP).await;
        proxies.check_sessions(MEMBERS)?;

        let before = kernel::failed_connects()?;
        drop(proxies);
        sleep(REFUSALS).await;
        let attempts = kernel::failed_connects()? - before;
        if observer.get(path).await?.stat.num_children != 0 {
            return Err("some sessions have not expired during the refusals".into());
        }

        let _proxies = Proxies::start(&self.ensemble, PORT).await?;
        let start = Instant::now();
        let rejoined = timeout(REJOIN_LIMIT, until_all_joined(&observer, path)).await;
        rejoined.map_err(|_| format!("members are still missing after {REJOIN_LIMIT:?}"))??;
        Ok(vec![
            average("refusals: connection attempts of a member", attempts as f64, MEMBERS),
            cost("refusals: seconds until all have rejoined", start.elapsed().as_secs_f64()),
        ])
    }

    /// Starts a process with the members of a new group at `path`.
    async fn start_members(&self, proxies: &Proxies, path: &str) -> Result<ClientProcess, Failure> {
        // Curator would create a container, which servers delete when it is empty.
        let conn = self.connect().await?;
        tree::ensure_path(&conn, path).await?;
        conn.close().await?;
        self.start_clients(&proxies.addrs(), Kind::Member, path, MEMBERS).await
    }

    /// Starts a process with `count` clients. Members join over one session timeout, so their timers are out of phase.
    async fn start_clients(
        &self,
        servers: &str,
        kind: Kind,
        path: &str,
        count: u32,
    ) -> Result<ClientProcess, Failure> {
        let spread = if matches!(kind, Kind::Member) { SESSION_TIMEOUT } else { Duration::ZERO };
        let mut side = Side::start(self.name, &self.line, servers).await?;
        let reply =
            side.ask(&format!("fleet {kind:?} {path} {count} {}", spread.as_millis())).await?;
        let pid = reply["pid"].as_u64().ok_or_else(|| format!("no pid in {reply}"))?;
        Ok(ClientProcess { _side: side, pid })
    }

    /// Opens a session that passes no proxy.
    async fn connect(&self) -> Result<ZkConn, Failure> {
        servers::connect(&self.ensemble.addrs()).await
    }
}

/// Waits until the group at `path` has all its members.
async fn until_all_joined(conn: &ZkConn, path: &str) -> Result<(), Failure> {
    while i64::from(conn.get(path).await?.stat.num_children) < i64::from(MEMBERS) {
        sleep(REJOIN_POLL).await;
    }
    Ok(())
}

/// Returns the cost of each of `clients`, which have `total` together.
fn average(title: &str, total: f64, clients: u32) -> Figure {
    cost(title, total / f64::from(clients))
}

fn cost(title: &str, value: f64) -> Figure {
    Figure { title: title.to_owned(), value, is_cost: true }
}

fn condition(title: &str, value: f64) -> Figure {
    Figure { title: title.to_owned(), value, is_cost: false }
}
