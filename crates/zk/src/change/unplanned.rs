//! The question and the journal entry of `zk mv` and `zk quota`, which write by their own protocols.

use zkcells::ZkPath;
use zkcells_change::journal::{Ending, JournalFile};

use super::{ConfirmArgs, executor, report};
use crate::context::Context;
use crate::exit::Stop;
use crate::term::describe::counted;
use crate::term::names::display_name;
use crate::term::output::print_message;
use crate::term::prompt;

/// Shows that `action` is done to each of `paths`, and asks, as `args` say. Returns whether to go on.
pub(crate) async fn confirm_list(
    context: &mut Context,
    action: &str,
    paths: impl ExactSizeIterator<Item = &ZkPath>,
    args: ConfirmArgs,
) -> Result<bool, Stop> {
    if args.yes && !args.dry_run {
        return Ok(true);
    }
    if paths.len() == 0 {
        print_message("plan: no changes");
        return Ok(false);
    }
    let count = counted(paths.len(), "node");
    for path in paths {
        context.out.item(|| report::item(path, action))?;
        context.out.line(format!("{action}  {}", display_name(path)))?;
    }
    context.out.flush()?;
    print_message(format!("plan: {action} for {count}; zk undo cannot revert that"));
    if !args.dry_run {
        prompt::confirm_plan("apply this plan?").await?;
    }
    Ok(!args.dry_run)
}

/// The journal entry of a change that cannot be undone. Dropping it ends the entry.
pub(crate) struct Unplanned {
    file: Option<JournalFile>,
    /// `None` while nothing has been written.
    pub(crate) ending: Option<Ending>,
}

impl Unplanned {
    pub(crate) fn begin(context: &Context, subject: &str) -> Self {
        Unplanned {
            file: executor::begin_without_undo(executor::title(context, subject)),
            ending: None,
        }
    }
}

impl Drop for Unplanned {
    fn drop(&mut self) {
        match (self.file.take(), self.ending) {
            (Some(file), Some(ending)) => {
                print_message(format!("change {} cannot be undone", file.id));
                file.end(ending);
            }
            (Some(file), None) => file.discard(),
            (None, _) => {}
        }
    }
}
