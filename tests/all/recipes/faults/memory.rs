//! Each recipe under the faults of an in-memory ensemble. Sessions expire only when a test advances its clock.

use std::sync::Arc;
use std::time::Duration;

use zkcells::recipes::Released;
use zkcells::{
    Acl, ConnExt as _, ErrorKind, Loss, MemoryConn, MemoryEnsemble, Mode, Perms, SessionOptions,
    Version, ZkPath, tree,
};
use zkcells_testkit::UntilStalled as _;
use zkcells_testkit::cells::next_age;

use crate::support::recipes::{AnyGuard, Recipe, TheMember, all};
use crate::support::rig::{Contender, acquired};
use crate::support::{soon, until};

/// No test lasts this long in real time.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// A recipe, a client that meets faults, and one that does not.
struct Rig {
    recipe: Arc<dyn Recipe>,
    ensemble: MemoryEnsemble,
    faulty: Arc<MemoryConn>,
    healthy: Arc<MemoryConn>,
    path: String,
    dir: String,
}

impl Rig {
    async fn new(recipe: Arc<dyn Recipe>) -> Rig {
        println!("{}", recipe.name());
        let age = next_age();
        let ensemble = MemoryEnsemble::new().with_age(age);
        let options = SessionOptions::default().with_session_timeout(TIMEOUT);
        let [faulty, healthy] = [(); 2].map(|()| Arc::new(ensemble.connect_with(options.clone())));
        let path = format!("/app/{}", recipe.name());
        let rig = Rig { dir: recipe.dir(&path), recipe, ensemble, faulty, healthy, path };
        rig.recipe.prepare(rig.healthy.clone(), &rig.path).await;
        // Later requests come from contenders, and create no directories.
        tree::ensure_path(&rig.healthy, &rig.dir).await.unwrap();
        // The first contender meets the limits. `old_ensembles` has contenders that meet them together.
        if age % 2 == 1 && rig.recipe.outlives_its_numbers() {
            rig.ensemble.set_sequence(&rig.dir, i32::MAX).unwrap();
            rig.ensemble.set_data_version(&rig.dir, i32::MAX).unwrap();
        }
        assert_eq!(rig.acquire(&rig.healthy).await.release().await, Released::Released);
        rig
    }

    async fn acquire(&self, conn: &Arc<MemoryConn>) -> Box<dyn AnyGuard> {
        soon("the guard", self.recipe.acquire(conn.clone(), &self.path)).await.unwrap()
    }

    /// Starts a contender. Replies in memory are immediate, so its first poll runs until it waits.
    async fn contend(&self, conn: &Arc<MemoryConn>) -> Contender {
        let mut contender = self.recipe.acquire(conn.clone(), &self.path);
        assert!((&mut contender).until_stalled().is_none(), "the contender did not wait");
        if self.recipe.is_queue() {
            assert_eq!(self.nodes_of(conn).await.len(), 1);
        }
        tokio::spawn(contender)
    }

    async fn nodes_of(&self, conn: &MemoryConn) -> Vec<ZkPath> {
        conn.ephemerals(&self.dir).await.unwrap()
    }

    async fn until_no_faulty_nodes(&self) {
        let are_gone = || async { self.nodes_of(&self.faulty).await.is_empty() };
        until("the end of the nodes", are_gone).await;
    }

    /// Releases `guard`. Then, and not before, `next` acquires.
    async fn hand_over(&self, guard: Box<dyn AnyGuard>, next: Contender) {
        assert!(guard.is_valid() && !next.is_finished());
        let token = guard.token().clone();
        assert_eq!(soon("the release", guard.release()).await, Released::Released);
        assert!(*acquired(next).await.token() > token);
    }
}

fn holders() -> impl Iterator<Item = Arc<dyn Recipe>> {
    all().into_iter().chain([Arc::new(TheMember) as Arc<dyn Recipe>])
}

fn queues() -> impl Iterator<Item = Arc<dyn Recipe>> {
    all().into_iter().filter(|recipe| recipe.is_queue())
}

#[tokio::test]
async fn lost_requests_and_replies_neither_double_nor_leave_a_node() {
    for recipe in holders() {
        for lose in [MemoryConn::swallow_reply, MemoryConn::drop_request] {
            let rig = Rig::new(recipe.clone()).await;
            lose(&rig.faulty, recipe.create_op().below(&*rig.dir));
            let guard = rig.acquire(&rig.faulty).await;
            assert_eq!(rig.nodes_of(&rig.faulty).await.len(), 1);
            let next = rig.contend(&rig.healthy).await;
            lose(&rig.faulty, recipe.release_op().below(&*rig.dir));
            rig.hand_over(guard, next).await;
            let counts = rig.faulty.fault_counts();
            assert_eq!(counts.swallowed + counts.dropped, 2);
            rig.until_no_faulty_nodes().await;
        }
    }
}

#[tokio::test]
async fn a_holder_survives_a_short_outage() {
    for recipe in holders() {
        let rig = Rig::new(recipe).await;
        let guard = rig.acquire(&rig.faulty).await;
        let next = rig.contend(&rig.healthy).await;
        rig.faulty.lose_connection();
        rig.ensemble.advance(TIMEOUT / 4);
        rig.faulty.accept();
        if !rig.recipe.is_renewed() {
            until("the read of the node", || async { guard.is_valid() }).await;
        }
        rig.hand_over(guard, next).await;
    }
}

#[tokio::test]
async fn a_partitioned_holder_is_lost_before_the_next_contender_acquires() {
    for recipe in holders() {
        let rig = Rig::new(recipe).await;
        let guard = rig.acquire(&rig.faulty).await;
        let next = rig.contend(&rig.healthy).await;
        rig.faulty.lose_connection();
        rig.ensemble.advance(TIMEOUT / 2);
        assert_eq!(soon("the loss", guard.lost()).await, Loss::Unproven);
        assert!(!next.is_finished(), "the session has not expired yet");
        rig.ensemble.advance(TIMEOUT);
        let next = acquired(next).await;
        assert!(next.token() > guard.token());
        assert_eq!(guard.release().await, Released::WasLost);
        assert!(next.is_valid());
    }
}

#[tokio::test]
async fn a_waiter_keeps_its_turn_through_outages_and_faults_of_events() {
    let faults: [fn(&MemoryConn); 3] =
        [MemoryConn::cut, MemoryConn::lose_connection, MemoryConn::duplicate_event];
    for (recipe, fault) in queues().flat_map(|recipe| faults.map(|it| (recipe.clone(), it))) {
        let rig = Rig::new(recipe).await;
        let guard = rig.acquire(&rig.healthy).await;
        let waiter = rig.contend(&rig.faulty).await;
        let node = rig.nodes_of(&rig.faulty).await;
        fault(&rig.faulty);
        assert_eq!(guard.release().await, Released::Released);
        rig.faulty.accept();
        assert_eq!([acquired(waiter).await.path().clone()], *node);
    }
}

#[tokio::test]
async fn a_waiter_continues_in_a_new_session() {
    for recipe in queues() {
        let rig = Rig::new(recipe).await;
        let guard = rig.acquire(&rig.healthy).await;
        let waiter = rig.contend(&rig.faulty).await;
        rig.faulty.expire();
        rig.hand_over(guard, waiter).await;
    }
}

#[tokio::test]
async fn a_waiter_whose_node_is_deleted_is_revoked() {
    for recipe in queues() {
        let rig = Rig::new(recipe).await;
        let guard = rig.acquire(&rig.healthy).await;
        let waiter = rig.contend(&rig.faulty).await;
        let node = rig.nodes_of(&rig.faulty).await.remove(0);
        rig.healthy.delete(node, Version::Any).await.unwrap();
        let err = soon("the error", waiter).await.unwrap().err().unwrap();
        assert_eq!(err.kind(), ErrorKind::Revoked, "{err}");
        assert!(guard.is_valid());
    }
}

#[tokio::test]
async fn tokens_grow_after_the_directory_was_deleted() {
    for recipe in queues() {
        let rig = Rig::new(recipe).await;
        let guard = rig.acquire(&rig.faulty).await;
        tree::remove_all(&rig.healthy, &rig.dir).await.unwrap();
        assert_eq!(soon("the loss", guard.lost()).await, Loss::Deleted);
        rig.recipe.prepare(rig.healthy.clone(), &rig.path).await;
        assert!(rig.acquire(&rig.healthy).await.token() > guard.token());
    }
}

#[tokio::test]
async fn a_contender_without_permission_gets_the_path_and_leaves_no_node() {
    let denials = [Perms::READ | Perms::DELETE, Perms::CREATE | Perms::DELETE];
    for (recipe, perms) in queues().flat_map(|recipe| denials.map(|it| (recipe.clone(), it))) {
        let rig = Rig::new(recipe).await;
        rig.healthy.set_acl(&rig.dir, vec![Acl::world(perms)], Version::Any).await.unwrap();
        let refused = rig.recipe.acquire(rig.faulty.clone(), &rig.path);
        let err = soon("the error", refused).await.err().unwrap();
        assert_eq!(err.kind(), ErrorKind::NoAuth, "{err}");
        assert!(err.to_string().contains(&rig.path), "{err}");
        rig.until_no_faulty_nodes().await;
    }
}

#[tokio::test]
async fn foreign_children_block_no_contender() {
    for recipe in holders() {
        let rig = Rig::new(recipe).await;
        for name in rig.recipe.foreign() {
            rig.healthy.create(format!("{}/{name}", rig.dir), "", Mode::Persistent).await.unwrap();
        }
        let guard = rig.acquire(&rig.faulty).await;
        let next = rig.contend(&rig.healthy).await;
        rig.hand_over(guard, next).await;
    }
}
