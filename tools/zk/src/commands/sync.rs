//! `zk sync`: makes a subtree match another tree.

use super::follow::FollowArgs;
use crate::change::JsonArgs;
use crate::change::sync::{SyncFlags, apply, check_slash, check_target};
use crate::change::trees::TreeCopy;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::side::{Side, is_pattern, unexpanded};
use crate::options::SideOptions;

/// The arguments of `zk sync`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk sync /zk/nyc/app /zk/sjc/app               show the plan, and ask
  zk sync /zk/nyc/app /zk/sjc/app --yes         apply it
  zk sync zk://old:2181 zk://new:2181 --yes     copy a whole ensemble
  zk sync zk://old:2181 zk://old:2181/kafka     the same, into a chroot of itself
  zk sync dir:conf /zk/nyc/conf                 from a directory, as in zk cp -r
  zk sync dir:conf '/zk/*/conf' --dry-run       exit with 3 if a cell has drifted
  zk sync --follow /zk/global/a '/zk/*/a' --target-auth digest:mirror.secret
                                                keep a copy in each other cell

zk copies data, ACLs, sequence counters, and the versions that Kafka and ClickHouse use
as counters. At the end, it deletes the nodes that exist only in the target. It leaves
ephemeral nodes alone. If the command is interrupted, run it again. A source without
persistent children may have been wiped, so it deletes nodes only with --allow-empty.

The source is read as of one zxid, without stopping its writers. Nothing is changed if
the source is too busy for that, or if its servers are older than 3.6. Nothing is changed
either if a subtree cannot be read or copied. With --partial, zk then copies the rest,
deletes nothing, and exits with 3.

A copy never grants more permissions than its source. With --no-acl, new nodes get the
ACL of --acl instead. To write below protected nodes, zk may need credentials of any user
(--auth), or else --open-temporarily. To let other clients gain access to a protected
node, to protected data, or to a new node below a protected parent, add --allow-public.

A sync from a directory deletes nothing unless you pass --prune. The file zknode.acls in
that directory sets ACLs, in lines such as `secrets ENTRIES`. The files in
zknode.cells/CELL override the common files in that cell. If a directory has zknode.cells,
zk refuses to sync only one of its subdirectories.

A trailing slash may come from an empty variable. So zk refuses a TARGET that ends with
a slash, unless it is a root. If a SOURCE node ends with a slash, you must confirm on a
terminal, even with --yes. The same holds for zk://HOST/ if the plan changes existing
nodes, and for a directory such as dir:conf/ if the plan deletes nodes.

With --follow, zk runs a mirror, which copies data and read permissions without a plan.
TARGET must be new, or an existing copy of a mirror, and can have wildcards only in the
name of its cell. If you start more processes, they are standbys. On the target, a mirror
uses only the credentials and the certificate in its options, and not the cell's. If all
mirrors are refused, zk exits with 1. See etc/docs/global-data.md.")]
#[command(mut_arg("acl", |arg| arg.conflicts_with("follow")))]
pub(crate) struct SyncArgs {
    #[command(flatten)]
    flags: SyncFlags,
    /// From a directory: delete the nodes that have no file
    #[arg(long, conflicts_with = "keep")]
    prune: bool,
    #[command(flatten)]
    json_check: JsonArgs,
    #[command(flatten)]
    mirrors: FollowArgs,
    /// A node, zk://HOST:PORT/PATH, dir:DIRECTORY, a backup or a data directory; with --server, write file:/PATH for a file
    pub(super) source: String,
    /// The node or zk://HOST:PORT/PATH to change; wildcards are allowed
    pub(super) target: String,
    #[command(flatten)]
    sides: SideOptions,
}

impl SyncArgs {
    /// Whether it runs mirrors.
    pub(crate) fn follows(&self) -> bool {
        self.mirrors.follow
    }
}

pub(super) async fn run(context: &mut Context, args: SyncArgs) -> Result<(), Stop> {
    check_slash(&args.target)?;
    if args.follows() {
        let excluded = &args.flags.filter.exclude;
        return args.mirrors.run(context, &args.source, &args.target, excluded, &args.sides).await;
    }
    check_target(&args.target)?;
    let target = Side::open_tree(context, &unexpanded(&args.target), &args.sides.target())?;
    let mut source = Side::open_tree(context, &args.source, &args.sides.source())?;
    if args.prune && source.as_directory().is_none() {
        let why = "--prune needs a source such as dir:conf";
        return Err(Stop::usage("", why));
    }
    if !is_pattern(&args.target) {
        source.exclude_target(&target).await?;
    }
    let options = args.flags.options(args.flags.filter.apply(context, &mut source)?);
    let copy = TreeCopy {
        source: &source,
        options: &options,
        guards: args.flags.guards,
        json: args.json_check,
        prune: args.prune,
        allows_empty: args.flags.allow_empty,
        is_restore: false,
    };
    apply(context, copy, &target, &args.target, &args.flags).await
}
