//! `NodeChecks`: all checks of nodes, in one pass over a tree.
//!
//! Memory holds the ancestors of the current node, one entry for each session with ephemeral nodes, and a bounded
//! number of possible findings for each check.
//!
//! A *suspect* is a lock or a contender that can only be judged after further reads, which are sent in batches. A
//! *copy* is the read-only subtree that a mirror writes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::future::join_all;
use zkcells::internal::{NodeKind, mixed_names_warning};
use zkcells::internal::{Rebase, enclosing_copy, wall_clock};
use zkcells::mirror::Status;
use zkcells::tree::Entry;
use zkcells::{Conn, Error, Stat, ZkPath};
use zkcells_data::inspect::recipes::{RIVAL_SEMAPHORE, is_contender, rival_semaphore};

use super::mirrors;
use super::near_limits::{Gauge, MAX_COUNTER, NearLimit, versions};
use crate::model::text::{counted, share};
use crate::model::{Check, CheckOptions, Finding, Report, Severity};

/// The checks that need every node.
pub(super) const NEED_NODES: [Check; 9] = [
    Check::SequenceNearEnd,
    Check::VersionNearEnd,
    Check::ListingNearLimit,
    Check::EphemeralsNearLimit,
    Check::NodeNearLimit,
    Check::EphemeralWithoutSession,
    Check::MixedLockNames,
    Check::LockWithoutSession,
    Check::Mirror,
];

/// The bytes of a listing without its names: the header, their number, and the stat.
const LISTING_OVERHEAD: u64 = 16 + 4 + 68;
/// The bytes with which the protocol states the length of a string.
const LENGTH_BYTES: u64 = 4;
/// The length of the suffix of a sequential node.
const SEQUENCE_DIGITS: usize = 10;
/// The most contenders of one lock whose names are compared.
const MAX_CONTENDERS: usize = 100_000;
/// The most copies of mirrors whose status is read.
const MAX_COPIES: usize = 1000;
/// How many suspects are collected before they are checked.
const SUSPECTS_PER_BATCH: usize = 500;
/// The time over which the growth of a session's ephemeral nodes is measured, by their creation times.
const RECENT: Duration = Duration::from_secs(600);

/// A node whose children are being read.
struct Directory {
    path: ZkPath,
    children: u64,
    listing_bytes: u64,
    contenders: Vec<String>,
    /// A contender in its child `candidates`, which competes with those in `contenders`.
    candidate: Option<String>,
    /// Whether a child is named like a semaphore's.
    may_be_semaphore: bool,
}

/// The ephemeral nodes of one session.
pub(super) struct SessionNodes {
    pub(super) first: ZkPath,
    pub(super) count: u64,
    path_bytes: u64,
    recent_bytes: u64,
}

pub(super) struct NodeChecks<'a> {
    pub(super) report: &'a mut Report,
    pub(super) options: &'a CheckOptions,
    pub(super) conn: &'a dyn Conn,
    /// Maps paths on the servers to the paths of findings.
    pub(super) to_shown: Rebase,
    pub(super) sessions: HashMap<i64, SessionNodes>,
    max_request: u64,
    /// The time in milliseconds since 1970 from which a node counts as recent.
    recent_since: i64,
    ancestors: Vec<Directory>,
    near_limits: BTreeMap<Check, Vec<NearLimit>>,
    /// The locks in use that may also be semaphores.
    suspect_locks: Vec<ZkPath>,
    persistent_contenders: Vec<ZkPath>,
    /// The copies of mirrors.
    copies: BTreeSet<ZkPath>,
    unreadable: Option<Unreadable>,
}

/// The subtrees that could not be read.
struct Unreadable {
    count: u64,
    first_error: Error,
}

impl<'a> NodeChecks<'a> {
    pub(super) fn new(
        report: &'a mut Report,
        options: &'a CheckOptions,
        conn: &'a dyn Conn,
        to_shown: Rebase,
        max_request: u64,
    ) -> Self {
        NodeChecks {
            report,
            options,
            conn,
            to_shown,
            sessions: HashMap::new(),
            max_request,
            recent_since: wall_clock().saturating_sub(RECENT).as_millis() as i64,
            ancestors: Vec::new(),
            near_limits: BTreeMap::new(),
            suspect_locks: Vec::new(),
            persistent_contenders: Vec::new(),
            copies: BTreeSet::new(),
            unreadable: None,
        }
    }

    /// Returns `path` as findings spell it. A node above the cell stands for the cell.
    pub(super) fn shown(&self, path: &ZkPath) -> ZkPath {
        self.to_shown.apply(path).unwrap_or_else(|| self.to_shown.to().clone())
    }

    pub(super) fn add(&mut self, finding: Finding, path: &ZkPath) {
        self.report.add(finding.at(&self.shown(path)), self.options);
    }

    /// Checks the next node of a depth-first scan. Returns whether `check_suspects` is due.
    pub(super) fn visit(&mut self, entry: Result<Entry, Error>) -> bool {
        let Entry { path, stat, .. } = match entry {
            Ok(entry) => entry,
            Err(err) => {
                if let Ok(path) = ZkPath::new(err.path()) {
                    self.count_child(&path);
                }
                self.unreadable.get_or_insert(Unreadable { count: 0, first_error: err }).count += 1;
                return false;
            }
        };
        self.count_child(&path);
        let (used_versions, max_versions) = versions(&stat);
        self.measure(&path, Gauge::Version, used_versions, max_versions);
        self.measure(&path, Gauge::Sequence, stat.next_sequence().into(), MAX_COUNTER);
        self.measure(&path, Gauge::Data, stat.data_length.unsigned_abs().into(), self.max_request);
        let is_contender = path.name().len() > SEQUENCE_DIGITS && is_contender(&path);
        if (is_contender || (stat.is_ephemeral() && NodeKind::may_block_lock(path.name())))
            && let Some(lock) =
                self.ancestors.last_mut().filter(|it| it.contenders.len() < MAX_CONTENDERS)
        {
            lock.contenders.push(path.name().into());
        }
        if stat.is_ephemeral() {
            self.count_ephemeral(&path, &stat);
        } else if is_contender {
            self.persistent_contenders.push(path.clone());
        }
        if let Some(copy) = mirrors::copy_of(&path).filter(|_| self.options.wants(Check::Mirror)) {
            if self.copies.len() < MAX_COPIES {
                self.copies.insert(copy);
            } else {
                self.report
                    .checks
                    .leave(&[Check::Mirror], "there are too many copies; name a subtree");
            }
        }
        if stat.num_children > 0 {
            let directory = Directory {
                path,
                children: 0,
                listing_bytes: LISTING_OVERHEAD,
                contenders: Vec::new(),
                candidate: None,
                may_be_semaphore: false,
            };
            self.ancestors.push(directory);
        }
        self.suspect_locks.len() + self.persistent_contenders.len() >= SUSPECTS_PER_BATCH
    }

    /// Completes the directories that `path` is not in, and adds it to its parent.
    fn count_child(&mut self, path: &ZkPath) {
        while let Some(done) = self.ancestors.pop_if(|directory| !path.is_in(&directory.path)) {
            self.complete(done);
        }
        if let Some(parent) = self.ancestors.last_mut() {
            parent.children += 1;
            parent.may_be_semaphore |=
                NodeKind::of_name(path.name()) == Some(NodeKind::SemaphoreChild);
            parent.listing_bytes += LENGTH_BYTES + path.name().len() as u64;
        }
    }

    fn complete(&mut self, directory: Directory) {
        let Directory {
            path,
            children,
            listing_bytes,
            mut contenders,
            candidate,
            may_be_semaphore,
        } = directory;
        if may_be_semaphore && !contenders.is_empty() && self.options.wants(Check::MixedLockNames) {
            self.suspect_locks.push(path.clone());
        }
        // Whatever their names, contenders in two directories do not see each other.
        let has_rival = candidate.is_some() && !contenders.is_empty();
        contenders.extend(candidate);
        self.measure(&path, Gauge::Listing { children }, listing_bytes, self.max_request);
        if contenders.len() > 1
            && let Some(warning) = mixed_names_warning(contenders.iter().map(String::as_str))
        {
            self.add(Finding::new(Check::MixedLockNames, warning), &path);
        } else if has_rival {
            let evidence = "both this node and its child candidates have contenders; two libraries use this election, so \
                            each can elect its own leader";
            self.add(Finding::new(Check::MixedLockNames, evidence), &path);
        } else if path.name() == "candidates"
            && let Some(election) = self.ancestors.last_mut()
        {
            election.candidate = contenders.into_iter().next();
        }
    }

    fn count_ephemeral(&mut self, path: &ZkPath, stat: &Stat) {
        let new = || SessionNodes { first: path.clone(), count: 0, path_bytes: 0, recent_bytes: 0 };
        let owned = self.sessions.entry(stat.ephemeral_owner).or_insert_with(new);
        let bytes = LENGTH_BYTES + path.as_str().len() as u64;
        owned.count += 1;
        owned.path_bytes += bytes;
        if stat.ctime >= self.recent_since {
            owned.recent_bytes += bytes;
        }
    }

    /// Records a `NearLimit` if `used` is near `limit`.
    pub(super) fn measure(&mut self, path: &ZkPath, gauge: Gauge, used: u64, limit: u64) {
        if !self.options.is_near(used, limit) {
            return;
        }
        let near_limit = NearLimit::new(path, gauge, used, limit);
        let check = near_limit.check();
        if !self.options.wants(check) {
            return;
        }
        let nearest = self.near_limits.entry(check).or_default();
        nearest.insert(
            nearest.partition_point(|other| other.share() >= near_limit.share()),
            near_limit,
        );
        if nearest.len() > self.options.max_findings {
            nearest.pop();
            *self.report.omitted.entry(check).or_default() += 1;
        }
    }

    /// Reports the locks that share their path with a semaphore.
    async fn check_locks(&mut self) {
        let conn = self.conn;
        let locks = std::mem::take(&mut self.suspect_locks);
        let reads: Vec<_> = locks.iter().map(|lock| rival_semaphore(conn, lock)).collect();
        let rivals = join_all(reads).await;
        for (lock, rival) in locks.iter().zip(rivals) {
            match rival {
                Ok(None) => {}
                Ok(Some(_)) => self.add(Finding::new(Check::MixedLockNames, RIVAL_SEMAPHORE), lock),
                Err(err) => {
                    let reason = format!("{}: {}", self.shown(lock), err.kind());
                    self.report.checks.leave(&[Check::MixedLockNames], &reason);
                }
            }
        }
    }

    /// Checks the contenders and the locks that need further reads.
    pub(super) async fn check_suspects(&mut self) {
        self.check_persistent_contenders().await;
        self.check_locks().await;
    }

    /// Reports the persistent contenders, except in copies, where all nodes are persistent.
    async fn check_persistent_contenders(&mut self) {
        let paths = std::mem::take(&mut self.persistent_contenders);
        let locks: Vec<_> = paths.chunk_by(|one, other| one.parent() == other.parent()).collect();
        let firsts = locks.iter().filter_map(|contenders| contenders.first());
        let lookups: Vec<_> = firsts.map(|path| enclosing_copy(self.conn, path)).collect();
        let copies = join_all(lookups).await;
        for (contenders, copy) in locks.into_iter().zip(copies) {
            if matches!(copy, Ok(Some(_))) {
                continue;
            }
            for path in contenders {
                let evidence = "it is named like a contender, but is persistent";
                self.add(Finding::new(Check::LockWithoutSession, evidence), path);
            }
        }
    }

    /// Notes the copy that `root` is in. A scan of `root` misses it, because the mirror's nodes are beside the copy.
    pub(super) async fn find_copy_around(&mut self, root: &ZkPath) {
        if !self.options.wants(Check::Mirror) {
            return;
        }
        match enclosing_copy(self.conn, root).await {
            Ok(copy) => self.copies.extend(copy),
            Err(err) => {
                let reason = format!("{}: {}", self.shown(root), err.kind());
                self.report.checks.leave(&[Check::Mirror], &reason);
            }
        }
    }

    /// Reports the copies that are stale or incomplete. In a saved tree, their age means nothing.
    async fn check_copies(&mut self, age: TreeAge) {
        let max_age = if age == TreeAge::Live { mirrors::MAX_AGE } else { Duration::MAX };
        let conn = self.conn;
        let copies = std::mem::take(&mut self.copies);
        let reads: Vec<_> = copies.iter().map(|copy| Status::read(conn, copy.clone())).collect();
        let statuses = join_all(reads).await;
        for (copy, status) in copies.iter().zip(statuses) {
            match mirrors::judge(status, max_age) {
                Ok(findings) => {
                    for finding in findings {
                        self.add(finding, copy);
                    }
                }
                Err(err) => {
                    let reason = format!("{}: {}", self.shown(copy), err.kind());
                    self.report.checks.leave(&[Check::Mirror], &reason);
                }
            }
        }
    }

    /// Reports the nodes of a session that no longer exists.
    pub(super) fn add_abandoned(&mut self, session: i64) {
        let Some(SessionNodes { first, count, .. }) = self.sessions.remove(&session) else {
            return;
        };
        let evidence = format!(
            "its session {session:#x} no longer exists, but still owns {}",
            counted(count, "node")
        );
        self.add(Finding::new(Check::EphemeralWithoutSession, evidence), &first);
    }

    /// Completes all checks. `age` says whether rates can be measured.
    pub(super) async fn finish(mut self, age: TreeAge) {
        while let Some(done) = self.ancestors.pop() {
            self.complete(done);
        }
        self.check_suspects().await;
        self.check_copies(age).await;
        self.report_large_sessions(age);
        self.report_near_limits(age).await;
        self.report_unreadable();
    }

    /// Reports the sessions whose ephemeral paths together come near the size limit of a request, largest first.
    fn report_large_sessions(&mut self, age: TreeAge) {
        let mut sessions: Vec<_> = self
            .sessions
            .drain()
            .filter(|(_, it)| self.options.is_near(it.path_bytes, self.max_request))
            .collect();
        sessions.sort_by_key(|(id, owned)| (std::cmp::Reverse(owned.path_bytes), *id));
        for (session, owned) in sessions {
            let used = share(owned.path_bytes, self.max_request, "bytes");
            let evidence = format!(
                "its session {session:#x} owns {}, whose paths take {used}",
                counted(owned.count, "node")
            );
            let mut finding = Finding::new(Check::EphemeralsNearLimit, evidence);
            if owned.path_bytes >= self.max_request {
                finding = finding.with_severity(Severity::Failure);
            } else if age == TreeAge::Live {
                finding = finding.with_forecast(
                    self.max_request - owned.path_bytes,
                    owned.recent_bytes,
                    RECENT,
                );
            }
            self.add(finding, &owned.first);
        }
    }

    async fn report_near_limits(&mut self, age: TreeAge) {
        let near_limits: Vec<NearLimit> =
            std::mem::take(&mut self.near_limits).into_values().flatten().collect();
        let live = (age == TreeAge::Live).then_some(self.conn);
        let findings: Vec<_> =
            near_limits.iter().map(|near_limit| near_limit.finding(live)).collect();
        for (near_limit, finding) in near_limits.iter().zip(join_all(findings).await) {
            self.add(finding, &near_limit.path);
        }
    }

    fn report_unreadable(&mut self) {
        if let Some(Unreadable { count, first_error: err }) = self.unreadable.take() {
            let path = ZkPath::new(err.path()).map(|path| self.shown(&path));
            let first = path.map_or_else(|_| err.path().into(), |path| path.to_string());
            let reason =
                format!("{} could not be read; {first}: {}", counted(count, "subtree"), err.kind());
            self.report.checks.leave(&NEED_NODES, &reason);
        }
    }
}

/// Whether a tree still changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TreeAge {
    Live,
    Saved,
}
