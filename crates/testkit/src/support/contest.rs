//! Clients that contend for a guard, write with its token while they hold it, and release it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use zkcells::recipes::{FencedRegister, Token};
use zkcells::{Conn, ErrorKind, Moment, ScopedConn};

use super::grants::{Grant, Grants, Verdict};
use super::random::pace;
use super::recipes::{AnyGuard, Recipe};
use super::soon;

/// How long a client holds its guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Mostly briefly, sometimes for long. It sometimes gives up.
    Mixed,
    /// Until the guard is lost, or for some seconds.
    Long,
    /// Briefly. It sometimes gives up.
    Impatient,
    /// Briefly.
    Brief,
}

/// The clients of one recipe at one path.
pub struct Contest {
    pub grants: Grants,
    /// The client that holds its guard for long now.
    long_holder: Arc<Mutex<Option<usize>>>,
    /// Whether the next holder of the style `Mixed` must hold its guard for long.
    wants_long: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
}

struct Client {
    number: usize,
    conn: Arc<dyn Conn>,
    recipe: Arc<dyn Recipe>,
    path: String,
    style: Style,
    register: FencedRegister,
    /// The same register, without a short timeout.
    late: FencedRegister,
    grants: Grants,
    rng: Rng,
    wants_long: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
    long_holder: Arc<Mutex<Option<usize>>>,
}

impl Contest {
    /// Starts a client for each connection. Several clients may share one.
    pub fn start(
        recipe: &Arc<dyn Recipe>,
        path: &str,
        conns: &[(Arc<dyn Conn>, Style)],
        rng: &mut Rng,
    ) -> Contest {
        let grants = Grants::default();
        let stop = Arc::new(AtomicBool::new(false));
        let long_holder = Arc::<Mutex<_>>::default();
        let wants_long = Arc::new(AtomicBool::new(true));
        let client = |(number, (conn, style)): (usize, &(Arc<dyn Conn>, Style))| {
            let writes = ScopedConn::new(conn.clone()).with_timeout(Duration::from_secs(1));
            let client = Client {
                number,
                conn: conn.clone(),
                recipe: recipe.clone(),
                path: path.to_owned(),
                style: *style,
                register: FencedRegister::new(writes, format!("{path}-register")),
                late: FencedRegister::new(conn.clone(), format!("{path}-register")),
                grants: grants.clone(),
                rng: rng.fork(),
                wants_long: wants_long.clone(),
                stop: stop.clone(),
                long_holder: long_holder.clone(),
            };
            tokio::spawn(client.run())
        };
        let clients = conns.iter().enumerate().map(client).collect();
        Contest { grants, long_holder, wants_long, stop, clients }
    }

    /// Whether a client holds its guard for long now.
    pub fn has_long_holder(&self) -> bool {
        self.long_holder.lock().unwrap().is_some()
    }

    /// Waits for a client that holds its guard for long, and returns its number.
    pub async fn long_holder(&self) -> usize {
        let found = async {
            loop {
                let number = *self.long_holder.lock().unwrap();
                // On a busy machine, the first long holder may lose its guard before it is seen.
                self.wants_long.store(number.is_none(), Ordering::Relaxed);
                match number {
                    Some(number) => break number,
                    None => sleep(Duration::from_millis(5)).await,
                }
            }
        };
        soon("a long holder", found).await
    }

    /// Waits until there are enough grants to be conclusive. On a busy machine, that takes longer.
    pub async fn until(&self, is_enough: impl Fn(&Verdict) -> bool) {
        let enough = async {
            while !is_enough(&self.grants.check()) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        soon("enough grants", enough).await;
    }

    /// Stops the clients, and waits for them.
    pub async fn end(self) -> Grants {
        self.stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.await.unwrap();
        }
        self.grants
    }
}

impl Client {
    fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    async fn run(mut self) {
        while !self.is_over() {
            let patience = match self.rng.u8(..8) {
                0 if matches!(self.style, Style::Mixed | Style::Impatient) => {
                    Duration::from_millis(self.rng.u64(1..100))
                }
                _ => Duration::from_secs(5),
            };
            let taking = self.recipe.acquire(self.conn.clone(), &self.path);
            match timeout(patience, taking).await {
                Ok(Ok(held)) => self.hold(held).await,
                Ok(Err(_)) => {
                    self.grants.failed();
                    sleep(Duration::from_millis(20)).await;
                }
                Err(_) => self.grants.gave_up(),
            }
        }
    }

    async fn hold(&mut self, mut held: Box<dyn AnyGuard>) {
        while self.hold_for_a_while(&*held).await && held.can_downgrade() {
            match timeout(Duration::from_secs(5), held.downgrade()).await {
                Ok(Ok(less)) => held = less,
                Ok(Err(_)) => return self.grants.failed(),
                Err(_) => return self.grants.gave_up(),
            }
        }
        if self.rng.bool() {
            // A release works with and without waiting for it.
            timeout(Duration::from_secs(5), held.release()).await.ok();
        }
    }

    /// Holds the guard for a while. Returns whether it is still valid then.
    async fn hold_for_a_while(&mut self, held: &dyn AnyGuard) -> bool {
        let start = Moment::now();
        let mut end = start;
        let long = match self.style {
            // At least one client of the contest holds a guard for long.
            Style::Mixed => {
                self.wants_long.swap(false, Ordering::Relaxed) || self.rng.u8(..20) == 0
            }
            Style::Long => true,
            Style::Impatient | Style::Brief => false,
        };
        let until = match long {
            true => Duration::from_millis(self.rng.u64(1500..3000)),
            false if self.style == Style::Impatient => Duration::from_millis(self.rng.u64(..20)),
            false => Duration::from_millis(self.rng.u64(..20)) + 5 * pace(),
        };
        let until = start.plus(if self.style == Style::Long { 4 * until } else { until });
        let token = held.token().clone();
        // A write to an isolated server would show its client that something is wrong.
        let mut writes = if self.style == Style::Long { 3 } else { 0 };
        *self.long_holder.lock().unwrap() = long.then_some(self.number);
        let mut was_valid = false;
        while !self.is_over() {
            // The clock is read first, so the guard was valid at this time.
            let now = Moment::now();
            if !held.is_valid() {
                break;
            }
            end = now;
            was_valid = true;
            if until <= now {
                break;
            }
            if writes < 3 {
                writes += 1;
                Self::write(&self.register, self.number, &token, &self.grants).await;
            } else {
                sleep(Duration::from_millis(2)).await;
            }
        }
        if was_valid {
            let grant = Grant { client: self.number, start, end, token: token.clone() };
            self.grants.granted(grant);
        }
        let lost = !held.is_valid();
        self.long_holder.lock().unwrap().take_if(|number| *number == self.number);
        if lost {
            self.grants.lost();
            // The client does not know yet that its guard is lost.
            sleep(Duration::from_millis(self.rng.u64(2000..3500))).await;
            Self::write(&self.late, self.number, &token, &self.grants).await;
        }
        !lost
    }

    async fn write(register: &FencedRegister, number: usize, token: &Token, grants: &Grants) {
        match register.write(token, number.to_string()).await {
            Ok(stat) => grants.wrote(stat.version, token),
            Err(err) if err.kind() == ErrorKind::StaleToken => grants.refused(),
            // The outcome is unknown.
            Err(_) => {}
        }
    }
}
