//! The router of the library guide, run as a user would run it.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use serde_json::{Map, json};
use tempfile::TempDir;
use zkcells::recipes::{Group, Membership};
use zkcells::{Cells, ConnExt as _, MetaConn, Mode, Version, tree};
use zkcells_testkit::cells::fresh_root;

use super::examples::example;
use crate::support::servers::addrs;

// For the tests in it.
#[path = "../../../examples/router/main.rs"]
#[expect(dead_code, reason = "its main function runs in another process")]
mod program;

/// The time limit for each step.
const PATIENCE: Duration = Duration::from_secs(120);
/// The router's name and address as a backend. The name sorts after those of the other backends in `nyc`.
const ARGS: [&str; 2] = ["router-1", "router:80"];
const SETTINGS: &str = "/zk/global/app/settings";

/// Returns the path of a file of the example.
fn example_file(name: &str) -> PathBuf {
    Path::new(env!("ZKCELLS_REPOSITORY")).join("examples/router").join(name)
}

/// A running router. Dropping it kills the process.
struct Router {
    child: Child,
    lines: Receiver<String>,
}

impl Router {
    fn start(config: &Path, local_cell: &str) -> Router {
        let mut command = example("router");
        command.env("ZK_CLIENT_CONFIG", config).env("ZK_CLIENT_LOCAL_CELL", local_cell);
        let child = command.args(ARGS).stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let mut child = child.expect("build it before: cargo build --examples");
        let (sender, lines) = mpsc::channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            // The test may have ended.
            output.lines().map_while(Result::ok).for_each(|line| drop(sender.send(line)));
        });
        Router { child, lines }
    }

    /// Skips the output up to a line that contains `text`.
    fn until(&self, text: &str) {
        let deadline = Instant::now() + PATIENCE;
        let remaining = || deadline.saturating_duration_since(Instant::now());
        while !self.lines.recv_timeout(remaining()).expect(text).contains(text) {}
    }

    /// Sends `signal`, and checks that the router exits without an error.
    fn stop(mut self, signal: &str) {
        let kill = Command::new("kill").args(["-s", signal, &self.child.id().to_string()]).status();
        assert!(kill.unwrap().success());
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The cells `nyc`, `sjc` and `global` on real servers, each with a new root.
struct Deployment {
    config: PathBuf,
    conn: MetaConn,
    backends: Vec<Membership>,
    _dir: TempDir,
}

impl Deployment {
    const CELLS: [&str; 3] = ["nyc", "sjc", "global"];

    /// Creates the cells, with the backends `nyc-1` and `nyc-2`. `servers` are in the order of `CELLS`.
    async fn new(servers: [String; 3]) -> Deployment {
        let mut cells = Map::new();
        for (cell, addrs) in Self::CELLS.into_iter().zip(servers) {
            cells
                .insert(cell.into(), json!({"addrs": addrs, "root": format!("/{}", fresh_root())}));
        }
        let dir = TempDir::new().unwrap();
        let config = dir.path().join("zk_client.json");
        fs::write(&config, json!(cells).to_string()).unwrap();
        let conn = MetaConn::new(Cells::load(&config).unwrap());
        for cell in Self::CELLS {
            conn.create(format!("/zk/{cell}"), "", Mode::Persistent).await.unwrap();
        }
        let mut deployment = Deployment { config, conn, backends: Vec::new(), _dir: dir };
        deployment.add_backend("nyc", "nyc-1").await;
        deployment.add_backend("nyc", "nyc-2").await;
        deployment
    }

    /// Creates `path` with `data`, and its parents.
    async fn create(&self, path: &str, data: &str) {
        tree::create_all(&self.conn, path, data, Mode::Persistent).await.unwrap();
    }

    /// Adds a backend with the address `<name>:80`.
    async fn add_backend(&mut self, cell: &str, name: &str) {
        let group = Group::new(self.conn.clone(), format!("/zk/{cell}/app/backends"));
        self.backends.push(group.join(name, format!("{name}:80")).await.unwrap());
    }

    async fn has_router_in(&self, cell: &str) -> bool {
        let path = format!("/zk/{cell}/app/backends/router-1");
        self.conn.exists(path).await.unwrap().is_some()
    }
}

#[test]
fn the_code_blocks_of_the_guide_are_the_example() {
    let guide = include_str!(concat!(env!("ZKCELLS_REPOSITORY"), "/etc/docs/library.md"));
    let blocks = |language: &str| {
        let blocks = guide.split("```").filter_map(|block| block.strip_prefix(language));
        blocks.collect::<Vec<_>>().join("\n")
    };
    let read = |name| fs::read_to_string(example_file(name)).unwrap();
    assert_eq!(blocks("rust\n"), read("main.rs").split_once("\n\n").unwrap().1);
    assert_eq!(blocks("json zk_client.json\n"), read("zk_client.json"));
}

#[test]
fn the_router_starts_without_the_global_cell_and_stops_at_a_signal() {
    for signal in ["TERM", "INT"] {
        let router = Router::start(&example_file("zk_client.json"), "nyc");
        router.until("registered as /zk/local/app/backends/router-1");
        // The first lookup can precede the handler for Ctrl-C.
        for _ in 0..2 {
            router.until(r#"routing to Some("router:80")"#);
        }
        router.stop(signal);
    }
}

#[test]
fn the_router_starts_while_all_cells_are_down() {
    let dir = TempDir::new().unwrap();
    let config = dir.path().join("zk_client.json");
    fs::write(&config, r#"{"nyc": "127.0.0.1:1", "global": "127.0.0.1:1"}"#).unwrap();
    Router::start(&config, "nyc").until("routing to None");
}

#[test]
fn the_router_refuses_a_local_cell_that_is_not_configured() {
    let mut command = example("router");
    command.env("ZK_CLIENT_CONFIG", example_file("zk_client.json"));
    let output = command.env("ZK_CLIENT_LOCAL_CELL", "ams").args(ARGS).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("ams"), "{output:?}");
}

#[tokio::test]
async fn the_router_uses_the_default_settings_until_valid_ones_arrive() {
    let deployment = Deployment::new(Deployment::CELLS.map(addrs)).await;
    deployment.create(SETTINGS, "not JSON").await;
    let router = Router::start(&deployment.config, "nyc");
    router.until("nyc-1:80");
    deployment.conn.set(SETTINGS, r#"{"drained": ["nyc-1"]}"#, Version::Any).await.unwrap();
    router.until("nyc-2:80");
    deployment.conn.delete(SETTINGS, Version::Any).await.unwrap();
    router.until("nyc-1:80");
}

mod real_time {
    use std::future::pending;
    use std::ops::ControlFlow;

    use futures::future::{join_all, select_all};
    use tokio::sync::watch;
    use tokio::time::sleep;
    use zkcells::recipes::{Election, Leadership};
    use zkcells::{CacheOptions, CachedConn};
    use zkcells_testkit::servers::Ensemble;

    use super::*;

    /// Longer than the session timeout of 30 s, so that the outage is detected and all leases are lost.
    const OUTAGE: Duration = Duration::from_secs(40);

    /// `join` gives up if the servers expire the old session late.
    #[tokio::test]
    async fn the_router_registers_again_after_a_crash() {
        let deployment = Deployment::new(Deployment::CELLS.map(addrs)).await;
        let crashed = Router::start(&deployment.config, "nyc");
        crashed.until("registered as");
        drop(crashed);
        let restarted = Router::start(&deployment.config, "nyc");
        restarted.until("registered as");
        assert!(deployment.has_router_in("nyc").await);
    }

    impl Router {
        /// Returns the lookups that the router has printed since the last call.
        fn lookups(&self) -> Vec<String> {
            self.lines.try_iter().filter(|line| line.starts_with("routing to")).collect()
        }
    }

    fn preloaded(cell: &str) -> String {
        format!("/zk/{cell}/app/config/motd")
    }

    /// Runs an election in `cell` forever, and adds each leadership to `leaderships`.
    async fn lead(cache: &CachedConn, cell: &str, leaderships: &watch::Sender<Vec<Leadership>>) {
        let election = Election::new(cache.clone(), format!("/zk/{cell}/app/election"));
        let run = election.run(pending(), |leadership| {
            leaderships.send_modify(|all| all.push(leadership));
            pending::<Result<ControlFlow<()>, _>>()
        });
        run.await.unwrap();
    }

    /// Reads the preloaded node of `cell` ten times a second, for as long as the outage lasts.
    async fn read_during_outage(cache: &CachedConn, cell: &str) {
        let start = Instant::now();
        while start.elapsed() < OUTAGE {
            let sent = Instant::now();
            let read = cache.get(preloaded(cell)).await;
            let node = read.unwrap_or_else(|err| panic!("after {:?}: {err}", start.elapsed()));
            assert_eq!(node.data, cell);
            assert!(sent.elapsed() < Duration::from_secs(3), "{cell}: {:?}", sent.elapsed());
            sleep(Duration::from_millis(100)).await;
        }
    }

    #[tokio::test]
    async fn no_lookup_or_cached_read_fails_while_one_cell_is_killed_and_one_is_frozen() {
        let servers = tokio::try_join!(Ensemble::start(1), Ensemble::start(1), Ensemble::start(1));
        let (nyc, sjc, global) = servers.unwrap();
        let mut deployment = Deployment::new([nyc.addrs(), sjc.addrs(), global.addrs()]).await;
        deployment.create(SETTINGS, r#"{"drained": ["nyc-1", "router-1"]}"#).await;

        // One router will lose its own cell, and the other the cell to which it falls back. Both lose their settings.
        let routers = ["nyc", "sjc"].map(|cell| Router::start(&deployment.config, cell));
        for router in &routers {
            router.until("registered as");
            router.until("nyc-2:80");
        }

        let mut options = CacheOptions::default().with_max_stale(Duration::from_secs(3600));
        for cell in Deployment::CELLS {
            deployment.create(&preloaded(cell), cell).await;
            options = options.with_preload(format!("/zk/{cell}/app/config")).unwrap();
        }
        let acl_bound = options.acl_bound();
        let cache = CachedConn::new(MetaConn::new(deployment.conn.cells()), options);
        let (sender, mut leaderships) = watch::channel(Vec::new());
        let elections = Deployment::CELLS.map(|cell| Box::pin(lead(&cache, cell, &sender)));
        let outage = async {
            drop(leaderships.wait_for(|all| all.len() == 3).await.unwrap());
            // No event reports the end of a preload, and a read would load the node itself.
            sleep(acl_bound).await;
            nyc.kill(1);
            global.stop(1);
            join_all(Deployment::CELLS.map(|cell| read_during_outage(&cache, cell))).await;

            // The controls: the outage has cost both leaderships, and reads fail without the cache.
            assert_eq!(leaderships.borrow().iter().filter(|it| it.is_valid()).count(), 1);
            for cell in ["nyc", "global"] {
                let read = deployment.conn.get(preloaded(cell)).within(Duration::from_secs(1));
                assert!(read.await.unwrap_err().is_transient());
            }
        };
        // The elections run in the task that reads, so their pending writes are that task's.
        tokio::select! {
            _ = select_all(elections) => panic!("an election has ended"),
            () = outage => {}
        }

        // Each router looks up a backend once a second.
        for router in &routers {
            let lookups = router.lookups();
            assert!(lookups.len() as u64 >= OUTAGE.as_secs(), "{lookups:?}");
            assert!(lookups.iter().all(|line| line.contains("nyc-2:80")), "{lookups:?}");
        }

        // The healthy cell is still followed, and a clean stop does not depend on the other cells.
        let [in_nyc, in_sjc] = routers;
        deployment.add_backend("sjc", "sjc-1").await;
        in_sjc.until("sjc-1:80");
        assert!(deployment.has_router_in("sjc").await);
        let stopping = Instant::now();
        in_sjc.stop("TERM");
        assert!(stopping.elapsed() < Duration::from_secs(5), "{:?}", stopping.elapsed());
        assert!(!deployment.has_router_in("sjc").await);

        // The settings are followed again when their cell recovers.
        global.cont(1);
        let conn = MetaConn::new(deployment.conn.cells());
        conn.set(SETTINGS, r#"{"drained": ["nyc-1", "nyc-2", "router-1"]}"#, Version::Any)
            .await
            .unwrap();
        in_nyc.until("sjc-1:80");
        in_nyc.stop("TERM");
    }
}
