//! `World`: two cells with the default roots, and a superuser who reads and writes them without `zk`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::process::Command;
use zkcells::tree::{self, ScanOptions};
use zkcells::{Acl, ConnExt as _, CreateOptions, MemoryConn, Version};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::FaultProxy;

use crate::support::command::{Workdir, outcome, with_default_signals};

pub(super) const CELLS: [&str; 2] = ["a", "b"];

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Node {
    pub(super) data: String,
    pub(super) acl: Vec<Acl>,
    pub(super) czxid: i64,
}

impl Node {
    pub(super) fn has_content_of(&self, other: &Node) -> bool {
        self.data == other.data && self.acl == other.acl
    }
}

/// The nodes of both cells by path. A path outside its cell starts with that cell's name, as in `a/kafka`.
pub(super) type Tree = BTreeMap<String, Node>;

pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

pub(super) fn is_in(path: &str, top: &str) -> bool {
    path.strip_prefix(top).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the position of the cell of a path in a [`Tree`].
pub(super) fn cell_of(path: &str) -> usize {
    usize::from(path.strip_prefix("/zk/").unwrap_or(path).starts_with('b'))
}

/// The exit code of a script, and all that it has printed.
pub(super) struct Run {
    pub(super) code: Option<i32>,
    pub(super) output: String,
}

pub(super) struct World {
    pub(super) servers: [Server; 2],
    /// The configuration leads to the servers through these.
    pub(super) proxies: [Arc<FaultProxy>; 2],
    workdir: Workdir,
}

impl World {
    pub(super) async fn start() -> World {
        let start = async |cell: &str| {
            let tree = json!({format!("/zk/{cell}"): ""}).to_string();
            Server::memory().with_tree(tree).unwrap().bind("127.0.0.1:0").await.unwrap()
        };
        let servers = [start("a").await, start("b").await];
        let proxy = async |server: &Server| {
            Arc::new(FaultProxy::start(&server.connect_string()).await.unwrap())
        };
        let proxies = [proxy(&servers[0]).await, proxy(&servers[1]).await];
        let world = World { servers, proxies, workdir: Workdir::new("") };
        world.configure([json!({}), json!({})]);
        world
    }

    /// Writes the configuration, in which the cells have these `settings`.
    pub(super) fn configure(&self, settings: [Value; 2]) {
        let mut cells = json!({});
        for ((cell, proxy), mut settings) in CELLS.iter().zip(&self.proxies).zip(settings) {
            settings.as_object_mut().unwrap().entry("addrs").or_insert(proxy.addr().into());
            cells[cell] = settings;
        }
        self.write("cells.json", &cells.to_string());
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.workdir.dir.join(name)
    }

    pub(super) fn write(&self, name: &str, content: &str) {
        let file = self.file(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, content).unwrap();
    }

    /// Returns a superuser of the cell of `path`, and the path on its server.
    fn superuser<'a>(&self, path: &'a str) -> (MemoryConn, &'a str) {
        let conn = self.servers[cell_of(path)].ensemble().connect_as_superuser();
        (conn, path.trim_start_matches(['a', 'b']))
    }

    pub(super) async fn create(&self, path: &str, data: &str, acl: &[Acl]) {
        let (conn, path) = self.superuser(path);
        let options = CreateOptions::default().with_acl(acl.to_vec());
        tree::create_all(&conn, path, data.to_owned(), options).await.unwrap();
    }

    pub(super) async fn set_acl(&self, path: &str, acl: &[Acl]) {
        let (conn, path) = self.superuser(path);
        conn.set_acl(path, acl.to_vec(), Version::Any).await.unwrap();
    }

    pub(super) async fn remove(&self, path: &str) {
        let (conn, path) = self.superuser(path);
        tree::remove_all(&conn, path).await.unwrap();
    }

    pub(super) async fn tree(&self) -> Tree {
        let mut nodes = Tree::new();
        for (cell, server) in CELLS.iter().zip(&self.servers) {
            let conn = server.ensemble().connect_as_superuser();
            let mut entries = tree::scan(conn, "/", ScanOptions::default().including_acls());
            while let Some(entry) = entries.next().await {
                let entry = entry.unwrap();
                let path = entry.path.as_str();
                // The server itself writes the usage of a quota.
                if path.ends_with("/zookeeper_stats") {
                    continue;
                }
                let prefix = if is_in(path, &format!("/zk/{cell}")) { "" } else { cell };
                let data = String::from_utf8_lossy(&entry.data).into_owned();
                let node = Node { data, acl: entry.acl, czxid: entry.stat.czxid };
                nodes.insert(format!("{prefix}{path}"), node);
            }
        }
        nodes
    }

    /// Returns a shell that runs `script` as a cron job would: without a terminal, and with a journal.
    pub(super) fn shell(&self, script: &str) -> Command {
        let binary = std::env::var("ZKCELLS_BINARY").unwrap_or(env!("CARGO_BIN_EXE_zk").into());
        let directory = Path::new(&binary).parent().unwrap().display();
        let mut shell = Command::from(with_default_signals("sh"));
        shell.args(["-ec", script]).current_dir(&self.workdir.dir).kill_on_drop(true);
        shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        shell.env("PATH", format!("{directory}:{}", std::env::var("PATH").unwrap()));
        shell.env("ZK_CLIENT_CONFIG", "cells.json").env("ZK_CLIENT_LOCAL_CELL", "a");
        shell.env("ZK_JOURNAL", "journal").env("ZK_TIMEOUT", "60s");
        shell.env("TMPDIR", ".").env("VISUAL", "sed -i s/1/2/");
        shell.env("A", self.proxies[0].addr()).env("B", self.proxies[1].addr());
        shell
    }

    pub(super) async fn run(&self, script: &str) -> Run {
        let (code, stdout, stderr) = outcome(self.shell(script).output().await.unwrap());
        Run { code, output: stdout + &stderr }
    }

    pub(super) async fn prepare(&self, script: &str) {
        let Run { code, output } = self.run(script).await;
        assert_eq!(code, Some(0), "{script}: {output}");
    }
}
