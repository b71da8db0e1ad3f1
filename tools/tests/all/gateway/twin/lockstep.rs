//! Clients take turns, and each gets the same replies and events as its twin at a real server.
//!
//! Before its turn, a client polls a marker node until it sees the marker's latest version. Like a follower,
//! the gateway must then show all earlier changes. A `sync` would do that too, but would bypass the cache.
//!
//! With the read port, a direct client sends the writes of each turn after its other requests, on both sides.
//!
//! zxids and times are compared by their pattern only, and session ids by whether they are the client's own.

mod batches;

use std::collections::{HashMap, VecDeque};

use fastrand::Rng;
use zkcells::Stat;
use zkcells_wire::{MultiResult, Request, Response, WatchEvent};

use self::batches::{Batches, Role};
use super::client::{Client, Seen};
use super::site::{Cell, Port, Site};
use super::{share, stages};
use crate::support::random::random;
use crate::support::raw::{ALICE, Reply, add_auth, create, get, set, sync};
use crate::support::servers::{addrs, ask};
use crate::support::soon;

const CLIENTS: usize = 6;
/// How many requests are kept to explain a difference.
const LOG: usize = 3_000;

/// A frame in a form that is the same for both twins.
#[derive(Debug, PartialEq)]
enum Frame {
    Reply(Box<Request>, Reply),
    Event(WatchEvent),
}

/// The clients of one port.
struct Side {
    site: Site,
    clients: Vec<Client>,
    /// A reader that stays on the shared link.
    observer: Client,
    /// For each cell, the path of its marker and a direct client, which sets it and writes for the read port.
    markers: Vec<(String, Client)>,
    marker_version: i32,
    /// Numbers for the zxids of each cell, in the order in which they were seen.
    zxids: HashMap<(String, i64), i64>,
}

impl Side {
    async fn new(port: Port, cells: &[Cell]) -> Side {
        let site = Site::new(port, cells).await;
        let mut markers = Vec::new();
        for (cell, _) in cells {
            let mut direct = site.direct_client(cell).await;
            let nodes = ["marker", "public", "private"].map(|it| create(&format!("/{cell}/{it}")));
            direct.ask(&nodes).await;
            direct.ask(&[add_auth(ALICE)]).await;
            markers.push((format!("/{cell}/marker"), direct));
        }
        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            clients.push(site.client(number).await);
        }
        let observer = site.client(0).await;
        Side { site, clients, observer, markers, marker_version: 0, zxids: HashMap::new() }
    }

    /// Sets the markers, and waits until the shared links have seen that.
    async fn mark(&mut self) {
        self.marker_version += 1;
        for (path, direct) in &mut self.markers {
            direct.ask(&[set(path, "")]).await;
            poll(&mut self.observer, path, self.marker_version).await;
        }
    }

    /// Sends each of `writes` directly to its cell.
    async fn write(&mut self, writes: &[Request]) {
        for (marker, direct) in &mut self.markers {
            let is_own = |it: &&Request| it.path().map(cell_of) == Some(cell_of(marker));
            direct.ask(&writes.iter().filter(is_own).cloned().collect::<Vec<_>>()).await;
        }
    }

    /// Returns the events of a client up to the markers. Events of different cells have no order.
    async fn catch_up(&mut self, client: usize) -> Vec<WatchEvent> {
        let mut events = Vec::new();
        for (path, _) in &self.markers {
            events.extend(poll(&mut self.clients[client], path, self.marker_version).await);
        }
        events.sort_by_key(|event| cell_of(&event.path).to_owned());
        events
    }

    async fn ask(&mut self, client: usize, requests: &[Request]) -> Vec<Frame> {
        let session = self.clients[client].session.clone();
        let mut requests = requests.to_vec();
        for request in &mut requests {
            // The generator cannot know a zxid of this port.
            if let Request::SetWatches { relative_zxid: zxid @ i64::MAX, .. } = request {
                *zxid = session.last_zxid_seen;
                // The read port compares it with the shared link, which it lets catch up only after a reconnect.
                self.observer.ask(&[sync(&self.markers[0].0)]).await;
            }
        }
        let seen = self.clients[client].ask(&requests).await;
        seen.into_iter().map(|seen| self.simplify(seen, session.session_id)).collect()
    }

    fn simplify(&mut self, seen: Seen, session: i64) -> Frame {
        let mut call = match seen {
            Seen::Event(event, _) => return Frame::Event(event),
            Seen::Reply(call) => call,
        };
        if let Request::SetWatches { relative_zxid, .. }
        | Request::SetWatches2 { relative_zxid, .. } = &mut call.request
        {
            *relative_zxid = relative_zxid.signum();
        }
        let cell = cell_of(call.request.path().unwrap_or_default());
        for stat in call.reply.iter_mut().flat_map(sort_and_find_stats) {
            stat.ctime = 0;
            stat.mtime = 0;
            if stat.ephemeral_owner != 0 {
                stat.ephemeral_owner = if stat.ephemeral_owner == session { 1 } else { 2 };
            }
            for zxid in [&mut stat.czxid, &mut stat.mzxid, &mut stat.pzxid] {
                let next = self.zxids.len() as i64;
                *zxid = *self.zxids.entry((cell.into(), *zxid)).or_insert(next);
            }
        }
        Frame::Reply(call.request.into(), call.reply)
    }
}

fn cell_of(path: &str) -> &str {
    path.split('/').nth(1).unwrap_or_default()
}

/// Reads `path` until it has `version`. Returns the events that came meanwhile.
async fn poll(client: &mut Client, path: &str, version: i32) -> Vec<WatchEvent> {
    let mut events = Vec::new();
    let polling = async {
        loop {
            for seen in client.ask(&[get(path)]).await {
                match seen {
                    Seen::Event(event, _) => events.push(event),
                    Seen::Reply(call) => match call.reply {
                        Ok(Response::GetData { stat, .. }) if stat.version == version => return,
                        Ok(_) => {}
                        Err(err) => panic!("{path}: {err}"),
                    },
                }
            }
        }
    };
    soon("the marker", polling).await;
    events
}

/// Sorts the lists in `response` that have no order, and returns its stats.
fn sort_and_find_stats(response: &mut Response) -> Vec<&mut Stat> {
    match response {
        Response::GetChildren { children: names }
        | Response::GetChildren2 { children: names, .. }
        | Response::GetEphemerals { paths: names } => names.sort(),
        Response::WhoAmI { identities } => identities.sort_by_key(|it| format!("{it:?}")),
        Response::GetAcl { acl, .. } => acl.sort_by_key(|entry| format!("{entry:?}")),
        _ => {}
    }
    match response {
        Response::Exists { stat }
        | Response::GetData { stat, .. }
        | Response::GetChildren2 { stat, .. }
        | Response::GetAcl { stat, .. }
        | Response::SetData { stat }
        | Response::SetAcl { stat }
        | Response::Create2 { stat, .. }
        | Response::CreateContainer { stat, .. }
        | Response::CreateTtl { stat, .. } => vec![stat],
        Response::Multi { results: MultiResult(results) }
        | Response::MultiRead { results: MultiResult(results) } => {
            results.iter_mut().flatten().flat_map(sort_and_find_stats).collect()
        }
        _ => Vec::new(),
    }
}

/// Whether the order of events is defined. A session's ephemeral nodes are deleted in hash order.
#[derive(Clone, Copy, PartialEq)]
enum Order {
    Defined,
    Any,
}

/// What a run has covered.
#[derive(Debug, Default)]
struct Counts {
    requests: usize,
    requests_of_readers: usize,
    readers_turned_writers: usize,
    events: usize,
    reconnects: usize,
    closed_sessions: usize,
}

/// The same clients at a real server and at a port of the gateway.
struct Twins<'a> {
    real: Side,
    ours: Side,
    batches: Batches<'a>,
    roles: Vec<Role>,
    /// The clients that have not called `sync` since the latest `setACL`, which fires no event.
    unsynced: [bool; CLIENTS],
    log: VecDeque<(usize, Request)>,
    counts: &'a mut Counts,
}

impl Twins<'_> {
    async fn turn(&mut self) {
        let client = self.batches.rng.usize(..CLIENTS);
        self.mark().await;
        if !self.real.clients[client].is_connected() {
            self.reconnect(client).await;
        }
        self.catch_up(client, Order::Defined).await;
        if std::mem::take(&mut self.unsynced[client]) {
            let syncs = self.batches.cells.iter().map(|cell| sync(&format!("/{cell}")));
            self.ask(client, &syncs.collect::<Vec<_>>()).await;
        }
        let role = self.roles[client];
        let is_read_port = self.ours.site.port == Port::Read;
        let is_shared = is_read_port && !self.ours.clients[client].has_credentials();
        let requests = self.batches.next(role, is_shared);
        let (writes, own): (Vec<_>, Vec<_>) =
            requests.iter().cloned().partition(|it| is_read_port && it.is_transaction());
        self.ask(client, &own).await;
        tokio::join!(self.real.write(&writes), self.ours.write(&writes));
        if matches!(requests.last(), Some(Request::SetAcl { .. })) {
            self.unsynced = [true; CLIENTS];
        }
        self.roles[client] = role.next();
        match role {
            Role::Reader(0) => self.counts.readers_turned_writers += 1,
            Role::Reader(_) => self.counts.requests_of_readers += requests.len(),
            Role::Writer(0) => return self.replace(client).await,
            Role::Writer(_) => {}
        }
        // With several cells, a reconnect fires watches outside the client's main cell.
        if self.batches.cells.len() == 1 && self.batches.rng.u8(..8) == 0 {
            self.real.clients[client].disconnect();
            self.ours.clients[client].disconnect();
        }
    }

    async fn mark(&mut self) {
        tokio::join!(self.real.mark(), self.ours.mark());
    }

    async fn reconnect(&mut self, client: usize) {
        let for_real = self.real.clients[client].reconnect().await;
        let for_ours = self.ours.clients[client].reconnect().await;
        let expected = self.real.ask(client, &for_real).await;
        let found = self.ours.ask(client, &for_ours).await;
        self.compare(client, &expected, &found);
        // A `sync` holds for one connection, so the next may show an ACL version from before it.
        self.unsynced[client] = true;
        self.counts.reconnects += 1;
    }

    /// Closes a session, and opens another in its place.
    async fn replace(&mut self, client: usize) {
        self.catch_up_all(Order::Defined).await;
        let close = [Request::CloseSession {}];
        let mut expected = self.real.ask(client, &close).await;
        let mut found = self.ours.ask(client, &close).await;
        for frames in [&mut expected, &mut found] {
            frames.sort_by_key(|frame| format!("{frame:?}"));
        }
        self.compare(client, &expected, &found);
        let number = self.batches.rng.usize(..2);
        self.real.clients[client] = self.real.site.client(number).await;
        self.ours.clients[client] = self.ours.site.client(number).await;
        self.roles[client] = Role::random(self.batches.rng);
        // The cache may be older than the session.
        self.unsynced[client] = true;
        self.catch_up_all(Order::Any).await;
        self.counts.closed_sessions += 1;
    }

    async fn catch_up_all(&mut self, order: Order) {
        self.mark().await;
        for client in 0..CLIENTS {
            if self.real.clients[client].is_connected() {
                self.catch_up(client, order).await;
            }
        }
    }

    async fn catch_up(&mut self, client: usize, order: Order) {
        let both = tokio::join!(self.real.catch_up(client), self.ours.catch_up(client));
        let [expected, found] = [both.0, both.1].map(|mut events| {
            if order == Order::Any {
                events.sort_by_key(|event| (event.path.clone(), event.kind));
            }
            events.into_iter().map(Frame::Event).collect::<Vec<_>>()
        });
        self.compare(client, &expected, &found);
    }

    async fn ask(&mut self, client: usize, requests: &[Request]) {
        let (expected, found) =
            tokio::join!(self.real.ask(client, requests), self.ours.ask(client, requests));
        self.compare(client, &expected, &found);
    }

    fn compare(&mut self, client: usize, expected: &[Frame], found: &[Frame]) {
        let same = expected.iter().zip(found).take_while(|(one, other)| one == other).count();
        for frame in &expected[..same] {
            match frame {
                Frame::Reply(request, _) => {
                    self.counts.requests += 1;
                    self.log.push_back((client, (**request).clone()));
                }
                Frame::Event(_) => self.counts.events += 1,
            }
        }
        self.log.drain(..self.log.len().saturating_sub(LOG));
        if expected.len() == same && found.len() == same {
            return;
        }
        for frame in [expected.get(same), found.get(same)].into_iter().flatten() {
            self.explain(frame);
        }
        let [expected, found] = [expected, found].map(|all| &all[same..all.len().min(same + 3)]);
        let role = self.roles[client];
        let counts = &self.counts;
        panic!("client {client}, {role:?}, after {counts:?}\nreal: {expected:?}\nours: {found:?}");
    }

    /// Prints the latest requests for the path of `frame`.
    fn explain(&self, frame: &Frame) {
        let path = match frame {
            Frame::Reply(request, _) => request.path().unwrap_or_default(),
            Frame::Event(event) => &event.path,
        };
        println!("requests for {path}:");
        let lines = self.log.iter().map(|(client, it)| format!("client {client}: {it:?}"));
        let lines: Vec<_> = lines.filter(|line| line.contains(&format!("{path:?}"))).collect();
        println!("{}", lines[lines.len().saturating_sub(20)..].join("\n"));
    }
}

/// Sends `requests` requests to `port` and to a real server, and panics at the first difference.
async fn run(port: Port, names: &[&'static str], requests: usize) {
    let test = format!("twins, {port:?} port to {names:?}");
    let mut rng = random(&test);
    let mut counts = Counts::default();
    let cells: Vec<Cell> = names.iter().map(|name| (*name, addrs(name))).collect();
    for requests in stages(requests) {
        stage(port, &cells, requests, &mut rng, &mut counts).await;
    }
    println!("{test}: no difference, {counts:?}");
}

async fn stage(port: Port, cells: &[Cell], requests: usize, rng: &mut Rng, counts: &mut Counts) {
    let is_3_9 = ask(&cells[0].1, "srvr").await.contains("version: 3.9");
    let end = counts.requests + requests;
    let mut twins = Twins {
        real: Side::new(Port::Direct, cells).await,
        ours: Side::new(port, cells).await,
        roles: (0..CLIENTS).map(|_| Role::random(rng)).collect(),
        batches: Batches { rng, cells: cells.iter().map(|cell| cell.0).collect(), is_3_9 },
        unsynced: [false; CLIENTS],
        log: VecDeque::new(),
        counts,
    };
    while twins.counts.requests < end {
        twins.turn().await;
    }
    twins.catch_up_all(Order::Defined).await;
    twins.real.site.remove().await;
    twins.ours.site.remove().await;
}

#[tokio::test]
async fn the_read_port_responds_like_a_server() {
    run(Port::Read, &["nyc"], share(20)).await;
}

#[tokio::test]
async fn the_read_port_serves_two_cells_like_one_server() {
    run(Port::Read, &["nyc", "sjc"], share(15)).await;
}

#[tokio::test]
async fn a_cell_port_responds_like_a_server() {
    run(Port::Cell, &["sjc"], share(20)).await;
}

#[tokio::test]
async fn the_replies_of_a_real_server_do_not_depend_on_timing() {
    run(Port::Direct, &["sjc"], share(3)).await;
}
