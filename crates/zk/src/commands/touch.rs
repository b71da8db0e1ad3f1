//! `zk touch`: creates nodes, or updates the modification time of existing nodes.

use std::collections::HashMap;

use bytes::Bytes;
use zkcells::tree::{self, Entry};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Mode, Stat, Version, ZkPath};
use zkcells_change::rollout::Edit;
use zkcells_data::inspect::item::Item;

use crate::change::journal::Recorder;
use crate::change::targets::{self, LastName, Matches, Parents};
use crate::change::{PlanArgs, Planner};
use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::target;
use crate::term::names::with_parent_hint;

/// The arguments of `zk touch`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  zk touch -p /zk/nyc/app/hosts")]
pub(crate) struct TouchArgs {
    /// Create missing parents
    #[arg(short = 'p', conflicts_with = "only_existing")]
    parents: bool,
    /// Do not create nodes; a missing node is an error
    #[arg(short = 'c')]
    only_existing: bool,
    /// Node paths; wildcards are allowed
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(super) async fn run(context: &mut Context, args: TouchArgs) -> Result<(), Stop> {
    let conn = context.conn.clone();
    let mut patterns = Vec::new();
    for text in &args.paths {
        patterns.push(targets::expand(context, &*conn, text, LastName::MayMatch).await?);
    }
    if args.plan.needs_plan() || patterns.iter().any(Option::is_some) {
        return touch_by_plan(context, &args, patterns).await;
    }
    let mut recorder = Recorder::new(context, &conn, &args.plan, &args.paths.join(" "));
    // In order, because parents come before children. A dead cell costs one timeout, not one per path.
    let mut unavailable: HashMap<String, Error> = HashMap::new();
    for text in &args.paths {
        let path = match target::literal(text) {
            Ok(path) => path,
            Err(err) => {
                context.report(err);
                continue;
            }
        };
        let cell = path.components().nth(1).filter(|_| !context.is_single_ensemble);
        let cell = cell.unwrap_or_default().to_string();
        let done = match unavailable.get(&cell) {
            Some(err) => Err(err.clone().at(&path)),
            None => touch(&*context.conn, &path, &args).await,
        };
        if let Err(err) = &done
            && err.is_unavailable()
        {
            unavailable.insert(cell, err.clone());
        }
        if let Some(stat) = context.check(Missing::Report, done) {
            if stat.czxid == stat.mzxid {
                recorder.add_confirmed(
                    context,
                    Edit::Create(Entry::new(path.clone(), Bytes::new(), stat)),
                    &stat,
                );
            }
            context.out.item(|| Item::new(&path).with("stat", stat))?;
        }
    }
    Ok(())
}

/// Touches the nodes of `patterns`, which has `None` for each plain path in `args`.
async fn touch_by_plan(
    context: &mut Context,
    args: &TouchArgs,
    patterns: Vec<Option<Matches>>,
) -> Result<(), Stop> {
    let conn = context.conn.clone();
    let mut planner = Planner::new(conn.clone(), &args.plan, &args.paths.join(" "));
    let mut paths = Vec::new();
    for (text, matches) in args.paths.iter().zip(patterns) {
        match matches {
            Some(matches) => paths.extend(matches.into_paths(&mut planner)),
            None => paths.push(target::literal(text)?),
        }
    }
    let reads = paths.iter().map(|path| (path.to_string(), plan(&*conn, path, args)));
    planner.add_all(reads.collect()).await;
    planner.run(context).await.map(drop)
}

async fn plan(conn: &dyn Conn, path: &ZkPath, args: &TouchArgs) -> Result<Vec<Edit>, Error> {
    match conn.get(path).await {
        Ok(node) => Ok(vec![Edit::Set {
            data: node.data.clone(),
            before: Entry::new(path.clone(), node.data, node.stat),
        }]),
        Err(err) if err.kind() == ErrorKind::NoNode && !args.only_existing => {
            targets::plan_new(
                conn,
                path,
                Bytes::new(),
                &Mode::Persistent.into(),
                Parents::created_if(args.parents),
            )
            .await
        }
        Err(err) => Err(err),
    }
}

async fn touch(conn: &dyn Conn, path: &ZkPath, args: &TouchArgs) -> Result<Stat, Error> {
    let written = match conn.get(path).await {
        // The version check protects another client's concurrent write.
        Ok(node) => conn.set(path, node.data, Version::Exact(node.stat.version)).await,
        Err(err) => Err(err),
    };
    let written = match written {
        Err(err)
            if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoCellRoot)
                && !args.only_existing =>
        {
            create(conn, path, args.parents).await
        }
        written => written,
    };
    match written {
        // Another client has just written or created the node. That updates its time, too.
        Err(err) if matches!(err.kind(), ErrorKind::BadVersion | ErrorKind::NodeExists) => {
            conn.exists(path).await?.ok_or(err)
        }
        written => written,
    }
}

async fn create(conn: &dyn Conn, path: &ZkPath, parents: bool) -> Result<Stat, Error> {
    let created = if parents {
        tree::create_all(conn, path, "", Mode::Persistent).await
    } else {
        conn.create(path, "", Mode::Persistent).await
    };
    created.map(|(_, stat)| stat).map_err(|err| with_parent_hint(err, path))
}

#[cfg(test)]
mod tests {
    use zkcells::MemoryConn;
    use zkcells::conn::plumbing::Op;
    use zkcells::unstable::Spy;

    use super::*;

    fn args(parents: bool) -> TouchArgs {
        TouchArgs { parents, only_existing: false, paths: Vec::new(), plan: PlanArgs::default() }
    }

    /// Touches `/n`. Another client meddles right before the write. Returns version and data afterwards.
    async fn touched(meddle: fn(&MemoryConn)) -> (i32, Vec<u8>) {
        let conn = MemoryConn::new();
        conn.create("/n", "old", Mode::Persistent).await.unwrap();
        let spy = Spy::meddling(conn, move |request, other| {
            if matches!(request.op, Op::Set { .. }) {
                meddle(other);
            }
            None
        });
        let stat = touch(&spy, &ZkPath::new("/n").unwrap(), &args(false)).await.unwrap();
        (stat.version, spy.get("/n").await.unwrap().data.to_vec())
    }

    #[tokio::test]
    async fn data_written_by_another_client_is_kept() {
        assert_eq!(touched(|_| {}).await, (1, b"old".to_vec()));
        assert_eq!(
            touched(|other| drop(other.set("/n", "theirs", Version::Any))).await,
            (1, b"theirs".to_vec())
        );
        assert_eq!(touched(|other| drop(other.delete("/n", Version::Any))).await, (0, Vec::new()));
    }

    #[tokio::test]
    async fn a_missing_parent_is_named_or_created() {
        let conn = MemoryConn::new();
        let path = ZkPath::new("/none/x").unwrap();
        let err = touch(&conn, &path, &args(false)).await.unwrap_err();
        let why = "its parent /none is missing; zk touch -p /none creates it";
        assert_eq!(err.detail(), Some(why));
        assert_eq!(touch(&conn, &path, &args(true)).await.unwrap().version, 0);
    }
}
