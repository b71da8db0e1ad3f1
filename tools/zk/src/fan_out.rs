//! `FanOut`: makes any number of unreachable cells cost a subcommand one timeout.
//!
//! Subcommands limit how many paths they work on at once, to bound their memory. A cell that is down would occupy such
//! a slot for a whole timeout, and the next one only afterwards. So the first request to a cell of a pattern sends a
//! probe to all of its cells. Until a cell responds, its reads fail with that probe. No request waits for a probe.
//! A failure counts for one timeout. After that, the next request probes all such cells again.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::{JoinSet, unconstrained};
use tokio::time::Instant;
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::wildcard::Pattern;
use zkcells::{CellName, Cells, Conn, ConnExt as _, Error, Pending, Read, ScopedConn, ZkPath};

/// A connection on which the cells of a pattern share one deadline for their first reply.
pub(crate) struct FanOut {
    inner: Arc<dyn Conn>,
    /// The timeout of `inner`.
    timeout: Duration,
    runtime: Handle,
    /// The expected cells that have not responded yet.
    cells: Mutex<HashMap<CellName, SilentCell>>,
}

/// The state of a cell that has not responded yet. Once a probe gets a response, the cell is forgotten.
enum SilentCell {
    /// A pattern covers the cell, but no probe has been sent.
    Expected,
    /// A probe is in flight. Reads share its deadline.
    Probed(PendingProbe, Instant),
    /// The last probe has failed, so requests fail at once. They start another probe, through which a subcommand that
    /// keeps running notices the recovery.
    Down(Failure, Option<PendingProbe>),
}

/// Yields `None` if the cell has responded.
type PendingProbe = BoxFuture<'static, Option<Failure>>;

struct Failure {
    err: Error,
    at: Instant,
}

impl SilentCell {
    /// Takes the result of a probe that has finished. Returns whether the cell has responded.
    fn poll_response(&mut self) -> bool {
        if let SilentCell::Probed(probe, _) | SilentCell::Down(_, Some(probe)) = self {
            // Otherwise Tokio's cooperative budget hides the results of all but the first 128 probes.
            match unconstrained(probe).now_or_never() {
                Some(Some(failure)) => *self = SilentCell::Down(failure, None),
                Some(None) => return true,
                None => {}
            }
        }
        false
    }

    fn needs_probe(&self, timeout: Duration) -> bool {
        match self {
            SilentCell::Expected => true,
            SilentCell::Probed(..) => false,
            SilentCell::Down(failure, _) => failure.at.elapsed() > timeout,
        }
    }
}

impl FanOut {
    pub(crate) fn new(inner: Arc<dyn Conn>, timeout: Duration) -> Self {
        FanOut { inner, timeout, runtime: Handle::current(), cells: Mutex::default() }
    }

    /// Announces requests to the `cells` in which `patterns` can match. Does no I/O.
    pub(crate) fn expect(&self, cells: &Cells, patterns: &[Pattern]) {
        let mut names = cells.listed();
        names.retain(|name| {
            let top = Cells::path_of(name);
            let covers = |pattern: &Pattern| {
                matches!(pattern.as_str(), "/" | Cells::PREFIX)
                    || pattern.matches(&top)
                    || pattern.matches_below(&top)
            };
            patterns.iter().any(covers)
        });
        if names.len() > 1 {
            let mut cells = self.cells.lock();
            for name in names {
                cells.entry(name).or_insert(SilentCell::Expected);
            }
        }
    }

    /// Returns the cell of `path` if it has not responded yet. Starts the probes that are due.
    fn silent_cell(&self, path: &ZkPath) -> Option<CellName> {
        let mut cells = self.cells.lock();
        if cells.is_empty() {
            return None;
        }
        let name = Cells::cell_of(path).ok()?;
        let cell = cells.get_mut(&name)?;
        if cell.poll_response() {
            cells.remove(&name);
            return None;
        }
        if cell.needs_probe(self.timeout) {
            cells.retain(|_, cell| !cell.poll_response());
            let deadline = Instant::now() + self.timeout;
            for (name, cell) in cells.iter_mut().filter(|(_, it)| it.needs_probe(self.timeout)) {
                *cell = SilentCell::Probed(self.probe(name), deadline);
            }
        }
        Some(name)
    }

    fn probe(&self, cell: &CellName) -> PendingProbe {
        // A task, because a call can have further steps, which nobody else would poll before the deadline.
        let mut task = JoinSet::new();
        let failure = self.inner.exists(Cells::path_of(cell)).start().map(|reply| {
            let err = reply.err().filter(Error::is_unavailable)?;
            Some(Failure { err, at: Instant::now() })
        });
        task.spawn_on(failure, &self.runtime);
        async move { task.join_next().await?.ok()? }.boxed()
    }

    /// Sends `request`, which concerns one `silent` cell, or only cells that have responded.
    fn send(&self, silent: Option<&CellName>, request: Request) -> Pending<Reply> {
        let Some(name) = silent else { return self.inner.call(request) };
        match self.cells.lock().get_mut(name) {
            // A write keeps its whole timeout, because cutting it short would leave its outcome unknown.
            Some(SilentCell::Probed(_, deadline)) if !request.op.is_write() => {
                let left = deadline.saturating_duration_since(Instant::now());
                ScopedConn::new(self.inner.clone()).with_timeout(left).call(request)
            }
            Some(SilentCell::Down(Failure { err, .. }, probe)) => {
                probe.get_or_insert_with(|| self.probe(name));
                Pending::ready(Err(err.clone().with_op(request.op.name()).at(&request.path)))
            }
            _ => self.inner.call(request),
        }
    }

    /// Sends the `reads` of each silent cell apart from the others.
    fn split_reads(&self, request: &Request, reads: &[Read]) -> Pending<Reply> {
        let mut parts: HashMap<Option<CellName>, Vec<(usize, Read)>> = HashMap::new();
        for (index, read) in reads.iter().enumerate() {
            parts.entry(self.silent_cell(read.path())).or_default().push((index, read.clone()));
        }
        if parts.keys().all(Option::is_none) {
            return self.inner.call(request.clone());
        }
        let mut sent = Vec::new();
        for (cell, part) in parts {
            let mut request = request.clone();
            request.op = Op::ReadMany(part.iter().map(|(_, read)| read.clone()).collect());
            sent.push(self.send(cell.as_ref(), request).map(|reply| (part, reply)));
        }
        Pending::new(async move {
            let mut all = Vec::new();
            for (part, reply) in join_all(sent).await {
                let replies = match reply {
                    Ok(Reply::Many(replies)) => replies,
                    Ok(_) => return Err(Error::unexpected_reply("read_many", "")),
                    Err(err) => {
                        let of = |read: &Read| err.clone().with_op(read.name()).at(read.path());
                        part.iter().map(|(_, read)| Err(of(read))).collect()
                    }
                };
                all.extend(part.into_iter().map(|(index, _)| index).zip(replies));
            }
            all.sort_unstable_by_key(|(index, _)| *index);
            Ok(Reply::Many(all.into_iter().map(|(_, reply)| reply).collect()))
        })
    }
}

impl Conn for FanOut {
    fn call(&self, request: Request) -> Pending<Reply> {
        let is_idle = self.cells.lock().is_empty();
        match &request.op {
            _ if is_idle => self.inner.call(request),
            Op::ReadMany(reads) => self.split_reads(&request, reads),
            _ => self.send(self.silent_cell(&request.path).as_ref(), request),
        }
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

impl fmt::Display for FanOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

impl fmt::Debug for FanOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.inner, f)
    }
}

#[cfg(test)]
mod tests {
    use zkcells::{DEFAULT_TIMEOUT, MemoryConn, MetaConn, Mode, tree};

    use super::*;

    /// Tokio lets a task see only 128 results before it must yield.
    #[tokio::test(start_paused = true)]
    async fn any_number_of_cells_count_as_responding_after_their_probes() {
        let names = (0..300).map(|number| format!("c{number}"));
        let cells =
            names.fold(Cells::builder(), |cells, name| cells.cell(name.as_str(), "memory:"));
        let cells = cells.build().unwrap();
        let conn = FanOut::new(Arc::new(MetaConn::new(cells.clone())), DEFAULT_TIMEOUT);
        conn.expect(&cells, &[Pattern::new("/zk/*/motd").unwrap()]);
        conn.exists("/zk/c0/motd").await.unwrap();
        tokio::time::sleep(DEFAULT_TIMEOUT).await;
        let mut silent = cells.listed();
        silent.retain(|cell| conn.silent_cell(&Cells::path_of(cell)).is_some());
        assert_eq!(silent.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cell_that_has_recovered_does_not_fail_with_an_old_error() {
        let cells = Cells::builder().cell("up", "memory:").cell("late", "memory:").build().unwrap();
        let late = Arc::new(MemoryConn::new());
        late.lose_connection();
        let tree = MetaConn::new(cells.clone()).with_conn("late", late.clone()).unwrap();
        let conn = FanOut::new(Arc::new(tree), DEFAULT_TIMEOUT);
        conn.expect(&cells, &[Pattern::new("/zk/*/motd").unwrap()]);
        conn.exists("/zk/up/motd").await.unwrap();
        tokio::time::sleep(3 * DEFAULT_TIMEOUT).await;
        late.accept();
        conn.exists("/zk/late/motd").await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_keeps_its_timeout_while_its_cell_is_probed() {
        let cells = Cells::builder().cell("up", "memory:").cell("down", "memory:").build().unwrap();
        let down = Arc::new(MemoryConn::new());
        down.lose_connection();
        let tree = MetaConn::new(cells.clone()).with_conn("down", down).unwrap();
        let conn = FanOut::new(Arc::new(tree), DEFAULT_TIMEOUT);
        conn.expect(&cells, &[Pattern::new("/zk/*/motd").unwrap()]);
        conn.exists("/zk/up/motd").await.unwrap();
        tokio::time::sleep(DEFAULT_TIMEOUT / 2).await;
        let start = Instant::now();
        conn.create("/zk/down/motd", "", Mode::Persistent).await.unwrap_err();
        assert_eq!(start.elapsed().as_secs_f64().round(), 10.0);
    }

    #[tokio::test(start_paused = true)]
    async fn dead_cells_cost_one_timeout_even_if_they_are_queried_in_turn() {
        let names = ["a", "b", "c"];
        let cells = Cells::builder().cell("up", "memory:").cell("empty", "memory:");
        let cells = names.iter().fold(cells, |cells, name| cells.cell(*name, "memory:"));
        let cells = cells.build().unwrap();
        let down = Arc::new(MemoryConn::new());
        down.lose_connection();
        let mut tree = MetaConn::new(cells.clone());
        for name in names {
            tree = tree.with_conn(name, down.clone()).unwrap();
        }
        tree::create_all(&tree, "/zk/up/motd", "", Mode::Persistent).await.unwrap();
        let conn = FanOut::new(Arc::new(tree), DEFAULT_TIMEOUT);
        conn.expect(&cells, &[Pattern::new("/zk/*/motd").unwrap()]);
        let start = Instant::now();
        for name in names {
            let path = format!("/zk/{name}/motd");
            assert_eq!(conn.get(&path).await.unwrap_err().path(), path);
            let reads = [&path, "/zk/up/motd"].map(|path| Read::Get(ZkPath::new(path).unwrap()));
            let replies = conn.read_many(reads).await.unwrap();
            assert!(replies[0].is_err() && replies[1].is_ok());
        }
        assert_eq!(conn.exists("/zk/empty/motd").await.unwrap(), None);
        assert_eq!(start.elapsed().as_secs_f64().round(), 10.0);

        // Old failures are checked again, with one deadline for all cells.
        tokio::time::sleep(3 * DEFAULT_TIMEOUT).await;
        let start = Instant::now();
        for name in names {
            conn.exists(format!("/zk/{name}")).await.unwrap_err();
        }
        assert_eq!(start.elapsed().as_secs_f64().round(), 10.0);

        down.accept();
        // This starts the next probe, if none is pending.
        drop(conn.exists("/zk/a").start());
        tokio::time::sleep(Duration::from_secs(1)).await;
        conn.exists("/zk/a/motd").await.unwrap();
    }
}
