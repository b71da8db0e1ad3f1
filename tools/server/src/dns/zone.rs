//! `Zone`: answers DNS queries for one domain from an in-memory index of service names.
//!
//! One `TreeView` per cell keeps the index current. `Dns` and `zk pdns` provide the transport.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::task::AbortHandle;
use tokio::time::sleep;
use tracing::{Level, warn};
use zkcells::internal::naming::is_label;
use zkcells::internal::{telemetry, wall_clock};
use zkcells::view::{Change, State, TreeView, ViewOptions};
use zkcells::{CellName, Cells, Conn, Error, ErrorKind, Moment, Result, ZkPath};

use super::index::{Index, NameSource, UnreadableNames};
use super::records::{ADDRESS_PREFIX, Entries, Kind, Record, RecordData, TTL, unify_ttls};

/// A DNS zone whose records come from ZooKeeper nodes. Clones share their state.
///
/// The zone follows its nodes in all cells, so a query needs no request to a server. Names are
/// case-insensitive. The records of an answer are in random order.
///
/// A and AAAA answers have the addresses of the entries with the lowest priority. If these entries have only host
/// names, the name is a CNAME, and each answer picks one host. SRV answers have all entries. An entry without a host
/// name gets a target in this zone that leads to its own port. The records of a set have the shortest of their TTLs.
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
    conn: Arc<dyn Conn>,
    /// The path of the nodes, which may start with `/zk/*`.
    root: String,
    followed: Mutex<Vec<FollowedCell>>,
}

/// Where the nodes of a zone are in one cell.
#[derive(PartialEq)]
struct CellRoot {
    path: ZkPath,
    /// The cell to which `path` leads, if it is configured.
    cell: Option<CellName>,
}

/// The view of one cell. Dropping it aborts its update task.
struct FollowedCell {
    /// Its key in [`ZoneNames::cells`].
    key: usize,
    root: CellRoot,
    view: TreeView,
    task: AbortHandle,
}

impl Drop for FollowedCell {
    fn drop(&mut self) {
        self.task.abort();
    }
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

impl Answer {
    /// Returns the answer for a name that exists.
    fn of(records: Vec<Record>) -> Answer {
        if records.is_empty() { Answer::NoRecords } else { Answer::Records(records) }
    }
}

/// The index of all service names of the zone, merged over its cells.
#[derive(Default)]
struct ZoneNames {
    cells: HashMap<usize, ZoneCell>,
    /// No key is used twice, because the task of a removed cell may still apply a change.
    next_key: usize,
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
    /// A zone for `domain` from the nodes below `root`, such as `/zk/nyc/zkns`, or `/zk/*/zkns` for all
    /// `cells`. It reads them in tasks of the current Tokio runtime.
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
        let zone = Zone(Arc::new(ZoneTasks {
            shared: Arc::new(ZoneData { domain, options, names: RwLock::default() }),
            conn: Arc::new(conn),
            root: root.into(),
            followed: Mutex::default(),
        }));
        zone.set_cells(cells)?;
        Ok(zone)
    }

    /// Adds the names of new `cells`, and drops those of removed ones. Call it after the connection has switched to them.
    ///
    /// The other cells keep their entries, also while they are unreachable.
    ///
    /// # Errors
    ///
    /// `BadPath` if the root is invalid.
    ///
    /// # Panics
    ///
    /// Outside a Tokio runtime.
    pub fn set_cells(&self, cells: &Cells) -> Result<()> {
        let roots = roots_in(cells, &self.0.root).map_err(|err| err.with_op("zone"))?;
        let mut followed = self.0.followed.lock();
        let removed: Vec<_> = followed.extract_if(.., |it| !roots.contains(&it.root)).collect();
        // New cells come first, so that no name is denied while it moves from one cell to another.
        for root in roots {
            if followed.iter().all(|it| it.root != root) {
                followed.push(self.follow(root)?);
            }
        }
        let mut names = self.0.shared.names.write();
        for cell in &removed {
            names.cells.remove(&cell.key);
            names.index.remove_cell(cell.key);
        }
        // A task that is dropped takes this lock.
        drop(names);
        Ok(())
    }

    /// Starts to read the nodes of one cell.
    fn follow(&self, root: CellRoot) -> Result<FollowedCell> {
        let shared = self.0.shared.clone();
        let view = TreeView::new(self.0.conn.clone(), &root.path, ViewOptions::default())?;
        let key = shared.names.write().add_cell();
        let mut changes = view.changes();
        let follower =
            CellFollower { shared, cell: key, root: root.path.clone(), view: view.clone() };
        let task = tokio::spawn(async move {
            while let Some(change) = changes.next().await {
                follower.apply(change);
            }
        });
        Ok(FollowedCell { key, root, view, task: task.abort_handle() })
    }

    /// Its domain, in lower case.
    pub fn domain(&self) -> &str {
        &self.0.shared.domain
    }

    /// Waits until the nodes of all cells have been read once. If a cell is unreachable, this can wait forever.
    ///
    /// It does not wait for a cell that rejects the credentials or fails the requests.
    pub async fn ready(&self) {
        let views: Vec<_> =
            self.0.followed.lock().iter().map(|it| (it.key, it.view.clone())).collect();
        for (key, view) in views {
            // The index lags behind its view, so wait for it, too. A view that has failed is not waited for.
            while (view.ready().await.is_ok() || matches!(view.state(), State::Partial(_)))
                && self.0.shared.names.read().cells.get(&key).is_some_and(|it| it.seen.is_none())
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

/// Returns the paths for which `root` stands in `cells`.
fn roots_in(cells: &Cells, root: &str) -> Result<Vec<CellRoot>> {
    let known = cells.known();
    let paths = match root.strip_prefix("/zk/*") {
        Some(rest) => known.iter().map(|cell| format!("/zk/{cell}{rest}")).collect(),
        None => vec![root.to_owned()],
    };
    let roots = paths.into_iter().map(|path| {
        let path = ZkPath::new(path)?;
        let cell = Cells::cell_of(&path).and_then(|cell| cells.resolve(&cell));
        Ok(CellRoot { path, cell: cell.ok().filter(|cell| known.contains(cell)) })
    });
    roots.collect()
}

impl ZoneNames {
    /// Adds a cell that has not been read yet, and returns its key.
    fn add_cell(&mut self) -> usize {
        self.next_key += 1;
        self.cells.insert(self.next_key, ZoneCell::default());
        self.next_key
    }

    /// Returns the nodes that make up the name `key`, from cells whose entries are at most `max_stale` old.
    fn sources<'a>(
        &'a self,
        key: &'a str,
        max_stale: Duration,
    ) -> impl Iterator<Item = &'a NameSource> + Clone {
        self.index.get(key).filter(move |source| {
            let cell = self.cells.get(&source.cell);
            cell.is_some_and(|cell| {
                cell.is_usable(max_stale) && !cell.unreadable.outranks(key, source)
            })
        })
    }
}

impl ZoneCell {
    fn is_usable(&self, max_stale: Duration) -> bool {
        self.seen.is_some_and(|seen| self.is_live || seen.elapsed() <= max_stale)
    }
}

impl ZoneData {
    fn apply(&self, cell: usize, root: &ZkPath, view: &TreeView, change: Change) {
        let names = &mut *self.names.write();
        let Some(known) = names.cells.get_mut(&cell) else { return };
        names.serial = u32::try_from(wall_clock().as_secs()).unwrap_or_default();
        match change {
            Change::Reset(_) => known.generation += 1,
            Change::Created(path, node) | Change::Updated(path, node) => {
                names.index.set(cell, known.generation, root, &path, &node);
            }
            Change::Deleted(path) => {
                names.index.remove(cell, root, &path);
                // A revoked permission first shows as a deletion, and only later in the state. Meanwhile, a node with a
                // shorter path must not take over the DNS name.
                if view.unreadable().iter().any(|unreadable| path.is_in(unreadable)) {
                    known.unreadable.add(root, &path);
                }
            }
            Change::State(_, state) => {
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
        let (first_label, parent) = key.split_once('.').unwrap_or((&key, ""));
        // The target of an SRV record goes before any node, which could otherwise take the clients of its parent.
        if service_labels.is_empty()
            && first_label.starts_with(ADDRESS_PREFIX)
            && let Some(records) =
                Entries::of(names.sources(parent, max_stale)).target_records(first_label, kind)
        {
            return Answer::of(records);
        }
        let may_be_unreadable = names.cells.values().any(|cell| cell.unreadable.contains(&key));
        // Resolvers cache a negative answer, so a name is denied only if no cell can have it.
        let not_found =
            if !may_be_unreadable && names.cells.values().all(|it| it.is_usable(max_stale)) {
                Answer::NoName
            } else {
                Answer::Unknown
            };
        if !is_apex && names.sources(&key, max_stale).next().is_none() {
            return not_found;
        }
        let entries = Entries::of(names.sources(&key, max_stale));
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
                    && let Some(alias) = entries.alias()
                {
                    return Answer::Records(vec![alias]);
                }
                records.extend(entries.host_records(kind));
            }
            // `_tcp.api` exists, but only names below it have records.
            ["_tcp" | "_udp"] if entries.iter().any(|entry| !entry.ports.is_empty()) => {}
            [port, ref protocol @ ..] if matches!(protocol, [] | ["_tcp" | "_udp"]) => {
                if entries.iter().all(|entry| entry.port(port).is_none()) {
                    return not_found;
                }
                if kind.includes(Kind::Srv) {
                    records.extend(entries.srv_records(port, &base));
                }
            }
            _ => return not_found,
        }
        drop(names);
        unify_ttls(&mut records);
        // Instances on one host have the same address.
        let mut seen = HashSet::new();
        records.retain(|record| seen.insert(record.data.clone()));
        // Most clients use the first record.
        fastrand::shuffle(&mut records);
        if is_apex && service_labels.is_empty() && kind.includes(Kind::Soa) {
            records.insert(0, self.soa());
        }
        Answer::of(records)
    }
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
        let cell = &zone.0.followed.lock()[0];
        let apply = |change| zone.0.shared.apply(cell.key, &root, &cell.view, change);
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
