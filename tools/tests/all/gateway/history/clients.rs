//! The clients of the [drill](super::drill), and what they report.
//!
//! Each client watches the data and the children of its own node. Some also contend for guards, and hold one in
//! twenty for up to one and a half session timeouts. Clients of other libraries print a line of JSON for each report:
//!
//! - `{"saw": "data", "version": 7, "session": 123}` after each read; with `"children"`, it is the `cversion`.
//! - `{"start": 1, "end": 2}` for a time in which the client held its lock and was connected, in nanoseconds of
//!   `CLOCK_MONOTONIC`.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use zkcells::{ConnExt as _, Error, Stat, ZkConn};

use crate::support::fleet::{Side, install, now, package};
use crate::support::recipes::Acquire;

/// The session timeout of all clients.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client waits after an error.
pub(super) const BACKOFF: Duration = Duration::from_millis(50);

/// What a watch is about.
#[derive(Clone, Copy, Debug)]
pub(super) enum Aspect {
    Data,
    Children,
}

impl Aspect {
    pub(super) const BOTH: [Aspect; 2] = [Aspect::Data, Aspect::Children];

    pub(super) fn version(self, stat: &Stat) -> i32 {
        match self {
            Aspect::Data => stat.version,
            Aspect::Children => stat.cversion,
        }
    }
}

/// A time in which a client assumed that it held a guard.
pub(super) struct Hold {
    pub(super) client: String,
    pub(super) start: i64,
    pub(super) end: i64,
}

/// Makes a client with this name contend.
type Contend = Box<dyn Fn(Arc<ZkConn>, &str) -> Acquire + Send + Sync>;

/// A lock or election, and all its holds.
pub(super) struct Prize {
    pub(super) path: String,
    pub(super) acquire: Contend,
    pub(super) contenders: Mutex<BTreeSet<String>>,
    pub(super) holds: Mutex<Vec<Hold>>,
}

impl Prize {
    pub(super) fn new(
        path: String,
        acquire: impl Fn(Arc<ZkConn>, &str) -> Acquire + Send + Sync + 'static,
    ) -> Arc<Prize> {
        let acquire = Box::new(acquire);
        Arc::new(Prize { path, acquire, contenders: Mutex::default(), holds: Mutex::default() })
    }

    fn record(&self, client: &str, start: i64, end: i64) {
        self.holds.lock().unwrap().push(Hold { client: client.into(), start, end });
    }

    /// Contends forever on `conn`.
    pub(super) async fn contend(self: Arc<Self>, client: String, conn: Arc<ZkConn>, mut rng: Rng) {
        self.contenders.lock().unwrap().insert(client.clone());
        loop {
            let Ok(guard) = (self.acquire)(conn.clone(), &self.path).await else {
                sleep(BACKOFF).await;
                continue;
            };
            let longest =
                if rng.u8(..20) == 0 { SESSION_TIMEOUT * 3 / 2 } else { Duration::from_millis(50) };
            let until = Instant::now() + longest.mul_f64(rng.f64());
            let start = now();
            let mut end = None;
            loop {
                // The time is taken first, so that a pause of this process cannot lengthen the hold.
                let time = now();
                if !guard.is_valid() {
                    break;
                }
                end = Some(time);
                if Instant::now() > until {
                    break;
                }
                sleep(Duration::from_millis(5)).await;
            }
            if let Some(end) = end {
                self.record(&client, start, end);
            }
            guard.release().await;
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// A client that watches a node.
pub(super) struct Client {
    pub(super) name: String,
    pub(super) watched: String,
    /// The last version that it has read, for each [`Aspect`].
    seen: [watch::Sender<i32>; 2],
    pub(super) sessions: Mutex<BTreeSet<i64>>,
}

impl Client {
    pub(super) fn new(name: &str, root: &str) -> Arc<Client> {
        let watched = format!("{root}/{name}");
        let seen = [-1; 2].map(watch::Sender::new);
        Arc::new(Client { name: name.into(), watched, seen, sessions: Mutex::default() })
    }

    /// Waits until the client has read `version`.
    pub(super) async fn has_seen(&self, aspect: Aspect, version: i32) {
        self.seen[aspect as usize].subscribe().wait_for(|seen| *seen >= version).await.unwrap();
    }

    fn saw(&self, aspect: Aspect, version: i32, session: Option<i64>) {
        self.sessions.lock().unwrap().extend(session);
        self.seen[aspect as usize].send_replace(version);
    }

    /// Reads the watched node on `conn` after each event, forever.
    pub(super) async fn watch(self: Arc<Self>, conn: Arc<ZkConn>, aspect: Aspect) {
        loop {
            if self.watch_once(&conn, aspect).await.is_err() {
                sleep(BACKOFF).await;
            }
        }
    }

    async fn watch_once(&self, conn: &ZkConn, aspect: Aspect) -> Result<(), Error> {
        let path = &*self.watched;
        let (stat, event) = match aspect {
            Aspect::Data => conn.get_watch(path).await.map(|(node, event)| (node.stat, event))?,
            Aspect::Children => {
                conn.children_watch(path).await.map(|(children, event)| (children.stat, event))?
            }
        };
        self.saw(aspect, aspect.version(&stat), Some(conn.session(path).await?.id()));
        event.await;
        Ok(())
    }

    /// Runs the client as a process that `command` starts, and records its reports forever.
    pub(super) async fn run(
        self: Arc<Self>,
        command: String,
        servers: String,
        lock: Option<Arc<Prize>>,
    ) {
        let path = lock.as_ref().map_or("", |lock| &lock.path);
        let arguments =
            format!("{servers} {} {} {path}", SESSION_TIMEOUT.as_millis(), self.watched);
        let mut side = Side::start(&command, &arguments);
        if let Some(lock) = &lock {
            lock.contenders.lock().unwrap().insert(self.name.clone());
        }
        loop {
            let report = side.receive().await;
            let number = |key: &str| report[key].as_i64().unwrap();
            let aspect = match report["saw"].as_str() {
                Some("data") => Aspect::Data,
                Some(_) => Aspect::Children,
                None => {
                    lock.as_ref().unwrap().record(&self.name, number("start"), number("end"));
                    continue;
                }
            };
            self.saw(aspect, number("version").try_into().unwrap(), report["session"].as_i64());
        }
    }
}

/// Installs `library`, and returns the command that starts a client of it.
pub(super) fn command_of(library: &str) -> String {
    let data = concat!(env!("ZKCELLS_REPOSITORY"), "/tools/tests/data");
    if library == "kazoo" {
        return format!("env PYTHONPATH='{}' python3 '{data}/kazoo_drill.py'", package());
    }
    // Java compiles a source file by itself.
    let options = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC";
    install(library).replace("CuratorLocks", &format!("{options} '{data}/CuratorDrill.java'"))
}
