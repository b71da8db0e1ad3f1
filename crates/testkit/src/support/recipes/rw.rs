//! The read-write lock as a [`Recipe`]: with writers, readers, downgraded writers, and all of them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use zkcells::recipes::{Guard, Released, RwLock, Token, WriteGuard};
use zkcells::{Conn, Loss, Moment, ZkPath};

use super::{Acquire, AnyGuard, Recipe, TryAcquire, boxed};

/// [`RwLock`] with writers.
pub struct TheWriter;

impl Recipe for TheWriter {
    fn name(&self) -> &'static str {
        "rw_lock"
    }

    fn acquire(&self, conn: Arc<dyn Conn>, path: &str) -> Acquire {
        let lock = RwLock::new(conn, path);
        async move { lock.write().await.map(Guard::from).map(boxed) }.boxed()
    }

    fn others(&self, conn: Arc<dyn Conn>, path: &str) -> Vec<(&'static str, TryAcquire)> {
        let lock = RwLock::new(conn, path);
        let within = lock.clone();
        let tries = lock.clone();
        let reads = lock;
        let long = Duration::from_secs(60);
        let writes = |guard| Some(boxed(Guard::from(guard)));
        vec![
            ("within", async move { within.write().within(long).await.map(writes) }.boxed()),
            ("try", async move { Ok(tries.try_write().await?.and_then(writes)) }.boxed()),
            ("read", async move { reads.read().await.map(|guard| Some(boxed(guard))) }.boxed()),
        ]
    }
}

/// [`RwLock`] whose contenders at a path are readers and writers in turn. So each waits for the previous one.
///
/// The first contender only prepares the path. The second one holds the lock, and the third one waits.
pub struct TheReader {
    /// Whether the second contender is a reader.
    second_reads: bool,
    /// The number of contenders at each path.
    came: Mutex<HashMap<String, usize>>,
}

impl TheReader {
    /// For tests of holders: the holder is a reader.
    pub fn for_holders() -> Self {
        TheReader { second_reads: true, came: Mutex::default() }
    }

    /// For tests of waiters: the holder is a writer, and a reader waits.
    pub fn for_waiters() -> Self {
        TheReader { second_reads: false, came: Mutex::default() }
    }
}

impl Recipe for TheReader {
    fn name(&self) -> &'static str {
        if self.second_reads { "rw_lock-reader" } else { "rw_lock-waiting-reader" }
    }

    fn acquire(&self, conn: Arc<dyn Conn>, path: &str) -> Acquire {
        let mut came = self.came.lock().unwrap();
        let before = came.entry(path.to_owned()).or_default();
        let reads = (*before % 2 == 1) == self.second_reads;
        *before += 1;
        let lock = RwLock::new(conn, path);
        async move {
            if reads {
                return lock.read().await.map(boxed);
            }
            lock.write().await.map(Guard::from).map(boxed)
        }
        .boxed()
    }
}

/// [`RwLock`] with writers that become readers at once.
pub struct TheDowngraded;

impl Recipe for TheDowngraded {
    fn name(&self) -> &'static str {
        "rw_lock-downgraded"
    }

    fn acquire(&self, conn: Arc<dyn Conn>, path: &str) -> Acquire {
        let lock = RwLock::new(conn, path);
        async move { lock.write().await?.downgrade().await.map(boxed) }.boxed()
    }
}

/// [`RwLock`] with readers, writers, and writers that become readers, at random.
pub struct ReadersAndWriters(Mutex<Rng>);

impl ReadersAndWriters {
    pub fn of(rng: &mut Rng) -> Self {
        ReadersAndWriters(Mutex::new(rng.fork()))
    }
}

impl Recipe for ReadersAndWriters {
    fn name(&self) -> &'static str {
        "rw_lock-readers-and-writers"
    }

    fn acquire(&self, conn: Arc<dyn Conn>, path: &str) -> Acquire {
        let lock = RwLock::new(conn, path);
        let how = self.0.lock().unwrap().u8(..4);
        async move {
            Ok(match how {
                0 => boxed(Guard::from(lock.write().await?)),
                1 => boxed(lock.write().await?),
                _ => boxed(lock.read().await?),
            })
        }
        .boxed()
    }

    /// Readers share the lock.
    fn is_exclusive(&self) -> bool {
        false
    }
}

any_guard!(
    WriteGuard,
    release,
    fn can_downgrade(&self) -> bool {
        true
    },
    fn downgrade(self: Box<Self>) -> Acquire {
        async move { (*self).downgrade().await.map(boxed) }.boxed()
    }
);
