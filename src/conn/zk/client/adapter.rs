//! `ClientHandle`: sends a `Request` through the client crate, and converts the result.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use zookeeper_client as zk;

use super::convert::{self, ConnectError, connect_error, error, is_throttled, undecodable};
use super::null_data;
use super::watchers::{ServerWatch, TreeWatcher, pending_event};
use crate::model::{
    Children, Error, ErrorKind, Identity, MultiOp, MultiReply, Node, Op, Read, ReadReply, Reply,
    Request, Result, Stat, Version, ZkPath,
};
use crate::runtime::backoff::Backoff;

/// A reply, and the watcher that the client crate returned with it.
pub(crate) struct ServerReply {
    pub(crate) reply: Reply,
    pub(crate) watcher: Option<ServerWatch>,
}

impl From<Reply> for ServerReply {
    fn from(reply: Reply) -> Self {
        ServerReply { reply, watcher: None }
    }
}

/// The client of one connection. Clones share it.
#[derive(Clone)]
pub(crate) struct ClientHandle {
    pub(super) client: Arc<zk::Client>,
    /// Whether a tunnel exchanges the placeholder for null data.
    pub(super) has_null_data: bool,
    /// Whether the session should have a tunnel, but cannot. Older servers could then skip a create in a `multi`.
    pub(crate) lacks_tunnel: bool,
}

/// The id and password that a server needs to resume a session.
#[derive(Clone)]
pub(crate) struct ResumeToken(pub(super) zk::SessionInfo);

impl ResumeToken {
    pub(crate) fn session_id(&self) -> i64 {
        self.0.id().0
    }
}

impl ClientHandle {
    pub(crate) fn session_id(&self) -> i64 {
        self.client.session_id().0
    }

    /// Returns the timeout that the server has granted.
    pub(crate) fn session_timeout(&self) -> Duration {
        self.client.session_timeout()
    }

    pub(crate) fn resume_token(&self) -> ResumeToken {
        ResumeToken(self.client.session().clone())
    }

    /// Whether the connection is up. This turns `false` before `Transport::broken` resolves.
    pub(crate) fn is_connected(&self) -> bool {
        matches!(
            self.client.state(),
            zk::SessionState::SyncConnected | zk::SessionState::ConnectedReadOnly
        )
    }

    /// Whether the server is in read-only mode. The session then ends with its connection.
    pub(crate) fn is_read_only(&self) -> bool {
        self.client.session().is_readonly()
    }

    /// Sends `request` at the first poll, and again while it is throttled, until its deadline.
    ///
    /// Later requests can overtake it, so it is only for the connection's own requests.
    pub(crate) async fn send_until_admitted(self, request: Request) -> Result<ServerReply> {
        let watched = request.op.watch_kind().is_some();
        let request = Arc::new(request);
        let mut pauses = Backoff::THROTTLED;
        loop {
            match self.send(request.clone(), watched, |result| result).await {
                Err(err) if is_throttled(&err) && !request.deadline().is_past() => {
                    tokio::time::sleep(pauses.next_delay()).await
                }
                result => return result,
            }
        }
    }

    /// Reads the data of `path` as part of a dial. Returns `None` if the node is missing or unreadable.
    pub(crate) async fn read_if_allowed(
        &self,
        path: &str,
    ) -> Result<Option<Vec<u8>>, ConnectError> {
        match self.client.get_data(path).await {
            Ok((data, _)) => Ok(Some(data)),
            Err(zk::Error::NoNode | zk::Error::NoAuth) => Ok(None),
            Err(err) => Err(connect_error(err)),
        }
    }

    /// Sends one `exists` for each path of `request`, before it returns.
    pub(crate) fn send_stats(
        &self,
        request: &Request,
    ) -> BoxFuture<'static, Vec<Result<Option<Stat>>>> {
        let mut pending = Vec::new();
        for path in request.paths() {
            pending.push(self.client.check_stat(path.as_str()));
        }
        Box::pin(async move {
            let mut stats = Vec::with_capacity(pending.len());
            // Only the last reply may wake this future, or it could overtake a watch event between the replies.
            while let Some(reply) = pending.pop() {
                stats.push(match reply.await {
                    Ok(stat) => Ok(stat.as_ref().map(convert::stat)),
                    Err(err) => Err(convert::for_read(error(err))),
                });
            }
            stats.reverse();
            stats
        })
    }

    /// Sends the `parts` of one `read_many` before it returns, and joins their replies.
    pub(crate) fn send_parts(
        &self,
        parts: Vec<Request>,
    ) -> BoxFuture<'static, Result<ServerReply>> {
        let mut pending = Vec::new();
        for part in parts {
            let watched = false;
            let mut reply = self.send(Arc::new(part), watched, |result| result);
            // The first poll sends the request.
            pending.push(match (&mut reply).now_or_never() {
                Some(result) => std::future::ready(result).boxed(),
                None => reply,
            });
        }
        Box::pin(async move {
            let mut replies = Vec::with_capacity(pending.len());
            // As in `send_stats`, only the last reply may wake this future.
            while let Some(reply) = pending.pop() {
                replies.push(reply.await);
            }
            let mut results = Vec::new();
            for reply in replies.into_iter().rev() {
                let Reply::Many(found) = reply?.reply else {
                    return Err(ErrorKind::Unexpected.into());
                };
                results.extend(found);
            }
            Ok(Reply::Many(results).into())
        })
    }

    /// Sends `request` no later than at the first poll, and resolves to `finish(result)`. `watched` indicates whether
    /// the server must set a watch.
    pub(crate) fn send<T: 'static>(
        &self,
        mut request: Arc<Request>,
        watched: bool,
        finish: impl FnOnce(Result<ServerReply>) -> T + Send + 'static,
    ) -> BoxFuture<'static, T> {
        if self.lacks_tunnel
            && let Op::Multi(ops) = &request.op
            && ops.iter().any(|op| matches!(op, MultiOp::Create { .. }))
        {
            let why = "older servers could lose a create in a multi without a tunnel, and this process cannot connect \
                       to itself on 127.0.0.1; allow loopback connections, or set \"tunnel\": false";
            let err = Error::from(ErrorKind::Unsupported).with_detail(why);
            return async move { finish(Err(err)) }.boxed();
        }
        let is_write = request.op.is_write();
        if self.has_null_data && is_write {
            request = null_data::to_crate(&request);
        }
        run(&self.client, request, watched, move |result| {
            finish(if is_write { result } else { result.map_err(convert::for_read) })
        })
    }
}

/// Sends `request`, and resolves to `finish(result)`.
///
/// Frequent operations have their own futures, because a shared future would be as large as the largest operation
/// needs.
fn run<T: 'static>(
    client: &Arc<zk::Client>,
    request: Arc<Request>,
    watched: bool,
    finish: impl FnOnce(Result<ServerReply>) -> T + Send + 'static,
) -> BoxFuture<'static, T> {
    let path = request.path.as_str();
    match &request.op {
        Op::Get(_) if !watched => {
            let result = client.get_data(path);
            let reply = |(data, stat)| Reply::Node(node(data, &stat), None);
            result.map(move |result| finish(reply_to(result, reply))).boxed()
        }
        Op::Children(_) if !watched => {
            let result = client.get_children(path);
            let reply = |(names, stat)| Reply::Children(children(names, &stat), None);
            result.map(move |result| finish(reply_to(result, reply))).boxed()
        }
        Op::Exists(_) if !watched => {
            let result = client.check_stat(path);
            let reply = |stat: Option<_>| Reply::Exists(stat.as_ref().map(convert::stat), None);
            result.map(move |result| finish(reply_to(result, reply))).boxed()
        }
        Op::Set { data, version } if *version != Version::MINUS_ONE => {
            let result = client.set_data(path, data, Some(version.number()));
            let reply = |stat| Reply::Stat(convert::stat(&stat));
            result.map(move |result| finish(reply_to(result, reply))).boxed()
        }
        Op::Delete { version } if *version != Version::MINUS_ONE => {
            let result = client.delete(path, Some(version.number()));
            result.map(move |result| finish(reply_to(result, |()| Reply::Done))).boxed()
        }
        _ => {
            let client = client.clone();
            async move { finish(run_other(&client, request).await) }.boxed()
        }
    }
}

fn reply_to<T>(
    result: Result<T, zk::Error>,
    reply: impl FnOnce(T) -> Reply,
) -> Result<ServerReply> {
    result.map(|result| reply(result).into()).map_err(error)
}

/// Sends the requests that have no future of their own in `run`. So `get`, `children` and `exists` set a watch here.
async fn run_other(client: &zk::Client, request: Arc<Request>) -> Result<ServerReply> {
    let path = request.path.as_str();
    match &request.op {
        Op::Get(_) => {
            let (data, stat, watcher) = client.get_and_watch_data(path).await.map_err(error)?;
            Ok(with_watch(Reply::Node(node(data, &stat), None), watcher))
        }
        Op::Children(_) => {
            let (names, stat, watcher) =
                client.get_and_watch_children(path).await.map_err(error)?;
            Ok(with_watch(Reply::Children(children(names, &stat), None), watcher))
        }
        Op::Exists(_) => {
            let (stat, watcher) = client.check_and_watch_stat(path).await.map_err(error)?;
            Ok(with_watch(Reply::Exists(stat.as_ref().map(convert::stat), None), watcher))
        }
        Op::Acl => {
            let (acl, stat) = client.get_acl(path).await.map_err(error)?;
            Ok(Reply::Acl(convert::acl_from_crate(&acl), convert::stat(&stat)).into())
        }
        Op::WatchTree => {
            let watcher = client.watch(path, zk::AddWatchMode::PersistentRecursive).await;
            let watcher =
                Some(ServerWatch::Tree(TreeWatcher(watcher.map_err(convert::add_watch_error)?)));
            // The driver replaces this reply with the stream of events.
            Ok(ServerReply { reply: Reply::Done, watcher })
        }
        Op::Create { data, options } => {
            let acl = convert::acl_to_crate(&options.acl);
            let mode = convert::create_options(options.mode, &acl);
            let (stat, sequence) = client.create(path, data, &mode).await.map_err(error)?;
            let created = if options.mode.is_sequential() {
                parse_server_path(&format!("{path}{sequence}"))?
            } else {
                request.path.clone()
            };
            Ok(Reply::Created(created, convert::stat(&stat)).into())
        }
        Op::SetAcl { acl, version } => {
            let acl = convert::acl_to_crate(acl);
            let stat = client.set_acl(path, &acl, Some(version.number())).await.map_err(error)?;
            Ok(Reply::Stat(convert::stat(&stat)).into())
        }
        Op::Ephemerals => {
            let mut paths = client.list_ephemerals(path).await.map_err(error)?;
            paths.sort_unstable();
            let parsed = paths.iter().map(|path| parse_server_path(path));
            let mut paths = parsed.collect::<Result<Vec<_>>>()?;
            // The server compares text: for /a it also lists /ab.
            paths.retain(|found| found.is_in(&request.path));
            Ok(Reply::Paths(paths).into())
        }
        Op::WhoAmI => {
            let users = client.list_auth_users().await.map_err(error)?;
            let mut all: Vec<_> =
                users.iter().map(|it| Identity::new(it.scheme(), it.user())).collect();
            all.sort_unstable();
            Ok(Reply::Identities(all).into())
        }
        Op::ReadMany(reads) => match &reads[..] {
            [read] => read_one(client, read).await,
            reads => read_many(client, reads).await,
        },
        Op::Multi(ops) => Ok(Reply::Multi(multi(client, ops).await?).into()),
        Op::Set { data, version } => {
            let path = request.path.clone();
            as_multi(client, MultiOp::Set { path, data: data.clone(), version: *version }).await
        }
        Op::Delete { version } => {
            let path = request.path.clone();
            as_multi(client, MultiOp::Delete { path, version: *version }).await
        }
        Op::Lease { czxid, .. } => {
            check(client, path).await.map_err(|err| error(err.into()))?;
            // The driver creates the lease, for the node that exists now.
            if czxid.is_some() {
                return Ok(Reply::Done.into());
            }
            match client.check_stat(path).await.map_err(error)? {
                Some(stat) => Ok(Reply::Stat(convert::stat(&stat)).into()),
                None => Err(ErrorKind::NoNode.into()),
            }
        }
        Op::Sync => {
            commit(client, path).await.map_err(error)?;
            Ok(Reply::Done.into())
        }
        op => Err(Error::from(ErrorKind::Unsupported).with_detail(op.name())),
    }
}

/// Waits for a quorum commit. Later reads of this session show all writes that were acknowledged before.
///
/// ZooKeeper's own `sync` does not involve the quorum if the leader itself serves the session, and
/// a deposed leader still replies to it. A multi with one check is a proposal like any write, even if
/// the check fails. So no readable node is needed.
///
/// The read port of a gateway rejects proposals, so it gets a plain `sync`.
pub(super) async fn commit(client: &zk::Client, path: &str) -> Result<(), zk::Error> {
    if zkcells_wire::rules::is_gateway_session(client.session_id().0) {
        return client.sync(path).await;
    }
    match check(client, path).await {
        Ok(()) | Err(zk::MultiWriteError::OperationFailed { .. }) => Ok(()),
        Err(zk::MultiWriteError::RequestFailed { source }) => Err(source),
    }
}

/// Checks in a transaction that a node exists.
async fn check(client: &zk::Client, path: &str) -> Result<(), zk::MultiWriteError> {
    let mut writer = client.new_multi_writer();
    writer.add_check_version(path, -1)?;
    writer.commit().await.map(drop)
}

/// Sends a plain read in place of a multi-read of one node, because not all proxies know multi-reads.
async fn read_one(client: &zk::Client, read: &Read) -> Result<ServerReply> {
    let path = read.path().as_str();
    let result = match read {
        Read::Get(_) => {
            client.get_data(path).await.map(|(data, stat)| ReadReply::Node(node(data, &stat)))
        }
        Read::Children(_) => {
            client.list_children(path).await.map(convert::sorted).map(ReadReply::Children)
        }
        Read::Exists(_) => {
            let found = client.check_stat(path).await;
            found.map(|stat| ReadReply::Exists(stat.as_ref().map(convert::stat)))
        }
    };
    let result = match result.map_err(error) {
        Err(err) if !matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => {
            return Err(err);
        }
        result => result.map_err(|err| err.with_op(read.name()).at(read.path())),
    };
    Ok(Reply::Many(vec![result]).into())
}

/// Sends one multi-read. ZooKeeper has no `exists` in it, so the data is read instead. If that is
/// not allowed, the caller must send a single `exists`.
async fn read_many(client: &zk::Client, reads: &[Read]) -> Result<ServerReply> {
    let mut reader = client.new_multi_reader();
    for read in reads {
        match read {
            Read::Children(path) => reader.add_get_children(path.as_str()),
            read => reader.add_get_data(read.path().as_str()),
        }
        .map_err(error)?;
    }
    let results = reader.commit().await.map_err(|err| match err {
        zk::Error::BadArguments(_) => Error::multi_read_limit(),
        err => error(err),
    })?;
    check_count(results.len(), reads.len())?;
    let mut replies = Vec::with_capacity(reads.len());
    for (read, result) in reads.iter().zip(results) {
        replies.push(match (read, result) {
            (Read::Exists(_), zk::MultiReadResult::Data { data, stat }) => {
                Ok(ReadReply::Exists(Some(node(data, &stat).stat)))
            }
            (_, zk::MultiReadResult::Data { data, stat }) => Ok(ReadReply::Node(node(data, &stat))),
            (_, zk::MultiReadResult::Children { children }) => {
                Ok(ReadReply::Children(convert::sorted(children)))
            }
            (Read::Exists(_), zk::MultiReadResult::Error { err: zk::Error::NoNode }) => {
                Ok(ReadReply::Exists(None))
            }
            (read, zk::MultiReadResult::Error { err }) => match error(err) {
                err if err.kind() == ErrorKind::ConnectionLoss => return Err(err),
                err => Err(err.with_op(read.name()).at(read.path())),
            },
            (read, _) => Err(Error::new(read.name(), read.path(), ErrorKind::Unexpected)),
        });
    }
    Ok(Reply::Many(replies).into())
}

/// Sends a single set or delete as a transaction.
async fn as_multi(client: &zk::Client, op: MultiOp) -> Result<ServerReply> {
    match multi(client, &[op]).await.map_err(|err| err.at_index(None))?.pop() {
        Some(MultiReply::Set(stat)) => Ok(Reply::Stat(stat).into()),
        _ => Ok(Reply::Done.into()),
    }
}

/// Sends a transaction.
///
/// A node's version can wrap around to -1, but in a request -1 means any version. So such an operation becomes two: an
/// unconditional set, and then a check or delete that expects version 0.
async fn multi(client: &zk::Client, ops: &[MultiOp]) -> Result<Vec<MultiReply>> {
    // The positions of the added operations among those that are sent, in ascending order.
    let mut added = Vec::new();
    // For each operation that is sent, its index in `ops`.
    let mut origins = Vec::with_capacity(ops.len());
    let mut writer = client.new_multi_writer();
    for (index, op) in ops.iter().enumerate() {
        let at = |err| error(err).with_index(index);
        let path = op.path().as_str();
        origins.push(index);
        match op {
            MultiOp::Set { data, version: Version::MINUS_ONE, .. } => {
                writer.add_set_data(path, data, None).map_err(at)?;
                writer.add_check_version(path, 0).map_err(at)?;
                added.push(origins.len());
                origins.push(index);
            }
            MultiOp::Delete { version: Version::MINUS_ONE, .. } => {
                writer.add_set_data(path, &[], None).map_err(at)?;
                writer.add_delete(path, Some(0)).map_err(at)?;
                added.push(origins.len() - 1);
                origins.push(index);
            }
            MultiOp::Create { data, options, .. } => {
                let acl = convert::acl_to_crate(&options.acl);
                let mode = convert::create_options(options.mode, &acl);
                writer.add_create(path, data, &mode).map_err(at)?;
            }
            MultiOp::Set { data, version, .. } => {
                writer.add_set_data(path, data, Some(version.number())).map_err(at)?;
            }
            MultiOp::Delete { version, .. } => {
                writer.add_delete(path, Some(version.number())).map_err(at)?;
            }
            MultiOp::Check { version, .. } => {
                writer.add_check_version(path, version.number()).map_err(at)?;
            }
        }
    }
    let results = match writer.commit().await {
        Ok(results) => results,
        Err(zk::MultiWriteError::RequestFailed { source }) => return Err(error(source)),
        Err(zk::MultiWriteError::OperationFailed { index, source }) => {
            let index = origins.get(index).copied().unwrap_or(index);
            // That is how a follower refuses the ephemeral node of a local session. A session that has really
            // expired cannot commit a check either.
            let is_local_session = source == zk::Error::SessionExpired
                && ops.get(index).is_some_and(MultiOp::creates_ephemeral)
                && matches!(
                    check(client, "/").await.map_err(zk::Error::from),
                    Ok(()) | Err(zk::Error::NoAuth)
                );
            let err =
                if is_local_session { Error::ephemeral_on_local_session() } else { error(source) };
            return Err(err.with_index(index));
        }
    };
    check_count(results.len(), origins.len())?;
    let mut replies = Vec::with_capacity(results.len());
    for (position, result) in results.into_iter().enumerate() {
        if added.binary_search(&position).is_ok() {
            continue;
        }
        replies.push(match result {
            zk::MultiWriteResult::Create { path, stat } => MultiReply::Created {
                path: parse_server_path(&path)?,
                stat: convert::stat_if_present(&stat),
            },
            zk::MultiWriteResult::SetData { stat } => MultiReply::Set(convert::stat(&stat)),
            zk::MultiWriteResult::Delete => MultiReply::Deleted,
            zk::MultiWriteResult::Check => MultiReply::Checked,
            _ => return Err(undecodable("it has an unknown result")),
        });
    }
    Ok(replies)
}

fn with_watch(reply: Reply, watcher: zk::OneshotWatcher) -> ServerReply {
    ServerReply { reply, watcher: Some(ServerWatch::Once(pending_event(watcher))) }
}

fn node(data: Vec<u8>, stat: &zk::Stat) -> Node {
    null_data::from_crate(data, convert::stat(stat))
}

fn children(names: Vec<String>, stat: &zk::Stat) -> Children {
    Children { names: convert::sorted(names), stat: convert::stat(stat) }
}

/// Parses a path that the server returned.
fn parse_server_path(path: &str) -> Result<ZkPath> {
    ZkPath::new(path).map_err(|err| undecodable(&err.to_string()))
}

/// Fails unless a reply has one result for each operation. A follower that skips operations leaves out their results.
fn check_count(results: usize, operations: usize) -> Result<()> {
    if results == operations {
        return Ok(());
    }
    Err(undecodable(&format!("it has {results} of {operations} results")))
}
