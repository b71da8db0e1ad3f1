//! Reads whole files within a limit, and splits text into lines.

use std::fs::File;
use std::io::{self, Read};

/// Returns the content of `file`.
///
/// # Errors
///
/// Fails if it cannot be read, or has more than `limit` bytes, which must be a multiple of 1,024.
pub fn read_at_most(file: &File, limit: u64) -> io::Result<Vec<u8>> {
    check_size(file.metadata()?.len(), limit)?;
    read_stream(file, limit)
}

pub(crate) fn read_stream(from: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(limit + 1).read_to_end(&mut bytes)?;
    check_size(bytes.len() as u64, limit).map(|()| bytes)
}

pub(crate) fn check_size(size: u64, limit: u64) -> io::Result<()> {
    if size <= limit {
        return Ok(());
    }
    let (number, unit) = if limit < 1 << 20 { (limit >> 10, "KiB") } else { (limit >> 20, "MiB") };
    Err(io::Error::other(format!("it is larger than {number} {unit}")))
}

/// Returns the lines of `text` without their ends, each with its number. A line ends with LF, CRLF or CR.
///
/// ```
/// assert!(zkcells_text::lines("a\r\n\nb\rc").eq([(1, "a"), (2, ""), (3, "b"), (4, "c")]));
/// ```
pub fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(lines_with_ends(text).map(without_end))
}

pub(crate) fn lines_with_ends(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let (content, end) = text.split_at(text.find(['\r', '\n']).unwrap_or(text.len()));
        let end_length = if end.starts_with("\r\n") { 2 } else { end.len().min(1) };
        let (line, rest) = text.split_at(content.len() + end_length);
        text = rest;
        (!line.is_empty()).then_some(line)
    })
}

pub(crate) fn without_end(line: &str) -> &str {
    line.trim_end_matches(['\r', '\n'])
}
