//! The steps of etc/docs/credentials.md rotate each kind of credential while old and new processes run together.

use serde_json::{Value, json};
use zkcells::{Cells, ConnExt as _, ErrorKind, MetaConn, Mode, Version};
use zkcells_testkit::cells::fresh_root;

use crate::support::command::Workdir;
use crate::support::secured::{PASSWORD, Secured};

/// The settings of a cell before, during and after a rotation, and the `zk acl` commands between them.
struct Rotation {
    old: Value,
    /// Step 1: new nodes admit both identities.
    prepared: Value,
    /// Step 2, with the settings of step 1.
    add: &'static str,
    /// Step 3: the processes use the new identity.
    switched: Value,
    /// Step 4: new nodes admit only the new identity.
    new: Value,
    /// How a denial names the old identity.
    old_identity: &'static str,
}

fn rotations(server: &Secured) -> [Rotation; 3] {
    let login = |scheme: &str, name: &str, secret: &str| {
        std::fs::write(server.file(name), secret).unwrap();
        json!({"scheme": scheme, "file": server.file(name)})
    };
    let cell = |auth: Value, acl: Value| json!({"tls": {"ca": server.file("ca.pem")}, "auth": auth, "acl": acl});
    let creator = || json!("creator");
    let [app, app2] =
        [("app", "app:old"), ("app2", "app2:new")].map(|(name, it)| login("digest", name, it));
    let alice = login("sasl", "alice", &format!("alice:{PASSWORD}"));
    let alice2 = login("sasl", "alice2", &format!("alice2:{PASSWORD}2"));
    let users = || json!(["sasl:alice:cdrwa", "sasl:alice2:cdrwa"]);
    let subjects = || json!(["x509:CN=app,O=example:cdrwa", "x509:CN=app2,O=example:cdrwa"]);
    server.authority().issue_for("old", "app");
    server.authority().issue_for("new", "app2");
    [
        Rotation {
            old: cell(json!([app]), creator()),
            prepared: cell(json!([app, app2]), creator()),
            add: "set -R auth::cdrwa",
            switched: cell(json!([app2]), creator()),
            new: cell(json!([app2]), creator()),
            old_identity: "digest:app;",
        },
        Rotation {
            old: cell(json!([alice]), creator()),
            prepared: cell(json!([alice]), users()),
            add: "add -R sasl:alice2:cdrwa",
            switched: cell(json!([alice2]), users()),
            new: cell(json!([alice2]), creator()),
            old_identity: "sasl:alice;",
        },
        Rotation {
            old: with_certificate(server, "old", creator()),
            prepared: with_certificate(server, "old", subjects()),
            add: "add -R x509:CN=app2,O=example:cdrwa",
            switched: with_certificate(server, "new", subjects()),
            new: with_certificate(server, "new", creator()),
            old_identity: "x509:CN=app,O=example;",
        },
    ]
}

fn with_certificate(server: &Secured, name: &str, acl: Value) -> Value {
    let file = |extension| server.file(&format!("{name}.{extension}"));
    json!({"tls": {"ca": server.file("ca.pem"), "cert": file("pem"), "key": file("key")}, "acl": acl})
}

fn config(address: &str, cell: &Value) -> String {
    let mut cell = cell.clone();
    cell["addrs"] = address.into();
    cell["root"] = "/".into();
    json!({ "nyc": cell }).to_string()
}

fn process(address: &str, cell: &Value) -> MetaConn {
    MetaConn::new(
        Cells::builder().config_json(config(address, cell)).local_cell("nyc").build().unwrap(),
    )
}

/// Each process creates a node, and then reads and writes all nodes.
async fn work_together(processes: [&MetaConn; 2], top: &str) -> zkcells::Result<()> {
    for conn in processes {
        conn.create(format!("{top}/node-"), "", Mode::PersistentSequential).await?;
    }
    for conn in processes {
        for name in conn.children(top).await?.names {
            conn.get(format!("{top}/{name}")).await?;
            conn.set(format!("{top}/{name}"), "data", Version::Any).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_identity_replaces_the_old_one_without_an_outage() {
    let server = Secured::start(&["127.0.0.1"], 2100, "want").await;
    let address = server.address.to_string();
    for rotation in rotations(&server) {
        let top = format!("/zk/nyc/{}", fresh_root());
        let acl = |cell: &Value, command: &str| {
            let line = format!("--local-cell nyc --timeout 60s acl {command} {top} --yes");
            let (code, _, errors) =
                Workdir::new(&config(&address, cell)).run(&Vec::from_iter(line.split(' ')));
            assert_eq!(code, Some(0), "{line}: {errors}");
        };
        let [old, prepared, switched, new] =
            [&rotation.old, &rotation.prepared, &rotation.switched, &rotation.new]
                .map(|it| process(&address, it));
        old.create(&top, "", Mode::Persistent).await.unwrap();
        let control = work_together([&old, &new], &top).await.unwrap_err();
        assert_eq!(control.kind(), ErrorKind::NoAuth, "{control}");

        work_together([&old, &prepared], &top).await.unwrap();
        acl(&rotation.prepared, rotation.add);
        work_together([&prepared, &switched], &top).await.unwrap();
        work_together([&switched, &new], &top).await.unwrap();
        acl(&rotation.new, "set -R auth::cdrwa");
        work_together([&new, &new], &top).await.unwrap();
        let denial = old.get(&top).await.unwrap_err().to_string();
        assert!(denial.contains(rotation.old_identity) && denial.contains("zk whoami"), "{denial}");

        // The same settings work in memory, and keep nodes private there.
        for cell in [&rotation.old, &rotation.prepared] {
            let conn = process("memory:", cell);
            conn.create("/zk/nyc/private", "", Mode::Persistent).await.unwrap();
            let (acl, _) = conn.acl("/zk/nyc/private").await.unwrap();
            let identity = rotation.old_identity.trim_end_matches(';');
            assert!(acl[0].notation().starts_with(identity), "{acl:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_with_the_same_subject_needs_no_change_of_acls() {
    let server = Secured::shared().await;
    let top = format!("/zk/nyc/{}", fresh_root());
    let cell = with_certificate(server, "renewed", json!("creator"));
    server.authority().issue_for("renewed", "app");
    let old = process(&server.address.to_string(), &cell);
    old.create(&top, "", Mode::Persistent).await.unwrap();
    server.authority().issue_for("renewed", "app");
    work_together([&old, &process(&server.address.to_string(), &cell)], &top).await.unwrap();
}
