//! The writes of `zk ui`. They go through the executor and the journal of `zk`, so that `zk undo` reverts them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use zkcells::conn::plumbing::{Reply, Request};
use zkcells::internal::tree::TreePin;
use zkcells::internal::{Backoff, Namespace, Rebase};
use zkcells::{Cells, Conn, Error, ErrorKind, Mode, Pending, ScopedConn, Stat, Version, ZkPath};
use zkcells_change::executor::{Approval, Assessed, Execution, Proposal};
use zkcells_change::journal::{Change, Tree};
use zkcells_change::new_acls::{ADVICE, NewAcls};
use zkcells_change::rollout::{
    CellOutcome, Edit, Plan, PlanAge, Unsupervised, cell_name, plan_removal_of_at_most,
    read_with_acl,
};
use zkcells_change::rules::AclOrigin;
use zkcells_change::trees::{default_acl, lasting_identity, place_of};
use zkcells_wire::OpCode;

use super::command::command_line;
use super::site::{CellsOption, MAX_JOURNALED_WRITES};
use super::sources::HttpSource;
use super::warnings;
use super::writer::{Expected, Writer};

/// What a request does to its node.
pub(super) enum Write {
    Create(Bytes),
    Set(Bytes),
    Delete,
}

/// The result of a write that has succeeded, or of a dry run.
pub(super) struct Written {
    pub(super) nodes: usize,
    /// The `Stat` after a create or a set, unless the server's reply was lost.
    pub(super) stat: Option<Stat>,
    /// The command that reverts the write, if there is one.
    pub(super) undo: Option<String>,
    /// What the write destroys beyond its data, and what `undo` does not restore.
    pub(super) warnings: Vec<String>,
}

/// Makes `write` in a task of its own, so that a client that disconnects does not interrupt it.
pub(super) async fn write(
    writer: Writer,
    path: &ZkPath,
    write: Write,
    expected: Expected,
) -> Result<Written, Error> {
    let site = &writer.site;
    let stopping =
        |_| Error::new("write", path, ErrorKind::NotSent).with_detail("zk ui is stopping");
    let permit = site.journaled_writes.clone().acquire_owned().await.map_err(stopping)?;
    // The journal gets the paths that `zk undo` uses: without a cell after `--server`, and never with `local`.
    let named = Cells::cell_of(path)?;
    let cell = Cells::path_of(&site.cells().cell(&named).map_err(|err| err.at(path))?.name);
    let is_single_ensemble = matches!(site.options.writes, Some(CellsOption::Server(_)));
    let top = if is_single_ensemble { ZkPath::root() } else { cell.clone() };
    let job = Job {
        path: path.components().skip(2).fold(top.clone(), |path, name| path.child(name)),
        conn: Arc::new(JobConn {
            source: writer.source.clone(),
            rebase: is_single_ensemble.then(|| Rebase::new(top.clone(), cell)),
            stat: Arc::default(),
        }),
        top,
        writer,
        write,
        expected,
    };
    let task = tokio::spawn(async move {
        let _permit = permit;
        job.run().await
    });
    task.await.map_err(|_| Error::new("write", path, ErrorKind::OutcomeUnknown))?
}

/// One request. Its paths are as in the journal.
struct Job {
    writer: Writer,
    conn: Arc<JobConn>,
    /// The node of the cell.
    top: ZkPath,
    path: ZkPath,
    write: Write,
    expected: Expected,
}

impl Job {
    /// Returns the operation in the audit log, and its name in the journal and in errors.
    fn operation(&self) -> (OpCode, &'static str) {
        match self.write {
            Write::Create(_) => (OpCode::Create, "create"),
            Write::Set(_) => (OpCode::SetData, "set"),
            Write::Delete => (OpCode::Delete, "delete"),
        }
    }

    async fn run(&self) -> Result<Written, Error> {
        if self.expected.dry_run {
            return self.preview().await.map_err(|err| err.with_op(self.operation().1));
        }
        // An edit depends on the version that was read, even if the request accepts any.
        // So a request without conditions is retried when another write comes between.
        let Expected { czxid, nodes, .. } = self.expected;
        if self.expected.version() == Version::Any && czxid.is_none() && nodes.is_none() {
            let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));
            // That many requests can run at once, and each may win the race before this one does.
            for _ in 0..MAX_JOURNALED_WRITES {
                match self.attempt().await {
                    Err(err) if err.kind() == ErrorKind::BadVersion && !err.may_have_applied() => {}
                    result => return result,
                }
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
        self.attempt().await
    }

    /// Plans the write, and changes nothing.
    async fn preview(&self) -> Result<Written, Error> {
        let conn = ScopedConn::new(self.conn.clone()).with_reordering();
        let assessed = self.assess(&conn).await?;
        let nodes = assessed.change().rollout.plan().len();
        let warnings = warnings::of(&assessed, self.conn.rebase.as_ref())?;
        Ok(Written { nodes, stat: None, undo: None, warnings })
    }

    /// Plans and executes the write once, and adds the result to the audit log.
    async fn attempt(&self) -> Result<Written, Error> {
        let conn = ScopedConn::new(self.conn.clone()).with_reordering();
        let begun = self.begin(&conn).await;
        let mut paths = match &begun {
            Ok((it, _)) => {
                it.change.rollout.plan().edits().flatten().map(|it| it.path().clone()).collect()
            }
            Err(_) => vec![self.path.clone()],
        };
        if let Some(rebase) = &self.conn.rebase {
            paths = paths.iter().filter_map(|path| rebase.apply(path)).collect();
        }
        let (op, name) = self.operation();
        let write = async {
            let (execution, warnings) = begun?;
            self.finish(&conn, execution, warnings).await
        };
        self.writer.audited(op, &paths, write).await.map_err(|err| err.with_op(name))
    }

    /// Reads the nodes, and returns their edits if they are as the request expects.
    async fn plan(&self, conn: &dyn Conn) -> Result<Plan, Error> {
        let Job { path, expected, .. } = self;
        let mut plan = Plan::default();
        match &self.write {
            // A `czxid` condition needs an existing node, so this create fails whether or not the node exists.
            Write::Create(_) if expected.czxid.is_some() => {
                read_with_acl(conn, path).await?;
                return Err(Error::new("", path, ErrorKind::NodeExists));
            }
            Write::Create(data) => {
                plan.push(Edit::create(path.clone(), data.clone(), Mode::Persistent.into()))
            }
            Write::Set(data) => {
                let before = read_with_acl(conn, path).await?;
                plan.push(Edit::Set { before, data: data.clone() });
            }
            Write::Delete if expected.is_subtree() => {
                plan = plan_removal_of_at_most(conn, path, expected.nodes.unwrap_or(1)).await?;
            }
            Write::Delete => {
                let node = read_with_acl(conn, path).await?;
                if expected.dry_run && node.stat.num_children > 0 {
                    let err = Error::new("", path, ErrorKind::NotEmpty);
                    return Err(err.with_detail("pass nodes=N to delete its children, too"));
                }
                plan.push(Edit::Delete(node));
            }
        }
        // The top of a subtree is deleted last.
        if let Some(Edit::Set { before, .. } | Edit::Delete(before)) =
            plan.edits().last().transpose()?
        {
            expected.check_stat(path, &before.stat)?;
        }
        Ok(plan)
    }

    /// Plans the write, and finds out what it would destroy.
    async fn assess(&self, conn: &dyn Conn) -> Result<Assessed, Error> {
        let Job { path, top, .. } = self;
        // The pin records the identity of the cell's tree. It is taken before the plan, so that nothing is written if
        // another tree replaces the planned one.
        let pin = TreePin::take(conn, path).await?;
        let mut plan = self.plan(conn).await?;
        let age = if plan.len() == 1 { PlanAge::JustRead } else { PlanAge::Unknown };
        let namespace = if top.is_root() { Namespace::Single } else { Namespace::Cells };
        let mut new_acls = NewAcls::new(self.writer.site.cells(), namespace);
        new_acls.stated.clone_from(&self.writer.site.options.acl);
        new_acls.credentials = Some(Vec::from_iter(self.writer.source.auth.clone()));
        new_acls.apply(conn, &mut plan).await?;
        let place = place_of(&self.writer.site.cells(), namespace, path)
            .ok_or_else(|| Error::new("", path, ErrorKind::UnknownCell))?;
        let tree = Tree {
            path: path.to_string(),
            server_path: place.server_path.as_ref().unwrap_or(path).to_string(),
            servers: place.servers,
            default_acl: default_acl(&self.writer.site.cells(), namespace, path),
            identity: lasting_identity(conn, top, &pin, plan.cells().first()).await?,
        };
        let cell = cell_name(path.as_str());
        let mut change = Change::new(format!("ui {} {path}", self.operation().1), plan);
        if !new_acls.stated.is_empty() {
            change.header.acl_origin = AclOrigin::Requested;
        }
        change.trees.insert(cell.into(), tree);
        change.rollout.set_pin(cell, pin);
        let mut proposal = Proposal::new(change, new_acls);
        proposal.age = age;
        let assessed = proposal.assess(conn).await?;
        // The request is at fault, and not the server.
        assessed.objections.check(false, |_| ADVICE).map_err(|err| {
            Error::new("", err.path(), ErrorKind::InvalidAcl)
                .with_detail(err.detail().unwrap_or_default().to_owned())
        })?;
        Ok(assessed)
    }

    /// Plans the write, and stores it in the journal. Returns it with its warnings.
    async fn begin(&self, conn: &dyn Conn) -> Result<(Execution, Vec<String>), Error> {
        let assessed = self.assess(conn).await?;
        let warnings = warnings::of(&assessed, self.conn.rebase.as_ref())?;
        if self.expected.warnings.is_some_and(|seen| warnings.len() > seen) {
            let why =
                "nothing was changed, because there are new warnings; start again to read them";
            return Err(Error::new("", &self.path, ErrorKind::BadVersion).with_detail(why));
        }
        let begun = assessed.begin(conn, Approval::InAdvance).await;
        begun.map(|execution| (execution, warnings)).map_err(|err| {
            // `zk ui` has no `--no-undo`, so the advice becomes "set ZK_JOURNAL to another directory, or to off".
            let why = err.detail().unwrap_or_default().replace("add --no-undo", "to off");
            err.with_detail(why)
        })
    }

    /// Writes the nodes.
    async fn finish(
        &self,
        conn: &dyn Conn,
        mut execution: Execution,
        warnings: Vec<String>,
    ) -> Result<Written, Error> {
        let report = execution.run(conn, &Unsupervised).await;
        let id = execution.id.filter(|_| execution.can_be_undone);
        let undo = id.map(|it| command_line(&self.writer.site, &["undo".into(), it.to_string()]));
        let Some(failure) = report.failure else {
            let nodes = execution.change.rollout.plan().len();
            return Ok(Written { nodes, stat: *self.conn.stat.lock(), undo, warnings });
        };
        let (kind, state) = match report.cells.first().map(|cell| cell.outcome) {
            None | Some(CellOutcome::Unchanged) => return Err(failure),
            Some(CellOutcome::RolledBack) => {
                let state = "clients may have seen the change, but it was rolled back";
                let kind = match failure.kind() {
                    // `NotSent` would claim that nothing was written, but it describes only the last request.
                    ErrorKind::NotSent => ErrorKind::ConnectionLoss,
                    kind => kind,
                };
                return Err(Error::new("", failure.path(), kind).with_detail(state).after_write());
            }
            Some(CellOutcome::Changed) => (failure.kind(), "the change is partly applied"),
            Some(CellOutcome::Unknown) => (ErrorKind::OutcomeUnknown, "the change may be applied"),
        };
        let advice = undo.map(|undo| format!("; see {undo}")).unwrap_or_default();
        Err(Error::new("", failure.path(), kind)
            .with_detail(format!("{state}{advice}"))
            .after_write())
    }
}

/// The connection of a [`Job`]. Reads bypass the cache, and writes invalidate it.
struct JobConn {
    source: Arc<HttpSource>,
    /// Maps the paths of a single ensemble to its cell.
    rebase: Option<Rebase>,
    /// The `Stat` in the reply to the last write. A later read could return the version of another client's write.
    stat: Arc<Mutex<Option<Stat>>>,
}

impl JobConn {
    fn send(&self, request: Request) -> Pending<Reply> {
        if !request.op.is_write() {
            return self.source.uncached.call(request);
        }
        let last = self.stat.clone();
        *last.lock() = None;
        self.source.conn.call(request).and_then(move |reply| {
            if let Reply::Created(_, stat) | Reply::Stat(stat) = &reply {
                *last.lock() = Some(*stat);
            }
            Ok(reply)
        })
    }
}

impl Conn for JobConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        match &self.rebase {
            Some(rebase) => rebase.call(request, |request| self.send(request)),
            None => self.send(request),
        }
    }

    /// Does nothing, because other requests share the sessions.
    fn close(&self) -> Pending<()> {
        Pending::ready(Ok(()))
    }
}

impl fmt::Display for JobConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "journaled({})", self.source.conn)
    }
}

impl fmt::Debug for JobConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
