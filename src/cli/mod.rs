//! The `zk` command-line tool: reads and writes the tree of all cells.
//!
//! Subcommands are called verbs. `args` defines the command line, `lifecycle` connects and cleans up,
//! and `dispatch` calls the module of the verb with a `Context`.
//!
//! Exit codes are part of the interface:
//!
//! | code | meaning |
//! |---|---|
//! | 0 | done; also if the reader of the output ended early, as in `zk ls … \| head -1` |
//! | 1 | an error, which stderr names; everything else was done |
//! | 2 | wrong usage; nothing was done |
//! | 3 | a partial answer: some cells did not answer, and the rest is complete. stderr names these cells, `zk cells` marks them. Also: a subtree could not be read, compared trees differ, or a quorum of a replicated cell has a problem |
//! | 4 | a lock, a leadership or a node was lost |
//! | 5 | a lock, a leadership or a node was not acquired in time |
//! | 126, 127 | the command for `zk lock` or `zk elect` cannot be run, or was not found; all other codes of that command are passed on |
//! | 129, 130, 143 | ended by SIGHUP, SIGINT or SIGTERM, after the sessions were closed |

mod args;
mod child;
mod commands;
mod context;
mod input;
mod lifecycle;
mod term;
mod usage;

use std::process::ExitCode;

use args::Verb;
use commands::*;
use context::Context;
use input::search;
use term::output::{self, Stop};

/// Runs the command with the arguments of this process.
///
/// Errors are printed on stderr.
pub fn main() -> ExitCode {
    // Exits with code 2 on a usage error.
    let args = usage::parse(std::env::args_os()).unwrap_or_else(|err| err.exit());
    let code = lifecycle::run(args).unwrap_or_else(|err| {
        output::print_error(&err);
        context::FAILED
    });
    ExitCode::from(code)
}

/// Runs a verb. An error ends the command; errors of single paths are reported to `context` instead.
async fn dispatch(context: &mut Context, verb: Verb) -> Result<(), Stop> {
    match verb {
        Verb::Cells(args) => cells::run(context.named("cells"), args).await,
        Verb::Ls(args) => ls::run(context.named("ls"), args).await,
        Verb::Cat(args) => cat::run(context.named("cat"), args).await,
        Verb::Stat(args) => stat::run(context.named("stat"), args).await,
        Verb::Search(verb) => search::run(context, verb).await,
        Verb::Touch(args) => touch::run(context.named("touch"), args).await,
        Verb::Acl(args) => acl::run(context.named("acl"), args).await,
        Verb::Chmod(args) => acl::chmod::run(context.named("chmod"), args).await,
        Verb::Quota(args) => quota::run(context.named("quota"), args).await,
        Verb::Create(args) => create::run(context.named("create"), args).await,
        Verb::Edit(args) => edit::run(context.named("edit"), args).await,
        Verb::Multi(args) => multi::run(context.named("multi"), args).await,
        Verb::Set(args) => set::run(context.named("set"), args).await,
        Verb::Cp(args) => cp::run(context.named("cp"), args).await,
        Verb::Rm(args) => rm::run(context.named("rm"), args).await,
        Verb::Backup(args) => backup::run(context.named("backup"), args).await,
        Verb::Restore(args) => sync::restore(context.named("restore"), args).await,
        Verb::Sync(args) => sync::run(context.named("sync"), args).await,
        Verb::Diff(args) => diff::run(context.named("diff"), args).await,
        Verb::Zip(args) => zip::zip(context.named("zip"), args).await,
        Verb::Unzip(args) => zip::unzip(context.named("unzip"), args).await,
        Verb::Lock(args) => lock::run(context.named("lock"), args).await,
        Verb::Elect(args) => elect::run(context.named("elect"), args).await,
        Verb::Who(args) => who::run(context.named("who"), args).await,
        Verb::Elock(args) => elock::run(context.named("elock"), args).await,
        Verb::Qlock(args) => qlock::run(context.named("qlock"), args).await,
        Verb::Watch(args) => watch::run(context.named("watch"), args).await,
        Verb::Wait(args) => wait::run(context.named("wait"), args).await,
        Verb::Barrier(args) => barrier::run(context, args).await,
        // `lifecycle::run` has handled them, because they need no connection.
        Verb::Supervise(_) | Verb::Completion(_) | Verb::Man(_) => Ok(()),
        #[cfg(feature = "serve")]
        Verb::Serve(_) => Ok(()),
        Verb::Load(args) => load::run(context.named("load"), args).await,
        Verb::Dns(verb) => dns::run(context.named("dns"), verb).await,
        Verb::Pdns(args) => pdns::run(context.named("pdns"), args).await,
        Verb::Shards(args) => shards::run(context.named("shards"), args).await,
        Verb::Global(verb) => global::run(context, verb).await,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use clap::Parser as _;

    use super::args::Args;
    use super::*;
    use crate::cells::Cells;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::model::{Mode, Op, Version};
    use crate::spy::Spy;
    use crate::tree;

    /// The exit code of a command line; `/zk/nyc/d/b` is deleted after the first listing.
    async fn code(line: &str) -> u8 {
        let conn = MemoryConn::new();
        for node in ["/zk/nyc/d/a", "/zk/nyc/d/b", "/zk/nyc/d/c"] {
            tree::create_all(&conn, node, "x", Mode::Persistent).await.unwrap();
        }
        let mut listed = false;
        let spy = Spy::meddling(conn, move |request, other| {
            if listed {
                drop(other.delete("/zk/nyc/d/b", Version::Any));
            }
            listed |= matches!(request.op, Op::Children(_));
            None
        });
        let args = Args::try_parse_from(line.split(' ')).unwrap();
        let cells = Cells::builder().cell("nyc", "memory:").local_cell("nyc").build().unwrap();
        let owner = child::signals::SignalOwner::default();
        let mut context = Context::new(Arc::new(spy), cells, Duration::from_secs(10), owner, &args);
        dispatch(&mut context, args.verb).await.unwrap();
        context.exit_code()
    }

    #[tokio::test]
    async fn a_node_that_vanishes_after_a_pattern_has_found_it_is_no_error() {
        for verb in [
            "cat", "stat", "ls", "ls -l", "ls -d", "ls -ld", "ls -R", "rm", "rm -r", "who",
            "shards",
        ] {
            assert_eq!(code(&format!("zk {verb} /zk/nyc/d/*")).await, 0, "{verb}");
        }
        assert_eq!(code("zk cp /zk/nyc/d/* /zk/nyc/copies/").await, 0);
    }

    #[tokio::test]
    async fn a_node_that_was_named_and_is_missing_is_an_error() {
        for verb in ["cat", "stat", "ls", "ls -d", "ls -R", "rm", "rm -r", "who", "shards"] {
            assert_eq!(code(&format!("zk {verb} /zk/nyc/d/a /zk/nyc/d/none")).await, 1, "{verb}");
        }
    }
}
