//! What `zk` does during a rollout: it shows progress, pauses, runs the user's check, and asks between waves.
//!
//! A *wave* is a set of cells that are written together.

use std::process::Stdio;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};
use zkcells::conn::plumbing::Reply;
use zkcells::{Conn, Error, ErrorKind};
use zkcells_change::executor::Execution;
use zkcells_change::journal::Schedule;
use zkcells_change::rollout::{CellPlan, Rollout, RolloutReport, Supervisor};

use super::identity::first_paths;
use super::report::{View, repeat_advice};
use super::targets::cell_of;
use crate::child::cells::{give_cells, give_zk_paths};
use crate::child::job::Job;
use crate::sys::command;
use crate::term::describe::counted;
use crate::term::names::display_name;
use crate::term::observed::{count_children, observed};
use crate::term::output::print_message;
use crate::term::progress::{self, Progress};
use crate::term::prompt;

/// Gets a rollout after its last write, also if it has failed or was interrupted.
pub(crate) type OnEnd<'a> = dyn FnMut(&Rollout) + Send + 'a;

/// A change while it is written. If it is dropped before the end, as after a signal, it prints how to continue.
pub(super) struct Running<'a> {
    execution: &'a mut Execution,
    view: &'a View,
    on_end: &'a mut OnEnd<'a>,
    progress: Progress,
    is_finished: bool,
}

impl<'a> Running<'a> {
    /// Runs `execution`. Also returns the number of confirmed writes.
    pub(super) async fn run(
        execution: &'a mut Execution,
        conn: &Arc<dyn Conn>,
        view: &'a View,
        on_end: &'a mut OnEnd<'a>,
    ) -> (RolloutReport, usize) {
        let progress = Progress::new("writes");
        progress.add_total(execution.change.rollout.plan().len());
        // Nodes that a recursive delete lists add to the total.
        let count = |progress: &Progress, reply: &Reply| match reply {
            Reply::Done | Reply::Created(..) | Reply::Stat(_) => progress.add(1),
            Reply::Multi(writes) => progress.add(writes.len()),
            reply => progress.add_total(count_children(reply)),
        };
        let conn = observed(conn.clone(), progress.clone(), count);
        let schedule = execution.change.header.schedule.clone();
        let asks = !schedule.waves.is_empty() && !view.is_unattended && prompt::is_possible();
        let checker = Checker { schedule, asks };
        let mut running = Running { execution, view, on_end, progress, is_finished: false };
        let report = running.execution.run(&conn, &checker).await;
        running.is_finished = true;
        (report, running.progress.count())
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        (self.on_end)(&self.execution.change.rollout);
        if self.is_finished {
            return;
        }
        self.execution.interrupt();
        let Execution { change, id, can_be_undone, .. } = &*self.execution;
        let rolling_back = id.filter(|_| *can_be_undone && change.rollout.is_rolling_back());
        let server = &self.view.server_option;
        print_message(match (change.header.undoes.or(rolling_back), id) {
            (Some(id), _) => format!("interrupted; zk undo {id}{server} rolls back the rest"),
            (None, Some(id)) if *can_be_undone => {
                format!(
                    "interrupted; zk undo {id}{server} rolls back{}",
                    repeat_advice(self.execution)
                )
            }
            _ => {
                let writes = counted(self.progress.count(), "write");
                let advice = if change.header.is_move() { "; see zk mv --help" } else { "" };
                format!("interrupted after {writes} or more, which cannot be undone{advice}")
            }
        });
    }
}

/// Follows the schedule after each wave.
struct Checker {
    schedule: Schedule,
    /// Whether the user must approve each wave after the first.
    asks: bool,
}

impl Checker {
    async fn after_wave(
        &self,
        wave: &[CellPlan],
        next: &[CellPlan],
        cells_left: usize,
    ) -> Result<(), Error> {
        self.pause_and_check(wave, cells_left).await?;
        if !self.asks || cells_left == 0 {
            return Ok(());
        }
        let cells = cell_names(next)?;
        let place = if cells.is_empty() { String::new() } else { format!(" with {cells}") };
        let question = format!("answering no rolls the change back; continue{place}?");
        if !prompt::ask(&question).await {
            return Err(Error::from(ErrorKind::Cancelled).with_detail("the next wave was declined"));
        }
        Ok(())
    }

    async fn pause_and_check(&self, wave: &[CellPlan], cells_left: usize) -> Result<(), Error> {
        let Schedule { waves, pause, command, .. } = &self.schedule;
        let cells = cell_names(wave)?;
        if !waves.is_empty() && !cells.is_empty() {
            let action = if wave.iter().all(|plan| plan.edits.is_empty()) {
                "nothing to write in"
            } else {
                "wrote"
            };
            print_message(format!("{action} {cells}; {} left", counted(cells_left, "cell")));
        }
        if let Some(pause) = pause.filter(|_| cells_left > 0 || command.is_some()) {
            tokio::time::sleep(pause).await;
        }
        let Some(command) = command else { return Ok(()) };
        // The check may print to the terminal, so no progress is drawn while it runs.
        let was_taken = std::mem::replace(&mut progress::hide().is_taken, true);
        let checked = self.run_check(command, &cells).await;
        progress::hide().is_taken = was_taken;
        checked.map_err(|why| {
            let place = if cells.is_empty() { String::new() } else { format!(" after {cells}") };
            Error::from(ErrorKind::Cancelled).with_detail(format!("the check{place} {why}"))
        })
    }

    async fn run_check(&self, text: &str, cells: &str) -> Result<(), String> {
        // A check that Ctrl-C has killed would count as failed, and start a rollback.
        let mut shell = command::shell_in_own_group(text);
        // Standard output is for results, which may be JSON.
        give_cells(&mut shell)
            .env("ZK_CELLS", cells)
            .stdin(Stdio::null())
            .stdout(std::io::stderr());
        // The paths of a saved plan or a transaction are not on the command line.
        if !cells.is_empty() {
            give_zk_paths(&mut shell);
        }
        // After a timeout or a signal, dropping the job kills all its processes.
        let mut job = Job::spawn_without_forwarding(&mut shell)
            .map_err(|err| format!("cannot be run: {err}"))?;
        let limit = self.schedule.timeout;
        match tokio::time::timeout(limit, job.wait()).await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("has failed ({status})")),
            Err(_) => Err(format!("took more than {}", humantime::format_duration(limit))),
        }
    }
}

/// Returns the names of the cells in `wave`, separated by spaces.
fn cell_names(wave: &[CellPlan]) -> Result<String, Error> {
    let mut cells = Vec::new();
    for plan in wave {
        // The plan of a transaction does not name its cell.
        let path = if plan.is_atomic { first_paths(plan)?.pop() } else { None };
        cells.push(display_name(path.as_ref().map_or(&*plan.cell, |path| cell_of(path.as_str()))));
    }
    Ok(cells.join(" "))
}

impl Supervisor for Checker {
    fn check<'a>(
        &'a self,
        wave: &'a [CellPlan],
        next: &'a [CellPlan],
        cells_left: usize,
    ) -> BoxFuture<'a, Result<(), Error>> {
        self.after_wave(wave, next, cells_left).boxed()
    }
}
