//! The `zk` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    zkcells::cli::main()
}
