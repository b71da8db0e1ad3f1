//! Rollouts and `zk undo` with the `zk` binary on real, aged cells: kills, rivals, cells that are down, and the journal.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::{Value, json};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::servers::Ensemble;

use crate::support::command::{Outcome, Workdir, outcome, with_change_ids};
use crate::support::table::Table;

/// The cells `a`, `b` and `c`, each with `/app/config`. `down.json` also has the unreachable cell `d`.
struct Fleet(Workdir);

impl Fleet {
    fn new() -> Fleet {
        let local = LocalCells::up().unwrap();
        let cell = |name| json!({ "addrs": local.addrs(name).unwrap(), "root": format!("/{}", fresh_root()) });
        let mut config = json!({ "a": cell("nyc"), "b": cell("sjc"), "c": cell("nyc") });
        let fleet = Fleet(Workdir::new(&config.to_string()));
        config["d"] = "127.0.0.1:1".into();
        fs::write(fleet.0.dir.join("down.json"), config.to_string()).unwrap();
        fleet.ok(r#"export ZK_JOURNAL=off; zk touch /zk/a /zk/b /zk/c; zk set -c '/zk/*/app/config' '{"pool": 1}' --yes"#);
        fleet
    }

    fn sh(&self, script: &str) -> Outcome {
        let mut shell = std::process::Command::new("sh");
        crate::cli::transcripts::prepare(&mut shell);
        shell
            .args(["-ec", &with_change_ids(script)])
            .current_dir(&self.0.dir)
            .stdin(std::process::Stdio::null());
        shell.env("ZK_CLIENT_CONFIG", "cells.json").env("ZK_CLIENT_LOCAL_CELL", "a");
        outcome(shell.env("ZK_JOURNAL", "journal").output().unwrap())
    }

    fn ok(&self, script: &str) -> String {
        let (code, stdout, stderr) = self.sh(script);
        assert_eq!(code, Some(0), "{script}: {stdout}{stderr}");
        stdout
    }

    /// Returns the number of the last change.
    fn last(&self) -> u64 {
        self.ok("zk undo --list").split(['-', ' ']).next().unwrap().parse().unwrap()
    }

    /// Checks that `script` exits with `code`, and prints `message` to stderr.
    fn fails(&self, script: &str, code: i32, message: &str) {
        let (found, stdout, stderr) = self.sh(script);
        assert!(
            found == Some(code) && stderr.contains(message),
            "{script}: {found:?} {stdout}{stderr}"
        );
    }

    /// Returns the digits of `pool` in all cells.
    fn pools(&self) -> String {
        self.ok("zk cat '/zk/*/app/config'").replace(|c: char| !c.is_ascii_digit(), "")
    }

    /// Runs a command with `--json`, and returns its exit code and the outcome of each edit.
    fn outcomes(&self, script: &str) -> (i32, Vec<String>) {
        let (code, stdout, stderr) = self.sh(&format!("{script} --yes --json"));
        let cells: Vec<Value> = serde_json::from_str(&stdout).expect(&stderr);
        (code.unwrap(), cells.iter().map(|cell| cell["outcome"].as_str().unwrap().into()).collect())
    }
}

const PATCH: &str = "zk patch '/zk/*/app/config' pool=2";

#[test]
fn no_write_spans_cells_without_yes() {
    let fleet = Fleet::new();
    let before = fleet.ok("echo 5 > file; mkdir dir; zk stat '/zk/*/app' '/zk/*/app/*'");
    for command in [
        "rm -r '/zk/*/app/config'",
        "rm --no-undo /zk/a/app/config /zk/b/app/config",
        "set '/zk/*/app/config' {}",
        "patch '/zk/*/app/config' pool=2",
        "create '/zk/*/app/new'",
        "touch '/zk/*/app/config'",
        "cp file '/zk/*/app/new'",
        "cp -r dir '/zk/*/app/new'",
        "acl set world:anyone:ra '/zk/*/app/config'",
        "chmod n-w '/zk/*/app/config'",
        "edit '/zk/*/app/config'",
        "dns set '/zk/*/app/name' 10.0.0.1",
    ] {
        fleet.fails(&format!("TMPDIR=. VISUAL='sed -i s/1/2/' zk {command}"), 1, "add --yes");
    }
    assert_eq!(fleet.ok("zk stat '/zk/*/app' '/zk/*/app/*'"), before);
}

#[test]
fn the_prompt_depends_on_the_damage() {
    let fleet = Fleet::new();
    fleet.ok("mkdir dir; for n in $(seq 101); do echo 1 > dir/$n; echo rm /zk/a/app/many/$n; done > deletes
        zk cp -r dir /zk/a/app/many; zk zip /zk/a/app/many old.zip
        for n in $(seq 101); do echo 2 > dir/$n; done; zk cp -r dir /zk/a/app/many --yes
        zk set -c /zk/a/app/old/1 other; zk touch /zk/a/top; zk create --acl world:anyone:w /zk/a/top/unreadable
        printf 'rm /zk/a/top/unreadable' > blind; zk touch -p /zk/a/more/x; printf 'rm /zk/a/more/x\\nrm /zk/a/more' > top");
    let state = "zk --json stat '/zk/a/*' '/zk/a/app/*/*'";
    let before = fleet.ok(state);
    for command in [
        "multi deletes",
        "multi blind",
        "multi top",
        "unzip old.zip / --force-top",
        "rm '/zk/a/app/many/*'",
        "rm -r --no-undo /zk/a/app/many",
        "rm /zk/a/top/unreadable",
        "set /zk/a/top/unreadable x",
        "set '/zk/a/app/many/*' 3",
        "acl set -R world:anyone:ra /zk/a/app/many",
        "acl set ip:10.9.8.7:cdrwa /zk/a/app/config",
        "acl set --no-admin world:anyone:r /zk/a/app/config",
        "mv /zk/a/app/many /zk/a/app/new",
        "mv /zk/b /zk/a/app/b",
    ] {
        fleet.fails(&format!("zk {command}"), 1, "add --yes");
    }
    fleet.fails(
        "for n in $(seq 101); do echo 3 > dir/$n; done; zk cp -r dir /zk/a/app/many",
        1,
        "add --yes",
    );
    assert_eq!(fleet.ok(state), before);
    fleet.ok("zk rm '/zk/a/app/many/1*'; zk acl set ip:127.0.0.0/8:cdrwa /zk/a/app/config");
}

#[test]
fn a_slip_does_not_make_undo_revert_an_older_change() {
    let fleet = Fleet::new();
    fleet.ok("zk patch /zk/a/app/config pool=2");
    fleet.fails("zk undo --yes", 2, "needs the id");
    fleet.ok("zk touch /zk/a/app/x; zk mv --no-undo /zk/a/app/x /zk/a/app/y");
    fleet.fails("zk undo", 1, "cannot be undone");
    assert_eq!(fleet.pools(), "211");
}

#[test]
fn a_saved_plan_is_applied_only_if_nothing_that_it_has_read_has_changed() {
    let fleet = Fleet::new();
    fleet.ok("zk patch /zk/c/app/config pool=2; mkdir dir; echo {} > dir/config");
    for (plan, rival) in [
        (PATCH, "zk touch /zk/a/app/config"),
        (PATCH, "zk touch /zk/c/app/config"),
        ("zk cp /zk/c/app/config /zk/a/app/config", "zk touch /zk/c/app/config"),
        ("zk sync /zk/c/app /zk/a/app", "zk create /zk/a/app/order"),
        ("zk sync /zk/c/app /zk/a/app", "zk create /zk/c/app/new"),
    ] {
        fleet.ok(&format!("{plan} --save plan; {rival}"));
        fleet.fails("zk apply plan --yes", 1, "has changed");
        assert_eq!(fleet.pools(), "112");
    }
    fleet.ok(&format!("{PATCH} --save plan --check 'touch checked'; head -n -1 plan > cut"));
    assert_eq!(fs::metadata(fleet.0.dir.join("plan")).unwrap().permissions().mode() & 0o077, 0);
    fleet.fails("zk apply cut --yes", 1, "is incomplete");
    fleet.fails("zk apply plan", 1, "add --yes");
    fleet.ok("ZK_JOURNAL=elsewhere zk apply plan --yes; test -e checked");
    assert_eq!(fleet.pools(), "222");
    fleet.fails("zk apply plan --yes", 1, "has changed");
}

#[test]
fn a_canary_is_checked_even_if_it_has_the_change() {
    let fleet = Fleet::new();
    fleet.ok("zk patch /zk/c/app/config pool=2");
    fleet.fails(
        &format!("{PATCH} --yes --first c --check '[ $ZK_CELLS != c ]'"),
        1,
        "the check after c",
    );
    assert_eq!(fleet.pools(), "112");
}

#[test]
fn a_check_that_takes_too_long_is_killed_with_its_children() {
    let fleet = Fleet::new();
    // The sleep would keep the pipe of the test open.
    let started = std::time::Instant::now();
    fleet.fails(
        &format!("{PATCH} --yes --check 'sleep 600; true' --check-timeout 1s"),
        1,
        "took more than",
    );
    assert!(started.elapsed().as_secs() < 590);
}

#[test]
fn a_plan_finds_the_overlaps_that_a_streamed_copy_finds() {
    let fleet = Fleet::new();
    let mut config: Value = serde_json::from_str(&fleet.ok("cat cells.json")).unwrap();
    let root = format!("{}/app/web/shop", config["a"]["root"].as_str().unwrap());
    config["shop"] = json!({ "addrs": config["a"]["addrs"], "root": root });
    fs::write(fleet.0.dir.join("nested.json"), config.to_string()).unwrap();
    fleet.ok("zk touch -p /zk/a/app/web/shop/conf/x");
    for target in [
        "/zk/a/app/web --yes",
        "/zk/a/app/web --yes --check true",
        "'/zk/{a,b}/app/web' --yes",
        "/zk/a/app/web --save plan",
    ] {
        fleet.fails(&format!("zk --config nested.json sync /zk/shop/conf {target}"), 1, "overlaps");
    }
    fleet.ok("zk stat /zk/a/app/web/shop/conf/x");
}

#[test]
fn a_small_change_is_one_transaction_even_if_it_raises_a_counter() {
    let fleet = Fleet::new();
    fleet.ok(
        "for n in 1 2 3; do zk rm $(zk create -s /zk/b/app/old-); done; zk touch /zk/a/app/extra
        zk patch /zk/b/app/config pool=2",
    );
    let zxid = |path: &str| {
        let stat: Value =
            serde_json::from_str(&fleet.ok(&format!("zk --json stat {path}"))).unwrap();
        stat[0]["stat"].clone()
    };
    fleet.ok(
        "zk touch -p /zk/a/app/dir/gone /zk/b/app/dir; zk sync /zk/b/app /zk/a/app --yes --waves 1",
    );
    assert_eq!(zxid("/zk/a/app/config")["mzxid"], zxid("/zk/a/app/dir")["pzxid"]);
}

#[test]
fn a_plan_hides_no_edit_and_names_no_cell_twice() {
    let fleet = Fleet::new();
    assert!(
        fleet.ok("zk touch /zk/a/zkcells; zk chmod n-w /zk/a/zkcells -n").contains("/zk/a/zkcells")
    );
    fleet.ok("zk patch '/zk/{local,a}/app/config' pool=2 --yes");
    assert_eq!(fleet.pools(), "211");
}

#[test]
fn a_plan_for_many_cells_opens_protected_nodes_only_on_request() {
    let fleet = Fleet::new();
    fleet.ok(
        "zk touch -p /zk/a/app/dir/leaf; zk acl set --no-admin world:anyone:r /zk/a/app/dir --yes",
    );
    fleet.fails("zk sync /zk/a/app '/zk/*/app' --yes", 1, "--open-temporarily");
    fleet.ok("zk sync /zk/a/app '/zk/*/app' --yes --open-temporarily; zk diff /zk/a/app /zk/c/app");
}

#[test]
fn a_sync_without_acls_can_be_undone() {
    let fleet = Fleet::new();
    fleet.ok(
        "zk create --acl world:anyone:rwa /zk/a/app/extra data; zk backup /zk/a/app -o before.zst
        zk sync /zk/b/app /zk/a/app --no-acl --yes; zk undo 2 --yes; zk diff before.zst /zk/a/app",
    );
}

#[test]
fn small_changes_outlast_rivals() {
    let fleet = Fleet::new();
    fleet.ok("for n in 1 2 3 4 5 6; do (zk --timeout 60s patch -c /zk/a/app/config f$n=0 || touch failed) & done
        wait; test ! -e failed");
    assert_eq!(fleet.ok("zk cat /zk/a/app/config").matches(": 0").count(), 6);
}

#[test]
fn a_cell_that_is_down_stops_a_change_unless_it_may_be_partial() {
    let fleet = Fleet::new();
    for command in [PATCH, "zk rm '/zk/*/app/config'"] {
        let (code, _, stderr) = fleet.sh(&format!("{command} --yes --config down.json"));
        assert!(code == Some(1) && stderr.contains("--partial"), "{stderr}");
    }
    assert_eq!(fleet.pools(), "111");
    assert_eq!(fleet.outcomes(&format!("{PATCH} --config down.json --partial")).0, 3);
    assert_eq!(fleet.pools(), "222");
}

#[test]
fn a_rival_stops_a_rollout_and_keeps_its_writes() {
    let fleet = Fleet::new();
    let rival = "[ $ZK_CELLS = a ] || zk patch /zk/a/app/config pool=7; [ $ZK_CELLS = a ] || zk patch /zk/c/app/config pool=8";
    let (code, cells) = fleet.outcomes(&format!("{PATCH} --check '{rival}'"));
    assert_eq!((code, cells.join(",").as_str()), (1, "changed,rolled back,unchanged"));
    assert_eq!(fleet.pools(), "718");
}

#[test]
fn a_killed_rollout_is_repeated_or_rolled_back() {
    let fleet = Fleet::new();
    let check =
        "echo $ZK_CELLS >> checked; if [ $ZK_CELLS = b ] && mkdir killed; then kill -9 $PPID; fi";
    let killed = format!("rm -rf killed checked; {PATCH} --yes --check '{check}' || true");
    fleet.ok(&killed);
    assert_eq!(fleet.pools(), "221");
    assert_eq!(fleet.outcomes("zk undo 1").1, ["changed"; 2]);
    assert_eq!(fleet.pools(), "111");
    fleet.ok(&killed);
    fleet.fails(&format!("zk apply {} --yes", fleet.last()), 2, "repeat its command");
    assert_eq!(fleet.outcomes(PATCH), (0, vec!["changed".to_owned()]));
    assert_eq!(fleet.pools(), "222");
}

#[test]
fn undo_restores_data_acls_and_counters_of_each_subcommand_in_reverse_order() {
    let fleet = Fleet::new();
    fleet.ok("zk create -p --no-undo --acl world:anyone:rwa /zk/a/app/jobs/keep secret
        for i in 1 2 3; do zk rm --no-undo $(zk create -s --no-undo /zk/a/app/jobs/job-); done
        echo {} > file; mkdir dir; echo 1 > dir/x");
    let commands = [
        "set /zk/a/app/config {}",
        "patch -c /zk/a/app/config pool=3",
        "patch '/zk/*/app/config' pool=4 --yes",
        "chmod n-w /zk/a/app/jobs/keep",
        "rm -r /zk/a/app/jobs",
        "create /zk/a/app/new x",
        "cp file /zk/a/app/new",
        "sync /zk/b/app /zk/a/app --yes",
        "sync dir:dir '/zk/*/app' --prune --yes",
        "rm -r --force-top '/zk/*/app' --yes",
    ];
    let first = fleet.last() + 1;
    for (number, command) in (first..).zip(commands) {
        fleet.ok(&format!("zk backup /zk/a/app -o {number}.zst; zk {command}"));
    }
    for number in (first..=fleet.last()).rev() {
        fleet.ok(&format!("zk undo {number} --yes; zk diff {number}.zst /zk/a/app"));
    }
    assert_eq!(fleet.pools(), "111");
}

#[test]
fn writes_and_undos_that_are_refused_do_not_shift_the_journal() {
    let fleet = Fleet::new();
    fleet.ok("echo ann:word > ann; zk set /zk/b/app/config [2]
        zk acl set auth::cdrwa,world:anyone:r /zk/a/app /zk/a/app/config --auth digest:ann --no-undo
        zk set /zk/a/app/config [3] --auth digest:ann");
    assert_eq!(fleet.sh("zk rm /zk/a/app/config").0, Some(1));
    assert_eq!(fleet.last(), 3);
    assert_eq!(fleet.sh("zk undo 3 --yes").0, Some(3));
    fleet.ok("zk undo 3 --yes --auth digest:ann");
    assert_eq!(fleet.pools(), "121");
}

#[test]
fn the_journal_is_private_bounded_and_for_the_same_servers_only() {
    let fleet = Fleet::new();
    let journal = fleet.0.dir.join("journal");
    fleet.ok("ZK_JOURNAL=off zk set /zk/a/app/config []");
    assert!(!journal.exists());
    fleet.ok("zk touch /zk/a/app/config; for i in $(seq 2 1005); do cp -p journal/1.jsonl journal/$i.jsonl; done");
    fleet.ok("zk rm /zk/b/app/config");
    assert_eq!(fs::read_dir(&journal).unwrap().count(), 1000);
    for path in [journal.join("1006.jsonl"), journal] {
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o077, 0);
    }
    let (code, _, stderr) = fleet.sh(r#"sed 's/"root":"\//&other/g' cells.json > other.json; zk undo 1006 --yes --config other.json"#);
    assert!(code == Some(1) && stderr.contains("use the same configuration"), "{stderr}");
}

#[test]
fn the_journal_deletes_only_its_own_files() {
    let left = Fleet::new().ok(
        "zk touch /zk/a/app; zk backup /zk/a/app --format jsonl -o journal/2.jsonl
        touch -t 200001010000 journal/1.jsonl journal/2.jsonl journal/3.jsonl; zk touch /zk/a/app; ls journal",
    );
    assert_eq!(left, "2.jsonl\n4.jsonl\n");
}

#[test]
fn json_stays_json_unless_the_user_says_otherwise() {
    let fleet = Fleet::new();
    fleet.ok("mkdir dir; echo '{' > dir/config; echo 'set /zk/a/app/config {' > ops");
    for command in [
        "set /zk/a/app/config {",
        "set '/zk/*/app/config' { --yes",
        "cp dir/config /zk/a/app/config",
        "cp -r dir /zk/a/app",
        "sync dir:dir /zk/a/app --yes",
        "multi ops",
        "edit /zk/a/app/config",
    ] {
        let (code, _, stderr) = fleet.sh(&format!("TMPDIR=. VISUAL='sed -i s/}}//' zk {command}"));
        assert!(code == Some(1) && stderr.contains("--allow-invalid-json"), "{command}: {stderr}");
    }
    assert_eq!(fleet.pools(), "111");
    fleet.ok("zk set /zk/a/app/config { --allow-invalid-json");
}

#[test]
fn a_recursive_diff_finds_drift_at_any_depth() {
    let fleet = Fleet::new();
    fleet.ok("zk set -c '/zk/*/app/x/y/z' same --yes; zk diff -r '/zk/*/app'
        zk set /zk/b/app/x/y/z other; zk create -p /zk/a/app/extra/child; zk create -p /zk/b/app/extra/child");
    let (code, stdout, _) = fleet.sh("zk diff -rq '/zk/*/app'");
    assert_eq!(code, Some(3));
    let lines = [
        "/app/extra: in 2 cells",
        "! missing in c",
        "/app/x/y/z: in 3 cells",
        "  (data)  same   a c",
        "!         other  b",
    ];
    assert_eq!(stdout.lines().collect::<Vec<_>>(), lines);
    fleet.ok("zk diff -r '/zk/*/app' --exclude extra --exclude x/y");
    assert_eq!(fleet.sh("zk diff '/zk/{a,b}/app/x/y/z'").0, Some(3));
    for ignored in ["'/zk/*/app' --versions", "'/zk/*/app' --exclude x", "'/zk/*/app/**'"] {
        assert_eq!(fleet.sh(&format!("zk diff {ignored}")).0, Some(2), "{ignored}");
    }
}

#[test]
fn plans_and_diffs_mask_the_same_secrets() {
    let fleet = Fleet::new();
    fleet.ok("zk set -c /zk/a/app/secrets/db hunter2; zk set -c /zk/b/app/secrets/db hunter3");
    for command in [
        "diff '/zk/*/app/secrets/db'",
        "diff /zk/a/app /zk/b/app",
        "set -n /zk/a/app/secrets/db new",
    ] {
        let masked = fleet.sh(&format!("zk {command}")).1;
        assert!(masked.contains("***") && !masked.contains("hunter"), "{command}: {masked}");
        assert!(
            fleet.sh(&format!("zk {command} --show-secrets")).1.contains("hunter2"),
            "{command}"
        );
    }
}

#[test]
fn a_directory_deletes_only_with_prune() {
    let fleet = Fleet::new();
    fleet.ok("mkdir dir; touch dir/gone dir/stays; zk sync dir:dir /zk/a/app --yes
        zk touch /zk/a/app/.git; rm dir/gone");
    fleet.fails("zk sync dir:dir /zk/a/app --yes", 0, "kept 3 nodes");
    assert_eq!(fleet.ok("zk ls /zk/a; zk ls /zk/a/app"), "app\n.git\nconfig\ngone\nstays\n");
    assert_eq!(fleet.sh("zk sync dir:dir /zk/a/app -n --prune").0, Some(3));
    assert_eq!(fleet.ok("zk sync dir:dir /zk/a/app -y --prune; zk ls /zk/a/app"), ".git\nstays\n");
    assert_eq!(fleet.ok("zk sync dir:dir /zk/a -y; zk ls /zk/a"), "app\nstays\n");
}

#[test]
fn a_trip_through_git_keeps_acls_and_the_data_of_nodes_without_a_file() {
    let fleet = Fleet::new();
    fleet.ok("echo ann:word > ann; zk touch -p '/zk/a/app/my keys/open'
        zk --auth digest:ann create --acl auth::cdrwa '/zk/a/app/my keys/db' secret
        zk --auth digest:ann acl set auth::cdrwa,world:anyone:r '/zk/a/app/my keys'
        zk --auth digest:ann cp -r /zk/a/app repo; cp repo/zknode.acls first; zk --auth digest:ann cp -r /zk/a/app repo
        cmp first repo/zknode.acls; chmod -R a+rX repo
        zk set /zk/b/app mark; zk --auth digest:ann sync dir:repo /zk/b/app --yes");
    assert_eq!(fleet.sh("zk cat '/zk/b/app/my keys/db'").0, Some(1));
    assert_eq!(fleet.ok("zk --auth digest:ann cat '/zk/b/app/my keys/db'"), "secret");
    fleet.ok("zk --auth digest:ann sync 'dir:repo/my keys' /zk/b/part --yes");
    fleet.fails("zk cat /zk/b/part/db", 1, "permission denied");
    let renamed =
        "cd 'repo/my keys'; mv db moved; cd ../..; zk sync 'dir:repo/my keys' /zk/b/moved --yes";
    fleet.fails(renamed, 1, "there is no file or directory");
    fleet.ok("cd 'repo/my keys'; mv moved db");
    // Without the hashes, a protected node is not copied, unless its ACL is given up.
    fleet.ok(
        "zk acl set --no-admin world:anyone:r /zk/a/app/config --yes; zk cp -r /zk/a/app anonymous || true",
    );
    fleet.fails("zk cp -r anonymous /zk/b/new", 1, "my keys");
    fleet.fails("zk cp -r anonymous /zk/b/new --partial", 3, "my keys");
    fleet.ok("zk cp -r --no-acl anonymous /zk/b/open");
    assert_eq!(fleet.ok("zk acl get '/zk/b/app/my keys/open'"), "world:anyone:rwdca\n");
    assert_eq!(fleet.ok("zk --auth digest:ann cp -r repo /zk/b/app; zk cat /zk/b/app"), "mark");
}

#[test]
fn a_symbolic_link_never_loses_a_stated_acl() {
    let fleet = Fleet::new();
    fleet.ok("mkdir -p tree/sub out/sub other repo/.git map/..1/sub
        touch tree/sub/key out/key out/sub/key other/key other/x repo/key map/..1/key map/..1/sub/key
        state() { printf '%s world:anyone:cdrw\\n' $*; }
        state . sub > tree/zknode.acls; state x alias > other/zknode.acls; state key sub > map/..1/zknode.acls
        ln -s ../out ../other ../repo ../other/key tree; ln -s sub tree/inside; ln -s key other/alias
        ln -s tree/out chain; ln -s tree whole
        ln -s ..1 map/..data; ln -s ..data/key ..data/sub ..data/zknode.acls map");
    let refused = [
        "tree/out/key",
        "-r tree/out/sub",
        "-r tree/out/",
        "tree/key",
        "tree/other/key",
        "-r tree/repo",
        "chain/key",
        "other/alias",
    ];
    let copied = ["tree/inside/key", "whole/sub/key", "map/key", "map/..data/key", "-r map/sub"];
    let mut table = Table::default();
    for (row, source) in refused.iter().chain(&copied).enumerate() {
        let node = format!("/zk/a/app/row{row}");
        let output =
            fleet.ok(&format!("zk cp {source} {node} 2>&1 || true; zk acl get {node} || true"));
        let is_right = if refused.contains(source) {
            output.contains("replace the link with a copy") && !output.contains("rwdc")
        } else {
            output.contains("rwdc") && !output.contains("rwdca")
        };
        if !is_right {
            let expected = if refused.contains(source) { "a refusal" } else { "a copy with rwdc" };
            table.fail(source, output, expected);
        }
    }
}

#[test]
fn an_empty_directory_deletes_nothing_and_a_config_map_is_a_source() {
    let fleet = Fleet::new();
    fleet.ok("mkdir -p map/..2026_12_29 empty; echo 1 > map/..2026_12_29/key
        ln -s ..2026_12_29 map/..data; ln -s ..data/key map/key; zk sync dir:map /zk/a/app --yes");
    fleet.fails("zk sync dir:empty /zk/a/app --yes --prune", 1, "--allow-empty");
    fleet.ok("mkdir -p hollow/sub");
    fleet.fails("zk sync dir:hollow /zk/a/app --yes --prune", 1, "--allow-empty");
    fleet.ok("echo top > hollow/zknode.data");
    fleet.fails("zk sync dir:hollow /zk/a/app --yes --prune", 1, "no file for any node below");
    assert_eq!(fleet.ok("zk ls /zk/a/app"), "config\nkey\n");
    assert_eq!(
        fleet.ok("zk sync dir:empty /zk/a/app --yes --prune --allow-empty; zk ls /zk/a/app"),
        ""
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_subtree_is_restored_from_the_files_of_its_server_without_touching_newer_nodes() {
    let server = Ensemble::start_aged(1, 1).await.unwrap();
    let fleet =
        Fleet(Workdir::new(&json!({ "a": { "addrs": server.addrs(), "root": "/" } }).to_string()));
    let data = server.data_dir(1);
    fleet.ok(
        "zk touch -p $(seq -f /zk/a/app/big/%g/leaf 700) --no-undo; zk set /zk/a/app/big/1 old
        zk rm /zk/a/app/big/2/leaf; zk backup /zk/a/app/big -o before.zst
        zk rm -r /zk/a/app/big --yes --no-undo; zk set -c /zk/a/app/big/1 newer",
    );
    let (code, _, stderr) =
        fleet.sh(&format!("zk restore {} /zk/a/app/big --deleted --yes", data.display()));
    assert!(code == Some(3) && stderr.contains("deleted 1400 nodes of /zk/a/app/big"), "{stderr}");
    assert_eq!(fleet.sh("zk diff -q before.zst /zk/a/app/big").1, "~ /zk/a/app/big/1: data\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_user_chooses_among_several_deletions_and_gets_only_that_one_back() {
    let server = Ensemble::start_aged(1, 1).await.unwrap();
    let fleet =
        Fleet(Workdir::new(&json!({ "a": { "addrs": server.addrs(), "root": "/" } }).to_string()));
    fleet.ok("zk touch -p /zk/a/app/jobs/1 /zk/a/app/jobs/2 /zk/a/app/jobs/3 /zk/a/app/jobs/4 /zk/a/app/config/flags
        zk rm /zk/a/app/jobs/[123]; zk set /zk/a/app/config new; zk rm -r /zk/a/app/config
        zk rm /zk/a/app/jobs/4; zk touch /zk/a/app/config");
    let restore = format!("zk restore {} /zk/a/app --yes --deleted", server.data_dir(1).display());
    let (code, stdout, stderr) = fleet.sh(&restore);
    assert!(code == Some(1) && stderr.contains("3 deletions"), "{stderr}");
    let line = stdout.lines().find(|line| line.ends_with("/zk/a/app/config")).expect(&stdout);
    let zxid = line.split(' ').next().unwrap();
    fleet.fails(&format!("{restore}={zxid}"), 3, "may be a container");
    assert_eq!(
        fleet.ok("zk ls -R /zk/a/app").replace("/zk/a/app/", ""),
        "config\nconfig/flags\njobs\n"
    );
    assert_eq!(fleet.ok("zk cat /zk/a/app/config"), "new");
    // The files are recognized even if no ancestor has survived.
    fleet.ok(&format!("zk rm -r --force-top /zk/a/app; {restore}; zk stat /zk/a/app/config/flags"));
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_nodes_are_restored_only_from_the_history_of_their_own_ensemble() {
    let server = Ensemble::start_aged(1, 1).await.unwrap();
    let unrelated = Ensemble::start_aged(1, 2).await.unwrap();
    let cell = |server: &Ensemble| json!({ "addrs": server.addrs(), "root": "/" });
    let fleet =
        Fleet(Workdir::new(&json!({ "a": cell(&server), "b": cell(&unrelated) }).to_string()));
    let data = server.data_dir(1).display().to_string();
    fleet.ok("zk touch -p /zk/b/cl/early
        for name in early late deep/below; do zk create -p /zk/a/cl/$name/conf own; done");
    server.back_up(1);
    fleet.ok(&format!(
        "for name in early late deep/below; do zk set /zk/a/cl/$name/conf clone; zk rm /zk/a/cl/$name/conf; done
        cp -r '{data}' clone"
    ));
    server.restore(1);
    server.until_serving(1).await;
    // The first delete has a zxid within the logs of the clone, and the others come after their end.
    fleet.ok(&format!(
        "zk rm /zk/a/cl/early/conf; for n in $(seq 12); do zk set /zk/a/cl/deep/below/conf own$n; done
        zk rm /zk/a/cl/late/conf /zk/a/cl/deep/below/conf; cp -r '{data}' own"
    ));
    let mut table = Table::default();
    for (before, words, is_accepted) in [
        ("true", "clone /zk/a/cl/early/conf", false),
        ("true", "clone /zk/a/cl/late/conf", false),
        ("true", "clone /zk/a/cl/deep", false),
        ("true", "own /zk/b/cl/early/conf", false),
        ("true", "own /zk/a/cl/deep", true),
        ("zk set /zk/a/cl new; zk touch /zk/a/cl/late/new", "own /zk/a/cl/late/conf", true),
        ("zk rm /zk/a/cl/early; zk touch /zk/a/cl/early", "own /zk/a/cl/early/conf", true),
    ] {
        let (code, _, stderr) = fleet.sh(&format!("{before}; zk restore {words} --deleted -n"));
        let found = (code == Some(0), stderr.contains("its ensemble"));
        table.check((words, stderr), found, (is_accepted, !is_accepted));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_subtree_is_restored_as_it_was_before_its_first_deletion_since_a_time() {
    let server = Ensemble::start_aged(1, 1).await.unwrap();
    let fleet =
        Fleet(Workdir::new(&json!({ "a": { "addrs": server.addrs(), "root": "/" } }).to_string()));
    let stat = fleet.ok("app=/zk/a/app; zk touch -p $app/early $app/x/old $app/y; zk rm $app/early
        zk touch $app; zk stat --json $app
        exec > /dev/null; zk set $app/x/old newer; zk create -s --acl world:anyone:ra $app/x/job- new
        zk backup $app/x -o x.zst; zk rm -r $app/x; zk set $app/y later; zk rm $app/y
        zk touch -p $app/x/second; zk rm -r $app/x");
    let zxid = &serde_json::from_str::<Value>(&stat).unwrap()[0]["stat"]["mzxid"];
    let restore = format!(
        "zk restore {} /zk/a/app --yes --deleted --at {zxid}",
        server.data_dir(1).display()
    );
    fleet.fails(&restore, 3, "/zk/a/app/x/second");
    // Tab completion writes the slash.
    let late = format!("zk restore {} /zk/a/app/ --deleted --at 0s", server.data_dir(1).display());
    fleet.fails(&late, 0, "an earlier --at");
    assert_eq!(
        fleet.ok("zk diff x.zst /zk/a/app/x; zk ls /zk/a/app; zk cat /zk/a/app/y"),
        "x\ny\nlater"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_nodes_are_not_restored_into_a_mirrors_copy() {
    let server = Ensemble::start_aged(1, 1).await.unwrap();
    let fleet =
        Fleet(Workdir::new(&json!({ "a": { "addrs": server.addrs(), "root": "/" } }).to_string()));
    // A mirror creates these nodes in one transaction.
    let stat = fleet.ok("app=/zk/a/app; zk touch $app
        printf 'create %s\\n' $app/c $app/c.mirror $app/c.mirror/wait $app/c/x $app/y | zk multi - --yes > /dev/null
        zk stat --json $app/y; zk rm $app/c/x $app/y");
    let zxid = &serde_json::from_str::<Value>(&stat).unwrap()[0]["stat"]["mzxid"];
    let restore = format!("zk restore {} /zk/a/app --yes --deleted", server.data_dir(1).display());
    for restore in [restore.clone(), format!("{restore} --at {zxid}")] {
        fleet.fails(&restore, 0, "their copies: /zk/a/app/c");
        fleet.ok("zk stat /zk/a/app/y; ! zk stat /zk/a/app/c/x");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_public_node_does_not_return_below_a_parent_that_became_private() {
    let server = Ensemble::start_aged(1, 1).await.unwrap();
    let fleet =
        Fleet(Workdir::new(&json!({ "a": { "addrs": server.addrs(), "root": "/" } }).to_string()));
    let private = "ip:127.0.0.1:cdrwa";
    fleet.ok(&format!(
        "zk create -p /zk/a/app/key 1; zk rm /zk/a/app/key; zk acl set {private} /zk/a/app
        zk create --acl world:anyone:cdrwa /zk/a/app/notice 2; zk rm /zk/a/app/notice"
    ));
    let restore = format!("zk restore {} --yes --deleted", server.data_dir(1).display());
    fleet.fails(&format!("{restore} /zk/a/app/key"), 1, "anyone could read");
    fleet.ok(&format!(
        "{restore} /zk/a/app/notice; zk cat /zk/a/app/notice; ! zk stat /zk/a/app/key"
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_deletion_is_chosen_from_logs_that_may_lack_one() {
    let server = Ensemble::start_aged(1, 1).await.unwrap();
    let fleet =
        Fleet(Workdir::new(&json!({ "a": { "addrs": server.addrs(), "root": "/" } }).to_string()));
    let data = server.data_dir(1).display().to_string();
    // Each start of the server begins a new log.
    for script in [
        "zk set -c /zk/a/app/x obsolete; zk rm /zk/a/app/x; zk set -c /zk/a/app/x current"
            .to_owned(),
        format!(
            "cp -r {data} stale; zk rm /zk/a/app/x; ls -t {data}/version-2 | grep -m 1 ^log > second"
        ),
    ] {
        fleet.ok(&script);
        server.kill(1);
        server.restart(1);
        server.until_serving(1).await;
    }
    fleet.ok(&format!(
        "log=version-2/$(cat second); cp -r {data} short; zk touch /zk/a/app; cp -r {data} gap; cp -r {data} damaged
        rm short/$log gap/$log; printf wrong | dd of=damaged/$log bs=1 seek=40 conv=notrunc"
    ));
    for files in ["gap", "damaged", "short", "stale"] {
        let (code, stdout, stderr) =
            fleet.sh(&format!("zk restore {files} /zk/a/app/x --deleted --yes"));
        assert!(code == Some(1) && stderr.contains("may lack a deletion"), "{files}: {stderr}");
        let zxid = stdout.split(' ').next().unwrap();
        let plan = fleet.ok(&format!("zk restore {files} /zk/a/app/x --deleted={zxid} -n"));
        assert!(plan.contains("obsolete"), "{files}: {plan}");
        let since = format!("zk restore {files} /zk/a/app/x --deleted --at {zxid} -n");
        fleet.fails(&since, if files == "stale" { 3 } else { 1 }, "may lack");
    }
}
