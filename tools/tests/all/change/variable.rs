//! Cells from `ZK_CLIENT_CONFIG_JSON`, and a gateway that follows its file.

use super::subcommands::Fleet;

#[tokio::test(flavor = "multi_thread")]
async fn cells_can_come_from_the_environment_alone() {
    let rows = [
        ("zk cat /zk/a/app/config; zk lock /zk/a/app/l -- zk cat /zk/b/app/config", 0, ""),
        ("ZK_CLIENT_CONFIG=cells.json zk ls /zk/a", 1, "ZK_CLIENT_CONFIG is set, too"),
        (
            "export ZK_CLIENT_CONFIG_JSON=bad; zk --config cells.json lock /zk/a/app/l -- zk ls /zk/a",
            0,
            "",
        ),
        ("zk cells rm b", 1, "the cells are in this variable"),
        ("zk cells add c 127.0.0.1:1", 1, "the cells are in this variable"),
        (r#"ZK_CLIENT_CONFIG_JSON='{"a": "memory:tree"}' zk ls /zk/a"#, 1, "relative"),
        (
            r#"ZK_CLIENT_CONFIG_JSON='{"a": {"addrs": "h", "tls": {"ca": "ca"}}}' zk ls /zk/a"#,
            1,
            "relative",
        ),
        (
            r#"ZK_CLIENT_CONFIG_JSON='{"a": {"addrs": "h", "auth": [{"scheme": "digest", "file": "f"}]}}' zk ls /zk/a"#,
            1,
            "relative",
        ),
    ];
    let start = r#"export ZK_CLIENT_CONFIG_JSON="$(cat cells.json)" ZK_CLIENT_CONFIG="#;
    let scripts = rows.map(|(script, ..)| format!("{start}; {script}"));
    let rows = rows.iter().zip(&scripts).map(|((_, code, text), script)| (&**script, *code, *text));
    Fleet::start().await.assert_all(&Vec::from_iter(rows));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_error_prints_a_value_of_the_variable() {
    let fleet = Fleet::start().await;
    for json in [
        "canary",
        r#""canary""#,
        r#"{"a": "canary canary"}"#,
        r#"{"a": "key \"canary\"; expected canary"}"#,
        r#"{"a": {"addrs": "h", "root": "canary"}}"#,
        r#"{"a": {"addrs": "h", "acl": ["canary\":x"]}}"#,
        r#"{"a": {"addrs": "h", "session_timeout": "5canary"}}"#,
        r#"{"a": {"addrs": "h", "password": "canary"}}"#,
    ] {
        let (code, _, errors) =
            fleet.sh(&format!("ZK_CLIENT_CONFIG= ZK_CLIENT_CONFIG_JSON='{json}' zk ls /zk/a"));
        assert!(
            code == Some(1)
                && errors.contains("ZK_CLIENT_CONFIG_JSON")
                && !errors.contains("canary"),
            "{errors}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_reloads_a_changed_file_and_outlasts_a_bad_one() {
    let log = Fleet::start().await.ok(
        r#"wait_for() { for _ in $(seq 600); do eval "$1" && return; sleep 0.2; done; false; }
        replace() { echo "$1" > next; mv next served.json; }
        replace '{"a": "memory:"}'
        zk --config served.json gateway --port 0 --dns 127.0.0.1:0 --dns-zone zk=/zk/a/ns > out 2> log & trap 'kill $!' EXIT
        wait_for 'grep -q listening out'; server=$(sed -n 's/^listening on //p' out)
        replace '{'; wait_for 'grep -q "reload failed" log'; zk --server $server ls /zk/a
        replace '{"a": "memory:", "b": "memory:"}'; wait_for 'zk --server $server ls /zk | grep -q b'
        wait_for 'grep -q "reloaded cells=2" log'; cat log"#,
    );
    assert_eq!(log.matches("reload failed").count(), 1, "{log}");
    assert!(!log.contains("reloaded cells=1"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_retries_a_reload_in_which_only_the_logins_failed() {
    Fleet::start().await.ok(
        r#"wait_for() { for _ in $(seq 600); do eval "$1" && return; sleep 0.2; done; false; }
        echo '{"a": "memory:"}' > served.json; echo a-long-enough-token-for-ci > tokens
        zk --config served.json gateway --port 0 --http 127.0.0.1:0 --http-token-file tokens > out 2> log & trap 'kill $!' EXIT
        wait_for 'grep -q listening out'; mv tokens away
        echo '{"b": "memory:"}' > next; mv next served.json; wait_for 'grep -q "reload failed" log'
        mv away tokens; wait_for 'grep -q reloaded log'"#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_in_the_place_of_its_variable_is_not_printed() {
    let json =
        r#"{"a": {"addrs": "127.0.0.1:1", "auth": [{"scheme": "digest", "env": "bob:canary"}]}}"#;
    let script = format!("ZK_CLIENT_CONFIG= ZK_CLIENT_CONFIG_JSON='{json}' zk ls /zk/a");
    let (_, _, errors) = Fleet::start().await.sh(&script);
    assert!(errors.contains("is not set") && !errors.contains("canary"), "{errors}");
}

#[tokio::test(flavor = "multi_thread")]
async fn who_shows_the_info_of_a_holder_as_text() {
    use zkcells::recipes::{Lock, Semaphore};
    let fleet = Fleet::start().await;
    let conn =
        zkcells::ZkConn::new(&fleet.servers[0].connect_string(), Default::default()).unwrap();
    let info = "backup\n\u{1b}[2J";
    let _lock = Lock::new(conn.clone(), "/app/lock").with_info(info).acquire().await.unwrap();
    let _permit = Semaphore::new(conn, "/app/permits", 2).with_info(info).acquire().await.unwrap();
    for path in ["lock", "permits"] {
        let table = fleet.ok(&format!("zk who /zk/a/app/{path}"));
        assert!(table.contains(r"backup\n\u{1b}[2J"), "{table}");
        assert!(fleet.ok(&format!("zk who --json /zk/a/app/{path}")).contains(r#""info":"backup"#));
    }
}
