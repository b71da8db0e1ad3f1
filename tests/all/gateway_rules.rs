//! Each numbered rule of the gateway's design has a scenario. The gateway passes it, and fails it without the rule.
#![allow(unreachable_pub, reason = "tests")]

mod clients;
mod rig;

use std::time::Duration;

use tokio::time::sleep;
use zkcells::fault::OpKind;
use zkcells_testkit::proxy::{Direction, LogEntry};
use zkcells_wire::{MultiRequest, Request};

use self::rig::{
    Cell, FOREVER, Rig, TICK, create_ephemeral, next_event, node, until_up, watch_data,
};
use crate::support::raw::{CHANGED, RawClient, create, get, set, sync};
use crate::support::soon;

/// The violation that a scenario has seen, if any.
type Verdict = Result<(), &'static str>;

fn require(holds: bool, violation: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(violation) }
}

/// Defines a test that runs `$scenario`, and its control, which must see `$violation` without rule `$rule`.
macro_rules! rule {
    ($rule:literal, $promise:ident, $scenario:ident, $violation:literal) => {
        mod $promise {
            #[tokio::test]
            async fn with_all_rules() {
                assert_eq!(super::$scenario(None).await, Ok(()));
            }

            #[tokio::test]
            async fn and_its_control_is_caught() {
                assert_eq!(super::$scenario(Some($rule)).await, Err($violation));
            }
        }
    };
}

rule!(1, a_client_reads_its_own_writes, read_after_write, "stale read");

async fn read_after_write(broken_rule: Option<u8>) -> Verdict {
    let rig = Rig::without(broken_rule).await;
    let mut client = rig.client().await;
    client.call(get("/zk/nyc/a")).await.unwrap();
    // The shared link lags: it does not learn of the write.
    rig.nyc.proxy.late_event(FOREVER);
    let [written, read] = client.pipeline([set("/zk/nyc/a", "new"), get("/zk/nyc/a")]).await;
    written.unwrap();
    require(node(read).0 == "new", "stale read")
}

rule!(2, writes_to_two_cells_keep_their_order, slow_first_cell, "the second write came first");

async fn slow_first_cell(broken_rule: Option<u8>) -> Verdict {
    let rig = Rig::without(broken_rule).await;
    let mut client = rig.client().await;
    for path in ["/zk/nyc/b", "/zk/sjc/b"] {
        client.call(set(path, "new")).await.unwrap();
    }
    let mut watcher = rig.sjc.watcher("/a").await;
    rig.nyc.proxy.black_hole(Direction::ToServer);
    client.send(&[set("/zk/nyc/a", "new"), set("/zk/sjc/a", "new")]).await;
    let early = rig.watch_for(next_event(&mut watcher)).await;
    require(early.is_none(), "the second write came first")?;
    rig.nyc.proxy.heal();
    next_event(&mut watcher).await;
    require(node(rig.nyc.call(get("/a")).await).0 == "new", "the first write is missing")
}

rule!(3, a_session_outlives_its_connection, broken_connection, "the ephemeral node is gone");

async fn broken_connection(broken_rule: Option<u8>) -> Verdict {
    let rig = Rig::without(broken_rule).await;
    let mut client = rig.client().await;
    client.call(create_ephemeral("/zk/nyc/lock")).await.unwrap();
    let mut watcher = rig.nyc.watcher("/lock").await;
    let session = client.session.clone();
    drop(client);
    let deleted = rig.watch_for(next_event(&mut watcher)).await;
    require(deleted.is_none(), "the ephemeral node is gone")?;
    let mut client = RawClient::resume(&rig.addr(), &session).await.unwrap();
    let (_, stat) = node(client.call(get("/zk/nyc/lock")).await);
    require(stat.ephemeral_owner == session.session_id, "the node has another owner")
}

rule!(4, a_client_hears_nothing_while_its_session_is_in_doubt, silent_cell, "a frame came");

async fn silent_cell(broken_rule: Option<u8>) -> Verdict {
    let rig = Rig::without(broken_rule).await;
    let mut client = rig.impatient_client().await;
    client.call(create_ephemeral("/zk/nyc/lock")).await.unwrap();
    client.call(get("/zk/sjc/a")).await.unwrap();
    rig.nyc.proxy.black_hole(Direction::ToServer);
    // The last reply of the cell counts as proof for this long.
    sleep(client.timeout() / 6).await;
    client.send(&[Request::Ping {}, get("/zk/sjc/a")]).await;
    require(rig.watch_for(client.receive()).await.flatten().is_none(), "a frame came")
}

rule!(5, no_timeout_is_longer_than_a_cell_grants, strict_cell, "the timeout is too long");

async fn strict_cell(broken_rule: Option<u8>) -> Verdict {
    let nyc = Cell::start(TICK).await;
    let sjc = Cell::start(Duration::from_secs(2)).await;
    let rig = Rig::of(nyc, sjc, broken_rule).await;
    require(rig.client().await.timeout() == Duration::from_secs(40), "the timeout is too long")
}

rule!(5, a_client_with_too_long_a_timeout_cannot_write, lowered_timeout, "the write was applied");

async fn lowered_timeout(broken_rule: Option<u8>) -> Verdict {
    let rig = Rig::without(broken_rule).await;
    let mut client = rig.client().await;
    rig.nyc.proxy.shorten_session_timeout(client.timeout() / 2);
    until_up(&rig.addr()).await;
    client.send(&[create_ephemeral("/zk/nyc/lock")]).await;
    let reply = client.reply().await;
    require(rig.nyc.call(get("/lock")).await.is_err(), "the write was applied")?;
    require(reply.is_none(), "the client is still connected")
}

rule!(6, a_cached_stat_follows_the_children, new_child, "stale stat");

async fn new_child(broken_rule: Option<u8>) -> Verdict {
    let rig = Rig::without(broken_rule).await;
    let mut client = rig.client().await;
    client.call(get("/zk/nyc/a")).await.unwrap();
    rig.nyc.call(create("/a/child")).await.unwrap();
    let [child, parent] = client.pipeline([get("/zk/nyc/a/child"), get("/zk/nyc/a")]).await;
    child.unwrap();
    require(node(parent).1.num_children == 1, "stale stat")
}

rule!(7, a_read_behind_a_sync_is_fresh, pipelined_sync, "stale read");

async fn pipelined_sync(broken_rule: Option<u8>) -> Verdict {
    let rig = Rig::without(broken_rule).await;
    let mut client = rig.client().await;
    client.call(get("/zk/nyc/a")).await.unwrap();
    rig.nyc.proxy.late_event(FOREVER);
    rig.nyc.call(set("/a", "new")).await.unwrap();
    let [synced, read] = client.pipeline([sync("/zk/nyc/a"), get("/zk/nyc/a")]).await;
    synced.unwrap();
    require(node(read).0 == "new", "stale read")
}

rule!(8, a_multi_is_never_seen_in_part, interrupted_events, "half of the multi");

async fn interrupted_events(broken_rule: Option<u8>) -> Verdict {
    let rig = Rig::without(broken_rule).await;
    let mut client = rig.client().await;
    let proxy = &rig.nyc.proxy;
    client.call_all([watch_data("/zk/nyc/a"), get("/zk/nyc/b")]).await;
    // The link gets the first event of the multi, and nothing after it.
    proxy.black_hole(Direction::ToServer);
    proxy.late_event(Duration::from_millis(100));
    proxy.late_event(FOREVER);
    let ops = MultiRequest(vec![set("/a", "new"), set("/b", "new")]);
    rig.nyc.call(Request::Multi { ops }).await.unwrap();
    let early = rig.watch_for(next_event(&mut client)).await;
    if early.is_none() {
        proxy.cut();
        proxy.heal();
        assert_eq!(next_event(&mut client).await, (CHANGED, "/zk/nyc/a".into()));
    }
    require(node(client.call(get("/zk/nyc/b")).await).0 == "new", "half of the multi")
}

rule!(9, the_first_write_of_a_client_that_has_left_is_dropped, slow_record, "a late write");

async fn slow_record(broken_rule: Option<u8>) -> Verdict {
    let rig = Rig::without(broken_rule).await;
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
    require(rig.watch_for(next_event(&mut watcher)).await.is_none(), "a late write")
}

/// These need sessions that expire within seconds.
mod real_time {
    use std::time::Instant;

    use super::*;
    use crate::support::raw::{DELETED, Refusal};

    const TIMEOUT: Duration = Duration::from_secs(3);

    /// Returns a client with the ephemeral node `/lock` in both cells. Its home is `sjc`.
    async fn holder(broken_rule: Option<u8>) -> (Rig, RawClient) {
        let tick = Duration::from_millis(500);
        let rig = Rig::of(Cell::start(tick).await, Cell::start(tick).await, broken_rule).await;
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

    rule!(4, a_holder_is_warned_before_its_node_expires, cut_off_holder, "two holders");

    async fn cut_off_holder(broken_rule: Option<u8>) -> Verdict {
        let (rig, mut client) = holder(broken_rule).await;
        let mut rival = rig.nyc.watcher("/lock").await;
        let mut last_frame = Instant::now();
        rig.nyc.proxy.black_hole(Direction::Both);
        tokio::select! {
            event = next_event(&mut rival) => assert_eq!(event.0, DELETED),
            () = keep_pinging(&mut client, &mut last_frame) => {}
        }
        // Client libraries report a disconnect after this much silence.
        require(last_frame.elapsed() > TIMEOUT * 2 / 3, "two holders")
    }

    #[tokio::test]
    async fn the_session_of_a_silent_client_expires() {
        let (rig, client) = holder(None).await;
        for mut watcher in [rig.nyc.watcher("/lock").await, rig.sjc.watcher("/lock").await] {
            assert_eq!(next_event(&mut watcher).await.0, DELETED);
        }
        let resumed = RawClient::resume(&rig.addr(), &client.session).await;
        assert_eq!(resumed.err(), Some(Refusal::Expired));
    }

    #[tokio::test]
    async fn pings_keep_the_sessions_in_all_cells_alive() {
        let (rig, mut client) = holder(None).await;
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
        let (rig, client) = holder(None).await;
        let mut watcher = rig.sjc.watcher("/lock").await;
        rig.nyc.proxy.down();
        let addr = rig.addr();
        let (resumed, event) =
            tokio::join!(RawClient::resume(&addr, &client.session), next_event(&mut watcher));
        assert_eq!((resumed.err(), event.0), (Some(Refusal::Expired), DELETED));
    }
}
