//! Exit codes, JSON, colour and plans mean the same in all subcommands. `help.rs` of `zk` has the table of flags.

use std::process::Command;

use serde_json::{Value, json};
use zkcells_data::decode::{Compression, MAX_UNPACKED};
use zkcells_test_server::Server;

use crate::support::command::{Outcome, Workdir, outcome};

/// The subcommands that read the nodes of a pattern.
const READS: [&str; 12] = [
    "acl get",
    "cat",
    "du",
    "find",
    "grep x",
    "ls",
    "quota get",
    "sessions",
    "shards",
    "stat",
    "tree",
    "who",
];

/// The subcommands that report on all cells.
const REPORTS: [&str; 4] = ["cells", "doctor", "status", "whoami"];

/// Changes to two cells, each of which works after the previous ones.
const CHANGES: [&str; 14] = [
    "patch /zk/*/app/config x=2",
    "set /zk/*/app/config {}",
    "create /zk/*/app/created data",
    "touch /zk/*/app/touched",
    "cp /zk/nyc/app/config /zk/*/app/copy",
    "chmod world:anyone-c /zk/*/app/copy",
    "acl set world:anyone:rwa /zk/*/app/touched",
    "quota set --nodes 50 /zk/*/app",
    "quota remove /zk/*/app",
    "rm /zk/*/app/created",
    "dns rm /zk/*/app/name",
    "sync /zk/nyc/app/config /zk/*/app/synced",
    "undo",
    "mv /zk/nyc/app/copy /zk/sjc/app/touched /zk/nyc/app/config/",
];

/// The subcommands of recipes that take one path, `@`, and exit, each of which works after the previous ones.
const RECIPES: [&str; 7] = [
    "barrier set @",
    "barrier unset @",
    "barrier wait @",
    "queue put @ item",
    "queue put --lines @",
    "queue ls @",
    "queue requeue --all @",
];

/// Two cells with the node `/app/config`. In the file `dead.json`, a third cell fails at once, for lack of its root.
struct Fleet {
    workdir: Workdir,
    servers: [Server; 2],
}

impl Fleet {
    async fn start() -> Fleet {
        let nyc = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let sjc = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let mut config = json!({"nyc": nyc.address(), "sjc": sjc.address()});
        let workdir = Workdir::new(&config.to_string());
        config["dead"] = json!({"addrs": nyc.address(), "root": "/missing"});
        std::fs::write(workdir.dir.join("dead.json"), config.to_string()).unwrap();
        let fleet = Fleet { workdir, servers: [nyc, sjc] };
        for cell in ["nyc", "sjc"] {
            assert_eq!(
                fleet.run(&format!(r#"create -p /zk/{cell}/app/config {{"x":1}}"#)).0,
                Some(0)
            );
            assert_eq!(fleet.run(&format!("dns set /zk/{cell}/app/name 10.0.0.1")).0, Some(0));
        }
        fleet
    }

    fn run(&self, words: &str) -> Outcome {
        let words: Vec<_> = words.split(' ').collect();
        outcome(
            self.workdir
                .zk(&words)
                .envs([("ZK_TIMEOUT", "60s"), ("ZK_JOURNAL", "journal")])
                .output()
                .unwrap(),
        )
    }

    /// Returns the output on a terminal.
    fn on_terminal(&self, words: &str, no_color: &str) -> String {
        let line = format!("set -f; '{}' --config cells.json {words}", env!("CARGO_BIN_EXE_zk"));
        let mut script = Command::new("script");
        script.args(["-qec", &line, "/dev/null"]).current_dir(&self.workdir.dir);
        script.env("SHELL", "/bin/sh").env("TERM", "xterm").env("NO_COLOR", no_color);
        outcome(script.env("ZK_JOURNAL", "off").output().unwrap()).1
    }

    /// Runs `words`, and describes the outcome unless it has the exit code `code` and `message` on stderr.
    fn mismatch(&self, words: &str, code: i32, message: &str) -> Option<String> {
        let outcome = self.run(words);
        let is_expected = outcome.0 == Some(code) && outcome.2.contains(message);
        (!is_expected).then(|| format!("{words}: expected {code} {message:?}, found {outcome:?}"))
    }

    fn last_change(&self) -> String {
        serde_json::from_str::<Value>(&self.run("undo --list --json").1).unwrap()[0]["change"]
            .as_str()
            .unwrap()
            .into()
    }

    /// Returns all nodes with their versions, and the quotas.
    fn state(&self) -> [Outcome; 2] {
        ["--json stat /zk/*/app /zk/*/app/*", "quota get /zk/*/app"].map(|words| self.run(words))
    }
}

fn is_json_array(text: &str) -> bool {
    serde_json::from_str::<Value>(text).is_ok_and(|value| value.is_array())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_have_the_same_exit_codes_and_print_an_array_with_each() {
    let fleet = Fleet::start().await;
    let cases = [("/zk/*/app", 0), ("/zk/nyc/none", 1), ("--config dead.json /zk/*/app", 3)];
    for subcommand in READS {
        for (arguments, expected) in cases {
            let words = format!("--json {subcommand} {arguments}");
            let (code, stdout, stderr) = fleet.run(&words);
            assert_eq!(code, Some(expected), "{words}: {stderr}");
            assert!(is_json_array(&stdout), "{words}: {stdout}");
            assert_eq!(stderr.lines().count(), usize::from(expected != 0), "{words}: {stderr}");
        }
    }
    for subcommand in REPORTS {
        assert!(is_json_array(&fleet.run(&format!("--json {subcommand}")).1), "{subcommand}");
    }
    for subcommand in READS.iter().chain(&REPORTS).chain(&CHANGES) {
        let (code, stdout, _) = fleet.run(&format!("{subcommand} --no-such-flag"));
        assert_eq!((code, &*stdout), (Some(2), ""), "{subcommand}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recipes_print_an_array() {
    let fleet = Fleet::start().await;
    for subcommand in RECIPES {
        let words = subcommand.replace('@', "--json /zk/nyc/app/recipe");
        let (code, stdout, stderr) = fleet.run(&words);
        assert!(code == Some(0) && is_json_array(&stdout), "{subcommand}: {stdout}{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wildcard_where_one_node_is_expected_is_a_usage_error() {
    let fleet = Fleet::start().await;
    assert_eq!(fleet.run("backup /zk/nyc/app -o app.zst").0, Some(0));
    let before = fleet.state();
    let mut wrong = Vec::new();
    // No line keeps running if it accepts the wildcard. That is why some name a missing parent or program.
    let lines = [
        "wait --gone --timeout 0s @",
        "lock @ -- true",
        "elect @ -- true",
        "elock @/none/x",
        "qlock @/none/x",
        "barrier set @",
        "barrier unset @",
        "barrier wait --timeout 0s @",
        "queue put @ item",
        "queue put --curator @ /zk/nyc/app/queue item",
        "queue requeue --all @",
        "queue work @ -- ./none",
        "create @",
        "create -s @/x",
        "create -e @/none/x",
        "multi script",
        "mv /zk/nyc/app/name @",
        "diff @ /zk/sjc/app",
        "diff /zk/sjc/app @",
        "sync @ /zk/sjc/app/copy",
        "restore app.zst --only @",
        "restore app.zst @ --data-dir data",
        "restore . @ --deleted",
        "unzip app.zip @",
        "dns lookup @",
        "dns register @ 10.0.0.1 -- true",
        "pdns --zone example=@",
        "cells add new 127.0.0.1:1 --root @",
    ];
    for pattern in ["/zk/nyc/app/c*", "/zk/nyc/a?p/{config,name}"] {
        std::fs::write(fleet.workdir.dir.join("script"), format!("create {pattern}")).unwrap();
        for line in lines {
            wrong.extend(fleet.mismatch(&line.replace('@', pattern), 2, "wildcards"));
        }
    }
    wrong.extend(fleet.mismatch("wait --gone /zk/*/app", 2, "wildcards"));
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(fleet.state(), before);
    // The control.
    assert_eq!(fleet.run("--literal create /zk/nyc/app/c*").0, Some(0));
    assert_eq!(fleet.run("wait /zk/nyc/app/c[*]").0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_to_a_pattern_without_a_match_creates_no_node() {
    let fleet = Fleet::start().await;
    assert_eq!(fleet.run("backup /zk/sjc/app/config -o config.zst").0, Some(0));
    let before = fleet.state();
    let mut wrong = Vec::new();
    for line in [
        "touch @",
        "create -p @/x",
        "set -c @ data",
        "dns set @ 10.0.0.1",
        "cp /zk/sjc/app/config @",
        "sync /zk/sjc/app/config @",
        "restore config.zst @",
    ] {
        let words = line.replace('@', "/zk/nyc/app/none*") + " --yes";
        wrong.extend(fleet.mismatch(&words, 1, "nothing matches"));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(fleet.state(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_to_several_cells_shows_a_plan_and_needs_confirmation() {
    let fleet = Fleet::start().await;
    for change in CHANGES {
        let before = fleet.state();
        // A dry run of `sync` compares trees, as `diff` does.
        let planned = if change.starts_with("sync") { 3 } else { 0 };
        for (flags, expected) in [(" --dry-run", planned), (" -n --yes", planned), ("", 1)] {
            let (code, stdout, stderr) = fleet.run(&format!("{change}{flags}"));
            assert_eq!(code, Some(expected), "{change}{flags}: {stderr}");
            assert!(
                stdout.contains("/app") || stderr.contains("/app"),
                "{change}{flags}: {stdout}{stderr}"
            );
        }
        assert!(is_json_array(&fleet.run(&format!("{change} --dry-run --json")).1), "{change}");
        assert_eq!(fleet.state(), before, "{change}");
        // With --yes, it needs an id.
        let change =
            if change == "undo" { format!("undo {}", fleet.last_change()) } else { change.into() };
        let (code, stdout, stderr) = fleet.run(&format!("{change} --yes --json"));
        assert!(code == Some(0) && is_json_array(&stdout), "{change}: {stdout}{stderr}");
        assert_ne!(fleet.state(), before, "{change}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_fails_as_the_change_does() {
    let fleet = Fleet::start().await;
    assert_eq!(fleet.run("quota set --nodes 50 /zk/nyc/app").0, Some(0));
    let before = fleet.state();
    for (change, expected) in [
        ("quota set --nodes 5 /zk/nyc/none", 1),
        ("quota set --nodes 5 /zk/nyc/app/config", 1),
        ("quota remove /zk/sjc/app", 1),
        ("quota remove -f /zk/*/none", 0),
        ("dns rm /zk/nyc/app/config", 1),
        ("dns rm /zk/nyc/app", 1),
        ("dns rm /zk/nyc/none", 1),
        ("dns rm -f /zk/nyc/none", 0),
        ("rm /zk/nyc/app/config --waves 1 --first none", 2),
    ] {
        for flags in [" --dry-run", ""] {
            let (code, _, stderr) = fleet.run(&format!("{change}{flags}"));
            assert_eq!(code, Some(expected), "{change}{flags}: {stderr}");
        }
    }
    assert_eq!(fleet.state(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_of_rm_lists_plain_paths_for_xargs() {
    let fleet = Fleet::start().await;
    let (_, stdout, _) = fleet.run("-0 rm -n /zk/*/app/config");
    assert_eq!(stdout, "/zk/nyc/app/config\0/zk/sjc/app/config\0");
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_restores_a_deleted_name() {
    let fleet = Fleet::start().await;
    let before = fleet.run("dns get /zk/nyc/app/name");
    assert_eq!(fleet.run("dns rm /zk/nyc/app/name").0, Some(0));
    assert_eq!(fleet.run("dns get /zk/nyc/app/name").0, Some(1));
    assert_eq!(fleet.run(&format!("undo {} --yes", fleet.last_change())).0, Some(0));
    assert_eq!(fleet.run("dns get /zk/nyc/app/name"), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn colour_needs_a_terminal_without_no_color() {
    let fleet = Fleet::start().await;
    let colours = regex::Regex::new("\x1b\\[[0-9;]*m").unwrap();
    let reads = READS.map(|subcommand| format!("{subcommand} /zk/*/app"));
    let plans = CHANGES.map(|change| format!("{change} --dry-run"));
    let others = ["--help", "ls --help", "ls --no-such-flag"].into_iter().chain(REPORTS);
    for words in reads.into_iter().chain(plans).chain(others.map(String::from)) {
        let (_, stdout, stderr) = fleet.run(&words);
        assert!(!colours.is_match(&(stdout + &stderr)), "{words}");
        assert!(!colours.is_match(&fleet.on_terminal(&words, "1")), "{words}");
    }
    // The control.
    assert!(colours.is_match(&fleet.on_terminal("grep x /zk/*/app", "")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_double_star_is_an_error_that_names_the_recursive_flag() {
    let fleet = Fleet::start().await;
    let mut wrong = Vec::new();
    // These report each bad path, and continue with the others.
    for subcommand in READS.iter().chain(&["rm", "rm /zk/nyc/app/name"]) {
        wrong.extend(fleet.mismatch(&format!("{subcommand} /zk/*/app/**"), 2, "use -r"));
    }
    for line in ["watch @ -- ./none", "diff @", "touch @", "set @ x", "sync /zk/nyc/app @"] {
        wrong.extend(fleet.mismatch(&line.replace('@', "/zk/*/app/**"), 2, "use -r"));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recursive_watch_runs_no_command_if_a_descendant_is_unreadable() {
    let fleet = Fleet::start().await;
    // The control: the code 127 shows that zk has tried to run the command.
    let watch = "watch -r /zk/nyc/app -- ./none";
    assert_eq!(fleet.run(watch).0, Some(127));
    let hide = "acl set world:anyone:a /zk/nyc/app/config --yes --no-undo";
    assert_eq!(fleet.run(hide).0, Some(0));
    assert_eq!(fleet.mismatch(watch, 1, "/zk/nyc/app/config: permission denied"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_zkcli_are_aliases() {
    let fleet = Fleet::start().await;
    for (alias, ours) in [("get", "cat"), ("getAcl", "acl get"), ("deleteall -n", "rm -rn")] {
        // The value of an option is no subcommand.
        for options in ["--json", "--config get"] {
            let dir = &fleet.workdir.dir;
            std::fs::copy(dir.join("cells.json"), dir.join("get")).unwrap();
            let run = |words: &str| fleet.run(&format!("{options} {words} /zk/nyc/app/config"));
            let expected = run(ours);
            assert_eq!(expected.0, Some(0), "{expected:?}");
            assert_eq!(run(alias), expected, "{options} {alias}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_likely_mistake_is_explained() {
    let fleet = Fleet::start().await;
    let mut wrong = Vec::new();
    for (words, code, message) in [
        ("watch --debounce 500000000000y /zk/nyc/app -- true", 2, "at most 1d"),
        (r"create /zk/nyc/app/a\b", 2, "backslash"),
        (r"rm /zk/nyc/app/na\me", 2, "backslash"),
        ("rm --yes --partial /zk/nyc/app/name /zk/nyc/[", 2, "nothing was changed"),
        ("set /zk/nyc/app/none -1", 1, "add -c"),
        ("rollback", 2, "use 'zk undo'"),
        ("cells list", 2, "use 'zk cells'"),
        ("find /zk -name x", 2, "use 'zk find --name'"),
        ("acl set /zk/nyc/app world:anyone:r", 2, "the ACL comes first"),
        ("--server ann:pw@host ls /", 1, "see --auth"),
        ("ls zk://ann:pw@host/", 2, "see --auth"),
    ] {
        wrong.extend(fleet.mismatch(words, code, message));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_backup_never_looks_complete_offline() {
    let fleet = Fleet::start().await;
    assert_eq!(fleet.run("--config dead.json backup /zk -o part.zst").0, Some(3));
    let mut wrong = Vec::new();
    for (words, code, message) in [
        ("cat -f /zk/dead/app/config", 1, "the backup is partial"),
        ("cat /zk/*/app/config", 1, "the backup is partial"),
        ("find -f /zk/dead/app", 1, "the backup is partial"),
        ("backup /zk/*/app -o copy.zst", 1, "the backup is partial"),
        // The control.
        ("cat -f /zk/nyc/none/config", 0, ""),
    ] {
        wrong.extend(fleet.mismatch(&format!("--offline part.zst {words}"), code, message));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acl_change_never_silently_keeps_what_it_seems_to_revoke() {
    let fleet = Fleet::start().await;
    let old = "digest:al:UMDzbyyB00BwkEv9gvslUhd1584=:r";
    let new = "digest:al:ZQqyg0525AdgcFBaMvGhO5unc4Q=:r";
    let mut wrong = Vec::new();
    for (words, code, message) in [
        (format!("add {old},ip:10.0.0.1:r"), 0, ""),
        (format!("add {new}"), 1, "another password"),
        (format!("add {old},{new}"), 0, ""),
        ("remove ip:10.0.0.1,digest:typo".into(), 1, "lacks an entry"),
        ("remove ip:10.0.0.1,digest:al".into(), 0, ""),
    ] {
        wrong.extend(fleet.mismatch(&format!("acl {words} /zk/nyc/app"), code, message));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_excludes_below_each_path_as_it_was_typed() {
    let fleet = Fleet::start().await;
    assert_eq!(fleet.run("backup /zk/*/app -o all.zst").0, Some(0));
    let mut wrong = Vec::new();
    for words in [
        "backup /zk/nyc /zk/nyc/app --exclude config",
        "--offline all.zst backup /zk --exclude nyc/app/config",
        "--offline all.zst backup /zk --exclude nyc",
    ] {
        wrong.extend(fleet.mismatch(&format!("{words} -o less.zst"), 0, ""));
        let found = fleet.mismatch("--offline less.zst cat /zk/nyc/app/config", 1, "no such node");
        wrong.extend(found.map(|found| format!("{words}: {found}")));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exported_file_keeps_its_acl_however_it_is_copied_back() {
    let fleet = Fleet::start().await;
    assert_eq!(fleet.run("acl set ip:127.0.0.1:cdrwa /zk/nyc/app/config").0, Some(0));
    assert_eq!(fleet.run("cp -r /zk/nyc/app out").0, Some(0));
    let mut wrong = Vec::new();
    for (source, node, expected) in [
        ("out/config", "/zk/sjc/a", "ip:"),
        ("-r out/config", "/zk/sjc/b", "ip:"),
        ("--no-acl --allow-public out/config", "/zk/sjc/c", "world:"),
        ("out/name", "/zk/sjc/d", "world:"),
    ] {
        wrong.extend(fleet.mismatch(&format!("cp {source} {node}"), 0, ""));
        let acl = fleet.run(&format!("acl get {node}")).1;
        if !acl.starts_with(expected) {
            wrong.push(format!("{source}: expected {expected}, found {acl}"));
        }
    }
    wrong.extend(fleet.mismatch("cp --no-acl out/config /zk/sjc/e", 1, "--allow-public"));
    wrong.extend(fleet.mismatch("cp out/config /zk/sjc/app/config", 1, "allows more"));
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_without_a_wiped_cell_is_partial() {
    let fleet = Fleet::start().await;
    let wiped = Server::memory().bind("127.0.0.1:0").await.unwrap();
    let config = json!({"ams": wiped.address(), "nyc": fleet.servers[0].address()});
    std::fs::write(fleet.workdir.dir.join("wiped.json"), config.to_string()).unwrap();
    let mut wrong = Vec::new();
    for words in
        ["backup /zk -o all.zst", "zip /zk all.zip", "zip /zk/*/app app.zip", "cp -r /zk all"]
    {
        wrong.extend(fleet.mismatch(words, 0, ""));
        wrong.extend(fleet.mismatch(&format!("--config wiped.json {words}"), 3, "/zk/ams"));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_data_is_no_silent_success() {
    let fleet = Fleet::start().await;
    let frame = Compression::Zstd.pack(&vec![b'a'; MAX_UNPACKED / 32]).unwrap();
    std::fs::write(fleet.workdir.dir.join("large"), frame.repeat(33)).unwrap();
    assert_eq!(fleet.run("create /zk/sjc/app/config/large --file large").0, Some(0));
    assert_eq!(fleet.run("create --acl ip:10.0.0.1:cdrwa /zk/nyc/private").0, Some(0));
    let mut wrong = Vec::new();
    for (words, code, message) in [
        ("edit -f /zk/*/private", 1, "permission denied"),
        ("backup /zk/nyc /zk/nyc/app/name --exclude app -o a.zst", 2, "would leave out"),
        ("--config dead.json who /zk", 3, "/zk/dead"),
        ("grep needle /zk/nyc/app", 5, ""),
        ("grep needle /zk/sjc/app", 3, "not searched"),
        ("find --data needle /zk/sjc/app", 3, "not searched"),
        ("queue put /zk/nyc/app/queue", 1, "standard input is empty"),
    ] {
        wrong.extend(fleet.mismatch(words, code, message));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn times_are_in_the_zone_that_tz_names() {
    let zk = Workdir::new("{}");
    // A zone file with one rule: five hours behind UTC.
    let counts_and_offset = [0, 0, 0, 0, 1, 4, -5 * 3600].map(i32::to_be_bytes).concat();
    let zone = [&b"TZif"[..], &[0; 16], &counts_and_offset, b"\0\0WST\0"].concat();
    std::fs::create_dir_all(zk.dir.join("zones/Far")).unwrap();
    std::fs::write(zk.dir.join("zones/Far/West"), zone).unwrap();
    let mut stat = zk.zk(&["--server", "memory:", "stat", "/zookeeper"]);
    stat.env("TZDIR", zk.dir.join("zones")).env("TZ", "Far/West");
    let (_, output, errors) = outcome(stat.output().unwrap());
    assert!(output.contains("Created: 1969-12-31 19:00:00"), "{output}{errors}");
}
