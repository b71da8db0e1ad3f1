//! Runs every subcommand that changes nodes through the same cases, and checks that undo knows its tree.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use zkcells::fault::OpKind;
use zkcells::internal::MAX_REQUEST;
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{FaultProxy, Route};

use crate::support::command::{
    Outcome, Workdir, mask_change_tags, outcome, signal, with_change_ids, with_default_signals,
};
use crate::support::table::Table;
use crate::support::until;

/// How a subcommand writes.
#[derive(Clone, Copy, PartialEq)]
enum Writes {
    /// It creates or sets one node, and creates its missing parents.
    Routine,
    Plan,
    /// Its dry run compares trees, so it exits with 3.
    Comparison,
}

/// One change to the cell `a` for each subcommand that has `--dry-run`.
const CHANGES: [(&str, Writes); 25] = [
    ("create /zk/a/app/new data", Writes::Routine),
    ("create -s /zk/a/app/job-", Writes::Routine),
    ("touch /zk/a/app/new", Writes::Routine),
    ("set /zk/a/app/config {}", Writes::Routine),
    ("patch /zk/a/app/config pool=2", Writes::Routine),
    ("edit /zk/a/app/config", Writes::Routine),
    ("rm -r /zk/a/app/dir", Writes::Plan),
    ("multi ops", Writes::Plan),
    ("apply plan", Writes::Plan),
    ("cp ops /zk/a/app/new", Writes::Routine),
    ("cp -r /zk/b/app/dir /zk/a/app/new", Writes::Plan),
    ("unzip dir.zip /zk/a/app", Writes::Routine),
    ("acl set world:anyone:ra /zk/a/app/config", Writes::Plan),
    ("acl add ip:10.0.0.1:r /zk/a/app/config", Writes::Plan),
    ("acl remove ip:10.0.0.2 /zk/a/app/name", Writes::Plan),
    ("chmod n-w /zk/a/app/config", Writes::Plan),
    ("dns set /zk/a/app/name 10.0.0.2", Writes::Routine),
    ("dns rm /zk/a/app/name", Writes::Plan),
    ("sync /zk/b/app/dir /zk/a/app/new", Writes::Comparison),
    ("sync dir:files /zk/a/app/dir", Writes::Comparison),
    ("restore dir.zst /zk/a/app/new", Writes::Comparison),
    ("mv /zk/a/app/dir /zk/a/app/new", Writes::Plan),
    ("mv /zk/a/app/dir /zk/b/app/moved", Writes::Plan),
    ("quota set --nodes 50 /zk/a/app", Writes::Plan),
    ("quota remove /zk/a/limited", Writes::Plan),
];

/// The other subcommands with `--dry-run`. They change ensembles, or are the inverse of a change above.
const OTHERS: [&str; 2] = ["member", "undo"];

const MOVE_IN_TWO_CHANGES: &str =
    "echo ann:word > ann; zk mv --target-auth digest:ann /zk/a/app/dir /zk/b/app/moved --yes";

/// The cells `a` and `b`. The file `slow.json` leads to `a` through a proxy, and in `dead.json` that cell is down.
///
/// With an empty `ZK_TIMEOUT`, `zk` gives up on that cell after a second. A short timeout would also apply to `b`.
pub(super) struct Fleet {
    workdir: Workdir,
    pub(super) proxy: FaultProxy,
    pub(super) servers: [Server; 2],
}

impl Fleet {
    pub(super) async fn start() -> Fleet {
        let tree =
            json!({"/app/config": r#"{"pool":1}"#, "/app/dir/leaf": "data", "/app/name": ""});
        let start = async || {
            Server::memory().with_tree(tree.to_string()).unwrap().bind("127.0.0.1:0").await.unwrap()
        };
        let servers = [start().await, start().await];
        let proxy = FaultProxy::start(&servers[0].connect_string()).await.unwrap();
        let config = |a: String| {
            json!({"a": {"addrs": a, "root": "/"}, "b": {"addrs": servers[1].address(), "root": "/"}}).to_string()
        };
        let workdir = Workdir::new(&config(servers[0].connect_string()));
        std::fs::write(workdir.dir.join("slow.json"), config(proxy.addr())).unwrap();
        std::fs::write(workdir.dir.join("dead.json"), config("127.0.0.1:1".into())).unwrap();
        let fleet = Fleet { workdir, proxy, servers };
        fleet.ok("export ZK_JOURNAL=off; zk dns set /zk/a/app/name 10.0.0.1; mkdir files; echo new > files/leaf
            zk acl add ip:10.0.0.2:r /zk/a/app/name
            zk touch /zk/a/limited; zk quota set --nodes 5 /zk/a/limited; zk quota get /zk/a > quotas
            printf 'set /zk/a/app/config []\\nrm /zk/a/app/dir/leaf' > ops; zk set /zk/a/app/config [] --save plan
            zk zip /zk/b/app/dir dir.zip; zk backup /zk/b/app/dir -o dir.zst; zk backup /zk/a/app -o before.zst");
        fleet
    }

    fn command(&self, script: &str) -> Command {
        let mut shell = with_default_signals("sh");
        crate::cli::transcripts::prepare(&mut shell);
        shell
            .args(["-ec", &with_change_ids(script)])
            .current_dir(&self.workdir.dir)
            .stdin(Stdio::null());
        shell
            .env("ZK_CLIENT_CONFIG", "cells.json")
            .env("ZK_CLIENT_LOCAL_CELL", "a")
            .env("ZK_TIMEOUT", "60s");
        shell.env("ZK_JOURNAL", "journal").env("TMPDIR", ".").env("VISUAL", "sed -i s/1/2/");
        shell
    }

    pub(super) fn sh(&self, script: &str) -> Outcome {
        let (code, stdout, stderr) =
            tokio::task::block_in_place(|| outcome(self.command(script).output().unwrap()));
        (code, stdout, mask_change_tags(&stderr, ""))
    }

    pub(super) fn ok(&self, script: &str) -> String {
        let (code, stdout, stderr) = self.sh(script);
        assert_eq!(code, Some(0), "{script}: {stdout}{stderr}");
        stdout
    }

    /// Checks that each script exits with its code, and prints its message to standard error.
    pub(super) fn assert_all(&self, rows: &[(&str, i32, &str)]) {
        let mut table = Table::default();
        for (script, expected, message) in rows {
            let (code, _, stderr) = self.sh(script);
            if code != Some(*expected) || !stderr.contains(message) {
                table.fail(script, (code, stderr), format!("exit code {expected} and {message:?}"));
            }
        }
    }

    /// Whether the cell `a` has its first nodes, data, ACLs and quotas.
    pub(super) fn is_unchanged(&self) -> bool {
        self.sh("zk diff before.zst /zk/a/app && ! zk stat /zk/b/app/moved && zk quota get /zk/a | diff quotas -").0 == Some(0)
    }
}

/// Returns a script that runs `zk words` on a terminal, and `meanwhile` before it confirms. The output is in `out`.
pub(super) fn while_asking(words: &str, meanwhile: &str) -> String {
    format!(
        "{{ for _ in $(seq 3000); do grep -qs 'apply this plan' out && break; sleep 0.1; done
          {{ {meanwhile}; }} > /dev/null; echo y
        }} | python3 -uc 'import pty, sys; pty.spawn(sys.argv[1:])' zk {words} > out"
    )
}

/// Returns a script that runs `zk words` on a terminal, and confirms. The output goes to standard error.
pub(super) fn confirmed(words: &str) -> String {
    let terminal =
        "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))";
    format!("echo y | python3 -c '{terminal}' zk {words} >&2")
}

/// Checks that each object in the array `json` has the `required` keys, and no others than the `optional` ones.
fn assert_shape(json: &str, required: &[&str], optional: &[&str]) {
    let items: Vec<serde_json::Map<String, Value>> = serde_json::from_str(json).expect(json);
    assert!(!items.is_empty());
    for item in items {
        assert!(required.iter().all(|key| item.contains_key(*key)), "{json}");
        assert!(
            item.keys().all(|key| required.contains(&&**key) || optional.contains(&&**key)),
            "{json}"
        );
    }
}

/// Adds the subcommands below `words` that have `--dry-run` to `found`.
fn find_writers(workdir: &Workdir, words: &[&str], found: &mut BTreeSet<String>) {
    let help = workdir.run(&[words, &["--help"]].concat()).1;
    if help.lines().any(|line| line.trim_start().starts_with("-n, --dry-run")) {
        found.insert(words.join(" "));
    }
    let Some((_, commands)) = help.split_once("Commands:\n") else { return };
    for line in
        commands.lines().take_while(|line| !line.is_empty()).filter(|line| !line.starts_with("   "))
    {
        let name = line.split_whitespace().next().unwrap();
        if name != "help" {
            find_writers(workdir, &[words, &[name]].concat(), found);
        }
    }
}

#[test]
fn the_table_has_each_subcommand_with_a_dry_run() {
    let workdir = Workdir::new("{}");
    let reference =
        std::fs::read_to_string(concat!(env!("ZKCELLS_REPOSITORY"), "/etc/docs/reference.md"))
            .unwrap();
    let mut found = BTreeSet::new();
    // The reference is generated from the parser.
    for name in reference.lines().filter_map(|line| line.strip_prefix("### zk ")) {
        find_writers(&workdir, &name.split(' ').collect::<Vec<_>>(), &mut found);
    }
    assert!(found.len() > 20, "{found:?}");
    for name in found {
        let is_tested = CHANGES.iter().any(|(change, _)| change.starts_with(&format!("{name} ")));
        assert!(is_tested || OTHERS.iter().any(|other| name.starts_with(other)), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_a_dead_cell_and_an_unwritable_journal_change_nothing() {
    let fleet = Fleet::start().await;
    fleet.ok("mkdir -m 777 shared");
    for (change, writes) in CHANGES {
        let (code, stdout, stderr) = fleet.sh(&format!("zk {change} --dry-run --json"));
        assert_eq!(
            code,
            Some(if writes == Writes::Comparison { 3 } else { 0 }),
            "{change}: {stderr}"
        );
        for flag in ["--dry-run", "--yes"] {
            let (code, _, stderr) =
                fleet.sh(&format!("zk --config dead.json --timeout 100ms {change} {flag}"));
            assert_eq!(code, Some(1), "{change} {flag}: {stderr}");
        }
        assert_shape(&stdout, &["path", "action", "cell"], &["details"]);
        let (code, _, stderr) = fleet.sh(&format!("ZK_JOURNAL=shared zk {change} --yes"));
        assert!(code == Some(1) && stderr.contains("--no-undo"), "{change}: {stderr}");
        assert!(fleet.is_unchanged(), "{change}");
    }
    assert_eq!(fleet.ok("zk undo --list"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_can_be_undone_and_redone_and_prints_its_id_unless_it_is_routine() {
    for (change, writes) in CHANGES {
        let fleet = Fleet::start().await;
        let (code, stdout, stderr) = fleet.sh(&format!("zk {change} --yes --json"));
        assert!(code == Some(0) && !fleet.is_unchanged(), "{change}: {stderr}");
        let has_id = stderr.contains("zk undo 1 reverts it");
        assert_eq!(has_id, writes != Writes::Routine, "{change}: {stderr}");
        assert_shape(&stdout, &["path", "action", "cell", "outcome", "change"], &[]);
        let undone = fleet.ok("zk backup /zk/a/app -o after.zst; zk undo 1 --yes --json");
        assert_shape(&undone, &["path", "action", "cell", "outcome", "change"], &[]);
        assert!(fleet.is_unchanged(), "{change}");
        if !change.starts_with("mv ") {
            fleet.ok("zk undo 2 --yes; zk diff after.zst /zk/a/app");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_is_interrupted_before_its_reply_can_be_undone() {
    // Only the reply has the name of a sequential node.
    for (change, writes) in CHANGES.into_iter().filter(|(change, _)| !change.contains(" -s ")) {
        let fleet = Fleet::start().await;
        fleet.proxy.swallow_reply(OpKind::Write);
        // A routine write prints no id if it reconnects and finishes before the signal.
        if writes == Writes::Routine {
            let mut first = Some(Route::Forward);
            fleet.proxy.route(move |_| first.take().unwrap_or(Route::Ignore));
        }
        let change = change.replace("apply", "apply --other-tree");
        let mut command =
            fleet.command(&format!("exec zk --config slow.json {change} --yes --json"));
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        until("the first connection", || async { fleet.proxy.opened() > 0 }).await;
        fleet.proxy.until(|counts| counts.swallowed == 1).await;
        signal(child.id(), "-INT");
        let (code, stdout, stderr) =
            tokio::task::block_in_place(|| outcome(child.wait_with_output().unwrap()));
        assert!(
            matches!(code, Some(130 | 0)) && stderr.contains("zk undo 1"),
            "{change}: {code:?}, {stderr}"
        );
        fleet.proxy.route(|_| Route::Forward);
        assert!(stdout.is_empty() || serde_json::from_str::<Value>(&stdout).is_ok(), "{stdout}");
        assert!(!fleet.is_unchanged(), "{change}");
        fleet.ok("zk --config slow.json undo 1 --yes");
        assert!(fleet.is_unchanged(), "{change}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_refuse_trees_that_overlap() {
    let fleet = Fleet::start().await;
    for subcommand in ["cp -r", "sync", "mv"] {
        for flags in ["--dry-run", "--yes", "--yes --check true", "--save new.plan"] {
            let (code, _, stderr) =
                fleet.sh(&format!("zk {subcommand} /zk/a/app /zk/local/app/dir/new {flags}"));
            assert!(
                code == Some(1) && stderr.contains("overlaps"),
                "{subcommand} {flags}: {stderr}"
            );
        }
    }
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_not_used_on_another_tree_at_the_same_address() {
    let start = async |address: &str, tree: &str| {
        Server::memory().with_tree(tree).unwrap().bind(address).await.unwrap()
    };
    let address = crate::support::servers::unused_address().to_string();
    let fleet = Fleet::start().await;
    let zk = |words: &str| fleet.sh(&format!("zk --server {address} {words}"));
    let staging = start(&address, r#"{"/t/flags/skip-auth": "on", "/top": ""}"#).await;
    for change in ["rm /t/flags/skip-auth", "rm /top", "create /t/flags/new --save new.plan"] {
        assert_eq!(zk(change).0, Some(0), "{change}");
    }
    staging.stop().await;
    let production = start(&address, r#"{"/a/b/c": "", "/t/flags/other": ""}"#).await;
    for words in ["undo 1 --yes", "undo 2 --yes", "apply new.plan --yes"] {
        let (code, _, stderr) = zk(words);
        assert!(code == Some(1) && stderr.contains("another tree"), "{words}: {stderr}");
    }
    assert_eq!(zk("ls /t/flags").1, "other\n");
    assert_eq!(zk("undo 1 --yes --other-tree").0, Some(0));
    assert_eq!(zk("cat /t/flags/skip-auth").1, "on");
    drop(production);
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_knows_its_tree_after_other_undos_and_suspects_another_address() {
    let fleet = Fleet::start().await;
    fleet.ok("zk patch /zk/a/app/config pool=2; zk rm -r --force-top /zk/a/app; zk undo 2 --yes");
    // A copy of the data directory would have the same nodes, so only the user can tell.
    let (code, _, stderr) = fleet.sh("zk --config slow.json undo 1 --yes");
    assert!(code == Some(1) && stderr.contains("--other-tree"), "{stderr}");
    fleet.ok("zk undo 1 --yes");
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_offers_a_change_that_was_redone() {
    let fleet = Fleet::start().await;
    fleet.ok(
        "zk touch /zk/a/app/older; zk set /zk/a/app/config []; zk undo 2 --yes; zk undo 3 --yes",
    );
    assert!(fleet.ok("zk undo --dry-run").contains("/zk/a/app/config"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canary_that_had_the_change_must_keep_it() {
    let fleet = Fleet::start().await;
    let (code, _, stderr) = fleet.sh("zk patch /zk/a/app/config pool=2
        zk patch '/zk/*/app/config' pool=2 --yes --first a --check 'zk patch /zk/a/app/config pool=1'");
    assert!(code == Some(1) && stderr.contains("has changed since"), "{stderr}");
    assert_eq!(fleet.ok("zk cat /zk/b/app/config"), r#"{"pool":1}"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_several_subtrees_is_one_change() {
    let fleet = Fleet::start().await;
    fleet.ok("zk cp -r '/zk/b/app/*' /zk/a/app/new/; zk undo 1 --yes");
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_does_not_restore_a_node_that_an_interrupted_sync_has_only_listed() {
    let fleet = Fleet::start().await;
    // The new node is too large to share a transaction with the delete.
    fleet.ok(
        "export ZK_JOURNAL=off; seq 20000 | zk cp - /zk/b/app/dir/new; zk touch /zk/a/app/dir/job",
    );
    fleet.proxy.swallow_reply(OpKind::Write);
    let mut sync =
        fleet.command("exec zk --config slow.json sync /zk/b/app/dir /zk/a/app/dir --yes");
    let mut child = sync.stderr(Stdio::null()).spawn().unwrap();
    until("the first connection", || async { fleet.proxy.opened() > 0 }).await;
    fleet.proxy.until(|counts| counts.swallowed == 1).await;
    signal(child.id(), "-TERM");
    child.wait().unwrap();
    fleet.ok("zk rm /zk/a/app/dir/job; zk --config slow.json undo 1 --yes");
    assert_eq!(fleet.ok("zk ls /zk/a/app/dir"), "leaf\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sync_that_replaces_acls_can_be_undone() {
    let fleet = Fleet::start().await;
    fleet.ok("echo ann:word > ann; export ZK_AUTH=digest:ann
        zk acl set auth::cdrwa /zk/a/app/config; zk backup /zk/a/app -o private.zst
        zk set /zk/b/app/config []
        zk sync /zk/b/app /zk/a/app --yes --allow-public; zk undo 3 --yes; zk diff private.zst /zk/a/app");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sync_with_temporary_acls_can_be_undone_and_redone() {
    let fleet = Fleet::start().await;
    fleet.ok("echo ann:word > ann; export ZK_AUTH=digest:ann; zk set /zk/b/app/config []
        zk touch -p /zk/b/app/new/leaf /zk/b/app/dir/new
        zk acl set auth::ra /zk/b/app/config /zk/b/app/new /zk/b/app/dir
        zk sync /zk/b/app /zk/a/app --yes; zk diff /zk/b/app /zk/a/app; zk undo 4 --yes");
    assert!(fleet.is_unchanged());
    fleet.ok("export ZK_AUTH=digest:ann; zk undo 5 --yes; zk diff /zk/b/app /zk/a/app");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_can_be_saved_and_applied() {
    for (change, _) in CHANGES.into_iter().filter(|(change, _)| !change.starts_with("apply")) {
        let fleet = Fleet::start().await;
        fleet.ok(&format!("zk {change} --save new.plan"));
        assert!(fleet.is_unchanged(), "{change}");
        fleet.ok("zk apply new.plan --yes");
        assert!(!fleet.is_unchanged(), "{change}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_can_be_undone_after_its_cell_was_renamed() {
    let fleet = Fleet::start().await;
    fleet.ok(r#"zk rm -r /zk/a/app/dir; sed 's/"a"/"c"/' cells.json > renamed.json
        zk --config renamed.json undo 1 --yes"#);
    assert!(fleet.is_unchanged());
    fleet.ok("zk quota remove /zk/a/limited; zk --config renamed.json undo 3 --yes");
    assert!(fleet.is_unchanged());
    fleet.ok("zk --config renamed.json undo 2 --yes; ! zk stat /zk/a/app/dir");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_without_the_parent_names_the_node_and_can_be_repeated() {
    let fleet = Fleet::start().await;
    let (code, _, stderr) =
        fleet.sh("zk rm /zk/a/app/dir/leaf; zk rm /zk/a/app/dir; zk undo 1 --yes");
    assert!(code == Some(3) && stderr.contains("dir/leaf: no such node: its parent"), "{stderr}");
    assert!(!stderr.contains("reverts this undo"), "{stderr}");
    fleet.ok("zk undo 2 --yes; zk undo 1 --yes");
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_of_a_transaction_gets_its_cell() {
    Fleet::start().await.ok(r#"zk multi ops --yes --check 'test "$ZK_CELLS" = a'"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_skips_a_refused_write_and_does_it_in_the_next_attempt() {
    let fleet = Fleet::start().await;
    let (code, _, stderr) = fleet.sh("zk rm /zk/a/app/config /zk/a/app/dir/leaf
        ZK_JOURNAL=off zk acl set world:anyone:ra /zk/a/app/dir; zk undo 1 --yes");
    assert!(code == Some(3) && stderr.contains("dir/leaf: permission denied"), "{stderr}");
    fleet.ok(
        "zk stat /zk/a/app/config; zk acl set world:anyone:cdrwa /zk/a/app/dir; zk undo 1 --yes",
    );
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_cell_among_the_sources_stops_a_move_and_a_copy() {
    let fleet = Fleet::start().await;
    for subcommand in ["mv", "cp", "cp -r"] {
        let (code, _, stderr) = fleet.sh(&format!(
            "ZK_TIMEOUT= zk --config dead.json {subcommand} '/zk/*/app/con*' /zk/b/app/moved/ --yes"
        ));
        assert!(
            code == Some(1) && stderr.contains("nothing was changed"),
            "{subcommand}: {stderr}"
        );
        assert!(fleet.is_unchanged(), "{subcommand}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_is_tied_to_the_tree_of_each_name_of_its_cell() {
    let fleet = Fleet::start().await;
    fleet.ok("zk mv /zk/local/app/dir /zk/a/app/new");
    let (code, _, stderr) = fleet.sh("ZK_CLIENT_LOCAL_CELL=b zk undo 1 --yes");
    assert!(code == Some(1) && stderr.contains("another tree"), "{stderr}");
    fleet.ok("zk undo 1 --yes");
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_between_credentials_keeps_its_copy_if_the_delete_fails() {
    let fleet = Fleet::start().await;
    let (code, _, stderr) = fleet
        .sh("echo ann:word > ann; zk acl set world:anyone:ra /zk/a/app/dir
        zk mv --no-acl --target-auth digest:ann /zk/a/app/dir /zk/b/app/moved --yes");
    assert!(code == Some(1) && stderr.contains("the copy stays"), "{stderr}");
    assert_eq!(fleet.ok("zk cat /zk/a/app/dir/leaf; zk cat /zk/b/app/moved/leaf"), "datadata");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_restores_the_acl_of_a_secret_whose_node_was_restored_meanwhile() {
    let fleet = Fleet::start().await;
    fleet.ok("echo ann:word > ann; export ZK_AUTH=digest:ann
        zk acl set auth::cdrwa /zk/a/app/config; zk backup /zk/a/app -o private.zst; zk set /zk/b/app/config []
        zk acl set world:anyone:ra /zk/b/app/config; zk sync /zk/b/app /zk/a/app --yes --allow-public
        zk rm /zk/a/app/config; zk undo 5 --yes; zk undo 4 --yes; zk diff private.zst /zk/a/app");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_does_not_restore_a_secret_under_an_acl_that_a_later_undo_has_kept_open() {
    let open = "zk acl set world:anyone:cdrwa $node";
    for (later_changes, undos) in [
        (format!("{open}; zk acl add ip:10.0.0.1:r $node"), "zk undo 4 --yes"),
        (format!("{open}; zk rm $node"), "zk undo 4 --yes"),
        ("zk rm $node; zk create $node public; zk rm $node".into(), "zk undo 5 --yes"),
        (open.into(), "zk undo 3 --yes; zk undo 4 --yes"),
    ] {
        let fleet = Fleet::start().await;
        let sh = |script: &str| {
            fleet.sh(&format!("export ZK_AUTH=digest:ann; node=/zk/a/app/dir/leaf; {script}"))
        };
        let (code, _, stderr) = sh(&format!(
            "echo ann:word > ann; zk acl set auth::cdrwa $node; zk set $node public
            {later_changes}; {undos}"
        ));
        assert_eq!(code, Some(0), "{later_changes}: {stderr}");
        let (_, stdout, stderr) = sh("zk undo 2 --yes");
        assert_eq!(fleet.ok("zk cat /zk/a/app/dir/leaf"), "public", "{later_changes}");
        assert!((stdout + &stderr).contains("ACL has been changed"), "{later_changes}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_restores_data_after_later_acls_and_deletes_were_undone() {
    let fleet = Fleet::start().await;
    fleet.ok("node=/zk/a/app/config; zk set $node []
        zk acl add ip:10.0.0.1:r $node; zk acl add ip:10.0.0.2:r $node; zk rm $node
        for change in 4 3 2 1; do zk undo $change --yes; done");
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_does_not_restore_a_secret_after_a_later_undo_has_left_the_new_acl() {
    let fleet = Fleet::start().await;
    let stdout = fleet.ok(r#"echo ann:word > ann; export ZK_AUTH=digest:ann ZK_JOURNAL=off
        node=/zk/a/app/config; source=/zk/b/app/dir
        zk set $node '{"key":"secret","a":1,"b":1}'; zk acl set auth::rwa,ip:10.0.0.1:r $node
        zk set $source '{"key":"none","a":2,"b":1}'; zk acl set auth::rwa,ip:10.0.0.2:r $source
        export ZK_JOURNAL=journal; zk patch $node key=none; zk sync $source $node --yes --allow-public
        ZK_JOURNAL=off zk patch $node b=2; zk undo 2 --yes || true
        zk undo 1 --yes 2>&1 | grep 'left unchanged'; zk cat $node"#);
    assert!(stdout.ends_with(r#"{"key":"none","a":2,"b":2}"#), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_changes_are_undone_after_a_node_was_restored_in_two_writes() {
    let copy = "zk cp large $node";
    let protect = "zk acl add ip:10.0.0.1:r $node";
    for (first, second) in [(copy, protect), (protect, copy)] {
        let fleet = Fleet::start().await;
        std::fs::write(fleet.workdir.dir.join("large"), vec![b'x'; MAX_REQUEST - 50]).unwrap();
        fleet.ok(&format!(
            "node=/zk/a/app/dir/leaf; {first}; {second}; zk rm $node
            for change in 3 2 1; do zk undo $change --yes; done"
        ));
        assert!(fleet.is_unchanged(), "{first}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_stays_if_its_original_is_deleted_while_an_undo_asks() {
    let fleet = Fleet::start().await;
    fleet.ok("zk mv /zk/a/app/dir /zk/b/app/moved --yes; zk create -p /zk/a/app/dir/leaf data");
    fleet.ok(&while_asking("undo 1", "zk rm -r /zk/a/app/dir"));
    fleet.ok("grep 'nothing was changed' out; zk stat /zk/b/app/moved/leaf");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_does_not_nest_quotas() {
    let fleet = Fleet::start().await;
    let (code, _, stderr) = fleet
        .sh("zk quota set --nodes 9 /zk/a/app/dir; zk quota remove /zk/a/app/dir
        zk quota set --nodes 9 /zk/a/app; zk undo 2 --yes");
    assert!(code == Some(1) && stderr.contains("cannot be nested"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_id_of_a_change_is_not_valid_in_another_journal() {
    let fleet = Fleet::start().await;
    fleet.ok("zk set /zk/a/app/config []; ZK_JOURNAL=other zk set /zk/b/app/config []");
    let foreign = "$(ZK_JOURNAL=other zk undo --list | cut -d' ' -f1)";
    for (words, why) in
        [(format!("undo {foreign}"), "has no change"), ("undo '1'".into(), "the whole id")]
    {
        let (code, _, stderr) = fleet.sh(&format!("zk {words} --yes"));
        assert!(code != Some(0) && stderr.contains(why), "{words}: {stderr}");
    }
    fleet.ok("zk undo 1 --yes");
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_routine_write_proceeds_if_no_journal_can_be_created() {
    let mut table = Table::default();
    for (change, writes) in CHANGES {
        let fleet = Fleet::start().await;
        let (code, _, stderr) = fleet.sh(&format!("ZK_JOURNAL=ops/journal zk {change} --yes"));
        let stops = writes != Writes::Routine;
        let found = (code, fleet.is_unchanged(), stderr.contains("--no-undo"));
        table.check((change, stderr), found, (Some(i32::from(stops)), stops, true));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_routine_write_is_confirmed_only_on_a_terminal() {
    let fleet = Fleet::start().await;
    let output = fleet
        .ok("exec 2>&1; node=/zk/a/app/new/leaf; zk set -c $node 1; zk set $node 2 --no-undo
        ZK_JOURNAL=ops/journal zk set $node 3 --no-undo");
    assert_eq!(output, "");
    let output = fleet.ok("SHELL=/bin/sh script -qec 'zk set /zk/a/app/config []' /dev/null");
    assert!(output.contains("reverts it"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_plan_remembers_no_undo_and_that_it_is_partial() {
    let fleet = Fleet::start().await;
    fleet.ok("zk set /zk/a/app/dir hunter --no-undo --save new.plan; zk apply new.plan --yes
        secret=$(printf hunter | base64); grep -q $secret new.plan; ! grep -r $secret journal");
    for words in ["rm /zk/a/app/config /zk/a/app/dir --partial --save part", "apply part --yes"] {
        let (code, _, stderr) = fleet.sh(&format!("zk {words}"));
        assert_eq!(code, Some(3), "{words}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routine_writes_do_not_evict_a_delete() {
    let mut table = Table::default();
    for (delete, routine) in [
        ("rm /zk/a/app/config", "set /zk/b/app/config []"),
        ("rm /zk/a/app/config", "rm /zk/b/app/config --no-undo"),
        ("rm -r /zk/a/app/dir", "rm /zk/b/app/config"),
    ] {
        let fleet = Fleet::start().await;
        fleet.ok(&format!("zk {delete}; zk {routine}"));
        let file = |number: u32| fleet.workdir.dir.join(format!("journal/{number}.jsonl"));
        for number in 3..2100 {
            std::fs::copy(file(2), file(number)).unwrap();
        }
        let (_, _, stderr) = fleet.sh("zk touch /zk/b/app; zk undo 1 --yes");
        table.check((routine, stderr), (fleet.is_unchanged(), file(2).exists()), (true, false));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_restores_the_children_of_a_recreated_parent_and_shows_its_old_data() {
    let fleet = Fleet::start().await;
    let (code, _, stderr) = fleet.sh("zk set /zk/a/app/dir old; zk rm -r /zk/a/app/dir
        zk touch -p /zk/a/app/dir/locks; zk undo 2 --yes");
    assert!(code == Some(3) && stderr.contains("created again"), "{stderr}");
    assert_eq!(fleet.ok("zk cat /zk/a/app/dir /zk/a/app/dir/leaf"), "data");
    assert_eq!(fleet.ok("zk undo 2 --show /zk/a/app/dir"), "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_goes_by_the_present_state_of_a_node() {
    const PROTECT: &str = "acl set auth::cdrwa $old";
    let mut table = Table::default();
    for (change, rival, is_reverted) in [
        ("set $old new", "zk set $old data", true),
        ("set $old new", "zk set $old other; zk set $old new", true),
        ("set $old new", "zk rm $old; zk create $old new", true),
        ("set $old new", "zk set $old other", false),
        ("set $old new", "zk rm $old", false),
        ("set $old new", "zk chmod n-d $old", false),
        ("patch /zk/a/app/config pool=2", "zk patch -c /zk/a/app/config log=1", false),
        ("create $new x", "zk rm $new", true),
        ("create $new x", "zk rm $new; zk create $new x", true),
        ("create $new x", "zk chmod n-d $new; zk chmod n+d $new", true),
        ("create $new x", "zk rm $new; zk create --acl auth::cdrwa $new x", false),
        ("create $new x", "zk touch $new/child", false),
        ("create -p $new/brokers/seqid", "zk touch $new/brokers/seqid", false),
        ("rm $old", "zk create $old data", true),
        ("rm $old", "zk create $old other; zk rm $old", true),
        ("rm $old", "zk touch $old", false),
        (PROTECT, "zk acl add ip:10.0.0.1:r $old; zk acl remove ip:10.0.0.1 $old", true),
        (PROTECT, "zk acl add ip:10.0.0.1:cdrwa $old", false),
        (PROTECT, "zk set $old word; zk set $old data", true),
        (PROTECT, "zk set $old word", false),
        (PROTECT, "zk rm $old; zk create --acl auth::cdrwa $old word", false),
    ] {
        let fleet = Fleet::start().await;
        let (_, stdout, stderr) = fleet.sh(&format!(
            "echo ann:word > ann; export ZK_AUTH=digest:ann; old=/zk/a/app/dir/leaf; new=/zk/a/app/new
            zk {change} > /dev/null; (export ZK_JOURNAL=off; {rival}) > /dev/null; zk backup /zk/a/app -o rival.zst
            zk undo 1 --yes || {{ echo $?; zk diff rival.zst /zk/a/app; }}"
        ));
        let expected = (if is_reverted { "" } else { "3\n" }, is_reverted);
        table.check((change, rival, stderr), (stdout.as_str(), fleet.is_unchanged()), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_knows_its_tree_even_if_the_only_top_node_is_gone() {
    let fleet = Fleet::start().await;
    let mut table = Table::default();
    for change in ["rm -r --force-top /app", "mv /app /new"] {
        // What another ensemble at the same address has done. `None` is the control.
        for other in [None, Some("ls /"), Some("touch /app"), Some("touch /theirs")] {
            let address = crate::support::servers::unused_address().to_string();
            let zk = format!("zk --server {address}");
            let mut server = Server::memory().bind(address.as_str()).await.unwrap();
            fleet.ok(&format!("rm -rf journal; {zk} touch -p /app/flag; {zk} {change} --yes"));
            if let Some(words) = other {
                server.stop().await;
                // A process that another test is just starting can still have a copy of the old socket.
                let is_free = async || std::net::TcpStream::connect(&address).is_err();
                crate::support::until("the port", is_free).await;
                server = Server::memory().bind(address.as_str()).await.unwrap();
                fleet.ok(&format!("{zk} {words}"));
            }
            let (code, _, stderr) = fleet.sh(&format!("{zk} undo 2 --yes; {zk} stat /app/flag"));
            let found = (code == Some(0), stderr.contains("another tree"));
            table.check((change, other, stderr), found, (other.is_none(), other.is_some()));
            drop(server);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_nodes_are_not_restored_from_the_files_of_another_ensemble() {
    let fleet = Fleet::start().await;
    let files = concat!(env!("ZKCELLS_REPOSITORY"), "/tools/tests/data/zookeeper");
    fleet.ok("zk rm /zk/a/app/config; zk rm -r --force-top /zk/b/app");
    for target in ["/zk/a/app/config", "/zk/a/app --at 0x10", "/zk/b/app --at 0x10"] {
        let (code, _, stderr) = fleet.sh(&format!("zk restore '{files}' {target} --deleted --yes"));
        assert!(code == Some(1) && stderr.contains("belong to its ensemble"), "{target}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_can_be_undone_after_a_power_loss_has_left_only_its_plan() {
    let mut table = Table::default();
    // Only a record has the name of a sequential node.
    for (change, _) in CHANGES.into_iter().filter(|(change, _)| !change.contains(" -s ")) {
        let fleet = Fleet::start().await;
        let (code, _, stderr) = fleet.sh(&format!(
            "zk {change} --yes; zk undo 1 -n | grep -c unconfirmed: | grep -x 0
            sed -Ei '/^..(event|end)/s/.*/damaged/' journal/1.jsonl; zk undo 1 -n | grep unconfirmed:; zk undo 1 --yes"
        ));
        table.check((change, stderr), (code, fleet.is_unchanged()), (Some(0), true));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_fails_if_a_power_loss_has_cut_the_plan() {
    let fleet = Fleet::start().await;
    let (code, _, stderr) =
        fleet.sh("zk rm -r /zk/a/app/dir; sed -i '4,$d' journal/1.jsonl; zk undo 1 --yes");
    assert!(code == Some(1) && stderr.contains("cannot be undone"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_looks_again_for_an_unconfirmed_write() {
    let fleet = Fleet::start().await;
    let write = "ZK_JOURNAL=off zk set /zk/a/app/config []";
    fleet.ok(&format!(
        "mkdir -m 700 journal; cp plan journal/1.jsonl; zk undo 1 --yes; {write}; zk undo 1 --yes"
    ));
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_undo_looks_at_every_node_again() {
    let fleet = Fleet::start().await;
    fleet.ok(
        "export ZK_JOURNAL=off; zk create -p /zk/a/app/shard/tablet 1; zk set /zk/a/app/shard keys",
    );
    let (code, ..) = fleet.sh(
        "zk rm -r /zk/a/app/shard --yes; ZK_JOURNAL=off zk touch /zk/a/app/shard; zk undo 1 --yes",
    );
    assert_eq!(code, Some(3));
    fleet.ok("ZK_JOURNAL=off zk set /zk/a/app/shard keys; zk undo 1 --yes; ! zk undo --list | grep partly");
    for _ in 0..2 {
        let (code, _, stderr) = fleet
            .sh(&format!("ZK_JOURNAL=off zk rm -r /zk/a/app/shard --yes; {}", confirmed("undo 1")));
        assert!(code == Some(0) && stderr.contains("consumed since"), "{stderr}");
        fleet
            .ok("zk cat /zk/a/app/shard | grep -x keys; zk cat /zk/a/app/shard/tablet | grep -x 1");
    }
    let (code, _, stderr) = fleet.sh("zk undo 1 --yes");
    assert!(code == Some(0) && stderr.contains("nothing to roll back"), "{stderr}");
    // A repeat that writes nothing keeps the ending.
    let script = "ZK_JOURNAL=off zk set /zk/a/app/shard newer; zk undo 1 --yes";
    assert_eq!(fleet.sh(script).0, Some(3));
    fleet.ok("zk undo --list | grep ' rm ' | grep -v partly | grep 'rolled back'");
    let (code, _, stderr) = fleet.sh("zk undo");
    assert!(code == Some(1) && stderr.contains("no change to undo"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_undo_of_a_move_leaves_the_data_in_one_place() {
    // After the `rm`, the undo restores an original whose copy is gone.
    for (meanwhile, code) in
        [("true", 0), ("zk rm /zk/a/old", 3), ("zk mv /zk/a/old /zk/b/new --yes", 0)]
    {
        let fleet = Fleet::start().await;
        fleet.ok("ZK_JOURNAL=off zk create /zk/a/old data; zk mv /zk/a/old /zk/b/new --yes");
        let script =
            format!("zk undo 1 --yes; ZK_JOURNAL=off {meanwhile}; {}", confirmed("undo 1"));
        fleet.assert_all(&[(&script, code, "")]);
        fleet.ok("zk cat /zk/a/old | grep -x data; ! zk cat /zk/b/new");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_delete_of_a_move_in_two_changes_is_undone() {
    let fleet = Fleet::start().await;
    let advice = "undo the delete, if there is one, compare the trees with zk diff, and only then delete the copies with zk rm -r";
    fleet.assert_all(&[
        (MOVE_IN_TWO_CHANGES, 0, "change 1 cannot be undone"),
        ("zk undo 1 --yes", 1, advice),
        ("zk undo 1 --dry-run", 1, advice),
        ("zk undo 1 --show /zk/b/app/moved", 1, "no old data"),
        ("zk undo --list | grep 'done, no undo.*moved'", 0, ""),
        ("zk undo 2 --dry-run", 0, "consumed"),
        ("zk undo 2 --yes", 0, "change 3 cannot be undone"),
        ("zk undo 1 --yes", 1, advice),
        ("zk undo", 1, "name an earlier change by its id"),
        ("zk diff /zk/a/app/dir /zk/b/app/moved; zk rm -r /zk/b/app/moved", 0, ""),
    ]);
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advised_undo_of_a_change_to_an_address_can_be_pasted() {
    for change in [
        "mv zk://@/app/dir /zk/b/app/moved",
        "rm -r zk://@/app/dir",
        "--server @ rm -r /app/dir",
        "--server @/app mv /dir /moved",
    ] {
        let fleet = Fleet::start().await;
        let change = change.replace('@', &fleet.proxy.addr());
        fleet.ok(&format!(
            "zk {change} --yes 2> log
            $(grep -o 'zk undo .* reverts it' log | sed 's/ reverts it//') --yes; zk cat /zk/a/app/dir/leaf"
        ));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advised_apply_of_a_plan_for_an_address_can_be_pasted() {
    let fleet = Fleet::start().await;
    fleet.ok(&format!(
        "zk --server {} set /app/dir/leaf new --save p 2> log
        $(grep -o 'zk apply .* applies it' log | sed 's/ applies it//') --yes; zk cat /zk/a/app/dir/leaf | grep new",
        fleet.proxy.addr()
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_undo_of_a_move_is_not_undone() {
    for (script, undo) in [
        ("zk mv /zk/a/app/dir /zk/a/app/moved --yes; zk undo 1 --yes".into(), 2),
        ("zk mv /zk/a/app/dir /zk/b/app/moved --yes; zk undo 1 --yes".into(), 2),
        (format!("{MOVE_IN_TWO_CHANGES}; zk undo 2 --yes"), 3),
    ] {
        let refused = format!("zk undo {undo} --yes");
        Fleet::start().await.assert_all(&[
            (&script, 0, &format!("change {undo} cannot be undone")),
            (&refused, 1, "zk mv"),
            (&format!("rm journal/{}.jsonl; {refused}", undo - 1), 1, "zk mv"),
            ("zk cat /zk/a/app/dir/leaf", 0, ""),
        ]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_undo_of_a_move_asks_if_it_restores_a_consumed_node() {
    for cell in ["a", "b"] {
        let fleet = Fleet::start().await;
        fleet.ok(&format!(
            "zk mv /zk/a/app/dir /zk/{cell}/app/moved --yes; zk undo 1 --dry-run
            ZK_JOURNAL=off zk rm /zk/{cell}/app/moved/leaf"
        ));
        fleet.assert_all(&[
            ("zk undo 1 --dry-run", 3, "moved copy is gone"),
            ("zk undo 1 --yes", 3, "moved copy is gone"),
            ("zk stat /zk/a/app/dir/leaf", 1, ""),
            (&confirmed("undo 1"), 3, "some copies are gone"),
            ("zk undo --list | grep ' mv ' | grep -v partly | grep 'rolled back'", 0, ""),
        ]);
        assert!(fleet.is_unchanged());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_message_advises_the_undo_of_an_interrupted_copy() {
    for signal in ["TERM", "KILL"] {
        let fleet = Fleet::start().await;
        // The copy is applied, and `zk` never learns that.
        let mut first = Some(Route::Forward);
        fleet.proxy.route(move |_| first.take().unwrap_or(Route::Ignore));
        fleet.proxy.swallow_reply(OpKind::Write);
        let mv = "mv --target-auth digest:ann /zk/b/app/dir /zk/a/app/new --yes";
        let (_, _, stderr) = fleet.sh(&format!(
            "echo ann:word > ann; zk --config slow.json {mv} &
            for _ in $(seq 600); do zk stat /zk/a/app/new && break; sleep 0.1; done
            kill -{signal} $!; wait $! || zk rm -r /zk/a/app/dir --dry-run; zk {mv}"
        ));
        assert!(!stderr.contains("zk undo 1") && stderr.contains("interrupted move"), "{stderr}");
        fleet.assert_all(&[("zk undo 1 --yes", 1, "zk rm -r")]);
        if signal == "KILL" {
            // The journal cannot show that the delete has not started.
            let undo = "ZK_JOURNAL=off zk rm /zk/b/app/dir/leaf; zk undo 2 --yes";
            fleet.assert_all(&[(undo, 0, "consumed")]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_keeps_the_copies_of_a_later_move_in_two_changes() {
    let (code, _, stderr) = Fleet::start().await.sh(&format!(
        "zk cp -r /zk/a/app/dir /zk/b/app/moved --yes; ZK_JOURNAL=off zk rm -r /zk/b/app/moved
        {MOVE_IN_TWO_CHANGES}; zk undo 1 --yes"
    ));
    assert!(code == Some(1) && stderr.contains("a later move"), "{stderr}");
    assert!(!stderr.contains("zk undo 2"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_keeps_the_nodes_that_a_later_move_has_made() {
    for meanwhile in ["zk undo 1 --yes", "zk rm /zk/a/new"] {
        let fleet = Fleet::start().await;
        fleet.ok(&format!(
            "ZK_JOURNAL=off zk create /zk/a/old data; zk cp -r /zk/a/old /zk/a/new --yes
            {meanwhile}; zk --local-cell a mv /zk/a/old /zk/local/new --yes"
        ));
        let (code, _, stderr) = fleet.sh("zk --local-cell a undo 1 --yes");
        assert!(code == Some(1) && stderr.contains("run zk undo 3"), "{stderr}");
        fleet.ok("zk --local-cell a undo 3 --yes; zk undo 1 --yes; zk cat /zk/a/old");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_does_not_overwrite_the_nodes_of_a_partly_undone_move() {
    let fleet = Fleet::start().await;
    fleet.ok("ZK_JOURNAL=off zk create /zk/a/app/new old; zk set /zk/a/app/new data
        ZK_JOURNAL=off zk rm /zk/a/app/new; zk mv /zk/a/app/dir/leaf /zk/a/app/new --yes
        ZK_JOURNAL=off zk create /zk/a/app/dir/leaf other; ! zk undo 2 --yes");
    let (code, _, stderr) = fleet.sh("zk undo 1 --yes");
    assert!(code == Some(1) && stderr.contains("a later move"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_between_credentials_that_finds_no_source_is_not_called_done() {
    let (code, _, stderr) = Fleet::start().await.sh(
        "echo ann:word > ann; zk mv --target-auth digest:ann '/zk/a/app/none*' /zk/b/app/ --yes",
    );
    assert!(code == Some(1) && !stderr.contains("moved to"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_undo_that_fails_leaves_the_change_undone() {
    let fleet = Fleet::start().await;
    fleet.ok("zk rm /zk/a/app/dir/leaf; zk undo 1 --yes; export ZK_JOURNAL=off
        zk rm /zk/a/app/dir/leaf; zk acl set world:anyone:ra /zk/a/app/dir --yes");
    assert_eq!(fleet.sh(&confirmed("undo 1")).0, Some(3));
    fleet.ok("zk undo --list | grep ' rm ' | grep -v partly | grep 'rolled back'");
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_cell_that_is_down_nor_the_alias_local_hides_a_wrong_exclude() {
    let fleet = Fleet::start().await;
    fleet.ok("zk backup /zk/b/app -o b.zst; zk create /zk/b/app/dir/new data");
    for command in [
        "ZK_TIMEOUT= zk --config dead.json restore b.zst '/zk/{a,b}/app' --partial --exclude app/dir",
        "zk --local-cell b restore b.zst /zk/local/app --exclude b/app/dir",
    ] {
        let (code, _, stderr) = fleet.sh(&format!("{command} --yes"));
        assert!(code == Some(2) && stderr.contains("matches nothing"), "{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn show_prints_the_old_acl_if_only_the_acl_has_changed() {
    let fleet = Fleet::start().await;
    fleet.ok("zk acl set world:anyone:rwa /zk/a/app/config --yes");
    for cell in ["a", "local"] {
        let show = format!("zk --local-cell a undo 1 --show /zk/{cell}/app/config");
        let (code, stdout, stderr) = fleet.sh(&show);
        assert_eq!((code, stdout.as_str()), (Some(0), "world:anyone:rwdca\n"), "{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exclude_that_matches_nothing_stops_a_plan() {
    for write in [
        "touch /zk/b/copy/dir/order",
        "set /zk/b/copy/dir/leaf newer",
        "acl add ip:10.0.0.1:r /zk/b/copy/dir/leaf",
    ] {
        let fleet = Fleet::start().await;
        let copy = "zk sync /zk/a/app /zk/b/copy --exclude none --yes";
        fleet.assert_all(&[(copy, 2, "--exclude none matches nothing")]);
        fleet.ok("zk sync /zk/a/app /zk/b/copy --yes");
        fleet.ok(&format!("zk {write}; zk backup /zk/b/copy -o written.zst"));
        for command in ["zk sync /zk/a/app /zk/b/copy", "zk restore before.zst /zk/b/copy"] {
            fleet.assert_all(&[
                (&format!("{command} --exclude a/app/dir --yes"), 2, "relative to the root"),
                (&format!("{command} --exclude dir/leaves --yes"), 2, "zk touch"),
                (&format!("{command} --exclude name --exclude dri --save p"), 2, "dri matches"),
                (&format!("{command} --exclude dri --dry-run"), 3, "dri matches nothing"),
                (&format!("{command} --exclude dir --yes"), 0, ""),
            ]);
        }
        fleet.ok("zk diff written.zst /zk/b/copy");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exclude_may_name_a_cell_that_is_down_or_a_file_that_is_no_common_node() {
    let fleet = Fleet::start().await;
    fleet.ok("zk='env ZK_TIMEOUT= zk --config dead.json'; $zk backup /zk --exclude a -o b.zst
        zk set /zk/b/app/dir/leaf newer; $zk restore b.zst /zk --exclude a --yes
        mkdir -p files/.git files/zknode.cells/b; touch files/zknode.cells/b/only
        zk sync dir:files /zk/b/app/dir --exclude .git --exclude only --yes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_copy_depends_on_exactly_the_nodes_that_it_has_compared() {
    let sync = "zk sync /zk/a/app /zk/b/app --exclude dir";
    let files = "mkdir conf; echo 1 > conf/config; zk sync dir:conf /zk/b/app --exclude dir";
    let two = "zk backup /zk/a/app/dir /zk/b/app/dir -o two.zst; zk rm /zk/a/app/dir/leaf; zk restore two.zst";
    let all = "zk backup /zk -o all.zst; zk rm /zk/b/app/dir/leaf; zk --config dead.json restore all.zst --exclude a";
    let mut table = Table::default();
    for (plan, written, expected) in [
        (sync, "/zk/a/app/dir/new", 0),
        (sync, "/zk/b/app/dir/new", 0),
        (sync, "/zk/b/app/new", 1),
        (files, "/zk/b/app/dir/new", 0),
        (files, "/zk/b/app/new", 1),
        (two, "/zk/b/app/new", 0),
        (two, "/zk/b/app/dir/new", 1),
        (all, "/zk/a/new", 0),
        (all, "/zk/b/new", 1),
    ] {
        let script = format!("{plan} --save p || exit 9; zk touch {written}; zk apply p --yes");
        let (code, _, stderr) = Fleet::start().await.sh(&script);
        let is_stale = stderr.contains("has changed since the plan was made");
        if code != Some(expected) || is_stale != (expected == 1) {
            table.fail(script, (code, stderr), format!("exit code {expected}"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_restore_of_several_subtrees_stores_each_exclude_once() {
    Fleet::start().await.ok("zk backup '/zk/*/app' -o two.zst; zk rm /zk/a/app/config
        zk restore two.zst --exclude dir --save p; [ $(grep -o /zk/b/app/dir p | wc -l) = 1 ]");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misconfigured_cell_hides_no_wrong_exclude() {
    let fleet = Fleet::start().await;
    fleet.ok("zk sync /zk/a/app /zk/b/copy --yes; zk touch /zk/b/copy/dir/order");
    let address = fleet.proxy.addr();
    let config = std::fs::read_to_string(fleet.workdir.dir.join("cells.json")).unwrap();
    let mut config: Value = serde_json::from_str(&config).unwrap();
    for broken in [json!(address), json!(format!("{address}/no-chroot"))] {
        config["c"] = broken;
        std::fs::write(fleet.workdir.dir.join("broken.json"), config.to_string()).unwrap();
        let sync = "zk --config broken.json sync /zk/a/app '/zk/{b,c}/copy' --partial --exclude order --yes";
        fleet.assert_all(&[(sync, 2, "matches nothing")]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exclude_must_name_its_cell() {
    let fleet = Fleet::start().await;
    fleet.ok("zk backup /zk -o all.zst");
    fleet.assert_all(&[
        ("zk restore all.zst --exclude local/app --yes", 2, "in place of local"),
        ("zk backup /zk --exclude local/app -o b.zst", 2, "in place of local"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_that_reverts_nothing_says_so() {
    let fleet = Fleet::start().await;
    let rival = "ZK_JOURNAL=off zk set /zk/a/app/config [7]; false";
    let (code, _, stderr) =
        fleet.sh(&format!("zk set /zk/a/app/config [] --yes --check '{rival}'"));
    assert!(code == Some(1) && stderr.contains("nothing could be rolled back"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_identical_write_stays_in_a_cell_that_the_change_has_not_reached() {
    for end in ["false", "true", "kill -TERM $PPID; sleep 600"] {
        let fleet = Fleet::start().await;
        let (_, _, stderr) = fleet.sh(&format!(
            "zk set '/zk/*/app/config' [] --yes --check 'ZK_JOURNAL=off zk set /zk/b/app/config []; {end}' ||
            zk undo 1 --yes"
        ));
        assert!(fleet.is_unchanged(), "{end}: {stderr}");
        assert_eq!(fleet.ok("zk cat /zk/b/app/config"), "[]", "{end}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_does_not_publish_a_secret_that_is_stored_while_it_asks() {
    let fleet = Fleet::start().await;
    let undo = while_asking("undo 1", "zk set /zk/a/app/dir secret");
    fleet.ok(&format!("echo ann:word > ann; export ZK_AUTH=digest:ann; zk acl set auth::cdrwa /zk/a/app/dir; {undo}"));
    fleet.ok("grep 'not.* rolled back' out; ! zk cat /zk/a/app/dir");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_stops_if_sequence_numbers_were_used_while_it_asked() {
    let fleet = Fleet::start().await;
    fleet.ok(&while_asking("rm -r '/zk/*/app/dir'", "zk rm $(zk create -s /zk/a/app/dir/job-)"));
    fleet.ok("grep 'nothing was changed' out; zk stat /zk/a/app/dir/leaf");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_in_braces_is_handled_or_reported_by_each_subcommand() {
    let creating = [
        "touch -p @",
        "create -p @/new",
        "set -c @ x",
        "dns set @ 10.0.0.2",
        "cp ops @",
        "cp -r files @",
        "sync dir:files @",
        "sync /zk/b/app/dir @",
        "restore dir.zst @",
    ];
    let reporting = [
        "ls @",
        "ls -d @",
        "ls -R @",
        "cat @",
        "stat @",
        "tree @",
        "du @",
        "find @",
        "grep . @",
        "who @",
        "shards @",
        "doctor @",
        "acl get @",
        "dns get @",
        "dns ls @",
        "quota get @",
        "backup @ -o new.zst",
        "zip @ new.zip",
        "cp @ files/",
        "set @ [] -y",
        "patch @ pool=2 -y",
        "edit @ -y",
        "touch -c @ -y",
        "rm @ -y",
        "rm -r @ -y",
        "dns rm @ -y",
        "mv @ /zk/b/app/moved/ -y",
        "cp -r @ /zk/b/app/moved/ -y",
        "chmod n-w @ -y",
        "acl add ip:10.0.0.1:r @ -y",
        "quota set --nodes 9 @ -y",
        "quota remove @ -y",
    ];
    let mut table = Table::default();
    for (pattern, missing) in [
        ("'/zk/{a,c}/app/config'", "/zk/c/app/config"),
        ("'/zk/{a*,c}/app/config'", "/zk/c/app/config"),
        ("'/zk/a/app/{config,new}'", "/zk/a/app/new"),
        ("'/zk/a/app/{con*,new}'", "/zk/a/app/new"),
    ] {
        let fleet = Fleet::start().await;
        // The cell `c` has no `root`, and has never been written.
        let empty = Server::memory().bind("127.0.0.1:0").await.unwrap();
        fleet.ok(&format!(r#"sed -i 's/^./{{"c":"{}",/' cells.json"#, empty.address()));
        for line in reporting {
            let (code, _, stderr) = fleet.sh(&format!("zk {}", line.replace('@', pattern)));
            let is_named = stderr.contains(&format!("{missing}: no such node"))
                || stderr.contains("create /zk/c");
            if code == Some(0) || !is_named {
                table.fail((line, pattern), (code, stderr), format!("an error about {missing}"));
            }
        }
        table.check((pattern, "is unchanged"), fleet.is_unchanged(), true);
        fleet.ok("zk set -c /zk/a/app/config '' --allow-invalid-json");
        for line in creating {
            let (_, stdout, stderr) =
                fleet.sh(&format!("zk {} -n --json", line.replace('@', pattern)));
            if !stdout.contains(missing) {
                table.fail((line, pattern), (stdout, stderr), format!("a plan with {missing}"));
            }
        }
        fleet.ok(&format!(
            "zk rm -f {pattern} -y; zk sync dir:files {pattern} -y; zk stat {missing}/leaf"
        ));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_override_raises_the_limit_of_a_semaphore() {
    let second = "zk lock --permits 3 /zk/a/s -- zk lock --permits 1 --timeout 0s /zk/a/s -- true";
    let who = "zk who /zk/a/s >&2";
    Fleet::start().await.assert_all(&[
        (second, 5, "no permit is free"),
        (&format!("zk touch -p /zk/a/s; zk set /zk/a/s '{{\"permits\":5}}'; {second}"), 5, ""),
        (who, 0, "limit at most 5:"),
        (&format!("zk set /zk/a/s '{{\"permits\":5,\"override\":true}}'; {second}"), 0, ""),
        (who, 0, "limit 5 for all clients:"),
        (
            &format!("zk undo --yes $(zk undo --list | sed 's/ .*//;q') && {second}"),
            5,
            "no permit is free",
        ),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_beside_a_wildcard_must_have_a_match() {
    Fleet::start().await.assert_all(&[
        ("zk ls '/zk/*/app/{dir,typo}'", 1, "nothing matches for typo"),
        ("zk ls -f '/zk/*/app/{dir,typo}'; zk ls '/zk/*/{app,limited}' '/zk/{local,b}/a*'", 0, ""),
        ("zk backup '/zk/*/{app,typo}' -o new.zst", 1, "no backup was written"),
        ("zk backup '/zk/a/{app,typo}/*' -o new.zst", 1, "nothing matches for typo"),
        // The cell that is down may have it.
        ("ZK_TIMEOUT= zk --config dead.json backup '/zk/*/{app,limited}' -o new.zst", 3, "partial"),
        ("zk diff '/zk/*/app/{dir,typo}'", 3, "nothing matches for typo"),
        ("zk touch '/zk/{a,b}/lim*' -y", 1, "nothing matches for b"),
        ("zk set '/zk/*/app/{dir,typo}' x -y", 1, "nothing matches for typo"),
        ("zk patch '/zk/*/app/{config,typo}' pool=2 -y", 1, "nothing matches for typo"),
        ("zk acl add -r ip:10.0.0.3:r '/zk/*/app/{dir,typo}' -y", 1, "nothing matches for typo"),
        ("zk rm -r '/zk/*/app/{dir,typo}' -y", 1, "nothing matches for typo"),
        ("zk diff before.zst /zk/a/app; zk set '/zk/*/{app,limited}' x -y", 0, "missing in b"),
        ("zk edit -f '/zk/b/{app,typo}/c*' -y", 0, "1 set"),
        ("zk set -c '/zk/*/app/{d*,new}' x -y", 2, "cannot mix"),
        ("zk quota remove '/zk/a/{app,limited}' -y", 1, "/zk/a/app"),
        ("zk diff '/zk/{a,b}/app/{dir,typo}'", 3, "/zk/b/app/typo"),
        ("timeout 60 zk sync --follow --insecure /zk/a/app '/zk/{b,typo}/copy'", 2, "typo is"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recursive_copy_to_a_single_file_drops_no_acl() {
    let fleet = Fleet::start().await;
    fleet.ok("zk acl set ip:127.0.0.1:cdrwa /zk/a/app/config");
    fleet.assert_all(&[
        ("zk cp -r /zk/a/app/config copy", 1, "--no-acl"),
        ("zk cp -r /zk/a/app/config copy --dry-run", 1, "--no-acl"),
        ("test ! -e copy; zk cp -r /zk/a/app/config copy --no-acl; test -f copy", 0, ""),
        ("zk cp -r /zk/b/app/config open; test -f open", 0, ""),
        ("mkdir dir; zk cp -r /zk/a/app/config dir; test -f dir/zknode.acls", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_node_is_listed_and_reported_once() {
    let fleet = Fleet::start().await;
    fleet.ok("zk touch /zk/a/app/z; zk acl set ip:10.0.0.3:cdrwa /zk/a/app/dir /zk/a/app/z -y --no-admin");
    for (script, code) in [("ls -lR /zk/a/app", 3), ("acl add -r ip:10.0.0.4:r /zk/a/app -y", 1)] {
        let (found, stdout, stderr) = fleet.sh(&format!("zk {script}"));
        assert_eq!((found, stderr.matches("/zk/a/app/dir").count()), (Some(code), 1), "{stderr}");
        assert_eq!(stdout.contains("/zk/a/app/dir"), code == 3, "{stdout}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inconsistent_backup_is_never_simply_equal() {
    let fleet = Fleet::start().await;
    fleet.ok("zk backup /zk/a/app --format jsonl -o whole; zk diff whole /zk/a/app");
    fleet.ok(r#"sed '1s/{/{"inconsistent":"busy",/' whole > mixed"#);
    fleet.assert_all(&[("zk diff mixed /zk/a/app", 3, "A is inconsistent")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canary_must_have_the_node_and_is_always_checked() {
    Fleet::start().await.assert_all(&[
        ("zk patch '/zk/*/app/config' pool=1 -y --first b --check false", 1, "the check after b"),
        (
            "zk backup '/zk/*/app' -o all.zst; zk restore all.zst / -y --first b --check false",
            1,
            "the check after b",
        ),
        (
            "zk rm /zk/b/app/config; zk patch '/zk/*/app/config' pool=2 -y --first b",
            2,
            "lacks the node",
        ),
        ("zk set '/zk/*/app/config' [] -y --first b", 2, "lacks the node"),
        ("zk rm -f /zk/a/app/config /zk/b/app/config -y --first b", 2, "lacks the node"),
        ("zk set -c '/zk/*/app/config' [] -y --first b", 0, "wrote b; 1 cell left"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_never_widens_an_acl_and_other_plans_say_that_they_do() {
    let fleet = Fleet::start().await;
    fleet.ok("echo ann:word > ann; export ZK_AUTH=digest:ann; zk acl set -R auth::cdrwa,world:anyone:r /zk/a/app/dir
        zk cp -r /zk/a/app/dir export; zk acl set auth::cdrwa /zk/a/app/dir; zk set /zk/a/app/dir secret");
    let warning = "widens the ACL of /zk/a/app/dir:";
    fleet.assert_all(&[
        ("zk --auth digest:ann sync dir:export /zk/a/app/dir -n", 3, warning),
        ("zk --auth digest:ann acl add ip:10.0.0.1:r /zk/a/app/dir -n", 0, warning),
        ("! zk acl set world:anyone:ra /zk/a/app/config -n 2>&1 | grep widens", 0, ""),
        ("zk --auth digest:ann cp -r export /zk/a/app/dir", 0, ""),
        ("zk cat /zk/a/app/dir", 1, "permission denied"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_a_part_does_not_open_its_private_parent() {
    let fleet = Fleet::start().await;
    fleet.ok("echo ann:word > ann; export ZK_AUTH=digest:ann; zk acl set auth::cdrwa /zk/a/app/dir
        zk backup /zk/a/app -o all.zst; zk rm -r /zk/a/app/dir");
    fleet.assert_all(&[
        ("zk restore all.zst --only /zk/a/app/dir/leaf --open-temporarily -y", 1, "missing parent"),
        ("zk restore all.zst --only /zk/a/app/dir --open-temporarily -y", 0, "2 created"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_or_a_target_with_two_readings_is_refused() {
    let fleet = Fleet::start().await;
    fleet.ok("mkdir -p conf/flags/deep conf/zknode.cells/a empty; touch conf/flags/deep/x empty/.gitkeep");
    fleet.assert_all(&[
        ("zk restore dir.zst /zk/a/app/ -y", 2, "trailing slash"),
        ("zk sync /zk/b/app/dir /zk/a/app/ -y", 2, "trailing slash"),
        ("zk sync dir:files '/zk/*/app/' -y", 2, "trailing slash"),
        ("zk sync dir:files zk://127.0.0.1:1/app/ -y", 2, "trailing slash"),
        ("zk sync dir:files/ /zk/a/ -n", 3, "plan"),
        ("zk sync dir:conf/flags /zk/a/app/flags -y", 1, "zknode.cells"),
        ("zk cp -r conf/flags/deep /zk/a/app/deep", 1, "zknode.cells"),
        ("zk diff dir:conf/flags /zk/a/app", 1, "zknode.cells"),
        ("zk sync dir:empty /zk/a/app --prune -y", 1, "--allow-empty"),
    ]);
    assert!(fleet.is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_knows_where_it_came_from() {
    let fleet = Fleet::start().await;
    fleet.ok("zk backup /zk/local/app -o local.zst; zk backup '/zk/*/app' -o all.zst; zk rm /zk/a/app/config");
    fleet.assert_all(&[
        ("zk diff all.zst", 3, "backup of"),
        ("zk diff local.zst", 3, "backup of"),
        ("zk diff all.zst /zk/b/app", 2, "several subtrees"),
        ("zk backup /zk -o zk.zst; zk diff zk.zst /zk/b/app", 2, "several subtrees"),
        ("zk diff /zk all.zst", 2, "several subtrees"),
        (
            "ZK_CLIENT_LOCAL_CELL=b zk restore local.zst --only /zk/a/app -y; zk stat /zk/a/app/config",
            0,
            "1 created",
        ),
        ("zk diff all.zst", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_into_a_recreated_parent_warns_that_it_may_be_a_container() {
    let fleet = Fleet::start().await;
    fleet.ok("zk set /zk/a/app/dir old; zk backup /zk/a/app -o all.zst");
    fleet.assert_all(&[
        ("zk set /zk/a/app/dir ''; zk restore all.zst /zk/a/app -y", 0, "1 set"),
        (
            "zk rm -r /zk/a/app/dir; zk touch -p /zk/a/app/dir/locks; zk restore all.zst /zk/a/app --keep -y",
            3,
            "may be a container",
        ),
    ]);
    assert_eq!(fleet.ok("zk cat /zk/a/app/dir"), "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_removed_indices_refer_to_the_original_array() {
    let left = Fleet::start().await.ok(r#"node=/zk/a/app/config; zk set $node '{"hosts":[0,1,2]}'
        zk patch $node --remove hosts.0 --remove hosts.1; zk cat $node"#);
    assert_eq!(left, r#"{"hosts":[2]}"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_create_can_be_undone_after_the_default_acl_has_changed() {
    let fleet = Fleet::start().await;
    fleet.ok(r#"sed 's/"root"/"acl":["world:anyone:rwa"],&/' cells.json > acl.json
        zk --config acl.json touch /zk/a/app/new; zk undo 1 --yes"#);
    assert!(fleet.is_unchanged());
}

mod real_time {
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_plain_undo_reverts_a_change_that_a_signal_has_stopped() {
        let mut table = Table::default();
        for (change, name, wanted) in [
            ("cp -r /zk/b/app/dir /zk/a/app/new", "-INT", 130),
            ("edit /zk/a/app/config", "-TERM", 143),
        ] {
            let fleet = Fleet::start().await;
            fleet.proxy.round_trip(Duration::from_millis(500));
            let mut command = fleet.command(&format!("exec zk --config slow.json {change} --yes"));
            let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
            let has_written = || fleet.proxy.log().iter().any(|it| it.is_request(OpKind::Write));
            until("a write", || async { has_written() }).await;
            signal(child.id(), name);
            let (code, _, stderr) =
                tokio::task::block_in_place(|| outcome(child.wait_with_output().unwrap()));
            fleet.proxy.round_trip(Duration::ZERO);
            let (_, _, undone) = fleet.sh("zk --config slow.json undo 1 --yes");
            table.check(
                (change, stderr, undone),
                (code, fleet.is_unchanged()),
                (Some(wanted), true),
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cell_that_is_also_named_as_local_is_read_once() {
    let fleet = Fleet::start().await;
    fleet.ok("zk create /zk/a/app/only-a x");
    let mut table = Table::default();
    for (words, path) in [
        ("cat", "app/config"),
        ("ls", "app"),
        ("ls -d", "app/c*"),
        ("stat", "app/config"),
        ("find", "app"),
        ("du", "app"),
        ("acl get", "app"),
        ("who", "app"),
        ("diff -r", "app"),
    ] {
        let run = |cells| fleet.sh(&format!("zk --local-cell a {words} '/zk/{cells}/{path}'"));
        let expected = run("{a,b}");
        assert!(!expected.1.is_empty(), "{words}: {expected:?}");
        table.check(words, run("{local,a,b}"), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_client_of_a_semaphore_is_told_the_limit_that_applies_to_it() {
    let beside_a_holder =
        "zk lock --permits 3 /zk/a/s -- zk lock --permits 1 --timeout 0s /zk/a/s -- true";
    Fleet::start().await.assert_all(&[(beside_a_holder, 5, "1 held, 0 waiting, limit 1")]);
}
