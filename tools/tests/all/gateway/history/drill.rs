//! Three gateways are killed, frozen and restarted at random under [clients](super::clients) that list their cell ports.
//!
//! Phases of kills and of freezes alternate. A phase ends when every client has seen a new write, so each lost session
//! belongs to one phase. A watched node is not written again until its client has read it, so a later event cannot
//! hide a lost one.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::timeout;
use zkcells::recipes::{Layout, Lock};
use zkcells::{Error, Version, tree};

use super::clients::{Aspect, BACKOFF, Client, Prize, SESSION_TIMEOUT, command_of};
use super::*;
use crate::support::command::signal;
use crate::support::fleet::{LIBRARIES, now};
use crate::support::recipes::boxed;
use crate::support::within;

/// The time limit for the start of the clients, and for the end of a phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(120);

/// The time after which an event is lost. It outlasts two freezes and a new session.
const EVENT_TIMEOUT: Duration = Duration::from_secs(45);

/// The three processes that clients list.
enum Front<'a> {
    Gateways(Vec<(Process, String)>),
    Servers(&'a Ensemble),
}

impl Front<'_> {
    fn gateways(servers: &str) -> Self {
        let start = |_| Process::with_options(servers, &[]);
        Front::Gateways((0..3).map(start).collect())
    }

    fn addrs(&self) -> String {
        match self {
            Front::Gateways(all) => Vec::from_iter(all.iter().map(|one| &*one.1)).join(","),
            Front::Servers(ensemble) => ensemble.addrs(),
        }
    }

    /// Kills process `n`, and starts it again after `pause`.
    async fn kill(&mut self, n: usize, pause: Duration) {
        match self {
            Front::Gateways(all) => {
                all[n].0.kill();
                sleep(pause).await;
                block_in_place(|| all[n].0.restart());
            }
            Front::Servers(ensemble) => {
                ensemble.kill(n + 1);
                sleep(pause).await;
                block_in_place(|| ensemble.restart(n + 1));
                ensemble.until_all_serve().await;
            }
        }
    }

    async fn freeze(&self, n: usize, time: Duration) {
        match self {
            Front::Gateways(all) => {
                signal(all[n].0.child.id(), "-STOP");
                sleep(time).await;
                signal(all[n].0.child.id(), "-CONT");
            }
            Front::Servers(ensemble) => {
                ensemble.stop(n + 1);
                sleep(time).await;
                ensemble.cont(n + 1);
                ensemble.until_all_serve().await;
            }
        }
    }
}

/// Writes one aspect of a watched node, and waits for its client after each write.
struct Writer {
    client: Arc<Client>,
    aspect: Aspect,
    /// The number of writes whose wait has ended.
    rounds: watch::Sender<usize>,
    /// The versions that the client has not read in time.
    missed: Mutex<Vec<i32>>,
}

impl Writer {
    async fn run(self: Arc<Self>, conn: Arc<ZkConn>, patience: Duration, mut rng: Rng) {
        loop {
            sleep(Duration::from_millis(rng.u64(..400))).await;
            let Ok(version) = self.write(&conn).await else {
                sleep(BACKOFF).await;
                continue;
            };
            if timeout(patience, self.client.has_seen(self.aspect, version)).await.is_err() {
                self.missed.lock().unwrap().push(version);
            }
            self.rounds.send_modify(|rounds| *rounds += 1);
        }
    }

    /// Changes the node, and returns its new version.
    async fn write(&self, conn: &ZkConn) -> Result<i32, Error> {
        let path = &*self.client.watched;
        let child = format!("{}/child", self.client.watched);
        match self.aspect {
            Aspect::Data => drop(conn.set(path, "", Version::Any).await?),
            Aspect::Children if conn.exists(&child).await?.is_some() => {
                conn.delete(&child, Version::Any).await?;
            }
            Aspect::Children => drop(conn.create(&child, "", Mode::Persistent).await?),
        }
        Ok(self.aspect.version(&conn.get(path).await?.stat))
    }
}

/// The figures of a drill.
#[derive(Debug, Default)]
struct Findings {
    kills: usize,
    freezes: usize,
    holds: usize,
    overlaps: Vec<String>,
    /// The longest time in which a lock or election had no holder.
    longest_vacancy: Duration,
    /// The contenders that have never held their guard.
    starved: Vec<String>,
    events: usize,
    lost_events: Vec<String>,
    /// The number of lost sessions, by client.
    lost_to_kills: BTreeMap<String, usize>,
    lost_to_freezes: BTreeMap<String, usize>,
}

impl Findings {
    fn add_holds(&mut self, prize: &Prize) {
        let mut holds = prize.holds.lock().unwrap();
        holds.sort_by_key(|hold| hold.start);
        self.holds += holds.len();
        let mut latest = holds.first().expect("no client has held the guard");
        for hold in holds.iter().skip(1) {
            match u64::try_from(hold.start - latest.end) {
                Ok(gap) => self.add_vacancy(gap),
                Err(_) => self.overlaps.push(format!(
                    "{}: {} began {} ms before {} ended",
                    prize.path,
                    hold.client,
                    (latest.end - hold.start) / 1_000_000,
                    latest.client
                )),
            }
            latest = if hold.end > latest.end { hold } else { latest };
        }
        // The current holder has not reported yet.
        let unreported = i64::try_from((SESSION_TIMEOUT * 3 / 2).as_nanos()).unwrap();
        self.add_vacancy(u64::try_from(now() - latest.end - unreported).unwrap_or(0));
        let contenders = prize.contenders.lock().unwrap();
        let starved =
            contenders.iter().filter(|name| holds.iter().all(|hold| hold.client != **name));
        self.starved.extend(starved.map(|name| format!("{}: {name}", prize.path)));
    }

    fn add_vacancy(&mut self, nanos: u64) {
        self.longest_vacancy = self.longest_vacancy.max(Duration::from_nanos(nanos));
    }

    fn assert_clean(&self) {
        assert!(self.overlaps.is_empty(), "two holders");
        assert!(self.lost_events.is_empty(), "lost events");
        assert!(self.lost_to_kills.is_empty(), "kills have ended sessions");
        assert!(self.starved.is_empty() && self.longest_vacancy < SESSION_TIMEOUT * 3, "a stall");
    }
}

/// The clients of a drill. Dropping it ends them.
struct Drill {
    tasks: JoinSet<()>,
    prizes: Vec<Arc<Prize>>,
    clients: Vec<Arc<Client>>,
    writers: Vec<Arc<Writer>>,
    /// The number of sessions of each client at the end of the last phase.
    sessions: Vec<usize>,
    findings: Findings,
}

impl Drill {
    /// Starts clients of `front`, and a contender and the writers on `servers`. An event is lost after `patience`.
    async fn start(servers: &str, front: &str, patience: Duration, rng: &mut Rng) -> Drill {
        let root = format!("/{}", fresh_root());
        let mut tasks = JoinSet::new();
        let direct = connect(servers, SESSION_TIMEOUT).await;
        // A control has other nodes behind its gateways.
        let sides = [direct.clone(), connect(front, SESSION_TIMEOUT).await];
        let create = async |path: &str| {
            for conn in &sides {
                tree::ensure_path(conn, path).await.unwrap();
            }
        };
        let mut prizes = Vec::new();
        let mut clients = Vec::new();
        for recipe in some() {
            let path = format!("{root}/{}", recipe.name());
            create(&path).await;
            prizes.push(Prize::new(path, move |conn, path| recipe.acquire(conn, path)));
        }
        for library in LIBRARIES {
            let names = if library == "kazoo" { Layout::Kazoo } else { Layout::Curator };
            let lock = Prize::new(format!("{root}/{library}"), move |conn, path| {
                let lock = Lock::new(conn, path).with_layout(names);
                async move { lock.acquire().await.map(boxed) }.boxed()
            });
            create(&lock.path).await;
            let command = block_in_place(|| command_of(library));
            for (name, lock) in [("1", Some(&lock)), ("2", Some(&lock)), ("reader", None)] {
                let client = Client::new(&format!("{library}-{name}"), &root);
                create(&client.watched).await;
                tasks.spawn(client.clone().run(command.clone(), front.into(), lock.cloned()));
                clients.push(client);
            }
            prizes.push(lock);
        }
        let mut contenders = vec![("direct".to_string(), direct.clone())];
        for name in ["ours-1", "ours-2"] {
            let client = Client::new(name, &root);
            let conn = connect(front, SESSION_TIMEOUT).await;
            create(&client.watched).await;
            for aspect in Aspect::BOTH {
                tasks.spawn(client.clone().watch(conn.clone(), aspect));
            }
            clients.push(client);
            contenders.push((name.into(), conn));
        }
        let mut writers = Vec::new();
        for client in &clients {
            for aspect in Aspect::BOTH {
                within(PHASE_TIMEOUT, &client.name, client.has_seen(aspect, 0)).await;
                let client = client.clone();
                let rounds = watch::Sender::new(0);
                let writer = Arc::new(Writer { client, aspect, rounds, missed: Mutex::default() });
                tasks.spawn(writer.clone().run(direct.clone(), patience, rng.fork()));
                writers.push(writer);
            }
        }
        for (name, conn) in &contenders {
            for prize in &prizes {
                tasks.spawn(prize.clone().contend(name.clone(), conn.clone(), rng.fork()));
            }
        }
        let sessions = vec![1; clients.len()];
        let mut drill =
            Drill { tasks, prizes, clients, writers, sessions, findings: Findings::default() };
        assert!(drill.end_phase().await.is_empty(), "sessions were lost without a fault");
        drill
    }

    /// Waits for a write that begins after this call for each client. Returns the client of each lost session.
    async fn end_phase(&mut self) -> Vec<String> {
        let waits = self.writers.iter().map(async |writer| {
            let mut rounds = writer.rounds.subscribe();
            let current = *rounds.borrow();
            rounds.wait_for(|rounds| *rounds >= current + 2).await.map(drop).unwrap();
        });
        within(PHASE_TIMEOUT, "the end of a phase", join_all(waits)).await;
        if let Some(ended) = self.tasks.try_join_next() {
            panic!("a client has exited: {ended:?}");
        }
        let mut lost = Vec::new();
        for (client, before) in self.clients.iter().zip(&mut self.sessions) {
            let count = client.sessions.lock().unwrap().len();
            lost.extend((*before..count).map(|_| client.name.clone()));
            *before = count;
        }
        lost
    }

    async fn kills(&mut self, front: &mut Front<'_>, count: usize, rng: &mut Rng) {
        for _ in 0..count {
            sleep(Duration::from_millis(rng.u64(..3000))).await;
            front.kill(rng.usize(..3), Duration::from_millis(rng.u64(..1000))).await;
        }
        self.findings.kills += count;
        for client in self.end_phase().await {
            *self.findings.lost_to_kills.entry(client).or_default() += 1;
        }
    }

    async fn freezes(&mut self, front: &Front<'_>, count: usize, rng: &mut Rng) {
        for _ in 0..count {
            sleep(Duration::from_millis(rng.u64(..2000))).await;
            front.freeze(rng.usize(..3), SESSION_TIMEOUT.mul_f64(1.5 * rng.f64())).await;
        }
        self.findings.freezes += count;
        for client in self.end_phase().await {
            *self.findings.lost_to_freezes.entry(client).or_default() += 1;
        }
    }

    fn finish(mut self) -> Findings {
        self.prizes.iter().for_each(|prize| self.findings.add_holds(prize));
        for writer in &self.writers {
            let Writer { client, aspect, rounds, missed } = &**writer;
            let describe = |version| format!("{}: {aspect:?} {version}", client.name);
            self.findings.lost_events.extend(missed.lock().unwrap().iter().map(describe));
            self.findings.events += *rounds.borrow();
        }
        self.findings
    }
}

/// Alternates kills and freezes of `front` for at least `time`.
async fn run(ensemble: &Ensemble, mut front: Front<'_>, time: Duration, mut rng: Rng) -> Findings {
    let mut drill = Drill::start(&ensemble.addrs(), &front.addrs(), EVENT_TIMEOUT, &mut rng).await;
    let end = Instant::now() + time;
    while Instant::now() < end {
        drill.kills(&mut front, 10, &mut rng).await;
        drill.freezes(&front, 2, &mut rng).await;
    }
    let findings = drill.finish();
    println!("{findings:#?}");
    findings
}

mod real_time {
    use super::*;

    /// The least duration that has both phases.
    const ONCE: Duration = Duration::from_secs(1);

    #[tokio::test(flavor = "multi_thread")]
    async fn killed_and_frozen_gateways_cost_no_exclusion_and_no_event() {
        let seconds = std::env::var("ZKCELLS_SECONDS").map(|text| text.parse().unwrap());
        let ensemble = Ensemble::start(3).await.unwrap();
        let rng = random("three gateways");
        let front = Front::gateways(&ensemble.addrs());
        run(&ensemble, front, seconds.map_or(ONCE, Duration::from_secs), rng).await.assert_clean();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn real_servers_pass_the_drill() {
        let ensemble = Ensemble::start(3).await.unwrap();
        let rng = random("three servers");
        run(&ensemble, Front::Servers(&ensemble), ONCE, rng).await.assert_clean();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn gateways_to_another_ensemble_are_caught() {
        let (right, wrong) = tokio::try_join!(Ensemble::start(1), Ensemble::start(1)).unwrap();
        let front = Front::gateways(&wrong.addrs());
        let mut rng = random("another ensemble");
        let patience = Duration::from_secs(3);
        let drill = Drill::start(&right.addrs(), &front.addrs(), patience, &mut rng).await;
        let findings = drill.finish();
        assert!(!findings.overlaps.is_empty() && !findings.lost_events.is_empty(), "{findings:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn lost_sessions_are_caught() {
        let ensemble = Ensemble::start(1).await.unwrap();
        let mut rng = random("lost sessions");
        let (mut gateway, front) = Process::with_options(&ensemble.addrs(), &[]);
        let mut drill = Drill::start(&ensemble.addrs(), &front, EVENT_TIMEOUT, &mut rng).await;
        gateway.kill();
        sleep(SESSION_TIMEOUT * 2).await;
        block_in_place(|| gateway.restart());
        assert!(!drill.end_phase().await.is_empty());
    }
}
