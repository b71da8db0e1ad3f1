//! `ReadServer`: the connection to a cell's read server, which is usually the read port of a `zk gateway`.

use std::fmt;
use std::sync::Arc;

use crate::conn::{Conn, Pending};
use crate::model::{ErrorKind, Op, Reply, Request};

/// A connection that refuses all requests that need the cell's ensemble.
#[derive(Debug)]
#[doc(alias = "ZkoccConn")]
pub(super) struct ReadServer(pub(super) Arc<dyn Conn>);

impl Conn for ReadServer {
    fn call(&self, request: Request) -> Pending<Reply> {
        // A pinned read decides a write. From stale data, its caller could conclude that no write is needed.
        if request.op.is_write()
            || request.route.pin.is_some()
            || matches!(request.op, Op::Lease { .. })
        {
            let why = "a read server serves only reads; write through MetaConn::new";
            return Pending::ready(Err(request.error(ErrorKind::Unsupported).with_detail(why)));
        }
        self.0.call(request)
    }

    fn close(&self) -> Pending<()> {
        self.0.close()
    }
}

impl fmt::Display for ReadServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
