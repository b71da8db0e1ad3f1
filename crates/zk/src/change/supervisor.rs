//! What `zk` does during a rollout: it writes the journal, shows progress, pauses, and runs the user's check.

use std::process::Stdio;

use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use zkcells::{Error, ErrorKind};
use zkcells_change::rollout::{CellPlan, EditState, RolloutEvent, Supervisor};

use super::journal::{Ending, JournalFile};
use super::waves::CheckSettings;
use crate::sys::command;
use crate::term::describe::counted;
use crate::term::output::print_message;
use crate::term::progress::{self, Progress};

/// The supervisor of a rollout. If it is dropped before `finish`, as after a signal, it says how to go on.
pub(crate) struct CommandSupervisor {
    settings: CheckSettings,
    file: Mutex<Option<JournalFile>>,
    progress: Progress,
    is_finished: bool,
}

impl CommandSupervisor {
    pub(crate) fn new(
        settings: CheckSettings,
        file: Option<JournalFile>,
        cells: &[CellPlan],
    ) -> Self {
        let progress = Progress::new("writes");
        progress.add_total(cells.iter().map(|cell| cell.edits.len()).sum());
        CommandSupervisor { settings, file: Mutex::new(file), progress, is_finished: false }
    }

    /// Ends the journal's file. Returns whether there is one.
    pub(crate) fn finish(mut self, ending: Ending) -> bool {
        self.is_finished = true;
        self.file.lock().take().map(|file| file.end(ending)).is_some()
    }

    async fn pause_and_check(&self, wave: &[CellPlan], left: usize) -> Result<(), Error> {
        let CheckSettings { waves, pause, command, .. } = &self.settings;
        let cells: Vec<&str> = wave.iter().map(|plan| plan.cell.as_str()).collect();
        let cells = cells.join(" ");
        if !waves.is_empty() && !cells.is_empty() {
            print_message(format!("wrote {cells}; {} left", counted(left, "cell")));
        }
        if let Some(pause) = pause.filter(|_| left > 0 || command.is_some()) {
            tokio::time::sleep(pause).await;
        }
        let Some(command) = command else { return Ok(()) };
        let was_taken = std::mem::replace(&mut progress::hide().is_taken, true);
        let checked = self.run_check(command, &cells).await;
        progress::hide().is_taken = was_taken;
        checked.map_err(|why| {
            let place = if cells.is_empty() { String::new() } else { format!(" after {cells}") };
            Error::from(ErrorKind::Cancelled).with_detail(format!("the check{place} {why}"))
        })
    }

    async fn run_check(&self, text: &str, cells: &str) -> Result<(), String> {
        let mut shell = tokio::process::Command::from(command::shell(text));
        // Standard output is for results, which may be JSON.
        shell
            .env("ZK_CELLS", cells)
            .stdin(Stdio::null())
            .stdout(std::io::stderr())
            .kill_on_drop(true);
        if let Some(directory) = &self.settings.directory {
            shell.current_dir(directory);
        }
        let limit = self.settings.timeout;
        match tokio::time::timeout(limit, shell.status()).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(format!("has failed ({status})")),
            Ok(Err(err)) => Err(format!("cannot be run: {err}")),
            Err(_) => Err(format!("took more than {}", humantime::format_duration(limit))),
        }
    }
}

impl Supervisor for CommandSupervisor {
    fn record(&self, event: &RolloutEvent) -> Result<(), Error> {
        if let RolloutEvent::Edits { edits, state: EditState::Applied, .. } = event {
            self.progress.add(edits.len());
        }
        self.file.lock().as_mut().map_or(Ok(()), |file| file.add_event(event))
    }

    fn check<'a>(&'a self, wave: &'a [CellPlan], left: usize) -> BoxFuture<'a, Result<(), Error>> {
        self.pause_and_check(wave, left).boxed()
    }
}

impl Drop for CommandSupervisor {
    fn drop(&mut self) {
        match &*self.file.lock() {
            _ if self.is_finished => {}
            Some(JournalFile { id, is_rolling_back: true, .. }) => {
                print_message(format!("interrupted; zk undo {id} rolls back the rest"));
            }
            Some(JournalFile { id, .. }) => {
                print_message(format!(
                    "interrupted; zk resume {id} goes on, and zk undo {id} rolls it back"
                ));
            }
            None => {
                print_message("interrupted without a journal; some cells may have been changed")
            }
        }
    }
}
