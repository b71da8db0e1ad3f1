//! The events of a live view: `Change`, and the view's `State`.

use std::collections::BTreeMap;

use crate::model::{Error, ErrorKind, Node, ZkPath};

/// A difference between two states of a view.
///
/// Applied in order to an empty map, changes give the nodes of the view.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change {
    /// Forget all nodes at and below this path. The nodes that exist follow, up to the next
    /// [`State::Live`].
    ///
    /// This is the first change for each subtree. It comes again if the reader was too slow, and for
    /// a cell that was removed from the configuration.
    Reset(ZkPath),
    /// The node was created.
    Created(ZkPath, Node),
    /// The data of the node was set.
    Updated(ZkPath, Node),
    /// The node was deleted.
    Deleted(ZkPath),
    /// The state of the subtree at this path.
    State(ZkPath, State),
}

impl Change {
    /// Applies the change to `nodes`.
    pub fn apply(self, nodes: &mut BTreeMap<ZkPath, Node>) {
        match self {
            Change::Reset(root) => nodes.retain(|path, _| !path.is_in(&root)),
            Change::Created(path, node) | Change::Updated(path, node) => {
                nodes.insert(path, node);
            }
            Change::Deleted(path) => {
                nodes.remove(&path);
            }
            Change::State(..) => {}
        }
    }

    /// The path of the node, or of the subtree.
    pub fn path(&self) -> &ZkPath {
        match self {
            Change::Reset(path)
            | Change::Created(path, _)
            | Change::Updated(path, _)
            | Change::Deleted(path)
            | Change::State(path, _) => path,
        }
    }
}

/// Whether a view is up to date.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum State {
    /// Its nodes are being read: for the first time, or because changes may have been missed.
    Reading,
    /// All nodes have been read, and each change arrives about one round trip after its event.
    Live,
    /// No server is reachable or accepts the session, and the view keeps trying. The nodes are as of the last
    /// contact. Contains the reason, if it is known.
    Down(Option<Error>),
    /// The view has ended, and will not change again.
    Ended(Error),
}

impl State {
    /// Returns the error that an operator must see: the view has ended, or cannot authenticate.
    pub fn failure(&self) -> Option<&Error> {
        match self {
            State::Down(Some(err))
                if matches!(err.kind(), ErrorKind::AuthFailed | ErrorKind::NoCellRoot) =>
            {
                Some(err)
            }
            State::Ended(err) => Some(err),
            _ => None,
        }
    }

    /// The state as one word.
    pub fn name(&self) -> &'static str {
        match self {
            State::Reading => "reading",
            State::Live => "live",
            State::Down(_) => "down",
            State::Ended(_) => "ended",
        }
    }
}
