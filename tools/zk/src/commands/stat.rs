//! `zk stat`: prints the metadata and ACLs of nodes.

use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::{Acl, ConnExt as _, Stat, ZkPath};
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::target;
use crate::input::target::PathArgs;
use crate::term::describe::time;
use crate::term::names::display_name;

/// How many ACLs are read at the same time. ZooKeeper cannot batch these reads.
const MAX_CONCURRENT_READS: usize = 1024;

/// The arguments of `zk stat`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk stat /zk/nyc/app/config
  zk --json stat '/zk/*/app/config'")]
pub(crate) struct StatArgs {
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, args: StatArgs) -> Result<(), Stop> {
    let targets = target::resolve(context, &args.nodes).await;
    let conn = context.conn.clone();
    let requests = targets.into_iter().map(move |target| {
        let reply = conn.acl(&target.path).start();
        async move { (target, reply.await) }
    });
    let mut replies = stream::iter(requests).buffered(MAX_CONCURRENT_READS);
    while let Some((target, reply)) = replies.next().await {
        let Some((acl, stat)) = context.check(target.missing, reply) else { continue };
        let path = &target.path;
        context.out.item(|| Item::new(path).with("stat", stat).with("acl", &acl))?;
        context.out.block()?;
        context.out.line(text(path, &stat, &acl))?;
    }
    Ok(())
}

/// Formats a node: the fields of Vitess's `zk stat`, the rest of the `Stat`, and the ACL.
fn text(path: &ZkPath, stat: &Stat, acl: &[Acl]) -> String {
    let format_time = |millis| time(millis, "%F %T%.6f");
    // In hexadecimal, as in server logs and in the JSON output.
    let owner = match stat.ephemeral_owner {
        0 => "0".to_string(),
        owner => format!("{owner:#x}"),
    };
    let mut text = format!(
        "Path: {}\nCreated: {}\nModified: {}\nSize: {}\nChildren: {}\nVersion: {}\n\
         Ephemeral: {}\nCversion: {}\nAversion: {}\nCzxid: {:#x}\nMzxid: {:#x}\nPzxid: {:#x}\nACL:",
        display_name(path),
        format_time(stat.ctime),
        format_time(stat.mtime),
        stat.data_length,
        stat.num_children,
        stat.version,
        owner,
        stat.cversion,
        stat.aversion,
        stat.czxid,
        stat.mzxid,
        stat.pzxid,
    );
    for entry in acl {
        // Servers may allow control characters in user names.
        let entry = entry.notation().replace(char::is_control, "\u{fffd}");
        text.push_str(&format!("\n {entry}"));
    }
    text
}
