//! Finds out where a tree is: which of its paths are cells or whole ensembles, and which nodes these reserve.
//!
//! A path does not show that, because a chroot, a cell's `root` or a gateway can put any node at `/` or at
//! `/zk/<cell>`. The connection says where its cells are. The top of an ensemble is recognized by stats: the nodes that
//! no transaction has created have the `czxid` 0.

use super::scope::Scope;
use crate::cells::Cells;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    CellName, Error, ErrorKind, Op, Position, Reply, Request, Result, Session, Stat, ZkPath,
};
use crate::runtime::join::try_join_all;

/// Ignores the errors that concern only one node. The reads of the tree report them.
fn if_visible<T>(read: Result<T>) -> Result<Option<T>> {
    use ErrorKind::{BadPath, NoAuth, NoNode, UnknownCell};
    match read {
        Err(err) if matches!(err.kind(), NoNode | NoAuth | UnknownCell | BadPath) => Ok(None),
        read => read.map(Some),
    }
}

/// Whether `stat` looks like the stat of a virtual node, which a `MetaConn` or a gateway makes up to list cells.
///
/// Such a stat is zero except for `num_children`. Real children also change other fields, except on a new server.
/// Use it only for saved trees. A connection [says](CellList::find) which of its nodes is the list of cells.
pub fn looks_virtual(stat: &Stat) -> bool {
    stat.num_children > 0 && *stat == (Stat { num_children: stat.num_children, ..Stat::default() })
}

/// The virtual node whose children are the cells, on a `MetaConn` or on the read port of a gateway.
#[derive(Clone, Debug, Default)]
pub struct CellList {
    /// `None` if the connection has no cells.
    pub path: Option<ZkPath>,
    /// The cell for which `local` is another name, if the connection knows it.
    pub(crate) local: Option<CellName>,
}

impl CellList {
    /// Asks `conn` where its cells are. That needs no round trip, but a `ZkConn` waits for its session.
    pub async fn find(conn: &dyn Conn) -> Result<Self> {
        match conn.call(Request::new(Op::Namespace, ZkPath::root())).await {
            Ok(Reply::Namespace { cell_list, local_cell }) => {
                Ok(CellList { path: cell_list, local: local_cell })
            }
            Ok(_) => Err(Error::unexpected_reply("namespace", "/")),
            Err(err) if err.kind() == ErrorKind::Unsupported => Ok(CellList::default()),
            Err(err) => Err(err),
        }
    }

    /// Fails with `NoCellRoot` if `path` is a cell without a root node.
    ///
    /// On an empty ensemble, connections take such a cell for a new one, but its nodes may have been lost.
    pub async fn check_root(&self, conn: &dyn Conn, path: &ZkPath) -> Result<()> {
        if self.path.is_some() && self.path == path.parent() && conn.exists(path).await?.is_none() {
            let why =
                format!("the cell is new, or its nodes were deleted; if it is new, create {path}");
            return Err(Error::new("exists", path, ErrorKind::NoCellRoot).with_detail(why));
        }
        Ok(())
    }

    /// Returns the paths of the cells.
    pub async fn cells(&self, conn: &dyn Conn) -> Result<Vec<ZkPath>> {
        let Some(list) = &self.path else { return Ok(Vec::new()) };
        Ok(conn.children(list).await?.names.iter().map(|name| list.child(name)).collect())
    }

    /// Returns a key that is equal for paths in one cell. Only they share zxids and transactions.
    ///
    /// The `session` of `path` is not enough, because a gateway has one session for all cells.
    pub fn history_of(&self, path: &ZkPath, session: &Session) -> (i64, String, String) {
        let list = self.path.as_ref().filter(|list| path.is_in(list));
        let name = list.and_then(|list| path.components().nth(list.components().count()));
        let name =
            name.filter(|name| *name != CellName::local().as_str()).unwrap_or(session.cell());
        (session.id(), session.cell().into(), name.into())
    }

    /// Returns the roots of `scope` that are not excluded, with the cells in place of a root above them.
    pub async fn split(&self, conn: &dyn Conn, scope: &Scope) -> Result<Vec<ZkPath>> {
        let mut roots = Vec::new();
        for root in &scope.roots {
            match &self.path {
                Some(list) if list.is_in(root) => roots.extend(self.cells(conn).await?),
                _ => roots.push(root.clone()),
            }
        }
        roots.retain(|root| !scope.excluded.iter().any(|excluded| root.is_in(excluded)));
        Ok(roots)
    }
}

/// The parts of a live tree that belong to its servers, and that are neither copied, compared nor deleted.
#[derive(Default)]
pub struct Reserved {
    /// The tops of chroots, cells and whole ensembles.
    pub mounts: Vec<ZkPath>,
    /// The tops of whole ensembles.
    pub ensembles: Vec<ZkPath>,
    /// The paths of the reserved subtrees.
    pub subtrees: Vec<ZkPath>,
}

impl Reserved {
    /// Finds the reserved subtrees that `scope` does not exclude yet. A tree without a connection has none.
    pub async fn find(conn: Option<&dyn Conn>, scope: &Scope) -> Result<Self> {
        let mut all = Reserved::default();
        let Some(conn) = conn else { return Ok(all) };
        let mut tops = scope.roots.clone();
        if tops.iter().any(|top| top.is_root() || *top == Cells::PREFIX) {
            let cells = CellList::find(conn).await.map_err(|err| err.at(scope.top()))?;
            tops.extend(cells.split(conn, scope).await?);
            tops.dedup();
        }
        tops.retain(|top| scope.contains(top));
        for found in try_join_all(tops.iter().map(|top| Reserved::at(conn, top))).await? {
            all.mounts.extend(found.mounts);
            all.ensembles.extend(found.ensembles);
            all.subtrees.extend(found.subtrees.into_iter().filter(|path| scope.contains(path)));
        }
        Ok(all)
    }

    /// Whether `path` is in a reserved subtree.
    pub async fn includes(conn: &dyn Conn, path: &ZkPath) -> Result<bool> {
        let mut node = path.clone();
        while let Some(top) = node.parent() {
            let has_name = node.name() == "keeper" || Scope::reserved(&top).contains(&node);
            if has_name && Reserved::at(conn, &top).await?.subtrees.contains(&node) {
                return Ok(true);
            }
            node = top;
        }
        Ok(false)
    }

    /// Finds the reserved children of `top`. Only `/` and the top of a cell have any.
    pub async fn at(conn: &dyn Conn, top: &ZkPath) -> Result<Self> {
        let mut found = Reserved::default();
        if !Position::of(top).is_mount() {
            return Ok(found);
        }
        found.mounts.push(top.clone());
        let [zookeeper, zkcells] = Scope::reserved(top);
        let (own, system, session) =
            tokio::join!(conn.exists(top), conn.exists(&zookeeper), conn.session(top));
        let is_keeper = session.is_ok_and(|session| session.is_keeper());
        let own = if_visible(own)?.flatten();
        // `top` is the root of an ensemble if no transaction has created its child `zookeeper`. Its own stat is only
        // the fallback, because in a restored snapshot it is the stat of the saved node.
        let evidence = match system {
            Err(err) if err.kind() == ErrorKind::NoAuth => own,
            _ if is_keeper => own,
            system => if_visible(system)?.flatten(),
        };
        if evidence.is_some_and(|stat| stat.czxid == 0) {
            found.ensembles.push(top.clone());
            found.subtrees.extend([zookeeper, zkcells]);
            found.subtrees.extend(is_keeper.then(|| top.child("keeper")));
        }
        Ok(found)
    }
}
