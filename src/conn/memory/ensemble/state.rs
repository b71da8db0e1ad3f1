//! `EnsembleState`: the nodes, sessions and watches of a `MemoryEnsemble`.
//!
//! `EnsembleState::execute` runs each operation that a `MemoryConn` sends.

use std::any::Any;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use zkcells_wire::rules::{MultiReadLimits, is_hardened};

use super::access::{self, ClientIdentity};
use super::clock::Clock;
use super::events::{EventDelivery, LocalWatcher};
use super::local_sessions::LocalSessions;
use super::transaction::Transaction;
use super::tree::{DataNode, DataTree, TxnStamp};
use super::watches::{LocalWatches, Registration, WatchScope};
use crate::model::{
    Children, Error, ErrorKind, Event, Identity, Lease, LeaseFrom, Moment, MultiOp, Op, Perms,
    ReadReply, Reply, Result, Session, SessionSender, Stat, TreeWatch, Watch, ZkPath, null,
};

/// The interval of container checks in milliseconds: ZooKeeper's default.
const CONTAINER_CHECK_INTERVAL: i64 = 60_000;

/// The session of a `MemoryConn`. "Local" means in-process here, and is unrelated to [`LocalSessions`].
pub(super) struct LocalClient {
    pub(super) session: Session,
    pub(super) identities: Arc<[ClientIdentity]>,
    pub(super) events: Arc<EventDelivery>,
    /// `None` while the client is disconnected; `Disconnected` holds the sender then.
    pub(super) sender: Option<SessionSender>,
    /// The session's entry in [`EnsembleState::expiry_queue`] while the client is disconnected.
    pub(super) expiry_key: Option<(i64, i64)>,
    /// Whether it has asked for an ephemeral node, which makes a local session global.
    pub(super) is_upgraded: bool,
}

/// The nodes and sessions of a [`MemoryEnsemble`](super::MemoryEnsemble), which one lock protects.
pub struct EnsembleState {
    pub(crate) tree: DataTree,
    pub(super) clients: HashMap<i64, LocalClient>,
    /// The expiry time and id of each disconnected session, earliest first.
    pub(super) expiry_queue: BTreeSet<(i64, i64)>,
    pub(super) watches: LocalWatches,
    pub(crate) clock: Clock,
    pub(crate) zxid: i64,
    /// The id of the first server. A server's id is the first byte of its session ids.
    pub(crate) first_server_id: i64,
    /// The seed of `MemoryEnsemble::with_age`.
    pub(super) age: Option<u64>,
    pub(crate) local_sessions: LocalSessions,
    /// The test servers in front of this ensemble, which keep the sessions and watches of their network clients.
    pub(super) frontends: Vec<Arc<dyn Frontend>>,
    /// The version of ZooKeeper that the ensemble follows.
    pub(crate) version: [u32; 3],
    /// The limits that replace the defaults of `version`.
    pub(super) multi_read_limits: Option<MultiReadLimits>,
    /// Whether writes of clients are checked against the hard limits of quotas.
    pub(super) enforces_quotas: bool,
    /// When to check containers next.
    pub(super) next_container_check: i64,
    /// The time between two checks, in milliseconds.
    pub(crate) container_check_interval: i64,
}

impl EnsembleState {
    pub(super) fn new() -> Self {
        let mut clock = Clock::default();
        let next_container_check = clock.now().saturating_add(CONTAINER_CHECK_INTERVAL);
        EnsembleState {
            tree: DataTree::new(),
            clients: HashMap::new(),
            expiry_queue: BTreeSet::new(),
            watches: LocalWatches::default(),
            clock,
            zxid: 0,
            first_server_id: 1,
            age: None,
            local_sessions: LocalSessions::Disabled,
            frontends: Vec::new(),
            version: [3, 8, 0],
            multi_read_limits: None,
            enforces_quotas: false,
            next_container_check,
            container_check_interval: CONTAINER_CHECK_INTERVAL,
        }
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

    /// Returns the [version](super::MemoryEnsemble::with_version) of ZooKeeper that the ensemble follows.
    pub fn version(&self) -> [u32; 3] {
        self.version
    }

    /// Returns the [limits](super::MemoryEnsemble::with_multi_read_limits) of one multi-read.
    pub fn multi_read_limits(&self) -> MultiReadLimits {
        self.multi_read_limits.unwrap_or_else(|| MultiReadLimits::of_version(self.version))
    }

    /// Returns the setting of [`with_local_sessions`](super::MemoryEnsemble::with_local_sessions).
    pub fn local_sessions(&self) -> LocalSessions {
        self.local_sessions
    }

    /// Returns the id of the first server. A server's id is the first byte of its session ids.
    pub fn first_server_id(&self) -> i64 {
        self.first_server_id
    }

    /// Returns the node at `path`, without a check of its ACL.
    pub fn node(&self, path: &str) -> Option<&DataNode> {
        self.tree.get(path)
    }

    /// Returns the paths of all nodes, in any order.
    pub fn paths(&self) -> impl ExactSizeIterator<Item = &ZkPath> {
        self.tree.nodes.keys()
    }

    /// Returns the total size of all paths and data, in bytes.
    pub fn bytes(&self) -> usize {
        self.tree.bytes
    }

    /// Adds a session. As on a server, opening a session uses a zxid.
    pub(super) fn open(&mut self, client: LocalClient) {
        self.expire_due();
        self.stamp();
        self.clients.insert(client.session.id(), client);
    }

    /// Advances the clock, and ends everything that expires by then.
    pub(super) fn advance(&mut self, by: Duration) {
        let before = self.clock.now();
        self.clock.advance(by);
        let millis = self.clock.now() - before;
        for frontend in self.frontends.clone() {
            frontend.clock_advanced(self, millis);
        }
        self.expire_due();
    }

    /// Executes one operation of a session.
    pub(crate) fn execute(&mut self, session: i64, op: &Op, path: &ZkPath) -> Result<Reply> {
        self.dispatch(session, op, path).map_err(|err| match err.index() {
            // A multi names the path of the operation that failed.
            Some(_) => err.with_op(op.name()),
            None => err.with_op(op.name()).at(path),
        })
    }

    /// Fails if a server would reject the multi-read that has this `reply`.
    pub(crate) fn check_multi_read(&self, reply: &Reply) -> Result<()> {
        let Reply::Many(results) = reply else { return Ok(()) };
        let bytes = results.iter().flatten().map(|result| match result {
            ReadReply::Node(node) => node.data.len(),
            ReadReply::Exists(stat) => stat.as_ref().map_or(0, Stat::data_bytes),
            ReadReply::Children(names) => MultiReadLimits::bytes_of_names(names),
        });
        // A connection sends a lone read as a plain request.
        if results.len() == 1 || self.multi_read_limits().allow(results.len(), bytes.sum()) {
            Ok(())
        } else {
            Err(Error::multi_read_limit())
        }
    }

    fn dispatch(&mut self, session: i64, op: &Op, path: &ZkPath) -> Result<Reply> {
        let client = self.clients.get_mut(&session).ok_or(ErrorKind::SessionExpired)?;
        client.is_upgraded |=
            self.local_sessions == LocalSessions::Upgrading && op.creates_ephemeral();
        // As with servers: a quorum commit proves that the session is alive, a read does not.
        if let Some(sender) = &client.sender
            && (op.is_write() || matches!(op, Op::Sync))
        {
            sender.committed(Moment::now());
        }
        self.expire_due();
        Ok(match op {
            Op::Get(_) => {
                let node = self.read(session, path)?.node();
                Reply::Node(node, self.watch(session, op, path))
            }
            Op::Children(_) => {
                let record = self.read(session, path)?;
                let children = Children { names: record.names(), stat: record.stat() };
                Reply::Children(children, self.watch(session, op, path))
            }
            Op::Exists(_) => {
                let stat = match self.read(session, path) {
                    Err(err) if err.kind() == ErrorKind::NoAuth && self.exists_needs_read() => {
                        return Err(err);
                    }
                    _ => self.tree.get(path).map(DataNode::stat),
                };
                Reply::Exists(stat, self.watch(session, op, path))
            }
            Op::Acl => self.acl(session, path)?,
            Op::WatchTree => {
                let (sender, tree) = TreeWatch::channel(path.clone());
                self.add_watcher(WatchScope::Tree, session, path, LocalWatcher::Tree(sender));
                Reply::Tree(tree)
            }
            Op::Create { data, options } => {
                let (path, stat) = self.write(Some(session), |writes| {
                    writes.create(path.as_str(), null::to_option(data.clone()), options)
                })?;
                Reply::Created(path, stat)
            }
            Op::Set { data, version } => Reply::Stat(self.write(Some(session), |writes| {
                writes.set(path, null::to_option(data.clone()), *version)
            })?),
            Op::Delete { version } => {
                self.write(Some(session), |writes| writes.delete(path.as_str(), *version))?;
                Reply::Done
            }
            Op::SetAcl { acl, version } => Reply::Stat(
                self.write(Some(session), |writes| writes.set_acl(path, acl, *version))?,
            ),
            Op::Ephemerals => {
                let own = self.ephemerals(Some(session));
                Reply::Paths(own.filter(|own| own.is_in(path)).cloned().collect())
            }
            Op::WhoAmI => {
                let own = identities(&self.clients, session).iter();
                let mut own: Vec<_> = own.map(|it| Identity::new(it.scheme, it.user())).collect();
                own.sort_unstable();
                Reply::Identities(own)
            }
            // Replies in memory need no bound.
            Op::ReadMany(reads) => {
                let each = reads.iter().map(|read| {
                    let reply = self.execute(session, &read.op(), read.path());
                    reply.and_then(|reply| read.reply(reply))
                });
                Reply::Many(each.collect())
            }
            Op::Multi(ops) => self.multi(session, ops)?,
            // All clients share one state, so no read is ever stale.
            Op::Sync => Reply::Done,
            Op::Lease { from, czxid } => self.lease(session, path, *from, *czxid)?,
            Op::Session => Reply::Session(client_of(&self.clients, session)?.session.clone()),
            Op::Namespace => Reply::NO_CELLS,
        })
    }

    /// Whether only one server knows the session of a `MemoryConn`.
    pub(crate) fn is_local(&self, session: i64) -> bool {
        self.local_sessions != LocalSessions::Disabled
            && self.clients.get(&session).is_some_and(|client| !client.is_upgraded)
    }

    /// Whether `path` is an ephemeral node of `session`.
    pub(crate) fn is_own_node(&self, session: i64, path: &ZkPath) -> bool {
        self.tree.get(path).is_some_and(|node| node.lifetime.owner() == session)
    }

    /// Whether the leader accepts a write from a server that `session` has left.
    ///
    /// With local sessions, it takes any session that it does not know for a local session of that server.
    pub(crate) fn accepts_late(&self, session: i64, op: &Op) -> bool {
        self.local_sessions != LocalSessions::Disabled
            && !self.clients.contains_key(&session)
            && !op.creates_ephemeral()
    }

    fn acl(&self, session: i64, path: &ZkPath) -> Result<Reply> {
        let record = self.tree.get(path).ok_or(ErrorKind::NoNode)?;
        Ok(Reply::Acl(record.acl_for(identities(&self.clients, session))?, record.stat()))
    }

    fn multi(&mut self, session: i64, ops: &[MultiOp]) -> Result<Reply> {
        self.write(Some(session), |writes| {
            let step = |(index, op): (usize, &MultiOp)| {
                writes.apply(op).map_err(|err| err.at(op.path()).with_index(index))
            };
            ops.iter().enumerate().map(step).collect()
        })
        .map(Reply::Multi)
    }

    fn lease(
        &mut self,
        session: i64,
        path: &ZkPath,
        from: LeaseFrom,
        czxid: Option<i64>,
    ) -> Result<Reply> {
        // The same permission as for a check in a multi.
        let found = self.read(session, path)?.stat().czxid;
        if czxid.is_some_and(|czxid| czxid != found) {
            return Err(ErrorKind::NoNode.into());
        }
        let own = client_of(&self.clients, session)?.session.clone();
        let (sender, lease) = match from {
            LeaseFrom::Nothing => Lease::unrenewed(path.clone(), own),
            _ => Lease::channel(path.clone(), own, None),
        };
        self.add_watcher(WatchScope::Tree, session, path, LocalWatcher::Lease(sender));
        Ok(Reply::Lease(lease))
    }

    /// Whether `exists` needs the permission `READ` in the simulated version of ZooKeeper.
    pub fn exists_needs_read(&self) -> bool {
        match self.version {
            [3, 8, patch] => patch >= 4,
            version => version >= [3, 9, 2],
        }
    }

    fn read(&self, session: i64, path: &ZkPath) -> Result<&DataNode> {
        let record = self.tree.get(path).ok_or(ErrorKind::NoNode)?;
        access::check(&record.acl, Perms::READ, identities(&self.clients, session))?;
        Ok(record)
    }

    /// Leaves the one-shot watch that `op` asks for.
    fn watch(&mut self, session: i64, op: &Op, path: &ZkPath) -> Option<Watch> {
        let scope = WatchScope::Once(op.watch_kind()?);
        let (sender, watch) = Watch::channel(path.clone());
        self.add_watcher(scope, session, path, LocalWatcher::Once(sender));
        Some(watch)
    }

    fn add_watcher(
        &mut self,
        scope: WatchScope,
        session: i64,
        path: &ZkPath,
        watcher: LocalWatcher,
    ) {
        if let Some(client) = self.clients.get(&session) {
            let events = client.events.clone();
            self.watches.add(scope, path, Registration { session, events, watcher });
        }
    }

    /// Runs one transaction: everything that `work` does, or nothing if it fails. Watches fire
    /// after the transaction. Without a session, there is no access control.
    pub(super) fn write<T>(
        &mut self,
        session: Option<i64>,
        work: impl FnOnce(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        match session {
            None => self.write_as(&[ClientIdentity::superuser()], 0, work),
            Some(session) => {
                let client = self.clients.get(&session);
                let who = client.map(|client| client.identities.clone()).unwrap_or_default();
                self.write_as(&who, session, work)
            }
        }
    }

    /// Runs one transaction for a client with the identities `who`: everything that `work` does, or nothing if it fails.
    ///
    /// Ephemeral nodes belong to `session`. Watches fire before this returns. [`Transaction::set_acl`] cannot be undone,
    /// so it must be the only write of its transaction, as in ZooKeeper.
    pub fn write_as<T, E>(
        &mut self,
        who: &[ClientIdentity],
        session: i64,
        work: impl FnOnce(&mut Transaction<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        // Servers assign the zxid before they check a write, so rejected writes use a zxid, too.
        let stamp = self.stamp();
        let mut transaction = Transaction::new(&mut self.tree, who, session, stamp);
        // An initial tree is loaded without a session, and may exceed its quotas.
        transaction.enforces_quotas = self.enforces_quotas && session != 0;
        transaction.checks_quota_nodes = is_hardened(self.version) && session != 0;
        transaction.refuses_ephemerals = self.local_sessions == LocalSessions::NotUpgrading;
        transaction.acl_features.has_sasl = self.frontends.iter().any(|it| it.has_sasl());
        transaction.acl_features.has_ipv6 = self.version >= [3, 9, 4];
        let done = work(&mut transaction)?;
        let clients = &self.clients;
        for change in transaction.commit() {
            self.watches.notify(&change, |session| identities(clients, session));
            for frontend in &self.frontends {
                let may_read =
                    |who: &[ClientIdentity]| access::allows(&change.acl, Perms::READ, who);
                frontend.changed(&change.event, stamp.zxid, &may_read);
            }
        }
        Ok(done)
    }

    /// Allocates the zxid and the time of a new transaction.
    pub(crate) fn stamp(&mut self) -> TxnStamp {
        self.zxid += 1;
        TxnStamp { zxid: self.zxid, time: self.clock.now() }
    }
}

fn client_of(clients: &HashMap<i64, LocalClient>, session: i64) -> Result<&LocalClient> {
    clients.get(&session).ok_or_else(|| ErrorKind::SessionExpired.into())
}

fn identities(clients: &HashMap<i64, LocalClient>, session: i64) -> &[ClientIdentity] {
    clients.get(&session).map(|client| &*client.identities).unwrap_or_default()
}

/// The sessions and watches that a server keeps for its own clients. See [`EnsembleState::frontend`].
///
/// All methods run under the ensemble's lock, so they must not use a [`MemoryEnsemble`](super::MemoryEnsemble) or its connections.
pub trait Frontend: Any + Send + Sync {
    /// Reports an `event` of the transaction `zxid`. `may_read` returns whether a client with some identities may see
    /// it.
    fn changed(&self, event: &Event, zxid: i64, may_read: &dyn Fn(&[ClientIdentity]) -> bool);

    /// Whether the ensemble has a quorum. Without one, no container or TTL node expires.
    fn has_quorum(&self) -> bool;

    /// Whether ACLs may name SASL users.
    fn has_sasl(&self) -> bool;

    /// Reports an [advance](super::MemoryEnsemble::advance) of the clock by `millis`.
    fn clock_advanced(&self, state: &mut EnsembleState, millis: i64);

    /// Reports that a [reset](EnsembleState::reset) has turned the clock back by `millis`.
    fn clock_rewound(&self, millis: i64);

    /// Ends all sessions, before a [restore](super::MemoryEnsemble::restore).
    fn end_sessions(&self, state: &mut EnsembleState);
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
}
