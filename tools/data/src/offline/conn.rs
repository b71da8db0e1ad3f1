//! Serves reads from the tree of an `OfflineConn`, as a `Conn` and as a `Source`.

use std::sync::atomic::Ordering;

use futures::{StreamExt as _, stream};
use zkcells::conn::plumbing::{LeaveWatch, Op, Reply, Request};
use zkcells::internal::tree::Scope;
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Children, Conn, Error, ErrorKind, Node, Pending, Read, ZkPath};

use super::OfflineConn;
use super::store::{NodeId, ROOT, UNREADABLE};
use crate::sources::{CaptureInfo, Consistency, EntryStream, Source};

impl OfflineConn {
    fn find(&self, path: &ZkPath) -> Result<NodeId, Error> {
        self.readable(self.lookup(path)?.ok_or(ErrorKind::NoNode)?)
    }

    /// Returns the node `path`, if it exists. Below an unreadable node, that is unknown, which is an error.
    fn lookup(&self, path: &ZkPath) -> Result<Option<NodeId>, Error> {
        let mut id = ROOT;
        for name in path.components() {
            let Some(child) = self.0.tree.store.child(self.readable(id)?, name) else {
                return Ok(None);
            };
            id = child;
        }
        Ok(Some(id))
    }

    fn readable(&self, id: NodeId) -> Result<NodeId, Error> {
        if self.0.tree.store.meta(id).acl == UNREADABLE {
            let why = "the backup is partial, because this could not be read";
            return Err(Error::from(ErrorKind::NoAuth).with_detail(why));
        }
        Ok(id)
    }

    fn respond(&self, op: &Op, path: &ZkPath) -> Result<Reply, Error> {
        self.execute(op, path).map_err(|err| err.with_op(op.name()).at(path))
    }

    fn execute(&self, op: &Op, path: &ZkPath) -> Result<Reply, Error> {
        let tree = &self.0.tree;
        let refuse = |kind, why| Err(Error::from(kind).with_detail(why));
        Ok(match op {
            _ if self.0.is_closed.load(Ordering::Relaxed) => return Err(ErrorKind::Closed.into()),
            _ if op.is_write() => {
                return refuse(
                    ErrorKind::ReadOnly,
                    "data directories and backups are never written",
                );
            }
            Op::Get(LeaveWatch::Yes)
            | Op::Exists(LeaveWatch::Yes)
            | Op::Children(LeaveWatch::Yes) => {
                return refuse(ErrorKind::Unsupported, "files cannot be watched");
            }
            Op::Get(_) => {
                let id = self.find(path)?;
                Reply::Node(Node { data: tree.data(id), stat: tree.stat(id) }, None)
            }
            Op::Children(_) => {
                let id = self.find(path)?;
                let names = tree.children(id).iter().map(|id| tree.store.name(*id).into());
                Reply::Children(Children { names: names.collect(), stat: tree.stat(id) }, None)
            }
            Op::Exists(_) => Reply::Exists(self.lookup(path)?.map(|id| tree.stat(id)), None),
            Op::Acl => {
                let id = self.find(path)?;
                Reply::Acl(tree.store.acl(id).cloned().unwrap_or_default(), tree.stat(id))
            }
            Op::ReadMany(reads) => {
                let read_one = |read: &Read| read.reply(self.respond(&read.op(), read.path())?);
                Reply::Many(reads.iter().map(read_one).collect())
            }
            Op::Sync => Reply::Done,
            _ => return refuse(ErrorKind::Unsupported, "it needs a session with a server"),
        })
    }

    fn entry(&self, id: NodeId, path: &ZkPath, options: &ScanOptions) -> Result<Entry, Error> {
        let tree = &self.0.tree;
        let id = self.readable(id)?;
        let acl = match tree.store.acl(id) {
            _ if !options.acl || !self.0.has_acls => Vec::new(),
            Some(acl) => acl.clone(),
            // Copies would take an empty list for the default ACL.
            None => {
                let why = "the backup does not have its ACL; name a saved subtree, or use --no-acl";
                return Err(Error::from(ErrorKind::NoAuth).with_detail(why));
            }
        };
        let mode = tree.store.meta(id).mode();
        Ok(Entry::new(path.clone(), tree.data(id), tree.stat(id)).with_acl(acl).with_mode(mode))
    }

    /// Returns the subtree `root` in depth-first order.
    pub fn into_subtree(
        self,
        root: ZkPath,
        options: ScanOptions,
    ) -> impl Iterator<Item = Result<Entry, Error>> + Send {
        let mut root = Some(root);
        // Each ancestor's path and id, and how many of its children were visited.
        let mut ancestors: Vec<(ZkPath, NodeId, usize)> = Vec::new();
        std::iter::from_fn(move || {
            let tree = &self.0.tree;
            loop {
                let (id, path) = match root.take() {
                    Some(root) => (self.find(&root), root),
                    None => {
                        let (path, parent, visited) = ancestors.last_mut()?;
                        let Some(id) = tree.children(*parent).get(*visited) else {
                            ancestors.pop();
                            continue;
                        };
                        *visited += 1;
                        (Ok(*id), path.child(tree.store.name(*id)))
                    }
                };
                if options.excludes(&path) {
                    continue;
                }
                let id = match id {
                    Ok(id) => id,
                    Err(err) => return Some(Err(err.with_op("scan").at(&path))),
                };
                let entry = self.entry(id, &path, &options);
                let entry = entry.map_err(|err| err.with_op("scan").at(&path));
                if entry.is_ok() && options.max_depth != Some(ancestors.len()) {
                    ancestors.push((path, id, 0));
                }
                return Some(entry);
            }
        })
    }
}

impl Conn for OfflineConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        Pending::ready(self.respond(&request.op, &request.path))
    }

    fn close(&self) -> Pending<()> {
        self.0.is_closed.store(true, Ordering::Relaxed);
        Pending::ready(Ok(()))
    }
}

impl Source for OfflineConn {
    fn scope(&self) -> &Scope {
        &self.0.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_> {
        let subtrees = roots
            .into_iter()
            .flat_map(move |root| self.clone().into_subtree(root, options.clone()));
        stream::iter(subtrees).boxed()
    }

    fn consistency(&self) -> Consistency {
        self.0.consistency.clone()
    }

    fn capture_info(&self) -> CaptureInfo {
        self.0.capture_info.clone()
    }

    fn has_acls(&self) -> bool {
        self.0.has_acls
    }
}
