//! `zk lock`, `elect`, `elock`, `qlock` and `who` on real servers.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::ops::Deref;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use zkcells::recipes::{Barrier, CyclicBarrier, DoubleBarrier};
use zkcells::{Conn as _, ConnExt as _, Mode, ZkConn};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::support::command::{Outcome, Workdir, done, outcome, signal, silent};
use crate::support::table::Table;

/// A script that continues after TERM, with a child that ignores it.
const STUBBORN: &str = "trap '' TERM; sleep 1000 & trap 'echo TERM' TERM; echo up
    while :; do wait; done";

/// How long a test waits for an event.
const PATIENCE: Duration = Duration::from_secs(60);

/// The cell `nyc`, a node for this test in it, and a directory with the configuration.
struct Site {
    workdir: Workdir,
    nyc: String,
    root: String,
}

impl Deref for Site {
    type Target = Workdir;

    fn deref(&self) -> &Workdir {
        &self.workdir
    }
}

impl Site {
    fn new() -> Site {
        Site::at(&LocalCells::up().unwrap().addrs("nyc").unwrap(), "60s")
    }

    /// The command connects to `addrs`, with this session timeout.
    fn at(addrs: &str, timeout: &str) -> Site {
        let nyc = LocalCells::up().unwrap().addrs("nyc").unwrap();
        let json = format!(r#"{{"nyc": {{"addrs": "{addrs}", "session_timeout": "{timeout}"}}}}"#);
        Site { workdir: Workdir::new(&json), nyc, root: fresh_root() }
    }

    fn path(&self, name: &str) -> String {
        format!("/zk/nyc/{}/{name}", self.root)
    }

    /// Runs a script while holding the lock `l`.
    fn lock(&self, options: &[&str], script: &str) -> Outcome {
        let path = self.path("l");
        self.run(&[&["lock"], options, &[&path, "--", "sh", "-c", script]].concat())
    }

    /// Starts a script that runs while the lock `l` is held.
    fn start(&self, options: &[&str], script: &str) -> Running {
        let path = self.path("l");
        let args = [&["lock"], options, &[&path, "--", "sh", "-c"]].concat();
        Running::of(self.zk(&args), &self.dir, script)
    }

    /// The nodes below `l`.
    fn nodes(&self) -> Vec<String> {
        let (_, output, _) = self.run(&["ls", "-f", &self.path("l")]);
        output.lines().map(String::from).collect()
    }

    /// Returns the running processes of the job at the moment when the holder's node of `l` is deleted.
    fn end_of_holder(&self) -> Receiver<Vec<String>> {
        let (send, processes) = mpsc::channel();
        let (started, ready) = mpsc::channel();
        let nyc = self.nyc.clone();
        let path = self.path("l");
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(async {
                let conn = ZkConn::connect(&nyc, Default::default()).await.unwrap();
                let node = conn.children(&path).await.unwrap().names.remove(0);
                let (stat, watch) = conn.exists_watch(format!("{path}/{node}")).await.unwrap();
                assert!(stat.is_some());
                started.send(()).unwrap();
                watch.await;
                send.send(living(&path)).unwrap();
                conn.close().await.unwrap();
            });
        });
        ready.recv_timeout(PATIENCE).unwrap();
        processes
    }
}

/// Returns the running processes of the jobs under the lock `path`. A zombie has no environment.
fn living(path: &str) -> Vec<String> {
    let variable = format!("ZK_LOCK_PATH={path}\0");
    let processes = std::fs::read_dir("/proc").unwrap().filter_map(Result::ok);
    let of_job = processes.filter(|one| {
        let environment = std::fs::read(one.path().join("environ")).unwrap_or_default();
        String::from_utf8_lossy(&environment).contains(&variable)
    });
    of_job.filter_map(|one| std::fs::read_to_string(one.path().join("stat")).ok()).collect()
}

impl Drop for Site {
    fn drop(&mut self) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _ = runtime.block_on(async {
            let conn = ZkConn::connect(&self.nyc, Default::default()).await?;
            zkcells::tree::remove_all(&conn, format!("/zk/nyc/{}", self.root)).await?;
            conn.close().await
        });
    }
}

/// A running script, and the output of all its processes.
struct Running {
    child: Child,
    lines: Receiver<String>,
    /// Gets a message when the last process with the pipe has exited.
    silent: Receiver<()>,
}

impl Running {
    /// Starts `command` with the script as its last argument. Only the script's processes write to the
    /// pipe, so the pipe is closed when all of them have exited.
    fn of(mut command: Command, dir: &Path, script: &str) -> Running {
        let pipe = dir.join(fresh_root());
        assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        command.arg(format!("exec >{} 2>/dev/null; {script}", pipe.display()));
        let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let (print, lines) = mpsc::channel();
        let (end, silent) = mpsc::channel();
        std::thread::spawn(move || {
            let output = BufReader::new(File::open(pipe).unwrap());
            // The test may have ended.
            output.lines().map_while(Result::ok).for_each(|line| drop(print.send(line)));
            let _ = end.send(());
        });
        Running { child, lines, silent }
    }

    /// Waits for the next line.
    fn line(&self) -> String {
        self.lines.recv_timeout(PATIENCE).expect("a line")
    }

    /// Waits until the script runs.
    fn up(&self) {
        assert_eq!(self.line(), "up");
    }

    /// Waits until all processes of the script have exited.
    fn silent(&self) {
        self.silent.recv_timeout(PATIENCE).expect("all of the job dead")
    }

    fn signal(&self, name: &str) {
        signal(self.child.id(), name);
    }

    /// Exit code and standard error.
    fn ended(mut self) -> (Option<i32>, String) {
        self.silent();
        let code = self.child.wait().unwrap().code();
        let mut errors = String::new();
        self.child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
        (code, errors)
    }
}

/// Runs a table of `tools/tests/data/jobs.py`, which prints the rows that fail.
fn check_table(name: &str) {
    let script = Path::new(env!("ZKCELLS_REPOSITORY")).join("tools/tests/data/jobs.py");
    let mut python = Command::new("python3");
    python.arg(script).args([env!("CARGO_BIN_EXE_zk"), name]);
    let (code, output, errors) = outcome(python.output().unwrap());
    assert_eq!(code, Some(0), "{output}{errors}");
}

#[test]
fn a_job_lasts_as_long_as_under_flock() {
    check_table("wrappers");
}

#[test]
fn a_job_shares_the_terminal_as_under_flock() {
    check_table("terminals");
}

#[test]
fn signals_reach_all_processes_of_every_job() {
    check_table("signals");
}

/// Repeats `run` while a busy machine lets its short timeout expire before the first reply.
fn with_reply(run: impl Fn() -> Outcome) -> Outcome {
    let is_late = |errors: &str| errors.contains("no server ") || errors.contains("not sent");
    (0..100).map(|_| run()).find(|outcome| !is_late(&outcome.2)).expect("a reply")
}

#[test]
fn the_exit_code_of_the_command_is_passed_on() {
    let zk = Site::new();
    assert_eq!(zk.lock(&[], "exit 7"), (Some(7), String::new(), String::new()));
    assert_eq!(zk.lock(&[], "kill -KILL $$").0, Some(137));
    let (code, _, errors) = zk.run(&["lock", &zk.path("l"), "--", "no-such-command"]);
    assert_eq!(code, Some(127));
    assert!(errors.starts_with("zk: run no-such-command: "), "{errors}");
    let (code, _, errors) = zk.run(&["lock", &zk.path("l"), "--", "./cells.json"]);
    assert_eq!((code, errors.lines().count()), (Some(126), 1), "{errors}");
    assert_eq!(zk.nodes(), [""; 0]);
}

#[test]
fn the_command_knows_its_token_and_later_grants_have_greater_ones() {
    let zk = Site::new();
    let script = "echo $ZK_TOKEN $ZK_TOKEN_NUMBER $ZK_LOCK_PATH";
    let mut zxids = Vec::new();
    for names in ["vitess", "curator", "kazoo", "zksync"] {
        let (code, output, _) = zk.lock(&["--names", names], script);
        assert_eq!(code, Some(0));
        let [token, zxid, path] = output.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("{output}")
        };
        assert_eq!(path, zk.path("l"));
        zxids.push(zxid.parse::<i64>().unwrap());
        assert_eq!(token, format!("nyc/w/{:#x}", zxids.last().unwrap()));
    }
    assert!(zxids.is_sorted() && zxids[0] < zxids[3], "{zxids:?}");
}

#[test]
fn a_wait_that_times_out_reports_an_outage_once() {
    let workdir = Workdir::new(r#"{"nyc": "127.0.0.1:1"}"#);
    let outcomes = ["lock", "elect"]
        .map(|name| workdir.run(&[name, "--timeout", "300ms", "/zk/nyc/l", "--", "true"]));
    for (code, _, errors) in &outcomes {
        let reports = errors.matches("no server reached (").count();
        assert!(*code == Some(1) && reports <= 1, "{outcomes:#?}");
    }
}

#[test]
fn a_late_waiter_learns_who_holds_the_lock() {
    let zk = Site::new();
    let holder = zk.start(&[], "echo up; exec sleep 1000");
    holder.up();
    for wait in ["0", "0s", "300ms"] {
        let (code, output, errors) = with_reply(|| zk.lock(&["--timeout", wait], "echo never"));
        assert_eq!((code, output.as_str()), (Some(5), ""), "{errors}");
        assert_eq!(errors.lines().count(), 1, "{errors}");
        assert!(errors.starts_with(&format!("zk: lock {}: timed out: ", zk.path("l"))), "{errors}");
    }
    let (code, output, _) = zk.run(&["who", &zk.path("l")]);
    let columns: Vec<&str> = output.split_whitespace().collect();
    let pid = holder.child.id().to_string();
    assert_eq!((code, columns.len()), (Some(0), 8), "{output}");
    assert_eq!((columns[0], columns[2], columns[6]), ("holds", &*pid, "native"), "{output}");
    holder.signal("-TERM");
    assert_eq!(holder.ended().0, Some(143));
    assert_eq!(zk.nodes(), [""; 0]);
}

#[test]
fn one_command_runs_at_a_time() {
    let zk = Site::new();
    std::fs::write(zk.dir.join("count"), "0").unwrap();
    let script = r#"mkdir alone || exit 99
        read n < count; echo $((n + 1)) > count; echo $ZK_TOKEN_NUMBER >> tokens; rmdir alone"#;
    let all: Vec<Running> = (0..6)
        .map(|n| zk.start(&["--names", ["vitess", "kazoo", "curator"][n % 3]], script))
        .collect();
    for one in all {
        let (code, errors) = one.ended();
        assert_eq!(code, Some(0), "{errors}");
        assert!(errors.lines().all(|line| line.contains("mix the names of")), "{errors}");
    }
    assert_eq!(std::fs::read_to_string(zk.dir.join("count")).unwrap(), "6\n");
    let tokens = std::fs::read_to_string(zk.dir.join("tokens")).unwrap();
    let tokens: Vec<i64> = tokens.lines().map(|token| token.parse().unwrap()).collect();
    assert!(tokens.is_sorted(), "{tokens:?}");
}

#[test]
fn readers_run_together_and_writers_alone() {
    let zk = Site::new();
    let script = "trap 'exit 3' TERM; (echo up; exec sleep 1000) & wait";
    let reader = zk.start(&["--shared"], script);
    reader.up();
    let (code, out, _) = zk.lock(&["--shared", "--timeout", "0s"], "echo $ZK_TOKEN");
    assert_eq!(code, Some(0), "readers share");
    assert!(out.contains("/r/"), "{out}");
    let (code, ..) = zk.lock(&["--write", "--timeout", "0s"], "true");
    assert_eq!(code, Some(5), "a writer among readers");
    reader.signal("-TERM");
    assert_eq!(reader.ended().0, Some(3));
    let writer = zk.start(&["--write"], script);
    writer.up();
    for side in [&["--shared", "--timeout", "0s"], &["--write", "--timeout", "0s"]] {
        let (code, ..) = zk.lock(side, "true");
        assert_eq!(code, Some(5), "{side:?} beside a writer");
    }
    let (code, _, err) = zk.lock(&["--write", "--names", "vitess"], "true");
    assert_eq!(code, Some(1));
    assert!(err.contains("vitess") || err.contains("Vitess"), "{err}");
    writer.signal("-TERM");
    assert_eq!(writer.ended().0, Some(3));
}

#[test]
fn deleting_the_node_kills_the_whole_job() {
    let zk = Site::new();
    // KILL follows within a second. A busy machine can stall the trap for longer, so there are several attempts.
    let first_line = (0..8).find_map(|_| {
        let running = zk.start(&[], STUBBORN);
        running.up();
        assert_eq!(zk.run(&["rm", &format!("{}/*", zk.path("l"))]), done(""));
        let line = running.lines.recv_timeout(PATIENCE).ok();
        let (code, errors) = running.ended();
        let why = "revoked: another client deleted its node: terminating the command";
        assert_eq!((code, errors), (Some(4), format!("zk: lock {}: {why}\n", zk.path("l"))));
        line
    });
    assert_eq!(first_line.as_deref(), Some("TERM"));
}

#[test]
fn an_unconfirmed_release_keeps_the_exit_code_of_the_command() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let proxy = runtime.block_on(FaultProxy::start(&crate::support::servers::nyc())).unwrap();
    // The release waits for the end of the lease, which is half of this.
    let zk = Site::at(&proxy.addr(), "30s");
    let running = zk.start(&[], "echo up; while [ ! -e done ]; do sleep 0.1; done; exit 7");
    running.up();
    proxy.down();
    File::create(zk.dir.join("done")).unwrap();
    let warning = "warning: the release was not confirmed (no server replied, or an ACL forbids the delete); \
                   other clients must wait until the session expires";
    assert_eq!(running.ended(), (Some(7), format!("zk: lock {}: {warning}\n", zk.path("l"))));
}

#[test]
fn the_command_is_killed_with_zk() {
    let zk = Site::new();
    let mut running = zk.start(&[], STUBBORN);
    running.up();
    running.signal("-KILL");
    running.silent();
    running.child.wait().unwrap();
    assert_eq!(zk.nodes().len(), 1, "the command ended only with the session");
}

#[test]
fn signals_are_forwarded_to_the_command() {
    let zk = Site::new();
    for (name, code) in [("INT", 11), ("TERM", 12), ("HUP", 13)] {
        let script =
            format!("trap 'echo bye; exit {code}' {name}; (echo up; exec sleep 1000) & wait");
        let running = zk.start(&[], &script);
        running.up();
        running.signal(&format!("-{name}"));
        assert_eq!(running.line(), "bye");
        assert_eq!(running.ended(), (Some(code), String::new()), "{name}");
        assert_eq!(zk.nodes(), [""; 0], "{name}");
    }
}

#[test]
fn a_loss_kills_a_job_that_was_started_with_signals_ignored() {
    let zk = Site::new();
    let path = zk.path("l");
    let mut command = Command::new("env");
    command.args(["--ignore-signal=HUP,INT,QUIT,TERM", env!("CARGO_BIN_EXE_zk")]);
    command.current_dir(&zk.dir).env("ZK_CLIENT_CONFIG", "cells.json").stdin(Stdio::null());
    command.args(["lock", &path, "--", "sh", "-c"]);
    let running = Running::of(command, &zk.dir, "kill -TERM $$; echo up; exec sleep 1000");
    running.up();
    assert_eq!(zk.run(&["rm", &format!("{path}/*")]), done(""));
    assert_eq!(running.ended().0, Some(4));
}

#[test]
fn a_command_that_ignores_a_signal_is_killed() {
    let zk = Site::new();
    // The trap must run before KILL, even on a busy machine.
    let running = zk.start(&["--kill-after", "6s"], STUBBORN);
    running.up();
    running.signal("-TERM");
    assert_eq!(running.line(), "TERM");
    assert_eq!(running.ended(), (Some(137), String::new()));
    assert_eq!(zk.nodes(), [""; 0]);
}

#[test]
fn remaining_child_processes_exit_before_the_release() {
    let zk = Site::new();
    let left = "(while kill -0 $$; do sleep 0.01; done; echo up
        while [ ! -e done ]; do sleep 0.01; done; echo late) & exit 3";
    let running = zk.start(&[], left);
    running.up();
    let end = zk.end_of_holder();
    File::create(zk.dir.join("done")).unwrap();
    assert_eq!(running.line(), "late");
    assert_eq!(end.recv_timeout(PATIENCE).unwrap(), [""; 0]);
    let mut child = running.child;
    assert_eq!(child.wait().unwrap().code(), Some(3));
}

#[test]
fn killing_the_supervisor_kills_the_job() {
    let zk = Site::new();
    let running = zk.start(&[], "echo $PPID; sleep 1000 & wait");
    signal(running.line().parse().unwrap(), "-KILL");
    assert_eq!(running.ended(), (Some(137), String::new()));
    assert_eq!(zk.nodes(), [""; 0]);
}

#[test]
fn the_leader_runs_its_command_and_is_listed() {
    let zk = Site::new();
    let path = zk.path("election");
    let elect = |more: &[&str]| zk.zk(&[&["elect", "--info", "it", &path], more].concat());
    let leader =
        Running::of(elect(&["--", "sh", "-c"]), &zk.dir, "echo $ZK_TOKEN; exec sleep 1000");
    let token = leader.line();
    let (code, output, _) = zk.run(&["who", &path]);
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!((code, lines.len(), lines[0]), (Some(0), 2, "an election with these candidates"));
    assert!(lines[1].starts_with("leads  ") && lines[1].contains(&token), "{output}");
    let (_, printed, _) = zk.run(&["cat", &format!("{path}/leader")]);
    assert!(printed.contains(&token) && printed.contains(r#""info":"it""#), "{printed}");
    let late = outcome(elect(&["--timeout", "0", "--", "true"]).output().unwrap());
    assert_eq!((late.0, late.2.lines().count()), (Some(5), 1), "{late:?}");
    leader.signal("-TERM");
    assert_eq!(leader.ended(), (Some(143), String::new()));
    let next = Running::of(elect(&["--", "sh", "-c"]), &zk.dir, "echo up; exec sleep 1000");
    next.up();
    assert_eq!(zk.run(&["rm", &format!("{path}/*lead-*")]), done(""));
    let (code, errors) = next.ended();
    assert_eq!((code, errors.lines().count()), (Some(4), 1), "{errors}");
}

#[test]
fn text_of_other_systems_cannot_control_the_terminal() {
    let zk = Site::new();
    let path = zk.path("l");
    let nodes = [
        ("_c_01234567-89ab-cdef-0123-456789abcdef-lock-0000000003", &b"10.0.0.7"[..]),
        ("0123456789abcdef0123456789abcdef__rlock__0000000004", b"web-7\x1b[31m"),
        ("_c_0123456789abcdef0123456789abcdef-read-0000000005", b"\xff"),
        ("lock-0000000006", br#"{"hostname": "web-8", "pid": 4711}"#),
    ];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let conn = ZkConn::connect(&zk.nyc, Default::default()).await.unwrap();
        for (name, data) in nodes {
            let node = format!("{path}/{name}");
            zkcells::tree::create_all(&conn, node, data, Mode::Persistent).await.unwrap();
        }
        zkcells::tree::create_all(&conn, format!("{path}/config"), "", Mode::Persistent)
            .await
            .unwrap();
        conn.close().await.unwrap();
    });
    let (code, output, errors) = zk.run(&["who", &path]);
    assert_eq!((code, errors.lines().count()), (Some(0), 1), "{errors}");
    assert!(errors.contains("mix the names of curator, kazoo, vitess and zksync"), "{errors}");
    let rows: Vec<Vec<&str>> = output
        .lines()
        .map(|line| line.split("  ").map(str::trim).filter(|word| !word.is_empty()).collect())
        .collect();
    assert_eq!(rows.len(), 4, "{output}");
    for (row, (part, host, pid, system)) in rows.iter().zip([
        ("holds", "10.0.0.7", "-", "curator"),
        ("waits shared", "web-7?[31m", "-", "kazoo"),
        ("waits shared", "?", "-", "zksync"),
        ("waits", "web-8", "4711", "vitess"),
    ]) {
        assert_eq!((row[0], row[1], row[2], row[5]), (part, host, pid, system), "{output}");
        assert_eq!(row[4] == "-", part != "holds", "{output}");
    }
    assert!(output.contains(nodes[0].0), "{output}");
    let (_, json, _) = zk.run(&["--json", "who", &path]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json[0]["data"], "10.0.0.7");
    assert_eq!(json[2]["data_base64"], "/w==");
    assert_eq!((&json[3]["hostname"], &json[3]["pid"]), (&"web-8".into(), &4711.into()));
    assert!(json[0]["token"].is_string() && json[3].get("token").is_none());
}

#[test]
fn leaders_of_other_systems_are_shown_with_data_or_session() {
    let zk = Site::new();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let conn = runtime.block_on(ZkConn::connect(&zk.nyc, Default::default())).unwrap();
    let session = format!("{:#x}", runtime.block_on(conn.session("/").start()).unwrap().id());
    let make = |path: &str, data: &str, mode| {
        let path = zk.path(path);
        runtime.block_on(zkcells::tree::create_all(&conn, path, data, mode)).unwrap();
    };
    // The nodes of Spark's participants have no data.
    for _ in 0..2 {
        let latch = "spark/leader_election/_c_01234567-89ab-cdef-0123-456789abcdef-latch-";
        make(latch, "", Mode::EphemeralSequential);
    }
    let (_, output, errors) = zk.run(&["who", &zk.path("spark")]);
    let lines: Vec<&str> = output.lines().collect();
    assert!(lines.len() == 4 && lines[0].starts_with("an election"), "{output}{errors}");
    assert!(lines[1].starts_with(&format!("leads  session {session}")), "{output}");
    assert!(lines[2].starts_with(&format!("waits  session {session}")), "{output}");
    // The node of Patroni's leader contains its name.
    make("batman/members/pg-1", "", Mode::Ephemeral);
    make("batman/leader", "pg-1", Mode::Ephemeral);
    for path in ["batman", "batman/leader"] {
        let (_, output, _) = zk.run(&["who", &zk.path(path)]);
        assert!(output.contains(" by pg-1 since "), "{output}");
        let (_, json, _) = zk.run(&["--json", "who", &zk.path(path)]);
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(
            (&json[0]["data"], &json[0]["session"]),
            (&"pg-1".into(), &session.as_str().into())
        );
    }
    runtime.block_on(conn.close()).unwrap();
}

#[test]
fn elock_keeps_its_node_until_a_signal_or_a_loss() {
    let zk = Site::new();
    let path = zk.path("e");
    assert_eq!(zk.run(&["touch", "-p", &zk.path("")]), done(""));
    for lost in [false, true] {
        let mut child = zk.zk(&["elock", &path]).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        assert_eq!(line, format!("elock: locked {path}\n"));
        let (code, _, errors) = zk.run(&["elock", &path]);
        assert_eq!(code, Some(5), "{errors}");
        let holder = format!("zk: elock {path}: node exists: held by process {} on ", child.id());
        assert!(errors.starts_with(&holder), "{errors}");
        match lost {
            false => signal(child.id(), "-INT"),
            true => assert_eq!(zk.run(&["rm", &path]), done("")),
        }
        let mut rest = String::new();
        output.read_to_string(&mut rest).unwrap();
        let expected = if lost { String::new() } else { format!("elock: released {path}\n") };
        assert_eq!(rest, expected);
        assert_eq!(child.wait().unwrap().code(), Some(if lost { 4 } else { 0 }));
        assert_eq!(zk.run(&["stat", &path]).0, Some(1));
    }
}

#[test]
fn elock_leaves_a_node_that_has_replaced_its_own() {
    let zk = Site::new();
    let path = zk.path("e");
    assert_eq!(zk.run(&["touch", "-p", &zk.path("")]), done(""));
    let mut child = zk.zk(&["elock", &path]).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    signal(child.id(), "-STOP");
    let replaced = [zk.run(&["rm", "-f", &path]), zk.run(&["touch", &path])];
    signal(child.id(), "-TERM");
    signal(child.id(), "-CONT");
    assert!(!child.wait().unwrap().success(), "{replaced:?}");
    assert_eq!(zk.run(&["stat", &path]).0, Some(0));
}

#[test]
fn the_holder_of_a_semaphore_is_listed_beside_the_holder_of_a_lock() {
    let zk = Site::new();
    let lock = zk.path("l/lock-0000000000");
    let lease = zk.path("l/leases/_c_a-lease-0000000000");
    assert_eq!(zk.run(&["touch", "-p", &lock, &lease]), done(""));
    let (_, output, errors) = zk.run(&["who", &zk.path("l")]);
    assert!(output.contains("lock-0") && output.contains("lease-0"), "{output}");
    assert!(errors.contains("two holders"), "{errors}");
}

#[test]
fn a_lock_or_election_removes_only_its_own_directory() {
    let zk = Site::new();
    let mut table = Table::default();
    for (command, left) in [
        ("lock", ""),
        ("lock --shared", ""),
        ("lock --write", ""),
        ("lock --permits 2 --names curator", "l"),
        ("lock --names kazoo", "l"),
        ("elect --names curator", ""),
        ("elect --names curator-latch", ""),
        ("elect --names vitess", "l l/leader"),
        ("elect --names vitess-topo", "l"),
    ] {
        // On a busy machine, `zk` may close its session before the removal is done. So it has several tries.
        let is_as_expected = (0..10).any(|_| {
            let parent = zk.path(&fresh_root());
            let path = format!("{parent}/l");
            let args: Vec<&str> = command.split(' ').chain([path.as_str(), "--", "true"]).collect();
            assert_eq!(zk.run(&args), done(""), "{command}");
            let (code, found, _) = zk.run(&["find", &parent]);
            let prefix = format!("{parent}/");
            let nodes = found.lines().filter_map(|line| line.strip_prefix(&prefix));
            code == Some(0) && nodes.eq(left.split_whitespace())
        });
        table.check(command, is_as_expected, true);
    }
}

#[test]
fn a_nested_lock_says_whom_it_waits_for_without_a_terminal() {
    let zk = Site::new();
    let path = zk.path("l");
    // The inner lock waits until its message has been read.
    let inner = format!("{} lock {path} -- true 2>&1", env!("CARGO_BIN_EXE_zk"));
    let outer = zk.start(&[], &format!("exec {inner}"));
    let line = outer.line();
    assert!(line.starts_with(&format!("zk: lock {path}: waiting, held by ")), "{line}");
    assert!(
        line.contains(&outer.child.id().to_string()) && line.contains("not reentrant"),
        "{line}"
    );
    outer.signal("-TERM");
    outer.ended();
}

#[test]
fn once_per_refuses_names_whose_clients_its_record_would_block() {
    let zk = Site::new();
    for names in ["curator", "curator-latch", "zksync", "vitess-topo"] {
        assert_eq!(zk.lock(&["--once-per", "1h", "--names", names], "true").0, Some(2), "{names}");
    }
    assert_eq!(zk.lock(&["--once-per", "1h", "--names", "kazoo"], "echo ran"), done("ran\n"));
}

#[test]
fn once_per_refuses_a_lock_that_such_clients_use() {
    let mut table = Table::default();
    // The record does not block Kazoo, so that contender waits.
    for (names, timeout, expected) in [
        ("curator", "20s", 1),
        ("curator-latch", "20s", 1),
        ("zksync", "20s", 1),
        ("kazoo", "0s", 5),
    ] {
        let zk = Site::new();
        let holder = zk.start(&["--names", names], "echo up; exec sleep 1000");
        holder.up();
        // Without --names, the lock itself would refuse some of these holders.
        let (code, _, errors) =
            zk.lock(&["--once-per", "1h", "--names", "vitess", "--timeout", timeout], "true");
        let found = (code, errors.contains("can block"));
        table.check((names, timeout, errors), found, (Some(expected), expected == 1));
        holder.signal("-TERM");
        holder.ended();
    }
}

#[test]
fn a_node_waits_for_its_turn_in_a_queue() {
    let zk = Site::new();
    let first = zk.path("q/a");
    let second = zk.path("q/b");
    assert_eq!(zk.run(&["touch", "-p", &first, &second]), done(""));
    assert_eq!(zk.run(&["qlock", &first]), done(&format!("qlock: locked {first}\n")));
    for wait in [&[][..], &["--timeout", "0"], &["--lock-wait-timeout", "200ms"]] {
        let (code, output, errors) =
            with_reply(|| zk.run(&[&["qlock"], wait, &[&second]].concat()));
        assert_eq!((code, output.as_str(), errors.lines().count()), (Some(5), "", 1), "{errors}");
    }
    let waiting = zk.zk(&["qlock", "--timeout", "20s", &second]).stdout(Stdio::piped()).spawn();
    assert_eq!(zk.run(&["rm", &first]), done(""));
    let waited = outcome(waiting.unwrap().wait_with_output().unwrap());
    assert_eq!((waited.0, waited.1), (Some(0), format!("qlock: locked {second}\n")));
    assert_eq!(zk.run(&["qlock", &zk.path("q/none")]).0, Some(1));
}

#[test]
fn a_stopped_supervisor_does_not_keep_the_job_alive() {
    let zk = Site::new();
    let stop = "while :; do kill -STOP $PPID; sleep 0.01; done";
    let running = zk.start(&[], &format!("trap '{stop}' TERM; (echo up; exec sleep 1000) & wait"));
    running.up();
    assert_eq!(zk.run(&["rm", &format!("{}/*", zk.path("l"))]), done(""));
    assert_eq!(running.ended().0, Some(4));
}

#[test]
fn leave_daemons_spares_them_unless_the_lock_is_lost() {
    let zk = Site::new();
    // The script is killed by TERM, so the daemon is the last process.
    let stray = zk.start(&["--leave-daemons"], "setsid sleep 1000 & echo up; exec sleep 1000");
    stray.up();
    assert_eq!(zk.run(&["rm", &format!("{}/*", zk.path("l"))]), done(""));
    assert_eq!(stray.ended().0, Some(4));

    let left = "setsid sh -c 'echo away $$; exec sleep 1000' & read x <go; exit 3";
    assert!(Command::new("mkfifo").arg(zk.dir.join("go")).status().unwrap().success());
    let mut running = zk.start(&["--leave-daemons"], left);
    let away = running.line();
    std::fs::write(zk.dir.join("go"), "\n").unwrap();
    assert_eq!(running.child.wait().unwrap().code(), Some(3));
    // The daemon is still running.
    signal(away.strip_prefix("away ").unwrap().parse().unwrap(), "-KILL");
    running.silent();
}

#[test]
fn barriers_show_present_and_missing_parties() {
    let zk = Site::new();
    let gate = zk.path("gate");
    let step = zk.path("step");
    let phase = zk.path("phase");
    let us = std::process::id().to_string();
    let who = |path: &str| {
        let (code, output, errors) = zk.run(&["who", path]);
        assert_eq!((code, errors.as_str()), (Some(0), ""));
        let (_, json, _) = zk.run(&["--json", "who", path]);
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        let lines: Vec<String> = output.lines().map(String::from).collect();
        (lines, json[0].clone())
    };
    // Closed by a command that has exited.
    assert_eq!(zk.run(&["barrier", "set", &gate]), done(""));
    let (lines, json) = who(&gate);
    assert!(lines[0].starts_with("a closed barrier, by ") && lines.len() == 1, "{lines:?}");
    assert!(!lines[0].contains("session"), "{lines:?}");
    assert!(json["kind"] == "barrier" && json.get("session").is_none(), "{json}");
    let look = ["barrier", "wait", "--timeout", "0s", &gate];
    assert_eq!(zk.run(&look).0, Some(5));
    assert_eq!(zk.run(&["barrier", "unset", &gate]), done(""));
    assert_eq!(zk.run(&look), done(""));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let conn = runtime.block_on(ZkConn::connect(&zk.nyc, Default::default())).unwrap();
    let conn = std::sync::Arc::new(conn);
    let session = format!("{:#x}", runtime.block_on(conn.session("/").start()).unwrap().id());
    // Closed by a live session.
    let bound = Barrier::new(conn.clone(), &gate).with_mode(Mode::Ephemeral);
    runtime.block_on(bound.set()).unwrap();
    let (lines, json) = who(&gate);
    assert!(lines[0].contains(&format!("pid {us}")) && lines[0].contains(&session), "{lines:?}");
    assert_eq!(json["session"], session.as_str(), "{json}");
    let (code, _, errors) =
        with_reply(|| zk.run(&["barrier", "wait", "--timeout", "300ms", &gate]));
    assert!(code == Some(5) && errors.contains("timed out"), "{code:?} {errors}");
    // A double barrier that waits, and one that is open.
    let until = async |path: String, count: usize| {
        loop {
            let (there, made) = conn.exists_watch(&path).await.unwrap();
            if there.is_none() {
                made.await;
                continue;
            }
            let (children, changed) = conn.children_watch(&path).await.unwrap();
            if children.names.len() == count {
                break;
            }
            changed.await;
        }
    };
    let party = |id: &str| {
        let party = DoubleBarrier::new(conn.clone(), &step, id, 3);
        runtime.spawn(async move { party.enter().await })
    };
    let mut parties = vec![party("a"), party("b")];
    runtime.block_on(until(step.clone(), 2));
    let (lines, json) = who(&step);
    assert_eq!(lines[0], "a double barrier for 3: 2 waiting, 1 missing");
    assert!(lines.len() == 3 && lines[1].starts_with("waits") && lines[1].contains(&us));
    assert_eq!((&json["parties"], &json["missing"]), (&3.into(), &1.into()), "{json}");
    assert_eq!(json["members"][0]["session"], session.as_str(), "{json}");
    parties.push(party("c"));
    let inside: Vec<_> = parties
        .into_iter()
        .map(|one| runtime.block_on(async { one.await.unwrap().unwrap() }))
        .collect();
    let (lines, json) = who(&step);
    assert!(lines[0].ends_with(", 3 inside"), "{lines:?}");
    assert!(json["ready"] == true && json.get("missing").is_none(), "{json}");
    runtime.block_on(async { drop(inside) });
    // A cyclic barrier that waits, and one that is broken.
    let cyclic = CyclicBarrier::new(conn.clone(), &phase, 2);
    let waiting = runtime.spawn({
        let cyclic = cyclic.clone();
        async move { cyclic.wait().await }
    });
    runtime.block_on(until(phase.clone(), 1));
    let (lines, json) = who(&phase);
    assert_eq!(lines[0], "a cyclic barrier for 2, generation 0: 1 waiting, 1 missing");
    assert!(lines.len() == 2 && lines[1].contains(&us), "{lines:?}");
    assert_eq!((&json["generation"], &json["waiting"]), (&0.into(), &1.into()), "{json}");
    waiting.abort();
    runtime.block_on(until(phase.clone(), 0));
    let (lines, json) = who(&phase);
    assert!(lines[0].contains("generation 0: broken, ") && lines.len() == 1, "{lines:?}");
    assert!(json["broken"].as_str().unwrap().contains("gave up"), "{json}");
    // Nodes of another system, without data.
    let round = zk.path("round");
    let party = zk.path("round/x");
    runtime.block_on(conn.create(&round, "", Mode::Persistent).start()).unwrap();
    runtime.block_on(conn.create(&party, "", Mode::Ephemeral).start()).unwrap();
    let (_, output, _) = zk.run(&["who", &round]);
    assert!(output.starts_with("1 ephemeral node\nx: owned by session "), "{output}");
    runtime.block_on(conn.close()).unwrap();
}

#[test]
fn both_sides_of_a_read_write_lock_are_shown() {
    let zk = Site::new();
    let script = "trap 'exit 3' TERM; (echo up; exec sleep 1000) & wait";
    let holder = zk.start(&["--shared"], script);
    holder.up();
    let waiter = zk.start(&["--write"], script);
    let start = Instant::now();
    while zk.nodes().len() < 2 {
        assert!(start.elapsed() < PATIENCE, "it does not wait");
    }
    let (code, output, _) = zk.run(&["who", &zk.path("l")]);
    let parts: Vec<&str> = output.lines().map(|line| line.split("  ").next().unwrap()).collect();
    assert_eq!((code, parts.as_slice()), (Some(0), &["holds shared", "waits"][..]), "{output}");
    let (_, json, _) = zk.run(&["--json", "who", &zk.path("l")]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json[0]["mode"], &json[1]["mode"]), (&"shared".into(), &"exclusive".into()));
    holder.signal("-TERM");
    waiter.up();
    let (_, output, _) = zk.run(&["who", &zk.path("l")]);
    assert!(output.starts_with("holds ") && output.lines().count() == 1, "{output}");
    waiter.signal("-TERM");
    holder.ended();
    waiter.ended();
}

mod real_time {
    use super::*;

    #[test]
    fn a_signal_arrives_once_however_it_is_sent() {
        check_table("senders");
    }

    #[test]
    fn after_a_partition_the_command_exits_before_the_lock_is_free() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let nyc = LocalCells::up().unwrap().addrs("nyc").unwrap();
        let proxy = runtime.block_on(FaultProxy::start(&nyc)).unwrap();
        let zk = Site::at(&proxy.addr(), "5s");
        let running = zk.start(&[], STUBBORN);
        running.up();
        let end = zk.end_of_holder();
        proxy.black_hole(Direction::Both);
        assert_eq!(running.line(), "TERM");
        assert!(end.try_recv().is_err(), "the lock was free when the command got TERM");
        running.silent();
        assert_eq!(end.recv_timeout(PATIENCE).unwrap(), [""; 0]);
        let mut child = running.child;
        assert_eq!(child.wait().unwrap().code(), Some(4));
    }

    /// A leader election may take that long. This uses the default session timeout.
    #[test]
    fn a_command_outlives_an_outage_of_eight_seconds() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let nyc = LocalCells::up().unwrap().addrs("nyc").unwrap();
        let proxy = runtime.block_on(FaultProxy::start(&nyc)).unwrap();
        let zk = Site::at(&proxy.addr(), "30s");
        let running = zk.start(&[], "echo up; while [ ! -e done ]; do sleep 0.1; done; exit 7");
        running.up();
        proxy.down();
        std::thread::sleep(Duration::from_secs(8));
        proxy.accept();
        let counts = runtime.block_on(proxy.until(|counts| counts.refused > 0));
        assert_eq!(counts.cut, 1);
        while proxy.sessions().is_empty() {
            std::thread::yield_now();
        }
        File::create(zk.dir.join("done")).unwrap();
        assert_eq!(running.ended(), (Some(7), String::new()));
    }

    #[test]
    fn killing_zk_kills_the_command() {
        let zk = Site::at(&LocalCells::up().unwrap().addrs("nyc").unwrap(), "4s");
        let mut running = zk.start(&[], STUBBORN);
        running.up();
        let end = zk.end_of_holder();
        running.signal("-KILL");
        running.silent();
        assert_eq!(end.recv_timeout(PATIENCE).unwrap(), [""; 0]);
        running.child.wait().unwrap();
        assert_eq!(zk.lock(&["--timeout", "10s"], "echo mine"), done("mine\n"));
    }

    #[test]
    fn stopping_zk_kills_the_command() {
        let zk = Site::at(&LocalCells::up().unwrap().addrs("nyc").unwrap(), "4s");
        let running = zk.start(&[], STUBBORN);
        running.up();
        let end = zk.end_of_holder();
        running.signal("-STOP");
        running.silent();
        assert_eq!(end.recv_timeout(PATIENCE).unwrap(), [""; 0]);
        running.signal("-CONT");
        let mut child = running.child;
        assert_eq!(child.wait().unwrap().code(), Some(4));
    }

    #[test]
    fn processes_that_outlive_their_command_or_a_kill_are_named() {
        check_table("survivors");
    }
}

#[test]
fn three_hosts_run_a_job_once_per_period() {
    let site = Site::new();
    let attempt = || site.lock(&["--once-per", "1h"], "echo ran; exit 9");
    let mut outcomes = std::thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(attempt)).map(|host| host.join().unwrap())
    });
    outcomes.sort();
    let [first, second, ran] = outcomes;
    assert_eq!(ran, (Some(9), "ran\n".into(), String::new()));
    // The failed run counts, also for a later attempt.
    for (code, output, message) in [first, second, attempt()] {
        assert_eq!((code, &*output), (Some(6), ""), "{message}");
        assert!(message.contains("skipped: already started by"), "{message}");
    }
    assert_eq!(site.nodes(), ["once-per"]);
    assert_eq!(site.run(&["who", &site.path("l")]).1.lines().count(), 1);
    assert_eq!(site.run(&["rm", &site.path("l/once-per")]), done(""));
    assert_eq!(attempt().0, Some(9));
}

#[test]
fn a_closed_pipe_does_not_cut_a_change_short() {
    let zk = Site::new();
    let queue = zk.path("q");
    let mut table = Table::default();
    for (words, state) in [
        ("--json queue put Q a b c", "ready"),
        ("queue work --max-attempts 1 --until-empty Q -- false", "set-aside"),
        ("queue requeue --all Q", "ready"),
        ("queue work --max-attempts 1 --until-empty Q -- false", "set-aside"),
        ("--json queue requeue --all Q", "ready"),
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let line = words.replace('Q', &queue);
        zk.zk(&line.split(' ').collect::<Vec<_>>()).stdout(writer).output().unwrap();
        let (_, items, _) = zk.run(&["queue", "ls", &queue]);
        if items.lines().filter(|item| item.starts_with(state)).count() != 3 {
            table.fail(words, items, format!("3 items that are {state}"));
        }
    }
}

#[test]
fn an_outage_is_not_reported_as_another_holder() {
    let (_listener, address) = silent();
    let workdir = Workdir::new(&format!(r#"{{"nyc": "{address}"}}"#));
    let rows = [
        "lock @ -- true",
        "lock --shared @ -- true",
        "lock --permits 2 @ -- true",
        "elect @ -- true",
        "qlock @",
        "wait @",
        "wait --gone @",
        "wait --change @",
        "barrier wait @",
        "queue put --max-len 1 @ item",
    ];
    let running = rows.map(|row| {
        let line = row.replace('@', "--timeout 300ms /zk/nyc/a/b");
        workdir.zk(&line.split(' ').collect::<Vec<_>>()).stderr(Stdio::piped()).spawn().unwrap()
    });
    let outcomes = running.map(|child| outcome(child.wait_with_output().unwrap()));
    let mut table = Table::default();
    for (row, (code, _, errors)) in rows.iter().zip(outcomes) {
        table.check((row, errors), code, Some(1));
    }
}

#[test]
fn a_time_limit_covers_a_server_that_is_not_up_yet() {
    let workdir = Workdir::new(r#"{"nyc": "127.0.0.1:1"}"#);
    let rows = [
        "lock @ -- true",
        "lock --acl world:anyone:cdrwa @ -- true",
        "elect @ -- true",
        "elock @",
        "elock --acl world:anyone:cdrwa @",
        "qlock @",
        "wait @",
        "wait --change @",
        "wait --children @",
        "barrier wait @",
        "queue put --max-len 1 @ item",
        "queue put --max-len 1 --acl world:anyone:cdrwa @ item",
    ];
    let run = |row: &str| {
        let line = row.replace('@', "--timeout 4s /zk/nyc/a/b");
        let mut command = workdir.zk(&line.split(' ').collect::<Vec<_>>());
        let start = Instant::now();
        let output = command.env("ZK_TIMEOUT", "100ms").output().unwrap();
        (outcome(output), start.elapsed())
    };
    let mut table = Table::default();
    std::thread::scope(|scope| {
        for (row, running) in rows.map(|row| (row, scope.spawn(move || run(row)))) {
            let ((code, _, errors), elapsed) = running.join().unwrap();
            // A last pause of up to 2 s may be skipped.
            let has_waited = elapsed >= Duration::from_secs(2);
            table.check((row, errors), (code, has_waited), (Some(1), true));
        }
    });
}
