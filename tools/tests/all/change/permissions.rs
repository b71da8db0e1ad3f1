//! Plans never widen permissions: a new parent lets no client write that may not write its child.

use serde_json::json;
use zkcells::ConnExt as _;
use zkcells_test_server::Server;

use crate::support::command::Workdir;
use crate::support::table::Table;
use crate::support::users::protected;

/// A server, and a directory in which `zk` uses all of it as the cell `nyc`.
struct Site {
    server: Server,
    dir: Workdir,
}

impl Site {
    async fn start() -> Site {
        let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let config = json!({"nyc": {"addrs": server.connect_string(), "root": "/"}});
        let dir = Workdir::new(&config.to_string());
        for user in ["ann", "bob"] {
            std::fs::write(dir.dir.join(user), format!("{user}:secret")).unwrap();
        }
        Site { server, dir }
    }

    #[track_caller]
    fn zk(&self, user: &str, words: &str) {
        let line = format!("--timeout 60s --auth digest:{user} {words}");
        let (code, _, errors) = self.dir.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(code, Some(0), "{line}: {errors}");
    }

    async fn is_protected(&self, path: &str) -> bool {
        let admin = self.server.ensemble().connect_as_superuser();
        admin.acl(path).await.unwrap().0 == protected()
    }
}

const WITH_ACL: &str = "--acl auth::cdrwa,world:anyone:r";

#[tokio::test(flavor = "multi_thread")]
async fn plans_protect_the_parents_of_protected_nodes() {
    let site = Site::start().await;
    site.zk("ann", "touch /zk/nyc/app");
    site.zk("ann", &format!("create {WITH_ACL} /zk/nyc/app/key"));
    site.zk("ann", "backup /zk/nyc/app/key -o saved");
    let commands = [
        ("ann", format!("create -p {WITH_ACL}")),
        ("ann", format!("create -p -s {WITH_ACL}")),
        ("ann", "cp /zk/nyc/app/key".into()),
        ("ann", "cp -r /zk/nyc/app/key".into()),
        ("ann", "sync /zk/nyc/app/key".into()),
        ("ann", "restore saved".into()),
        ("bob", "restore saved".into()),
        ("ann", "mv /zk/nyc/app/key".into()),
    ];
    let mut table = Table::default();
    for (number, (user, command)) in commands.iter().enumerate() {
        site.zk(user, &format!("{command} /zk/nyc/{number}/new/key --yes"));
        for path in [format!("/{number}"), format!("/{number}/new")] {
            table.check((command, user, &path), site.is_protected(&path).await, true);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sources_with_different_acls_share_no_new_parent() {
    let site = Site::start().await;
    site.zk("ann", "touch -p /zk/nyc/app/open");
    site.zk("ann", &format!("create {WITH_ACL} /zk/nyc/app/key"));
    site.zk("ann", &format!("create {WITH_ACL} /zk/nyc/app/same"));
    site.zk("ann", "create --acl auth::cdrwa /zk/nyc/app/secret");
    site.zk("ann", "backup /zk/nyc/app/key /zk/nyc/app/secret -o saved");
    let mut commands = vec![("restore saved /zk/nyc/NEW".to_string(), false)];
    for name in ["cp", "cp -r", "mv"] {
        for first in ["open", "secret", "same"] {
            let command = format!("{name} /zk/nyc/app/{first} /zk/nyc/app/key /zk/nyc/NEW/");
            commands.push((command, first == "same"));
        }
    }
    let admin = site.server.ensemble().connect_as_superuser();
    let mut table = Table::default();
    for (number, (command, is_allowed)) in commands.into_iter().enumerate() {
        let command = command.replace("NEW", &number.to_string());
        let line = format!("--timeout 60s --auth digest:ann {command} --yes");
        let (_, _, errors) = site.dir.run(&Vec::from_iter(line.split(' ')));
        let is_created = admin.exists(format!("/{number}")).await.unwrap().is_some();
        let found = (is_created, errors.contains("ACLs differ"));
        table.check((command, errors), found, (is_allowed, !is_allowed));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_restore_takes_missing_parents_from_the_backup() {
    let site = Site::start().await;
    site.zk("ann", "touch /zk/nyc/app");
    site.zk("ann", &format!("create {WITH_ACL} /zk/nyc/app/vault label"));
    site.zk("ann", "touch /zk/nyc/app/vault/key /zk/nyc/app/vault/other");
    site.zk("ann", "backup /zk/nyc/app -o saved");
    site.zk("ann", "rm -r /zk/nyc/app/vault --yes");
    site.zk("ann", "restore saved --only /zk/nyc/app/vault/key --yes");
    assert!(site.is_protected("/app/vault").await);
    let vault = site.server.ensemble().connect().get("/app/vault").await.unwrap();
    assert_eq!(vault.data, "label");
    assert_eq!(vault.stat.num_children, 1);
}
