//! The *round*: how the replicator takes a replica from one state of the primary to a later one.
//!
//! | step | module | result |
//! |---|---|---|
//! | 1. collect | `collect` | the paths that have changed on the primary |
//! | 2. cut | `cut` | a heartbeat on the primary; then the values of those paths at one zxid, and the position there |
//! | 3. compare | `compare` | the same nodes on the replica |
//! | 4. plan | `plan` | the writes that remove the differences |
//! | 5. apply | `apply` | one batch with these writes and the position, or undo records and several batches |
//!
//! Steps 1 and 2 use only the primary, and the others only the replica. So the next round is cut while one is applied.
//!
//! Three modules cover what one batch cannot do. `catch_up` copies a tree that has changed too much for a cut, `undo`
//! saves nodes before a round of several batches, and `counters` raises sequence counters that are far behind.
//! `etc/docs/replication-rounds.md` has the diagram.

mod apply;
mod catch_up;
mod collect;
mod compare;
mod counters;
mod cut;
mod plan;
#[cfg(test)]
mod tests;
mod undo;

use std::convert::Infallible;

use tokio::sync::oneshot;

pub(super) use self::apply::Copier;
pub(super) use self::collect::{IDLE_ROUND_INTERVAL, Inbox};

use self::apply::RoundEnd;
use self::cut::{Cut, Cutter, Round};
use self::undo::covering;
use super::nodes::{Beat, Integrity};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Result, Stat, Version};

/// The rounds of one replicator for one replica.
pub(super) struct Rounds<'a> {
    primary: &'a dyn Conn,
    inbox: &'a Inbox,
    cutter: Cutter<'a>,
    copier: Copier<'a>,
}

impl<'a> Rounds<'a> {
    /// Returns rounds that begin with a catch-up. `heartbeat` is the version of the replica's heartbeat node.
    pub(super) fn new(
        primary: &'a dyn Conn,
        inbox: &'a Inbox,
        copier: Copier<'a>,
        heartbeat: i32,
    ) -> Self {
        let member = &copier.replica.identity.member;
        let cutter = Cutter::new(copier.options, primary, inbox, member, heartbeat);
        // Changes from before this replicator have no events, so the first round must scan for them.
        inbox.note_gap();
        inbox.retry_skipped();
        Rounds { primary, inbox, cutter, copier }
    }

    /// Runs rounds until an error. Calls `on_end` with the replica after each.
    pub(super) async fn run(&mut self, mut on_end: impl FnMut(&Copier)) -> Result<Infallible> {
        let mut next = None;
        loop {
            let round = match next.take() {
                Some(round) => round,
                None => self.begin().await?,
            };
            next = self.finish(round, &mut on_end).await?;
        }
    }

    /// Runs steps 1 and 2, after a catch-up if that is needed.
    async fn begin(&mut self) -> Result<Round> {
        self.inbox.wait_for_work().await;
        if self.inbox.needs_catch_up(self.copier.has_skipped()) {
            self.catch_up().await?;
        }
        let changed = self.inbox.take_paths();
        let finished = self.copier.replica.applied.beat;
        // Step 3 will probably need these nodes, so they are read meanwhile.
        let likely = collect::first_paths(&changed);
        let (round, ()) = tokio::try_join!(
            self.cutter.cut(changed, finished, None),
            self.copier.read_ahead(self.inbox, &likely),
        )?;
        Ok(round)
    }

    /// Runs steps 3 to 5 of `round`. Returns the next round, if that was cut meanwhile.
    async fn finish(
        &mut self,
        round: Round,
        on_end: &mut impl FnMut(&Copier),
    ) -> Result<Option<Round>> {
        let Round { changed, heartbeat, cut } = round;
        let Some(cut) = cut else {
            self.inbox.put_back(changed);
            self.finish_without_cut(heartbeat, on_end).await?;
            return Ok(None);
        };
        let Rounds { primary, inbox, cutter, copier } = self;
        let finished = copier.replica.applied.beat;
        let has_skipped = copier.has_skipped();
        // Nothing is sent on this channel. Dropping the sender ends the wait for more work when `apply` ends.
        let (is_applying, has_ended) = oneshot::channel::<()>();
        let apply = async {
            let _is_applying = is_applying;
            let is_applied = apply_cut(copier, inbox, heartbeat, cut).await?;
            if is_applied {
                on_end(copier);
                give_position_to_other_tools(copier, *primary).await?;
            }
            Ok(is_applied)
        };
        let cut_next = async {
            tokio::select! {
                biased;
                _ = has_ended => return Ok(None),
                () = inbox.wait_for_work() => {}
            }
            // A catch-up writes to the replica, so it cannot overlap with `apply`. `begin` runs it afterwards.
            if inbox.needs_catch_up(has_skipped) {
                return Ok(None);
            }
            cutter.cut(inbox.take_paths(), finished, heartbeat.id).await.map(Some)
        };
        let (is_applied, next) = tokio::try_join!(apply, cut_next)?;
        if is_applied {
            return Ok(next);
        }
        // The next cut has only the changes since this one, so it cannot be applied either.
        let next = next.unwrap_or(Round { changed: Default::default(), heartbeat, cut: None });
        Ok(Some(Round { changed: &changed | &next.changed, cut: None, ..next }))
    }

    /// Ends a round that has found no cut. It copies the nodes as they are, and names those that keep changing.
    async fn finish_without_cut(
        &mut self,
        heartbeat: Beat,
        on_end: &mut impl FnMut(&Copier),
    ) -> Result<()> {
        // The events of all writes up to this one arrive before the reply.
        let writes = self.primary.get(self.copier.options.writes()).await?.stat;
        let has_scanned = self.catch_up().await?;
        if has_scanned || self.inbox.has_gap() {
            // A scan can miss a node that changes while it runs, so only a later round may move the position.
            self.inbox.wake();
            return Ok(());
        }
        let changing = self.inbox.paths();
        let integrity = if changing.is_empty() {
            Integrity::AtCut
        } else {
            Integrity::MaybeInconsistent(covering(changing))
        };
        let end = round_end(&self.copier, heartbeat, &writes, integrity);
        self.copier.commit(Default::default(), &end).await?;
        on_end(&self.copier);
        give_position_to_other_tools(&self.copier, self.primary).await
    }

    /// Copies all changes so far without a cut. Returns whether that took a scan.
    async fn catch_up(&mut self) -> Result<bool> {
        let changes = self.cutter.restart();
        self.copier.catch_up(self.primary, changes).await
    }
}

/// Runs steps 3 to 5. Returns `false` if the replica lacks a parent that is not in the cut, so nothing was written.
async fn apply_cut(
    copier: &mut Copier<'_>,
    inbox: &Inbox,
    heartbeat: Beat,
    cut: Cut,
) -> Result<bool> {
    let Some(pairs) = copier.compare(inbox, cut.nodes).await? else { return Ok(false) };
    let end = round_end(copier, heartbeat, &cut.writes, Integrity::AtCut);
    copier.commit(pairs, &end).await.map(|()| true)
}

/// Returns the end of the round `heartbeat`, which has seen the stat `writes` of that node.
fn round_end(copier: &Copier, heartbeat: Beat, writes: &Stat, integrity: Integrity) -> RoundEnd {
    RoundEnd {
        position: (copier.replica.applied.term, writes.mzxid),
        beat: Beat { writes: writes.version, ..heartbeat },
        integrity,
    }
}

/// Sets the node `writes` if the round has copied a change after its position, which only another tool can make.
///
/// A later round then moves the position past that change, so that a promotion can tell which replica has it.
async fn give_position_to_other_tools(copier: &Copier<'_>, primary: &dyn Conn) -> Result<()> {
    let applied = &copier.replica.applied;
    if applied.position.is_some_and(|(_, zxid)| applied.newest > zxid) {
        primary.set(copier.options.writes(), "", Version::Any).await?;
    }
    Ok(())
}
