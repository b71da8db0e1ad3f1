//! The contract suite for each connection.
//!
//! The real cells are started if they do not run. `cells/down` stops them.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use zkcells::internal::{CellConfig, CellConnection, Dialer};
use zkcells::{
    Address, Auth, CacheOptions, CachedConn, Cells, Conn, ConnCache, ConnExt as _, Error,
    ErrorKind, MemoryEnsemble, MetaConn, Mode, MountedConn, Pending, SessionOptions, ZkConn,
    ZkPath,
};
use zkcells_test_server::Server;
use zkcells_testkit::cells::{AGED_ROOT, LocalCells, aged_ensemble, next_age};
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
                    .with_ttl_nodes()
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

/// Connects to any cell with the credentials of a clause. All memory cells are one ensemble, so all
/// connections see the same tree.
#[derive(Debug)]
struct Dials {
    memory: MemoryEnsemble,
    auth: Vec<Auth>,
}

impl Dialer for Dials {
    fn dial(&self, cell: &CellConfig) -> Result<CellConnection, Error> {
        let options = options(&self.auth);
        match &cell.address {
            Address::Memory(_) => Ok(CellConnection::new(self.memory.connect_with(options))),
            Address::Zk(hosts) => {
                ZkConn::from_hosts(hosts.clone(), options).map(CellConnection::new)
            }
            other => panic!("cannot dial {other}"),
        }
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
            zkcells::tree::ensure_path(&memory.connect(), "/zk/nyc").await?;
            let dialer = Arc::new(Dials { memory, auth });
            Ok(Arc::new(MetaConn::from_cache(ConnCache::with_dialer(cells, dialer)))
                as Arc<dyn Conn>)
        })
    }

    fn top(&self) -> ZkPath {
        ZkPath::new(self.top).expect("a path")
    }

    fn advance(&self, by: Duration) {
        self.memory.advance(by);
    }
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
            let conn = conn.await?;
            zkcells::tree::ensure_path(&conn, root).await?;
            Ok(Arc::new(MountedConn::new(conn, root)) as Arc<dyn Conn>)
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
contract_suite!(memory, Memory::new());
contract_suite!(memory_3_9, Memory(aged_ensemble().with_version([3, 9, 5])));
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

contract_suite!(lossy lossy_memory, LossyMemory(aged_ensemble()));
contract_suite!(lossy lossy_cached, Cached(LossyMemory(aged_ensemble())));
contract_suite!(lossy lossy_mounted, Mounted(LossyMemory(aged_ensemble()), "/mounted"));
contract_suite!(lossy lossy_zk, Zk { servers: lossy_server("global"), chroot: "" });
contract_suite!(lossy lossy_meta, Meta::new(&format!("{:?}", lossy_server("nyc")), "/zk/nyc"));
