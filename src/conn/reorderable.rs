//! `Reorderable`: a wrapper for callers that await each write on which a later write depends.

use std::fmt;

use super::{Conn, Pending};
use crate::model::{Reply, Request};

/// A connection whose throttled requests are sent again even if later writes have overtaken them.
#[derive(Debug)]
pub struct Reorderable<C>(pub C);

impl<C: Conn> Conn for Reorderable<C> {
    fn call(&self, request: Request) -> Pending<Reply> {
        self.0.call(request.reorderable())
    }

    fn close(&self) -> Pending<()> {
        self.0.close()
    }
}

impl<C: Conn> fmt::Display for Reorderable<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
