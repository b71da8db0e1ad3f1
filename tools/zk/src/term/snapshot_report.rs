//! Runs `archive::write_snapshot` for `zk restore --data-dir`, and prints its summary and the next steps.

use std::collections::BTreeSet;
use std::path::Path;

use zkcells::{Cells, ZkPath};
use zkcells_data::archive;
use zkcells_data::archive::{SnapshotOptions, WrittenSnapshot};
use zkcells_data::inspect::item::Item;
use zkcells_data::sources::Source as _;

use super::names::display_name;
use super::output::print_message;
use super::progress::Progress;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::location::Location;

/// ZooKeeper's default for `jute.maxbuffer`.
const DEFAULT_MAXBUFFER: usize = 0xf_ffff;

/// Writes the snapshot. The exit code becomes 3 if the source is partial.
pub(crate) async fn run(
    context: &mut Context,
    source: &Location,
    data_dir: &Path,
    options: &SnapshotOptions,
) -> Result<(), Stop> {
    let is_local = |root: &&ZkPath| Cells::cell_of(root).is_ok_and(|cell| cell.is_local());
    if let (None, Some(root)) = (&options.target, source.scope().roots.iter().find(is_local)) {
        let why = "servers do not know the alias local; name the real path after the file";
        return Err(Stop::usage(root.as_str(), why));
    }
    let progress = Progress::new("nodes");
    progress.add_total(source.node_count());
    let mut is_partial = false;
    let mut cells = BTreeSet::new();
    let written = archive::write_snapshot(source, data_dir, options, |entry| match entry {
        Ok(entry) => {
            progress.add(1);
            let is_cell_or_above = entry.path.components().nth(2).is_none();
            if is_cell_or_above || source.scope().roots.contains(&entry.path) {
                cells.extend(Cells::cell_of(&entry.path).ok().map(|cell| cell.to_string()));
            }
        }
        Err(err) => {
            is_partial = true;
            context.count_difference();
            context.print(err.clone());
        }
    });
    let written = written.await?;
    drop(progress);
    let WrittenSnapshot { file, zxid, nodes, ephemerals, .. } = &written;
    let partial = if is_partial { " (partial)" } else { "" };
    let left_out =
        if *ephemerals > 0 { format!(", {ephemerals} ephemeral left out") } else { String::new() };
    print_message(format!("done{partial}: {nodes} written to {}{left_out}", file.display()));
    if let Some(target) = &options.target {
        let top = display_name(source.scope().top());
        print_message(format!("{top} is {} on the new servers", display_name(target)));
    }
    if cells.len() > 1 {
        let cells = Vec::from_iter(cells).join(", ");
        print_message(format!("one ensemble will serve the cells {cells}; --only restores one"));
    }
    print_ancestors(&written, options);
    print_next_steps(data_dir, &written);
    context.out.item(|| {
        Item::default()
            .with("file", file.to_string_lossy())
            .with("zxid", zxid)
            .with("nodes", nodes)
            .with("ephemerals", ephemerals)
            .with("partial", is_partial)
    })
}

fn print_ancestors(written: &WrittenSnapshot, options: &SnapshotOptions) {
    let other = if options.stated_acl.is_empty() {
        "open to all clients"
    } else {
        "given the ACL of --acl"
    };
    let protected: BTreeSet<_> = written.protected_ancestors.iter().collect();
    let (protected, others): (Vec<_>, Vec<_>) =
        written.ancestors.iter().partition(|path| protected.contains(path));
    for (paths, state) in [(others, other), (protected, "protected like the nodes below")] {
        if !paths.is_empty() {
            let paths: Vec<_> = paths.into_iter().map(display_name).collect();
            print_message(format!("not in the backup, so {state}: {}", paths.join(" ")));
        }
    }
}

fn print_next_steps(data_dir: &Path, written: &WrittenSnapshot) {
    let mut steps = vec![
        format!(
            "copy {} into the empty dataDir of every server before any server starts",
            data_dir.join("version-2").display()
        ),
        "change its owner to ZooKeeper's user, add myid, and check that dataLogDir is empty".into(),
    ];
    if written.ttl_nodes > 0 {
        steps.push(format!(
            "set extendedTypesEnabled=true on every server, or TTL nodes ({}) are deleted silently",
            written.ttl_nodes
        ));
    }
    if written.max_data_length > DEFAULT_MAXBUFFER {
        steps.push(format!("set jute.maxbuffer above {} on every server", written.max_data_length));
    }
    steps.push("start the servers, then restart their clients".into());
    print_message("next steps:");
    for (number, step) in (1..).zip(steps) {
        print_message(format!("  {number}. {step}"));
    }
}
