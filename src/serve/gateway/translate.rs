//! Converts between ZooKeeper's wire messages and the library's `Op` and `Reply`, for the gateway.
//!
//! `call` converts a request, `response` a reply, and `code` an error. `Prefix` maps the paths.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, ErrorKind};
use crate::node::{self, CreateOptions, Mode, Stat, Version};
use crate::path::ZkPath;
use crate::request::{LeaveWatch, MultiOp, MultiReply, Op, Read, ReadReply, Reply};
use crate::wire::watches::Kinds;
use crate::wire::{Acl, ErrorCode, MultiResult, OpCode, Request, Response};

/// The longest time to live: servers store it in five bytes.
const MAX_TTL_MILLIS: i64 = (1 << 40) - 1;

/// The part of the tree that clients of one port see as their root: empty for the whole tree.
#[derive(Clone, Debug)]
pub(super) struct Prefix(pub(super) Arc<str>);

impl Prefix {
    /// Converts a client's path to a path in the whole tree.
    pub(super) fn full(&self, path: &str) -> String {
        match path {
            "" | "/" if self.0.is_empty() => "/".into(),
            "" | "/" => self.0.to_string(),
            path => format!("{}{path}", self.0),
        }
    }

    /// Converts a path in the whole tree to the client's path.
    pub(super) fn strip<'a>(&self, path: &'a str) -> &'a str {
        match path.strip_prefix(&*self.0) {
            Some("") => "/",
            Some(rest) => rest,
            None => path,
        }
    }
}

/// A client request, translated to an operation on a `Conn`.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) op: Op,
    pub(super) path: ZkPath,
    pub(super) watch: Option<Kinds>,
    pub(super) form: ReplyForm,
}

/// The details of the wire request that are needed to build its reply.
#[derive(Debug)]
pub(super) enum ReplyForm {
    Of(OpCode),
    Sync(String),
    /// The operations of a multi.
    Multi(Vec<OpCode>),
}

/// Translates a wire request. For an invalid request, `Err` holds the reply to send.
pub(super) fn call(request: Request, prefix: &Prefix) -> Result<Call, Result<Response, ErrorCode>> {
    if let Request::Multi { ops } = request {
        let form = ReplyForm::Multi(ops.0.iter().map(Request::op).collect());
        let count = ops.0.len();
        let mut translated = Vec::with_capacity(count);
        for (index, op) in ops.0.into_iter().enumerate() {
            match write(op, prefix) {
                Ok(op) => translated.push(op),
                Err(ErrorCode::MARSHALLING) => return Err(Err(ErrorCode::MARSHALLING)),
                Err(error) => return Err(Ok(failed_multi(count, index, error))),
            }
        }
        let path = translated.first().map_or_else(ZkPath::root, |op| op.path().clone());
        return Ok(Call { op: Op::Multi(translated), path, watch: None, form });
    }
    single(request, prefix).map_err(Err)
}

/// The reply to a multi of which the operation `index` has failed.
fn failed_multi(count: usize, index: usize, error: ErrorCode) -> Response {
    let results = (0..count).map(|each| match each.cmp(&index) {
        std::cmp::Ordering::Less => Err(ErrorCode::OK),
        std::cmp::Ordering::Equal => Err(error),
        std::cmp::Ordering::Greater => Err(ErrorCode::RUNTIME_INCONSISTENCY),
    });
    Response::Multi { results: MultiResult(results.collect()) }
}

fn single(request: Request, prefix: &Prefix) -> Result<Call, ErrorCode> {
    let form = ReplyForm::Of(request.op());
    let read = |path: &str, op: fn(LeaveWatch) -> Op, watch: bool, kinds: Kinds| {
        // Servers do not check the paths of reads.
        let path = ZkPath::new(prefix.full(path)).map_err(|_| ErrorCode::NO_NODE)?;
        Ok((op(LeaveWatch::No), path, watch.then_some(kinds)))
    };
    let (op, path, watch) = match request {
        Request::GetData { path, watch } => read(&path, Op::Get, watch, Kinds::DATA)?,
        Request::Exists { path, watch } => read(&path, Op::Exists, watch, Kinds::DATA)?,
        Request::GetChildren { path, watch } | Request::GetChildren2 { path, watch } => {
            read(&path, Op::Children, watch, Kinds::CHILDREN)?
        }
        Request::GetAcl { path } => read(&path, |_| Op::Acl, false, Kinds::DATA)?,
        Request::Sync { path } => {
            let full = ZkPath::new(prefix.full(&path)).map_err(|_| ErrorCode::BAD_ARGUMENTS)?;
            return Ok(Call { op: Op::Sync, path: full, watch: None, form: ReplyForm::Sync(path) });
        }
        Request::SetAcl { path, acl, version } => {
            let acl = acl_entries(acl)?;
            (
                Op::SetAcl { acl, version: expected_version(version)? },
                write_path(&path, prefix)?,
                None,
            )
        }
        Request::MultiRead { ops } => {
            let reads = ops.0.into_iter().map(|op| {
                let path = |path: &str| {
                    ZkPath::new(prefix.full(path)).map_err(|_| ErrorCode::BAD_ARGUMENTS)
                };
                Ok(match op {
                    // A read in a multi-read leaves no watch.
                    Request::GetData { path: read, .. } => Read::Get(path(&read)?),
                    Request::GetChildren { path: read, .. } => Read::Children(path(&read)?),
                    _ => return Err(ErrorCode::MARSHALLING),
                })
            });
            let reads = reads.collect::<Result<Vec<_>, _>>()?;
            let path = reads.first().map_or_else(ZkPath::root, |read| read.path().clone());
            (Op::ReadMany(reads), path, None)
        }
        other => {
            let (op, path) = match write(other, prefix)? {
                MultiOp::Create { path, data, options } => (Op::Create { data, options }, path),
                MultiOp::Set { path, data, version } => (Op::Set { data, version }, path),
                MultiOp::Delete { path, version } => (Op::Delete { version }, path),
                MultiOp::Check { .. } => return Err(ErrorCode::UNIMPLEMENTED),
            };
            (op, path, None)
        }
    };
    Ok(Call { op, path, watch, form })
}

fn write_path(path: &str, prefix: &Prefix) -> Result<ZkPath, ErrorCode> {
    ZkPath::new(prefix.full(path)).map_err(|_| ErrorCode::BAD_ARGUMENTS)
}

/// Translates one write.
fn write(request: Request, prefix: &Prefix) -> Result<MultiOp, ErrorCode> {
    let create = |path: &str, data: Option<bytes::Bytes>, acl, mode: Mode| {
        let path = match mode.is_sequential() {
            true if path == "/" => ZkPath::sequence_prefix(format!("{}/", prefix.0)),
            true => ZkPath::sequence_prefix(prefix.full(path)),
            false => ZkPath::new(prefix.full(path)),
        };
        Ok(MultiOp::Create {
            path: path.map_err(|_| ErrorCode::BAD_ARGUMENTS)?,
            data: data.unwrap_or_default(),
            options: CreateOptions::from(mode).with_acl(acl_entries(acl)?),
        })
    };
    match request {
        Request::Create { path, data, acl, flags }
        | Request::Create2 { path, data, acl, flags }
        | Request::CreateContainer { path, data, acl, flags } => {
            create(&path, data, acl, create_mode(flags, -1)?)
        }
        Request::CreateTtl { path, data, acl, flags, ttl } => {
            create(&path, data, acl, create_mode(flags, ttl)?)
        }
        Request::Delete { path, version } => Ok(MultiOp::Delete {
            path: write_path(&path, prefix)?,
            version: expected_version(version)?,
        }),
        Request::SetData { path, data, version } => Ok(MultiOp::Set {
            path: write_path(&path, prefix)?,
            data: data.unwrap_or_default(),
            version: expected_version(version)?,
        }),
        Request::Check { path, version } => Ok(MultiOp::Check {
            path: write_path(&path, prefix)?,
            version: expected_version(version)?,
        }),
        _ => Err(ErrorCode::MARSHALLING),
    }
}

fn acl_entries(acl: Option<Vec<Acl>>) -> Result<Vec<node::Acl>, ErrorCode> {
    let acl: Vec<_> = acl.unwrap_or_default().into_iter().map(node::Acl::from).collect();
    // An empty list would mean the default of the connection.
    if acl.is_empty() { Err(ErrorCode::INVALID_ACL) } else { Ok(acl) }
}

/// The mode that `flags` and a time to live in milliseconds mean. -1 is no time to live.
fn create_mode(flags: i32, ttl: i64) -> Result<Mode, ErrorCode> {
    if matches!(flags, 5 | 6) && !(1..=MAX_TTL_MILLIS).contains(&ttl) {
        return Err(ErrorCode::BAD_ARGUMENTS);
    }
    let ttl = Duration::from_millis(ttl.try_into().unwrap_or_default());
    Ok(match flags {
        0 => Mode::Persistent,
        1 => Mode::Ephemeral,
        2 => Mode::PersistentSequential,
        3 => Mode::EphemeralSequential,
        4 => Mode::Container,
        5 => Mode::Ttl(ttl),
        6 => Mode::TtlSequential(ttl),
        _ => return Err(ErrorCode::BAD_ARGUMENTS),
    })
}

fn expected_version(version: i32) -> Result<Version, ErrorCode> {
    match version {
        -1 => Ok(Version::Any),
        0.. => Ok(Version::Exact(version)),
        // No node has such a version.
        _ => Err(ErrorCode::BAD_VERSION),
    }
}

/// Translates a reply. `owner` maps the owner of an ephemeral node to the session that clients know.
pub(super) fn response(
    form: ReplyForm,
    reply: Result<Reply, Error>,
    prefix: &Prefix,
    owner: impl Fn(i64) -> i64,
) -> Result<Response, ErrorCode> {
    let map_owner = |stat: Stat| match stat.ephemeral_owner {
        0 => stat,
        session => Stat { ephemeral_owner: owner(session), ..stat },
    };
    let client_path = |path: &ZkPath| prefix.strip(path.as_str()).to_string();
    let (op, reply) = match (form, reply) {
        (ReplyForm::Multi(ops), Ok(Reply::Multi(replies))) => {
            let results = ops.into_iter().zip(replies).map(|(op, reply)| {
                Ok(match (op, reply) {
                    (OpCode::Create, MultiReply::Created { path, .. })
                    // Servers before 3.8.2 answer all creates in this way.
                    | (_, MultiReply::Created { path, stat: None }) => {
                        Response::Create { path: client_path(&path) }
                    }
                    (_, MultiReply::Created { path, stat: Some(stat) }) => {
                        Response::Create2 { path: client_path(&path), stat: map_owner(stat) }
                    }
                    (_, MultiReply::Set(stat)) => Response::SetData { stat: map_owner(stat) },
                    (_, MultiReply::Deleted) => Response::Delete {},
                    (_, MultiReply::Checked) => Response::Check { stat: Stat::default() },
                })
            });
            return Ok(Response::Multi { results: MultiResult(results.collect()) });
        }
        (ReplyForm::Multi(ops), Err(err)) => {
            let index = err.index().ok_or_else(|| code(&err))?;
            return Ok(failed_multi(ops.len(), index, code(&err)));
        }
        (ReplyForm::Sync(path), reply) => {
            return reply.map(|_| Response::Sync { path }).map_err(|err| code(&err));
        }
        (ReplyForm::Of(op), Ok(reply)) => (op, reply),
        (_, Err(err)) => return Err(code(&err)),
        _ => return Err(ErrorCode::SYSTEM),
    };
    Ok(match (op, reply.claimed()) {
        (OpCode::Create, Reply::Created(path, _)) => Response::Create { path: client_path(&path) },
        (OpCode::Create2, Reply::Created(path, stat)) => {
            Response::Create2 { path: client_path(&path), stat: map_owner(stat) }
        }
        (OpCode::CreateContainer, Reply::Created(path, stat)) => {
            Response::CreateContainer { path: client_path(&path), stat: map_owner(stat) }
        }
        (OpCode::CreateTtl, Reply::Created(path, stat)) => {
            Response::CreateTtl { path: client_path(&path), stat: map_owner(stat) }
        }
        (OpCode::Delete, Reply::Done) => Response::Delete {},
        (OpCode::Exists, Reply::Exists(stat, _)) => {
            Response::Exists { stat: map_owner(stat.ok_or(ErrorCode::NO_NODE)?) }
        }
        (OpCode::GetData, Reply::Node(node, _)) => {
            Response::GetData { data: Some(node.data), stat: map_owner(node.stat) }
        }
        (OpCode::SetData, Reply::Stat(stat)) => Response::SetData { stat: map_owner(stat) },
        (OpCode::SetAcl, Reply::Stat(stat)) => Response::SetAcl { stat: map_owner(stat) },
        (OpCode::GetAcl, Reply::Acl(acl, stat)) => Response::GetAcl {
            acl: acl.into_iter().map(Acl::from).collect(),
            stat: map_owner(stat),
        },
        (OpCode::GetChildren, Reply::Children(children, _)) => {
            Response::GetChildren { children: children.names }
        }
        (OpCode::GetChildren2, Reply::Children(children, _)) => {
            Response::GetChildren2 { children: children.names, stat: map_owner(children.stat) }
        }
        (OpCode::MultiRead, Reply::Many(replies)) => {
            let results = replies.into_iter().map(|reply| match reply {
                Ok(ReadReply::Node(node)) => {
                    Ok(Response::GetData { data: Some(node.data), stat: map_owner(node.stat) })
                }
                Ok(ReadReply::Children(children)) => Ok(Response::GetChildren { children }),
                Ok(ReadReply::Exists(_)) => Err(ErrorCode::SYSTEM),
                Err(err) => Err(code(&err)),
            });
            Response::MultiRead { results: MultiResult(results.collect()) }
        }
        _ => return Err(ErrorCode::SYSTEM),
    })
}

/// Returns the ZooKeeper error code for `err`.
///
/// Errors of the upstream session become `CONNECTION_LOSS`. A code such as `SESSION_EXPIRED` would make the
/// client give up its own session.
pub(super) fn code(err: &Error) -> ErrorCode {
    match err.kind() {
        ErrorKind::NoNode | ErrorKind::UnknownCell => ErrorCode::NO_NODE,
        ErrorKind::NodeExists => ErrorCode::NODE_EXISTS,
        ErrorKind::NotEmpty => ErrorCode::NOT_EMPTY,
        ErrorKind::BadVersion => ErrorCode::BAD_VERSION,
        ErrorKind::NoAuth | ErrorKind::ReadOnly => ErrorCode::NO_AUTH,
        ErrorKind::InvalidAcl => ErrorCode::INVALID_ACL,
        ErrorKind::NoChildrenForEphemerals => ErrorCode::NO_CHILDREN_FOR_EPHEMERALS,
        ErrorKind::BadPath
        | ErrorKind::BadArguments
        | ErrorKind::CrossCell
        | ErrorKind::TooLarge => ErrorCode::BAD_ARGUMENTS,
        ErrorKind::Unsupported => ErrorCode::UNIMPLEMENTED,
        ErrorKind::QuotaExceeded => ErrorCode::QUOTA_EXCEEDED,
        // For example, no server has answered or the outcome is unknown. Clients handle this code.
        _ => ErrorCode::CONNECTION_LOSS,
    }
}
