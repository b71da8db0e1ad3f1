//! `CopyAdvice`: names the source when a write to a mirror's copy is denied.
//!
//! The usual advice is to add credentials, but the mirror would revert that write.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use zkcells::conn::plumbing::{Reply, Request};
use zkcells::internal::enclosing_copy;
use zkcells::mirror::Status;
use zkcells::{Conn, Error, ErrorKind, Pending, ZkPath};

use crate::term::describe::printable;

/// The most denials that a connection explains, because each costs a read for every ancestor.
const MAX_LOOKUPS: usize = 1000;

/// A connection that explains denied writes to copies.
#[derive(Clone, Debug)]
pub(crate) struct CopyAdvice {
    inner: Arc<dyn Conn>,
    lookups: Arc<AtomicUsize>,
}

impl CopyAdvice {
    pub(crate) fn new(inner: Arc<dyn Conn>) -> Self {
        CopyAdvice { inner, lookups: Arc::default() }
    }
}

/// Replaces the advice in the error of a write, if a copy has denied it.
pub(crate) async fn name_source(conn: &dyn Conn, err: &mut Error) {
    if err.kind() == ErrorKind::NoAuth
        && let Some(why) = advice(conn, err.path()).await
    {
        *err = err.clone().with_detail(why);
    }
}

/// Says where to write instead, if `path` is in a copy.
pub(crate) async fn advice(conn: &dyn Conn, path: &str) -> Option<String> {
    let copy = enclosing_copy(conn, &ZkPath::new(path).ok()?).await.ok()??;
    let source = Status::read(conn, &copy).await.map_or("its source".into(), |it| it.source);
    Some(printable(&format!("{copy} is a mirror's read-only copy of {source}; write there")))
}

impl Conn for CopyAdvice {
    fn call(&self, request: Request) -> Pending<Reply> {
        if !request.op.is_write() {
            return self.inner.call(request);
        }
        let reply = self.inner.call(request);
        let CopyAdvice { inner, lookups } = self.clone();
        Pending::new(async move {
            let mut reply = reply.await;
            if let Err(err) = &mut reply
                && err.kind() == ErrorKind::NoAuth
                && lookups.fetch_add(1, Ordering::Relaxed) < MAX_LOOKUPS
            {
                name_source(&*inner, err).await;
            }
            reply
        })
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

impl fmt::Display for CopyAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}
