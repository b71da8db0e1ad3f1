//! The nodes of a queue in each layout: directories, item names, and Curator's framing of data.
//!
//! In every layout, items wait in *lanes*: directories whose names sort in taking order ([`ItemName`]). A claim is an
//! ephemeral node in another directory, with the name of its item.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};

use crate::conn::{Conn, ConnExt};
use crate::model::{
    Acl, Error, ErrorKind, Mode, Multi, Perms, Result, Stat, Version, ZkPath, if_exists,
};
use crate::recipes::common::NodeKind::QueueChild;
use crate::recipes::common::directory::create_if_missing;
use crate::recipes::common::topo_paths::check_not_topo_lock;
use crate::recipes::common::{Layout, session_for_writes};

/// The priority of an item that names none. It is Kazoo's default too.
const DEFAULT_PRIORITY: u16 = 100;
/// The end of the name of a lane with delayed items.
const DELAYED: &str = "-delayed";
/// The digits of the priority with which native lanes and items start.
const PRIORITY_DIGITS: usize = 3;
/// The digits of a `u32` in hexadecimal: a random id, a number of attempts, or Curator's priority.
const HEX_DIGITS: usize = 8;
/// The digits of a due time in Unix milliseconds. They last until the year 2286.
const DUE_DIGITS: usize = 13;
/// The digits that the servers append to a sequential node's name.
const SEQUENCE_DIGITS: usize = 10;
/// The start of the data of Curator's items.
const FRAME_HEADER: [u8; 4] = [0, 1, 0, 1];
/// Precedes the length and the bytes of each message.
const MESSAGE_TAG: u8 = 1;
/// Follows the last message.
const END_TAG: u8 = 2;

/// The name of an item. Names sort in taking order: as text, but without the random part `_<id>` of native names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ItemName(pub(super) String);

impl ItemName {
    fn sort_key(&self) -> (&str, &str, &str) {
        let (head, rest) = self.0.split_once('_').unwrap_or((&self.0, ""));
        (head, rest.get(HEX_DIGITS..).unwrap_or_default(), &self.0)
    }
}

impl Ord for ItemName {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for ItemName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl From<&ZkPath> for ItemName {
    fn from(item: &ZkPath) -> Self {
        ItemName(item.name().to_owned())
    }
}

/// The directories of one queue.
#[derive(Clone, Debug)]
pub struct Dirs {
    pub(super) layout: Layout,
    pub(super) root: ZkPath,
    /// The parent of the lanes in the native layout, and the only lane in the others.
    pub items: ZkPath,
    /// The ephemeral nodes with which workers hold items.
    pub claims: ZkPath,
    /// The items that are set aside.
    pub failed: ZkPath,
    pub(super) receipts: ZkPath,
    /// The line of idle workers. It is created when it is first needed.
    pub(super) idle: ZkPath,
}

impl Dirs {
    /// Only Curator's layout uses `lock_path`.
    pub fn new(root: &ZkPath, layout: Layout, lock_path: &ZkPath) -> Self {
        let (items, claims, extras_parent) = match layout {
            Layout::Kazoo => (root.child("entries"), root.child("taken"), root),
            Layout::Curator => (root.clone(), lock_path.clone(), lock_path),
            _ => (root.child("items"), root.child("claims"), root),
        };
        let failed = extras_parent.child("failed");
        let receipts = extras_parent.child("receipts");
        Dirs {
            layout,
            root: root.clone(),
            items,
            claims,
            failed,
            receipts,
            idle: extras_parent.child("idle"),
        }
    }

    /// Whether one of these directories is called `name`.
    pub fn has(&self, name: &str) -> bool {
        [&self.items, &self.claims, &self.failed, &self.receipts, &self.idle]
            .iter()
            .any(|dir| dir.name() == name)
    }

    /// Whether `data` begins as the items of Curator do.
    pub fn is_curator_frame(data: &[u8]) -> bool {
        data.starts_with(&FRAME_HEADER)
    }

    pub(super) fn is_native(&self) -> bool {
        self.layout == Layout::Native
    }

    pub(super) fn is_curator(&self) -> bool {
        self.layout == Layout::Curator
    }

    /// Refuses a path whose children, `names`, belong to another layout or recipe.
    pub(super) fn check(&self, names: &[String]) -> Result<()> {
        let Some(child) = QueueChild.find_conflict(self.layout, names) else { return Ok(()) };
        let why = child.refusal(QueueChild);
        Err(Error::new("queue", &self.root, ErrorKind::BadArguments).with_detail(why))
    }

    /// Checks the layout, and creates the directories that are missing.
    pub(super) async fn prepare(&self, conn: &dyn Conn, acl: &[Acl]) -> Result<()> {
        check_not_topo_lock(conn, &self.root).await?;
        let session = session_for_writes(conn, &self.root).await?;
        if self.is_curator() && session.cell() != conn.session(&self.claims).await?.cell() {
            let why = "the lock path must be in the cell of the queue";
            return Err(Error::new("queue", &self.claims, ErrorKind::CrossCell).with_detail(why));
        }
        let dirs = [&self.items, &self.claims, &self.failed, &self.receipts];
        let children = conn.children(&self.root).start();
        let stats = dirs.map(|dir| conn.exists(dir).start());
        self.check(&if_exists(children.await)?.unwrap_or_default().names)?;
        for (dir, stat) in dirs.into_iter().zip(stats) {
            if stat.await?.is_none() {
                create_if_missing(conn, dir, &[], acl).await?;
            }
        }
        Ok(())
    }

    /// Returns the lanes in taking order, given the children of `items` in the native layout.
    pub fn lanes(&self, names: &[String]) -> Vec<ZkPath> {
        let mut lanes: Vec<_> = names
            .iter()
            .filter_map(|name| {
                let priority = name.strip_suffix(DELAYED).unwrap_or(name);
                // Items that are due go first, so that a backlog cannot hold them up forever.
                is_number(priority, PRIORITY_DIGITS).then_some((
                    priority,
                    !name.ends_with(DELAYED),
                    name,
                ))
            })
            .collect();
        lanes.sort_unstable();
        lanes.into_iter().map(|(.., name)| self.items.child(name)).collect()
    }

    /// Whether new items of `lane` always sort after the present ones.
    pub(super) fn is_append_only(&self, lane: &ZkPath) -> bool {
        self.is_native() && !is_delayed(lane)
    }

    /// Whether the child `name` of `lane` is an item.
    pub fn is_item(&self, lane: &ZkPath, name: &str) -> bool {
        match self.layout {
            Layout::Kazoo => name.starts_with("entry-"),
            Layout::Curator => name.starts_with("queue-"),
            _ => {
                let has_lane_priority =
                    lane.name().get(..PRIORITY_DIGITS) == name.get(..PRIORITY_DIGITS);
                let needs_due_time = !self.is_append_only(lane);
                has_lane_priority && self.due(name).is_some() == needs_due_time
            }
        }
    }

    /// Returns the items among `names`, the children of `lane`.
    pub(super) fn items(&self, lane: &ZkPath, names: Vec<String>) -> BTreeSet<ItemName> {
        names.into_iter().filter(|name| self.is_item(lane, name)).map(ItemName).collect()
    }

    /// Returns writes that make Curator's consumers look for free items. They watch only the items' directory.
    pub(super) fn wake_up_writes(&self) -> Multi {
        let mark = self.items.child("released");
        Multi::new().create(&mark, "", Mode::Persistent).delete(&mark, Version::Any)
    }

    /// Returns the path of a new item without its sequence number; `None` if `due` is too late.
    pub(super) fn prefix(&self, priority: Option<u16>, due: Option<Duration>) -> Option<ZkPath> {
        // The random part keeps a name from repeating after its directory was deleted.
        let id = format!("_{:08x}-", fastrand::u32(..));
        let number = format!("{:0PRIORITY_DIGITS$}", priority.unwrap_or(DEFAULT_PRIORITY));
        Some(match (&self.layout, priority, due) {
            (Layout::Kazoo, ..) => self.items.child(&format!("entry-{number}-")),
            (Layout::Curator, None, _) => self.items.child("queue-"),
            (Layout::Curator, Some(priority), _) => {
                self.items.child(&format!("queue-1{priority:08X}"))
            }
            (_, _, None) => self.items.child(&number).child(&format!("{number}{id}")),
            (_, _, Some(due)) => {
                let due = format!("{:0DUE_DIGITS$}", due.as_nanos().div_ceil(1_000_000));
                let lane = self.items.child(&format!("{number}{DELAYED}"));
                is_number(&due, DUE_DIGITS).then(|| lane.child(&format!("{number}-{due}{id}")))?
            }
        })
    }

    /// Returns the path to which the native item `name` moves until `due`; `None` if `due` is too late.
    ///
    /// The new name keeps the item's sequence number, its `attempts` so far, and its first name:
    /// `<priority>-<due>_<attempts>-<sequence>+<first name>`.
    pub(super) fn postponed(&self, name: &str, due: Duration, attempts: u32) -> Option<ZkPath> {
        let first = first_name(name);
        let priority = first.get(..PRIORITY_DIGITS)?;
        let sequence = first.rsplit('-').next()?;
        // A name must not repeat, because claims are named after it.
        let due = due.as_millis().max(self.due(name).unwrap_or_default().as_millis() + 1);
        let due = format!("{due:0DUE_DIGITS$}");
        let lane = self.delayed_lane(first)?;
        is_number(&due, DUE_DIGITS)
            .then(|| lane.child(&format!("{priority}-{due}_{attempts:08x}-{sequence}+{first}")))
    }

    /// Returns the lane to which the item `name` moves when it is postponed; `None` unless the layout is native.
    pub(super) fn delayed_lane(&self, name: &str) -> Option<ZkPath> {
        let priority = name.get(..PRIORITY_DIGITS).filter(|_| self.is_native())?;
        Some(self.items.child(&format!("{priority}{DELAYED}")))
    }

    /// Returns the Unix time before which the item `name` must not be taken.
    pub(super) fn due(&self, name: &str) -> Option<Duration> {
        let (millis, _) = name.get(PRIORITY_DIGITS..)?.strip_prefix('-')?.split_once('_')?;
        if !self.is_native() || !is_number(millis, DUE_DIGITS) {
            return None;
        }
        Some(Duration::from_millis(millis.parse().ok()?))
    }

    /// Returns the priority in the item's `name`.
    pub(super) fn priority(&self, name: &str) -> Option<i64> {
        match self.layout {
            Layout::Kazoo => name.split('-').nth(1)?.parse().ok(),
            Layout::Curator => {
                let rest = name.strip_prefix("queue-")?.split('-').next()?;
                // One digit for the sign precedes the bits.
                let end = 1 + HEX_DIGITS;
                let bits = rest.get(1..end).filter(|_| rest.len() == end + SEQUENCE_DIGITS)?;
                Some(u32::from_str_radix(bits, 16).ok()?.cast_signed().into())
            }
            _ => name.get(..PRIORITY_DIGITS)?.parse().ok(),
        }
    }

    /// Returns the node data for `messages`. Only Curator's nodes hold more than one.
    pub(super) fn encode(&self, messages: &[Bytes]) -> Bytes {
        if !self.is_curator() {
            return messages.first().cloned().unwrap_or_default();
        }
        let mut data = FRAME_HEADER.to_vec();
        for message in messages {
            data.put_u8(MESSAGE_TAG);
            data.put_u32(message.len().try_into().unwrap_or(u32::MAX));
            data.put_slice(message);
        }
        data.put_u8(END_TAG);
        data.into()
    }

    /// Returns the first message in a node's `data` and the others; `None` if it has none, or is not valid.
    pub(super) fn decode(&self, mut data: Bytes) -> Option<(Bytes, Vec<Bytes>)> {
        if !self.is_curator() {
            return Some((data, Vec::new()));
        }
        if data.try_get_u32().ok()?.to_be_bytes() != FRAME_HEADER {
            return None;
        }
        let mut messages = Vec::new();
        loop {
            match data.try_get_u8().ok()? {
                MESSAGE_TAG => {
                    let len = usize::try_from(data.try_get_u32().ok()?).ok()?;
                    messages.push((len <= data.len()).then(|| data.split_to(len))?);
                }
                END_TAG if data.is_empty() && !messages.is_empty() => {
                    return Some((messages.remove(0), messages));
                }
                _ => return None,
            }
        }
    }
}

/// Returns the ACL with which `item` is moved: `configured`, or else its own, so that a protected item stays protected.
pub(super) async fn acl_for_move(
    conn: &dyn Conn,
    item: &ZkPath,
    configured: &[Acl],
) -> Result<Vec<Acl>> {
    if !configured.is_empty() {
        return Ok(configured.to_vec());
    }
    // The move reports a missing item. An empty ACL stands for the connection's default.
    let acl = if_exists(conn.acl(item).await)?.map(|(acl, _)| acl);
    let acl = acl.filter(|acl| *acl != Acl::open()).unwrap_or_default();
    // An entry whose digest hash the server hides cannot be copied, so it is replaced by this client's identity. That
    // is safe only if the entry is the sole reader, which must be this client. Another user would be locked out.
    let readers = acl.iter().filter(|entry| entry.perms.has(Perms::READ)).count();
    if acl.iter().any(|entry| entry.is_hidden() && (readers > 1 || !entry.perms.has(Perms::READ))) {
        return Err(Error::new("", item, ErrorKind::NoAuth).with_detail(
            "its ACL cannot be copied, because the server hides digest hashes; \
             give this client ADMIN on the items, or set the ACL of the queue",
        ));
    }
    let without_hidden =
        |entry: Acl| if entry.is_hidden() { Acl::creator(entry.perms) } else { entry };
    Ok(acl.into_iter().map(without_hidden).collect())
}

/// Returns the name with which the native item `name` was stored, before it was postponed.
pub(super) fn first_name(name: &str) -> &str {
    name.split_once('+').map_or(name, |(_, first)| first)
}

/// Returns the attempts that the native item `name` had when it was last postponed.
fn earlier_attempts(name: &str) -> Option<u32> {
    let (head, _) = name.split_once('+')?;
    let (_, rest) = head.split_once('_')?;
    u32::from_str_radix(rest.get(..HEX_DIGITS)?, 16).ok()
}

/// Whether a worker has postponed the item `name`, with or without using an attempt.
pub(super) fn is_retry(name: &str) -> bool {
    earlier_attempts(name).is_some()
}

pub(super) fn is_delayed(lane: &ZkPath) -> bool {
    lane.name().ends_with(DELAYED)
}

fn is_number(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Why an item was set aside. `Display` writes the word that appears in the name of the item's node, such as
/// `attempts`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::{Queue, SetAsideReason};
/// let queue = Queue::new(zkcells::MemoryConn::new(), "/app/jobs");
/// queue.put("send mail").await?;
/// queue.take().await?.set_aside().await?;
/// assert_eq!(queue.list().await?[0].reason, Some(SetAsideReason::Rejected));
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SetAsideReason {
    /// It has used up its attempts. The logs of the workers have the errors.
    Attempts,
    /// Its data could not be decoded.
    Undecodable,
    /// A worker has called [`Claim::set_aside`](super::Claim::set_aside) or
    /// [`Delivery::set_aside`](super::Delivery::set_aside) before its last attempt.
    Rejected,
}

impl SetAsideReason {
    fn word(self) -> &'static str {
        match self {
            SetAsideReason::Attempts => "attempts",
            SetAsideReason::Undecodable => "undecodable",
            SetAsideReason::Rejected => "rejected",
        }
    }

    /// Returns a name under which the item `name` is set aside. All releases find `name` before its last hyphen.
    pub(super) fn name_for(self, name: &str) -> String {
        // The names of other libraries' items can repeat.
        format!("{name}-{self}.{:010}", fastrand::u32(..))
    }

    pub(super) fn of(name: &str) -> Option<Self> {
        let (word, _) = name.rsplit('-').next()?.split_once('.')?;
        [Self::Attempts, Self::Undecodable, Self::Rejected].into_iter().find(|it| it.word() == word)
    }
}

impl fmt::Display for SetAsideReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// How often the item `name` with this `stat` has been claimed, in the native layout.
pub(super) fn attempts(name: &str, stat: &Stat) -> u32 {
    // Each claim creates and deletes a child, so it adds 2 to `cversion`.
    earlier_attempts(name).unwrap_or(0).saturating_add(stat.cversion.cast_unsigned() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn curator() -> Dirs {
        let lock_path = ZkPath::new("/locks").unwrap();
        Dirs::new(&ZkPath::new("/q").unwrap(), Layout::Curator, &lock_path)
    }

    #[test]
    fn frames_and_priorities_match_curator_5_9() {
        let dirs = curator();
        let hi = b"\0\x01\0\x01\x01\0\0\0\x02hi\x02";
        assert_eq!(dirs.encode(&["hi".into()]), &hi[..]);
        assert_eq!(dirs.decode(Bytes::from_static(hi)), Some(("hi".into(), vec![])));
        for len in 0..hi.len() {
            assert_eq!(dirs.decode(Bytes::from_static(&hi[..len])), None);
        }
        assert_eq!(dirs.prefix(Some(255), None).unwrap(), "/q/queue-1000000FF");
        assert_eq!(dirs.priority("queue-0FFFFFFFF0000000007"), Some(-1));
        assert_eq!(dirs.priority("queue-0000000007"), None);
    }
}
