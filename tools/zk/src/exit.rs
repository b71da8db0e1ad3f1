//! How a subcommand exits: the exit codes, and `Stop` for stopping early.

use std::io;

use zkcells::{Error, ErrorKind, Loss, ZkPath};

/// The exit code after an error.
pub(crate) const FAILED: u8 = 1;
/// The exit code after a usage error.
pub(crate) const USAGE: u8 = 2;
/// The exit code after a partial result.
pub(crate) const PARTIAL: u8 = 3;
/// The exit code after a lock, leadership or node was lost.
pub(crate) const LOST: u8 = 4;
/// The exit code if a lock, leadership or node was not acquired in time.
pub(crate) const NOT_ACQUIRED: u8 = 5;
/// The exit code if a command was not run, because it has already run in this period.
pub(crate) const SKIPPED: u8 = 6;
/// The exit code if a command cannot be run, as in shells.
pub(crate) const NOT_EXECUTABLE: u8 = 126;
/// The exit code if a command was not found, as in shells.
pub(crate) const NOT_FOUND: u8 = 127;

/// Why a subcommand stops early.
#[derive(Debug)]
pub(crate) enum Stop {
    /// Standard output cannot be written, for example because its reader has exited.
    Output(io::Error),
    /// The command line is wrong.
    Usage(Error),
    /// An error that affects everything that is left to do.
    Failed(Error),
}

impl Stop {
    /// Returns the usage error for `argument`, which is empty if no single argument is wrong.
    pub(crate) fn usage(argument: &str, why: impl Into<String>) -> Self {
        Stop::Usage(Error::new("", argument, ErrorKind::BadArguments).with_detail(why))
    }

    /// Returns the cause, for a server, which has no `Context` to report it.
    #[cfg(feature = "servers")]
    pub(crate) fn into_error(self) -> Error {
        match self {
            Stop::Output(err) => Error::from(ErrorKind::Io).with_cause(err),
            Stop::Usage(err) | Stop::Failed(err) => err,
        }
    }
}

impl From<Error> for Stop {
    fn from(err: Error) -> Self {
        // Patterns come only from the command line.
        if err.kind() == ErrorKind::BadPattern { Stop::Usage(err) } else { Stop::Failed(err) }
    }
}

/// Returns the error for a lost lock or node. `consequence` ends its message.
pub(crate) fn lost_error(path: &ZkPath, loss: Loss, consequence: &str) -> Error {
    let (kind, why) = match loss {
        Loss::SessionEnded => (ErrorKind::SessionExpired, ""),
        Loss::Unproven => (ErrorKind::SessionExpired, "no server confirms the session; "),
        _ => (ErrorKind::Revoked, ""),
    };
    Error::new("", path, kind).with_detail(format!("{why}{consequence}"))
}
