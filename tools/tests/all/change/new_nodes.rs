//! A new node is no more open than its parent, whichever subcommand creates it.

use std::collections::BTreeSet;

use super::subcommands::Fleet;
use crate::support::table::Table;

const USERS: &str =
    "echo ann:a > ann; echo bob:b > bob; echo word > secret; export ZK_AUTH=digest:ann";

/// Commands that create `NEW` and nodes below it, with the options `ACL`. `SHOW` prints the ACLs of all those nodes.
const CREATORS: [&str; 23] = [
    "zk create ACL NEW word; SHOW",
    "zk create ACL -p NEW/a/b word; SHOW",
    "zk create ACL -p -s NEW/item- word; SHOW",
    "zk create ACL -p -e NEW/a > /dev/null & zk wait --timeout 60s NEW/a > /dev/null; SHOW; kill $!",
    "zk touch ACL -p NEW/a; SHOW",
    "zk set ACL -c NEW/a word; SHOW",
    "zk set ACL -c NEW/a word --save saved; zk apply saved --yes; SHOW",
    "printf 'create NEW\\ncreate -s NEW/a- word' | zk multi ACL - > /dev/null; SHOW",
    "zk cp ACL secret NEW/a; SHOW",
    "zk cp ACL -r files NEW/a; SHOW",
    "zk cp ACL --no-acl /zk/b/app/config NEW/a; SHOW",
    "zk cp ACL --no-acl -r /zk/b/app NEW/a; SHOW",
    "zk touch /zk/a/app/moved; zk mv ACL --no-acl /zk/a/app/moved NEW/a --yes; SHOW",
    "zk sync ACL dir:files NEW/a --yes; SHOW",
    "zk restore ACL --no-acl dir.zst NEW/a --yes; SHOW",
    "zk unzip ACL dir.zip NEW; SHOW",
    "zk dns set ACL NEW/a 10.0.0.2; SHOW",
    "zk dns register ACL NEW/a 10.0.0.2 -- SHOW",
    "zk lock ACL NEW/a -- SHOW",
    "zk elect ACL NEW/a -- SHOW",
    "zk elock ACL NEW > /dev/null & zk wait --timeout 60s NEW > /dev/null; SHOW; kill $!",
    "zk barrier set ACL NEW; SHOW",
    "zk queue put ACL NEW/a word; SHOW",
];

/// Runs each creator below `parent`, and checks that all its nodes have the ACL of the node `model`.
fn assert_creators(fleet: &Fleet, parent: &str, options: &str, model: &str) {
    let acls = |output: &str| -> BTreeSet<String> {
        let acls = output.lines().filter_map(|line| line.split_once(r#""acl":"#));
        acls.map(|(_, acl)| acl.trim_end_matches(',').to_owned()).collect()
    };
    let expected = acls(&fleet.ok(&format!("{USERS}; zk acl get --json {model}")));
    assert_eq!(expected.len(), 1);
    let mut table = Table::default();
    for (number, creator) in CREATORS.iter().enumerate() {
        let script = creator.replace("SHOW", "zk acl get -R --json NEW").replace("ACL", options);
        let script = script.replace("NEW", &format!("{parent}/{number}"));
        let (code, output, errors) = fleet.sh(&format!("{USERS}; {script}"));
        table.check((creator, errors), (code, acls(&output)), (Some(0), expected.clone()));
    }
}

async fn fleet_with_vault() -> Fleet {
    let fleet = Fleet::start().await;
    fleet.ok(&format!("{USERS}; zk create --acl auth::cdrwa /zk/a/vault"));
    fleet
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_below_a_private_parent_inherit_its_acl() {
    assert_creators(&fleet_with_vault().await, "/zk/a/vault", "", "/zk/a/vault");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_below_an_open_parent_stay_open() {
    assert_creators(&fleet_with_vault().await, "/zk/a/app", "", "/zk/a/app");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stated_acl_wins() {
    let fleet = fleet_with_vault().await;
    let options = "--acl ip:127.0.0.1:cdrwa";
    fleet.ok(&format!("zk create {options} /zk/a/model"));
    assert_creators(&fleet, "/zk/a/vault", options, "/zk/a/model");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stated_acl_keeps_data_out_of_an_existing_node_with_more_readers() {
    let fleet = fleet_with_vault().await;
    fleet.ok(&format!("{USERS}; mkdir keys; cp secret keys/key; zk set -c /zk/b/keys/key word"));
    let writers = [
        "zk set ACL -c DIR/key word",
        "zk cp ACL secret DIR/key",
        "zk cp ACL --no-acl /zk/b/keys/key DIR/key",
        "zk sync ACL dir:keys DIR --yes",
        "zk sync ACL --no-acl /zk/b/keys DIR --yes",
    ];
    let bob = "digest:bob:2jmj7l5rSw0yVb/vlWAYkK/YBwk=";
    let mut table = Table::default();
    for (existing, code, data) in [
        ("world:anyone:cdrwa", 1, "old"),
        (&format!("auth::cdrwa,{bob}:r"), 1, "old"),
        (&format!("auth::cdrwa,{bob}:w"), 0, "word"),
        ("auth::rw", 0, "word"),
    ] {
        for writer in writers {
            fleet.ok(&format!("{USERS}; zk rm -rf --no-undo /zk/a/app/keys; zk touch /zk/a/app/keys; zk create --acl {existing} /zk/a/app/keys/key old"));
            let writer =
                writer.replace("ACL", "--acl auth::cdrwa").replace("DIR", "/zk/a/app/keys");
            let (found, _, errors) = fleet.sh(&format!("{USERS}; {writer}"));
            let stored = fleet.ok(&format!("{USERS}; zk cat /zk/a/app/keys/key"));
            table.check((existing, writer, errors), (found, stored.trim()), (Some(code), data));
        }
    }
    // The directory restricts this node itself, and a transaction says which nodes are new.
    fleet.ok(&format!(
        "{USERS}; zk rm --no-undo /zk/a/app/keys/key; zk create /zk/a/app/keys/key old
        echo 'set /zk/a/app/keys/key other' | zk multi --acl auth::cdrwa -
        echo 'key ip:127.0.0.1:cdrwa' > keys/zknode.acls; zk sync --acl auth::cdrwa dir:keys /zk/a/app/keys --yes"
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_acl_that_is_known_and_admits_its_creator_is_inherited() {
    let fleet = fleet_with_vault().await;
    fleet.ok(&format!(
        "{USERS}; below() {{ zk create --acl \"$2\" /zk/a/$1; }}
        below own auth::cdrw; below readable auth::cdrwa,world:anyone:r
        below shared auth::cdrw,digest:bob:2jmj7l5rSw0yVb/vlWAYkK/YBwk=:cdrwa; below box world:anyone:c,auth::r; below blind world:anyone:c
        below rotating auth::cdrw,digest:ann:2jmj7l5rSw0yVb/vlWAYkK/YBwk=:cdrw; below keeps auth::crwa
        sed 's|\"root\"|\"acl\":\"world\",&|g' cells.json > world.json"
    ));
    let is_open = "zk acl get /zk/a/vault/$NAME | grep -q world:anyone";
    let rows = [
        ("zk create /zk/a/own/a word; zk cat /zk/a/own/a; ! ZK_AUTH=digest:bob zk cat /zk/a/own/a", 0, "permission denied"),
        ("zk touch /zk/a/readable/a; ZK_AUTH= zk cat /zk/a/readable/a; ! ZK_AUTH= zk set /zk/a/readable/a 1", 0, "permission denied"),
        ("zk create /zk/a/shared/a word", 1, "--acl"),
        ("zk queue put /zk/a/shared/q word", 1, "--acl"),
        ("zk create /zk/a/box/a word", 1, "--acl"),
        ("zk create /zk/a/rotating/a word", 1, "--acl"),
        ("zk lock /zk/a/keeps/l -- true", 1, "--acl"),
        ("zk lock --acl auth::rw /zk/a/app/new/l -- true; zk queue put --acl auth::rw /zk/a/app/q/q 1", 0, ""),
        ("zk touch /zk/a/vault/p --save own; zk apply own --acl auth::r --yes", 2, "already"),
        ("zk create /zk/a/blind/a word --dry-run", 1, "--acl"),
        ("zk create --acl auth::cdrwa /zk/a/blind/a word", 0, ""),
        ("zk create -n /zk/a/vault/a word | grep 'ACL digest:ann:[*]'", 0, ""),
        ("zk create -n -s /zk/a/vault/a word | grep 'ACL digest:ann:[*]'", 0, ""),
        ("zk --config world.json touch /zk/a/vault/w", 1, "state an ACL with --acl"),
        (&format!("NAME=w; zk --config world.json touch --acl world:anyone:cdrwa /zk/a/vault/w; {is_open}"), 0, ""),
        (&format!("NAME=c; zk cp --allow-public /zk/b/app/config /zk/a/vault/c; {is_open}"), 0, ""),
        (&format!("NAME=r/leaf; zk cp -r --allow-public /zk/b/app/dir /zk/a/vault/r; {is_open}"), 0, ""),
        ("zk sync --acl auth::cdrwa /zk/b/app/dir /zk/a/vault/s --yes", 2, "--no-acl"),
        ("zk cp --acl auth::cdrwa /zk/b/app/config /zk/a/vault/s", 2, "--no-acl"),
        ("zk mv --acl auth::cdrwa /zk/b/app/config /zk/a/vault/s", 2, "--no-acl"),
        ("printf 'create --acl auth::cdrwa /zk/a/m\\ncreate /zk/a/m/a' | zk multi -; zk cat /zk/a/m/a; ! ZK_AUTH= zk cat /zk/a/m/a", 0, "permission denied"),
        ("zk touch /zk/a/late; zk touch /zk/a/late/a --save late; zk acl set auth::cdrwa /zk/a/late
          zk apply late --yes; zk cat /zk/a/late/a; ! ZK_AUTH= zk cat /zk/a/late/a", 0, "permission denied"),
    ];
    let scripts = rows.map(|(script, ..)| format!("{USERS}; {script}"));
    let rows =
        rows.iter().zip(&scripts).map(|((_, code, message), script)| (&**script, *code, *message));
    fleet.assert_all(&Vec::from_iter(rows));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_root_of_a_new_cell_follows_a_protected_parent() {
    let fleet = Fleet::start().await;
    let server = fleet.servers[0].address();
    let acl = fleet.ok(&format!(
        "{USERS}; zk create --acl auth::cdrwa /zk/a/zk > /dev/null
        zk --config new.json cells add new {server} --root /zk/new > /dev/null; zk acl get /zk/a/zk/new"
    ));
    assert!(acl.contains("digest:ann") && !acl.contains("world"), "{acl}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_missing_parent_of_a_public_copy_inherits_from_a_private_ancestor() {
    let fleet = fleet_with_vault().await;
    let public = "world:anyone:r,auth::cdrwa";
    fleet.ok(&format!("{USERS}; zk create --acl {public} /zk/a/public word"));
    let mut table = Table::default();
    for (number, copy) in ["cp", "cp -r", "sync --yes"].into_iter().enumerate() {
        for (top, is_parent_public) in [("vault", false), ("app", true)] {
            let parent = format!("/zk/a/{top}/{number}");
            fleet.ok(&format!("{USERS}; zk {copy} --allow-public /zk/a/public {parent}/deep/copy"));
            let is_public = |path: String| fleet.sh(&format!("zk ls {path}")).0 == Some(0);
            let found = ["", "/deep", "/deep/copy"].map(|end| is_public(format!("{parent}{end}")));
            table.check((copy, top), found, [is_parent_public, is_parent_public, true]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_can_create_nothing_in_the_missing_parent_of_a_copy() {
    let fleet = fleet_with_vault().await;
    fleet.ok(&format!(
        r#"{USERS}; sed 's/"root"/"acl":"world","root"/g' cells.json > world.json
        zk create --acl world:anyone:r,auth::cdrwa /zk/a/readable
        zk create --acl world:anyone:rw,auth::cdrwa /zk/a/writable"#
    ));
    for (number, copy) in ["cp", "cp -r"].into_iter().enumerate() {
        for (config, source, top) in
            [("world", "readable", "vault"), ("cells", "writable", "readable")]
        {
            let parent = format!("/zk/a/{top}/{number}");
            fleet.ok(&format!(
                "{USERS}; zk --config {config}.json {copy} --allow-public /zk/a/{source} {parent}/x"
            ));
            fleet.assert_all(&[(&format!("zk create --acl world:anyone:r {parent}/y"), 1, "")]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_missing_parent_of_a_copy_is_closed_whatever_the_acl_above_it() {
    let fleet = fleet_with_vault().await;
    fleet.ok(&format!(
        r#"{USERS}; sed 's/"root"/"acl":"world","root"/g' cells.json > world.json
        zk create --acl auth::cdrw /zk/a/hidden; zk create --acl auth::cdrwa,ip:192.0.2.1:rw /zk/a/mixed"#
    ));
    let mut table = Table::default();
    for (number, copy) in ["cp", "cp -r", "sync --yes", "mv --yes"].into_iter().enumerate() {
        for config in ["cells", "world"] {
            for top in ["hidden", "mixed"] {
                let parent = format!("/zk/a/{top}/{config}{number}");
                fleet.ok(&format!(
                    "{USERS}; zk set -c --acl world:anyone:r,auth::cdrwa /zk/a/public word
                    zk --config {config}.json {copy} --allow-public /zk/a/public {parent}/deep/x"
                ));
                let create = |path| fleet.sh(&format!("zk create --acl world:anyone:r {path}/y")).0;
                let found = [create(parent.clone()), create(format!("{parent}/deep"))];
                table.check((copy, config, top), found, [Some(1); 2]);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_missing_parent_of_a_read_only_copy_belongs_to_the_owner_above() {
    let fleet = fleet_with_vault().await;
    for (number, acl) in ["world:anyone:r", "world:anyone:r,ip:192.0.2.1:cdrwa"].iter().enumerate()
    {
        fleet.ok(&format!(
            "{USERS}; zk create --acl {acl} /zk/a/{number}
            zk cp --allow-public /zk/a/{number} /zk/a/vault/one/x
            zk cp -r --allow-public /zk/a/{number} /zk/a/vault/tree/x
            zk rm -r --yes /zk/a/vault/one /zk/a/vault/tree"
        ));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_plan_writes_to_no_node_with_more_readers_than_the_stated_acl() {
    Fleet::start().await.assert_all(&[
        ("zk set -c /zk/a/app/name [42] --save secret.plan", 0, ""),
        ("zk apply secret.plan --yes --acl ip:127.0.0.1:cdrwa", 1, "more readers"),
        ("zk cat /zk/a/app/name | grep 42", 1, ""),
    ]);
}
