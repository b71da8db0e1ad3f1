//! Finds the user who owns a TCP socket on this machine.

use std::net::{SocketAddr, SocketAddrV4};
use std::{fs, io};

use bytes::BufMut as _;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, netlink};
use tokio::task::spawn_blocking;

/// The state of an open connection.
const ESTABLISHED: u8 = 1;
/// The type of netlink messages that ask for a socket or describe one.
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// The user who owns the open socket `local`, which is connected to `remote`.
///
/// Closed sockets do not count: the system shows them as those of user 0.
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
        request.put_bytes(0, 12); // room for IPv6
    }
    request.put_u32_ne(0); // any interface
    request.put_bytes(0xff, 8); // no cookie

    let (flags, protocol) =
        (SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, Some(netlink::SOCK_DIAG));
    let kernel =
        net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, protocol).ok()?;
    // The reply is ready when the write returns.
    rustix::io::write(&kernel, &request).ok()?;
    let mut reply = [0; 84];
    let length = rustix::io::read(&kernel, &mut reply).ok()?;
    let (kind, state, user) = (&reply[4..6], reply[17], reply.last_chunk()?);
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
mod tests;
