//! `Holder`: an ephemeral node, with its data in one line.

use zkcells::{Node, ZkPath};

use crate::decode::Decoded;

/// The maximum length of the description of a process.
const MAX_DESCRIPTION_CHARS: usize = 160;

/// An ephemeral node that its session holds.
#[derive(Debug)]
pub struct Holder {
    /// The path of the node.
    pub path: ZkPath,
    /// Its data and stat.
    pub node: Node,
    /// The start of its data in one line without control characters; `None` if the data is empty or binary.
    pub who: Option<String>,
}

impl Holder {
    pub(super) fn new(path: ZkPath, node: Node) -> Self {
        // Nothing is unpacked, because a small node could then keep a gateway busy for long.
        let raw = Decoded { formats: Vec::new(), content: node.data.as_ref().into() };
        let who =
            raw.as_str().map(|_| raw.line(MAX_DESCRIPTION_CHARS)).filter(|who| !who.is_empty());
        Holder { path, node, who }
    }
}
