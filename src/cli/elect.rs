//! `zk elect`: runs a command while this process is the leader.

use crate::recipes::Election;

use super::args;
use super::command;
use super::context::Context;
use super::lock::with_timeout;
use super::output::Stop;
use super::target;

pub(super) async fn run(context: &mut Context, args: args::Elect) -> Result<(), Stop> {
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
