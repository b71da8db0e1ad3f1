//! `zk supervise`: the first process in the group of a command that `zk lock` or `zk elect` runs.

use std::ffi::OsStr;
use std::io;

use zkcells::{Error, ErrorKind};

use crate::exit::{FAILED, NOT_EXECUTABLE, NOT_FOUND};
pub(crate) use crate::sys::supervisor::SuperviseArgs;
use crate::sys::supervisor::supervise;
use crate::term::output::print_error;

/// Runs the command of `args`, and returns its exit code.
pub(crate) fn run(args: SuperviseArgs) -> u8 {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let done = runtime.and_then(|runtime| runtime.block_on(supervise(args, report_spawn_error)));
    done.map(|code| code.unwrap_or(FAILED)).unwrap_or_else(|err| {
        print_error(&Error::new("supervise", "", ErrorKind::Io).with_cause(err));
        FAILED
    })
}

/// Reports that `program` could not be started. Returns the exit code that shells use.
pub(crate) fn report_spawn_error(program: &OsStr, err: io::Error) -> u8 {
    let code = match err.kind() {
        io::ErrorKind::NotFound => NOT_FOUND,
        _ => NOT_EXECUTABLE,
    };
    let program = program.to_string_lossy().into_owned();
    print_error(&Error::new("run", program, ErrorKind::Io).with_cause(err));
    code
}
