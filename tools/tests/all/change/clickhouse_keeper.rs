//! On an imitation of ClickHouse Keeper, copies and backups work, or name what is missing.

use futures::TryStreamExt as _;
use zkcells::tree::Aspects;
use zkcells::{ConnExt as _, MemoryEnsemble, Mode, Version, tree};
use zkcells_change::SyncOptions;
use zkcells_data::archive;
use zkcells_data::archive::{BackupOptions, Format};
use zkcells_data::sources::{Subtree, diff};

use crate::support::changes;
use crate::support::command::{Outcome, Workdir};
use crate::support::keeper::{Keeper, WRITABLE, assert_names_missing_feature};

#[tokio::test]
async fn a_counter_that_sets_have_falsified_is_neither_compared_nor_copied() {
    let keeper = Keeper::start(WRITABLE).await;
    let conn = keeper.connect().await;
    let other = MemoryEnsemble::new().connect();
    tree::create_all(&other, "/a/b", "", Mode::Persistent).await.unwrap();
    let here = Subtree::at(&conn, "/a").unwrap();
    let there = Subtree::at(&other, "/a").unwrap();
    let mut options = SyncOptions::default();
    changes::sync(&there, &here, &options).await.unwrap();
    changes::sync(&here, &there, &options).await.unwrap();
    for _ in 0..10 {
        conn.set("/a/b", "", Version::Any).await.unwrap();
    }
    let differences = diff(&here, &there, Aspects::default()).try_collect::<Vec<_>>();
    assert_names_missing_feature(differences.await, "sequence counters");
    // Keeper's counter is now behind, but looks ahead.
    other.create("/a/c", "", Mode::Persistent).await.unwrap();
    other.delete("/a/c", Version::Any).await.unwrap();
    assert_names_missing_feature(changes::sync(&there, &here, &options).await, "sequence counters");
    options.aspects.counters = false;
    changes::sync(&there, &here, &options).await.unwrap();
}

#[tokio::test]
async fn the_node_keeper_is_reserved_on_keeper_only() {
    let keeper = Keeper::start(WRITABLE).await;
    let conn = keeper.connect().await;
    let other = MemoryEnsemble::from_json(r#"{"/a": ""}"#).unwrap().connect();
    let here = Subtree::at(&conn, "/").unwrap();
    let there = Subtree::at(&other, "/").unwrap();
    let mut options = SyncOptions::default();
    options.aspects.counters = false;
    changes::sync(&there, &here, &options).await.unwrap();
    assert_eq!(conn.children("/").await.unwrap().names, ["a", "keeper", "zookeeper"]);
    changes::sync(&here, &there, &options).await.unwrap();
    assert_eq!(other.exists("/keeper").await.unwrap(), None);

    other.create("/keeper", "", Mode::Persistent).await.unwrap();
    for (source, expected) in [(&here, &["/", "/a"][..]), (&there, &["/", "/a", "/keeper"])] {
        let mut options = BackupOptions::default();
        let mut paths = Vec::new();
        options.format = Format::Jsonl;
        let saved = archive::backup(source, Vec::new(), options, |entry| {
            paths.push(entry.unwrap().path.to_string());
        });
        saved.await.unwrap();
        assert_eq!(paths, expected);
    }
}

/// Runs `zk` in `dir`, on another thread, because this thread serves `keeper`.
async fn zk_on(keeper: &Keeper, dir: &Workdir, args: &[&str]) -> Outcome {
    let mut command = dir.zk(&["--server", &keeper.address().to_string()]);
    command.args(args);
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    crate::support::command::outcome(output.unwrap().unwrap())
}

#[tokio::test]
async fn zip_leaves_out_the_node_keeper() {
    let keeper = Keeper::start(WRITABLE).await;
    let dir = Workdir::new("{}");
    keeper.direct().create("/a", "", Mode::Persistent).await.unwrap();
    assert_eq!(zk_on(&keeper, &dir, &["zip", "/", "all.zip"]).await.0, Some(0));
    let (_, paths, _) = zk_on(&keeper, &dir, &["unzip", "-n", "--no-acl", "all.zip", "/new"]).await;
    assert_eq!(paths, "create  /new\ncreate  /new/a\n");
}

#[tokio::test]
async fn a_copy_that_would_stop_again_advises_no_second_run() {
    let keeper = Keeper::start(WRITABLE).await;
    let dir = Workdir::new("{}");
    tree::create_all(&keeper.direct(), "/a/b/gone", "", Mode::Persistent).await.unwrap();
    keeper.direct().delete("/a/b/gone", Version::Any).await.unwrap();
    let (code, _, messages) =
        zk_on(&keeper, &dir, &["cp", "-r", "--allow-inconsistent", "/a", "/copy"]).await;
    assert_eq!(code, Some(1), "{messages}");
    assert!(messages.contains("--no-counters") && !messages.contains("again"), "{messages}");
    assert_eq!(keeper.direct().exists("/copy").await.unwrap(), None);
}
