//! The terminal's echo, and the reader of standard output.

use std::fs::File;
use std::io;

#[cfg(unix)]
use parking_lot::Mutex;
#[cfg(unix)]
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};

/// The terminal whose echo is off, and its previous settings.
#[cfg(unix)]
static SAVED: Mutex<Option<(File, Termios)>> = Mutex::new(None);

/// Opens the terminal, and turns its echo off until [`restore`] is called.
///
/// `rpassword` 8 would silently drop a pasted tab from the password, and leave the terminal raw after SIGTERM.
#[cfg(unix)]
pub(crate) fn open_without_echo() -> io::Result<File> {
    /// `_POSIX_VDISABLE`.
    const DISABLED: u8 = if cfg!(target_os = "linux") { 0 } else { 0xff };
    let terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let before = tcgetattr(&terminal)?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    // Disables Ctrl-\ and Ctrl-Z, which would leave the terminal without echo.
    silent.special_codes[SpecialCodeIndex::VQUIT] = DISABLED;
    silent.special_codes[SpecialCodeIndex::VSUSP] = DISABLED;
    *SAVED.lock() = Some((terminal.try_clone()?, before));
    tcsetattr(&terminal, OptionalActions::Flush, &silent)?;
    Ok(terminal)
}

#[cfg(windows)]
pub(crate) fn open_without_echo() -> io::Result<File> {
    Err(io::Error::other("a password prompt is not supported on Windows"))
}

/// Turns the echo back on, if it is off.
pub(crate) fn restore() {
    #[cfg(unix)]
    if let Some((terminal, before)) = SAVED.lock().take() {
        // Without the terminal, there is nothing to restore.
        let _ = tcsetattr(&terminal, OptionalActions::Flush, &before);
    }
}

/// Waits until the reader of standard output has exited. Never returns if stdout is not a pipe.
///
/// Only Linux reports that. Elsewhere, the next write fails.
pub(crate) async fn reader_gone() {
    #[cfg(target_os = "linux")]
    {
        // Nothing is written through this copy, so it may stay in blocking mode.
        let watched = zkcells_os::files::stdout()
            .and_then(tokio::net::unix::pipe::Sender::from_file_unchecked);
        if let Ok(watched) = watched
            && watched.ready(tokio::io::Interest::ERROR).await.is_ok()
        {
            return;
        }
    }
    std::future::pending().await
}
