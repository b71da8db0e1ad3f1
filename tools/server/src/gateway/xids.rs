//! Numbers the requests that the gateway sends to servers.

use zkcells_wire::{OpCode, xid};

/// Returns the xid for the next request for `op`. `last` counts the ordinary requests.
pub(crate) fn next_xid(last: &mut i32, op: OpCode) -> i32 {
    match op {
        OpCode::Ping => xid::PING,
        OpCode::Auth => xid::AUTH,
        OpCode::SetWatches | OpCode::SetWatches2 => xid::SET_WATCHES,
        _ => {
            *last = last.checked_add(1).unwrap_or(1);
            *last
        }
    }
}
