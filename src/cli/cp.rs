//! `zk cp`: copies data between nodes and files, also between cells.

use std::collections::HashSet;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};

use crate::error::{Error, ErrorKind};
use crate::node::Mode;
use crate::tree::{self, Aspects, SyncOptions};

use super::args::{Cp, Nodes};
use super::context::{Context, Missing};
use super::endpoint::Endpoint;
use super::location::Location;
use super::names::is_node;
use super::output::Stop;
use super::read_ahead::ReadAhead;
use super::{sync, target};
use crate::item::Item;

/// The largest number of copies in one batch.
const MAX_BATCH_NODES: usize = 4000;
/// A batch is also written when its data has this many bytes.
const MAX_BATCH_BYTES: usize = 8 << 20;

/// How many copies are written at the same time if they cannot be batched.
const MAX_CONCURRENT_WRITES: usize = 64;

/// A copy whose data has been read, but not written yet.
struct Copy {
    from: Endpoint,
    to: Endpoint,
    data: Bytes,
}

pub(super) async fn run(context: &mut Context, args: Cp) -> Result<(), Stop> {
    let to = Endpoint::new(&args.destination)?;
    if to == Endpoint::Stream && context.out.is_json() {
        return Err(usage_error("-", "raw data would break the JSON output; use zk cat --json"));
    }
    if to.path().is_none() && !args.sources.iter().any(|source| is_node(source)) {
        return Err(usage_error("", "source or destination must be a node, such as /zk/<cell>/…"));
    }
    if let Some(address) =
        args.sources.iter().chain([&args.destination]).find(|it| it.starts_with("zk://"))
    {
        return Err(usage_error(address, "use zk sync to copy between quorums"));
    }
    let is_pattern = |text: &String| {
        is_node(text) && target::pattern(target::trimmed(text)).is_ok_and(|it| !it.is_literal())
    };
    let has_pattern = args.sources.iter().any(is_pattern);
    let several = args.sources.len() > 1;
    let sources = expand(context, args.sources).await?;
    let several = several || sources.len() > 1;
    let is_directory = match &to {
        Endpoint::Stream => false,
        _ if args.destination.ends_with('/') => true,
        // The number of matches must not decide whether the destination is overwritten.
        Endpoint::Node(_) => several || has_pattern,
        Endpoint::File(file) if file.is_dir() => true,
        Endpoint::File(_) if several => {
            let why = "several sources need a directory as destination; create it first";
            return Err(usage_error(&args.destination, why));
        }
        Endpoint::File(_) => false,
    };
    let mut copies = Vec::new();
    let mut destinations = HashSet::new();
    for (from, missing) in sources {
        match if is_directory { to.child_for(&from) } else { Ok(to.clone()) } {
            Ok(to) if to != Endpoint::Stream && !destinations.insert(to.clone()) => {
                let err = Error::new("", from.to_string(), ErrorKind::BadArguments);
                let why = format!("another source is copied to {}, too", to.display_name());
                context.report(err.with_detail(why));
            }
            Ok(to) => copies.push((from, missing, to)),
            Err(err) => context.report(err),
        }
    }
    if args.recursive {
        let aspects = Aspects { acl: false, counters: true };
        let options = SyncOptions {
            aspects,
            keep_extra: true,
            dry_run: args.dry_run,
            ..SyncOptions::default()
        };
        for (from, _, to) in copies {
            let (Endpoint::Node(from), Endpoint::Node(to)) = (from, to) else {
                return Err(usage_error("", "-r copies nodes to nodes; use zk backup for a file"));
            };
            let [from, to] = [from, to].map(|path| Location::nodes(context, vec![path]));
            sync::apply(context, &from, &to, &options).await?;
        }
        return Ok(());
    }
    let paths: Vec<_> = copies.iter().filter_map(|(from, ..)| from.path().cloned()).collect();
    let max_bytes = context.max_node_size();
    let mut ahead = ReadAhead::new(context.conn.clone(), paths);
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for (from, missing, to) in copies {
        let data = match from {
            Endpoint::Node(_) => match ahead.next().await {
                Some(node) => node.map(|node| node.data),
                // Cannot happen: there is a reply for each path.
                None => break,
            },
            _ => from.read(max_bytes).await,
        };
        match data {
            Ok(data) if args.dry_run => {
                context.count_success();
                context.out.line(format!(
                    "copy {} to {}",
                    from.display_name(),
                    to.display_name()
                ))?;
                context.out.item(|| item(&from, &to, &data))?;
            }
            Ok(data) => {
                bytes += data.len();
                batch.push(Copy { from, to, data });
            }
            Err(err) => context.report_unless(missing, err),
        }
        if batch.len() >= MAX_BATCH_NODES || bytes >= MAX_BATCH_BYTES {
            write(context, std::mem::take(&mut batch)).await?;
            bytes = 0;
        }
    }
    write(context, batch).await
}

/// Writes the copies. Those to nodes are written in one batch if possible.
async fn write(context: &mut Context, batch: Vec<Copy>) -> Result<(), Stop> {
    let conn = context.conn.clone();
    let conn = &*conn;
    let nodes: Vec<_> =
        batch.iter().filter_map(|copy| Some((copy.to.path()?, &copy.data))).collect();
    // If the batch fails, each copy is written on its own and reports its own error. Writing twice is safe.
    let are_written =
        nodes.len() > 1 && tree::put_many(conn, nodes, Mode::Persistent).await.is_ok();
    let writes = batch.iter().map(|copy| async move {
        match copy.to {
            Endpoint::Node(_) if are_written => Ok(()),
            _ => copy.to.write(conn, copy.data.clone()).await,
        }
    });
    let writes: Vec<_> = writes.collect();
    let written: Vec<_> = stream::iter(writes).buffered(MAX_CONCURRENT_WRITES).collect().await;
    for (Copy { from, to, data }, written) in batch.iter().zip(written) {
        if context.check(Missing::Report, written).is_none() {
            continue;
        }
        if *to == Endpoint::Stream {
            context.out.data(data)?;
        }
        context.out.item(|| item(from, to, data))?;
    }
    Ok(())
}

fn item(from: &Endpoint, to: &Endpoint, data: &[u8]) -> Item {
    let item = Item::default().with("source", from.to_string()).with("destination", to.to_string());
    item.with("size", data.len())
}

/// Returns the sources in the order of the command line, with patterns replaced by their matches.
async fn expand(
    context: &mut Context,
    texts: Vec<String>,
) -> Result<Vec<(Endpoint, Missing)>, Error> {
    let mut sources = Vec::new();
    for text in texts {
        if is_node(&text) {
            let nodes = Nodes { force: false, paths: vec![text] };
            let found = target::resolve(context, &nodes).await.into_iter();
            sources.extend(found.map(|target| (Endpoint::Node(target.path), target.missing)));
        } else {
            sources.push((Endpoint::new(&text)?, Missing::Report));
        }
    }
    Ok(sources)
}

fn usage_error(place: &str, why: &str) -> Stop {
    Stop::Usage(Error::new("", place, ErrorKind::BadArguments).with_detail(why))
}
