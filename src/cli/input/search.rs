//! Shared code of `zk tree`, `find`, `grep`, `du`, `sessions` and `orphans`.
//!
//! `Search` scans the subtrees named on the command line and yields one `Visit` per node.

use futures::FutureExt as _;
use futures::future::join_all;
use futures::stream::{self, StreamExt as _};

use crate::conn::Conn;
use crate::model::{Error, ErrorKind, ZkPath};
use crate::tree::{Entries, Entry, ScanOptions, scan};

use super::target::{self, Target};
use crate::cli::args::Nodes;
use crate::cli::commands::{du, find, grep, orphans, sessions, tree};
use crate::cli::context::Context;
use crate::cli::term::output::Stop;
use crate::cli::term::progress::Progress;

/// How many subtrees are started together. Several dead cells then cost one timeout.
const MAX_CONCURRENT_SCANS: usize = 16;

/// The verbs that search.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Draw subtrees
    Tree(tree::Tree),
    /// Find nodes by name, size, age, session or data
    Find(find::Find),
    /// Print the lines of data that match a regular expression
    Grep(grep::Grep),
    /// Count the bytes and nodes of subtrees, the biggest first
    Du(du::Du),
    /// List the sessions that own ephemeral nodes
    Sessions(sessions::Sessions),
    /// Find nodes that Kafka, Pulsar, ClickHouse, Helix, Flink or locks have left over
    Orphans(orphans::Orphans),
}

pub(crate) async fn run(context: &mut Context, verb: Verb) -> Result<(), Stop> {
    match verb {
        Verb::Tree(args) => tree::run(context.named("tree"), args).await,
        Verb::Find(args) => find::run(context.named("find"), args).await,
        Verb::Grep(args) => grep::run(context.named("grep"), args).await,
        Verb::Du(args) => du::run(context.named("du"), args).await,
        Verb::Sessions(args) => sessions::run(context.named("sessions"), args).await,
        Verb::Orphans(args) => orphans::run(context.named("orphans"), args).await,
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

/// Reads the subtrees of the command line, one after the other.
pub(crate) struct Search<'a> {
    conn: &'a dyn Conn,
    options: ScanOptions,
    waiting: std::vec::IntoIter<Target>,
    /// The running scans, in reverse order: the current one is last.
    started: Vec<(Target, Entries<'a>)>,
    pub(crate) progress: Progress,
}

impl<'a> Search<'a> {
    pub(crate) async fn start(
        context: &mut Context,
        conn: &'a dyn Conn,
        nodes: &Nodes,
        max_depth: Option<usize>,
    ) -> Self {
        Search {
            conn,
            options: ScanOptions { max_depth, ..ScanOptions::default() },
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
            let mut entries = scan(self.conn, top.path.clone(), self.options.clone());
            starts.push(async { (top, stream::iter(entries.next().await).chain(entries).boxed()) });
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
