//! Barriers shared by clients of another library and of this crate.

use std::sync::Arc;

use futures::FutureExt as _;
use serde_json::Value;
use tokio::task::JoinHandle;
use zkcells::recipes::{Barrier, DoubleBarrier, Inside};
use zkcells::{ConnExt as _, Error, ErrorKind, Mode, ZkConn};
use zkcells_testkit::cells::{LocalCells, fresh_root};

use crate::support::clients::connect;
use crate::support::fleet::{LIBRARIES, Side, install};
use crate::support::{soon, until};

const LONG: std::time::Duration = std::time::Duration::from_secs(30);
/// The number of rounds. Another party is the last one in each.
const ROUNDS: usize = 8;

async fn started(library: &str) -> (String, Arc<ZkConn>, Vec<Side>) {
    let line = install(library);
    let servers = LocalCells::up().unwrap().addrs("nyc").unwrap();
    let conn = connect(&servers, LONG).await;
    let root = format!("/{}", fresh_root());
    conn.create(&root, "", Mode::Persistent).await.unwrap();
    (root, conn, vec![Side::start(&line, &servers), Side::start(&line, &servers)])
}

async fn asked(side: &mut Side, command: &str) -> Value {
    side.send(command).await;
    side.receive().await
}

/// Each side sets the barrier, waits for it, and unsets it.
async fn mixed_gate(library: &str) {
    let (root, conn, mut sides) = started(library).await;
    let path = format!("{root}/gate");
    let ours = Barrier::new(conn.clone(), &path);
    for we_set in [true, false] {
        for we_unset in [true, false] {
            if we_set {
                ours.set().await.unwrap();
            } else {
                asked(&mut sides[0], &format!("set {path}")).await;
                assert_eq!(ours.set().await.unwrap_err().kind(), ErrorKind::NodeExists);
            }
            let waiting = tokio::spawn({
                let ours = ours.clone();
                async move { ours.wait().await }
            });
            sides[1].send(&format!("wait {path}")).await;
            conn.sync(&path).await.unwrap();
            let mut receiving = Box::pin(sides[1].receive());
            assert!((&mut receiving).now_or_never().is_none() && !waiting.is_finished());
            drop(receiving);
            if we_unset {
                ours.unset().await.unwrap();
            } else {
                asked(&mut sides[0], &format!("unset {path}")).await;
            }
            soon("the opening", waiting).await.unwrap().unwrap();
            assert_eq!(sides[1].receive().await["did"], "wait");
        }
    }
}

type Entering = JoinHandle<Result<Inside, Error>>;

/// Two parties of another library and two of this crate enter one barrier in several rounds.
async fn mixed_rounds(library: &str) {
    let (root, conn, mut sides) = started(library).await;
    let path = format!("{root}/step");
    let meet = format!("meet {path} 4");
    for round in 0..ROUNDS {
        // By name before the other library's nodes, or after them.
        let mut ours: Vec<Entering> = Vec::new();
        let enter = |id: &str| {
            let party = DoubleBarrier::new(conn.clone(), &path, id, 4);
            tokio::spawn(async move { party.enter().await })
        };
        let late = round % 2 == 0;
        ours.push(enter("a"));
        // Kazoo does not retry if the server deletes the empty container of the last round.
        let is_there = || async { conn.exists(format!("{path}/a")).await.unwrap().is_some() };
        until("the first party", is_there).await;
        sides[0].send(&meet).await;
        if late {
            sides[1].send(&meet).await;
        } else {
            ours.push(enter("z"));
        }
        let are_three = || async {
            conn.sync(&path).await.unwrap();
            match conn.children(&path).await {
                Ok(children) => children.names.len() == 3,
                Err(err) => {
                    assert_eq!(err.kind(), ErrorKind::NoNode, "{err}");
                    false
                }
            }
        };
        until("three of four parties", are_three).await;
        assert!(sides[0].receive().now_or_never().is_none(), "entered too early");
        assert!(ours.iter().all(|one| !one.is_finished()), "entered too early");
        if late {
            ours.push(enter("z"));
        } else {
            sides[1].send(&meet).await;
        }
        let mut inside = Vec::new();
        for one in ours {
            inside.push(soon("the entry", one).await.unwrap().unwrap());
        }
        for side in &mut sides {
            assert_eq!(side.receive().await["event"], "entered");
        }
        // One party stays for a while, and all others wait for it.
        let stays = inside.remove(round / 2 % 2);
        let out = tokio::spawn(inside.remove(0).exit());
        for side in &mut sides {
            side.send("go").await;
        }
        conn.sync(&path).await.unwrap();
        assert!(!out.is_finished(), "left too early");
        assert!(sides[0].receive().now_or_never().is_none(), "left too early");
        soon("the exit", stays.exit()).await.unwrap();
        soon("the exit", out).await.unwrap().unwrap();
        for side in &mut sides {
            assert_eq!(side.receive().await["did"], "meet");
        }
        let left = match conn.children(&path).await {
            Ok(left) => left.names,
            Err(err) => {
                assert_eq!(err.kind(), ErrorKind::NoNode, "{err}");
                Vec::new()
            }
        };
        assert!(left.is_empty() || left == ["ready"], "{left:?}");
    }
    println!("{library}: {ROUNDS} rounds of two and two");
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn other_libraries_and_zkcells_open_and_close_one_barrier() {
        for library in LIBRARIES {
            mixed_gate(library).await;
        }
    }

    #[tokio::test]
    async fn clients_of_other_libraries_and_zkcells_enter_and_leave_a_double_barrier_together() {
        for library in LIBRARIES {
            mixed_rounds(library).await;
        }
    }
}
