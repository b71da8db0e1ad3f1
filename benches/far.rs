//! The `zk` command on many nodes of a cell with a 300 ms round trip: this build and earlier builds.
//!
//! `cargo bench --bench far -- path/to/earlier/zk`
//!
//! All builds read the same nodes through a proxy that delays all replies.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use zkcells::{Conn as _, Mode, SessionOptions, ZkConn, tree};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::FaultProxy;

const NODES: usize = 2000;
const ROUND_TRIP: Duration = Duration::from_millis(300);

type Failure = Box<dyn std::error::Error>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = LocalCells::up()?.addrs("nyc")?;
    let proxy = FaultProxy::start(&server).await?;
    let conn = ZkConn::connect(&server, SessionOptions::default()).await?;
    let root = fresh_root();
    let nodes =
        (0..NODES).map(|n| (format!("/zk/far/{root}/d/{n:04}"), format!("host-{n}:3306 ready")));
    tree::create_many(&conn, nodes, Mode::Persistent).await?;
    proxy.round_trip(ROUND_TRIP);

    let config = std::env::temp_dir().join(format!("{root}.json"));
    std::fs::write(&config, format!(r#"{{"far": "{}"}}"#, proxy.addr()))?;
    // Cargo adds an option.
    let others = std::env::args().skip(1).filter(|arg| !arg.starts_with("--"));
    let builds: Vec<PathBuf> =
        others.map(PathBuf::from).chain([env!("CARGO_BIN_EXE_zk").into()]).collect();
    println!("{NODES} nodes, {ROUND_TRIP:?} away; this build is the last one");
    for line in [
        "cat {}/d/*",
        "stat {}/d/*",
        "ls -l {}/d",
        "ls -ld {}/d/*",
        "cp {}/d/* {}/copies/",
        "cp {}/d/* {}/copies/",
        "rm {}/copies/*",
    ] {
        print!("zk {:26}", line.replace("{}/", ""));
        for (number, zk) in builds.iter().enumerate() {
            let line = line.replace("{}", &format!("/zk/far/{root}"));
            // Each build has its own copies.
            let took = run(zk, &config, &line.replace("copies", &format!("copies-{number}")))?;
            print!("{:8.2} s", took.as_secs_f64());
        }
        println!();
    }
    std::fs::remove_file(&config)?;
    tree::remove_all(&conn, format!("/zk/far/{root}")).await?;
    conn.close().await?;
    Ok(())
}

/// Returns the duration of a command line. The command must print the expected output.
fn run(zk: &Path, config: &Path, line: &str) -> Result<Duration, Failure> {
    let start = Instant::now();
    let mut command = Command::new(zk);
    command.args(line.split(' ')).env("ZK_CLIENT_CONFIG", config).stdout(Stdio::null());
    match command.status()? {
        status if status.success() => Ok(start.elapsed()),
        status => Err(format!("zk {line}: {status}").into()),
    }
}
