//! What a server needs to put clients of its own in front of a `MemoryEnsemble`.

use std::any::Any;
use std::ops::DerefMut;
use std::sync::Arc;
use std::time::Duration;

use super::MemoryEnsemble;
use super::access::ClientIdentity;
use super::expiry::Lifetime;
use super::json;
use super::local_sessions::LocalSessions;
use super::state::EnsembleState;
use super::transaction::is_system_node;
use super::tree::DataNode;
use crate::model::{Event, Result, ZkPath};
use crate::tree::Entry;

/// The sessions and watches that a server keeps for its own clients. See [`EnsembleState::frontend`].
///
/// All methods run under the ensemble's lock, so they must not use a [`MemoryEnsemble`] or its connections.
pub trait Frontend: Any + Send + Sync {
    /// Reports an `event` of the transaction `zxid`. `may_read` returns whether a client with some identities may see
    /// it.
    fn changed(&self, event: &Event, zxid: i64, may_read: &dyn Fn(&[ClientIdentity]) -> bool);

    /// Whether the ensemble has a quorum. Without one, no container or TTL node expires.
    fn has_quorum(&self) -> bool;

    /// Whether ACLs may name SASL users.
    fn has_sasl(&self) -> bool;

    /// Reports an [advance](MemoryEnsemble::advance) of the clock by `millis`.
    fn clock_advanced(&self, state: &mut EnsembleState, millis: i64);

    /// Reports that a [reset](EnsembleState::reset) has turned the clock back by `millis`.
    fn clock_rewound(&self, millis: i64);

    /// Ends all sessions, before a [restore](MemoryEnsemble::restore).
    fn end_sessions(&self, state: &mut EnsembleState);
}

impl MemoryEnsemble {
    /// Locks the nodes and sessions, for a server. All other users of the ensemble block until the result is dropped.
    ///
    /// ```
    /// let ensemble = zkcells::MemoryEnsemble::from_json(r#"{"/motd": "hello"}"#)?;
    /// assert_eq!(ensemble.lock().node("/").unwrap().names(), ["motd", "zookeeper"]);
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    #[doc(hidden)] // For the test server, which shares the inside of the ensemble.
    pub fn lock(&self) -> impl DerefMut<Target = EnsembleState> + '_ {
        self.state()
    }
}

impl EnsembleState {
    /// Returns the ensemble's frontend of the type `F`, which is created on first use.
    pub fn frontend<F: Frontend + Default>(&mut self) -> Arc<F> {
        let of_type = |known: &Arc<dyn Frontend>| {
            (known.clone() as Arc<dyn Any + Send + Sync>).downcast().ok()
        };
        if let Some(known) = self.frontends.iter().find_map(of_type) {
            return known;
        }
        let new = Arc::<F>::default();
        self.frontends.push(new.clone());
        new
    }

    /// Returns the time of the ensemble's clock, in milliseconds since 1970.
    pub fn now(&mut self) -> i64 {
        self.clock.now()
    }

    /// Returns the zxid of the last transaction.
    pub fn zxid(&self) -> i64 {
        self.zxid
    }

    /// Uses up `count` zxids, like transactions that change no node.
    pub fn skip_zxids(&mut self, count: i64) {
        self.zxid += count;
    }

    /// Returns the [version](MemoryEnsemble::with_version) of ZooKeeper that the ensemble follows.
    pub fn version(&self) -> [u32; 3] {
        self.version
    }

    /// Returns the setting of [`MemoryEnsemble::with_local_sessions`].
    pub fn local_sessions(&self) -> LocalSessions {
        self.local_sessions
    }

    /// Returns the id of the first server. A server's id is the first byte of its session ids.
    pub fn first_server_id(&self) -> i64 {
        self.first_server_id
    }

    /// Returns how often [`expire_due`](Self::expire_due) must be called, so that containers are deleted on time.
    pub fn container_check_interval(&self) -> Duration {
        Duration::from_millis(self.container_check_interval.unsigned_abs())
    }

    /// Returns the node at `path`, without a check of its ACL.
    pub fn node(&self, path: &str) -> Option<&DataNode> {
        self.tree.get(path)
    }

    /// Returns the paths of all nodes, in any order.
    pub fn paths(&self) -> impl ExactSizeIterator<Item = &ZkPath> {
        self.tree.nodes.keys()
    }

    /// Returns the ephemeral nodes of `session`, sorted, or the ephemeral nodes of all sessions.
    pub fn ephemerals(&self, session: Option<i64>) -> impl Iterator<Item = &ZkPath> {
        let first = Lifetime::Ephemeral(session.unwrap_or(i64::MIN));
        let last = Lifetime::Ephemeral(session.unwrap_or(i64::MAX));
        self.tree.expiry.between(first, last)
    }

    /// Returns the total size of all paths and data, in bytes.
    pub fn bytes(&self) -> usize {
        self.tree.bytes
    }

    /// Deletes all nodes, and loads the `saved` nodes, parents first, and the nodes of the JSON `text`.
    ///
    /// Sessions survive, and their watches fire. Sequence numbers restart. All advances of the clock are undone,
    /// unless a [`MemoryConn`](crate::MemoryConn) may have seen them.
    ///
    /// # Errors
    ///
    /// `BadData` if `text` is not in the format of [`MemoryEnsemble::from_json`], and the errors of creates.
    pub fn reset(&mut self, saved: &[Entry], text: &str) -> Result<()> {
        let nodes = json::parse(text, "JSON text")?;
        let is_deletable = |path: &&ZkPath| !is_system_node(path.as_str());
        let mut paths: Vec<ZkPath> = self.paths().filter(is_deletable).cloned().collect();
        paths.sort_unstable_by(|one, other| other.cmp(one));
        self.delete_nodes(&paths);
        self.tree.restart();
        if self.clients.is_empty() {
            let millis = self.clock.rewind();
            self.next_container_check -= millis;
            for frontend in &self.frontends {
                frontend.clock_rewound(millis);
            }
        }
        self.restore(saved)?;
        self.fill(nodes)?;
        self.age_tree();
        Ok(())
    }
}
