//! Real cells for a benchmark.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio, exit};

/// Returns if `ZK_CLIENT_CONFIG` names cells. Otherwise runs this binary again, on cells that
/// `cells/up` starts for it and that stop with it, and exits with its code.
pub(crate) fn provide() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    if std::env::var_os("ZK_CLIENT_CONFIG").is_some_and(|config| !config.is_empty()) {
        return Ok(());
    }
    let run = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("cells-{}", std::process::id()));
    let script = |name: &str| {
        let mut script = Command::new(format!("{}/cells/{name}", env!("ZKCELLS_REPOSITORY")));
        script.env("ZKCELLS_RUN", &run);
        script
    };
    // It stops the cells when its input closes, which happens when this process exits or is killed.
    let mut keep = script("keep").stdin(Stdio::piped()).spawn()?;
    let mut input = keep.stdin.take().ok_or("cells/keep has no input")?;
    let up = script("up").stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    writeln!(input, "{}", up.id())?;
    let mut code = 1;
    if up.wait_with_output()?.status.success() {
        let again = Command::new(std::env::current_exe()?)
            .args(std::env::args_os().skip(1))
            .env("ZKCELLS_RUN", &run)
            .env("ZK_CLIENT_CONFIG", run.join("zk_client.json"))
            .status()?;
        code = again.code().unwrap_or(code);
    }
    drop(input);
    keep.wait()?;
    exit(code)
}
