//! What plans and `zk diff` show is all that differs, apart from secrets.

use std::process::{Command, Stdio};

use serde_json::json;
use zkcells_test_server::Server;

use crate::support::command::{Workdir, outcome};
use crate::support::table::Table;

const APPLY: &str = "apply this plan? [y/N] ";

/// The cells `a`, `b` and `c`. New nodes in `c` are private by default.
struct Fleet {
    workdir: Workdir,
    server: Server,
}

impl Fleet {
    async fn start() -> Fleet {
        let tree = json!({"/a/app/x": "1", "/b/app/x": "1", "/c/app/x": "1"}).to_string();
        let server = Server::memory().with_tree(tree).unwrap().bind("127.0.0.1:0").await.unwrap();
        let cell = |root: &str| json!({"addrs": server.connect_string(), "root": root});
        let mut config = json!({"a": cell("/a"), "b": cell("/b"), "c": cell("/c")});
        config["c"]["acl"] = json!(["ip:127.0.0.1:cdrwa"]);
        Fleet { workdir: Workdir::new(&config.to_string()), server }
    }

    fn script(&self, commands: &str) -> String {
        let cells = "ZK_CLIENT_CONFIG=cells.json ZK_CLIENT_LOCAL_CELL=a";
        let others = "ZK_JOURNAL=journal ZK_TIMEOUT=60s NO_COLOR=1";
        format!("set -e; cd '{}'; export {cells} {others}; {commands}", self.workdir.dir.display())
    }

    /// Returns the exit code and all output.
    fn sh(&self, commands: &str) -> (Option<i32>, String) {
        let mut shell = Command::new("sh");
        crate::cli::transcripts::prepare(&mut shell);
        shell.arg("-c").arg(self.script(commands)).stdin(Stdio::null());
        let (code, stdout, stderr) =
            tokio::task::block_in_place(|| outcome(shell.output().unwrap()));
        (code, stdout + &stderr)
    }

    fn ok(&self, commands: &str) -> String {
        let (code, shown) = self.sh(commands);
        assert_eq!(code, Some(0), "{commands}: {shown}");
        shown
    }

    fn on_terminal(&self, commands: &str, keys: &[(&str, &str)]) -> String {
        tokio::task::block_in_place(|| {
            crate::cli::transcripts::on_terminal(&self.script(commands), keys)
        })
    }

    fn write(&self, file: &str, data: &str) {
        std::fs::write(self.workdir.dir.join(file), data).unwrap();
    }

    fn set(&self, cell: &str, data: &str) {
        self.write("data", data);
        self.ok(&format!("zk set --allow-invalid-json /zk/{cell}/app/x - < data"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_shows_a_loss_or_how_much_it_hides_and_a_dry_run_shows_all() {
    let fleet = Fleet::start().await;
    let list: String = (100..160).map(|number| format!("{number},")).collect();
    let word = "w".repeat(200);
    let binary = "\0".repeat(300);
    let mut table = Table::default();
    for (old, new, expected) in [
        (
            format!(r#"{{"a":[{list}"lost",1]}}"#),
            format!(r#"{{"a":[2,{list}1]}}"#),
            r#"a: - "lost""#,
        ),
        (format!("a={list}lost,1\nb=1"), format!("a=2,{list}1\nb=1"), "a: - lost"),
        (format!("{list}lost,1"), format!("2,{list}1"), "- lost"),
        ("# lost\na=1\nb=1".into(), "a=2\nb=1".into(), "# lost -> (none)"),
        (format!("{binary}lost"), format!("{binary}kept"), "lost"),
        (format!("1{word}lost"), format!("2{word}"), "(105 of 205 characters hidden)"),
        (list.replace(',', "\n") + "lost", "new".into(), "and 42 more lines"),
    ] {
        fleet.set("a", &old);
        fleet.write("new", &new);
        let copy = "zk cp new '/zk/a*/app/x'";
        let prompt = fleet.on_terminal(copy, &[(APPLY, "n\n")]);
        if !prompt.contains(expected) {
            table.fail(("prompt", expected), prompt, expected);
        }
        for flags in ["--dry-run", "--dry-run --json"] {
            let plan = fleet.ok(&format!("{copy} {flags}"));
            if !plan.contains("lost") {
                table.fail((flags, expected), plan, "lost");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deletes_come_first_and_are_counted_in_nodes() {
    let fleet = Fleet::start().await;
    fleet.ok("zk touch -p $(seq -f /zk/a/app/new-%g 46); zk touch -p $(seq -f /zk/b/app/big/%g 120) /zk/b/app/orders");
    let prompt = fleet.on_terminal("zk sync --no-counters /zk/a/app /zk/b/app", &[(APPLY, "n\n")]);
    let rm = |flag: &str| fleet.ok(&format!("zk rm -r --no-undo /zk/b/app/big {flag}"));
    let mut rows = vec![
        (prompt.clone(), "delete  /zk/b/app/orders"),
        (prompt.clone(), "with all its descendants (now 120)"),
        (prompt, "not shown: 8 created;"),
        (rm("--dry-run"), "plan: 121 deleted"),
        (rm("--yes"), "121 deleted"),
    ];
    rows.retain(|(shown, expected)| !shown.contains(*expected));
    assert!(rows.is_empty(), "{rows:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_under_a_private_acl_is_shown_only_on_request() {
    let fleet = Fleet::start().await;
    fleet.ok(
        r#"zk acl set ip:127.0.0.1:cdrwa /zk/a/app/x; zk create --acl world:anyone:w /zk/a/blind
        zk set /zk/a/app/x '{"canary": "canary"}'; zk backup /zk/a/app -o app.zst
        zk set /zk/a/app/x {} --save plan; echo 'set /zk/a/app/x {}' > ops
        zk zip /zk/a/app app.zip; zk sync --no-acl --allow-public /zk/a/app /zk/b/new --save bare"#,
    );
    let mut table = Table::default();
    for command in [
        "set -n /zk/a/app/x {}",
        "set -n /zk/a/app/x {} --json",
        "set -n /zk/a/blind canary",
        "patch -n /zk/a/app/x -c other=canary",
        "multi -n ops",
        "apply -n plan",
        "undo -n",
        "create -n --acl ip:127.0.0.1:cdrwa /zk/a/app/new canary",
        "create -n /zk/c/app/new canary",
        "create -ns /zk/c/app/new- canary",
        "cp -n /zk/a/app/x /zk/b/app/new",
        "mv -n /zk/a/app/x /zk/a/app/new",
        "sync -n --open-temporarily /zk/a/app /zk/b/app",
        "restore -n --open-temporarily app.zst /zk/b/app/new",
        "sync -n --no-acl /zk/a/app /zk/b/app",
        "sync -n --no-acl /zk/a/app /zk/b/new",
        "restore -n --no-acl app.zst /zk/b/new",
        "cp -n --no-acl /zk/a/app/x /zk/b/new",
        "cp -rn --no-acl /zk/a/app /zk/b/new",
        "mv -n --no-acl /zk/a/app/x /zk/b/new",
        "unzip -n --no-acl app.zip /zk/b/new",
        "apply -n bare",
        "diff '/zk/*/app/x'",
        "diff -r --json '/zk/*/app'",
        "diff /zk/a/app /zk/b/app",
        "diff --no-acl /zk/b/app /zk/a/app",
        "diff --no-acl app.zst /zk/b/app",
    ] {
        for (flag, is_shown) in [("", false), ("--show-secrets", true)] {
            let (_, shown) = fleet.sh(&format!("zk {command} {flag}"));
            if shown.contains("canary") != is_shown {
                table.fail((command, flag), shown, if is_shown { "canary" } else { "no canary" });
            }
        }
    }
    assert!(fleet.ok("zk set -n /zk/b/app/x canary").contains("1 -> canary"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_asks_between_waves_on_a_terminal() {
    let fleet = Fleet::start().await;
    fleet.ok("zk set '/zk/*/app/x' 2 --waves 1,2 --save plan");
    let yes = (APPLY, "y\n");
    let mut table = Table::default();
    for (command, keys, expected) in [
        ("apply plan", vec![yes, ("with b c? [y/N] ", "y\n")], "222"),
        ("set '/zk/*/app/x' 3 --first b", vec![yes, ("with a? [y/N] ", "n\n")], "222"),
        ("set '/zk/*/app/x' 4 --waves 2 --check true", vec![yes, ("with c? [y/N] ", "y\n")], "444"),
        ("set '/zk/*/app/x' 5 --first b --yes", vec![], "555"),
        ("set '/zk/*/app/x' 6", vec![yes], "666"),
        ("rm -r --no-undo '/zk/*/app/x' --first b", vec![yes, ("with a? [y/N] ", "n\n")], "666"),
    ] {
        let shown = fleet.on_terminal(&format!("timeout --foreground 120 zk {command}"), &keys);
        let values = fleet.ok("zk cat '/zk/*/app/x'").replace(|c: char| !c.is_ascii_digit(), "");
        table.check((command, shown), values.as_str(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_difference_is_drift_unless_its_field_is_ignored() {
    let fleet = Fleet::start().await;
    let binary = "\0".repeat(300) + "@";
    let mut table = Table::default();
    for (form, values, field, other_field) in [
        (r#"{"pool":@}"#, ["10", "11", "500"], "pool", "poo"),
        (r#"{"db":{"pool":@}}"#, ["10", "10", "500"], "db", "pool"),
        (r#"{"a.b":{"c":@}}"#, ["1", "2", "3"], "/a.b/c", "a.b.c.d"),
        ("db.pool=@\nsite=@", ["1", "2", "3"], "db.pool,site", "site"),
        ("db.h=@", ["1", "2", "3"], "db.h", "db.host"),
        ("count=5,bytes=@", ["1", "2", "3"], "(data)", "count"),
        ("# @\na=1\nb=1", ["1", "1", "2"], "(comments)", "a"),
        (r#"{"a":@1}"#, ["", "", " "], "(layout)", "a"),
        (binary.as_str(), ["1", "1", "2"], "(data)", "a"),
    ] {
        for (cell, value) in ["a", "b", "c"].into_iter().zip(values) {
            fleet.set(cell, &form.replace('@', value));
        }
        let flags =
            [String::new(), format!("--ignore '{other_field}'"), format!("--ignore '{field}'")];
        let codes = flags.map(|flags| fleet.sh(&format!("zk diff -r '/zk/*/app' {flags}")).0);
        table.check(field, codes, [Some(3), Some(3), Some(0)]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_node_is_drift_even_without_a_list_of_cells() {
    let fleet = Fleet::start().await;
    let zk = format!("zk --server {}", fleet.server.connect_string());
    fleet.ok(&format!("{zk} touch -p /zk/a/x; {zk} touch -p /zk/b/x; {zk} touch -p /zk/c/y"));
    let patterns = ["'/zk/*/x'", "-r '/zk/{a,c}/x'", "'/zk/{a,b}/x'"];
    let codes = patterns.map(|pattern| fleet.sh(&format!("{zk} diff {pattern}")).0);
    assert_eq!(codes, [Some(3), Some(3), Some(0)]);
    let (code, shown) = fleet.sh("zk touch /zk/b/app/y; zk diff '/zk/{local,b}/app/y'");
    assert!(code == Some(3) && shown.contains("missing in local"), "{shown}");
}
