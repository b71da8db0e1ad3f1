//! Recognizes nodes of applications that refer to something that no longer exists.

use std::sync::LazyLock;

use zkcells::ZkPath;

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

/// The last fixed name of each pattern.
static ANCHORS: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let anchor = |rule: &[&'static str; 4]| rule[1].rsplit('/').find(|part| !part.starts_with('$'));
    RULES.iter().filter_map(anchor).collect()
});

/// A node that is an orphan if `marker` exists and `referent` does not.
pub(super) struct Suspect {
    pub(super) system: &'static str,
    pub(super) path: ZkPath,
    pub(super) marker: ZkPath,
    pub(super) referent: ZkPath,
}

/// Returns the suspect that `path` is, if a rule applies to it without leaving `root`.
pub(super) fn suspect(path: &ZkPath, root: &ZkPath) -> Option<Suspect> {
    // Each pattern ends in a name with one or two variables after it. Most paths have none of those names.
    let mut above = path.components().rev().skip(1).take(2);
    above.find(|name| ANCHORS.contains(name))?;
    RULES.iter().find_map(|rule| match_rule(path, root, rule))
}

fn match_rule(path: &ZkPath, root: &ZkPath, rule: &[&'static str; 4]) -> Option<Suspect> {
    let [system, pattern, marker, referent] = *rule;
    let mut names = path.components().rev();
    let mut pairs = Vec::new();
    for part in pattern.rsplit('/') {
        let name = names.next()?;
        if part.starts_with('$') {
            pairs.push((part, name));
        } else if part != name {
            return None;
        }
    }
    let base = names.rev().fold(ZkPath::root(), |path, name| path.child(name));
    let fill = |template: &'static str| {
        let value = |part| pairs.iter().find(|pair| pair.0 == part).map_or(part, |pair| pair.1);
        template.split('/').map(value).fold(base.clone(), |path, name| path.child(name))
    };
    let is_exception = pairs.iter().any(|pair| EXCEPTIONS.contains(&(system, *pair)));
    (base.is_in(root) && !is_exception).then(|| Suspect {
        system,
        path: path.clone(),
        marker: fill(marker),
        referent: fill(referent),
    })
}
