//! The rows of the command `zk`, and of its HTTP API.

use std::path::PathBuf;
use std::process::Stdio;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::shapes::Shape;
use crate::{Outcome, Trees};

/// What a row leaves behind, apart from the exit code 0.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It only reads, and prints a line for each descendant at least.
    Lists,
    /// It only reads.
    Reads,
    /// It changes the tree, which stays.
    Changes,
    /// It creates the tree `NEW`.
    Copies,
    /// It deletes the tree.
    Removes,
}

/// Each row's name and arguments. `TWIN` is an equal tree in the same cell, and `COPY` one in another cell.
pub(crate) const ROWS: [(&str, &str, Effect); 17] = [
    ("find", "find TOP", Effect::Lists),
    ("du", "du -d0 TOP", Effect::Reads),
    ("ls -R", "ls -R TOP", Effect::Lists),
    ("ls -lR", "ls -lR TOP", Effect::Lists),
    ("who -r", "who -r TOP", Effect::Reads),
    ("acl get -r", "acl get -r TOP", Effect::Lists),
    ("backup", "backup TOP -o backup.zkb", Effect::Reads),
    ("diff", "diff TOP COPY", Effect::Reads),
    ("sync equal", "sync -y TOP COPY", Effect::Reads),
    ("sync twin", "sync -y TOP TWIN", Effect::Reads),
    ("sync new", "sync -y TOP NEW", Effect::Copies),
    ("mirror", "sync --follow TOP NEW --target-auth digest:secret", Effect::Copies),
    ("patch", "patch -y MATCHES n=2", Effect::Changes),
    ("acl add -r", "acl add -ry ip:192.0.2.1:r TOP", Effect::Changes),
    ("mv", "mv -y TOP MOVED", Effect::Removes),
    ("rm -r", "rm -ry TOP", Effect::Removes),
    ("rm --no-undo", "rm -ry --no-undo TOP", Effect::Removes),
];

/// The requests, each with its pattern.
pub(crate) const REQUESTS: [(&str, &str); 4] =
    [("/v1/match", "MATCHES"), ("/v1/locks", "TOP/*"), ("/v1/usage", "TOP"), ("/v1/search", "TOP")];

/// The most matches that the HTTP API takes.
pub(crate) const MAX_MATCHES: usize = 1000;

/// Starts `zk` in a directory that has `cells.json` and `secret`.
pub(crate) struct Zk {
    pub(crate) directory: PathBuf,
}

impl Zk {
    fn command(&self, arguments: &str) -> Command {
        let program = std::env::var_os("ZKCELLS_BINARY");
        let mut command = Command::new(program.unwrap_or(env!("CARGO_BIN_EXE_zk").into()));
        command.args(["--config=cells.json", "--local-cell=nyc", "--timeout=60s"]);
        command.args(arguments.split(' ')).current_dir(&self.directory);
        command.env("ZK_JOURNAL", "journal").stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs a row, and returns the number of lines that it has printed. A mirror runs until it has its first copy.
    pub(crate) async fn run(&self, arguments: &str) -> Outcome<usize> {
        if arguments.contains("--follow") {
            let (mut mirror, _) = self.start(arguments, "following").await?;
            mirror.kill().await?;
            return Ok(0);
        }
        let output = self.command(arguments).output().await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            return Err(format!("zk {arguments}: {}: {errors}", output.status).into());
        }
        Ok(output.stdout.iter().filter(|byte| **byte == b'\n').count())
    }

    /// Starts a server, and returns it with its first line that has `text`.
    pub(crate) async fn start(&self, arguments: &str, text: &str) -> Outcome<(Child, String)> {
        let (reader, writer) = tokio::net::unix::pipe::pipe().map(|(to, from)| (from, to))?;
        let writer = writer.into_blocking_fd()?;
        let child = self.command(arguments).stdout(writer.try_clone()?).stderr(writer).spawn()?;
        let mut lines = BufReader::new(reader).lines();
        let mut printed = String::new();
        while let Some(line) = lines.next_line().await? {
            if line.contains(text) {
                tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
                return Ok((child, line));
            }
            printed += &line;
        }
        Err(format!("zk {arguments} has exited: {printed}").into())
    }
}

/// Replaces the names of trees in `text` with their paths.
pub(crate) fn fill_in(text: &str, shape: &Shape, trees: &Trees) -> String {
    let Trees { top, twin, new } = trees;
    text.replace("MATCHES", &format!("TOP{}", shape.pattern))
        .replace("MOVED", &format!("/zk/nyc{new}"))
        .replace("TOP", &format!("/zk/nyc{top}"))
        .replace("TWIN", &format!("/zk/nyc{twin}"))
        .replace("COPY", &format!("/zk/sjc{twin}"))
        .replace("NEW", &format!("/zk/sjc{new}"))
}

/// Reads the events of a search to their end, and returns how many nodes it has read without an error.
pub(crate) async fn search(server: &str, request: &str, pattern: &str) -> Outcome<usize> {
    let mut stream = TcpStream::connect(server).await?;
    let query = format!("pattern={pattern}&name=none");
    let head = format!("GET {request}?{query} HTTP/1.0\r\nHost: {server}\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await?;
    let done = reply.split("event: done\ndata: ").nth(1).and_then(|rest| rest.lines().next());
    let done: Value = serde_json::from_str(done.unwrap_or("null"))?;
    if let (Some(0), Some(nodes)) = (done["errors"].as_u64(), done["nodes"].as_u64()) {
        return Ok(nodes.try_into()?);
    }
    Err(format!("{request}: {}", reply.chars().take(1000).collect::<String>()).into())
}
