//! `Workload`: concurrent clients that read and write at random, to produce a `History` for checking.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{join, join_all, try_join_all};
use parking_lot::Mutex;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Mode, Moment, Version, ZkPath, tree};

use super::check::leaves_open;
use super::{History, HistoryConn};

/// The maximum number of writes of unknown outcome on one node. More would make the search too slow.
const MAX_UNKNOWN: usize = 6;

/// Clients that write and read a few nodes at random, and record a [`History`].
///
/// The same seed leads to the same choices, but not to the same timing.
#[derive(Clone, Debug)]
pub struct Workload {
    seed: u64,
    clients: usize,
    keys: usize,
    calls_per_key: usize,
    pause: Duration,
}

impl Workload {
    /// Six clients that use three nodes at a time. Each node is replaced after 400 calls.
    pub fn new(seed: u64) -> Self {
        Workload { seed, clients: 6, keys: 3, calls_per_key: 400, pause: Duration::ZERO }
    }

    /// Sets the number of clients, from 1 to 9.
    #[must_use]
    pub fn with_clients(mut self, clients: usize) -> Self {
        self.clients = clients.clamp(1, 9);
        self
    }

    /// Sets the number of nodes used at a time, at least 1.
    #[must_use]
    pub fn with_keys(mut self, keys: usize) -> Self {
        self.keys = keys.max(1);
        self
    }

    /// Sets the number of calls per node, at most 10,000.
    #[must_use]
    pub fn with_calls_per_key(mut self, calls: usize) -> Self {
        self.calls_per_key = calls.clamp(1, 10_000);
        self
    }

    /// Sets the mean pause of each client between its calls. By default there is none.
    #[must_use]
    pub fn with_pause(mut self, pause: Duration) -> Self {
        self.pause = pause;
        self
    }

    /// Runs the clients until `meanwhile` is done, then reads all current nodes once more.
    ///
    /// Returns the history, and the result of `meanwhile`. `connect` opens the connection of each
    /// client, given its number. The nodes are created below `root`, which is created if it is
    /// missing. The connections decide how long a call may take.
    ///
    /// # Errors
    ///
    /// Fails if `connect` fails, or if `root` cannot be created. Errors of calls are recorded in the history.
    pub async fn run<T, C, F>(
        &self,
        root: &str,
        connect: C,
        meanwhile: impl Future<Output = T>,
    ) -> Result<(History, T), Error>
    where
        C: Fn(usize) -> F,
        F: Future<Output = Result<Arc<dyn Conn>, Error>>,
    {
        let history = History::new();
        let conns = try_join_all((0..self.clients).map(connect)).await?;
        if let Some(conn) = conns.first() {
            make(conn, root).await?;
        }
        let nodes = NodesInUse {
            root: ZkPath::new(root)?,
            calls_per_key: self.calls_per_key,
            places: Mutex::new(vec![NodeSlot::default(); self.keys]),
        };
        let over = AtomicBool::new(false);
        let clients = conns.into_iter().enumerate().map(|(number, conn)| {
            let client = WorkloadClient {
                number,
                conn: history.conn(conn),
                random: fastrand::Rng::with_seed(self.seed.wrapping_add(number as u64)),
                written: 0,
                known: None,
            };
            client.run(&nodes, self.pause, &over)
        });
        let meanwhile = async {
            let result = meanwhile.await;
            over.store(true, Ordering::Relaxed);
            result
        };
        let (result, _) = join(meanwhile, join_all(clients)).await;
        Ok((history, result))
    }
}

/// Creates `root` if it is missing. Retries for a minute, because the connection may have a short timeout.
async fn make(conn: &dyn Conn, root: &str) -> Result<(), Error> {
    let end = Moment::after(Duration::from_secs(60));
    loop {
        let made = match conn.exists(root).await {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => tree::create_all(conn, root, "", Mode::Persistent).await.map(drop),
            Err(err) => Err(err),
        };
        match made {
            Err(err) if end.is_past() => return Err(err),
            // If it was created after all, the next `exists` shows it.
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            Ok(()) => return Ok(()),
        }
    }
}

/// The nodes in use.
struct NodesInUse {
    root: ZkPath,
    calls_per_key: usize,
    places: Mutex<Vec<NodeSlot>>,
}

/// A slot for one node at a time.
#[derive(Clone, Copy, Default)]
struct NodeSlot {
    /// The number of earlier nodes in this slot.
    turn: usize,
    /// The calls on the current node.
    calls: usize,
    /// How many of them are writes of unknown outcome.
    unknown: usize,
}

impl NodesInUse {
    /// Returns the node at `place` for one more call.
    fn take(&self, place: usize) -> ZkPath {
        let mut places = self.places.lock();
        // Invariant: clients choose among the existing slots.
        let now = &mut places[place];
        if now.calls >= self.calls_per_key || now.unknown >= MAX_UNKNOWN {
            *now = NodeSlot { turn: now.turn + 1, ..NodeSlot::default() };
        }
        now.calls += 1;
        self.root.child(&format!("register-{place}-{}", now.turn))
    }

    /// Counts a write of unknown outcome at `place`.
    fn count_unknown(&self, place: usize) {
        self.places.lock()[place].unknown += 1;
    }

    fn count(&self) -> usize {
        self.places.lock().len()
    }
}

struct WorkloadClient {
    number: usize,
    conn: HistoryConn,
    random: fastrand::Rng,
    written: usize,
    /// The last node that was read, and its version.
    known: Option<(ZkPath, i32)>,
}

impl WorkloadClient {
    async fn run(mut self, nodes: &NodesInUse, pause: Duration, over: &AtomicBool) {
        while !over.load(Ordering::Relaxed) {
            // A `MemoryEnsemble` replies at once, so other tasks would never run.
            tokio::task::yield_now().await;
            // Calls come in bursts of ten on average, so that calls of different clients overlap.
            if !pause.is_zero() && self.random.u8(..10) == 0 {
                tokio::time::sleep(pause.mul_f64(20.0 * self.random.f64())).await;
            }
            let place = self.random.usize(..nodes.count());
            let result = match self.random.u8(..10) {
                0 => self.set_twice(nodes, place).await,
                _ => self.call(&nodes.take(place)).await,
            };
            let Err(kind) = result else { continue };
            if leaves_open(kind) {
                nodes.count_unknown(place);
            }
            if !is_news(kind) {
                // Calls that fail at once must not fill the history.
                let pause = self.random.u64(5..40);
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        }
        for place in 0..nodes.count() {
            // Errors are in the history.
            let _ = self.read_fresh(&nodes.take(place)).await;
        }
    }

    async fn call(&mut self, key: &ZkPath) -> Result<(), ErrorKind> {
        let expected = match &self.known {
            Some((known, version)) if known == key && self.random.bool() => {
                Version::Exact(*version)
            }
            _ => Version::Any,
        };
        match self.random.u32(..100) {
            ..18 => self.read(key).await,
            18..38 => self.read_fresh(key).await,
            38..43 => self.conn.exists(key).await.map(drop).map_err(|err| err.kind()),
            43..78 => {
                let data = self.data();
                let set = self.conn.set(key, data, expected).await.map_err(|err| err.kind());
                if set == Err(ErrorKind::NoNode) {
                    return self.create(key).await;
                }
                self.known = Some((key.clone(), set?.version));
                Ok(())
            }
            78..90 => self.create(key).await,
            _ => self.conn.delete(key, expected).await.map_err(|err| err.kind()),
        }
    }

    /// Queues two writes of the node at `place`, and returns the result of the second.
    async fn set_twice(&mut self, nodes: &NodesInUse, place: usize) -> Result<(), ErrorKind> {
        let key = nodes.take(place);
        let [first, second] =
            [self.data(), self.data()].map(|data| self.conn.set(&key, data, Version::Any).start());
        if first.await.is_err_and(|err| leaves_open(err.kind())) {
            nodes.count_unknown(place);
        }
        second.await.map(drop).map_err(|err| err.kind())
    }

    async fn create(&mut self, key: &ZkPath) -> Result<(), ErrorKind> {
        let data = self.data();
        self.conn.create(key, data, Mode::Persistent).await.map_err(|err| err.kind())?;
        self.known = Some((key.clone(), 0));
        Ok(())
    }

    async fn read(&mut self, key: &ZkPath) -> Result<(), ErrorKind> {
        let node = self.conn.get(key).await.map_err(|err| err.kind())?;
        self.known = Some((key.clone(), node.stat.version));
        Ok(())
    }

    async fn read_fresh(&mut self, key: &ZkPath) -> Result<(), ErrorKind> {
        self.conn.sync(key).await.map_err(|err| err.kind())?;
        self.read(key).await
    }

    /// Unique data.
    fn data(&mut self) -> String {
        self.written += 1;
        format!("{}-{}", self.number, self.written)
    }
}

/// Whether an error reveals something about the node, and not only about the connection.
fn is_news(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NoNode | ErrorKind::NodeExists | ErrorKind::BadVersion)
}
