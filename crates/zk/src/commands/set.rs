//! `zk set` and `zk patch`: write the data of nodes, or some of its fields.

use bytes::Bytes;
use zkcells::change::{Outcome, retry_change};
use zkcells::tree::{self, Entry};
use zkcells::{ConnExt as _, CreateOptions, Error, ErrorKind, Mode, Node, Version, ZkPath};
use zkcells_change::fields::{self, FieldEdit, FieldName, MissingFields};
use zkcells_change::rollout::{Edit, plan_create};
use zkcells_data::inspect::item::Item;

use crate::change::journal::Recorder;
use crate::change::targets::{self, LastName, Matches};
use crate::change::{self, JsonArgs, PlanArgs, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::endpoint::Endpoint;
use crate::input::target;

/// The arguments of `zk set`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
With wildcards, zk shows a plan and asks. Cells that lack the node are left out,
unless -c is given.

Examples:
  zk set /zk/nyc/app/mode active
  zk set -c '/zk/*/app/mode' active
  zk set '/zk/*/app/mode' drain --yes --check ./healthy.sh")]
pub(crate) struct SetArgs {
    /// Create the node and its parents if they are missing
    #[arg(short, long, short_alias = 'p', conflicts_with = "version")]
    create: bool,
    /// Write only if the node has this version
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    version: Option<i32>,
    #[command(flatten)]
    json_check: JsonArgs,
    /// A node; wildcards are allowed
    path: String,
    /// The new data; - reads it from standard input
    value: String,
    #[command(flatten)]
    plan: PlanArgs,
}

/// The arguments of `zk patch`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The other fields, their order and the layout stay as they are. With wildcards, zk
shows a plan and asks.

The data is JSON, or lines of the form KEY=VALUE. FIELD is a name such as db.pool,
hosts.0 or config.retention.ms, where a dot may also be a part of a key. A JSON Pointer
such as /config/retention.ms says exactly where each key ends.

With =, a field keeps its type, and a new field is a string unless the value is JSON.
With :=, the value is JSON of any type. The index - appends to an array.

Examples:
  zk patch /zk/nyc/app/config db.pool=20 --remove legacy
  zk patch '/zk/*/app/config' 'hosts:=[\"db1\",\"db2\"]'
  zk patch '/zk/*/app/config' db.pool=20 --waves 1,5 --pause 1m --check ./healthy.sh")]
pub(crate) struct PatchArgs {
    /// Create fields that are missing; a JSON Pointer also creates their parents
    #[arg(short, long)]
    create: bool,
    /// With --remove: ignore fields that are missing
    #[arg(short = 'f', requires = "remove")]
    force: bool,
    /// Remove this field; may be repeated
    #[arg(long, value_name = "FIELD")]
    remove: Vec<FieldName>,
    /// A node with JSON or KEY=VALUE lines; wildcards are allowed
    path: String,
    /// The fields to set
    #[arg(value_name = "FIELD=VALUE", required_unless_present = "remove")]
    fields: Vec<FieldEdit>,
    #[command(flatten)]
    plan: PlanArgs,
}

/// Returns the nodes of `text` if the change needs a plan.
async fn planned_nodes(
    context: &Context,
    text: &str,
    args: &PlanArgs,
) -> Result<Option<Matches>, Error> {
    match targets::expand(context, &*context.conn, text, LastName::MayMatch).await? {
        None if args.needs_plan() => target::literal(text).map(Matches::of).map(Some),
        matches => Ok(matches),
    }
}

pub(super) async fn run(context: &mut Context, args: SetArgs) -> Result<(), Stop> {
    let data = match args.value.as_str() {
        "-" => Endpoint::Stream.read(context.max_node_size()).await?,
        value => Bytes::from(value.to_owned()),
    };
    let Some(matches) = planned_nodes(context, &args.path, &args.plan).await? else {
        return match set_one(context, &args, data.clone()).await {
            // Another client has just created it.
            Err(Stop::Failed(err)) if err.kind() == ErrorKind::NodeExists => {
                set_one(context, &args, data).await
            }
            done => done,
        };
    };
    let compute = |path: &ZkPath, node: Option<&Node>| match node {
        Some(node) if args.version.is_some_and(|version| version != node.stat.version) => {
            Err(Error::new("", path, ErrorKind::BadVersion))
        }
        node => Ok((node.is_some() || args.create).then(|| data.clone())),
    };
    let planner = Planner::new(context.conn.clone(), &args.plan, &args.path);
    change::data::run(context, planner, matches, args.json_check, &compute).await.map(drop)
}

/// Writes one node. Other writers cannot make that fail, unless a version is given.
async fn set_one(context: &mut Context, args: &SetArgs, data: Bytes) -> Result<(), Stop> {
    let path = target::literal(&args.path)?;
    let conn = context.conn.clone();
    let mut recorder = Recorder::new(context, &conn, &args.plan, &args.path);
    let version = args.version.map_or(Version::Any, Version::Exact);
    let stat = match conn.get(&path).await {
        Ok(node) => {
            let edit = Edit::Set {
                before: Entry::new(path.clone(), node.data, node.stat),
                data: data.clone(),
            };
            args.json_check.check(std::slice::from_ref(&edit))?;
            let written = conn.set(&path, data, version).await;
            if written.as_ref().map_or_else(Error::may_have_applied, |_| true) {
                recorder.add(context, [edit]);
            }
            written?
        }
        // The permission to write does not include the permission to read.
        Err(err) if err.kind() == ErrorKind::NoAuth => {
            let stat = conn.set(&path, data, version).await?;
            recorder.give_up("the old data may not be read");
            stat
        }
        Err(err) if err.kind() == ErrorKind::NoNode && args.create => {
            let edits = plan_create(&*conn, &path, data.clone(), &CreateOptions::default()).await?;
            let created = tree::create_all(&*conn, &path, data, Mode::Persistent).await;
            if created.as_ref().map_or_else(Error::may_have_applied, |_| true) {
                recorder.add(context, edits);
                recorder.settle(context).await;
            }
            created?.1
        }
        Err(err) if err.kind() == ErrorKind::NoNode => {
            return Err(err.with_detail("add -c to create it").into());
        }
        Err(err) => return Err(err.into()),
    };
    context.out.item(|| Item::new(&path).with("stat", stat))
}

pub(super) async fn patch(context: &mut Context, args: PatchArgs) -> Result<(), Stop> {
    let edits: Vec<_> =
        args.fields.into_iter().chain(args.remove.into_iter().map(FieldEdit::Remove)).collect();
    let names: Vec<_> = edits.iter().map(|edit| edit.name().to_string()).collect();
    let subject = format!("{} {}", args.path, names.join(" "));
    let missing = MissingFields { are_created: args.create, are_ignored: args.force };
    let compute = |path: &ZkPath, node: Option<&Node>| {
        node.map(|node| fields::patch(path, &node.data, &edits, missing).map(Bytes::from))
            .transpose()
    };
    let conn = context.conn.clone();
    if let Some(matches) = planned_nodes(context, &args.path, &args.plan).await? {
        let planner = Planner::new(conn, &args.plan, &subject);
        return change::data::run(context, planner, matches, JsonArgs::default(), &compute)
            .await
            .map(drop);
    }
    let path = target::literal(&args.path)?;
    let mut last_try = None;
    let outcome = retry_change(&*conn, &path, Mode::Persistent, |node| {
        let data = compute(&path, node)?;
        last_try = node.cloned().zip(data.clone());
        Ok(data)
    });
    let outcome = outcome.await;
    if outcome.as_ref().map_or_else(Error::may_have_applied, Outcome::is_written) {
        let edit = last_try.map(|(old, data)| Edit::Set {
            before: Entry::new(path.clone(), old.data, old.stat),
            data,
        });
        Recorder::new(context, &conn, &args.plan, &subject).add(context, edit);
    }
    let outcome = outcome?;
    let is_changed = outcome.is_written();
    let node = outcome.into_node().ok_or_else(|| Error::new("", &path, ErrorKind::NoNode))?;
    context.out.item(|| Item::new(&path).with("changed", is_changed).with("stat", node.stat))
}
