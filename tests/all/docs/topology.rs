//! The example `topology`, run as a user would run it.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use zkcells_testkit::cells::fresh_root;

use super::examples::example;
use crate::support::servers::addrs;
use crate::support::{soon, until};

// For the tests in it.
#[path = "../../../examples/topology/main.rs"]
#[expect(dead_code, reason = "its main function runs in another process")]
mod program;

async fn http(address: &str, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn the_probe_and_the_real_exporter_name_a_cell_that_was_never_reached() {
    let root = format!("/{}", fresh_root());
    let servers = zkcells::ZkConn::new(&addrs("nyc"), Default::default()).unwrap();
    zkcells::tree::ensure_path(&servers, &root).await.unwrap();
    let nyc = serde_json::json!({"addrs": addrs("nyc"), "root": root});
    let cells = serde_json::json!({"nyc": nyc, "sjc": "127.0.0.1:1", "global": "memory:"});
    let mut command = Command::from(example("topology"));
    command.env("ZK_CLIENT_CONFIG_JSON", cells.to_string()).env("ZK_CLIENT_LOCAL_CELL", "nyc");
    command.args(["1", "127.0.0.1:0", "--mirror"]).env("NO_COLOR", "1").stdout(Stdio::piped());
    let mut child =
        command.kill_on_drop(true).spawn().expect("build it before: cargo build --examples");
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let address = loop {
        let line = soon("a line", lines.next_line()).await.unwrap().expect("the address");
        if let Some((_, address)) = line.split_once("address=") {
            break address.trim_matches('"').to_owned();
        }
    };
    let shows = async |request, text| http(&address, request).await.contains(text);
    until("the probe", || shows("GET /readyz", "nyc: connected\nsjc: disconnected\n")).await;
    // The copies are sorted, so the one in `nyc` has the write.
    until("the reparent", || shows("POST /reparent", "not on all copies: /zk/sjc/")).await;
    for series in [
        "zkcells_sessions_connected{cell=\"nyc\"} 1\n",
        "zkcells_sessions_disconnected{cell=\"sjc\"} 1\n",
        "zkcells_guards_lost_total{cell=\"nyc\"} ",
        "zkcells_operations_ok_total{cell=\"nyc\",op=\"create\"} ",
    ] {
        until(series, || shows("GET /metrics", series)).await;
    }
    let kill = Command::new("kill").arg(child.id().unwrap().to_string()).status().await;
    assert!(kill.unwrap().success() && soon("the exit", child.wait()).await.unwrap().success());
}
