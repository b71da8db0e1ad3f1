//! What the commands that `zk` starts for the user get: the cells of their parent, and names as text.

use super::subcommands::Fleet;
use crate::support::table::Table;

/// Subcommands that run `./child` once in the cell at `TOP`. It writes the file `seen`.
const PARENTS: [&str; 7] = [
    "lock TOP/app/lock -- ./child",
    "elect TOP/app/election -- ./child",
    "queue work --until-empty TOP/app/queue -- ./child",
    "dns register TOP/app/service 10.0.0.1 -- ./child",
    "set TOP/app/name {} --check ./child",
    "edit TOP/app/name",
    "watch TOP/app/name -- ./child & for _ in $(seq 600); do test -s seen && break; sleep 0.1; done; kill $!",
];

fn child(command: &str) -> String {
    format!(
        "printf '%s\\n' '#!/bin/sh' '{command} > next; mv next seen' > child; chmod +x child; rm -f seen"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_gets_the_cells_of_its_parent() {
    let fleet = Fleet::start().await;
    let b = fleet.servers[1].address();
    fleet.ok(&format!(
        "zk create /zk/a/cell a; zk create /zk/b/cell b; echo ann:word > ann
        echo '{{\"a\": {{\"addrs\": \"{b}\", \"root\": \"/\"}}}}' > staging.json"
    ));
    let server_a = format!("export ZK_SERVER={}", fleet.servers[0].address());
    let mut table = Table::default();
    for (environment, options, top, reads, expected) in [
        ("true", "", "/zk/a", "/zk/local/cell", "a"),
        ("true", "--config staging.json --auth digest:ann", "/zk/a", "/zk/a/cell", "b"),
        ("true", "--local-cell b", "/zk/a", "/zk/local/cell", "b"),
        ("true", &format!("--server {b}"), "", "/cell", "b"),
        ("true", "", &format!("zk://{b}"), "/cell", "b"),
        (&server_a, "--config staging.json", "/zk/a", "/zk/a/cell", "b"),
        ("true", &format!("--server {b}"), "", "--config cells.json /zk/a/cell", "a"),
    ] {
        for parent in PARENTS {
            let script = format!(
                "{}; {environment}; export VISUAL=./child; zk {options} queue put {top}/app/queue 1
                zk {options} {}
                cat seen",
                child(&format!("zk cat {reads}")),
                parent.replace("TOP", top)
            );
            let (_, output, errors) = fleet.sh(&script);
            table.check((options, parent, errors), output.lines().last(), Some(expected));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_gets_the_limit_on_open_files_that_its_parent_had() {
    let fleet = Fleet::start().await;
    let mut table = Table::default();
    for parent in PARENTS.into_iter().chain(["test-server --port 0 -- ./child"]) {
        let script = format!(
            "{}; ulimit -Sn 200; export VISUAL=./child; zk queue put /zk/a/app/queue 1
            zk {}
            cat seen",
            child("ulimit -Sn"),
            parent.replace("TOP", "/zk/a")
        );
        let (_, output, errors) = fleet.sh(&script);
        table.check((parent, errors), output.lines().last(), Some("200"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_of_a_copy_reads_its_target() {
    let fleet = Fleet::start().await;
    let a = fleet.servers[0].address();
    let b = fleet.servers[1].address();
    fleet
        .ok("zk create /zk/a/cell a; zk create /zk/b/cell b; zk backup /zk/a/app/dir -o saved.zst");
    let mut table = Table::default();
    for (number, copy) in [
        "cp cells.json".into(),
        "cp -r /zk/a/app/dir".into(),
        "sync /zk/a/app/dir".into(),
        format!("--server {a} sync /app/dir"),
        "restore saved.zst".into(),
    ]
    .iter()
    .enumerate()
    {
        let (_, output, errors) = fleet.sh(&format!(
            "{}; zk {copy} zk://{b}/app/{number} --yes --check ./child; cat seen",
            child("zk cat /cell")
        ));
        table.check((copy, errors), output.lines().last(), Some("b"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_does_not_get_the_credentials_of_its_parent() {
    let parent = "zk --auth digest:ann lock /zk/a/app/lock --";
    Fleet::start().await.assert_all(&[
        ("echo ann:word > ann; zk --auth digest:ann create --acl auth::cdrwa /zk/a/private", 0, ""),
        (&format!("{parent} zk --auth digest:ann cat /zk/a/private"), 0, ""),
        (&format!("{parent} zk cat /zk/a/private"), 1, "/zk/a/private: permission denied"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configuration_in_a_pipe_is_read_once() {
    let fleet = Fleet::start().await;
    fleet.ok("mkfifo pipe");
    for (environment, options) in [("ZK_CLIENT_CONFIG=pipe", ""), ("", "--config pipe")] {
        fleet.ok(&format!(
            "cat cells.json > pipe & {environment} timeout -s KILL 60 zk {options} lock /zk/a/app/lock -- true"
        ));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn names_stay_text_in_variables_and_advised_commands() {
    let fleet = Fleet::start().await;
    let wait = "for _ in $(seq 600); do test -s seen && break; sleep 0.1; done; kill $!";
    // Each place writes the data of the node that it names to `seen`.
    let places = [
        format!("{}; zk watch \"$NODE\" -- ./child > /dev/null & {wait}", child("zk cat \"$ZK_PATH\"")),
        format!("{}; zk lock \"$NODE\" -- ./child", child("zk cat \"$ZK_LOCK_PATH\"")),
        format!(
            "{}; zk queue put \"$NODE\" 1; zk queue work --until-empty \"$NODE\" -- ./child",
            child("zk cat \"$ZK_QUEUE_PATH\"")
        ),
        r#"advice=$(zk create "$NODE/a/b" 2>&1 | sed 's/.*; \(zk touch -p .*\) creates it/\1/'); eval "$advice"
           zk rm "$NODE/a"; zk cat "$NODE" > seen"#
            .into(),
    ];
    let mut table = Table::default();
    for name in ["*", "a b", "{x,y}", "it's", "$(touch pwned)", "[a]", r"back\slash", "\u{202e}"] {
        for (number, place) in places.iter().enumerate() {
            let dir = format!("/zk/a/app/{number}");
            let quoted = name.replace('\'', r"'\''");
            let (_, output, errors) = fleet.sh(&format!(
                "zk rm -rf {dir}; zk --literal create -p {dir}/'{quoted}' own > /dev/null; NODE={dir}/$(zk ls {dir})
                zk set -c {dir}/a other; zk set -c {dir}/x other; {place}; test ! -e pwned; cat seen"
            ));
            table.check((name, place, errors), output.trim(), "own");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_gets_the_local_cell_although_the_configuration_cannot_be_read_again() {
    let check = r#"--check 'test "$ZK_CLIENT_LOCAL_CELL $ZK_CLIENT_GLOBAL_ADDRS" = "b memory:"'"#;
    let options = "--config /dev/stdin --local-cell b --global-addrs memory:";
    Fleet::start().await.ok(&format!("cat cells.json | zk {options} set /zk/a/app/name 1 {check}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_names_in_the_cells_of_a_check_are_no_patterns() {
    let fleet = Fleet::start().await;
    let zk = format!("zk --server {}", fleet.servers[0].address());
    let check = r#"--check 'test "$ZK_CELLS" = "[*]"'"#;
    fleet.ok(&format!("{zk} create -p '/zk/[*]/x' 1; {zk} set '/zk/*/x' 2 --yes {check}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_not_started_with_two_candidates_for_its_servers() {
    let fleet = Fleet::start().await;
    let [a, b] = fleet.servers.each_ref().map(|it| it.address());
    fleet.ok("zk create /zk/a/cell a; zk create /zk/b/cell b");
    let mut table = Table::default();
    for (options, top) in
        [(format!("--server {b}"), String::new()), (String::new(), format!("zk://{b}"))]
    {
        for parent in PARENTS {
            // The handler of `watch` would run for good.
            let words = parent.split(" & ").next().unwrap().replace("TOP", &top);
            let (code, output, errors) = fleet.sh(&format!(
                "{}; export ZK_SERVER={a} VISUAL=./child; timeout 60 zk {options} {words}; cat seen",
                child("zk cat /cell")
            ));
            // Checks and editors work on the nodes of their parent.
            let expected = if parent.contains(" -- ") { (Some(2), "") } else { (Some(0), "b") };
            table.check((&options, parent, errors), (code, output.trim()), expected);
        }
    }
    let both =
        format!("ZK_SERVER= zk lock zk://{b}/lock -- env ZK_SERVER=\"$ZK_SERVER\" zk cat /cell");
    assert_eq!(fleet.ok(&format!("export ZK_SERVER={a}; {both}")).trim(), "a");
    fleet.ok(&format!("ZK_SERVER={a} zk --server {a} lock /lock -- true"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_with_one_ensemble_cannot_reach_the_configured_cells() {
    let fleet = Fleet::start().await;
    let b = fleet.servers[1].address();
    // Without the variable, `zk` finds its cells as `Cells::from_env` does.
    let library = "env ZK_SERVER= zk ls /zk/a";
    let json = "ZK_CLIENT_CONFIG= ZK_CLIENT_CONFIG_JSON=$(cat cells.json)";
    fleet.assert_all(&[
        (&format!("zk lock /zk/b/lock -- {library}"), 0, ""),
        (&format!("zk --server {b} lock /lock -- {library}"), 1, "ZK_SERVER"),
        (&format!("{json} zk lock zk://{b}/lock -- {library}"), 1, "ZK_SERVER"),
        (&format!("zk test-server --port 0 -- {library}"), 1, "ZK_SERVER"),
        (&format!("zk --server {b} lock /lock -- zk ls /zk/a"), 2, "ambiguous"),
        (
            &format!("ZK_CLIENT_CONFIG= HOME=$PWD zk --server {b} lock /lock -- zk touch -p /zk/a"),
            0,
            "",
        ),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_of_a_literal_parent_takes_no_name_for_a_wildcard() {
    Fleet::start()
        .await
        .ok(r#"zk --literal lock '/zk/a/app/*' -- sh -c 'zk touch "$ZK_LOCK_PATH/seen"'
        test "$(zk find /zk/a/app --name seen | wc -l)" = 1"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_reaches_only_the_servers_that_its_user_means() {
    let fleet = Fleet::start().await;
    let [a, b] = fleet.servers.each_ref().map(|it| it.address());
    fleet.ok(&format!("zk create /zk/b/cell b; zk --server {b} create -p /zk/a/app/dir b"));
    let cron = format!("ZK_CLIENT_CONFIG= HOME=$PWD zk lock zk://{b}/lock --");
    let job = "ZK_CLIENT_CONFIG=cells.json zk set /zk/a/app/dir job";
    // Without the variable, `zk` finds its cells as `Cells::from_env` does.
    let library = "env ZK_SERVER= zk ls /zk/a";
    let check = "--check 'zk cat /zk/a/app/dir | grep saved'";
    fleet.assert_all(&[
        (&format!("{cron} env {job}"), 2, "ambiguous"),
        (&format!("ZK_CLIENT_CONFIG= HOME=$PWD zk lock zk://{b}/zk/lock -- env {job}"), 2, "ambiguous"),
        (&format!("{cron} env ZK_SERVER= {job}; zk cat /zk/a/app/dir | grep job"), 0, ""),
        (&format!("zk cat zk://{b}/zk/a/app/dir | grep job"), 1, ""),
        (&format!("ZK_SERVER={b} zk set /cell bad --check '{library}'"), 1, "was rolled back"),
        (&format!("ZK_SERVER={b} zk lock /lock -- {library}"), 1, "ZK_SERVER"),
        (&format!("zk lock zk://{a}/lock -- zk lock zk://{b}/lock -- zk cat /cell | grep b"), 0, ""),
        (&format!("ZK_SERVER={a} zk lock zk://{a}/lock -- zk lock zk://{b}/lock -- true"), 2, "ZK_SERVER names"),
        (&format!("zk --server {b} set /zk/a/app/dir saved {check} --save saved; zk --server {b} apply saved -y"), 0, ""),
        (&format!("echo set /zk/a/app/dir saved2 | zk --server {b} multi - {check}"), 0, ""),
    ]);
}
