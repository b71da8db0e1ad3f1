use std::net::TcpListener;

use zookeeper_client::Client;

use super::*;
use crate::conn::zk::transport::Transport;
use crate::testing::cells::LocalCells;
use crate::testing::proxy::FaultProxy;

fn server() -> (TcpListener, SocketAddr) {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    (server, address)
}

#[tokio::test]
async fn the_socket_of_the_client_crate_gets_nodelay() {
    let proxy = FaultProxy::to(&LocalCells::up().unwrap().addrs("nyc").unwrap()).await.unwrap();
    let peer = proxy.addr().parse().unwrap();
    let patient = Client::connector().with_session_timeout(std::time::Duration::from_secs(60));
    let _transport = Transport::connect(patient, peer, None).await.unwrap();
    assert!((0..4096).find_map(|number| socket_to(peer, number)).unwrap().nodelay().unwrap());
}

#[test]
fn only_the_expected_socket_gets_nodelay() {
    let (_server, peer) = server();
    let [theirs, ours] = [peer; 2].map(|to| TcpStream::connect(to).unwrap());
    NextSocket(ours.as_raw_fd()).set_nodelay(peer);
    assert!(ours.nodelay().unwrap() && !theirs.nodelay().unwrap());
}

#[test]
fn a_socket_with_an_unexpected_number_is_found_by_its_peer() {
    let ((_server, peer), (_other, elsewhere)) = (server(), server());
    for error in [-1, 1, 100] {
        let [theirs, ours] = [elsewhere, peer].map(|to| TcpStream::connect(to).unwrap());
        NextSocket(ours.as_raw_fd() + error).set_nodelay(peer);
        assert!(ours.nodelay().unwrap() && !theirs.nodelay().unwrap(), "off by {error}");
    }
}
