//! Ensembles that tests share. One test at a time uses each of them.

use std::ops::Deref;
use std::time::Duration;

use fastrand::Rng;
use futures::future::select_all;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::sleep;
use zkcells::{SessionOptions, ZkConn};

use crate::cells::next_age;
use crate::servers::Ensemble;

/// Up to `N` values that take long to create.
pub struct Pool<T, const N: usize>([Mutex<Option<T>>; N]);

impl<T, const N: usize> Pool<T, N> {
    pub const fn new() -> Self {
        Pool([const { Mutex::const_new(None) }; N])
    }

    /// Waits for a free value. Creates one if there are fewer than `N`.
    pub async fn take(&self, make: impl AsyncFnOnce() -> T) -> Taken<'_, T> {
        let (mut free, ..) = select_all(self.0.iter().map(|one| Box::pin(one.lock()))).await;
        if free.is_none() {
            *free = Some(make().await);
        }
        Taken(free)
    }
}

/// A value of a pool. A test that fails does not return it, because it may be broken.
pub struct Taken<'a, T>(MutexGuard<'a, Option<T>>);

impl<T> Deref for Taken<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().unwrap()
    }
}

impl<T> Drop for Taken<'_, T> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            *self.0 = None;
        }
    }
}

/// Returns three healthy servers.
pub async fn ensemble() -> Taken<'static, Ensemble> {
    static SHARED: Pool<Ensemble, 3> = Pool::new();
    let start = async || Ensemble::start_aged(3, next_age()).await.unwrap();
    let ensemble = SHARED.take(start).await;
    heal(&ensemble).await;
    ensemble
}

/// Ends all faults, and waits until each server can commit.
///
/// A follower that its leader has given up still reports for a moment that it serves.
pub async fn heal(ensemble: &Ensemble) {
    ensemble.mend().await;
    for n in 1..=ensemble.count() {
        // A new session is a commit.
        let commits =
            || async { ZkConn::connect(ensemble.addr(n), SessionOptions::default()).await.is_ok() };
        super::until("a session", commits).await;
    }
}

/// The number of different faults of servers.
pub const FAULTS: usize = 3;

/// Injects and ends one fault of a server: it is stopped, isolated, or killed as the leader.
pub async fn fault_of_server(ensemble: &Ensemble, which: usize, rng: &mut Rng) {
    let leader = ensemble.until_one_leads().await;
    let follower = (leader + rng.usize(..2)) % 3 + 1;
    match which {
        0 => {
            ensemble.stop(follower);
            sleep(Duration::from_millis(rng.u64(500..3000))).await;
            ensemble.cont(follower);
        }
        1 => {
            let before = ensemble.held();
            ensemble.cut_from_peers(follower);
            sleep(Duration::from_millis(rng.u64(2500..4500))).await;
            assert!(ensemble.held() > before, "the fault affected nothing");
            ensemble.join_peers(follower);
        }
        _ => {
            let old = ensemble.kill_leader().await;
            ensemble.until_another_leads(old).await;
            ensemble.restart(old);
            ensemble.until_serving(old).await;
        }
    }
}
