//! The contract suite for each connection.
//!
//! The real cells are started if they do not run. `cells/down` stops them.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use zkcells::internal::replication::Replicate;
use zkcells::internal::{CellConfig, CellConnection, Dialer};
use zkcells::{
    Address, Auth, CacheOptions, CachedConn, CellName, Cells, Conn, ConnExt, Error, ErrorKind,
    GlobalConn, GlobalOptions, MemoryEnsemble, MetaConn, Mode, MountedConn, Pending,
    SessionOptions, ZkConn, ZkPath,
};
use zkcells_server::{Gateway, Server};
use zkcells_testkit::cells::{AGED_ROOT, LocalCells, aged_ensemble, fresh_root, next_age};
use zkcells_testkit::contract::Subject;
use zkcells_testkit::contract_suite;
use zkcells_testkit::proxy::{FaultProxy, OpKind};

fn options(auth: &[Auth]) -> SessionOptions {
    auth.iter().cloned().fold(SessionOptions::default(), SessionOptions::with_auth)
}

/// The servers of a real cell.
fn servers(cell: &str) -> String {
    match LocalCells::up().and_then(|cells| cells.addrs(cell)) {
        Ok(addrs) => addrs,
        Err(err) => panic!("no real cells: {err}"),
    }
}

/// Creates a node that several tests share.
async fn share(conn: &dyn Conn, path: &str) -> Result<(), Error> {
    match conn.create(path, "", Mode::Persistent).await {
        Err(err) if err.kind() == ErrorKind::NodeExists => Ok(()),
        made => made.map(drop),
    }
}

/// An in-memory ensemble.
struct Memory(MemoryEnsemble);

impl Memory {
    fn new() -> Self {
        Memory(aged_ensemble())
    }
}

impl Subject for Memory {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        Pending::ready(Ok(Arc::new(self.0.connect_with(options(&auth)))))
    }

    fn top(&self) -> ZkPath {
        ZkPath::root()
    }

    fn advance(&self, by: Duration) {
        self.0.advance(by);
    }
}

/// An ensemble of real servers, with or without a chroot.
struct Zk {
    servers: String,
    chroot: &'static str,
}

impl Zk {
    fn of(cell: &str) -> Self {
        Zk { servers: servers(cell), chroot: "" }
    }

    fn below(cell: &str, chroot: &'static str) -> Self {
        Zk { chroot, ..Zk::of(cell) }
    }
}

impl Subject for Zk {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let servers = self.servers.clone();
        let chroot = self.chroot;
        Pending::new(async move {
            if !chroot.is_empty() {
                let plain = ZkConn::new(&servers, SessionOptions::default())?;
                share(&plain, chroot).await?;
                plain.close().await?;
            }
            let conn = ZkConn::connect(&format!("{servers}{chroot}"), options(&auth)).await?;
            Ok(Arc::new(conn) as Arc<dyn Conn>)
        })
    }

    fn top(&self) -> ZkPath {
        ZkPath::root()
    }
}

/// A server for an in-memory ensemble.
#[derive(Default)]
struct Served(Arc<tokio::sync::OnceCell<Server>>);

impl Subject for Served {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let server = self.0.clone();
        Pending::new(async move {
            // Sessions must outlast the minutes by which clauses advance the clock.
            let start = || {
                Server::memory()
                    .with_age(next_age())
                    .with_tick(Duration::from_secs(30))
                    .bind("127.0.0.1:0")
            };
            let options = options(&auth).with_session_timeout(Duration::from_secs(600));
            let address = server.get_or_try_init(start).await?.address().to_string();
            Ok(Arc::new(ZkConn::connect(&address, options).await?) as Arc<dyn Conn>)
        })
    }

    fn top(&self) -> ZkPath {
        ZkPath::root()
    }

    fn advance(&self, by: Duration) {
        self.0.get().expect("a server").ensemble().advance(by);
    }
}

/// A real cell through a cell port of a gateway.
#[derive(Default)]
struct ThroughGateway(Arc<tokio::sync::OnceCell<Gateway>>);

impl Subject for ThroughGateway {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let gateway = self.0.clone();
        Pending::new(async move {
            let config = format!(r#"{{"nyc": {{"addrs": "{}", "root": "/"}}}}"#, servers("sjc"));
            let cells = Cells::builder().config_json(config).local_cell("nyc").build()?;
            // The version of the real servers, because permissions differ.
            let options = Gateway::builder(cells).with_version([3, 8, 0]);
            let start = || options.with_root(CellName::local()).bind("127.0.0.1:0");
            let servers = gateway.get_or_try_init(start).await?.address().to_string();
            Zk { servers, chroot: "" }.connect(auth).await
        })
    }

    fn top(&self) -> ZkPath {
        ZkPath::root()
    }
}

/// Connects to any cell with the credentials of a clause. All memory cells are one ensemble, so all
/// connections see the same tree.
#[derive(Debug)]
struct Dials {
    memory: MemoryEnsemble,
    auth: Vec<Auth>,
}

impl Dialer for Dials {
    fn dial(&self, cell: &CellConfig) -> Option<Result<CellConnection, Error>> {
        let options = options(&self.auth);
        Some(match &cell.address {
            Address::Memory(_) => Ok(CellConnection::new(self.memory.connect_with(options))),
            Address::Zk(hosts) => {
                ZkConn::with_hosts(hosts.clone(), options).map(CellConnection::new)
            }
            _ => return None,
        })
    }
}

/// One cell of the tree over all cells.
struct Meta {
    cells: Cells,
    memory: MemoryEnsemble,
    top: &'static str,
}

impl Meta {
    /// `address` is the value of the cell `nyc` in a configuration.
    fn new(address: &str, top: &'static str) -> Self {
        let text = format!("{{\"nyc\": {address}}}");
        let cells = Cells::builder().config_json(text).local_cell("nyc").build();
        Meta { cells: cells.expect("a configuration"), memory: aged_ensemble(), top }
    }
}

impl Subject for Meta {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let cells = self.cells.clone();
        let memory = self.memory.clone();
        Pending::new(async move {
            // Servers store the whole path `/zk/nyc/…`, and no other client creates `/zk` there.
            let address = cells.address_of(&ZkPath::new("/zk/nyc")?)?;
            match address {
                Address::Zk(hosts) => {
                    let plain = ZkConn::with_hosts(hosts, SessionOptions::default())?;
                    share(&plain, "/zk").await?;
                    plain.close().await?;
                }
                _ => zkcells::tree::ensure_path(&memory.connect(), "/zk/retired").await?,
            }
            let dialer = Arc::new(Dials { memory, auth });
            Ok(Arc::new(MetaConn::with_dialers(cells, vec![dialer])) as Arc<dyn Conn>)
        })
    }

    fn top(&self) -> ZkPath {
        ZkPath::new(self.top).expect("a path")
    }

    fn advance(&self, by: Duration) {
        self.memory.advance(by);
    }
}

/// A new replicated cell on three ensembles, with a replicator that has all permissions.
#[derive(Clone)]
struct Global {
    memory: [MemoryEnsemble; 3],
    /// Real ensembles instead, each with a chroot.
    servers: Option<[String; 3]>,
    /// Whether it is the cell `nyc` of the tree over all cells.
    is_listed: bool,
    replicator: Arc<tokio::sync::OnceCell<GlobalConn>>,
}

impl Global {
    fn memory() -> Self {
        // With an odd seed, a replica would need 2³¹ writes to catch up with the counter of its root.
        let memory = [(); 3].map(|()| MemoryEnsemble::new().with_age(next_age().wrapping_mul(2)));
        Global { memory, servers: None, is_listed: false, replicator: Arc::default() }
    }

    fn zk() -> Self {
        let servers =
            ["nyc", "sjc", "sjc"].map(|cell| format!("{}/{}", servers(cell), fresh_root()));
        Global { servers: Some(servers), ..Global::memory() }
    }

    fn listed(self) -> Self {
        Global { is_listed: true, ..self }
    }

    fn client(&self, auth: &[Auth], replicate: Replicate) -> GlobalConn {
        let ensembles = (0..3).map(|index| match &self.servers {
            Some(servers) => {
                Arc::new(ZkConn::new(&servers[index], options(auth).with_null_data()).unwrap())
                    as Arc<dyn Conn>
            }
            None if replicate == Replicate::Preferred => {
                Arc::new(MountedConn::new(self.memory[index].connect_as_superuser(), AGED_ROOT))
            }
            None => Arc::new(MountedConn::new(
                self.memory[index].connect_with(options(auth)),
                AGED_ROOT,
            )),
        });
        let options = GlobalOptions::default().with_home(ZkPath::new("/zkcells/nyc").unwrap());
        GlobalConn::new(ensembles, options.with_top(self.top()).with_replicate(replicate))
    }

    async fn set_up(&self) -> Result<GlobalConn, Error> {
        for ensemble in self.servers.iter().flatten() {
            let (servers, chroot) = ensemble.split_at(ensemble.find('/').unwrap());
            share(&ZkConn::new(servers, SessionOptions::default())?, chroot).await?;
        }
        let replicator = self.client(&[Auth::digest("replicator", "local")], Replicate::Preferred);
        replicator.init().await.map(|()| replicator)
    }
}

impl Subject for Global {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let cell = self.clone();
        Pending::new(async move {
            cell.replicator.get_or_try_init(|| cell.set_up()).await?;
            let conn = Arc::new(cell.client(&auth, Replicate::Never));
            Ok(match &cell.servers {
                _ if !cell.is_listed => conn as Arc<dyn Conn>,
                Some(servers) => Arc::new(MetaConn::new(listed(servers, &auth).await?)),
                None => {
                    let cells =
                        Cells::builder().cell("nyc", "memory:").local_cell("nyc").build()?;
                    Arc::new(MetaConn::with_dialers(cells, vec![Arc::new(Given(conn))]))
                }
            })
        })
    }

    fn top(&self) -> ZkPath {
        ZkPath::new(if self.is_listed { "/zk/nyc" } else { "/" }).unwrap()
    }

    fn advance(&self, by: Duration) {
        self.memory.iter().for_each(|ensemble| ensemble.advance(by));
    }
}

/// The same connection for each cell.
#[derive(Debug)]
pub(crate) struct Given(pub(crate) Arc<GlobalConn>);

impl Dialer for Given {
    fn dial(&self, _: &CellConfig) -> Option<Result<CellConnection, Error>> {
        Some(Ok(CellConnection::new(self.0.clone())))
    }
}

/// Returns a configuration whose credentials are in files.
async fn listed(ensembles: &[String; 3], auth: &[Auth]) -> Result<Cells, Error> {
    let dir = std::env::temp_dir().join(fresh_root());
    std::fs::create_dir(&dir).expect("a directory");
    let mut entries = Vec::new();
    for (number, auth) in auth.iter().enumerate() {
        let file = dir.join(number.to_string());
        std::fs::write(&file, auth.secret.expose()).expect("a file");
        entries.push(format!(r#"{{"scheme": "{}", "file": "{}"}}"#, auth.scheme, file.display()));
    }
    let text = format!(
        r#"{{"nyc": {{"replicas": ["{}"], "auth": [{}]}}}}"#,
        ensembles.join("\", \""),
        entries.join(", ")
    );
    let cells = Cells::builder().config_json(text).local_cell("nyc").build();
    std::fs::remove_dir_all(&dir).expect("its end");
    cells
}

/// A cache in front of another connection.
struct Cached<S>(S);

impl<S: Subject> Subject for Cached<S> {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let conn = self.0.connect(auth);
        let top = self.0.top();
        Pending::new(async move {
            let conn = CachedConn::new(conn.await?, CacheOptions::default());
            // From now on, reads are cached.
            conn.watched(&top).await;
            Ok(Arc::new(conn) as Arc<dyn Conn>)
        })
    }

    fn top(&self) -> ZkPath {
        self.0.top()
    }

    fn advance(&self, by: Duration) {
        self.0.advance(by);
    }
}

/// A node of another connection, mounted as `/`.
struct Mounted<S>(S, &'static str);

impl<S: Subject> Subject for Mounted<S> {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let conn = self.0.connect(auth);
        let root = self.1;
        Pending::new(async move {
            let conn = MountedConn::new(conn.await?, root);
            share(&conn, "/").await?;
            Ok(Arc::new(conn) as Arc<dyn Conn>)
        })
    }

    fn top(&self) -> ZkPath {
        ZkPath::root()
    }

    fn advance(&self, by: Duration) {
        self.0.advance(by);
    }
}

contract_suite!(mounted_meta, Mounted(Meta::new("\"memory:\"", "/zk/nyc"), "/zk/local/a/b"));
contract_suite!(mounted_zk, Mounted(Zk::of("sjc"), "/contract-mounted"));
contract_suite!(cached_memory, Cached(Memory::new()));
contract_suite!(cached_zk, Cached(Zk::of("sjc")));
contract_suite!(cached_meta, Cached(Meta::new("\"memory:\"", "/zk/local")));
contract_suite!(listed_memory, Global::memory().listed());
contract_suite!(memory, Memory::new());
contract_suite!(memory_3_9, Memory(aged_ensemble().with_version([3, 9, 5])));
contract_suite!(global_memory, Global::memory());
contract_suite!(global_zk, Global::zk());
contract_suite!(gateway, ThroughGateway::default());
contract_suite!(served, Served::default());
contract_suite!(zk_of_three, Zk::of("global"));
contract_suite!(zk_below_a_node, Zk::below("nyc", AGED_ROOT));
contract_suite!(meta_memory, Meta::new("\"memory:\"", "/zk/nyc"));
contract_suite!(meta_local, Meta::new("\"memory:\"", "/zk/local"));
contract_suite!(meta_root, Meta::new(r#"{"addrs": "memory:", "root": "/"}"#, "/zk/nyc"));
contract_suite!(
    meta_zk_root,
    Meta::new(
        &format!(r#"{{"addrs": "{}", "root": "/contract-mount"}}"#, servers("sjc")),
        "/zk/local/deeper"
    )
);

/// An in-memory ensemble whose connections lose their first `set_acl`.
struct LossyMemory(MemoryEnsemble);

impl Subject for LossyMemory {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        let conn = self.0.connect_with(options(&auth));
        conn.drop_request(OpKind::SetAcl);
        Pending::ready(Ok(Arc::new(conn)))
    }

    fn top(&self) -> ZkPath {
        ZkPath::root()
    }
}

/// The address of a proxy that loses the first `set_acl` for a real cell. It runs until the process exits.
fn lossy_server(cell: &str) -> String {
    let servers = servers(cell);
    let first = servers.split(',').next().unwrap();
    let proxy = FaultProxy::start(first).now_or_never().expect("no lookup").unwrap();
    proxy.drop_request(OpKind::SetAcl);
    Box::leak(Box::new(proxy)).addr()
}

fn lossy_global() -> Global {
    let servers = [lossy_server("nyc"), servers("sjc"), servers("sjc")];
    let servers = servers.map(|servers| format!("{servers}/{}", fresh_root()));
    Global { servers: Some(servers), ..Global::memory() }
}

contract_suite!(lossy lossy_memory, LossyMemory(aged_ensemble()));
contract_suite!(lossy lossy_cached, Cached(LossyMemory(aged_ensemble())));
contract_suite!(lossy lossy_mounted, Mounted(LossyMemory(aged_ensemble()), "/mounted"));
contract_suite!(lossy lossy_zk, Zk { servers: lossy_server("global"), chroot: "" });
contract_suite!(lossy lossy_meta, Meta::new(&format!("{:?}", lossy_server("nyc")), "/zk/nyc"));
contract_suite!(lossy lossy_replicated, lossy_global());

/// The short form of `global_zk`, which is a long test. It goes through a `MetaConn`, too.
mod listed_zk {
    use super::*;
    contract_suite! {
        @tests Global::zk().listed();
        acls::a_digest_entry_admits_only_its_user,
        acls::an_auth_entry_becomes_the_creators_digest,
        create::a_container_is_deleted_after_its_last_child,
        create::a_ttl_node_is_deleted_when_it_expires,
        create::an_abandoned_ephemeral_node_is_deleted,
        delete::delete_with_a_wrong_version_is_refused,
        ephemerals::an_ephemeral_ends_with_its_session,
        limits::a_million_bytes_fit_into_a_node,
        multi::a_create_in_a_multi_returns_its_stat_or_none,
        multi::multi_applies_all_operations_and_replies_in_order,
        multi::the_first_failed_operation_is_named,
        order::operations_of_all_kinds_keep_their_order,
        read_many::read_many_reports_errors_per_read,
        sequences::all_prefixes_modes_and_sessions_share_the_numbers,
        sessions::a_lease_ends_with_its_node,
        sessions::calls_made_before_close_get_replies,
        stats::all_reads_return_the_same_stat,
        tree_watches::a_tree_watch_reports_changes_by_others,
        watches::watches_of_all_kinds_on_a_path_fire,
        write::set_acl_compares_the_acl_version,
    }
}
