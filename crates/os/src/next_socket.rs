//! Sets `TCP_NODELAY` on the socket of the client crate, which does not expose it.
//!
//! Without the option, the second of two small requests waits until the server has acknowledged the
//! first, which happens with its reply. So two concurrent requests take two round trips.
//!
//! The client crate creates the socket in the first poll of a connect. A new file gets the lowest free
//! descriptor number, so the number is known, unless another thread opens or closes a file at that moment.

use std::fs;
use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd as _, RawFd};

/// How far from the expected descriptor number to search. A longer search would delay all sessions.
const MAX_DISTANCE: RawFd = 128;

/// The expected descriptor number of the next socket.
pub struct NextSocket(RawFd);

impl NextSocket {
    /// Call this right before the socket is created.
    pub fn expect() -> Self {
        // The file is closed at once, so its number is free again.
        NextSocket(File::open("/").map_or(0, |file| file.as_raw_fd()))
    }

    /// Sets the option on the new socket, which is connected to `peer` by now.
    ///
    /// It takes the socket to `peer` that lacks the option and is nearest to the expected number.
    pub fn set_nodelay(&self, peer: SocketAddr) {
        let numbers = (0..MAX_DISTANCE).flat_map(|by| [self.0.saturating_add(by), self.0 - by - 1]);
        let mut sockets = numbers.filter_map(|number| socket_to(peer, number));
        if let Some(socket) = sockets.find(|it| matches!(it.nodelay(), Ok(false))) {
            // After an error, requests are as slow as without the option.
            let _ = socket.set_nodelay(true);
        }
    }
}

/// Duplicates the descriptor `number` if it is a socket to `peer`. Both share their options.
pub fn socket_to(peer: SocketAddr, number: RawFd) -> Option<TcpStream> {
    duplicate_socket(number).filter(|socket| socket.peer_addr().is_ok_and(|it| it == peer))
}

/// Duplicates the descriptor `number` if it is a socket.
///
/// Closing a duplicate of a regular file would release the process's record locks on that file.
#[cfg(target_os = "linux")]
fn duplicate_socket(number: RawFd) -> Option<TcpStream> {
    use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
    let target = fs::read_link(format!("/proc/self/fd/{number}")).ok()?;
    target.to_str()?.strip_prefix("socket:")?;
    let process = pidfd_open(getpid(), PidfdFlags::empty()).ok()?;
    Some(pidfd_getfd(process, number, PidfdGetfdFlags::empty()).ok()?.into())
}

#[cfg(target_os = "macos")]
fn duplicate_socket(number: RawFd) -> Option<TcpStream> {
    use std::os::unix::fs::FileTypeExt as _;
    let name = format!("/dev/fd/{number}");
    fs::metadata(&name).ok().filter(|file| file.file_type().is_socket())?;
    Some(std::os::fd::OwnedFd::from(File::open(name).ok()?).into())
}

/// Whether this process has the socket `local`, which is connected to `remote`.
#[cfg(any(target_os = "macos", test))]
pub(super) fn has_socket(local: SocketAddr, remote: SocketAddr) -> std::io::Result<bool> {
    let names = fs::read_dir("/dev/fd")?.flatten().map(|entry| entry.file_name());
    let numbers: Vec<RawFd> = names.filter_map(|name| name.to_str()?.parse().ok()).collect();
    let mut sockets = numbers.into_iter().filter_map(|number| socket_to(remote, number));
    Ok(sockets.any(|socket| socket.local_addr().is_ok_and(|it| it == local)))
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

    #[test]
    fn a_socket_of_another_process_is_not_ours() {
        let (server, address) = server();
        let _ours = TcpStream::connect(address).unwrap();
        let (_accepted, client) = server.accept().unwrap();
        assert!(has_socket(client, address).unwrap());
        let script = format!("read </dev/tcp/127.0.0.1/{}", address.port());
        let mut other = std::process::Command::new("bash").args(["-c", &script]).spawn().unwrap();
        let (accepted, client) = server.accept().unwrap();
        assert!(!has_socket(client, address).unwrap());
        drop(accepted);
        other.wait().unwrap();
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
        let (_server, peer) = server();
        let (_other, elsewhere) = server();
        for error in [-1, 1, 100] {
            let [theirs, ours] = [elsewhere, peer].map(|to| TcpStream::connect(to).unwrap());
            NextSocket(ours.as_raw_fd() + error).set_nodelay(peer);
            assert!(ours.nodelay().unwrap() && !theirs.nodelay().unwrap(), "off by {error}");
        }
    }
}
