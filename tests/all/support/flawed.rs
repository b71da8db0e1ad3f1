//! A lock with one broken rule, to test that the checkers detect it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use zkcells::recipes::{LockMode, Released, Token};
use zkcells::{
    Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Lease, Loss, Mode, Moment, Multi,
    ScopedConn, Stat, Version, ZkPath, tree,
};

use super::recipes::{Acquire, AnyGuard, Recipe, boxed};

/// The broken rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// No rule is broken.
    None,
    /// After a lost reply, it takes any node of its session, without checking the id.
    AnyNode,
    /// It takes each reply as a proof that the session is alive.
    ReadsProve,
    /// It takes the end of its predecessor as its turn, without reading the list again.
    WatchProves,
    /// All waiters wait for the holder.
    Herd,
    /// Readers do not wait for writers.
    HastyReader,
    /// A downgrade deletes the writer's node before it creates the reader's.
    DowngradeInTwo,
}

/// A simple lock, with or without readers.
pub struct FlawedLock {
    flaw: Flaw,
    /// With readers, each contender reads or writes at random, and writers can become readers.
    readers: Option<Mutex<Rng>>,
}

/// The node of a contender. It is deleted on drop.
struct Own {
    conn: Arc<dyn Conn>,
    path: ZkPath,
    stat: Stat,
}

impl Drop for Own {
    fn drop(&mut self) {
        let deleted = self.conn.delete(&self.path, Version::Any).start();
        tokio::spawn(async move { deleted.await.ok() });
    }
}

enum Proof {
    Committed(Lease),
    /// The deadline by the last reply, and the task that reads.
    Replied(Arc<Mutex<Moment>>, JoinHandle<()>),
}

struct FlawedGuard {
    own: Own,
    proof: Proof,
    token: Token,
    flaw: Flaw,
    can_downgrade: bool,
}

impl AnyGuard for FlawedGuard {
    fn is_valid(&self) -> bool {
        match &self.proof {
            Proof::Committed(lease) => lease.is_valid(),
            Proof::Replied(until, _) => !until.lock().unwrap().is_past(),
        }
    }
    fn valid_until(&self) -> Moment {
        match &self.proof {
            Proof::Committed(lease) => lease.valid_until(),
            Proof::Replied(until, _) => *until.lock().unwrap(),
        }
    }
    fn token(&self) -> &Token {
        &self.token
    }
    fn path(&self) -> &ZkPath {
        &self.own.path
    }
    fn lost(&self) -> BoxFuture<'_, Loss> {
        async {
            while self.is_valid() {
                sleep(Duration::from_millis(5)).await;
            }
            Loss::Unproven
        }
        .boxed()
    }
    fn release(self: Box<Self>) -> BoxFuture<'static, Released> {
        async move {
            let deleted = self.own.conn.delete(&self.own.path, Version::Any).await;
            if deleted.is_ok() { Released::Released } else { Released::WasLost }
        }
        .boxed()
    }
    fn can_downgrade(&self) -> bool {
        self.can_downgrade
    }
    fn downgrade(self: Box<Self>) -> Acquire {
        async move {
            let conn = self.own.conn.clone();
            let writer = self.path().clone();
            let path = ZkPath::new(writer.as_str().replace("/write-", "/read-"))?;
            let options = CreateOptions::from(Mode::Ephemeral);
            if self.flaw == Flaw::DowngradeInTwo {
                conn.delete(&writer, Version::Any).await?;
                sleep(Duration::from_millis(2)).await;
                conn.create(&path, "", options).await?;
            } else {
                let exchange = Multi::new().delete(&writer, Version::Any);
                conn.multi(exchange.create(&path, "", options)).await?;
            }
            let token = Token::new(self.token.cell(), LockMode::Shared, self.token.zxid());
            let proof = Proof::Committed(conn.lease(&path).await?);
            let own = Own { conn, path, stat: self.own.stat };
            Ok(boxed(FlawedGuard { own, proof, token, flaw: self.flaw, can_downgrade: false }))
        }
        .boxed()
    }
}

impl Drop for FlawedGuard {
    fn drop(&mut self) {
        if let Proof::Replied(_, reads) = &self.proof {
            reads.abort();
        }
    }
}

/// Returns whether the name is a reader's, and its number.
fn parse(name: &str) -> Option<(bool, &str)> {
    let (kind, number) = name.split_once('-')?;
    Some((kind == "read", number))
}

impl FlawedLock {
    pub fn new(flaw: Flaw) -> Self {
        FlawedLock { flaw, readers: None }
    }

    pub fn with_readers(flaw: Flaw, rng: &mut Rng) -> Self {
        FlawedLock { flaw, readers: Some(Mutex::new(rng.fork())) }
    }

    async fn enter(flaw: Flaw, conn: Arc<dyn Conn>, prefix: String) -> Result<Own, Error> {
        let id = uuid::Uuid::new_v4().simple().to_string();
        let mut options = CreateOptions::from(Mode::EphemeralSequential);
        if flaw != Flaw::AnyNode {
            options = options.with_id(id.as_str());
        }
        let (path, stat) = match conn.create(&prefix, id, options).await {
            Err(err) if err.kind() == ErrorKind::OutcomeUnknown && flaw == Flaw::AnyNode => {
                let dir = prefix.rsplit_once('/').unwrap().0;
                let own = conn.ephemerals(dir).await?.into_iter().next().ok_or(err)?;
                let stat = conn.get(&own).await?.stat;
                (own, stat)
            }
            created => created?,
        };
        Ok(Own { conn, path, stat })
    }

    /// Waits until no node before this client's node matters, or until the broken rule says so.
    async fn wait(flaw: Flaw, own: &Own, dir: &ZkPath) -> Result<(), Error> {
        let (reads, number) = parse(own.path.name()).unwrap();
        loop {
            let names = own.conn.children(dir).await?.names;
            if !names.iter().any(|name| name == own.path.name()) {
                return Err(Error::new("acquire", &own.path, ErrorKind::Revoked));
            }
            let earlier = names.iter().filter_map(|name| {
                let (other_reads, other) = parse(name)?;
                let matters = !reads || !other_reads && flaw != Flaw::HastyReader;
                (other < number && matters).then_some((other, name))
            });
            let next = if flaw == Flaw::Herd { earlier.min() } else { earlier.max() };
            let Some((_, next)) = next else { return Ok(()) };
            if let (Some(_), deleted) = own.conn.exists_watch(dir.join(next)?).await? {
                deleted.await;
            }
            if flaw == Flaw::WatchProves {
                return Ok(());
            }
        }
    }

    async fn prove(flaw: Flaw, own: &Own, half: Duration) -> Result<Proof, Error> {
        if flaw != Flaw::ReadsProve {
            return Ok(Proof::Committed(own.conn.lease(&own.path).await?));
        }
        let sent = Moment::now();
        own.conn.exists(&own.path).await?;
        let until = Arc::new(Mutex::new(sent.plus(half)));
        let latest = until.clone();
        let path = own.path.clone();
        let conn = ScopedConn::new(own.conn.clone()).with_timeout(half);
        let reads = tokio::spawn(async move {
            loop {
                let sent = Moment::now();
                if let Ok(Some(_)) = conn.exists(&path).await {
                    *latest.lock().unwrap() = sent.plus(half);
                }
                sleep(Duration::from_millis(20)).await;
            }
        });
        Ok(Proof::Replied(until, reads))
    }
}

impl Recipe for FlawedLock {
    fn name(&self) -> &'static str {
        match self.flaw {
            Flaw::None => "no flaw",
            Flaw::AnyNode => "any node of the session",
            Flaw::ReadsProve => "reads as proof",
            Flaw::WatchProves => "watch as proof",
            Flaw::Herd => "herd",
            Flaw::HastyReader => "hasty reader",
            Flaw::DowngradeInTwo => "downgrade in two steps",
        }
    }

    fn acquire(&self, conn: Arc<dyn Conn>, path: &str) -> Acquire {
        let flaw = self.flaw;
        let path = path.to_owned();
        let reads = self.readers.as_ref().is_some_and(|rng| rng.lock().unwrap().bool());
        let can_downgrade = self.readers.is_some() && !reads;
        async move {
            let dir = ZkPath::new(path.as_str())?;
            let session = conn.session(&path).await?;
            let (kind, mode) = match reads {
                true => ("read", LockMode::Shared),
                false => ("write", LockMode::Exclusive),
            };
            // In a task, so that a dropped future leaves no node.
            let own = tokio::spawn(Self::enter(flaw, conn, format!("{path}/{kind}-")));
            let own = own.await.unwrap()?;
            Self::wait(flaw, &own, &dir).await?;
            let token = Token::new(session.cell(), mode, own.stat.czxid);
            let proof = Self::prove(flaw, &own, session.timeout() / 2).await?;
            Ok(boxed(FlawedGuard { own, proof, token, flaw, can_downgrade }))
        }
        .boxed()
    }

    fn prepare(&self, conn: Arc<dyn Conn>, path: &str) -> BoxFuture<'static, ()> {
        let path = path.to_owned();
        async move {
            tree::create_all(&conn, path, "", Mode::Persistent).await.unwrap();
        }
        .boxed()
    }

    fn is_exclusive(&self) -> bool {
        self.readers.is_none()
    }
}
