//! `Top`: the busiest clients and paths of the last one to two seconds, in bounded memory.
//!
//! A full table keeps its largest rows by each measure, and forgets the others. So the figures of a row are lower
//! bounds, and exact for a row that has stayed among the largest.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use zkcells::Moment;

use crate::top::{MAX_ROWS, TopOrder, TopReport, TopRow};

/// How long one window collects. A report covers the current window and the one before.
pub(crate) const WINDOW: Duration = Duration::from_secs(1);

/// The maximum number of rows in a table.
const CAPACITY: usize = 1792;

/// What some requests have cost.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) requests: u64,
    pub(crate) bytes: u64,
    pub(crate) watches: u64,
    /// The sum and the maximum of the latencies, in microseconds.
    pub(crate) micros: u64,
    pub(crate) max_micros: u64,
}

impl Usage {
    fn add(&mut self, other: &Usage) {
        self.requests += other.requests;
        self.bytes += other.bytes;
        self.watches += other.watches;
        self.micros += other.micros;
        self.max_micros = self.max_micros.max(other.max_micros);
    }

    fn mean_micros(&self) -> u64 {
        self.micros / self.requests.max(1)
    }

    fn measures(&self) -> [u64; 4] {
        [self.requests, self.bytes, self.watches, self.mean_micros()]
    }

    fn to_row(self, name: String, seconds: f64) -> TopRow {
        let rate = |count: u64| (count as f64 / seconds * 10.0).round() / 10.0;
        TopRow {
            name,
            requests_per_second: rate(self.requests),
            bytes_per_second: rate(self.bytes),
            watches_per_second: rate(self.watches),
            mean_latency_ms: self.mean_micros() as f64 / 1000.0,
            max_latency_ms: self.max_micros as f64 / 1000.0,
            ..TopRow::default()
        }
    }
}

/// A usage, and the `V` that has most of its requests, by the majority vote of Boyer and Moore.
#[derive(Clone)]
struct Row<V> {
    usage: Usage,
    candidate: Option<V>,
    lead: u64,
}

impl<V> Default for Row<V> {
    fn default() -> Self {
        Row { usage: Usage::default(), candidate: None, lead: 0 }
    }
}

impl<V> Row<V> {
    fn vote<Q>(&mut self, choice: &Q, votes: u64)
    where
        Q: ToOwned<Owned = V> + PartialEq + ?Sized,
        V: Borrow<Q>,
    {
        match &mut self.candidate {
            Some(candidate) if (*candidate).borrow() == choice => self.lead += votes,
            Some(_) if self.lead >= votes => self.lead -= votes,
            Some(candidate) => {
                choice.clone_into(candidate);
                self.lead = votes - self.lead;
            }
            None => {
                self.candidate = Some(choice.to_owned());
                self.lead = votes;
            }
        }
    }
}

#[derive(Clone)]
struct Table<K, V>(HashMap<K, Row<V>>);

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Table(HashMap::new())
    }
}

impl<K: Eq + Hash + ToString, V: Clone + PartialEq + ToString> Table<K, V> {
    fn row(&mut self, key: K) -> &mut Row<V> {
        if self.0.len() >= CAPACITY {
            self.prune();
        }
        self.0.entry(key).or_default()
    }

    /// Keeps at most `MAX_ROWS` rows for each measure.
    fn prune(&mut self) {
        let mut all: Vec<_> = self.0.values().map(|row| row.usage.measures()).collect();
        // Invariant: `CAPACITY` exceeds `MAX_ROWS`, and there are four measures.
        let thresholds: [u64; 4] = std::array::from_fn(|measure| {
            let (_, first_dropped, _) =
                all.select_nth_unstable_by_key(MAX_ROWS, |it| std::cmp::Reverse(it[measure]));
            first_dropped[measure]
        });
        let is_large = |row: &Row<V>| {
            row.usage.measures().iter().zip(&thresholds).any(|(own, threshold)| own > threshold)
        };
        self.0.retain(|_, row| is_large(row));
    }

    /// Returns the rows of this table and of an `older` one, added up.
    fn merged(mut self, older: Self, seconds: f64) -> HashMap<K, TopRow> {
        for (key, old) in older.0 {
            let row = self.0.entry(key).or_default();
            row.usage.add(&old.usage);
            if let Some(candidate) = &old.candidate {
                row.vote(candidate, old.lead);
            }
        }
        let rows = self.0.into_iter().map(|(key, row)| {
            let busiest = row.candidate.as_ref().map(ToString::to_string);
            let row = TopRow { busiest, ..row.usage.to_row(key.to_string(), seconds) };
            (key, row)
        });
        rows.collect()
    }
}

#[derive(Clone)]
struct Window {
    start: Moment,
    total: Usage,
    clients: Table<IpAddr, String>,
    connections: Table<SocketAddr, String>,
    paths: Table<String, IpAddr>,
}

impl Window {
    fn new(start: Moment) -> Self {
        let (clients, connections, paths) = Default::default();
        Window { start, total: Usage::default(), clients, connections, paths }
    }
}

/// The present state of a connection.
pub(crate) struct OpenConnection {
    pub(crate) address: SocketAddr,
    pub(crate) session: i64,
    pub(crate) watches: usize,
    /// The number of its requests without a reply, and the age of the oldest, if that is a [`WINDOW`] or more.
    pub(crate) stalled: Option<(usize, Duration)>,
}

/// The statistics of `zk top`.
#[derive(Clone)]
pub(crate) struct Top {
    current: Window,
    previous: Window,
}

/// Adds the requests of one connection to a [`Top`].
pub(crate) struct TopEntry<'a> {
    address: IpAddr,
    total: &'a mut Usage,
    /// The rows of the client's IP address and of its connection.
    client_rows: [&'a mut Row<String>; 2],
    paths: &'a mut Table<String, IpAddr>,
}

impl TopEntry<'_> {
    /// Counts a handshake as a request without a path.
    pub(crate) fn add_handshake(&mut self) {
        self.add("", &Usage { requests: 1, ..Usage::default() });
    }

    /// Adds the cost of a request or an event. `path` is empty if it has none.
    pub(crate) fn add(&mut self, path: &str, usage: &Usage) {
        self.total.add(usage);
        self.client_rows.iter_mut().for_each(|row| row.usage.add(usage));
        if path.is_empty() {
            return;
        }
        self.client_rows.iter_mut().for_each(|row| row.vote(path, usage.requests));
        let row = match self.paths.0.get_mut(path) {
            Some(row) => row,
            None => self.paths.row(path.into()),
        };
        row.usage.add(usage);
        row.vote(&self.address, usage.requests);
    }
}

impl Top {
    pub(crate) fn new(now: Moment) -> Self {
        Top { current: Window::new(now), previous: Window::new(now.minus(WINDOW)) }
    }

    fn advance(&mut self, now: Moment) {
        if self.current.start.plus(WINDOW * 2) <= now {
            *self = Top::new(now);
        } else if self.current.start.plus(WINDOW) <= now {
            let next = Window::new(self.current.start.plus(WINDOW));
            self.previous = std::mem::replace(&mut self.current, next);
        }
    }

    pub(crate) fn entry(&mut self, client: SocketAddr, now: Moment) -> TopEntry<'_> {
        self.advance(now);
        let Window { total, clients, connections, paths, .. } = &mut self.current;
        let client_rows = [clients.row(client.ip()), connections.row(client)];
        TopEntry { address: client.ip(), total, client_rows, paths }
    }

    /// Returns the `limit` largest rows of each table.
    pub(crate) fn into_report(
        mut self,
        now: Moment,
        open: impl Iterator<Item = OpenConnection>,
        order: TopOrder,
        limit: usize,
    ) -> TopReport {
        self.advance(now);
        let Top { mut current, previous } = self;
        let seconds = now.duration_since(previous.start).as_secs_f64();
        current.total.add(&previous.total);
        let mut total = current.total.to_row("all".into(), seconds);
        let mut clients = current.clients.merged(previous.clients, seconds);
        let mut connections = current.connections.merged(previous.connections, seconds);
        for OpenConnection { address, session, watches, stalled } in open {
            // An idle client may hold the most watches, and requests are counted only with their replies.
            if (order == TopOrder::Watches && watches > 0) || stalled.is_some() {
                let idle = |name: String| TopRow { name, ..TopRow::default() };
                clients.entry(address.ip()).or_insert_with(|| idle(address.ip().to_string()));
                connections.entry(address).or_insert_with(|| idle(address.to_string()));
            }
            let mut connection = connections.get_mut(&address);
            if let Some(row) = &mut connection {
                row.session = Some(format!("{session:#x}"));
            }
            let rows = [Some(&mut total), clients.get_mut(&address.ip()), connection];
            for row in rows.into_iter().flatten() {
                *row.watches.get_or_insert(0) += watches;
                if let Some((count, age)) = stalled {
                    row.stalled += count;
                    row.max_latency_ms = row.max_latency_ms.max(age.as_millis() as f64);
                }
            }
        }
        let largest = |mut rows: Vec<TopRow>| {
            rows.sort_unstable_by(|a, b| {
                let by_rank = b.rank(order).partial_cmp(&a.rank(order));
                by_rank.unwrap_or(std::cmp::Ordering::Equal).then_with(|| a.name.cmp(&b.name))
            });
            rows.truncate(limit.min(MAX_ROWS));
            rows
        };
        TopReport {
            seconds,
            total,
            clients: largest(clients.into_values().collect()),
            connections: largest(connections.into_values().collect()),
            paths: largest(current.paths.merged(previous.paths, seconds).into_values().collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: Usage = Usage { requests: 1, bytes: 10, watches: 0, micros: 5, max_micros: 5 };

    fn client(number: u32) -> SocketAddr {
        (std::net::Ipv4Addr::from(number), 1).into()
    }

    fn report(top: &Top, now: Moment, order: TopOrder) -> TopReport {
        top.clone().into_report(now, std::iter::empty(), order, 10)
    }

    #[test]
    fn the_largest_rows_survive_any_number_of_small_ones() {
        let now = Moment::now();
        let mut top = Top::new(now);
        top.entry(client(2), now).add("/large", &Usage { bytes: 1 << 30, ..REQUEST });
        top.entry(client(3), now).add("/watched", &Usage { watches: 9, ..REQUEST });
        top.entry(client(4), now).add("/slow", &Usage { micros: 900, ..REQUEST });
        for number in 100..50_100 {
            top.entry(client(number), now).add(&format!("/once/{number}"), &REQUEST);
            if number % 100 == 0 {
                top.entry(client(1), now).add("/hot", &REQUEST);
            }
            let Window { clients, connections, paths, .. } = &top.current;
            assert!(clients.0.len().max(connections.0.len()).max(paths.0.len()) <= CAPACITY);
        }
        for (order, address, path) in [
            (TopOrder::Requests, "0.0.0.1", "/hot"),
            (TopOrder::Bytes, "0.0.0.2", "/large"),
            (TopOrder::Watches, "0.0.0.3", "/watched"),
            (TopOrder::Latency, "0.0.0.4", "/slow"),
        ] {
            let TopReport { clients, paths, .. } = report(&top, now, order);
            assert_eq!((&*clients[0].name, clients[0].busiest.as_deref()), (address, Some(path)));
            assert_eq!((&*paths[0].name, paths[0].busiest.as_deref()), (path, Some(address)));
        }
        assert_eq!(report(&top, now, TopOrder::Requests).paths[0].requests_per_second, 500.0);
    }

    #[test]
    fn a_report_has_the_rate_of_the_last_two_seconds_at_most() {
        let start = Moment::now();
        let mut top = Top::new(start);
        let at = |millis| start.plus(Duration::from_millis(millis));
        for millis in (0..5500).step_by(10) {
            let path = if millis % 30 == 0 { "/rare" } else { "/usual" };
            top.entry(client(1), at(millis)).add(path, &REQUEST);
        }
        let busy = report(&top, at(5500), TopOrder::Requests);
        assert_eq!((busy.seconds, busy.total.requests_per_second), (1.5, 100.0));
        assert_eq!(busy.clients[0].busiest.as_deref(), Some("/usual"));
        assert!(report(&top, at(7000), TopOrder::Requests).clients.is_empty());
    }
}
