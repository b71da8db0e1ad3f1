//! The faults injected into recipes with a guard, one per line.

mod downgrading;
mod entering;
mod holding;
mod operators;
mod waiting;

use std::time::Duration;

use zkcells::Perms;
use zkcells_testkit::proxy::OpKind;

use self::entering::{directory_deleted_meanwhile, enter, enter_as_waiter};
use self::holding::{
    false_expiry, half_partition, keep, partition, release, release_in_partition, session_expired,
    short_black_hole, slow_replies,
};
use self::operators::{
    delete_denied, denied, directory_deleted, foreign_children, held_node_deleted,
    predecessor_deleted, quota_reached, waiting_node_deleted,
};
use self::waiting::{
    cut_before_the_event, event_fault, false_expiry_of_waiter, keep_waiting, partitioned_waiter,
    session_of_waiter_expired, take_turn,
};
use super::clients::{PATIENT, TIMEOUT};
use super::matrix::{Case, REPLY_LOST, REQUEST_LOST};
use super::rig::Rig;

/// Faults for contenders without competition, and for holders.
pub fn of_holders() -> Vec<Case<Rig>> {
    let mut cases = cases![Rig, PATIENT;
        "create, reply lost" => |rig| enter(rig, |rig| rig.recipe.create_op(), REPLY_LOST),
        "create, request lost" => |rig| enter(rig, |rig| rig.recipe.create_op(), REQUEST_LOST),
        "release, reply lost" => |rig| release(rig, REPLY_LOST),
        "release, request lost" => |rig| release(rig, REQUEST_LOST),
        "connection closed, holding" => |rig| keep(rig, |rig| rig.proxy.cut(), |c| c.cut > 0),
        "connection reset, holding" => |rig| keep(rig, |rig| rig.proxy.reset(), |c| c.cut > 0),
        "replies 300 ms late, holding" => |rig| keep(rig, |rig| {
            rig.proxy.round_trip(Duration::from_millis(300));
        }, |c| c.delayed > 0),
        "short black hole, holding" => short_black_hole,
        "create denied" => |rig| denied(rig, Perms::READ | Perms::DELETE),
    ];
    cases.extend(cases![Rig, TIMEOUT;
        "session expired, holding" => session_expired,
        "false expiry, holding" => false_expiry,
        "partition, holding" => partition,
        "half a partition, holding" => half_partition,
        "release in a partition" => release_in_partition,
        "own node deleted, holding" => held_node_deleted,
    ]);
    cases
}

/// Faults for holders whose leases are renewed.
pub fn of_renewals() -> Vec<Case<Rig>> {
    let mut cases = cases![Rig, PATIENT;
        "renewal, reply lost" => |rig| keep(rig, |rig| {
            rig.proxy.swallow_reply(OpKind::Check.below(&*rig.dir));
        }, |c| c.swallowed > 0),
        "renewal, request lost" => |rig| keep(rig, |rig| {
            rig.proxy.drop_request(OpKind::Check.below(&*rig.dir));
        }, |c| c.dropped > 0),
    ];
    cases.extend(cases![Rig, TIMEOUT;
        "replies later than the lease, holding" => slow_replies,
    ]);
    cases
}

/// Faults for waiters. Only recipes with a queue meet them.
pub fn of_queues() -> Vec<Case<Rig>> {
    let mut cases = cases![Rig, PATIENT;
        "list, reply lost" => |rig| enter(rig, |_| OpKind::Read, REPLY_LOST),
        "list, request lost" => |rig| enter(rig, |_| OpKind::Read, REQUEST_LOST),
        "create, reply lost, waiting" => |rig| enter_as_waiter(rig, OpKind::Create, REPLY_LOST),
        "create, request lost, waiting" => |rig| enter_as_waiter(rig, OpKind::Create, REQUEST_LOST),
        "list, reply lost, waiting" => |rig| enter_as_waiter(rig, OpKind::Read, REPLY_LOST),
        "connection closed, waiting" => |rig| keep_waiting(rig, |rig| rig.proxy.cut(), |c| c.cut > 0),
        "connection lost before the event" => cut_before_the_event,
        "foreign children" => foreign_children,
        "quota reached" => quota_reached,
        "list denied" => |rig| denied(rig, Perms::CREATE | Perms::DELETE),
    ];
    // A waiter sets its watch again once per session timeout. A release at that moment causes no event.
    cases.extend(cases![Rig, 3 * PATIENT;
        "late event" => |rig| event_fault(rig, |proxy| {
            proxy.late_event(Duration::from_millis(1500));
        }, |c| c.late > 0),
        "duplicate event" => |rig| event_fault(rig, |proxy| proxy.duplicate_event(), |c| c.doubled > 0),
    ]);
    cases.extend(cases![Rig, TIMEOUT;
        "create, reply lost, directory deleted" => directory_deleted_meanwhile,
        "list at its turn, reply lost" => |rig| take_turn(rig, |_| OpKind::Read, REPLY_LOST),
        "list at its turn, request lost" => |rig| take_turn(rig, |_| OpKind::Read, REQUEST_LOST),
        "proof at its turn, reply lost" => |rig| take_turn(rig, |rig| rig.recipe.proof_op(), REPLY_LOST),
        "proof at its turn, request lost" => |rig| {
            take_turn(rig, |rig| rig.recipe.proof_op(), REQUEST_LOST)
        },
        "session expired, waiting" => session_of_waiter_expired,
        "false expiry, waiting" => false_expiry_of_waiter,
        "partition, waiting" => partitioned_waiter,
        "own node deleted, waiting" => waiting_node_deleted,
        "predecessor deleted" => predecessor_deleted,
        "directory deleted" => directory_deleted,
        "delete denied" => delete_denied,
    ]);
    cases
}

/// Faults for writers that become readers.
pub fn of_downgrades() -> Vec<Case<Rig>> {
    use self::downgrading::{
        cancelled, create_denied, deleted, exchange, exchange_and_read, false_expiry, partition,
        session_expired,
    };
    let mut cases = cases![Rig, PATIENT;
        "downgrade, reply lost" => |rig| exchange(rig, REPLY_LOST),
        "downgrade, request lost" => |rig| exchange(rig, REQUEST_LOST),
        "downgrade and the next read, replies lost" => |rig| exchange_and_read(rig, REPLY_LOST),
        "downgrade and the next read, requests lost" => |rig| exchange_and_read(rig, REQUEST_LOST),
        "downgrade, reply lost, node deleted" => |rig| deleted(rig, REPLY_LOST),
        "downgrade, request lost, node deleted" => |rig| deleted(rig, REQUEST_LOST),
        "downgrade, reply lost, future dropped" => |rig| cancelled(rig, REPLY_LOST),
        "downgrade, request lost, future dropped" => |rig| cancelled(rig, REQUEST_LOST),
    ];
    cases.extend(cases![Rig, TIMEOUT;
        "session expired, downgrading" => session_expired,
        "false expiry, downgrading" => false_expiry,
        "partition, downgrading" => partition,
        "create denied, downgrading" => create_denied,
    ]);
    cases
}
