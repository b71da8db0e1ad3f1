//! Plans copies, and applies them as `zk` does.

use zkcells::internal::tree::TreePin;
use zkcells::{Conn, Result};
use zkcells_change::rollout::{Plan, Rollout, RolloutOptions, Unsupervised, cell_name};
use zkcells_change::{PlannedSync, SyncOptions, plan_sync};
use zkcells_data::sources::{Source, Subtree};

/// Applies `rollout`, and rolls it back after a failure.
pub async fn apply(conn: &dyn Conn, rollout: &mut Rollout) -> Result<()> {
    rollout.run(conn, &RolloutOptions::default(), &Unsupervised).await.failure.map_or(Ok(()), Err)
}

/// Makes `target` equal to `source`, apart from the skipped subtrees. The result has all edits.
pub async fn sync(
    source: &dyn Source,
    target: &Subtree<'_>,
    options: &SyncOptions,
) -> Result<PlannedSync> {
    let top = target.scope.top();
    let pin = TreePin::take(target.conn, &top).await?;
    let mut planned = plan_sync(source, target, options, &mut |_| Ok(())).await?;
    let mut plan = Plan::default();
    planned.add_to(&mut plan)?;
    let mut rollout = Rollout::new(plan);
    rollout.set_pin(cell_name(top.as_str()), pin);
    apply(target.conn, &mut rollout).await?;
    planned.edits = rollout.into_plan();
    Ok(planned)
}

/// Copies like `zk cp -r`. A skipped subtree is an error.
pub async fn copy(conn: &dyn Conn, from: &str, to: &str) -> Result<PlannedSync> {
    let mut options = SyncOptions::default();
    options.keep_extra = true;
    options.only_restrict = true;
    let mut copied = sync(&Subtree::at(conn, from)?, &Subtree::at(conn, to)?, &options).await?;
    copied.skipped.pop().map_or(Ok(copied), Err)
}
