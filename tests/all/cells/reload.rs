//! Changes of the configuration, on real servers.

use std::sync::Arc;
use std::time::Duration;

use zkcells::{
    Cells, Conn as _, ConnExt as _, ErrorKind, EventKind, Loss, MetaConn, Mode, Version,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::FaultProxy;

use crate::support::servers::addrs;
use crate::support::{servers, soon};

/// A configuration file.
pub(crate) struct Config(std::path::PathBuf);

impl Config {
    pub(crate) fn new(text: &str) -> Config {
        let dir = std::env::temp_dir().join(fresh_root());
        std::fs::create_dir_all(&dir).unwrap();
        let config = Config(dir.join("zk_client.json"));
        config.write(text);
        config
    }

    /// Replaces the file atomically.
    pub(crate) fn write(&self, text: &str) {
        let new = self.0.with_extension("new");
        std::fs::write(&new, text).unwrap();
        std::fs::rename(&new, &self.0).unwrap();
    }

    pub(crate) fn tree(&self) -> Arc<MetaConn> {
        let cells = Cells::builder().config_file(&self.0).local_cell("nyc").build().unwrap();
        Arc::new(MetaConn::new(cells))
    }
}

impl Drop for Config {
    fn drop(&mut self) {
        // The system deletes temporary files if this fails.
        let _ = std::fs::remove_dir_all(self.0.parent().unwrap());
    }
}

#[tokio::test]
async fn cells_can_be_added_and_removed() {
    let nyc = addrs("nyc");
    let sjc = addrs("sjc");
    let config = Config::new(&format!(r#"{{"nyc": "{nyc}"}}"#));
    let tree = config.tree();
    let (children, changed) = tree.children_watch("/zk").await.unwrap();
    assert_eq!(children.names, ["nyc"]);
    assert_eq!(tree.exists("/zk/sjc/x").await.unwrap_err().kind(), ErrorKind::UnknownCell);
    let kept = tree.session("/zk/nyc").await.unwrap();

    config.write(&format!(r#"{{"nyc": "{nyc}", "sjc": "{sjc}"}}"#));
    tree.reload().unwrap();
    assert_eq!(soon("the change", changed).await.kind, EventKind::ChildrenChanged);
    assert_eq!(tree.children("/zk").await.unwrap().names, ["nyc", "sjc"]);
    let going = tree.session("/zk/sjc").await.unwrap();

    let path = format!("/zk/sjc/{}", fresh_root());
    tree.create(&path, "", Mode::Ephemeral).await.unwrap();
    let lease = tree.lease(&path).await.unwrap();
    let (_, watch) = tree.get_watch(&path).await.unwrap();
    config.write(&format!(r#"{{"nyc": "{nyc}"}}"#));
    tree.reload().unwrap();
    assert_eq!(soon("the loss", lease.lost()).await, Loss::SessionEnded);
    assert_eq!(soon("the end", watch).await.kind, EventKind::SessionEnded);
    soon("the end of the session", async {
        while servers::serves_session(&sjc, going.id()).await {}
    })
    .await;
    assert_eq!(tree.get(&path).await.unwrap_err().kind(), ErrorKind::UnknownCell);
    assert_eq!(tree.session("/zk/nyc").await.unwrap().id(), kept.id());
    tree.close().await.unwrap();
}

#[tokio::test]
async fn another_address_of_the_same_ensemble_keeps_session_and_leases() {
    let nyc = addrs("nyc");
    let first = FaultProxy::start(&nyc).await.unwrap();
    let second = FaultProxy::start(&nyc).await.unwrap();
    let config = Config::new(&format!(r#"{{"nyc": "{}"}}"#, first.addr()));
    let tree = config.tree();
    let path = format!("/zk/nyc/{}", fresh_root());
    tree.create(&path, "", Mode::Ephemeral).await.unwrap();
    let session = tree.session(&path).await.unwrap();
    let lease = tree.lease(&path).await.unwrap();
    let (_, watch) = tree.get_watch(&path).await.unwrap();
    let mut subtree = tree.watch_tree(&path).await.unwrap();
    let under_way: Vec<_> = (0..500).map(|_| tree.exists(&path).start()).collect();

    config.write(&format!(r#"{{"nyc": "{}"}}"#, second.addr()));
    tree.reload().unwrap();
    for read in under_way {
        assert!(soon("a read under way", read).await.unwrap().is_some());
    }
    let stat = tree.exists(&path).await.unwrap().unwrap();
    assert!(session.owns(&stat));
    first.down();
    tree.set(&path, "moved", Version::Any).await.unwrap();
    assert_eq!(soon("the change", watch).await.kind, EventKind::DataChanged);
    assert_eq!(soon("the gap", subtree.next()).await, Some(zkcells::TreeEvent::Gap));
    assert!(lease.is_valid());
    assert_eq!(tree.session(&path).await.unwrap().id(), session.id());
    assert!(tree.to_string().contains(&second.addr()), "{tree}");
    tree.close().await.unwrap();
}

#[tokio::test]
async fn an_address_of_another_ensemble_starts_a_new_session() {
    let config = Config::new(&format!(r#"{{"nyc": "{}"}}"#, addrs("nyc")));
    let tree = config.tree();
    let path = format!("/zk/nyc/{}", fresh_root());
    tree.create(&path, "", Mode::Ephemeral).await.unwrap();
    let session = tree.session(&path).await.unwrap();
    let lease = tree.lease(&path).await.unwrap();
    config.write(&format!(r#"{{"nyc": "{}"}}"#, addrs("sjc")));
    tree.reload().unwrap();
    assert_eq!(tree.exists(&path).await.unwrap_err().kind(), ErrorKind::NoCellRoot);
    assert_eq!(soon("the loss", lease.lost()).await, Loss::SessionEnded);
    assert_ne!(tree.session(&path).await.unwrap().id(), session.id());
    tree.close().await.unwrap();
}

#[tokio::test]
async fn an_invalid_file_is_reported_and_keeps_the_old_cells() {
    let nyc = addrs("nyc");
    let config = Config::new(&format!(r#"{{"nyc": "{nyc}"}}"#));
    let tree = config.tree();
    let before = tree.session("/zk/nyc").await.unwrap();
    config.write(r#"{"nyc": 7}"#);
    let err = tree.reload().unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Config);
    assert_eq!(tree.reload_error().unwrap().to_string(), err.to_string());
    assert_eq!(tree.session("/zk/nyc").await.unwrap().id(), before.id());
    config.write(&format!(r#"{{"nyc": "{nyc}", "sjc": "memory:"}}"#));
    tree.reload().unwrap();
    assert!(tree.reload_error().is_none());
    tree.close().await.unwrap();
}

#[tokio::test]
async fn a_file_is_read_again_when_it_changes() {
    let nyc = addrs("nyc");
    let config = Config::new(&format!(r#"{{"nyc": "{nyc}"}}"#));
    let tree = config.tree();
    tree.reload_when_changed(Duration::from_millis(20)).unwrap();
    let (_, changed) = tree.children_watch("/zk").await.unwrap();
    config.write(r#"{"nyc": "#);
    soon("the complaint", async {
        while tree.reload_error().is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    config.write(&format!(r#"{{"nyc": "{nyc}", "sjc": "memory:"}}"#));
    assert_eq!(soon("the change", changed).await.kind, EventKind::ChildrenChanged);
    assert!(tree.reload_error().is_none());
    tree.close().await.unwrap();
}

/// The file is a pipe, so its reader blocks until the test writes.
#[tokio::test]
async fn a_slow_file_does_not_delay_calls() {
    use tokio::io::AsyncWriteExt as _;
    let nyc = addrs("nyc");
    let config = Config::new(&format!(r#"{{"nyc": "{nyc}"}}"#));
    let tree = config.tree();
    tree.session("/zk/nyc").await.unwrap();
    let (_, changed) = tree.children_watch("/zk").await.unwrap();
    tree.reload_when_changed(Duration::from_millis(20)).unwrap();

    let pipe = config.0.with_extension("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    std::fs::rename(&pipe, &config.0).unwrap();
    let mut pipe = soon("the reader", async {
        loop {
            // Opening fails until there is a reader.
            match tokio::net::unix::pipe::OpenOptions::new().open_sender(&config.0) {
                Ok(pipe) => return pipe,
                Err(_) => tokio::task::yield_now().await,
            }
        }
    })
    .await;
    soon("a reply meanwhile", tree.exists("/zk/nyc").start()).await.unwrap();
    let text = format!(r#"{{"nyc": "{nyc}", "sjc": "{nyc}"}}"#);
    pipe.write_all(text.as_bytes()).await.unwrap();
    drop(pipe);
    soon("the change", changed).await;
    assert_eq!(tree.children("/zk").await.unwrap().names, ["nyc", "sjc"]);
    tree.close().await.unwrap();
}

#[tokio::test]
async fn reloads_under_load_lose_no_event_and_leak_no_session() {
    let nyc = addrs("nyc");
    let sjc = addrs("sjc");
    let first = FaultProxy::start(&nyc).await.unwrap();
    let second = FaultProxy::start(&nyc).await.unwrap();
    let text = |relay: &FaultProxy, sjc: &str| format!(r#"{{"nyc": "{}"{sjc}}}"#, relay.addr());
    let config = Config::new(&text(&first, ""));
    let tree = config.tree();
    let path = format!("/zk/nyc/{}", fresh_root());
    tree.create(&path, "0", Mode::Ephemeral).await.unwrap();
    let session = tree.session(&path).await.unwrap();
    let mut others = Vec::new();
    let swaps = if std::env::var_os("ZKCELLS_LONG").is_some() { 1000 } else { 99 };
    for round in 1..=swaps {
        let (_, watch) = tree.get_watch(&path).await.unwrap();
        let reads: Vec<_> = (0..50).map(|_| tree.get(&path).start()).collect();
        let set = tree.set(&path, round.to_string(), Version::Any).start();
        let with_sjc = format!(r#", "sjc": "{sjc}""#);
        let relay = if round % 2 == 0 { &first } else { &second };
        config.write(&text(relay, if round % 3 == 0 { &with_sjc } else { "" }));
        tree.reload().unwrap();
        if round % 3 == 0 {
            others.push(tree.session("/zk/sjc").await.unwrap().id());
        }
        soon("a write", set).await.unwrap();
        for read in reads {
            soon("a read", read).await.unwrap();
        }
        assert_eq!(soon("the event", watch).await.kind, EventKind::DataChanged, "{round}");
    }
    assert_eq!(tree.session(&path).await.unwrap().id(), session.id());
    assert_eq!(others.len(), swaps / 3);
    tree.close().await.unwrap();
    soon("the end of all sessions", async {
        for id in others {
            while servers::serves_session(&sjc, id).await {}
        }
        while servers::serves_session(&nyc, session.id()).await {}
    })
    .await;
}
