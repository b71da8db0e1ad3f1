//! `MemoryConn`: a connection to an in-memory ensemble, for tests and examples that run without a server.

use std::fmt;
use std::sync::Arc;

use super::{LinkStatus, MemoryLink};
use crate::conn::engine::directories::DirectoryRemover;
use crate::conn::memory::ensemble::MemoryEnsemble;
use crate::conn::memory::ensemble::access::ClientIdentity;
use crate::conn::memory::ensemble::session_params::SessionParams;
use crate::conn::options::SessionOptions;
use crate::conn::spans::in_call_span;
use crate::conn::{Conn, Pending, yield_once};
use crate::model::{Acl, CellState, Reply, Request, WriteOrder};

/// A session on a [`MemoryEnsemble`].
///
/// Each call yields once before it returns, so other tasks can run between two calls, as they do with servers. After a
/// session has ended, the next call opens a new session with a higher generation.
///
/// Clones share the session, and dropping the last one closes it. [`MemoryEnsemble::connect`] opens another session.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryConn, Mode, Version};
/// let conn = MemoryConn::new();
/// let (_, watch) = conn.exists_watch("/motd").await?;
/// conn.create("/motd", "hello", Mode::Persistent).await?;
/// watch.await;
/// let other = conn.ensemble().connect();
/// assert_eq!(other.get("/motd").await?.data, "hello");
/// # Ok(()) }
/// ```
///
/// # Faults
///
/// Tests inject faults with the methods below, which have the same names as in the fault proxy for real servers.
/// [`fault_counts`](Self::fault_counts) counts them: assert those numbers, so that a test fails if its fault did
/// not happen.
///
/// After a lost request or reply, a write has the outcome that it would have on three servers with default settings.
/// For example, a lost `set` of any version fails with `OutcomeUnknown` once the session has had an ephemeral node,
/// unless it was opened [`assume_no_local_sessions`](SessionOptions::assume_no_local_sessions).
///
/// | method | fault | counter |
/// |---|---|---|
/// | [`cut`](Self::cut) | the connection breaks and is restored at once | [`cut`](crate::model::fault::FaultCounts::cut) |
/// | [`lose_connection`](Self::lose_connection) until [`accept`](Self::accept) | the connection breaks and is not restored | `cut`, and [`held`](crate::model::fault::FaultCounts::held) for each call meanwhile |
/// | [`refuse`](Self::refuse) until [`accept`](Self::accept) | the connection is not restored after it breaks | `held` |
/// | [`delay`](Self::delay) | replies are delayed | [`delayed`](crate::model::fault::FaultCounts::delayed) |
/// | [`swallow_reply`](Self::swallow_reply) | a request is applied, its reply is lost | [`swallowed`](crate::model::fault::FaultCounts::swallowed) |
/// | [`drop_request`](Self::drop_request) | a request is lost before it is applied | [`dropped`](crate::model::fault::FaultCounts::dropped) |
/// | [`late_event`](Self::late_event) | a watch event arrives after later replies | [`late`](crate::model::fault::FaultCounts::late) |
/// | [`duplicate_event`](Self::duplicate_event) | a watch event arrives twice | [`doubled`](crate::model::fault::FaultCounts::doubled) |
/// | [`expire`](Self::expire) | the session expires | [`ended`](crate::model::fault::FaultCounts::ended) |
/// | [`MemoryEnsemble::advance`] | time passes; a disconnected session expires | `ended` |
///
/// # Paused time
///
/// Under `#[tokio::test(start_paused = true)]`, the deadlines of calls and recipes, delays, and the expiry of
/// sessions and nodes follow Tokio's clock, so they take no real time. This begins when a `MemoryConn` is opened or
/// called on the paused runtime. Use the connection only on that runtime. Once the runtime has created or called a
/// [`ZkConn`](crate::ZkConn), all its deadlines use real time.
///
/// This program needs Tokio's feature `test-util`. It waits an hour for a lock, but exits at once:
///
/// ```
/// use std::time::Duration;
/// use zkcells::{ErrorKind, MemoryEnsemble, recipes::Lock};
///
/// #[tokio::main(flavor = "current_thread", start_paused = true)]
/// async fn main() -> zkcells::Result<()> {
///     let ensemble = MemoryEnsemble::new();
///     let holder = ensemble.connect();
///     let guard = Lock::new(holder.clone(), "/lock").acquire().await?;
///     let lock = Lock::new(ensemble.connect(), "/lock");
///     let error = lock.acquire().within(Duration::from_secs(3600)).await.unwrap_err();
///     assert_eq!(error.kind(), ErrorKind::Timeout);
///
///     holder.lose_connection();
///     let _next = lock.acquire().await?; // after the holder's session has expired
///     assert!(!guard.is_valid());
///     Ok(())
/// }
/// ```
///
/// # Differences from ZooKeeper
///
/// It imitates ZooKeeper 3.8.0, with these known differences:
///
/// - Without an injected fault, a request is applied at its first poll, so dropping its call never cancels it.
/// - No server lags, so a missing `sync` goes unnoticed.
/// - TTL nodes are allowed, although servers need `extendedTypesEnabled`. They expire without a periodic check.
/// - Expired nodes and sessions end at the next call or [`advance`](MemoryEnsemble::advance), unless time is paused.
/// - Dropping the connection closes its session at once, unless the connection is lost.
/// - A lost connection acts like servers that refuse connections, so a wildcard over several cells gives up on it after 1 s.
/// - A `multi` returns the [`Stat`](crate::Stat) of created nodes, as servers do since 3.8.2.
/// - A version passes through -1 after 2^32 writes, although servers skip that number since 3.10.
/// - Exceeding the soft limit of a quota logs no warning.
#[derive(Clone)]
#[doc(alias = "fakezk")]
pub struct MemoryConn {
    pub(super) link: Arc<MemoryLink>,
    _closer: Arc<CloseOnDrop>,
    /// The default ACL of created nodes.
    acl: Vec<Acl>,
    order: WriteOrder,
    directories: Arc<DirectoryRemover>,
}

impl MemoryConn {
    /// A connection to a new ensemble.
    pub fn new() -> Self {
        MemoryEnsemble::new().connect()
    }

    /// Returns the ensemble of this connection.
    pub fn ensemble(&self) -> &MemoryEnsemble {
        &self.link.ensemble
    }

    pub(crate) fn state(&self) -> CellState {
        let link = self.link.state.lock();
        match link.status {
            LinkStatus::Up if link.session.state().is_over() => CellState::Expired,
            LinkStatus::Up => CellState::Connected,
            LinkStatus::Lost(_) => CellState::Disconnected,
            LinkStatus::Closed => CellState::Closed,
        }
    }
}

impl MemoryEnsemble {
    /// Opens a connection with its own session.
    pub fn connect(&self) -> MemoryConn {
        self.connect_with(SessionOptions::default())
    }

    /// Like [`connect`](Self::connect), with options such as credentials and a session timeout.
    ///
    /// It accepts the credentials of a production cell, so that private ACLs can have unit tests:
    ///
    /// | credentials | identity |
    /// |---|---|
    /// | `digest` | as on a server |
    /// | `sasl` | `sasl:USER`, whatever the password |
    /// | `kerberos` | `sasl:kerberos`, without a ticket |
    /// | a client certificate | `x509:SUBJECT`, without a check. If this build cannot read the file, `x509:CN=FILE` |
    ///
    /// With any other scheme, all calls fail with `AuthFailed`.
    pub fn connect_with(&self, options: SessionOptions) -> MemoryConn {
        self.connect_with_params(options.into())
    }

    /// Opens a session of ZooKeeper's superuser, which no ACL restricts.
    pub fn connect_as_superuser(&self) -> MemoryConn {
        let mut params = SessionParams::from(SessionOptions::default());
        params.identities.push(ClientIdentity::superuser());
        self.connect_with_params(params)
    }

    fn connect_with_params(&self, params: SessionParams) -> MemoryConn {
        let acl = params.options.default_acl();
        let link = MemoryLink::open(self.clone(), params);
        MemoryConn {
            _closer: Arc::new(CloseOnDrop(link.clone())),
            directories: DirectoryRemover::new(link.weak_call()),
            link,
            acl,
            order: WriteOrder::default(),
        }
    }
}

impl Conn for MemoryConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        let cell = self.link.params.options.label.as_deref().unwrap_or("memory");
        in_call_span(cell, request, |mut request| {
            request.fill_acl(&self.acl);
            let send = |request| self.order.call(request, |request| self.link.call(request));
            let reply = self.directories.call(request, send);
            Pending::new(async move {
                yield_once().await;
                reply.await
            })
        })
    }

    fn close(&self) -> Pending<()> {
        let link = self.link.clone();
        let close = move || {
            link.close();
            Pending::ready(Ok(()))
        };
        match self.state() {
            CellState::Connected => self.directories.close(move |_| close()),
            _ => close(),
        }
    }
}

impl Default for MemoryConn {
    fn default() -> Self {
        MemoryConn::new()
    }
}

struct CloseOnDrop(Arc<MemoryLink>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl fmt::Display for MemoryConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ensemble().fmt(f)
    }
}

impl fmt::Debug for MemoryConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryConn")
            .field("ensemble", self.ensemble())
            .field("session", &self.link.state().session)
            .finish_non_exhaustive()
    }
}
