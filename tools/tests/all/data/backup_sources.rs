//! Backups and copies of chroots, whole ensembles and cells behind a gateway, and what a backup records about itself.

use std::sync::Arc;
use std::sync::OnceLock;

use serde_json::{Value, json};
use tokio::runtime::Runtime;
use zkcells::conn::plumbing::{Op, Reply};
use zkcells::{Cells, Intercept, MemoryEnsemble, MetaConn, Pending, Stat, tree};
use zkcells_data::archive::{Cut, CutOptions};
use zkcells_data::sources::{Consistency, Source as _, Subtree};
use zkcells_server::Gateway;
use zkcells_test_server::Server;

use crate::support::command::Workdir;

const TREE: &str = r#"{"/cfg/kafka/hosts": "k", "/cfg/zookeeper/config": "z", "/cfg/zkcells/hosts": "c",
    "/foreign/a": "", "/empty": ""}"#;

/// A server with `TREE`, and a gateway to it. The cell `nyc` is its chroot `/cfg`, and `all` is all of it.
struct Site {
    dir: Workdir,
    server: Server,
    cells: Cells,
    /// Starts at its first use.
    gateway: OnceLock<Gateway>,
    runtime: Runtime,
}

impl Site {
    fn new() -> Site {
        let runtime = Runtime::new().unwrap();
        let options = Server::memory().with_tree(TREE).unwrap();
        let server = runtime.block_on(options.bind("127.0.0.1:0")).unwrap();
        let config = json!({
            "nyc": {"addrs": format!("{}/cfg", server.address()), "root": "/"},
            "all": {"addrs": server.address(), "root": "/"},
            "sjc": "memory:",
        });
        let cells = Cells::builder().config_json(config.to_string()).local_cell("nyc");
        let dir = Workdir::new(&config.to_string());
        Site { dir, server, cells: cells.build().unwrap(), gateway: OnceLock::new(), runtime }
    }

    fn gateway(&self) -> &Gateway {
        let starting = Gateway::builder(self.cells.clone()).bind("127.0.0.1:0");
        self.gateway.get_or_init(|| self.runtime.block_on(starting).unwrap())
    }

    /// Runs `zk` with the addresses for `HOST` and `GATEWAY`, checks its exit code, and returns all its output.
    #[track_caller]
    fn zk(&self, line: &str, expected: i32) -> String {
        let host = self.server.address().to_string();
        let mut line = line.replace("HOST", &host);
        if line.contains("GATEWAY") {
            line = line.replace("GATEWAY", &self.gateway().address().to_string());
        }
        let (code, output, errors) = self.dir.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(code, Some(expected), "{line}: {output}{errors}");
        (output + &errors).replace(&host, "HOST")
    }

    /// Creates `/zk/sjc/kafka` in the gateway's memory, and returns the connection that did.
    fn fill_sjc(&self) -> MetaConn {
        let _runtime = self.runtime.enter();
        let conn = MetaConn::new(self.cells.clone());
        self.runtime.block_on(tree::ensure_path(&conn, "/zk/sjc/kafka")).unwrap();
        conn
    }

    /// Replaces the configuration of the command, but not of the gateway.
    fn configure(&self, config: Value) {
        let config = config.to_string().replace("HOST", &self.server.address().to_string());
        std::fs::write(self.dir.dir.join("cells.json"), config).unwrap();
    }

    /// Configures the cell `a` as `entry`, and the cell `nyc` as the node `/cfg`.
    fn configure_a(&self, entry: Value) {
        self.configure(json!({"a": entry, "nyc": {"addrs": "HOST", "root": "/cfg"}}));
    }

    #[track_caller]
    fn backup(&self, args: &str) -> String {
        self.zk(&format!("backup --format jsonl -o - {args}"), 0)
    }
}

fn header(backup: &str) -> Value {
    serde_json::from_str(backup.lines().next().unwrap()).unwrap()
}

#[test]
fn reserved_names_are_ordinary_nodes_below_a_chroot() {
    let site = Site::new();
    for args in ["--server HOST/cfg /", "/zk/nyc", "--server GATEWAY/zk/nyc /"] {
        assert!(site.backup(args).contains("backup: 7 saved"), "{args}");
    }
    site.zk("--server HOST/cfg backup / -o cfg", 0);
    site.zk("--server HOST/cfg set /zookeeper/config new", 0);
    assert!(site.zk("--server HOST/cfg diff cfg /", 3).contains("~ /zookeeper/config"));
    assert!(site.backup("--offline cfg /").contains("backup: 7 saved"));
    assert!(site.zk("--server HOST/empty restore cfg / --yes", 0).contains("6 created"));
    site.zk("--server HOST/cfg mv /zookeeper /moved --yes", 0);
}

#[test]
fn the_nodes_of_servers_are_left_out() {
    let site = Site::new();
    for args in ["zk://HOST/", "/zk/all", "--server GATEWAY /zk/all"] {
        assert!(!site.backup(args).contains("/zookeeper/quota"), "{args}");
    }
}

#[test]
fn a_node_whose_name_the_target_reserves_is_reported() {
    let site = Site::new();
    site.zk("--server HOST/cfg backup / -o cfg", 0);
    assert!(site.zk("restore cfg zk://memory:/ --keep --yes --partial", 3).contains("/zookeeper"));
    assert!(site.zk("restore cfg / --data-dir data", 1).contains("/zookeeper"));
    site.zk("restore cfg zk://memory:/ --keep --yes --exclude zookeeper --exclude zkcells", 0);
}

#[test]
fn a_chroot_replaces_no_whole_ensemble() {
    let site = Site::new();
    site.zk("--server HOST/cfg backup / --exclude zookeeper --exclude zkcells -o cfg", 0);
    site.zk("backup /zk/nyc -o cell", 0);
    for line in
        ["restore cfg zk://HOST/", "restore cell /zk/all", "--server HOST/cfg sync / zk://memory:/"]
    {
        assert!(site.zk(line, 2).contains("--force-top"), "{line}");
    }
    assert!(site.zk("restore cfg zk://HOST --force-top", 1).contains("delete  /foreign"));
    site.zk("backup zk://HOST/ -o whole", 0);
    site.zk("--offline whole backup / -o again", 0);
    site.zk("restore again zk://memory:/ --yes", 0);
}

#[test]
fn saved_paths_are_no_default_target_below_another_chroot() {
    let site = Site::new();
    site.zk("--server HOST/cfg backup /kafka -o kafka", 0);
    assert!(site.zk("--server HOST restore kafka --yes", 2).contains("/cfg/kafka"));
    site.zk("--server HOST/cfg restore kafka --only /kafka --yes", 0);
    site.zk("--server HOST restore kafka /kafka --yes", 0);
}

#[test]
fn a_plan_shows_where_and_when_its_backup_was_made_and_what_it_lacks() {
    let site = Site::new();
    site.zk("backup /zk/nyc/kafka --no-acl --exclude hosts -o kafka", 0);
    let plan = site.zk("restore kafka --no-acl", 0);
    assert!(plan.contains("backup of HOST/cfg/kafka, made 2"), "{plan}");
    assert!(plan.contains("without ACLs and /zk/nyc/kafka/hosts"), "{plan}");
}

#[test]
fn a_backup_without_acls_is_used_only_with_consent() {
    let site = Site::new();
    site.zk("--server HOST backup /foreign --no-acl -o bare", 0);
    for line in [
        "restore bare /zk/nyc/a --yes",
        "sync bare /zk/nyc/b --yes",
        "diff bare zk://HOST/foreign",
        "--offline bare cp -r /foreign zk://HOST/c",
        "--offline bare cp /foreign/a zk://HOST/d",
        "--offline bare cp -r /foreign directory",
        "--offline bare cp /foreign/a file",
    ] {
        assert!(site.zk(line, 1).contains("--no-acl"), "{line}");
        site.zk(&format!("{line} --no-acl"), 0);
    }
    assert!(site.zk("test-server --port 0 --tree bare -- true", 0).contains("no ACLs"));
}

#[test]
fn each_cell_behind_a_gateway_has_its_own_zxid() {
    let site = Site::new();
    site.fill_sjc();
    for (server, top) in [("GATEWAY", "/zk"), ("GATEWAY/zk", "")] {
        let zxids = |cells: &str| {
            header(&site.backup(&format!("--server {server} {top}/{cells}/kafka")))["zxids"].take()
        };
        assert_eq!(zxids("{nyc,sjc}"), json!([zxids("nyc")[0], zxids("sjc")[0]]));
    }
    for args in ["--server GATEWAY /zk", "--server GATEWAY /"] {
        assert_eq!(header(&site.backup(args))["zxids"].as_array().unwrap().len(), 3);
    }
}

/// Returns the consistency of a cut of `/`, whose `/zk` has a blank stat. The connection claims to have `cell_list`.
async fn cut_with_blank_zk(cell_list: Option<&'static str>) -> Consistency {
    let ensemble = MemoryEnsemble::from_json(r#"{"/zk/a": "", "/zk/b": "", "/zz": ""}"#).unwrap();
    let conn = Intercept::new(Arc::new(ensemble.connect())).on(move |request| match request.op {
        Op::Exists(_) if request.path == "/zk" => {
            let stat = Stat { num_children: 2, ..Stat::default() };
            Some(Pending::ready(Ok(Reply::Exists(Some(stat), None))))
        }
        Op::Namespace => {
            let cell_list = cell_list.map(|path| path.parse().unwrap());
            Some(Pending::ready(Ok(Reply::Namespace { cell_list, local_cell: None })))
        }
        _ => None,
    });
    let live = Subtree::at(&*conn, "/").unwrap();
    Cut::take(&live, CutOptions::default(), || {}).await.unwrap().consistency()
}

#[tokio::test]
async fn a_real_node_with_a_blank_stat_is_no_list_of_cells() {
    let found = cut_with_blank_zk(None).await;
    assert!(matches!(&found, Consistency::At(zxids) if zxids[0].0 == "/"), "{found:?}");
}

#[tokio::test]
async fn a_tree_with_unwatched_nodes_has_no_cut() {
    let found = cut_with_blank_zk(Some("/zk")).await;
    assert!(matches!(found, Consistency::Inconsistent(_)), "{found:?}");
}

#[test]
fn the_list_of_cells_becomes_an_ordinary_node_on_new_servers() {
    let site = Site::new();
    site.configure(json!({"nyc": "HOST", "sjc": "HOST"}));
    site.zk("create /zk/nyc", 0);
    site.zk("create /zk/sjc", 0);
    site.zk("backup /zk -o all", 0);
    assert!(site.zk("restore all --data-dir data", 0).contains("open to all clients: / /zk\n"));
    let saved = site.backup("--offline data /zk");
    assert!(!saved.contains(r#""stat":[0,"#) && !saved.contains(r#""acl""#), "{saved}");
    let zk = env!("CARGO_BIN_EXE_zk");
    site.zk(&format!("test-server --port 0 --tree all -- {zk} create /zk/new"), 0);
}

#[test]
fn a_target_with_the_nodes_of_servers_counts_as_an_ensemble_whatever_their_zxids() {
    let site = Site::new();
    site.zk("--server HOST create /cfg/zookeeper/quota", 0);
    site.zk("--server HOST/foreign backup / -o foreign", 0);
    assert!(site.zk("--server HOST/cfg restore foreign / --yes", 2).contains("--force-top"));
    site.zk("--server HOST/cfg backup / -o own", 0);
    site.zk("--server HOST/cfg restore own --only / --yes", 0);
}

#[test]
fn a_cell_that_loses_its_root_behind_a_gateway_makes_backups_partial() {
    let site = Site::new();
    let conn = site.fill_sjc();
    site.zk("--server GATEWAY backup /zk -o all", 0);
    site.runtime.block_on(async { tree::remove_all(&conn, "/zk/sjc").await.unwrap() });
    for path in ["/zk", "/", "/zk/*", "/zk/*/kafka"] {
        let printed = site.zk(&format!("--server GATEWAY backup {path} -o all"), 3);
        assert!(
            printed.contains("backup /zk/sjc") && printed.contains("root is missing"),
            "{printed}"
        );
        site.zk("--offline all stat /zk/sjc/kafka", 0);
    }
}

#[test]
fn a_backup_records_an_unusable_cell_and_its_restore_skips_that_cell() {
    let site = Site::new();
    std::fs::write(site.dir.dir.join("empty.json"), "{}").unwrap();
    for entry in ["127.0.0.1:1", "HOST", "memory:empty.json"] {
        site.configure_a(json!(entry));
        for path in ["/zk", "/zk/*/kafka", "/zk/*/k*"] {
            let printed = site.zk(&format!("backup {path} -o part"), 3);
            assert_eq!(printed.matches("backup /zk/a").count(), 1, "{printed}");
            site.zk("set /zk/nyc/kafka/hosts changed", 0);
            let target = if path == "/zk" { "--only /zk" } else { "/ --force-top" };
            let restore = format!("restore part {target} --yes --partial");
            assert!(site.zk(&restore, 3).contains("the backup is partial"));
            assert_eq!(site.zk("cat /zk/nyc/kafka/hosts", 0), "k");
            std::fs::remove_file(site.dir.dir.join("part")).unwrap();
        }
    }
    site.zk("backup /zk/{nyc,typo}/kafka -o part", 1);
}

#[test]
fn a_backup_of_all_cells_is_not_restored_below_one_of_its_nodes() {
    let site = Site::new();
    site.configure_a(json!({"addrs": "HOST", "root": "/foreign"}));
    site.zk("backup /zk -o all", 0);
    for target in ["/zk/nyc/kafka", "/zk/nyc/kafka --keep", "/zk/nyc/kaf*", "/zk/local/kafka"] {
        let refusal = site.zk(&format!("restore all {target}"), 2);
        assert!(refusal.contains("--only /zk/nyc/kafka"), "{target}: {refusal}");
    }
    site.zk("restore all --only /zk/nyc/kafka --yes", 0);
}

#[test]
fn a_backup_is_not_restored_below_a_node_that_it_could_not_read() {
    let site = Site::new();
    site.configure_a(json!("127.0.0.1:1"));
    site.zk("backup /zk -o part", 3);
    site.configure_a(json!({"addrs": "HOST", "root": "/foreign"}));
    assert!(site.zk("restore part /zk/a/a --partial --yes", 2).contains("--only /zk/a/a"));
}

#[test]
fn no_backup_replaces_one_of_its_parts_without_force() {
    let site = Site::new();
    site.configure_a(json!({"addrs": "HOST", "root": "/foreign"}));
    for (saved, target, only) in [
        ("/zk", "/zk/nyc/new", "/zk/nyc/new"),
        ("/zk/nyc", "/zk/nyc/kafka", "/zk/nyc/kafka"),
        ("/zk/local", "/zk/nyc/kafka", "/zk/nyc/kafka"),
        ("/zk/nyc/{kafka,zkcells}", "/zk/nyc/kafka", "/zk/nyc/kafka"),
        ("/zk/nyc/*/hosts", "/zk/nyc/kafka", "/zk/nyc/kafka/hosts and use /zk/nyc/kafka/hosts"),
        ("zk://HOST/", "/zk/nyc/kafka", "/cfg/kafka and use /zk/nyc/kafka"),
        ("--server HOST/cfg /", "/zk/nyc/kafka", "/kafka and use /zk/nyc/kafka"),
        ("zk://HOST/", "zk://HOST/cfg/kafka", "/cfg/kafka"),
    ] {
        // The file of another tree would be kept.
        std::fs::write(site.dir.dir.join("saved"), "").unwrap();
        site.zk(&format!("backup {saved} -o saved"), 0);
        let refusal = site.zk(&format!("restore saved {target} --yes"), 2);
        assert!(refusal.contains(&format!("--only {only}")), "{saved}: {refusal}");
    }
    site.zk("restore saved zk://memory:/chroot --yes", 0);
    site.zk("restore saved zk://memory:/cfg --yes --force-top", 0);
}

#[test]
fn a_copy_of_the_list_of_cells_does_not_lock_its_target() {
    let site = Site::new();
    site.fill_sjc();
    site.configure(json!({"nyc": {"addrs": "HOST", "root": "/cfg"}}));
    site.zk("backup /zk -o cells", 0);
    site.zk("--server GATEWAY backup / -o gateway", 0);
    site.zk("--server HOST backup /foreign -o before", 0);
    for backup in ["cells", "gateway --exclude zk/all"] {
        site.zk(&format!("--server HOST restore {backup} /foreign --yes"), 0);
        site.zk("--server HOST restore before --only /foreign --yes", 0);
        site.zk("--server HOST diff before /foreign", 0);
    }
}

#[test]
fn a_whole_ensemble_is_restored_to_its_cell_although_it_has_a_node_called_zk() {
    let site = Site::new();
    site.zk("--server HOST create /zk", 0);
    site.zk("backup zk://HOST/ -o whole", 0);
    site.zk("restore whole /zk/all --keep --yes", 0);
}

#[test]
fn a_cell_that_the_source_lacks_is_not_deleted_without_force() {
    let site = Site::new();
    site.configure(json!({"nyc": {"addrs": "HOST", "root": "/cfg"}}));
    site.zk("backup /zk -o older", 0);
    site.zk("--server HOST create -p /zk/nyc/hosts", 0);
    site.zk("backup zk://HOST/zk -o real", 0);
    site.configure_a(json!({"addrs": "HOST", "root": "/foreign"}));
    for line in
        ["restore older /zk", "restore real --only /zk", "sync older /zk", "sync zk://HOST/zk /zk"]
    {
        let refusal = site.zk(&format!("{line} --yes"), 2);
        assert!(refusal.contains("the source lacks this cell"), "{line}: {refusal}");
        assert!(refusal.contains("add --exclude a to"), "{line}: {refusal}");
    }
    site.zk("restore older /zk --exclude a --yes", 0);
    site.zk("restore older /zk --keep --yes", 0);
    site.zk("stat /zk/a/a", 0);
    assert!(site.zk("restore older --force-top", 1).contains("delete  /zk/a"));

    site.configure_a(json!("127.0.0.1:1"));
    assert!(site.zk("restore older", 2).contains("--exclude a"), "it needs no connection");
    let refusal = site.zk("sync /zk zk://GATEWAY/zk --exclude a --dry-run", 2);
    assert!(refusal.contains("--exclude all --exclude sjc"), "{refusal}");
}

#[test]
fn a_gateway_root_cannot_replace_a_whole_ensemble() {
    let site = Site::new();
    site.fill_sjc();
    site.zk("backup zk://GATEWAY/ --exclude zk/all -o gateway", 0);
    site.zk("backup zk://GATEWAY/ --exclude zk -o empty", 0);
    for line in [
        "restore gateway zk://HOST/",
        "restore empty zk://HOST/",
        "sync zk://GATEWAY/ zk://HOST/ --exclude zk/all",
    ] {
        assert!(site.zk(&format!("{line} --yes"), 2).contains("it is a whole ensemble"), "{line}");
    }
    site.zk("--server HOST stat /foreign/a", 0);
    site.zk("restore gateway zk://GATEWAY/ --dry-run", 0);
}

#[test]
fn a_restore_does_not_need_an_excluded_cell() {
    let site = Site::new();
    site.configure_a(json!({"addrs": "HOST", "root": "/foreign"}));
    site.zk("backup /zk -o all", 0);
    for entry in [json!({"addrs": "127.0.0.1:1", "root": "/foreign"}), json!("HOST")] {
        site.configure_a(entry);
        site.zk("restore all /zk --exclude a --yes", 0);
    }
}

#[test]
fn a_restore_does_not_create_a_deleted_root_beside_other_nodes() {
    let site = Site::new();
    site.zk("--server HOST create -p /apps/a/b/c saved", 0);
    let mut files = (0..).map(|n| format!("saved{n}"));
    for (addrs, root) in [("HOST", "/apps/a"), ("HOST/apps/a", "/")] {
        site.configure_a(json!({"addrs": addrs, "root": root}));
        for path in ["/zk/a", "/zk/a/b/c"] {
            let file = files.next().unwrap();
            let restore = format!("restore {file} --only {path} --yes");
            site.zk(&format!("backup {path} -o {file}"), 0);
            site.zk("--server HOST rm -r /apps/a", 0);
            assert!(site.zk(&restore, 1).contains("root is missing"));
            site.zk("--server HOST stat /apps/a", 1);
            site.zk("touch /zk/a", 0);
            site.zk(&restore, 0);
            assert_eq!(site.zk("cat /zk/a/b/c", 0), "saved");
        }
    }
    site.configure_a(json!({"addrs": "HOST", "root": "/typo"}));
    assert!(site.zk("restore saved3 /zk/a/b/c --yes", 1).contains("root is missing"));
}

#[test]
fn a_snapshot_has_the_paths_of_the_saved_servers() {
    let site = Site::new();
    let sources = ["/zk/all", "/zk/local/kafka", "--server HOST/cfg /kafka /zookeeper"];
    for (number, source) in sources.iter().enumerate() {
        site.zk(&format!("backup {source} -o saved"), 0);
        site.zk(&format!("restore saved --data-dir {number}"), 0);
        site.zk(&format!("--offline {number} cat /cfg/kafka/hosts"), 0);
    }
    site.zk("--server GATEWAY backup /zk/all -o saved", 0);
    site.zk("restore saved --data-dir data", 2);
    site.zk("backup /zk --exclude sjc -o saved", 0);
    assert!(site.zk("restore saved --data-dir data", 2).contains("--only /zk/all"));
    site.zk("restore saved --exclude all --data-dir data", 0);
    site.zk("--offline data cat /cfg/kafka/hosts", 0);
}

#[test]
fn cells_that_overlap_are_not_restored_together() {
    let site = Site::new();
    site.zk("backup /zk --exclude sjc -o all", 0);
    site.zk("set /zk/nyc/kafka/hosts changed", 0);
    for line in ["restore all", "restore all /zk --keep --yes", "sync all /zk --yes"] {
        assert!(site.zk(line, 2).contains("--exclude nyc"));
    }
    assert!(site.zk("restore all --only /zk --exclude nyc --yes", 0).contains("done: 1 set"));
}

#[test]
fn a_refused_restore_suggests_the_saved_nodes_as_its_target() {
    let site = Site::new();
    site.zk("backup zk://HOST/cfg/kafka -o kafka", 0);
    assert!(site.zk("--server HOST/cfg restore kafka", 2).contains("such as /kafka"));
    site.zk("backup /zk --exclude sjc -o all", 0);
    assert!(site.zk("restore all /zk/nyc", 2).contains("--only /zk/nyc"));
}
