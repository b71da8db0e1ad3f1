//! Reads transaction logs, and checks that no transaction is missing between them.
//!
//! A log has a header and then records: a checksum, a length, the transaction, and an end mark. Servers fill the
//! file with zeros in advance, so a record that was being written when a server was killed ends in zeros.
//!
//! Such a record is *torn*. A *digest* is the hash of the whole tree that servers log with a transaction since 3.6.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::io::Seek as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use adler2::Adler32;
use bytes::Bytes;
use zkcells::{Acl, Error, Mode, ZkPath, null};
use zkcells_wire::JuteInput as _;

use super::files::NumberedFile;
use super::input::{Fields, Input, file_error, invalid, read_error};

const MAGIC: &[u8] = b"ZKLG";
const FORMAT_VERSION: i32 = 2;
const END_MARK: u8 = 0x42;
/// The size of a record's checksum and length.
const RECORD_HEADER_BYTES: usize = 12;
/// The size of the tree's digest and its version, which follow a transaction since ZooKeeper 3.6.
const DIGEST_BYTES: usize = 12;

/// Limits the work of searching a damaged record, whose bytes may look like many records.
const MAX_CANDIDATES: usize = 16;

/// How many records are remembered, to recognize transactions that were logged twice.
const MAX_REPEATED: usize = 1 << 16;

// The transaction types, from ZooKeeper's `ZooDefs.OpCode`.
const CLOSE_SESSION: i32 = -11;
const CREATE_SESSION: i32 = -10;
const ERROR: i32 = -1;
const CREATE: i32 = 1;
const DELETE: i32 = 2;
const SET_DATA: i32 = 5;
const SET_ACL: i32 = 7;
const CHECK: i32 = 13;
const MULTI: i32 = 14;
const CREATE2: i32 = 15;
const RECONFIG: i32 = 16;
const CREATE_CONTAINER: i32 = 19;
const DELETE_CONTAINER: i32 = 20;
const CREATE_TTL: i32 = 21;

/// One transaction of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// Its id.
    pub zxid: i64,
    /// When the leader accepted it, in milliseconds since 1970.
    pub time: i64,
    /// The session that sent it; 0 for the servers themselves.
    pub session: i64,
    /// What it changed: several things for a `multi`, and nothing if it failed.
    pub changes: Vec<LoggedOp>,
    /// Whether it was perhaps never committed: the server's logs break off in its epoch, and no snapshot confirms it.
    ///
    /// The last transactions of the newest epoch may be uncommitted without this mark.
    pub is_doubtful: bool,
    /// The digest of the whole tree after it.
    pub(super) digest: Option<i64>,
    /// The checksum of its record without the optional digest.
    checksum: u32,
}

/// One change of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoggedOp {
    /// A node was created.
    Create {
        /// The path, with the number of a sequential node.
        path: ZkPath,
        /// The data.
        data: Bytes,
        /// The ACL.
        acl: Vec<Acl>,
        /// The lifetime. Logs do not show whether a node is sequential.
        mode: Mode,
        /// The parent's next sequence number afterwards.
        next_sequence: i32,
    },
    /// The data of a node was set.
    Set {
        /// The path.
        path: ZkPath,
        /// The new data.
        data: Bytes,
        /// The new version.
        version: i32,
    },
    /// The ACL of a node was set.
    SetAcl {
        /// The path.
        path: ZkPath,
        /// The new ACL.
        acl: Vec<Acl>,
        /// The new ACL version.
        version: i32,
    },
    /// A client deleted a node.
    Delete(ZkPath),
    /// The servers deleted a container or TTL node.
    Expire(ZkPath),
    /// The session was opened, with this timeout.
    OpenSession(Duration),
    /// The session was closed or has expired, which deleted these ephemeral nodes.
    ///
    /// Servers before 3.6 do not log the nodes. [`History`](super::History) then lists those that it saw created.
    CloseSession(Vec<ZkPath>),
}

fn path(from: &mut &[u8]) -> io::Result<ZkPath> {
    ZkPath::new(from.text()?).map_err(|_| invalid("a path is not valid"))
}

fn data(from: &mut &[u8]) -> io::Result<Bytes> {
    Ok(from.buffer()?.map_or_else(null::data, Bytes::copy_from_slice))
}

impl Transaction {
    pub(super) fn parse(body: &[u8]) -> io::Result<Self> {
        let from = &mut &*body;
        let session = from.long()?;
        let _cxid = from.int()?;
        let zxid = from.long()?;
        let time = from.long()?;
        let changes = match from.int()? {
            MULTI => parse_multi(from)?,
            code => Vec::from_iter(parse_change(code, from)?),
        };
        let digest = from.last_chunk().filter(|_| from.len() == DIGEST_BYTES);
        let digest = digest.copied().map(i64::from_be_bytes);
        let checksum = adler2::adler32_slice(body.split_at(body.len() - from.len()).0);
        Ok(Transaction { zxid, time, session, changes, is_doubtful: false, digest, checksum })
    }

    /// Whether it names no node that it changes.
    pub(super) fn keeps_tree(&self) -> bool {
        self.changes.iter().all(|change| match change {
            LoggedOp::CloseSession(paths) => paths.is_empty(),
            change => matches!(change, LoggedOp::OpenSession(_)),
        })
    }
}

fn parse_multi(from: &mut &[u8]) -> io::Result<Vec<LoggedOp>> {
    let mut changes = Vec::new();
    let mut has_failed = false;
    for _ in 0..Fields::count(from)? {
        let code = from.int()?;
        let mut fields = from.buffer()?.unwrap_or_default();
        // The operations before the one that failed are logged as if they had succeeded.
        has_failed |= code == ERROR;
        changes.extend(parse_change(code, &mut fields)?);
    }
    Ok(if has_failed { Vec::new() } else { changes })
}

fn parse_change(code: i32, from: &mut &[u8]) -> io::Result<Option<LoggedOp>> {
    Ok(Some(match code {
        CREATE | CREATE2 | CREATE_CONTAINER | CREATE_TTL => {
            let path = path(from)?;
            let data = data(from)?;
            let acl = from.acl()?;
            let is_ephemeral = matches!(code, CREATE | CREATE2) && from.array()? != [0];
            let next_sequence = from.int()?;
            let mode = match code {
                CREATE_CONTAINER => Mode::Container,
                CREATE_TTL => Mode::Ttl(Duration::from_millis(from.long()?.unsigned_abs())),
                _ if is_ephemeral => Mode::Ephemeral,
                _ => Mode::Persistent,
            };
            LoggedOp::Create { path, data, acl, mode, next_sequence }
        }
        DELETE => LoggedOp::Delete(path(from)?),
        DELETE_CONTAINER => LoggedOp::Expire(path(from)?),
        // A reconfiguration sets `/zookeeper/config`.
        SET_DATA | RECONFIG => {
            LoggedOp::Set { path: path(from)?, data: data(from)?, version: from.int()? }
        }
        SET_ACL => LoggedOp::SetAcl { path: path(from)?, acl: from.acl()?, version: from.int()? },
        CREATE_SESSION => {
            LoggedOp::OpenSession(Duration::from_millis(from.int()?.unsigned_abs().into()))
        }
        CLOSE_SESSION => {
            // A digest starts with its version, 2. A list of two paths would be longer.
            let is_digest = from.len() == DIGEST_BYTES && from.starts_with(&2_i32.to_be_bytes());
            let count = if from.is_empty() || is_digest { 0 } else { Fields::count(from)? };
            LoggedOp::CloseSession((0..count).map(|_| path(from)).collect::<Result<_, _>>()?)
        }
        ERROR | CHECK => return Ok(None),
        _ => return Err(invalid(format!("the transaction type {code} is unknown"))),
    }))
}

/// What a log has at the place of a record.
enum Record {
    Whole(Transaction),
    /// A server was killed while it wrote this record, so it had not acknowledged it.
    Torn,
    End,
}

fn read_record(input: &mut Input) -> io::Result<Record> {
    if input.peek(RECORD_HEADER_BYTES)?.iter().all(|byte| *byte == 0) {
        let is_end = input.skip_zeros_to_end()?;
        return if is_end {
            Ok(Record::End)
        } else {
            Err(invalid("a record is overwritten with zeros"))
        };
    }
    let checksum = input.long()?;
    let length = input.count()?;
    let record = input.bytes(length + 1)?;
    let (body, mark) = record.split_at(length);
    if mark == [END_MARK] && i64::from(adler2::adler32_slice(body)) == checksum {
        return Transaction::parse(body).map(Record::Whole);
    }
    // A damaged length can point into the zeros, too, and must not pass for a torn record.
    let is_torn = mark == [0]
        && !has_shorter_body(body, checksum)
        && !contains_record(body)
        && input.skip_zeros_to_end()?;
    if is_torn { Ok(Record::Torn) } else { Err(invalid("the record is damaged")) }
}

/// Whether `bytes` start with a body that has this `checksum` and is followed by an end mark.
fn has_shorter_body(bytes: &[u8], checksum: i64) -> bool {
    const EMPTY_CHECKSUM: u32 = 1;
    let mut sum = Adler32::new();
    bytes.split(|byte| *byte == END_MARK).any(|part| {
        sum.write_slice(part);
        let is_match = i64::from(sum.checksum()) == checksum && sum.checksum() != EMPTY_CHECKSUM;
        sum.write_slice(&[END_MARK]);
        let has_end_mark = part.as_ptr_range().end != bytes.as_ptr_range().end;
        is_match && has_end_mark
    })
}

/// Whether `bytes` contain a whole record, which proves that the record around it was not the last.
fn contains_record(bytes: &[u8]) -> bool {
    let candidate = |start| {
        let (checksum, rest) = bytes.split_at(start).1.split_first_chunk()?;
        let checksum = u32::try_from(i64::from_be_bytes(*checksum)).ok()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (body, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        (checksum != 0 && !body.is_empty() && rest.first() == Some(&END_MARK))
            .then_some((checksum, body))
    };
    let mut candidates = (0..bytes.len()).filter_map(candidate).take(MAX_CANDIDATES);
    candidates.any(|(checksum, body)| adler2::adler32_slice(body) == checksum)
}

/// Whether there is a whole record at `offset` now. A running server may have written it in the meantime.
fn has_grown(file: &Path, offset: u64) -> bool {
    let read = || {
        let mut file = File::open(file)?;
        file.seek(io::SeekFrom::Start(offset))?;
        read_record(&mut Input::new(file))
    };
    matches!(read(), Ok(Record::Whole(_)))
}

fn open(file: &Path) -> io::Result<Input> {
    let mut input = Input::new(File::open(file)?);
    // A server that is killed may leave an empty file.
    if !input.peek(1)?.is_empty() {
        if input.bytes(MAGIC.len())? != MAGIC || input.int()? != FORMAT_VERSION {
            return Err(invalid("it is not a transaction log of ZooKeeper 3.4 to 3.9"));
        }
        let _database_id = input.long()?;
    }
    Ok(input)
}

/// Returns the epoch of `zxid`, which is its upper half. The lower half counts the transactions of that epoch.
pub(super) fn epoch_of(zxid: i64) -> i64 {
    zxid >> 32
}

/// Returns the zxid just before the first transaction of `epoch`.
pub(super) const fn epoch_start(epoch: i64) -> i64 {
    epoch << 32
}

/// Whether `zxid` stands for the start of an epoch. No transaction has such an id.
pub(super) fn is_epoch_start(zxid: i64) -> bool {
    zxid as u32 == 0
}

/// The transactions of several logs, in order. After an error it continues with what can still be read.
#[derive(Default)]
pub(super) struct Logs {
    files: std::vec::IntoIter<NumberedFile>,
    current: Option<(PathBuf, Input)>,
    /// Transactions up to this zxid are skipped.
    start: Option<i64>,
    /// The zxid that the next transaction must follow.
    last: Option<i64>,
    /// The last digest that is still valid.
    pub(super) digest: Option<i64>,
    /// The digest of the tree before the transaction that was read last.
    pub(super) digest_before: Option<i64>,
    /// The zxids of transactions that are known to have happened.
    known: Vec<i64>,
    /// The transaction after a gap that was just reported.
    after_gap: Option<Transaction>,
    /// The zxids and checksums of the last records, in ascending order.
    recent: VecDeque<(i64, u32)>,
    /// The torn records and empty logs so far.
    pub(super) warnings: Vec<Error>,
}

impl Logs {
    /// Reads the transactions after `start`, or all transactions.
    pub(super) fn new(files: &[NumberedFile], start: Option<i64>) -> Self {
        // A log is named after its first zxid, so reading begins in the last log that starts by `start + 1`.
        let is_early = |file: &NumberedFile| Some(file.zxid.saturating_sub(1)) <= start;
        let first = files.iter().rposition(is_early).unwrap_or(0);
        let files = Vec::from_iter(files.iter().skip(first).cloned()).into_iter();
        Logs { files, start, last: start, ..Logs::default() }
    }

    /// Also reports a gap if the logs skip the zxid in the name of one of `snapshots`.
    pub(super) fn with_snapshots(mut self, snapshots: &[NumberedFile]) -> Self {
        let zxids = snapshots.iter().map(|file| file.zxid);
        self.known = zxids.filter(|zxid| !is_epoch_start(*zxid)).collect();
        self
    }

    /// Returns why `next` cannot be the next transaction, if so.
    fn gap_before(&self, next: &Transaction) -> Option<String> {
        let last = self.last?;
        let zxid = next.zxid;
        // Zxids do not show where an epoch ended, but the digest shows whether the tree has changed since.
        // The digests are comparable only if `next` itself changes nothing.
        let may_be_same_tree = !next.keeps_tree()
            || self.digest.zip(next.digest).is_none_or(|(before, after)| before == after);
        let skips_known = || self.known.iter().any(|known| last < *known && *known < zxid);
        let epoch = epoch_of(zxid);
        let starts_later_epoch = epoch > epoch_of(last) && zxid == epoch_start(epoch) + 1;
        if last.checked_add(1) == Some(zxid)
            || (starts_later_epoch && may_be_same_tree && !skips_known())
        {
            return None;
        }
        Some(if zxid <= last {
            format!("transaction {zxid:#x} follows {last:#x}, so the logs do not belong together")
        } else {
            format!("the transactions between {last:#x} and {zxid:#x} are missing")
        })
    }

    /// Remembers `next`, and returns whether it differs from all recent records.
    ///
    /// A follower of ZooKeeper 3.8.0 may log transactions twice if they arrive while it receives a snapshot.
    fn remember(&mut self, next: &Transaction) -> bool {
        let record = (next.zxid, next.checksum);
        if self.recent.back().is_some_and(|(last, _)| next.zxid <= *last) {
            if self.recent.binary_search(&record).is_ok() {
                return false;
            }
            self.recent.clear();
        }
        if self.recent.len() == MAX_REPEATED {
            self.recent.pop_front();
        }
        self.recent.push_back(record);
        true
    }

    /// Takes the log that is being read, or else opens the next one.
    fn take_open_log(&mut self) -> Result<Option<(PathBuf, Input)>, Error> {
        if let Some(current) = self.current.take() {
            return Ok(Some(current));
        }
        let Some(NumberedFile { path, .. }) = self.files.next() else { return Ok(None) };
        let input = open(&path)
            .map_err(|err| read_error(&path, &err).with_detail(format!("offset 0: {err}")))?;
        if input.offset() == 0 {
            let why = "the log is empty, so older servers such as 3.8.0 refuse to start; stop the server, and delete it";
            self.warnings.push(file_error(&path, why));
        }
        Ok(Some((path, input)))
    }

    fn read(&mut self) -> Result<Option<Transaction>, Error> {
        loop {
            // The log is put back only after a whole record, because nothing else shows where the next record starts.
            let Some((file, mut input)) = self.take_open_log()? else { return Ok(None) };
            let offset = input.offset();
            let error = |why: String| file_error(&file, format!("offset {offset}: {why}"));
            let next = match read_record(&mut input) {
                Ok(Record::Whole(next)) => next,
                Ok(Record::End) => continue,
                Ok(Record::Torn) => {
                    let why = "the last record is incomplete; it is ignored, as servers do";
                    self.warnings.push(error(why.into()));
                    continue;
                }
                // A running server was still writing this record, so it is the end of the log and not damage.
                Err(_) if has_grown(&file, offset) => continue,
                Err(err) => return Err(error(err.to_string())),
            };
            if !self.remember(&next) {
                self.current = Some((file, input));
                continue;
            }
            // Records up to `start` are skipped only before the first one is returned. Later, they are out of order.
            let is_skipped = self.last == self.start && Some(next.zxid) <= self.start;
            let gap = if is_skipped { None } else { self.gap_before(&next).map(error) };
            self.current = Some((file, input));
            self.digest_before = self.digest;
            // A transaction without a digest invalidates the last digest, unless it has changed nothing.
            if Some(next.zxid) >= self.start && (next.digest.is_some() || !next.changes.is_empty())
            {
                self.digest = next.digest;
            }
            if is_skipped {
                continue;
            }
            self.last = Some(next.zxid);
            let Some(gap) = gap else { return Ok(Some(next)) };
            self.after_gap = Some(next);
            return Err(gap);
        }
    }
}

impl Iterator for Logs {
    type Item = Result<Transaction, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.after_gap.take().map(Ok).or_else(|| self.read().transpose())
    }
}
