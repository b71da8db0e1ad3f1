//! Transcripts: files with commands and their expected output.
//!
//! ```text
//! # A missing node is an error.
//! $ zk cat /zk/nyc/nope
//! 2> zk: cat /zk/nyc/nope: no such node
//! ? 1
//! ```
//!
//! `sh` runs the text after `$ `. The lines below it are standard output, then standard error after
//! `2> `, and the exit code after `? ` if it is not 0. A comment belongs to the command below it.
//! `BLESS=1` replaces the expected output by the actual output.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use regex::Regex;

use crate::support::command::{mask_change_tags, with_change_ids, with_default_signals};

/// Runs the transcript in `file`, and compares the output. `prepare` sets up each command.
pub(crate) fn check(file: &Path, dir: &Path, prepare: impl Fn(&mut Command)) {
    let expected = std::fs::read_to_string(file).unwrap();
    let mut actual = String::new();
    for block in blocks(&expected) {
        for comment in &block.comments {
            writeln!(actual, "{comment}").unwrap();
        }
        if let Some(command) = block.command {
            writeln!(actual, "$ {command}").unwrap();
            actual.push_str(&run(command, dir, &prepare));
        }
        actual.push('\n');
    }
    compare(file, &expected, &format!("{}\n", actual.trim_end()));
}

/// Panics if `actual` differs from `expected`, the text of `file`. With `BLESS=1`, rewrites `file` instead.
pub(crate) fn compare(file: &Path, expected: &str, actual: &str) {
    if actual == expected {
        return;
    }
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(file, actual).unwrap();
        return;
    }
    let differing = expected.lines().zip(actual.lines()).position(|(one, other)| one != other);
    let line = differing.unwrap_or(expected.lines().count().min(actual.lines().count())) + 1;
    panic!(
        "{}:{line} differs (BLESS=1 rewrites the file)\n expected: {}\n got:      {}\n\n{actual}",
        file.display(),
        expected.lines().nth(line - 1).unwrap_or("(end)"),
        actual.lines().nth(line - 1).unwrap_or("(end)"),
    );
}

#[derive(Default)]
struct Block<'a> {
    comments: Vec<&'a str>,
    command: Option<&'a str>,
}

fn blocks(text: &str) -> Vec<Block<'_>> {
    let mut blocks = vec![Block::default()];
    // Output may contain `#`: a comment starts a file or follows a blank line.
    let mut blank = true;
    for line in text.lines() {
        let last = blocks.last_mut().unwrap();
        if let Some(command) = line.strip_prefix("$ ") {
            match last.command {
                None => last.command = Some(command),
                Some(_) => blocks.push(Block { command: Some(command), ..Block::default() }),
            }
        } else if line.starts_with('#') && (blank || last.command.is_none()) {
            if blank && (last.command.is_some() || !last.comments.is_empty()) {
                blocks.push(Block::default());
            }
            blocks.last_mut().unwrap().comments.push(line);
        }
        blank = line.is_empty();
    }
    blocks
}

/// Runs `command`, and returns the lines that follow it in a transcript.
pub(crate) fn run(command: &str, dir: &Path, prepare: &impl Fn(&mut Command)) -> String {
    let mut shell = with_default_signals("sh");
    shell.arg("-c").arg(with_change_ids(command)).current_dir(dir).stdin(Stdio::null());
    shell.env_clear().env("TZ", "UTC").env("LC_ALL", "C");
    prepare(&mut shell);
    let output = shell.output().unwrap();
    let mut text = masked(&String::from_utf8_lossy(&output.stdout), dir);
    if !text.is_empty() && !text.ends_with('\n') {
        text.push_str(" (no newline)\n");
    }
    for line in masked(&String::from_utf8_lossy(&output.stderr), dir).lines() {
        writeln!(text, "{}", format!("2> {line}").trim_end()).unwrap();
    }
    match crate::support::command::exit_code(output.status) {
        Some(0) => {}
        Some(code) => writeln!(text, "? {code}").unwrap(),
        None => writeln!(text, "? {}", output.status).unwrap(),
    }
    text
}

/// The random part of the name of a queue's item, after its priority or due time.
static ITEM_ID: LazyLock<Regex> = LazyLock::new(|| Regex::new("([0-9]{3})_[0-9a-f]{8}-").unwrap());

/// The servers and the chroot of a backup, which differ between the backends of one transcript.
static PLACE: LazyLock<Regex> = LazyLock::new(|| Regex::new("zk: backup of [^ ]*[^ ,]").unwrap());

/// Replaces what differs from run to run: the directory, times, durations, zxids and ids.
fn masked(text: &str, dir: &Path) -> String {
    let text = text.replace(&*dir.to_string_lossy(), "$DIR");
    let text = mask_change_tags(&text, "-<tag>");
    let text = ITEM_ID.replace_all(&text, "${1}_<id>-");
    static SET_ASIDE_ID: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(-attempts\.)\d{10}").unwrap());
    let text = SET_ASIDE_ID.replace_all(&text, "${1}<id>");
    let text = PLACE.replace_all(&text, "zk: backup of <servers/path>");
    let mut masked = String::new();
    let mut rest = &*text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let run = |text: &str, plain: &dyn Fn(char) -> bool| {
            text.find(|c| !plain(c)).unwrap_or(text.len())
        };
        let date = run(&rest[start..], &|c| c.is_ascii_digit() || "-: .".contains(c));
        let digits = run(&rest[start..], &|c| c.is_ascii_digit());
        let number = run(&rest[start..], &|c| c.is_ascii_digit() || c == '.');
        masked.push_str(&rest[..start]);
        let (taken, mask) = match &rest[start..start + date] {
            time if time.len() >= 19 && is_time(&time[..19]) => {
                let fraction = run(&time[19..], &|c| c.is_ascii_digit() || c == '.');
                (19 + fraction, "<time>")
            }
            _ if masked.ends_with("zxid ") && rest[start..].starts_with("0x") => {
                (2 + run(&rest[start + 2..], &|c| c.is_ascii_hexdigit()), "<zxid>")
            }
            // A duration in milliseconds.
            _ if number > digits && rest[start + number..].starts_with("ms") => {
                masked.truncate(masked.trim_end_matches(' ').len());
                (number + 2, "  <took>")
            }
            _ if masked.ends_with("\"latency_ms\":") => (number, "<took>"),
            // Milliseconds since 1970, from 2001 to 2286.
            _ if digits == 13 => (13, "<millis>"),
            _ => (digits, &rest[start..start + digits]),
        };
        masked.push_str(mask);
        rest = &rest[start + taken..];
    }
    masked + rest
}

fn is_time(text: &str) -> bool {
    let shape = text.chars().map(|c| if c.is_ascii_digit() { '0' } else { c });
    shape.eq("0000-00-00 00:00:00".chars())
}

/// A new directory, which is deleted when this is dropped.
pub(crate) struct Sandbox(PathBuf);

impl Sandbox {
    /// Creates an empty directory for the test `name`.
    pub(crate) fn new(name: &str) -> Sandbox {
        let dir = std::env::temp_dir().join(format!("zkcells-{name}-{}", std::process::id()));
        // A killed run with the same process id may have left one.
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir).unwrap();
        Sandbox(dir)
    }

    /// The path of the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Copies a directory of the repository into this one.
    pub(crate) fn copy(&self, directory: &str) {
        let from = Path::new(env!("ZKCELLS_REPOSITORY")).join(directory);
        std::fs::create_dir_all(self.0.join(directory)).unwrap();
        for entry in std::fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            if entry.file_type().unwrap().is_file() {
                let to = self.0.join(directory).join(entry.file_name());
                std::fs::copy(entry.path(), to).unwrap();
            }
        }
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // The system deletes what is left.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
