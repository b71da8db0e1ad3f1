//! What happens to a copy when its source locks out the mirror.

use std::sync::Arc;

use tokio::time::sleep;
use zkcells::conn::plumbing::{Op, Request};
use zkcells::mirror::Mirror;
use zkcells::{Acl, Auth, ConnExt as _, ErrorKind, Perms, Version};

use super::{
    COMPARISON, COPY, ROUND, SOURCE, STATE, Sites, WAIT, credentials, follow, insecure, now,
    private, refusal, user,
};
use crate::support::intercept::{Part, hold};

const COPIES: [&str; 3] = [COPY, "/copy/a", "/copy/a/child"];

fn sites() -> Sites {
    let sites = Sites::new();
    sites.put(SOURCE, "top");
    sites.put("/config/a/child", "child");
    sites
}

fn denied() -> Vec<Acl> {
    vec![user("bob", Perms::ALL)]
}

/// Returns the nodes of the copy whose data Alice can read.
fn readable(sites: &Sites) -> Vec<&'static str> {
    let alice = sites.target.ensemble().connect_with(credentials("alice"));
    let has_data =
        |path: &&str| now(alice.get(*path).start()).is_ok_and(|node| !node.data.is_empty());
    COPIES.into_iter().filter(has_data).collect()
}

#[tokio::test(start_paused = true)]
async fn a_public_copy_is_withdrawn_with_its_descendants_until_the_source_opens_again() {
    let hidden_hashes = vec![user("bob", Perms::ALL), user("mirror", Perms::READ)];
    for acl in [denied(), hidden_hashes] {
        for (path, left) in [(SOURCE, 0), ("/config/a", 1)] {
            for has_credentials in [true, false] {
                let sites = sites();
                let target =
                    if has_credentials { sites.target_conn() } else { Arc::new(sites.stranger()) };
                let _mirror = follow(sites.source_conn(), target).await;
                sites.set_acl(path, acl.clone());
                sleep(COMPARISON).await;
                assert_eq!(readable(&sites), COPIES[..left], "{path} {acl:?} {has_credentials}");
                assert_eq!(sites.copy().len(), if has_credentials { 3 } else { 1 });
                assert_eq!(sites.status().skipped, 1);

                sites.set_acl(path, Acl::open());
                sleep(COMPARISON).await;
                assert_eq!(readable(&sites), COPIES, "{path} {acl:?} {has_credentials}");
                assert_eq!(sites.status().skipped, 0);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_private_copy_is_withdrawn_if_a_running_mirror_is_locked_out() {
    let hidden_hashes = vec![user("bob", Perms::ALL), user("mirror", Perms::READ)];
    for acl in [denied(), hidden_hashes] {
        for (path, left) in [(SOURCE, 0), ("/config/a", 1)] {
            for has_event in [true, false] {
                let sites = sites();
                sites.set_acl(path, private("alice"));
                let _mirror = sites.mirror().await;
                assert_eq!(readable(&sites), COPIES);
                if has_event {
                    now(sites.source_conn().set(path, "new", Version::Any).start()).unwrap();
                }
                sites.set_acl(path, acl.clone());
                sleep(COMPARISON).await;
                assert_eq!(readable(&sites), COPIES[..left], "{path} {acl:?} {has_event}");

                sites.set_acl(path, private("alice"));
                sleep(2 * COMPARISON).await;
                assert_eq!(readable(&sites), COPIES, "{path} {acl:?} {has_event}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_top_node_that_was_revoked_without_a_mirror_is_closed_at_the_next_start() {
    let sites = sites();
    drop(sites.mirror().await);
    sleep(ROUND).await;
    sites.put("/typo", "");
    sites.set_acl("/typo", denied());
    refusal(sites.source_conn(), "/typo", sites.target_conn(), COPY).await;
    assert_eq!(readable(&sites), COPIES);

    sites.set_acl(SOURCE, denied());
    let err = refusal(sites.source_conn(), SOURCE, sites.target_conn(), COPY).await;
    assert_eq!(err.kind(), ErrorKind::NoAuth);
    assert_eq!(readable(&sites), COPIES[..0]);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_password_closes_only_what_is_no_longer_public() {
    let sites = sites();
    sites.set_acl("/config/a", private("alice"));
    drop(sites.mirror().await);
    let _mirror = follow(sites.source.ensemble().connect(), sites.target_conn()).await;
    sleep(COMPARISON).await;
    assert_eq!(readable(&sites), COPIES);
    sites.set_acl("/config/a/child", denied());
    sleep(COMPARISON).await;
    assert_eq!(readable(&sites), COPIES[..2]);
}

#[tokio::test(start_paused = true)]
async fn a_new_password_reaches_all_nodes_including_closed_ones() {
    let sites = sites();
    let mirror = sites.mirror().await;
    sites.set_acl("/config/a", denied());
    sleep(COMPARISON).await;
    drop(mirror);
    let both = credentials("mirror").with_auth(Auth::digest("new", "secret"));
    for (names, options) in [(&["mirror", "new"][..], both), (&["new"], credentials("new"))] {
        let mut acl = vec![Acl::world(Perms::READ)];
        acl.extend(names.iter().map(|name| user(name, Perms::ALL)));
        for path in ["/copy.mirror", STATE, WAIT] {
            sites.target.set_acl(path, acl.clone(), Version::Any).await.unwrap();
        }
        let _mirror =
            follow(sites.source_conn(), sites.target.ensemble().connect_with(options)).await;
        sleep(COMPARISON).await;
    }
    for path in COPIES {
        let (mut acl, _) = sites.target.acl(path).await.unwrap();
        acl.retain(|entry| entry.perms != Perms::READ);
        assert_eq!(acl, [user("new", Perms::ALL)], "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_standby_survives_a_denial_of_the_top_node() {
    let sites = sites();
    let first = sites.mirror().await;
    let _standby = sites.mirror().await;
    sites.set_acl(SOURCE, denied());
    sleep(COMPARISON).await;
    drop(first);
    sites.set_acl(SOURCE, Acl::open());
    sleep(COMPARISON).await;
    assert_eq!(readable(&sites), COPIES);
}

#[tokio::test(start_paused = true)]
async fn an_event_during_a_resync_does_not_open_a_closed_descendant() {
    let sites = sites();
    let mirror = sites.mirror().await;
    sites.set_acl("/config/a", denied());
    sleep(COMPARISON).await;
    drop(mirror);
    let is_comparison = |it: &Request| {
        matches!(&it.op, Op::ReadMany(reads) if matches!(reads[0], zkcells::Read::Children(_)))
            && it.path == COPY
    };
    let (target, held) = hold(sites.target_conn(), Part::Reply, is_comparison);
    let _mirror = Mirror::start(sites.source_conn(), SOURCE, target, COPY).unwrap();
    held.reached("the comparison").await;
    sites.put("/config/a/child", "new");
    sleep(7 * ROUND).await;
    held.release();
    sleep(COMPARISON).await;
    assert_eq!(readable(&sites), [COPY]);
}

#[tokio::test(start_paused = true)]
async fn a_private_node_of_another_ensemble_is_no_revocation() {
    let sites = sites();
    let mirror = insecure(sites.source_conn(), "/config/a", sites.stranger(), COPY);
    sleep(COMPARISON).await;
    let other = Sites::new();
    other.source.ensemble().advance(10 * COMPARISON);
    zkcells::tree::remove_all(&other.source, SOURCE).await.unwrap();
    zkcells::tree::ensure_path(&other.source, "/config/a").await.unwrap();
    other.set_acl("/config/a", denied());
    sites.source.ensemble().restore(&other.source.ensemble().snapshot());
    sleep(COMPARISON).await;
    assert_eq!(sites.copy()["/child"], "child");
    assert!(sites.status().stopped.is_some(), "{mirror:?}");
}

#[tokio::test(start_paused = true)]
async fn a_private_copy_is_withdrawn_after_the_target_has_rejected_its_update() {
    let sites = sites();
    sites.set_acl("/config/a", private("alice"));
    let target = sites.target.ensemble().connect_with(credentials("mirror").with_max_request(4000));
    let _mirror = follow(sites.source_conn(), target).await;
    now(sites.source_conn().set("/config/a", vec![0; 5000], Version::Any).start()).unwrap();
    sleep(COMPARISON).await;
    assert_eq!((sites.status().skipped, readable(&sites)), (1, COPIES.into()));
    sites.set_acl("/config/a", denied());
    sleep(2 * COMPARISON).await;
    assert_eq!(readable(&sites), [COPY]);
}
