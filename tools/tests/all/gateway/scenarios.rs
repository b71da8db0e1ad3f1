//! Scenarios on real sockets for rules of the read port, and for the sessions of a cell port.
//!
//! `tests/long broken-rules` breaks rules in a copy of the source, and shows that the tests notice.
#![allow(unreachable_pub, reason = "tests")]

mod clients;
mod rig;

use std::time::Duration;

use tokio::time::sleep;
use zkcells_testkit::proxy::Direction;
use zkcells_wire::{ErrorCode, MultiRequest, OpCode, Request, Response};

use self::rig::{Cell, FOREVER, Rig, create_ephemeral, next_event, node, watch_data, watch_for};
use crate::support::raw::{ALICE, RawClient, acl, add_auth, create, delete, get, set, sync};

#[tokio::test]
async fn a_client_with_a_dedicated_session_does_not_read_the_cache() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    client.call_all([get("/zk/nyc/a"), get("/zk/nyc/a")]).await;
    // The shared link lags: it does not learn of the write.
    rig.nyc.proxy.late_event(FOREVER);
    rig.nyc.call(set("/a", "new")).await.unwrap();
    let watch = Request::AddWatch { path: "/zk/nyc/b".into(), mode: 0 };
    let [watched, read] = client.pipeline([watch, get("/zk/nyc/a")]).await;
    watched.unwrap();
    assert!(node(read).0 == "new", "stale read");
}

#[tokio::test]
async fn reads_of_two_cells_keep_their_order() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    client.call_all([get("/zk/nyc/b"), get("/zk/sjc/b")]).await;
    rig.nyc.proxy.black_hole(Direction::ToServer);
    client.send(&[get("/zk/nyc/a"), get("/zk/sjc/a")]).await;
    assert!(watch_for(client.receive()).await.is_none(), "the second reply came first");
    rig.sjc.call(set("/a", "new")).await.unwrap();
    rig.nyc.proxy.heal();
    assert_eq!(node(client.reply().await.unwrap()).0, "old");
    assert!(node(client.reply().await.unwrap()).0 == "new", "the second read came first");
}

#[tokio::test]
async fn a_cached_stat_follows_the_children() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    client.call_all([get("/zk/nyc/a"), get("/zk/nyc/a")]).await;
    rig.nyc.call(create("/a/child")).await.unwrap();
    let [child, parent] = client.pipeline([get("/zk/nyc/a/child"), get("/zk/nyc/a")]).await;
    child.unwrap();
    assert!(node(parent).1.num_children == 1, "stale stat");
}

#[tokio::test]
async fn a_read_behind_a_sync_is_fresh() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    client.call_all([get("/zk/nyc/a"), get("/zk/nyc/a")]).await;
    rig.nyc.proxy.late_event(FOREVER);
    rig.nyc.call(set("/a", "new")).await.unwrap();
    let [synced, read] = client.pipeline([sync("/zk/nyc/a"), get("/zk/nyc/a")]).await;
    synced.unwrap();
    assert!(node(read).0 == "new", "stale read");
}

#[tokio::test]
async fn a_multi_is_never_seen_in_part() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    let proxy = &rig.nyc.proxy;
    client.call_all([watch_data("/zk/nyc/a"), watch_data("/zk/nyc/b")]).await;
    // The link gets the first event of the multi, and nothing after it.
    proxy.black_hole(Direction::ToServer);
    proxy.late_event(Duration::from_millis(100));
    proxy.late_event(FOREVER);
    let ops = MultiRequest(vec![set("/a", "new"), set("/b", "new")]);
    rig.nyc.call(Request::Multi { ops }).await.unwrap();
    assert!(watch_for(next_event(&mut client)).await.is_none(), "half of the multi");
}

#[tokio::test]
async fn no_write_reaches_a_cell() {
    let rig = Rig::new().await;
    let multi = |op| Request::Multi { ops: MultiRequest(vec![op]) };
    let open = || acl("world", "anyone");
    let path = || String::from("/zk/nyc/new");
    let existing = || String::from("/zk/nyc/a");
    let rejected = [
        create(&path()),
        create_ephemeral(&path()),
        Request::Create { path: existing(), data: None, acl: open(), flags: 2 },
        Request::Create2 { path: path(), data: None, acl: open(), flags: 0 },
        Request::CreateContainer { path: path(), data: None, acl: open(), flags: 4 },
        Request::CreateTtl { path: path(), data: None, acl: open(), flags: 5, ttl: 1000 },
        set(&existing(), "new"),
        delete(&existing()),
        Request::SetAcl { path: existing(), acl: open(), version: -1 },
        multi(create(&existing())),
        multi(Request::Check { path: existing(), version: -1 }),
        Request::Reconfig { joining: None, leaving: Some("1".into()), members: None, config: -1 },
        create("/zk/unknown/a"),
        create("/outside"),
        set("/zk", ""),
    ];
    let found = [create(&existing()), create("/zk/sjc"), create("/zk")];
    let mut dedicated = rig.client().await;
    dedicated.call_all([add_auth(ALICE), get(&existing())]).await;
    for mut client in [rig.client().await, dedicated] {
        for (request, reply) in rejected.iter().zip(client.pipeline(rejected.clone()).await) {
            assert_eq!(reply, Err(ErrorCode::NOT_READ_ONLY), "{request:?}");
        }
        assert_eq!(
            client.pipeline(found.clone()).await,
            [const { Err(ErrorCode::NODE_EXISTS) }; 3]
        );
        let mixed = MultiRequest(vec![get(&existing()), set(&existing(), "new")]);
        let mixed = client.call(Request::MultiRead { ops: mixed }).await;
        assert_eq!(mixed, Err(ErrorCode::MARSHALLING));
        let own = client.call(Request::GetEphemerals { prefix: "/".into() }).await;
        assert_eq!(own, Ok(Response::GetEphemerals { paths: Vec::new() }));
    }
    let ops = rejected.map(|request| Some(request.op()));
    let log = [rig.nyc.proxy.log(), rig.sjc.proxy.log()].concat();
    assert!(log.iter().all(|entry| !ops.contains(&entry.op)), "{log:?}");
    assert!(log.iter().all(|entry| entry.op != Some(OpCode::MultiRead)), "{log:?}");
}

/// These need sessions that expire within seconds.
mod real_time {
    use std::time::Instant;

    use super::*;
    use crate::support::raw::{DELETED, Refusal};

    const TIMEOUT: Duration = Duration::from_secs(3);

    /// Returns a client of the cell port with the ephemeral node `/lock`.
    async fn holder() -> (Rig, RawClient) {
        let tick = Duration::from_millis(500);
        let rig = Rig::of(Cell::start(tick).await, Cell::start(tick).await).await;
        let mut client = RawClient::connect_with_timeout(&rig.cell_port(), TIMEOUT).await;
        client.call(create_ephemeral("/lock")).await.unwrap();
        (rig, client)
    }

    /// Pings until the connection closes, and notes the time of each frame.
    async fn keep_pinging(client: &mut RawClient, last_frame: &mut Instant) {
        loop {
            client.send(&[Request::Ping {}]).await;
            if client.receive().await.is_none() {
                return std::future::pending().await;
            }
            *last_frame = Instant::now();
            sleep(TIMEOUT / 20).await;
        }
    }

    #[tokio::test]
    async fn a_holder_is_warned_before_its_node_expires() {
        let (rig, mut client) = holder().await;
        let mut rival = rig.nyc.watcher("/lock").await;
        let mut last_frame = Instant::now();
        rig.nyc.proxy.black_hole(Direction::Both);
        tokio::select! {
            event = next_event(&mut rival) => assert_eq!(event.0, DELETED),
            () = keep_pinging(&mut client, &mut last_frame) => {}
        }
        // Client libraries report a disconnect after this much silence.
        assert!(last_frame.elapsed() > TIMEOUT * 2 / 3, "two holders");
    }

    #[tokio::test]
    async fn the_session_of_a_silent_client_expires() {
        let (rig, client) = holder().await;
        assert_eq!(next_event(&mut rig.nyc.watcher("/lock").await).await.0, DELETED);
        let resumed = RawClient::resume(&rig.cell_port(), &client.session).await;
        assert_eq!(resumed.err(), Some(Refusal::Expired));
    }

    #[tokio::test]
    async fn pings_keep_the_session_alive() {
        let (rig, mut client) = holder().await;
        let mut last_frame = Instant::now();
        let pinging = keep_pinging(&mut client, &mut last_frame);
        tokio::time::timeout(TIMEOUT * 2, pinging).await.unwrap_err();
        rig.nyc.call(get("/lock")).await.unwrap();
    }
}
