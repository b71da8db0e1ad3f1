//! `PrimaryAckConn`: the connection wrapper of recipes, whose writes do not wait for replicas.

use std::fmt;
use std::sync::Arc;

use crate::conn::{Conn, Pending};
use crate::model::{Ack, Reply, Request};

/// A connection whose writes are confirmed by the primary of a replicated cell. The primary alone decides which
/// contenders hold or wait, so an unreachable replica does not delay a recipe. Replicas get the writes later.
#[derive(Clone, Debug)]
pub(crate) struct PrimaryAckConn(Arc<dyn Conn>);

impl PrimaryAckConn {
    pub(crate) fn new(conn: impl Conn) -> Self {
        PrimaryAckConn(Arc::new(conn))
    }
}

impl Conn for PrimaryAckConn {
    fn call(&self, mut request: Request) -> Pending<Reply> {
        // The writes of `Grant::multi` are its caller's. They keep their `ack` and their order.
        request.is_reorderable |= request.ack.is_none();
        request.ack.get_or_insert(Ack::Primary);
        self.0.call(request)
    }

    fn close(&self) -> Pending<()> {
        self.0.close()
    }
}

impl fmt::Display for PrimaryAckConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
