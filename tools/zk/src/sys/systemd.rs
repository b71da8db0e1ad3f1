//! Notifications for the service manager.

/// What a service reports to its manager.
#[derive(Clone, Copy)]
pub(crate) enum ServiceState {
    Ready,
    Stopping,
}

/// Sends `state` to systemd. Does nothing if systemd did not start this process.
#[cfg(target_os = "linux")]
pub(crate) fn notify(state: ServiceState) -> std::io::Result<()> {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let address = match socket.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&socket)?,
    };
    let message = match state {
        ServiceState::Ready => "READY=1\n",
        ServiceState::Stopping => "STOPPING=1\n",
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(drop)
}

/// Does nothing, because only Linux has systemd.
#[cfg(not(target_os = "linux"))]
pub(crate) fn notify(_: ServiceState) -> std::io::Result<()> {
    Ok(())
}
