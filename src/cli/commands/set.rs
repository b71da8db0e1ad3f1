//! `zk set`: writes data to an existing node.

use crate::conn::ConnExt as _;
use crate::model::{ErrorKind, Version};

use crate::cli::args::Set;
use crate::cli::context::Context;
use crate::cli::input::endpoint::Endpoint;
use crate::cli::input::target;
use crate::cli::term::names::shell_quoted;
use crate::cli::term::output::Stop;
use crate::inspect::item::Item;

pub(crate) async fn run(context: &mut Context, args: Set) -> Result<(), Stop> {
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
