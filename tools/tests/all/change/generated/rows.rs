//! The commands from which the generators draw: one row for each subcommand that writes.
//!
//! The words in capitals are filled in by the generator of their column.

use std::collections::BTreeSet;

/// A subcommand that writes. A list is empty if its rule cannot apply.
pub(super) struct Row {
    name: &'static str,
    /// Commands that create nodes or copy data, without stating an ACL.
    pub(super) access: &'static [&'static str],
    /// Changes in the journal, which are stopped midway.
    pub(super) advice: &'static [&'static str],
    /// Commands that change existing nodes, and lose one of their variables.
    pub(super) slips: &'static [&'static str],
}

const ROWS: &[Row] = &[
    Row {
        name: "create",
        access: &["zk create -p NEW value", "zk create -p -s NEW/item- value"],
        advice: &["zk create -s /zk/a/app/queue/job- value"],
        slips: &["zk create DIR/new value"],
    },
    Row {
        name: "touch",
        access: &["zk touch -p NEW"],
        advice: &["zk touch '/zk/*/app/new' --yes"],
        slips: &["zk touch LEAF"],
    },
    Row {
        name: "set",
        access: &["zk set -c NEW value"],
        advice: &["zk set '/zk/*/app/config' '{}' --yes WAVES"],
        slips: &[
            "zk set LEAF {}",
            "zk set -c DIR/new {}",
            "zk cat OTHER_TEXT | zk set FIXED_TEXT -",
        ],
    },
    Row {
        name: "patch",
        access: &[],
        advice: &[
            "zk patch '/zk/*/app/config' hosts.-=db9 --yes WAVES",
            "zk patch '/zk/*/app/config' --remove hosts.0 --yes WAVES",
            "zk patch '/zk/*/app/config' pool=7 --yes WAVES",
        ],
        slips: &["zk patch LEAF pool=7"],
    },
    Row { name: "edit", access: &[], advice: &[], slips: &["zk edit LEAF"] },
    Row {
        name: "rm",
        access: &[],
        advice: &["zk rm -r '/zk/*/app/queue' --yes", "zk rm '/zk/*/app/queue/*' --yes"],
        slips: &["zk rm -r DIR --yes", "zk rm LEAF --yes", "zk rm -rf LEAF OTHER_LEAF --yes"],
    },
    Row {
        name: "multi",
        access: &["echo create CHILD value | zk multi -"],
        advice: &["zk multi operations"],
        slips: &[
            "echo set PLAIN_LEAF {} | zk multi -",
            "zk cat OTHER_TEXT > got || true; echo set FIXED_TEXT --file got | zk multi -",
        ],
    },
    Row {
        name: "apply",
        access: &[
            "zk sync NO_ACL FROM TO --save plan ALLOW; zk apply plan --yes",
            "zk cp -r NO_ACL FROM NEW --save plan ALLOW; zk apply plan --yes",
            "zk set -c NEW value --save plan; zk apply plan --yes",
        ],
        advice: &["zk apply append.plan --yes"],
        slips: &["zk set PLAIN_LEAF {} --save plan; zk apply plan --yes"],
    },
    // The generator of advice also stops the undo of each change.
    Row { name: "undo", access: &[], advice: &[], slips: &[] },
    Row {
        name: "cp",
        access: &[
            "zk cp NO_ACL FROM TO ALLOW",
            "zk cp -r NO_ACL FROM TO ALLOW",
            "zk cp files/x NEW ALLOW",
            "zk cp -r files TO ALLOW",
        ],
        advice: &["zk cp -r /zk/a/app/queue '/zk/*/app/copy' --yes"],
        slips: &[
            "zk cp OTHER_LEAF PLAIN_DIR/ --yes",
            "zk cp OTHER_LEAF INTO --yes",
            "zk cp -r OTHER_DIR INTO --yes",
            "zk cat OTHER_TEXT | zk cp - FIXED_TEXT",
            "zk cat OTHER_TEXT > got || true; zk cp got FIXED_TEXT",
            "zk cat OTHER_TEXT > got || true; zk cp -r got FIXED_TEXT",
        ],
    },
    Row {
        name: "mv",
        access: &["zk mv NO_ACL FROM NEW --yes ALLOW", "zk mv NO_ACL FROM FROM-old --yes ALLOW"],
        advice: &[
            "zk mv /zk/a/app/queue /zk/b/app/moved --yes",
            "zk mv '/zk/a/app/queue/*' /zk/a/app/moved/ --yes",
        ],
        slips: &["zk mv DIR /zk/b/old/ --yes", "zk mv OTHER_LEAF PLAIN_DIR/old --yes"],
    },
    Row {
        name: "sync",
        access: &[
            "zk sync NO_ACL FROM TWIN --yes ALLOW",
            "zk sync NO_ACL FROM TO --yes ALLOW",
            "zk sync dir:files TO --yes ALLOW",
        ],
        advice: &["zk sync /zk/a/app /zk/b/app --yes", "zk sync dir:files '/zk/*/app' --yes"],
        slips: &[
            "zk sync OTHER_DIR DIR --yes",
            "zk sync zk://$A/SHARED zk://$B/SHARED --yes",
            "zk --server $B sync /SHARED /copy --yes",
            "zk sync dir:conf/ENV PLAIN_DIR --prune --yes",
        ],
    },
    Row {
        name: "restore",
        access: &[
            "zk restore NO_ACL saved.zst --only SAVED --yes ALLOW",
            "zk restore NO_ACL saved.zst SAVED_ROOT --yes ALLOW",
            "zk restore NO_ACL saved.zst TO --yes ALLOW",
        ],
        advice: &["zk restore a.zst /zk/b/app --yes"],
        slips: &[
            "zk restore old.zst DRILL --yes",
            "zk restore old.zst --only PLAIN_DIR --yes",
            "zk restore shared.zst --only /SHARED zk://$B/SHARED --yes",
        ],
    },
    Row {
        name: "unzip",
        access: &["zk unzip --no-acl saved.zip NEW ALLOW"],
        advice: &["zk unzip a.zip /zk/b/app/copy --yes"],
        slips: &["zk --server $A unzip old.zip /SHARED --yes"],
    },
    // These state an ACL.
    Row {
        name: "acl set",
        access: &[],
        advice: &["zk acl set -R ip:127.0.0.1:cdrwa '/zk/*/app' --yes"],
        slips: &["zk acl set world:anyone:ra LEAF", "zk acl set -R world:anyone:ra DIR --yes"],
    },
    Row {
        name: "acl add",
        access: &[],
        advice: &["zk acl add -R ip:10.0.0.9:r '/zk/*/app' --yes"],
        slips: &["zk acl add ip:10.0.0.9:r LEAF"],
    },
    Row {
        name: "acl remove",
        access: &[],
        advice: &["zk acl remove -R ip:10.0.0.1 '/zk/*/app' --yes"],
        slips: &["zk acl remove ip:10.0.0.1 LEAF"],
    },
    Row {
        name: "chmod",
        access: &[],
        advice: &["zk chmod -R n-w '/zk/*/app' --yes"],
        slips: &["zk chmod n-w LEAF", "zk chmod -R n-w DIR --yes"],
    },
    Row {
        name: "dns set",
        access: &["zk dns set NEW 10.0.0.2"],
        advice: &["zk dns set '/zk/*/app/name' 10.0.0.2 --yes"],
        slips: &["zk dns set DIR/name 10.0.0.2"],
    },
    Row { name: "dns rm", access: &[], advice: &[], slips: &["zk dns rm EMPTY_DIR/name -f"] },
    // Quotas are stored in open nodes of the servers.
    Row {
        name: "quota set",
        access: &[],
        advice: &[],
        slips: &["zk quota set --nodes 50 /zk/b/limited/SHARED --yes"],
    },
    Row {
        name: "quota remove",
        access: &[],
        advice: &[],
        slips: &["zk quota remove -f /zk/b/limited/SHARED --yes"],
    },
    // Recipes have no plans, and give no advice.
    Row {
        name: "lock",
        access: &["zk lock NEW -- HOLD"],
        advice: &[],
        slips: &["zk lock EMPTY_DIR/lock -- true"],
    },
    Row {
        name: "elect",
        access: &["zk elect NEW -- HOLD"],
        advice: &[],
        slips: &["zk elect EMPTY_DIR/lock -- true"],
    },
    Row {
        name: "dns register",
        access: &["zk dns register NEW 10.0.0.2 -- HOLD"],
        advice: &[],
        slips: &[],
    },
    Row {
        name: "barrier set",
        access: &["zk barrier set NEW"],
        advice: &[],
        slips: &["zk barrier set DIR/gate"],
    },
    Row {
        name: "barrier unset",
        access: &[],
        advice: &[],
        slips: &["zk barrier unset EMPTY_DIR/gate || true"],
    },
    Row {
        name: "queue put",
        access: &["zk queue put NEW value"],
        advice: &[],
        slips: &["zk queue put DIR/jobs 1"],
    },
    Row {
        name: "queue work",
        access: &[],
        advice: &[],
        slips: &["zk queue work --until-empty DIR/jobs -- true"],
    },
];

/// The subcommands that write, but that no generator runs, each with the reason.
const UNGENERATED: [(&str, &str); 6] = [
    ("elock, qlock, load, cells add", "their ACLs come from the same connection as a lock's"),
    ("queue requeue, shards", "they change only the nodes of their own recipe"),
    ("cells rm", "it changes only the configuration"),
    ("member restart, member can-stop, member release", "they write only below /zkcells"),
    ("gateway, test-server", "they pass on the writes of other clients"),
    ("ui", "it is no command; the tests of the web UI show that it passes the same rules"),
];

const READERS: &str = "ls, cat, stat, tree, find, grep, du, sessions, watch, wait, log, diff, backup, zip, acl, \
    acl get, whoami, quota, quota get, who, barrier, barrier wait, queue, queue ls, cells, status, doctor, member, \
    member wait, top, dns, dns ls, dns get, dns lookup, pdns, completion, man";

/// Returns the commands in one column.
pub(super) fn column(of: fn(&Row) -> &'static [&'static str]) -> Vec<&'static str> {
    ROWS.iter().flat_map(of).copied().collect()
}

#[test]
fn each_subcommand_has_a_row() {
    // A test of the parser keeps the reference up to date.
    let reference = concat!(env!("ZKCELLS_REPOSITORY"), "/etc/docs/reference.md");
    let reference = std::fs::read_to_string(reference).unwrap();
    let found: BTreeSet<_> =
        reference.lines().filter_map(|it| it.strip_prefix("### zk ")).collect();
    let ungenerated = UNGENERATED.iter().flat_map(|(names, _)| names.split(", "));
    let listed = ROWS.iter().map(|row| row.name).chain(ungenerated).chain(READERS.split(", "));
    assert_eq!(found, listed.collect());
}
