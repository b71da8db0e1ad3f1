//! `zk set`: writes data to an existing node.

use crate::conn::ConnExt as _;
use crate::model::{ErrorKind, Version};

use super::args::Set;
use super::context::Context;
use super::endpoint::Endpoint;
use super::names::shell_quoted;
use super::output::Stop;
use super::target;
use crate::inspect::item::Item;

pub(super) async fn run(context: &mut Context, args: Set) -> Result<(), Stop> {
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
