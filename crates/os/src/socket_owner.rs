//! Finds the user who owns a TCP socket on this machine.

use std::net::{SocketAddr, SocketAddrV4};
use std::{fs, io};

use bytes::BufMut as _;
use rustix::net;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink};
use tokio::task::spawn_blocking;

/// The state of an open connection.
const ESTABLISHED: u8 = 1;
/// The type of netlink messages that ask for a socket or describe one.
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// The user who owns the open socket `local`, which is connected to `remote`.
///
/// Closed sockets do not count: the kernel reports user 0 as their owner.
pub(super) async fn of(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
    let (SocketAddr::V4(local), SocketAddr::V4(remote)) = (local, remote) else { return Ok(None) };
    if let Some(user) = from_netlink(local, remote) {
        return Ok(Some(user));
    }
    // Sandboxes may forbid netlink. The table is slow, because it has all sockets of the machine.
    let table = spawn_blocking(|| fs::read_to_string("/proc/self/net/tcp")).await??;
    Ok(from_table(&table, local, remote))
}

/// Asks the kernel for this socket only. See `sock_diag(7)` for the messages.
fn from_netlink(local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    let mut request = Vec::new();
    request.put_u32_ne(72); // length
    request.put_u16_ne(SOCK_DIAG_BY_FAMILY);
    request.put_u16_ne(1); // NLM_F_REQUEST
    request.put_bytes(0, 8); // sequence number and sender
    request.put_slice(&[2, 6, 0, 0]); // AF_INET, IPPROTO_TCP, no extensions
    request.put_u32_ne(1 << ESTABLISHED);
    request.put_u16(local.port());
    request.put_u16(remote.port());
    for address in [local, remote] {
        request.put_slice(&address.ip().octets());
        request.put_bytes(0, 12); // padding for IPv6
    }
    request.put_u32_ne(0); // any interface
    request.put_bytes(0xff, 8); // no cookie

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let protocol = Some(netlink::SOCK_DIAG);
    let kernel =
        net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, protocol).ok()?;
    // The reply is ready when the write returns.
    rustix::io::write(&kernel, &request).ok()?;
    let mut reply = [0; 84];
    let length = rustix::io::read(&kernel, &mut reply).ok()?;
    let kind = &reply[4..6];
    let state = reply[17];
    let user = reply.last_chunk()?;
    let is_socket = length == reply.len() && kind == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    (is_socket && state == ESTABLISHED).then_some(u32::from_ne_bytes(*user))
}

/// Searches the text of `/proc/net/tcp`.
fn from_table(table: &str, local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    let hex = |address: SocketAddrV4| {
        format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port())
    };
    let columns = format!(": {} {} {ESTABLISHED:02X} ", hex(local), hex(remote));
    // Queues, timer and retransmissions come before the user.
    table.split_once(&columns)?.1.split_whitespace().nth(3)?.parse().ok()
}

#[cfg(test)]
mod tests {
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
        let client = "127.0.0.1:4660".parse().unwrap();
        let tunnel = "127.0.0.1:22136".parse().unwrap();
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
        // As root, changes the socket's owner, because many other fields of the reply are 0, too.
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
}
