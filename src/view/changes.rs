//! The events of a live view: `Change`, and the view's `State`.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::{Error, Failed, Node, ZkPath};

/// A difference between two states of a view.
///
/// Applying the changes in order to an empty map reproduces the nodes of the view.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change {
    /// Forget all nodes at and below this path. The nodes that exist follow, up to the next
    /// [`State::Live`] or [`State::Partial`].
    ///
    /// This is the first change for each subtree. It comes again if the reader was too slow, and for
    /// a cell that was removed from the configuration.
    Reset(ZkPath),
    /// The node was created.
    Created(ZkPath, Node),
    /// The data of the node was set.
    Updated(ZkPath, Node),
    /// The node was deleted, or the session may no longer read it. In the second case, [`State::Partial`] follows.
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
    /// Like `Live`, but the session may not read the listed nodes. They and the nodes below them may be missing.
    Partial(Arc<[Failed]>),
    /// The servers are unreachable, reject the session or fail its requests, and the view keeps trying. The nodes are
    /// as of the last contact. Contains the reason, if it is known.
    Down(Option<Error>),
    /// The view has ended, and will not change again.
    Ended(Error),
}

impl State {
    /// Returns the error that an operator must see: any error except an outage, from which the view recovers by itself.
    ///
    /// For `Partial`, it is the error of the first unreadable node.
    pub fn failure(&self) -> Option<&Error> {
        match self {
            State::Partial(unreadable) => unreadable.first().map(|first| &first.error),
            State::Down(Some(err)) if !err.is_transient() => Some(err),
            State::Ended(err) => Some(err),
            _ => None,
        }
    }

    /// Whether a view of `root` in this state is up to date, and may read at least `root` itself.
    #[doc(hidden)] // Shared with `zk watch`, which must start as a view does.
    pub fn has_read(&self, root: &ZkPath) -> bool {
        match self {
            State::Live => true,
            State::Partial(unreadable) => unreadable.iter().all(|it| it.prefix != *root),
            _ => false,
        }
    }

    /// The state as one word.
    pub fn name(&self) -> &'static str {
        match self {
            State::Reading => "reading",
            State::Live => "live",
            State::Partial(_) => "partial",
            State::Down(_) => "down",
            State::Ended(_) => "ended",
        }
    }
}
