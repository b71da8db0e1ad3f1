//! The keys and values that `CachedConn` stores, and their conversion from and to replies.

use std::mem::size_of;

use super::subtree::Ticket;
use crate::model::{
    Children, Deadline, Error, ErrorKind, Node, Read, ReadReply, Reply, Request, Stat, ZkPath,
};

/// The kind of a cached read: `get`, `exists` or `children`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Node,
    Stat,
    Children,
}

impl Kind {
    pub(super) fn of(read: &Read) -> Kind {
        match read {
            Read::Get(_) => Kind::Node,
            Read::Exists(_) => Kind::Stat,
            Read::Children(_) => Kind::Children,
        }
    }

    /// Returns the kinds of entries that may answer a read of this kind.
    pub(super) fn sources(self) -> &'static [Kind] {
        match self {
            Kind::Node => &[Kind::Node],
            Kind::Stat => &[Kind::Node, Kind::Stat, Kind::Children],
            Kind::Children => &[Kind::Children, Kind::Node],
        }
    }
}

/// The key of a cache entry. A path has at most one entry of each `Kind`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) path: ZkPath,
    pub(super) kind: Kind,
}

/// The cached result of a read.
#[derive(Clone, Debug)]
pub(super) enum Value {
    /// The node does not exist. Stored as a [`Kind::Node`].
    Absent,
    Node(Node),
    Stat(Stat),
    Children(Children),
}

impl Value {
    /// Converts the reply to a read of `path`. `NoNode` becomes `Absent`; other errors are returned.
    pub(super) fn of(reply: Result<Reply, Error>, path: &ZkPath) -> Result<Value, Error> {
        match reply {
            Ok(Reply::Node(node, _)) => Ok(Value::Node(node)),
            Ok(Reply::Children(children, _)) => Ok(Value::Children(children)),
            Ok(Reply::Exists(stat, _)) => Ok(stat.map_or(Value::Absent, Value::Stat)),
            Ok(_) => Err(Error::unexpected_reply("read", path)),
            Err(err) if err.kind() == ErrorKind::NoNode => Ok(Value::Absent),
            Err(err) => Err(err),
        }
    }

    /// Converts one result of `read_many`. Lists of children lack a stat there, so they need `stat` from
    /// the read before.
    pub(super) fn of_read(reply: &Result<ReadReply, Error>, stat: Option<Stat>) -> Option<Value> {
        match reply {
            Ok(ReadReply::Children(names)) => {
                let stat =
                    stat.filter(|stat| usize::try_from(stat.num_children) == Ok(names.len()));
                stat.map(|stat| Value::Children(Children { names: names.clone(), stat }))
            }
            Ok(ReadReply::Node(node)) => Some(Value::Node(node.clone())),
            Ok(ReadReply::Exists(stat)) => Some(stat.map_or(Value::Absent, Value::Stat)),
            Err(err) if err.kind() == ErrorKind::NoNode => Some(Value::Absent),
            _ => None,
        }
    }

    pub(super) fn kind(&self) -> Kind {
        match self {
            Value::Absent | Value::Node(_) => Kind::Node,
            Value::Stat(_) => Kind::Stat,
            Value::Children(_) => Kind::Children,
        }
    }

    /// The reply to `request`, which asks for `kind`; `None` if this value does not have it.
    pub(super) fn reply(&self, kind: Kind, request: &Request) -> Option<Result<Reply, Error>> {
        let reply = match (kind, self) {
            (Kind::Stat, Value::Absent) => Reply::Exists(None, None),
            (_, Value::Absent) => return Some(Err(request.error(ErrorKind::NoNode))),
            (Kind::Node, Value::Node(node)) => Reply::Node(node.clone(), None),
            (Kind::Children, Value::Children(children)) => Reply::Children(children.clone(), None),
            (Kind::Children, Value::Node(Node { stat, .. })) if stat.num_children == 0 => {
                Reply::Children(Children { names: Vec::new(), stat: *stat }, None)
            }
            (Kind::Stat, Value::Node(Node { stat, .. }))
            | (Kind::Stat, Value::Children(Children { stat, .. }))
            | (Kind::Stat, Value::Stat(stat)) => Reply::Exists(Some(*stat), None),
            _ => return None,
        };
        Some(Ok(reply))
    }

    fn size(&self) -> usize {
        match self {
            Value::Absent | Value::Stat(_) => 0,
            Value::Node(node) => node.data.len(),
            Value::Children(children) => {
                children.names.iter().map(|name| size_of::<String>() + name.len()).sum()
            }
        }
    }
}

/// A cached value, with the `Ticket` that shows whether the value is still valid.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) value: Value,
    pub(super) ticket: Ticket,
    /// When the request was sent.
    pub(super) sent: Deadline,
}

impl Entry {
    /// Estimates the size of this entry and its `key`, in bytes.
    pub(super) fn size(&self, key: &Key) -> u32 {
        let size = key.path.as_str().len() + self.value.size() + 200;
        size.try_into().unwrap_or(u32::MAX)
    }
}
