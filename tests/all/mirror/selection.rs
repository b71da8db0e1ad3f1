//! Ephemeral nodes and excluded subtrees.

use std::sync::Arc;

use tokio::time::sleep;
use zkcells::mirror::{Mirror, MirrorOptions, State};
use zkcells::{Conn, ConnExt as _, ErrorKind, GlobalConn, Mode, Perms, Result, Version, tree};

use super::{COMPARISON, COPY, ROUND, SOURCE, STATE, Sites, assert_error, user};
use crate::support::soon;

fn ephemerals() -> MirrorOptions {
    MirrorOptions::default().with_ephemerals()
}

async fn start(sites: &Sites, source: impl Conn, options: MirrorOptions) -> Result<Mirror> {
    let mirror = Mirror::start_with(source, SOURCE, sites.target_conn(), COPY, options)?;
    soon("the first copy", mirror.ready()).await.map(|()| mirror)
}

#[tokio::test(start_paused = true)]
async fn registrations_follow_their_originals_and_stay_during_a_cut() {
    let sites = Sites::new();
    let services = [sites.source_conn(), sites.source_conn()];
    services[0].create("/config/early", "", Mode::Ephemeral).await.unwrap();
    let source = sites.source_conn();
    let _mirror = start(&sites, Arc::clone(&source), ephemerals()).await.unwrap();
    sites.assert_equal();
    services[1].create("/config/late", "", Mode::Ephemeral).await.unwrap();
    services[0].expire();
    sleep(ROUND).await;
    sites.assert_equal();

    source.lose_connection();
    services[1].expire();
    sleep(COMPARISON).await;
    assert!(!sites.target.get("/copy/late").await.unwrap().stat.is_ephemeral());
    source.accept();
    sleep(COMPARISON).await;
    sites.assert_equal();
}

/// Mirrors a registry of containers that also has the persistent nodes `kept`, while its only service restarts.
async fn restart_the_only_service(kept: &[&str]) -> (Sites, Mirror) {
    let sites = Sites::new();
    tree::remove_all(&sites.source, SOURCE).await.unwrap();
    let register = async || {
        let service = sites.source_conn();
        for path in [SOURCE, "/config/web"] {
            if service.exists(path).await.unwrap().is_none() {
                service.create(path, "", Mode::Container).await.unwrap();
            }
        }
        service.create("/config/web/1", "", Mode::Ephemeral).await.unwrap();
        service
    };
    let service = register().await;
    for path in kept {
        sites.put(path, "");
    }
    let mirror = start(&sites, sites.source_conn(), ephemerals()).await.unwrap();
    service.expire();
    sleep(2 * COMPARISON).await;
    let _service = register().await;
    sleep(COMPARISON).await;
    (sites, mirror)
}

#[tokio::test(start_paused = true)]
async fn a_persistent_child_keeps_a_container_and_its_mirror_alive() {
    let (sites, mirror) = restart_the_only_service(&["/config/keep"]).await;
    assert!(matches!(mirror.state(), State::Following), "{mirror:?}");
    assert!(sites.copy().contains_key("/web/1"));

    let (_, control) = restart_the_only_service(&[]).await;
    let State::Stopped(err) = control.state() else { panic!("{control:?}") };
    assert_error(&err, ErrorKind::WrongEnsemble, "not the node that was copied");
}

#[tokio::test(start_paused = true)]
async fn other_options_are_refused_until_the_state_is_deleted() {
    let sites = Sites::new();
    sites.put("/config/a/child", "");
    sites.source.create("/config/web", "", Mode::Ephemeral).await.unwrap();
    let mirror = start(&sites, sites.source_conn(), ephemerals()).await.unwrap();
    for options in [MirrorOptions::default(), ephemerals().with_excluded("a")] {
        let err = start(&sites, sites.source_conn(), options).await.unwrap_err();
        assert_error(&err, ErrorKind::Config, "delete /copy.mirror/state");
    }
    drop(mirror);
    sleep(COMPARISON).await;
    sites.assert_equal();

    sites.target.delete(STATE, Version::Any).await.unwrap();
    let options = MirrorOptions::default().with_excluded("a");
    let _mirror = start(&sites, sites.source_conn(), options).await.unwrap();
    assert_eq!(Vec::from_iter(sites.copy().into_keys()), [""]);
}

#[tokio::test(start_paused = true)]
async fn an_excluded_subtree_is_neither_read_nor_confirmed() {
    let sites = Sites::new();
    sites.put("/config/secret", "");
    sites.set_acl("/config/secret", vec![user("alice", Perms::ALL)]);
    let options = MirrorOptions::default().with_excluded("secret").with_excluded("a/locks");
    let _mirror = start(&sites, sites.source_conn(), options).await.unwrap();
    let conn = GlobalConn::new(sites.source_conn(), SOURCE, [(sites.stranger(), COPY)]).unwrap();
    for path in ["/config/a/locks", "/config/a/locks/x"] {
        let err = conn.create(path, "", Mode::Persistent).await.unwrap_err();
        assert_error(&err, ErrorKind::NotReplicated, "excludes");
    }
    sleep(COMPARISON).await;
    assert_eq!(Vec::from_iter(sites.copy().into_keys()), ["", "/a"]);
    assert_eq!(sites.status().skipped, 0);
}

#[tokio::test(start_paused = true)]
async fn an_excluded_path_must_be_relative() {
    let sites = Sites::new();
    for subpath in ["", "/config/a", "a/", "../a"] {
        let err = start(&sites, sites.source_conn(), ephemerals().with_excluded(subpath)).await;
        assert_error(&err.unwrap_err(), ErrorKind::BadPath, "relative");
    }
}

#[tokio::test(start_paused = true)]
async fn compared_reads_honour_the_options_of_the_copy() {
    let sites = Sites::new();
    drop(start(&sites, sites.source_conn(), ephemerals().with_excluded("a")).await.unwrap());
    let conn = GlobalConn::new(sites.source_conn(), SOURCE, [(sites.stranger(), COPY)]).unwrap();
    let conn = conn.with_compared_reads();
    conn.get("/config/a").await.unwrap();
    conn.children(SOURCE).await.unwrap();
    conn.create("/config/web", "", Mode::Ephemeral).await.unwrap();
    assert_eq!(conn.get("/config/web").await.unwrap_err().kind(), ErrorKind::Diverged);
    assert_eq!(conn.children(SOURCE).await.unwrap_err().kind(), ErrorKind::Diverged);
}
