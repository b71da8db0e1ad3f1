//! The one way in which subcommands change nodes.
//!
//! A subcommand gives its edits to a `Planner`. The executor of `zkcells_change` assesses the damage, writes the journal
//! and writes the nodes. `terminal` shows the plan and asks in between, and reports at the end. A small change is a plan
//! that asks nothing.

mod canaries;
pub(crate) mod data;
pub(crate) mod deleted;
mod draft;
pub(crate) mod earlier_runs;
pub(crate) mod excludes;
pub(crate) mod guards;
pub(crate) mod identity;
pub(crate) mod new_nodes;
mod new_parents;
mod pending_cut;
mod planner;
pub(crate) mod quotas;
pub(crate) mod report;
pub(crate) mod routes;
mod supervisor;
mod survey;
pub(crate) mod sync;
pub(crate) mod targets;
pub(crate) mod terminal;
pub(crate) mod trees;

use std::path::PathBuf;
use std::time::Duration;

use zkcells::Error;
use zkcells::tree::Entry;
use zkcells_change::fields::check_json;
use zkcells_change::journal::Schedule;
use zkcells_change::rollout::Edit;

pub(crate) use self::new_nodes::NewAclArgs;
pub(crate) use self::new_parents::Parents;
pub(crate) use self::planner::{ChangeKind, Found, Planner};
use crate::input::args::SecretArgs;

const HEADING: &str = "Plans and rollouts";

/// The options that confirm a plan.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct ConfirmArgs {
    /// Show what would change, and change nothing
    #[arg(short = 'n', long, help_heading = HEADING)]
    pub(crate) dry_run: bool,
    /// Apply the plan without asking
    #[arg(short, long, help_heading = HEADING)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) shown: SecretArgs,
}

/// The options of all subcommands that change nodes by a plan.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct PlanArgs {
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
    /// Show the plan and save it for zk apply; change nothing
    #[arg(long, value_name = "FILE", conflicts_with_all = ["dry_run", "yes"], help_heading = HEADING)]
    pub(crate) save: Option<PathBuf>,
    /// Leave out cells that are down and nodes that cannot be changed; the exit code is then 3
    #[arg(long, help_heading = HEADING)]
    pub(crate) partial: bool,
    /// Cells per wave, such as 1,5,20; the last number repeats [default: all; 1 with --check, --first or --pause]
    #[arg(long, value_name = "SIZES", value_delimiter = ',', help_heading = HEADING)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    waves: Vec<u32>,
    /// Begin with these cells. On a terminal, zk asks between waves unless --yes is given
    #[arg(long, value_name = "CELLS", value_delimiter = ',', help_heading = HEADING)]
    first: Vec<String>,
    /// Wait this long after each wave, before its check
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration, help_heading = HEADING)]
    pause: Option<Duration>,
    /// Run this shell command after each wave, and roll the change back if it fails. $ZK_CELLS has the cells of the wave, separated by spaces
    #[arg(long, value_name = "COMMAND", help_heading = HEADING)]
    check: Option<String>,
    /// How long one check may take [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration, help_heading = HEADING)]
    #[arg(requires = "check")]
    check_timeout: Option<Duration>,
    /// Do not record the data of this change in the journal; it then cannot be undone
    #[arg(long, help_heading = HEADING)]
    pub(crate) no_undo: bool,
}

/// The option of all subcommands that write data that the user has typed.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct JsonArgs {
    /// Allow data that is not JSON to replace a JSON object or array
    #[arg(long)]
    pub(crate) allow_invalid_json: bool,
}

impl JsonArgs {
    /// Fails if one of `edits` turns valid JSON into invalid JSON, unless that is allowed.
    pub(crate) fn check(self, edits: &[Edit]) -> Result<(), Error> {
        edits.iter().try_for_each(|edit| match edit {
            Edit::Set { before, data } => self.check_data(before, data),
            _ => Ok(()),
        })
    }

    /// Fails if `data` is invalid JSON and replaces valid JSON in `node`, unless that is allowed.
    fn check_data(self, node: &Entry, data: &[u8]) -> Result<(), Error> {
        if self.allow_invalid_json { Ok(()) } else { check_json(&node.path, &node.data, data) }
    }
}

impl PlanArgs {
    /// Returns the options for a plan that brings its own waves.
    pub(crate) fn confirming(confirm: ConfirmArgs) -> Self {
        PlanArgs { confirm, ..PlanArgs::default() }
    }

    /// Whether an option asks for a rollout, even if there is only one cell.
    pub(crate) fn is_rollout(&self) -> bool {
        self.orders_cells() || self.pause.is_some() || self.check.is_some()
    }

    pub(crate) fn has_check(&self) -> bool {
        self.check.is_some()
    }

    /// Whether an option specifies in which order cells are changed.
    pub(crate) fn orders_cells(&self) -> bool {
        !self.waves.is_empty() || !self.first.is_empty()
    }

    /// Whether an option is given that only a change to nodes can follow.
    pub(crate) fn needs_plan(&self) -> bool {
        self.is_rollout() || self.save.is_some() || self.partial
    }

    fn schedule(&self) -> Schedule {
        let mut waves: Vec<usize> = self.waves.iter().map(|size| *size as usize).collect();
        if waves.is_empty() && self.is_rollout() {
            waves.push(1);
        }
        Schedule {
            first: self.first.clone(),
            waves,
            pause: self.pause,
            command: self.check.clone(),
            timeout: self.check_timeout.unwrap_or(Duration::from_secs(600)),
        }
    }
}
