//! Finds out what the target of a sync accepts, by writes that always fail.

use std::collections::HashMap;
use std::time::Duration;

use zkcells::internal::MAX_REQUEST;
use zkcells::internal::tree::{TreePin, repeat_if_lost};
use zkcells::tree::Entry;
use zkcells::{
    Acl, Conn, CreateOptions, Error, ErrorKind, Mode, Multi, MultiOp, Perms, Result, Version,
    ZkPath,
};

use crate::batch::{COUNTER_STEP, counter_step};
use crate::rollout::send_ops;

pub(super) const OPERATION: &str = "sync";

/// The most ACLs whose results are remembered.
const MAX_ACLS: usize = 1000;
/// Data that is shorter than this fits into a request with any usual path.
pub(super) const SURELY_FITTING_BYTES: usize = MAX_REQUEST - 4096;

/// What is written to a node while it has an ACL.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct PlannedWrites {
    /// Children are created and deleted.
    pub(super) children: bool,
    /// The data is set.
    pub(super) write: bool,
}

/// How this session can write a node with some ACL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Granted,
    /// With an entry for its credentials.
    AsCreator,
    /// It has no credentials, so it needs an entry for all clients.
    OnlyIfOpen,
}

impl Access {
    pub(super) fn extra_entry(self) -> Option<Acl> {
        match self {
            Access::Granted => None,
            Access::AsCreator => Some(Acl::creator(Perms::ALL)),
            Access::OnlyIfOpen => Some(Acl::world(Perms::ALL)),
        }
    }
}

/// Sends probes, and remembers their results. In a dry run, it assumes that the target accepts everything.
pub(super) struct Prober<'a> {
    conn: &'a dyn Conn,
    is_dry_run: bool,
    access: HashMap<(Vec<Acl>, PlannedWrites), Access>,
    has_credentials: Option<bool>,
    accepts_ttls: Option<bool>,
}

impl<'a> Prober<'a> {
    pub(super) fn new(conn: &'a dyn Conn, is_dry_run: bool) -> Self {
        Prober {
            conn,
            is_dry_run,
            access: HashMap::new(),
            has_credentials: None,
            accepts_ttls: None,
        }
    }

    /// Returns how this session can make the writes `needs` under `acl`. The probe tries to create `missing`.
    pub(super) async fn access(
        &mut self,
        missing: &ZkPath,
        acl: &[Acl],
        needs: PlannedWrites,
    ) -> Result<Access> {
        let is_open = acl.is_empty() || acl.contains(&Acl::world(Perms::ALL));
        if self.is_dry_run || is_open || !(needs.children || needs.write) {
            return Ok(Access::Granted);
        }
        let key = (acl.to_vec(), needs);
        if let Some(known) = self.access.get(&key) {
            return Ok(*known);
        }
        let options = CreateOptions::default().with_acl(acl.to_vec());
        let mut probe = Multi::new().create(missing, "", options);
        if needs.children {
            probe.extend(counter_step(missing));
        }
        if needs.write {
            probe = probe.set(missing, "", Version::Any);
        }
        // The last operation always fails, so the server only checks the permissions of the others.
        // The new node has been set at most once, so it cannot have the version 2.
        let probe = probe.delete(missing, Version::Exact(2)).into_ops()?;
        let last = probe.len() - 1;
        let access = if rejection(self.conn, probe).await?.index() == Some(last) {
            Access::Granted
        } else {
            self.access_as_creator(missing).await?
        };
        if self.access.len() == MAX_ACLS {
            self.access.clear();
        }
        self.access.insert(key, access);
        Ok(access)
    }

    /// Returns the access to a node whose ACL lacks an entry for this session. `missing` is any missing node.
    pub(super) async fn access_as_creator(&mut self, missing: &ZkPath) -> Result<Access> {
        if self.has_credentials.is_none() && !self.is_dry_run {
            // Servers check the ACL of a create before they look for its parent.
            let options = CreateOptions::default().with_acl(vec![Acl::creator(Perms::ALL)]);
            let rejection = rejection(self.conn, vec![orphan(missing, options)]).await?;
            self.has_credentials = Some(rejection.kind() != ErrorKind::InvalidAcl);
        }
        Ok(if self.has_credentials == Some(false) { Access::OnlyIfOpen } else { Access::AsCreator })
    }

    /// Returns whether the servers of the `missing` node have TTL nodes. The probe is a create that always fails.
    pub(super) async fn probe_ttls(&mut self, missing: &ZkPath) -> Result<bool> {
        if self.accepts_ttls.is_none() && !self.is_dry_run {
            let create = orphan(missing, Mode::Ttl(Duration::from_secs(1)).into());
            let rejection = rejection(self.conn, vec![create]).await?;
            self.accepts_ttls = Some(rejection.kind() != ErrorKind::Unsupported);
        }
        Ok(self.accepts_ttls != Some(false))
    }

    /// Returns the error if the data of `node` fits into no request. The node is missing, or has about this `version`.
    pub(super) async fn too_large(&self, node: &Entry, version: i32) -> Result<Option<Error>> {
        if self.is_dry_run || node.data.len() < SURELY_FITTING_BYTES {
            return Ok(None);
        }
        // The node is billions of writes away from this version. It is even, because -1 matches any version.
        let version = Version::Exact((version ^ i32::MIN) & !1);
        let set = MultiOp::set(node.path.clone(), node.data.clone(), version);
        let rejection = rejection(self.conn, vec![set]).await?;
        Ok(Some(rejection).filter(|err| err.kind() == ErrorKind::TooLarge))
    }
}

/// Returns the error with which the server rejects `ops`. Fails if it does not respond.
pub(crate) async fn rejection(conn: &dyn Conn, ops: Vec<MultiOp>) -> Result<Error> {
    match repeat_if_lost(|| send_ops(conn, &TreePin::default(), ops.clone())).await {
        Err(err) if err.is_unavailable() || err.kind() == ErrorKind::OutcomeUnknown => Err(err),
        Err(err) => Ok(err),
        Ok(_) => Err(Error::unexpected_reply(OPERATION, "")),
    }
}

/// Returns a create that fails, because it is two levels below the `missing` node.
fn orphan(missing: &ZkPath, options: CreateOptions) -> MultiOp {
    let path = missing.child(COUNTER_STEP).child(COUNTER_STEP);
    MultiOp::create(path, Default::default(), options)
}
