//! What a copy shows, and how old it is.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use zkcells::conn::plumbing::Op;
use zkcells::fault::OpKind;
use zkcells::mirror::{Mirror, State, Status};
use zkcells::{ConnExt as _, ErrorKind, EventKind, Intercept, Mode, Multi, Version};

use super::{COMPARISON, COPY, ROUND, SOURCE, STATE, Sites, credentials, follow, now};
use crate::support::intercept::{Part, hold, is_writing_multi, lose};
use crate::support::{soon, within};

#[tokio::test(start_paused = true)]
async fn a_watcher_on_the_copy_sees_a_change_of_the_source() {
    let sites = Sites::new();
    let _mirror = sites.mirror().await;
    let reader = sites.stranger();
    let (_, watch) = reader.get_watch("/copy/a").await.unwrap();
    sites.put("/config/a", "2");
    assert_eq!(within(ROUND, "the event", watch).await.kind, EventKind::DataChanged);
    sites.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn a_mirror_never_writes_to_the_source() {
    let sites = Sites::new();
    let source = Intercept::new(sites.source_conn()).on(|request| {
        assert!(!request.op.is_write(), "{request}");
        None
    });
    let _mirror = follow(source, sites.target_conn()).await;
    sleep(COMPARISON).await;
    sites.put("/config/b", "2");
    sleep(ROUND).await;
    sites.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn a_first_copy_reads_each_acl_once_and_no_missing_node() {
    const NODES: usize = 4500;
    let sites = Sites::new();
    for n in 0..NODES {
        sites.put(&format!("/config/{n}"), "x");
    }
    let acls = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
    let counting = |conn, acls: Arc<AtomicUsize>| {
        Intercept::new(conn).on(move |request| {
            acls.fetch_add(usize::from(matches!(request.op, Op::Acl)), Ordering::SeqCst);
            None
        })
    };
    let source = counting(sites.source_conn(), acls[0].clone());
    let _mirror = follow(source, counting(sites.target_conn(), acls[1].clone())).await;
    sites.assert_equal();
    let [of_source, of_copy] = acls.map(|acls| acls.load(Ordering::SeqCst));
    assert!(of_source < NODES + 50 && of_copy < 50, "{of_source} and {of_copy}");
}

#[tokio::test(start_paused = true)]
async fn a_move_is_one_transaction_on_the_copy() {
    let sites = Sites::new();
    let _mirror = sites.mirror().await;
    let rename =
        Multi::new().delete("/config/a", Version::Any).create("/config/b", "1", Mode::Persistent);
    let version = now(sites.target.get(STATE).start()).unwrap().stat.version;
    sites.source.multi(rename).await.unwrap();
    sleep(ROUND).await;
    sites.assert_equal();
    assert_eq!(now(sites.target.get(STATE).start()).unwrap().stat.version, version + 1);
    assert!(sites.status().is_consistent);
}

#[tokio::test(start_paused = true)]
async fn a_recreated_node_is_an_update() {
    let sites = Sites::new();
    let _mirror = sites.mirror().await;
    let (_, watch) = sites.target.get_watch("/copy/a").await.unwrap();
    now(sites.source.delete("/config/a", Version::Any).start()).unwrap();
    sites.put("/config/a", "2");
    assert_eq!(soon("the event", watch).await.kind, EventKind::DataChanged);
    sites.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn ephemeral_nodes_are_left_out_and_expiring_nodes_become_persistent() {
    let sites = Sites::new();
    sites.source.create("/config/ephemeral", "", Mode::Ephemeral).await.unwrap();
    sites.source.create("/config/ttl", "", Mode::Ttl(COMPARISON)).await.unwrap();
    sites.source.create("/config/container", "", Mode::Container).await.unwrap();
    sites.put("/config/container/x", "");
    drop(sites.mirror().await);
    sites.target.delete("/copy/container/x", Version::Any).await.unwrap();
    sleep(3 * COMPARISON).await;
    assert_eq!(sites.target.children(COPY).await.unwrap().names, ["a", "container", "ttl"]);
}

#[tokio::test(start_paused = true)]
async fn a_site_that_is_cut_off_reads_its_copy_and_its_age_and_catches_up() {
    let sites = Sites::new();
    let source = sites.source_conn();
    let mirror = follow(source.clone(), sites.target_conn()).await;
    source.lose_connection();
    sites.put("/config/a", "2");
    sleep(COMPARISON).await;
    assert_eq!(sites.stranger().get("/copy/a").await.unwrap().data, "1");
    assert!(sites.status().age.unwrap() >= COMPARISON);
    assert!(matches!(mirror.state(), State::Waiting(_)), "{mirror:?}");

    source.accept();
    sleep(COMPARISON).await;
    sites.assert_equal();
    // Idle rounds keep the age low.
    for _ in 0..20 {
        assert!(sites.status().age.unwrap() <= Duration::from_secs(6));
        sleep(ROUND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_has_no_age_until_it_is_complete() {
    let sites = Sites::new();
    assert_eq!(Status::read(&sites.target, COPY).await.unwrap_err().kind(), ErrorKind::NoNode);
    let (source, held) =
        hold(sites.source_conn(), Part::Reply, |it| matches!(it.op, Op::WatchTree));
    let mirror = Mirror::start(source, SOURCE, sites.target_conn(), COPY).unwrap();
    held.reached("the watch").await;
    let status = sites.status();
    assert!(status.age.is_none() && !status.is_consistent && status.has_mirror, "{status:?}");
    held.release();
    soon("the first copy", mirror.ready()).await.unwrap();
    assert!(sites.status().age.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_lost_request_or_reply_loses_no_change() {
    for part in [Part::Request, Part::Reply] {
        let sites = Sites::new();
        let target = sites.target_conn();
        let _mirror = follow(sites.source_conn(), target.clone()).await;
        lose(&target, part, OpKind::Multi);
        sites.put("/config/b", "2");
        sleep(10 * ROUND).await;
        assert_eq!(target.fault_counts().dropped + target.fault_counts().swallowed, 1);
        sites.assert_equal();
    }
}

#[tokio::test(start_paused = true)]
async fn a_comparison_reverts_writes_to_the_copy() {
    let sites = Sites::new();
    sites.put("/config/b", "2");
    let _mirror = sites.mirror().await;
    sites.target.set("/copy/a", "9", Version::Any).await.unwrap();
    sites.target.delete("/copy/b", Version::Any).await.unwrap();
    sites.target.create("/copy/c", "", Mode::Persistent).await.unwrap();
    sleep(COMPARISON).await;
    sites.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_too_large_is_skipped_until_it_fits() {
    let sites = Sites::new();
    let target = sites.target.ensemble().connect_with(credentials("mirror").with_max_request(4000));
    let _mirror = follow(sites.source_conn(), target).await;
    sites.put("/config/a", &"x".repeat(5000));
    sites.put("/config/a/child", "");
    sites.put("/config/b", "2");
    sleep(ROUND).await;
    assert_eq!(Vec::from_iter(sites.copy().into_keys()), ["", "/a", "/b"]);
    assert_eq!(sites.copy()["/a"], "1");
    assert_eq!(sites.status().skipped, 1);

    sites.put("/config/a", "3");
    sleep(ROUND).await;
    sites.assert_equal();
    assert_eq!(sites.status().skipped, 0);
}

#[tokio::test(start_paused = true)]
async fn a_round_that_is_too_large_is_split_and_says_so() {
    let sites = Sites::new();
    let target = sites.target.ensemble().connect_with(credentials("mirror").with_max_request(4000));
    let target = Intercept::new(Arc::new(target));
    let _mirror = follow(sites.source_conn(), target.clone()).await;
    let partial = Arc::new(Mutex::new(Vec::new()));
    let statuses = partial.clone();
    let observer = sites.clone();
    target.on(move |request| {
        let copy = observer.copy();
        if is_writing_multi(request) && copy.contains_key("/0") != copy.contains_key("/9") {
            statuses.lock().push(observer.status());
        }
        None
    });
    for name in 0..10 {
        sites.put(&format!("/config/{name}"), &"x".repeat(1000));
    }
    sleep(ROUND).await;
    sites.assert_equal();
    assert!(sites.status().is_consistent);
    let partial = partial.lock();
    assert!(!partial.is_empty() && partial.iter().all(|it| !it.is_consistent), "{partial:?}");
}

#[tokio::test(start_paused = true)]
async fn a_tree_that_takes_several_rounds_is_complete_when_the_mirror_is_ready() {
    let sites = Sites::new();
    for name in 0..1200 {
        sites.put(&format!("/config/a/{name}"), "x");
    }
    let _mirror = sites.mirror().await;
    sites.assert_equal();
}

/// That cut reads only the top node, so its zxid is older than the creation of the node that is set.
#[tokio::test(start_paused = true)]
async fn a_set_during_the_first_cut_after_a_restart_deletes_nothing() {
    let sites = Sites::new();
    sites.put("/config/a/newer", "1");
    sites.put("/config/a/newer/child", "");
    drop(sites.mirror().await);
    sleep(ROUND).await;
    let child = sites.target.get("/copy/a/newer/child").await.unwrap().stat;

    let mut writer = Some(sites.clone());
    let source = Intercept::new(sites.source_conn()).on(move |request| {
        writer.take_if(|_| request.is_atomic())?.put("/config/a/newer", "2");
        None
    });
    let _mirror = follow(source, sites.target_conn()).await;
    sleep(ROUND).await;
    assert_eq!(sites.copy()["/a/newer"], "2");
    assert_eq!(sites.target.exists("/copy/a/newer/child").await.unwrap(), Some(child));
}

#[tokio::test(start_paused = true)]
async fn an_idle_mirror_reads_no_data_after_a_first_copy_or_a_restart() {
    let sites = Sites::new();
    sites.put("/config/b", "");
    for data in ["first", "restarted"] {
        let sides = [sites.source_conn(), sites.target_conn()].map(Intercept::new);
        let mirror = follow(sides[0].clone(), sides[1].clone()).await;
        sites.put("/config/b", data);
        sleep(ROUND).await;
        let reads = Arc::new(Mutex::new(Vec::new()));
        for side in sides {
            let reads = reads.clone();
            side.on(move |request| {
                let has_get = |reads: &[zkcells::Read]| {
                    reads.iter().any(|it| matches!(it, zkcells::Read::Get(_)))
                };
                if matches!(request.op, Op::Get(_))
                    || matches!(&request.op, Op::ReadMany(all) if has_get(all))
                {
                    reads.lock().push(request.to_string());
                }
                None
            });
        }
        sleep(COMPARISON).await;
        assert_eq!(*reads.lock(), [""; 0]);
        drop(mirror);
        sleep(ROUND).await;
    }
}
