//! Which sources and targets a mirror accepts, when it stops, and which of several mirrors writes.

use tokio::time::sleep;
use zkcells::mirror::{Mirror, State};
use zkcells::{
    Acl, Auth, ConnExt as _, ErrorKind, Intercept, MemoryEnsemble, Mode, MountedConn, Multi, Perms,
    SessionOptions, Version, tree,
};

use super::{
    COMPARISON, COPY, LOCK, ROUND, SOURCE, STATE, Sites, assert_error, credentials, follow,
    private, read_tree, refusal, user,
};
use crate::support::intercept::{Part, hold_next, is_writing_multi};
use crate::support::soon;

async fn assert_stops(mirror: &Mirror, kind: ErrorKind, text: &str) {
    sleep(COMPARISON).await;
    let State::Stopped(err) = mirror.state() else { panic!("{mirror:?}") };
    assert_error(&err, kind, text);
}

#[tokio::test(start_paused = true)]
async fn an_existing_target_is_refused_even_with_a_later_directory() {
    let sites = Sites::new();
    for path in [COPY, "/copy/mine", "/copy.mirror"] {
        sites.target.create(path, "mine", Mode::Persistent).await.unwrap();
        let before = sites.copy();
        let err = refusal(sites.source_conn(), SOURCE, sites.target_conn(), COPY).await;
        assert_error(&err, ErrorKind::BadArguments, "no mirror has created it");
        assert_eq!(sites.copy(), before);
    }
}

#[tokio::test(start_paused = true)]
async fn the_refusal_of_a_target_that_a_reader_has_created_advises_its_deletion() {
    // Readers create the directory that they list, and its ancestors.
    for directory in [COPY, "/copy/web"] {
        let sites = Sites::new();
        tree::ensure_path(&sites.stranger(), directory).await.unwrap();
        let err = refusal(sites.source_conn(), SOURCE, sites.target_conn(), COPY).await;
        assert_error(&err, ErrorKind::BadArguments, "delete it, and restart the mirror");
        tree::remove_all(&sites.stranger(), COPY).await.unwrap();
        let _mirror = sites.mirror().await;
        sites.assert_equal();
    }
}

#[tokio::test(start_paused = true)]
async fn roots_and_missing_or_ephemeral_sources_are_refused() {
    let sites = Sites::new();
    for root in ["/", "/zk/nyc"] {
        let err =
            Mirror::start(sites.source_conn(), SOURCE, sites.target_conn(), root).unwrap_err();
        assert_error(&err, ErrorKind::BadArguments, "a root cannot be a copy");
    }
    sites.source.create("/leader", "", Mode::Ephemeral).await.unwrap();
    for (from, why) in
        [("/", "not created by a client"), ("/typo", "does not exist"), ("/leader", "is ephemeral")]
    {
        let err = refusal(sites.source_conn(), from, sites.target_conn(), COPY).await;
        assert_error(&err, ErrorKind::BadArguments, why);
    }
    assert_eq!(sites.target.children("/").await.unwrap().names, ["zookeeper"]);
}

#[tokio::test(start_paused = true)]
async fn missing_ancestors_get_the_default_acl() {
    let sites = Sites::new();
    let acl = vec![Acl::world(Perms::READ), user("mirror", Perms::ALL)];
    let target = sites.target.ensemble().connect_with(credentials("mirror").with_acl(acl.clone()));
    let mirror = Mirror::start(sites.source_conn(), SOURCE, target, "/new/copy").unwrap();
    soon("the first copy", mirror.ready()).await.unwrap();
    assert_eq!(sites.target.acl("/new").await.unwrap().0, acl);
}

#[tokio::test(start_paused = true)]
async fn overlaps_are_refused() {
    let sites = Sites::new();
    let _mirror = sites.mirror().await;
    let before = sites.copy();
    for (from, target, to, why) in [
        (SOURCE, sites.source_conn(), "/config/a/copy", "inside its source"),
        (SOURCE, sites.source_conn(), SOURCE, "it exists"),
        ("/config/a", sites.source_conn(), SOURCE, "it exists"),
        (SOURCE, sites.target_conn(), "/copy/inner", "inside the copy /copy"),
    ] {
        let err = refusal(sites.source_conn(), from, target, to).await;
        assert_error(&err, ErrorKind::BadArguments, why);
    }
    assert_eq!(sites.copy(), before);
    sites.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn an_overlap_behind_a_chroot_stops_the_first_round() {
    let sites = Sites::new();
    let target = MountedConn::new(sites.source_conn(), "/config/a");
    let err = refusal(sites.source_conn(), SOURCE, target, COPY).await;
    assert!(err.to_string().contains("this mirror's own node"), "{err}");
    assert_eq!(read_tree(&sites.source, "/config/a/copy").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_password_on_either_side_deletes_nothing() {
    let sites = Sites::new();
    sites.set_acl(SOURCE, private("alice"));
    drop(sites.mirror().await);
    sleep(ROUND).await;
    let wrong = SessionOptions::default().with_auth(Auth::digest("mirror", "wrong"));
    let source = sites.source.ensemble().connect_with(wrong.clone());
    let err = refusal(source, SOURCE, sites.target_conn(), COPY).await;
    assert_error(&err, ErrorKind::NoAuth, SOURCE);
    let target = sites.target.ensemble().connect_with(wrong);
    let err = refusal(sites.source_conn(), SOURCE, target, COPY).await;
    assert_error(&err, ErrorKind::NoAuth, "other credentials");
    sites.assert_equal();
    assert_eq!(sites.status().stopped, None);
}

#[tokio::test(start_paused = true)]
async fn an_empty_source_stops_the_mirror_until_the_original_returns() {
    let sites = Sites::new();
    let mirror = sites.mirror().await;
    let original = sites.source.ensemble().snapshot();
    sites.source.ensemble().restore(&MemoryEnsemble::new().snapshot());
    assert_stops(&mirror, ErrorKind::WrongEnsemble, "/config is missing").await;
    assert!(sites.status().stopped.is_some());
    assert_eq!(sites.copy()["/a"], "1");

    sites.source.ensemble().restore(&original);
    sites.put("/config/a", "2");
    sleep(COMPARISON).await;
    sites.assert_equal();
    assert_eq!(sites.status().stopped, None);
}

#[tokio::test(start_paused = true)]
async fn a_source_that_returns_behind_the_copy_waits_for_the_deletion_of_the_state() {
    let sites = Sites::new();
    let backup = sites.source.ensemble().snapshot();
    sites.put("/config/a", "2");
    let mirror = sites.mirror().await;
    sites.source.ensemble().restore(&MemoryEnsemble::new().snapshot());
    sleep(COMPARISON).await;
    sites.source.ensemble().restore(&backup);
    sleep(COMPARISON).await;
    for _ in 0..20 {
        sites.put("/config/b", "past the position");
    }
    assert_stops(&mirror, ErrorKind::WrongEnsemble, "older than the copy").await;
    let err = refusal(sites.source_conn(), SOURCE, sites.target_conn(), COPY).await;
    assert_error(&err, ErrorKind::WrongEnsemble, "delete /copy.mirror/state");
    assert_eq!(sites.copy()["/a"], "2");

    sites.target.delete(STATE, Version::Any).await.unwrap();
    sleep(COMPARISON).await;
    sites.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn a_mirror_of_another_ensemble_does_not_keep_the_right_mirror_stopped() {
    let sites = Sites::new();
    drop(sites.mirror().await);
    let wrong =
        Mirror::start(MemoryEnsemble::new().connect(), SOURCE, sites.target_conn(), COPY).unwrap();
    assert_stops(&wrong, ErrorKind::WrongEnsemble, "is missing").await;
    assert!(sites.status().stopped.is_some());
    let _mirror = sites.mirror().await;
    assert_stops(&wrong, ErrorKind::WrongEnsemble, "is missing").await;
    assert_eq!(sites.status().stopped, None);
}

#[tokio::test(start_paused = true)]
async fn a_replaced_top_node_stops_the_mirror_and_its_standby() {
    let sites = Sites::new();
    let mirrors = [sites.mirror().await, sites.mirror().await];
    let delete = Multi::new().delete("/config/a", Version::Any).delete(SOURCE, Version::Any);
    sites.source.multi(delete.create(SOURCE, "", Mode::Persistent)).await.unwrap();
    for mirror in &mirrors {
        assert_stops(mirror, ErrorKind::WrongEnsemble, "not the node that was copied").await;
    }
    assert_eq!(sites.copy()["/a"], "1");
}

#[tokio::test(start_paused = true)]
async fn a_restored_source_is_not_copied_while_it_is_behind() {
    let sites = Sites::new();
    let backup = sites.source.ensemble().snapshot();
    sites.put("/config/a", "2");
    let mirror = sites.mirror().await;
    sites.source.ensemble().restore(&backup);
    sleep(COMPARISON).await;
    let State::Waiting(err) = mirror.state() else { panic!("{mirror:?}") };
    assert_error(&err, ErrorKind::Diverged, "restored");
    assert_eq!(sites.copy()["/a"], "2");

    sites.target.delete(STATE, Version::Any).await.unwrap();
    sleep(COMPARISON).await;
    sites.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn a_damaged_state_stops_the_mirror() {
    let sites = Sites::new();
    let mirror = sites.mirror().await;
    sites.target.set(STATE, "{}", Version::Any).await.unwrap();
    assert_stops(&mirror, ErrorKind::BadData, STATE).await;
    sites.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn a_mistyped_source_does_not_stop_the_right_mirror() {
    let sites = Sites::new();
    drop(sites.mirror().await);
    sleep(ROUND).await;
    for typo in ["/typo", "/config/a"] {
        let err = refusal(sites.source_conn(), typo, sites.target_conn(), COPY).await;
        assert_error(&err, ErrorKind::Config, typo);
    }
    sites.put("/config/a", "2");
    let _mirror = sites.mirror().await;
    sites.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn two_nodes_of_one_transaction_are_different_sources() {
    let sites = Sites::new();
    let both = Multi::new().create("/x", "x", Mode::Persistent).create("/y", "y", Mode::Persistent);
    sites.source.multi(both).await.unwrap();
    // Nor is a copy below one of them inside the other.
    let mirror = Mirror::start(sites.source_conn(), "/x", sites.source_conn(), "/y/copy").unwrap();
    soon("the first copy", mirror.ready()).await.unwrap();
    let err = refusal(sites.source_conn(), "/y", sites.source_conn(), "/y/copy").await;
    assert_error(&err, ErrorKind::Config, "and not /y");
    assert_eq!(sites.source.get("/y/copy").await.unwrap().data, "x");
}

#[tokio::test(start_paused = true)]
async fn dropping_a_mirror_passes_the_lock_to_its_standby() {
    let sites = Sites::new();
    // The session outlives both mirrors.
    let target = sites.target_conn();
    let first = follow(sites.source_conn(), target.clone()).await;
    let standby = follow(sites.source_conn(), target.clone()).await;
    assert!(matches!(standby.state(), State::Standby), "{standby:?}");
    drop(first);
    sites.put("/config/a", "2");
    sleep(ROUND).await;
    sites.assert_equal();
    drop(standby);
    sleep(ROUND).await;
    assert!(!sites.status().has_mirror);
}

#[tokio::test(start_paused = true)]
async fn a_mirror_whose_lock_is_deleted_cannot_overwrite_its_successor() {
    let sites = Sites::new();
    let target = Intercept::new(sites.target_conn());
    let first = follow(sites.source_conn(), target.clone()).await;
    let _standby = sites.mirror().await;
    let held = hold_next(&target, Part::Request, is_writing_multi);
    sites.put("/config/a", "stale");
    held.reached("the transaction").await;
    sites.target.delete(LOCK, Version::Any).await.unwrap();
    sites.put("/config/a", "new");
    sleep(ROUND).await;
    sites.assert_equal();
    let lock = sites.target.get(LOCK).await.unwrap().stat;
    let node = sites.target.get("/copy/a").await.unwrap().stat;

    held.release();
    sleep(ROUND).await;
    assert_eq!(sites.target.exists("/copy/a").await.unwrap(), Some(node));
    assert_eq!(sites.target.exists(LOCK).await.unwrap(), Some(lock));
    assert!(matches!(first.state(), State::Standby), "{first:?}");
}

#[tokio::test(start_paused = true)]
async fn a_source_in_a_copy_is_refused() {
    let sites = Sites::new();
    sites.set_acl(SOURCE, private("alice"));
    let _mirror = sites.mirror().await;
    for (source, from) in [(sites.target_conn(), COPY), (sites.stranger().into(), "/copy/a")] {
        let err = refusal(
            source,
            from,
            MemoryEnsemble::new().connect_with(credentials("mirror")),
            "/third",
        )
        .await;
        assert_error(&err, ErrorKind::BadArguments, "the source is in the copy /copy;");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mistyped_cell_is_refused_for_good_and_closes_nothing() {
    let sites = Sites::new();
    drop(sites.mirror().await);
    sleep(ROUND).await;
    let typo = "/zk/staging/config";
    tree::ensure_path(&sites.source, typo).await.unwrap();
    for acl in [Acl::open(), vec![user("bob", Perms::ALL)]] {
        sites.set_acl(typo, acl);
        let err = refusal(sites.source_conn(), typo, sites.target_conn(), COPY).await;
        assert_error(&err, ErrorKind::Config, typo);
    }
    assert_eq!(sites.stranger().get("/copy/a").await.unwrap().data, "1");
    assert_eq!(sites.status().stopped, None);
}
