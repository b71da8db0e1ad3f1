//! The balancer example, run as a user would run it.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use super::examples::example;

// For the tests in it.
#[path = "../../../examples/balancer/main.rs"]
#[expect(dead_code, reason = "its main function runs in another process")]
mod program;

#[test]
fn it_serves_requests_while_a_cell_is_down_and_exits_on_a_signal() {
    let config = Path::new(env!("ZKCELLS_REPOSITORY")).join("examples/balancer/zk_client.json");
    for signal in ["INT", "TERM"] {
        let mut command = example("balancer");
        command.env("ZK_CLIENT_CONFIG", &config).env("ZK_CLIENT_LOCAL_CELL", "nyc");
        let child = command.arg("10.1.0.1:80").stdout(Stdio::piped()).spawn();
        let mut child = child.expect("build it before: cargo build --examples");
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        let outcome = lines.find(|line| line.starts_with("GET /"));

        let kill = Command::new("kill").args(["-s", signal, &child.id().to_string()]).status();
        assert!(kill.unwrap().success());
        assert!(child.wait().unwrap().success());
        assert_eq!(outcome.as_deref(), Some("GET /: served by 10.1.0.1:80"));
    }
}
