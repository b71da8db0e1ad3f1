//! The peer: the crate `zookeeper-client` alone. It sends all requests of a level at once, whatever their replies weigh.

use futures::future::try_join_all;
use zookeeper_client::{Acls, AddWatchMode, Client, CreateMode, MultiReadResult};

use crate::library::Operation;
use crate::shapes::Shape;
use crate::{Outcome, Trees};

const NODES_PER_READ: usize = 1000;
/// A request must fit `jute.maxbuffer`.
const BYTES_PER_WRITE: usize = 500_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Names,
    Data,
    Both,
}

/// What the reads of one level have found.
#[derive(Default)]
struct Level {
    nodes: usize,
    children: Vec<String>,
}

/// Does the work of `operation`, and returns the same number as [`library::run`](crate::library::run).
pub(crate) async fn run(
    operation: Operation,
    client: &Client,
    shape: &Shape,
    trees: &Trees,
) -> Outcome<usize> {
    let top = trees.top.as_str();
    Ok(match operation {
        Operation::Read => subtree(client, top, Wanted::Both).await?.len(),
        Operation::Walk => subtree(client, top, Wanted::Names).await?.len(),
        Operation::View => {
            let watch = client.watch(top, AddWatchMode::PersistentRecursive);
            let nodes = subtree(client, top, Wanted::Both).await?;
            watch.await?;
            nodes.len()
        }
        Operation::Diff => {
            let sides = [top, &trees.twin].map(|top| subtree(client, top, Wanted::Both));
            try_join_all(sides).await?.iter().map(Vec::len).min().unwrap_or(0)
        }
        Operation::Resolve | Operation::ReadMatches => {
            let mut paths = vec![top.to_owned()];
            for name in shape.pattern.split('/').skip(1) {
                paths = match name {
                    "*" => read(client, &paths, Wanted::Names).await?.children,
                    name => paths.iter().map(|path| format!("{path}/{name}")).collect(),
                };
            }
            if operation == Operation::Resolve && shape.pattern.ends_with('*') {
                paths.len()
            } else {
                read(client, &paths, Wanted::Data).await?.nodes
            }
        }
        Operation::Create => {
            let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
            let paths = shape.paths(top);
            let mut writes = Vec::new();
            for paths in paths.chunks(BYTES_PER_WRITE / (shape.data.len() + 500)) {
                let mut writer = client.new_multi_writer();
                for path in paths {
                    writer.add_create(path, shape.data.as_bytes(), &options)?;
                }
                writes.push(writer.commit());
            }
            try_join_all(writes).await?.iter().map(Vec::len).sum()
        }
        Operation::Remove => {
            let paths = subtree(client, top, Wanted::Names).await?;
            let mut writes = Vec::new();
            for paths in paths.rchunks(NODES_PER_READ) {
                let mut writer = client.new_multi_writer();
                for path in paths.iter().rev() {
                    writer.add_delete(path, None)?;
                }
                writes.push(writer.commit());
            }
            try_join_all(writes).await?.iter().map(Vec::len).sum()
        }
    })
}

/// Reads the tree at `top` level by level, and returns its paths.
async fn subtree(client: &Client, top: &str, wanted: Wanted) -> Outcome<Vec<String>> {
    let mut paths = Vec::new();
    let mut level = vec![top.to_owned()];
    while !level.is_empty() {
        let next = read(client, &level, wanted).await?.children;
        paths.extend(std::mem::replace(&mut level, next));
    }
    Ok(paths)
}

async fn read(client: &Client, paths: &[String], wanted: Wanted) -> Outcome<Level> {
    let mut reads = Vec::new();
    for paths in paths.chunks(NODES_PER_READ) {
        let mut reader = client.new_multi_reader();
        for path in paths {
            if wanted != Wanted::Names {
                reader.add_get_data(path)?;
            }
            if wanted != Wanted::Data {
                reader.add_get_children(path)?;
            }
        }
        reads.push(reader.commit());
    }
    let mut level = Level::default();
    let mut parents = paths.iter();
    for result in try_join_all(reads).await?.into_iter().flatten() {
        match result {
            MultiReadResult::Data { .. } => level.nodes += 1,
            MultiReadResult::Children { children } => {
                let parent = parents.next().ok_or("too many lists")?;
                level.children.extend(children.iter().map(|name| format!("{parent}/{name}")));
            }
            other => return Err(format!("a read has failed: {other:?}").into()),
        }
    }
    Ok(level)
}
