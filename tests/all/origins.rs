//! Backups and copies of chroots, whole ensembles and cells behind a gateway, and what a backup says about itself.

use serde_json::{Value, json};
use tokio::runtime::Runtime;
use zkcells::Cells;
use zkcells::serve::{Gateway, Server};

use crate::support::command::Workdir;

const TREE: &str = r#"{"/cfg/kafka/hosts": "k", "/cfg/zookeeper/config": "z", "/cfg/zkcells/hosts": "c",
    "/served/zkcells/sessions": "", "/replica/zkcells/g/applied": "", "/foreign/a": "", "/empty": ""}"#;

/// A server with `TREE`, and a gateway to it. The cell `nyc` is its chroot `/cfg`, and `all` is all of it.
struct Site {
    dir: Workdir,
    server: Server,
    gateway: Gateway,
    _runtime: Runtime,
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
        let gateway = runtime.block_on(Gateway::to(cells.build().unwrap()).bind("127.0.0.1:0"));
        let dir = Workdir::new(&config.to_string());
        Site { dir, server, gateway: gateway.unwrap(), _runtime: runtime }
    }

    /// Runs `zk` with the addresses for `HOST` and `GATEWAY`, checks its exit code, and returns all its output.
    #[track_caller]
    fn zk(&self, line: &str, expected: i32) -> String {
        let host = self.server.address().to_string();
        let gateway = self.gateway.address().to_string();
        let line = line.replace("HOST", &host).replace("GATEWAY", &gateway);
        let (code, output, errors) = self.dir.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(code, Some(expected), "{line}: {output}{errors}");
        (output + &errors).replace(&host, "HOST")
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
    site.zk("--server HOST/cfg mv /zookeeper /moved", 0);
}

#[test]
fn the_nodes_of_servers_gateways_and_replicas_are_left_out() {
    let site = Site::new();
    for args in ["zk://HOST/", "/zk/all", "--server GATEWAY /zk/all"] {
        assert!(!site.backup(args).contains("/zookeeper/quota"), "{args}");
    }
    for args in ["--server HOST/served /", "--server HOST/replica /"] {
        assert!(site.backup(args).contains("backup: 1 saved"), "{args}");
    }
}

#[test]
fn a_node_whose_name_the_target_reserves_is_reported() {
    let site = Site::new();
    site.zk("--server HOST/cfg backup / -o cfg", 0);
    assert!(site.zk("restore cfg zk://memory:/ --keep --yes", 3).contains("/zookeeper"));
    assert!(site.zk("restore cfg --data-dir data", 1).contains("/zookeeper"));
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
    assert!(site.zk("restore cfg zk://HOST/ --force-top", 0).contains("delete  /foreign"));
    site.zk("backup zk://HOST/ -o whole", 0);
    site.zk("--offline whole backup / -o again", 0);
    site.zk("restore again zk://memory:/ --yes", 0);
}

#[test]
fn saved_paths_are_no_default_target_below_another_chroot() {
    let site = Site::new();
    site.zk("--server HOST/cfg backup /kafka -o kafka", 0);
    assert!(site.zk("--server HOST restore kafka --yes", 2).contains("/cfg/kafka"));
    site.zk("--server HOST/cfg restore kafka --yes", 0);
    site.zk("--server HOST restore kafka /kafka --yes", 0);
}

#[test]
fn a_plan_says_where_and_when_its_backup_was_made_and_what_it_lacks() {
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
    assert!(site.zk("serve --memory --port 0 --tree bare -- true", 0).contains("no ACLs"));
}

#[test]
fn each_cell_behind_a_gateway_has_its_own_zxid() {
    let site = Site::new();
    site.zk("--server GATEWAY create -p /zk/sjc/kafka", 0);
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

#[test]
fn a_move_between_cells_behind_a_gateway_is_not_one_transaction() {
    let site = Site::new();
    site.zk("--server GATEWAY mv /zk/nyc/kafka /zk/sjc/kafka", 0);
    assert_eq!(site.zk("--server GATEWAY cat /zk/sjc/kafka/hosts", 0), "k");
}

#[test]
fn cells_behind_a_gateway_may_overlap() {
    let site = Site::new();
    for target in ["/zk/all/cfg/kafka", "/zk/local/kafka"] {
        let line = format!("--server GATEWAY sync /zk/nyc/kafka/hosts {target} --yes");
        assert!(site.zk(&line, 1).contains("overlaps"));
    }
}

#[test]
fn a_replicated_cell_below_chroots_copies_a_node_called_zookeeper() {
    let sites = [Site::new(), Site::new()];
    let replicas = sites.each_ref().map(|site| format!("{}/empty", site.server.address()));
    let config = json!({"nyc": {"replicas": replicas, "root": "/"}});
    std::fs::write(sites[0].dir.dir.join("cells.json"), config.to_string()).unwrap();
    sites[0].zk("global init nyc", 0);
    sites[0].zk("create /zk/nyc/zookeeper copied", 0);
    assert_eq!(sites[1].zk("cat zk://HOST/empty/zookeeper", 0), "copied");
    assert!(sites[0].backup("/zk/nyc").contains("backup: 2 saved"));
}

#[test]
fn a_replicated_cell_with_one_chroot_refuses_a_node_called_zookeeper() {
    let sites = [Site::new(), Site::new()];
    let replicas =
        [format!("{}/empty", sites[0].server.address()), sites[1].server.address().to_string()];
    let config = json!({"nyc": {"replicas": replicas, "root": "/"}});
    std::fs::write(sites[0].dir.dir.join("cells.json"), config.to_string()).unwrap();
    sites[0].zk("global init nyc --take-over", 0);
    assert!(sites[0].zk("create /zk/nyc/zookeeper lost", 1).contains("use another name"));
}
