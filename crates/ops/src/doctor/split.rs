//! Finds a cell that `zk split` has paused, closed or moved. Its servers may be healthy all the same.

use zkcells::split::{SplitPaths, State};
use zkcells::{Conn, Error, ErrorKind};

use crate::model::{Check, Finding, Severity, Target};

/// Returns the finding about a configuration that is out of date.
pub(super) fn check_address(target: &Target) -> Option<Finding> {
    let old = target.moved_from.as_ref()?;
    let evidence = format!("the cell has moved from {old} to {}", target.config.address);
    let advice = "set the new address in every configuration; until then, clients need the old servers at every start";
    Some(Finding::new(Check::Split, evidence).with_severity(Severity::Warning).with_advice(advice))
}

/// Returns the finding about the state of `target` on `conn`, which has no chroot.
pub(super) async fn check_state(
    conn: &dyn Conn,
    target: &Target,
) -> Result<Option<Finding>, Error> {
    let paths = SplitPaths::of(&target.config).filter(|_| target.ensemble.is_none());
    let Some(paths) = paths else { return Ok(None) };
    let is_movable = target.config.may_move_to.is_some();
    let finding = match paths.read_state(conn).await {
        Ok(None) => None,
        Ok(Some(state @ State::Moved { .. })) => {
            let advice = "this configuration still leads to the old copy; if the move was intended, set the new address";
            Some(Finding::new(Check::Split, state.explain()).with_advice(advice))
        }
        Ok(Some(state @ State::Paused { .. })) => is_movable.then(|| {
            Finding::new(Check::Split, state.explain()).with_severity(Severity::Warning)
        }),
        Ok(Some(state)) => Some(Finding::new(Check::Split, state.explain())),
        Err(err) if matches!(err.kind(), ErrorKind::BadData | ErrorKind::NoAuth) => is_movable.then(|| {
            let evidence = format!("the cell is closed, because {} holds no readable state", paths.state);
            let advice = "unless a newer zk split has written that node, delete it, or remove the cell's may_move_to";
            Finding::new(Check::Split, evidence).with_advice(advice)
        }),
        Err(err) => return Err(err),
    };
    Ok(finding)
}
