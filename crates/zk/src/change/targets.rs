//! Expands the PATH of a write, whose nodes need not exist yet.

use zkcells::{Cells, Conn, Error, ErrorKind, ZkPath};

pub(crate) use zkcells_change::rollout::cell_name as cell_of;

use crate::context::Context;
use crate::input::target;
use crate::term::names::cell_depth;

fn has_wildcard(name: &str) -> bool {
    target::literal(&format!("/{name}")).is_err_and(|err| err.kind() == ErrorKind::BadPattern)
}

/// Whether `text` names its cell by a wildcard. With `--server`, that may be a cell behind a gateway.
pub(crate) fn has_cell_wildcard(text: &str) -> bool {
    (cell_depth() > 0 || text.starts_with("/zk/")) && text.split('/').take(3).any(has_wildcard)
}

/// Returns the node of the cell of `path`, which has `cell_depth` names.
pub(super) fn cell_top(path: &ZkPath, cell_depth: usize) -> ZkPath {
    path.components().take(cell_depth).fold(ZkPath::root(), |top, name| top.child(name))
}

/// Whether the last name of a path may be a wildcard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LastName {
    MayMatch,
    /// It is the name of a new node.
    IsNew,
}

/// The nodes that a pattern stands for, and the cells that could not be searched.
pub(crate) struct Matches {
    pub(crate) paths: Vec<ZkPath>,
    /// The parts of the tree that could not be searched.
    pub(crate) failures: Vec<Error>,
    pub(crate) is_pattern: bool,
}

impl Matches {
    /// Returns the one node `path`.
    pub(crate) fn of(path: ZkPath) -> Self {
        Matches { paths: vec![path], failures: Vec::new(), is_pattern: false }
    }
}

/// Returns the nodes that `text` matches, or the one that it names.
pub(crate) async fn nodes_of(
    context: &Context,
    conn: &dyn Conn,
    text: &str,
    last: LastName,
) -> Result<Matches, Error> {
    match expand(context, conn, text, last).await? {
        Some(matches) => Ok(matches),
        None => target::literal(text).map(Matches::of),
    }
}

/// Expands `text` up to its last wildcard, and appends the rest to each match. Returns `None` for a plain path.
pub(crate) async fn expand(
    context: &Context,
    conn: &dyn Conn,
    text: &str,
    last: LastName,
) -> Result<Option<Matches>, Error> {
    let names: Vec<&str> = target::trimmed(text).split('/').collect();
    let candidates =
        names.len() - usize::from(last == LastName::IsNew && names.len() > cell_depth() + 1);
    let Some(end) = names.iter().take(candidates).rposition(|name| has_wildcard(name)) else {
        return Ok(None);
    };
    let (head, rest) = names.split_at(end + 1);
    let head = head.join("/");
    let pattern = target::pattern(&head)?;
    let rest = target::literal(&format!("/{}", rest.join("/")));
    let rest = rest.map_err(|err| err.at(text.escape_debug().to_string()))?;
    context.expect_cells(std::slice::from_ref(&pattern));
    let mut matches = Matches { paths: Vec::new(), failures: Vec::new(), is_pattern: true };
    if head == "/zk/*" && !context.is_single_ensemble {
        // This saves a round trip, and includes the cells that have never been written.
        matches.paths = context.cells.listed().iter().map(Cells::path_of).collect();
    } else {
        let found = zkcells::internal::expand(conn, &pattern).await;
        matches.paths = found.found;
        matches.failures = found.failed.into_iter().map(|it| it.error.at(&it.prefix)).collect();
    }
    if matches.paths.is_empty() && matches.failures.is_empty() {
        return Err(nothing_matches(text));
    }
    for path in &mut matches.paths {
        *path = rest.components().fold(path.clone(), |path, name| path.child(name));
    }
    Ok(Some(matches))
}

/// Returns the error for a pattern without a node.
pub(crate) fn nothing_matches(text: &str) -> Error {
    Error::new("", "", ErrorKind::NoNode)
        .with_detail(format!("nothing matches {}", text.escape_debug()))
}
