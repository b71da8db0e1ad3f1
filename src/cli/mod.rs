//! The `zk` command-line tool: reads and writes the tree of all cells.
//!
//! `parser` reads the command line. `lifecycle` connects, runs one of the `commands` with a `Context`, and
//! cleans up. Subcommands share the code in `input` (paths, patterns, files), `term` (output, progress,
//! prompts) and `child` (child processes, signals).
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

mod child;
mod commands;
mod connect;
mod context;
mod exit;
mod input;
mod lifecycle;
mod options;
mod parser;
mod term;

use std::process::ExitCode;

/// Runs the command with the arguments of this process.
///
/// Errors are printed on stderr.
pub fn main() -> ExitCode {
    // Exits with code 2 on a usage error.
    let args = parser::parse(std::env::args_os()).unwrap_or_else(|err| err.exit());
    let code = lifecycle::run(args).unwrap_or_else(|err| {
        term::output::print_error(&err);
        exit::FAILED
    });
    ExitCode::from(code)
}
