//! Finds the deletion of a subtree in the transaction logs.
//!
//! A recursive delete is many transactions, and the top of the subtree goes last. They are recognized as the deletes
//! of one session, without a long pause and without another write of that session to the subtree between them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

use zkcells::{Error, ErrorKind, ZkPath};

use super::log::{LoggedOp, Transaction};
use super::{History, OfflineOptions};

/// The longest pause within one deletion, in milliseconds. A client may have to reconnect.
const MAX_PAUSE: i64 = 10_000;
/// How long before a deletion other deletes are counted, in seconds.
const EARLIER_SECONDS: i64 = 600;

/// A run of deletes by one session in one subtree.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deletion {
    /// The session.
    pub session: i64,
    /// The zxid of the last transaction before it began.
    pub zxid_before: i64,
    /// When it began, in milliseconds since 1970.
    pub start: i64,
    /// When it ended, in milliseconds since 1970.
    pub end: i64,
    /// The number of deleted nodes, without those that the logs show to be ephemeral.
    pub nodes: usize,
    /// Whether the top of the subtree was deleted, too.
    pub is_whole: bool,
    /// How many nodes of the subtree were deleted in the ten minutes before it began.
    pub earlier_nodes: usize,
    /// How many nodes of the subtree were deleted after it had ended.
    pub later_nodes: usize,
    /// How often other sessions created or set persistent nodes of the subtree while it went on.
    pub concurrent_writes: usize,
    /// The number of all creates and sets in the subtree before it began.
    writes_before: usize,
}

impl Deletion {
    /// Returns the last deletion of `top`, or the largest deletion below `top` if there is none, or a later one is larger.
    ///
    /// It blocks while it reads all logs of `directory`.
    ///
    /// # Errors
    ///
    /// `NoNode` if the logs have no such deletion, and the errors of [`History::open`].
    pub fn find(
        directory: &Path,
        options: &OfflineOptions,
        top: &ZkPath,
    ) -> Result<Deletion, Error> {
        let mut search = Search::default();
        for transaction in History::open(directory, options)? {
            match transaction {
                Ok(transaction) => search.add(&transaction, top),
                // Reading the tree reports the damage if it matters.
                Err(_) => search.last_zxid = None,
            }
        }
        search.best.ok_or_else(|| {
            Error::new("", top, ErrorKind::NoNode).with_detail(format!(
                "the logs in {} show no delete of it or below it; zk log lists what they have",
                directory.display()
            ))
        })
    }
}

#[derive(Default)]
struct Search {
    /// The deletion that each session may still continue.
    running: HashMap<i64, Deletion>,
    best: Option<Deletion>,
    ephemerals: HashSet<ZkPath>,
    /// The number of recent deletes in each second.
    recent: BTreeMap<i64, usize>,
    last_zxid: Option<i64>,
    /// The number of creates and sets so far.
    writes: usize,
}

impl Search {
    fn add(&mut self, transaction: &Transaction, top: &ZkPath) {
        let mut nodes = 0;
        let mut is_whole = false;
        for change in &transaction.changes {
            match change {
                LoggedOp::Delete(path) if path.is_in(top) && !self.ephemerals.remove(path) => {
                    nodes += 1;
                    is_whole |= path == top;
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
        if nodes > 0 {
            self.add_deletes(transaction, nodes, is_whole);
        }
        self.last_zxid = Some(transaction.zxid);
    }

    fn add_deletes(&mut self, transaction: &Transaction, nodes: usize, is_whole: bool) {
        let Transaction { session, time, zxid, .. } = *transaction;
        self.recent = self.recent.split_off(&(time / 1000 - EARLIER_SECONDS));
        let running = self.running.remove(&session).filter(|it| time - it.end <= MAX_PAUSE);
        let mut deletion = running.unwrap_or_else(|| Deletion {
            session,
            zxid_before: self.last_zxid.unwrap_or(zxid - 1),
            start: time,
            end: time,
            nodes: 0,
            is_whole: false,
            earlier_nodes: self.recent.values().sum(),
            later_nodes: 0,
            concurrent_writes: 0,
            writes_before: self.writes,
        });
        deletion.end = time;
        deletion.nodes += nodes;
        deletion.is_whole = is_whole;
        deletion.concurrent_writes = self.writes - deletion.writes_before;
        *self.recent.entry(time / 1000).or_default() += nodes;
        if is_whole || self.best.as_ref().is_none_or(|best| deletion.nodes >= best.nodes) {
            self.best = Some(deletion.clone());
        } else if let Some(best) = &mut self.best {
            best.later_nodes += nodes;
        }
        if !is_whole {
            self.running.insert(session, deletion);
        }
    }
}
