//! Notifications for the service manager.

/// What a service reports to its manager.
#[derive(Clone, Copy)]
pub(crate) enum ServiceState {
    Ready,
    Stopping,
}

/// Sends `state` to systemd. Does nothing if systemd did not start this process.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub(crate) fn notify(state: ServiceState) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    sd_notify::notify(&[match state {
        ServiceState::Ready => sd_notify::NotifyState::Ready,
        ServiceState::Stopping => sd_notify::NotifyState::Stopping,
    }])?;
    Ok(())
}
