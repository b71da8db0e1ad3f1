//! `zk set`: writes data to an existing node.

use zkcells::{ConnExt as _, ErrorKind, Version};
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::endpoint::Endpoint;
use crate::input::target;
use crate::term::names::shell_quoted;

/// The arguments of `zk set`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Write only if the node has this version
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    version: Option<i32>,
    /// An existing node, without wildcards
    path: String,
    /// The new data; - reads it from standard input
    value: String,
}

pub(super) async fn run(context: &mut Context, args: SetArgs) -> Result<(), Stop> {
    let path = target::literal(&args.path)?;
    let data = match args.value {
        value if value == "-" => Endpoint::Stream.read(context.max_node_size()).await?,
        value => value.into(),
    };
    let version = args.version.map_or(Version::Any, Version::Exact);
    let stat = context.conn.set(&path, data, version).await.map_err(|err| match err.kind() {
        ErrorKind::NoNode => {
            err.with_detail(format!("zk touch -p {} creates it", shell_quoted(&path)))
        }
        _ => err,
    })?;
    context.out.item(|| Item::new(&path).with("stat", stat))
}
