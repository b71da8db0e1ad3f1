//! `Step`: sends the next request for each of some items of a scan, and gives them their replies.
//!
//! If a scan reads ACLs or leaves out data, the step first learns the sizes of the nodes, and then reads the data that
//! fits. Otherwise it reads the nodes at once, and the connection stops when the allowance is spent.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;

use tokio::task::coop::has_budget_remaining;

use super::item::{ItemState, ScanItem};
use super::{Entry, MAX_UNSIZED_BYTES, MAX_WINDOW, Scan, entry_of};
use crate::cells::Cells;
use crate::conn::{ConnExt as _, Pending};
use crate::model::{
    Acl, Allowance, Children, ErrorKind, LeaveWatch, Moment, Op, Read, ReadReply, Reply, Request,
    Result, SizeEstimate, Stat, ZkPath,
};
use crate::tree::read::{BatchReader, Window, read_sized_at};
use crate::tree::stats::stats;

/// With more children, `/zk` is an ordinary directory of one ensemble.
const MAX_CELLS: usize = 1000;

pub(super) struct Step<'a> {
    pub(super) scan: Scan<'a>,
    pub(super) allowance: Allowance,
    /// Whether no other step of the scan is running.
    pub(super) is_alone: bool,
    /// Whether its few nodes are all that the scan can read now, so that a round trip costs more than their lists.
    pub(super) is_small_level: bool,
    /// Whether its nodes probably have no data that the scan leaves out, so that their sizes are not worth a read.
    pub(super) expects_small: bool,
}

pub(super) struct StepResult {
    /// The items of the step, and the new ones for their children.
    pub(super) items: VecDeque<ScanItem>,
    pub(super) read: StepSize,
}

/// How much a step has read, which decides the size of the window.
#[derive(Default)]
pub(super) struct StepSize {
    pub(super) nodes: usize,
    /// The size of their data.
    pub(super) bytes: usize,
    pub(super) has_unwanted_data: bool,
    /// The number of their children.
    names: usize,
}

/// A node whose size is known, with its ACL if the scan reads ACLs.
struct SizedNode<'a> {
    item: &'a mut ScanItem,
    acl: Vec<Acl>,
    stat: Stat,
}

impl Step<'_> {
    pub(super) async fn run(self, mut items: Vec<ScanItem>) -> StepResult {
        for item in &mut items {
            if let ItemState::Unlisted(entry, at) = &item.state {
                item.list = Some(self.list(&item.path, Some((&entry.stat, *at))));
            }
        }
        let unread = items.iter_mut().filter(|it| matches!(it.state, ItemState::Unread)).collect();
        let read = self.read(unread).await;
        let mut all = VecDeque::with_capacity(items.len());
        for mut item in items {
            let mut below = None;
            if let (Some(list), ItemState::Unlisted(..)) = (item.list.take(), &item.state) {
                match list.await {
                    Ok(children) => below = self.accept_children(&mut item, children).await,
                    Err(err) => item.state = ItemState::Done(Err(err)),
                }
            }
            all.push_back(item);
            all.extend(below);
        }
        StepResult { items: all, read }
    }

    /// Whether `item` is listed while its node is read.
    fn lists_early(&self, item: &ScanItem) -> bool {
        self.is_small_level && self.scan.options.max_depth != Some(item.depth)
    }

    /// Requests the children of `path`. `known` has its stat, with the time at which that was read.
    fn list(&self, path: &ZkPath, known: Option<(&Stat, Moment)>) -> Pending<Children> {
        let node_size = known.map(|(stat, at)| SizeEstimate {
            bytes: stat.names_bytes().saturating_add(stat.data_bytes()),
            at,
        });
        let request = Request::new(Op::Children(LeaveWatch::No), path.clone()).in_scan();
        self.scan.conn.call(Request { node_size, ..request }).and_then(|reply| match reply {
            Reply::Children(children, _) => Ok(children),
            _ => Err(ErrorKind::Unexpected.into()),
        })
    }

    /// Completes the unlisted `item`, and returns the item for its `children`.
    async fn accept_children(&self, item: &mut ScanItem, children: Children) -> Option<ScanItem> {
        let Children { names, stat } = children;
        let ItemState::Unlisted(mut entry, _) =
            std::mem::replace(&mut item.state, ItemState::Unread)
        else {
            return None;
        };
        if !self.has_kept_acl(&item.path, entry.stat, stat).await {
            item.read_again();
            return None;
        }
        // The sequence counter must not be older than the names.
        let Stat { cversion, num_children, pzxid, .. } = stat;
        entry.stat = Stat { cversion, num_children, pzxid, ..entry.stat };
        item.state = ItemState::Done(Ok(entry));
        if names.is_empty() || self.scan.filter.is_some_and(|it| !it.enters(&item.path, &names)) {
            return None;
        }
        let mut below = ScanItem::unread(item.path.clone(), item.depth);
        below.state = if item.path.as_str() == Cells::PREFIX && names.len() <= MAX_CELLS {
            ItemState::Cells(names.iter().map(|name| item.path.child(name)).collect())
        } else {
            ItemState::Names(names.into_iter())
        };
        Some(below)
    }

    /// Reads as many nodes of `unread` as the allowance permits.
    async fn read(&self, unread: Vec<&mut ScanItem>) -> StepSize {
        let (sized, at) = match self.scan.max_data_bytes() {
            _ if self.scan.options.acl => self.read_acls(unread).await,
            Some(max) if max == usize::MAX || self.expects_small => {
                return self.read_unsized(unread).await;
            }
            _ => self.read_stats(unread).await,
        };
        self.read_data(sized, at).await
    }

    async fn read_unsized(&self, mut unread: Vec<&mut ScanItem>) -> StepSize {
        let reads = unread.iter().map(|item| Read::Get(item.path.clone())).collect();
        let adjust = |request| Request {
            allowance: Some(self.allowance.clone()),
            is_pipelined: !self.is_alone,
            ..request
        };
        let mut reader = BatchReader::new(self.scan.conn, reads, Window::DATA).adjusted(&adjust);
        let mut at = Moment::now();
        // Lists of unknown size follow the reads, so that they wait with those for their sizes, and are paced. A
        // connection may read their data, too, so only a scan that wants all data sends them.
        reader.send();
        let wants_all = self.scan.max_data_bytes() == Some(usize::MAX);
        for item in unread.iter_mut().filter(|item| wants_all && self.lists_early(item)) {
            item.list = Some(self.list(&item.path, None));
        }
        let mut size = StepSize::default();
        while size.bytes < MAX_UNSIZED_BYTES
            && let Some(batch) = with_age(reader.next(), &mut at).await
        {
            for (item, (path, reply)) in
                unread.iter_mut().skip(size.nodes).zip(batch.into_replies())
            {
                let entry = entry_of(&path, reply);
                // Later steps read the rest. Reporting the whole allowance makes them shorter, even if it was spent
                // by later nodes, which `size` does not count.
                if entry.as_ref().is_err_and(|err| err.kind() == ErrorKind::TooLarge)
                    && self.allowance.is_spent()
                {
                    return StepSize { bytes: size.bytes.max(MAX_UNSIZED_BYTES), ..size };
                }
                self.accept(item, entry, at, &mut size);
            }
        }
        size
    }

    async fn read_stats<'i>(&self, unread: Vec<&'i mut ScanItem>) -> (Vec<SizedNode<'i>>, Moment) {
        let paths: Vec<_> = unread.iter().map(|item| item.path.clone()).collect();
        let mut at = Moment::now();
        let replies = with_age(stats(self.scan.conn, &paths), &mut at).await;
        // `exists` gives no reason for a missing root of the scan, but the error of `get` can.
        let explain = |(item, reply): (&&mut ScanItem, Result<ReadReply>)| match reply {
            Ok(ReadReply::Exists(None)) if item.depth == 0 => {
                self.scan.conn.get(&item.path).start().and_then(|it| Ok(ReadReply::Node(it)))
            }
            reply => Pending::ready(reply),
        };
        let replies: Vec<_> = unread.iter().zip(replies).map(explain).collect();
        let mut sized = Vec::new();
        for (item, reply) in unread.into_iter().zip(replies) {
            let reply = reply.await;
            match entry_of(&item.path, reply) {
                Ok(Entry { stat, .. }) => sized.push(SizedNode { item, acl: Vec::new(), stat }),
                Err(err) => item.state = ItemState::Done(Err(err)),
            }
        }
        (sized, at)
    }

    async fn read_acls<'i>(&self, unread: Vec<&'i mut ScanItem>) -> (Vec<SizedNode<'i>>, Moment) {
        let request = |item: &&mut ScanItem| Request::new(Op::Acl, item.path.clone()).in_scan();
        let mut pending: Vec<_> =
            unread.iter().map(|item| self.scan.conn.call(request(item))).collect();
        let mut at = Moment::now();
        // Replies arrive in order, so waiting for the last one first saves a wakeup for each node.
        if let Some(last) = pending.pop() {
            pending.push(Pending::ready(with_age(last, &mut at).await));
        }
        let mut sized = Vec::new();
        for (item, reply) in unread.into_iter().zip(pending) {
            match reply.await {
                Ok(Reply::Acl(acl, stat)) => sized.push(SizedNode { item, acl, stat }),
                Ok(_) => item.state = ItemState::Done(Err(ErrorKind::Unexpected.into())),
                Err(err) => item.state = ItemState::Done(Err(err)),
            }
        }
        (sized, at)
    }

    /// Reads the wanted data of the first nodes of `sized` that fit the allowance. Their sizes were read at `at`.
    async fn read_data(&self, mut sized: Vec<SizedNode<'_>>, mut at: Moment) -> StepSize {
        let mut reads = Vec::new();
        let mut fitting = 0;
        for SizedNode { item, stat, .. } in &sized {
            if self.scan.wants_data(stat) {
                // The first node is read at any size.
                let has_room = !self.allowance.is_spent();
                self.allowance.spend(stat.data_bytes());
                if self.allowance.is_spent() && !(has_room && reads.is_empty()) {
                    break;
                }
                reads.push((Read::Get(item.path.clone()), Some(stat.data_bytes())));
            }
            fitting += 1;
        }
        sized.truncate(fitting);
        let mut names = 0;
        for SizedNode { item, stat, .. } in &mut sized {
            // Without a read of data, the next step lists them just as early.
            if !reads.is_empty()
                && self.lists_early(item)
                && stat.num_children > 0
                && names < MAX_WINDOW
            {
                names += stat.num_children.unsigned_abs() as usize;
                item.list = Some(self.list(&item.path, Some((stat, at))));
            }
        }
        let adjust = |request| Request { is_pipelined: !self.is_alone, ..request };
        let replies = read_sized_at(self.scan.conn, reads, at, &adjust);
        let mut replies = with_age(replies, &mut at).await.into_iter();
        let mut size = StepSize::default();
        for SizedNode { item, acl, stat } in sized {
            let reply = if self.scan.wants_data(&stat) { replies.next() } else { None };
            let mut entry =
                entry_of(&item.path, reply.unwrap_or(Ok(ReadReply::Exists(Some(stat)))));
            if let Ok(entry) = &mut entry
                && self.scan.options.acl
            {
                if !self.has_kept_acl(&item.path, stat, entry.stat).await {
                    item.read_again();
                    continue;
                }
                entry.acl = acl;
                entry.stat.aversion = stat.aversion;
            }
            self.accept(item, entry, at, &mut size);
        }
        size
    }

    /// Gives `item` the `entry` that was read at `at`, and adds it to `size`.
    fn accept(&self, item: &mut ScanItem, entry: Result<Entry>, at: Moment, size: &mut StepSize) {
        // A filtered scan lists even a large leaf, because older servers show the stat of an unreadable node.
        let is_filtered = self.scan.filter.is_some()
            && entry.as_ref().is_ok_and(|entry| !self.scan.wants_data(&entry.stat));
        // Long lists wait for their turn, so that they are not all in memory at once.
        item.list.take_if(|_| size.names >= MAX_WINDOW);
        size.names += entry.as_ref().map_or(0, |it| it.stat.num_children.unsigned_abs() as usize);
        item.state = match entry {
            Ok(entry)
                if (entry.stat.num_children > 0 || is_filtered)
                    && self.scan.options.max_depth != Some(item.depth) =>
            {
                ItemState::Unlisted(entry, at)
            }
            entry => ItemState::Done(entry),
        };
        size.nodes += 1;
        size.bytes += item.bytes();
        size.has_unwanted_data |= is_filtered;
    }

    /// Whether the ACL of `path` that came with the stat `before`, if any, still applied to a read that returned `after`.
    async fn has_kept_acl(&self, path: &ZkPath, before: Stat, after: Stat) -> bool {
        // A cache may show an old `aversion` indefinitely, because a new ACL fires no watch.
        !self.scan.options.acl
            || before.has_acl_version_of(&after)
            || self.scan.conn.acl(path).await.is_ok_and(|(_, now)| before.has_acl_version_of(&now))
    }
}

/// Returns the output of `reply`, and moves `at` to the last time at which it had not arrived.
///
/// The time of its return would make old sizes look fresh, because a scan is not polled while its caller pauses.
async fn with_age<T>(reply: impl Future<Output = T>, at: &mut Moment) -> T {
    let mut reply = pin!(reply);
    poll_fn(|cx| {
        let poll = reply.as_mut().poll(cx);
        if poll.is_pending() && has_budget_remaining() {
            *at = Moment::now();
        }
        poll
    })
    .await
}
