//! Executes one `Request` with `zookeeper-client` for the `ZkConn` driver, and converts the result.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use zookeeper_client as zk;

use super::convert::{self as translate, error};
use crate::model::{
    Children, Error, ErrorKind, MultiOp, MultiReply, Node, Op, Read, ReadReply, Reply, Request,
    ZkPath,
};

/// A reply, and the watcher that the client crate returned with it.
pub(crate) struct Answer {
    pub(crate) reply: Reply,
    pub(crate) watcher: Option<Watcher>,
}

/// A one-shot or recursive watcher of `zookeeper-client`.
pub(crate) enum Watcher {
    Once(zk::OneshotWatcher),
    Tree(zk::PersistentWatcher),
}

impl From<Reply> for Answer {
    fn from(reply: Reply) -> Self {
        Answer { reply, watcher: None }
    }
}

/// Sends `request` at the first poll, and resolves to `convert(reply)`. `watched` says whether the server
/// must set a watch.
///
/// Frequent operations have their own futures, because a shared future would be as large as that of the
/// largest operation.
pub(crate) fn run<T: 'static>(
    client: &Arc<zk::Client>,
    request: Arc<Request>,
    watched: bool,
    convert: impl FnOnce(Result<Answer, Error>) -> T + Send + 'static,
) -> BoxFuture<'static, T> {
    let path = request.path.as_str();
    match &request.op {
        Op::Get(_) if !watched => {
            let answer = client.get_data(path);
            let reply = |(data, stat)| Reply::Node(node(data, &stat), None);
            answer.map(move |answer| convert(reply_to(answer, reply))).boxed()
        }
        Op::Children(_) if !watched => {
            let answer = client.get_children(path);
            let reply = |(names, stat)| Reply::Children(children(names, &stat), None);
            answer.map(move |answer| convert(reply_to(answer, reply))).boxed()
        }
        Op::Exists(_) if !watched => {
            let answer = client.check_stat(path);
            let reply = |stat: Option<_>| Reply::Exists(stat.as_ref().map(translate::stat), None);
            answer.map(move |answer| convert(reply_to(answer, reply))).boxed()
        }
        Op::Set { data, version } => {
            let answer = client.set_data(path, data, expected_version(version.number()));
            let reply = |stat| Reply::Stat(translate::stat(&stat));
            answer.map(move |answer| convert(reply_to(answer, reply))).boxed()
        }
        Op::Delete { version } => {
            let answer = client.delete(path, expected_version(version.number()));
            answer.map(move |answer| convert(reply_to(answer, |()| Reply::Done))).boxed()
        }
        _ => {
            let client = client.clone();
            async move { convert(run_other(&client, request, watched).await) }.boxed()
        }
    }
}

fn reply_to<T>(
    answer: Result<T, zk::Error>,
    reply: impl FnOnce(T) -> Reply,
) -> Result<Answer, Error> {
    answer.map(|answer| reply(answer).into()).map_err(error)
}

async fn run_other(
    client: &zk::Client,
    request: Arc<Request>,
    watched: bool,
) -> Result<Answer, Error> {
    let path = request.path.as_str();
    match &request.op {
        Op::Get(_) if watched => {
            let (data, stat, watcher) = client.get_and_watch_data(path).await.map_err(error)?;
            Ok(with_watch(Reply::Node(node(data, &stat), None), watcher))
        }
        Op::Children(_) if watched => {
            let (names, stat, watcher) =
                client.get_and_watch_children(path).await.map_err(error)?;
            Ok(with_watch(Reply::Children(children(names, &stat), None), watcher))
        }
        Op::Exists(_) if watched => {
            let (stat, watcher) = client.check_and_watch_stat(path).await.map_err(error)?;
            Ok(with_watch(Reply::Exists(stat.as_ref().map(translate::stat), None), watcher))
        }
        Op::Acl => {
            let (acl, stat) = client.get_acl(path).await.map_err(error)?;
            Ok(Reply::Acl(translate::acl_from_crate(&acl), translate::stat(&stat)).into())
        }
        Op::WatchTree => {
            let watcher = client.watch(path, zk::AddWatchMode::PersistentRecursive).await;
            let watcher = Some(Watcher::Tree(watcher.map_err(error)?));
            // The driver replaces this reply by the stream of events.
            Ok(Answer { reply: Reply::Done, watcher })
        }
        Op::Create { data, options } => {
            let acl = translate::acl_to_crate(&options.acl);
            let mode = translate::create_options(options.mode, &acl);
            let (stat, sequence) = client.create(path, data, &mode).await.map_err(error)?;
            let created = if options.mode.is_sequential() {
                parse_server_path(&format!("{path}{sequence}"))?
            } else {
                request.path.clone()
            };
            Ok(Reply::Created(created, translate::stat(&stat)).into())
        }
        Op::SetAcl { acl, version } => {
            let acl = translate::acl_to_crate(acl);
            let stat = client
                .set_acl(path, &acl, expected_version(version.number()))
                .await
                .map_err(error)?;
            Ok(Reply::Stat(translate::stat(&stat)).into())
        }
        Op::Ephemerals => {
            let mut paths = client.list_ephemerals(path).await.map_err(error)?;
            paths.sort_unstable();
            // The server compares text: for /a it also lists /ab.
            let paths: Result<Vec<ZkPath>, Error> =
                paths.iter().map(|path| parse_server_path(path)).collect();
            let mut paths = paths?;
            paths.retain(|found| found.is_in(&request.path));
            Ok(Reply::Paths(paths).into())
        }
        Op::ReadMany(reads) => read_many(client, reads).await,
        Op::Multi(ops) => multi(client, ops).await,
        Op::Lease { czxid, .. } => {
            check(client, path).await.map_err(|err| error(err.into()))?;
            // The driver creates the lease, for the node that exists now.
            if czxid.is_some() {
                return Ok(Reply::Done.into());
            }
            match client.check_stat(path).await.map_err(error)? {
                Some(stat) => Ok(Reply::Stat(translate::stat(&stat)).into()),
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

/// Waits for a commit of the quorum. Later reads of this session show all writes confirmed before.
///
/// ZooKeeper's own `sync` does not involve the quorum if the leader itself serves the session, and
/// a deposed leader still answers it. A multi with one check is a proposal like any write, even if
/// the check fails. So no readable node is needed.
pub(crate) async fn commit(client: &zk::Client, path: &str) -> Result<(), zk::Error> {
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

/// Sends one multi-read. ZooKeeper has no `exists` in it, so the data is read instead. If that is
/// not allowed, the caller must send a single `exists`.
async fn read_many(client: &zk::Client, reads: &[Read]) -> Result<Answer, Error> {
    let mut reader = client.new_multi_reader();
    for read in reads {
        match read {
            Read::Children(path) => reader.add_get_children(path.as_str()),
            read => reader.add_get_data(read.path().as_str()),
        }
        .map_err(error)?;
    }
    let results = reader.commit().await.map_err(error)?;
    let mut replies = Vec::with_capacity(reads.len());
    for (read, result) in reads.iter().zip(results) {
        replies.push(match (read, result) {
            (Read::Exists(_), zk::MultiReadResult::Data { stat, .. }) => {
                Ok(ReadReply::Exists(Some(translate::stat(&stat))))
            }
            (_, zk::MultiReadResult::Data { data, stat }) => Ok(ReadReply::Node(node(data, &stat))),
            (_, zk::MultiReadResult::Children { children }) => {
                Ok(ReadReply::Children(translate::sorted(children)))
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

async fn multi(client: &zk::Client, ops: &[MultiOp]) -> Result<Answer, Error> {
    let mut writer = client.new_multi_writer();
    for (index, op) in ops.iter().enumerate() {
        let at = |err| error(err).with_index(index);
        let path = op.path().as_str();
        match op {
            MultiOp::Create { data, options, .. } => {
                let acl = translate::acl_to_crate(&options.acl);
                let mode = translate::create_options(options.mode, &acl);
                writer.add_create(path, data, &mode).map_err(at)?;
            }
            MultiOp::Set { data, version, .. } => {
                writer.add_set_data(path, data, expected_version(version.number())).map_err(at)?;
            }
            MultiOp::Delete { version, .. } => {
                writer.add_delete(path, expected_version(version.number())).map_err(at)?;
            }
            MultiOp::Check { version, .. } => {
                writer.add_check_version(path, version.number()).map_err(at)?;
            }
        }
    }
    let results = writer.commit().await.map_err(|err| match err {
        zk::MultiWriteError::RequestFailed { source } => error(source),
        zk::MultiWriteError::OperationFailed { index, source } => error(source).with_index(index),
    })?;
    let mut replies = Vec::with_capacity(results.len());
    for result in results {
        replies.push(match result {
            zk::MultiWriteResult::Create { path, stat } => MultiReply::Created {
                path: parse_server_path(&path)?,
                stat: translate::stat_if_present(&stat),
            },
            zk::MultiWriteResult::SetData { stat } => MultiReply::Set(translate::stat(&stat)),
            zk::MultiWriteResult::Delete => MultiReply::Deleted,
            zk::MultiWriteResult::Check => MultiReply::Checked,
            _ => return Err(unexpected("an unknown result in a multi")),
        });
    }
    Ok(Reply::Multi(replies).into())
}

fn with_watch(reply: Reply, watcher: zk::OneshotWatcher) -> Answer {
    Answer { reply, watcher: Some(Watcher::Once(watcher)) }
}

fn node(data: Vec<u8>, stat: &zk::Stat) -> Node {
    Node { data: super::null_data::from_crate(data), stat: translate::stat(stat) }
}

fn children(names: Vec<String>, stat: &zk::Stat) -> Children {
    Children { names: translate::sorted(names), stat: translate::stat(stat) }
}

fn expected_version(version: i32) -> Option<i32> {
    (version != -1).then_some(version)
}

/// Parses a path that the server returned.
fn parse_server_path(path: &str) -> Result<ZkPath, Error> {
    ZkPath::new(path).map_err(|err| unexpected(&err.to_string()))
}

fn unexpected(what: &str) -> Error {
    Error::from(ErrorKind::Unexpected).with_detail(what)
}
