//! A replicated cell keeps its confirmed writes while real ensembles and replicators are killed, stopped,
//! emptied and restored.
//!
//! `ZKCELLS_SECONDS` makes the random faults last longer.

use std::cell::{Cell, RefCell};
use std::process::{Child, Stdio};
use std::time::Instant;

use futures::future::join_all;
use tokio::time::sleep;
use zkcells::recipes::Barrier;
use zkcells::{SessionOptions, ZkConn, ZkPath};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::history::Workload;
use zkcells_testkit::proxy::{FaultProxy, OpKind};
use zkcells_testkit::servers::Ensemble;

use super::*;
use crate::support::command::{Workdir, done, signal};
use crate::support::random::{pace, random, rounds};
use crate::support::recipes;
use crate::support::shared::{Pool, Taken};

/// A new replicated cell on three servers, each behind a proxy. One replica confirms a write.
struct Sites {
    servers: Taken<'static, Vec<Ensemble>>,
    proxies: Vec<FaultProxy>,
    name: String,
    top: String,
    zk: Workdir,
}

impl Sites {
    async fn new() -> Sites {
        static SHARED: Pool<Vec<Ensemble>, 2> = Pool::new();
        let start =
            async || join_all((0..3).map(|_| async { Ensemble::start(1).await.unwrap() })).await;
        let servers = SHARED.take(start).await;
        let name = fresh_root();
        join_all(servers.iter().map(Ensemble::mend)).await;
        let proxies = join_all(
            servers.iter().map(|it| async { FaultProxy::start(it.addr(1)).await.unwrap() }),
        )
        .await;
        let replicas: Vec<_> = proxies.iter().map(FaultProxy::addr).collect();
        let zk = Workdir::new(
            &serde_json::json!({ &name: {"replicas": replicas, "require": 1} }).to_string(),
        );
        let sites = Sites { servers, proxies, top: format!("/zk/{name}"), name, zk };
        let conn = sites.client(Replicate::IfNeeded);
        conn.init().await.unwrap();
        conn.create(&sites.top, "", Mode::Persistent).await.unwrap();
        conn.settled().await.unwrap();
        conn.close().await.unwrap();
        sites
    }

    fn client(&self, replicate: Replicate) -> Arc<GlobalConn> {
        self.client_of(&self.proxies.iter().map(FaultProxy::addr).collect::<Vec<_>>(), replicate)
    }

    fn client_of(&self, addresses: &[String], replicate: Replicate) -> Arc<GlobalConn> {
        let [home, top] = [format!("/zkcells/{}", self.name), self.top.clone()]
            .map(|it| ZkPath::new(it).unwrap());
        let options =
            GlobalOptions::default().with_require(Require::AtLeast(1)).with_replicate(replicate);
        let conns = addresses.iter().map(|address| Arc::new(connect(address)) as Arc<dyn Conn>);
        Arc::new(GlobalConn::new(conns, options.with_home(home).with_top(top)))
    }

    fn direct(&self, index: usize) -> ZkConn {
        connect(self.servers[index].addr(1))
    }

    fn follower(&self) -> Follower {
        Follower(
            self.zk.zk(&["global", "follow", &self.name]).stderr(Stdio::null()).spawn().unwrap(),
        )
    }

    /// Waits until the replicas have caught up, and compares them at once.
    async fn assert_equal(&self, conn: &GlobalConn, primary: usize) {
        until("the replicas", || async {
            conn.settled().await.inspect_err(|err| println!("{err}")).is_ok()
        })
        .await;
        let is_promoted = conn.session("/").await.unwrap().epoch() > 1;
        for index in (0..3).filter(|index| *index != primary) {
            let conns = [primary, index].map(|index| self.direct(index));
            let [source, target] =
                conns.each_ref().map(|conn| Subtree::at(conn, &self.top).unwrap());
            let mut aspects = zkcells::internal::tree::Aspects::default();
            aspects.acl = !is_promoted;
            aspects.counters = !is_promoted;
            let found = zkcells::internal::tree::diff(&source, &target, aspects);
            assert_eq!(found.try_collect::<Vec<_>>().await.unwrap(), []);
            // A promoted replica may have higher counters, and a sealed primary may have taken an access
            // list. The next comparison of the replicator corrects both.
            until("equal trees", || async {
                differences(&conns[0], &conns[1], &self.top).await.is_empty()
            })
            .await;
        }
    }
}

fn connect(servers: &str) -> ZkConn {
    ZkConn::new(servers, SessionOptions::default().with_null_data()).unwrap()
}

/// The process of `zk global follow`, which is killed when it is dropped.
struct Follower(Child);

impl Drop for Follower {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).unwrap();
    }
}

/// The kinds of writes.
const KINDS: [&str; 5] = ["create", "set", "delete", "multi", "acl"];

async fn write(conn: &dyn Conn, kind: &str, path: &str) -> Result<(), Error> {
    let child = format!("{path}/child");
    match kind {
        "create" => conn.create(child, "", Mode::Persistent).await.map(drop),
        "set" => conn.set(path, "new", Version::Any).await.map(drop),
        "delete" => conn.delete(path, Version::Any).await,
        "multi" => conn
            .multi(Multi::new().set(path, "new", Version::Any).create(child, "", Mode::Persistent))
            .await
            .map(drop),
        _ => conn.set_acl(path, other_acl(), Version::Any).await.map(drop),
    }
}

async fn is_written(conn: &dyn Conn, kind: &str, path: &str) -> bool {
    let Some(stat) = conn.exists(path).await.unwrap() else { return kind == "delete" };
    match (kind, stat.data_length, stat.num_children) {
        ("create", 0, 1) | ("set", 3, 0) | ("multi", 3, 1) => true,
        _ => kind == "acl" && conn.acl(path).await.unwrap().0.len() == 2,
    }
}

/// Runs `fault` while each kind of write is made again and again. Confirmed ones must survive it.
async fn keeps_confirmed_writes(
    sites: &Sites,
    conn: &GlobalConn,
    fault: impl AsyncFnOnce() -> usize,
) -> usize {
    let confirmed = RefCell::new(Vec::new());
    let is_over = Cell::new(false);
    let writer = async |kind| {
        while !is_over.get() {
            sleep(5 * pace()).await;
            let path = format!("{}/{}", sites.top, fresh_root());
            match conn.create(&path, "", Mode::Persistent).await.is_ok()
                && write(conn, kind, &path).await.is_ok()
            {
                true => confirmed.borrow_mut().push((kind, path)),
                false => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let each_kind_succeeds = async || {
        let before = confirmed.borrow().len();
        let has = |kind| confirmed.borrow()[before..].iter().any(|it| it.0 == kind);
        until("each kind of write", || async { KINDS.into_iter().all(has) }).await;
    };
    let operator = async {
        each_kind_succeeds().await;
        let primary = fault().await;
        each_kind_succeeds().await;
        is_over.set(true);
        primary
    };
    let (primary, _) = tokio::join!(operator, join_all(KINDS.map(&writer)));
    let direct = sites.direct(primary);
    let confirmed = confirmed.take();
    for (kind, path) in &confirmed {
        assert!(is_written(&direct, kind, path).await, "{kind} {path}");
    }
    println!("{} confirmed writes are on ensemble {}", confirmed.len(), primary + 1);
    primary
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn no_confirmed_write_is_lost_with_the_data_of_any_ensemble() {
        let sites = Sites::new().await;
        let mut primary = 0;
        let conn = sites.client(Replicate::IfNeeded);
        for lost in [2, 1, 0].into_iter().cycle().take(rounds(3, 30)) {
            let fault = async || {
                sites.servers[lost].wipe(1);
                sites.servers[lost].until_serving(1).await;
                let operator = sites.client(Replicate::Never);
                let next = if lost == primary {
                    operator.promote(failover()).await.unwrap().ensemble - 1
                } else {
                    primary
                };
                operator.init_with(removing()).await.unwrap();
                next
            };
            primary = keeps_confirmed_writes(&sites, &conn, fault).await;
            sites.assert_equal(&conn, primary).await;
        }
    }

    #[tokio::test]
    async fn no_confirmed_write_is_lost_by_a_promotion_while_old_clients_write() {
        let sites = Sites::new().await;
        let mut primary = 0;
        let conn = sites.client(Replicate::IfNeeded);
        for round in 0..rounds(2, 30) {
            let fault = async || {
                // Every other operator cannot reach the primary, and wrongly claims that it is off.
                let mut replicas: Vec<_> = sites.proxies.iter().map(FaultProxy::addr).collect();
                if round % 2 == 1 {
                    replicas[primary] = "127.0.0.1:1".into();
                }
                let zk = Workdir::new(
                    &serde_json::json!({ &sites.name: {"replicas": replicas} }).to_string(),
                );
                let promote = zk.zk(&["global", "promote", &sites.name, "--old-primary-is-off"]);
                let output = tokio::process::Command::from(promote).output().await.unwrap();
                assert!(output.status.success(), "{output:?}");
                usize::from(output.stdout["ensemble ".len()] - b'1')
            };
            primary = keeps_confirmed_writes(&sites, &conn, fault).await;
            conn.init_with(Existing::Overwrite).await.unwrap();
            sites.assert_equal(&conn, primary).await;
        }
    }

    #[tokio::test]
    async fn each_recipe_survives_each_kind_of_promotion() {
        for fault in ["none", "the holders are cut off", "the primary is cut off"] {
            let sites = Sites::new().await;
            let direct: Vec<_> = sites.servers.iter().map(|it| it.addr(1).to_owned()).collect();
            let holder = sites.client(Replicate::Never);
            let waiter = sites.client_of(&direct, Replicate::IfNeeded);
            let barrier = Barrier::new(waiter.clone(), format!("{}/barrier", sites.top));
            barrier.set().await.unwrap();
            let mut handovers = Vec::new();
            for (number, recipe) in recipes::all().into_iter().enumerate() {
                let path = format!("{}/{number}/one", sites.top);
                recipe.prepare(waiter.clone(), &path).await;
                let guard = recipe.acquire(holder.clone(), &path).await.unwrap();
                let waiter = waiter.clone();
                handovers.push(async move {
                    let old_token = guard.token().clone();
                    let guard = RefCell::new(Some(guard));
                    let stop = async {
                        // A holder that is cut off simulates a stalled one, and never releases.
                        if fault == "none" {
                            let is_valid = || guard.borrow().as_ref().unwrap().is_valid();
                            until("the loss", || async { !is_valid() }).await;
                            guard.take().unwrap().release().await;
                        }
                    };
                    let take_over = async {
                        let next = recipe.acquire(waiter, &path).await.unwrap();
                        let is_held = guard.borrow().as_ref().is_some_and(|it| it.is_valid());
                        assert!(!is_held, "{fault}: {} has two holders", recipe.name());
                        assert!(*next.token() > old_token, "{fault}: {}", recipe.name());
                    };
                    tokio::join!(stop, take_over);
                });
            }
            let promote = async {
                sleep(Duration::from_secs(1)).await;
                waiter.settled().await.unwrap();
                let mut addresses = direct.clone();
                let mut promotion = Promotion::default();
                if fault != "none" {
                    sites.proxies[1..].iter().for_each(FaultProxy::down);
                }
                if fault == "the holders are cut off" {
                    sites.proxies[0].down();
                } else if fault == "the primary is cut off" {
                    addresses[0] = "127.0.0.1:1".into();
                    promotion = failover();
                }
                sites.client_of(&addresses, Replicate::Never).promote(promotion).await.unwrap();
            };
            let mut passed = barrier.wait();
            tokio::select! {
                passed = &mut passed => panic!("{fault}: passed a closed barrier: {passed:?}"),
                _ = async { tokio::join!(promote, join_all(handovers)) } => {}
                () = sleep(Duration::from_secs(120)) => panic!("{fault}: a waiter got no grant"),
            }
            waiter.init_with(Existing::Overwrite).await.unwrap();
            barrier.unset().await.unwrap();
            soon("the barrier's opening", passed).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_restored_ensemble_rejects_writes() {
        for restored in [0, 2] {
            let sites = Sites::new().await;
            let conn = sites.client(Replicate::IfNeeded);
            let server = &sites.servers[restored];
            conn.settled().await.unwrap();
            server.back_up(1);
            for data in ["1", "2", "3"] {
                conn.set(&sites.top, data, Version::Any).await.unwrap();
                conn.settled().await.unwrap();
            }
            server.restore(1);
            server.until_serving(1).await;
            if restored == 0 {
                for conn in [conn.clone(), sites.client(Replicate::IfNeeded)] {
                    assert_fails(
                        conn.set(&sites.top, "x", Version::Any).await,
                        ErrorKind::WrongEnsemble,
                        "old backup",
                    );
                }
            }
            let is_named = || async {
                conn.status().await[restored]
                    .problem
                    .as_ref()
                    .is_some_and(|it| it.to_string().contains("old backup"))
            };
            until("the message", is_named).await;
            assert_eq!(sites.direct(restored).get(&sites.top).await.unwrap().data, "");

            let primary = if restored == 0 {
                conn.promote(Promotion::default()).await.unwrap().ensemble - 1
            } else {
                0
            };
            conn.init_with(Existing::Overwrite).await.unwrap();
            assert_eq!(conn.get(&sites.top).await.unwrap().data, "3");
            sites.assert_equal(&conn, primary).await;
        }
    }

    #[tokio::test]
    async fn a_stopped_or_killed_replicator_is_replaced() {
        let sites = Sites::new().await;
        let conn = sites.client(Replicate::Never);
        let mut first = sites.follower();
        for name in ["-STOP", "-KILL"] {
            let mut second = None;
            let fault = async || {
                signal(first.0.id(), name);
                let own = format!(":{} (follow)", second.insert(sites.follower()).0.id());
                let leads = || async {
                    conn.status().await[1..]
                        .iter()
                        .all(|it| it.replicator.as_ref().is_some_and(|it| it.ends_with(&own)))
                };
                until("the successor", leads).await;
                signal(first.0.id(), "-CONT");
                0
            };
            keeps_confirmed_writes(&sites, &conn, fault).await;
            first = second.unwrap();
            sites.assert_equal(&conn, 0).await;
        }
        assert_eq!(sites.zk.run(&["global", "diff", &sites.top]), done(""));
    }

    #[tokio::test]
    async fn random_faults_and_other_tools_leave_equal_trees_and_a_valid_history() {
        let sites = Sites::new().await;
        let mut random = random("replicated cell");
        let seconds = std::env::var("ZKCELLS_SECONDS").map_or(4, |it| it.parse().unwrap());
        let workload = Workload::new(random.u64(..)).with_clients(4).with_pause(pace());
        let mut choices = random.fork();
        let tool = sites.direct(0);
        let is_over = Cell::new(false);
        let foreign = async {
            while !is_over.get() {
                random_write(&tool, &sites.top, &mut choices).await;
                sleep(Duration::from_millis(5) + pace()).await;
            }
        };
        let probe = sites.client(Replicate::IfNeeded);
        let faults = async {
            let start = Instant::now();
            let mut count = 0;
            let mut follower = sites.follower();
            while start.elapsed().as_secs() < seconds || count < 8 {
                sleep(Duration::from_millis(random.u64(..400))).await;
                let index = random.usize(..3);
                match random.u8(..16) {
                    0 => {
                        sites.servers[index].kill(1);
                        sites.servers[index].mend().await;
                    }
                    1 => follower = sites.follower(),
                    2 => signal(follower.0.id(), ["-STOP", "-CONT", "-CONT"][index]),
                    3 | 4 => drop(sites.proxies[index].end_sessions().await),
                    5..8 => sites.proxies[index].cut(),
                    8..12 => sites.proxies[index].swallow_reply(OpKind::Write),
                    _ => sites.proxies[index].drop_request(OpKind::Write),
                }
                count += 1;
                if count % 4 == 0 {
                    until("a confirmed write", || async {
                        probe.set(&sites.top, "", Version::Any).await.is_ok()
                    })
                    .await;
                }
            }
            is_over.set(true);
            count
        };
        let connect = |_| {
            let conn = sites.client(Replicate::IfNeeded);
            async { Ok(conn as Arc<dyn Conn>) }
        };
        let registers = format!("{}/registers", sites.top);
        let (history, (count, ())) = workload
            .run(&registers, connect, async { tokio::join!(faults, foreign) })
            .await
            .unwrap();
        let report = history.check();
        println!("{count} faults: {report}");
        assert!(report.violations.is_empty() && report.done > 0, "{report}");
        sites.assert_equal(&probe, 0).await;
    }
}
