//! The subtree scan behind `zk tree`, `find`, `grep`, `du` and `sessions`.
//!
//! `SubtreeSearch` scans the subtrees named on the command line and yields one `Visit` per node.

use std::collections::{HashSet, VecDeque};
use std::pin::pin;
use std::task::{self, Poll};

use futures::future::{join_all, poll_fn};
use futures::stream::{Fuse, StreamExt as _};
use futures::{FutureExt as _, stream};
use regex::bytes::{Regex, RegexBuilder};
use zkcells::internal::tree::{Entries, Entry, ScanOptions, scan};
use zkcells::{Conn, Error, ErrorKind, ZkPath};
use zkcells_data::offline::OfflineConn;

use super::args::PathArgs;
use super::location::servers_of;
use super::target;
use super::target::NodeTarget;
use crate::context::Context;
use crate::exit::Stop;
use crate::term::progress::Progress;

/// How many subtrees are started together.
const MAX_CONCURRENT_SCANS: usize = 32;
/// How many bytes a scan may read before its turn.
const MAX_READ_AHEAD_BYTES: usize = 4 << 20;

/// A running scan, with the nodes that it has read before its turn.
struct StartedScan<'a> {
    top: NodeTarget,
    entries: Fuse<Entries<'a>>,
    buffer: VecDeque<Result<Entry, Error>>,
    /// How many more bytes `buffer` may take.
    room: usize,
}

impl StartedScan<'_> {
    async fn next(&mut self) -> Option<Result<Entry, Error>> {
        match self.buffer.pop_front() {
            None => self.entries.next().await,
            buffered => buffered,
        }
    }

    /// Like `next`, but the `later` scans read ahead while it waits.
    async fn next_beside(&mut self, later: &mut [Self]) -> Option<Result<Entry, Error>> {
        let mut next = pin!(self.next());
        poll_fn(|cx| {
            later.iter_mut().for_each(|scan| scan.read_ahead(cx));
            next.poll_unpin(cx)
        })
        .await
    }

    fn read_ahead(&mut self, cx: &mut task::Context<'_>) {
        while self.room > 0
            && let Poll::Ready(Some(read)) = self.entries.poll_next_unpin(cx)
        {
            let bytes = read.as_ref().map_or(0, |it| it.path.as_str().len() + it.data.len());
            self.room = self.room.saturating_sub(size_of::<Entry>() + bytes);
            self.buffer.push_back(read);
        }
    }
}

/// One node that a search has reached.
pub(crate) struct Visit {
    pub(crate) path: ZkPath,
    /// The level below the path of the command line.
    pub(crate) depth: usize,
    /// `None` if the subtree is unreadable. The error has been reported.
    pub(crate) entry: Option<Entry>,
}

/// Returns the subtrees of the command line in order. Subtrees on different servers are read concurrently.
pub(crate) struct SubtreeSearch<'a> {
    conn: &'a dyn Conn,
    /// The tree of `--offline`, which needs no requests.
    offline: Option<OfflineConn>,
    options: ScanOptions,
    waiting: std::vec::IntoIter<NodeTarget>,
    /// The running scans, in reverse order: the current one is last.
    started: Vec<StartedScan<'a>>,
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
                self.start_subtrees(context).await;
            }
            let Some((current, later)) = self.started.split_last_mut() else { return Ok(None) };
            let next = match current.next().now_or_never() {
                Some(next) => next,
                None => {
                    context.out.flush()?;
                    current.next_beside(later).await
                }
            };
            let top = &current.top;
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

    async fn start_subtrees(&mut self, context: &mut Context) {
        let mut starts = Vec::new();
        let mut addresses = HashSet::new();
        for top in self.waiting.by_ref().take(MAX_CONCURRENT_SCANS) {
            let root = top.path.clone();
            let options = self.options.clone();
            let mut entries = match self.offline.clone() {
                Some(offline) => Entries::new(stream::iter(offline.into_subtree(root, options))),
                None => scan(self.conn, root, options),
            };
            // A second scan in one session would only queue behind the first, and could time out there.
            let is_first = addresses.insert(servers_of(context, &top.path));
            let room = if is_first { MAX_READ_AHEAD_BYTES } else { 0 };
            starts.push(async move {
                let buffer = entries.next().await.into_iter().collect();
                StartedScan { top, entries: entries.fuse(), buffer, room }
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
