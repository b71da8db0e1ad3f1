//! After a failover, the new primary has a state that the old one had, or the promotion names the paths that may be
//! inconsistent.
//!
//! Each writer has a *ledger*: accounts with a constant sum, and tokens that are each in one of two directories.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use futures::future::join_all;
use zkcells::conn::plumbing::{Op, Request};
use zkcells::{CreateOptions, MultiOp, ZkPath, null};
use zkcells_testkit::cells::fresh_root;

use super::*;
use crate::support::random::{random, rounds};

const LEDGERS: usize = 4;
const ACCOUNTS: usize = 8;
const TOKENS: usize = 50;
/// A multi that moves all tokens is too large for one batch of the replicator.
const TOKEN_BYTES: usize = 2000;
const MAX_REQUEST: usize = 128_000;

/// Opens a session on the ensemble with this index.
type Connect<'a> = &'a dyn Fn(usize) -> Arc<dyn Conn>;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Kept,
    /// The invariants hold, after the promotion has undone partial batches.
    Undone,
    Refused,
    Broken(String),
}

/// What reaches the replicas of each batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Batches {
    Whole,
    /// For a control: the sets of one account are dropped.
    Partial,
}

/// Returns a connection to `inner` that drops the sets of each ledger's first account.
fn dropping_sets(inner: Arc<dyn Conn>) -> Arc<dyn Conn> {
    Intercept::new(inner.clone()).on(move |request| {
        let Op::Multi(ops) = &request.op else { return None };
        let is_kept = |op: &&MultiOp| !matches!(op, MultiOp::Set { path, .. } if path.as_str().ends_with("/accounts/0"));
        let kept = ops.iter().filter(is_kept).cloned().collect();
        Some(inner.call(Request::new(Op::Multi(kept), request.path.clone())))
    })
}

async fn create_ledger(conn: &dyn Conn, ledger: &str) {
    let mut nodes =
        vec![(format!("{ledger}/step"), "0".into()), (format!("{ledger}/1"), "".into())];
    nodes.extend((0..ACCOUNTS).map(|n| (format!("{ledger}/accounts/{n}"), "0".to_string())));
    nodes.extend((0..TOKENS).map(|n| (format!("{ledger}/0/{n}"), "x".repeat(TOKEN_BYTES))));
    tree::create_many(conn, nodes, Mode::Persistent).await.unwrap();
}

/// Moves amounts and tokens until a write fails. Sets `done` to the number of each successful step.
async fn write(conn: &dyn Conn, ledger: &str, done: &Cell<i64>, mut random: fastrand::Rng) {
    let mut amounts = [0_i64; ACCOUNTS];
    let mut sides = [0; TOKENS];
    for step in 1.. {
        let mut multi = Multi::new().set(format!("{ledger}/step"), step.to_string(), Version::Any);
        let amount = random.i64(1..100);
        for change in [amount, -amount] {
            let n = random.usize(..ACCOUNTS);
            amounts[n] += change;
            multi =
                multi.set(format!("{ledger}/accounts/{n}"), amounts[n].to_string(), Version::Any);
        }
        let one = random.usize(..TOKENS);
        for n in if random.u8(..16) == 0 { 0..TOKENS } else { one..one + 1 } {
            multi = multi.delete(format!("{ledger}/{}/{n}", sides[n]), Version::Any);
            sides[n] ^= 1;
            let path = format!("{ledger}/{}/{n}", sides[n]);
            multi = multi.create(path, "x".repeat(TOKEN_BYTES), Mode::Persistent);
        }
        if conn.multi(multi).await.is_err() {
            return;
        }
        done.set(step);
        if random.u8(..16) == 0 {
            let acl = if random.bool() { other_acl() } else { Acl::open() };
            // The next multi fails for the same reason.
            let _ = conn.set_acl(format!("{ledger}/step"), acl, Version::Any).await;
        }
        tokio::time::sleep(Duration::from_millis(random.u64(..3))).await;
    }
}

/// Returns the invariant that `ledger` breaks, if any.
async fn broken_invariant(conn: &dyn Conn, ledger: &str, confirmed: i64) -> Option<String> {
    let number = async |name: &str| -> i64 {
        let data = conn.get(format!("{ledger}/{name}")).await.unwrap().data;
        str::from_utf8(&data).unwrap().parse().unwrap()
    };
    let mut sum = 0;
    let mut tokens = Vec::new();
    for n in 0..ACCOUNTS {
        sum += number(&format!("accounts/{n}")).await;
    }
    for side in 0..2 {
        let names = conn.children(format!("{ledger}/{side}")).await.unwrap().names;
        tokens.extend(names.iter().map(|name| name.parse::<usize>().unwrap()));
    }
    tokens.sort_unstable();
    let step = number("step").await;
    (sum != 0 || step < confirmed || tokens != Vec::from_iter(0..TOKENS))
        .then(|| format!("sum {sum}, {} tokens, step {step} of {confirmed}", tokens.len()))
}

/// Sets up a cell, loses its primary after a random number of multis, and promotes a replica.
async fn fail_over(connect: Connect<'_>, batches: Batches, random: &mut fastrand::Rng) -> Outcome {
    let name = fresh_root();
    let [home, top] = [format!("/zkcells/{name}"), format!("/{name}")];
    let mut options =
        requiring(1).with_home(ZkPath::new(&home).unwrap()).with_top(ZkPath::new(&top).unwrap());
    options.max_request = Some(MAX_REQUEST);
    options.wait = Duration::from_secs(60);
    let direct = [0, 1, 2].map(connect);
    let ledgers: Vec<_> = (0..LEDGERS).map(|n| (format!("{top}/{n}"), Cell::new(0))).collect();
    join_all(ledgers.iter().map(|(ledger, _)| create_ledger(&direct[0], ledger))).await;
    let lines = [0, 1, 2].map(|index| {
        let is_partial = batches == Batches::Partial && index > 0;
        Intercept::new(if is_partial { dropping_sets(connect(index)) } else { connect(index) })
    });
    let old = GlobalConn::new(lines.clone(), options.clone());
    old.init().await.unwrap();

    // The primary is cut off, or its whole site freezes, with the replicator.
    let left = Arc::new(AtomicI32::new(random.i32(1..120)));
    let is_frozen = random.u8(..4) > 0;
    let lost = Arc::new(tokio::sync::Notify::new());
    for line in &lines[..if is_frozen { 3 } else { 1 }] {
        let left = left.clone();
        let lost = lost.clone();
        line.on(move |request| {
            let is_multi = matches!(request.op, Op::Multi(_));
            if left.fetch_sub(is_multi.into(), Ordering::SeqCst) > 0 {
                return None;
            }
            lost.notify_one();
            let unsent = Pending::ready(Err(request.error(ErrorKind::NotSent)));
            Some(if is_frozen { Pending::new(std::future::pending()) } else { unsent })
        });
    }
    // The first writer is another tool, which does not wait for replicas.
    let writers = ledgers.iter().enumerate().map(|(n, (ledger, done))| {
        write(if n == 0 { &direct[0] } else { &old }, ledger, done, random.fork())
    });
    tokio::select! {
        _ = join_all(writers.collect::<Vec<_>>()) => panic!("all writers have failed"),
        () = lost.notified() => ledgers[0].1.set(0),
    }

    let unreachable = Intercept::new(Arc::new(MemoryConn::new()));
    unreachable.on(|request| Some(Pending::ready(Err(request.error(ErrorKind::NotSent)))));
    let has_undone = Arc::new(AtomicBool::new(false));
    let [second, third] = [1, 2].map(|index| {
        let has_undone = has_undone.clone();
        let top = options.top.clone();
        Intercept::new(connect(index)).on(move |request| {
            if matches!(&request.op, Op::Multi(ops) if ops.iter().any(|op| op.path().is_in(&top))) {
                has_undone.store(true, Ordering::SeqCst);
            }
            None
        })
    });
    let conns = [unreachable as Arc<dyn Conn>, second, third];
    let operator = GlobalConn::new(conns, options.with_replicate(Replicate::Never));
    let outcome = match operator.promote(failover()).await {
        Ok(plan) => {
            let new = &direct[plan.ensemble - 1];
            let mut outcome =
                if has_undone.load(Ordering::SeqCst) { Outcome::Undone } else { Outcome::Kept };
            for (ledger, done) in &ledgers {
                let broken = broken_invariant(new, ledger, done.get()).await;
                outcome = broken.map_or(outcome, Outcome::Broken);
            }
            outcome
        }
        Err(err) => {
            assert!(err.to_string().contains(&format!("inconsistent subtrees: {top}")), "{err}");
            println!("{err}");
            Outcome::Refused
        }
    };
    drop((old, operator));
    for (conn, line) in direct.iter().zip(lines) {
        line.inner().close().await.unwrap();
        tree::remove_all(conn, &top).await.unwrap();
        tree::remove_all(conn, &home).await.unwrap();
    }
    outcome
}

/// Runs `count` failovers, and returns how many were refused.
async fn keeps_invariants(connect: Connect<'_>, count: usize) -> usize {
    let mut random = random("failovers");
    let mut outcomes = BTreeMap::new();
    for _ in 0..count {
        *outcomes.entry(fail_over(connect, Batches::Whole, &mut random).await).or_insert(0) += 1;
    }
    println!("{count} failovers: {outcomes:?}");
    assert!(!outcomes.keys().any(|it| matches!(it, Outcome::Broken(_))), "{outcomes:?}");
    outcomes.get(&Outcome::Refused).copied().unwrap_or(0)
}

/// Runs failovers with partial batches until one breaks an invariant.
async fn breaks_with_partial_batches(connect: Connect<'_>) {
    let mut random = random("control");
    for count in 1..500 {
        let outcome = fail_over(connect, Batches::Partial, &mut random).await;
        if let Outcome::Broken(why) = outcome {
            return println!("failover {count} with partial batches: {why}");
        }
    }
    panic!("the check does not detect partial batches");
}

fn in_memory() -> impl Fn(usize) -> Arc<dyn Conn> {
    let ensembles = [(); 3].map(|()| MemoryEnsemble::new());
    move |index| Arc::new(ensembles[index].connect())
}

#[tokio::test]
async fn failovers_at_random_times_keep_every_invariant() {
    keeps_invariants(&in_memory(), rounds(8, 100)).await;
}

#[tokio::test]
async fn failovers_with_partial_batches_break_an_invariant() {
    breaks_with_partial_batches(&in_memory()).await;
}

/// Returns a client whose replicator has frozen in the middle of a large multi, and the tree before that multi.
///
/// The multi deletes the directory `/a/0`, whose ACL is `acl`, and changes the other children of `/a`.
async fn with_half_a_multi(acl: Vec<Acl>) -> (Client, MemoryConn) {
    let ensembles = [(); 4].map(|()| MemoryEnsemble::new());
    let [tool, before] = [0, 3].map(|index| ensembles[index].connect_as_superuser());
    for conn in [&tool, &before] {
        let nodes = (1..10).map(|n| (format!("/a/{n}"), "old"));
        tree::create_many(conn, nodes, Mode::Persistent).await.unwrap();
        let options = CreateOptions::default().with_acl(acl.clone());
        conn.create("/a/0", null::data(), options).await.unwrap();
        conn.ensemble().set_sequence("/a/0", 1200).unwrap();
    }
    let mut options = requiring(1);
    options.max_request = Some(MAX_REQUEST);
    let client = Client::of([0, 1, 2].map(|it| ensembles[it].connect_as_superuser()), options);
    client.conn.init().await.unwrap();
    for line in &client.lines[1..] {
        let mut is_frozen = false;
        line.on(move |request| {
            is_frozen |=
                matches!(&request.op, Op::Multi(ops) if ops.iter().any(|op| *op.path() == "/a/9"));
            is_frozen.then(|| Pending::new(std::future::pending()))
        });
    }
    let mut multi = Multi::new().delete("/a/0", Version::Any).create("/a/00", "", Mode::Persistent);
    multi = (1..10).fold(multi, |it, n| it.set(format!("/a/{n}"), vec![1; 20_000], Version::Any));
    tool.multi(multi).await.unwrap();
    for index in 1..3 {
        until("a part", || async { client.direct(index).exists("/a/00").await.unwrap().is_some() })
            .await;
    }
    (client, before)
}

/// Returns an operator who finds the primary of `client` empty.
fn operator(client: &Client) -> Client {
    let lines = [MemoryConn::new(), client.direct(1), client.direct(2)];
    Client::of(lines, requiring(1).with_replicate(Replicate::Never))
}

#[tokio::test]
async fn half_a_multi_is_undone_even_if_a_promotion_stops_at_any_write() {
    for writes in 0.. {
        let (client, before) = with_half_a_multi(other_acl()).await;
        let first = operator(&client);
        let left = Arc::new(AtomicI32::new(writes));
        for line in &first.lines {
            let left = left.clone();
            line.on(move |request| {
                let fails = request.op.is_write() && left.fetch_sub(1, Ordering::SeqCst) <= 0;
                fails.then(|| Pending::ready(Err(request.error(ErrorKind::NotSent))))
            });
        }
        let second = failover_to(2);
        let is_done = first.conn.promote(second).await.is_ok();
        if !is_done {
            operator(&client).conn.promote(second).await.unwrap();
        }
        assert_eq!(differences(&before, &client.direct(1), "/a").await, [""; 0]);
        if is_done {
            let records = client.direct(1).children("/zkcells/global/undo").await.unwrap();
            assert_eq!(records.names, [""; 0]);
            break;
        }
    }
}

#[tokio::test]
async fn an_operator_who_may_not_read_a_saved_node_gets_the_inconsistent_paths() {
    let (client, _) = with_half_a_multi(vec![Acl::digest(Perms::ALL, "ann", "secret")]).await;
    let operator = operator(&client);
    let paths = "inconsistent subtrees: /a/0, /a/00, /a/1, /a/2,";
    assert_fails(operator.conn.promote(failover()).await, ErrorKind::WrongEnsemble, paths);
    operator.conn.promote(lossy_failover()).await.unwrap();
}

#[tokio::test]
async fn a_tree_that_is_too_busy_for_a_cut_confirms_writes_but_may_be_inconsistent() {
    let client = Client::new(requiring(2)).await;
    let tool = client.direct(0);
    let mut next = (0..500).cycle();
    let nodes = (0..500).map(|n| (format!("/busy/{n}"), ""));
    tree::create_many(&tool, nodes, Mode::Persistent).await.unwrap();
    client.conn.settled().await.unwrap();
    // During each read, a node that it does not contain changes twice.
    client.lines[0].on(move |request| {
        if matches!(request.op, Op::ReadMany(_)) {
            let path = format!("/busy/{}", next.next().unwrap());
            drop(["1", "2"].map(|data| tool.set(&path, data, Version::Any)));
        }
        None
    });
    client.set("confirmed").await.unwrap();
    let operator = operator(&client);
    assert_fails(
        operator.conn.promote(failover()).await,
        ErrorKind::WrongEnsemble,
        "inconsistent subtrees: /busy",
    );

    client.lines[0].on(|_| None);
    // A round that has begun under load may still confirm the first write.
    for _ in 0..2 {
        client.set("calm").await.unwrap();
    }
    operator.conn.promote(failover()).await.unwrap();
}

#[tokio::test]
async fn a_promotion_can_lower_a_version() {
    let client = Client::new(requiring(2)).await;
    let sets = (0..100).fold(Multi::new(), |it, n| it.set("/a", format!("x{n}"), Version::Any));
    client.conn.multi(sets).await.unwrap();
    assert_eq!(client.conn.get("/a").await.unwrap().stat.version, 100);
    client.conn.promote(Promotion::default()).await.unwrap();
    assert_eq!(client.conn.get("/a").await.unwrap().stat.version, 1);
}

mod real_time {
    use zkcells::{SessionOptions, ZkConn};
    use zkcells_testkit::cells::LocalCells;

    use super::*;

    fn on_servers() -> impl Fn(usize) -> Arc<dyn Conn> {
        let cells = LocalCells::up().unwrap();
        let servers = ["nyc", "sjc", "global"].map(|cell| cells.addrs(cell).unwrap());
        let options = SessionOptions::default().with_null_data();
        move |index| Arc::new(ZkConn::new(&servers[index], options.clone()).unwrap())
    }

    #[tokio::test]
    async fn failovers_of_real_servers_keep_every_invariant_and_are_rarely_refused() {
        let count = rounds(20, 100);
        assert!(keeps_invariants(&on_servers(), count).await <= count / 10);
    }

    #[tokio::test]
    async fn failovers_of_real_servers_with_partial_batches_break_an_invariant() {
        breaks_with_partial_batches(&on_servers()).await;
    }
}
