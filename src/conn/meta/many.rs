//! Routes `MetaConn` requests with several paths: `read_many` is split by cell, `multi` must stay in one.

use std::sync::Arc;

use super::binding::reloaded;
use super::{CellRoute, MetaConn, is_cell_root, sequential_root};
use crate::conn::rebase::{rebase_error, rebase_multi_reply};
use crate::conn::{Conn as _, Pending};
use crate::model::{
    Error, ErrorKind, MultiOp, Op, Position, Read, ReadReply, Reply, Request, Result,
};
use crate::runtime::join::join_all;

/// The reads for one cell, with their indexes in the reply and the routes of their paths.
struct CellReads {
    route: Arc<CellRoute>,
    reads: Vec<Read>,
    origins: Vec<(usize, Arc<CellRoute>)>,
}

impl MetaConn {
    /// Splits the reads by cell and sends them at once. An error of one cell fails only the reads of that
    /// cell.
    pub(super) fn read_many(&self, mut request: Request) -> Pending<Reply> {
        let Op::ReadMany(reads) = &mut request.op else {
            return Pending::ready(Err(request.error(ErrorKind::Unexpected)));
        };
        let reads = std::mem::take(reads);
        let mut replies: Vec<Result<ReadReply>> = Vec::with_capacity(reads.len());
        let mut parts: Vec<CellReads> = Vec::new();
        let unexpected = request.error(ErrorKind::Unexpected);
        for (index, read) in reads.into_iter().enumerate() {
            replies.push(if Position::of(read.path()).is_cell_list() {
                self.read_cell_list(&read)
            } else {
                match self.assign(&mut parts, index, &read) {
                    // A placeholder, which the reply of the cell replaces.
                    Ok(()) => Err(unexpected.clone()),
                    Err(err) => Err(err),
                }
            });
        }
        let responses: Vec<_> = parts
            .into_iter()
            .filter_map(|part| {
                let path = part.reads.first()?.path().clone();
                let mut sent = request.subrequest(Op::ReadMany(part.reads.clone()), path);
                sent.bulk = request.bulk;
                let response = part.route.conn.call(sent);
                Some(async move { (part, response.await) })
            })
            .collect();
        Pending::new(async move {
            for (part, response) in join_all(responses).await {
                let found = match response {
                    Ok(Reply::Many(found)) => found,
                    Ok(_) => continue,
                    Err(err) => {
                        let of = |read: &Read| err.clone().with_op(read.name()).at(read.path());
                        part.reads.iter().map(|read| Err(of(read))).collect()
                    }
                };
                for ((index, route), reply) in part.origins.into_iter().zip(found) {
                    if let Some(place) = replies.get_mut(index) {
                        *place = reply.map_err(|err| rebase_error(err, &route.rebase.inverse()));
                    }
                }
            }
            Ok(Reply::Many(replies))
        })
    }

    /// Adds `read` to the part of its cell.
    fn assign(&self, parts: &mut Vec<CellReads>, index: usize, read: &Read) -> Result<()> {
        // Most batches stay in one cell, and a lookup takes the lock of the pool.
        let route = match parts.last() {
            Some(part) if read.path().is_in(part.route.rebase.from()) => part.route.clone(),
            _ => self.route(read.path()).map_err(|err| err.with_op(read.name()))?,
        };
        let Some(path) = route.rebase.apply(read.path()) else {
            return Err(Error::new(read.name(), read.path(), ErrorKind::BadPath));
        };
        let place = (index, route.clone());
        match parts.iter_mut().find(|part| part.route.cell == route.cell) {
            Some(part) => {
                part.reads.push(read.with_path(path));
                part.origins.push(place);
            }
            None => {
                let reads = vec![read.with_path(path)];
                parts.push(CellReads { route, reads, origins: vec![place] });
            }
        }
        Ok(())
    }

    fn read_cell_list(&self, read: &Read) -> Result<ReadReply> {
        let request = Request::new(read.op(), read.path().clone());
        read.reply(self.0.cache.read_cell_list(&request)?)
    }

    /// Sends a transaction. Rejects it if it spans cells.
    pub(super) fn multi(&self, request: Request) -> Result<Pending<Reply>> {
        let Op::Multi(ops) = &request.op else {
            return Err(request.error(ErrorKind::Unexpected));
        };
        let mut routes: Vec<Arc<CellRoute>> = Vec::with_capacity(ops.len());
        for (index, op) in ops.iter().enumerate() {
            if Position::of(op.path()).is_cell_list() {
                let err = Error::new("multi", op.path(), ErrorKind::ReadOnly).with_index(index);
                return Err(err.with_detail("it is a virtual node whose children are the cells"));
            }
            if let MultiOp::Create { path, options, .. } = op
                && options.mode.is_sequential()
                && is_cell_root(path)
            {
                return Err(sequential_root(path).with_index(index));
            }
            let route = self.route(op.path()).map_err(|err| err.with_index(index))?;
            if let Some(first) = routes.first()
                && first.cell != route.cell
            {
                let err = Error::new("multi", op.path(), ErrorKind::CrossCell).with_index(index);
                return Err(err.with_detail(format!(
                    "this path is in {}, but the first is in {}; a multi is within one cell",
                    route.cell, first.cell
                )));
            }
            routes.push(route);
        }
        let Some(route) = routes.first().cloned() else {
            return Ok(Pending::ready(Ok(Reply::Multi(Vec::new()))));
        };
        let caller_paths: Vec<_> = ops.iter().map(|op| op.path().clone()).collect();
        let mut rebased_ops = Vec::with_capacity(ops.len());
        for (op, route) in ops.iter().zip(&routes) {
            // `BoundConn` notifies only the binding of the first path, but other paths may use an alias of the cell. A
            // reload must know each name through which an ephemeral node was created.
            if op.creates_ephemeral() && !route.binding.admit_owned_node() {
                return Err(reloaded("multi", op.path().as_str()));
            }
            let op = op.clone().rebased(&route.rebase);
            rebased_ops.push(op.map_err(|path| Error::new("multi", &path, ErrorKind::BadPath))?);
        }
        let path = rebased_ops.first().map_or_else(|| request.path.clone(), |op| op.path().clone());
        let response = route.conn.call(Request { op: Op::Multi(rebased_ops), path, ..request });
        Ok(Pending::new(async move {
            let response = response.await;
            let reply =
                response.map_err(|err| match err.index().and_then(|i| caller_paths.get(i)) {
                    Some(path) => err.at(path),
                    None => rebase_error(err, &route.rebase.inverse()),
                })?;
            let map_back = |reply| match reply {
                Reply::Multi(replies) => {
                    let replies = replies.into_iter().zip(&routes);
                    let mapped = replies
                        .map(|(reply, route)| rebase_multi_reply(reply, &route.rebase.inverse()));
                    Reply::Multi(mapped.collect())
                }
                other => other,
            };
            Ok(match reply {
                Reply::Unclaimed(reply) => Reply::Unclaimed(reply.map(map_back)),
                reply => map_back(reply),
            })
        }))
    }
}
