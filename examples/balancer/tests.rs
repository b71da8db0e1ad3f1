//! The balancer on three cells in memory, with a paused clock.

use std::collections::BTreeSet;
use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::{sleep, timeout};
use tower::{Service, ServiceExt as _};
use zkcells::recipes::{Group, Membership};
use zkcells::{BoxError, Cells, Conn as _, MemoryConn, MemoryEnsemble, MetaConn};

use super::{balance, follow_backends};

/// The endpoints that tower has, and the ports whose endpoints fail in `poll_ready`.
#[derive(Default)]
struct Endpoints {
    open: Vec<u16>,
    broken: BTreeSet<u16>,
}

/// An endpoint that responds with its port.
struct Client {
    port: u16,
    endpoints: Arc<Mutex<Endpoints>>,
}

impl Service<()> for Client {
    type Response = u16;
    type Error = BoxError;
    type Future = Ready<Result<u16, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        let is_broken = self.endpoints.lock().unwrap().broken.contains(&self.port);
        Poll::Ready(if is_broken { Err("connection reset".into()) } else { Ok(()) })
    }

    fn call(&mut self, (): ()) -> Self::Future {
        ready(Ok(self.port))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let open = &mut self.endpoints.lock().unwrap().open;
        let index = open.iter().position(|port| *port == self.port).unwrap();
        open.remove(index);
    }
}

trait Balancer: Service<(), Response = u16, Error = BoxError> {}

impl<S: Service<(), Response = u16, Error = BoxError>> Balancer for S {}

/// The balancer's connection to three cells, of which `nyc` is local.
struct Sites {
    conn: MetaConn,
    nyc_ensemble: MemoryEnsemble,
    nyc: MemoryConn,
    sjc: MemoryConn,
    lax: MemoryConn,
    endpoints: Arc<Mutex<Endpoints>>,
}

impl Sites {
    fn new() -> Sites {
        let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:");
        let cells = cells.cell("lax", "memory:").local_cell("nyc").build().unwrap();
        let nyc_ensemble = MemoryEnsemble::new();
        let nyc = nyc_ensemble.connect();
        let sjc = MemoryConn::new();
        let lax = MemoryConn::new();
        let conn = MetaConn::new(cells).with_conn("nyc", nyc.clone()).unwrap();
        let conn = conn.with_conn("sjc", sjc.clone()).unwrap();
        let conn = conn.with_conn("lax", lax.clone()).unwrap();
        Sites { conn, nyc_ensemble, nyc, sjc, lax, endpoints: Arc::default() }
    }

    async fn join(&self, cell: &str, port: u16) -> Membership {
        let group = Group::new(self.conn.clone(), format!("/zk/{cell}/svc/web"));
        group.join(&format!("web-{port}"), format!("10.0.0.1:{port}")).await.unwrap()
    }

    async fn balancer(&self) -> impl Balancer + use<> {
        let endpoints = self.endpoints.clone();
        balance(follow_backends(&self.conn).await.unwrap(), move |address: SocketAddr| {
            endpoints.lock().unwrap().open.push(address.port());
            Client { port: address.port(), endpoints: endpoints.clone() }
        })
    }

    /// Lets the list catch up, polls `balancer` once, and returns the ports of its endpoints.
    async fn ports(&self, balancer: &mut impl Balancer) -> Vec<u16> {
        settle().await;
        balancer.ready().now_or_never();
        let mut ports = self.endpoints.lock().unwrap().open.clone();
        ports.sort_unstable();
        ports
    }
}

/// Waits until all tasks are idle, because the paused clock advances only then.
async fn settle() {
    sleep(Duration::from_secs(60)).await;
}

#[tokio::test(start_paused = true)]
async fn the_first_request_is_served_locally_without_waiting() {
    let sites = Sites::new();
    let _members = [sites.join("lax", 2).await, sites.join("nyc", 1).await];
    let balancer = sites.balancer().await;
    assert_eq!(balancer.oneshot(()).now_or_never().unwrap().unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn remote_backends_are_used_only_while_there_is_no_local_one() {
    let sites = Sites::new();
    let _remote = [sites.join("sjc", 2).await, sites.join("lax", 3).await];
    let mut balancer = sites.balancer().await;
    assert_eq!(sites.ports(&mut balancer).await, [2, 3]);

    let local = sites.join("nyc", 1).await;
    assert_eq!(sites.ports(&mut balancer).await, [1]);

    local.leave().await;
    assert_eq!(sites.ports(&mut balancer).await, [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn no_endpoint_leaks_when_all_are_replaced_without_a_request() {
    let sites = Sites::new();
    let mut members = Vec::new();
    for port in 0..200 {
        members.push(sites.join("nyc", port).await);
    }
    let mut balancer = sites.balancer().await;
    assert_eq!(sites.ports(&mut balancer).await, Vec::from_iter(0..200));

    for port in 200..2000 {
        members.remove(0).leave().await;
        members.push(sites.join("nyc", port).await);
    }
    assert_eq!(sites.ports(&mut balancer).await, Vec::from_iter(1800..2000));
}

#[tokio::test(start_paused = true)]
async fn a_new_address_replaces_the_endpoint() {
    let sites = Sites::new();
    let member = sites.join("nyc", 1).await;
    let mut balancer = sites.balancer().await;
    assert_eq!(sites.ports(&mut balancer).await, [1]);

    member.set_data("10.0.0.1:2").await.unwrap();
    assert_eq!(sites.ports(&mut balancer).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn a_rejoin_restores_an_endpoint_that_tower_has_dropped() {
    let sites = Sites::new();
    let member = sites.join("nyc", 1).await;
    let mut balancer = sites.balancer().await;
    sites.endpoints.lock().unwrap().broken.insert(1);
    assert!(sites.ports(&mut balancer).await.is_empty());

    sites.endpoints.lock().unwrap().broken.clear();
    member.leave().await;
    let _member = sites.join("nyc", 1).await;
    assert_eq!(sites.ports(&mut balancer).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_local_member_without_an_address_is_skipped() {
    let sites = Sites::new();
    let _remote = sites.join("sjc", 2).await;
    let local = sites.join("nyc", 1).await;
    local.set_data("starting").await.unwrap();
    let mut balancer = sites.balancer().await;
    assert_eq!(sites.ports(&mut balancer).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn local_backends_stay_in_use_while_their_cell_is_down() {
    let sites = Sites::new();
    let _members = [sites.join("nyc", 1).await, sites.join("sjc", 2).await];
    let mut balancer = sites.balancer().await;
    sites.nyc.lose_connection();
    assert_eq!(sites.ports(&mut balancer).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_remote_cell_that_is_down_is_the_last_resort() {
    let sites = Sites::new();
    let _in_sjc = sites.join("sjc", 2).await;
    let in_lax = sites.join("lax", 3).await;
    let mut balancer = sites.balancer().await;
    sites.sjc.lose_connection();
    assert_eq!(sites.ports(&mut balancer).await, [3]);

    in_lax.leave().await;
    assert_eq!(sites.ports(&mut balancer).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_a_cell_if_all_are_down_at_the_start() {
    let sites = Sites::new();
    let _member = sites.join("sjc", 2).await;
    for cell in [&sites.nyc, &sites.sjc, &sites.lax] {
        cell.lose_connection();
    }
    let mut request = Box::pin(sites.balancer().await.oneshot(()));
    assert!(timeout(Duration::from_secs(5), &mut request).await.is_err());

    sites.sjc.accept();
    // The timeout comes first, so that its wakeup cannot hide a lost one.
    tokio::select! {
        biased;
        () = sleep(Duration::from_secs(600)) => panic!("the request still waits"),
        response = request => assert_eq!(response.unwrap(), 2),
    }
}

#[tokio::test(start_paused = true)]
async fn requests_are_still_served_after_the_connection_is_closed() {
    let sites = Sites::new();
    let group = Group::new(sites.nyc_ensemble.connect(), "/zk/nyc/svc/web");
    let _member = group.join("web-1", "10.0.0.1:1").await.unwrap();
    let mut balancer = sites.balancer().await;
    sites.conn.close().await.unwrap();
    assert_eq!(sites.ports(&mut balancer).await, [1]);
    assert_eq!(balancer.oneshot(()).await.unwrap(), 1);
}
