//! Ties a stored change to the trees on which it was planned. An address is not an identity.

use std::collections::{BTreeMap, HashMap, HashSet};

use futures::future::{join_all, try_join_all};
use zkcells::unstable::tree::{Recognition, TreeIdentity, TreePin};
use zkcells::{Conn, Error, ErrorKind, ZkPath};
use zkcells_change::journal::{Change, Tree};
use zkcells_change::rollout::{CellPlan, Edit, Plan};

use super::targets::cell_of;
use crate::context::Context;
use crate::input::address;
use crate::input::location::place_of;
use crate::term::names::{cell_depth, display_name};

/// Returns `path`, or its parent if it is only the prefix of a sequential node.
pub(super) fn existing_path(path: &ZkPath) -> ZkPath {
    path.parent().filter(|_| path.is_bare_prefix()).unwrap_or_else(|| path.clone())
}

/// Describes the tree of `pin`, which has `path`. `subject` names it, and the change deletes the nodes `deleted`.
pub(super) async fn tree_of(
    context: &Context,
    conn: &dyn Conn,
    subject: &str,
    (path, pin): (ZkPath, Option<&TreePin>),
    deleted: HashSet<&str>,
) -> Result<Tree, Error> {
    let named = address::split(subject).ok().flatten().map(|(servers, _)| servers);
    let (servers, server_path) = match (named, place_of(context, &path)) {
        (None, Some(place)) => (place.servers, place.server_path.unwrap_or_else(|| path.clone())),
        (named, _) => (named.unwrap_or_default().to_owned(), path.clone()),
    };
    let depth = if named.is_some() { 0 } else { cell_depth() };
    let top = path.components().take(depth).fold(ZkPath::root(), |top, name| top.child(name));
    let identity = match pin {
        Some(pin) => {
            pin.identity().clone().without(conn, &top, &|path| deleted.contains(path)).await?
        }
        None => TreeIdentity::default(),
    };
    Ok(Tree { path: path.to_string(), servers, server_path: server_path.to_string(), identity })
}

/// Describes the tree of each cell of `plan`.
pub(crate) async fn trees_of(
    context: &Context,
    conn: &dyn Conn,
    subject: &str,
    plan: &Plan,
    pins: &HashMap<String, TreePin>,
) -> Result<BTreeMap<String, Tree>, Error> {
    let mut cells = Vec::new();
    let mut trees = Vec::new();
    for CellPlan { edits, .. } in plan.cells() {
        let Some(path) = edits.first().map(|edit| existing_path(edit.path())) else { continue };
        let cell = cell_of(path.as_str()).to_owned();
        let deletes = edits.iter().filter(|edit| edit.name() == "delete");
        let deleted = deletes.map(|edit: &Edit| edit.path().as_str()).collect();
        trees.push(tree_of(context, conn, subject, (path, pins.get(&cell)), deleted));
        cells.push(cell);
    }
    Ok(cells.into_iter().zip(try_join_all(trees).await?).collect())
}

/// The tree that a cell of a stored change leads to now.
pub(crate) struct Current {
    pub(crate) pin: TreePin,
    /// Never `Unknown`: without nodes to go by, the address decides.
    pub(crate) recognition: Recognition,
    /// Whether it has another address than before. A copy of a data directory has the same nodes.
    /// Never true for a replicated cell.
    pub(crate) may_be_copy: bool,
    /// Its connect string, and where the path of the stored tree is there.
    pub(crate) address: Option<(String, String)>,
}

/// Compares each tree of `change` with the one that `context` leads to. An error means that the cell is unavailable.
pub(crate) async fn find_trees(
    context: &Context,
    change: &Change,
) -> Vec<(String, Result<Current, Error>)> {
    let found: Vec<_> = change.trees.values().map(|tree| find_tree(context, tree)).collect();
    change.trees.keys().cloned().zip(join_all(found).await).collect()
}

async fn find_tree(context: &Context, tree: &Tree) -> Result<Current, Error> {
    let conn = &*context.conn;
    let path = ZkPath::new(&tree.path)?;
    // The pin comes first, so that no write reaches a tree that has taken the place of the compared one.
    let pin = TreePin::take(conn, &path).await?;
    let address = place_of(context, &path)
        .and_then(|place| Some((place.servers, place.server_path?.to_string())));
    // Members are replaced one by one, so one common server is enough.
    let has_same_address = address.as_ref().is_some_and(|(servers, server_path)| {
        *server_path == tree.server_path
            && servers.split(',').any(|host| tree.servers.split(',').any(|then| then == host))
    });
    let recognition = match tree.identity.recognize(conn, &path).await? {
        Recognition::Unknown if has_same_address => Recognition::Same,
        Recognition::Unknown => Recognition::Other,
        known => known,
    };
    let may_be_copy = !has_same_address && !tree.identity.is_replicated();
    Ok(Current { pin, recognition, may_be_copy, address })
}

/// Returns the error for a `cell` that leads to another tree than `change` was made on.
pub(crate) fn other_tree(change: &Change, cell: &str, advice: &str) -> Error {
    let Some(Tree { path, servers, server_path, .. }) = change.trees.get(cell) else {
        return ErrorKind::WrongEnsemble.into();
    };
    let then = display_name(server_path);
    Error::new("", path.as_str(), ErrorKind::WrongEnsemble).with_detail(format!(
        "the change is for {then} on {servers}, and this may be another tree; nothing was changed; {advice}"
    ))
}
