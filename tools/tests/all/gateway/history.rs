//! Clients of a gateway and direct ones contend for the same guards.

mod clients;
mod drill;

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures::FutureExt as _;
use futures::future::join_all;
use serde_json::json;
use tokio::time::{Instant, sleep};
use zkcells::{CellName, Cells, Conn, ConnExt as _, Mode, ScopedConn, SessionOptions, ZkConn};
use zkcells_server::Gateway;
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::history::Workload;
use zkcells_testkit::servers::Ensemble;

use crate::support::arena::{Arena, ENOUGH, contend};
use crate::support::clients::connect;
use crate::support::gateway_options::GatewayOptions as _;
use crate::support::random::{pace, random, rounds};
use crate::support::recipes::{Recipe, all};
use crate::support::shared::{ensemble, fault_of_server};

/// One recipe of each kind: the servers are shared with other tests.
fn some() -> impl Iterator<Item = Arc<dyn Recipe>> {
    all().into_iter().filter(|recipe| ["lock", "queue", "election"].contains(&recipe.name()))
}

/// `zk gateway` as a process that is killed and started again. `ZKCELLS_BINARY` names another binary.
struct Process {
    child: Child,
    arguments: Vec<String>,
}

impl Process {
    fn start(arguments: Vec<String>) -> Process {
        let binary = std::env::var("ZKCELLS_BINARY");
        let mut command = Command::new(binary.as_deref().unwrap_or(env!("CARGO_BIN_EXE_zk")));
        let child = command.args(&arguments).stdout(Stdio::piped()).spawn().unwrap();
        let mut process = Process { child, arguments };
        let mut line = String::new();
        BufReader::new(process.child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("listening on "), "{line}");
        process
    }

    /// Starts a gateway to `servers` at a free port, for short sessions.
    fn to(servers: &str) -> (Process, String) {
        Process::with_options(servers, &["--tick", "100ms"])
    }

    /// Starts a gateway to `servers` at a free port.
    fn with_options(servers: &str, options: &[&str]) -> (Process, String) {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let arguments = ["--server", servers, "gateway", "--port", &port.to_string()];
        let process =
            Process::start(arguments.iter().chain(options).map(ToString::to_string).collect());
        (process, format!("127.0.0.1:{port}"))
    }

    fn restart(&mut self) {
        self.kill();
        *self = Process::start(self.arguments.clone());
    }

    fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn guards_through_a_gateway_and_direct_ones_exclude_each_other() {
        let ensemble = ensemble().await;
        let mut rng = random("gateway");
        let config = json!({ "all": { "addrs": ensemble.addrs(), "root": "/" } });
        let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
        let gateway = Gateway::builder(cells).with_root(CellName::new("all").unwrap());
        let gateway =
            gateway.with_tick(Duration::from_millis(250)).bind("127.0.0.1:0").await.unwrap();
        let address = gateway.address().to_string();
        for _ in 0..rounds(1, 20) {
            let mut arenas = Vec::new();
            for recipe in some() {
                let servers = [&*address, ensemble.addr(2), &address];
                arenas.push(Arena::at(servers, recipe).await);
            }
            contend(&ensemble, &arenas, ENOUGH, &mut rng).await;
        }
    }

    #[tokio::test]
    async fn no_two_guards_are_valid_while_the_gateway_is_killed() {
        let ensemble = ensemble().await;
        let mut rng = random("killed gateway");
        let (mut process, address) = Process::to(&ensemble.addrs());
        for _ in 0..rounds(1, 20) {
            let mut arenas = Vec::new();
            for recipe in some() {
                let servers = [ensemble.addr(1), &*address, &address];
                arenas.push(Arena::at(servers, recipe).await);
            }
            let end = Instant::now() + Duration::from_secs(10);
            let mut moments = rng.fork();
            let killing = tokio::task::spawn_blocking(move || {
                while Instant::now() < end {
                    std::thread::sleep(Duration::from_millis(moments.u64(1000..4000)));
                    process.restart();
                }
                process
            });
            // After each kill, the next holder has to wait until the nodes of the last one are gone.
            contend(&ensemble, &arenas, 1, &mut rng).await;
            process = killing.await.unwrap();
        }
    }

    #[tokio::test]
    async fn no_acknowledged_write_is_lost_while_the_gateway_and_servers_are_killed() {
        let ensemble = ensemble().await;
        let mut rng = random("writes through a killed gateway");
        let (process, address) = Process::to(&ensemble.addrs());
        let mut process = Some(process);
        let servers = [&*address, ensemble.addr(1), &address];
        for round in 0..rounds(1, 20) {
            let connect = async |number: usize| {
                let options =
                    SessionOptions::default().with_session_timeout(Duration::from_secs(2));
                let conn = ZkConn::new(servers[number % 3], options)?;
                let wait = Duration::from_millis(500 + 300 * number as u64);
                Ok(Arc::new(ScopedConn::new(conn).with_timeout(wait)) as Arc<dyn Conn>)
            };
            let faults = async {
                for fault in 0..6 {
                    tokio::time::sleep(Duration::from_millis(rng.u64(200..1500))).await;
                    if fault % 2 == 0 {
                        let mut killed = process.take().unwrap();
                        let restart = tokio::task::spawn_blocking(move || {
                            killed.restart();
                            killed
                        });
                        process = Some(restart.await.unwrap());
                    } else {
                        fault_of_server(&ensemble, fault / 2, &mut rng).await;
                    }
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            };
            let workload = Workload::new(fastrand::u64(..)).with_clients(6).with_pause(pace());
            let root = format!("/killed-{round}");
            let (history, ()) = workload.run(&root, connect, faults).await.unwrap();
            let report = history.check();
            println!("{report}");
            let first = report.violations.first();
            assert!(first.is_none(), "{}\n{}", first.unwrap(), history.show(&first.unwrap().key));
        }
    }
}
