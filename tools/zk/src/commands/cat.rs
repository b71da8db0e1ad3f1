//! `zk cat`: prints the data of nodes.

use zkcells_data::decode;
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::data_reader::DataReader;
use crate::input::target;
use crate::input::target::PathArgs;
use crate::term::names::display_name;

/// The arguments of `zk cat`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Output is raw when piped or redirected. On a terminal it is human-readable: gzip,
zlib and zstd are decompressed, JSON is indented, and the binary formats of Java,
HBase, Hadoop, Flink, NiFi, Pulsar and Vitess are decoded. Other binary data is
shown in hexadecimal.

Examples:
  zk cat /zk/nyc/hbase/master
  zk cat --decode /zk/nyc/pinot/IDEALSTATES/events | jq .id")]
pub(crate) struct CatArgs {
    /// Decode the data even if the output is not a terminal; with --json, add the field `text`
    #[arg(short = 'p', long, conflicts_with = "raw")]
    decode: bool,
    /// Do not decode the data on a terminal; only escape control characters
    #[arg(long)]
    raw: bool,
    /// Print each path before its data; on a terminal, this is the default for several nodes
    #[arg(short)]
    long: bool,
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, args: CatArgs) -> Result<(), Stop> {
    let targets = target::resolve(context, &args.nodes).await;
    let paths = targets.iter().map(|target| target.path.clone());
    let mut ahead = DataReader::new(context.conn.clone(), paths);
    let is_interactive = context.out.is_terminal() && !context.out.is_json();
    let shows_paths = args.long || (is_interactive && targets.len() > 1);
    let decodes = args.decode || (is_interactive && !args.raw);
    for target in &targets {
        // There is a reply for each path.
        let Some(reply) = ahead.next().await else { break };
        let Some(node) = context.check(target.missing, reply) else { continue };
        let out = &mut context.out;
        let text = decodes.then(|| decode::text(&target.path, &node.data));
        out.item(|| {
            Item::new(&target.path)
                .with_data(&node.data)
                .with("text", &text)
                .with("stat", node.stat)
        })?;
        if shows_paths {
            out.line(format_args!("{}:", display_name(&target.path)))?;
        }
        let data = text.as_ref().map_or(&*node.data, String::as_bytes);
        out.data(data)?;
        // On a terminal, the prompt should start on its own line. Otherwise the data is not changed.
        if (args.long || out.is_terminal()) && !data.ends_with(b"\n") {
            out.line("")?;
        }
    }
    Ok(())
}
