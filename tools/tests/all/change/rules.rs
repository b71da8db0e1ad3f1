//! Runs every subcommand against the rules of `zkcells_change::rules`.

use serde_json::json;
use zkcells::{Acl, Bytes, ConnExt as _, Mode, Perms, Version};
use zkcells_testkit::proxy::Direction;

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
            Refused("restore open.zst /zk/a/vault"),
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

/// The opcode of `setACL`.
const SET_ACL: [u8; 4] = 7_i32.to_be_bytes();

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
            zk restore vault.zst /zk/a/vault -y --allow-public; zk restore before.zst /zk/a/app -y; zk restore b.zst /zk/b/app -y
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
        ("zk rm /zk/a/vault/public; zk restore mixed.zst /zk/a/vault -y; zk stat /zk/a/vault/public", 0, ""),
        (
            &format!("zk rm /zk/a/vault/public; zk undo {LAST} -y; zk stat /zk/a/vault/public"),
            0,
            "",
        ),
        ("zk mv /zk/a/vault/public /zk/a/vault/renamed", 0, ""),
        ("zk mv /zk/a/vault/renamed /zk/a/vault/key/below", 0, ""),
        (
            &format!("{public_cell}; zk --config public.json cp /zk/a/app/config /zk/a/vault/new"),
            1,
            "or accept that with --allow-public",
        ),
        // The private nodes of a tree must not inherit the ACL of the parent.
        ("zk cp -r /zk/a/app /zk/a/vault/new", 1, "--no-acl --acl ENTRIES"),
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
async fn a_protected_directory_with_open_children_can_be_synced_again() {
    let fleet = fleet_with_vault().await;
    let add = |name| format!("zk create --acl world:anyone:cdrwa /zk/a/vault/{name}");
    let sync = "zk sync /zk/a/vault /zk/b/vault";
    fleet.assert_all(&[
        (&format!("{}; {sync} --yes", add("first")), 0, ""),
        (&format!("{}; {sync} --yes", add("second")), 0, ""),
        (&format!("{}; {sync} --save third; zk apply third --yes", add("third")), 0, ""),
        ("zk diff /zk/a/vault /zk/b/vault", 0, ""),
        // A saved verdict holds only while the parent stays as it is.
        (
            "zk cp /zk/a/vault/first /zk/b/vault/copy --save copy
             zk acl set ip:127.0.0.0/8:cdrwa /zk/b/vault; zk apply copy --yes",
            1,
            "has changed since",
        ),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_gives_nothing_to_an_old_password_and_warns_of_unreadable_nodes() {
    let fleet = fleet_with_vault().await;
    fleet.ok("echo ann:new > new; zk --auth digest:ann create --acl auth::cdrwa /zk/a/app/key 1
        zk --auth digest:ann backup /zk/a/app/key -o key.zst
        zk --auth digest:ann acl set --password-file new digest:ann:cdrwa /zk/a/app/key");
    let restore = "zk --auth digest:new restore key.zst";
    fleet.assert_all(&[
        (&format!("{restore} /zk/a/app/key --yes"), 1, "digest:ann could read"),
        (&format!("{restore} /zk/a/app/old --yes"), 0, "you cannot read 1 new node"),
        (
            "zk --auth digest:ann restore key.zst /zk/a/app/own --yes 2>&1 | grep 'cannot read'",
            1,
            "",
        ),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_auth_entry_that_is_stored_already_is_not_written_again() {
    let fleet = fleet_with_vault().await;
    let users = "echo bob:word > bob; export ZK_AUTH=digest:ann";
    let acls =
        || fleet.ok(&format!("{users}; zk acl get -R /zk/a/app; zk stat /zk/a/app/dir/leaf"));
    fleet.ok(&format!("{users}; zk acl set -R auth::cdrwa /zk/a/app --yes"));
    let first = acls();
    fleet.ok(&format!("{users}; zk acl set -R auth::cdrwa /zk/a/app --yes; zk acl add -R auth::cdrwa /zk/a/app --yes"));
    assert_eq!(acls(), first);
    let both = fleet.ok(&format!(
        "{users},digest:bob; zk acl add auth::cdrwa /zk/a/app --yes; zk acl get /zk/a/app"
    ));
    assert_eq!(
        [both.matches("digest:ann").count(), both.matches("digest:bob").count()],
        [1, 1],
        "{both}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recursive_acl_change_follows_nodes_that_move() {
    let fleet = Fleet::start().await;
    let moves = "ZK_JOURNAL=off zk mv /zk/a/app/dir/leaf /zk/a/app/dir/moved";
    // A wildcard for the cell makes each round ask, and the second answer is typed ahead.
    let asked = while_asking("acl add -R ip:10.0.0.9:r /zk/a*/app", moves)
        .replace("echo y", "echo y; echo y");
    fleet.ok(&format!("{asked}; zk acl get /zk/a/app/dir/moved | grep 10.0.0.9"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recursive_acl_change_says_so_if_it_cannot_look_for_moved_nodes() {
    let fleet = Fleet::start().await;
    let hand_over = "acl set -R ip:10.0.0.9:cdrwa /zk/a*/app/dir";
    fleet.ok(&while_asking(hand_over, "ZK_JOURNAL=off zk rm /zk/a/app/dir/leaf"));
    let output = fleet.ok("cat out");
    assert!(output.contains("as a user who can read") && !output.contains("denied"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_without_acls_gives_the_user_of_its_cell_nothing_below_a_private_parent() {
    let fleet = fleet_with_vault().await;
    let auth = json!([{"scheme": "digest", "file": "app"}]);
    let cell =
        json!({"addrs": fleet.servers[0].address(), "root": "/", "acl": "creator", "auth": auth});
    fleet.ok(&format!(
        "echo app:word > app; echo '{}' > creator.json; export ZK_AUTH=digest:ann
        zk create -p --acl auth::cdrwa /zk/a/app/ann/key secret; zk acl set auth::cdrwa /zk/a/app/ann",
        json!({"a": cell})
    ));
    let zk = "zk --config creator.json --auth digest:ann";
    let ann = format!("digest:{}", Acl::digest(Perms::ALL, "ann", "word").id);
    let copy = "--no-acl /zk/a/app/ann/key /zk/a/app/ann/new";
    fleet.assert_all(&[
        (&format!("{zk} cp {copy}"), 1, "digest:app could read"),
        (&format!("{zk} mv {copy}"), 1, "digest:app could read"),
        (&format!("{zk} cp {copy} --acl {ann}:cdrwa"), 0, ""),
        ("zk --config creator.json cat /zk/a/app/ann/new", 1, "permission denied"),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recursive_acl_change_says_so_if_nodes_keep_moving() {
    let fleet = Fleet::start().await;
    let ensemble = fleet.servers[0].ensemble().clone();
    // A worker moves the item whenever its ACL is about to be set.
    fleet.proxy.rewrite(move || {
        let worker = ensemble.connect();
        move |direction, frame: Bytes| {
            let item =
                String::from_utf8_lossy(&frame).split_once("/app/dir/leaf").map(|(_, rest)| {
                    format!(
                        "/app/dir/leaf{}",
                        "+".repeat(rest.bytes().take_while(|it| *it == b'+').count())
                    )
                });
            if let Some(item) =
                item.filter(|_| direction == Direction::ToServer && frame[4..8] == SET_ACL)
            {
                drop(worker.delete(&item, Version::Any).start());
                drop(worker.create(format!("{item}+"), "", Mode::Persistent).start());
            }
            Some(frame)
        }
    });
    let change = "zk --config slow.json acl add -R ip:10.0.0.9:r /zk/a/app";
    fleet.assert_all(&[(change, 3, "keep appearing"), ("zk cat '/zk/a/app/dir/leaf+++'", 0, "")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_source_empties_no_standby() {
    let fleet = Fleet::start().await;
    fleet
        .ok("zk rm -r --force-top /zk/b/app; zk touch /zk/b/app; zk backup /zk/b/app -o wiped.zst");
    fleet.assert_all(&[
        ("zk sync /zk/b/app /zk/a/app --yes", 1, "--allow-empty"),
        ("zk restore wiped.zst /zk/a/app --yes", 1, "--allow-empty"),
        ("zk sync /zk/b/app /zk/a/app --yes --keep", 0, ""),
    ]);
    assert!(fleet.is_unchanged());
    assert_eq!(fleet.ok("zk sync /zk/b/app /zk/a/app --yes --allow-empty; zk ls /zk/a/app"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_may_be_empty_by_accident_has_a_deliberate_spelling() {
    let fleet = Fleet::start().await;
    let [a, b] = fleet.servers.each_ref().map(|it| it.address());
    fleet.ok("zk set /zk/b/app/dir/leaf other; zk set /zk/b/app/dir top");
    fleet.assert_all(&[
        ("zk set /zk/a/app/dir/leaf - < /dev/null", 1, "the input is empty"),
        ("zk restore before.zst --yes", 2, "add --only /zk/a/app"),
        ("zk cp /zk/b/app/dir/leaf /zk/a/app/dir//", 1, "ends with a slash"),
        (&format!("zk sync zk://{b}/ zk://{a}/ --yes"), 1, "write zk://HOST without"),
        (
            &format!("zk --server {a} unzip dir.zip /zk/b/; zk --server {a} rm -r /zk --force-top"),
            0,
            "",
        ),
        ("zk sync dir:files/ /zk/a/app --prune --yes", 1, "remove the slash"),
        ("zk unzip dir.zip / --yes", 1, "add --force-top"),
    ]);
    assert!(fleet.is_unchanged());
    fleet.assert_all(&[
        ("zk set -c /zk/a/app/new/ - < /dev/null; zk set /zk/a/app/new - < /dev/null", 0, ""),
        ("zk create -s /zk/a/app/dir/ 1; zk sync dir:files/ /zk/a/app/dir --yes", 0, ""),
        (&format!("zk --server {a} set / top"), 0, ""),
        ("zk unzip dir.zip / --yes --force-top; zk cat /zk/b/app/dir/leaf | grep data", 0, ""),
        (
            &format!("zk sync zk://{b} zk://{a} --yes; zk diff --no-counters /zk/a/app /zk/b/app"),
            0,
            "",
        ),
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
