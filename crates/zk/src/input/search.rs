//! The subtree scan behind `zk tree`, `find`, `grep`, `du` and `sessions`.
//!
//! `SubtreeSearch` scans the subtrees named on the command line and yields one `Visit` per node.

use futures::future::join_all;
use futures::stream::StreamExt as _;
use futures::{FutureExt as _, stream};
use regex::bytes::{Regex, RegexBuilder};
use zkcells::tree::{Entries, Entry, ScanOptions, scan};
use zkcells::{Conn, Error, ErrorKind, ZkPath};
use zkcells_data::offline::OfflineConn;

use super::args::PathArgs;
use super::target;
use super::target::NodeTarget;
use crate::context::Context;
use crate::exit::Stop;
use crate::term::progress::Progress;

/// How many subtrees are started together.
const MAX_CONCURRENT_SCANS: usize = 16;

/// One node that a search has reached.
pub(crate) struct Visit {
    pub(crate) path: ZkPath,
    /// The level below the path of the command line.
    pub(crate) depth: usize,
    /// `None` if the subtree is unreadable. The error has been reported.
    pub(crate) entry: Option<Entry>,
}

/// Reads the subtrees of the command line, one after the other.
pub(crate) struct SubtreeSearch<'a> {
    conn: &'a dyn Conn,
    /// The tree of `--offline`, which needs no requests.
    offline: Option<OfflineConn>,
    options: ScanOptions,
    waiting: std::vec::IntoIter<NodeTarget>,
    /// The running scans, in reverse order: the current one is last.
    started: Vec<(NodeTarget, Entries<'a>)>,
    pub(crate) progress: Progress,
}

impl<'a> SubtreeSearch<'a> {
    pub(crate) async fn start(
        context: &mut Context,
        conn: &'a dyn Conn,
        nodes: &PathArgs,
        max_depth: Option<usize>,
    ) -> Self {
        let mut options = ScanOptions::default();
        options.max_depth = max_depth;
        SubtreeSearch {
            conn,
            offline: context.offline.clone(),
            options,
            waiting: target::resolve(context, nodes).await.into_iter(),
            started: Vec::new(),
            progress: Progress::new("nodes read"),
        }
    }

    /// Returns the next node. Flushes the output before it waits for a server.
    pub(crate) async fn next(&mut self, context: &mut Context) -> Result<Option<Visit>, Stop> {
        loop {
            if self.started.is_empty() {
                context.out.flush()?;
                self.start_subtrees().await;
            }
            let Some((top, entries)) = self.started.last_mut() else { return Ok(None) };
            let next = match entries.next().now_or_never() {
                Some(next) => next,
                None => {
                    context.out.flush()?;
                    entries.next().await
                }
            };
            let (path, entry) = match next {
                None => {
                    self.started.pop();
                    continue;
                }
                Some(Ok(entry)) => {
                    context.count_success();
                    self.progress.add(1);
                    (entry.path.clone(), Some(entry))
                }
                Some(Err(err)) if err.path() == top.path.as_str() => {
                    match err.kind() {
                        ErrorKind::NoAuth => report_partial(context, err),
                        _ => context.report_unless(top.missing, err),
                    }
                    continue;
                }
                Some(Err(err)) => {
                    let path = ZkPath::new(err.path());
                    report_partial(context, err);
                    let Ok(path) = path else { continue };
                    (path, None)
                }
            };
            let depth = path.components().count().saturating_sub(top.path.components().count());
            return Ok(Some(Visit { path, depth, entry }));
        }
    }

    async fn start_subtrees(&mut self) {
        let mut starts = Vec::new();
        for top in self.waiting.by_ref().take(MAX_CONCURRENT_SCANS) {
            let root = top.path.clone();
            let options = self.options.clone();
            let mut entries = match self.offline.clone() {
                Some(offline) => Entries::new(stream::iter(offline.into_subtree(root, options))),
                None => scan(self.conn, root, options),
            };
            starts.push(async {
                (top, Entries::new(stream::iter(entries.next().await).chain(entries)))
            });
        }
        self.started = join_all(starts).await;
        self.started.reverse();
    }
}

/// Reports a node that could not be read, and marks the result as partial.
pub(crate) fn report_partial(context: &mut Context, err: Error) {
    context.print(err);
    context.count_unavailable();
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
