//! Servers for one test, which it can stop, kill, and partition.
//!
//! All tests share [`LocalCells`](crate::cells::LocalCells). An [`Ensemble`] is for tests
//! that break servers. It takes a few seconds to start, so tests that repair what they break may
//! share one. For faults between clients and a server, use a
//! [`FaultProxy`](crate::proxy::FaultProxy).
//!
//! ```no_run
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells_testkit::servers::Ensemble;
//! use zkcells::{ConnExt, SessionOptions, ZkConn};
//! let ensemble = Ensemble::start(3).await?;
//! let conn = ZkConn::connect(&ensemble.addrs(), SessionOptions::default()).await?;
//! let old = ensemble.kill_leader().await;
//! let new = ensemble.until_another_leads(old).await;
//! println!("{new} leads now: {:?}", conn.exists("/").await?);
//! ensemble.restart(old);
//! ensemble.until_all_serve().await;
//! # Ok(()) }
//! ```
//!
//! # Faults
//!
//! | method | fault |
//! |---|---|
//! | [`stop`](Ensemble::stop) until [`cont`](Ensemble::cont) | a server hangs, with open connections |
//! | [`kill`](Ensemble::kill), [`kill_leader`](Ensemble::kill_leader) until [`restart`](Ensemble::restart) | a server is killed, and loses its memory |
//! | [`fill_disk`](Ensemble::fill_disk) until [`restart`](Ensemble::restart) | a server cannot write, and stops serving |
//! | [`cut_from_peers`](Ensemble::cut_from_peers) until [`join_peers`](Ensemble::join_peers) | clients reach a server, other servers do not |
//! | [`abandon_leader`](Ensemble::abandon_leader) until [`join_peers`](Ensemble::join_peers) | a leader is replaced, and does not know it yet |
//!
//! Signals are only sent to processes that the ensemble started. Each method returns when the fault
//! has taken effect, and panics if it cannot. [`held`](Ensemble::held) counts what a partition has
//! stopped.
//!
//! The servers are stopped when the `Ensemble` is dropped, or when the process that created it exits or is killed.

mod four_letter_words;
mod links;
mod process;
mod run;

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

pub use four_letter_words::{Mode, ServerInfo, ask};
use links::Links;
use process::Process;
use run::EnsembleRun;
use tokio::time::{Instant, sleep};
use zkcells::Error;

/// The name of the only cell in the cell map of an ensemble.
const CELL: &str = "ensemble";
/// How long to wait for servers.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How often to check meanwhile.
const PAUSE: Duration = Duration::from_millis(20);

/// One or more servers for this process only. Dropping it stops them.
///
/// If a test panics, the logs of the servers are kept, and their directory is printed.
#[must_use = "dropping it stops the servers"]
pub struct Ensemble {
    /// Declared first, so that the servers stop before the links between them.
    run: EnsembleRun,
    addrs: Vec<String>,
    links: Links,
}

impl Ensemble {
    /// Starts `servers` servers (1 to 9; usually 1 or 3), and waits until all of them serve.
    ///
    /// The script `cells/up` of this project starts them in a new directory, so this only works in
    /// a checkout of the project.
    ///
    /// # Errors
    ///
    /// `Config` with the output of `cells/up`.
    pub async fn start(servers: usize) -> Result<Ensemble, Error> {
        Self::start_with(servers, "", "").await
    }

    /// Like [`start`](Self::start), with Java system properties for each server, for example
    /// `-Dreadonlymode.enabled=true`, and with more lines for each `zoo.cfg`.
    ///
    /// # Errors
    ///
    /// `Config` with the output of `cells/up`.
    pub async fn start_with(
        servers: usize,
        properties: &str,
        settings: &str,
    ) -> Result<Ensemble, Error> {
        Self::launch(servers, properties, settings, "new").await
    }

    /// Like [`start`](Self::start), with an age as in [`MemoryEnsemble::with_age`](zkcells::MemoryEnsemble::with_age).
    ///
    /// Only `/apps/main` depends on whether `seed` is odd. The nodes `/apps/old/0` to `/apps/old/31` are always two
    /// writes below `i32::MAX` child creates and versions, and `/apps/old/minus-two-0` and so on have version -2.
    ///
    /// # Errors
    ///
    /// `Config` with the output of `cells/up`.
    pub async fn start_aged(servers: usize, seed: u64) -> Result<Ensemble, Error> {
        Self::launch(servers, "", "", &seed.to_string()).await
    }

    async fn launch(
        servers: usize,
        properties: &str,
        settings: &str,
        age: &str,
    ) -> Result<Ensemble, Error> {
        let mut run = EnsembleRun::begin()?;
        run.write("age", age)?;
        run.write("properties", properties)?;
        run.write("settings", settings)?;
        let ports = run.dir().join(CELL).join("ports");
        let links = Links::between(servers, ports.clone())
            .map_err(|err| run.error("no ports for the links between servers", err))?;
        run.write("map", &format!("{CELL} {servers}\n"))?;
        run.write("peers", &links.table(CELL))?;
        run.up().await?;
        let ports = links::ports(&ports);
        let addrs = ports.iter().map(|ports| format!("127.0.0.1:{}", ports.client)).collect();
        Ok(Ensemble { run, addrs, links })
    }

    // --- addresses

    /// The number of servers, including stopped servers.
    pub fn count(&self) -> usize {
        self.addrs.len()
    }

    /// The client address of server `n`, from 1.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub fn addr(&self, n: usize) -> &str {
        match n.checked_sub(1).and_then(|place| self.addrs.get(place)) {
            Some(addr) => addr,
            None => panic!("{self} has no server {n}"),
        }
    }

    /// The client addresses of all servers, as a connect string.
    pub fn addrs(&self) -> String {
        self.addrs.join(",")
    }

    /// The `dataDir` of server `n`.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub fn data_dir(&self, n: usize) -> PathBuf {
        self.dir(n).join("data")
    }

    // --- faults

    /// Suspends server `n`: it keeps its connections, accepts new connections, and never replies.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn stop(&self, n: usize) {
        self.process(n).stop();
    }

    /// Resumes a suspended server.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn cont(&self, n: usize) {
        self.process(n).cont();
    }

    /// Kills server `n`. Returns when the process is gone. Data that was not written is lost.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn kill(&self, n: usize) {
        self.process(n).kill();
    }

    /// Kills the leader and returns its number.
    ///
    /// # Panics
    ///
    /// If there is no leader within 60 s.
    pub async fn kill_leader(&self) -> usize {
        let leader = self.until_one_leads().await;
        self.kill(leader);
        leader
    }

    /// Makes every further write of server `n` to its disk fail, as if the disk were full.
    ///
    /// The server fails at its next write, so clients must write meanwhile. Returns when it has
    /// stopped serving and was killed. After a [`restart`](Self::restart) it can write again.
    ///
    /// # Panics
    ///
    /// If the server is not running, or still serves after 60 s.
    pub async fn fill_disk(&self, n: usize) {
        self.process(n).fill_disk();
        self.until(&format!("server {n} still serves"), || async {
            (!self.serves(n).await).then_some(())
        })
        .await;
        // Some servers exit, others look for a leader forever.
        if let Some(process) = Process::of(&self.dir(n)) {
            process.end();
        }
    }

    /// Starts server `n` again with its data and ports. Does nothing if it is running.
    ///
    /// It serves after a second or more: see [`until_serving`](Self::until_serving).
    ///
    /// # Panics
    ///
    /// If it cannot be started.
    pub fn restart(&self, n: usize) {
        let _ = self.addr(n);
        if let Err(err) = self.run.start(CELL, n) {
            panic!("{self}: server {n} does not start: {err}");
        }
    }

    /// Replaces the additional lines of `zoo.cfg`. A server gets them at its next [`restart`](Self::restart).
    ///
    /// # Panics
    ///
    /// If they cannot be written.
    pub fn set_settings(&self, settings: &str) {
        if let Err(err) = self.run.write("settings", settings) {
            panic!("{self}: {err}");
        }
    }

    /// Replaces the Java system properties. A server gets them at its next [`restart`](Self::restart).
    ///
    /// # Panics
    ///
    /// If they cannot be written.
    pub fn set_properties(&self, properties: &str) {
        if let Err(err) = self.run.write("properties", properties) {
            panic!("{self}: {err}");
        }
    }

    /// Kills server `n` if it is running, deletes its data, and starts it again, like
    /// [`restart`](Self::restart).
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn wipe(&self, n: usize) {
        if let Some(process) = Process::of(&self.dir(n)) {
            process.kill();
        }
        if let Err(err) = std::fs::remove_dir_all(self.dir(n).join("data")) {
            panic!("{self}: cannot delete the data of server {n}: {err}");
        }
        self.restart(n);
    }

    /// Saves the data of server `n` for [`restore`](Self::restore).
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn back_up(&self, n: usize) {
        self.stop(n);
        self.replace_directory(n, "data", "backup");
        self.cont(n);
    }

    /// Kills server `n`, and starts it with the data of the last [`back_up`](Self::back_up).
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn restore(&self, n: usize) {
        self.kill(n);
        self.replace_directory(n, "backup", "data");
        self.restart(n);
    }

    fn replace_directory(&self, n: usize, from: &str, to: &str) {
        let mut copy = std::process::Command::new("sh");
        copy.current_dir(self.dir(n)).arg("-c").arg(format!("rm -rf {to} && cp -a {from} {to}"));
        assert!(
            copy.status().is_ok_and(|it| it.success()),
            "{self}: cannot copy {from} of server {n}"
        );
    }

    /// Partitions server `n` from all other servers, while clients still reach it.
    ///
    /// No bytes pass between them, but connections stay open, as after a switch failure.
    /// Servers without a quorum notice it after `syncLimit` (5 s here), and serve reads until
    /// then.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub fn cut_from_peers(&self, n: usize) {
        let _ = self.addr(n);
        self.links.cut(n);
    }

    /// Like [`cut_from_peers`](Self::cut_from_peers) for the leader `n`, but its followers notice it
    /// at once. They elect another leader, so that two servers claim to lead for a few seconds.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub fn abandon_leader(&self, n: usize) {
        self.cut_from_peers(n);
        self.links.disconnect_followers();
    }

    /// Heals the partition of server `n`. The bytes that were stopped are delivered.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub fn join_peers(&self, n: usize) {
        let _ = self.addr(n);
        self.links.join(n);
    }

    /// How often traffic between servers was stopped by a partition. Assert it, so that a test
    /// fails if its partition had no effect.
    pub fn held(&self) -> u64 {
        self.links.held()
    }

    /// Undoes all faults: resumes suspended servers, restarts killed servers, and heals partitions.
    ///
    /// Returns when all servers serve.
    ///
    /// # Panics
    ///
    /// If that takes more than 60 s.
    pub async fn mend(&self) {
        for n in 1..=self.count() {
            self.links.join(n);
            match Process::of(&self.dir(n)) {
                Some(process) => process.cont(),
                None => self.restart(n),
            }
        }
        self.until_all_serve().await;
    }

    // --- the state of servers

    /// The reply of server `n` to a four-letter word; `None` if there is none within 2 s.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub async fn ask(&self, n: usize, word: &str) -> Option<String> {
        ask(self.addr(n), word).await.ok()
    }

    /// The state of server `n`; `None` if it does not serve.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub async fn info(&self, n: usize) -> Option<ServerInfo> {
        four_letter_words::info(&self.ask(n, "srvr").await?)
    }

    /// Whether server `n` serves.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub async fn serves(&self, n: usize) -> bool {
        self.info(n).await.is_some()
    }

    /// Returns the leader; a standalone server counts as leader.
    ///
    /// During a partition several servers may claim to lead. Then this returns the server with the latest
    /// epoch.
    pub async fn leader(&self) -> Option<usize> {
        let all = (1..=self.count()).map(|n| async move { (self.info(n).await, n) });
        let leaders = futures::future::join_all(all).await.into_iter().filter_map(|(info, n)| {
            let info = info.filter(|info| info.mode != Mode::Follower)?;
            Some((info.zxid >> 32, n))
        });
        leaders.max().map(|(_, n)| n)
    }

    /// The sessions that the leader knows; `None` without a leader.
    ///
    /// A leader briefly omits a session each time it hears of it, so this asks twice.
    pub async fn sessions(&self) -> Option<BTreeSet<i64>> {
        let leader = self.leader().await?;
        let mut sessions = BTreeSet::new();
        for _ in 0..2 {
            sessions.extend(four_letter_words::sessions(&self.ask(leader, "dump").await?));
        }
        Some(sessions)
    }

    /// The sessions connected to server `n`, once per connection.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub async fn connected(&self, n: usize) -> Vec<i64> {
        self.ask(n, "cons")
            .await
            .map(|cons| four_letter_words::connected(&cons))
            .unwrap_or_default()
    }

    /// The number of watches on server `n`.
    ///
    /// # Panics
    ///
    /// If there is no such server.
    pub async fn watches(&self, n: usize) -> Option<usize> {
        four_letter_words::watches(&self.ask(n, "wchs").await?)
    }

    // --- waits

    /// Waits until server `n` serves.
    ///
    /// # Panics
    ///
    /// If it takes more than 60 s, or there is no such server.
    pub async fn until_serving(&self, n: usize) {
        self.until(&format!("server {n} does not serve"), || async {
            self.serves(n).await.then_some(())
        })
        .await;
    }

    /// Waits until all servers serve.
    ///
    /// # Panics
    ///
    /// If it takes more than 60 s.
    pub async fn until_all_serve(&self) {
        for n in 1..=self.count() {
            self.until_serving(n).await;
        }
    }

    /// Waits until a server leads and returns its number.
    ///
    /// # Panics
    ///
    /// If it takes more than 60 s.
    pub async fn until_one_leads(&self) -> usize {
        self.until("no server leads", || self.leader()).await
    }

    /// Waits until a server other than `old` leads and returns its number.
    ///
    /// # Panics
    ///
    /// If it takes more than 60 s.
    pub async fn until_another_leads(&self, old: usize) -> usize {
        self.until(&format!("no server but {old} leads"), || async {
            self.leader().await.filter(|leader| *leader != old)
        })
        .await
    }

    /// Waits until the leader has expired or closed session `id`. Its nodes are deleted shortly after.
    ///
    /// To learn exactly when it ended, watch one of its ephemeral nodes on another server.
    ///
    /// # Panics
    ///
    /// If it takes more than 60 s.
    pub async fn until_ended(&self, id: i64) {
        self.until(&format!("session {id:#x} did not end"), || async {
            (!self.sessions().await?.contains(&id)).then_some(())
        })
        .await;
    }

    async fn until<T, F>(&self, otherwise: &str, mut look: impl FnMut() -> F) -> T
    where
        F: Future<Output = Option<T>>,
    {
        let end = Instant::now() + TIMEOUT;
        loop {
            if let Some(found) = look().await {
                return found;
            }
            assert!(Instant::now() < end, "{self}: {otherwise} within {TIMEOUT:?}");
            sleep(PAUSE).await;
        }
    }

    fn dir(&self, n: usize) -> PathBuf {
        let _ = self.addr(n);
        self.run.dir().join(CELL).join(n.to_string())
    }

    fn process(&self, n: usize) -> Process {
        match Process::of(&self.dir(n)) {
            Some(process) => process,
            None => panic!("{self}: server {n} is not running"),
        }
    }
}

impl Drop for Ensemble {
    fn drop(&mut self) {
        let kept = self.run.dir().with_extension("logs");
        if std::thread::panicking() && std::fs::create_dir(&kept).is_ok() {
            for n in 1..=self.count() {
                // A missing log must not cause a second panic.
                let _ = std::fs::copy(self.dir(n).join("server.log"), kept.join(n.to_string()));
            }
            eprintln!("{self}: the logs of the servers are in {}", kept.display());
        }
    }
}

impl fmt::Display for Ensemble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ensemble({})", self.addrs())
    }
}

impl fmt::Debug for Ensemble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ensemble")
            .field("addrs", &self.addrs)
            .field("run", &self.run.dir())
            .finish_non_exhaustive()
    }
}
