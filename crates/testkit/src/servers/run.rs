//! `EnsembleRun`: the temporary directory and the start scripts of a test `Ensemble`.
//!
//! `cells/up` starts the servers. A `cells/keep` child process cleans up when the test process exits.

use std::io;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Output, Stdio};

use zkcells::{Error, ErrorKind};

use crate::cells::fresh_root;

/// The servers of one directory. Dropping it stops them and deletes the directory.
pub(super) struct EnsembleRun {
    dir: PathBuf,
    /// Runs `cells/keep`, which cleans up when its standard input is closed.
    keeper: Child,
    open: Option<ChildStdin>,
}

impl EnsembleRun {
    /// Creates a new directory without servers.
    pub(super) fn begin() -> Result<EnsembleRun, Error> {
        let dir = fresh_dir();
        std::fs::create_dir_all(&dir).map_err(|err| error(&dir, "cannot create it", err))?;
        let mut keeper = script("keep", &dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|err| error(&dir, "cannot run cells/keep", err))?;
        let open = keeper.stdin.take();
        Ok(EnsembleRun { dir, keeper, open })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn error(&self, why: &str, cause: io::Error) -> Error {
        error(&self.dir, why, cause)
    }

    /// Writes a file that `cells/up` reads.
    pub(super) fn write(&self, name: &str, text: &str) -> Result<(), Error> {
        let written = std::fs::write(self.dir.join(name), text);
        written.map_err(|err| self.error("it cannot be written", err))
    }

    /// Starts all servers and waits until they serve.
    pub(super) async fn up(&mut self) -> Result<(), Error> {
        let up = script("up", &self.dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|err| self.error("cannot run cells/up", err))?;
        if let Some(open) = &mut self.open {
            // So that it need not wait for `cells/up` if this process exits meanwhile.
            let written = writeln!(open, "{}", up.id());
            written.map_err(|err| self.error("cells/keep has exited", err))?;
        }
        let output = tokio::task::spawn_blocking(move || up.wait_with_output());
        let output = output.await.map_err(io::Error::other).flatten();
        self.check(output)
    }

    /// Starts server `n` of `cell` without waiting until it serves.
    pub(super) fn start(&self, cell: &str, n: usize) -> Result<(), Error> {
        let mut up = script("up", &self.dir);
        self.check(up.arg(cell).arg(n.to_string()).stdin(Stdio::null()).output())
    }

    fn check(&self, output: io::Result<Output>) -> Result<(), Error> {
        let output = output.map_err(|err| self.error("cannot run cells/up", err))?;
        if output.status.success() {
            return Ok(());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let last = stderr.trim().lines().last().unwrap_or("cells/up printed nothing");
        let dir = self.dir.to_string_lossy();
        Err(Error::new("ensemble", dir, ErrorKind::Config).with_detail(last))
    }
}

impl Drop for EnsembleRun {
    fn drop(&mut self) {
        drop(self.open.take());
        // Bounded, and cleanup continues if waiting fails. Errors cannot be reported from `drop`.
        let _ = self.keeper.wait();
    }
}

fn error(dir: &Path, why: &str, cause: io::Error) -> Error {
    Error::new("ensemble", dir.to_string_lossy(), ErrorKind::Config)
        .with_detail(why)
        .with_cause(cause)
}

/// A unique directory, also across processes.
fn fresh_dir() -> PathBuf {
    let name = format!("zkcells-{}", fresh_root());
    // The scripts use canonical paths, by which processes are recognized.
    let temp = std::env::temp_dir();
    temp.canonicalize().unwrap_or(temp).join(name)
}

/// A command that runs one of the scripts in `cells` for the directory `dir`.
fn script(name: &str, dir: &Path) -> Command {
    let mut script = Command::new(format!("{}/cells/{name}", env!("CARGO_MANIFEST_DIR")));
    script.env("ZKCELLS_RUN", dir).env("ZKCELLS_MAP", dir.join("map"));
    script
}
