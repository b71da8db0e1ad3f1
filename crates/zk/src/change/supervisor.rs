//! What `zk` does during a rollout: it writes the journal, shows progress, pauses, and runs the user's check.

use std::process::Stdio;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use zkcells::conn::plumbing::Reply;
use zkcells::{Conn, Error, ErrorKind};
use zkcells_change::Fingerprint;
use zkcells_change::journal::{JournalFile, Kind, Schedule};
use zkcells_change::rollout::{CellPlan, RolloutEvent, Supervisor};

use super::executor::check_reads;
use crate::sys::command::{self, KillGroupOnDrop};
use crate::term::describe::counted;
use crate::term::observed::{ObservedConn, count_children};
use crate::term::output::print_message;
use crate::term::progress::{self, Progress};

/// The supervisor of a rollout. If it is dropped before `finish`, as after a signal, it says how to go on.
pub(crate) struct CommandSupervisor {
    schedule: Schedule,
    file: Mutex<Option<JournalFile>>,
    /// The nodes that must be unchanged after each check, and their connection.
    pub(super) reads: Option<(Arc<dyn Conn>, Vec<Fingerprint>)>,
    progress: Progress,
    is_finished: bool,
}

impl CommandSupervisor {
    pub(crate) fn new(schedule: Schedule, file: Option<JournalFile>, cells: &[CellPlan]) -> Self {
        let progress = Progress::new("writes");
        progress.add_total(cells.iter().map(|cell| cell.edits.len()).sum());
        CommandSupervisor {
            schedule,
            file: Mutex::new(file),
            reads: None,
            progress,
            is_finished: false,
        }
    }

    /// Returns `conn` with its writes counted as progress. Nodes that a recursive delete lists add to the total.
    pub(crate) fn observe(&self, conn: &Arc<dyn Conn>) -> ObservedConn {
        let count = |progress: &Progress, reply: &Reply| match reply {
            Reply::Done | Reply::Created(..) | Reply::Stat(_) => progress.add(1),
            Reply::Multi(writes) => progress.add(writes.len()),
            reply => progress.add_total(count_children(reply)),
        };
        ObservedConn { inner: conn.clone(), progress: self.progress.clone(), count }
    }

    /// Returns the number of confirmed writes.
    pub(crate) fn writes(&self) -> usize {
        self.progress.count()
    }

    /// Returns the journal's file, which the caller must end.
    pub(crate) fn finish(mut self) -> Option<JournalFile> {
        self.is_finished = true;
        self.file.get_mut().take()
    }

    async fn pause_and_check(&self, wave: &[CellPlan], left: usize) -> Result<(), Error> {
        let Schedule { waves, pause, command, .. } = &self.schedule;
        let cells: Vec<&str> = wave.iter().map(|plan| plan.cell.as_str()).collect();
        let cells = cells.join(" ");
        if !waves.is_empty() && !cells.is_empty() {
            let verb = if wave.iter().all(|plan| plan.edits.is_empty()) {
                "nothing to write in"
            } else {
                "wrote"
            };
            print_message(format!("{verb} {cells}; {} left", counted(left, "cell")));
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
        })?;
        let Some((conn, reads)) = &self.reads else { return Ok(()) };
        check_reads(&**conn, reads).await
    }

    async fn run_check(&self, text: &str, cells: &str) -> Result<(), String> {
        let mut shell = tokio::process::Command::from(command::shell_in_own_group(text));
        // Standard output is for results, which may be JSON.
        shell
            .env("ZK_CELLS", cells)
            .stdin(Stdio::null())
            .stdout(std::io::stderr())
            .kill_on_drop(true);
        if let Some(directory) = &self.schedule.directory {
            shell.current_dir(directory);
        }
        let mut child = shell.spawn().map_err(|err| format!("cannot be run: {err}"))?;
        // After a timeout or a signal, the processes that the shell has started are killed, too.
        let group = KillGroupOnDrop::new(child.id());
        let limit = self.schedule.timeout;
        let status = tokio::time::timeout(limit, child.wait()).await;
        if status.is_ok() {
            group.disarm();
        }
        match status {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(format!("has failed ({status})")),
            Ok(Err(err)) => Err(format!("cannot be run: {err}")),
            Err(_) => Err(format!("took more than {}", humantime::format_duration(limit))),
        }
    }
}

impl Supervisor for CommandSupervisor {
    fn record(&self, event: &RolloutEvent) -> Result<(), Error> {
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
            None | Some(JournalFile { kind: Kind::Irreversible, .. }) => {
                let writes = counted(self.writes(), "write");
                print_message(format!(
                    "interrupted after {writes} or more, which cannot be undone"
                ));
            }
            Some(JournalFile { id, is_rolling_back: true, .. }) => {
                print_message(format!("interrupted; zk undo {id} rolls back the rest"));
            }
            Some(JournalFile { id, .. }) => {
                print_message(format!(
                    "interrupted; zk apply {id} continues, and zk undo {id} rolls back"
                ));
            }
        }
    }
}
