use std::collections::BTreeMap;
use std::sync::Arc;

use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use zkcells::tree::ScanOptions;
use zkcells::{
    Acl, ConnExt as _, CreateOptions, Intercept, MemoryConn, Mode, Pending, Perms, Version, ZkPath,
    internal, tree,
};
use zkcells_testkit::UntilStalled as _;

use super::*;

const CELLS: [&str; 3] = ["a", "b", "c"];

fn path(cell: &str, below: &str) -> ZkPath {
    ZkPath::new(format!("/zk/{cell}/{below}")).unwrap()
}

/// Returns the edits that set or create `path`.
async fn plan_put(conn: &dyn Conn, path: &ZkPath, data: impl Into<bytes::Bytes>) -> Vec<Edit> {
    match zkcells::internal::if_exists(read_with_acl(conn, path).await).unwrap() {
        Some(before) => vec![Edit::Set { before, data: data.into() }],
        None => plan_create(conn, path, data.into(), &CreateOptions::default()).await.unwrap(),
    }
}

/// Returns the edit that sets `acl`, after an earlier edit has set `earlier` at `aversion`, and the data `new`.
fn later_acl(path: ZkPath, earlier: Vec<Acl>, aversion: i32, acl: Vec<Acl>) -> Edit {
    let mut before = after_create(&path, &earlier);
    before.stat.aversion = aversion;
    before.data = "new".into();
    Edit::later_acl(before, acl)
}

/// Each cell has `config`, and `jobs` with a raised counter and a protected child.
async fn fleet() -> MemoryConn {
    let conn = MemoryConn::new();
    for cell in CELLS {
        tree::create_all(&conn, path(cell, "config"), cell, Mode::Persistent).await.unwrap();
        for _ in 0..3 {
            let job =
                tree::create_all(&conn, path(cell, "jobs/job-"), "", Mode::PersistentSequential);
            conn.delete(job.await.unwrap().0, Version::Any).await.unwrap();
        }
        let options =
            CreateOptions::default().with_acl(vec![Acl::world(zkcells::vitess::PERM_FILE)]);
        conn.create(path(cell, "jobs/kept"), "data", options).await.unwrap();
    }
    conn
}

/// A plan with each kind of edit in each cell.
async fn plan(conn: &dyn Conn) -> Plan {
    let mut plan = Plan::default();
    for cell in CELLS {
        plan.extend(plan_put(conn, &path(cell, "config"), "new").await);
        plan.extend(plan_put(conn, &path(cell, "added/leaf"), "x").await);
        let mut before = acls::read_acl(conn, path(cell, "config")).await.unwrap();
        before.data = "new".into();
        plan.extend([Edit::SetAcl { before, acl: vec![Acl::world(zkcells::vitess::PERM_FILE)] }]);
        plan.append(plan_removal(conn, &path(cell, "jobs")).await.unwrap());
    }
    plan
}

type CellState = BTreeMap<String, (Vec<u8>, Vec<Acl>, u32)>;

async fn state(conn: &dyn Conn, cell: &str) -> CellState {
    let options = ScanOptions::default().including_acls();
    let top = ZkPath::new(format!("/zk/{cell}")).unwrap();
    let entries: Vec<_> =
        internal::tree::scan_all(conn, vec![top], options).try_collect().await.unwrap();
    let below = entries.into_iter().skip(1);
    below
        .map(|it| (it.path.to_string(), (it.data.to_vec(), it.acl, it.stat.next_sequence())))
        .collect()
}

async fn states(conn: &dyn Conn) -> Vec<CellState> {
    futures::future::join_all(CELLS.map(|cell| state(conn, cell))).await
}

/// The states before and after the plan.
async fn expected() -> (Vec<CellState>, Vec<CellState>) {
    let conn = fleet().await;
    let before = states(&conn).await;
    let report = Rollout::new(plan(&conn).await).run(&conn, &one_by_one(), &Unsupervised).await;
    assert!(report.failure.is_none(), "{report:?}");
    (before, states(&conn).await)
}

fn one_by_one() -> RolloutOptions {
    RolloutOptions { waves: vec![1], ..RolloutOptions::default() }
}

fn outcomes(cells: &[CellReport]) -> Vec<&'static str> {
    cells.iter().map(|cell| cell.outcome.name()).collect()
}

/// Keeps the events as JSON, and fails the check of one cell.
#[derive(Default)]
struct Journal {
    lines: Mutex<Vec<String>>,
    failing: Option<&'static str>,
}

impl Journal {
    /// Returns the rollout as a new process would load it.
    fn load(&self, plan: &Plan) -> Rollout {
        let stored = plan.edits().map(|edit| serde_json::to_string(&edit.unwrap()).unwrap());
        let mut rollout = Rollout::with_state(
            stored.map(|text| serde_json::from_str(&text).unwrap()).collect(),
            EditState::Unknown,
        );
        self.lines
            .lock()
            .iter()
            .for_each(|line| rollout.replay(&serde_json::from_str(line).unwrap()));
        rollout
    }
}

impl Supervisor for Journal {
    fn record(&self, event: &RolloutEvent) {
        self.lines.lock().push(serde_json::to_string(event).unwrap());
    }

    fn check<'a>(
        &'a self,
        wave: &'a [CellPlan],
        _: &'a [CellPlan],
        _: usize,
    ) -> BoxFuture<'a, Result<()>> {
        let fails = wave.iter().any(|plan| Some(plan.cell.as_str()) == self.failing);
        future::ready(if fails { Err(ErrorKind::Cancelled.into()) } else { Ok(()) }).boxed()
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    LostRequest,
    LostReply,
    KilledBefore,
    KilledAfter,
}

/// Returns a connection whose write with this `number` meets `fault`, and a future for the moment of a kill.
fn faulty(
    conn: &MemoryConn,
    number: usize,
    fault: Fault,
) -> (Arc<Intercept<MemoryConn>>, Arc<tokio::sync::Notify>) {
    let other = conn.ensemble().connect();
    let killed = Arc::new(tokio::sync::Notify::new());
    let notify = killed.clone();
    let mut writes = 0;
    let faulty = Intercept::new(Arc::new(conn.ensemble().connect())).on(move |request| {
        let is_dead = writes > number && matches!(fault, Fault::KilledBefore | Fault::KilledAfter);
        if is_dead {
            return Some(Pending::new(future::pending()));
        }
        writes += usize::from(request.op.is_write());
        if !request.op.is_write() || writes != number + 1 {
            return None;
        }
        if matches!(fault, Fault::LostReply | Fault::KilledAfter) {
            drop(other.call(request.clone()));
        }
        if matches!(fault, Fault::LostRequest | Fault::LostReply) {
            return Some(Pending::ready(Err(request.error(ErrorKind::OutcomeUnknown))));
        }
        notify.notify_one();
        Some(Pending::new(future::pending()))
    });
    (faulty, killed)
}

/// More than the writes of the plan and of its reversal.
const WRITES: usize = 24;

#[tokio::test]
async fn a_failed_check_rolls_back_data_acls_and_counters() {
    let conn = fleet().await;
    let before = states(&conn).await;
    let journal = Journal { failing: Some("b"), ..Journal::default() };
    let report = Rollout::new(plan(&conn).await).run(&conn, &one_by_one(), &journal).await;
    assert_eq!(outcomes(&report.cells), ["rolled back", "rolled back", "unchanged"]);
    assert_eq!(states(&conn).await, before);
}

#[tokio::test]
async fn lost_requests_and_replies_change_no_result() {
    let (before, after) = expected().await;
    for (failing, wanted) in [(None, &after), (Some("c"), &before)] {
        for fault in [Fault::LostRequest, Fault::LostReply] {
            for number in 0..WRITES {
                let conn = fleet().await;
                let journal = Journal { failing, ..Journal::default() };
                let mut rollout = Rollout::new(plan(&conn).await);
                let report =
                    rollout.run(&faulty(&conn, number, fault).0, &one_by_one(), &journal).await;
                let outcome = if failing.is_some() { "rolled back" } else { "changed" };
                assert_eq!(outcomes(&report.cells), [outcome; 3], "{fault:?} {number}: {report:?}");
                assert_eq!(states(&conn).await, *wanted, "{fault:?} {number}");
            }
        }
    }
}

#[tokio::test]
async fn a_rollout_that_is_killed_at_any_write_can_be_rolled_back() {
    let (before, _) = expected().await;
    let mut kills = 0;
    for failing in [None, Some("c")] {
        for fault in [Fault::KilledBefore, Fault::KilledAfter] {
            for number in 0..WRITES {
                let conn = fleet().await;
                let plan = plan(&conn).await;
                let journal = Journal { failing, ..Journal::default() };
                let (faulty, killed) = faulty(&conn, number, fault);
                let mut rollout = Rollout::new(plan.clone());
                let options = one_by_one();
                tokio::select! {
                    _ = rollout.run(&faulty, &options, &journal) => continue,
                    () = killed.notified() => kills += 1,
                }
                let cells = journal.load(&plan).roll_back(&conn, &journal).await;
                assert!(cells.iter().all(|cell| cell.problems.is_empty()), "{cells:?}");
                assert_eq!(states(&conn).await, before, "{fault:?} {number}");
            }
        }
    }
    assert!(kills > 40, "{kills}");
}

#[tokio::test]
async fn no_write_of_a_rival_is_lost_at_any_moment() {
    for (node, is_create) in [
        ("config", false),
        ("added/leaf", false),
        ("jobs/kept", false),
        ("jobs/new", true),
        ("added/new", true),
    ] {
        let mut wins = 0;
        for moment in 0..60 {
            let conn = fleet().await;
            let rival = conn.ensemble().connect();
            let has_won = Arc::new(Mutex::new(false));
            let noted = has_won.clone();
            let mut requests = 0;
            let meddled = Intercept::new(Arc::new(conn.ensemble().connect())).on(move |_| {
                requests += 1;
                if requests == moment {
                    *noted.lock() = if is_create {
                        rival
                            .create(path("b", node), "rival", Mode::Persistent)
                            .until_stalled()
                            .unwrap()
                            .is_ok()
                    } else {
                        rival
                            .set(path("b", node), "rival", Version::Any)
                            .until_stalled()
                            .unwrap()
                            .is_ok()
                    };
                }
                None
            });
            let journal = Journal { failing: Some("c"), ..Journal::default() };
            let report =
                Rollout::new(plan(&conn).await).run(&meddled, &one_by_one(), &journal).await;
            if *has_won.lock() {
                wins += 1;
                assert_eq!(
                    conn.get(path("b", node)).await.unwrap().data,
                    "rival",
                    "{node} {moment}: {report:?}"
                );
            }
        }
        assert!(wins > 3, "{node}: {wins}");
    }
}

#[tokio::test]
async fn a_node_that_was_created_again_with_the_same_version_stops_the_rollout_before_it_starts() {
    let conn = fleet().await;
    let mut rollout = Rollout::new(plan(&conn).await);
    conn.delete(path("c", "config"), Version::Any).await.unwrap();
    conn.create(path("c", "config"), "rival", Mode::Persistent).await.unwrap();
    let report = rollout.run(&conn, &one_by_one(), &Unsupervised).await;
    assert_eq!(report.failure.unwrap().kind(), ErrorKind::BadVersion);
    assert_eq!(outcomes(&report.cells), ["unchanged"; 3]);
}

#[tokio::test]
async fn a_cell_that_fails_midway_is_unknown_until_it_recovers() {
    let conn = fleet().await;
    let before = states(&conn).await;
    let mut writes = 0;
    let failing = Intercept::new(Arc::new(conn.ensemble().connect())).on(move |request| {
        let is_in_b = request.path.as_str().starts_with("/zk/b");
        writes += usize::from(is_in_b && request.op.is_write());
        (is_in_b && writes > 1).then(|| Pending::ready(Err(request.error(ErrorKind::NotSent))))
    });
    let mut rollout = Rollout::new(plan(&conn).await);
    let report = rollout.run(&failing, &one_by_one(), &Unsupervised).await;
    assert_eq!(outcomes(&report.cells), ["rolled back", "unknown", "unchanged"]);
    let cells = rollout.roll_back(&conn, &Unsupervised).await;
    assert_eq!(outcomes(&cells), ["rolled back", "rolled back", "unchanged"]);
    assert_eq!(states(&conn).await, before);
}

async fn applied(conn: &dyn Conn, edits: Vec<Edit>) -> Rollout {
    let mut rollout = Rollout::new(edits.into_iter().collect());
    let report = rollout.run(conn, &one_by_one(), &Unsupervised).await;
    assert!(report.failure.is_none(), "{report:?}");
    rollout
}

async fn removed(conn: &dyn Conn, top: &str) -> Rollout {
    let plan = plan_removal(conn, &path("a", top)).await.unwrap();
    applied(conn, plan.edits().map(Result::unwrap).collect()).await
}

fn create_again(conn: &MemoryConn, path: &ZkPath, data: &str) {
    drop(conn.delete(path, Version::Any).start());
    drop(conn.create(path, data, Mode::Persistent).start());
}

#[tokio::test]
async fn a_node_that_is_created_again_between_two_transactions_is_not_overwritten() {
    let conn = fleet().await;
    let mut plan = Plan::default();
    for node in ["config", "jobs/kept"] {
        plan.extend(plan_put(&conn, &path("a", node), vec![0; 600_000]).await);
    }
    let rival = conn.ensemble().connect();
    let meddled = Intercept::new(Arc::new(conn.ensemble().connect())).on(move |request| {
        if request.op.is_write() && request.path == path("a", "config") {
            create_again(&rival, &path("a", "jobs/kept"), "rival");
        }
        None
    });
    let report = Rollout::new(plan).run(&meddled, &one_by_one(), &Unsupervised).await;
    assert_eq!(outcomes(&report.cells), ["rolled back"]);
    assert_eq!(conn.get(path("a", "jobs/kept")).await.unwrap().data, "rival");
}

#[tokio::test]
async fn a_conflict_stops_a_plain_change_to_one_cell_and_rolls_others_back() {
    let mut found = Vec::new();
    for case in ["plain", "waves", "move", "two cells", "opened", "hidden last"] {
        let conn = fleet().await;
        let mut plan = Plan::default();
        for node in ["config", "jobs/kept"] {
            plan.extend(plan_put(&conn, &path("a", node), vec![0; 600_000]).await);
        }
        let mut options = RolloutOptions::default();
        let read_only = vec![Acl::world(Perms::READ)];
        match case {
            "waves" => options = one_by_one(),
            "move" => plan.is_move = true,
            "two cells" => plan.push(create(path("b", "new"), Acl::open())),
            "opened" => plan.push(later_acl(path("a", "config"), Acl::open(), 0, read_only)),
            "hidden last" => {
                let before = super::read_with_acl(&conn, &path("a", "config")).await.unwrap();
                plan.push(Edit::SetAcl { before, acl: vec![Acl::world(Perms::WRITE)] });
            }
            _ => {}
        }
        let rival = conn.ensemble().connect();
        let meddled = Intercept::new(Arc::new(conn)).on(move |request| {
            if request.op.is_write() && request.path == path("a", "config") {
                drop(rival.set(path("a", "jobs/kept"), "rival", Version::Any).start());
            }
            None
        });
        let report = Rollout::new(plan).run(&meddled, &options, &Unsupervised).await;
        assert_eq!(report.failure.unwrap().kind(), ErrorKind::BadVersion, "{case}");
        found.push(report.cells[0].outcome.name());
    }
    assert_eq!(
        found,
        ["changed", "rolled back", "rolled back", "rolled back", "rolled back", "rolled back"]
    );
}

#[tokio::test]
async fn a_node_in_place_of_a_created_one_is_deleted_only_if_it_is_equal() {
    for (data, mode, acl, stays) in [
        ("data", Mode::Persistent, Acl::open(), false),
        ("other", Mode::Persistent, Acl::open(), true),
        ("data", Mode::Ephemeral, Acl::open(), true),
        ("data", Mode::Persistent, numbered_acl(1), true),
    ] {
        let conn = fleet().await;
        let leaf = path("a", "leaf");
        let mut rollout = run(&conn, [create(leaf.clone(), Acl::open())]).await;
        conn.delete(&leaf, Version::Any).await.unwrap();
        conn.create(&leaf, data, CreateOptions::from(mode).with_acl(acl)).await.unwrap();
        let cells = rollout.roll_back(&conn, &Unsupervised).await;
        assert_eq!(cells[0].problems.len(), usize::from(stays), "{data} {mode:?}");
        assert_eq!(conn.exists(leaf).await.unwrap().is_some(), stays, "{data} {mode:?}");
    }
}

#[tokio::test]
async fn old_data_does_not_return_without_its_old_acl() {
    let conn = fleet().await;
    let secret = path("a", "jobs/kept");
    let mut edits = plan_put(&conn, &secret, "public").await;
    edits.push(Edit::SetAcl {
        before: acls::read_acl(&conn, secret.clone()).await.unwrap(),
        acl: Acl::open(),
    });
    let mut rollout = applied(&conn, edits).await;
    conn.set_acl(&secret, numbered_acl(1), Version::Any).await.unwrap();
    assert_eq!(outcomes(&rollout.roll_back(&conn, &Unsupervised).await), ["changed"]);
    assert_eq!(conn.get(secret).await.unwrap().data, "public");
}

#[tokio::test]
async fn a_deleted_node_that_is_back_with_another_acl_is_reported() {
    let conn = fleet().await;
    let mut rollout = removed(&conn, "jobs/kept").await;
    conn.create(path("a", "jobs/kept"), "data", Mode::Persistent).await.unwrap();
    assert_eq!(outcomes(&rollout.roll_back(&conn, &Unsupervised).await), ["changed"]);
}

#[tokio::test]
async fn a_large_node_below_a_parent_that_forbids_children_returns_after_any_lost_reply() {
    for number in 0..8 {
        let conn = fleet().await;
        let large = vec![7; zkcells::internal::MAX_REQUEST - 50];
        conn.set(path("a", "jobs/kept"), large, Version::Any).await.unwrap();
        let acl = vec![Acl::world(Perms::READ | Perms::DELETE | Perms::ADMIN)];
        conn.set_acl(path("a", "jobs"), acl, Version::Any).await.unwrap();
        let before = state(&conn, "a").await;
        let mut rollout = removed(&conn, "jobs").await;
        let cells =
            rollout.roll_back(&faulty(&conn, number, Fault::LostReply).0, &Unsupervised).await;
        assert!(state(&conn, "a").await == before, "{number}: {cells:?}");
        let again = rollout.reversal(&conn).await;
        assert!(again.plan.is_empty() && again.unreverted.is_empty(), "{number}");
    }
}

/// Writes to the cell `a` as another client, during the check of the cell `during`.
struct Colleague {
    conn: MemoryConn,
    during: &'static str,
    data: &'static str,
    is_passing: bool,
}

impl Supervisor for Colleague {
    fn check<'a>(
        &'a self,
        wave: &'a [CellPlan],
        _: &'a [CellPlan],
        _: usize,
    ) -> BoxFuture<'a, Result<()>> {
        if wave[0].cell != self.during {
            return future::ok(()).boxed();
        }
        drop(self.conn.set(path("a", "config"), self.data, Version::Any).start());
        future::ready(if self.is_passing { Ok(()) } else { Err(ErrorKind::Cancelled.into()) })
            .boxed()
    }
}

/// Sets `pool` from 1 to 2 in all cells, and returns their data afterwards.
async fn with_colleague(during: &'static str, data: &'static str, is_passing: bool) -> Vec<String> {
    let conn = fleet().await;
    let mut plan = Plan::default();
    for cell in CELLS {
        conn.set(path(cell, "config"), "pool=1\nlog=1", Version::Any).await.unwrap();
        plan.extend(plan_put(&conn, &path(cell, "config"), "pool=2\nlog=1").await);
    }
    let colleague = Colleague { conn: conn.ensemble().connect(), during, data, is_passing };
    let _ = Rollout::new(plan).run(&conn, &one_by_one(), &colleague).await;
    let mut found = Vec::new();
    for cell in CELLS {
        let data = conn.get(path(cell, "config")).await.unwrap().data;
        found.push(
            data.iter()
                .filter(|byte| byte.is_ascii_digit())
                .map(|byte| char::from(*byte))
                .collect(),
        );
    }
    found
}

#[tokio::test]
async fn a_canary_that_is_reverted_stops_the_rollout() {
    for during in CELLS {
        assert_eq!(with_colleague(during, "pool=1\nlog=1", true).await, ["11"; 3], "{during}");
    }
}

#[tokio::test]
async fn a_change_to_another_field_does_not_stop_a_rollout_but_keeps_its_node_from_a_rollback() {
    assert_eq!(with_colleague("a", "pool=2\nlog=3", true).await, ["23", "21", "21"]);
    assert_eq!(with_colleague("a", "pool=2\nlog=3", false).await, ["23", "11", "11"]);
}

fn sequential_create() -> Edit {
    Edit::create(path("a", "jobs/job-"), "".into(), Mode::PersistentSequential.into())
}

#[tokio::test]
async fn a_sequential_node_is_created_at_most_once_and_can_be_rolled_back() {
    let conn = fleet().await;
    let plan = Plan::from_iter([sequential_create()]);
    let journal = Journal::default();
    assert!(Rollout::new(plan.clone()).run(&conn, &one_by_one(), &journal).await.failure.is_none());
    assert_eq!(
        outcomes(&journal.load(&plan).roll_back(&conn, &Unsupervised).await),
        ["rolled back"]
    );
    let lossy = faulty(&conn, 0, Fault::LostReply).0;
    let report = Rollout::new(plan).run(&lossy, &one_by_one(), &Unsupervised).await;
    assert_eq!(outcomes(&report.cells), ["unknown"]);
    assert_eq!(conn.children(path("a", "jobs")).await.unwrap().names, ["job-0000000005", "kept"]);
}

#[tokio::test]
async fn a_transaction_is_applied_once_and_whole_whatever_is_lost() {
    for fault in [Fault::LostRequest, Fault::LostReply] {
        let conn = fleet().await;
        let mut edits = vec![sequential_create()];
        for node in ["config", "jobs/kept"] {
            edits.extend(plan_put(&conn, &path("a", node), vec![0; 50_000]).await);
        }
        let lossy = faulty(&conn, 0, fault).0;
        let report =
            Rollout::new(Plan::transaction(edits)).run(&lossy, &one_by_one(), &Unsupervised).await;
        assert_eq!(outcomes(&report.cells), ["changed"], "{fault:?}");
        let jobs = conn.children(path("a", "jobs")).await.unwrap();
        assert_eq!(jobs.names.len(), 2);
        assert_eq!(conn.get(path("a", "config")).await.unwrap().stat.mzxid, jobs.stat.pzxid);
    }
}

#[test]
fn the_last_size_of_a_wave_repeats() {
    assert_eq!(waves(&[1, 3], 8), [0..1, 1..4, 4..7, 7..8]);
    assert_eq!(waves(&[], 8).len(), 1);
}

async fn run(conn: &dyn Conn, edits: impl IntoIterator<Item = Edit>) -> Rollout {
    let mut rollout = Rollout::new(Plan::from_iter(edits));
    let report = rollout.run(conn, &RolloutOptions::default(), &Unsupervised).await;
    assert!(report.failure.is_none(), "{report:?}");
    rollout
}

async fn run_as_undo(conn: &dyn Conn, edits: impl IntoIterator<Item = Edit>) -> CellReport {
    let options = RolloutOptions { is_undo: true, ..RolloutOptions::default() };
    Rollout::new(Plan::from_iter(edits)).run(conn, &options, &Unsupervised).await.cells.remove(0)
}

fn create(path: ZkPath, acl: Vec<Acl>) -> Edit {
    Edit::create(path, "data".into(), CreateOptions::default().with_acl(acl))
}

async fn set(conn: &dyn Conn, path: &ZkPath, data: &'static str) -> Edit {
    plan_put(conn, path, data).await.remove(0)
}

/// Returns one of several different ACLs that allow everything.
fn numbered_acl(number: u8) -> Vec<Acl> {
    vec![Acl::world(Perms::ALL), Acl::new(Perms::READ, "ip", format!("10.0.0.{number}"))]
}

/// Returns the move of `jobs` in each of `cells` to the cell `a`.
async fn move_of_jobs(conn: &dyn Conn, cells: &[&str]) -> Rollout {
    let copies = cells.iter().map(|cell| create(path("a", cell), Acl::open()));
    let mut plan = Plan::from_iter(copies);
    for cell in cells {
        plan.append(plan_removal(conn, &path(cell, "jobs")).await.unwrap());
    }
    plan.is_move = true;
    Rollout::new(plan)
}

#[tokio::test]
async fn copies_are_deleted_only_after_a_deleted_original_is_restored_again() {
    let conn = fleet().await;
    let mut rollout = move_of_jobs(&conn, &["b"]).await;
    assert!(rollout.run(&conn, &one_by_one(), &Unsupervised).await.failure.is_none());
    conn.create(path("b", "jobs"), "other", Mode::Persistent).await.unwrap();
    rollout.roll_back(&conn, &Unsupervised).await;
    assert!(conn.exists(path("a", "b")).await.unwrap().is_some());
    tree::remove_all(&conn, path("b", "jobs")).await.unwrap();
    rollout.roll_back(&conn, &Unsupervised).await;
    assert_eq!(conn.get(path("b", "jobs/kept")).await.unwrap().data, "data");
    assert!(conn.exists(path("a", "b")).await.unwrap().is_none());
}

#[tokio::test]
async fn a_source_that_is_created_again_does_not_stop_a_move() {
    let conn = fleet().await;
    let mut rollout = move_of_jobs(&conn, &["b", "c"]).await;
    let other = conn.ensemble().connect();
    let conn = Intercept::new(Arc::new(conn)).on(move |_| {
        drop(other.create(path("b", "jobs"), "", Mode::Persistent).start());
        None
    });
    let report = rollout.run(&conn, &RolloutOptions::default(), &Unsupervised).await;
    assert!(report.failure.is_none(), "{report:?}");
}

#[tokio::test]
async fn old_data_does_not_return_under_the_acl_of_another_client() {
    for has_two_steps in [false, true] {
        let conn = fleet().await;
        let node = path("a", "config");
        let before = acls::read_acl(&conn, node.clone()).await.unwrap();
        let acl = Edit::SetAcl { before, acl: numbered_acl(1) };
        let data = set(&conn, &node, "public").await;
        let later = later_acl(node.clone(), numbered_acl(1), 1, numbered_acl(2));
        let edits = if has_two_steps { vec![acl, data, later] } else { vec![data, acl] };
        let mut rollout = run(&conn, edits).await;
        conn.set_acl(&node, numbered_acl(3), Version::Any).await.unwrap();
        rollout.roll_back(&conn, &Unsupervised).await;
        assert_eq!(conn.get(&node).await.unwrap().data, "public", "{has_two_steps}");
    }
}

#[tokio::test]
async fn an_old_acl_does_not_reveal_a_field_that_a_colleague_has_added() {
    let stranger = fleet().await;
    let ann = zkcells::SessionOptions::default().with_auth(zkcells::Auth::digest("ann", "word"));
    let conn = stranger.ensemble().connect_with(ann);
    let node = path("a", "config");
    conn.set(&node, "a=1\nb=1", Version::Any).await.unwrap();
    let before = acls::read_acl(&conn, node.clone()).await.unwrap();
    let protect = Edit::SetAcl { before, acl: vec![Acl::digest(Perms::ALL, "ann", "word")] };
    let mut rollout = run(&conn, [protect, set(&conn, &node, "a=2\nb=1").await]).await;
    conn.set(&node, "a=2\nb=1\npassword=x", Version::Any).await.unwrap();
    rollout.roll_back(&conn, &Unsupervised).await;
    assert_eq!(conn.get(&node).await.unwrap().data, "a=2\nb=1\npassword=x");
    assert_eq!(stranger.get(&node).await.unwrap_err().kind(), ErrorKind::NoAuth);
}

#[tokio::test]
async fn an_undo_that_skips_a_create_leaves_the_acl_of_that_node() {
    let conn = fleet().await;
    let node = path("a", "config");
    let later = later_acl(node.clone(), numbered_acl(1), 0, numbered_acl(2));
    run_as_undo(&conn, [create(node.clone(), numbered_acl(1)), later]).await;
    assert_eq!(conn.acl(&node).await.unwrap().0, Acl::open());
}

#[tokio::test]
async fn an_undo_does_not_try_each_sibling_and_descendant_of_a_refused_node() {
    let conn = fleet().await;
    let names = (0..100).flat_map(|n| [format!("jobs/kept/{n}"), format!("jobs/kept/{n}/leaf")]);
    let names = names.chain(["allowed".into()]);
    let (sent, writes) = std::sync::mpsc::channel();
    let conn = Intercept::new(Arc::new(conn)).on(move |request| {
        sent.send(request.op.is_write()).unwrap();
        None
    });
    conn.set_acl(path("a", "jobs/kept"), vec![Acl::world(Perms::READ)], Version::Any)
        .await
        .unwrap();
    let report = run_as_undo(&conn, names.map(|name| create(path("a", &name), Acl::open()))).await;
    assert_eq!((report.outcome, report.problems.len()), (CellOutcome::Changed, 200));
    assert!(writes.try_iter().filter(|is_write| *is_write).count() < 20);
}

#[tokio::test]
async fn a_node_whose_delete_is_skipped_does_not_keep_its_temporary_acl() {
    let conn = fleet().await;
    let node = path("a", "new");
    let later = later_acl(node.clone(), numbered_acl(1), 0, numbered_acl(2));
    let mut rollout = run(&conn, [create(node.clone(), numbered_acl(1)), later]).await;
    let other = conn.ensemble().connect();
    let conn = Intercept::new(Arc::new(conn)).on(move |request| {
        if request.op.is_write() {
            drop(other.create(path("a", "new/child"), "", Mode::Persistent).start());
        }
        None
    });
    rollout.roll_back(&conn, &Unsupervised).await;
    assert_eq!(conn.acl(&node).await.unwrap().0, numbered_acl(2));
}

#[tokio::test]
async fn data_is_neither_written_nor_restored_under_another_acl() {
    let conn = fleet().await;
    let node = path("a", "config");
    let mut applied = run(&conn, [set(&conn, &node, "public").await]).await;
    let mut planned = Rollout::new(Plan::from_iter([set(&conn, &node, "secret").await]));
    conn.set_acl(&node, numbered_acl(1), Version::Any).await.unwrap();
    assert!(planned.run(&conn, &one_by_one(), &Unsupervised).await.failure.is_some());
    assert_eq!(outcomes(&applied.roll_back(&conn, &Unsupervised).await), ["changed"]);
    assert_eq!(conn.get(&node).await.unwrap().data, "public");
}

#[tokio::test]
async fn data_is_restored_only_under_the_acl_under_which_it_was_replaced() {
    for sets_acl_first in [false, true] {
        let conn = fleet().await;
        let node = path("a", "config");
        let mut edits = vec![set(&conn, &node, "public").await];
        if sets_acl_first {
            let before = acls::read_acl(&conn, node.clone()).await.unwrap();
            edits.insert(0, Edit::SetAcl { before, acl: numbered_acl(1) });
        }
        let mut rollout = run(&conn, edits).await;
        let (own_acl, _) = conn.acl(&node).await.unwrap();
        for (acl, data) in [(numbered_acl(2), "public"), (own_acl, "a")] {
            conn.set_acl(&node, acl, Version::Any).await.unwrap();
            rollout.roll_back(&conn, &Unsupervised).await;
            assert_eq!(conn.get(&node).await.unwrap().data, data, "{sets_acl_first}");
        }
    }
}

#[tokio::test]
async fn an_unconfirmed_acl_edit_does_not_stand_for_the_acl_of_another_tree() {
    let conn = fleet().await;
    let node = path("a", "config");
    let before = acls::read_acl(&conn, node.clone()).await.unwrap();
    let temporary = Edit::SetAcl { before, acl: numbered_acl(1) };
    let last = later_acl(node.clone(), numbered_acl(1), 1, numbered_acl(2));
    let mut rollout = run(&conn, vec![temporary, set(&conn, &node, "public").await, last]).await;
    rollout.replay(&RolloutEvent::Edits { cell: 0, edits: vec![2], state: EditState::Unknown });
    conn.delete(&node, Version::Any).await.unwrap();
    conn.create(&node, "public", CreateOptions::default().with_acl(numbered_acl(3))).await.unwrap();
    rollout.roll_back(&conn, &Unsupervised).await;
    assert_eq!(conn.get(&node).await.unwrap().data, "public");
}

#[tokio::test]
async fn sets_get_their_acls_in_plans_of_any_size() {
    let conn = fleet().await;
    let edit = set(&conn, &path("a", "config"), "new").await;
    let mut lacking = edit.clone();
    let Edit::Set { before, .. } = &mut lacking else { unreachable!() };
    assert_eq!(std::mem::take(&mut before.acl), Acl::open());
    for length in [1, 10] {
        let mut plan = Plan::from_iter(vec![lacking.clone(); length]);
        add_acls_to_sets(&conn, &mut plan).await.unwrap();
        assert!(plan.has_same_edits(&Plan::from_iter(vec![edit.clone(); length])));
    }
}

#[tokio::test]
async fn a_rollback_of_two_acls_that_is_killed_at_any_write_is_finished_by_the_next() {
    for number in 0..3 {
        let conn = fleet().await;
        let expected = state(&conn, "a").await;
        let node = path("a", "config");
        let before = acls::read_acl(&conn, node.clone()).await.unwrap();
        let first = Edit::SetAcl { before, acl: numbered_acl(1) };
        let later = later_acl(node.clone(), numbered_acl(1), 1, numbered_acl(2));
        let mut rollout = run(&conn, [first, set(&conn, &node, "new").await, later]).await;
        let (dying, killed) = faulty(&conn, number, Fault::KilledAfter);
        tokio::select! {
            _ = rollout.roll_back(&dying, &Unsupervised) => unreachable!(),
            () = killed.notified() => {}
        }
        let cells = rollout.roll_back(&conn, &Unsupervised).await;
        assert_eq!(outcomes(&cells), ["rolled back"], "{number}: {cells:?}");
        assert_eq!(state(&conn, "a").await, expected);
    }
}

#[tokio::test]
async fn no_write_reaches_the_tree_to_which_the_address_has_switched() {
    const AFTER_LAST_REQUEST: usize = 20;
    let jobs = path("a", "jobs");
    for is_create in [true, false] {
        // The address switches before this request of the rollout.
        for switch_at in 0..=AFTER_LAST_REQUEST {
            let first = Arc::new(fleet().await);
            let second = Arc::new(MemoryConn::new());
            // Its nodes get other zxids, and its session another id.
            second.create("/other", "", Mode::Persistent).await.unwrap();
            tree::ensure_path(&second, jobs.child("theirs")).await.unwrap();
            second.expire();
            let before = tree::walk(&second, "/").await.unwrap();

            let new = path("new", "node");
            let (cell, edits) = if is_create {
                ("new", plan_put(&first, &new, "x").await)
            } else {
                ("a", vec![Edit::DeleteAll { path: jobs.clone(), nodes: 2, listed: [].into() }])
            };
            let pin = TreePin::take(&first, edits[0].path()).await.unwrap();
            let mut rollout = Rollout::new(edits.into_iter().collect());
            rollout.set_pin(cell, pin);
            let other = second.clone();
            let mut requests = 0;
            let conn = Intercept::new(first.clone()).on(move |request| {
                requests += 1;
                (requests > switch_at).then(|| other.call(request.clone()))
            });
            let report = rollout.run(&conn, &RolloutOptions::default(), &Unsupervised).await;
            let after = tree::walk(&second, "/").await.unwrap();
            assert_eq!(after, before, "{cell} {switch_at}: {report:?}");
            if switch_at == AFTER_LAST_REQUEST {
                assert!(report.failure.is_none(), "{cell}: {report:?}");
                let written = if is_create { &new } else { &jobs };
                assert_eq!(first.exists(written).await.unwrap().is_some(), is_create);
            }
        }
    }
}

/// Returns Ann's connection, and a rollout that has created `new` with a temporary ACL and then sealed it.
async fn sealed_node() -> (MemoryConn, Rollout) {
    let ann = zkcells::SessionOptions::default().with_auth(zkcells::Auth::digest("ann", "word"));
    let conn = fleet().await.ensemble().connect_with(ann);
    let sealed = Acl::digest(Perms::READ | Perms::ADMIN, "ann", "word");
    let temporary = vec![sealed.clone(), Acl::creator(Perms::ALL)];
    let node = path("a", "new");
    let edits =
        [create(node.clone(), temporary.clone()), later_acl(node, temporary, 0, vec![sealed])];
    let rollout = run(&conn, edits).await;
    (conn, rollout)
}

#[tokio::test]
async fn a_user_whom_a_colleague_has_added_is_not_taken_for_a_temporary_entry() {
    for (user, outcome) in [("bob", "changed"), ("ann", "rolled back")] {
        let (conn, mut rollout) = sealed_node().await;
        let (mut acl, _) = conn.acl(path("a", "new")).await.unwrap();
        acl.push(Acl::digest(Perms::ALL, user, "word"));
        conn.set_acl(path("a", "new"), acl, Version::Any).await.unwrap();
        assert_eq!(outcomes(&rollout.roll_back(&conn, &Unsupervised).await), [outcome]);
    }
}

#[tokio::test]
async fn a_temporary_acl_is_closed_without_widening_if_its_node_stays() {
    for state in [EditState::Pending, EditState::Unknown] {
        let conn = fleet().await;
        let node = path("a", "config");
        let kept = Acl::world(Perms::READ | Perms::WRITE | Perms::ADMIN);
        let with = |ip| vec![kept.clone(), Acl::new(Perms::ALL, "ip", ip)];
        let first = Edit::SetAcl {
            before: read_with_acl(&conn, &node).await.unwrap(),
            acl: with("10.0.0.1"),
        };
        run(&conn, [first.clone()]).await;
        conn.set(&node, "rival", Version::Any).await.unwrap();
        let last = later_acl(node.clone(), with("10.0.0.1"), 1, with("10.0.0.2"));
        let mut rollout = Rollout::with_state(Plan::from_iter([first, last]), EditState::Applied);
        rollout.replay(&RolloutEvent::Edits { cell: 0, edits: vec![1], state });
        rollout.roll_back(&conn, &Unsupervised).await;
        assert_eq!(conn.acl(&node).await.unwrap().0, [kept], "{state:?}");
    }
}

#[tokio::test]
async fn closing_a_temporary_acl_keeps_an_administrator_and_spares_unwritten_nodes() {
    for first_state in [EditState::Applied, EditState::Pending] {
        let conn = fleet().await;
        let node = path("a", "config");
        let reader = Acl::world(Perms::READ);
        let temporary = vec![reader.clone(), Acl::world(Perms::ADMIN), Acl::world(Perms::WRITE)];
        let first = Edit::SetAcl {
            before: read_with_acl(&conn, &node).await.unwrap(),
            acl: temporary.clone(),
        };
        run(&conn, [first.clone()]).await;
        conn.set(&node, "rival", Version::Any).await.unwrap();
        let last = later_acl(
            node.clone(),
            temporary.clone(),
            1,
            vec![reader, Acl::new(Perms::ALL, "ip", "10.0.0.1")],
        );
        let plan = Plan::from_iter([create(path("a", "other"), Acl::open()), first, last]);
        let mut rollout = Rollout::with_state(plan, EditState::Applied);
        for (edit, state) in [(1, first_state), (2, EditState::Pending)] {
            rollout.replay(&RolloutEvent::Edits { cell: 0, edits: vec![edit], state });
        }
        rollout.roll_back(&conn, &Unsupervised).await;
        let kept = if first_state == EditState::Applied { 2 } else { 3 };
        assert_eq!(conn.acl(&node).await.unwrap().0, temporary[..kept], "{first_state:?}");
    }
}

#[tokio::test]
async fn an_acl_is_narrowed_again_if_new_data_arrives_just_before_it_is_widened() {
    let conn = fleet().await;
    let node = path("a", "config");
    let acl = vec![Acl::world(Perms::WRITE | Perms::ADMIN)];
    let before = read_with_acl(&conn, &node).await.unwrap();
    let mut rollout = applied(&conn, vec![Edit::SetAcl { before, acl: acl.clone() }]).await;
    let mut rival = Some(conn.clone());
    let raced = Intercept::new(Arc::new(conn.clone())).on(move |request| {
        let rival = rival.take_if(|_| request.op.is_write())?;
        rival.set(&request.path, "secret", Version::Any).until_stalled().unwrap().unwrap();
        None
    });
    let cells = rollout.roll_back(&raced, &Unsupervised).await;
    assert!(
        cells[0].problems.iter().any(|err| err.to_string().contains("for a moment")),
        "{cells:?}"
    );
    assert_eq!(conn.acl(&node).await.unwrap().0, acl);
}
