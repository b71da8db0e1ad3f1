//! The tonic channel of `examples/balancer`, with gRPC servers on the loopback interface and cells in memory.

#[path = "../../examples/balancer/discover.rs"]
mod discover;
#[path = "../../examples/balancer/grpc.rs"]
mod grpc;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};
use tonic::Request;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use zkcells::recipes::{Group, LiveMembers, Membership};
use zkcells::{Cells, MetaConn, ZkPath};

use self::discover::Changes;

/// The time limit for each step.
const PATIENCE: Duration = Duration::from_secs(60);

/// A gRPC server that counts its requests. It runs until the end of the test, even after it has left the group,
/// so that a leaked endpoint shows as a request.
struct Backend {
    address: SocketAddr,
    requests: Arc<AtomicUsize>,
}

impl Backend {
    fn start() -> Backend {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap();
        let requests = Arc::new(AtomicUsize::new(0));
        let counted_requests = requests.clone();
        let count_request = move |request: Request<()>| {
            counted_requests.fetch_add(1, Ordering::SeqCst);
            Ok(request)
        };
        let (_, health) = tonic_health::server::health_reporter();
        let service = InterceptedService::new(health, count_request);
        let incoming = incoming.with_nodelay(Some(true));
        tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
        Backend { address, requests }
    }

    async fn join(&self, conn: &MetaConn, cell: &str) -> Membership {
        let address = self.address.to_string();
        let group = Group::new(conn.clone(), format!("/zk/{cell}/svc/web"));
        group.join(&address, &address).await.unwrap()
    }
}

fn connect() -> MetaConn {
    MetaConn::new(Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build().unwrap())
}

async fn follow(conn: &MetaConn) -> LiveMembers {
    let members = Group::new(conn.clone(), "/zk/*/svc/web").follow().unwrap();
    members.ready().await.unwrap();
    members
}

fn channel(members: LiveMembers) -> Channel {
    grpc::channel(Changes::new(members, ZkPath::new("/zk/nyc").unwrap()))
}

/// Sends rounds of 100 requests, until a round is served by exactly the `backends` with the `expected` indexes.
async fn until_served_by(channel: &Channel, backends: &[Backend], expected: &[usize]) {
    let mut client = HealthClient::new(channel.clone());
    let deadline = Instant::now() + PATIENCE;
    loop {
        for _ in 0..100 {
            let response = timeout(PATIENCE, client.check(HealthCheckRequest::default())).await;
            response.expect("the channel has no backend").unwrap();
        }
        let counts = backends.iter().map(|backend| backend.requests.swap(0, Ordering::SeqCst));
        let counts = Vec::from_iter(counts);
        println!("requests of each backend: {counts:?}");
        let used = (0..counts.len()).filter(|index| counts[*index] > 0);
        if used.eq(expected.iter().copied()) {
            return;
        }
        assert!(Instant::now() < deadline, "expected only the backends {expected:?}: {counts:?}");
    }
}

/// Waits until `members` has the current members.
async fn until_listed(conn: &MetaConn, members: &mut LiveMembers) {
    let current = Group::new(conn.clone(), "/zk/*/svc/web").members().await.unwrap();
    while members.get().found != current {
        assert!(timeout(PATIENCE, members.next()).await.unwrap().is_some());
    }
}

#[tokio::test]
async fn requests_follow_the_members_and_prefer_the_local_site() {
    let conn = connect();
    let backends = [Backend::start(), Backend::start(), Backend::start(), Backend::start()];
    let first = backends[0].join(&conn, "nyc").await;
    let second = backends[1].join(&conn, "nyc").await;
    let _remote = backends[2].join(&conn, "sjc").await;
    let channel = channel(follow(&conn).await);
    until_served_by(&channel, &backends, &[0, 1]).await;

    second.set_data(backends[3].address.to_string()).await.unwrap();
    until_served_by(&channel, &backends, &[0, 3]).await;

    first.leave().await;
    second.leave().await;
    until_served_by(&channel, &backends, &[2]).await;

    let _first = backends[0].join(&conn, "nyc").await;
    until_served_by(&channel, &backends, &[0]).await;
}

#[tokio::test]
async fn no_endpoint_leaks_when_the_queue_fills_up_without_a_request() {
    let conn = connect();
    let backends = [Backend::start(), Backend::start(), Backend::start()];
    let mut member = backends[0].join(&conn, "nyc").await;
    let mut members = follow(&conn).await;
    let channel = channel(members.clone());
    until_served_by(&channel, &backends, &[0]).await;

    // Each rejoin is two changes.
    for _ in 0..grpc::CAPACITY {
        member.leave().await;
        member = backends[1].join(&conn, "nyc").await;
        until_listed(&conn, &mut members).await;
    }
    member.leave().await;
    let _member = backends[2].join(&conn, "nyc").await;
    until_listed(&conn, &mut members).await;
    until_served_by(&channel, &backends, &[2]).await;
}

#[tokio::test]
async fn dropping_the_channel_stops_its_tasks() {
    let conn = connect();
    let members = follow(&conn).await;
    let count_tasks = || Handle::current().metrics().num_alive_tasks();
    let before = count_tasks();
    let channel = channel(members.clone());
    // The task must be waiting for a change when the channel is dropped.
    sleep(Duration::from_millis(100)).await;
    drop(channel);

    let deadline = Instant::now() + PATIENCE;
    while count_tasks() > before {
        assert!(Instant::now() < deadline, "a task is still running");
        sleep(Duration::from_millis(10)).await;
    }
}
