//! Backups, copies and plans work on servers that limit multi-reads, also if their limits were lowered.

use std::sync::Arc;

use futures::TryStreamExt as _;
use zkcells::conn::plumbing::Op;
use zkcells::tree::ScanOptions;
use zkcells::{
    Conn as _, ConnExt as _, Intercept, MemoryEnsemble, Mode, SessionOptions, Version, ZkConn, tree,
};
use zkcells_data::archive::{Cut, CutOptions};
use zkcells_data::sources::{Consistency, Source as _, Subtree};
use zkcells_test_server::Server;
use zkcells_testkit::UntilStalled as _;

use crate::support::command::{Workdir, outcome};

const NODES: usize = 1200;

fn path(number: usize) -> String {
    format!("/zk/nyc/app/{number}")
}

async fn serve(ensemble: MemoryEnsemble) -> Server {
    let nodes = (0..NODES).map(|number| (path(number), r#"{"pool":1}"#));
    tree::create_many(&ensemble.connect(), nodes, Mode::Persistent).await.unwrap();
    Server::builder(ensemble).bind("127.0.0.1:0").await.unwrap()
}

fn limited_to(reads: usize) -> MemoryEnsemble {
    MemoryEnsemble::new().with_version([3, 9, 7]).with_multi_read_limits(reads, 64 << 20)
}

/// Takes a cut while all nodes are rewritten before each of the first `rewrites` bulk reads.
async fn cut_of_busy_tree(ensemble: MemoryEnsemble, mut rewrites: usize) -> Consistency {
    let server = serve(ensemble).await;
    let writer = server.ensemble().connect();
    let conn = ZkConn::connect(&server.connect_string(), SessionOptions::default()).await.unwrap();
    let busy = Intercept::new(Arc::new(conn)).on(move |request| {
        if matches!(request.op, Op::ReadMany(_)) && rewrites > 0 {
            rewrites -= 1;
            for number in 0..NODES {
                let write = writer.set(path(number), rewrites.to_string(), Version::Any).start();
                write.until_stalled().unwrap().unwrap();
            }
        }
        None
    });
    let live = Subtree::at(&*busy, "/zk/nyc/app").unwrap();
    let cut = Cut::take(&live, CutOptions::default(), || {}).await.unwrap();
    let entries = cut.entries(cut.scope().roots.clone(), ScanOptions::default());
    let entries: Vec<_> = entries.try_collect().await.unwrap();
    assert_eq!(entries.len(), 1 + NODES);
    if let Consistency::At(_) = cut.consistency() {
        assert!(entries[1..].iter().all(|entry| entry.data == entries[1].data));
    }
    busy.close().await.unwrap();
    cut.consistency()
}

#[tokio::test]
async fn a_backup_that_does_not_fit_a_multi_read_is_inconsistent_and_names_the_limits() {
    let unlimited = cut_of_busy_tree(MemoryEnsemble::new().with_version([3, 9, 5]), 60).await;
    assert!(matches!(unlimited, Consistency::At(_)), "{unlimited:?}");
    for reads in [1000, 100] {
        let found = cut_of_busy_tree(limited_to(reads), usize::MAX).await;
        let Consistency::Inconsistent(why) = found else { panic!("{reads}: {found:?}") };
        for property in ["zookeeper.multiRead.maxOps", "zookeeper.multiRead.maxResponseBytes"] {
            assert!(why.contains(property), "{why}");
        }
    }
}

#[tokio::test]
async fn a_backup_is_consistent_once_the_changes_fit_a_multi_read() {
    for reads in [1000, 100] {
        let found = cut_of_busy_tree(limited_to(reads), 12).await;
        assert!(matches!(found, Consistency::At(_)), "{reads}: {found:?}");
    }
}

#[tokio::test]
async fn copies_plans_and_backups_get_every_node() {
    for reads in [1000, 100, 5] {
        let server = serve(limited_to(reads)).await;
        let workdir = Workdir::new(&format!(r#"{{"nyc": "{}"}}"#, server.connect_string()));
        for command in [
            "backup /zk/nyc/app -o app.zst",
            "cp -r /zk/nyc/app /zk/nyc/copy",
            "patch /zk/nyc/copy/* pool=2 --yes",
            "sync /zk/nyc/app /zk/nyc/copy --save sync.plan",
            "apply sync.plan --yes",
            "mv /zk/nyc/copy /zk/nyc/moved --yes",
            "rm -r /zk/nyc/app --yes --force-top",
            "restore app.zst /zk/nyc/app --yes",
            "diff -r /zk/nyc/app /zk/nyc/moved",
        ] {
            let mut zk = workdir.zk(&command.split(' ').collect::<Vec<_>>());
            zk.env("ZK_TIMEOUT", "60s").env("ZK_JOURNAL", "journal");
            let (code, output, messages) =
                outcome(tokio::process::Command::from(zk).output().await.unwrap());
            assert_eq!(code, Some(0), "{reads}: {command}: {output}{messages}");
        }
        let moved = server.ensemble().connect().children("/zk/nyc/moved").await.unwrap();
        assert_eq!(moved.names.len(), NODES);
    }
}
