//! `zk test-server`: its HTTP control API, the pytest fixture, and malformed input.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zkcells::{ConnExt as _, Mode, SessionOptions, ZkConn};

use crate::support::command::{signal, zk};
use crate::support::fleet::package;
use crate::support::random::{random, rounds};
use crate::support::servers::ask;

#[path = "../../../../tests/fuzz/play.rs"]
mod play;

/// `zk test-server`, and the addresses that it has printed.
struct Process(std::process::Child, Vec<String>);

impl Process {
    fn start(arguments: &[&str], lines: usize) -> Process {
        let mut command = zk();
        Process::of(command.args(["test-server", "--port", "0"]).args(arguments), lines)
    }

    fn of(command: &mut Command, lines: usize) -> Process {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        let last = |line: std::io::Result<String>| line.unwrap().rsplit(' ').next().unwrap().into();
        let addresses = output.take(lines).map(last).collect();
        Process(child, addresses)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        signal(self.0.id(), "-KILL");
        self.0.wait().unwrap();
    }
}

async fn post(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    reply
}

#[tokio::test]
async fn tests_reset_the_tree_and_end_sessions_by_http() {
    let process = Process::start(&["--control", "127.0.0.1:0"], 2);
    let [address, control] = &process.1[..] else { panic!("{:?}", process.1) };
    let conn = ZkConn::connect(address, SessionOptions::default()).await.unwrap();
    conn.create("/a", "", Mode::Persistent).await.unwrap();
    assert!(post(control, "/reset").await.starts_with("HTTP/1.1 200"));
    assert_eq!(conn.exists("/a").await.unwrap(), None);
    let session = conn.session("/").await.unwrap();
    conn.create("/mine", "", Mode::Ephemeral).await.unwrap();
    let dropped = post(control, &format!("/drop?session={:016x}", session.id())).await;
    assert!(dropped.ends_with("1 connections closed\n"), "{dropped}");
    conn.exists("/mine").await.unwrap();
    let ended = post(control, &format!("/expire?session={:#x}", session.id())).await;
    assert!(ended.ends_with("1 sessions ended\n"), "{ended}");
    assert_eq!(conn.exists("/mine").await.unwrap(), None);
    assert_ne!(conn.session("/").await.unwrap().id(), session.id());
    assert!(post(control, "/drop").await.ends_with("1 connections closed\n"));
    assert!(post(control, "/delay?ms=1").await.starts_with("HTTP/1.1 200"));
    conn.sync("/").await.unwrap();
    assert!(post(control, "/expire?session=x").await.starts_with("HTTP/1.1 400"));
}

#[tokio::test]
async fn tests_stop_and_start_members_by_http() {
    let process = Process::start(&["--members", "3", "--control", "127.0.0.1:0"], 2);
    let [addresses, control] = &process.1[..] else { panic!("{:?}", process.1) };
    let second = addresses.split(',').nth(1).unwrap();
    for (request, mode) in [
        ("/stop?member=3", "Mode: leader"),
        ("/stop?member=1", "not currently serving"),
        ("/start?member=3", "Mode: follower"),
        ("/lose-quorum", "not currently serving"),
        ("/restore-quorum", "Mode: follower"),
        ("/restart?member=2", "Mode: follower"),
        ("/lose-reply?op=setData&path=/a", "Mode: follower"),
        ("/advance?ms=86400000", "Mode: follower"),
        ("/heal", "Mode: follower"),
    ] {
        assert!(post(control, request).await.starts_with("HTTP/1.1 200"), "{request}");
        assert!(ask(second, "srvr").await.contains(mode), "{request}");
    }
    for request in [
        "/stop?member=4",
        "/stop?membre=1",
        "/lose-reply?op=make",
        "/lose-reply?op=ping&path=/a",
        "/advance",
        "/advance?ms=9223372036854775807",
        "/lose-quorum?member=1",
        "/delay?ms=1&member=1",
        "/expire?session=1",
    ] {
        assert!(post(control, request).await.starts_with("HTTP/1.1 400"), "{request}");
    }
    let conn = ZkConn::connect(addresses, SessionOptions::default()).await.unwrap();
    conn.create("/a", "", Mode::Persistent).await.unwrap();
}

#[test]
fn a_server_with_a_command_can_reuse_the_port_of_the_previous_run() {
    // The system gives no port of this range to other tests.
    let is_free = |port: &u16| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok();
    let mut rng = random("port");
    let port = (0..100).map(|_| rng.u16(3000..9000)).find(is_free).unwrap().to_string();
    for server in [&["test-server"][..], &["--server", "memory:", "gateway"]] {
        for _ in 0..10 {
            // Reading its standard error to the end would also wait for the server.
            let status = zk().args(server).args(["--port", &port, "--", "true"]).status().unwrap();
            assert!(status.success(), "{server:?}");
        }
    }
}

/// A file of this repository.
fn file(name: &str) -> PathBuf {
    Path::new(env!("ZKCELLS_REPOSITORY")).join(name)
}

#[test]
fn the_pytest_fixture_and_its_examples_work_with_kazoo() {
    let guide = std::fs::read_to_string(file("etc/docs/test-server.md")).unwrap();
    let blocks = guide.split("```python\n").skip(1);
    let example: String = blocks.map(|rest| rest.split("```").next().unwrap()).collect();
    let test = Path::new(env!("CARGO_TARGET_TMPDIR")).join("test_config.py");
    std::fs::write(&test, example).unwrap();
    let packages = std::env::join_paths([file("tools/python"), package().into()]).unwrap();
    let binaries = Path::new(env!("CARGO_BIN_EXE_zk")).parent().unwrap().into();
    let path = std::env::var_os("PATH").unwrap();
    let path = std::env::join_paths([binaries].into_iter().chain(std::env::split_paths(&path)));
    let mut python = Command::new("python3");
    python.args(["-B", "-m", "pytest", "-p", "zkcells.pytest", "-p", "no:cacheprovider"]);
    python.arg(test).arg(file("tools/tests/data/test_fixture.py"));
    let output = python.env("PYTHONPATH", packages).env("PATH", path.unwrap()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn inputs_of_the_fuzzer_do_no_harm() {
    let mut command = zk();
    command.args(["test-server", "--port", "0", "--tick", "50ms"]).stderr(Stdio::piped());
    let mut process = Process::of(&mut command, 1);
    let address = process.1[0].parse().unwrap();
    let inputs = std::fs::read_dir(file("tests/fuzz/corpus/client")).unwrap();
    let inputs: Vec<_> = inputs.map(|it| std::fs::read(it.unwrap().path()).unwrap()).collect();
    let mut rng = random("inputs");
    for input in &inputs {
        play::play(address, input).unwrap();
        for _ in 0..rounds(20, 2000) {
            let mut changed = input.clone();
            for _ in 0..rng.usize(1..4) {
                let place = rng.usize(..input.len());
                let random = rng.u8(..);
                changed[place] = *rng.choice(&[0, 1, 0x7f, 0xff, random]).unwrap();
            }
            play::play(address, &changed).unwrap();
        }
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.0.id())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak: usize = peak.trim().trim_end_matches(" kB").parse().unwrap();
    assert!(peak < 100_000, "{peak} kB");
    let errors = process.0.stderr.take().unwrap();
    drop(process);
    assert_eq!(std::io::read_to_string(errors).unwrap(), "");
}
