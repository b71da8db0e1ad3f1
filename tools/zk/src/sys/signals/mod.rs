//! The signals that `zk` handles, and the code of each system that receives them.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use self::system::*;

/// A signal that `zk` handles, with its usual number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Signal {
    Hangup = 1,
    Interrupt = 2,
    Quit = 3,
    User1 = 10,
    User2 = 12,
    Terminate = 15,
}

pub(crate) const STOP_SIGNALS: &[Signal] = &[Signal::Hangup, Signal::Interrupt, Signal::Terminate];

/// The signals whose meaning is up to a command, which may rotate its log or print its threads.
pub(crate) const COMMAND_SIGNALS: &[Signal] =
    if cfg!(unix) { &[Signal::Quit, Signal::User1, Signal::User2] } else { &[] };

impl Signal {
    pub(crate) fn asks_to_stop(self) -> bool {
        STOP_SIGNALS.contains(&self)
    }

    /// Returns its number on this system.
    #[cfg(unix)]
    pub(super) fn number(self) -> i32 {
        rustix::process::Signal::from(self).as_raw()
    }
}

/// The sender of a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SignalSource {
    /// A key such as Ctrl-C. The terminal has signalled the whole process group.
    Keyboard,
    /// Another process, which may signal the job as well.
    Process,
    /// `zk` itself, as after the loss of a lock.
    Internal,
}

impl SignalSource {
    /// Returns how long `zk` waits before it forwards a signal.
    ///
    /// `timeout` and systemd signal first `zk` and then the job. After the wait, `zk` can see that, and does not send
    /// the signal a second time.
    pub(crate) fn delay(self) -> Duration {
        if self == SignalSource::Process { Duration::from_millis(200) } else { Duration::ZERO }
    }
}

/// The processes of a job that get a signal, from the fewest to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    Command,
    /// The command, and the processes that are left when it has exited.
    CommandFirst,
    All,
}
