//! The third of the [rules](crate::rules), as far as it concerns paths: an empty variable leaves a slash at their end.

use zkcells::{Error, ErrorKind, Result};

use crate::rollout::{Edit, EditKind, Plan};

/// What an argument that ends with a slash names, which decides what a plan may do without a review.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slashed {
    /// A subtree that is selected as a whole. No plan may do without a review.
    Subtree,
    /// A node. The plan may only create nodes and raise counters.
    Node,
    /// The root of an ensemble, by its address. It is treated like a `Node`.
    Ensemble,
    /// The bare `/`, which has no other spelling. The plan may also change the root itself.
    Root,
    /// A local directory. The plan must not delete.
    Directory,
}

/// An argument that ends with a slash.
#[derive(Clone, Debug)]
pub struct FinalSlash {
    /// The path or the name of the directory, as it was typed.
    pub text: String,
    /// What it names.
    pub names: Slashed,
}

impl FinalSlash {
    /// Returns the refusal.
    pub fn error(&self) -> Error {
        let (subject, advice) = match self.names {
            Slashed::Subtree => {
                ("the path ends with", "remove the slash to select this node and all below it")
            }
            Slashed::Node => ("the path ends with", "remove the slash to change existing nodes"),
            Slashed::Ensemble => (
                "the address ends with",
                "write zk://HOST without the slash to select the whole ensemble",
            ),
            Slashed::Root => {
                ("the path is only", "add --force-top to delete or overwrite nodes below the root")
            }
            Slashed::Directory => ("the name ends with", "remove the slash to delete nodes"),
        };
        let why = format!(
            "{subject} a slash, perhaps from an empty variable, so nothing was changed; {advice}"
        );
        Error::new("", self.text.escape_debug().to_string(), ErrorKind::Cancelled).with_detail(why)
    }

    fn forbids(&self, plan: &Plan) -> Result<bool> {
        let spares_root = match self.names {
            Slashed::Subtree => return Ok(true),
            Slashed::Directory => return Ok(plan.deletes() > 0),
            Slashed::Node | Slashed::Ensemble => false,
            Slashed::Root => true,
        };
        for edit in plan.cells().iter().flat_map(|cell| cell.edits.without_creates()) {
            let edit = edit?;
            if changes_existing_node(&edit) && !(spares_root && edit.path().is_root()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn changes_existing_node(edit: &Edit) -> bool {
    matches!(edit.kind(), EditKind::Set | EditKind::SetAcl | EditKind::Delete)
        && !edit.is_later_acl()
}

/// Returns the first of `slashes` that forbids `plan`.
pub(crate) fn find(slashes: &[FinalSlash], plan: &Plan) -> Result<Option<FinalSlash>> {
    // Arguments of one kind have the same result, and a command may have thousands.
    let mut harmless = Vec::new();
    for slash in slashes {
        if !harmless.contains(&slash.names) {
            if slash.forbids(plan)? {
                return Ok(Some(slash.clone()));
            }
            harmless.push(slash.names);
        }
    }
    Ok(None)
}
