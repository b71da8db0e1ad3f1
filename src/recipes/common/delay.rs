//! Implements `Lock::with_delay`: the next holder pauses if the previous one disappeared without releasing.
//!
//! This protects resources that cannot check fencing tokens.
//!
//! ```text
//! <path>    data: the last holder, and whether it released (JSON)
//! ```
//!
//! A grant and a release write the record, each in one `multi` with a check or the deletion of this client's
//! node. The next holder waits if the record shows a grant without a release: meanwhile, the dead holder's
//! outstanding requests finish. Only contenders with a delay write the record, so no pause follows a holder
//! without one.
//!
//! Based on Chubby's lock-delay (Burrows, 2006).

use std::time::Duration;

use super::json::Json;
use super::record::GrantRecord;
use super::waiter::Waiter;
use crate::conn::ConnExt;
use crate::model::{Ack, ErrorKind, Multi, Result, Version, ZkPath};

/// Takes over from the last holder, after a pause of `delay` if that holder did not release. Returns `false`
/// if a pause is needed and the limit allows none.
///
/// # Errors
///
/// This client's node is deleted, or the session has ended; `NoAuth` without `WRITE` on the directory.
pub(crate) async fn take_over(waiter: &mut Waiter, dir: &ZkPath, delay: Duration) -> Result<bool> {
    waiter.watch().await;
    let mut waited_for = None;
    loop {
        let node = match waiter.conn.get(dir).await {
            Ok(node) => node,
            Err(err) => {
                waiter.pause_after(err).await?;
                continue;
            }
        };
        let last = GrantRecord::from_json(&node.data).filter(|last| !last.released);
        if last.as_ref().is_some_and(|last| last.belongs_to(waiter)) {
            break;
        }
        if last.is_some() && last != waited_for {
            if !waiter.limit.may_wait {
                return Ok(false);
            }
            let what = format!("waiting {delay:?} because the last holder did not release");
            waiter.limit.set_wait_reason(what);
            waiter.pause(delay).await?;
            waited_for = last;
            continue;
        }
        match waiter.conn.multi(GrantRecord::grant_ops(waiter, dir, node.stat.version)).await {
            Ok(_) => break,
            Err(err) if err.kind() == ErrorKind::BadVersion => {}
            Err(err) => waiter.pause_after(err).await?,
        }
    }
    if waiter.session.epoch() > 0 {
        // A promotion ends this session without a release, so the new primary must have the record.
        waiter.conn.clone().with_ack(Ack::EarlierWrites).sync(dir).await?;
    }
    let released = GrantRecord { released: true, ..GrantRecord::new(waiter) };
    let write = Multi::new().set(dir, released.to_json(), Version::Any);
    waiter.own_node.on_release_write(write, None);
    Ok(true)
}
