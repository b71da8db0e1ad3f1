//! `Target`: the ensemble of a cell. `CheckOptions`: deadlines and thresholds.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use zkcells::internal::{CellConfig, MAX_REQUEST};
use zkcells::{Address, Cells, Conn, Error, Hosts, ScopedConn, ZkPath};
use zkcells_wire::membership::Transport;

use super::finding::Check;

/// The ensemble of a cell, and the nodes that [`doctor`](crate::doctor) reads there.
#[derive(Clone, Debug)]
pub struct Target {
    pub(crate) config: CellConfig,
    /// The path that stands for the root of the cell in findings and in `subtrees`.
    pub(crate) top: ZkPath,
    pub(crate) subtrees: Vec<ZkPath>,
}

impl Target {
    /// Returns the ensemble of `cell`, with all nodes of the cell.
    pub fn new(cell: &CellConfig) -> Self {
        let top = Cells::path_of(&cell.name);
        Target { config: cell.clone(), subtrees: vec![top.clone()], top }
    }

    /// Spells paths without `/zk/<cell>`.
    #[must_use]
    pub fn without_prefix(self) -> Self {
        Target { top: ZkPath::root(), subtrees: vec![ZkPath::root()], ..self }
    }

    /// Limits the checks of nodes to `subtrees`, which are paths in this cell.
    #[must_use]
    pub fn with_subtrees(self, subtrees: Vec<ZkPath>) -> Self {
        Target { subtrees, ..self }
    }

    /// Replaces the servers that are queried first, for a caller that knows newer ones than the configuration.
    #[must_use]
    pub fn with_servers(mut self, servers: &[String]) -> Self {
        if let Some(hosts) = self.hosts() {
            let chroot = hosts.chroot().as_str();
            if let Ok(hosts) = format!("{}{chroot}", servers.join(",")).parse() {
                self.config.address = Address::Zk(hosts);
            }
        }
        self
    }

    pub(crate) fn is_whole_cell(&self) -> bool {
        self.subtrees.contains(&self.top)
    }

    /// Returns the servers; `None` for a cell in memory.
    pub(crate) fn hosts(&self) -> Option<&Hosts> {
        match &self.config.address {
            Address::Zk(hosts) => Some(hosts),
            _ => None,
        }
    }

    pub(crate) fn transport(&self) -> Transport {
        if self.config.tls.is_some() { Transport::Tls } else { Transport::Plain }
    }

    /// Whether both targets have the same servers and credentials, so that one survey serves both.
    pub(crate) fn shares_servers_with(&self, other: &Target) -> bool {
        let servers = |target: &Target| target.hosts().map(Hosts::without_chroot);
        servers(self).is_some()
            && servers(self) == servers(other)
            && self.config.tls == other.config.tls
            && self.config.auth == other.config.auth
    }

    /// Returns the `jute.maxbuffer` that the configuration states, or else the default, in bytes.
    pub(crate) fn max_request(&self) -> u64 {
        self.config.max_request().unwrap_or(MAX_REQUEST) as u64
    }

    /// Connects to the whole tree of the ensemble. Also returns the root of the cell in it.
    pub(crate) fn connect(&self, timeout: Duration) -> Result<(Arc<dyn Conn>, ZkPath), Error> {
        let (conn, root) = self.config.connect_without_chroot(Some(Duration::ZERO))?;
        Ok((Arc::new(ScopedConn::new(conn).with_timeout(timeout)), root))
    }
}

/// When the trees of the members are compared, which reads every node from each member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareTrees {
    /// If there is a sign that they differ, or if no digests show that they are equal, unless the check is limited to [subtrees](Target::with_subtrees).
    WithoutDigests,
    /// Always.
    Always,
}

/// The deadlines, limits and thresholds of checks.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CheckOptions {
    /// How long a server may take to reply, to catch up with its leader, or to write to its disk. Default: 2 s.
    pub probe_timeout: Duration,
    /// How long a read of nodes, or a long reply such as a list of all sessions, may take. Default: 10 s.
    pub read_timeout: Duration,
    /// The ports at which admin servers are looked for, on the host of each member. Default: none.
    pub admin_ports: Vec<u16>,
    /// The CA of admin servers with HTTPS. Default: the cell's CA, or else the system trust store.
    pub admin_ca: Option<PathBuf>,
    /// The share of a limit from which it is reported, from 0 to 1. Default: 0.8.
    pub warn_at: f64,
    /// How many snapshots a data directory may have. Default: 50.
    pub max_snapshots: usize,
    /// How many nodes are read in a second, in each ensemble. Default: no limit.
    pub nodes_per_second: Option<u32>,
    /// How many findings of one check are kept for a cell. Default: 20.
    pub max_findings: usize,
    /// When [`doctor`](crate::doctor) compares the trees of all members. Default: if digests are missing.
    pub compare_trees: CompareTrees,
    /// The checks that are left out. Default: none.
    pub skipped: Vec<Check>,
}

impl Default for CheckOptions {
    fn default() -> Self {
        CheckOptions {
            probe_timeout: Duration::from_secs(2),
            read_timeout: zkcells::DEFAULT_TIMEOUT,
            admin_ports: Vec::new(),
            admin_ca: None,
            warn_at: 0.8,
            max_snapshots: 50,
            nodes_per_second: None,
            max_findings: 20,
            compare_trees: CompareTrees::WithoutDigests,
            skipped: Vec::new(),
        }
    }
}

impl CheckOptions {
    pub(crate) fn wants(&self, check: Check) -> bool {
        !self.skipped.contains(&check)
    }

    /// Returns these options with all checks skipped, except for `checks`.
    pub(crate) fn limited_to(&self, checks: &[Check]) -> CheckOptions {
        let mut options = self.clone();
        options.skipped.extend(Check::ALL.iter().filter(|check| !checks.contains(check)));
        options
    }

    pub(crate) fn is_near(&self, used: u64, limit: u64) -> bool {
        used > 0 && used as f64 >= limit as f64 * self.warn_at
    }
}
