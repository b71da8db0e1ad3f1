//! The entries of the fault matrix for the writes of queues and counters. Claims also meet the faults of holders.

use std::sync::Arc;
use std::time::Duration;

use zkcells::fault::OpKind;
use zkcells::recipes::{Counter, ItemState, Layout, Queue};
use zkcells::{ConnExt as _, Mode, Multi, ZkConn};

use crate::support::clients::{Clients, PATIENT};
use crate::support::matrix::{Entry, REPLY_LOST, REQUEST_LOST, RequestFault, entries};
use crate::support::soon;

/// A queue with the item `first`, and its clients.
struct Rig {
    clients: Clients,
    faulty: Queue,
    healthy: Queue,
}

impl Rig {
    async fn new(layout: Layout, server: String, healthy: String, timeout: Duration) -> Rig {
        let clients = Clients::new("queue", &server, &healthy, timeout).await;
        let path = &clients.path;
        let queue = |conn: &Arc<ZkConn>| {
            Queue::new(conn.clone(), path)
                .with_layout(layout)
                .with_lock_path(format!("{path}-locks"))
        };
        let faulty = queue(&clients.faulty);
        let healthy = queue(&clients.healthy);
        // Later writes create no directories.
        faulty.put_all(["earlier", "first"]).await.unwrap();
        faulty.take().await.unwrap().ack().await.unwrap();
        clients.settle().await;
        Rig { clients, faulty, healthy }
    }

    /// Takes all items that are ready, and fails if any other item is left.
    async fn drain(&self) -> Vec<String> {
        self.clients.healthy.sync("/").await.unwrap();
        let mut items = Vec::new();
        while let Some(claim) = self.healthy.try_take().await.unwrap() {
            items.push(String::from_utf8(claim.data().to_vec()).unwrap());
            claim.ack().await.unwrap();
        }
        assert_eq!(self.healthy.list().await.unwrap().len(), 0);
        items
    }
}

async fn put(rig: Rig, fault: RequestFault) {
    fault.inject(&rig.clients.proxy, OpKind::Write.into());
    soon("the put", rig.faulty.put_all(["a", "b"])).await.unwrap();
    fault.assert_once(&rig.clients.proxy);
    assert_eq!(rig.drain().await, ["first", "a", "b"]);
}

/// A worker removes the item before the producer can look for it.
async fn put_and_consumed(rig: Rig) {
    let proxy = &rig.clients.proxy;
    proxy.refuse();
    REPLY_LOST.inject(proxy, OpKind::Write.into());
    let consume = async {
        proxy.until(|counts| counts.swallowed == 1).await;
        assert_eq!(rig.drain().await, ["first", "a"]);
        proxy.accept();
    };
    let (stored, ()) = tokio::join!(soon("the put", rig.faulty.put("a")), consume);
    stored.unwrap();
    assert_eq!(rig.drain().await, [""; 0]);
}

async fn take(rig: Rig, fault: RequestFault) {
    rig.faulty.put("second").await.unwrap();
    fault.inject(&rig.clients.proxy, OpKind::Write.into());
    let claim = soon("the claim", rig.faulty.take()).await.unwrap();
    fault.assert_once(&rig.clients.proxy);
    assert_eq!((&claim.data()[..], claim.attempt().unwrap_or(1)), (&b"first"[..], 1));
    claim.ack().await.unwrap();
    assert_eq!(rig.drain().await, ["second"]);
}

async fn ack(rig: Rig, fault: RequestFault) {
    let mut claim = rig.faulty.take().await.unwrap();
    let results = format!("{}-out", rig.clients.path);
    rig.clients.faulty.create(&results, "", Mode::Persistent).await.unwrap();
    fault.inject(&rig.clients.proxy, OpKind::Multi.below(&*results));
    let result = Multi::new().create(format!("{results}/n-"), "", Mode::PersistentSequential);
    soon("the ack", claim.ack_with(result)).await.unwrap();
    fault.assert_once(&rig.clients.proxy);
    assert_eq!(rig.drain().await, [""; 0]);
    assert_eq!(rig.clients.healthy.children(&results).await.unwrap().names.len(), 1);
}

async fn set_aside(rig: Rig, fault: RequestFault) {
    let claim = rig.faulty.take().await.unwrap();
    fault.inject(&rig.clients.proxy, OpKind::Multi.into());
    soon("the move", claim.set_aside()).await.unwrap();
    fault.assert_once(&rig.clients.proxy);
    let states: Vec<_> = rig.faulty.list().await.unwrap().into_iter().map(|it| it.state).collect();
    assert!(matches!(states[..], [ItemState::SetAside]), "{states:?}");
}

/// Another worker has the item when the first one acknowledges it.
async fn ack_after_expiry(rig: Rig) {
    let claim = rig.faulty.take().await.unwrap();
    assert_eq!(rig.clients.proxy.end_sessions().await.unwrap(), 1);
    let next = soon("the item", rig.healthy.take()).await.unwrap();
    soon("the error", claim.ack()).await.unwrap_err();
    assert!(next.is_valid());
    next.ack().await.unwrap();
}

async fn cut_while_waiting(rig: Rig) {
    assert_eq!(rig.drain().await, ["first"]);
    rig.clients.settle().await;
    let put = async {
        let proxy = &rig.clients.proxy;
        tokio::time::sleep(Duration::from_millis(200)).await;
        proxy.down();
        proxy.until(|counts| counts.cut == 1).await;
        rig.healthy.put("a").await.unwrap();
        proxy.accept();
    };
    let (claim, ()) = tokio::join!(soon("the item", rig.faulty.take()), put);
    assert_eq!(claim.unwrap().data(), "a");
}

/// Another client adds the same number before the first one can find out what happened.
async fn add(clients: Clients, fault: RequestFault, rivals: i64) {
    let counter = |conn: &Arc<ZkConn>| Counter::new(conn.clone(), &clients.path);
    let faulty = counter(&clients.faulty);
    let healthy = counter(&clients.healthy);
    assert_eq!(faulty.add(1).await.unwrap(), 1);
    clients.proxy.refuse();
    fault.inject(&clients.proxy, OpKind::Write.into());
    let rival = async {
        clients.proxy.until(|counts| fault.count(counts) == 1).await;
        for _ in 0..rivals {
            healthy.add(1).await.unwrap();
        }
        clients.proxy.accept();
    };
    let (added, ()) = tokio::join!(soon("the add", faulty.add(1)), rival);
    clients.healthy.sync("/").await.unwrap();
    added.unwrap();
    assert_eq!(healthy.get().await.unwrap(), 2 + rivals);
}

pub(super) fn matrix() -> Vec<Entry> {
    let layouts: [(&str, Layout); 3] = [
        ("work queue", Layout::Native),
        ("Kazoo's queue", Layout::Kazoo),
        ("Curator's queue", Layout::Curator),
    ];
    let mut matrix = Vec::new();
    for (name, layout) in layouts {
        let mut cases = cases![Rig, PATIENT;
            "put, reply lost" => |rig| put(rig, REPLY_LOST),
            "put, request lost" => |rig| put(rig, REQUEST_LOST),
            "put, reply lost, item consumed" => put_and_consumed,
            "take, reply lost" => |rig| take(rig, REPLY_LOST),
            "take, request lost" => |rig| take(rig, REQUEST_LOST),
            "ack, reply lost" => |rig| ack(rig, REPLY_LOST),
            "ack, request lost" => |rig| ack(rig, REQUEST_LOST),
            "ack, session expired" => ack_after_expiry,
            "connection lost, waiting" => cut_while_waiting,
        ];
        cases.extend(cases![Rig, PATIENT;
            "set aside, reply lost" => |rig| set_aside(rig, REPLY_LOST),
            "set aside, request lost" => |rig| set_aside(rig, REQUEST_LOST),
        ]);
        let new = move |server, healthy, timeout| Rig::new(layout, server, healthy, timeout);
        matrix.extend(entries(name, cases, new));
    }
    let cases = cases![Clients, PATIENT;
        "add, reply lost" => |clients| add(clients, REPLY_LOST, 0),
        "add, request lost" => |clients| add(clients, REQUEST_LOST, 0),
        "add, reply lost, another add" => |clients| add(clients, REPLY_LOST, 1),
        "add, request lost, another add" => |clients| add(clients, REQUEST_LOST, 1),
    ];
    matrix.extend(entries(
        "counter",
        cases,
        |server: String, healthy: String, timeout| async move {
            Clients::new("counter", &server, &healthy, timeout).await
        },
    ));
    matrix
}
