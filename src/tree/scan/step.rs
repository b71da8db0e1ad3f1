//! `Step`: sends the next reads for each item of a batch, and gives the items their replies.
//!
//! If a scan reads ACLs or leaves out data, one step learns the sizes of the nodes, and the next reads their data.
//! Otherwise the nodes are read at once.
//!
//! A list of children comes without a stat, so a read of its node follows it. The sequence counter in that stat is then no
//! older than the names, and its ACL version shows under which ACL they were listed.

use futures::stream::{self, StreamExt as _};

use super::entry::{Entry, entry_of};
use super::item::{ItemState, ScanItem};
use super::options::Scan;
use crate::cells::Cells;
use crate::conn::ConnExt as _;
use crate::model::{
    Error, ErrorKind, NodeSize, Op, Read, ReadReply, Reply, Request, Result, Stat, ZkPath,
};
use crate::tree::read::{SizedRead, nodes_that_fit, read_within};

/// With more children, `/zk` is an ordinary directory of one ensemble.
const MAX_CELLS: usize = 1000;
/// So few nodes are listed while they are read, because a round trip costs more than the lists of leaves.
const MAX_EARLY_LISTS: usize = 32;
/// After a step with so many nodes and no unwanted data, a search expects small nodes.
const MIN_TYPICAL_NODES: usize = 16;
/// The most ACLs that one scan has requested. Each is a call, and a session's queue has room for 32 such scans.
const MAX_QUEUED_ACLS: usize = 2000;
/// The caller is woken once for this many ACLs.
const ACLS_PER_WAKEUP: usize = 125;

pub(super) struct Step<'a> {
    pub(super) scan: Scan<'a>,
    /// About how many bytes one step may return.
    pub(super) room: usize,
    /// How many nodes like the latest fit into `room`.
    pub(super) fitting_nodes: usize,
    /// Whether the next nodes probably have no data that the scan leaves out, so that their sizes are not worth a read.
    pub(super) expects_small: bool,
}

/// What one step reads of an item.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    Acl,
    Stat,
    Data,
    ListAndData,
    ListAndStat,
}

impl Step<'_> {
    /// Returns `items` after one step, with new items for the children that it has listed.
    pub(super) async fn advance(&mut self, items: Vec<ScanItem>) -> Vec<ScanItem> {
        let is_small = items.iter().filter(|it| !it.is_done()).nth(MAX_EARLY_LISTS).is_none();
        let needs: Vec<Need> = items.iter().map(|item| self.need(item, is_small)).collect();
        let mut reads = Vec::with_capacity(items.len());
        let mut acl_paths = Vec::new();
        for (item, need) in items.iter().zip(&needs) {
            add_reads(item, *need, &mut reads, &mut acl_paths);
        }
        let send = |request| self.scan.conn.call(request);
        let nodes = read_within(&send, reads, Some(self.room));
        let (replies, acls) = futures::join!(nodes, self.read_acls(acl_paths));
        if needs.iter().any(|need| matches!(need, Need::Data | Need::ListAndData)) {
            self.fitting_nodes = nodes_that_fit(&replies, self.room);
        }
        let mut replies = replies.into_iter();
        let mut acls = acls.into_iter();
        let mut advanced = Vec::with_capacity(items.len());
        for (mut item, need) in items.into_iter().zip(&needs) {
            let has_list = matches!(need, Need::ListAndData | Need::ListAndStat);
            let list = if has_list { replies.next().flatten() } else { None };
            let node = match need {
                Need::Nothing => None,
                Need::Acl => acls.next(),
                _ => replies.next().flatten().map(|reply| entry_of(&item.path, reply)),
            };
            // Without a node, there was no room for it, and a later step reads it.
            let below = match node {
                Some(node) => self.accept(&mut item, *need, node, list).await,
                None => None,
            };
            advanced.push(item);
            advanced.extend(below);
        }
        if needs.iter().any(|need| !matches!(need, Need::Nothing | Need::ListAndStat)) {
            self.expects_small =
                needs.len() >= MIN_TYPICAL_NODES && !self.has_unwanted_data(&advanced);
        }
        advanced
    }

    fn need(&self, item: &ScanItem, is_small: bool) -> Need {
        let may_list = is_small && self.scan.options.max_depth != Some(item.depth);
        match (&item.state, self.scan.max_data_bytes()) {
            (ItemState::Unread, _) if self.scan.options.acl => Need::Acl,
            (ItemState::Unread, Some(usize::MAX)) if may_list => Need::ListAndData,
            (ItemState::Unread, Some(max)) if max == usize::MAX || self.expects_small => Need::Data,
            (ItemState::Unread, _) => Need::Stat,
            (ItemState::Sized(entry), _) if may_list && entry.stat.num_children > 0 => {
                Need::ListAndData
            }
            (ItemState::Sized(_), _) => Need::Data,
            (ItemState::Unlisted(_), _) => Need::ListAndStat,
            _ => Need::Nothing,
        }
    }

    fn has_unwanted_data(&self, items: &[ScanItem]) -> bool {
        items.iter().any(|item| match &item.state {
            ItemState::Unlisted(entry) | ItemState::Done(Ok(entry)) => {
                !self.scan.wants_data(&entry.stat)
            }
            _ => false,
        })
    }

    /// Returns the stat and the ACL of each of `paths`.
    async fn read_acls(&self, paths: Vec<ZkPath>) -> Vec<Result<Entry>> {
        let groups: Vec<_> =
            paths.chunks(ACLS_PER_WAKEUP).map(|it| self.read_acl_group(it)).collect();
        let groups = stream::iter(groups).buffered(MAX_QUEUED_ACLS / ACLS_PER_WAKEUP);
        let mut groups = std::pin::pin!(groups);
        let mut entries: Vec<Result<Entry>> = Vec::with_capacity(paths.len());
        while let Some(group) = groups.next().await {
            let is_down = group.iter().any(|it| it.as_ref().is_err_and(Error::is_unavailable));
            entries.extend(group);
            // Each further group would cost another timeout.
            if is_down {
                break;
            }
        }
        entries
    }

    async fn read_acl_group(&self, paths: &[ZkPath]) -> Vec<Result<Entry>> {
        let request = |path: &ZkPath| Request::new(Op::Acl, path.clone()).in_scan();
        let pending: Vec<_> = paths.iter().map(|path| self.scan.conn.call(request(path))).collect();
        let mut entries = Vec::with_capacity(paths.len());
        // Replies arrive in order, so waiting for the last one first saves a wakeup for each node.
        for (path, reply) in paths.iter().zip(pending).rev() {
            entries.push(reply.await.and_then(|reply| match reply {
                Reply::Acl(acl, stat) => {
                    Ok(Entry::new(path.clone(), Default::default(), stat).with_acl(acl))
                }
                _ => Err(Error::unexpected_reply("acl", path)),
            }));
        }
        entries.reverse();
        entries
    }

    /// Gives `item` its `node` and its `list`, which were read for `need`. Returns the item for its children.
    async fn accept(
        &self,
        item: &mut ScanItem,
        need: Need,
        node: Result<Entry>,
        list: Option<Result<ReadReply>>,
    ) -> Option<ScanItem> {
        let mut entry = match node {
            Ok(entry) => entry,
            // `exists` gives no reason for a missing root of the scan, but the error of `get` can.
            Err(err)
                if need == Need::Stat && item.depth == 0 && err.kind() == ErrorKind::NoNode =>
            {
                item.state = ItemState::Sized(Entry::new(
                    item.path.clone(),
                    Default::default(),
                    Stat::default(),
                ));
                return None;
            }
            Err(err) => {
                item.state = ItemState::Done(Err(err));
                return None;
            }
        };
        if let ItemState::Sized(earlier) | ItemState::Unlisted(earlier) =
            std::mem::replace(&mut item.state, ItemState::Unread)
        {
            if !self.has_kept_acl(&item.path, earlier.stat, entry.stat).await {
                item.read_again();
                return None;
            }
            entry = self.combine(earlier, entry, need);
        }
        let wants_data = self.scan.wants_data(&entry.stat);
        // A filtered scan lists even a large leaf, because older servers show the stat of an unreadable node.
        let needs_list = need == Need::ListAndStat
            || ((entry.stat.num_children > 0 || (self.scan.filter.is_some() && !wants_data))
                && self.scan.options.max_depth != Some(item.depth));
        item.state = match list {
            _ if wants_data && matches!(need, Need::Acl | Need::Stat) => ItemState::Sized(entry),
            _ if !needs_list => ItemState::Done(Ok(entry)),
            Some(Ok(ReadReply::Children(names))) => {
                item.state = ItemState::Done(Ok(entry));
                return self.item_below(item, names);
            }
            Some(Ok(_)) => ItemState::Done(Err(ErrorKind::Unexpected.into())),
            Some(Err(err)) if need == Need::ListAndStat => ItemState::Done(Err(err)),
            // The node may have been created after its early list.
            Some(Err(_)) | None => ItemState::Unlisted(entry),
        };
        None
    }

    /// Returns the entry of a node that was read as `earlier`, and then as `later` for `need`.
    fn combine(&self, earlier: Entry, mut later: Entry, need: Need) -> Entry {
        if need == Need::ListAndStat {
            let Stat { cversion, num_children, pzxid, .. } = later.stat;
            return Entry {
                stat: Stat { cversion, num_children, pzxid, ..earlier.stat },
                ..earlier
            };
        }
        if self.scan.options.acl {
            later.acl = earlier.acl;
            later.stat.aversion = earlier.stat.aversion;
        }
        if self.scan.options.only_stats {
            later.data.clear();
        }
        later
    }

    /// Returns the item for the children `names` of `item`, if the scan enters them.
    fn item_below(&self, item: &ScanItem, names: Vec<String>) -> Option<ScanItem> {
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

    /// Whether the ACL of `path` that came with the stat `before`, if any, still applied to a read that returned `after`.
    async fn has_kept_acl(&self, path: &ZkPath, before: Stat, after: Stat) -> bool {
        // A cache may show an old `aversion` indefinitely, because a new ACL fires no watch.
        !self.scan.options.acl
            || before.has_acl_version_of(&after)
            || self.scan.conn.acl(path).await.is_ok_and(|(_, now)| before.has_acl_version_of(&now))
    }
}

/// Adds what `item` needs to `reads`, or to the paths whose ACLs are read.
fn add_reads(item: &ScanItem, need: Need, reads: &mut Vec<SizedRead>, acl_paths: &mut Vec<ZkPath>) {
    let size = match &item.state {
        ItemState::Sized(entry) | ItemState::Unlisted(entry) => Some(NodeSize::of(&entry.stat)),
        _ => None,
    };
    let kinds: &[fn(ZkPath) -> Read] = match need {
        Need::Nothing => &[],
        Need::Acl => return acl_paths.push(item.path.clone()),
        Need::Stat => &[Read::Exists],
        Need::Data => &[Read::Get],
        Need::ListAndData => &[Read::Children, Read::Get],
        Need::ListAndStat => &[Read::Children, Read::Exists],
    };
    reads.extend(kinds.iter().map(|kind| (kind(item.path.clone()), size)));
}
