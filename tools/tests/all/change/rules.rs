//! Runs every subcommand against the rules of `zkcells_change::rules`.

use std::collections::BTreeSet;

use super::subcommands::{Fleet, while_asking};
use crate::support::table::Table;

use Exposure::{Inherits, Refused, Requested};

/// What a command does about `/zk/a/vault`, which only `ip:127.0.0.1` may use.
#[derive(Clone, Copy)]
enum Exposure {
    /// It would open something there, and needs `--allow-public`.
    Refused(&'static str),
    /// It writes there, and all stays private.
    Inherits(&'static str),
    /// It opens something there, because that is what the user has typed.
    Requested(&'static str),
}

/// Each subcommand that writes by a plan, its cases of the first rule, and its commands with an empty `$APP`. An empty
/// list means that the rule does not apply.
const RULES: [(&str, &[Exposure], &[&str]); 23] = [
    (
        "create",
        &[
            Inherits("create -p /zk/a/vault/new/leaf data"),
            Requested("create --acl world:anyone:cdrwa /zk/a/vault/new"),
        ],
        &[],
    ),
    ("touch", &[Inherits("touch -p /zk/a/vault/new/leaf")], &[]),
    ("set", &[Inherits("set -c /zk/a/vault/new data")], &[]),
    ("patch", &[Inherits("patch /zk/a/vault/key pool=2")], &[]),
    ("edit", &[Inherits("edit /zk/a/vault/key")], &[]),
    ("rm", &[], &["rm -r /zk/a/app/dir/$APP"]),
    ("multi", &[Inherits("multi creates")], &[]),
    ("apply", &[Inherits("apply inherits.plan"), Requested("apply public.plan")], &[]),
    ("undo", &[Requested("acl set ip:127.0.0.1:cdrwa /zk/a/vault/key; zk undo")], &[]),
    (
        "cp",
        &[
            Refused("cp /zk/b/app/config /zk/a/vault/new"),
            Refused("cp /zk/b/app/config /zk/a/vault/new/leaf"),
            Refused("cp /zk/b/app/config /zk/b/app/name /zk/a/vault/"),
            Refused("cp -r /zk/b/app /zk/a/vault/new"),
            Refused("cp -r /zk/b/app /zk/a/vault"),
            Inherits("cp --no-acl /zk/b/app/config /zk/a/vault/new"),
            Inherits("cp /zk/b/app/config /zk/a/vault/key"),
            Inherits("cp ops /zk/a/vault/new"),
            Inherits("cp -r files /zk/a/vault/new"),
            Requested("cp -r stated /zk/a/vault/new"),
        ],
        &[],
    ),
    (
        "mv",
        &[
            Refused("mv /zk/a/app/dir /zk/a/vault/new"),
            Refused("mv /zk/b/app/dir /zk/a/vault/"),
            Refused("mv --target-auth digest:ann /zk/b/app/dir /zk/a/vault/new"),
        ],
        &[
            "mv /zk/a/app/$APP /zk/a/old/",
            "mv /zk/a/app/config /zk/a/app/dir/$APP /zk/b/old/",
            "mv --target-auth digest:ann /zk/a/app/$APP /zk/b/old/",
        ],
    ),
    (
        "sync",
        &[
            Refused("sync /zk/b/app /zk/a/vault/new"),
            Refused("sync /zk/b/app/config /zk/a/vault/key"),
            Refused("sync dir.zst /zk/a/vault/new"),
            Inherits("sync dir:files /zk/a/vault/new"),
            Requested("sync dir:stated /zk/a/vault/new"),
        ],
        &["sync /zk/b/app/$APP /zk/a/app/dir", "sync /zk/b/$APP /zk/a/$APP"],
    ),
    (
        "restore",
        &[
            Refused("restore dir.zst /zk/a/vault/new"),
            Refused("restore open.zst"),
            Refused("restore open.zst --only /zk/a/vault/key"),
        ],
        &["restore before.zst --only /zk/a/app/$APP"],
    ),
    ("unzip", &[Inherits("unzip dir.zip /zk/a/vault/new")], &[]),
    (
        "acl set",
        &[Requested("acl set world:anyone:cdrwa /zk/a/vault/key")],
        &["acl set -R world:anyone:ra /zk/a/app/$APP"],
    ),
    (
        "acl add",
        &[Requested("acl add world:anyone:r /zk/a/vault/key")],
        &["acl add -R ip:10.0.0.1:r /zk/a/app/$APP"],
    ),
    ("acl remove", &[], &["acl remove -R ip:10.0.0.2 /zk/a/app/name/$APP"]),
    ("chmod", &[], &["chmod -R n-w /zk/a/app/dir/$APP"]),
    ("dns set", &[Inherits("dns set /zk/a/vault/new 10.0.0.2")], &[]),
    ("dns rm", &[], &[]),
    ("quota set", &[], &["quota set --nodes 50 /zk/a/app/$APP"]),
    ("quota remove", &[], &["quota remove /zk/a/limited/$APP"]),
    // It restarts servers, and writes only below /zkcells.
    ("member restart", &[], &[]),
];

/// The subcommands that write without a plan: recipes, servers for other clients, and tools with their own nodes.
const WITHOUT_PLANS: &str = "lock, elock, qlock, elect, shards, barrier set, barrier unset, queue put, queue work, \
    queue requeue, dns register, cells add, cells rm, member can-stop, member release, load, gateway, test-server";

/// `ui` is here because it uses the executor, whose own tests cover the rules.
const OTHERS: &str = "ls, cat, stat, tree, find, grep, du, sessions, watch, wait, log, diff, backup, zip, acl, acl get, \
    whoami, quota, quota get, who, barrier, barrier wait, queue, queue ls, cells, status, doctor, member, member wait, \
    top, dns, dns ls, dns get, dns lookup, pdns, completion, man, ui";

/// The id of the last change.
const LAST: &str = "$(zk undo --list | awk '/^[0-9]/ && !n++ { print $1 }')";

/// Fails if an unauthenticated client may do anything in the vault.
const IS_PRIVATE: &str = "zk acl get -R /zk/a/vault > acls; ! grep world acls";

async fn fleet_with_vault() -> Fleet {
    let fleet = Fleet::start().await;
    fleet.ok(r#"export ZK_JOURNAL=off; echo ann:word > ann; echo 'create /zk/a/vault/new data' > creates
        mkdir stated; echo new > stated/leaf; echo 'leaf world:anyone:r,ip:127.0.0.1:cdrwa' > stated/zknode.acls
        zk create -p /zk/a/vault/key '{"pool":1}'; zk backup /zk/a/vault -o open.zst
        zk acl set -R ip:127.0.0.1:cdrwa /zk/a/vault --yes; zk backup /zk/a/vault -o vault.zst
        zk backup /zk/b/app -o b.zst"#);
    fleet
}

#[test]
fn each_subcommand_has_a_row() {
    // A test of the parser keeps the reference up to date.
    let reference = concat!(env!("ZKCELLS_REPOSITORY"), "/etc/docs/reference.md");
    let reference = std::fs::read_to_string(reference).unwrap();
    let found: BTreeSet<_> =
        reference.lines().filter_map(|it| it.strip_prefix("### zk ")).collect();
    let others = WITHOUT_PLANS.split(", ").chain(OTHERS.split(", "));
    assert_eq!(found, RULES.iter().map(|(name, ..)| *name).chain(others).collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_subcommand_opens_data_unless_that_is_requested() {
    let fleet = fleet_with_vault().await;
    let mut table = Table::default();
    let mut expect = |script: String, code, message: &str| {
        let (found, _, stderr) = fleet.sh(&script);
        if found != Some(code) || !stderr.contains(message) {
            table.fail(script, (found, stderr), format!("exit code {code} and {message:?}"));
        }
    };
    for case in RULES.iter().flat_map(|(_, cases, _)| *cases) {
        fleet.ok("export ZK_JOURNAL=off
            zk restore vault.zst -y --allow-public; zk restore before.zst -y; zk restore b.zst -y
            zk set -c /zk/a/vault/new data --save inherits.plan
            zk cp /zk/b/app/config /zk/a/vault/new --allow-public --save public.plan");
        let opens = match case {
            Refused(command) => {
                expect(format!("zk {command} --yes"), 1, "--allow-public");
                expect(format!("zk {command} --dry-run"), 3, "--allow-public");
                expect("zk diff vault.zst /zk/a/vault; zk diff b.zst /zk/b/app".into(), 0, "");
                format!("zk {command} --yes --allow-public")
            }
            Inherits(command) => {
                expect(format!("zk {command} --yes; {IS_PRIVATE}"), 0, "");
                continue;
            }
            Requested(command) if command.ends_with("undo") => {
                format!("zk acl add world:anyone:r /zk/a/vault/key; zk {command} {LAST} --yes")
            }
            Requested(command) => format!("zk {command} --yes"),
        };
        expect(format!("{opens}; zk acl get -R /zk/a/vault | grep world"), 0, "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_public_node_returns_to_its_place_and_keeps_it() {
    let fleet = fleet_with_vault().await;
    fleet.ok(
        "zk create --acl world:anyone:cdrwa /zk/a/vault/public; zk backup /zk/a/vault -o mixed.zst",
    );
    let public_cell = r#"sed 's/"root"/"acl": "world", &/g' cells.json > public.json"#;
    fleet.assert_all(&[
        ("zk rm /zk/a/vault/public; zk restore mixed.zst -y; zk stat /zk/a/vault/public", 0, ""),
        (
            &format!("zk rm /zk/a/vault/public; zk undo {LAST} -y; zk stat /zk/a/vault/public"),
            0,
            "",
        ),
        ("zk mv /zk/a/vault/public /zk/a/vault/renamed", 0, ""),
        ("zk mv /zk/a/vault/renamed /zk/a/vault/key/below", 1, "--allow-public"),
        (
            &format!("{public_cell}; zk --config public.json cp /zk/a/app/config /zk/a/vault/new"),
            1,
            "plan the copy with --allow-public",
        ),
        // A tree would lose the ACLs of its private nodes.
        ("zk cp -r /zk/a/app /zk/a/vault/new 2> err || grep -v -e --no-acl err", 0, ""),
        // The parent has become private since the plan was saved.
        (
            "zk cp /zk/b/app/config /zk/a/app/dir/new --save copy.plan
             zk acl set ip:127.0.0.1:cdrwa /zk/a/app/dir; zk apply copy.plan -y",
            1,
            "anyone could read and overwrite",
        ),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parent_that_denies_only_writes_protects_new_nodes() {
    let fleet = fleet_with_vault().await;
    fleet.ok("zk --auth digest:ann create --acl world:anyone:rc,auth::cdrwa /zk/a/notices");
    fleet.assert_all(&[
        (
            "zk --auth digest:ann create /zk/a/notices/a; zk set /zk/a/notices/a new",
            1,
            "permission",
        ),
        ("zk create /zk/a/notices/b; zk set /zk/a/notices/b new", 0, ""),
        ("zk cp /zk/a/app/config /zk/a/notices/c", 1, "or --no-acl"),
        // An unauthenticated client must be able to leave the directory of a recipe.
        ("zk --auth digest:ann queue put /zk/a/notices/q 1; zk queue work --count 1 /zk/a/notices/q -- true", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_variable_never_selects_a_whole_subtree() {
    let fleet = fleet_with_vault().await;
    let commands = RULES.iter().flat_map(|(.., commands)| *commands);
    let scripts: Vec<_> = commands.map(|command| format!("zk {command} --yes")).collect();
    let rows: Vec<_> = scripts.iter().map(|it| (&**it, 1, "ends with a slash")).collect();
    fleet.assert_all(&rows);
    assert!(fleet.is_unchanged());

    let asked = while_asking("mv --yes /zk/a/app/dir/ /zk/a/old/", "zk stat /zk/a/app/dir > seen");
    fleet.assert_all(&[
        ("zk cp -r /zk/a/app/ /zk/a/copy/; zk acl set world:anyone:cdrwa /zk/a/copy/", 0, ""),
        (&format!("{asked}; test -s seen; zk stat /zk/a/old/dir"), 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_option_is_an_error_unless_it_is_data() {
    let fleet = Fleet::start().await;
    fleet.assert_all(&[
        ("zk set /zk/a/app/name new --check \"$EMPTY\"", 2, "--check is empty"),
        ("zk set /zk/a/app/name new --check \"$EMPTY $EMPTY\"", 2, "--check is empty"),
        ("zk set '/zk/*/app/name' new --yes --first \"$EMPTY\"", 2, ""),
        ("zk restore before.zst --yes --only \"$EMPTY\"", 2, "--only is empty"),
        ("zk --server \"$EMPTY\" rm /zk/a/app/name", 2, "--server"),
        ("zk rm /zk/local/app/name --local-cell \"$EMPTY\"", 2, "--local-cell"),
        ("zk find /zk/a/app --data \"$EMPTY\"", 2, "--data is empty"),
        ("ZK_SERVER= zk ls /zk/a/app", 0, ""),
    ]);
    assert!(fleet.is_unchanged());
    fleet.ok("zk set /zk/a/app/dir/leaf ''; zk wait /zk/a/app/dir/leaf --value ''");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_masked_plan_shows_only_the_fields_that_were_typed() {
    let fleet = Fleet::start().await;
    fleet.ok(
        r#"zk create --acl ip:127.0.0.1:cdrwa /zk/a/app/key '{"db": {"hunter2": 71}, "pool": 72}'"#,
    );
    let (_, plan, errors) =
        fleet.sh(r#"zk patch -n /zk/a/app/key 'db:={"swordfish": 73}' pool=74"#);
    assert!(plan.contains("db: ***") && plan.contains("pool: ***"), "{plan}{errors}");
    assert!(!["hunter2", "swordfish", "7"].iter().any(|it| plan.contains(it)), "{plan}");
}
