//! `NodeBatch`: reads the nodes of a write whose reply was lost in batches, so that its check takes few round trips.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use bytes::Bytes;

use crate::conn::{Conn, ConnExt as _};
use crate::model::{ErrorKind, Read, ReadReply, Result, Stat, ZkPath};
use crate::runtime::join::join_all;

/// A connection with the results of its last batch of reads. Any other node is read when it is asked for.
pub(super) struct NodeBatch<'a> {
    conn: &'a dyn Conn,
    batch: HashMap<ZkPath, Found>,
    children: HashMap<ZkPath, Result<Vec<String>>>,
}

/// What a batch has shown about a node.
enum Found {
    Readable(Bytes, Stat),
    /// It is missing, or only its stat may be read.
    WithoutData(Result<Option<Stat>>),
}

impl<'a> NodeBatch<'a> {
    pub(super) fn new(conn: &'a dyn Conn) -> Self {
        NodeBatch { conn, batch: HashMap::new(), children: HashMap::new() }
    }

    /// Replaces the batch by `paths`, unless there are none. Nodes of the last batch are not read again.
    pub(super) async fn read(&mut self, mut paths: Vec<ZkPath>) {
        if paths.is_empty() {
            return;
        }
        paths.sort_unstable();
        paths.dedup();
        self.batch.retain(|path, _| paths.binary_search(path).is_ok());
        paths.retain(|path| !self.batch.contains_key(path));
        // After an error, a node is read again when it is asked for, and that read reports the error.
        let replies = self.conn.read_many(paths.iter().cloned().map(Read::Get)).await;
        let mut unreadable = Vec::new();
        for (path, reply) in paths.into_iter().zip(replies.unwrap_or_default()) {
            match reply.map_err(|err| err.kind()) {
                Ok(ReadReply::Node(node)) => {
                    self.batch.insert(path, Found::Readable(node.data, node.stat));
                }
                Err(ErrorKind::NoNode) => {
                    self.batch.insert(path, Found::WithoutData(Ok(None)));
                }
                Err(ErrorKind::NoAuth) => unreadable.push(path),
                _ => {}
            }
        }
        let stats = join_all(unreadable.iter().map(|path| self.conn.exists(path).start())).await;
        self.batch.extend(unreadable.into_iter().zip(stats.into_iter().map(Found::WithoutData)));
    }

    /// The stat of a node, if it exists.
    pub(super) async fn stat(&self, path: &ZkPath) -> Result<Option<Stat>> {
        match self.batch.get(path) {
            Some(Found::Readable(_, stat)) => Ok(Some(*stat)),
            Some(Found::WithoutData(stat)) => stat.clone(),
            None => self.conn.exists(path).await,
        }
    }

    /// Data and stat of a node, if it exists and is readable.
    pub(super) async fn data(&self, path: &ZkPath) -> Result<Option<(Bytes, Stat)>> {
        match self.batch.get(path) {
            Some(Found::Readable(data, stat)) => Ok(Some((data.clone(), *stat))),
            Some(Found::WithoutData(_)) => Ok(None),
            None => match self.conn.get(path).await {
                Ok(node) => Ok(Some((node.data, node.stat))),
                Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => Ok(None),
                Err(err) => Err(err),
            },
        }
    }

    /// The sorted names of the children of a node. Each node is listed once.
    pub(super) async fn children(&mut self, path: &ZkPath) -> Result<&[String]> {
        let names = match self.children.entry(path.clone()) {
            Entry::Occupied(listed) => listed.into_mut(),
            Entry::Vacant(place) => {
                place.insert(self.conn.children(path).await.map(|children| children.names))
            }
        };
        names.as_deref().map_err(Clone::clone)
    }
}
