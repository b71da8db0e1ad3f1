//! Replicas follow the primary.

use zkcells::conn::plumbing::{Op, Request};
use zkcells::{CreateOptions, Reads};

use super::*;
use crate::support::random::{random, rounds};

#[tokio::test]
async fn a_confirmed_write_includes_all_earlier_writes_of_other_tools() {
    let client = Client::new(requiring(2)).await;
    let mut random = random("other tools");
    let tool = client.direct(0);
    for _ in 0..rounds(60, 2000) {
        for _ in 0..random.usize(..60) {
            random_write(&tool, "", &mut random).await;
        }
        client.set("1").await.unwrap();
        client.assert_equal(0).await;
    }
    client.conn.set_acl("/a", other_acl(), Version::Any).await.unwrap();
    client.assert_equal(0).await;
}

#[tokio::test]
async fn a_new_replicator_copies_what_changed_while_none_was_running() {
    let mut client = Client::new(requiring(2)).await;
    let mut random = random("catch up");
    let tool = client.direct(0);
    for round in 0..rounds(20, 500) {
        client.conn.close().await.unwrap();
        for _ in 0..random.usize(..100) {
            random_write(&tool, "", &mut random).await;
        }
        tool.set_acl("/a", if round % 2 == 0 { other_acl() } else { Acl::open() }, Version::Any)
            .await
            .unwrap();
        client = client.another(requiring(2));
        client.conn.settled().await.unwrap();
        client.assert_equal(0).await;
    }
}

#[tokio::test]
async fn a_replica_that_is_down_shows_its_lag_and_catches_up_by_itself() {
    let client = Client::new(requiring(1)).await;
    client.line(2).lose_connection();
    let nodes = (0..1000).map(|n| (format!("/a/{}/{n}", n % 3), ""));
    tree::create_many(&client.direct(0), nodes, Mode::Persistent).await.unwrap();
    for _ in 0..5 {
        client.set("1").await.unwrap();
    }
    let status = client.conn.status().await;
    let lag = status[2].lag.unwrap();
    assert!(
        lag.changes >= 5 && lag.time > Duration::ZERO && status[2].problem.is_some(),
        "{status:?}"
    );
    client.line(2).accept();
    until("the copy", || async {
        differences(&client.direct(0), &client.direct(2), "/").await.is_empty()
    })
    .await;
    until("no lag", || async { client.conn.status().await[2].lag == Some(Default::default()) })
        .await;
}

#[tokio::test]
async fn only_changes_of_ephemeral_nodes_and_unconfirmed_writes_do_without_a_required_replica() {
    let client = Client::new(requiring(2)).await;
    client.conn.create("/e", "", Mode::Ephemeral).await.unwrap();
    client.line(2).lose_connection();
    assert_fails(
        client.brief().set("/a", "1", Version::Any).await,
        ErrorKind::NotReplicated,
        "ensemble 3",
    );
    assert_eq!(client.data(0).await, "1");
    client.conn.set("/e", "x", Version::Any).await.unwrap();
    client.conn.delete("/e", Version::Any).await.unwrap();
    // It may be a lock.
    let created = client.brief().create("/e", "", Mode::Ephemeral).await;
    assert_fails(created, ErrorKind::NotReplicated, "ensemble 3");

    // The number in the cell counts, unless the client wants no confirmation at all.
    let [lax, unconfirmed] =
        [1, 0].map(|it| client.another(requiring(it).with_replicate(Replicate::Never)));
    assert_fails(
        lax.brief().set("/a", "2", Version::Any).await,
        ErrorKind::NotReplicated,
        "ensemble 3",
    );
    unconfirmed.set("3").await.unwrap();
}

#[tokio::test]
async fn a_high_sequence_counter_is_copied_before_replicas_count_as_complete() {
    let client = Client::new(requiring(2)).await;
    client.line(0).ensemble().set_sequence("/a", 5000).unwrap();
    client.set("1").await.unwrap();
    client.conn.settled().await.unwrap();
    client.assert_equal(0).await;
}

#[tokio::test]
async fn a_node_that_is_deleted_during_a_scan_is_copied_in_the_same_round() {
    let first = Client::new(requiring(2)).await;
    first.conn.close().await.unwrap();
    let client = first.another(requiring(2));
    let tool = first.direct(0);
    client.line(2).lose_connection();
    tool.set("/a", "1", Version::Any).await.unwrap();
    client.lines[0].on(move |request| {
        if matches!(&request.op, Op::ReadMany(reads) if reads.iter().any(|read| *read.path() == "/a")) {
            drop(tool.delete("/a", Version::Any));
        }
        None
    });
    let position = async || {
        let applied = first.direct(1).get("/zkcells/global/applied").await.unwrap().data;
        serde_json::from_slice::<serde_json::Value>(&applied).unwrap()["beat"].clone()
    };
    let before = position().await;
    let mut batches = hold_batches(&client, 1);
    drop(client.conn.session("/"));
    soon("the delete", batches.recv()).await;
    assert_eq!(position().await, before);
}

/// Holds back the batches of `client` that change `/a` on the ensemble `index`.
pub(super) fn hold_batches(
    client: &Client,
    index: usize,
) -> tokio::sync::mpsc::UnboundedReceiver<Request> {
    let (held, batches) = tokio::sync::mpsc::unbounded_channel();
    client.lines[index].on(move |request| {
        matches!(&request.op, Op::Multi(ops) if ops.iter().any(|op| *op.path() == "/a")).then(
            || {
                let _ = held.send(Request::new(request.op.clone(), request.path.clone()));
                Pending::new(std::future::pending())
            },
        )
    });
    batches
}

#[tokio::test]
async fn a_silent_replicator_is_replaced_and_its_late_batch_is_refused() {
    let old = Client::new(requiring(2)).await;
    let mut batches = hold_batches(&old, 1);
    old.direct(0).set("/a", "old", Version::Any).await.unwrap();
    let late = soon("the batch", batches.recv()).await.unwrap();
    old.line(0).lose_connection();
    old.another(requiring(2)).set("new").await.unwrap();
    assert_fails(
        old.direct(1).call(late.with_timeout(Duration::MAX)).await,
        ErrorKind::BadVersion,
        "applied",
    );
    assert_eq!(old.data(1).await, "new");
}

#[tokio::test]
async fn an_empty_or_foreign_replica_rejects_writes_until_it_is_added() {
    let foreign = Client::new(requiring(1)).await;
    foreign.conn.close().await.unwrap();
    for (ensemble, advice) in
        [(MemoryConn::new(), "`GlobalConn::init`"), (foreign.direct(1), "another replicated cell")]
    {
        let client = Client::new(requiring(2)).await;
        let before = ensemble.exists("/a").await.unwrap();
        client.replace(1, ensemble);
        assert_fails(
            client.brief().set("/a", "1", Version::Any).await,
            ErrorKind::NotReplicated,
            advice,
        );
        assert_eq!(client.direct(1).exists("/a").await.unwrap(), before);
        let mut setup = removing();
        assert_eq!(client.conn.init_with(setup).await.is_ok(), before.is_none());
        setup.existing = Existing::Overwrite;
        client.conn.init_with(setup).await.unwrap();
        client.set("2").await.unwrap();
        client.assert_equal(0).await;
    }
}

#[tokio::test]
async fn an_empty_or_foreign_primary_is_neither_read_nor_written() {
    let foreign = Client::new(requiring(1)).await;
    for ensemble in [MemoryConn::new(), foreign.direct(0)] {
        let client = Client::new(requiring(1)).await;
        client.replace(0, ensemble);
        for conn in [client.conn.clone(), client.another(requiring(1)).conn] {
            assert_fails(
                conn.create("/b", "", Mode::Persistent).await,
                ErrorKind::WrongEnsemble,
                "promote a replica",
            );
            assert_fails(conn.get("/a").await, ErrorKind::WrongEnsemble, "lost its data");
            assert_fails(
                conn.init_with(Existing::Overwrite).await,
                ErrorKind::WrongEnsemble,
                "lost its data",
            );
        }
        assert_eq!(client.direct(0).exists("/b").await.unwrap(), None);
        assert_eq!(client.data(1).await, "0");
    }
}

#[tokio::test]
async fn a_new_cell_needs_init_which_overwrites_nothing_by_itself() {
    let client = Client::of([(); 3].map(|()| MemoryConn::new()), requiring(1));
    assert_fails(client.set("1").await, ErrorKind::WrongEnsemble, "initialize the replicated cell");
    client.direct(2).create("/precious", "", Mode::Persistent).await.unwrap();
    assert_fails(
        client.conn.init().await,
        ErrorKind::WrongEnsemble,
        "ensemble 3 has nodes, such as /precious",
    );
    assert_eq!(client.direct(0).exists("/zkcells").await.unwrap(), None);
}

#[tokio::test]
async fn an_ensemble_that_is_listed_twice_confirms_once() {
    let client = Client::new(requiring(2)).await;
    let twice = Client::of([0, 1, 1].map(|index| client.direct(index)), requiring(2));
    assert_fails(
        twice.brief().set("/a", "1", Version::Any).await,
        ErrorKind::NotSent,
        "listed twice",
    );
}

#[tokio::test]
async fn a_node_that_the_replicator_may_not_read_is_not_confirmed_and_delays_no_other() {
    let client = Client::new(requiring(2)).await;
    let private = CreateOptions::default().with_acl(vec![Acl::digest(Perms::ALL, "ann", "secret")]);
    assert_fails(
        client.brief().create("/p", "x", private).await,
        ErrorKind::NotReplicated,
        "cannot copy /p",
    );
    client.set("1").await.unwrap();
    assert_fails(
        client.conn.promote(Promotion::default()).await,
        ErrorKind::WrongEnsemble,
        "cannot copy /p",
    );

    let lines = [0, 1, 2].map(|index| client.line(index).ensemble().connect_as_superuser());
    let follower = Client::of(lines, requiring(2).with_replicate(Replicate::Preferred));
    follower.conn.session("/").await.unwrap();
    until("no problem", || async {
        follower.conn.status().await.iter().all(|it| it.problem.is_none())
    })
    .await;
    let unchecked = client.conn.status().await.remove(1).problem.unwrap();
    assert!(unchecked.to_string().contains("needs credentials"), "{unchecked}");
    assert_eq!(follower.line(2).get("/p").await.unwrap().data, "x");
}

#[tokio::test]
async fn a_confirmed_write_overwrites_a_stray_one_even_if_the_primary_had_that_value() {
    let client = Client::new(requiring(2)).await;
    client.set("on").await.unwrap();
    client.direct(1).set("/a", "off", Version::Any).await.unwrap();
    client.set("on").await.unwrap();
    assert_eq!(client.data(1).await, "on");
}

#[tokio::test]
async fn changes_without_events_are_found_by_the_replicator() {
    let client = Client::new(requiring(2)).await;
    client.direct(0).set_acl("/a", other_acl(), Version::Any).await.unwrap();
    tree::ensure_path(&client.direct(1), "/stray/node").await.unwrap();
    until("equal trees", || async {
        differences(&client.direct(0), &client.direct(1), "/").await.is_empty()
    })
    .await;
}

#[tokio::test]
async fn compared_reads_and_diff_show_a_changed_replica_and_repair_corrects_it() {
    let mut options = requiring(0);
    options.reads = Reads::Compare;
    let client = Client::new(options).await;
    client.conn.create("/a/ephemeral", "", Mode::Ephemeral).await.unwrap();
    for data in ["1", "2", "3"] {
        client.set(data).await.unwrap();
        assert_eq!(client.conn.get("/a").await.unwrap().data, data);
        client.conn.children("/a").await.unwrap();
    }
    // The replicator may find the change first.
    until("all three", || async {
        client.conn.settled().await.unwrap();
        client.direct(2).set("/a", "wrong", Version::Any).await.unwrap();
        let read = client.conn.get("/a").await;
        let mut found = Vec::new();
        client.conn.diff(3, "/", |pair| found.push(pair.path)).await.unwrap();
        client.conn.repair(3, "/", |pair| found.push(pair.path)).await.unwrap();
        assert_eq!(client.data(2).await, "3");
        read.is_err_and(|err| err.kind() == ErrorKind::Diverged) && found == ["/a", "/a"]
    })
    .await;
}

/// `init` changes the identity of the primary whenever it replaces a replica.
#[tokio::test]
async fn an_acl_is_confirmed_while_the_identity_of_the_primary_changes() {
    let client = Client::new(requiring(2)).await;
    let operator = client.direct(0);
    let home = GlobalOptions::default().home;
    let identity = operator.get(&home).await.unwrap().data;
    client.lines[0].on(move |request| {
        if matches!(request.op, zkcells::conn::plumbing::Op::SetAcl { .. }) {
            drop(operator.set(&home, identity.clone(), Version::Any));
        }
        None
    });
    client.conn.set_acl("/a", other_acl(), Version::Any).await.unwrap();
    client.assert_equal(0).await;
}

#[tokio::test]
async fn messages_show_paths_unchanged() {
    let client = Client::of([(); 3].map(|()| MemoryConn::new()), requiring(0));
    client.direct(1).create("/CANCELLED", "", Mode::Persistent).await.unwrap();
    assert_fails(client.conn.init().await, ErrorKind::WrongEnsemble, "such as /CANCELLED;");
}
