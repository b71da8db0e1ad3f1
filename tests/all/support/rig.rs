//! A recipe that returns a guard, and three clients that contend for it while faults hit one of them.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::sleep;
use zkcells::recipes::Released;
use zkcells::{ConnExt as _, Error, ErrorKind, Loss, Mode, Moment, ZkConn};
use zkcells_testkit::proxy::OpKind;

use super::clients::{Clients, GRACE, TIMEOUT};
use super::recipes::{AnyGuard, Recipe};
use super::{all_replied, soon, until, within};

/// The longest delay between the deadline of a guard and the report that it is lost.
const LATE: Duration = Duration::from_secs(4);

/// A contender that may still be waiting.
pub type Contender = JoinHandle<Result<Box<dyn AnyGuard>, Error>>;

/// A recipe and its clients.
pub struct Rig {
    pub recipe: Arc<dyn Recipe>,
    clients: Clients,
}

impl Deref for Rig {
    type Target = Clients;

    fn deref(&self) -> &Clients {
        &self.clients
    }
}

impl Rig {
    /// Connects the clients, and creates everything that the recipe needs.
    ///
    /// So all later requests come from contenders.
    pub async fn new(
        recipe: Arc<dyn Recipe>,
        server: &str,
        healthy: &str,
        session_timeout: Duration,
    ) -> Rig {
        let mut clients = Clients::new(recipe.name(), server, healthy, session_timeout).await;
        clients.dir = recipe.dir(&clients.path);
        let rig = Rig { recipe, clients };
        rig.recipe.prepare(rig.healthy.clone(), &rig.path).await;
        let guard = rig.acquire(&rig.healthy).await;
        // Servers delete empty containers.
        for name in rig.recipe.foreign().iter().take(1) {
            let path = format!("{}/{name}", rig.dir);
            rig.healthy.create(path, "", Mode::Persistent).await.unwrap();
        }
        assert_eq!(guard.release().await, Released::Released);
        rig.settle().await;
        rig
    }

    /// Acquires a guard that no other client holds.
    pub async fn acquire(&self, conn: &Arc<ZkConn>) -> Box<dyn AnyGuard> {
        soon("the guard", self.recipe.acquire(conn.clone(), &self.path)).await.unwrap()
    }

    /// Starts a contender, and waits for its node if contenders have nodes.
    pub async fn contend(&self, conn: &Arc<ZkConn>) -> Contender {
        let id = conn.session("/").await.unwrap().id();
        let before = self.nodes_of(id).await.len();
        let contender = tokio::spawn(self.recipe.acquire(conn.clone(), &self.path));
        if self.recipe.is_queue() {
            let has_node = || async {
                assert!(!contender.is_finished(), "the contender did not wait");
                self.nodes_of(id).await.len() > before
            };
            until("the node of the contender", has_node).await;
        }
        contender
    }

    /// Starts a contender behind the proxy, and waits until it has set its watches.
    pub async fn contend_and_watch(&self) -> Contender {
        let contender = self.contend(&self.faulty).await;
        assert!(self.recipe.is_queue());
        let has_watches = || async {
            let log = self.proxy.log();
            let reads: Vec<_> = log.iter().filter(|entry| entry.is_request(OpKind::Read)).collect();
            self.recipe.count_reads(&reads) >= self.recipe.reads_to_wait() && all_replied(&log)
        };
        until("the watches of the contender", has_watches).await;
        contender
    }

    /// Waits until the lease of a guard has been renewed, or until a guard without renewals has found its node again.
    pub async fn until_renewed(&self, guard: &dyn AnyGuard) {
        if !self.recipe.is_renewed() {
            // The connection may not have noticed its fault yet.
            self.faulty.sync("/").await.unwrap();
            return until("the node", || async { guard.is_valid() }).await;
        }
        let before = guard.valid_until();
        let is_renewed = || async {
            assert!(guard.is_valid(), "the guard was lost");
            guard.valid_until() > before
        };
        until("the renewal", is_renewed).await;
        assert!(guard.is_valid());
    }

    /// Releases the guard of the client behind the proxy. Then `next` acquires its own.
    pub async fn hand_over(&self, guard: Box<dyn AnyGuard>, next: Contender) {
        let token = guard.token().clone();
        let id = self.session().await.id();
        assert!(guard.is_valid());
        assert_eq!(soon("the release", guard.release()).await, Released::Released);
        let next = acquired(next).await;
        assert!(*next.token() > token, "{} after {token}", next.token());
        self.until_no_nodes_of(id).await;
    }

    /// Waits until the guard is lost for one of `reasons`. Then, and not before, `next` acquires its own.
    ///
    /// `session` is the session of the lost guard.
    pub async fn lose(
        &self,
        guard: Box<dyn AnyGuard>,
        next: Contender,
        reasons: &[Loss],
        session: i64,
    ) {
        let granted = async {
            let next = acquired_within(TIMEOUT + GRACE, next).await;
            let rest = guard.valid_until().remaining();
            assert!(!guard.is_valid(), "two guards are valid, the old one for {rest:?}");
            next
        };
        let lost = async {
            let mut promised = guard.valid_until();
            let lost = guard.lost();
            tokio::pin!(lost);
            let loss = loop {
                tokio::select! {
                    biased;
                    loss = &mut lost => break loss,
                    () = sleep(Duration::from_millis(5)) => {
                        promised = promised.max(guard.valid_until());
                    }
                }
                assert!(promised.plus(LATE) > Moment::now(), "the loss was reported late");
            };
            self.assert_loss(loss, reasons);
            assert!(!guard.is_valid() && guard.valid_until().is_past(), "a loss is final");
        };
        let (next, ()) = tokio::join!(granted, lost);
        assert!(*next.token() > *guard.token());
        assert_eq!(soon("the release", guard.release()).await, Released::WasLost);
        assert!(next.is_valid(), "the release of a lost guard ended the next one");
        self.until_no_nodes_of(session).await;
    }

    /// Fails if the guard reports another reason for its loss.
    pub fn assert_loss(&self, loss: Loss, reasons: &[Loss]) {
        let is_expected = reasons.contains(&loss) || !self.recipe.is_renewed();
        assert!(is_expected, "{loss:?}, not one of {reasons:?}");
    }

    /// Releases the guard of `holder`. Then `contender`, behind the proxy, acquires in its turn.
    pub async fn acquire_in_turn(&self, holder: Box<dyn AnyGuard>, contender: Contender) {
        let last = self.contend(&self.third).await;
        assert!(!contender.is_finished(), "it acquired before its turn");
        assert!(holder.is_valid());
        assert_eq!(holder.release().await, Released::Released);
        let guard = acquired_within(TIMEOUT + GRACE, contender).await;
        let id = self.session().await.id();
        assert_eq!(self.nodes_of(id).await.len(), 1, "{:?}", self.nodes_of(id).await);
        assert!(!last.is_finished(), "two contenders acquired");
        self.hand_over(guard, last).await;
    }

    /// Waits until `contender` gets an error because another client deleted its node.
    pub async fn revoke(&self, holder: Box<dyn AnyGuard>, contender: Contender, session: i64) {
        let err = soon("the end of the wait", contender).await.unwrap();
        let err = err.err().expect("an error for a contender without a node");
        assert_eq!(err.kind(), ErrorKind::Revoked, "{err}");
        assert!(err.to_string().contains(&self.path), "{err}");
        assert!(holder.is_valid());
        let next = self.contend(&self.third).await;
        assert_eq!(holder.release().await, Released::Released);
        acquired_within(TIMEOUT + GRACE, next).await;
        self.until_no_nodes_of(session).await;
    }

    /// Waits until `session` of `contender` has ended. The contender continues in a new session.
    pub async fn continue_in_new_session(
        &self,
        holder: Box<dyn AnyGuard>,
        contender: Contender,
        session: i64,
    ) {
        self.until_no_nodes_of(session).await;
        assert!(!contender.is_finished(), "the wait ended with the session");
        assert!(holder.is_valid());
        assert_eq!(holder.release().await, Released::Released);
        let guard = acquired_within(TIMEOUT + GRACE, contender).await;
        let next = self.contend(&self.third).await;
        self.hand_over(guard, next).await;
    }
}

/// Waits until a contender has a guard.
pub async fn acquired(contender: Contender) -> Box<dyn AnyGuard> {
    let guard = soon("the next guard", contender).await.unwrap().unwrap();
    assert!(guard.is_valid());
    guard
}

/// Waits until a contender has a guard, for `limit` at most.
pub async fn acquired_within(limit: Duration, contender: Contender) -> Box<dyn AnyGuard> {
    let guard = within(limit, "the next guard", contender).await.unwrap().unwrap();
    assert!(guard.is_valid());
    guard
}
