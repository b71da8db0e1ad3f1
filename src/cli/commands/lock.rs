//! `zk lock`: runs a command while holding a lock.

use std::sync::Arc;
use std::time::Duration;

use crate::conn::Conn;
use crate::model::{Error, ZkPath};
use crate::recipes::{Guard, Lock, RwLock, Wait};

use crate::cli::args;
use crate::cli::child::command;
use crate::cli::context::Context;
use crate::cli::input::target;
use crate::cli::term::output::Stop;

pub(crate) async fn run(context: &mut Context, args: args::Lock) -> Result<(), Stop> {
    let path = target::literal(&args.run.path)?;
    let acquire = acquire(context.conn.clone(), &path, &args);
    command::run(context, &path, &args.run, acquire).await
}

async fn acquire(conn: Arc<dyn Conn>, path: &ZkPath, args: &args::Lock) -> Result<Guard, Error> {
    if !args.shared && !args.write {
        let lock = args.names.into_iter().fold(Lock::new(conn, path), Lock::with_names);
        return with_timeout(lock.acquire(), args.timeout).await;
    }
    let lock = args.names.into_iter().fold(RwLock::new(conn, path), RwLock::with_names);
    match args.shared {
        true => with_timeout(lock.read(), args.timeout).await,
        false => with_timeout(lock.write(), args.timeout).await.map(Guard::from),
    }
}

/// Limits `wait` to the time of `--timeout`, if it was given.
pub(crate) fn with_timeout<'a, T: Send + 'a>(
    wait: Wait<'a, T>,
    limit: Option<Duration>,
) -> Wait<'a, T> {
    match limit {
        Some(limit) => wait.within(limit),
        None => wait,
    }
}
