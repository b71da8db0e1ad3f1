//! A faulty cell affects no other cell.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use zkcells::conn::plumbing::{LeaveWatch, Op, Reply, Request};
use zkcells::{Conn, ConnExt as _, Mode, Pending, ScopedConn, Version, ZkPath, wildcard};

use crate::support::faulty_cell::{CellFault, DEADLINE, FaultyCells, LONG_DEADLINE};

/// The additional time for the other cells.
const GRACE: Duration = Duration::from_secs(3);

/// Calls the bad cell many times, without waiting for replies.
fn call_bad_cell(conn: &dyn Conn, cells: &FaultyCells) -> Vec<Pending<Reply>> {
    let path = |below: &str| ZkPath::new(cells.at("bad", below)).unwrap();
    let mut calls = Vec::new();
    for n in 0..400 {
        let set = Op::set("x".into(), Version::Any);
        let create = Op::create("x".into(), Mode::Persistent);
        let (op, path) = match n % 5 {
            0 => (Op::Get(LeaveWatch::No), path("/a")),
            1 => (Op::Get(LeaveWatch::Yes), path("")),
            2 => (Op::Sync, path("")),
            3 => (set, path("/b")),
            _ => (create, path(&format!("/{n}"))),
        };
        calls.push(conn.call(Request::new(op, path)));
    }
    calls
}

/// Calls the healthy cells in all ways, one by one and concurrently.
async fn call_other_cells(conn: &dyn Conn, cells: &FaultyCells, client: &str) {
    let start = Instant::now();
    for turn in 0..15 {
        let mut gets = Vec::new();
        for cell in ["nyc", "sjc"] {
            let new = cells.at(cell, &format!("/{client}-{turn}"));
            let (_, made) = conn.exists_watch(&new).await.unwrap();
            conn.create(&new, "", Mode::Persistent).await.unwrap();
            made.await;
            conn.set(&new, "x", Version::Exact(0)).await.unwrap();
            conn.sync(&new).await.unwrap();
            gets.extend((0..10).map(|_| conn.get(&new).start()));
            assert!(conn.children(cells.at(cell, "")).await.unwrap().names.len() > 2);
            conn.session(&new).await.unwrap();
        }
        for get in gets {
            assert_eq!(get.await.unwrap().data, "x");
        }
        // On a busy machine, all turns may take longer than the 5 s that the bad cell is silent.
        if start.elapsed() > Duration::from_secs(2) {
            break;
        }
    }
}

async fn other_cells_are_not_affected(fault: CellFault) {
    let cells = FaultyCells::new(fault).await;
    let warm = cells.connect();
    let cold = cells.connect();
    warm.exists(cells.at("bad", "")).await.unwrap();
    cells.start_fault();
    // The first tree has a session in the bad cell. The second one must connect.
    for (client, conn) in [("warm", warm), ("cold", cold)] {
        let conn = Arc::new(conn);
        let calls = call_bad_cell(&conn, &cells);
        call_other_cells(
            &ScopedConn::new(conn.clone()).with_timeout(Duration::from_secs(4)),
            &cells,
            client,
        )
        .await;
        for call in calls {
            let result = call.now_or_never();
            // If another call had waited for this one, it would have a reply now.
            assert!(result.is_none() || !fault.is_silent(), "{fault}: {result:?}");
            assert!(!matches!(result, Some(Ok(_))), "{fault}: {result:?}");
        }
    }
    cells.until_affected().await;
}

async fn resolve_reports_the_bad_cell(fault: CellFault) {
    let cells = FaultyCells::new(fault).await;
    let warm = Arc::new(cells.connect());
    for cell in ["nyc", "sjc", "bad"] {
        warm.exists(cells.at(cell, "")).await.unwrap();
    }
    cells.start_fault();
    for is_warm in [true, false] {
        let mut deadline = DEADLINE;
        let found = loop {
            let conn = if is_warm { warm.clone() } else { Arc::new(cells.connect()) };
            let conn = ScopedConn::new(conn).with_timeout(deadline);
            let start = Instant::now();
            let found = wildcard::resolve(&conn, cells.at("*", "/*")).await;
            let took = start.elapsed();
            assert!(took < deadline + GRACE, "{fault}: {took:?}");
            if found.as_ref().is_ok_and(|it| it.failed.len() <= 1) || deadline == LONG_DEADLINE {
                break found.unwrap();
            }
            deadline = LONG_DEADLINE;
        };
        let expected = [("nyc", "/a"), ("nyc", "/b"), ("sjc", "/a"), ("sjc", "/b")];
        let found_paths: Vec<&str> = found.found.iter().map(ZkPath::as_str).collect();
        assert_eq!(found_paths, expected.map(|(cell, node)| cells.at(cell, node)));
        let failed: Vec<&str> = found.failed.iter().map(|failed| failed.prefix.as_str()).collect();
        assert_eq!(failed, ["/zk/bad"], "{fault}: {:?}", found.failed);
    }
    cells.until_affected().await;
}

macro_rules! each_fault {
    ($($name:ident: $fault:ident,)+) => {$(
        mod $name {
            use super::CellFault;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn other_cells_are_not_affected() {
                super::other_cells_are_not_affected(CellFault::$fault).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn resolve_reports_the_bad_cell() {
                super::resolve_reports_the_bad_cell(CellFault::$fault).await;
            }
        }
    )+};
}

mod real_time {
    use super::*;

    each_fault! {
        a_cell_that_is_black_holed: BlackHoled,
        a_cell_that_is_stopped: Stopped,
        a_cell_that_refuses: Refusing,
        a_cell_that_is_slow: Slow,
    }
}
