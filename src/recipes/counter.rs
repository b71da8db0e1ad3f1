//! `Counter`: an integer in one node, to which each `add` counts exactly once.
//!
//! An add reads the node, and sets it at the version that it has read. The node's data has no room to record who
//! wrote it. So the same transaction creates a receipt, a short-lived child that shows after a lost reply
//! whether the add was applied. The exactly-once mode of `retry_change` writes in the same way.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::common::Turns;
use super::common::directory::create_if_missing;
use super::common::topo_paths::check_not_topo_lock;
use crate::conn::receipt::{set_once, sweep};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Acl, BindingPin, DEFAULT_TIMEOUT, Error, ErrorKind, IntoPath, LeaveWatch, Moment, Node, Op,
    Reply, Request, Result, ZkPath, if_exists,
};
use crate::runtime::backoff;

/// How a [`Counter`] stores its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CounterLayout {
    /// Decimal text, such as `258`, as in Kazoo's `Counter`.
    #[default]
    Text,
    /// 8 bytes, signed and big endian, as in Curator's `DistributedAtomicLong`.
    CuratorLong,
    /// 4 bytes, signed and big endian, as in `DistributedAtomicInteger`, `SharedCount`, and Kazoo's `Counter` with
    /// `support_curator=True`.
    CuratorInteger,
}

/// Returns the value that `data` stores in `layout`.
fn decode(layout: CounterLayout, data: &[u8]) -> Option<i64> {
    match layout {
        _ if data.is_empty() => Some(0),
        CounterLayout::CuratorInteger => Some(i32::from_be_bytes(data.try_into().ok()?).into()),
        CounterLayout::CuratorLong => Some(i64::from_be_bytes(data.try_into().ok()?)),
        CounterLayout::Text => zkcells_text::decode(data).ok()?.trim().parse().ok(),
    }
}

/// Returns `None` if `value` does not fit into `layout`.
fn encode(layout: CounterLayout, value: i64) -> Option<Bytes> {
    Some(Bytes::from(match layout {
        CounterLayout::CuratorInteger => i32::try_from(value).ok()?.to_be_bytes().to_vec(),
        CounterLayout::CuratorLong => value.to_be_bytes().to_vec(),
        CounterLayout::Text => value.to_string().into_bytes(),
    }))
}

/// A shared integer. Each [`add`](Self::add) counts exactly once, even after a lost reply or a session expiry.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::Counter;
/// let orders = Counter::new(MemoryConn::new(), "/app/orders");
/// assert_eq!(orders.add(1).await?, 1);
/// assert_eq!(orders.reserve(100).await?, 2..=101);
/// assert_eq!(orders.get().await?, 101);
/// # Ok(()) }
/// ```
///
/// The counter is one persistent node, which clients of Curator and Kazoo can share: choose their
/// [layout](Self::with_layout). Their own adds count twice after a lost reply.
///
/// An add takes two round trips. It also creates a *receipt*, a child node that shows whether the add was applied, and
/// deletes it in the background. If the process exits without [closing](Conn::close) its connection, the receipt can
/// stay until another add cleans it up a day later.
///
/// Only one add succeeds for each version of the node, so many clients slow each other down. If you need ids,
/// [`reserve`](Self::reserve) them in ranges. Clones of a counter take turns instead of colliding: an add waits for its
/// turn without a deadline, and stops waiting only if no add ahead of it succeeds for 10 s.
///
/// Adds are not fair. A distant client always gets `Contended` while other clients add more than once during its round
/// trip. In that case, *all* clients must reserve ranges, or add under a [`Lock`](super::Lock), which serves them in
/// order.
#[derive(Clone, Debug)]
#[doc(alias = "DistributedAtomicLong", alias = "DistributedAtomicInteger", alias = "SharedCount")]
pub struct Counter {
    conn: Arc<dyn Conn>,
    path: Result<ZkPath>,
    layout: CounterLayout,
    acl: Vec<Acl>,
    turns: Arc<Turns>,
    /// Whether a clone has tried to write. Before the first write, abandoned receipts are deleted.
    has_written: Arc<AtomicBool>,
}

impl Counter {
    /// Returns the counter at `path`, stored as text. The first add creates the node and its ancestors.
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        Counter {
            conn: Arc::new(conn),
            path: path.into_path(),
            layout: CounterLayout::default(),
            acl: Vec::new(),
            turns: Arc::default(),
            has_written: Arc::default(),
        }
    }

    /// Sets how the value is stored.
    ///
    /// The data does not reveal its layout: the text `1000` is also a valid integer of 4 bytes. Data that is not
    /// valid in the chosen layout is refused. Empty data counts as 0.
    #[must_use]
    pub fn with_layout(mut self, layout: CounterLayout) -> Self {
        self.layout = layout;
        self
    }

    /// Sets the ACL with which the node is created. Writers need `READ` and `WRITE`, and for receipts `CREATE` and
    /// `DELETE`.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Returns the value; 0 if the node does not exist. Like any read, it may lag behind other clients' adds.
    ///
    /// # Errors
    ///
    /// `BadData` if the data is not valid in the chosen layout, and the errors of [`ConnExt::get`].
    pub async fn get(&self) -> Result<i64> {
        let path = self.path.clone().map_err(|err| err.with_op("get"))?;
        let node = self.conn.get_opt(&path).await?;
        node.map_or(Ok(0), |node| self.value(&path, &node))
    }

    /// Adds `delta`, which may be negative, and returns the new value.
    ///
    /// # Errors
    ///
    /// - `OutcomeUnknown` if a reply was lost, and either no server could be reached for a minute, or the node
    ///   cannot have a receipt: it is ephemeral, or its ACL denies `CREATE`. The add counted once or not at all.
    ///
    /// After all other errors it did not count:
    ///
    /// - `BadData` if the data is not valid in the chosen layout. `BadArguments` if the sum does not fit.
    /// - `Contended` if other clients changed it on every attempt for 10 s.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the add counts once or not at all.
    #[doc(alias = "increment")]
    pub async fn add(&self, delta: i64) -> Result<i64> {
        self.turns.run(self.change(delta)).await.map_err(|err| err.with_op("add"))
    }

    /// Adds `count` in one write, and returns the range of numbers that the counter advanced over. No other caller gets
    /// these numbers, so you can use them as ids.
    ///
    /// Ids are unique as long as nobody decreases or deletes the counter. After an error, a new call is always
    /// safe: at worst a range stays unused.
    ///
    /// # Errors
    ///
    /// `BadArguments` if `count` is 0, and the errors of [`add`](Self::add).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a range may stay unused.
    pub async fn reserve(&self, count: u32) -> Result<RangeInclusive<i64>> {
        if count == 0 {
            let path = self.path.clone().map_err(|err| err.with_op("reserve"))?;
            let err = Error::new("reserve", &path, ErrorKind::BadArguments);
            return Err(err.with_detail("the count must be at least 1"));
        }
        let last = self.add(count.into()).await.map_err(|err| err.with_op("reserve"))?;
        Ok(last - (i64::from(count) - 1)..=last)
    }

    async fn change(&self, delta: i64) -> Result<i64> {
        let path = self.path.clone()?;
        check_not_topo_lock(&self.conn, &path).await?;
        let deadline = Moment::after(DEFAULT_TIMEOUT);
        // This keeps the read and the write in the same cell, even if the configuration is reloaded between them.
        let pin = BindingPin::default();
        let mut is_synced = false;
        for conflicts in 0.. {
            backoff::after_conflicts(conflicts, deadline.remaining()).await;
            if deadline.is_past() {
                break;
            }
            let get = Request::new(Op::Get(LeaveWatch::No), path.clone()).pinned(&pin);
            let Some(reply) = if_exists(self.conn.call(get).await)? else {
                // Curator's `SharedCount` fails on empty data.
                let zero = encode(self.layout, 0).unwrap_or_default();
                let conn = ScopedConn::for_recipe(self.conn.clone());
                create_if_missing(&conn, &path, &zero, &self.acl).await?;
                continue;
            };
            let Reply::Node(node, _) = reply else {
                return Err(Error::unexpected_reply("get", &path));
            };
            let (new, data) = match self.sum(&path, &node, delta) {
                // No write confirms the refusal, and a follower may have shown an old value.
                Err(_) if !std::mem::replace(&mut is_synced, true) => {
                    let sync = Request::new(Op::Sync, path.clone()).pinned(&pin);
                    self.conn.call(sync.reorderable()).await?;
                    continue;
                }
                sum => sum?,
            };
            match self.write(&path, data, &node, &pin).await {
                Ok(()) => return Ok(new),
                Err(err) if matches!(err.kind(), ErrorKind::BadVersion | ErrorKind::NoNode) => {}
                Err(err) => return Err(err),
            }
        }
        Err(Error::new("add", &path, ErrorKind::Contended)
            .with_detail("other clients changed it on every attempt; reserve ranges instead"))
    }

    /// Returns the value of `node` plus `delta`, and the data for that.
    fn sum(&self, path: &ZkPath, node: &Node, delta: i64) -> Result<(i64, Bytes)> {
        let old = self.value(path, node)?;
        let new = old.checked_add(delta).and_then(|new| Some((new, encode(self.layout, new)?)));
        new.ok_or_else(|| {
            let why = format!("{old} + {delta} does not fit the layout {:?}", self.layout);
            Error::new("add", path, ErrorKind::BadArguments).with_detail(why)
        })
    }

    /// Sets `data` if the node is still `old`.
    async fn write(&self, path: &ZkPath, data: Bytes, old: &Node, pin: &BindingPin) -> Result<()> {
        let is_first = !self.has_written.swap(true, Ordering::Relaxed);
        if is_first && old.stat.num_children > 0 {
            sweep(&self.conn, path).await;
        }
        set_once(&*self.conn, path, data, &old.stat, &self.acl, None, pin).await.map(drop)
    }

    fn value(&self, path: &ZkPath, node: &Node) -> Result<i64> {
        decode(self.layout, &node.data).ok_or_else(|| {
            Error::new("get", path, ErrorKind::BadData).with_detail(format!(
                "its {} bytes are not an integer in the layout {:?}; choose the layout of its other clients",
                node.data.len(),
                self.layout
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::fault::OpKind;
    use crate::model::{Mode, Version};

    #[tokio::test]
    async fn each_layout_writes_the_bytes_of_its_library() {
        let conn = MemoryConn::new();
        for (layout, data) in [
            (CounterLayout::Text, &b"258"[..]),
            (CounterLayout::CuratorInteger, &[0, 0, 1, 2]),
            (CounterLayout::CuratorLong, &[0, 0, 0, 0, 0, 0, 1, 2]),
        ] {
            let path = format!("/app/{layout:?}");
            let counter = Counter::new(conn.ensemble().connect(), &path).with_layout(layout);
            assert_eq!(counter.get().await.unwrap(), 0);
            assert_eq!(counter.add(-2).await.unwrap(), -2);
            assert_eq!(counter.reserve(260).await.unwrap(), -1..=258);
            assert_eq!(conn.get(&path).await.unwrap().data, data);
        }
    }

    #[tokio::test]
    async fn data_of_another_layout_and_an_overflow_are_refused() {
        let conn = MemoryConn::new();
        conn.create("/n", 258i64.to_be_bytes(), Mode::Persistent).await.unwrap();
        let counter = |layout| Counter::new(conn.ensemble().connect(), "/n").with_layout(layout);
        for layout in [CounterLayout::Text, CounterLayout::CuratorInteger] {
            assert_eq!(counter(layout).add(1).await.unwrap_err().kind(), ErrorKind::BadData);
        }
        let err = counter(CounterLayout::CuratorLong).add(i64::MAX).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadArguments);
        conn.set("/n", i32::MAX.to_be_bytes(), Version::Any).await.unwrap();
        let err = counter(CounterLayout::CuratorInteger).add(1).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadArguments);
        assert_eq!(conn.get("/n").await.unwrap().stat.version, 1);
    }

    #[tokio::test]
    async fn an_add_counts_once_after_a_lost_reply_unless_the_node_takes_no_receipt() {
        let conn = Arc::new(MemoryConn::new());
        let counter = Counter::new(conn.clone(), "/n");
        counter.add(1).await.unwrap();
        conn.swallow_reply(OpKind::Multi);
        assert_eq!(counter.add(1).await.unwrap(), 2);

        conn.set_acl("/n", vec![Acl::world(crate::model::PERM_FILE)], Version::Any).await.unwrap();
        assert_eq!(counter.add(1).await.unwrap(), 3);
        conn.swallow_reply(OpKind::Set);
        assert_eq!(counter.add(1).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
        let node = conn.get("/n").await.unwrap();
        assert_eq!((&node.data[..], node.stat.num_children), (&b"4"[..], 0));
    }
}
