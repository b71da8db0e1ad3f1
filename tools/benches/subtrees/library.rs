//! The rows of the library.

use futures::TryStreamExt as _;
use zkcells::tree::Aspects;
use zkcells::view::{TreeView, ViewOptions};
use zkcells::{Mode, ZkConn, tree, wildcard};

use crate::shapes::Shape;
use crate::{Outcome, Trees};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Read,
    Walk,
    View,
    Diff,
    Resolve,
    ReadMatches,
    Create,
    Remove,
}

pub(crate) const ROWS: [(&str, Operation); 8] = [
    ("tree::read", Operation::Read),
    ("tree::walk", Operation::Walk),
    ("TreeView", Operation::View),
    ("tree::diff", Operation::Diff),
    ("wildcard::resolve", Operation::Resolve),
    ("wildcard::read", Operation::ReadMatches),
    ("tree::create_many", Operation::Create),
    ("tree::remove_all", Operation::Remove),
];

impl Operation {
    /// The number that a correct run returns.
    pub(crate) fn expected(self, shape: &Shape) -> usize {
        match self {
            Operation::Resolve | Operation::ReadMatches => shape.matches,
            _ => shape.nodes(),
        }
    }
}

/// Runs `operation`, and returns how many nodes it has found or written.
pub(crate) async fn run(
    operation: Operation,
    conn: &ZkConn,
    shape: &Shape,
    trees: &Trees,
) -> Outcome<usize> {
    let top = trees.top.as_str();
    let pattern = format!("{top}{}", shape.pattern);
    Ok(match operation {
        Operation::Read => {
            tree::read(conn.clone(), top).try_fold(0, async |count, _| Ok(count + 1)).await?
        }
        Operation::Walk => tree::walk(conn, top).await?.len() + 1,
        Operation::View => {
            let view = TreeView::new(conn.clone(), top, ViewOptions::default())?;
            view.ready().await?;
            view.snapshot().iter().count()
        }
        Operation::Diff => {
            let aspects = Aspects::default().without_acls();
            let differences = tree::diff(conn.clone(), top, conn.clone(), &trees.twin, aspects);
            shape.nodes() - differences.try_collect::<Vec<_>>().await?.len()
        }
        Operation::Resolve => wildcard::resolve(conn, pattern.as_str()).await?.complete()?.len(),
        Operation::ReadMatches => wildcard::read(conn, pattern.as_str()).await?.complete()?.len(),
        Operation::Create => create(conn, shape, top).await?,
        Operation::Remove => tree::remove_all(conn, top).await?,
    })
}

/// Creates `shape` at `top`, and returns the number of new nodes.
pub(crate) async fn create(conn: &ZkConn, shape: &Shape, top: &str) -> Outcome<usize> {
    let nodes = shape.paths(top).into_iter().map(|path| (path, shape.data.as_str()));
    let created = tree::create_many(conn, nodes, Mode::Persistent).await?;
    Ok(created.created)
}
