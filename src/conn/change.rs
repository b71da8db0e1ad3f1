//! Updates a node that several clients write: read, compute, compare-and-set, and retry on conflict.

use std::future::Future;

use bytes::Bytes;

use crate::conn::{Conn, receipt};
use crate::model::{
    BindingPin, BoxError, CreateOptions, DEFAULT_TIMEOUT, DirectoryIntent, Error, ErrorKind,
    IntoPath, LeaveWatch, Mode, Moment, Node, Op, Reply, Request, Result, Stat, Version, ZkPath,
};
use crate::runtime::backoff;

/// The result of [`retry_change`](crate::ConnExt::retry_change).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Changed {
    /// The node was missing, and was created.
    Created(Node),
    /// The node has new data.
    Set(Node),
    /// Nothing was written. `None` if the node does not exist.
    Unchanged(Option<Node>),
}

impl Changed {
    /// Returns the node after the change; `None` if it does not exist.
    pub fn into_node(self) -> Option<Node> {
        match self {
            Changed::Created(node) | Changed::Set(node) => Some(node),
            Changed::Unchanged(node) => node,
        }
    }

    /// Whether something was written.
    pub fn is_written(&self) -> bool {
        !matches!(self, Changed::Unchanged(_))
    }
}

/// How [`retry_change`](crate::ConnExt::retry_change) writes.
///
/// A [`Mode`] or [`CreateOptions`] converts to it, and is used to create the node.
#[derive(Clone, Debug, Default)]
pub struct ChangeOptions {
    create: CreateOptions,
    is_exactly_once: bool,
    is_synced: bool,
}

impl ChangeOptions {
    /// States that the caller has synced for this call, so that the first read is current.
    pub(crate) fn after_sync(mut self) -> Self {
        self.is_synced = true;
        self
    }

    /// Applies the change exactly once, even after a lost reply or a session expiry.
    ///
    /// The write then also creates a child of the node, the *receipt*, which shows whether it was applied. The receipt
    /// is deleted in the background, so other clients see it for a moment. If the process exits without
    /// [closing](Conn::close) its connection, the receipt can stay behind, so every 256th change deletes the receipts
    /// that are a day old.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::change::ChangeOptions;
    /// use zkcells::{ConnExt, MemoryConn, Mode, fault::OpKind};
    /// let conn = MemoryConn::new();
    /// conn.create("/visits", "x", Mode::Persistent).await?;
    /// conn.swallow_reply(OpKind::Write);
    /// conn.retry_change("/visits", ChangeOptions::default().exactly_once(), |node| {
    ///     Ok(Some("x".repeat(node.map_or(0, |node| node.data.len()) + 1)))
    /// })
    /// .await?;
    /// assert_eq!(conn.get("/visits").await?.data, "xx");
    /// # Ok(()) }
    /// ```
    ///
    /// The mode must be `Persistent`. Do not use this on an existing container, which servers delete after its last
    /// child. Writers need the permissions `CREATE` and `DELETE` on the node.
    ///
    /// # Limits
    ///
    /// - The outcome can still be unknown if no server is reachable for a minute, or by the
    ///   [deadline](crate::Call::within).
    /// - It can also be unknown if the node cannot have a receipt, because it is ephemeral or its ACL denies `CREATE`.
    /// - If another client deletes the node together with its receipt during the call, the change can be applied again.
    #[must_use]
    pub fn exactly_once(mut self) -> Self {
        self.is_exactly_once = true;
        self
    }
}

impl From<CreateOptions> for ChangeOptions {
    fn from(create: CreateOptions) -> Self {
        ChangeOptions { create, ..ChangeOptions::default() }
    }
}

impl From<&CreateOptions> for ChangeOptions {
    fn from(create: &CreateOptions) -> Self {
        create.clone().into()
    }
}

impl From<Mode> for ChangeOptions {
    fn from(mode: Mode) -> Self {
        CreateOptions::from(mode).into()
    }
}

/// `ConnExt::retry_change` for recipes, whose closures need not be `Send`.
pub(crate) fn retry_change<D: Into<Bytes>>(
    conn: &dyn Conn,
    path: impl IntoPath,
    options: impl Into<ChangeOptions>,
    compute: impl FnMut(Option<&Node>) -> Result<Option<D>, BoxError>,
) -> impl Future<Output = Result<Changed>> {
    change(conn, path.into_path(), options.into(), None, compute)
}

/// `retry_change` for any type of connection, which the method of `ConnExt` needs.
pub(super) async fn change<C: Conn + ?Sized, D: Into<Bytes>>(
    conn: &C,
    path: Result<ZkPath>,
    options: ChangeOptions,
    limit: Option<Moment>,
    mut compute: impl FnMut(Option<&Node>) -> Result<Option<D>, BoxError>,
) -> Result<Changed> {
    let retry_until = limit.unwrap_or_else(|| Moment::after(DEFAULT_TIMEOUT));
    let path = path.map_err(|err| err.with_op(OPERATION))?;
    options.create.mode.check_for_existing(OPERATION, &path)?;
    if options.is_exactly_once && options.create.mode != Mode::Persistent {
        let why = "only a persistent node can have a receipt; leave out exactly_once";
        return Err(Error::new(OPERATION, &path, ErrorKind::BadArguments).with_detail(why));
    }
    let pin = BindingPin::default();
    let mut is_current = options.is_synced;
    let mut attempt = ChangeAttempt { conn, path, options, retry_until, limit, pin, conflicts: 0 };
    let mut old = attempt.get().await?;
    loop {
        let computed: Result<Option<Bytes>> = match compute(old.as_ref()) {
            Ok(data) => Ok(data.map(Into::into)),
            Err(err) => Err(Error::of_caller(OPERATION, &attempt.path, err)),
        };
        let data = match computed {
            Ok(Some(data)) if old.as_ref().is_none_or(|old| old.data != data) => data,
            // No write confirms this result, and a follower may have shown an old node.
            no_write => {
                if !std::mem::replace(&mut is_current, true) {
                    let read = std::mem::replace(&mut old, attempt.sync_and_get().await?);
                    if read != old {
                        continue;
                    }
                }
                return no_write.map(|_| Changed::Unchanged(old));
            }
        };
        let done = match old {
            Some(old) => attempt.set(data, old.stat).await?,
            None => attempt.create(data).await?,
        };
        if let Some(change) = done {
            return Ok(change);
        }
        // The leader has reported the conflict, so the server has caught up as after a sync.
        is_current = true;
        attempt.conflicts += 1;
        attempt.pause().await?;
        old = attempt.get().await?;
    }
}

const OPERATION: &str = "retry_change";

/// The state of one `retry_change` call across its retries.
struct ChangeAttempt<'a, C: ?Sized> {
    conn: &'a C,
    path: ZkPath,
    options: ChangeOptions,
    /// When to stop trying again.
    retry_until: Moment,
    /// The caller's deadline, which each request gets.
    limit: Option<Moment>,
    /// Keeps all requests in one cell and root, even if the configuration is reloaded.
    pin: BindingPin,
    /// How many tries have failed because of other writers.
    conflicts: u32,
}

impl<C: Conn + ?Sized> ChangeAttempt<'_, C> {
    async fn get(&self) -> Result<Option<Node>> {
        match self.call(Op::Get(LeaveWatch::No)).await {
            Ok(Reply::Node(node, _)) => Ok(Some(node)),
            Err(err) if err.kind() == ErrorKind::NoNode => Ok(None),
            other => Err(self.error(other)),
        }
    }

    async fn sync_and_get(&self) -> Result<Option<Node>> {
        // The caller may rely on a node that it would otherwise have created.
        let sync =
            self.request(Op::Sync).with(|new| new.ownership.directory = DirectoryIntent::Keep);
        self.conn.call(sync).await.map_err(|err| err.with_op(OPERATION))?;
        self.get().await
    }

    /// Creates the node; `None` if another client was faster.
    async fn create(&self, data: Bytes) -> Result<Option<Changed>> {
        let options = &self.options.create;
        if self.options.is_exactly_once {
            let created = receipt::create_once(
                self.conn,
                &self.path,
                data.clone(),
                options,
                self.limit,
                &self.pin,
            );
            match created.await {
                Ok(Some(stat)) => return Ok(Some(Changed::Created(Node { data, stat }))),
                // The ACL forbids a receipt, so the node is created without one.
                Ok(None) => {}
                Err(err) if err.kind() == ErrorKind::NodeExists => return Ok(None),
                Err(err) => return Err(self.error(Err(err))),
            }
        }
        let op = Op::Create { data: data.clone(), options: options.clone() };
        match self.call(op).await {
            Ok(Reply::Created(_, stat)) => Ok(Some(Changed::Created(Node { data, stat }))),
            Err(err) if err.kind() == ErrorKind::NodeExists => Ok(None),
            other => Err(self.error(other)),
        }
    }

    /// Sets the data; `None` if another client was faster.
    async fn set(&self, data: Bytes, old: Stat) -> Result<Option<Changed>> {
        let written = if self.options.is_exactly_once {
            let acl = &self.options.create.acl;
            let set = receipt::set_once(
                self.conn,
                &self.path,
                data.clone(),
                &old,
                acl,
                self.limit,
                &self.pin,
            );
            set.await.map(Reply::Stat)
        } else {
            self.call(Op::Set { data: data.clone(), version: Version::Exact(old.version) }).await
        };
        match written {
            Ok(Reply::Stat(stat)) => Ok(Some(Changed::Set(Node { data, stat }))),
            Err(err) if matches!(err.kind(), ErrorKind::BadVersion | ErrorKind::NoNode) => Ok(None),
            other => Err(self.error(other)),
        }
    }

    async fn call(&self, op: Op) -> Result<Reply> {
        self.conn.call(self.request(op)).await
    }

    fn request(&self, op: Op) -> Request {
        let request = Request::new(op, self.path.clone()).with_chosen_deadline(self.limit);
        request.reorderable().pinned(&self.pin)
    }

    fn error(&self, reply: Result<Reply>) -> Error {
        match reply {
            // Conflicts can use up the time of a request only if it shares the caller's deadline.
            Err(err)
                if err.kind() == ErrorKind::NotSent
                    && self.limit.is_some()
                    && self.is_out_of_time() =>
            {
                self.contended()
            }
            // Reads and sets handle a missing node, so this was a create.
            Err(err) if err.kind() == ErrorKind::NoNode && err.detail().is_none() => err
                .with_op(OPERATION)
                .with_detail("its parent is missing; create that with tree::create_all, and protect it like this node"),
            Err(err) => err.with_op(OPERATION),
            Ok(_) => Error::unexpected_reply(OPERATION, &self.path),
        }
    }

    /// Waits after repeated conflicts, so that other clients can finish.
    async fn pause(&self) -> Result<()> {
        backoff::after_conflicts(self.conflicts, self.retry_until.remaining()).await;
        if self.is_out_of_time() { Err(self.contended()) } else { Ok(()) }
    }

    fn is_out_of_time(&self) -> bool {
        self.conflicts > 0 && self.retry_until.is_past()
    }

    fn contended(&self) -> Error {
        let why = format!(
            "other tasks or clients changed it on each of {} tries; \
             tasks can share a mutex, and processes can take a Lock",
            self.conflicts
        );
        Error::new(OPERATION, &self.path, ErrorKind::Contended).with_detail(why)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;
    use crate::conn::{ConnExt, MemoryConn};
    use crate::model::fault::OpKind;
    use crate::model::{Acl, Perms};
    use crate::spy::Spy;

    type Never = Result<Option<&'static str>, BoxError>;

    fn file() -> CreateOptions {
        CreateOptions::default().with_acl(vec![Acl::world(crate::model::PERM_FILE)])
    }

    #[tokio::test]
    async fn a_missing_node_is_created_with_the_options() {
        let conn = MemoryConn::new();
        let change = retry_change(&conn, "/n", file(), |old| {
            // In Vitess, the stat was not nil here.
            assert_eq!(old, None);
            Ok(Some("new"))
        })
        .await
        .unwrap();
        let Changed::Created(node) = change else { panic!("{change:?}") };
        assert_eq!(node, conn.get("/n").await.unwrap());
        assert_eq!(conn.acl("/n").await.unwrap().0, file().acl);
    }

    #[tokio::test]
    async fn an_existing_node_keeps_its_acl() {
        let conn = MemoryConn::new();
        conn.create("/n", "old", Mode::Persistent).await.unwrap();
        let change = retry_change(&conn, "/n", file(), |old| {
            let old = old.unwrap();
            assert_eq!((&old.data[..], old.stat.version), (&b"old"[..], 0));
            Ok(Some("new"))
        })
        .await
        .unwrap();
        assert!(change.is_written());
        let Changed::Set(node) = change else { panic!("{change:?}") };
        assert_eq!((node.data.as_ref(), node.stat.version), (&b"new"[..], 1));
        assert_eq!(conn.acl("/n").await.unwrap().0, Acl::open());
    }

    #[tokio::test]
    async fn unchanged_data_is_not_written() {
        let conn = MemoryConn::new();
        conn.create("/n", "old", Mode::Persistent).await.unwrap();
        let spy = Spy::new(conn);
        let change = retry_change(&spy, "/n", file(), |_| Ok(Some("old"))).await.unwrap();
        assert!(!change.is_written());
        assert_eq!(change.into_node().unwrap().stat.version, 0);
        assert_eq!(spy.take(), ["get /n", "sync /n", "get /n"]);
    }

    #[tokio::test]
    async fn none_writes_nothing() {
        let spy = Spy::new(MemoryConn::new());
        let change = retry_change(&spy, "/n", file(), |_| -> Never { Ok(None) }).await.unwrap();
        assert_eq!(change, Changed::Unchanged(None));
        assert_eq!(spy.take(), ["get /n", "sync /n", "get /n"]);
    }

    #[tokio::test]
    async fn a_conflict_on_create_computes_again() {
        let mut first = true;
        let spy = Spy::meddling(MemoryConn::new(), move |request, other| {
            if matches!(request.op, Op::Create { .. }) && std::mem::take(&mut first) {
                drop(other.create("/n", "theirs", Mode::Persistent).start());
            }
            None
        });
        let change = retry_change(&spy, "/n", file(), |old| {
            let theirs = old.map_or(0, |node| node.data.len());
            Ok(Some(format!("after {theirs}")))
        })
        .await
        .unwrap();
        assert_eq!(change.into_node().unwrap().data, "after 6");
        assert_eq!(spy.take(), ["get /n", "create /n", "get /n", "set /n"]);
    }

    #[tokio::test]
    async fn a_conflict_on_set_due_to_a_change_computes_again() {
        let conn = MemoryConn::new();
        conn.create("/n", "old", Mode::Persistent).await.unwrap();
        let mut first = true;
        let spy = Spy::meddling(conn, move |request, other| {
            if matches!(request.op, Op::Set { .. }) && std::mem::take(&mut first) {
                drop(other.set("/n", "theirs", Version::Any).start());
            }
            None
        });
        let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let log = seen.clone();
        let change = retry_change(&spy, "/n", file(), move |old| {
            log.lock().push(old.unwrap().data.clone());
            Ok(Some("ours"))
        })
        .await
        .unwrap();
        assert_eq!(change.into_node().unwrap().stat.version, 2);
        assert_eq!(*seen.lock(), ["old", "theirs"]);
    }

    #[tokio::test]
    async fn a_conflict_on_set_due_to_a_delete_creates_with_the_options() {
        let conn = MemoryConn::new();
        conn.create("/n", "old", Mode::Persistent).await.unwrap();
        let mut first = true;
        let spy = Spy::meddling(conn, move |request, other| {
            if matches!(request.op, Op::Set { .. }) && std::mem::take(&mut first) {
                drop(other.delete("/n", Version::Any).start());
            }
            None
        });
        let change = retry_change(&spy, "/n", file(), |old| {
            Ok(Some(if old.is_some() { "first" } else { "second" }))
        })
        .await
        .unwrap();
        let Changed::Created(node) = change else { panic!("{change:?}") };
        assert_eq!(node.data, "second");
        assert_eq!(spy.acl("/n").await.unwrap().0, file().acl);
    }

    #[tokio::test]
    async fn an_error_of_the_callback_is_returned_and_nothing_is_written() {
        let spy = Spy::new(MemoryConn::new());
        let refused = spy.retry_change("/n", file(), |_| -> Never { Err(std::fmt::Error)? });
        let err = refused.await.unwrap_err();
        assert_eq!(err.to_string(), "retry_change /n: aborted by the caller");
        assert!(std::error::Error::source(&err).unwrap().is::<std::fmt::Error>());
        assert_eq!(spy.take(), ["get /n", "sync /n", "get /n"]);
        let own = Error::new("check", "/n", ErrorKind::BadData);
        let refused = spy.retry_change("/n", file(), |_| -> Never { Err(own.clone())? });
        assert_eq!(refused.await.unwrap_err().to_string(), own.to_string());
    }

    async fn with_permissions(perms: Perms) -> (MemoryConn, Arc<AtomicUsize>) {
        let conn = MemoryConn::new();
        let options = CreateOptions::default().with_acl(vec![Acl::world(perms)]);
        conn.create("/n", "old", options).await.unwrap();
        (conn, Arc::default())
    }

    #[tokio::test]
    async fn without_read_permission_the_callback_is_not_called() {
        let (conn, calls) = with_permissions(Perms::WRITE | Perms::CREATE).await;
        let err = retry_change(&conn, "/n", file(), |_| -> Never {
            calls.fetch_add(1, Ordering::Relaxed);
            Ok(Some("new"))
        })
        .await
        .unwrap_err();
        assert_eq!((err.kind(), calls.load(Ordering::Relaxed)), (ErrorKind::NoAuth, 0));
    }

    #[tokio::test]
    async fn without_write_permission_the_callback_is_called_once() {
        let (conn, calls) = with_permissions(Perms::READ).await;
        for path in ["/n", "/n/child"] {
            let err = retry_change(&conn, path, file(), |_| -> Never {
                calls.fetch_add(1, Ordering::Relaxed);
                Ok(Some("new"))
            })
            .await
            .unwrap_err();
            assert_eq!((err.kind(), err.path()), (ErrorKind::NoAuth, path));
        }
        assert_eq!(calls.load(Ordering::Relaxed), 2);
        assert_eq!(conn.get("/n").await.unwrap().data, "old");
    }

    #[tokio::test]
    async fn a_missing_parent_is_an_error() {
        let conn = MemoryConn::new();
        let err =
            retry_change(&conn, "/a/b", file(), |_| -> Never { Ok(Some("x")) }).await.unwrap_err();
        assert_eq!((err.kind(), err.op(), err.path()), (ErrorKind::NoNode, "retry_change", "/a/b"));
        assert!(err.to_string().contains("its parent is missing"), "{err}");
    }

    #[tokio::test]
    async fn an_unknown_outcome_is_not_tried_again() {
        let spy = Spy::meddling(MemoryConn::new(), |request, _| {
            let write = request.op.is_write();
            write.then(|| request.error(ErrorKind::OutcomeUnknown))
        });
        let err =
            retry_change(&spy, "/n", file(), |_| -> Never { Ok(Some("x")) }).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::OutcomeUnknown);
        assert_eq!(spy.take(), ["get /n", "create /n"]);
    }

    async fn append_once(conn: &dyn Conn) -> Result<Changed> {
        retry_change(conn, "/n", ChangeOptions::default().exactly_once(), |old| {
            Ok(Some([old.map_or(&[][..], |node| &node.data[..]), b"x"].concat()))
        })
        .await
    }

    #[tokio::test]
    async fn exactly_once_creates_and_sets_once_and_leaves_no_child() {
        for fault in [MemoryConn::swallow_reply, MemoryConn::drop_request] {
            let conn = MemoryConn::new();
            for expected in ["x", "xx"] {
                fault(&conn, OpKind::Multi);
                let Node { data, stat } = append_once(&conn).await.unwrap().into_node().unwrap();
                let stored = conn.get("/n").await.unwrap();
                assert!(data == expected && stored.data == expected);
                let key = |stat: Stat| (stat.czxid, stat.mzxid, stat.version, stat.data_length);
                assert_eq!(key(stat), key(stored.stat));
                assert_eq!(stored.stat.num_children, 0);
            }
            assert_eq!(conn.fault_counts().swallowed + conn.fault_counts().dropped, 2);
        }
    }

    #[tokio::test]
    async fn exactly_once_does_not_take_the_same_data_of_another_client_for_its_own() {
        for nodes in ["{}", r#"{"/n": ""}"#] {
            let conn = crate::MemoryEnsemble::from_json(nodes).unwrap().connect();
            let mut first = true;
            let spy = Spy::meddling(conn, move |request, other| {
                (request.op.is_write() && std::mem::take(&mut first)).then(|| {
                    drop(other.set("/n", "x", Version::Any).start());
                    drop(other.create("/n", "x", Mode::Persistent).start());
                    request.error(ErrorKind::OutcomeUnknown)
                })
            });
            assert_eq!(append_once(&spy).await.unwrap().into_node().unwrap().data, "xx");
        }
    }

    #[tokio::test]
    async fn exactly_once_refuses_a_node_that_its_receipt_would_end() {
        let options = ChangeOptions::from(Mode::Container).exactly_once();
        let conn = MemoryConn::new();
        let change = retry_change(&conn, "/n", options, |_| -> Never { Ok(Some("x")) });
        assert_eq!(change.await.unwrap_err().kind(), ErrorKind::BadArguments);
    }

    #[tokio::test(start_paused = true)]
    async fn exactly_once_gives_up_at_its_deadline() {
        let spy = Spy::meddling(MemoryConn::new(), |request, _| {
            request.op.is_write().then(|| request.error(ErrorKind::OutcomeUnknown))
        });
        let start = tokio::time::Instant::now();
        let options = ChangeOptions::default().exactly_once();
        let deadline = Moment::after(Duration::from_secs(3));
        let change = spy.retry_change("/n", options, |_| Ok(Some("x"))).within(deadline);
        assert_eq!(change.await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
        assert!(start.elapsed() < Duration::from_secs(4));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_changes_on_every_try_is_contended() {
        let conn = MemoryConn::new();
        conn.create("/n", "old", Mode::Persistent).await.unwrap();
        let mut turn = 0;
        let spy = Spy::meddling(conn, move |request, other| {
            if matches!(request.op, Op::Set { .. }) {
                turn += 1;
                drop(other.set("/n", format!("{turn}"), Version::Any).start());
            }
            None
        });
        let deadline = Moment::after(Duration::from_millis(500));
        let err = spy
            .retry_change("/n", file(), |_| Ok(Some("ours")))
            .within(deadline)
            .await
            .unwrap_err();
        assert_eq!((err.kind(), err.path()), (ErrorKind::Contended, "/n"), "{err}");
        assert!(err.detail().unwrap().contains("other tasks or clients changed it"), "{err}");
        assert!(err.detail().unwrap().contains("share a mutex"), "{err}");
        assert!(spy.count("set") < 200, "tried {} times", spy.count("set"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_after_a_conflict_is_not_contention() {
        let conn = MemoryConn::new();
        let other = conn.ensemble().connect();
        let change = retry_change(&conn, "/n", Mode::Persistent, |old| {
            if old.is_none() {
                drop(other.create("/n", "theirs", Mode::Persistent).start());
            } else {
                conn.lose_connection();
            }
            Ok(Some("ours"))
        });
        assert_eq!(change.await.unwrap_err().kind(), ErrorKind::NotSent);
    }

    #[tokio::test]
    async fn sequential_modes_are_rejected() {
        let spy = Spy::new(MemoryConn::new());
        let mode = Mode::PersistentSequential;
        let err = retry_change(&spy, "/n", mode, |_| -> Never { Ok(Some("x")) }).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadArguments);
        assert_eq!(spy.take(), [""; 0]);
    }

    #[tokio::test]
    async fn many_concurrent_writers_lose_no_update() {
        let ensemble = MemoryConn::new().ensemble().clone();
        let writers = (0..8).map(|_| {
            let conn = ensemble.connect();
            tokio::spawn(async move {
                for _ in 0..25 {
                    retry_change(&conn, "/count", Mode::Persistent, |old| {
                        let text = old
                            .map_or("0".into(), |n| String::from_utf8_lossy(&n.data).into_owned());
                        let count: u32 = text.parse().unwrap();
                        Ok(Some((count + 1).to_string()))
                    })
                    .await
                    .unwrap();
                    tokio::task::yield_now().await;
                }
            })
        });
        for writer in writers.collect::<Vec<_>>() {
            writer.await.unwrap();
        }
        assert_eq!(ensemble.connect().get("/count").await.unwrap().data, "200");
    }
}
