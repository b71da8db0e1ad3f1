//! `zk barrier`: closes or opens a barrier, or waits until it is open.

use std::time::Duration;

use clap::{Args, Subcommand};

use crate::model::ErrorKind;
use crate::recipes;

use super::lock::with_timeout;
use crate::cli::context::Context;
use crate::cli::input::target;
use crate::cli::term::output::Stop;

/// The arguments of `zk barrier`.
#[derive(Debug, Args)]
#[command(after_help = "\
A barrier is closed while its node exists. It stays closed after zk has ended.
Any client may create or delete the node, and its data does not matter.

Exit codes of `wait`: 0 the barrier is open; 5 it was not open within --timeout;
1 no server answered, or another error.")]
pub(crate) struct Barrier {
    #[command(subcommand)]
    action: Action,
}

/// The verbs of `zk barrier`.
#[derive(Debug, Subcommand)]
enum Action {
    /// Close the barrier; it is an error if it is already closed
    Set(BarrierPath),
    /// Open the barrier; it is an error if it is already open
    Unset(BarrierPath),
    /// Wait until the barrier is open, or was open for a moment
    Wait {
        #[command(flatten)]
        node: BarrierPath,
        /// How long to wait; 0s checks once [default: no limit]
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        timeout: Option<Duration>,
    },
}

impl Action {
    /// The name in errors.
    fn verb(&self) -> &'static str {
        match self {
            Action::Set(_) => "barrier set",
            Action::Unset(_) => "barrier unset",
            Action::Wait { .. } => "barrier wait",
        }
    }
}

#[derive(Debug, Args)]
struct BarrierPath {
    /// The node of the barrier, without wildcards
    #[arg(value_name = "PATH")]
    path: String,
}

impl Barrier {
    /// Whether `--timeout` limits the wait for the barrier.
    pub(crate) fn waits(&self) -> bool {
        matches!(self.action, Action::Wait { .. })
    }
}

pub(crate) async fn run(context: &mut Context, args: Barrier) -> Result<(), Stop> {
    context.named(args.action.verb());
    let (Action::Set(node) | Action::Unset(node) | Action::Wait { node, .. }) = &args.action;
    let barrier = recipes::Barrier::new(context.conn.clone(), target::literal(&node.path)?);
    let done = match &args.action {
        Action::Set(_) => barrier.set().await,
        Action::Unset(_) => barrier.unset().await,
        Action::Wait { timeout, .. } => with_timeout(barrier.wait(), *timeout).await,
    };
    done.map_err(|err| match (&args.action, err.kind()) {
        (Action::Set(_), ErrorKind::NodeExists) => err.with_detail("it is already closed"),
        (Action::Unset(_), ErrorKind::NoNode) => err.with_detail("it is already open"),
        _ => err,
    })?;
    Ok(())
}
