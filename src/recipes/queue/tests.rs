//! The promises of `Queue`, in memory.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::join;
use zkcells_testkit::UntilStalled as _;

use super::*;
use crate::conn::{ConnExt, MemoryConn};
use crate::model::fault::OpKind;
use crate::model::{CreateOptions, LeaveWatch, Mode, Multi, MultiOp, Op, Perms, Version};
use crate::recipes::Released;
use crate::spy::{Spy, refuse};
use crate::tree;

fn layouts() -> [Layout; 3] {
    [Layout::Native, Layout::Kazoo, Layout::Curator]
}

fn pair(layout: &Layout) -> (Arc<MemoryConn>, Queue, Queue) {
    let conn = Arc::new(MemoryConn::new());
    let queue = |conn| Queue::new(conn, "/q").with_layout(*layout).with_lock_path("/locks");
    (conn.clone(), queue(conn.clone()), queue(Arc::new(conn.ensemble().connect())))
}

async fn drain(queue: &Queue) -> Vec<String> {
    let mut taken = Vec::new();
    while let Some(claim) = queue.try_take().await.unwrap() {
        taken.push(String::from_utf8(claim.data().to_vec()).unwrap());
        claim.ack().await.unwrap();
    }
    taken
}

async fn states(queue: &Queue) -> Vec<ItemState> {
    queue.list().await.unwrap().iter().map(|item| item.state).collect()
}

#[tokio::test]
async fn an_urgent_item_overtakes_the_names_that_a_worker_has_kept() {
    for layout in layouts() {
        let (_, worker, producer) = pair(&layout);
        let item = |data, priority| NewItem::new(data).with_priority(priority);
        producer.put_all([item("c", 9), item("a", 5), item("b", 5)]).await.unwrap();
        worker.take().await.unwrap().ack().await.unwrap();
        producer.put(item("urgent", 1)).await.unwrap();
        assert_eq!(drain(&worker).await, ["urgent", "b", "c"], "{layout:?}");
    }
}

#[tokio::test]
async fn an_item_that_is_given_back_keeps_its_position_and_wakes_a_waiting_worker() {
    for layout in layouts() {
        let (conn, first, second) = pair(&layout);
        first.put_all(["a", "b", "c"]).await.unwrap();
        let a = first.take().await.unwrap();
        second.take().await.unwrap().ack().await.unwrap();
        assert_eq!(a.release().await, Released::Released);
        assert_eq!(drain(&second).await, ["a", "c"]);

        first.put("d").await.unwrap();
        let d = first.take().await.unwrap();
        let (again, ()) = join!(second.take(), async { conn.expire() });
        assert_eq!(d.ack().await.unwrap_err().kind(), ErrorKind::SessionExpired);
        // The worker that lost its claim continues.
        let (last, ()) = join!(first.take(), async { drop(again) });
        assert_eq!(last.unwrap().data(), "d");
    }
}

#[tokio::test]
async fn a_put_is_not_repeated_if_its_item_is_consumed_before_the_lost_reply_is_noticed() {
    let conn = MemoryConn::new();
    let worker = Queue::new(conn.ensemble().connect(), "/q");
    worker.put("first").await.unwrap();
    let mut is_lost = false;
    let producer = Spy::meddling(conn, move |request, other| {
        let Op::Multi(ops) = &request.op else { return None };
        if std::mem::replace(&mut is_lost, true) {
            return None;
        }
        other.multi(ops.clone()).until_stalled().unwrap().unwrap();
        let item = format!("{}0000000001", ops[1].path());
        other.delete(item, Version::Any).until_stalled().unwrap().unwrap();
        refuse(request, ErrorKind::OutcomeUnknown)
    });
    Queue::new(producer, "/q").put("second").await.unwrap();
    assert_eq!(drain(&worker).await, ["first"]);
}

#[tokio::test]
async fn lost_requests_and_replies_of_claims_and_acks_change_nothing() {
    for layout in layouts() {
        for fault in [MemoryConn::swallow_reply, MemoryConn::drop_request] {
            let (conn, queue, other) = pair(&layout);
            queue.put_all(["a", "b", "c"]).await.unwrap();
            fault(&conn, OpKind::Multi);
            let claims = queue.take_batch(2).await.unwrap();
            assert!(claims.len() == 2 && claims[0].attempt() <= Some(1));
            fault(&conn, OpKind::Multi);
            queue.ack_all(claims).await.unwrap();
            assert_eq!(drain(&other).await, ["c"]);
        }
    }
}

#[tokio::test]
async fn a_try_fails_in_an_outage_and_its_item_is_free_afterwards() {
    const LIMIT: Duration = Duration::from_secs(60);
    for layout in layouts() {
        for kind in [ErrorKind::NotSent, ErrorKind::Timeout] {
            // The outage starts at each request in turn.
            for replies in 0.. {
                let case = format!("{layout:?}, {kind:?} after {replies} replies");
                let (conn, producer, _) = pair(&layout);
                producer.put("a").await.unwrap();
                let has_recovered = Arc::new(AtomicBool::new(false));
                let spy = Spy::meddling(conn.ensemble().connect(), {
                    let has_recovered = has_recovered.clone();
                    let mut sent = 0;
                    move |request, _| {
                        sent += 1;
                        let is_down = sent > replies && !has_recovered.load(Ordering::Relaxed);
                        is_down.then(|| request.error(kind))
                    }
                });
                let worker = Queue::new(spy, "/q").with_layout(layout).with_lock_path("/locks");
                let tried = tokio::time::timeout(LIMIT, worker.try_take()).await.expect(&case);
                has_recovered.store(true, Ordering::Relaxed);
                match tried {
                    Ok(Some(_)) => break,
                    Ok(None) => panic!("the queue looks empty: {case}"),
                    Err(err) => assert_eq!(err.kind(), kind, "{case}"),
                }
                // This needs both the claim's node and the worker's own reservation to be gone.
                assert_eq!(worker.take().within(LIMIT).await.expect(&case).data(), "a");
            }
        }
    }
}

#[tokio::test]
async fn a_claim_survives_rejected_writes_and_is_acknowledged_once() {
    let (conn, queue, _) = pair(&Layout::Native);
    queue.put("a").await.unwrap();
    let mut claim = queue.take().await.unwrap();
    let create = |path| Multi::new().create(path, "", Mode::Persistent);
    let err = claim.ack_with(create("/q")).await.unwrap_err();
    assert_eq!((err.kind(), err.index()), (ErrorKind::NodeExists, Some(0)));
    claim.ack_with(create("/once")).await.unwrap();
    assert_eq!(claim.ack_with(create("/twice")).await.unwrap_err().kind(), ErrorKind::BadArguments);
    assert_eq!(conn.children("/").await.unwrap().names, ["once", "q", "zookeeper"]);
}

#[tokio::test]
async fn an_item_is_set_aside_after_its_attempts_even_if_its_workers_died() {
    let (conn, queue, _) = pair(&Layout::Native);
    let queue = queue.with_max_attempts(2);
    queue.put_all(["poison", "good"]).await.unwrap();
    let first = queue.take().await.unwrap();
    conn.expire();
    let second = queue.take().await.unwrap();
    assert_eq!((first.attempt(), second.attempt()), (Some(1), Some(2)));
    drop((first, second));
    assert_eq!(drain(&queue).await, ["good"]);
    let [item] = &queue.list().await.unwrap()[..] else { panic!() };
    assert_eq!(item.state, ItemState::SetAside);
    assert_eq!(conn.get(&item.path).await.unwrap().data, "poison");
}

#[tokio::test]
async fn a_delayed_item_is_taken_when_it_is_due_and_not_before() {
    let (_, queue, _) = pair(&Layout::Native);
    let delay = Duration::from_millis(30);
    let start = std::time::Instant::now();
    let later = NewItem::new("later").with_delay(Duration::from_secs(3600));
    queue.put_all([later, NewItem::new("soon").with_delay(delay)]).await.unwrap();
    let claim = queue.take().await.unwrap();
    assert!(claim.data() == "soon" && start.elapsed() >= delay);
    assert!(queue.try_take().await.unwrap().is_none());
    assert!(matches!(states(&queue).await[..], [ItemState::Claimed, ItemState::Delayed(_)]));
    let err = queue.put(NewItem::new("never").with_delay(Duration::MAX)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadArguments);
}

#[tokio::test]
async fn racing_producers_keep_the_length_limit_and_an_ack_makes_room() {
    let conn = MemoryConn::new();
    let queue = || Queue::new(Spy::slow(conn.ensemble().connect()), "/q").with_max_len(3);
    let producers: Vec<Queue> = (0..8).map(|_| queue()).collect();
    let puts = producers.iter().map(|queue| queue.put("x").within(Duration::ZERO));
    let stored = futures::future::join_all(puts).await.into_iter().flatten().count();
    assert_eq!((stored, states(&producers[0]).await.len()), (3, 3));
    let (put, ack) = join!(producers[0].put("y"), async { producers[1].take().await?.ack().await });
    put.and(ack).unwrap();
}

#[tokio::test]
async fn an_item_costs_three_requests_and_no_listing() {
    let conn = Arc::new(Spy::new(MemoryConn::new()));
    let queue = Queue::new(conn.clone(), "/q");
    queue.put_all((0..100).map(|_| "x")).await.unwrap();
    queue.take().await.unwrap().ack().await.unwrap();
    conn.take();
    queue.take().await.unwrap().ack().await.unwrap();
    let sent = conn.take();
    let is_local = |line: &&String| line.starts_with("session") || line.starts_with("lease");
    assert_eq!(sent.iter().filter(|line| !is_local(line)).count(), 3, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn another_worker_costs_one_request_until_it_leaves_and_does_not_change_the_order() {
    let (conn, other, _) = pair(&Layout::Native);
    let spy = Arc::new(Spy::new(conn.ensemble().connect()));
    let queue = Queue::new(spy.clone(), "/q");
    other.put_all((0..100).map(|number: u32| number.to_string())).await.unwrap();
    let requests_for = async |expected: &str| {
        let claim = queue.take().await.unwrap();
        assert_eq!(claim.data(), expected);
        claim.ack().await.unwrap();
        let is_local = |line: &&String| line.starts_with("session") || line.starts_with("lease");
        spy.take().iter().filter(|line| !is_local(line)).count()
    };
    let held = other.take().await.unwrap();
    requests_for("1").await;
    assert_eq!(requests_for("2").await, 4);
    held.ack().await.unwrap();
    // The first probe finds that item removed, and the second finds no sign of the other worker.
    for (item, requests) in [("3", 4), ("4", 4), ("5", 3)] {
        assert_eq!(requests_for(item).await, requests, "item {item}");
    }
}

#[tokio::test]
async fn racing_workers_acknowledge_each_item_once() {
    let conn = MemoryConn::new();
    let items: Vec<String> = (0..1000).map(|number| format!("{number:04}")).collect();
    Queue::new(conn.ensemble().connect(), "/q").put_all(&items).await.unwrap();
    let workers: Vec<Queue> =
        (0..10).map(|_| Queue::new(Spy::slow(conn.ensemble().connect()), "/q")).collect();
    let mut taken = futures::future::join_all(workers.iter().map(drain)).await.concat();
    taken.sort();
    assert_eq!(taken, items);
}

#[tokio::test]
async fn curators_nodes_yield_each_message_and_undecodable_data_is_set_aside() {
    let [.., layout] = layouts();
    let (conn, queue, _) = pair(&layout);
    let two = queue.dirs().unwrap().encode(&["a".into(), "b".into()]);
    for data in [&b"no frame"[..], &two] {
        tree::create_all(&conn, "/q/queue-", data, Mode::PersistentSequential).await.unwrap();
    }
    assert_eq!(drain(&queue).await, ["a", "b"]);
    let [item] = &queue.list().await.unwrap()[..] else { panic!() };
    assert_eq!(conn.get(&item.path).await.unwrap().data, "no frame");
}

#[tokio::test]
async fn a_path_with_another_layout_is_refused_by_name() {
    for (theirs, name) in layouts().into_iter().zip(["native", "Kazoo", "Curator"]) {
        let (conn, queue, _) = pair(&theirs);
        queue.put("a").await.unwrap();
        for ours in layouts().into_iter().filter(|ours| *ours != theirs) {
            let queue = Queue::new(conn.clone(), "/q").with_layout(ours).with_lock_path("/locks");
            for err in [queue.put("b").await.unwrap_err(), queue.take().await.unwrap_err()] {
                assert!(
                    err.kind() == ErrorKind::BadArguments && err.to_string().contains(name),
                    "{err}"
                );
            }
        }
    }
}

#[tokio::test]
async fn other_layouts_refuse_what_they_cannot_keep() {
    for layout in &layouts()[1..] {
        let (_, queue, _) = pair(layout);
        let errors = [
            queue.put(NewItem::new("a").with_delay(Duration::from_secs(1))).await.unwrap_err(),
            queue.clone().with_max_len(1).put("a").await.unwrap_err(),
            queue.clone().with_max_attempts(1).take().await.unwrap_err(),
        ];
        assert!(errors.iter().all(|err| err.kind() == ErrorKind::BadArguments), "{errors:?}");
    }
}

#[tokio::test]
async fn a_deleted_queue_is_created_again() {
    for layout in layouts() {
        let (conn, queue, worker) = pair(&layout);
        queue.put_all(["a", "b"]).await.unwrap();
        worker.take().await.unwrap().ack().await.unwrap();
        tree::remove_all(&conn, "/q").await.unwrap();
        let (claim, put) = join!(worker.take(), queue.put("c"));
        put.unwrap();
        assert_eq!(claim.unwrap().data(), "c");
    }
}

#[tokio::test]
async fn after_a_purge_an_old_claim_does_not_remove_a_new_item() {
    for layout in layouts() {
        let (conn, queue, other) = pair(&layout);
        queue.put("old").await.unwrap();
        let old = queue.take().await.unwrap();
        tree::remove_all(&conn, &queue.dirs().unwrap().items).await.unwrap();
        queue.put("new").await.unwrap();
        assert_eq!(old.ack().await.unwrap_err().kind(), ErrorKind::Revoked, "{layout:?}");
        assert_eq!(other.take().await.unwrap().data(), "new");
    }
}

#[tokio::test]
async fn writes_that_were_lost_are_not_reported_as_applied_when_the_item_is_gone() {
    let conn = Spy::meddling(MemoryConn::new(), |request, other| {
        let Op::Multi(ops) = &request.op else { return None };
        ops.iter().find(|op| *op.path() == "/result")?;
        // An operator deletes the claim, and another worker removes the item.
        for op in ops.iter().filter(|op| matches!(op, MultiOp::Delete { .. })) {
            other.delete(op.path(), Version::Any).until_stalled()?.ok()?;
        }
        refuse(request, ErrorKind::OutcomeUnknown)
    });
    let queue = Queue::new(conn, "/q");
    queue.put("a").await.unwrap();
    let mut claim = queue.take().await.unwrap();
    let acked = claim.ack_with(Multi::new().create("/result", "", Mode::Persistent)).await;
    assert_eq!(acked.unwrap_err().kind(), ErrorKind::Revoked);
}

#[tokio::test]
async fn an_item_that_cannot_be_set_aside_does_not_stop_the_others() {
    let (conn, queue, _) = pair(&Layout::Native);
    let queue = queue.with_max_attempts(1);
    queue.put_all(["stuck", "good"]).await.unwrap();
    let item = queue.list().await.unwrap().remove(0).path;
    conn.create(item.child("attempt"), "", Mode::Persistent).await.unwrap();
    assert_eq!(queue.take().await.unwrap().ack().await.unwrap_err().kind(), ErrorKind::NotEmpty);
    assert_eq!(drain(&queue).await, ["good"]);
}

#[tokio::test]
async fn curator_5_4_is_woken_for_the_rest_of_a_node() {
    let [.., layout] = layouts();
    let (conn, queue, _) = pair(&layout);
    let two = queue.dirs().unwrap().encode(&["a".into(), "b".into()]);
    tree::create_all(&conn, "/q/queue-", two, Mode::PersistentSequential).await.unwrap();
    let claim = queue.take().await.unwrap();
    let (_, watch) = conn.children_watch("/q").await.unwrap();
    claim.ack().await.unwrap();
    assert!(watch.until_stalled().is_some());
}

#[tokio::test]
async fn a_batch_that_is_too_large_for_one_request_shrinks() {
    let queue = Queue::new(MemoryConn::new(), format!("/{}", "q".repeat(400)));
    queue.put_all(vec!["a"; 1000]).await.unwrap();
    let claims = queue.take_batch(1000).await.unwrap();
    assert_eq!(claims.len(), 500);
    queue.ack_all(claims).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_postponed_item_keeps_its_name_and_attempts_and_lets_others_pass() {
    let (conn, queue, _) = pair(&Layout::Native);
    let queue = queue.with_max_attempts(2);
    queue.put_all(["a", "b"]).await.unwrap();
    let first = queue.take().await.unwrap();
    let name = first.name().to_owned();
    first.retry_after(Duration::from_secs(60)).await.unwrap();
    assert_eq!(drain(&queue).await, ["b"]);
    for lose in [MemoryConn::swallow_reply, MemoryConn::drop_request] {
        let claim = queue.take().await.unwrap();
        assert_eq!((claim.name(), claim.attempt()), (&*name, Some(2)));
        lose(&conn, OpKind::Multi);
        claim.postpone(Duration::ZERO).await.unwrap();
    }
    assert_eq!(queue.list().await.unwrap()[0].attempts, Some(1));
    queue.take().await.unwrap().ack().await.unwrap();
    assert_eq!(states(&queue).await, []);
}

#[tokio::test]
async fn an_item_is_requeued_once_with_its_priority() {
    for layout in layouts() {
        let (conn, queue, other) = pair(&layout);
        queue
            .put_all([NewItem::new("a").with_priority(1), NewItem::new("b").with_priority(2)])
            .await
            .unwrap();
        queue.take().await.unwrap().set_aside().await.unwrap();
        let items = queue.list().await.unwrap();
        assert_eq!(queue.requeue(&items[0]).await.unwrap_err().kind(), ErrorKind::BadArguments);
        conn.swallow_reply(OpKind::Multi);
        queue.requeue(&items[1]).await.unwrap();
        assert_eq!(other.requeue(&items[1]).await.unwrap_err().kind(), ErrorKind::NoNode);
        assert_eq!(drain(&queue).await, ["a", "b"], "{layout:?}");
        assert_eq!(states(&queue).await, []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_put_wakes_few_of_many_idle_workers_and_a_backlog_wakes_all() {
    let (conn, producer, _) = pair(&Layout::Native);
    let spies: Vec<_> = (0..20).map(|_| Arc::new(Spy::new(conn.ensemble().connect()))).collect();
    for spy in &spies {
        let queue = Queue::new(spy.clone(), "/q");
        tokio::spawn(async move {
            while let Ok(claim) = queue.take().await {
                if claim.data() == "long" {
                    std::future::pending::<()>().await;
                }
                claim.ack().await.unwrap();
            }
        });
    }
    let put_and_settle = async |items: Vec<&str>| {
        producer.put_all(items).await.unwrap();
        sleep(Duration::from_secs(2)).await;
    };
    for _ in 0..3 {
        put_and_settle(vec!["short"]).await;
    }
    let count_active = || spies.iter().filter(|spy| !spy.take().is_empty()).count();
    count_active();
    let mut woken = 0;
    for _ in 0..20 {
        put_and_settle(vec!["short"]).await;
        woken += count_active();
    }
    // Each put wakes three, and about two more look at random. Without the line, all 20 do.
    assert!(woken < 20 * 8, "{woken}");
    put_and_settle(vec!["long"; 20]).await;
    assert_eq!(states(&producer).await, [ItemState::Claimed; 20]);
}

#[tokio::test(start_paused = true)]
async fn frozen_workers_at_the_head_of_the_line_only_delay_an_item() {
    let (conn, rival, worker) = pair(&Layout::Native);
    for _ in 0..2 {
        tree::create_all(&conn, "/q/idle/frozen-", "", Mode::EphemeralSequential).await.unwrap();
    }
    let mut taking = worker.take();
    assert!((&mut taking).until_stalled().is_none());
    rival.put("a").await.unwrap();
    drain(&rival).await;
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut taking).await.is_err());
    assert_eq!(conn.children("/q/idle").await.unwrap().names.len(), 3);
    rival.put("b").await.unwrap();
    let claim = tokio::time::timeout(Duration::from_secs(7), taking).await.unwrap().unwrap();
    assert_eq!(claim.data(), "b");
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_may_not_join_the_line_still_gets_items() {
    let (conn, rival, worker) = pair(&Layout::Native);
    let mut taking = worker.take();
    assert!(tokio::time::timeout(Duration::from_secs(3), &mut taking).await.is_err());
    let read_only = CreateOptions::from(Mode::Persistent).with_acl(vec![Acl::world(Perms::READ)]);
    conn.create("/q/idle", "", read_only).await.unwrap();
    for _ in 0..3 {
        rival.put("lost").await.unwrap();
        drain(&rival).await;
        assert!(tokio::time::timeout(Duration::from_secs(3), &mut taking).await.is_err());
    }
    assert!(conn.children("/q/idle").await.unwrap().names.is_empty());
    rival.put("won").await.unwrap();
    let claim = tokio::time::timeout(Duration::from_secs(2), taking).await.unwrap().unwrap();
    assert_eq!(claim.data(), "won");
}

#[tokio::test(start_paused = true)]
async fn items_that_are_postponed_again_and_again_do_not_starve_others() {
    let (_, queue, _) = pair(&Layout::Native);
    queue.put_all(["bad", "bad", "good"]).await.unwrap();
    for _ in 0..6 {
        let claim = queue.take().await.unwrap();
        if claim.data() == "good" {
            return;
        }
        sleep(Duration::from_secs(2)).await;
        claim.postpone(Duration::from_secs(1)).await.unwrap();
    }
    panic!("the good item was not taken");
}

#[tokio::test(start_paused = true)]
async fn a_put_that_waits_for_room_continues_in_a_new_session() {
    let (conn, _, worker) = pair(&Layout::Native);
    worker.put("first").await.unwrap();
    let session = conn.session("/").await.unwrap();
    let mut to_expire = Some(conn.clone());
    // The session expires when the put has found the queue full, and sets its watch.
    let spy = Spy::meddling(MemoryConn::clone(&conn), move |request, _| {
        let sets_watch = matches!(&request.op, Op::Children(it) if !matches!(it, LeaveWatch::No));
        to_expire.take_if(|_| sets_watch)?.expire();
        refuse(request, ErrorKind::SessionExpired)
    });
    let mut put = Queue::new(spy, "/q").with_max_len(1).put("second");
    let early = tokio::time::timeout(Duration::from_secs(10), &mut put).await;
    assert!(early.is_err(), "{early:?}");
    assert!(session.state().is_over());
    assert_eq!(drain(&worker).await, ["first"]);
    put.await.unwrap();
    assert_eq!(drain(&worker).await, ["second"]);
}
