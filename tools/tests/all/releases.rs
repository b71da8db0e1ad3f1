//! Today's `zk` opens the files that a release has written; see `tests/releases`.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use regex::Regex;
use zkcells::tree::{self, ScanOptions};
use zkcells::{Acl, Bytes, ConnExt as _, MemoryEnsemble, Perms, Version, null};
use zkcells_test_server::Server;

use crate::support::command::{Outcome, Workdir, outcome};
use crate::support::releases::{Dump, stored_by};

const RELEASE: &str = "d117c6ca";
const TOP: &str = "/zk/nyc/app";

/// The directory in which the release ran.
const OLD_DIRECTORY: &str = "/tmp/zkcells-release/stored";

#[derive(Clone, Debug, PartialEq)]
struct Node {
    /// `None` is null data.
    data: Option<Bytes>,
    acl: Vec<Acl>,
}

/// Persistent nodes, by their paths below `TOP`.
type Tree = BTreeMap<String, Node>;

fn open(data: impl AsRef<[u8]>) -> Node {
    Node { data: Some(Bytes::copy_from_slice(data.as_ref())), acl: Acl::open() }
}

fn private(data: impl AsRef<[u8]>) -> Node {
    Node { acl: vec![Acl::digest(Perms::ALL, "alice", "secret")], ..open(data) }
}

/// Returns the tree that the release has saved.
fn saved_tree() -> Tree {
    let mut published = private("notice");
    published.acl.push(Acl::world(Perms::READ));
    let nodes = [
        ("", open("top")),
        ("/binary", open(b"\0\xff\r\n")),
        ("/config", open(r#"{"pool":10}"#)),
        ("/container", open("")),
        ("/container/child", open("inside")),
        ("/empty", open("")),
        ("/jobs", open("")),
        ("/jobs/job-0000000001", open("open")),
        ("/null", Node { data: None, acl: Acl::open() }),
        ("/private", private("vault")),
        ("/private/key", private("1234")),
        ("/published", published),
        ("/ttl", open("for an hour")),
        ("/two words", open("Zürich\n")),
    ];
    nodes.into_iter().map(|(path, node)| (path.to_owned(), node)).collect()
}

fn tree_before_plan() -> Tree {
    let mut tree = saved_tree();
    tree.remove("/ttl");
    tree
}

fn tree_after_plan() -> Tree {
    let mut tree = tree_before_plan();
    for deleted in ["/binary", "/jobs", "/jobs/job-0000000001", "/null", "/private/key"] {
        tree.remove(deleted);
    }
    tree.insert("/config".into(), open(r#"{"pool":20}"#));
    tree.insert("/private/new".into(), private(b"\x01\xfe"));
    tree.insert("/published".into(), open("notice"));
    tree
}

fn tree_after_move() -> Tree {
    let nodes = tree_after_plan().into_iter();
    nodes.map(|(path, node)| (path.replace("/private", "/moved"), node)).collect()
}

/// A test server, and a directory with copies of the release's files.
struct Site {
    server: Server,
    workdir: Workdir,
}

impl Site {
    async fn empty() -> Site {
        let ensemble = MemoryEnsemble::new();
        tree::ensure_path(&ensemble.connect(), "/zk/nyc").await.unwrap();
        Site::serving(ensemble).await
    }

    /// Serves `ensemble` as each cell in the release's configuration. Only addresses and directories change in the copies.
    async fn serving(ensemble: MemoryEnsemble) -> Site {
        Site::of_release(RELEASE, ensemble).await
    }

    async fn of_release(release: &str, ensemble: MemoryEnsemble) -> Site {
        let server = Server::builder(ensemble).with_ttl_nodes().bind("127.0.0.1:0").await.unwrap();
        let workdir = Workdir::new("");
        // The copies get the present time, so that the journal has not expired.
        let stored = stored_by(release).join(".");
        assert!(
            Command::new("cp").arg("-R").arg(stored).arg(&workdir.dir).status().unwrap().success()
        );

        // An undo refuses another address than that of its change.
        let journal = fs::read_dir(workdir.dir.join("journal")).unwrap();
        let journal = journal.map(|entry| entry.unwrap().path());
        let old_address = Regex::new(r"127\.0\.0\.1:[0-9]+").unwrap();
        for file in journal.chain([workdir.dir.join("zk_client.json")]) {
            let text = fs::read_to_string(&file).unwrap();
            let text = old_address.replace_all(&text, server.connect_string());
            fs::write(file, text.replace(OLD_DIRECTORY, workdir.dir.to_str().unwrap())).unwrap();
        }
        Site { server, workdir }
    }

    async fn run(&self, arguments: &[&str]) -> Outcome {
        let mut command = self.workdir.zk(arguments);
        command.env("ZK_CLIENT_CONFIG", "zk_client.json").env("ZK_JOURNAL", "journal");
        command.env("ZK_TIMEOUT", "60s");
        outcome(tokio::process::Command::from(command).output().await.unwrap())
    }

    /// Runs `zk`, asserts that it succeeds, and returns its output.
    async fn zk(&self, arguments: &[&str]) -> String {
        let (code, output, messages) = self.run(arguments).await;
        assert_eq!(code, Some(0), "zk {arguments:?}: {output}{messages}");
        output
    }

    async fn tree(&self) -> Tree {
        let conn = self.server.ensemble().connect_as_superuser();
        let mut entries = tree::scan(conn, TOP, ScanOptions::default().including_acls());
        let mut tree = Tree::new();
        while let Some(entry) = entries.next().await {
            let entry = entry.unwrap();
            if !entry.stat.is_ephemeral() {
                let path = entry.path.as_str().strip_prefix(TOP).unwrap().to_owned();
                tree.insert(path, Node { data: null::to_option(entry.data), acl: entry.acl });
            }
        }
        tree
    }

    async fn next_job_number(&self) -> u32 {
        let conn = self.server.ensemble().connect();
        conn.get("/zk/nyc/app/jobs").await.unwrap().stat.next_sequence()
    }

    /// Lets `time` pass, and returns the nodes that the server has deleted. Only that reveals their modes.
    async fn expired_after(&self, time: Duration) -> Vec<String> {
        let before = self.tree().await;
        self.server.advance(time);
        let after = self.tree().await;
        before.into_keys().filter(|path| !after.contains_key(path)).collect()
    }
}

async fn dump(file: &str) -> Dump {
    Dump::load(&stored_by(RELEASE).join(file)).await
}

#[tokio::test]
async fn an_old_configuration_has_its_cells_roots_and_credentials() {
    let dump = dump("before-plan.jsonl").await;
    let site = Site::serving(dump.ensemble.clone()).await;
    let address = site.server.connect_string();
    let cells = site.zk(&["cells", "--no-connect"]).await;
    assert_eq!(cells, format!("nyc  {address}  local\nsjc  {address}  root /\n"));

    assert_eq!(site.zk(&["cat", "/zk/nyc/app/private/key"]).await, "1234");
    assert_eq!(site.zk(&["cat", "/zk/sjc/zk/nyc/app"]).await, "top");
    // Only `nyc` has credentials.
    let (code, _, messages) = site.run(&["cat", "/zk/sjc/zk/nyc/app/private/key"]).await;
    assert_eq!(code, Some(1), "{messages}");
}

#[tokio::test]
async fn an_old_backup_is_restored() {
    let half_an_hour = Duration::from_secs(1800);
    // Only a data directory has the modes.
    for (file, containers, ttl_nodes) in [
        ("backup.zst", &[][..], &[][..]),
        ("backup.jsonl", &[], &[]),
        ("backup-offline.zst", &["/container"], &["/ttl"]),
    ] {
        let site = Site::empty().await;
        site.zk(&["restore", file, "--only", TOP, "--versions", "--yes"]).await;
        assert_eq!(site.tree().await, saved_tree(), "{file}");
        assert_eq!(site.next_job_number().await, 3, "{file}");
        let conn = site.server.ensemble().connect();
        assert_eq!(conn.get("/zk/nyc/app/config").await.unwrap().stat.version, 1, "{file}");

        conn.delete("/zk/nyc/app/container/child", Version::Any).await.unwrap();
        assert_eq!(site.expired_after(half_an_hour).await, containers, "{file}");
        assert_eq!(site.expired_after(2 * half_an_hour).await, ttl_nodes, "{file}");
    }
}

#[tokio::test]
async fn an_old_zip_file_is_extracted_and_marks_its_protected_nodes() {
    let site = Site::empty().await;
    let (code, _, messages) = site.run(&["unzip", "archive.zip", "/", "--yes"]).await;
    assert_eq!(code, Some(1), "{messages}");
    assert!(
        messages.contains("/zk/nyc/app/private") && messages.contains("--no-acl"),
        "{messages}"
    );

    site.zk(&["unzip", "archive.zip", "/", "--no-acl", "--allow-public", "--yes"]).await;
    // An archive has no ACLs, no null data, and no data for its top node.
    let nodes = saved_tree().into_iter();
    let mut expected: Tree =
        nodes.map(|(path, node)| (path, open(node.data.unwrap_or_default()))).collect();
    expected.insert(String::new(), open(""));
    assert_eq!(site.tree().await, expected);
}

#[tokio::test]
async fn a_released_zip_file_with_a_protected_top_is_extracted() {
    let site = Site::empty().await;
    let file = stored_by("6e8616d3").join("archive.zip");
    let file = file.to_str().unwrap();
    let (code, _, messages) = site.run(&["unzip", file, "/", "--yes"]).await;
    assert!(code == Some(1) && messages.contains("/zk/nyc/app: "), "{messages}");

    site.zk(&["unzip", file, "/", "--no-acl", "--allow-public", "--yes"]).await;
    let expected = [(String::new(), open("top")), ("/config".into(), open(r#"{"pool":10}"#))];
    assert_eq!(site.tree().await, expected.into());
}

#[tokio::test]
async fn an_old_directory_copy_is_copied_back() {
    let mut expected = saved_tree();
    // A file cannot be null.
    expected.insert("/null".into(), open(""));
    for command in [["cp", "-r", "directory", TOP], ["sync", "--yes", "dir:directory", TOP]] {
        let site = Site::empty().await;
        site.zk(&command).await;
        assert_eq!(site.tree().await, expected, "{command:?}");
    }
}

#[tokio::test]
async fn an_old_plan_is_applied() {
    let dump = dump("before-plan.jsonl").await;
    let site = Site::serving(dump.ensemble.clone()).await;
    assert_eq!(site.tree().await, tree_before_plan());
    site.zk(&["apply", "sync.plan", "--yes", "--other-tree"]).await;
    assert_eq!(site.tree().await, tree_after_plan());
}

#[tokio::test]
async fn an_old_plan_is_refused_if_its_source_has_changed() {
    let dump = dump("before-plan.jsonl").await;
    let site = Site::serving(dump.ensemble.clone()).await;
    dump.ensemble.connect().set("/zk/nyc/next/empty", "filled", Version::Any).await.unwrap();
    let (code, _, messages) = site.run(&["apply", "sync.plan", "--yes", "--other-tree"]).await;
    assert_eq!(code, Some(1), "{messages}");
    assert!(messages.contains("/zk/nyc/next"), "{messages}");
    assert_eq!(site.tree().await, tree_before_plan());
}

#[tokio::test]
async fn each_change_in_an_old_journal_is_undone() {
    let dump = dump("after-journal.jsonl").await;
    let site = Site::serving(dump.ensemble.clone()).await;
    let mut patched = tree_after_move();
    patched.insert("/config".into(), open(r#"{"pool":30}"#));
    assert_eq!(site.tree().await, patched);

    let list = site.zk(&["undo", "--list"]).await;
    let changes = [
        ("patch /zk/nyc/app/config pool", tree_after_move()),
        ("mv /zk/nyc/app/private", tree_after_plan()),
        ("sync /zk/nyc/app", tree_before_plan()),
    ];
    assert_eq!(list.lines().count(), changes.len(), "{list}");
    for (line, (title, before)) in list.lines().zip(changes) {
        assert!(line.contains(title), "{list}");
        let (id, _) = line.split_once(' ').unwrap();
        site.zk(&["undo", id, "--yes"]).await;
        assert_eq!(site.tree().await, before, "{title}");
    }
    assert_eq!(site.next_job_number().await, 3);
}

async fn site_of_0_3_0() -> Site {
    let dump = Dump::load(&stored_by("744d97e7").join("after-journal.jsonl")).await;
    Site::of_release("744d97e7", dump.ensemble.clone()).await
}

#[tokio::test]
async fn an_undo_continues_after_the_progress_that_a_release_has_recorded() {
    let site = site_of_0_3_0().await;
    let list = site.zk(&["undo", "--list"]).await;
    let (id, _) = list.lines().last().unwrap().split_once(' ').unwrap();
    site.zk(&["undo", id, "--yes"]).await;
    let paths = Vec::from_iter(site.tree().await.into_keys());
    assert_eq!(paths, ["", "/config", "/replaced"], "/consumed was restored before");
}

#[tokio::test]
async fn a_rename_that_a_release_has_saved_is_applied() {
    let site = site_of_0_3_0().await;
    site.zk(&["apply", "rename.plan", "--yes", "--other-tree"]).await;
    assert_eq!(Vec::from_iter(site.tree().await.into_keys()), ["", "/renamed"]);
}

#[tokio::test]
async fn the_comment_of_a_released_zip_file_is_understood() {
    let site = Site::of_release("744d97e7", MemoryEnsemble::new()).await;
    site.zk(&["touch", "-p", TOP]).await;
    let (code, _, messages) = site.run(&["unzip", "partial.zip", "/", "--yes"]).await;
    assert!(code == Some(1) && messages.contains("--partial"), "{messages}");

    // This cell has not reached the zxid that the archive has saved.
    site.zk(&["unzip", "archive.zip", "/", "--yes"]).await;
    assert_eq!(site.tree().await["/consumed"], open("consumed"));
    let (code, _, messages) = site.run(&["zip", TOP, "archive.zip"]).await;
    assert!(code == Some(3) && messages.contains("a lower zxid"), "{messages}");
}
