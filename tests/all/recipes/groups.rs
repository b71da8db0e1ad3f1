//! `Group` on each backend, over several cells, under faults, and with clients of Curator and Kazoo.
//!
//! The fault matrix and the cancellation tests have it, too, as `TheMember`.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use zkcells::fault::OpKind;
use zkcells::recipes::{
    Group, Layout, LiveMembers, Lock, Member, PidLoss, PidState, Released, Semaphore,
};
use zkcells::{
    Acl, Cells, Conn as _, ConnExt as _, ErrorKind, MemoryConn, MemoryEnsemble, MetaConn, Mode,
    Multi, Perms, ScopedConn, Version, tree,
};
use zkcells_testkit::UntilStalled as _;
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::FaultProxy;

use crate::support::backends::Backend;
use crate::support::clients::{PATIENT, connect};
use crate::support::fleet::{Side, install, package};
use crate::support::servers::{addrs, nyc};
use crate::support::{soon, until};

const DATA: &str = concat!(env!("ZKCELLS_REPOSITORY"), "/tests/data");

on_each_backend!(members_are_listed_and_followed, a_second_member_with_the_same_id_is_refused);

/// Each member as `id=data`, sorted.
fn texts(members: &[Member]) -> Vec<String> {
    let text = |one: &Member| format!("{}={}", one.id, String::from_utf8_lossy(&one.data));
    let mut texts: Vec<String> = members.iter().map(text).collect();
    texts.sort();
    texts
}

#[tokio::test(start_paused = true)]
async fn a_follower_changes_its_list_in_place_and_keeps_it_equal_to_a_new_one() {
    let conn = Arc::new(MemoryConn::new());
    let group = Group::new(conn.clone(), "/g");
    let _first = group.join("first", "").await.unwrap();
    let live = group.follow().unwrap();
    live.ready().await.unwrap();
    let mut random = fastrand::Rng::with_seed(1);
    let mut in_place = 0;
    for step in 0..300 {
        let before = Arc::as_ptr(&live.get());
        for _ in 0..if step % 50 == 0 { 150 } else { random.usize(1..4) } {
            let path = format!("/g/{}", random.u8(..200));
            let written = match (conn.exists(&path).await.unwrap(), random.bool()) {
                (None, _) => conn.create(&path, "new", Mode::Ephemeral).await.map(drop),
                (_, true) => conn.set(&path, step.to_string(), Version::Any).await.map(drop),
                (_, false) => conn.delete(&path, Version::Any).await,
            };
            written.unwrap();
        }
        // A persistent node is no member, and is listed as failed while it exists.
        match step {
            120 => drop(conn.create("/g/other", "", Mode::Persistent).await.unwrap()),
            125 => conn.delete("/g/other", Version::Any).await.unwrap(),
            _ => {}
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        let list = live.get();
        if list.failed.is_empty() {
            assert_eq!(list.found, group.members().await.unwrap(), "step {step}");
        }
        assert_eq!(list.failed.len(), usize::from((120..125).contains(&step)), "step {step}");
        in_place += usize::from(Arc::as_ptr(&list) == before);
    }
    assert!(in_place > 280, "{in_place}");
}

/// Reads lists until one is `wanted`.
async fn until_list(
    live: &mut LiveMembers,
    wanted: impl Fn(&zkcells::Partial<Member>) -> bool,
) -> zkcells::Partial<Member> {
    loop {
        let list = soon("the next list", live.next()).await.unwrap();
        if wanted(&list) {
            return list;
        }
    }
}

async fn until_members(live: &mut LiveMembers, wanted: &[&str]) {
    _ = until_list(live, |list| list.failed.is_empty() && texts(&list.found) == wanted).await;
}

fn group(conn: &Arc<MemoryConn>) -> Group {
    Group::new(conn.clone(), "/g").with_jitter(Duration::ZERO)
}

async fn members_are_listed_and_followed(backend: Backend) {
    let group = Group::new(backend.conn().await, backend.at("svc/web"));
    assert_eq!(group.members().await.unwrap(), []);
    let mut live = group.follow().unwrap();
    assert_eq!(live.next().await.unwrap().complete().unwrap(), []);
    let (a, b) = tokio::try_join!(group.join("a", "1"), group.join("b", "")).unwrap();
    until_members(&mut live, &["a=1", "b="]).await;
    a.set_data("2").await.unwrap();
    assert_eq!(texts(&group.members().await.unwrap()), ["a=2", "b="]);
    until_members(&mut live, &["a=2", "b="]).await;
    assert_eq!(a.leave().await, Released::Released);
    until_members(&mut live, &["b="]).await;
    drop(b);
    until_members(&mut live, &[]).await;
}

async fn a_second_member_with_the_same_id_is_refused(backend: Backend) {
    for (layout, data) in [(Layout::Curator, "secret"), (Layout::Kazoo, "")] {
        let path = backend.at(&format!("{layout:?}"));
        let first = Group::new(backend.conn().await, &path).with_layout(layout);
        let second = Group::new(backend.conn().await, &path).with_layout(layout);
        let member = first.join("a", data).await.unwrap();
        let before = first.members().await.unwrap();
        for group in [&first, &second] {
            let err = group.join("a", "").within(Duration::ZERO).await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::NodeExists, "{err}");
            assert!(err.to_string().ends_with("has this id; each needs its own"), "{err}");
        }
        assert_eq!((first.members().await.unwrap(), member.state()), (before, PidState::Held));
    }
}

#[tokio::test]
async fn a_member_joins_again_with_its_latest_data() {
    let conn = Arc::new(MemoryConn::new());
    let observer = Arc::new(conn.ensemble().connect());
    let member = group(&conn).join("a", "0").await.unwrap();
    let faults: [fn(&MemoryConn); 3] =
        [|_| {}, |conn| conn.swallow_reply(OpKind::Set), |conn| conn.drop_request(OpKind::Set)];
    for (data, fault) in ["1", "2", "3"].into_iter().zip(faults) {
        fault(&conn);
        soon("the write", member.set_data(data)).await.unwrap();
        let before = member.token().unwrap();
        conn.expire();
        until("the rejoin", || async { member.token().is_some_and(|now| now > before) }).await;
        assert_eq!(texts(&group(&observer).members().await.unwrap()), [format!("a={data}")]);
    }
    assert_eq!((conn.fault_counts().swallowed, conn.fault_counts().dropped), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_ready_list_has_the_members_of_every_cell_that_was_read() {
    let cells =
        Cells::builder().cell("down", "memory:").cell("fast", "memory:").cell("slow", "memory:");
    let mut conn = MetaConn::new(cells.build().unwrap());
    let mut members = Vec::new();
    let conns = [(); 3].map(|()| MemoryConn::new());
    for (name, memory) in ["down", "fast", "slow"].into_iter().zip(&conns) {
        let other = memory.ensemble().connect();
        members.push(Group::new(other, format!("/zk/{name}/g")).join(name, "").await.unwrap());
        conn = conn.with_conn(name, memory.clone()).unwrap();
    }
    let [down, _, slow] = &conns;
    down.lose_connection();
    slow.delay(Duration::from_secs(1));
    let mut live = Group::new(conn.clone(), "/zk/*/g").follow().unwrap();
    // The control: the first list does not wait for all cells.
    assert_eq!(texts(&live.next().await.unwrap().found), ["fast="]);
    let failed = live.ready().await.unwrap();
    assert_eq!(texts(&live.get().found), ["fast=", "slow="]);
    assert_eq!(failed.iter().map(|it| it.prefix.as_str()).collect::<Vec<_>>(), ["/zk/down/g"]);

    let mut live = Group::new(conn.clone(), "/zk/down/g").follow().unwrap();
    assert!(live.ready().await.unwrap_err().is_unavailable());
    down.accept();
    assert_eq!(texts(&until_list(&mut live, |list| list.failed.is_empty()).await.found), ["down="]);

    let live = Group::new(conn, "/zk/none*/g").follow().unwrap();
    assert!(live.ready().await.unwrap().is_empty() && live.get().failed.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_never_lags_behind_ready() {
    let conn = Arc::new(MemoryConn::new());
    let _member = group(&conn).join("a", "").await.unwrap();
    for _ in 0..200 {
        let live = group(&conn).follow().unwrap();
        assert!(live.ready().await.unwrap().is_empty());
        assert_eq!(live.get().found.len(), 1);
    }
}

#[tokio::test]
async fn data_that_a_rejoin_could_not_write_is_refused() {
    let member = group(&Arc::new(MemoryConn::new())).join("a", "").await.unwrap();
    // A `set` of this size fits in a request, and a `create` does not.
    let err = member.set_data(vec![0; 1_048_544]).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::TooLarge);
}

#[tokio::test]
async fn a_deleted_group_is_created_again_with_its_marker() {
    let conn = Arc::new(MemoryConn::new());
    let _member = group(&conn).join("a", "").await.unwrap();
    let marker = conn.get("/g").await.unwrap().data;
    conn.multi(Multi::new().delete("/g/a", Version::Any).delete("/g", Version::Any)).await.unwrap();
    until("the rejoin", || async { conn.exists("/g/a").await.unwrap().is_some() }).await;
    assert_eq!(conn.get("/g").await.unwrap().data, marker);
}

#[tokio::test]
async fn a_member_whose_id_was_taken_while_it_was_disconnected_gives_up() {
    let conn = Arc::new(MemoryConn::new());
    let other = Arc::new(conn.ensemble().connect());
    let old = group(&conn).join("a", "old").await.unwrap();
    let session = conn.session("/").await.unwrap().id();
    conn.lose_connection();
    conn.ensemble().expire(session);
    let _new = group(&other).join("a", "new").await.unwrap();
    conn.accept();
    assert!(matches!(soon("the loss", old.lost()).await, PidLoss::Taken(_)));
    assert_eq!(old.set_data("late").await.unwrap_err().kind(), ErrorKind::Revoked);
    assert_eq!(old.leave().await, Released::WasLost);
    assert_eq!(texts(&group(&other).members().await.unwrap()), ["a=new"]);
}

#[tokio::test]
async fn an_unconfirmed_create_does_not_claim_the_node_of_a_twin() {
    for data in ["", "same"] {
        let conn = Arc::new(MemoryConn::new());
        let other = Arc::new(conn.ensemble().connect());
        conn.create("/g", "", Mode::Persistent).await.unwrap();
        conn.refuse();
        conn.drop_request(OpKind::Create);
        let group = group(&conn);
        let mut joining = group.join("a", data).within(Duration::ZERO);
        assert!((&mut joining).until_stalled().is_none());
        assert_eq!(conn.fault_counts().dropped, 1);
        let (_, twin) = other.create("/g/a", data, Mode::Ephemeral).await.unwrap();
        conn.accept();
        assert_eq!(soon("the refusal", joining).await.unwrap_err().kind(), ErrorKind::NodeExists);
        assert_eq!(other.exists("/g/a").await.unwrap(), Some(twin));
    }
}

#[tokio::test]
async fn a_path_with_another_layout_is_refused_by_name() {
    let hex = "0123456789abcdef0123456789abcdef";
    for (layout, name, mode, named) in [
        (Layout::Curator, format!("{hex}__party__"), Mode::Ephemeral, "Kazoo's Party"),
        (Layout::Kazoo, format!("{hex}-web"), Mode::Ephemeral, "Kazoo's ShallowParty"),
        (Layout::Curator, "leases".into(), Mode::Persistent, "a persistent node"),
        (Layout::Kazoo, "web".into(), Mode::Ephemeral, "Curator's GroupMember"),
    ] {
        let conn = Arc::new(MemoryConn::new());
        tree::create_all(&conn, format!("/g/{name}"), "", mode).await.unwrap();
        let group = group(&conn).with_layout(layout);
        let followed = group.follow().unwrap().next().await.unwrap().complete();
        let joined = group.join("a", "").await;
        let listed = group.members().await;
        for err in [joined.unwrap_err(), listed.unwrap_err(), followed.unwrap_err()] {
            assert_eq!(err.kind(), ErrorKind::BadArguments);
            assert!(err.to_string().contains(named), "{err}");
        }
        assert_eq!(conn.children("/g").await.unwrap().names, [name]);
    }
    let conn = Arc::new(MemoryConn::new());
    let _guard = Lock::new(conn.clone(), "/g").acquire().await.unwrap();
    assert!(group(&conn).join("a", "").await.unwrap_err().to_string().contains("a lock"));
}

#[tokio::test]
async fn an_id_may_start_with_a_container_id() {
    let hex = "0123456789abcdef0123456789abcdef";
    for layout in [Layout::Native, Layout::Curator] {
        for suffix in ["-8080", "-2495160603", "-web-1", "-", ""] {
            let id = format!("{hex}{suffix}");
            let conn = Arc::new(MemoryConn::new());
            let group = group(&conn).with_layout(layout);
            let _first = group.join(&id, "").await.unwrap();
            let _second = group.join("a", "").await.unwrap();
            let expected = [&format!("{id}="), "a="];
            assert_eq!(texts(&group.members().await.unwrap()), expected);
            until_members(&mut group.follow().unwrap(), &expected).await;
        }
    }
}

#[tokio::test]
async fn groups_and_semaphores_refuse_each_other() {
    for layout in [Layout::Native, Layout::Curator, Layout::Kazoo] {
        let conn = Arc::new(MemoryConn::new());
        let semaphore = |path| Semaphore::new(conn.clone(), path, 2).with_layout(layout);
        let _member = group(&conn).join("a", "").await.unwrap();
        let err = semaphore("/g").acquire().await.unwrap_err();
        assert!(err.to_string().contains("it is a group"), "{err}");
        let _held = semaphore("/s").acquire().await.unwrap();
        let group = Group::new(conn.clone(), "/s");
        assert_eq!(group.join("a", "").await.unwrap_err().kind(), ErrorKind::BadArguments);
        // The name of a Kazoo lease is also a valid id.
        assert_eq!(group.members().await.is_err(), layout != Layout::Kazoo);
    }
}

#[tokio::test]
async fn what_a_layout_cannot_store_is_refused() {
    let conn = Arc::new(MemoryConn::new());
    let curator = group(&conn);
    let kazoo = group(&conn).with_layout(Layout::Kazoo);
    let everywhere = Group::new(conn.clone(), "/zk/*/g");
    let ids = ["", "a/b", "..", "a\0", "a__party__", "lock-0000000001"];
    let joins = ids.into_iter().map(|id| curator.join(id, ""));
    for join in joins.chain([kazoo.join("a", "data"), everywhere.join("a", "")]) {
        assert_eq!(join.await.unwrap_err().kind(), ErrorKind::BadArguments);
    }
    let member = kazoo.join("a/b", "").await.unwrap();
    assert_eq!(member.set_data("data").await.unwrap_err().kind(), ErrorKind::BadArguments);
    assert_eq!(texts(&kazoo.members().await.unwrap()), ["a/b="]);
}

#[tokio::test]
async fn an_unreadable_group_does_not_look_empty() {
    let conn = Arc::new(MemoryEnsemble::new().connect());
    let _member = group(&conn).join("a", "").await.unwrap();
    conn.set_acl("/g", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
    assert_eq!(group(&conn).members().await.unwrap_err().kind(), ErrorKind::NoAuth);
    let list = group(&conn).follow().unwrap().next().await.unwrap();
    assert_eq!(list.complete().unwrap_err().kind(), ErrorKind::NoAuth);
}

#[tokio::test]
async fn an_unreachable_cell_does_not_look_empty() {
    let proxy = FaultProxy::start(&addrs("sjc")).await.unwrap();
    let root = fresh_root();
    let meta = |sjc: &str| {
        let cells = Cells::builder().cell("nyc", nyc()).cell("sjc", sjc).build().unwrap();
        Arc::new(MetaConn::new(cells))
    };
    let direct = meta(&addrs("sjc"));
    let conn = meta(&proxy.addr());
    let mut members = Vec::new();
    for cell in ["nyc", "sjc"] {
        let group = Group::new(direct.clone(), format!("/zk/{cell}/{root}"));
        members.push(group.join("web", cell).await.unwrap());
    }
    let pattern = format!("/zk/*/{root}");
    let all = Group::new(conn.clone(), &pattern);
    let mut live = all.follow().unwrap();
    let first_complete = until_list(&mut live, |list| list.failed.is_empty()).await;
    assert_eq!(texts(&first_complete.found), ["web=nyc", "web=sjc"]);

    proxy.down();
    let list = until_list(&mut live, |list| !list.failed.is_empty()).await;
    assert_eq!(list.failed[0].prefix, *format!("/zk/sjc/{root}"));
    assert_eq!(texts(&list.found), ["web=nyc", "web=sjc"]);
    let hasty = Group::new(
        ScopedConn::new(conn.clone()).with_timeout(Duration::from_millis(300)),
        &pattern,
    );
    assert!(hasty.members().await.is_err());
    until("the rest of the list", || async {
        let list = hasty.available_members().await.unwrap();
        assert!(list.failed.iter().any(|failed| failed.prefix == "/zk/sjc"), "{list:?}");
        texts(&list.found) == ["web=nyc"]
    })
    .await;
    let mut late = all.follow().unwrap();
    assert!(!until_list(&mut late, |list| !list.found.is_empty()).await.failed.is_empty());

    members.pop().unwrap().leave().await;
    proxy.accept();
    until_members(&mut live, &["web=nyc"]).await;
    conn.close().await.unwrap();
    while soon("the end", live.next()).await.is_some() {}
}

/// Sends a command to a client of another library, and returns the members that it sees afterwards.
async fn ask(side: &mut Side, command: &str) -> Value {
    side.send(command).await;
    side.receive().await["members"].take()
}

async fn until_seen(side: &mut Side, wanted: Value) {
    let seen = async {
        while ask(side, "list").await != wanted {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    soon("the list of the other library", seen).await;
}

#[tokio::test]
async fn a_party_of_kazoo_2_11_shares_the_group() {
    let path = format!("/{}/party", fresh_root());
    let line = format!("env 'PYTHONPATH={}' python3 '{DATA}/kazoo_party.py' {path}", package());
    let mut kazoo = Side::start(&line, &nyc());
    let curator = Group::new(connect(&nyc(), PATIENT).await, &path);
    let group = curator.clone().with_layout(Layout::Kazoo);
    let mut live = group.follow().unwrap();
    let ours = group.join("rust-é", "").await.unwrap();
    assert_eq!(ask(&mut kazoo, "join python").await, json!(["python", "rust-é"]));
    until_members(&mut live, &["python=", "rust-é="]).await;
    ours.leave().await;
    until_seen(&mut kazoo, json!(["python"])).await;
    let err = curator.join("a", "").await.unwrap_err();
    assert!(err.to_string().contains("Kazoo's Party"), "{err}");
    ask(&mut kazoo, "leave").await;
    until_members(&mut live, &[]).await;
    ask(&mut kazoo, "join-shallow python").await;
    let err = group.join("a", "").await.unwrap_err();
    assert!(err.to_string().contains("Kazoo's ShallowParty"), "{err}");
}

/// Curator needs a Java compiler, so only long runs use it.
mod real_time {
    use super::*;

    #[tokio::test]
    async fn a_group_member_of_curator_5_4_shares_the_group() {
        let path = format!("/{}/group", fresh_root());
        let program = format!("-XX:TieredStopAtLevel=1 '{DATA}/CuratorGroup.java' {path}");
        let mut curator =
            Side::start(&install("curator").replace("CuratorLocks", &program), &nyc());
        let conn = connect(&nyc(), PATIENT).await;
        let group = Group::new(conn.clone(), &path);
        let mut live = group.follow().unwrap();
        let ours = group.join("rust", "1").await.unwrap();
        ask(&mut curator, "join java 2").await;
        until_members(&mut live, &["java=2", "rust=1"]).await;
        ours.set_data("3").await.unwrap();
        until_seen(&mut curator, json!({"java": "2", "rust": "3"})).await;
        let err = group.join("java", "4").within(Duration::ZERO).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NodeExists);
        ask(&mut curator, "leave").await;
        until_members(&mut live, &["rust=3"]).await;

        // With our id, Curator overwrites our node, and deletes it when it leaves.
        let before = conn.get(ours.path()).await.unwrap().stat;
        ask(&mut curator, "join rust 5").await;
        until("our data", || async {
            let node = conn.get(ours.path()).await.unwrap();
            node.stat.version > before.version && node.data == "3"
        })
        .await;
        ask(&mut curator, "leave").await;
        let is_new = |one: &Member| one.stat.czxid > before.czxid && one.data == "3";
        _ = until_list(&mut live, |list| list.found.iter().any(is_new)).await;
    }
}

/// Under a paused clock, the task of the list cannot run before the first `get`.
#[tokio::test(start_paused = true)]
async fn a_shared_list_is_current_without_next_and_ends_with_its_last_clone() {
    let conn = Arc::new(MemoryConn::new());
    let _me = Group::new(conn.ensemble().connect(), "/g").join_json("a", "hunter2").await.unwrap();
    let live = group(&conn).follow().unwrap().clone();
    assert_eq!(live.get().failed[0].error.kind(), ErrorKind::Timeout);
    until("the list is complete", async || live.get().failed.is_empty()).await;
    let err = live.get().found[0].json::<u16>().unwrap_err();
    assert_eq!((err.kind(), err.path()), (ErrorKind::BadData, "/g/a"));
    assert!(!format!("{err:?}").contains("hunter2"));
    drop(live);
    until("the task has exited", async || Arc::strong_count(&conn) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_list_that_is_being_read_again_is_not_complete() {
    use zkcells::conn::plumbing::Op;
    let conn = zkcells::Intercept::new(Arc::new(zkcells::MemoryConn::new()));
    let _me = Group::new(conn.inner().ensemble().connect(), "/group").join("a", "").await.unwrap();
    let mut live = Group::new(conn.clone(), "/group").follow().unwrap();
    assert!(live.next().await.unwrap().failed.is_empty());
    conn.on(|request| {
        matches!(request.op, Op::ReadMany(_)).then(|| zkcells::Pending::new(std::future::pending()))
    });
    conn.inner().cut();
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert_eq!(live.get().failed.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_suspended_member_names_the_reason() {
    let faults = [
        (
            MemoryConn::expire as fn(&MemoryConn),
            "the member is rejoining, or no server is reachable",
        ),
        (MemoryConn::lose_connection, "no server responded in time"),
    ];
    for (fault, reason) in faults {
        let conn = MemoryConn::new();
        let group = Group::new(conn.clone(), "/group").with_jitter(Duration::from_secs(1 << 28));
        let member = group.join("a", "old").await.unwrap();
        let mut states = member.states();
        fault(&conn);
        while states.next().await.unwrap() != PidState::Suspended {}
        let err = member.set_data("new").within(Duration::ZERO).await.unwrap_err();
        assert_eq!((err.kind(), err.detail()), (ErrorKind::Timeout, Some(reason)));
    }
}
