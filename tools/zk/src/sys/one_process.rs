//! Stands in for `processes` on Windows, where `zk` knows only the command itself.

use std::io;
use std::process::{Child, Command, ExitStatus};

use zkcells::Moment;

use super::signals::{Reach, Signal, SignalSource};

pub(crate) struct Processes(Child);

impl Processes {
    pub(crate) fn spawn(command: &mut Command) -> io::Result<Self> {
        command.spawn().map(Processes)
    }

    pub(crate) fn spawn_with_witnesses(command: &mut Command) -> io::Result<Self> {
        Processes::spawn(command)
    }

    pub(crate) fn detach(&mut self) {}

    pub(crate) fn reap(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().ok().flatten()
    }

    pub(crate) fn had_orphans(&self) -> bool {
        false
    }

    pub(crate) fn has_stopped_orphan(&self) -> bool {
        false
    }

    pub(crate) fn reap_all(&mut self) -> bool {
        self.reap().is_some()
    }

    pub(crate) async fn changed(&mut self) {
        std::future::pending().await
    }

    /// The command gets its signals from the console.
    pub(crate) fn signal(&mut self, _signal: Signal, _source: SignalSource, _reach: Reach) {}

    pub(crate) fn send_due_signals(&mut self) -> Option<Moment> {
        None
    }

    pub(crate) fn kill(&mut self) {
        // `reap_all` shows the result.
        let _ = self.0.kill();
    }

    pub(crate) fn names(&mut self) -> Vec<String> {
        vec![format!("pid {}", self.0.id())]
    }
}

pub(crate) async fn reap_daemons() {}
