//! `zk sync --follow`, and what other subcommands say about its copies.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use serde_json::{Value, json};
use zkcells::{
    Acl, ConnExt as _, CreateOptions, ErrorKind, MemoryConn, Mode, Perms, Version, tree,
};
use zkcells_test_server::Server;
use zkcells_testkit::cells::fresh_root;

use crate::support::command::{Outcome, Workdir, exit_code, signal, silent};
use crate::support::until;

const TO_ALL: &str = "/zk/global/config /zk/*/config --insecure";
const PROTECTED: &str = "/zk/global/config /zk/*/config --target-auth digest:secret";
const STATE: &str = "/config.mirror/state";
const LOCK: &str = "/config.mirror/lock";

/// A test server, and a client without credentials.
struct Site {
    server: Server,
    conn: MemoryConn,
}

impl Site {
    async fn start() -> Site {
        // No session expires during a test, so a lock that is gone was released.
        let builder = Server::memory().with_tick(Duration::from_secs(300));
        let server = builder.bind("127.0.0.1:0").await.unwrap();
        let conn = server.ensemble().connect();
        Site { server, conn }
    }

    fn cell(&self) -> Value {
        json!({"addrs": self.server.connect_string(), "root": "/"})
    }

    async fn shows(&self, data: &str) {
        until(data, || async {
            self.conn.get("/config").await.is_ok_and(|node| node.data == data)
        })
        .await;
    }

    async fn is_unlocked(&self) -> bool {
        self.conn.exists(LOCK).await.unwrap().is_none()
    }
}

/// The cells `global`, whose `/config` has the data `one`, and `nyc`.
struct Sites {
    global: Site,
    nyc: Site,
    zk: Workdir,
}

impl Sites {
    async fn start() -> Sites {
        let sites =
            Sites { global: Site::start().await, nyc: Site::start().await, zk: Workdir::new("{}") };
        sites.global.conn.create("/config", "one", Mode::Persistent).await.unwrap();
        std::fs::write(sites.zk.dir.join("secret"), "mirror:secret").unwrap();
        sites.configure(json!({}));
        sites
    }

    /// Replaces the configuration by both cells and `others`.
    fn configure(&self, mut others: Value) {
        others["global"] = self.global.cell();
        if others["nyc"].is_null() {
            others["nyc"] = self.nyc.cell();
        }
        let new = self.zk.dir.join("new.json");
        std::fs::write(&new, others.to_string()).unwrap();
        std::fs::rename(new, self.zk.dir.join("cells.json")).unwrap();
    }

    fn run(&self, words: &str) -> Outcome {
        self.zk.run(&words.split(' ').collect::<Vec<_>>())
    }

    fn follow(&self, words: &str) -> Follower {
        let log = self.zk.dir.join(fresh_root());
        let mut command = self.zk.zk(&["sync", "--follow", "--timeout=60s"]);
        command.args(words.split(' ')).env_remove("RUST_LOG").stderr(File::create(&log).unwrap());
        Follower { child: command.spawn().unwrap(), log }
    }
}

/// A running `zk sync --follow`.
struct Follower {
    child: Child,
    log: PathBuf,
}

impl Follower {
    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    async fn logs(&self, text: &str) {
        until(text, || async { self.log().contains(text) }).await;
    }

    async fn exit_code(&mut self) -> Option<i32> {
        until("the exit", || std::future::ready(self.child.try_wait().unwrap().is_some())).await;
        exit_code(self.child.wait().unwrap())
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_follow_the_configuration_although_a_cell_is_dead() {
    let sites = Sites::start().await;
    let (_listener, dead) = silent();
    sites.configure(json!({"dead": dead}));
    let follower = sites.follow(TO_ALL);
    follower.logs("following copy=/zk/nyc/config").await;

    let sjc = Site::start().await;
    sites.configure(json!({"dead": dead, "sjc": sjc.cell()}));
    sjc.shows("one").await;
    sites.configure(json!({"dead": dead}));
    follower.logs("the copy stays copy=/zk/sjc/config").await;
    until("the release", || sjc.is_unlocked()).await;

    sites.global.conn.set("/config", "two", Version::Any).await.unwrap();
    sites.nyc.shows("two").await;
    sjc.shows("one").await;
    let log = follower.log();
    assert_eq!(log.matches("following copy=/zk/nyc/config").count(), 1, "{log}");
    assert!(!log.contains("copy=/zk/global"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_passes_the_lock_to_a_standby() {
    let sites = Sites::start().await;
    let mut first = sites.follow(TO_ALL);
    first.logs("following copy=").await;
    let mut second = sites.follow(TO_ALL);
    second.logs("standby copy=").await;
    signal(first.child.id(), "-TERM");
    assert_eq!(first.exit_code().await, Some(143));
    second.logs("following copy=").await;
    signal(second.child.id(), "-INT");
    assert_eq!(second.exit_code().await, Some(130));
    until("the release", || sites.nyc.is_unlocked()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_between_addresses_is_protected_by_the_credentials_of_the_target() {
    let sites = Sites::start().await;
    let from = sites.global.server.address();
    let to = sites.nyc.server.address();
    let _follower =
        sites.follow(&format!("zk://{from}/config zk://{to}/config --target-auth digest:secret"));
    sites.nyc.shows("one").await;
    let err = sites.nyc.conn.set("/config", "mine", Version::Any).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoAuth);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_arguments_are_explained_and_create_nothing() {
    let sites = Sites::start().await;
    for (words, code, text) in [
        ("/zk/global/config /zk/nyc/config --yes", 2, "cannot be used with"),
        ("/zk/global/config /zk/nyc/config --dry-run", 2, "cannot be used with"),
        ("/zk/global/config /zk/nyc/config --exclude /a", 2, "a relative path"),
        ("/zk/global/config /zk/nyc/config --offline .", 2, "--offline only works"),
        ("dir:. /zk/nyc/config", 2, "only between nodes"),
        ("/zk/*/config /zk/nyc/config", 2, "one source"),
        ("/zk/global/config /zk/*/con*", 2, "only the name of a cell"),
        ("/zk/global/config /zk/x*/config", 1, "matches no cell"),
        ("/zk/local/other /zk/n*/config", 1, "matches no cell"),
        ("/zk/global/typo /zk/*/config", 1, "does not exist"),
        ("/zk/global/typo /zk/*/config --exclude a", 1, "does not exist"),
        ("/zk/global/config /zk/*/config --exclude typo", 2, "--exclude typo matches nothing"),
    ] {
        let mut follower = sites.follow(&format!("{words} --insecure"));
        assert_eq!(follower.exit_code().await, Some(code), "{words}: {}", follower.log());
        assert!(follower.log().contains(text), "{words}: {}", follower.log());
    }
    assert_eq!(sites.nyc.conn.exists("/config").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_source_is_copied_after_the_command_in_the_log() {
    let sites = Sites::start().await;
    let follower = sites.follow(PROTECTED);
    follower.logs("following copy=").await;
    sites.global.conn.delete("/config", Version::Any).await.unwrap();
    sites.global.conn.create("/config", "two", Mode::Persistent).await.unwrap();
    let command = "rm --auth digest:secret /zk/nyc/config.mirror/state";
    follower.logs(&format!("zk {command}")).await;
    sites.nyc.shows("one").await;
    let (code, _, errors) = sites.run(command);
    assert_eq!(code, Some(0), "{errors}");
    sites.nyc.shows("two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_credentials_of_a_cell_or_of_both_sides_neither_count_nor_enter_the_copy() {
    let sites = Sites::start().await;
    std::fs::write(sites.zk.dir.join("app"), "app:secret").unwrap();
    let mut nyc = sites.nyc.cell();
    nyc["auth"] = json!([{"scheme": "digest", "file": "app"}]);
    sites.configure(json!({"nyc": nyc}));
    for flags in ["", " --auth digest:app"] {
        let mut refused = sites.follow(&format!("/zk/global/config /zk/nyc/config{flags}"));
        assert_eq!(refused.exit_code().await, Some(2));
        assert!(refused.log().contains("--insecure"), "{}", refused.log());
    }

    let follower = sites.follow(PROTECTED);
    follower.logs("following copy=").await;
    for path in ["/config", "/config.mirror", STATE, LOCK] {
        let (acl, _) = sites.nyc.conn.acl(path).await.unwrap();
        assert_eq!(Vec::from_iter(acl.iter().map(|it| &*it.id)), ["anyone", "mirror:x"], "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_restarts_although_its_excluded_node_is_gone() {
    let sites = Sites::start().await;
    sites.global.conn.create("/config/locks", "", Mode::Persistent).await.unwrap();
    let words = format!("{PROTECTED} --exclude locks");
    let mut first = sites.follow(&words);
    first.logs("following copy=").await;
    signal(first.child.id(), "-TERM");
    first.exit_code().await;
    sites.global.conn.delete("/config/locks", Version::Any).await.unwrap();
    sites.follow(&words).logs("following copy=").await;

    sites.configure(json!({"nyc": "127.0.0.1:1"}));
    let mut command = sites.zk.zk(&["sync", "--follow", "--timeout=1s"]);
    let log = sites.zk.dir.join("down");
    command.args(words.split(' ')).env_remove("RUST_LOG").stderr(File::create(&log).unwrap());
    Follower { child: command.spawn().unwrap(), log }.logs("waiting for a cell").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ephemeral_nodes_are_copied_on_request_or_cause_one_warning() {
    let sites = Sites::start().await;
    for path in ["/config/leader", "/config/web"] {
        sites.global.conn.create(path, "", Mode::Ephemeral).await.unwrap();
    }
    for (words, warnings, names) in
        [("without", 1, &[][..]), ("with --ephemerals --exclude leader", 0, &["web"])]
    {
        let follower = sites.follow(&format!("--insecure /zk/global/config /zk/nyc/{words}"));
        follower.logs("following copy=").await;
        assert_eq!(follower.log().matches("are left out").count(), warnings, "{}", follower.log());
        let copy = format!("/{}", words.split(' ').next().unwrap());
        assert_eq!(sites.nyc.conn.children(copy).await.unwrap().names, names);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_writes_of_other_clients_are_logged_as_reverted() {
    let sites = Sites::start().await;
    sites.global.conn.create("/config/a", "", Mode::Persistent).await.unwrap();
    let follower = sites.follow(TO_ALL);
    follower.logs("following copy=").await;
    sites.global.conn.set("/config", "two", Version::Any).await.unwrap();
    sites.nyc.shows("two").await;
    sites.nyc.conn.set("/config/a", "local", Version::Any).await.unwrap();
    sites.global.conn.set("/config/a", "global", Version::Any).await.unwrap();
    follower.logs("/zk/nyc/config/a").await;
    assert_eq!(follower.log().matches("reverted").count(), 1, "{}", follower.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_time_of_a_copy_is_a_metric() {
    let sites = Sites::start().await;
    let follower = sites.follow(&format!("{TO_ALL} --metrics 127.0.0.1:0"));
    follower.logs("following copy=").await;
    let log = follower.log();
    let (_, address) = log.lines().find_map(|line| line.split_once("metrics on ")).unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    let series = r#"zkcells_mirror_as_of_timestamp_seconds{copy="/zk/nyc/config"} "#;
    assert!(page.contains(series), "{page}");
    assert!(page.contains(r#"zkcells_mirror_skipped_nodes{copy="/zk/nyc/config"} 0"#), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_unhealthy_copies_are_reported() {
    let sites = Sites::start().await;
    let mut follower = sites.follow(TO_ALL);
    follower.logs("following copy=").await;
    let (_, report, _) = sites.run("doctor nyc");
    assert!(report.contains("nyc") && !report.contains("/config"), "{report}");
    let (code, _, warnings) = sites.run("who /zk/nyc");
    assert_eq!((code, warnings.as_str()), (Some(0), ""));
    signal(follower.child.id(), "-TERM");
    follower.exit_code().await;
    until("the release", || sites.nyc.is_unlocked()).await;

    let healthy = sites.nyc.conn.get(STATE).await.unwrap().data;
    for (field, value, evidence) in [
        ("as_of_ms", json!(1), "years old; no mirror holds the lock"),
        ("as_of_ms", Value::Null, "has never been completed"),
        ("stopped", json!("it is a test"), "has stopped, because it is a test"),
        ("skipped", json!(2), "skips 2 nodes"),
        ("source", Value::Null, "missing or damaged"),
    ] {
        let mut state: Value = serde_json::from_slice(&healthy).unwrap();
        state[field] = value;
        sites.nyc.conn.set(STATE, state.to_string(), Version::Any).await.unwrap();
        for path in ["nyc", "/zk/nyc/config"] {
            let (code, report, _) = sites.run(&format!("doctor {path} --only mirror --json"));
            assert_eq!(code, Some(3), "{report}");
            assert!(report.contains("\"/zk/nyc/config\"") && report.contains(evidence), "{report}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_write_to_a_copy_names_the_source() {
    let sites = Sites::start().await;
    sites.global.conn.create("/config/a", "", Mode::Persistent).await.unwrap();
    let follower = sites.follow(PROTECTED);
    follower.logs("following copy=").await;
    for words in [
        "set /zk/nyc/config/a new",
        "touch /zk/local/config/b",
        "rm /zk/nyc/config/a",
        "rm --yes /zk/nyc/config/a",
        "acl add world:anyone:rw /zk/nyc/config",
    ] {
        let (code, _, errors) = sites.run(words);
        assert_eq!(code, Some(1), "{words}: {errors}");
        assert!(errors.contains("copy of /zk/global/config; write there"), "{words}: {errors}");
        assert!(!errors.contains("auth"), "{words}: {errors}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_the_copy_and_needs_no_credentials_of_the_mirror() {
    let sites = Sites::start().await;
    let follower = sites.follow(PROTECTED);
    follower.logs("following copy=").await;
    for words in ["/zk/nyc", "/zk/nyc/config", "/zk/nyc --exclude config.mirror"] {
        let (code, lines, errors) = sites.run(&format!("backup --format jsonl -o - {words}"));
        assert_eq!(code, Some(0), "{words}: {errors}");
        assert!(lines.contains("\"one\""), "{words}: {lines}");
    }
    sites.run("backup -o nyc.zst /zk/nyc");
    let new = Site::start().await;
    let restore = format!("restore --yes nyc.zst zk://{}/restored", new.server.address());
    let (code, _, errors) = sites.run(&restore);
    assert!(code == Some(0) && errors.contains("left out"), "{errors}");
    let (_, _, errors) = sites.run(&restore.replace("restore --yes", "sync --yes"));
    assert!(errors.contains("--exclude both"), "{errors}");
    assert_eq!(new.conn.children("/restored").await.unwrap().names, [""; 0]);

    // Nodes that are only named like a copy still need their hashes.
    let acl = vec![Acl::world(Perms::READ), Acl::digest(Perms::ALL, "app", "secret")];
    for path in ["/app", "/app.mirror"] {
        let options = CreateOptions::default().with_acl(acl.clone());
        sites.nyc.conn.create(path, "", options).await.unwrap();
    }
    let (code, _, errors) = sites.run("backup --format jsonl -o - /zk/nyc");
    assert_eq!(code, Some(3), "{errors}");
    assert!(errors.contains("/app") && !errors.contains("/config"), "{errors}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_leaves_out_copies_whether_they_are_live_or_saved() {
    let sites = Sites::start().await;
    let app = &sites.nyc.conn;
    // They are created together, as a restore would, but by no mirror.
    let lookalikes = zkcells::Multi::new().create("/app", "old", Mode::Persistent);
    app.multi(lookalikes.create("/app.mirror", "", Mode::Persistent)).await.unwrap();
    sites.run("backup -o before.zst /zk/nyc");
    let follower = sites.follow(PROTECTED);
    follower.logs("following copy=").await;
    sites.run("backup -o site.zst /zk/nyc");
    sites.run("backup -o all.zst /zk");
    sites.global.conn.set("/config", "two", zkcells::Version::Any).await.unwrap();
    sites.nyc.shows("two").await;
    let copy = app.get("/config").await.unwrap().stat.czxid;
    for file in ["before.zst /zk/nyc", "site.zst /zk/nyc", "all.zst /zk"] {
        app.set("/app", "new", zkcells::Version::Any).await.unwrap();
        let (code, _, errors) = sites.run(&format!("restore --yes {file}"));
        assert!(code == Some(0) && errors.contains("copies: /zk/nyc/config\n"), "{file}: {errors}");
        assert_eq!(app.get("/app").await.unwrap().data, "old", "{file}");
        assert_eq!(app.get("/config").await.unwrap().stat.czxid, copy, "{file}");
    }
    let (code, _, errors) =
        sites.run("restore --yes --no-acl site.zst --only /zk/nyc/config /zk/global/recovered");
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(sites.global.conn.get("/recovered").await.unwrap().data, "one");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copy_of_a_contender_is_not_reported_as_a_stuck_lock() {
    let sites = Sites::start().await;
    let name = format!("{}__lock__", "a".repeat(32));
    sites
        .global
        .conn
        .create(format!("/config/{name}"), "", Mode::EphemeralSequential)
        .await
        .unwrap();
    tree::create_all(&sites.nyc.conn, format!("/stuck/{name}"), "", Mode::PersistentSequential)
        .await
        .unwrap();
    let follower = sites.follow(&format!("{PROTECTED} --ephemerals"));
    follower.logs("following copy=").await;
    let (_, report, _) = sites.run("doctor nyc --only lock-without-session");
    assert!(report.contains("/stuck") && !report.contains("/config"), "{report}");
}
