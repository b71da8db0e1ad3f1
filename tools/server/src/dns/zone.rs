//! `Zone`: answers DNS queries for one domain from an in-memory index of service names.
//!
//! One `TreeView` per cell keeps the index current. `Dns` and `zk pdns` provide the transport.

use std::collections::HashSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{Level, warn};
use zkcells::internal::naming::is_label;
use zkcells::internal::{telemetry, wall_clock};
use zkcells::naming::ServiceEntry;
use zkcells::view::{Change, State, TreeView, ViewOptions};
use zkcells::{Cells, Conn, Error, ErrorKind, Moment, Result, ZkPath};

use super::index::{Index, UnreadableNames};

/// The TTL in seconds of a record, unless its entry has one.
const TTL: u32 = 5;

/// A DNS zone whose records come from ZooKeeper nodes. Clones share their state.
///
/// The zone follows its nodes in all cells, so a query needs no request to a server. Names are
/// case-insensitive. The records of an answer are in random order.
///
/// A name whose entries have only host names is a CNAME: each answer picks one host of the lowest priority.
/// If some entries have addresses, A and AAAA answers have only those, because the zone resolves no host
/// names. SRV answers have all entries.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::sync::Arc;
/// use zkcells::naming::{self, Service, ServiceEntry};
/// use zkcells::{Cells, MetaConn, Version};
/// use zkcells_server::dns::{Answer, Kind, RecordData, Zone, ZoneOptions};
/// let cells = Cells::builder().cell("nyc", "memory:").build()?;
/// let conn = Arc::new(MetaConn::new(cells.clone()));
/// let web = Service::from([ServiceEntry::address("10.0.0.1".parse().unwrap())]);
/// naming::write(&conn, "/zk/nyc/zkns/web", &web, Version::Any).await?;
/// let zone = Zone::new(conn, &cells, "zk.example", "/zk/*/zkns", ZoneOptions::default())?;
/// zone.ready().await;
/// let Answer::Records(found) = zone.answer("WEB.zk.example", Kind::A) else { panic!() };
/// assert_eq!(found[0].data, RecordData::A([10, 0, 0, 1].into()));
/// assert_eq!(zone.answer("none.zk.example", Kind::A), Answer::NoName);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Zone(Arc<ZoneTasks>);

/// Owns the views and update tasks of a zone. Dropping it aborts the tasks.
struct ZoneTasks {
    shared: Arc<ZoneData>,
    views: Vec<TreeView>,
    _tasks: JoinSet<()>,
}

/// Applies the changes of one cell. When it is dropped, as with its runtime, the entries of that cell begin to age.
struct CellFollower {
    shared: Arc<ZoneData>,
    cell: usize,
    root: ZkPath,
    view: TreeView,
}

impl CellFollower {
    fn apply(&self, change: Change) {
        self.shared.apply(self.cell, &self.root, &self.view, change);
    }
}

impl Drop for CellFollower {
    fn drop(&mut self) {
        self.apply(Change::State(self.root.clone(), State::Down(None)));
    }
}

/// The state shared by queries and update tasks.
struct ZoneData {
    /// In lower case, without dots at its ends.
    domain: String,
    options: ZoneOptions,
    names: RwLock<ZoneNames>,
}

/// Options of a [`Zone`].
#[derive(Clone, Debug)]
pub struct ZoneOptions {
    max_stale: Duration,
    server: String,
}

impl Default for ZoneOptions {
    fn default() -> Self {
        let here = hostname::get().map(|name| name.to_string_lossy().into_owned());
        ZoneOptions {
            max_stale: Duration::from_secs(24 * 3600),
            server: here
                .ok()
                .filter(|name| name.split('.').all(is_label))
                .unwrap_or("localhost".into()),
        }
    }
}

impl ZoneOptions {
    /// Sets how long the last entries of an unreachable cell are used; by default one day.
    #[must_use]
    pub fn with_max_stale(mut self, max_stale: Duration) -> Self {
        self.max_stale = max_stale;
        self
    }

    /// Sets the name of the server in SOA and NS records; this machine's host name by default.
    #[must_use]
    pub fn with_server(mut self, server: impl Into<String>) -> Self {
        self.server = server.into();
        self
    }
}

/// The record type that a DNS query asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the types of DNS")]
#[non_exhaustive]
pub enum Kind {
    A,
    Aaaa,
    Any,
    Cname,
    Ns,
    Soa,
    Srv,
    Txt,
    /// Any other type. There are no such records.
    Other,
}

impl Kind {
    /// Whether a query of this type asks for records of the type `other`.
    fn includes(self, other: Kind) -> bool {
        self == other || self == Kind::Any
    }
}

/// The answer to a DNS query.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// These records, at least one.
    Records(Vec<Record>),
    /// The name exists, without records of this type.
    NoRecords,
    /// Neither the name nor any name below it exists.
    NoName,
    /// The name is not in this domain.
    OtherZone,
    /// The name may exist in a cell that has not been read yet or has been unreachable for too long, or in a node that
    /// may not be read.
    Unknown,
}

/// One record. Its name is the query name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The TTL in seconds.
    pub ttl: u32,
    /// The value.
    pub data: RecordData,
}

/// The value of a record. Names have no trailing dot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the types of DNS")]
#[non_exhaustive]
pub enum RecordData {
    A(Ipv4Addr),
    Aaaa(Ipv6Addr),
    Cname(String),
    Ns(String),
    Soa { server: String, contact: String, serial: u32, negative_ttl: u32 },
    Srv { priority: u16, weight: u16, port: u16, target: String },
    Txt(String),
}

/// The index of all service names of the zone, merged over its cells.
#[derive(Default)]
struct ZoneNames {
    cells: Vec<ZoneCell>,
    index: Index,
    /// The time of the last change, in seconds since 1970.
    serial: u32,
}

/// How current the entries from one cell are.
#[derive(Default)]
struct ZoneCell {
    /// When the cell's view was last known to be up to date; `None` before the first full read.
    seen: Option<Moment>,
    is_live: bool,
    unreadable: UnreadableNames,
    /// A generation number, increased by each reset. Older entries are served until the new read completes.
    generation: u32,
}

impl Zone {
    /// A zone for `domain` from the nodes below `root`, such as `/zk/nyc/zkns`, or `/zk/*/zkns` for all cells
    /// that are configured now. It reads them in tasks of the current Tokio runtime.
    ///
    /// # Errors
    ///
    /// `BadPath`, or `BadArguments` for a bad domain. An unknown cell is logged, and its names are [`Answer::Unknown`].
    ///
    /// # Panics
    ///
    /// Outside a Tokio runtime.
    pub fn new(
        conn: impl Conn,
        cells: &Cells,
        domain: &str,
        root: &str,
        options: ZoneOptions,
    ) -> Result<Zone> {
        let domain = domain.trim_matches('.').to_ascii_lowercase();
        if !domain.split('.').all(is_label) {
            let error = Error::new("zone", &*domain, ErrorKind::BadArguments);
            return Err(error.with_detail("expected a domain such as zk.example"));
        }
        let roots: Vec<ZkPath> = match root.strip_prefix("/zk/*") {
            Some(rest) => {
                let known = cells.known();
                let roots = known.iter().map(|cell| ZkPath::new(format!("/zk/{cell}{rest}")));
                roots.collect::<Result<_, _>>()
            }
            None => ZkPath::new(root).map(|root| vec![root]),
        }
        .map_err(|err| err.with_op("zone"))?;
        let names = ZoneNames {
            cells: roots.iter().map(|_| ZoneCell::default()).collect(),
            ..ZoneNames::default()
        };
        let shared = Arc::new(ZoneData { domain, options, names: RwLock::new(names) });
        let conn: Arc<dyn Conn> = Arc::new(conn);
        let mut views = Vec::new();
        let mut tasks = JoinSet::new();
        for (cell, root) in roots.into_iter().enumerate() {
            let view = TreeView::new(conn.clone(), &root, ViewOptions::default())?;
            let mut changes = view.changes();
            let follower = CellFollower { shared: shared.clone(), cell, root, view: view.clone() };
            tasks.spawn(async move {
                while let Some(change) = changes.next().await {
                    follower.apply(change);
                }
            });
            views.push(view);
        }
        Ok(Zone(Arc::new(ZoneTasks { shared, views, _tasks: tasks })))
    }

    /// Its domain, in lower case.
    pub fn domain(&self) -> &str {
        &self.0.shared.domain
    }

    /// Waits until the nodes of all cells have been read once. If a cell is unreachable, this can wait forever.
    ///
    /// It does not wait for a cell that rejects the credentials or fails the requests.
    pub async fn ready(&self) {
        for (cell, view) in self.0.views.iter().enumerate() {
            // The index lags behind its view, so wait for it, too. A view that has failed is not waited for.
            while (view.ready().await.is_ok() || matches!(view.state(), State::Partial(_)))
                && self.0.shared.names.read().cells[cell].seen.is_none()
            {
                sleep(Duration::from_millis(1)).await;
            }
        }
    }

    /// The SOA record, which accompanies every negative answer.
    pub fn soa(&self) -> Record {
        self.0.shared.soa()
    }

    /// Answers a query. `name` may end in a dot.
    pub fn answer(&self, name: &str, kind: Kind) -> Answer {
        self.0.shared.answer(name, kind)
    }
}

impl ZoneData {
    fn apply(&self, cell: usize, root: &ZkPath, view: &TreeView, change: Change) {
        let names = &mut *self.names.write();
        names.serial = u32::try_from(wall_clock().as_secs()).unwrap_or_default();
        match change {
            Change::Reset(_) => names.cells[cell].generation += 1,
            Change::Created(path, node) | Change::Updated(path, node) => {
                names.index.set(cell, names.cells[cell].generation, root, &path, &node);
            }
            Change::Deleted(path) => {
                names.index.remove(cell, root, &path);
                // A revoked permission first shows as a deletion, and only later in the state. Meanwhile, a node with a
                // shorter path must not take over the DNS name.
                if view.unreadable().iter().any(|unreadable| path.is_in(unreadable)) {
                    names.cells[cell].unreadable.add(root, &path);
                }
            }
            Change::State(_, state) => {
                let known = &mut names.cells[cell];
                let is_live = matches!(state, State::Live | State::Partial(_));
                // If the view was already down, `seen` stays, so that its entries keep aging.
                if is_live || known.is_live {
                    known.seen = Some(Moment::now().minus(view.age()));
                }
                known.is_live = is_live;
                if is_live {
                    names.index.keep_generation(cell, known.generation);
                    known.unreadable = UnreadableNames::default();
                }
                if let State::Partial(unreadable) = &state {
                    unreadable.iter().for_each(|it| known.unreadable.add(root, &it.prefix));
                }
                if let Some(reason) = state.failure().cloned() {
                    let root = root.clone();
                    telemetry::send(Level::WARN, move || {
                        warn!(root = root.as_str(), %reason, "names not followed");
                    });
                }
            }
            _ => {}
        }
    }

    fn soa(&self) -> Record {
        let server = self.options.server.clone();
        let contact = format!("hostmaster.{}", self.domain);
        let serial = self.names.read().serial;
        Record { ttl: TTL, data: RecordData::Soa { server, contact, serial, negative_ttl: TTL } }
    }

    fn answer(&self, name: &str, kind: Kind) -> Answer {
        let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        let labels = match name.strip_suffix(&self.domain) {
            Some("") => "",
            Some(rest) if rest.ends_with('.') => &rest[..rest.len() - 1],
            _ => return Answer::OtherZone,
        };
        let mut labels: Vec<&str> = labels.split('.').filter(|_| !labels.is_empty()).collect();
        if !labels.iter().all(|label| is_label(label)) {
            return Answer::NoName;
        }
        // `_http.api` and `_http._tcp.api` ask for the same port.
        let service_len = labels.iter().take(2).take_while(|label| label.starts_with('_')).count();
        let service_labels: Vec<&str> = labels.drain(..service_len).collect();
        let base =
            name[service_labels.iter().map(|label| label.len() + 1).sum::<usize>()..].to_string();
        let is_apex = labels.is_empty();
        let key = labels.join(".");
        let names = self.names.read();
        let max_stale = self.options.max_stale;
        let is_usable = |cell: &ZoneCell| match cell.seen {
            Some(seen) => cell.is_live || seen.elapsed() <= max_stale,
            None => false,
        };
        let may_be_unreadable = names.cells.iter().any(|cell| cell.unreadable.contains(&key));
        // Resolvers cache a negative answer, so a name is denied only if no cell can have it.
        let not_found = if !may_be_unreadable && names.cells.iter().all(is_usable) {
            Answer::NoName
        } else {
            Answer::Unknown
        };
        let sources = names.index.get(&key);
        let sources = sources.filter(|source| is_usable(&names.cells[source.cell]));
        let sources =
            sources.filter(|source| !names.cells[source.cell].unreadable.outranks(&key, source));
        if !is_apex && sources.clone().next().is_none() {
            return not_found;
        }
        let entries: Vec<NamedEntry<'_>> = sources
            .flat_map(|source| {
                let member = source.member.as_deref();
                source.entries.iter().map(move |entry| NamedEntry { member, entry })
            })
            .collect();
        if may_be_unreadable && !is_apex && entries.is_empty() {
            return Answer::Unknown;
        }
        let mut records = Vec::new();
        match service_labels[..] {
            [] => {
                if is_apex {
                    if kind.includes(Kind::Ns) {
                        let data = RecordData::Ns(self.options.server.clone());
                        records.push(Record { ttl: TTL, data });
                    }
                } else if !matches!(kind, Kind::Soa | Kind::Ns)
                    && let Some(entry) = choose_alias(entries.iter().map(|it| it.entry))
                {
                    // DNS allows no other records alongside a CNAME.
                    let alias = record_of(entry, RecordData::Cname(entry.host.clone()));
                    return Answer::Records(vec![alias]);
                }
                records.extend(entries.iter().flat_map(|it| it.host_records(kind)));
            }
            // `_tcp.api` exists, but only names below it have records.
            ["_tcp" | "_udp"] if entries.iter().any(|it| !it.entry.ports.is_empty()) => {}
            [port, ref protocol @ ..] if matches!(protocol, [] | ["_tcp" | "_udp"]) => {
                if entries.iter().all(|it| it.entry.port(port).is_none()) {
                    return not_found;
                }
                if kind.includes(Kind::Srv) {
                    records.extend(entries.iter().filter_map(|it| it.srv_record(port, &base)));
                }
            }
            _ => return not_found,
        }
        drop(names);
        // Instances on one host have the same address.
        let mut seen = HashSet::new();
        records.retain(|record| seen.insert(record.data.clone()));
        // Most clients use the first record.
        fastrand::shuffle(&mut records);
        if is_apex && service_labels.is_empty() && kind.includes(Kind::Soa) {
            records.insert(0, self.soa());
        }
        if records.is_empty() { Answer::NoRecords } else { Answer::Records(records) }
    }
}

/// An entry of the name in a query.
struct NamedEntry<'a> {
    /// The labels that lead from that name to the entry's node, if the node is a member of the name.
    member: Option<&'a str>,
    entry: &'a ServiceEntry,
}

impl NamedEntry<'_> {
    /// Returns the A, AAAA and TXT records that a query for `kind` asks for.
    fn host_records(&self, kind: Kind) -> impl Iterator<Item = Record> {
        let entry = self.entry;
        let a = entry.ipv4.filter(|_| kind.includes(Kind::A)).map(RecordData::A);
        let aaaa = entry.ipv6.filter(|_| kind.includes(Kind::Aaaa)).map(RecordData::Aaaa);
        let texts = entry.txt.iter().filter(move |_| kind.includes(Kind::Txt));
        let all = a.into_iter().chain(aaaa).chain(texts.cloned().map(RecordData::Txt));
        all.map(move |data| record_of(entry, data))
    }

    /// Returns the SRV record for `port_name`, if the entry has that port. `base` is the name without service labels.
    fn srv_record(&self, port_name: &str, base: &str) -> Option<Record> {
        let entry = self.entry;
        let port = entry.port(port_name)?;
        // A target must be a name, so an entry that has only addresses points back into this zone.
        let target = match self.member {
            _ if !entry.host.is_empty() => entry.host.clone(),
            Some(member) if member.split('.').all(is_label) => format!("{member}.{base}"),
            _ => base.to_owned(),
        };
        let data = RecordData::Srv { priority: entry.priority, weight: entry.weight, port, target };
        Some(record_of(entry, data))
    }
}

fn record_of(entry: &ServiceEntry, data: RecordData) -> Record {
    Record { ttl: entry.ttl.unwrap_or(TTL), data }
}

/// Returns the target of a CNAME, if all `entries` have only a host name: a random one of the lowest priority.
///
/// DNS allows only one CNAME for a name.
fn choose_alias<'a>(
    entries: impl Iterator<Item = &'a ServiceEntry> + Clone,
) -> Option<&'a ServiceEntry> {
    let is_only_host = |entry: &ServiceEntry| {
        !entry.host.is_empty()
            && entry.ipv4.is_none()
            && entry.ipv6.is_none()
            && entry.txt.is_empty()
    };
    if !entries.clone().all(is_only_host) {
        return None;
    }
    entries.min_by_key(|entry| (entry.priority, fastrand::u32(..)))
}

#[cfg(test)]
mod tests {
    use zkcells::{Acl, ConnExt as _, MemoryConn, Mode, Node, Perms, Version};

    use super::*;

    #[tokio::test]
    async fn a_rival_never_gets_the_name_of_a_node_that_becomes_unreadable() {
        let conn = MemoryConn::new();
        for path in ["/ns", "/ns/prod"] {
            conn.create(path, "", Mode::Persistent).await.unwrap();
        }
        conn.set_acl("/ns/prod", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
        let zone = Zone::new(conn, &cells, "zk", "/ns", ZoneOptions::default()).unwrap();
        zone.ready().await;

        // Replays the changes up to the moment before `State::Partial`.
        let root = ZkPath::root().child("ns");
        let apply = |change| zone.0.shared.apply(0, &root, &zone.0.views[0], change);
        apply(Change::State(root.clone(), State::Live));
        let node = Node { data: "".into(), stat: Default::default() };
        for (parent, expected) in [("test", Answer::NoRecords), ("prod", Answer::Unknown)] {
            let owner = root.child(parent).child("db");
            apply(Change::Created(owner.clone(), node.clone()));
            apply(Change::Created(root.child(&format!("db.{parent}")), node.clone()));
            apply(Change::Deleted(owner));
            assert_eq!(zone.answer(&format!("db.{parent}.zk"), Kind::A), expected);
        }
    }
}
