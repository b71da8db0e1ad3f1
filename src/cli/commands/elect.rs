//! `zk elect`: runs a command while this process is the leader.

use crate::recipes::Election;

use super::lock::with_timeout;
use crate::cli::args;
use crate::cli::child::command;
use crate::cli::context::Context;
use crate::cli::input::target;
use crate::cli::term::output::Stop;

pub(crate) async fn run(context: &mut Context, args: args::Elect) -> Result<(), Stop> {
    let args::Elect { run, timeout, info, names } = args;
    let path = target::literal(&run.path)?;
    let mut election = Election::new(context.conn.clone(), &path);
    if let Some(info) = info {
        election = election.with_info(info);
    }
    if let Some(names) = names {
        election = election.with_names(names);
    }
    command::run(context, &path, &run, with_timeout(election.campaign(), timeout)).await
}
