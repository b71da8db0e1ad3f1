//! The order of writes: how a connection applies a `WriteOrder`.
//!
//! Each write gets a *turn*: its position among the writes of its cell. A write is *lost* if it fails with
//! `OutcomeUnknown` or `NotSent`. That *stops* the later writes that its task calls before it has seen the error: they
//! are not sent or resent. [`WriteOrder`] keeps that state.

use super::{Pending, yield_once};
use crate::model::{
    CallKind, ErrorKind, Order, Reply, Request, Result, Seen, WriteOrder, WriteTurn,
};

impl WriteOrder {
    /// Passes `request` to `send`. A write gets its turn first, unless it has one or its kind needs none.
    pub(crate) fn call(
        &self,
        mut request: Request,
        send: impl FnOnce(Request) -> Pending<Reply>,
    ) -> Pending<Reply> {
        if !request.op.is_write() || CallKind::of(&request).rules().order != Order::Turn {
            return send(request);
        }
        // A request can pass through nested connections. The outermost one assigns the turn, and finishes it.
        let is_first_connection = request.order.turn.is_none();
        let caller = request.order.caller;
        let turn = request.order.turn.get_or_insert_with(|| self.next_turn(caller)).clone();
        let reply = send(request);
        reply.peek().inspect(|result| stop_later_writes_if_lost(&turn, result));
        if !is_first_connection {
            return reply;
        }
        let write = UnfinishedWrite { turn, seen: Seen::NoLoss };
        Pending::new(async move {
            let result = reply.await;
            if is_lost(&result) {
                // This may be the first poll of a `join!`, whose later writes are stopped only if they are queued
                // before the task sees the loss.
                stop_later_writes_if_lost(&write.turn, &result);
                yield_once().await;
            }
            write.finish(&result);
            result
        })
    }
}

fn is_lost(result: &Result<Reply>) -> bool {
    matches!(result, Err(err) if matches!(err.kind(), ErrorKind::OutcomeUnknown | ErrorKind::NotSent))
}

/// Stops the writes after `turn` if `result` is a loss, unless `turn` is stopped already.
fn stop_later_writes_if_lost(turn: &WriteTurn, result: &Result<Reply>) {
    if let Err(err) = result
        && !turn.is_stopped()
    {
        turn.failed(err.kind());
    }
}

/// Finishes its turn when it is dropped.
struct UnfinishedWrite {
    turn: WriteTurn,
    seen: Seen,
}

impl UnfinishedWrite {
    fn finish(mut self, result: &Result<Reply>) {
        stop_later_writes_if_lost(&self.turn, result);
        if is_lost(result) {
            self.seen = Seen::Loss;
        }
    }
}

impl Drop for UnfinishedWrite {
    fn drop(&mut self) {
        self.turn.finish(self.seen);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::model::{Caller, Op, Version, ZkPath};

    #[test]
    fn the_rejection_of_a_stopped_write_does_not_hide_the_loss_of_the_next() {
        let order = WriteOrder::default();
        let fail = |kind: ErrorKind| {
            let delete = Request::new(Op::Delete { version: Version::Any }, ZkPath::root());
            order.call(delete, |_| Pending::ready(Err(kind.into())))
        };
        let lost = order.next_turn(Caller::current());
        let rejected = fail(ErrorKind::NoNode);
        let _unsent = order.next_turn(Caller::current());
        lost.failed(ErrorKind::OutcomeUnknown);
        assert!(rejected.now_or_never().unwrap().is_err());
        assert!(order.next_turn(Caller::current()).is_stopped());
    }

    #[tokio::test]
    async fn a_write_that_is_lost_at_its_first_poll_stops_the_rest_of_its_join() {
        let order = WriteOrder::default();
        let delete = Request::new(Op::Delete { version: Version::Any }, ZkPath::root());
        let lost = order.call(delete, |_| Pending::ready(Err(ErrorKind::NotSent.into())));
        let (_, next) = tokio::join!(lost, async { order.next_turn(Caller::current()) });
        assert!(next.is_stopped());
    }
}
