//! A process of another library that runs benchmarks on command. `tests/rivals/kazoo_locks.py` describes the commands.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// The time limit for a command.
const PATIENCE: Duration = Duration::from_secs(300);

pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A process of another library.
pub(crate) struct Side {
    pub(crate) name: &'static str,
    pub(crate) version: String,
    _child: Child,
    words: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Side {
    /// Installs the other libraries, and starts a process of Kazoo and one of Curator.
    pub(crate) async fn both(servers: &str) -> Result<[Side; 2], Failure> {
        let [kazoo, curator] = Side::install().await?;
        Ok([
            Side::start("Kazoo", &kazoo, servers).await?,
            Side::start("Curator", &curator, servers).await?,
        ])
    }

    /// Installs the other libraries, and returns the command lines of Kazoo and of Curator.
    pub(crate) async fn install() -> Result<[String; 2], Failure> {
        let script = Path::new(env!("ZKCELLS_REPOSITORY")).join("tests/rivals/install");
        let output = Command::new(&script)
            .env("CARGO_TARGET_DIR", Path::new(env!("CARGO_TARGET_TMPDIR")).join(".."))
            .stdin(Stdio::null())
            .stderr(Stdio::inherit())
            .output()
            .await?;
        if !output.status.success() {
            return Err("there is no other library to compare with".into());
        }
        let lines = String::from_utf8(output.stdout)?;
        let mut lines = lines.lines();
        let mut line = || lines.next().ok_or("the install script printed too few lines");
        Ok([line()?.to_owned(), line()?.to_owned()])
    }

    /// Starts a process with the command line `line`, whose clients connect to `servers`.
    pub(crate) async fn start(
        name: &'static str,
        line: &str,
        servers: &str,
    ) -> Result<Side, Failure> {
        let mut child = Command::new("bash")
            .args(["-c", &format!("exec {line} {servers}")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let words = child.stdin.take().ok_or("no standard input")?;
        let replies = child.stdout.take().ok_or("no standard output")?;
        let replies = BufReader::new(replies).lines();
        let mut side = Side { name, version: String::new(), _child: child, words, replies };
        let reply = side.ask("version").await?;
        side.version = reply["version"].as_str().unwrap_or("?").to_owned();
        Ok(side)
    }

    /// Runs `command`, and returns the reply.
    pub(crate) async fn ask(&mut self, command: &str) -> Result<Value, Failure> {
        self.words.write_all(format!("{command}\n").as_bytes()).await?;
        let line = tokio::time::timeout(PATIENCE, self.replies.next_line()).await??;
        let line = line.ok_or_else(|| format!("{} exited", self.name))?;
        let reply: Value = serde_json::from_str(&line)?;
        match &reply["error"] {
            Value::Null => Ok(reply),
            error => Err(format!("{}: {command}: {error}", self.name).into()),
        }
    }

    /// Runs `command`, and returns a number from the reply.
    pub(crate) async fn measure(&mut self, command: &str, what: &str) -> Result<f64, Failure> {
        let reply = self.ask(command).await?;
        reply[what].as_f64().ok_or_else(|| format!("no {what} in {reply}").into())
    }
}

/// Prints the versions of `sides`, and the column titles for [`print_row`].
pub(crate) fn print_header([kazoo, curator]: &[Side; 2]) {
    println!(
        "Kazoo {}, Curator {}. A ratio is zkcells divided by the other library.",
        kazoo.version, curator.version
    );
    println!("{:48}   zkcells     Kazoo   Curator   x Kazoo x Curator", "");
}

/// Prints the figures of zkcells, Kazoo and Curator, and their ratios.
pub(crate) fn print_row(task: &str, [ours, kazoo, curator]: [f64; 3]) {
    let ratios = format!("{:9.2} {:9.2}", ours / kazoo, ours / curator);
    println!("{task:48} {ours:9.0} {kazoo:9.0} {curator:9.0} {ratios}");
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
