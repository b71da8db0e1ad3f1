//! Clients run concurrently, some of them connected directly, and the checker verifies what they saw.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use futures::future::join_all;
use zkcells_testkit::proxy::FaultProxy;
use zkcells_wire::{MultiRequest, Request};

use super::checker::{CLOCK, DIR, History, NODES, SECRET, TOP, check, node_path};
use super::client::{Client, Seen};
use super::site::{Port, Site};
use super::{share, stages};
use crate::support::random::random;
use crate::support::raw::{ALICE, acl, add_auth, create, create_private, delete, get, set, sync};
use crate::support::servers::nyc;

/// The number of sessions that are open at the port at once.
const AT_THE_PORT: usize = 6;

/// Random requests for the nodes that the checker knows.
struct Workload {
    rng: Rng,
    may_write: bool,
}

impl Workload {
    fn node(&mut self) -> String {
        node_path(self.rng.usize(..NODES))
    }

    fn read(&mut self) -> Request {
        let path = self.node();
        let watch = self.rng.bool();
        match self.rng.u8(..40) {
            0 => sync(DIR),
            1 => get(SECRET),
            2..6 => {
                let list = Request::GetChildren { path: DIR.into(), watch: false };
                let reads = vec![get(&path), get(&self.node()), list, get(&self.node())];
                Request::MultiRead { ops: MultiRequest(reads) }
            }
            // The checker needs the stat of a watched node.
            6..8 => Request::GetChildren { path: DIR.into(), watch: false },
            8..12 => Request::GetChildren2 { path: DIR.into(), watch },
            12..22 => Request::Exists { path, watch },
            _ => Request::GetData { path, watch },
        }
    }

    fn change(&mut self, path: String) -> Request {
        let data = (self.rng.u8(..5) > 0).then(|| Bytes::from(self.rng.u32(..).to_string()));
        if self.rng.u8(..3) == 0 {
            return Request::Create2 { path, data, acl: acl("world", "anyone"), flags: 0 };
        }
        Request::SetData { path, data, version: -1 }
    }

    /// Returns a write whose reply has its zxid in a stat.
    fn write(&mut self) -> Request {
        if self.rng.bool() {
            let path = self.node();
            return self.change(path);
        }
        let mut ops = vec![set(CLOCK, "")];
        let count = self.rng.usize(1..4);
        for path in self.rng.choose_multiple(0..NODES, count).into_iter().map(node_path) {
            ops.push(if self.rng.u8(..4) == 0 { delete(&path) } else { self.change(path) });
        }
        Request::Multi { ops: MultiRequest(ops) }
    }

    fn any(&mut self) -> Request {
        match self.rng.u8(..100) {
            0..2 => add_auth(ALICE),
            2 => Request::AddWatch { path: TOP.into(), mode: 1 },
            3..30 if self.may_write => self.write(),
            _ => self.read(),
        }
    }

    fn batch(&mut self, request: fn(&mut Self) -> Request) -> Vec<Request> {
        (0..self.rng.usize(1..20)).map(|_| request(self)).collect()
    }

    /// Runs one session, which reads for a while and then does everything. Counts down `left`.
    async fn session(&mut self, mut client: Client, left: &Cell<usize>) -> Vec<Seen> {
        let reading =
            if self.rng.u8(..5) == 0 { self.rng.usize(50..200) } else { self.rng.usize(..8) };
        let mut seen = client.ask(&[get(SECRET)]).await;
        for turn in 0..reading + self.rng.usize(1..12) {
            let mut batch = Vec::new();
            if self.rng.u8(..15) == 0 {
                client.disconnect();
                batch = client.reconnect().await;
            }
            batch.extend(self.batch(if turn < reading { Self::read } else { Self::any }));
            seen.extend(client.ask(&batch).await);
            left.set(left.get().saturating_sub(batch.len()));
            if left.get() == 0 {
                break;
            }
        }
        // The `sync` proves that no event is missing.
        seen.extend(client.ask(&[sync(DIR), Request::CloseSession {}]).await);
        seen
    }
}

/// Opens one session after the other at the port, until no requests are left.
async fn at_the_port(site: &Site, rng: Rng, left: &Cell<usize>) -> Vec<History> {
    let mut workload = Workload { rng, may_write: site.port != Port::Read };
    let mut histories = Vec::new();
    while left.get() > 0 {
        let client = site.client(workload.rng.usize(..2)).await;
        let seen = workload.session(client, left).await;
        histories.push(History { seen, starts_on_shared_link: site.port == Port::Read });
    }
    histories
}

/// Writes past the port, until no requests are left.
async fn past_the_port(mut client: Client, rng: Rng, left: &Cell<usize>) -> Vec<History> {
    let mut workload = Workload { rng, may_write: true };
    let mut seen = Vec::new();
    while left.get() > 0 {
        seen.extend(client.ask(&[workload.write(), workload.write()]).await);
    }
    vec![History { seen, starts_on_shared_link: false }]
}

/// Returns the histories of all sessions, after `requests` requests to `port`.
async fn record(port: Port, servers: &str, requests: usize, rng: &mut Rng) -> Vec<History> {
    let site = Site::new(port, &[("nyc", servers.into())]).await;
    let nodes = [create(TOP), create(DIR), create(CLOCK), create_private(SECRET)];
    site.direct_client("nyc").await.ask(&nodes).await;
    site.client(0).await.ask(&[sync(DIR)]).await;
    let left = Cell::new(requests);
    let through = join_all((0..AT_THE_PORT).map(|_| at_the_port(&site, rng.fork(), &left)));
    let mut writers = vec![site.direct_client("nyc").await];
    if port == Port::Read {
        writers.push(site.cell_port_client().await);
    }
    let direct = join_all(writers.into_iter().map(|it| past_the_port(it, rng.fork(), &left)));
    let (through, direct) = tokio::join!(through, direct);
    site.remove().await;
    through.into_iter().chain(direct).flatten().collect()
}

async fn run(test: &str, port: Port, servers: &str, requests: usize) {
    let test = format!("{test}, {port:?} port");
    let mut rng = random(&test);
    let mut sessions = 0;
    let mut events = 0;
    for requests in stages(requests) {
        let histories = record(port, servers, requests, &mut rng).await;
        if let Err(violation) = check(&histories) {
            panic!("{test}: {violation}");
        }
        sessions += histories.len();
        let seen = histories.iter().flat_map(|history| &history.seen);
        events += seen.filter(|seen| matches!(seen, Seen::Event(..))).count();
    }
    println!("{test}: no violation, requests: {requests}, sessions: {sessions}, events: {events}");
}

#[tokio::test]
async fn the_read_port_keeps_the_rules() {
    run("histories", Port::Read, &nyc(), share(25)).await;
}

#[tokio::test]
async fn a_cell_port_keeps_the_rules() {
    run("histories", Port::Cell, &nyc(), share(20)).await;
}

#[tokio::test]
async fn a_real_server_keeps_the_rules() {
    run("control", Port::Direct, &nyc(), share(5)).await;
}

/// Returns the verdict on direct clients behind a proxy that has `fault` for 100 events.
async fn verdict_with(fault: impl Fn(&FaultProxy)) -> Result<(), String> {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    (0..100).for_each(|_| fault(&proxy));
    check(&record(Port::Direct, &proxy.addr(), 2_000, &mut random("faulty events")).await)
}

#[tokio::test]
async fn the_checker_catches_lost_events() {
    verdict_with(|proxy| proxy.late_event(Duration::from_secs(3600))).await.unwrap_err();
}

#[tokio::test]
async fn the_checker_catches_doubled_events() {
    verdict_with(FaultProxy::duplicate_event).await.unwrap_err();
}

/// On a busy machine, a follower that is held back can drop out of its quorum.
mod real_time {
    use tokio::time::sleep;
    use zkcells_testkit::servers::Ensemble;

    use super::*;

    /// Holds back one follower at a time, for up to 50 ms.
    async fn lag(ensemble: &Ensemble, followers: &[usize]) {
        let mut rng = random("lag");
        loop {
            let follower = followers[rng.usize(..followers.len())];
            ensemble.cut_from_peers(follower);
            sleep(Duration::from_millis(rng.u64(..50))).await;
            ensemble.join_peers(follower);
            sleep(Duration::from_millis(rng.u64(..30))).await;
        }
    }

    #[tokio::test]
    async fn all_ports_keep_the_rules_with_lagging_followers() {
        let ensemble = Ensemble::start(3).await.unwrap();
        let leader = ensemble.until_one_leads().await;
        let followers: Vec<usize> = (1..=3).filter(|server| *server != leader).collect();
        let servers: Vec<&str> = followers.iter().map(|server| ensemble.addr(*server)).collect();
        let servers = servers.join(",");
        let runs = async {
            run("control with lag", Port::Direct, &servers, share(2)).await;
            run("histories with lag", Port::Read, &servers, share(8)).await;
            run("histories with lag", Port::Cell, &servers, share(2)).await;
        };
        tokio::select! {
            () = runs => assert!(ensemble.held() > 0),
            () = lag(&ensemble, &followers) => {}
        }
    }
}
