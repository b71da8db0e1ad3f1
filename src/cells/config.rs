//! `CellConfig`: the settings of one cell, from which its connection is made.

use std::path::PathBuf;
use std::time::Duration;

use super::Address;
use super::embedded::Embedded;
use crate::conn::options::SessionOptions;
use crate::model::{
    Acl, Auth, CellName, Error, ErrorKind, Rebase, Result, StorePassword, Tls, ZkPath,
};

/// The configuration of one cell.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CellConfig {
    /// The name of the cell. It is never `local`.
    pub name: CellName,
    /// The address of its servers.
    pub address: Address,
    /// The node on the servers that `/zk/<cell>` stands for. `None` if the servers store whole paths.
    pub root: Option<ZkPath>,
    /// The credentials for the servers.
    pub auth: Vec<Auth>,
    /// How to encrypt the connections; `None` sends plain text.
    pub tls: Option<Tls>,
    /// The ACL for nodes that are created without an explicit ACL; `None` is the open ACL.
    pub acl: Option<Vec<Acl>>,
    /// Its other settings. [`session_options`](Self::session_options) adds the three above.
    pub session: SessionOptions,
    /// Whether `address` is the cell's read server, and not its ensemble.
    pub(crate) is_read_server: bool,
    /// Only the entries of the file have it. `Cells::cell` leaves it out, so that a new port closes no connection.
    pub(crate) gateway_port: Option<u16>,
    /// Why a secret of `auth` could not be read. `Cells::cell` never returns such a cell, so nothing connects to it.
    pub(crate) unreadable_auth: Option<String>,
    /// The same for a secret of `tls`.
    pub(crate) unreadable_tls: Option<String>,
    /// Another cell with the same servers and chroot, which explains a missing root.
    pub(crate) same_address: OtherCell,
    /// The in-memory ensembles of this configuration.
    pub(crate) embedded: Embedded,
}

/// The name of another cell, for messages.
#[derive(Clone, Debug)]
pub(crate) struct OtherCell(pub(crate) Option<CellName>);

/// All values are equal, so that adding or removing another cell closes no connection.
impl PartialEq for OtherCell {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for OtherCell {}

impl CellConfig {
    /// The cell `name` with default settings.
    pub(super) fn new(name: CellName, address: Address) -> Self {
        CellConfig {
            name,
            address,
            root: None,
            auth: Vec::new(),
            tls: None,
            acl: None,
            session: SessionOptions::default(),
            is_read_server: false,
            gateway_port: None,
            unreadable_auth: None,
            unreadable_tls: None,
            same_address: OtherCell(None),
            embedded: Embedded::default(),
        }
    }

    /// The session timeout to request. `None` uses the default of the connection.
    pub fn session_timeout(&self) -> Option<Duration> {
        self.session.session_timeout
    }

    /// The `jute.maxbuffer` of its servers in bytes, if it is not the default.
    pub fn max_request(&self) -> Option<usize> {
        self.session.max_request
    }

    /// Whether sessions [follow changes of the members](SessionOptions::with_members_followed).
    pub fn follows_members(&self) -> bool {
        self.session.follows_members
    }

    /// Keeps its sessions on the servers of `address`.
    pub fn ignore_members(&mut self) {
        self.session.follows_members = false;
    }

    /// Makes its sessions send each read as a request of its own.
    pub fn stop_merging_reads(&mut self) {
        self.session.merges_reads = false;
    }

    /// Returns why a secret of this cell could not be read; `None` if all were read.
    pub(super) fn unreadable_secret(&self) -> Option<&str> {
        self.unreadable_auth.as_deref().or(self.unreadable_tls.as_deref())
    }

    /// Fails if a file of `tls` cannot be opened. Connections read these files only when they dial.
    pub(super) fn check_tls_files(&self) -> Result<()> {
        for file in self.tls_files() {
            if let Err(err) = std::fs::File::open(file) {
                let why = format!("tls: the file {} cannot be read: {err}", file.display());
                return Err(
                    Error::new("cell", self.name.as_str(), ErrorKind::Config).with_detail(why)
                );
            }
        }
        Ok(())
    }

    fn tls_files(&self) -> Vec<&PathBuf> {
        let Some(tls) = &self.tls else { return Vec::new() };
        let passwords = [&tls.password, &tls.ca_password].map(|password| match password {
            Some(StorePassword::File(file)) => Some(file),
            _ => None,
        });
        [&tls.ca, &tls.cert, &tls.key]
            .map(Option::as_ref)
            .into_iter()
            .chain(passwords)
            .flatten()
            .collect()
    }

    /// Whether a connection for `self` also serves `other`.
    ///
    /// Secrets from the same file count as equal, because connections read that file again.
    pub fn has_settings_of(&self, other: &CellConfig) -> bool {
        let mut rotated = self.clone();
        for (old, new) in rotated.auth.iter_mut().zip(&other.auth) {
            if old.file.is_some() {
                old.secret = new.secret.clone();
            }
        }
        rotated == *other
    }

    /// Returns the mapping from paths of callers to paths on the servers: `/zk/<cell>/x` to `<root>/x`.
    pub fn mount(&self) -> Rebase {
        let top = path_of(&self.name);
        let root = self.root.clone().unwrap_or_else(|| top.clone());
        Rebase::new(top, root)
    }
}

pub(super) fn path_of(cell: &CellName) -> ZkPath {
    ZkPath::root().child("zk").child(cell.as_str())
}
