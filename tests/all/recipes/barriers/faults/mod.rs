//! Each barrier under each fault.
//!
//! No party passes too early, those that cannot pass get an error, and later parties pass.
//!
//! The cases for the network and for operators run concurrently on one ensemble, each with a proxy and a
//! path of its own. Those for servers run one after the other, each for all barriers.

#![allow(unreachable_pub, reason = "tests")]

mod arriving;
mod leaving;
mod operators;
mod rig;
mod servers;
mod simple;
mod waiting;

use std::time::Duration;

use zkcells::Perms;
use zkcells_testkit::proxy::{Direction, OpKind};

use self::arriving::arrive;
use self::leaving::{exit, lose, wait_to_exit};
use self::rig::{BarrierRig, FAULTY, KINDS, Kind};
use self::simple::SimpleRig;
use self::waiting::{cut_before_the_opening, event_fault, keep_waiting};
use crate::support::clients::{PATIENT, TIMEOUT};
use crate::support::matrix::{Case, Entry, REPLY_LOST, REQUEST_LOST, entries};

/// Faults for parties of all barriers.
fn of_parties() -> Vec<Case<BarrierRig>> {
    let mut cases = cases![BarrierRig, PATIENT;
        "arrival, reply lost, first" => |rig| arrive(rig, Kind::arrival_op, REPLY_LOST, 0),
        "arrival, reply lost, second" => |rig| arrive(rig, Kind::arrival_op, REPLY_LOST, 1),
        "arrival, reply lost, last" => |rig| arrive(rig, Kind::arrival_op, REPLY_LOST, 2),
        "arrival, request lost, first" => |rig| arrive(rig, Kind::arrival_op, REQUEST_LOST, 0),
        "arrival, request lost, second" => |rig| arrive(rig, Kind::arrival_op, REQUEST_LOST, 1),
        "arrival, request lost, last" => |rig| arrive(rig, Kind::arrival_op, REQUEST_LOST, 2),
        "read, reply lost, first" => |rig| arrive(rig, |_| OpKind::Read, REPLY_LOST, 0),
        "read, reply lost, last" => |rig| arrive(rig, |_| OpKind::Read, REPLY_LOST, 2),
        "read, request lost, first" => |rig| arrive(rig, |_| OpKind::Read, REQUEST_LOST, 0),
        "read, request lost, last" => |rig| arrive(rig, |_| OpKind::Read, REQUEST_LOST, 2),
        "replies 300 ms late" => arriving::slow_replies,
        "connection closed, first" => |rig| keep_waiting(rig, |rig| rig.proxy.cut(), |c| c.cut > 0, 0),
        "connection closed, second" => |rig| keep_waiting(rig, |rig| rig.proxy.cut(), |c| c.cut > 0, 1),
        "connection reset" => |rig| keep_waiting(rig, |rig| rig.proxy.reset(), |c| c.cut > 0, 1),
        "connection closed several times" => waiting::flapping,
        "short black hole" => waiting::short_black_hole,
        "late event, first" => |rig| event_fault(rig, |proxy| {
            proxy.late_event(Duration::from_millis(1500));
        }, |c| c.late > 0, 0),
        "late event, second" => |rig| event_fault(rig, |proxy| {
            proxy.late_event(Duration::from_millis(1500));
        }, |c| c.late > 0, 1),
        "duplicate event, first" => |rig| event_fault(rig, |proxy| proxy.duplicate_event(), |c| c.doubled > 0, 0),
        "duplicate event, second" => |rig| event_fault(rig, |proxy| proxy.duplicate_event(), |c| c.doubled > 0, 1),
        "connection lost before the opening, first" => |rig| cut_before_the_opening(rig, 0),
        "connection lost before the opening, second" => |rig| cut_before_the_opening(rig, 1),
        "own node deleted" => |rig| operators::deleted(rig, true),
        "node of another party deleted" => |rig| operators::deleted(rig, false),
        "directory deleted" => operators::directory_deleted,
        "foreign children" => operators::foreign_children,
        "create denied" => |rig| operators::denied(rig, Perms::READ | Perms::WRITE | Perms::DELETE),
        "list denied" => |rig| operators::denied(rig, Perms::CREATE | Perms::WRITE | Perms::DELETE),
        "delete denied" => operators::delete_denied,
    ];
    cases.extend(cases![BarrierRig, TIMEOUT;
        "session expired" => waiting::session_expired,
        "false expiry" => waiting::false_expiry,
        "partition" => waiting::partition,
        "killed" => waiting::killed,
        "cancelled in a partition" => waiting::cancelled_in_partition,
        "data overwritten" => operators::overwritten,
    ]);
    cases
}

/// Faults for parties of double barriers only.
fn of_double_barriers() -> Vec<Case<BarrierRig>> {
    let mut cases = cases![BarrierRig, PATIENT;
        "ready, reply lost" => |rig| arriving::create_ready(rig, REPLY_LOST),
        "ready, request lost" => |rig| arriving::create_ready(rig, REQUEST_LOST),
        "withdrawal, reply lost" => |rig| arriving::withdraw(rig, REPLY_LOST),
        "withdrawal, request lost" => |rig| arriving::withdraw(rig, REQUEST_LOST),
        "withdrawal, reply lost, late reconnect" => arriving::withdraw_late,
        "exit, reply lost" => |rig| exit(rig, FAULTY, OpKind::Delete, REPLY_LOST),
        "exit, request lost" => |rig| exit(rig, FAULTY, OpKind::Delete, REQUEST_LOST),
        "list at the exit, reply lost" => |rig| exit(rig, FAULTY, OpKind::Read, REPLY_LOST),
        "list at the exit, request lost" => |rig| exit(rig, FAULTY, OpKind::Read, REQUEST_LOST),
        "last exit, reply lost" => |rig| exit(rig, "a", OpKind::Multi, REPLY_LOST),
        "last exit, request lost" => |rig| exit(rig, "a", OpKind::Multi, REQUEST_LOST),
        "connection closed, leaving" => |rig| wait_to_exit(rig, FAULTY, |p| p.cut(), |c| c.cut > 0),
        "connection closed, leaving last" => |rig| wait_to_exit(rig, "a", |p| p.cut(), |c| c.cut > 0),
        "late event, leaving" => |rig| wait_to_exit(rig, "a", |proxy| {
            proxy.late_event(Duration::from_millis(1500));
        }, |c| c.late > 0),
        "duplicate event, leaving" => |rig| wait_to_exit(rig, "a", |p| p.duplicate_event(), |c| c.doubled > 0),
        "own node deleted, inside" => |rig| leaving::deleted(rig, false),
        "own node deleted, leaving" => |rig| leaving::deleted(rig, true),
        "session expired, inside" => |rig| leaving::session_expired(rig, false),
        "session expired, leaving" => |rig| leaving::session_expired(rig, true),
    ];
    cases.extend(cases![BarrierRig, TIMEOUT;
        "proof, reply lost" => |rig| arriving::prove(rig, REPLY_LOST),
        "proof, request lost" => |rig| arriving::prove(rig, REQUEST_LOST),
        "partition, inside" => |rig| lose(rig, |p| p.black_hole(Direction::Both), |c| c.held > 0),
        "half a partition, inside" => |rig| lose(rig, |p| p.black_hole(Direction::ToClient), |c| c.held > 0),
        "killed, inside" => |rig| lose(rig, |p| p.down(), |c| c.cut > 0),
        "false expiry, inside" => leaving::false_expiry,
        "exit in a partition" => leaving::exit_in_partition,
    ]);
    cases
}

/// Each barrier with each fault that it can meet.
pub fn matrix() -> Vec<Entry> {
    let new = |server: String, healthy: String, session_timeout| async move {
        SimpleRig::new(&server, &healthy, session_timeout).await
    };
    let mut matrix = entries("Barrier", simple::cases(), new);
    for kind in KINDS {
        let mut cases = of_parties();
        if kind == Kind::Double {
            cases.extend(of_double_barriers());
        }
        let new = move |server: String, healthy: String, session_timeout| async move {
            BarrierRig::new(kind, &server, &healthy, session_timeout).await
        };
        matrix.extend(entries(&format!("{kind:?}"), cases, new));
    }
    matrix
}
