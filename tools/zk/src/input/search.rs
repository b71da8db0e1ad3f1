//! The subtree scan behind `zk tree`, `find`, `grep`, `du` and `sessions`.
//!
//! `SubtreeSearch` scans the subtrees named on the command line and yields one `Visit` per node.

use futures::FutureExt as _;
use futures::stream::{self, BoxStream, StreamExt as _};
use regex::bytes::{Regex, RegexBuilder};
use zkcells::internal::tree::{concat_scans, scan_all};
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Conn, Error, ErrorKind, ZkPath};
use zkcells_data::decode::{Compression, Decoded, MAX_UNPACKED};

use super::target;
use super::target::{NodeTarget, PathArgs};
use crate::context::Context;
use crate::exit::Stop;
use crate::term::progress::Progress;

/// How many subtrees are read at the same time.
const MAX_CONCURRENT_SCANS: usize = 32;

/// What a search needs of each node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    Stat,
    Data,
}

/// One node that a search has reached.
pub(crate) struct Visit {
    pub(crate) path: ZkPath,
    /// The level below the path of the command line.
    pub(crate) depth: usize,
    /// `None` if the subtree is unreadable. The error has been reported.
    pub(crate) entry: Option<Entry>,
}

/// Returns the subtrees of the command line in order. They are read concurrently.
pub(crate) struct SubtreeSearch<'a> {
    tops: Vec<NodeTarget>,
    /// Each node, with the index of its subtree in `tops`.
    entries: BoxStream<'a, (usize, Result<Entry, Error>)>,
    pub(crate) progress: Progress,
}

impl<'a> SubtreeSearch<'a> {
    pub(crate) async fn start(
        context: &mut Context,
        conn: &'a dyn Conn,
        nodes: &PathArgs,
        max_depth: Option<usize>,
        wanted: Wanted,
    ) -> Self {
        let mut options = ScanOptions::default();
        options.max_depth = max_depth;
        options.only_stats = wanted == Wanted::Stat;
        let tops = target::resolve(context, nodes).await;
        // The tree of `--offline` needs no requests.
        let offline = context.offline.clone();
        let scans = tops.clone().into_iter().map(move |top| match offline.clone() {
            Some(tree) => stream::iter(tree.into_subtree(top.path, options.clone())).boxed(),
            None => scan_all(conn, vec![top.path], options.clone()),
        });
        let entries = concat_scans(scans, MAX_CONCURRENT_SCANS);
        SubtreeSearch { tops, entries, progress: Progress::new("nodes read") }
    }

    /// Returns the next node. Flushes the output before it waits for a server.
    pub(crate) async fn next(&mut self, context: &mut Context) -> Result<Option<Visit>, Stop> {
        loop {
            let next = match self.entries.next().now_or_never() {
                Some(next) => next,
                None => {
                    context.out.flush()?;
                    self.entries.next().await
                }
            };
            let Some((index, read)) = next else {
                context.out.flush()?;
                return Ok(None);
            };
            // Invariant: there is one scan for each top.
            let top = &self.tops[index];
            let (path, entry) = match read {
                Ok(entry) => {
                    context.count_success();
                    self.progress.add(1);
                    (entry.path.clone(), Some(entry))
                }
                Err(err) if err.path() == top.path.as_str() => {
                    context.report_subtree(top.missing, err);
                    continue;
                }
                Err(err) => {
                    let path = ZkPath::new(err.path());
                    context.report_partial(err);
                    let Ok(path) = path else { continue };
                    (path, None)
                }
            };
            let depth = path.components().count().saturating_sub(top.path.components().count());
            return Ok(Some(Visit { path, depth, entry }));
        }
    }
}

/// Decodes the data of `entry` for a search. If it is too large for that, the result becomes partial.
pub(crate) fn searchable<'a>(context: &mut Context, entry: &'a Entry) -> Decoded<'a> {
    let decoded = Decoded::new(&entry.path, &entry.data);
    if decoded.formats.is_empty() && Compression::is_too_large(&entry.data) {
        let why = format!("it unpacks to over {} MiB, so it was not searched", MAX_UNPACKED >> 20);
        context.report_partial(Error::new("", &entry.path, ErrorKind::TooLarge).with_detail(why));
    }
    decoded
}

/// Returns the usage error for the invalid argument `text`.
pub(crate) fn usage_error(text: &str, why: impl Into<String>) -> Stop {
    Stop::Usage(Error::new("", format!("'{text}'"), ErrorKind::BadPattern).with_detail(why.into()))
}

/// Builds the regular expression that was typed as `text`.
pub(crate) fn compile_regex(text: &str, builder: &mut RegexBuilder) -> Result<Regex, Stop> {
    builder.multi_line(true).crlf(true).build().map_err(|err| {
        // The lines before the last one only point to the error.
        let lines = err.to_string();
        let why = lines.lines().last().unwrap_or_default().trim_start_matches("error: ");
        usage_error(text, format!("{why}; put \\ before special characters that are plain text"))
    })
}
