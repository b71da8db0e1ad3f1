//! The `zk` CLI on real servers.

use std::io::{BufRead as _, BufReader};
use std::ops::Deref;
use std::process::{Child, Stdio};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use zkcells::recipes::ShardLock;
use zkcells::{Mode, SessionOptions, ZkConn, tree};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::FaultProxy;
use zkcells_testkit::servers::Ensemble;
use zkcells_wire::OpCode;

use crate::support::command::{Outcome, Workdir, done, outcome, silent};
use crate::support::servers::nyc;
use crate::support::table::Table;
use crate::support::{command, until};

/// The cells `nyc` and `sjc`, and a directory with their configuration.
struct Cells {
    workdir: Workdir,
    nyc: String,
}

impl Deref for Cells {
    type Target = Workdir;

    fn deref(&self) -> &Workdir {
        &self.workdir
    }
}

impl Cells {
    /// `json` returns the configuration for the addresses of nyc and sjc.
    fn new(json: impl Fn(&str, &str) -> String) -> Cells {
        let local = LocalCells::up().unwrap();
        let nyc = local.addrs("nyc").unwrap();
        let sjc = local.addrs("sjc").unwrap();
        Cells { workdir: Workdir::new(&json(&nyc, &sjc)), nyc }
    }

    fn plain() -> Cells {
        Cells::new(|nyc, sjc| format!(r#"{{"nyc": "{nyc}", "sjc": "{sjc}"}}"#))
    }
}

fn failed(line: &str) -> Outcome {
    (Some(1), String::new(), format!("zk: {line}\n"))
}

#[test]
fn a_tree_on_two_ensembles_is_created_read_copied_and_removed() {
    let zk = Cells::plain();
    let root = fresh_root();
    let at = |path: &str| path.replace("{}", &root);
    let one = at("/zk/nyc/{}/tablets/nyc-1");
    let two = at("/zk/sjc/{}/tablets/sjc-2");
    assert_eq!(zk.run(&["touch", "-p", &one, &two]), done(""));
    let all = at("/zk/*/{}/tablets/*");
    assert_eq!(zk.run(&["ls", "-d", &all]), done(&format!("{one}\n{two}\n")));
    std::fs::write(zk.dir.join("bytes"), b"\xff\0\n").unwrap();
    assert_eq!(zk.run(&["cp", "bytes", &one]), done(""));
    assert_eq!(zk.run(&["cp", &one, &two]), done(""));
    assert_eq!(zk.run(&["cp", &two, "back"]), done(""));
    assert_eq!(std::fs::read(zk.dir.join("back")).unwrap(), b"\xff\0\n");
    // A name with glob characters and one that is not ASCII, in the local cell.
    let star = at("/zk/local/{}/tablets/a[*]");
    let odd = at("/zk/local/{}/tablets/日 本");
    assert_eq!(zk.run(&["touch", &star, &odd]), done(""));
    assert_eq!(zk.run(&["rm", &at("/zk/nyc/{}/tablets/a\\*")]), done(""));
    assert_eq!(zk.run(&["ls", &at("/zk/local/{}/tablets")]), done("nyc-1\n日\\ 本\n"));
    assert_eq!(zk.run(&["rm", "-ry", &at("/zk/*/{}/tablets")]).0, Some(0));
    assert_eq!(zk.run(&["rm", "--yes", &at("/zk/*/{}")]).0, Some(0));
}

#[test]
fn errors_of_wrong_digests_do_not_contain_the_secret() {
    let zk = Cells::new(|nyc, _| {
        let cell = |secret| {
            format!(
                r#"{{"addrs": "{nyc}", "root": "/zk/nyc",
                    "auth": [{{"scheme": "digest", "file": "{secret}"}}]}}"#
            )
        };
        format!(
            r#"{{"nyc": {}, "other": {}, "plain": {{"addrs": "{nyc}", "root": "/zk/nyc"}}}}"#,
            cell("right"),
            cell("wrong")
        )
    });
    for (file, secret) in [("right", "app:canary-right\n"), ("wrong", "app:canary-wrong\n")] {
        std::fs::write(zk.dir.join(file), secret).unwrap();
    }
    let root = fresh_root();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        use zkcells::{Acl, Auth, Conn as _, ConnExt as _, CreateOptions, Mode, Perms, Version};
        let options =
            zkcells::SessionOptions::default().with_auth(Auth::digest("app", "canary-right"));
        let owner = zkcells::ZkConn::connect(&zk.nyc, options).await.unwrap();
        let private =
            CreateOptions::from(Mode::Persistent).with_acl(vec![Acl::creator(Perms::ALL)]);
        zkcells::tree::create_all(&owner, format!("/zk/nyc/{root}"), "", Mode::Persistent)
            .await
            .unwrap();
        owner.create(format!("/zk/nyc/{root}/private"), "mine", private).await.unwrap();
        assert_eq!(zk.run(&["cat", &format!("/zk/nyc/{root}/private")]), done("mine"));
        let other = format!("/zk/other/{root}/private");
        let why = "permission denied: this session authenticated only as digest:app; see zk whoami";
        for subcommand in [&["cat"][..], &["ls"], &["ls", "-R"]] {
            let line = format!("{} {other}: {why}", subcommand[0]);
            assert_eq!(zk.run(&[subcommand, &[&other]].concat()), failed(&line));
        }
        let set = zk.run(&["set", &other, "x"]);
        assert_eq!(set, failed(&format!("set {other}: {why}")));
        let plain = format!("/zk/plain/{root}/private");
        let why = "this session has not authenticated; see \"auth\" of the cell";
        let cat = zk.run(&["cat", &plain]);
        assert_eq!(cat, failed(&format!("cat {plain}: permission denied: {why}")));
        for subcommand in
            [&["cells"][..], &["cells", "--json"], &["stat", &format!("/zk/nyc/{root}")]]
        {
            let (_, output, errors) = zk.run(subcommand);
            assert!(!output.contains("canary") && !errors.contains("canary"), "{output}{errors}");
        }
        owner.delete(format!("/zk/nyc/{root}/private"), Version::Any).await.unwrap();
        owner.delete(format!("/zk/nyc/{root}"), Version::Any).await.unwrap();
        owner.close().await.unwrap();
    });
}

#[test]
fn rejected_credentials_count_as_an_unavailable_cell() {
    let zk = Cells::new(|nyc, _| {
        format!(
            r#"{{"odd": {{"addrs": "{nyc}", "auth": [{{"scheme": "nosuch", "file": "it"}}]}},
                "nyc": "{nyc}"}}"#
        )
    });
    std::fs::write(zk.dir.join("it"), "canary").unwrap();
    let line = |subcommand: &str| {
        format!("{subcommand}: authentication failed: {} rejected the credentials", zk.nyc)
    };
    assert_eq!(zk.run(&["cat", "/zk/odd/x"]), failed(&line("cat /zk/odd/x")));
    assert_eq!(zk.run(&["watch", "/zk/odd/x"]).0, Some(1));
    // The code 127 shows that zk has tried to run the command.
    let watch = |path: &str| zk.run(&["watch", path, "--", "./none"]).0;
    assert_eq!(["/zk/*/x", "/zk/nyc/x"].map(watch), [Some(1), Some(127)]);
    let (code, _, errors) = zk.run(&["ls", "-d", "/zk/nyc", "/zk/odd/*"]);
    assert_eq!(errors, format!("zk: {}\n", line("ls /zk/odd")));
    // 1 if nyc has no data yet: then there is no partial result.
    assert!(matches!(code, Some(1 | 3)), "{code:?}");
}

#[test]
fn a_cell_with_an_unreadable_secret_is_reported_and_the_others_work() {
    let zk = Workdir::new(
        r#"{"nyc": "memory:", "sjc": {"addrs": "memory:", "auth": [{"scheme": "digest", "file": "none"}]}}"#,
    );
    assert_eq!(zk.run(&["ls", "/zk/nyc"]), done(""));
    let mut table = Table::default();
    for (line, expected) in [
        ("cells", 3),
        ("cells --no-connect", 3),
        ("status", 3),
        ("status nyc sjc", 3),
        ("doctor", 1),
        ("doctor *", 1),
        ("whoami nyc sjc", 3),
        ("stat /zk/*", 3),
    ] {
        let (code, output, errors) = zk.run(&line.split(' ').collect::<Vec<_>>());
        let is_reported = format!("{output}{errors}").contains("a secret of sjc is unreadable");
        let found = (code, is_reported, output.contains("nyc"));
        table.check((line, &output, &errors), found, (Some(expected), true, true));
    }
    let (_, output, _) = zk.run(&["cells", "--json"]);
    let items: Vec<serde_json::Value> = serde_json::from_str(&output).unwrap();
    let sjc = items.iter().find(|item| item["name"] == "sjc").expect(&output);
    assert_eq!(sjc["state"], "unknown");
    assert!(sjc["why"].as_str().unwrap().contains("a secret of sjc is unreadable"), "{sjc}");
}

#[test]
fn an_unreadable_subtree_makes_each_recursive_read_partial() {
    let zk = Cells::plain();
    let root = fresh_root();
    let run = |line: &str| zk.run(&line.replace('@', &root).split(' ').collect::<Vec<_>>());
    for line in [
        "touch -p /zk/nyc/@/open /zk/nyc/@/closed/x /zk/sjc/@/open /zk/sjc/@/closed/x",
        "acl set --yes --no-admin world:anyone:w /zk/nyc/@/closed",
    ] {
        let (code, _, errors) = run(line);
        assert_eq!(code, Some(0), "{errors}");
    }
    let mut table = Table::default();
    let mut check = |line: &str, expected: i32| {
        let (code, _, errors) = run(line);
        let found = (code, errors.contains("closed: permission denied"));
        table.check((line, &errors), found, (Some(expected), true));
    };
    for subcommand in ["ls -R", "ls -Rl", "acl get -R", "find", "du", "tree", "who"] {
        check(&format!("{subcommand} /zk/nyc/@"), 3);
    }
    check("ls -R /zk/nyc/@/open /zk/nyc/@/closed", 3);
    check("diff -r /zk/*/@", 3);
    check("diff /zk/*/@/closed", 3);
    check("diff /zk/nyc/@ /zk/sjc/@", 3);
    // Nothing could be read.
    check("ls -R /zk/nyc/@/closed", 1);
    check("find /zk/nyc/@/closed", 1);
}

#[test]
fn a_missing_chroot_is_reported_and_created_with_the_cells_own_node_only() {
    let root = fresh_root();
    let zk = Cells::new(|nyc, _| format!(r#"{{"nyc": "{nyc}/{root}/a/b"}}"#));
    let why = format!(
        "the cell's root is missing: the chroot /{root}/a/b is not on its servers; check the \
         address, or start a new tree by creating /zk/nyc directly, not through a gateway (use zk touch, or zk cells add for a new cell)"
    );
    for subcommand in ["cat", "ls"] {
        let line = format!("{subcommand} /zk/nyc/x: {why}");
        assert_eq!(zk.run(&[subcommand, "/zk/nyc/x"]), failed(&line));
    }
    let (code, _, errors) = zk.run(&["touch", "-p", "/zk/nyc/x"]);
    assert!(code == Some(1) && errors.contains(": the chroot "), "{errors}");
    assert_eq!(zk.run(&["touch", "/zk/nyc"]), done(""));
    assert_eq!(zk.run(&["touch", "-p", "/zk/nyc/x/y/z"]), done(""));
    assert_eq!(zk.run(&["touch", "/zk/nyc/x/1"]), done(""));
    assert_eq!(zk.run(&["ls", "/zk/nyc/x"]), (Some(0), "1\ny\n".into(), String::new()));
    assert_eq!(zk.run(&["cat", "/zk/nyc/z"]), failed("cat /zk/nyc/z: no such node"));
}

#[test]
fn the_command_reads_and_writes_nodes_as_large_as_the_cell_allows() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let servers =
        runtime.block_on(Ensemble::start_with(1, "-Djute.maxbuffer=4194304", "")).unwrap();
    let addrs = servers.addrs();
    let zk =
        Cells::new(|_, _| format!(r#"{{"nyc": {{"addrs": "{addrs}", "max_request": 4194304}}}}"#));
    let data = vec![b'x'; 4_000_000];
    std::fs::write(zk.dir.join("large"), &data).unwrap();
    assert_eq!(zk.run(&["cp", "large", "/zk/nyc/a"]), done(""));
    assert_eq!(zk.run(&["cp", "/zk/nyc/a", "/zk/nyc/b"]), done(""));
    assert_eq!(zk.run(&["cp", "/zk/nyc/b", "copy"]), done(""));
    assert!(std::fs::read(zk.dir.join("copy")).unwrap() == data);
    let (code, output, errors) = zk.run(&["cat", "/zk/nyc/b"]);
    assert_eq!((code, output.len(), errors), (Some(0), data.len(), String::new()));
    let mut set = zk.zk(&["set", "/zk/nyc/a", "-"]);
    set.stdin(std::fs::File::open(zk.dir.join("copy")).unwrap());
    assert_eq!(outcome(set.output().unwrap()), done(""));
}

#[test]
fn stat_shows_the_session_of_an_ephemeral_node() {
    use zkcells::{Conn as _, ConnExt as _, Mode, Version};
    let zk = Cells::plain();
    let root = fresh_root();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let owner = zkcells::ZkConn::connect(&zk.nyc, Default::default()).await.unwrap();
        let parent = format!("/zk/nyc/{root}");
        let path = format!("{parent}/here");
        zkcells::tree::create_all(&owner, &path, "", Mode::Ephemeral).await.unwrap();
        let id = format!("{:#x}", owner.session("/").await.unwrap().id());
        let (_, stat, _) = zk.run(&["stat", &path]);
        assert!(stat.contains(&format!("\nEphemeral: {id}\n")), "{id} {stat}");
        let (_, stat, _) = zk.run(&["--json", "stat", &path]);
        assert!(stat.contains(&format!(r#""ephemeral_owner":"{id}""#)), "{id} {stat}");
        let (_, list, _) = zk.run(&["ls", "-ld", &path]);
        assert!(list.starts_with("e "), "{list}");
        owner.delete(&path, Version::Any).await.unwrap();
        owner.delete(&parent, Version::Any).await.unwrap();
        owner.close().await.unwrap();
    });
}

#[test]
fn touch_waits_only_once_for_a_dead_cell() {
    let (_held, dead) = silent();
    let zk = Cells::new(|nyc, _| format!(r#"{{"nyc": "{nyc}", "dead": "{dead}"}}"#));
    let root = fresh_root();
    let alive = format!("/zk/nyc/{root}");
    let dead: Vec<String> = (0..20).map(|n| format!("/zk/dead/{n}")).collect();
    let touch = |seconds: u64| {
        let timeout = format!("{seconds}s");
        let mut args = vec!["--timeout", timeout.as_str(), "touch", "-p", "--partial"];
        args.extend(dead.iter().map(String::as_str));
        args.push(&alive);
        let start = Instant::now();
        let ended = zk.run(&args);
        assert!(start.elapsed() < Duration::from_secs(seconds + 13), "{:?}", start.elapsed());
        ended
    };
    let first = touch(2);
    // On a busy machine, nyc may be late, too.
    let (code, _, errors) = if first.2.contains(&alive) { touch(8) } else { first };
    assert_eq!((code, errors.matches("not sent").count()), (Some(3), 1), "{errors}");
    assert!(errors.contains("left out: dead"), "{errors}");
    assert_eq!(zk.run(&["rm", &alive]), done(""));
}

#[test]
fn touch_waits_only_once_for_a_dead_ensemble() {
    let (_held, dead) = silent();
    let zk = Cells::plain();
    let dead = dead.to_string();
    let paths: Vec<String> = (0..20).map(|n| format!("/app/{n}")).collect();
    let mut args = vec!["--server", &dead, "--timeout", "2s", "touch"];
    args.extend(paths.iter().map(String::as_str));
    let start = Instant::now();
    let (code, _, errors) = zk.run(&args);
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
    assert_eq!((code, errors.lines().count()), (Some(1), 1), "{errors}");
}

#[test]
fn only_a_refusal_and_never_a_timeout_makes_a_cell_down() {
    let (_listener, address) = silent();
    let zk = Workdir::new(&format!(r#"{{"nyc": "{address}", "sjc": "127.0.0.1:1"}}"#));
    let mut table = Table::default();
    for subcommand in ["status", "doctor"] {
        for (cell, wait, verdict, expected) in
            [("nyc", "100ms", "unknown", 3), ("sjc", "60s", "down", 1)]
        {
            let (code, output, _) = zk.run(&[subcommand, cell, "--probe-timeout", wait]);
            if code != Some(expected) || !output.starts_with(&format!("{cell}: {verdict}: ")) {
                let expected = format!("exit code {expected} and the verdict {verdict}");
                table.fail((subcommand, cell), (code, output), expected);
            }
        }
    }
}

#[test]
fn several_dead_cells_cost_one_timeout() {
    let dead: Vec<_> = (0..4).map(|_| silent()).collect();
    let zk = Cells::new(|nyc, sjc| {
        let dead = dead.iter().enumerate().map(|(n, (_, at))| format!(r#""dead-{n}": "{at}","#));
        format!(r#"{{{} "nyc": "{nyc}", "sjc": "{sjc}"}}"#, dead.collect::<String>())
    });
    let probe = |seconds: u64| {
        let start = Instant::now();
        let ended = zk.run(&["--timeout", &format!("{seconds}s"), "cells"]);
        assert!(start.elapsed() < Duration::from_secs(seconds + 6), "{:?}", start.elapsed());
        ended
    };
    let first = probe(3);
    // On a busy machine, a healthy cell may be late with its session or its version.
    let is_late = first.1.lines().skip(4).any(|line| line.split_whitespace().nth(5) == Some("-"));
    let (code, output, errors) = if is_late { probe(8) } else { first };
    assert_eq!((code, errors.as_str()), (Some(3), ""), "{output}");
    let lines: Vec<Vec<&str>> = output.lines().map(|l| l.split_whitespace().collect()).collect();
    assert_eq!(lines.len(), 6, "{output}");
    for (line, (_, at)) in lines.iter().zip(&dead) {
        assert_eq!(line[1..7], ["unreachable", "-", "-", "-", "-", at], "{output}");
        assert!(
            line[7..].join(" ").contains("did not accept the request by the deadline"),
            "{output}"
        );
    }
    for (line, name) in lines[4..].iter().zip(["nyc", "sjc"]) {
        let [cell, state, took, session, timeout, version, ..] = line[..] else {
            panic!("{output}")
        };
        assert_eq!((cell, state, timeout), (name, "healthy", "30s"), "{output}");
        let took: f64 = took.strip_suffix("ms").unwrap().parse().unwrap();
        assert!(took > 0.0 && session.starts_with("0x"), "{output}");
        assert!(version.starts_with("3."), "{output}");
    }
    assert!(output.contains(&format!("{}  local", zk.nyc)), "{output}");
    let (code, output, errors) = zk.run(&["cells", "--no-connect"]);
    assert_eq!((code, output.lines().count(), errors.as_str()), (Some(0), 6, ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_are_closed_however_the_command_exits() {
    let (_held, dead) = silent();
    let root = fresh_root();
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let zk = Cells::new(|_, _| format!(r#"{{"nyc": "{}", "dead": "{dead}"}}"#, proxy.addr()));
    let limited = |limit: &str, args: &[&str]| zk.zk(&[&["--timeout", limit], args].concat());
    let command = |args: &[&str]| limited("20s", args);
    let path = format!("/zk/nyc/{root}");
    let none = format!("{path}/none");
    let below = format!("/zk/*/{root}");
    for (args, code) in [
        (&["touch", "-p", &path][..], 0),
        (&["cat", &none], 1),
        (&["set", "--version", "7", &path, "x"], 1),
        (&["cp", &path, "no/such/directory"], 1),
    ] {
        assert_closes(&proxy, &format!("{args:?}"), async || {
            let output = command(args).output().unwrap();
            assert_eq!(output.status.code(), Some(code), "{args:?} {output:?}");
        })
        .await;
    }
    let list = |limit: &str| outcome(limited(limit, &["ls", "-d", &below]).output().unwrap());
    assert_closes(&proxy, "a partial result", async || {
        let first = list("2s");
        // On a busy machine, nyc may be late, too.
        let (code, _, errors) = if first.2.contains("/zk/nyc") { list("8s") } else { first };
        assert_eq!(code, Some(3), "{errors}");
    })
    .await;
    for device in ["/dev/full", "/dev/null"] {
        assert_closes(&proxy, device, async || {
            let output = std::fs::File::options().write(true).open(device).unwrap();
            command(&["ls", "-l", "/zk/nyc"]).stdout(output).output().unwrap();
        })
        .await;
    }
    assert_closes(&proxy, "a reader that exited", async || {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        assert!(command(&["ls", "-d", &path]).stdout(writer).status().unwrap().success());
    })
    .await;
    for (signal, code) in [("-INT", 130), ("-TERM", 143), ("-HUP", 129)] {
        assert_closes(&proxy, signal, async || {
            let child = limited("60s", &["ls", "-d", &below]).stderr(Stdio::piped()).spawn();
            let child = child.unwrap();
            until("a request", || async { proxy.log().iter().any(|it| it.op.is_some()) }).await;
            command::signal(child.id(), signal);
            assert_eq!(ended(child), Some(code), "{signal}");
        })
        .await;
    }
    assert_eq!(zk.run(&["rm", &path]), done(""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_watch_prints_each_change() {
    let zk = Cells::plain();
    let drawn = Drawn::of(&zk, &["shards", "--watch"]).await;
    drawn.as_held_and_free(["no workers", "[0, 1)"]).await;
    assert_eq!(drawn.end(), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_watch_ends_each_json_object_with_a_newline() {
    let zk = Cells::plain();
    let drawn = Drawn::of(&zk, &["--json", "shards", "--watch"]).await;
    drawn.as_held_and_free([r#""workers":[]}"#, r#""holds":true,"index":0"#]).await;
    assert_eq!(drawn.end(), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_watch_continues_while_other_cells_are_down() {
    let (_held, silent) = silent();
    let zk = Cells::new(|nyc, _| {
        format!(r#"{{"nyc": "{nyc}", "refuses": "127.0.0.1:1", "silent": "{silent}"}}"#)
    });
    // This timeout is longer than the test waits for output.
    let options = ["--timeout", "60s", "shards", "--watch", "/zk/refuses/sys", "/zk/silent/sys"];
    let drawn = Drawn::of(&zk, &options).await;
    drawn.as_held_and_free(["no workers", "[0, 1)"]).await;
    let errors = drawn.end();
    assert!(errors.starts_with("zk: refuses: no server reached yet (127.0.0.1:1: "), "{errors}");
}

/// A running `zk shards --watch`, and the shard lock that it shows.
struct Drawn {
    child: Child,
    lines: Receiver<String>,
    shards: ShardLock,
}

impl Drawn {
    async fn of(zk: &Cells, args: &[&str]) -> Drawn {
        let path = format!("/zk/nyc/{}", fresh_root());
        let conn = ZkConn::connect(&zk.nyc, SessionOptions::default()).await.unwrap();
        tree::create_all(&conn, &path, "", Mode::Persistent).await.unwrap();
        let path = format!("{path}/sys");
        let mut child = zk.zk(&[args, &[&*path]].concat());
        let mut child = child.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (sender, lines) = std::sync::mpsc::channel();
        let output = child.stdout.take().unwrap();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        let shards = ShardLock::new(conn, &path).with_wait_time(Duration::from_millis(20));
        Drawn { child, lines, shards }
    }

    fn until(&self, what: &str) {
        tokio::task::block_in_place(|| {
            loop {
                let line = self.lines.recv_timeout(Duration::from_secs(20));
                if line.unwrap_or_else(|_| panic!("{what} is not printed")).contains(what) {
                    break;
                }
            }
        });
    }

    /// Waits for the output before, during and after a grant.
    async fn as_held_and_free(&self, [free, held]: [&str; 2]) {
        self.until(free);
        let shard = self.shards.acquire().await.unwrap();
        self.until(held);
        shard.release().await;
        self.until(free);
    }

    /// Stops the command, and returns its standard error.
    fn end(mut self) -> String {
        self.child.kill().unwrap();
        let output = tokio::task::block_in_place(|| self.child.wait_with_output()).unwrap();
        String::from_utf8(output.stderr).unwrap()
    }
}

/// Fails unless the command that `run` starts closes its session.
///
/// A subcommand that only reads allows 50 ms for that. A busy machine can miss them, so there are several attempts.
async fn assert_closes(proxy: &FaultProxy, what: &str, run: impl AsyncFn()) {
    for _ in 0..8 {
        proxy.clear_log();
        run().await;
        until("the end of the connection", || async { proxy.connections() == 0 }).await;
        if proxy.log().iter().any(|entry| entry.op == Some(OpCode::CloseSession)) {
            return;
        }
    }
    panic!("not closed after {what}");
}

fn ended(mut child: Child) -> Option<i32> {
    let mut errors = BufReader::new(child.stderr.take().unwrap());
    // Returns when the process exits.
    let mut line = String::new();
    errors.read_line(&mut line).unwrap();
    command::exit_code(child.wait().unwrap())
}

#[tokio::test]
async fn the_members_of_an_aged_ensemble_are_named_and_a_dead_one_closes_the_gate() {
    let ensemble = Ensemble::start_aged(3, 1).await.unwrap();
    let cells =
        Workdir::new(&format!(r#"{{"nyc": {{"addrs": "{}", "root": "/"}}}}"#, ensemble.addrs()));
    // A busy machine can cause an election at any time.
    let until_status = async |summary: &str| {
        until(summary, || async { cells.run(&["status"]).1.starts_with(summary) }).await;
    };
    until_status("nyc: healthy: 3 of 3 voters ok, 1 to spare").await;
    assert!(cells.run(&["status"]).1.contains("\n  129  127.0.0.1:"));
    ensemble.kill(1);
    until_status("nyc: degraded: 2 of 3 voters ok, none to spare\n").await;
    let (code, _, refusal) = cells.run(&["member", "can-stop", "130"]);
    assert_eq!(code, Some(5), "{refusal}");
}
