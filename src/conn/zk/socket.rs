//! Sets `TCP_NODELAY` on the socket of the client crate, which does not expose it.
//!
//! Without the option, the second of two small requests waits until the server has acknowledged the
//! first, which happens with its reply. So two concurrent requests took two round trips.
//!
//! The client crate creates the socket in the first poll of a connect. A new file gets the lowest free
//! descriptor number, so the socket has one of the first numbers that were free before that poll.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};

use rustix::io::{Errno, dup};
use rustix::net::getpeername;
use rustix::net::sockopt::set_tcp_nodelay;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

/// Descriptor numbers to check. Other threads may open files at the same time.
const NUMBERS: RawFd = 16;

/// The expected descriptor of the next socket.
pub(super) struct NextSocket {
    process: OwnedFd,
    number: RawFd,
}

impl NextSocket {
    /// Call this right before the socket is created.
    pub(super) fn expect() -> Option<Self> {
        let process = pidfd_open(getpid(), PidfdFlags::empty()).ok()?;
        // Dropped at once, so the number is free again.
        let number = dup(&process).ok()?.as_raw_fd();
        Some(NextSocket { process, number })
    }

    /// Sets the option on the new socket, which is connected or connecting to `peer`.
    ///
    /// Errors are ignored: requests are then as slow as without the option.
    pub(super) fn set_nodelay(&self, peer: SocketAddr) {
        for number in self.number..self.number.saturating_add(NUMBERS) {
            // A duplicate of the descriptor shares the options of the socket.
            let Ok(file) = pidfd_getfd(&self.process, number, PidfdGetfdFlags::empty()) else {
                continue;
            };
            let is_ours = match getpeername(&file) {
                Ok(to) => to.and_then(|to| SocketAddr::try_from(to).ok()) == Some(peer),
                Err(err) => err == Errno::NOTCONN,
            };
            if is_ours && set_tcp_nodelay(&file, true).is_ok() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;
