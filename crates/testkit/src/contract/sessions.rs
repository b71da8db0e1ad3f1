//! The session of a connection, and what `close` ends.
//!
//! `contract_suite!` turns each public function into a test.

use std::time::Duration;

use zkcells::conn::plumbing::{LeaseFrom, Op, Reply, Request};
use zkcells::{
    Acl, Conn as _, ConnExt as _, ErrorKind, Loss, Mode, Moment, Multi, Read, ScopedConn,
    SessionState, Version, ZkPath,
};

use super::Bench;

/// A deadline that a busy machine meets.
const LIMIT: Duration = Duration::from_secs(60);

pub async fn a_session_describes_itself(b: Bench) {
    let session = b.session().await;
    assert_ne!(session.id(), 0, "{b}");
    assert!(session.timeout() > Duration::ZERO, "{b}");
    assert!(session.generation() >= 1, "{b}");
    assert_eq!(session.state(), SessionState::Connected, "{b}");
}

pub async fn a_connection_describes_itself(b: Bench) {
    // `b.conn` has a wrapper, which would hide an empty description.
    let conn = b.ok(b.subject.connect(Vec::new()).await);
    let shown = conn.to_string();
    assert!(!shown.is_empty() && !shown.contains('\n'), "{shown:?}");
    assert!(!format!("{conn:?}").is_empty(), "{b}");
}

pub async fn all_paths_of_a_cell_have_one_session(b: Bench) {
    let id = b.session().await.id();
    assert_eq!(b.session().await.id(), id, "{b}");
    assert_eq!(b.ok(b.conn.session(b.at("/none")).await).id(), id, "{b}");
}

pub async fn two_connections_have_two_sessions(b: Bench) {
    let other = b.another().await;
    let theirs = b.ok(other.session(b.at("")).await);
    assert_ne!(b.session().await.id(), theirs.id(), "{b}");
}

pub async fn a_session_owns_its_ephemerals_only(b: Bench) {
    let ttl = Mode::Ttl(Duration::from_secs(600));
    let other = b.another().await;
    let session = b.session().await;
    let (_, mine) = b.ok(b.conn.create(b.at("/mine"), "", Mode::Ephemeral).await);
    let (_, theirs) = b.ok(other.create(b.at("/theirs"), "", Mode::Ephemeral).await);
    assert!(session.owns(&mine) && !session.owns(&theirs), "{b}");
    assert!(b.ok(other.session(b.at("")).await).owns(&theirs), "{b}");
    for mode in [Mode::Persistent, Mode::Container, ttl] {
        let (_, stat) = b.ok(b.conn.create(b.at(&format!("/{mode:?}")), "", mode).await);
        assert!(!session.owns(&stat), "{b}: {mode:?}");
    }
}

pub async fn a_write_proves_the_session_alive(b: Bench) {
    let session = b.session().await;
    let mut until = session.valid_until();
    for n in 0..3 {
        match n {
            0 => drop(b.make("/a", "").await),
            1 => drop(b.set("/a", "x").await),
            _ => {
                let check = Multi::new().check(b.at("/a"), Version::Any);
                b.ok(b.conn.multi(check).await);
            }
        }
        assert!(session.valid_until() > until, "{b}: write {n}");
        until = session.valid_until();
    }
}

/// A server that has lost its leader still serves reads.
pub async fn a_read_does_not_prove_the_session_alive(b: Bench) {
    b.make("/a", "").await;
    let session = b.session().await;
    let until = session.valid_until();
    b.data("/a").await;
    b.stat("/a").await;
    b.ok(b.conn.children(b.at("/a")).await);
    b.ok(b.conn.read_many([Read::Get(b.path("/a"))]).await);
    assert_eq!(session.valid_until(), until, "{b}");
}

/// Otherwise, work that depends on an ephemeral node would continue in the next session.
pub async fn a_request_of_another_session_is_refused(b: Bench) {
    let stat = b.make("/a", "kept").await;
    let other = b.another().await;
    let theirs = b.ok(other.session(b.at("")).await);
    let bound = ScopedConn::new(b.conn.clone()).with_session(&theirs);
    let any = Version::Any;
    let over = ErrorKind::SessionExpired;
    b.refused(bound.get(b.at("/a")).await, over);
    b.refused(bound.exists_watch(b.at("/a")).await, over);
    b.refused(bound.set(b.at("/a"), "lost", any).await, over);
    b.refused(bound.create(b.at("/b"), "", Mode::Ephemeral).await, over);
    b.refused(bound.multi(Multi::new().delete(b.at("/a"), any)).await, over);
    b.refused(bound.lease(b.at("/a")).await, over);
    b.refused(bound.lease_seen(b.at("/a"), &stat).await, over);
    let many = bound.read_many([Read::Get(b.path("/a"))]).await;
    b.refused(many.and_then(|mut found| found.remove(0)), over);
    assert_eq!(b.data("/a").await, "kept", "{b}");
    let own = ScopedConn::new(b.conn.clone()).with_session(&b.session().await);
    assert_eq!(b.ok(own.get(b.at("/a")).await).data, "kept", "{b}");
}

/// Saves the round trip of a check if the session has just written.
pub async fn a_lease_on_a_node_just_seen_starts_from_the_last_write(b: Bench) {
    let session = b.session().await;
    let stat = b.make("/a", "").await;
    let lease = b.ok(b.conn.lease_seen(b.at("/a"), &stat).await);
    assert!(lease.is_valid() && lease.valid_until() <= Moment::after(session.timeout()), "{b}");
    assert_eq!((lease.path(), lease.loss()), (&b.path("/a"), None), "{b}");
}

pub async fn a_lease_ends_with_its_node(b: Bench) {
    let stat = b.make("/a", "").await;
    let renewed = b.ok(b.conn.lease(b.at("/a")).await);
    let request = Request::new(Op::lease(LeaseFrom::Nothing, Some(stat.czxid)), b.path("/a"));
    let Reply::Lease(unrenewed) = b.ok(b.conn.call(request).await) else {
        panic!("{b}: the reply is not a lease");
    };
    b.set("/a", "changed").await;
    assert!(renewed.is_valid() && unrenewed.is_valid(), "{b}");
    let other = b.another().await;
    b.ok(other.delete(b.at("/a"), Version::Any).await);
    // Another node of the same name is not the leased node.
    b.ok(other.create(b.at("/a"), "", Mode::Persistent).await);
    for lease in [renewed, unrenewed] {
        let lost = tokio::time::timeout(super::TIMEOUT, lease.lost()).await;
        assert_eq!(lost.ok(), Some(Loss::Deleted), "{b}");
    }
}

pub async fn a_session_names_its_cell(b: Bench) {
    let session = b.session().await;
    let other = b.another().await;
    assert!(!session.cell().is_empty(), "{b}");
    let theirs = b.ok(other.session(b.at("/none")).await);
    assert_eq!(session.cell(), theirs.cell(), "{b}");
}

pub async fn a_connection_says_where_its_cells_are(b: Bench) {
    let ask =
        async |path| match b.conn.call(Request::new(Op::Namespace, path).with_timeout(LIMIT)).await
        {
            Ok(Reply::Namespace { cell_list, local_cell }) => (cell_list, local_cell),
            Err(err) if err.kind() == ErrorKind::Unsupported => (None, None),
            other => panic!("{b}: {other:?}"),
        };
    assert_eq!(ask(b.path("")).await, (None, None), "{b}");
    match ask(ZkPath::root()).await {
        (Some(list), local) => {
            assert!(b.path("").is_in(&list), "{b}: {list}");
            let names = b.ok(b.conn.children(&list).await).names;
            assert!(local.is_none_or(|local| names.contains(&local.to_string())), "{b}");
        }
        (None, local) => {
            assert_eq!(local, None, "{b}");
            // Without cells, one session serves all paths.
            assert_eq!(b.ok(b.conn.session("/").await).id(), b.session().await.id(), "{b}");
        }
    }
}

pub async fn close_ends_the_session(b: Bench) {
    let session = b.session().await;
    let lost = session.clone();
    let lost = async move { lost.lost().await };
    b.ok(b.conn.close().await);
    let state = tokio::time::timeout(super::TIMEOUT, lost).await;
    assert_eq!(state.unwrap(), SessionState::Closed, "{b}");
    assert_eq!(session.state(), SessionState::Closed, "{b}");
}

pub async fn a_closed_connection_refuses_every_operation(b: Bench) {
    let path = b.at("/a");
    b.ok(b.conn.close().await);
    let any = Version::Any;
    let closed = ErrorKind::Closed;
    b.refused(b.conn.get(&path).await, closed);
    b.refused(b.conn.get_watch(&path).await, closed);
    b.refused(b.conn.children(&path).await, closed);
    b.refused(b.conn.children_watch(&path).await, closed);
    b.refused(b.conn.exists(&path).await, closed);
    b.refused(b.conn.exists_watch(&path).await, closed);
    b.refused(b.conn.acl(&path).await, closed);
    b.refused(b.conn.watch_tree(&path).await, closed);
    b.refused(b.conn.create(&path, "", Mode::Persistent).await, closed);
    b.refused(b.conn.set(&path, "", any).await, closed);
    b.refused(b.conn.delete(&path, any).await, closed);
    b.refused(b.conn.set_acl(&path, Acl::open(), any).await, closed);
    b.refused(b.conn.ephemerals(&path).await, closed);
    b.refused(b.conn.multi(Multi::new().check(&path, any)).await, closed);
    b.refused(b.conn.sync(&path).await, closed);
    b.refused(b.conn.session(&path).await, closed);
    // With several cells, the single reads fail.
    let many = b.conn.read_many([Read::Get(b.path("/a"))]).await;
    b.refused(many.and_then(|mut found| found.remove(0)), closed);
}

pub async fn a_second_close_succeeds(b: Bench) {
    let both = (b.conn.close(), b.conn.close());
    b.ok(both.1.await);
    b.ok(both.0.await);
    b.ok(b.conn.close().await);
}

/// Given an open session: closing never waits for a dial.
pub async fn calls_made_before_close_get_replies(b: Bench) {
    let other = b.another().await;
    // Only with a session, because closing never waits for a dial.
    b.ok(other.session(b.at("")).await);
    let made: Vec<_> = (0..300)
        .map(|_| other.create(b.at("/n-"), "", Mode::PersistentSequential).start())
        .collect();
    let close = other.close();
    for pending in made {
        b.ok(pending.await);
    }
    b.ok(close.await);
    b.ok(b.conn.sync(b.at("")).await);
    assert_eq!(b.stat("").await.num_children, 300, "{b}");
}

pub async fn close_does_not_affect_other_connections(b: Bench) {
    let other = b.another().await;
    b.ok(other.close().await);
    b.make("/a", "still here").await;
    assert_eq!(b.data("/a").await, "still here", "{b}");
    assert_eq!(b.session().await.state(), SessionState::Connected, "{b}");
}
