//! Removes claimed items, and finds out after a lost reply whether that was done.
//!
//! While a session has the claim, nobody else removes the item. So for a plain acknowledgement the item itself
//! shows the outcome. A transaction with other writes also creates a [`Receipt`], a node with a random name,
//! which shows it in every case.
//!
//! These parts of a [`Claim`] matter here:
//!
//! - `ticket.item` is the path of the item, while `path()` is the node that claims it.
//! - `rest` has the item's later messages, because Curator can store several in one node. They are written back.
//! - `guard.grant` is the ownership of the claim's node, through which the transaction is sent.
//! - `conn` works only in the claim's session, while `context.conn` can still read after that session has expired.

use super::claim::Claim;
use crate::conn::ConnExt as _;
use crate::conn::receipt::Receipt;
use crate::model::{Error, ErrorKind, Moment, Multi, MultiOp, Result, Stat, Version};
use crate::recipes::common::directory::create_if_missing;
use crate::recipes::common::{WaitLimit, loss_error};

/// How far the removal of a claim's item has come.
pub(super) enum Removal {
    NotDone,
    /// A transaction was sent, and its outcome is not known. A plain acknowledgement has no receipt.
    Unknown(Option<Receipt<'static>>),
    Done,
}

/// Like [`remove`], for items whose work has succeeded.
pub(super) async fn acknowledge(claims: &mut [Claim], extra: Vec<MultiOp>) -> Result<()> {
    remove(claims, extra).await.map_err(|err| err.with_op("ack"))?;
    for claim in claims {
        claim.ticket.note_success();
    }
    Ok(())
}

/// Removes the items of `claims` and applies `extra`, in one transaction.
pub(super) async fn remove(claims: &mut [Claim], extra: Vec<MultiOp>) -> Result<()> {
    // A transaction without a known outcome can arrive late, even after its receipt was found missing.
    let mut may_have_removed =
        claims.iter().any(|claim| matches!(claim.guard.removal, Removal::Unknown(_)));
    let result = remove_with_retries(claims, extra, &mut may_have_removed).await;
    result.map_err(|err| err.after_write_if(may_have_removed))
}

async fn remove_with_retries(
    claims: &mut [Claim],
    extra: Vec<MultiOp>,
    may_have_removed: &mut bool,
) -> Result<()> {
    for claim in claims.iter_mut() {
        resolve_outcome(std::slice::from_mut(claim)).await?;
        if matches!(claim.guard.removal, Removal::Done) {
            let err = Error::new("ack", &claim.ticket.item, ErrorKind::BadArguments);
            return Err(err.with_detail("this claim has already been acknowledged"));
        }
    }
    let mut has_created_dir = false;
    loop {
        check_held(claims).await?;
        let Some(first) = claims.first() else { return Ok(()) };
        let context = first.context.clone();
        let grant = first.guard.grant.clone();
        let mut receipt =
            (!extra.is_empty()).then(|| Receipt::new(context.conn.clone(), &context.dirs.receipts));
        let mut ops = receipt.as_mut().map(|it| it.creation(&context.acl)).unwrap_or_default();
        ops.extend(claims.iter().flat_map(operations));
        let has_receipt = receipt.is_some();
        let first_extra = ops.len();
        ops.extend(extra.iter().cloned());
        // This precedes the write, because the caller may cancel it. Only the first claim gets the receipt.
        for claim in claims.iter_mut() {
            claim.guard.removal = Removal::Unknown(receipt.take());
        }
        let Err(err) = grant.multi_reorderable(ops).await else {
            claims.iter_mut().for_each(mark_removed);
            return Ok(());
        };
        *may_have_removed |= err.may_have_applied();
        match err.kind() {
            ErrorKind::OutcomeUnknown => {
                let is_removed = resolve_outcome(claims).await?;
                if is_removed {
                    return Ok(());
                }
                continue;
            }
            // The source of a `GlobalConn` has applied the transaction.
            ErrorKind::NotReplicated => claims.iter_mut().for_each(mark_removed),
            _ => claims.iter_mut().for_each(|claim| claim.guard.removal = Removal::NotDone),
        }
        // Operation 0 creates the receipt, if there is one.
        let lacks_receipt_dir =
            has_receipt && err.index() == Some(0) && err.kind() == ErrorKind::NoNode;
        if !lacks_receipt_dir || has_created_dir {
            return Err(error_for_caller(err, first_extra));
        }
        has_created_dir = true;
        create_if_missing(&context.conn, &context.dirs.receipts, &[], &context.acl).await?;
    }
}

/// Translates the error of a transaction for the caller, who knows only the operations from `first_extra` on.
fn error_for_caller(err: Error, first_extra: usize) -> Error {
    match (err.index(), err.kind()) {
        (Some(index), _) if index >= first_extra => err.with_index(index - first_extra),
        (Some(_), ErrorKind::NoNode | ErrorKind::BadVersion) => changed_by_others(err.path()),
        _ => err.at_index(None),
    }
}

/// Fails unless all `claims` are held, in one session.
async fn check_held(claims: &[Claim]) -> Result<()> {
    let Some(first) = claims.first() else { return Ok(()) };
    for claim in claims {
        if let Some(loss) = claim.loss() {
            return Err(loss_error("ack", claim.path(), loss));
        }
        if claim.session().id() != first.session().id() {
            let why = "the claims belong to different sessions; acknowledge them separately";
            return Err(Error::new("ack", claim.path(), ErrorKind::BadArguments).with_detail(why));
        }
    }
    // Other libraries' item names repeat if their directory is deleted and created again.
    let foreign = claims.iter().filter(|claim| !claim.context.dirs.is_native());
    let reads: Vec<_> =
        foreign.map(|claim| (claim, claim.conn.exists(&claim.ticket.item).start())).collect();
    for (claim, item) in reads {
        if item.await?.is_none_or(|item| item.czxid != claim.stat.czxid) {
            return Err(changed_by_others(claim.ticket.item.as_str()));
        }
    }
    Ok(())
}

fn changed_by_others(path: &str) -> Error {
    Error::new("ack", path, ErrorKind::Revoked)
        .with_detail("another client has deleted or changed it")
}

/// Returns the operations that delete `claim` and remove its message.
fn operations(claim: &Claim) -> Vec<MultiOp> {
    let item = &claim.ticket.item;
    let version = Version::Exact(claim.stat.version);
    let dirs = &claim.context.dirs;
    let ops = if claim.rest.is_empty() {
        Multi::new().delete(item, version)
    } else {
        dirs.wake_up_writes().set(item, dirs.encode(&claim.rest), version)
    };
    // The paths are valid, so there is no error.
    ops.delete(claim.path(), Version::Any).into_ops().unwrap_or_default()
}

fn mark_removed(claim: &mut Claim) {
    claim.guard.removal = Removal::Done;
    if claim.rest.is_empty() {
        claim.ticket.note_removal();
    }
    if let Some(mut guard) = claim.guard.inner.take() {
        guard.own_node_mut().disown();
    }
}

/// Finds out whether the unconfirmed transaction for `claims`, if there is one, was applied, and records that.
async fn resolve_outcome(claims: &mut [Claim]) -> Result<bool> {
    let Some(first) = claims.first() else { return Ok(false) };
    let Removal::Unknown(receipt) = &first.guard.removal else { return Ok(false) };
    let give_up = Moment::after(first.session().timeout() * 2);
    let limit = WaitLimit::none("ack", first.ticket.item.clone());
    let applied = loop {
        match was_applied(first, receipt.as_ref()).await {
            Err(err) => {
                if give_up.is_past() || limit.pause_after(&first.conn, err.clone()).await.is_err() {
                    let unknown = Error::new("ack", &first.ticket.item, ErrorKind::OutcomeUnknown);
                    return Err(unknown.with_cause(err));
                }
            }
            Ok(applied) => break applied,
        }
    };
    if applied {
        claims.iter_mut().for_each(mark_removed);
    } else {
        claims.iter_mut().for_each(|claim| claim.guard.removal = Removal::NotDone);
    }
    Ok(applied)
}

/// Whether the removal was applied.
async fn was_applied(claim: &Claim, receipt: Option<&Receipt<'_>>) -> Result<bool> {
    if let Some(receipt) = receipt {
        return Ok(receipt.committed().await?.is_some());
    }
    let conn = &claim.context.conn;
    let item = &claim.ticket.item;
    let synced = conn.sync(item).start();
    let item = conn.exists(item).start();
    let own = conn.exists(claim.path()).start();
    synced.await?;
    let is_unremoved = |item: Stat| {
        item.czxid == claim.stat.czxid && (claim.rest.is_empty() || item.mzxid == claim.stat.mzxid)
    };
    let is_ours = |own: Stat| own.czxid == claim.token().zxid();
    if item.await?.is_some_and(is_unremoved) || own.await?.is_some_and(is_ours) {
        return Ok(false);
    }
    // The item is removed and the claim is gone. Another worker could have done that after an expiry, so a sync in the
    // claim's own session must show that the session is still alive.
    claim.conn.sync(claim.path()).await.map(|()| true)
}
