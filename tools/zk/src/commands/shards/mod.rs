//! `zk shards`: shows the ranges of a shard lock and their holders.

mod bar;
mod changes;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{StreamExt as _, select_all};
use zkcells::recipes::{ShardContender, ShardLock};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, ZkPath};
use zkcells_data::inspect::who::shards_item;

use self::bar::bar;
use self::changes::changes;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::target;
use crate::input::target::{NodeTarget, PathArgs};
use crate::sys::terminal::reader_gone;
use crate::term::describe::owner_columns;
use crate::term::names::display_name;
use crate::term::output::table_with_header;

/// Changes within this time are shown together.
const REDRAW_DEBOUNCE: Duration = Duration::from_millis(50);

/// The arguments of `zk shards`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A shard lock divides the range from 0 to 1 among its workers. The bar shows it:
  =  held
  .  free
  +  both, if there are too many ranges to show each one

Columns: shard number, range, and the holder's host, process and node. A free range
was finished, or is reassigned at the next reshard. Waiting workers come last.

A crashed worker is shown as a holder until its session expires, by default after
30 s. Until then the other holders keep working, and new workers wait, including
the restarted one.

Example:
  zk shards --watch /zk/nyc/app/shards")]
pub(crate) struct ShardsArgs {
    /// Print the state again after each change, until interrupted
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, args: ShardsArgs) -> Result<(), Stop> {
    let targets = target::resolve(context, &args.nodes).await;
    if args.watch {
        return watch(context, &targets).await;
    }
    let conn = context.conn.clone();
    for target in &targets {
        let workers = read_workers(&conn, &target.path).await;
        draw(context, target, workers, targets.len() > 1)?;
    }
    Ok(())
}

/// Returns the workers at `path`, or `NoNode` if `path` does not exist.
async fn read_workers(conn: &Arc<dyn Conn>, path: &ZkPath) -> Result<Vec<ShardContender>, Error> {
    let workers = ShardLock::new(conn.clone(), path).contenders().await?;
    if workers.is_empty() && conn.exists(path).await?.is_none() {
        Err(Error::new("", path, ErrorKind::NoNode))
    } else {
        Ok(workers)
    }
}

/// Prints the locks after each change, while at least one of them can be watched.
///
/// The watches are set before the first read, so no change is missed.
async fn watch(context: &mut Context, targets: &[NodeTarget]) -> Result<(), Stop> {
    let conn = context.conn.clone();
    let each = targets.iter().enumerate().map(|(number, target)| {
        changes(conn.clone(), target.path.clone()).map(move |state| (number, state)).boxed()
    });
    let mut changes = select_all(each);
    // The newest state of each target's watch; `None` until its cell responds or fails.
    let mut states: Vec<Option<Result<(), Error>>> = vec![None; targets.len()];
    let mut is_first = true;
    let mut reader_gone = pin!(reader_gone());
    loop {
        let change = tokio::select! {
            biased;
            // Without this, the process would run until the next change.
            () = &mut reader_gone => return Ok(()),
            change = changes.next() => match change {
                Some(change) => change,
                None => return Ok(()),
            },
        };
        let mut batch = vec![change];
        let mut end = pin!(tokio::time::sleep(REDRAW_DEBOUNCE));
        loop {
            tokio::select! {
                () = &mut end => break,
                Some(more) = changes.next() => batch.push(more),
            }
        }
        let mut is_changed = false;
        for (number, state) in batch {
            // Invariant: `number` is an index of `targets`, and so of `states`.
            let before = states[number].replace(state);
            // A second failure changes nothing.
            is_changed |= !matches!((before, &states[number]), (Some(Err(_)), Some(Err(_))));
        }
        let all_failed = states.iter().all(|state| matches!(state, Some(Err(_))));
        let none_works = !states.iter().any(|state| matches!(state, Some(Ok(()))));
        // The first output waits until one watch works. If all fail instead, it prints the errors and exits.
        let awaits_first_watch = is_first && none_works && !all_failed;
        if !is_changed || awaits_first_watch {
            continue;
        }
        context.out.clear()?;
        for (target, state) in targets.iter().zip(&states) {
            let workers = match state {
                Some(Ok(())) => ShardLock::new(conn.clone(), &target.path).contenders().await,
                Some(Err(err)) => Err(err.clone()),
                None => continue,
            };
            draw(context, target, workers, targets.len() > 1)?;
        }
        context.out.flush_line()?;
        if is_first && all_failed {
            return Ok(());
        }
        is_first = false;
    }
}

/// Prints one shard lock, with its path if there are `several`.
fn draw(
    context: &mut Context,
    target: &NodeTarget,
    workers: Result<Vec<ShardContender>, Error>,
    several: bool,
) -> Result<(), Stop> {
    let Some(workers) = context.check(target.missing, workers) else { return Ok(()) };
    let out = &mut context.out;
    out.item(|| shards_item(&target.path, &workers))?;
    out.block()?;
    if several {
        out.line(format_args!("{}:", display_name(&target.path)))?;
    }
    let (holders, waiters): (Vec<_>, Vec<_>) = workers.iter().partition(|one| one.holds());
    let (bar, mut rows) = generation(&holders);
    rows.extend(waiters.into_iter().map(row));
    out.line(bar)?;
    table_with_header(out, &["SHARD", "RANGE", "HOST", "PID", "NODE"], &rows)?;
    if workers.is_empty() { out.line("no workers") } else { Ok(()) }
}

/// Returns the bar and one row per range of a generation: the workers that divide [0, 1) at one time.
fn generation(holders: &[&ShardContender]) -> (String, Vec<Vec<String>>) {
    let range_count = holders.iter().find_map(|one| one.of).unwrap_or(0);
    let mut rows = Vec::new();
    for index in 0..range_count {
        rows.push(match holders.iter().find(|one| one.index == Some(index)) {
            Some(holder) => row(holder),
            None => {
                let range = range(index, range_count);
                vec![index.to_string(), range, "-".into(), "-".into(), "free".into()]
            }
        });
    }
    let held: Vec<usize> = holders.iter().filter_map(|one| one.index).collect();
    (bar(range_count, &held), rows)
}

fn row(one: &ShardContender) -> Vec<String> {
    let [host, pid] = owner_columns(one.owner.as_ref());
    let (number, range) = match (one.index, one.of) {
        (Some(index), Some(range_count)) => (index.to_string(), range(index, range_count)),
        _ => ("-".into(), "waits".into()),
    };
    vec![number, range, host, pid, one.path.name().to_owned()]
}

fn range(index: usize, range_count: usize) -> String {
    let edge = |number: usize| format_bound(number as f64 / range_count as f64);
    format!("[{}, {})", edge(index), edge(index + 1))
}

/// Formats a number without trailing zeros.
fn format_bound(edge: f64) -> String {
    let text = format!("{edge:.4}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_no_trailing_zeros() {
        assert_eq!([0.0, 0.5, 1.0 / 3.0, 1.0].map(format_bound), ["0", "0.5", "0.3333", "1"]);
    }
}
