//! Finds sockets of this process by their descriptor numbers, because the client crate does not expose its socket.
//!
//! This needs only system calls that every network client makes. Sandboxes may forbid netlink, and systemd's usual
//! filter kills a process that calls `pidfd_getfd`.

use std::mem::ManuallyDrop;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd as _, FromRawFd as _, RawFd};
use std::{fs, io};

/// How far from the expected descriptor number to search. A longer search would delay all sessions.
const MAX_DISTANCE: RawFd = 128;
/// Where a full search ends if the descriptors cannot be listed. It is Linux's default for the highest limit.
const MAX_DESCRIPTORS: RawFd = 1 << 20;

/// The sockets that were connected during one call, with their local addresses.
pub struct NewSockets(Vec<(RawFd, SocketAddr)>);

impl NewSockets {
    /// Calls `connect`, which must create a socket and start to connect it.
    pub fn of<T>(connect: impl FnOnce() -> T) -> (T, NewSockets) {
        let NextSocket(expected) = NextSocket::expect();
        let sockets = || near(expected).filter_map(|it| Some((it, borrow(it)?.local_addr().ok()?)));
        let before: Vec<_> = sockets().collect();
        let result = connect();
        (result, NewSockets(sockets().filter(|socket| !before.contains(socket)).collect()))
    }

    /// Sets `TCP_NODELAY` on the new sockets that are connected to `peer` by now.
    ///
    /// Without the option, the second of two small requests waits until the server has acknowledged the
    /// first, which happens with its reply. So two concurrent requests take two round trips.
    pub fn set_nodelay(&self, peer: SocketAddr) {
        for &(number, local) in &self.0 {
            if connects(number, local, peer)
                && let Some(socket) = borrow(number)
            {
                // After an error, requests are as slow as without the option.
                let _ = socket.set_nodelay(true);
            }
        }
    }
}

/// The descriptor number that the next socket will probably get.
///
/// It is much cheaper than [`NewSockets`], but suits only a peer to which this process has no other connection.
pub struct NextSocket(RawFd);

impl NextSocket {
    /// Returns the lowest free number. Another thread may take it, so searches include its neighbours.
    pub fn expect() -> NextSocket {
        NextSocket(io::pipe().map_or(0, |(reader, _)| reader.as_raw_fd()))
    }

    /// Whether it has become the socket `local`, which is connected to `remote`. Never blocks.
    pub fn is(&self, local: SocketAddr, remote: SocketAddr) -> bool {
        near(self.0).any(|number| connects(number, local, remote))
    }

    /// Sets `TCP_NODELAY` on the socket to `peer`, as [`NewSockets::set_nodelay`] does.
    pub fn set_nodelay(&self, peer: SocketAddr) {
        let mut sockets = near(self.0).filter_map(borrow);
        if let Some(socket) = sockets.find(|it| it.peer_addr().is_ok_and(|it| it == peer)) {
            // After an error, requests are as slow as without the option.
            let _ = socket.set_nodelay(true);
        }
    }
}

/// Whether the other end of `accepted` is a socket of this process with a similar number. Never blocks.
pub fn has_peer_nearby(accepted: &tokio::net::TcpStream) -> bool {
    let (Ok(peer), Ok(own)) = (accepted.peer_addr(), accepted.local_addr()) else { return false };
    near(accepted.as_raw_fd()).any(|number| connects(number, peer, own))
}

/// Whether this process has the socket `local`, which is connected to `remote`. Slow if many files are open.
pub fn has_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<bool> {
    Ok(all_numbers().any(|number| connects(number, local, remote)))
}

/// Whether this process has a socket to `peer` with `TCP_NODELAY`. For tests.
pub fn has_nodelay_to(peer: SocketAddr) -> bool {
    all_numbers().filter_map(borrow).any(|socket| {
        socket.peer_addr().is_ok_and(|it| it == peer) && socket.nodelay().unwrap_or(false)
    })
}

/// Returns the numbers around `number`, the nearest first.
fn near(number: RawFd) -> impl Iterator<Item = RawFd> {
    (0..MAX_DISTANCE).flat_map(move |by| [number.saturating_add(by), number - by - 1])
}

fn all_numbers() -> Box<dyn Iterator<Item = RawFd>> {
    let Ok(entries) = fs::read_dir("/dev/fd") else { return Box::new(0..MAX_DESCRIPTORS) };
    let number = |entry: fs::DirEntry| entry.file_name().to_str()?.parse::<RawFd>().ok();
    Box::new(entries.map_while(Result::ok).filter_map(number))
}

/// Whether the descriptor `number` is the socket `local`, which is connected to `remote`.
fn connects(number: RawFd, local: SocketAddr, remote: SocketAddr) -> bool {
    borrow(number).is_some_and(|socket| {
        socket.peer_addr().is_ok_and(|it| it == remote)
            && socket.local_addr().is_ok_and(|it| it == local)
    })
}

/// Borrows the descriptor `number`, which may be closed or any kind of file.
///
/// It is not duplicated, because closing a duplicate of a regular file would release the process's record locks.
#[expect(unsafe_code, reason = "the safe way needs pidfd_getfd")]
fn borrow(number: RawFd) -> Option<ManuallyDrop<TcpStream>> {
    if number < 0 {
        return None;
    }
    // SAFETY: The descriptor is not ours, so the stream never leaves this module, and is never dropped, read or written.
    // Asking for its addresses changes nothing, and fails unless it is an open socket. An option is set only after
    // its addresses have identified the socket.
    Some(ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(number) }))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn server() -> (TcpListener, SocketAddr) {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        (server, address)
    }

    #[tokio::test]
    async fn a_socket_of_another_process_is_not_ours() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        let _ours = TcpStream::connect(address).unwrap();
        let (accepted, client) = server.accept().await.unwrap();
        assert!(has_peer_nearby(&accepted) && has_socket(client, address).unwrap());
        let script = format!("read </dev/tcp/127.0.0.1/{}", address.port());
        let mut other = std::process::Command::new("bash").args(["-c", &script]).spawn().unwrap();
        let (accepted, client) = server.accept().await.unwrap();
        assert!(!has_peer_nearby(&accepted) && !has_socket(client, address).unwrap());
        drop(accepted);
        other.wait().unwrap();
    }

    #[test]
    fn the_next_socket_is_found_by_its_addresses() {
        let (_server, peer) = server();
        let next = NextSocket::expect();
        let socket = TcpStream::connect(peer).unwrap();
        assert!(next.is(socket.local_addr().unwrap(), peer) && !next.is(peer, peer));
        next.set_nodelay(peer);
        assert!(socket.nodelay().unwrap());
    }

    #[test]
    fn only_the_new_socket_to_the_peer_gets_nodelay() {
        let (_server, peer) = server();
        let (_other, elsewhere) = server();
        let connect = |to: SocketAddr| TcpStream::connect(to).unwrap();
        let earlier = connect(peer);
        let ([unrelated, ours], sockets) = NewSockets::of(|| [elsewhere, peer].map(connect));
        let later = connect(peer);
        sockets.set_nodelay(peer);
        let options = [earlier, unrelated, ours, later].map(|it| it.nodelay().unwrap());
        assert_eq!(options, [false, false, true, false]);
    }
}
