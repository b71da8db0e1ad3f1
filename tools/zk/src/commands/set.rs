//! `zk set` and `zk patch`: write the data of nodes, or some of its fields.

use bytes::Bytes;
use zkcells::Version;
use zkcells::tree::Entry;
use zkcells_change::fields::{self, FieldEdit, FieldName, MAX_PATCHED_FIELDS, MissingFields};

use crate::change::data::{self, IfMissing, PutRules, Value};
use crate::change::targets::{self, LastName};
use crate::change::{ChangeKind, JsonArgs, NewAclArgs, PlanArgs, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::endpoint::Endpoint;

/// The arguments of `zk set`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
For several cells, zk shows a plan and asks. If a cell matches * but lacks the node,
it is skipped, unless you pass -c.

Examples:
  zk set /zk/nyc/app/mode active
  zk set -c '/zk/*/app/mode' active
  zk set '/zk/*/app/mode' drain --yes --check ./healthy.sh")]
#[command(mut_arg("acl", |arg| arg.requires("create")))]
pub(crate) struct SetArgs {
    /// Create the node and its parents if they are missing
    #[arg(short, long, conflicts_with = "version")]
    create: bool,
    /// Write only if the node has this version
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    version: Option<i32>,
    #[command(flatten)]
    json_check: JsonArgs,
    /// A node; wildcards are allowed
    path: String,
    /// The new data; - reads it from standard input, which must not be empty if the node has data
    #[arg(allow_negative_numbers = true)]
    value: String,
    #[command(flatten)]
    new_acl: NewAclArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

/// The arguments of `zk patch`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The other fields, their order and the layout stay as they are. For several cells, zk
shows a plan and asks.

The data must be JSON, or lines of the form KEY=VALUE. FIELD is a dotted name such as
db.pool or hosts.0. A dot may also be a part of a key, as in config.retention.ms. To say
exactly where each key ends, use a JSON Pointer such as /config/retention.ms.

With =, a field keeps its type, and a new field is a string unless the value is JSON.
With :=, the value is JSON of any type. To append to an array, use the index -, as in
zk patch PATH hosts.-=db3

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

pub(super) async fn run(context: &mut Context, args: SetArgs) -> Result<(), Stop> {
    let data = Endpoint::data_of(&args.value, context.max_node_size()).await?;
    let data = if args.value == "-" { Value::Input(data) } else { Value::Typed(data) };
    let conn = context.conn.clone();
    let matches = targets::nodes_of(context, &*conn, &args.path, LastName::MayMatch).await?;
    let rules = PutRules {
        if_missing: if args.create { IfMissing::Create } else { IfMissing::Fail },
        version: args.version.map_or(Version::Any, Version::Exact),
        ..PutRules::new(args.json_check)
    };
    let kind = ChangeKind { stated_acl: args.new_acl.parse()?, ..ChangeKind::of(&args.path) };
    let planner = Planner::new(context, conn, &args.plan, kind);
    data::put_to_matches(context, planner, matches, data, rules).await
}

pub(super) async fn patch(context: &mut Context, mut args: PatchArgs) -> Result<(), Stop> {
    if args.fields.len() + args.remove.len() > MAX_PATCHED_FIELDS {
        return Err(Stop::usage(
            "",
            format!("one patch changes at most {MAX_PATCHED_FIELDS} fields; use zk set"),
        ));
    }
    // Later elements go first, so that each index refers to the array before the removals.
    args.remove.sort_by_cached_key(|name| {
        let indices: Vec<usize> =
            name.to_string().split(['.', '/']).filter_map(|key| key.parse().ok()).collect();
        (std::cmp::Reverse(indices), name.to_string())
    });
    args.remove.dedup();
    let edits: Vec<_> =
        args.fields.into_iter().chain(args.remove.into_iter().map(FieldEdit::Remove)).collect();
    let names: Vec<_> = edits.iter().map(|edit| edit.name().to_string()).collect();
    let subject = format!("{} {}", args.path, names.join(" "));
    let missing = MissingFields { are_created: args.create, are_ignored: args.force };
    let compute =
        |node: &Entry| fields::patch(&node.path, &node.data, &edits, missing).map(Bytes::from);
    let conn = context.conn.clone();
    let matches = targets::nodes_of(context, &*conn, &args.path, LastName::MayMatch).await?;
    let named_fields = edits.iter().map(|edit| edit.name().clone()).collect();
    let is_by_position = edits.iter().any(FieldEdit::is_by_position);
    let kind = ChangeKind { named_fields, is_by_position, ..ChangeKind::of(subject) };
    let planner = Planner::new(context, conn, &args.plan, kind);
    data::update(context, planner, matches, JsonArgs::default(), &compute).await.map(drop)
}
