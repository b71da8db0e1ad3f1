//! What clients rely on, and the twin runs do not reach: outages, other gateways, and paths outside the cells.

use zkcells::fault::OpKind;
use zkcells::{ConnExt as _, CreateOptions, Mode, SessionOptions, ZkConn};
use zkcells_testkit::proxy::{FaultProxy, LogEntry};
use zkcells_wire::{ConnectRequest, ErrorCode, Request, Response, ServerFrame};

use super::rig::{FOREVER, Rig, create_ephemeral, next_event, node, watch_data, watch_exists};
use crate::support::raw::{
    ALICE, CHANGED, CHILDREN_CHANGED, CREATED, DELETED, RawClient, acl, add_auth, create,
    create_private, delete, get, set, sync,
};
use crate::support::{LIMIT, soon};

fn set_data_watches(session: &ConnectRequest, data: Vec<String>) -> Request {
    let relative_zxid = session.last_zxid_seen;
    Request::SetWatches { relative_zxid, data, exist: Vec::new(), child: Vec::new() }
}

async fn children(client: &mut RawClient, path: &str) -> Vec<String> {
    let reply = client.call(Request::GetChildren { path: path.into(), watch: true }).await;
    let Ok(Response::GetChildren { mut children }) = reply else { panic!("{path}: {reply:?}") };
    children.sort();
    children
}

// --- events

#[tokio::test]
async fn a_child_watch_fires_for_a_child_that_the_client_may_not_read() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    assert!(children(&mut client, "/zk/nyc/a").await.is_empty());
    rig.nyc.call(create_private("/a/private")).await.unwrap();
    assert_eq!(next_event(&mut client).await, (CHILDREN_CHANGED, "/zk/nyc/a".into()));
    assert_eq!(children(&mut client, "/zk/nyc/a").await, ["private"]);
}

#[tokio::test]
async fn a_recursive_watch_reports_only_nodes_that_the_client_may_read() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    client.call(Request::AddWatch { path: "/zk/nyc/a".into(), mode: 1 }).await.unwrap();
    rig.nyc.call(create_private("/a/private")).await.unwrap();
    rig.nyc.call(create("/a/public")).await.unwrap();
    assert_eq!(next_event(&mut client).await, (CREATED, "/zk/nyc/a/public".into()));
}

#[tokio::test]
async fn a_child_watch_is_silent_once_its_node_is_unreadable() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    children(&mut client, "/zk/nyc/a").await;
    client.call(watch_data("/zk/nyc/b")).await.unwrap();
    let mut only_create = acl("world", "anyone");
    only_create.iter_mut().flatten().for_each(|entry| entry.perms = 4);
    let hide = Request::SetAcl { path: "/a".into(), acl: only_create, version: -1 };
    for request in [hide, create("/a/child"), set("/b", "new")] {
        rig.nyc.call(request).await.unwrap();
    }
    assert_eq!(next_event(&mut client).await, (CHANGED, "/zk/nyc/b".into()));
}

#[tokio::test]
async fn an_earlier_watch_sees_private_nodes_after_add_auth() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    assert_eq!(client.call(watch_exists("/zk/nyc/private")).await, Err(ErrorCode::NO_NODE));
    client.call(add_auth(ALICE)).await.unwrap();
    rig.nyc.call(create_private("/private")).await.unwrap();
    assert_eq!(next_event(&mut client).await, (CREATED, "/zk/nyc/private".into()));
}

#[tokio::test]
async fn a_persistent_watch_continues_at_another_gateway() {
    let mut rig = Rig::new().await;
    let mut client = rig.client().await;
    client.call(Request::AddWatch { path: "/zk/nyc/a".into(), mode: 0 }).await.unwrap();
    rig.replace_gateway().await;
    let mut client = RawClient::resume(&rig.addr(), &client.session).await.unwrap();
    let [data, exist, child, recursive] = Default::default();
    let relative_zxid = client.session.last_zxid_seen;
    let persistent = vec!["/zk/nyc/a".into()];
    let watches = Request::SetWatches2 { relative_zxid, data, exist, child, persistent, recursive };
    client.call(watches).await.unwrap();
    for data in ["1", "2"] {
        rig.nyc.call(set("/a", data)).await.unwrap();
        assert_eq!(next_event(&mut client).await, (CHANGED, "/zk/nyc/a".into()));
    }
}

#[tokio::test]
async fn a_client_that_reconnects_during_an_outage_learns_what_changed() {
    let rig = Rig::new().await;
    let mut client = rig.impatient_client().await;
    client.call(watch_data("/zk/nyc/a")).await.unwrap();
    rig.nyc.proxy.down();
    rig.nyc.proxy.until(|counts| counts.refused > 0).await;
    rig.nyc.call(set("/a", "new")).await.unwrap();
    // As a client library does, it sets its watch again after each disconnect.
    for _ in 0..3 {
        client = RawClient::resume(&rig.addr(), &client.session).await.unwrap();
        client.send(&[set_data_watches(&client.session, vec!["/zk/nyc/a".into()])]).await;
        client.reply().await;
        rig.nyc.proxy.accept();
        if client.events.is_empty()
            && let Some(ServerFrame::Event { event, .. }) = client.frame().await
        {
            client.events.push(event);
        }
        if !client.events.is_empty() {
            break;
        }
    }
    assert_eq!(next_event(&mut client).await, (CHANGED, "/zk/nyc/a".into()));
}

/// Zuul needs them.
#[tokio::test]
async fn events_have_the_zxid_of_their_change() {
    let rig = Rig::new().await;
    let mut reader = rig.client().await;
    let mut dedicated = rig.client().await;
    dedicated.call(add_auth(ALICE)).await.unwrap();
    for client in [&mut reader, &mut dedicated] {
        client.call(watch_data("/zk/nyc/a")).await.unwrap();
    }
    rig.nyc.call(set("/a", "new")).await.unwrap();
    let (_, stat) = node(rig.nyc.call(get("/a")).await);
    for client in [&mut reader, &mut dedicated] {
        let frame = client.frame().await;
        let Some(ServerFrame::Event { zxid, .. }) = frame else { panic!("{frame:?}") };
        assert_eq!(zxid, stat.mzxid);
    }
}

#[tokio::test]
async fn a_write_to_a_node_that_no_client_reads_sends_the_gateway_nothing() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    client.call(watch_data("/zk/nyc/a")).await.unwrap();
    rig.nyc.proxy.clear_log();
    rig.nyc.call(set("/b", "new")).await.unwrap();
    client.call(sync("/zk/nyc")).await.unwrap();
    assert!(!rig.nyc.proxy.log().iter().any(LogEntry::is_event));
}

// --- sessions

#[tokio::test]
async fn an_ephemeral_node_survives_its_gateway() {
    let mut rig = Rig::new().await;
    let mut client = rig.writer().await;
    client.call(create_ephemeral("/lock")).await.unwrap();
    rig.replace_gateway().await;
    let mut client = RawClient::resume(&rig.cell_port(), &client.session).await.unwrap();
    assert_eq!(node(client.call(get("/lock")).await).1.ephemeral_owner, client.session.session_id);
    client.call(Request::CloseSession {}).await.unwrap();
    assert_eq!(rig.nyc.call(get("/lock")).await, Err(ErrorCode::NO_NODE));
}

#[tokio::test]
async fn a_client_can_release_its_lock_after_add_auth() {
    let rig = Rig::new().await;
    let requests = [create_ephemeral("/lock"), add_auth(ALICE), delete("/lock")];
    rig.writer().await.call_all(requests).await;
}

/// To learn the outcome, `ZkConn` sends a `multi` that checks `/`.
#[tokio::test]
async fn our_own_client_recovers_from_a_lost_reply() {
    let rig = Rig::new().await;
    let front = FaultProxy::start(&rig.cell_port()).await.unwrap();
    let options = SessionOptions::default().with_session_timeout(LIMIT);
    let conn = ZkConn::connect(&front.addr(), options).await.unwrap();
    conn.create("/first", "", Mode::Ephemeral).await.unwrap();
    front.swallow_reply(OpKind::Create);
    let options = CreateOptions::from(Mode::Ephemeral).with_id("second");
    soon("the outcome", conn.create("/second", "", options).start()).await.unwrap();
    assert_eq!(front.fault_counts().swallowed, 1);
    assert_eq!(conn.ephemerals("/").await.unwrap().len(), 2);
}

#[tokio::test]
async fn watches_on_a_cell_that_is_down_do_not_wait_one_after_the_other() {
    let rig = Rig::new().await;
    let mut client = rig.impatient_client().await;
    rig.nyc.proxy.down();
    let watches: [Request; 100] = std::array::from_fn(|it| watch_exists(&format!("/zk/nyc/{it}")));
    client.send(&watches).await;
    client.send(&[get("/zk/sjc/a")]).await;
    let replies = async {
        for _ in &watches {
            assert_eq!(client.reply().await, Some(Err(ErrorCode::CONNECTION_LOSS)));
        }
        client.reply().await.unwrap()
    };
    assert_eq!(node(soon("all replies", replies).await).0, "old");
}

// --- requests

/// Kafka 3.4.1 creates `/latest_producer_id_block` with null data, and cannot parse empty data.
#[tokio::test]
async fn null_data_stays_null() {
    let rig = Rig::new().await;
    rig.writer().await.call(create("/null")).await.unwrap();
    let cached = rig.client().await.call(get("/zk/nyc/null")).await;
    for reply in [rig.nyc.call(get("/null")).await, cached] {
        assert!(matches!(reply, Ok(Response::GetData { data: None, .. })), "{reply:?}");
    }
}

/// ClickHouse 26.9 sends `sync` without its chroot.
#[tokio::test]
async fn a_sync_outside_the_cells_covers_all_of_them() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    let paths = ["/zk/nyc/a", "/zk/sjc/a"];
    client.call_all(paths.map(watch_data)).await;
    for cell in [&rig.nyc, &rig.sjc] {
        cell.proxy.late_event(FOREVER);
        cell.call(set("/a", "new")).await.unwrap();
    }
    let [synced, nyc, sjc] = client.pipeline([sync("/tables"), get(paths[0]), get(paths[1])]).await;
    assert_eq!(synced, Ok(Response::Sync { path: "/tables".into() }));
    assert_eq!([node(nyc).0, node(sjc).0], ["new", "new"]);
}

/// `ZKUtil.listSubTreeBFS` reads each listed node. Curator 5.9 would connect to the servers in the content.
#[tokio::test]
async fn the_config_node_exists_and_is_empty() {
    let rig = Rig::new().await;
    let mut client = rig.client().await;
    assert!(children(&mut client, "/zookeeper").await.contains(&"config".into()));
    assert!(children(&mut client, "/zookeeper/config").await.is_empty());
    assert_eq!(node(client.call(watch_data("/zookeeper/config")).await).0, "");
}

#[tokio::test]
async fn a_sequential_name_may_start_with_a_dot() {
    let rig = Rig::new().await;
    let path = "/a/.".into();
    let acl = acl("world", "anyone");
    let reply = rig.writer().await.call(Request::Create { path, data: None, acl, flags: 2 }).await;
    assert_eq!(reply, Ok(Response::Create { path: "/a/.0000000000".into() }));
}

#[tokio::test]
async fn a_client_sees_its_own_ephemeral_node_go_when_it_closes() {
    let rig = Rig::new().await;
    let mut client = rig.writer().await;
    let path = "/lock";
    client.call_all([create_ephemeral(path), watch_data(path), Request::CloseSession {}]).await;
    assert_eq!(next_event(&mut client).await, (DELETED, path.into()));
}
