//! `History`: the transactions of a data directory, for `zk log`.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::path::Path;

use zkcells::{Error, Mode, ZkPath};

use super::commits::doubtful_after;
use super::files::NumberedFile;
use super::input::file_error;
use super::log::{LoggedOp, Logs, Transaction, epoch_of};
use super::replay::snapshot_after;
use super::{OfflineOptions, Point};

/// The transactions in the logs of a data directory, oldest first.
///
/// A damaged record or a gap is a `BadData` error in its place, and iteration continues with the next log.
/// Logs can have transactions that were never committed: see [`Transaction::is_doubtful`].
///
/// ```no_run
/// use zkcells_data::offline::{LoggedOp, History, OfflineOptions};
/// for transaction in History::open("/var/lib/zookeeper", &OfflineOptions::default())? {
///     let transaction = transaction?;
///     for change in &transaction.changes {
///         if let LoggedOp::Delete(path) = change {
///             println!("session {:#x} deleted {path}", transaction.session);
///         }
///     }
/// }
/// # Ok::<(), zkcells::Error>(())
/// ```
pub struct History {
    logs: Logs,
    files: Vec<NumberedFile>,
    snapshots: Vec<NumberedFile>,
    /// The highest epoch so far.
    epoch: i64,
    /// The zxid after which the transactions of `epoch` are doubtful.
    doubtful_after: Option<i64>,
    end: Option<Point>,
    has_ended: bool,
    /// The ephemeral nodes that were created in the logs and still exist, by path and by session.
    owners: HashMap<ZkPath, i64>,
    owned: HashMap<i64, BTreeSet<ZkPath>>,
}

impl History {
    /// Opens the logs of `directory`, or the single log that it names. Reading them blocks.
    ///
    /// # Errors
    ///
    /// `BadData` if there is no log.
    pub fn open(directory: impl AsRef<Path>, options: &OfflineOptions) -> Result<Self, Error> {
        // Snapshots only help to find gaps, so the logs are shown even if they cannot be listed.
        let snapshots = NumberedFile::list(directory.as_ref(), "snapshot").unwrap_or_default();
        let directory = options.log_dir.as_deref().unwrap_or(directory.as_ref());
        let files = if directory.is_file() {
            vec![NumberedFile { zxid: 0, path: directory.into() }]
        } else {
            NumberedFile::list(directory, "log")?
        };
        if files.is_empty() {
            let why = "it has no transaction logs; name the server's dataLogDir";
            return Err(file_error(directory, why));
        }
        let logs = Logs::new(&files, None).with_snapshots(&snapshots);
        Ok(History {
            logs,
            files,
            snapshots,
            epoch: 0,
            doubtful_after: None,
            end: options.at,
            has_ended: false,
            owners: HashMap::new(),
            owned: HashMap::new(),
        })
    }

    /// Skips the transactions up to `zxid`, and the gaps before it.
    pub(super) fn after(mut self, zxid: i64) -> Self {
        self.logs = Logs::new(&self.files, Some(zxid)).with_snapshots(&self.snapshots);
        self
    }

    /// Fails if a snapshot shows that `last`, where the logs end, was not the last transaction.
    pub(super) fn check_end(&self, last: i64) -> Result<(), Error> {
        let Some(newer) = snapshot_after(last, &self.snapshots) else { return Ok(()) };
        Err(file_error(&newer.path, format!("the logs end at {last:#x}, before this snapshot")))
    }

    /// Returns the incomplete last records and the empty logs that were ignored so far.
    pub fn warnings(&self) -> &[Error] {
        &self.logs.warnings
    }

    /// Whether a transaction so far is from a member of an ensemble, which logs before the commit.
    pub fn is_of_ensemble(&self) -> bool {
        self.epoch > 0
    }

    /// Adds the ephemeral nodes that old servers do not log when a session ends.
    fn track_ephemerals(&mut self, session: i64, change: &mut LoggedOp) {
        match change {
            LoggedOp::Create { path, mode: Mode::Ephemeral, .. } => {
                self.owners.insert(path.clone(), session);
                self.owned.entry(session).or_default().insert(path.clone());
            }
            LoggedOp::Delete(path) => {
                let owned = self.owners.remove(path).and_then(|owner| self.owned.get_mut(&owner));
                if let Some(owned) = owned {
                    owned.remove(path);
                }
            }
            LoggedOp::CloseSession(paths) => {
                let owned = self.owned.remove(&session).unwrap_or_default();
                for path in &owned {
                    self.owners.remove(path);
                }
                if paths.is_empty() {
                    paths.extend(owned);
                }
                paths.sort_unstable();
            }
            _ => {}
        }
    }
}

impl Iterator for History {
    type Item = Result<Transaction, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }
        let mut next = self.logs.next()?;
        if let Ok(next) = &mut next {
            self.has_ended = self.end == Some(Point::Zxid(next.zxid));
            if self.end.is_some_and(|end| end.is_before(next)) {
                self.has_ended = true;
                return None;
            }
            if epoch_of(next.zxid) > self.epoch {
                self.epoch = epoch_of(next.zxid);
                self.doubtful_after = doubtful_after(self.epoch, &self.files, &self.snapshots);
            }
            next.is_doubtful = self.doubtful_after.is_some_and(|after| after < next.zxid);
            next.changes.iter_mut().for_each(|change| self.track_ephemerals(next.session, change));
        }
        Some(next)
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History").field("end", &self.end).finish_non_exhaustive()
    }
}
