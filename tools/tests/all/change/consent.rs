//! No write is repeated, misdirected or irreversible without consent, and `--yes` confirms only what its user can know.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use zkcells::{ConnExt as _, Mode, Version, tree};
use zkcells_testkit::proxy::Direction;

use super::subcommands::{Fleet, while_asking};
use crate::support::table::Table;

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_rollout_first_checks_the_cells_that_have_the_change() {
    let fleet = Fleet::start().await;
    let server = fleet.servers[0].address();
    let rollout = "zk patch '/zk/*/app/config' pool=2 --yes --check";
    fleet.assert_all(&[
        (&format!("zk patch /zk/b/app/config pool=2; {rollout} false"), 1, "the check after b has failed"),
        ("zk cat /zk/a/app/config | grep 1", 0, ""),
        (&format!("{rollout} 'echo $ZK_CELLS >> checked'; paste -s checked | grep -P '^b\\ta$'"), 0, ""),
        (&format!("{rollout} false"), 1, "the check after a has failed"),
        ("zk patch /zk/a/app/config pool=2 --check false --save again; zk apply again --yes", 1, "the check"),
        (&format!("zk --server {server} patch /app/config pool=2 --check false"), 1, "the check"),
        ("zk rm -f /zk/a/app/none --check false", 1, "the check"),
        ("zk touch /zk/b/app/last; zk rm -f '/zk/{a,b}/app/last' -y --check 'test $ZK_CELLS = b'", 1, "after a"),
        ("zk dns rm -f /zk/a/app/none --check false", 1, "the check"),
        ("zk rm -f '/zk/*/app/none' -y --check false", 1, "the check"),
        ("zk rm -f '/zk/a/app/no*' -y --check false", 1, "the check"),
        (&format!("zk --server {server} rm -f '/no*' -y --check false"), 1, "the check"),
        ("zk rm '/zk/*/app/last' -y --check 'test $ZK_CELLS = b'", 1, "after a"),
        // A cell without the parent has never had the node.
        ("zk touch -p /zk/b/own/flag; zk rm '/zk/*/own/flag' -y --check 'test $ZK_CELLS = b'", 0, ""),
        ("zk set -c /zk/a/app/one 1; zk set '/zk/*/app/one' 2 --yes --check 'test $ZK_CELLS = a'", 0, ""),
        // An earlier run may also have written a cell of which a part is left out.
        ("zk create -p /zk/a/p/x n=1; zk create -p /zk/b/p/x n=2; zk create /zk/b/p/y '{'", 0, ""),
        ("zk patch '/zk/*/p/*' n=2 -y --partial --check false", 1, "the check after b has failed"),
        // What was left out may be all that the check looks at.
        ("zk patch '/zk/*/p/*' n=2 -y --partial --first b --check true", 2, "b has no edit"),
        ("zk cat /zk/a/p/x | grep n=1", 0, ""),
        ("ZK_TIMEOUT= zk --config dead.json sync /zk/b/app/dir '/zk/{a,b}/app/copy' -y --partial --first a --check true", 2, "a has no edit"),
        ("zk patch '/zk/*/p/*' n=2 -y --partial --first a --check true", 3, "wrote a"),
        ("ZK_TIMEOUT= zk --config dead.json rm -rf '/zk/{a,b}/p/x' -y --partial --check 'echo $ZK_CELLS >> last'", 3, "left out: a"),
        ("test $(cat last) = b; ! zk stat /zk/b/p/x", 0, "no such node"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_needs_consent_for_another_address() {
    Fleet::start().await.assert_all(&[
        ("zk --config slow.json apply plan --yes", 1, "--other-tree"),
        ("zk cat /zk/a/app/config | grep pool", 0, ""),
        ("zk --config slow.json apply plan --yes --other-tree; zk cat /zk/a/app/config | grep -Fx []", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_undo_needs_a_review() {
    let fleet = Fleet::start().await;
    fleet.ok("zk rm -r /zk/a/app/dir; zk undo 1 --yes");
    let restores = while_asking("undo 1", "true") + "; zk cat /zk/a/app/dir/leaf";
    fleet.assert_all(&[
        ("zk undo 1 --yes", 0, "nothing to roll back"),
        ("ZK_JOURNAL=off zk rm /zk/a/app/dir/leaf; zk undo 1 --yes", 1, "without --yes"),
        ("zk cat /zk/a/app/dir/leaf", 1, "no such node"),
        (&restores, 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_has_the_data_of_its_top_node() {
    let script = "zk zip /zk/a/app/config top.zip; zk rm /zk/a/app/config; zk unzip top.zip /";
    assert!(
        Fleet::start().await.ok(&format!("{script}; zk cat /zk/a/app/config")).contains("pool")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_undo_of_a_move_never_deletes_the_only_copy() {
    let fleet = Fleet::start().await;
    fleet.ok("zk touch -p /zk/a/app/only/leaf; zk mv /zk/a/app/only /zk/b/app/only --yes
        python3 -c 'import json; b = json.load(open(\"cells.json\"))[\"b\"]; print(json.dumps(dict(a=b, b=b)))' > same.json");
    fleet.assert_all(&[
        ("zk --config same.json undo 2 --yes --other-tree", 1, "the same node"),
        ("zk stat /zk/b/app/only/leaf", 0, ""),
        ("zk --config slow.json undo 2 --yes --other-tree; zk stat /zk/a/app/only/leaf", 0, ""),
    ]);
}

/// Lets another client write `/app/config` before each of the next `count` deletes that pass the proxy.
fn write_before_deletes(fleet: &Fleet, count: usize) {
    const DELETE: [u8; 4] = 2_i32.to_be_bytes();
    let other = Arc::new(fleet.servers[0].ensemble().connect());
    let left = Arc::new(AtomicUsize::new(count));
    fleet.proxy.rewrite(move || {
        let other = other.clone();
        let left = left.clone();
        move |direction, frame: bytes::Bytes| {
            let take = |left: usize| left.checked_sub(1);
            if direction == Direction::ToServer
                && frame.get(4..8) == Some(&DELETE)
                && left.try_update(Ordering::SeqCst, Ordering::SeqCst, take).is_ok()
            {
                drop(other.set("/app/config", "busy", Version::Any).start());
            }
            Some(frame)
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn the_delete_of_a_busy_node_can_be_undone_unless_the_user_gives_that_up() {
    let fleet = Fleet::start().await;
    let script = "export ZK_CLIENT_CONFIG=slow.json; zk rm /zk/a/app/config";
    for (number, options) in [(1, ""), (3, "--yes")] {
        write_before_deletes(&fleet, 8);
        fleet.ok(&format!("{script} {options}; zk undo {number} --yes; zk cat /zk/a/app/config"));
    }
    write_before_deletes(&fleet, usize::MAX);
    let asked =
        while_asking("--config slow.json rm /zk/a/app/config", "zk stat /zk/a/app/config > seen");
    fleet.ok(&format!(
        "{asked}; grep 'cannot be undone' out; test -s seen; zk touch /zk/a/app/config"
    ));
    fleet.ok(&format!("{script} --no-undo"));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_journal_a_single_write_says_so_first_and_a_delete_fails() {
    let fleet = Fleet::start().await;
    let homeless = "export ZK_JOURNAL=/dev/null/journal";
    fleet.ok("zk create --acl world:anyone:r /zk/a/app/fixed");
    fleet.assert_all(&[
        (&format!("{homeless}; zk set /zk/a/app/name 1"), 0, "cannot be undone"),
        (&format!("{homeless}; zk set /zk/a/app/fixed 1"), 1, "cannot be undone"),
        (&format!("{homeless}; zk rm /zk/a/app/name"), 1, "nothing was changed"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recursive_delete_of_a_path_with_a_final_slash_always_asks() {
    let fleet = Fleet::start().await;
    let asked = while_asking("rm -r --yes /zk/a/app/dir/", "zk stat /zk/a/app/dir > seen");
    fleet.assert_all(&[
        ("zk rm -r /zk/a/app/dir/$APP", 1, "ends with a slash"),
        ("zk rm -rf --yes --no-undo /zk/a/app/name /zk/a/app/dir/", 1, "ends with a slash"),
        ("zk rm -r /zk/a/app/dir/ --save slash", 1, "ends with a slash"),
        ("zk rm -rn /zk/a/app/dir/; zk rm /zk/a/app/name; zk ls /zk/a/app/dir/", 0, ""),
        (&format!("{asked}; test -s seen; zk stat /zk/a/app/dir"), 1, "no such node"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn with_force_a_node_that_is_already_gone_is_no_failure() {
    let fleet = Fleet::start().await;
    let other = fleet.servers[0].ensemble().connect();
    let fill = async || {
        let nodes = (0..1500).map(|number| (format!("/app/many/{number:0100}"), ""));
        tree::create_many(&other, nodes, Mode::Persistent).await.unwrap();
    };
    let first = format!("/zk/a/app/many/{:0100}", 0);
    for (options, meanwhile, is_deleted) in [
        ("-r", format!("zk rm {first}"), false),
        ("-rf", format!("zk rm {first}"), true),
        ("-rf", "zk rm -r --yes /zk/a/app/many".into(), true),
        ("-rf --no-undo", "zk rm -r --yes /zk/a/app/many".into(), true),
    ] {
        fleet.ok("zk rm -rf --yes /zk/a/app/many; rm -f out");
        fill().await;
        let asked = while_asking(&format!("rm {options} /zk/a/app/many"), &meanwhile);
        let output = fleet.ok(&format!("{asked}; cat out"));
        assert_eq!(output.contains("done: "), is_deleted, "{options}, {meanwhile}");
        assert_eq!(other.exists("/app/many").await.unwrap().is_none(), is_deleted);
    }
    for _ in 0..3 {
        fill().await;
        fleet.ok("zk rm -rf --yes /zk/a/app/many & zk rm -rf --yes /zk/a/app/many; wait $!");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_does_not_restore_what_another_client_has_deleted() {
    let fleet = Fleet::start().await;
    fleet.ok("zk touch /zk/a/app/dir/consumed");
    let asked =
        while_asking("rm -rf '/zk/*/app/dir' --check false", "zk rm /zk/a/app/dir/consumed");
    fleet.ok(&format!("{asked}; grep 'was rolled back' out"));
    assert_eq!(fleet.ok("zk ls /zk/a/app/dir"), "leaf\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_without_a_timeout_does_not_wait_for_a_dead_cell() {
    let dead = "ZK_TIMEOUT=1s timeout 60 zk --config dead.json";
    Fleet::start().await.assert_all(&[
        (&format!("{dead} lock /zk/a/l -- true"), 1, "/zk/a"),
        (&format!("{dead} queue work /zk/a/q -- true"), 1, "/zk/a"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_local_canary_is_written_first_although_its_cell_is_also_named() {
    let check = "--check 'zk cat /zk/b/app/config >> seen; zk cat /zk/a/app/config >> seen'";
    Fleet::start().await.assert_all(&[
        ("zk set '/zk/{a,b}/app/config' '[1]' --yes", 0, ""),
        (&format!("zk --local-cell b set '/zk/{{local,a,b}}/app/config' '[2]' -y --first local {check}"), 0, ""),
        ("tr -d '\\n' < seen | cut -c1-6 | grep -Fx '[2][1]'", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_terminal_an_undo_advises_only_what_works() {
    Fleet::start().await.assert_all(&[
        ("zk rm -r /zk/a/app/dir; zk undo", 1, "zk undo 1 --yes"),
        ("zk undo 1 --yes", 0, ""),
        ("ZK_JOURNAL=off zk rm /zk/a/app/dir/leaf; zk undo 1", 1, "on a terminal"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_several_cells_overwrites_nothing_that_yes_could_not_know() {
    let edit = "zk edit '/zk/*/app/config' --yes";
    let rival = r#"echo 'zk patch /zk/a/app/config pool=7; sed -i s/1/2/ "$1"' > rival"#;
    let lists =
        r#"zk set /zk/a/app/config '{"l":[1,"a"]}'; zk set /zk/b/app/config '{"l":[1,"b"]}'"#;
    let resume = "$(grep -o -- '--version .*' errors)";
    Fleet::start().await.assert_all(&[
        (&format!("{rival}; VISUAL='sh rival' {edit}"), 1, "another client"),
        ("zk cat /zk/a/app/config | grep 7; zk cat /zk/b/app/config | grep 1", 0, ""),
        (&format!("{lists}; {edit}"), 1, "without --yes"),
        (r#"zk cat /zk/b/app/config | grep -F '[1,"b"]'"#, 0, ""),
        // A rollback raises the version, with which the user must then continue.
        (
            &format!("zk cp /zk/a/app/config /zk/b/app/config; {edit} --check false 2> errors"),
            1,
            "",
        ),
        (&format!("VISUAL=true {edit} {resume}"), 0, "2 set"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_several_cells_keeps_the_other_fields_of_another_client() {
    let edit = "zk edit '/zk/*/app/config' --yes";
    let start = r#"zk set '/zk/*/app/config' '{"p":1,"q":0}' --yes"#;
    let rival =
        |edits| format!(r#"echo 'zk patch /zk/a/app/config {edits}; sed -i s/1/2/ "$1"' > rival"#);
    let result = r#"zk cat /zk/a/app/config | grep '"p":2,"q":7'; zk cat /zk/b/app/config | grep '"p":2,"q":0'"#;
    let resume = "VISUAL=true zk edit '/zk/*/app/config' --yes $(grep -o -- '--version .*' errors)";
    let lists = r#"zk set /zk/a/app/config '{"l":[1]}'; zk set /zk/b/app/config '{"l":[2]}'"#;
    Fleet::start().await.assert_all(&[
        (&format!("{start}; {}; VISUAL='sh rival' {edit}; {result}", rival("q=7")), 0, ""),
        (&format!("{start}; {}; VISUAL='sh rival' {edit} 2> errors", rival("p=5 q=7")), 1, ""),
        (&format!("{resume}; {result}"), 0, ""),
        (&format!("{lists}; {edit}"), 0, "1 set"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_several_cells_keeps_the_comments_of_its_user() {
    let start = r#"zk set -c '/zk/{a,b}/app/env' "$(printf 'p=1\nq=0')" --yes"#;
    let edit = "zk edit '/zk/*/app/env' --yes";
    let fleet = Fleet::start().await;
    for edits in ["q=7", "p=5 q=7"] {
        let rival = format!(
            r#"printf %s 'zk patch /zk/a/app/env {edits}; sed -i "s/p=1/# why\n&/; s/p=1/p=2/" "$1"' > rival"#
        );
        fleet.assert_all(&[
            (&format!("{start}; {rival}; VISUAL='sh rival' {edit} 2> errors"), 1, ""),
            ("grep 'another client' errors", 0, ""),
            (&format!("VISUAL=true {edit} $(grep -o -- '--version .*' errors)"), 0, "2 set"),
        ]);
        assert_eq!(fleet.ok("zk cat /zk/a/app/env").trim(), "# why\np=2\nq=7");
        assert_eq!(fleet.ok("zk cat /zk/b/app/env").trim(), "# why\np=2\nq=0");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_several_cells_replaces_no_array_in_a_very_different_node() {
    let others: String = (0..1001).map(|key| format!(r#","k{key}":0"#)).collect();
    let lists = format!(
        r#"zk set /zk/a/app/config '{{"l":[1,"a"]}}'; zk set /zk/b/app/config '{{"l":[1,"b"]{others}}}'"#
    );
    Fleet::start().await.assert_all(&[
        (&format!("{lists}; zk edit '/zk/*/app/config' --yes"), 1, "without --yes"),
        (r#"zk cat /zk/b/app/config | grep -qF '[1,"b"]'"#, 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_edit_changes_exactly_the_fields_that_its_user_has_changed() {
    let fleet = Fleet::start().await;
    let data = |site, p, q| format!(r#"{{"db":{{"host":"{site}","p":{p}}},"q":{q}}}"#);
    let edit = "zk edit '/zk/*/app/config'";
    let rival = |edits: &str| {
        format!(
            r#"echo 'zk patch /zk/a/app/config {edits}; sed -i s/1/2/g "$1"' > rival; VISUAL='sh rival'"#
        )
    };
    let deny_a = "zk acl set ip:127.0.0.1:a /zk/a/app/config --yes";
    let allow_a = "zk acl set world:anyone:cdrwa /zk/a/app/config --yes";
    let edit_all = "VISUAL='sed -i s/1/2/g'";
    let mut table = Table::default();
    for (first, code, between) in [
        // The first match is another one in the second run.
        (format!("{deny_a}; {edit_all} {edit} --yes"), 1, allow_a),
        (format!("{deny_a}; {edit_all} {edit} --yes --partial"), 3, allow_a),
        // The other client has made one of the edits, too.
        (format!("{} {edit} --yes", rival("db.p=2 q=5")), 1, ":"),
        (format!("{} {edit} --yes", rival("--remove db")), 1, ":"),
    ] {
        fleet.ok(&format!(
            "zk set /zk/a/app/config '{}'; zk set /zk/b/app/config '{}'",
            data("a", 1, 1),
            data("b", 1, 1)
        ));
        let resume = "$(grep -o -- '--version .*' errors)";
        let second = format!("{between}; VISUAL=true {edit} --yes {resume}");
        let codes = [fleet.sh(&format!("{first} 2> errors")).0, fleet.sh(&second).0];
        let stored = ["a", "b"].map(|cell| fleet.ok(&format!("zk cat /zk/{cell}/app/config")));
        let parse = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
        let a = parse(&stored[0]);
        table.check(
            &first,
            (codes, a["db"]["p"].as_u64(), a["db"]["host"] == "b", parse(&stored[1])),
            ([Some(code), Some(0)], Some(2), false, parse(&data("b", 2, 2))),
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_edit_never_takes_other_fields_to_another_cell() {
    let fleet = Fleet::start().await;
    let start = r#"for cell in a b; do zk set -c /zk/$cell/app/n "{\"p\":1,\"site\":\"$cell\"}"; done
        VISUAL='sed -i s/1/2/' zk edit '/zk/*/app/n' -n 2> errors; ! grep 'same data' errors || exit 9
        hint=$(grep -o -- '--version .*' errors); export VISUAL=true"#;
    let mut table = Table::default();
    for (resume, code, message, p) in [
        ("zk edit /zk/b/app/n -y $hint", 2, "braces", 1),
        (
            "VISUAL='sed -i s/1/2/' zk edit /zk/a/app/n -n 2> errors
            zk edit '/zk/*/app/n' -y $(grep -o -- '--version .*' errors)",
            2,
            "without wildcards",
            1,
        ),
        ("zk edit '/zk/{a}/app/n' -y $hint; zk edit '/zk/{b}/app/n' -y $hint", 0, "1 set", 2),
        (
            "zk patch /zk/a/app/n p=5; zk --local-cell a edit '/zk/{local,b}/app/n' -y --from ${hint##* }",
            1,
            "another client",
            1,
        ),
        ("ZK_TIMEOUT= zk --config dead.json edit '/zk/*/app/n' -y --partial $hint", 3, "1 set", 2),
        ("zk rm /zk/a/app/n; zk edit '/zk/*/app/n' -yf $hint", 0, "1 set", 2),
        (
            "mkdir away; mv ${hint##* } away; zk edit '/zk/*/app/n' -y --from away/*",
            1,
            "started from",
            1,
        ),
        (
            "VISUAL='zk patch /zk/a/app/n p=5; :' zk edit '/zk/*/app/n' -y --partial $hint",
            3,
            "1 set",
            2,
        ),
    ] {
        let (found, _, errors) = fleet.sh(&format!("{start}; {resume}"));
        let stored = fleet.ok("zk cat /zk/b/app/n");
        table.check(
            (resume, &errors),
            (found, errors.contains(message), stored.trim()),
            (Some(code), true, &*format!(r#"{{"p":{p},"site":"b"}}"#)),
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_that_was_not_confirmed_resumes_after_the_change_of_another_client() {
    let edit = "zk edit '/zk/*/app/config'";
    let start = r#"zk set '/zk/*/app/config' '{"p":1,"q":0}' --yes"#;
    let rival = r#"echo 'zk patch /zk/a/app/config q=7; sed -i s/1/2/ "$1"' > rival"#;
    Fleet::start().await.assert_all(&[
        (&format!("{start}; {rival}; VISUAL='sh rival' {edit} 2> errors"), 1, ""),
        (&format!("VISUAL=true {edit} --yes $(grep -o -- '--version .*' errors)"), 0, "2 set"),
        (r#"zk cat /zk/a/app/config | grep '"p":2,"q":7'"#, 0, ""),
        (r#"zk cat /zk/b/app/config | grep '"p":2,"q":0'"#, 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_several_cells_replaces_no_object_that_only_another_cell_has() {
    let start =
        r#"zk set /zk/a/app/config '{"x":0}'; zk set /zk/b/app/config '{"x":0,"db":{"host":"b"}}'"#;
    let add = |key| {
        format!(
            r#"echo '{{"x":0,"{key}":{{"p":2}}}}' > new; VISUAL='cp new' zk edit '/zk/*/app/config' --yes"#
        )
    };
    Fleet::start().await.assert_all(&[
        (&format!("{start}; {}", add("db")), 1, "without --yes"),
        (&add("other"), 0, "2 set"),
        ("zk cat /zk/b/app/config | grep host", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_diff_of_nodes_that_only_one_cell_has_claims_no_comparison() {
    let fleet = Fleet::start().await;
    fleet.ok(r#"sed 's/"b"/"global"/' cells.json > global.json; zk touch -p /zk/a/own/x"#);
    fleet.assert_all(&[("zk --config global.json diff -r '/zk/*/own'", 0, "nothing to compare")]);
}
