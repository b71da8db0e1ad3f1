//! Gives a `MemoryEnsemble` a past: high zxids and counters, other applications' nodes, and a copy to go back to.

use std::fmt;

use super::MemoryEnsemble;
use super::state::EnsembleState;
use super::transaction::is_system_node;
use super::tree::{DataNode, DataTree};
use crate::model::{Error, ErrorKind, IntoPath, Result, SessionState, ZkPath};

/// The nodes of an aged ensemble. `cells/Server.java` gives real servers the same ones.
const AGED_NODES: [(&str, &str); 4] = [
    ("/apps/main", ""),
    ("/hbase/master", "hb1:16000"),
    ("/kafka/brokers/topics/orders", r#"{"version":3}"#),
    ("/kafka/config/zookeeper", "zk1:2181"),
];

/// The nodes and the zxid of a [`MemoryEnsemble`] at one moment. See [`MemoryEnsemble::restore`].
#[derive(Clone)]
pub struct MemorySnapshot {
    tree: DataTree,
    zxid: i64,
}

impl fmt::Debug for MemorySnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemorySnapshot").field("zxid", &self.zxid).finish_non_exhaustive()
    }
}

impl MemoryEnsemble {
    /// Makes the ensemble look as if it had run for years. Give each cell of a test another `seed`.
    ///
    /// - The epoch and the zxid are high, and depend on `seed`.
    /// - Server ids are above 127, so the ids of new sessions are negative.
    /// - Other applications have nodes in `/hbase` and `/kafka`. `/apps/main` is there for a chroot.
    /// - With an odd `seed`, the nodes that exist now are a few writes below 2³¹ child creates and 2³¹ versions.
    ///   From there on, sequence numbers repeat, and versions are negative.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, MemoryEnsemble};
    /// let conn = MemoryEnsemble::from_json(r#"{"/app/locks": ""}"#)?.with_age(7).connect();
    /// assert!(conn.session("/").await?.id() < 0);
    /// assert!(conn.get("/app/locks").await?.stat.next_sequence() > 2_147_483_640);
    /// # Ok(()) }
    /// ```
    #[must_use]
    #[doc(hidden)] // A test hook.
    pub fn with_age(self, seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let zxid = (rng.i64(2..100_000) << 32) | rng.i64(0..1 << 31);
        let mut state = self.state();
        state.zxid = state.zxid.max(zxid);
        // The ids of 99 members must fit into one byte.
        state.first_server_id = rng.i64(128..156);
        state.age = Some(seed);
        state.age_tree();
        drop(state);
        self
    }

    /// Sets the number of the next sequential node below `parent`, as if that many had been created.
    ///
    /// As on servers, the counter stops at `i32::MAX`, and wraps within one multi. Unlike there, it does not wrap
    /// between pipelined creates.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// # use zkcells::{ConnExt, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// conn.ensemble().set_sequence("/", i32::MAX)?;
    /// assert_eq!(conn.create("/a-", "", Mode::PersistentSequential).await?.0, "/a-2147483647");
    /// assert_eq!(conn.create("/b-", "", Mode::PersistentSequential).await?.0, "/b-2147483647");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `BadPath`, `NoNode`.
    #[doc(hidden)] // A test hook.
    pub fn set_sequence(&self, parent: impl IntoPath, next: i32) -> Result<()> {
        self.change_node("set_sequence", parent, |node| node.set_sequence(next))
    }

    /// Sets the data version of a node, as if it had been written that often. No watch fires.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// # use zkcells::{ConnExt, MemoryConn, Version};
    /// let conn = MemoryConn::new();
    /// conn.ensemble().set_data_version("/", i32::MAX)?;
    /// assert_eq!(conn.set("/", "", Version::Any).await?.version, i32::MIN);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `BadPath`, `NoNode`.
    #[doc(hidden)] // A test hook.
    pub fn set_data_version(&self, path: impl IntoPath, version: i32) -> Result<()> {
        self.change_node("set_data_version", path, |node| node.version = version)
    }

    /// Returns a copy of the ensemble's nodes, for [`restore`](Self::restore).
    #[doc(hidden)] // A test hook.
    pub fn snapshot(&self) -> MemorySnapshot {
        let state = self.state();
        MemorySnapshot { tree: state.tree.clone(), zxid: state.zxid }
    }

    /// Replaces the ensemble by an older copy. Later writes get the zxids of the lost ones.
    ///
    /// All sessions expire, and the copy's ephemeral nodes are deleted. On real servers, the sessions in the copy
    /// can be resumed for one session timeout.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// # use zkcells::{ConnExt, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// let last_night = conn.ensemble().snapshot();
    /// conn.create("/new", "", Mode::Persistent).await?;
    /// conn.ensemble().restore(&last_night);
    /// assert_eq!(conn.exists("/new").await?, None);
    /// # Ok(()) }
    /// ```
    #[doc(hidden)] // A test hook.
    pub fn restore(&self, snapshot: &MemorySnapshot) {
        let mut state = self.state();
        for frontend in state.frontends.clone() {
            frontend.end_sessions(&mut state);
        }
        let sessions: Vec<i64> = state.clients.keys().copied().collect();
        for session in sessions {
            state.end_session(session, SessionState::Expired);
        }
        state.load(snapshot);
        let ephemerals: Vec<ZkPath> = state.ephemerals(None).cloned().collect();
        state.delete_nodes(&ephemerals);
    }

    fn change_node(
        &self,
        op: &'static str,
        path: impl IntoPath,
        change: impl FnOnce(&mut DataNode),
    ) -> Result<()> {
        let path = path.into_path()?;
        let mut state = self.state();
        change(state.tree.get_mut(&path).ok_or_else(|| Error::new(op, &path, ErrorKind::NoNode))?);
        Ok(())
    }
}

impl EnsembleState {
    /// Replaces the nodes and the zxid by `snapshot`. No watch fires, and no session ends.
    pub fn load(&mut self, snapshot: &MemorySnapshot) {
        self.tree = snapshot.tree.clone();
        self.zxid = snapshot.zxid;
    }

    /// Applies the ensemble's age, if it has one, to the present nodes.
    pub(crate) fn age_tree(&mut self) {
        let Some(seed) = self.age else { return };
        for (path, data) in AGED_NODES {
            if let (None, Ok(path)) = (self.tree.get(path), ZkPath::new(path)) {
                // It fails only below an ephemeral node of the test, which takes precedence.
                let _ = self.fill([(path, data.to_owned())].into());
            }
        }
        if seed.is_multiple_of(2) {
            return;
        }
        let count = i32::MAX - fastrand::Rng::with_seed(seed).i32(1..4);
        for (path, node) in &mut self.tree.nodes {
            if !is_system_node(path.as_str()) {
                node.set_sequence(count);
                node.version = count;
            }
        }
    }
}
