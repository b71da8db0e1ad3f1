//! `Transaction`: validates writes and applies them to the tree of a `MemoryEnsemble`, all or none.
//!
//! Checks are in the order of ZooKeeper's `PrepRequestProcessor`, because it decides which of two
//! errors a caller sees.

use std::sync::Arc;

use bytes::Bytes;
use zkcells_wire::rules::or_root;

use super::access::{self, ClientIdentity};
use super::lifetime::Lifetime;
use super::quotas::check_quota_node;
use super::tree::{DataNode, DataTree, NodeChange, TxnStamp, Undo, Usage};
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, Event, EventKind, Mode, MultiOp, MultiReply, Perms,
    Result, Stat, Version, ZkPath, null,
};

/// Writes of one session under one zxid. See [`EnsembleState::write_as`](super::state::EnsembleState::write_as).
///
/// Each write fails with the error that ZooKeeper would report. Dropping it without a commit undoes all writes.
#[derive(Debug)]
pub struct Transaction<'a> {
    tree: &'a mut DataTree,
    /// The identities that access control checks.
    who: &'a [ClientIdentity],
    session: i64,
    pub(super) acl_features: access::AclFeatures,
    pub(super) enforces_quotas: bool,
    pub(super) checks_quota_nodes: bool,
    pub(super) refuses_ephemerals: bool,
    stamp: TxnStamp,
    undo_log: Vec<Undo>,
    changes: Vec<NodeChange>,
}

impl<'a> Transaction<'a> {
    pub(super) fn new(
        tree: &'a mut DataTree,
        who: &'a [ClientIdentity],
        session: i64,
        stamp: TxnStamp,
    ) -> Self {
        Transaction {
            tree,
            who,
            session,
            acl_features: access::AclFeatures::default(),
            enforces_quotas: false,
            checks_quota_nodes: false,
            refuses_ephemerals: false,
            stamp,
            undo_log: Vec::new(),
            changes: Vec::new(),
        }
    }

    /// Keeps the changes, and returns their events in order.
    pub(super) fn commit(mut self) -> Vec<NodeChange> {
        for undo in std::mem::take(&mut self.undo_log) {
            self.tree.commit(undo);
        }
        self.tree.update_quotas(&self.changes);
        std::mem::take(&mut self.changes)
    }

    pub(super) fn apply(&mut self, op: &MultiOp) -> Result<MultiReply> {
        match op {
            MultiOp::Create { path, data, options } => {
                let (path, stat) =
                    self.create(path.as_str(), null::to_option(data.clone()), options)?;
                Ok(MultiReply::Created { path, stat: Some(stat) })
            }
            MultiOp::Set { path, data, version } => {
                self.set(path, null::to_option(data.clone()), *version).map(MultiReply::Set)
            }
            MultiOp::Delete { path, version } => {
                self.delete(path.as_str(), *version).map(|()| MultiReply::Deleted)
            }
            MultiOp::Check { path, version } => {
                self.check(path, *version).map(|()| MultiReply::Checked)
            }
        }
    }

    pub(super) fn create(
        &mut self,
        path: &str,
        data: Option<Bytes>,
        options: &CreateOptions,
    ) -> Result<(ZkPath, Stat)> {
        self.create_with(path, data, &options.acl, options.mode, options.mode.is_sequential())
    }

    /// Creates a node, and returns its path and stat. `mode` gives only its lifetime, because the protocol allows a
    /// sequential container.
    pub fn create_with(
        &mut self,
        path: &str,
        data: Option<Bytes>,
        acl: &[Acl],
        mode: Mode,
        is_sequential: bool,
    ) -> Result<(ZkPath, Stat)> {
        let lifetime = Lifetime::of(mode, self.session);
        if self.refuses_ephemerals && matches!(lifetime, Lifetime::Ephemeral(_)) {
            return Err(Error::ephemeral_on_local_session());
        }
        // Servers look up the parent before they check the path, which may be a prefix such as `/a/`.
        let (parent, _) = path.rsplit_once('/').ok_or(ErrorKind::BadArguments)?;
        let acl = access::fix_up(acl, self.who, self.acl_features)?;
        let parent_record = self.tree.get(or_root(parent)).ok_or(ErrorKind::NoNode)?;
        access::check(&parent_record.acl, Perms::CREATE, self.who)?;
        let path = if is_sequential {
            ZkPath::new(format!("{path}{:010}", parent_record.next))
        } else {
            ZkPath::new(path)
        };
        let path = path.map_err(|_| ErrorKind::BadArguments)?;
        // Invariant: the new path is valid, so its parent is, too. Only `/` has none, and it exists.
        let parent = path.parent().unwrap_or_else(ZkPath::root);
        if self.tree.get(&path).is_some() {
            return Err(ErrorKind::NodeExists.into());
        }
        if matches!(parent_record.lifetime, Lifetime::Ephemeral(_)) {
            return Err(ErrorKind::NoChildrenForEphemerals.into());
        }
        let usage = Usage { count: 1, bytes: length(data.as_ref()) };
        self.check_quota(&path, data.as_deref(), usage)?;
        let parent_acl = parent_record.acl.clone();
        let record = DataNode::new(data, acl.clone(), lifetime, self.stamp);
        let stat = record.stat();
        self.undo_log.extend(self.tree.insert(&path, &parent, record));
        self.record_event(EventKind::Created, &path, acl, usage);
        self.record_event(EventKind::ChildrenChanged, &parent, parent_acl, Usage::default());
        Ok((path, stat))
    }

    /// Deletes a node that has `version`.
    pub fn delete(&mut self, path: &str, version: Version) -> Result<()> {
        let parent = match path.rsplit_once('/') {
            Some((parent, _)) if !is_system_node(path) => or_root(parent),
            _ => {
                let err = Error::from(ErrorKind::BadArguments);
                return Err(err.with_detail("this node cannot be deleted"));
            }
        };
        let parent_record = self.tree.get(parent).ok_or(ErrorKind::NoNode)?;
        access::check(&parent_record.acl, Perms::DELETE, self.who)?;
        let record = self.tree.get(path).ok_or(ErrorKind::NoNode)?;
        check_version(version, record.version)?;
        if record.has_children() {
            return Err(ErrorKind::NotEmpty.into());
        }
        self.force_delete(&ZkPath::new(path)?);
        Ok(())
    }

    /// Deletes a node without any checks, for example at the end of its lifetime.
    pub(super) fn force_delete(&mut self, path: &ZkPath) {
        let Some(parent) = &path.parent() else { return };
        let acl_of = |path| self.tree.get(path).map(|record| record.acl.clone());
        let (Some(acl), Some(parent_acl)) = (acl_of(path), acl_of(parent)) else { return };
        let bytes = length(self.tree.get(path).and_then(|record| record.data.as_ref()));
        self.undo_log.extend(self.tree.remove(path, parent, self.stamp.zxid));
        self.record_event(EventKind::Deleted, path, acl, Usage { count: -1, bytes: -bytes });
        self.record_event(EventKind::ChildrenChanged, parent, parent_acl, Usage::default());
    }

    /// Replaces the data of a node that has `version`. `None` is null.
    pub fn set(&mut self, path: &ZkPath, data: Option<Bytes>, version: Version) -> Result<Stat> {
        let record = self.tree.get(path).ok_or(ErrorKind::NoNode)?;
        access::check(&record.acl, Perms::WRITE, self.who)?;
        let usage = Usage { count: 0, bytes: length(data.as_ref()) - length(record.data.as_ref()) };
        self.check_quota(path, data.as_deref(), usage)?;
        check_version(version, record.version)?;
        let acl = record.acl.clone();
        self.undo_log.extend(self.tree.set(path, data, self.stamp));
        self.record_event(EventKind::DataChanged, path, acl, usage);
        Ok(self.tree.get(path).ok_or(ErrorKind::NoNode)?.stat())
    }

    /// Fails unless the node has `version`.
    pub fn check(&self, path: &ZkPath, version: Version) -> Result<()> {
        let record = self.tree.get(path).ok_or(ErrorKind::NoNode)?;
        access::check(&record.acl, Perms::READ, self.who)?;
        check_version(version, record.version)
    }

    /// Replaces an ACL. It is never part of a multi, so it cannot be undone.
    pub fn set_acl(&mut self, path: &ZkPath, acl: &[Acl], version: Version) -> Result<Stat> {
        let acl = access::fix_up(acl, self.who, self.acl_features)?;
        let record = self.tree.get_mut(path).ok_or(ErrorKind::NoNode)?;
        access::check(&record.acl, Perms::ADMIN, self.who)?;
        check_version(version, record.aversion)?;
        record.acl = acl;
        record.aversion = record.aversion.wrapping_add(1);
        Ok(record.stat())
    }

    fn check_quota(&self, path: &ZkPath, data: Option<&[u8]>, change: Usage) -> Result<()> {
        if self.checks_quota_nodes {
            check_quota_node(path, data)?;
        }
        if self.enforces_quotas { self.tree.check_quota(path, change) } else { Ok(()) }
    }

    fn record_event(&mut self, kind: EventKind, path: &ZkPath, acl: Arc<[Acl]>, usage: Usage) {
        self.changes.push(NodeChange { event: Event::new(kind, path.clone()), acl, usage });
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        while let Some(undo) = self.undo_log.pop() {
            self.tree.undo(undo);
        }
    }
}

fn length(data: Option<&Bytes>) -> i64 {
    data.map_or(0, |data| data.len().try_into().unwrap_or(i64::MAX))
}

fn check_version(version: Version, found: i32) -> Result<()> {
    if version.allows(found) {
        return Ok(());
    }
    let detail = format!("expected version {version}, found {found}");
    Err(Error::from(ErrorKind::BadVersion).with_detail(detail))
}

/// Whether `path` is one of the nodes that servers create at their start. These cannot be deleted.
pub(crate) fn is_system_node(path: &str) -> bool {
    matches!(path, "/" | "/zookeeper" | "/zookeeper/quota" | "/zookeeper/config")
}
