//! Finds the deletions in a subtree in the transaction logs.
//!
//! A recursive delete is many transactions, and the top of the subtree goes last. They are recognized as the deletes
//! of one session, without a long pause and without another write of that session to the subtree between them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::path::Path;

use zkcells::{Error, ErrorKind, ZkPath};

use super::log::{LoggedOp, Transaction};
use super::{History, OfflineOptions};

/// The longest pause within one deletion, in milliseconds. A client may have to reconnect.
const MAX_PAUSE_MS: i64 = 10_000;
/// The most deletions that are returned.
const MAX_DELETIONS: usize = 100_000;

/// A run of deletes by one session in one subtree.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deletion {
    /// The session.
    pub session: i64,
    /// The zxid of the last transaction before it began.
    pub zxid_before: i64,
    /// The zxids of its first and last transactions.
    pub zxids: RangeInclusive<i64>,
    /// The last node that it has deleted. After a recursive delete, that is the top.
    pub last_path: ZkPath,
    /// When it began, in milliseconds since 1970.
    pub start: i64,
    /// When it ended, in milliseconds since 1970.
    pub end: i64,
    /// The number of deleted nodes, without those that the logs show to be ephemeral.
    pub nodes: usize,
    /// Whether the top of the subtree was deleted, too.
    pub is_whole: bool,
    /// How often other sessions created or set persistent nodes of the subtree during the deletion.
    pub concurrent_writes: usize,
    /// The number of all creates and sets in the subtree before it began.
    writes_before: usize,
}

impl Deletion {
    /// Returns the last 100,000 deletions at and below `top`, in the order in which they began.
    ///
    /// It also returns the last gap or damage in the logs, which may hide further deletions.
    ///
    /// It blocks while it reads all logs of `directory`.
    ///
    /// # Errors
    ///
    /// `NoNode` if the logs are whole and have no such deletion, and the errors of [`History::open`].
    pub fn find_all(
        directory: &Path,
        options: &OfflineOptions,
        top: &ZkPath,
    ) -> Result<(Vec<Deletion>, Option<Error>), Error> {
        let mut search = Search::default();
        let mut history = History::open(directory, options)?;
        let mut gap = None;
        for transaction in &mut history {
            match transaction {
                Ok(transaction) => search.add(&transaction, top),
                Err(err) => {
                    gap = Some(err);
                    search.last_zxid = None;
                }
            }
        }
        let gap = search.last_zxid.and_then(|last| history.check_end(last).err()).or(gap);
        if search.deletions.is_empty() && gap.is_none() {
            return Err(Error::new("", top, ErrorKind::NoNode).with_detail(format!(
                "the logs in {} show no delete of it or below it; zk log lists what they have",
                directory.display()
            )));
        }
        Ok((search.deletions.into_values().collect(), gap))
    }

    /// Returns the nodes that it has deleted. It blocks while it reads the logs of `directory`.
    ///
    /// # Errors
    ///
    /// The errors of [`History::open`].
    pub fn paths(
        &self,
        directory: &Path,
        options: &OfflineOptions,
    ) -> Result<HashSet<ZkPath>, Error> {
        let history = History::open(directory, options)?.flatten();
        let own = history.filter(|it| it.session == self.session && self.zxids.contains(&it.zxid));
        let path = |change| if let LoggedOp::Delete(path) = change { Some(path) } else { None };
        Ok(own.flat_map(|transaction| transaction.changes).filter_map(path).collect())
    }
}

#[derive(Default)]
struct Search {
    /// The deletions, by their first zxids.
    deletions: BTreeMap<i64, Deletion>,
    /// The first zxid of the deletion that each session may still continue.
    running: HashMap<i64, i64>,
    /// The ephemeral nodes of the subtree, whose deletes do not count.
    ephemerals: HashSet<ZkPath>,
    /// The previous transaction. It is unknown at the start and after a gap.
    last_zxid: Option<i64>,
    /// The number of creates and sets so far.
    writes: usize,
}

impl Search {
    fn add(&mut self, transaction: &Transaction, top: &ZkPath) {
        let mut nodes = 0;
        let mut last_path = None;
        for change in &transaction.changes {
            match change {
                LoggedOp::Delete(path) if path.is_in(top) && !self.ephemerals.remove(path) => {
                    nodes += 1;
                    last_path = Some(path);
                }
                LoggedOp::Create { path, mode, .. } if path.is_in(top) && mode.is_ephemeral() => {
                    self.ephemerals.insert(path.clone());
                }
                LoggedOp::Create { path, .. } | LoggedOp::Set { path, .. } if path.is_in(top) => {
                    self.writes += usize::from(!self.ephemerals.contains(path));
                    self.running.remove(&transaction.session);
                }
                LoggedOp::CloseSession(paths) => {
                    self.running.remove(&transaction.session);
                    for path in paths {
                        self.ephemerals.remove(path);
                    }
                }
                _ => {}
            }
        }
        if let Some(path) = last_path {
            self.add_deletes(transaction, nodes, path, top);
        }
        self.last_zxid = Some(transaction.zxid);
    }

    fn add_deletes(
        &mut self,
        transaction: &Transaction,
        nodes: usize,
        last_path: &ZkPath,
        top: &ZkPath,
    ) {
        let Transaction { session, time, zxid, .. } = *transaction;
        let is_recent =
            |first: &i64| self.deletions.get(first).is_some_and(|it| time - it.end <= MAX_PAUSE_MS);
        let first = self.running.remove(&session).filter(is_recent).unwrap_or(zxid);
        let deletion = self.deletions.entry(first).or_insert_with(|| Deletion {
            session,
            zxid_before: self.last_zxid.unwrap_or(zxid - 1),
            zxids: zxid..=zxid,
            last_path: last_path.clone(),
            start: time,
            end: time,
            nodes: 0,
            is_whole: false,
            concurrent_writes: 0,
            writes_before: self.writes,
        });
        deletion.zxids = first..=zxid;
        deletion.last_path = last_path.clone();
        deletion.end = time;
        deletion.nodes += nodes;
        deletion.is_whole = last_path == top;
        deletion.concurrent_writes = self.writes - deletion.writes_before;
        if !deletion.is_whole {
            self.running.insert(session, first);
        }
        if self.deletions.len() > MAX_DELETIONS {
            self.deletions.pop_first();
        }
    }
}
