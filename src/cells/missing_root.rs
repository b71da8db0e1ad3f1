//! Decides whether a cell without its root node is new, or configured wrongly.

use super::{Address, CellConfig, Cells};
use crate::model::{Children, ErrorKind, Result, Stat};

/// The top-level nodes that ZooKeeper, ClickHouse Keeper and zkcells create for themselves.
const RESERVED: [&str; 3] = ["zookeeper", "keeper", "zkcells"];

/// How many nodes a message names.
const MAX_NAMED: usize = 3;

/// The result of listing `/` at the address of a cell.
pub enum TopLevel {
    /// The names of the top nodes.
    Names(Vec<String>),
    /// The top may not be listed.
    Denied,
    /// The chroot does not exist.
    NoChroot,
}

impl TopLevel {
    /// Converts the reply to a listing of `/`. Errors that reveal nothing about the tree are returned.
    pub fn of(reply: Result<Children>) -> Result<TopLevel> {
        match reply {
            Ok(children) => Ok(TopLevel::Names(children.names)),
            Err(err) if err.kind() == ErrorKind::NoAuth => Ok(TopLevel::Denied),
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoCellRoot) => {
                Ok(TopLevel::NoChroot)
            }
            Err(err) => Err(err),
        }
    }

    /// Leaves out `/zk` if its `stat` shows no children. Only a cell in it is evidence of Vitess's layout.
    pub fn without_empty_zk(mut self, stat: Option<Stat>) -> TopLevel {
        if let TopLevel::Names(names) = &mut self
            && stat.is_some_and(|stat| stat.num_children == 0)
        {
            names.retain(|name| name != "zk");
        }
        self
    }

    /// Describes the nodes of applications, apart from `own`. Returns `None` if there are none.
    pub fn other_nodes(&self, own: Option<&str>) -> Option<String> {
        let names = match self {
            TopLevel::Names(names) => names,
            TopLevel::Denied => return Some("nodes that this session may not list".into()),
            TopLevel::NoChroot => return None,
        };
        let mut others: Vec<&str> = names.iter().map(String::as_str).collect();
        others.retain(|name| !RESERVED.contains(name) && Some(*name) != own);
        others.sort_unstable();
        let named: Vec<_> = others.iter().take(MAX_NAMED).map(|name| format!("/{name}")).collect();
        match others.len() {
            0 => None,
            1..=MAX_NAMED => Some(named.join(", ")),
            count => Some(format!("{} and {} more", named.join(", "), count - MAX_NAMED)),
        }
    }
}

impl CellConfig {
    /// Whether the root of the cell can be missing, and is checked.
    pub fn may_lack_root(&self) -> bool {
        match &self.address {
            Address::Zk(hosts) => !hosts.on_servers(self.mount().to()).is_root(),
            Address::Memory(_) => !self.mount().to().is_root(),
        }
    }

    /// Explains why the root of this cell should not be missing. Returns `None` if the ensemble is empty.
    pub fn explain_missing_root(&self, top: &TopLevel) -> Option<String> {
        if self.is_read_server {
            return Some(format!(
                "its read server {} lacks this cell; check that address",
                self.address
            ));
        }
        let create = format!(
            "or start a new tree by creating {} directly, not through a gateway",
            Cells::path_of(&self.name)
        );
        if let (TopLevel::NoChroot, Address::Zk(hosts)) = (top, &self.address) {
            let chroot = hosts.chroot();
            return Some(format!(
                "the chroot {chroot} is not on its servers; check the address, {create}"
            ));
        }
        let others = top.other_nodes(None)?;
        let mount = self.mount();
        let root = mount.to();
        if let Some(other) = &self.same_address.0 {
            return Some(format!(
                "the cell {other} has the same address; if both cells belong on these servers, create {} directly, \
                 not through a gateway; otherwise check the configuration, because the servers have no {root}",
                mount.from()
            ));
        }
        if !mount.is_identity() {
            return Some(format!(
                "its servers have {others}, but no {root}; check \"root\" in the configuration, {create}"
            ));
        }
        if matches!(top, TopLevel::Names(names) if names.iter().any(|name| name == "zk")) {
            return Some(format!(
                "its servers have other cells, but no {root}; check the address, {create}"
            ));
        }
        Some(format!(
            "its servers have {others}, but no {root}; to see those nodes, configure the cell as \
             {{\"addrs\": \"{}\", \"root\": \"/\"}}, {create}",
            self.address
        ))
    }
}
