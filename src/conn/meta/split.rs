//! The nodes through which a split closes a cell, and leaves its new address. [`crate::split`] describes them.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::{Level, warn};

use crate::cells::{Address, CellConfig, LOG_TARGET};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{DEFAULT_TIMEOUT, Error, ErrorKind, Hosts, Moment, Result, ZkPath, if_exists};
use crate::runtime::reports;

/// The nodes of one cell, with their paths on the servers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SplitPaths {
    /// The root of the cell.
    pub subtree: ZkPath,
    /// The parent of the other nodes.
    pub directory: ZkPath,
    /// The node that closes the cell.
    pub state: ZkPath,
    /// The node of the running `zk split`.
    pub plan: ZkPath,
    /// The parent of the gateways' reports.
    pub gateways: ZkPath,
    /// The parent of the records of reverted moves.
    pub reverted: ZkPath,
}

impl SplitPaths {
    /// The directory of all splits of an ensemble.
    pub const PARENT: &str = "/zkcells/splits";

    /// How many forwarding addresses are followed in a row. More of them are a loop.
    pub const MAX_FORWARDS: usize = 8;

    /// Why a forwarding address is not followed to servers that lack the cell's [directory](SplitPaths::directory).
    ///
    /// Every copy has that node. Without it, the servers may have been emptied after a revert that this process has missed.
    pub const LACKS_COPY: &str = "the servers at its forwarding address lack the copy that was moved there; if they were \
        restored from a backup, put their address into the configuration";

    /// Returns the nodes that the clients of `cell` obey; `None` unless it has `may_move_to` and can be split.
    pub fn if_movable(cell: &CellConfig) -> Option<SplitPaths> {
        cell.may_move_to.as_ref().and_then(|_| SplitPaths::of(cell))
    }

    /// Returns the nodes of `cell`; `None` unless it is an ordinary subtree of one real ensemble.
    pub fn of(cell: &CellConfig) -> Option<SplitPaths> {
        let Address::Zk(hosts) = &cell.address else { return None };
        let subtree = hosts.on_servers(cell.mount().to());
        if matches!(subtree.components().next(), None | Some("zookeeper" | "zkcells")) {
            return None;
        }
        let name = subtree.as_str().trim_start_matches('/').replace('%', "%25").replace('/', "%2F");
        let directory = ZkPath::root().child("zkcells").child("splits").child(&name);
        Some(SplitPaths {
            state: directory.child("state"),
            plan: directory.child("plan"),
            gateways: directory.child("gateways"),
            reverted: directory.child("reverted"),
            directory,
            subtree,
        })
    }

    /// Returns the subtree whose [`directory`](Self::directory) has the name `name`.
    pub fn subtree_named(name: &str) -> Option<ZkPath> {
        ZkPath::new(format!("/{}", name.replace("%2F", "/").replace("%25", "%"))).ok()
    }

    /// Reads the state of a cell through `conn`, which has no chroot. `None` means that the cell is served there.
    ///
    /// # Errors
    ///
    /// `BadData` if the node holds no state, and the errors of reads.
    pub async fn read_state(&self, conn: &dyn Conn) -> Result<Option<State>> {
        let (synced, node) = futures::join!(conn.sync("/"), conn.get(&self.state));
        // A read-only server rejects `sync`, and confirms no write either.
        synced.or_else(|err| if err.kind() == ErrorKind::ReadOnly { Ok(()) } else { Err(err) })?;
        let Some(node) = if_exists(node)? else { return Ok(None) };
        let unreadable = |why| Error::new("get", &self.state, ErrorKind::BadData).with_detail(why);
        State::parse(&node.data).map(Some).map_err(unreadable)
    }

    /// Returns the node which records that the move to `copy` was reverted.
    ///
    /// A missing forwarding address does not show that, because it may have been retired.
    pub fn revert_of(&self, copy: &str) -> ZkPath {
        let name: String = copy.chars().filter(char::is_ascii_alphanumeric).collect();
        self.reverted.child(&format!("copy-{name}"))
    }
}

/// Why an ensemble does not serve a cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum State {
    /// The cell is being copied. The node is ephemeral, and anyone may delete it to end the pause.
    Paused {
        /// How long the pause may last, in milliseconds.
        limit_ms: u64,
    },
    /// The cell is on other servers.
    Moved {
        /// Their connect string, without a chroot.
        to: String,
        /// The random name of the copy there.
        copy: String,
    },
    /// This is a copy. Only a client that has read `Moved` with the same name may delete this node.
    Arriving {
        /// The random name of the copy.
        copy: String,
    },
    /// This copy is closed for good, because the move to it was reverted.
    Reverted {
        /// The random name of the copy.
        copy: String,
    },
}

impl State {
    /// Parses the data of a state node.
    ///
    /// # Errors
    ///
    /// The reason, if `data` is not a state.
    pub fn parse(data: &[u8]) -> Result<State, String> {
        serde_json::from_slice(data).map_err(|_| {
            format!(
                "its state below {} cannot be read; it may be from a newer version of zkcells",
                SplitPaths::PARENT
            )
        })
    }

    /// Returns the data of the node.
    pub fn to_json(&self) -> Vec<u8> {
        // Strings and numbers always convert.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns why the cell is not served, for messages.
    pub fn explain(&self) -> String {
        match self {
            State::Paused { .. } => "a split has paused the cell".into(),
            State::Moved { to, .. } => format!("the cell has moved to {}", to.escape_debug()),
            State::Arriving { .. } => {
                "these servers have a copy from a split that is not committed; use the old address"
                    .into()
            }
            State::Reverted { .. } => {
                "the move to these servers was reverted; use the old address".into()
            }
        }
    }
}

/// Logs that the configuration of a cell, which is now at `moved`, is out of date.
pub(crate) fn warn_of_move(moved: &CellConfig) {
    let text = format!(
        "the cell {} has moved to {}; the configuration is out of date",
        moved.name, moved.address
    );
    // One process may ask several times.
    static LAST: Mutex<Option<(String, Moment)>> = Mutex::new(None);
    let last = LAST.lock().replace((text.clone(), Moment::now()));
    if last.is_some_and(|(last, at)| last == text && at.elapsed() < DEFAULT_TIMEOUT) {
        return;
    }
    reports::send(Level::WARN, move || warn!(target: LOG_TARGET, warning = text, "configuration"));
}

impl CellConfig {
    /// Whether the configuration of the cell names all servers of `to` in `may_move_to`.
    pub fn allows_move_to(&self, to: &Hosts) -> bool {
        let allowed = self.may_move_to.as_ref().map_or(&[][..], Hosts::hosts);
        to.hosts().iter().all(|host| allowed.contains(host))
    }

    /// Returns the configuration of the cell at the forwarding address `to`.
    ///
    /// # Errors
    ///
    /// The reason, if `to` is no address, or has a server that `may_move_to` lacks.
    pub fn forwarded(&self, to: &str) -> Result<CellConfig, String> {
        let Address::Zk(old) = &self.address else { return Err("the cell cannot move".into()) };
        let new =
            Hosts::parse(to).map_err(|why| format!("its forwarding address is wrong: {why}"))?;
        let new = new.with_chroot(old.chroot());
        if !self.allows_move_to(&new) {
            return Err(format!(
                "its forwarding address is {new}, which is not in its may_move_to; if the cell has moved there, \
                 change the address of {} in the configuration",
                self.name
            ));
        }
        Ok(CellConfig { address: Address::Zk(new), ..self.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cells::Cells;
    use crate::model::CellName;

    fn cell(json: &str) -> CellConfig {
        let cells = Cells::builder().config_json(format!(r#"{{"nyc": {json}}}"#)).build().unwrap();
        cells.cell(&CellName::new("nyc").unwrap()).unwrap()
    }

    #[test]
    fn all_spellings_of_a_subtree_have_one_state_node() {
        let state = |json| SplitPaths::of(&cell(json)).map(|paths| paths.state.to_string());
        for json in [r#""a:1""#, r#"{"addrs": "b:1/zk", "root": "/nyc"}"#] {
            assert_eq!(state(json).unwrap(), "/zkcells/splits/zk%2Fnyc/state");
        }
        assert_ne!(state(r#"{"addrs": "a:1", "root": "/zk%2Fnyc"}"#), state(r#""a:1""#));
        assert_eq!(state(r#"{"addrs": "a:1", "root": "/"}"#), None);
        assert_eq!(state(r#""memory:""#), None);
    }

    #[test]
    fn a_cell_follows_only_to_servers_that_the_configuration_names() {
        let nyc = cell(r#"{"addrs": "a:1/top", "may_move_to": "b:1,c:1"}"#);
        assert_eq!(nyc.forwarded("c:1,b:1/other").unwrap().address.to_string(), "c:1,b:1/top");
        assert!(nyc.forwarded("b:1,d:1").unwrap_err().contains("may_move_to"));
    }
}
