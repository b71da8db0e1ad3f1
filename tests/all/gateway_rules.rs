//! Each of the rules 1 to 9 of the main port has a scenario on real sockets.
//!
//! `tests/long.d/simulation controls` breaks rules in a copy of the source, and shows that the tests notice.
#![allow(unreachable_pub, reason = "tests")]

mod clients;
mod rig;

use std::time::Duration;

use tokio::time::sleep;
use zkcells::fault::OpKind;
use zkcells_testkit::proxy::{Direction, LogEntry};
use zkcells_wire::{MultiRequest, Request};

use self::rig::{
    Cell, FOREVER, Rig, TICK, create_ephemeral, next_event, node, until_up, watch_data, watch_for,
};
use crate::support::raw::{RawClient, create, get, set, sync};
use crate::support::soon;

/// Rule 1.
#[tokio::test]
async fn a_client_reads_its_own_writes() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    client.call_all([get("/zk/nyc/a"), get("/zk/nyc/a")]).await;
    // The shared link lags: it does not learn of the write.
    rig.nyc.proxy.late_event(FOREVER);
    let [written, read] = client.pipeline([set("/zk/nyc/a", "new"), get("/zk/nyc/a")]).await;
    written.unwrap();
    assert!(node(read).0 == "new", "stale read");
}

/// Rule 2.
#[tokio::test]
async fn writes_to_two_cells_keep_their_order() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    for path in ["/zk/nyc/b", "/zk/sjc/b"] {
        client.call(set(path, "new")).await.unwrap();
    }
    let mut watcher = rig.sjc.watcher("/a").await;
    rig.nyc.proxy.black_hole(Direction::ToServer);
    client.send(&[set("/zk/nyc/a", "new"), set("/zk/sjc/a", "new")]).await;
    let early = watch_for(next_event(&mut watcher)).await;
    assert!(early.is_none(), "the second write came first");
    rig.nyc.proxy.heal();
    next_event(&mut watcher).await;
    assert!(node(rig.nyc.call(get("/a")).await).0 == "new", "the first write is missing");
}

/// Rule 3.
#[tokio::test]
async fn a_session_outlives_its_connection() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    client.call(create_ephemeral("/zk/nyc/lock")).await.unwrap();
    let mut watcher = rig.nyc.watcher("/lock").await;
    let session = client.session.clone();
    drop(client);
    let deleted = watch_for(next_event(&mut watcher)).await;
    assert!(deleted.is_none(), "the ephemeral node is gone");
    let mut client = RawClient::resume(&rig.addr(), &session).await.unwrap();
    let (_, stat) = node(client.call(get("/zk/nyc/lock")).await);
    assert!(stat.ephemeral_owner == session.session_id, "the node has another owner");
}

/// Rule 4.
#[tokio::test]
async fn a_client_hears_nothing_while_its_session_is_in_doubt() {
    let rig = Rig::new().await;
    let mut client = rig.impatient_client().await;
    client.call(create_ephemeral("/zk/nyc/lock")).await.unwrap();
    client.call(get("/zk/sjc/a")).await.unwrap();
    rig.nyc.proxy.black_hole(Direction::ToServer);
    // The last reply of the cell counts as proof for this long.
    sleep(client.timeout() / 6).await;
    client.send(&[Request::Ping {}, get("/zk/sjc/a")]).await;
    assert!(watch_for(client.receive()).await.flatten().is_none(), "a frame came");
}

/// Rule 5.
#[tokio::test]
async fn no_timeout_is_longer_than_a_cell_grants() {
    let nyc = Cell::start(TICK).await;
    let sjc = Cell::start(Duration::from_secs(2)).await;
    let rig = Rig::of(nyc, sjc).await;
    assert!(rig.client().await.timeout() == Duration::from_secs(40), "the timeout is too long");
}

/// Rule 5.
#[tokio::test]
async fn a_client_with_too_long_a_timeout_cannot_write() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    rig.nyc.proxy.shorten_session_timeout(client.timeout() / 2);
    until_up(&rig.addr()).await;
    client.send(&[create_ephemeral("/zk/nyc/lock")]).await;
    let reply = client.reply().await;
    assert!(rig.nyc.call(get("/lock")).await.is_err(), "the write was applied");
    assert!(reply.is_none(), "the client is still connected");
}

/// Rule 6.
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

/// Rule 7.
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

/// Rule 8.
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

/// Rule 9.
#[tokio::test]
async fn the_first_write_of_a_client_that_has_left_is_dropped() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    let proxy = &rig.nyc.proxy;
    rig.client().await.call(set("/zk/nyc/b", "creates the directory of records")).await.unwrap();
    let mut watcher = rig.nyc.watcher("/a").await;
    let creates_record = |entry: &LogEntry| {
        let is_record = |path: &String| path.starts_with("/zkcells/sessions/");
        entry.is_request(OpKind::Write) && entry.paths.iter().any(is_record)
    };
    proxy.clear_log();
    proxy.black_hole(Direction::ToServer);
    client.send(&[set("/zk/nyc/a", "late")]).await;
    // Requests pass only while this thread blocks the gateway, so it cannot get ahead of the check.
    let stepping = async {
        while !proxy.log().iter().any(creates_record) {
            sleep(Duration::from_millis(2)).await;
            proxy.heal();
            std::thread::sleep(Duration::from_millis(2));
            proxy.black_hole(Direction::ToServer);
        }
    };
    soon("the record", stepping).await;
    drop(client);
    proxy.heal();
    assert!(watch_for(next_event(&mut watcher)).await.is_none(), "a late write");
}

/// These need sessions that expire within seconds.
mod real_time {
    use std::time::Instant;

    use super::*;
    use crate::support::raw::{DELETED, Refusal};

    const TIMEOUT: Duration = Duration::from_secs(3);

    /// Returns a client with the ephemeral node `/lock` in both cells. Its home is `sjc`.
    async fn holder() -> (Rig, RawClient) {
        let tick = Duration::from_millis(500);
        let rig = Rig::of(Cell::start(tick).await, Cell::start(tick).await).await;
        let mut client = RawClient::connect_with_timeout(&rig.addr(), TIMEOUT).await;
        for path in ["/zk/sjc/lock", "/zk/nyc/lock"] {
            client.call(create_ephemeral(path)).await.unwrap();
        }
        (rig, client)
    }

    /// Pings until the connection ends, and notes the time of each frame.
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

    /// Rule 4.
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
        for mut watcher in [rig.nyc.watcher("/lock").await, rig.sjc.watcher("/lock").await] {
            assert_eq!(next_event(&mut watcher).await.0, DELETED);
        }
        let resumed = RawClient::resume(&rig.addr(), &client.session).await;
        assert_eq!(resumed.err(), Some(Refusal::Expired));
    }

    #[tokio::test]
    async fn pings_keep_the_sessions_in_all_cells_alive() {
        let (rig, mut client) = holder().await;
        let mut last_frame = Instant::now();
        let pinging = keep_pinging(&mut client, &mut last_frame);
        tokio::time::timeout(TIMEOUT * 2, pinging).await.unwrap_err();
        for cell in [&rig.nyc, &rig.sjc] {
            cell.call(get("/lock")).await.unwrap();
        }
    }

    /// Each attempt renews the session at home, so undecided handshakes would keep its nodes forever.
    #[tokio::test]
    async fn a_session_expires_everywhere_if_one_of_its_cells_stays_down() {
        let (rig, client) = holder().await;
        let mut watcher = rig.sjc.watcher("/lock").await;
        rig.nyc.proxy.down();
        let addr = rig.addr();
        let (resumed, event) =
            tokio::join!(RawClient::resume(&addr, &client.session), next_event(&mut watcher));
        assert_eq!((resumed.err(), event.0), (Some(Refusal::Expired), DELETED));
    }
}
