use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};

use super::*;

/// Lines of `/proc/net/tcp` for a connection from port 4660 (0x1234) to port 22136 (0x5678).
fn sockets(state: &str, user: u32) -> String {
    format!(
        "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
         \x20  0: 0100007F:5678 0100007F:1234 01 00000000:00000000 00:00000000 00000000     7        0 1 1\n\
         \x20  1: 0100007F:1234 0100007F:5678 {state} 00000000:00000000 00:00000000 00000000 {user}        0 2 1\n"
    )
}

#[test]
fn only_open_sockets_have_an_owner() {
    let (client, tunnel) = ("127.0.0.1:4660".parse().unwrap(), "127.0.0.1:22136".parse().unwrap());
    assert_eq!(from_table(&sockets("01", 1000), client, tunnel), Some(1000));
    assert_eq!(from_table(&sockets("01", 1000), tunnel, client), Some(7));
    // A closed socket seems to belong to user 0.
    for state in ["05", "06", "08"] {
        assert_eq!(from_table(&sockets(state, 0), client, tunnel), None, "{state}");
    }
    let other = "127.0.0.1:4661".parse().unwrap();
    assert_eq!(from_table(&sockets("01", 1000), other, tunnel), None);
}

#[tokio::test]
async fn the_kernel_names_the_owner_of_an_open_socket() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let [client, tunnel] = [stream.local_addr(), stream.peer_addr()]
        .map(|address| SocketAddrV4::new(Ipv4Addr::LOCALHOST, address.unwrap().port()));
    // Root gives the socket away, because many other fields of the reply are 0, too.
    let own = rustix::process::geteuid();
    let user = if own.is_root() { 4660 } else { own.as_raw() };
    std::os::unix::fs::fchown(&stream, Some(user), None).unwrap();
    assert_eq!(from_netlink(client, tunnel), Some(user));
    // For an unknown connection, the kernel describes the listener.
    assert_eq!(from_netlink(tunnel, SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1)), None);
    assert_eq!(from_netlink(client, client), None);
    stream.shutdown(Shutdown::Both).unwrap();
    assert_eq!(of(client.into(), tunnel.into()).await.unwrap(), None);
}
