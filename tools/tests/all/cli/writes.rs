//! The `zk` subcommands that write: the same transcripts in memory and on real servers, and faults.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use zkcells_test_server::Server;
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::{Direction, FaultProxy, Route};

use crate::support::command::{Workdir, done, outcome, signal};
use crate::support::random::{random, rounds};

fn real() -> String {
    LocalCells::up().unwrap().addrs("nyc").unwrap()
}

fn cells(address: &str, root: &str) -> Workdir {
    let zk = Workdir::new(&format!(
        r#"{{"nyc": {{"addrs": "{address}", "root": "/{root}"}}, "sjc": "memory:"}}"#
    ));
    assert_eq!(zk.run(&["touch", "/zk/nyc"]), done(""));
    zk
}

fn check(name: &str) {
    let file =
        Path::new(env!("ZKCELLS_REPOSITORY")).join("tools/tests/transcripts/writes").join(name);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let memory = runtime.block_on(Server::memory().with_ttl_nodes().bind("127.0.0.1:0")).unwrap();
    for address in [memory.address().to_string(), real()] {
        let zk = cells(&address, &fresh_root());
        crate::support::transcript::check(&file, &zk.dir, |command| {
            crate::cli::transcripts::prepare(command);
            command.env("ZK_CLIENT_CONFIG", "cells.json").env("TMPDIR", &zk.dir);
        });
    }
}

macro_rules! transcripts {
    ($($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                check(stringify!($name));
            }
        )*
    };
}

transcripts! { addresses protected backup sync versions zip chmod create directories dns edit multi mv queue quota wait }

#[test]
fn servers_count_and_enforce_a_quota_below_a_chroot() {
    let address = real();
    let root = fresh_root();
    let zk = cells(&address, &root);
    assert_eq!(zk.run(&["create", "-p", "/zk/nyc/a/b", "abc"]).0, Some(0));
    let server = format!("--server={address}/{root}");
    assert_eq!(zk.run(&[&server, "quota", "set", "--nodes=3", "--bytes=5", "/a"]), done(""));
    let row = r#"{"path":"/zk/nyc/a","nodes":2,"max_nodes":3,"bytes":3,"max_bytes":5}"#;
    assert_eq!(zk.run(&["quota", "get", "--json", "/zk/nyc/a/b"]), done(&format!("[\n{row}\n]\n")));
    assert_eq!(zk.run(&["touch", "/zk/nyc/a/c"]), done(""));
    assert!(zk.run(&["touch", "/zk/nyc/a/d"]).2.contains("quota exceeded"));
    assert!(zk.run(&["set", "/zk/nyc/a/c", "abc"]).2.contains("quota exceeded"));
    assert_eq!(zk.run(&["quota", "remove", "/zk/nyc/a"]), done(""));
    assert_eq!(zk.run(&["touch", "/zk/nyc/a/d"]), done(""));
    assert!(!zk.run(&["--server", &address, "ls", "/zookeeper/quota"]).1.contains(&root));
}

#[test]
fn servers_delete_containers_and_nodes_with_a_ttl() {
    let zk = cells(&real(), &fresh_root());
    assert_eq!(zk.run(&["create", "-pc", "/zk/nyc/a"]), done("/zk/nyc/a\n"));
    std::fs::write(zk.dir.join("ops"), "create -c /zk/nyc/a/b\ncreate -t 1ms /zk/nyc/a/b/c")
        .unwrap();
    assert_eq!(zk.run(&["multi", "ops"]).0, Some(0));
    assert_eq!(zk.run(&["wait", "--gone", "--timeout=60s", "/zk/nyc/a"]), done(""));
}

/// Runs `command` until it has sent `bytes` to `server`. Then interrupts it, or cuts it off.
fn stop_after(
    mut command: Command,
    server: &str,
    bytes: usize,
    by: Option<&'static str>,
) -> (Option<i32>, String) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let proxy = runtime.block_on(FaultProxy::start(server)).unwrap();
    // `zk` dials again, and must not get through.
    let mut first = Some(Route::Forward);
    proxy.route(move |_| first.take().unwrap_or(Route::Ignore));
    let pid = Arc::new(OnceLock::<u32>::new());
    let shared_pid = pid.clone();
    proxy.rewrite(move || {
        let pid = shared_pid.clone();
        let mut sent = 0;
        move |direction: Direction, payload: Bytes| {
            if direction == Direction::ToClient {
                return Some(payload);
            }
            sent += size_of::<i32>() + payload.len();
            if sent <= bytes {
                return Some(payload);
            }
            if let Some(name) = by {
                signal(*pid.wait(), name);
            }
            None
        }
    });
    command.arg(format!("--server={}", proxy.addr()));
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    pid.set(child.id()).unwrap();
    let (code, _, errors) = outcome(child.wait_with_output().unwrap());
    (code, errors)
}

#[test]
fn a_stopped_rm_reports_its_deletes_and_a_second_one_deletes_the_rest() {
    let mut random = random("stopped rm");
    let address = real();
    let root = fresh_root();
    let zk = cells(&address, &root);
    // Each of the 6 levels is one batch of 300 deletes.
    let level = |depth| (0..300).map(move |n| format!("/a/top/{n}{}", "/level".repeat(depth)));
    let paths: Vec<String> = (0..6).flat_map(level).collect();
    let creates: String = paths.iter().map(|path| format!("create /zk/nyc{path}\n")).collect();
    std::fs::write(zk.dir.join("tree"), creates).unwrap();
    // About the size of all listings, and a little less than the size of all deletes.
    let size: usize = paths.iter().map(|path| root.len() + path.len() + 15).sum();
    for round in 0..rounds(4, 50) {
        assert_eq!(zk.run(&["touch", "-p", "/zk/nyc/a/top", "/zk/nyc/a/top-not"]), done(""));
        assert_eq!(zk.run(&["multi", "tree"]).0, Some(0));
        let rm = zk.zk(&["rm", "-ry", "--no-undo", "--timeout=5s", &format!("/{root}/a/top")]);
        let by = (round % 4 != 0).then_some("-INT");
        let (code, errors) = stop_after(rm, &address, random.usize(size / 2..2 * size), by);
        assert_eq!(code, Some(if by.is_some() { 130 } else { 1 }), "{errors}");
        // If it stops while it lists the nodes, it has nothing to report.
        let count = errors.split_once(" or more").and_then(|(start, _)| start.rsplit(' ').nth(1));
        let reported: usize = count.map_or(0, |count| count.parse().unwrap());
        let in_flight = if count.is_some() { 300 } else { 0 };
        let deleted = paths.len() - zk.run(&["ls", "-R", "/zk/nyc/a/top"]).1.lines().count();
        assert!((reported..=reported + in_flight).contains(&deleted), "{deleted}: {errors}");
        assert_eq!(zk.run(&["rm", "-rfy", "--no-undo", "/zk/nyc/a/top"]).0, Some(0));
        assert_eq!(zk.run(&["ls", "/zk/nyc/a"]), done("top-not\n"));
    }
}
