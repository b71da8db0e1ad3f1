//! Socket options, and what the system knows about a connection.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpSocket;

#[cfg(unix)]
pub use super::own_sockets::{NewSockets, NextSocket, has_peer_nearby, has_socket};

/// Does nothing, because Windows does not list the sockets of a process.
#[cfg(windows)]
pub struct NewSockets;

#[cfg(windows)]
impl NewSockets {
    /// Calls `connect`.
    pub fn of<T>(connect: impl FnOnce() -> T) -> (T, NewSockets) {
        (connect(), NewSockets)
    }

    /// Does nothing.
    pub fn set_nodelay(&self, _peer: SocketAddr) {}
}

/// Finds nothing, because Windows does not list the sockets of a process.
#[cfg(windows)]
pub struct NextSocket;

#[cfg(windows)]
impl NextSocket {
    /// Does nothing.
    pub fn expect() -> NextSocket {
        NextSocket
    }

    /// Returns `false`.
    pub fn is(&self, _local: SocketAddr, _remote: SocketAddr) -> bool {
        false
    }

    /// Does nothing.
    pub fn set_nodelay(&self, _peer: SocketAddr) {}
}

/// How long a local listener may take to accept a connection. Windows needs seconds to report that there is none.
const PROBE_TIMEOUT: Duration = Duration::from_millis(20);

/// Binds `address`, even if connections of an earlier listener are still closing.
pub fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    // Other systems would let this socket take the local clients of a server that listens on all addresses.
    if !cfg!(target_os = "linux")
        && address.port() != 0
        && std::net::TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok()
    {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Windows allows that anyway. There, the option would take over a port that is in use.
    socket.set_reuseaddr(cfg!(unix))?;
    socket.bind(address)?;
    Ok(socket)
}

/// Holds the port of `address` without listening, if this system then refuses connections to it.
pub fn reserve(address: SocketAddr) -> Option<TcpSocket> {
    cfg!(target_os = "linux").then(|| bind(address).ok())?
}

/// Returns `false`, because Windows has no fast way to find a socket.
#[cfg(windows)]
pub fn has_peer_nearby(_accepted: &tokio::net::TcpStream) -> bool {
    false
}

/// Whether this process has the socket `local`, which is connected to `remote`. Slow if many sockets are open.
#[cfg(windows)]
pub fn has_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<bool> {
    use netstat2::{AddressFamilyFlags, ProtocolFlags, ProtocolSocketInfo, TcpState};
    /// Reading the table fails if it grows at that moment.
    const ATTEMPTS: usize = 5;
    let read = || netstat2::get_sockets_info(AddressFamilyFlags::IPV4, ProtocolFlags::TCP);
    let table = (1..ATTEMPTS).fold(read(), |table, _| table.or_else(|_| read()));
    Ok(table.map_err(io::Error::other)?.into_iter().any(|socket| {
        let ProtocolSocketInfo::Tcp(tcp) = socket.protocol_socket_info else { return false };
        SocketAddr::new(tcp.local_addr, tcp.local_port) == local
            && SocketAddr::new(tcp.remote_addr, tcp.remote_port) == remote
            && tcp.state == TcpState::Established
            && socket.associated_pids == [std::process::id()]
    }))
}

/// Whether the peer has closed its side of `stream`, even if data is still unread.
pub fn has_peer_closed(stream: &tokio::net::TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    #[cfg(target_os = "linux")]
    let wanted = PollFlags::RDHUP;
    // These systems report HUP as soon as one side is closed.
    #[cfg(not(target_os = "linux"))]
    let wanted = PollFlags::RDNORM;
    let mut polled = [PollFd::new(stream, wanted)];
    poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled.iter().any(|it| !(it.revents() - PollFlags::RDNORM).is_empty())
}

/// Whether a lookup failed because of the resolver, not because of the name.
pub fn is_temporary_lookup_error(err: &io::Error) -> bool {
    const WSATRY_AGAIN: i32 = 11002;
    if cfg!(windows) {
        return err.raw_os_error() == Some(WSATRY_AGAIN);
    }
    // The resolver lacks something, such as a file descriptor.
    if err.raw_os_error().is_some_and(|code| code != 0) {
        return true;
    }
    // The standard library only passes on the text of the C library.
    let text = err.to_string();
    ["Temporary failure", "Try again"].iter().any(|words| text.contains(words))
}
