//! A model test: random syncs and their undos, with a rival, kills, lost records, lost requests and lost replies.
//!
//! The rival never makes the plan's own write, because an undo reverts that by design.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use zkcells::tree::{ScanOptions, scan};
use zkcells::{
    Auth, ConnExt as _, Intercept, MemoryConn, MemoryEnsemble, Mode, Pending, Perms,
    SessionOptions, Version,
};
use zkcells_data::sources::Subtree;
use zkcells_testkit::UntilStalled as _;

use super::*;
use crate::{SyncOptions, plan_sync};

const SEEDS: u64 = 1000;
const NAMES: [&str; 6] = ["a", "a/x", "a/y", "b", "b/x", "c"];

/// The data and the ACL of each node.
type Nodes = BTreeMap<String, (Bytes, Vec<Acl>)>;

fn ann(perms: Perms) -> Acl {
    Acl::digest(perms, "ann", "word")
}

fn connect(ensemble: &MemoryEnsemble) -> MemoryConn {
    ensemble.connect_with(SessionOptions::default().with_auth(Auth::digest("ann", "word")))
}

async fn plant(conn: &MemoryConn, top: &str, rng: &mut Rng) {
    let sealed = ann(Perms::READ | Perms::ADMIN);
    let acls = [
        Acl::open(),
        vec![ann(Perms::ALL)],
        vec![sealed],
        vec![ann(Perms::ALL), Acl::world(Perms::READ)],
    ];
    conn.create(top, "", Mode::Persistent).await.unwrap();
    let mut paths = Vec::new();
    for name in NAMES {
        let data = rng.choice(["", "same", top]).unwrap();
        if rng.u8(..4) > 0 {
            paths.extend(conn.create(format!("{top}/{name}"), data, Mode::Persistent).await);
        }
    }
    for (path, _) in paths {
        conn.set_acl(path, rng.choice(&acls).unwrap().clone(), Version::Any).await.unwrap();
    }
}

async fn nodes(conn: &MemoryConn) -> Nodes {
    let entries = scan(conn.clone(), "/to", ScanOptions::default().including_acls());
    entries.map_ok(|it| (it.path.to_string(), (it.data, it.acl))).try_collect().await.unwrap()
}

/// Another client, which makes at most one write.
struct Rival {
    conn: MemoryConn,
    path: String,
    is_create: bool,
    requests_left: i32,
    has_written: bool,
}

impl Rival {
    fn before_request(&mut self) {
        self.requests_left -= 1;
        if self.requests_left != 0 {
            return;
        }
        self.has_written = if self.is_create {
            // With the version 0, a conditional write could not tell it from the node that it replaces.
            self.conn.create(&self.path, "", Mode::Persistent).until_stalled().unwrap().is_ok()
                && self.set()
        } else {
            self.set()
        };
    }

    fn set(&self) -> bool {
        self.conn.set(&self.path, "rival", Version::Any).until_stalled().unwrap().is_ok()
    }
}

/// Returns a connection that loses some writes and replies. At some write, it may notify `killed` and stop.
fn faulty(rival: &Arc<Mutex<Rival>>, mut rng: Rng, killed: Arc<Notify>) -> impl Conn {
    let rival = rival.clone();
    let direct = rival.lock().conn.clone();
    let mut writes_left = rng.i32(0..12);
    Intercept::new(Arc::new(direct.clone())).on(move |request| {
        if writes_left < 0 {
            return Some(Pending::new(future::pending()));
        }
        rival.lock().before_request();
        writes_left -= i32::from(request.op.is_write());
        if !request.op.is_write() || (writes_left >= 0 && rng.u8(..8) > 0) {
            return None;
        }
        if rng.bool() {
            drop(direct.call(request.clone()));
        }
        if writes_left < 0 {
            killed.notify_one();
            return Some(Pending::new(future::pending()));
        }
        Some(Pending::ready(Err(request.error(ErrorKind::OutcomeUnknown))))
    })
}

#[derive(Default)]
struct Records(Mutex<Vec<RolloutEvent>>);

impl Supervisor for Records {
    fn record(&self, event: &RolloutEvent) {
        self.0.lock().push(event.clone());
    }
}

impl Records {
    /// Returns the rollout as a new process would load it, perhaps after a power loss.
    fn load(&self, plan: &Plan, rng: &mut Rng) -> Rollout {
        let mut events = self.0.lock();
        events.truncate(rng.usize(..20));
        let mut rollout = Rollout::with_state(plan.clone(), EditState::Unknown);
        events.iter().for_each(|event| rollout.replay(event));
        rollout
    }
}

/// Runs one history, and returns its violations. The control takes a missing record for an unsent write.
async fn history(seed: u64, is_control: bool) -> Vec<String> {
    let mut rng = Rng::with_seed(seed);
    let conn = connect(&MemoryEnsemble::new());
    plant(&conn, "/from", &mut rng).await;
    plant(&conn, "/to", &mut rng).await;
    let before = nodes(&conn).await;
    let [from, to] = ["/from", "/to"].map(|top| Subtree::at(&conn, top).unwrap());
    let plan = plan_sync(&from, &to, &SyncOptions::default(), &mut |_| Ok(())).await.unwrap().edits;
    let path = format!("/to/{}", rng.choice(NAMES).unwrap());
    let rival = Rival {
        conn: conn.clone(),
        path: path.clone(),
        is_create: rng.bool(),
        requests_left: rng.i32(1..80),
        has_written: false,
    };
    let rival = Arc::new(Mutex::new(rival));

    let records = Records::default();
    let options = RolloutOptions::default();
    let mut rollout = Rollout::new(plan.clone());
    for attempt in 0..3 {
        let killed = Arc::new(Notify::new());
        let faulty = faulty(&rival, rng.fork(), killed.clone());
        let work = match attempt {
            0 => rollout.run(&faulty, &options, &records).map(drop).boxed(),
            _ => rollout.roll_back(&faulty, &records).map(drop).boxed(),
        };
        future::select(work, killed.notified().boxed()).await;
        // Unlike a kill, a signal leaves time for these records.
        if rng.bool() {
            rollout.unwritten().for_each(|event| records.record(&event));
        }
        rollout =
            if is_control { Rollout::new(plan.clone()) } else { records.load(&plan, &mut rng) };
    }
    let cells = rollout.roll_back(&conn, &records).await;

    let after = nodes(&conn).await;
    let problems: Vec<_> = cells.iter().flat_map(|cell| &cell.problems).collect();
    let has_rival = rival.lock().has_written;
    let mut violations = Vec::new();
    if has_rival && after.get(&path).is_none_or(|(data, _)| data != "rival") {
        violations.push(format!("seed {seed}: the rival's write to {path} is lost"));
    }
    if !has_rival && !problems.is_empty() {
        violations.push(format!("seed {seed}: problems without a rival: {problems:?}"));
    }
    for node in NAMES.map(|name| format!("/to/{name}")) {
        let is_explained =
            (has_rival && node == path) || problems.iter().any(|err| err.path() == node);
        let is_temporary = |(_, acl): &(Bytes, Vec<Acl>)| {
            acl.iter().filter(|it| it.scheme == "digest").count() > 1
        };
        if (before.get(&node) != after.get(&node) && !is_explained)
            || after.get(&node).is_some_and(is_temporary)
        {
            violations.push(format!(
                "seed {seed}: {node} was {:?}, and is {:?}",
                before.get(&node),
                after.get(&node)
            ));
        }
    }
    violations
}

#[tokio::test]
async fn no_history_loses_a_rivals_write_or_hides_a_node_that_stays() {
    let mut violations = Vec::new();
    for seed in 0..SEEDS {
        violations.extend(history(seed, false).await);
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[tokio::test]
async fn the_model_catches_an_undo_that_trusts_missing_records() {
    let histories = future::join_all((0..10).map(|seed| history(seed, true))).await;
    assert!(histories.iter().any(|violations| !violations.is_empty()));
}
