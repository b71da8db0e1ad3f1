//! `zk orphans`: finds nodes that refer to something that no longer exists.

use zkcells::recipes::inspect::is_contender;
use zkcells::{Read, ReadReply, ZkPath};
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::PathArgs;
use crate::input::search::{SubtreeSearch, Visit, report_partial};
use crate::term::names::{cell_depth, display_name};
use crate::term::output::{Colour, Output};

/// The number of nodes to visit between two checks of the collected suspects.
const CHECK_EVERY: usize = 1000;

/// The rules for orphans, each as `[system, pattern, marker, referent]`.
///
/// A node whose path ends in `pattern` is an orphan if `marker` exists and `referent` does not.
/// `marker` confirms that the tree belongs to `system`; `referent` is the node that the orphan refers to.
/// All three paths are relative to the same ancestor. A name with `$` is a variable.
const RULES: &[[&str; 4]] = &[
    ["kafka", "config/topics/$t", "brokers/topics", "brokers/topics/$t"],
    ["kafka", "admin/delete_topics/$t", "brokers/topics", "brokers/topics/$t"],
    ["kafka", "consumers/$g/offsets/$t", "brokers/topics", "brokers/topics/$t"],
    ["pulsar", "managed-ledgers/$t", "admin/policies", "admin/policies/$t"],
    ["pulsar", "managed-ledgers/$t/$n", "admin/policies/$t", "admin/policies/$t/$n"],
    ["pulsar", "namespace/$t", "admin/policies", "admin/policies/$t"],
    ["pulsar", "namespace/$t/$n", "admin/policies/$t", "admin/policies/$t/$n"],
    ["pulsar", "admin/partitioned-topics/$t", "admin/policies", "admin/policies/$t"],
    ["pulsar", "admin/local-policies/$t", "admin/policies", "admin/policies/$t"],
    ["clickhouse", "replicas/$r", "replicas/$r/log_pointer", "replicas/$r/is_active"],
    ["helix", "INSTANCES/$i", "LIVEINSTANCES", "LIVEINSTANCES/$i"],
    ["helix", "EXTERNALVIEW/$r", "IDEALSTATES", "IDEALSTATES/$r"],
    ["flink", "jobs/$j", "execution-plans", "execution-plans/$j"],
];

/// Values of variables that are never orphans. Pulsar's heartbeat namespaces have no policies.
const EXCEPTIONS: &[(&str, (&str, &str))] = &[("pulsar", ("$t", "pulsar"))];

/// The arguments of `zk orphans`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
These nodes are listed:
  kafka       configs, offsets and delete requests of topics that do not exist
  pulsar      nodes of tenants and namespaces that do not exist
  clickhouse  inactive replicas
  helix       instances that are not live; views without an ideal state
  flink       jobs without an execution plan
  lock        contenders that are not ephemeral, and block a lock until deleted

Nothing is deleted. Check each node before you delete it: a restarting process
looks the same as a dead one. With -0, only paths are printed. Unreadable subtrees
are reported on stderr, and the exit code is 3.

Example:
  zk orphans /zk/nyc/kafka")]
pub(crate) struct OrphansArgs {
    #[command(flatten)]
    nodes: PathArgs,
}

/// A node that is an orphan if `marker` exists and `referent` does not.
struct Suspect {
    system: &'static str,
    path: ZkPath,
    marker: ZkPath,
    referent: ZkPath,
}

pub(super) async fn run(context: &mut Context, args: OrphansArgs) -> Result<(), Stop> {
    let conn = context.conn.clone();
    let mut search = SubtreeSearch::start(context, &*conn, &args.nodes, None).await;
    let mut suspects = Vec::new();
    while let Some(Visit { path, entry, .. }) = search.next(context).await? {
        if entry.is_some_and(|entry| !entry.stat.is_ephemeral()) {
            if is_contender(&path) {
                show(&mut context.out, &path, "lock", "the contender has no session")?;
            }
            let names: Vec<&str> = path.components().collect();
            suspects.extend(RULES.iter().find_map(|rule| match_rule(&path, &names, rule)));
        }
        if search.progress.count() % CHECK_EVERY == 0 {
            print_orphans(context, std::mem::take(&mut suspects)).await?;
        }
    }
    print_orphans(context, suspects).await
}

/// Applies a rule to `path`, which consists of `names`.
fn match_rule(path: &ZkPath, names: &[&str], rule: &[&'static str; 4]) -> Option<Suspect> {
    let [system, pattern, marker, referent] = *rule;
    let (base, end) = names.split_at(names.len().checked_sub(pattern.split('/').count())?);
    let pairs = || pattern.split('/').zip(end.iter().copied());
    let is_match = pairs().all(|(part, name)| part == name || part.starts_with('$'))
        && !pairs().any(|pair| EXCEPTIONS.contains(&(system, pair)))
        && base.len() >= cell_depth();
    let fill = |template: &'static str| {
        let value = |part| pairs().find(|pair| pair.0 == part).map_or(part, |pair| pair.1);
        let names = base.iter().copied().chain(template.split('/').map(value));
        names.fold(ZkPath::root(), |path, name| path.child(name))
    };
    is_match.then(|| Suspect {
        system,
        path: path.clone(),
        marker: fill(marker),
        referent: fill(referent),
    })
}

/// Prints the suspects that are orphans.
async fn print_orphans(context: &mut Context, suspects: Vec<Suspect>) -> Result<(), Stop> {
    let paths = suspects.iter().flat_map(|one| [one.marker.clone(), one.referent.clone()]);
    let reads = paths.map(Read::Exists).collect();
    let exists = |reply| if let ReadReply::Exists(stat) = reply { Some(stat) } else { None };
    let replies = context.read_all(reads, exists).await;
    for (suspect, replies) in suspects.iter().zip(replies.chunks(2)) {
        match replies {
            [Ok(Some(_)), Ok(None)] => {
                let why = format!("{} is missing", display_name(&suspect.referent));
                show(&mut context.out, &suspect.path, suspect.system, &why)?;
            }
            [Ok(None), _] | [_, Ok(Some(_))] => {}
            [_, Err(err)] | [Err(err), _] => report_partial(context, err.clone()),
            _ => {}
        }
    }
    Ok(())
}

fn show(out: &mut Output, path: &ZkPath, system: &str, why: &str) -> Result<(), Stop> {
    out.item(|| Item::new(path).with("system", system).with("reason", why))?;
    let path = out.paint(Colour::Magenta, display_name(path));
    out.line(if out.is_null_terminated() { path } else { format!("{path}  {system}: {why}") })
}
