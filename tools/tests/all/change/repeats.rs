//! A repeated command finishes its work, and does none of it twice.

use super::subcommands::{Fleet, confirmed};

#[tokio::test(flavor = "multi_thread")]
async fn a_second_undo_skips_the_cell_that_the_first_has_finished() {
    let fleet = Fleet::start().await;
    fleet.ok("zk rm '/zk/*/app/dir/leaf' --yes; zk undo --list | awk '/^[0-9]/ && !n++ { print $1 }' > id");
    fleet.assert_all(&[
        ("ZK_TIMEOUT= zk --config dead.json undo $(cat id) --partial --yes", 3, "again"),
        // A worker consumes the restored node.
        ("zk rm /zk/b/app/dir/leaf; zk undo $(cat id) --yes; zk cat /zk/a/app/dir/leaf", 0, ""),
        ("zk cat /zk/b/app/dir/leaf", 1, "no such node"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_edit_runs_its_check_and_reaches_the_remaining_cells() {
    let fleet = Fleet::start().await;
    // The editor turns 1 into 2, and an earlier run has reached only the first cell.
    fleet.ok("zk patch /zk/a/app/config pool=2");
    let edit = "zk edit '/zk/*/app/config' --yes --check";
    fleet.assert_all(&[
        (&format!("{edit} false"), 1, "the check after a has failed"),
        (&format!("{edit} true; zk cat /zk/b/app/config | grep 2"), 0, "opening /zk/b/app/config"),
        (&format!("{edit} false"), 1, "the check after a has failed"),
        ("zk edit /zk/a/app/config --check false", 1, "the check after a has failed"),
        ("zk edit /zk/a/app/config", 0, "the file is unchanged"),
        ("zk set /zk/a/app/dir 2; zk set /zk/b/app/dir 1; zk edit '/zk/*/app/dir' -y", 0, ""),
        ("zk cat /zk/b/app/dir | grep 2", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_patch_says_that_a_cell_is_still_down() {
    let fleet = Fleet::start().await;
    fleet.ok(r#"zk set '/zk/*/app/config' '{"hosts":[]}' --yes"#);
    let patch = "patch '/zk/*/app/config' hosts.-=db3 --yes --partial";
    let in_outage = format!("ZK_TIMEOUT= zk --config dead.json {patch}");
    fleet.assert_all(&[
        (&in_outage, 3, "repeat"),
        (&in_outage, 1, "could not be read and may still need it"),
        (&format!("zk {patch}"), 1, "run it on only /zk/a/app/config, without --first"),
        ("zk patch /zk/a/app/config hosts.-=db3", 0, ""),
        (&format!("zk {patch}"), 1, "no node still needs it"),
    ]);
    assert_eq!(fleet.ok("zk cat '/zk/*/app/config'").matches("db3").count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_withheld_node_does_not_make_its_change_an_earlier_run() {
    let fleet = Fleet::start().await;
    let mv = "zk mv /zk/a/app/dir /zk/a/app/moved";
    let undo = "zk undo $(zk undo --list | awk '/^[0-9]/ && !n++ { print $1 }') --yes";
    fleet.assert_all(&[
        (&format!("{mv}; ZK_JOURNAL=off zk rm /zk/a/app/moved/leaf; {undo}"), 3, "copy is gone"),
        (&format!("{mv}; {undo}"), 0, "rolled back"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_stays_is_not_called_rolled_back() {
    let fleet = Fleet::start().await;
    fleet.ok("zk set /zk/a/app/dir bad");
    fleet.assert_all(&[
        ("zk set /zk/a/app/dir bad --check false", 1, "already there in a, and stays"),
        ("zk set '/zk/*/app/dir' bad -y --check 'test $ZK_CELLS = a'", 1, "there in a, and stays"),
        ("zk set /zk/b/app/dir bad --check false", 1, "was rolled back"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_undo_reports_a_conflict_again_and_finishes_a_move() {
    let last = "zk undo --list | awk '/^[0-9]/ && !n++ { print $1 }' > id";
    let partial = "ZK_TIMEOUT= zk --config dead.json undo $(cat id) --partial --yes";
    let fleet = Fleet::start().await;
    fleet.assert_all(&[
        (&format!("zk mv /zk/b/app/config /zk/a/app/moved --yes; {last}; {partial}"), 3, "again"),
        // A worker may have consumed the copy.
        ("zk cat /zk/b/app/config", 1, "no such node"),
        (
            "zk undo $(cat id) --yes; zk cat /zk/b/app/config; zk cat /zk/a/app/moved",
            1,
            "moved: no such",
        ),
        (
            &format!(
                "zk rm '/zk/*/app/{{config,name}}' --yes; {last}; zk create /zk/b/app/name other"
            ),
            0,
            "",
        ),
        (partial, 3, "again"),
        ("zk rm /zk/b/app/config; zk undo $(cat id) --yes", 3, "skipping 1 edit"),
        ("zk cat /zk/b/app/config", 1, "no such node"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_undo_does_not_restore_a_consumed_node() {
    let last = "zk undo --list | awk '/^[0-9]/ && !n++ { print $1 }' > id";
    let unattended = "zk undo $(cat id) --partial --yes";
    let in_outage =
        format!("export ZK_TIMEOUT=; {}", confirmed("--config dead.json undo $(cat id) --partial"));
    for (change, undo, repair, code) in [
        // Only a conflict is left.
        ("rm '/zk/b/app/{config,name}' --yes", unattended, "zk create /zk/b/app/name other", 3),
        // The cell is unfinished.
        (
            "rm /zk/b/app/config /zk/b/app/dir/leaf",
            unattended,
            "zk acl set world:anyone:ra /zk/b/app/dir",
            0,
        ),
        // The original of a move is back, and its copy is in a cell that is down.
        ("mv /zk/b/app/config /zk/a/app/moved --yes", &in_outage, "true", 3),
    ] {
        let fleet = Fleet::start().await;
        fleet.ok(&format!("zk {change}; {last}; {repair}"));
        fleet.assert_all(&[
            (undo, 3, ""),
            ("zk rm /zk/b/app/config; zk acl set world:anyone:cdrwa /zk/b/app/dir", 0, ""),
            ("zk undo $(cat id) --yes", code, ""),
            ("zk cat /zk/b/app/config", 1, "no such node"),
            ("zk cat /zk/b/app/dir/leaf", 0, ""),
        ]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_ls_takes_wildcards_and_says_why_an_item_was_set_aside() {
    Fleet::start().await.ok(r#"zk queue put /zk/a/q x; zk queue put /zk/b/q y
        zk queue work --max-attempts 1 --until-empty /zk/a/q -- sh -c 'echo $ZK_ITEM > item; exit 1' || test $? = 3
        zk queue ls '/zk/*/q' > list; grep 'set-aside.*/zk/a/q/failed/.*-attempts' list; grep 'ready.*/zk/b/q' list
        zk --json queue ls /zk/a/q | grep '"reason":"attempts"'
        zk queue requeue /zk/a/q $(cat item); zk queue ls /zk/a/q | grep ready"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_undo_restores_what_the_first_has_not_finished() {
    let last = "zk undo --list | awk '/^[0-9]/ && !n++ { print $1 }'";
    let undo = "zk undo $(cat id) --yes";
    Fleet::start().await.assert_all(&[
        // The parent of a conflict is needed again.
        (
            &format!("zk rm -r /zk/b/app/dir; {last} > id; zk create -p /zk/b/app/dir/leaf new"),
            0,
            "",
        ),
        (undo, 3, ""),
        (&format!("zk rm -r /zk/b/app/dir; {undo}; zk cat /zk/b/app/dir/leaf"), 0, ""),
        // The conflict is deleted with the children that the first undo has restored.
        (&format!("zk rm -r /zk/b/app/dir; {last} > id; zk create /zk/b/app/dir new"), 0, ""),
        (undo, 3, ""),
        (&format!("zk rm -r /zk/b/app/dir; {undo}; zk cat /zk/b/app/dir/leaf"), 0, ""),
        // The first undo is undone.
        (
            &format!(
                "zk rm /zk/b/app/config /zk/b/app/name; {last} > id; zk create /zk/b/app/name new"
            ),
            0,
            "",
        ),
        (undo, 3, ""),
        (
            &format!("zk undo $({last}) --yes; zk rm /zk/b/app/name; {undo}"),
            1,
            "to review this plan",
        ),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recursive_acl_change_passes_nodes_that_are_gone_or_lack_the_entry() {
    let change = "acl add -R ip:10.0.0.9:r /zk/a*/app";
    let fleet = Fleet::start().await;
    fleet.ok(&super::subcommands::while_asking(change, "zk rm /zk/a/app/dir/leaf"));
    fleet.ok("zk acl get /zk/a/app/dir | grep 10.0.0.9; zk acl remove ip:10.0.0.9 /zk/a/app
        zk acl remove -R ip:10.0.0.9 /zk/a/app --yes; zk acl get -R /zk/a/app > acls; ! grep 10.0.0.9 acls");
    fleet.assert_all(&[("zk acl remove -R ip:10.0.0.9 /zk/a/app --yes", 1, "lacks an entry")]);
}
