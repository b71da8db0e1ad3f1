//! How `zk` uses its connections: which requests it sends to which server, and which faults it outlasts.

use std::process::Stdio;

use serde_json::json;
use tokio::net::TcpListener;
use zkcells::{Acl, ConnExt as _, Mode, Perms, SessionOptions, Version, tree};
use zkcells_test_server::Server;
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{FaultProxy, OpCode};

use crate::support::clients::{PATIENT, connect};
use crate::support::command::{Outcome, Workdir, outcome};
use crate::support::members::{Members, NEWER};
use crate::support::merged_reads::requests;
use crate::support::old_ensembles::serve;
use crate::support::servers::nyc;
use crate::support::shared::ensemble;
use crate::support::table::Table;
use crate::support::{soon, until};

/// The deadline is an hour away, so a cell that waits for the turn of another is never dialled.
#[tokio::test]
async fn zk_dials_all_cells_of_a_pattern_at_once() {
    for words in [
        &["find", "/zk/*"][..],
        &["ls", "-R", "/zk"],
        &["cat", "/zk/*/motd"],
        &["quota", "get", "/zk/*"],
    ] {
        let mut config = json!({});
        let mut listeners = Vec::new();
        for n in 0..40 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            config[format!("c{n}")] = listener.local_addr().unwrap().to_string().into();
            listeners.push(listener);
        }
        let workdir = Workdir::new(&config.to_string());
        let mut command = tokio::process::Command::from(workdir.zk(words));
        command.args(["--timeout", "1h", "--local-cell", "c0"]).kill_on_drop(true);
        let _running = command.stderr(std::process::Stdio::null()).spawn().unwrap();
        let dials = futures::future::try_join_all(listeners.iter().map(TcpListener::accept));
        soon(words[0], dials).await.unwrap();
    }
}

const CELLS: usize = 40;

/// Runs `zk` with `arguments` on [`CELLS`] ensembles, under the `limit` that `ulimit` sets.
async fn run_with_limit(limit: &str, arguments: &str) -> Outcome {
    let mut config = json!({});
    let mut servers = Vec::new();
    for n in 0..CELLS {
        let server = Server::memory().with_tree(r#"{"/motd": "hello"}"#).unwrap();
        let server = server.bind("127.0.0.1:0").await.unwrap();
        config[format!("c{n}")] = json!({"addrs": server.connect_string(), "root": "/"});
        servers.push(server);
    }
    let workdir = Workdir::new(&config.to_string());
    let script =
        format!(r#"ulimit {limit}; exec "$0" --config cells.json --timeout 60s {arguments}"#);
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", &script, env!("CARGO_BIN_EXE_zk")]).current_dir(&workdir.dir);
    outcome(shell.output().await.unwrap())
}

#[tokio::test]
async fn zk_reaches_more_ensembles_than_its_soft_limit_on_open_files_allows() {
    let (code, output, errors) = run_with_limit("-Sn 64", "cat '/zk/*/motd'").await;
    assert_eq!((code, output.matches("hello").count()), (Some(0), CELLS), "{errors}");
}

#[tokio::test]
async fn zk_status_stays_within_a_low_hard_limit_on_open_files() {
    let (code, output, errors) = run_with_limit("-n 64", "status --probe-timeout 60s").await;
    assert_eq!(code, Some(0), "{output}{errors}");
}

#[tokio::test]
async fn zk_load_sends_one_request_for_each_call() {
    let (server, _) =
        serve(Server::memory().with_tree(r#"{"/d/0000": "", "/d/0001": ""}"#).unwrap()).await;
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let dir = Workdir::new("{}");
    let args =
        ["--server", &proxy.addr(), "load", "--clients=1", "--duration=1s", "/d/0000", "/d/0001"];
    let output = tokio::process::Command::from(dir.zk(&args)).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(requests(&proxy, OpCode::MultiRead), 0);
}

#[tokio::test]
async fn zk_does_not_use_the_read_server() {
    let serve = |tree| Server::memory().with_tree(tree).unwrap().bind("127.0.0.1:0");
    let cell = serve(r#"{"/zk/nyc/jobs/new": ""}"#).await.unwrap();
    let stale = serve(r#"{"/zk/nyc/jobs/old": ""}"#).await.unwrap();
    let config = json!({ "nyc": cell.connect_string(), "nyc:_zkocc": stale.connect_string() });
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, config.to_string()).unwrap();
    for words in ["rm -n /zk/nyc/jobs/*", "ls /zk/nyc/jobs", "find /zk/nyc/jobs"] {
        let mut zk = tokio::process::Command::new(env!("CARGO_BIN_EXE_zk"));
        zk.env("ZK_CLIENT_CONFIG", file.path()).args(words.split(' '));
        let output = zk.output().await.unwrap();
        assert!(output.stdout.ends_with(b"new\n"), "{words}: {output:?}");
    }
}

#[tokio::test]
async fn the_command_never_sends_create2_in_a_multi() {
    let dir = Workdir::new("{}");
    std::fs::write(dir.dir.join("steps"), "set /a 50\ncreate /receipt paid\n").unwrap();
    let mut table = Table::default();
    for words in [
        "multi steps",
        "create -p /a/b/c/d x",
        "touch -p /a/b/c/d",
        "queue put /a/jobs x",
        "lock /a/b/c/d -- true",
        "lock --permits 2 /a/b -- true",
        "lock --once-per 1h /a/b -- true",
        "elect /a/b -- true",
    ] {
        let members = Members::start(&[NEWER]).await;
        let mut command = dir.zk(&["--server", &members.hosts()]);
        command.args(words.split(' '));
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        let (code, _, messages) = outcome(output.unwrap().unwrap());
        let sent = members.writes_in_multis();
        if code != Some(0) || sent.contains(&OpCode::Create2) {
            table.fail(words, (code, sent, messages), "exit code 0, and no Create2");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_sets_and_restores_nodes_with_negative_versions() {
    let (server, conn) =
        serve(Server::memory().with_tree(r#"{"/zk/nyc/app/a": "good"}"#).unwrap()).await;
    let dir = Workdir::new(&format!(r#"{{"nyc": "{}"}}"#, server.address()));
    let run = |args: &[&str]| {
        let (code, _, errors) = dir.run(args);
        assert_eq!(code, Some(0), "{errors}");
    };
    run(&["backup", "/zk/nyc/app", "-o", "saved"]);
    for version in [i32::MIN, -2] {
        server.ensemble().set_data_version("/zk/nyc/app/a", version).unwrap();
        run(&["set", "--version", &version.to_string(), "/zk/nyc/app/a", "bad"]);
        run(&["restore", "saved", "/zk/nyc/app", "--yes"]);
        assert_eq!(conn.get("/zk/nyc/app/a").await.unwrap().data, "good");
    }
}

#[tokio::test]
async fn zk_watch_does_not_run_its_command_on_an_incomplete_list() {
    let conn = connect(&nyc(), PATIENT).await;
    let workdir = Workdir::new(&format!(r#"{{"nyc": "{}"}}"#, nyc()));
    let mut table = Table::default();
    for private in [None, Some(""), Some("/a")] {
        let root = format!("/zk/nyc/{}", fresh_root());
        tree::create_all(&conn, format!("{root}/a"), "", Mode::Persistent).await.unwrap();
        if let Some(below) = private {
            let unreadable = vec![Acl::world(Perms::ADMIN)];
            conn.set_acl(format!("{root}{below}"), unreadable, Version::Any).await.unwrap();
        }
        let script = "echo RAN; kill -INT $PPID";
        let (code, output, errors) =
            workdir.run(&["watch", &format!("{root}/*"), "--", "sh", "-c", script]);
        let is_refused = code == Some(1) && errors.contains("permission denied");
        let found = (is_refused, output.contains("RAN"));
        table.check((private, code, output, errors), found, (private.is_some(), private.is_none()));
        if let Some(below) = private {
            conn.set_acl(format!("{root}{below}"), Acl::open(), Version::Any).await.unwrap();
        }
    }
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn fifty_jobs_survive_a_frozen_follower() {
        let ensemble = ensemble().await;
        let leader = ensemble.until_one_leads().await;
        let frozen = leader % 3 + 1;
        let healthy = (leader + 1) % 3 + 1;
        // Jobs start while they cannot reach the healthy follower, so all use the other one.
        let proxy = FaultProxy::start(ensemble.addr(healthy)).await.unwrap();
        proxy.refuse();
        let workdir =
            Workdir::new(&format!(r#"{{"nyc": "{},{}"}}"#, ensemble.addr(frozen), proxy.addr()));
        assert_eq!(workdir.run(&["touch", "/zk/nyc"]).0, Some(0));
        let root = fresh_root();
        let start = |n| {
            let path = format!("/zk/nyc/{root}/{n}");
            let script = format!("touch up-{n}; exec cat");
            let mut command = workdir.zk(&["lock", &path, "--", "sh", "-c", &script]);
            command.stdin(Stdio::piped()).stderr(Stdio::inherit()).spawn().unwrap()
        };
        let jobs: Vec<_> = (0..50).map(start).collect();
        let are_up = || async { (0..50).all(|n| workdir.dir.join(format!("up-{n}")).exists()) };
        until("the jobs", are_up).await;
        assert!(ensemble.connected(frozen).await.len() >= 50);
        proxy.accept();
        ensemble.stop(frozen);
        // Longer than any lease that the frozen server has confirmed.
        tokio::time::sleep(SessionOptions::TIMEOUT).await;
        let codes: Vec<_> = jobs.into_iter().map(|mut job| job.wait().unwrap().code()).collect();
        assert_eq!(codes, [Some(0); 50]);
    }
}
