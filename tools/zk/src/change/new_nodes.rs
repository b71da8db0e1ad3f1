//! The option `--acl`, and the ACL of the nodes that locks, queues and other recipes create without a plan.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::internal::Backoff;
use zkcells::{Acl, Conn, CreateOptions, Error, MultiOp, Pending, ScopedConn, ZkPath};

use crate::context::Context;
use crate::copy_advice::name_source;
use crate::exit::Stop;
use crate::input::acl::parse_acl_without_file;
use crate::term::names::cell_depth;

/// The pauses between reads of a parent's ACL in an outage.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The option of all subcommands that create nodes.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct NewAclArgs {
    /// The ACL of new nodes, as in `zk acl set` [default: the cell's "acl", or else the ACL of a protected parent]
    #[arg(long, value_name = "ENTRIES")]
    acl: Option<String>,
}

impl NewAclArgs {
    /// Returns the stated ACL; empty if there is none.
    pub(crate) fn parse(&self) -> Result<Vec<Acl>, Stop> {
        self.acl.as_deref().map_or(Ok(Vec::new()), parse_acl_without_file)
    }

    /// Returns the connection of `context`, on which new nodes get the ACL that applies below `dir`.
    pub(crate) async fn conn_below(
        &self,
        context: &Context,
        dir: &ZkPath,
    ) -> Result<Arc<dyn Conn>, Stop> {
        let acl = acl_below(context, self.parse()?, dir).await?;
        Ok(with_default_acl(context.conn.clone(), acl, cell_depth()))
    }

    /// Like [`conn_below`](Self::conn_below), for a subcommand that waits for its cell until `timeout`, if it has one.
    ///
    /// The whole seconds of an outage are deducted from `timeout`.
    pub(crate) async fn wait_for_conn_below(
        &self,
        context: &Context,
        dir: &ZkPath,
        timeout: &mut Option<Duration>,
    ) -> Result<Arc<dyn Conn>, Stop> {
        let mut rule = context.new_acls(&context.conn);
        rule.stated = self.parse()?;
        let start = Instant::now();
        let mut backoff = RETRY_BACKOFF;
        let acl = loop {
            let rest =
                timeout.filter(|it| !it.is_zero()).map(|it| it.saturating_sub(start.elapsed()));
            let limit = rest.map_or(context.timeout, |rest| rest.min(context.timeout));
            let conn = ScopedConn::new(context.conn.clone()).with_timeout(limit);
            let read = rule.below(&conn, dir).await;
            let pause = backoff.next_delay();
            let has_time = timeout.is_none_or(|timeout| start.elapsed() + pause < timeout);
            match read {
                Err(err) if err.is_transient() && has_time => tokio::time::sleep(pause).await,
                Err(err) => return Err(with_advice(context, err).await.into()),
                Ok(acl) => break acl,
            }
        };
        let outage = Duration::from_secs(start.elapsed().as_secs());
        *timeout = timeout.map(|timeout| timeout.saturating_sub(outage));
        Ok(with_default_acl(context.conn.clone(), acl, cell_depth()))
    }
}

/// Returns the ACL for new nodes below `dir`: `stated`, unless it is empty. An empty result is the cell's default.
pub(crate) async fn acl_below(
    context: &Context,
    stated: Vec<Acl>,
    dir: &ZkPath,
) -> Result<Vec<Acl>, Error> {
    let mut rule = context.new_acls(&context.conn);
    rule.stated = stated;
    match rule.below(&*context.conn, dir).await {
        Err(err) => Err(with_advice(context, err).await),
        acl => acl,
    }
}

async fn with_advice(context: &Context, mut err: Error) -> Error {
    name_source(&*context.conn, &mut err).await;
    err
}

/// Returns `inner`, on which a create without an ACL gets `acl`, unless that is empty.
///
/// It spares paths of up to `cell_depth` names, because all applications share the roots of cells.
pub(crate) fn with_default_acl(
    inner: Arc<dyn Conn>,
    acl: Vec<Acl>,
    cell_depth: usize,
) -> Arc<dyn Conn> {
    if acl.is_empty() { inner } else { Arc::new(DefaultAclConn { inner, acl, cell_depth }) }
}

#[derive(Debug)]
struct DefaultAclConn {
    inner: Arc<dyn Conn>,
    acl: Vec<Acl>,
    cell_depth: usize,
}

impl Conn for DefaultAclConn {
    fn call(&self, mut request: Request) -> Pending<Reply> {
        let fill = |path: &ZkPath, options: &mut CreateOptions| {
            if options.acl.is_empty() && path.components().count() > self.cell_depth {
                options.acl.clone_from(&self.acl);
            }
        };
        match &mut request.op {
            Op::Create { options, .. } => fill(&request.path, options),
            Op::Multi(ops) => {
                for op in ops {
                    if let MultiOp::Create { path, options, .. } = op {
                        fill(path, options);
                    }
                }
            }
            _ => {}
        }
        self.inner.call(request)
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

impl fmt::Display for DefaultAclConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}
