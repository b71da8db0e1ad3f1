//! [`Semaphore`] as a recipe: each contender takes two of three permits, so the holders exclude each other.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use zkcells::fault::OpKind;
use zkcells::recipes::{Guard, Layout, LockMode, Released, Semaphore, Token};
use zkcells::{Conn, Loss, Moment, ZkPath};

use super::{Acquire, AnyGuard, Recipe, TryAcquire, boxed};

/// A [`Semaphore`]. With the layout of another library it has one permit.
pub struct TheSemaphore(pub Layout);

/// A guard whose token is exclusive, so that the checks of histories report overlapping holders.
struct SolePermit(Guard, Token);

impl SolePermit {
    fn boxed(guard: Guard) -> Box<dyn AnyGuard> {
        let shared = guard.token();
        let token = Token::new(shared.cell(), LockMode::Exclusive, shared.zxid());
        boxed(SolePermit(guard, token))
    }
}

impl AnyGuard for SolePermit {
    fn is_valid(&self) -> bool {
        self.0.is_valid()
    }
    fn valid_until(&self) -> Moment {
        self.0.valid_until()
    }
    fn token(&self) -> &Token {
        &self.1
    }
    fn path(&self) -> &ZkPath {
        self.0.path()
    }
    fn lost(&self) -> BoxFuture<'_, Loss> {
        self.0.lost().boxed()
    }
    fn release(self: Box<Self>) -> BoxFuture<'static, Released> {
        self.0.release().boxed()
    }
}

impl TheSemaphore {
    fn is_native(&self) -> bool {
        self.0 == Layout::Native
    }

    /// The semaphore, and how many permits a contender takes.
    fn semaphore(&self, conn: Arc<dyn Conn>, path: &str) -> (Semaphore, u32) {
        let (limit, count) = if self.is_native() { (3, 2) } else { (1, 1) };
        (Semaphore::new(conn, path, limit).with_layout(self.0), count)
    }
}

impl Recipe for TheSemaphore {
    fn name(&self) -> &'static str {
        match self.0 {
            Layout::Curator => "curator-semaphore",
            Layout::Kazoo => "kazoo-semaphore",
            _ => "semaphore",
        }
    }

    fn acquire(&self, conn: Arc<dyn Conn>, path: &str) -> Acquire {
        let (semaphore, count) = self.semaphore(conn, path);
        async move { semaphore.acquire_many(count).await.map(SolePermit::boxed) }.boxed()
    }

    fn others(&self, conn: Arc<dyn Conn>, path: &str) -> Vec<(&'static str, TryAcquire)> {
        let (semaphore, count) = self.semaphore(conn, path);
        let tries = async move { semaphore.acquire_many(count).within(Duration::ZERO).await };
        vec![("try", tries.map(|held| Ok(held.ok().map(SolePermit::boxed))).boxed())]
    }

    /// The directory, this client's node, and the directory again with two watches.
    fn reads_to_wait(&self) -> usize {
        4
    }

    /// The removal of the waiter's mark.
    fn proof_op(&self) -> OpKind {
        OpKind::Multi
    }

    /// The new holder and the next waiter get an event for the removal of the mark.
    fn extra_events(&self) -> usize {
        2
    }
}
