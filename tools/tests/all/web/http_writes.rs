//! `zk ui --write` as a process, and the commands that it shows, which run in a shell.

use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use zkcells::{Acl, ConnExt as _, MemoryConn, Mode, Perms, Version, null};
use zkcells_test_server::Server;
use zkcells_wire::OpCode;

use crate::support::command::signal;
use crate::support::{soon, until};

const ZK: &str = env!("CARGO_BIN_EXE_zk");

/// `zk ui` for the cells `nyc` and `sjc`, which are on one server.
struct Ui {
    address: String,
    admin: MemoryConn,
    dir: TempDir,
    process: Child,
    server: Server,
}

impl Ui {
    async fn start() -> Ui {
        Ui::start_with("--config").await
    }

    /// `option` is `--config` or `--server`.
    async fn start_with(option: &str) -> Ui {
        Ui::start_with_settings(option, json!({})).await
    }

    /// The cell `nyc` has the `settings`.
    async fn start_with_settings(option: &str, mut settings: Value) -> Ui {
        let tree = json!({ "/zk/nyc/app/config": "old", "/zk/sjc/app": "" });
        let server = Server::memory().with_tree(tree.to_string()).unwrap();
        let server = server.bind("127.0.0.1:0").await.unwrap();
        let servers = server.connect_string();
        let dir = TempDir::new().unwrap();
        settings["addrs"] = json!(servers);
        let config = json!({ "nyc": settings, "sjc": servers });
        std::fs::write(dir.path().join("my cells"), config.to_string()).unwrap();
        let mut command = Command::new(ZK);
        command
            .env_clear()
            .current_dir(&dir)
            .env("ZK_JOURNAL", "journal")
            .env("ZK_CLIENT_LOCAL_CELL", "nyc");
        command.args([option, if option == "--server" { &servers } else { "my cells" }]);
        command.args(["ui", "--write", "--audit-log", "audit", "--http", "127.0.0.1:0"]);
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let line = soon("the address", lines.next_line()).await.unwrap().unwrap();
        let address = line.split('/').nth(2).unwrap().into();
        let admin = server.ensemble().connect_as_superuser();
        Ui { address, admin, dir, process, server }
    }

    async fn begin(&self, line: &str, body: &str) -> TcpStream {
        let request = format!(
            "{line} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    async fn send(&self, line: &str, body: &str) -> (u16, Value) {
        let mut reply = String::new();
        soon(line, self.begin(line, body).await.read_to_string(&mut reply)).await.unwrap();
        let (head, body) = reply.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap())
    }

    /// Runs a `command` from a reply, and confirms its plan.
    async fn run(&self, command: &Value) {
        let command = command.as_str().unwrap();
        let confirmed = match command.split_once(" -- ") {
            Some((options, value)) => format!("{options} --yes -- {value}"),
            None => format!("{command} --yes"),
        };
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().env("PATH", ZK.strip_suffix("/zk").unwrap());
        shell.env("ZK_JOURNAL", self.dir.path().join("journal"));
        let output = shell.args(["-c", &confirmed]).stdin(Stdio::null()).output().await.unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
    }

    fn changes(&self) -> usize {
        std::fs::read_dir(self.dir.path().join("journal")).map_or(0, Iterator::count)
    }

    /// Stops the process, and returns its audit log.
    async fn stop(&mut self) -> String {
        signal(self.process.id().unwrap(), "-TERM");
        soon("the exit", self.process.wait()).await.unwrap();
        std::fs::read_to_string(self.dir.path().join("audit")).unwrap()
    }

    async fn data(&self, path: &str) -> String {
        String::from_utf8(self.admin.get(path).await.unwrap().data.into()).unwrap()
    }

    /// Creates `path` with the text `from`, in which `SITE` stands for the cell. Runs the command for the edit in `nyc`,
    /// and returns its warnings.
    async fn edit_all_cells(&self, path: &str, from: &str, to: &str) -> String {
        for cell in ["nyc", "sjc"] {
            let data = from.replace("SITE", cell);
            self.admin.create(format!("/zk/{cell}{path}"), data, Mode::Persistent).await.unwrap();
        }
        let edit = json!({ "path": path, "from": from, "to": to }).to_string();
        let (_, reply) = self.send("POST /v1/command", &edit.replace("SITE", "nyc")).await;
        assert!(!reply["command"].as_str().unwrap().contains(['\r', '\t', '\x1b', '\u{202e}']));
        self.run(&reply["command"]).await;
        reply["warnings"].to_string()
    }
}

#[tokio::test]
async fn the_command_for_all_cells_makes_exactly_the_edit() {
    const NO_WARNING: &str = "[]";
    const WHOLE_DATA: &str = "all of the node's data";
    let ui = Ui::start().await;
    let cases = [
        (r#"{"s":"SITE","a":1,"b":null}"#, r#"{"s":"SITE","a":null,"b":"1"}"#, NO_WARNING),
        (r#"{"s":"SITE","a":1}"#, r#"{"s":"SITE","a":123456789012345678901.10}"#, NO_WARNING),
        (r#"{"s":"SITE","-a":1,"x=":1}"#, r#"{"s":"SITE","--b:":-1,"":2,"~/":3}"#, NO_WARNING),
        (r#"{"a.b":1,"a":{"b":"SITE"}}"#, r#"{"a.b":2,"a":{"b":"SITE"}}"#, NO_WARNING),
        (r#"{"s":"SITE","token":""}"#, r#"{"s":"SITE","token":"'$(x)` \\ \"é"}"#, NO_WARNING),
        ("s=SITE\r\n-a.b=1\r\nc=1\r\n", "s=SITE\r\n-a.b=x = y\r\nd=\r\n", NO_WARNING),
        (r#"{"s":"SITE","a":["SITE"]}"#, r#"{"s":"SITE","a":["nyc",null]}"#, "whole array"),
        (r#"{"a=b":1}"#, r#"{"a=b":2}"#, WHOLE_DATA),
        ("[1]", "[2]", WHOLE_DATA),
        ("SITE", "--help", WHOLE_DATA),
        ("SITE", "", WHOLE_DATA),
        ("SITE", "~ %s\t'\x1b\u{202e}\\\r\n\n", WHOLE_DATA),
    ];
    for (number, (from, to, warning)) in cases.into_iter().enumerate() {
        let warnings = ui.edit_all_cells(&format!("/{number}"), from, to).await;
        assert!(warnings.contains(warning), "{to}: {warnings}");
        for cell in ["nyc", "sjc"] {
            assert_eq!(ui.data(&format!("/zk/{cell}/{number}")).await, to.replace("SITE", cell));
        }
    }
    let warnings = ui.edit_all_cells("/comment", "s=SITE\na=1", "s=SITE\n# Why\na=2").await;
    assert!(warnings.contains("comments"), "{warnings}");
    assert_eq!(ui.data("/zk/sjc/comment").await, "s=sjc\na=2");
}

#[tokio::test]
async fn the_command_for_all_cells_matches_no_other_node() {
    let ui = Ui::start().await;
    for name in ["*", "**", "confi?", "confi[g]", "{config,b}", r"\config", "it's \"$a\" "] {
        ui.edit_all_cells(&format!("/app/{name}"), "old", "new").await;
        assert_eq!(ui.data(&format!("/zk/sjc/app/{name}")).await, "new");
        assert_eq!(ui.data("/zk/nyc/app/config").await, "old", "{name}");
    }
}

#[tokio::test]
async fn a_new_comment_gets_no_command_that_would_overwrite_all_cells() {
    let edit = json!({ "path": "/app", "from": "s=nyc\na=1", "to": "s=nyc\n# Why\na=1" });
    assert_eq!(Ui::start().await.send("POST /v1/command", &edit.to_string()).await.0, 400);
}

#[tokio::test]
async fn data_that_cannot_be_an_argument_gets_no_command() {
    let ui = Ui::start().await;
    for to in ["-", "a\0b", &"a".repeat(200_000)] {
        let edit = json!({ "path": "/app", "from": "", "to": to });
        assert_eq!(ui.send("POST /v1/command", &edit.to_string()).await.0, 400);
    }
}

#[tokio::test]
async fn the_shown_command_undoes_each_write_after_the_web_ui_has_stopped() {
    for (option, cell, real_cell) in [
        ("--config", "nyc", "nyc"),
        ("--config", "local", "nyc"),
        ("--server", "server/zk/nyc", "server/zk/nyc"),
    ] {
        let mut ui = Ui::start_with(option).await;
        ui.admin.set("/zk/nyc/app", null::data(), Version::Any).await.unwrap();
        let mut replies = Vec::new();
        for (method, target) in [
            ("PUT", "app?version=any"),
            ("PUT", "app/new"),
            ("DELETE", "app/config?version=0"),
            ("DELETE", "app?nodes=2&force_top=true"),
        ] {
            let (status, reply) = ui.send(&format!("{method} /v1/zk/{cell}/{target}"), "new").await;
            assert_eq!(status, 200, "{target}: {reply}");
            replies.push(reply);
        }
        assert_eq!(replies[1]["stat"]["version"], 0);
        assert_eq!(replies[3]["deleted"], 2);
        assert_eq!(ui.admin.exists("/zk/nyc/app").await.unwrap(), None);
        assert_eq!(ui.stop().await.matches(&format!("\"/zk/{real_cell}/app")).count(), 5);
        for reply in replies.iter().rev() {
            ui.run(&reply["undo"]).await;
        }
        assert_eq!(ui.data("/zk/nyc/app/config").await, "old");
        assert_eq!(ui.admin.exists("/zk/nyc/app/new").await.unwrap(), None);
        assert!(null::is_null(&ui.admin.get("/zk/nyc/app").await.unwrap().data));
    }
}

#[tokio::test]
async fn a_dry_run_warns_of_running_owners_and_writes_nothing() {
    for (option, app) in [("--config", "nyc/app"), ("--server", "server/zk/nyc/app")] {
        let mut ui = Ui::start_with(option).await;
        let request = format!("DELETE /v1/zk/{app}/config?nodes=2&dry_run=true");
        let (status, plan) = ui.send(&request, "").await;
        assert_eq!((status, &plan["warnings"]), (200, &json!([])), "{plan}");
        ui.admin.create("/zk/nyc/app/config/lock", "", Mode::Ephemeral).await.unwrap();
        let (_, plan) = ui.send(&request, "").await;
        let warning = plan["warnings"][0].as_str().unwrap();
        let lock = format!(" /zk/{app}/config/lock");
        assert!(warning.contains(&lock) && warning.contains("still running"), "{plan}");
        assert!(ui.admin.exists("/zk/nyc/app/config/lock").await.unwrap().is_some());
        assert_eq!(ui.stop().await, "");
    }
}

#[tokio::test]
async fn a_delete_stops_for_a_warning_that_its_user_has_not_seen() {
    let ui = Ui::start().await;
    let request = "DELETE /v1/zk/nyc/app/config?nodes=2";
    ui.admin.create("/zk/nyc/app/config/lock", "", Mode::Ephemeral).await.unwrap();
    assert_eq!(ui.send(&format!("{request}&warnings=0"), "").await.0, 409);
    let (_, plan) = ui.send(&format!("{request}&dry_run=true"), "").await;
    assert_eq!(plan["deleted"], 2);
    let seen = plan["warnings"].as_array().unwrap().len();
    assert_eq!(ui.send(&format!("{request}&warnings={seen}"), "").await.0, 200);
}

#[tokio::test]
async fn a_refused_write_has_its_status_and_is_not_in_the_journal() {
    let ui = Ui::start().await;
    ui.admin.create("/zk/nyc/app/blind", "", Mode::Persistent).await.unwrap();
    assert_eq!(ui.send("DELETE /v1/zk/nyc/app?nodes=2&force_top=true", "").await.0, 409);
    for (path, perms) in [("/zk/nyc/app/blind", Perms::WRITE), ("/zk/sjc/app", Perms::READ)] {
        ui.admin.set_acl(path, vec![Acl::world(perms)], Version::Any).await.unwrap();
    }
    for (line, expected) in [
        ("PUT /v1/zk/nyc/app/config", 409),
        ("PUT /v1/zk/nyc/app/config?version=1", 409),
        ("PUT /v1/zk/nyc/app/config?version=0&czxid=-5", 409),
        ("PUT /v1/zk/nyc/none?version=any", 404),
        ("PUT /v1/zk/nyc/none?czxid=1", 404),
        ("PUT /v1/zk/nyc/none/child", 404),
        ("PUT /v1/zk/none/app", 404),
        ("PUT /v1/zk/sjc/app?version=any", 403),
        ("PUT /v1/zk/nyc/app/blind?version=any", 403),
        ("DELETE /v1/zk/nyc/none", 404),
        ("DELETE /v1/zk/nyc/app", 409),
        ("DELETE /v1/zk/nyc/app?nodes=3", 400),
        ("DELETE /v1/zk/nyc/app/config?version=1", 409),
        ("DELETE /v1/zk/nyc/app/config?nodes=2&czxid=-5", 409),
    ] {
        let (status, reply) = ui.send(line, "new").await;
        assert_eq!((status, ui.changes()), (expected, 0), "{line}: {reply}");
    }
    assert_eq!(ui.data("/zk/nyc/app/config").await, "old");
}

#[tokio::test]
async fn the_root_of_an_empty_cell_is_not_deleted() {
    let ui = Ui::start().await;
    let mut statuses = Vec::new();
    for target in ["sjc/app", "sjc", "sjc?nodes=1&force_top=true"] {
        statuses.push(ui.send(&format!("DELETE /v1/zk/{target}"), "").await.0);
    }
    assert_eq!(statuses, [200, 400, 400]);
}

#[tokio::test]
async fn a_subtree_is_not_read_beyond_its_expected_size() {
    let ui = Ui::start().await;
    for path in ["/zk/nyc/app/y", "/zk/nyc/app/z"] {
        ui.admin.create(path, "", Mode::Persistent).await.unwrap();
    }
    ui.admin.set_acl("/zk/nyc/app/z", vec![Acl::world(Perms::WRITE)], Version::Any).await.unwrap();
    // Only a request that reads the last node is forbidden.
    for (nodes, expected) in [(2, 409), (4, 403)] {
        let line = format!("DELETE /v1/zk/nyc/app?nodes={nodes}&force_top=true");
        assert_eq!(ui.send(&line, "").await.0, expected);
    }
}

#[tokio::test]
async fn nothing_is_written_if_the_journal_fails() {
    let ui = Ui::start().await;
    std::fs::write(ui.dir.path().join("journal"), "not a directory").unwrap();
    for (method, target) in [("PUT", "new"), ("PUT", "config?version=0"), ("DELETE", "config")] {
        let (status, reply) = ui.send(&format!("{method} /v1/zk/nyc/app/{target}"), "new").await;
        assert_eq!(status, 503);
        assert!(
            reply.to_string().contains("ZK_JOURNAL to another directory, or to off"),
            "{reply}"
        );
    }
    assert_eq!(ui.data("/zk/nyc/app/config").await, "old");
    assert_eq!(ui.admin.exists("/zk/nyc/app/new").await.unwrap(), None);
}

#[tokio::test]
async fn concurrent_writes_conflict_only_if_they_name_a_version() {
    for (version, expected) in [("0", 1), ("any", 8)] {
        let ui = Ui::start().await;
        let line = format!("PUT /v1/zk/nyc/app/config?version={version}");
        let mut replies = join_all((0..8).map(|_| ui.send(&line, "new"))).await;
        replies.retain(|(status, _)| *status != 409);
        let mut versions: Vec<_> =
            replies.iter().map(|it| it.1["stat"]["version"].as_u64().unwrap()).collect();
        versions.sort_unstable();
        assert_eq!(versions, Vec::from_iter(1..=expected));
        assert_eq!(ui.changes(), versions.len());
    }
}

#[tokio::test]
async fn a_write_whose_reply_was_lost_succeeds_and_can_be_undone() {
    let ui = Ui::start().await;
    ui.server.lose_reply(Some(OpCode::SetData), "").unwrap();
    let (status, reply) = ui.send("PUT /v1/zk/nyc/app/config?version=0", "new").await;
    assert_eq!((status, &reply["stat"]), (200, &Value::Null), "{reply}");
    ui.run(&reply["undo"]).await;
    assert_eq!(ui.data("/zk/nyc/app/config").await, "old");
}

#[tokio::test]
async fn neither_a_disconnect_nor_a_shutdown_interrupts_a_write() {
    let mut ui = Ui::start().await;
    ui.server.delay(Duration::from_millis(300));
    let request = ui.begin("DELETE /v1/zk/nyc/app?nodes=2&force_top=true", "").await;
    until("the journal", || async { ui.changes() == 1 }).await;
    drop(request);
    assert_eq!(ui.stop().await.matches(r#""Ok""#).count(), 2);
    assert_eq!(ui.admin.exists("/zk/nyc/app").await.unwrap(), None);
}

#[tokio::test]
async fn a_delete_that_is_denied_halfway_says_what_has_become_of_the_nodes() {
    let ui = Ui::start().await;
    // These names need several transactions.
    for number in 0..100 {
        ui.admin
            .create(format!("/zk/nyc/app/config/{number:02000}"), "", Mode::Persistent)
            .await
            .unwrap();
    }
    ui.admin.set_acl("/zk/nyc/app", [Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let (status, reply) = ui.send("DELETE /v1/zk/nyc/app/config?nodes=101", "").await;
    assert!(status == 403 && reply.to_string().contains("rolled back"), "{reply}");
}

#[tokio::test]
async fn a_misspelled_condition_stops_the_write() {
    let ui = Ui::start().await;
    let mut statuses = Vec::new();
    for (method, query) in [("PUT", "version=any&cxid=1"), ("DELETE", "Version=7")] {
        statuses.push(ui.send(&format!("{method} /v1/zk/nyc/app/config?{query}"), "").await.0);
    }
    assert_eq!(statuses, [400, 400]);
    assert_eq!(ui.data("/zk/nyc/app/config").await, "old");
}

#[tokio::test]
async fn a_stat_that_fails_is_not_a_missing_node() {
    let ui = Ui::start().await;
    for path in ["/zk/sjc/app", "/zk/sjc"] {
        ui.admin.delete(path, Version::Any).await.unwrap();
    }
    let mut statuses = Vec::new();
    for path in ["/zk/nyc/none", "/zk/sjc/app", "/zk/typo/app"] {
        statuses.push(ui.send("POST /v1/stat", &json!({ "paths": [path] }).to_string()).await.0);
    }
    assert_eq!(statuses, [200, 503, 404]);
}

#[tokio::test]
async fn a_new_node_is_no_more_open_than_its_parent() {
    for (option, top) in [("--config", "/v1/zk/nyc"), ("--server", "/v1/zk/local/zk/nyc")] {
        let ui = Ui::start_with(option).await;
        let private = vec![Acl::new(Perms::ALL, "ip", "127.0.0.1")];
        ui.admin.set_acl("/zk/nyc/app", private.clone(), Version::Any).await.unwrap();
        for (path, expected) in [("app/key", private), ("open", Acl::open())] {
            let (status, reply) = ui.send(&format!("PUT {top}/{path}"), "word").await;
            assert_eq!(status, 200, "{reply}");
            assert_eq!(ui.admin.acl(format!("/zk/nyc/{path}")).await.unwrap().0, expected);
        }
    }
}

#[tokio::test]
async fn the_default_acl_of_a_cell_opens_no_node_below_a_private_parent() {
    let ui = Ui::start_with_settings("--config", json!({ "acl": "world" })).await;
    let private = vec![Acl::new(Perms::ALL, "ip", "127.0.0.1")];
    ui.admin.set_acl("/zk/nyc/app", private, Version::Any).await.unwrap();
    let (status, reply) = ui.send("PUT /v1/zk/nyc/app/key", "word").await;
    assert!((400..500).contains(&status), "{status} {reply}");
    assert!(reply.to_string().contains("zk create --acl"), "{reply}");
    assert_eq!(ui.admin.exists("/zk/nyc/app/key").await.unwrap(), None);
    assert_eq!(ui.send("PUT /v1/zk/nyc/open", "word").await.0, 200);
}

#[tokio::test]
async fn a_refused_write_or_dry_run_says_how_to_proceed() {
    let ui = Ui::start().await;
    ui.admin
        .set_acl("/zk/nyc/app/config", [Acl::world(Perms::CREATE)], Version::Any)
        .await
        .unwrap();
    for (line, expected, advice) in [
        ("PUT /v1/zk/nyc/app/config/key", 403, "--acl"),
        ("PUT /v1/zk/nyc/app/new?dry_run=true", 400, "DELETE"),
        ("DELETE /v1/zk/nyc/app?dry_run=true", 409, "children"),
    ] {
        let (status, reply) = ui.send(line, "").await;
        assert!(
            status == expected && reply.to_string().contains(advice),
            "{line}: {status} {reply}"
        );
    }
}
