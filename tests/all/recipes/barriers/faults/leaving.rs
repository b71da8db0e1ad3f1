//! Faults of parties that are inside a double barrier, or leave it.

use zkcells::recipes::Inside;
use zkcells::{ConnExt as _, Error, ErrorKind, Loss, Version};
use zkcells_testkit::proxy::{Direction, FaultProxy, LogEntry, OpKind, ProxyCounts};
use zkcells_wire::OpCode;

use super::rig::{BarrierRig, FAULTY, exit_all};
use crate::support::clients::{GRACE, TIMEOUT};
use crate::support::matrix::RequestFault;
use crate::support::{all_replied, soon, until, within};

type Exit = tokio::task::JoinHandle<Result<(), Error>>;

/// Lets three parties enter: one behind the proxy, with this id, and two others.
async fn enter(rig: &BarrierRig, id: &str) -> (Inside, [Inside; 2]) {
    let [ours, b, y] =
        rig.enter([(&rig.faulty, id), (&rig.healthy, "b"), (&rig.healthy, "y")]).await;
    (ours, [b, y])
}

async fn assert_reusable(rig: &BarrierRig) {
    rig.assert_no_nodes().await;
    rig.pass_next().await;
}

fn start_exits(inside: impl IntoIterator<Item = Inside>) -> Vec<Exit> {
    inside.into_iter().map(|party| tokio::spawn(party.exit())).collect()
}

async fn until_exited(exits: Vec<Exit>) {
    for exit in exits {
        soon("the exit", exit).await.unwrap().unwrap();
    }
}

/// A request of an exit fails. The first party by name is the last one to delete its node.
pub async fn exit(rig: BarrierRig, id: &str, op: OpKind, fault: RequestFault) {
    let (ours, [b, y]) = enter(&rig, id).await;
    fault.inject(&rig.proxy, op.below(&*rig.path));
    let exits = start_exits([ours, b]);
    if op != OpKind::Multi {
        rig.proxy.until(|counts| fault.count(counts) == 1).await;
    }
    assert!(
        exits.iter().all(|exit| !exit.is_finished()),
        "an exit did not wait for the last party"
    );
    exit_all([y]).await;
    until_exited(exits).await;
    fault.assert_once(&rig.proxy);
    assert_reusable(&rig).await;
}

/// A fault happens while the party waits for the others to leave.
pub async fn wait_to_exit(
    rig: BarrierRig,
    id: &str,
    fault: fn(&FaultProxy),
    has_happened: fn(&ProxyCounts) -> bool,
) {
    let (ours, others) = enter(&rig, id).await;
    rig.proxy.clear_log();
    let exits = start_exits([ours]);
    // All parties but the first one by name delete their own node before.
    let own = format!("/{id}");
    let watches_other = |entry: &LogEntry| {
        entry.is_request(OpKind::Read)
            && entry.op == Some(OpCode::Exists)
            && entry.paths.iter().all(|path| !path.ends_with(&own))
    };
    let has_watch = || async {
        let log = rig.proxy.log();
        log.iter().any(watches_other) && all_replied(&log)
    };
    until("the watch", has_watch).await;
    fault(&rig.proxy);
    exit_all(others).await;
    until_exited(exits).await;
    rig.proxy.until(has_happened).await;
    assert_reusable(&rig).await;
}

/// The party is lost. It learns of that before its node is deleted, and the others can leave.
pub async fn lose(rig: BarrierRig, fault: fn(&FaultProxy), has_happened: fn(&ProxyCounts) -> bool) {
    let (ours, others) = enter(&rig, FAULTY).await;
    let id = rig.session().await.id();
    let exits = start_exits(others);
    fault(&rig.proxy);
    assert_lost(ours, &exits).await;
    rig.until_no_nodes_of(id).await;
    until_exited(exits).await;
    rig.proxy.until(has_happened).await;
    rig.proxy.cut();
    rig.proxy.heal();
    assert_reusable(&rig).await;
}

/// Waits until a party is lost without a message from the network, and before the `exits` of the others.
async fn assert_lost(party: Inside, exits: &[Exit]) {
    assert_eq!(soon("the loss", party.lost()).await, Loss::Unproven);
    assert!(
        exits.iter().all(|exit| !exit.is_finished()),
        "an exit did not wait for the lost party"
    );
    assert_eq!(party.exit().await.unwrap_err().kind(), ErrorKind::SessionExpired);
}

/// As [`lose`], for a fault of a server.
pub async fn lose_to_server_fault(rig: BarrierRig, ours: Inside, others: [Inside; 2]) {
    let exits = start_exits(others);
    assert_lost(ours, &exits).await;
    until_exited(exits).await;
    rig.pass_next().await;
}

/// The session expires inside, or while the party waits for the others to leave.
pub async fn session_expired(rig: BarrierRig, is_exiting: bool) {
    // The first party by name keeps its node until the others have left.
    let (ours, others) = enter(&rig, "a").await;
    let err = if is_exiting {
        let exit = tokio::spawn(ours.exit());
        assert_eq!(rig.proxy.end_sessions().await.unwrap(), 1);
        soon("the error", exit).await.unwrap().unwrap_err()
    } else {
        assert_eq!(rig.proxy.end_sessions().await.unwrap(), 1);
        let loss = soon("the loss", ours.lost()).await;
        assert!(matches!(loss, Loss::SessionEnded | Loss::Deleted), "{loss:?}");
        ours.exit().await.unwrap_err()
    };
    assert!([ErrorKind::SessionExpired, ErrorKind::Revoked].contains(&err.kind()), "{err}");
    exit_all(others).await;
    assert_reusable(&rig).await;
}

pub async fn false_expiry(rig: BarrierRig) {
    let (ours, others) = enter(&rig, FAULTY).await;
    let exits = start_exits(others);
    rig.fake_expiry().await;
    assert_eq!(soon("the loss", ours.lost()).await, Loss::SessionEnded);
    assert_eq!(ours.exit().await.unwrap_err().kind(), ErrorKind::SessionExpired);
    until_exited(exits).await;
    assert_reusable(&rig).await;
}

/// This party's node is deleted inside, or while the party waits for the others to leave.
pub async fn deleted(rig: BarrierRig, is_exiting: bool) {
    let (ours, others) = enter(&rig, "a").await;
    let node = format!("{}/a", rig.path);
    let err = if is_exiting {
        let exit = tokio::spawn(ours.exit());
        rig.third.delete(&node, Version::Any).await.unwrap();
        soon("the error", exit).await.unwrap().unwrap_err()
    } else {
        rig.third.delete(&node, Version::Any).await.unwrap();
        assert_eq!(soon("the loss", ours.lost()).await, Loss::Deleted);
        ours.exit().await.unwrap_err()
    };
    assert_eq!(err.kind(), ErrorKind::Revoked, "{err}");
    exit_all(others).await;
    assert_reusable(&rig).await;
}

/// An exit during a partition fails when the session may have ended, and the others can leave.
pub async fn exit_in_partition(rig: BarrierRig) {
    let (ours, others) = enter(&rig, FAULTY).await;
    rig.proxy.black_hole(Direction::ToServer);
    let deadline = ours.valid_until();
    let exited = within(4 * TIMEOUT + GRACE, "the end of the exit", ours.exit()).await;
    assert!(exited.is_err() && deadline.is_past(), "{exited:?}");
    until_exited(start_exits(others)).await;
    rig.assert_faults(|counts| counts.held > 0);
    rig.proxy.heal();
    assert_reusable(&rig).await;
}
