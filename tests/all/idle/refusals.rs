//! Idle clients back off from servers that refuse connections, and callers do not wait for that backoff.
//!
//! The pauses take real time. The unit tests of `QuorumBackoff` and `Origin` have the same rules without it.

mod real_time {
    use std::time::{Duration, Instant};

    use futures::FutureExt as _;
    use futures::future::{LocalBoxFuture, join_all};
    use tokio::time::sleep;
    use zkcells::recipes::{Group, PidState, TypedNode};
    use zkcells::view::{self, TreeView, ViewOptions, WildcardView};
    use zkcells::{Cells, ConnExt as _, MetaConn, SessionOptions, ZkConn, wildcard};
    use zkcells_test_server::Server;

    use crate::idle::Role;
    use crate::support::servers::proxy_to;
    use crate::support::table::Table;
    use crate::support::until;

    /// After this time of refusals, a pause lasts from 1.9 s to 3.75 s, an eighth of the default session timeout.
    const RAMP_UP: Duration = Duration::from_secs(20);

    /// Returns how many connections a client in `role` opens in 20 s of a long outage.
    async fn late_connections(role: Role, timeout: Duration) -> u64 {
        let server = Server::memory().with_max_session_timeout(timeout);
        let server = server.bind("127.0.0.1:0").await.unwrap();
        let proxy = proxy_to(&server).await;
        let _running = role.start(server.ensemble(), &proxy.addr(), timeout).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        // The proxy can count connections only if it accepts them.
        proxy.down();
        // A wait that begins now is a direct call for 10 s, and its last such request waits for as long again.
        sleep(RAMP_UP + Duration::from_secs(2)).await;
        let before = proxy.fault_counts().refused;
        sleep(Duration::from_secs(20)).await;
        proxy.fault_counts().refused - before
    }

    #[tokio::test]
    async fn idle_clients_back_off_unless_they_have_a_renewed_lease() {
        let roles = [
            Role::Session,
            Role::Member,
            Role::UpdatingMember,
            Role::LockWaiter,
            Role::Candidate,
            Role::Observer,
            Role::QueueWorker,
            Role::TreeView,
            Role::MemberList,
            Role::Preload,
            Role::RefreshedPreload,
            // Its lease expires after half of the session timeout.
            Role::LockHolder,
        ];
        let counts = join_all(roles.map(|role| late_connections(role, SessionOptions::TIMEOUT)));
        let control = late_connections(Role::LockHolder, Duration::from_secs(120));
        let (counts, control) = tokio::join!(counts, control);
        println!("{counts:?}; with a valid lease: {control}");
        let mut table = Table::default();
        // Each dial opens two connections: a probe and an attempt.
        table.check("a valid lease", control >= 60, true);
        for (role, count) in roles.into_iter().zip(counts) {
            if !(8..=24).contains(&count) {
                table.fail(role, count, "from 4 to 12 dials");
            }
        }
    }

    #[tokio::test]
    async fn a_member_keeps_its_node_through_refusals_of_half_its_session_timeout() {
        let check = async |(seconds, phase): (u64, u32)| {
            let timeout = Duration::from_secs(seconds);
            let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
            let proxy = proxy_to(&server).await;
            let options = SessionOptions::default().with_session_timeout(timeout);
            let conn = ZkConn::new(&proxy.addr(), options).unwrap();
            let member = Group::new(conn, "/web").join("me", "").await.unwrap();
            let token = member.token();
            // The session timeout counts from the last ping, so the refusals begin at several times between two pings.
            sleep(timeout * phase / 20).await;
            proxy.down();
            sleep(timeout / 2).await;
            assert_eq!(member.state(), PidState::Suspended);
            proxy.accept();
            until("the reconnect", async || member.state() == PidState::Held).await;
            assert_eq!(member.token(), token, "a session of {seconds} s, phase {phase}");
        };
        let rows =
            [12, 30, 40].into_iter().flat_map(|seconds| (0..5).map(move |phase| (seconds, phase)));
        join_all(rows.map(check)).await;
    }

    /// A call on a connection with the cell `nyc`, which has the node `/zk/nyc/value`.
    type DirectCall = fn(MetaConn) -> LocalBoxFuture<'static, ()>;

    /// Returns the longest time that `call` takes in several clients, shortly after their cell has recovered from long
    /// refusals. Without a call, it is the time until a view has recovered by itself.
    async fn delay_after_refusals(call: Option<DirectCall>) -> Duration {
        let server = Server::memory().with_tree(r#"{"/zk/nyc/value": "7"}"#).unwrap();
        let server = server.bind("127.0.0.1:0").await.unwrap();
        server.stop().await;
        let clients = [(); 20].map(|()| {
            let cells = Cells::builder().cell("nyc", server.connect_string());
            let conn = MetaConn::new(cells.build().unwrap());
            // This view fails fast, and tries again three times a second.
            (view::watch(conn.clone(), "/zk/*/value", ViewOptions::default()).unwrap(), conn)
        });
        sleep(RAMP_UP).await;
        server.start().await.unwrap();
        // Now no refusal is recent enough for a wildcard to fail at once.
        sleep(Duration::from_millis(600)).await;
        let start = Instant::now();
        let recover = async |(view, conn): (WildcardView, MetaConn)| match call {
            Some(call) => call(conn).await,
            None => until("the view", async || view.nodes().failed.is_empty()).await,
        };
        join_all(clients.map(recover)).await;
        start.elapsed()
    }

    #[tokio::test]
    async fn a_direct_call_cuts_a_long_pause_short() {
        let calls: [(&str, DirectCall); 6] = [
            ("get", |conn| {
                async move { drop(conn.get("/zk/nyc/value").await.unwrap()) }.boxed_local()
            }),
            ("wildcard", |conn| {
                let resolve = async move { wildcard::resolve(&conn, "/zk/*/value").await.unwrap() };
                resolve.map(|found| assert_eq!(found.complete().unwrap().len(), 1)).boxed_local()
            }),
            ("view", |conn| {
                let view = TreeView::new(conn, "/zk/nyc", ViewOptions::default()).unwrap();
                async move { view.ready().await.unwrap() }.boxed_local()
            }),
            ("wildcard view", |conn| {
                let view = view::watch(conn, "/zk/*/value", ViewOptions::default()).unwrap();
                async move { assert!(view.ready().await.unwrap().is_empty()) }.boxed_local()
            }),
            ("follow", |conn| {
                let follow = TypedNode::<u32>::new(conn, "/zk/nyc/value").follow();
                follow.map(|value| drop(value.unwrap())).boxed_local()
            }),
            ("join", |conn| {
                let join =
                    Group::new(conn, "/zk/nyc/web").join(&format!("m{}", fastrand::u32(..)), "");
                join.map(|member| drop(member.unwrap())).boxed_local()
            }),
        ];
        let delays = join_all(calls.map(|(_, call)| delay_after_refusals(Some(call))));
        let (delays, control) = tokio::join!(delays, delay_after_refusals(None));
        println!("{delays:?}; without a call: {control:?}");
        let mut table = Table::default();
        table.check("without a call, some client is late", control > Duration::from_secs(1), true);
        for ((name, _), delay) in calls.into_iter().zip(delays) {
            if delay > Duration::from_secs(1) {
                table.fail(name, delay, "less than a second");
            }
        }
    }
}
