//! Sets `TCP_NODELAY` on the socket of the client crate, which does not expose it.
//!
//! Without the option, the second of two small requests waits until the server has acknowledged the
//! first, which happens with its reply. So two concurrent requests take two round trips.
//!
//! The client crate creates the socket in the first poll of a connect. A new file gets the lowest free
//! descriptor number, so the number is known, unless another thread opens or closes a file at that moment.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd as _, RawFd};

use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

/// How far from the expected descriptor number to search. A longer search would delay all sessions.
const MAX_DISTANCE: RawFd = 128;

/// The expected descriptor number of the next socket.
pub(super) struct NextSocket(RawFd);

impl NextSocket {
    /// Call this right before the socket is created.
    pub(super) fn expect() -> Self {
        // The file is closed at once, so its number is free again.
        NextSocket(File::open("/").map_or(0, |file| file.as_raw_fd()))
    }

    /// Sets the option on the new socket, which is connected to `peer` by now.
    ///
    /// It takes the socket to `peer` that lacks the option and is nearest to the expected number.
    pub(super) fn set_nodelay(&self, peer: SocketAddr) {
        let numbers = (0..MAX_DISTANCE).flat_map(|by| [self.0.saturating_add(by), self.0 - by - 1]);
        let mut sockets = numbers.filter_map(|number| socket_to(peer, number));
        if let Some(socket) = sockets.find(|it| matches!(it.nodelay(), Ok(false))) {
            // After an error, requests are as slow as without the option.
            let _ = socket.set_nodelay(true);
        }
    }
}

/// Duplicates the descriptor `number` if it is a socket to `peer`. Both share their options.
fn socket_to(peer: SocketAddr, number: RawFd) -> Option<TcpStream> {
    // Closing a duplicate of a regular file would release the process's record locks on that file.
    let target = fs::read_link(format!("/proc/self/fd/{number}")).ok()?;
    target.to_str()?.strip_prefix("socket:")?;
    let process = pidfd_open(getpid(), PidfdFlags::empty()).ok()?;
    let socket = TcpStream::from(pidfd_getfd(process, number, PidfdGetfdFlags::empty()).ok()?);
    (socket.peer_addr().ok()? == peer).then_some(socket)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::Duration;

    use super::*;
    use crate::conn::options::SessionOptions;
    use crate::conn::zk::client::{Handshake, Transport};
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
        let (options, timeout) = (SessionOptions::default(), Duration::from_secs(60));
        let handshake = Handshake { timeout, resume: None, sasl: None, allow_read_only: false };
        let _transport = Transport::connect(peer, None, &options, handshake).await.unwrap();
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
}
