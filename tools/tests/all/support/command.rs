//! The `zk` binary, started as from a terminal.

use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::LazyLock;

use regex::Regex;
use zkcells_testkit::cells::fresh_root;

/// How long servers get to reply to checks, so that a busy machine does not make them look unhealthy.
pub(crate) const PROBE_TIMEOUT: &str = "60s";

/// The journal is off, because its numbers would depend on other tests. The tests of changes name their own.
pub(crate) const JOURNAL: &str = "off";

/// Returns `program`, with the default action for signals.
///
/// Under `nohup`, and in the background of a script, this process ignores some signals. Its children
/// would ignore them too, and `zk` respects that.
pub(crate) fn with_default_signals(program: &str) -> Command {
    let mut command = Command::new("env");
    command.args(["--default-signal=HUP,INT,QUIT", program]);
    command
}

/// The command, with the default action for signals.
pub(crate) fn zk() -> Command {
    let mut command = with_default_signals(env!("CARGO_BIN_EXE_zk"));
    command.env("ZK_PROBE_TIMEOUT", PROBE_TIMEOUT).env("ZK_JOURNAL", JOURNAL);
    command
}

/// Lets the shell `script` name changes by their numbers, as in `zk undo 2`, because the rest of an id is random.
pub(crate) fn with_change_ids(script: &str) -> String {
    static NUMBER: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r" (undo|apply) ([0-9]+|\$change)(-<tag>)?").unwrap());
    let lookup = r#" $1 $$(zk undo --list | cut -d' ' -f1 | grep -Ex "${2}(-.*)?")"#;
    NUMBER.replace_all(script, lookup).into_owned()
}

/// Replaces the random part of each id of a change in the messages `text` by `mask`.
pub(crate) fn mask_change_tags(text: &str, mask: &str) -> String {
    static ID: LazyLock<Regex> =
        LazyLock::new(|| Regex::new("((?:undo|apply|change) [0-9]+)-[0-9a-f]{6}").unwrap());
    ID.replace_all(text, format!("${{1}}{mask}")).into_owned()
}

/// Exit code, standard output and standard error.
pub(crate) type Outcome = (Option<i32>, String, String);

/// A directory with a configuration, in which the command runs. It is deleted when this is dropped.
pub(crate) struct Workdir {
    pub(crate) dir: PathBuf,
}

impl Workdir {
    /// `config` is the content of the configuration.
    pub(crate) fn new(config: &str) -> Workdir {
        let dir = std::env::temp_dir().join(fresh_root());
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("cells.json"), config).unwrap();
        Workdir { dir }
    }

    pub(crate) fn zk(&self, args: &[&str]) -> Command {
        let mut command = zk();
        command.current_dir(&self.dir).args(args).stdin(Stdio::null());
        command.env("ZK_CLIENT_CONFIG", "cells.json").env("ZK_CLIENT_LOCAL_CELL", "nyc");
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Outcome {
        outcome(self.zk(args).output().unwrap())
    }
}

impl Drop for Workdir {
    fn drop(&mut self) {
        // The system deletes what is left.
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Returns the exit code. `zk` dies by INT on purpose, which counts as 130, as in shells.
pub(crate) fn exit_code(status: ExitStatus) -> Option<i32> {
    if status.signal() == Some(2) { Some(130) } else { status.code() }
}

pub(crate) fn outcome(output: Output) -> Outcome {
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (exit_code(output.status), text(output.stdout), text(output.stderr))
}

/// The outcome of a command that succeeds without a message.
pub(crate) fn done(output: &str) -> Outcome {
    (Some(0), output.into(), String::new())
}

/// Sends a signal, such as `-INT`.
pub(crate) fn signal(process: u32, name: &str) {
    let sent = Command::new("kill").args([name, &process.to_string()]).status().unwrap();
    assert!(sent.success());
}

/// Returns a server that accepts connections and never responds, and its address.
pub(crate) fn silent() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}
