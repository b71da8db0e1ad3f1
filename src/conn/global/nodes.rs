//! The metadata nodes that a replicated cell keeps on its ensembles, and the types of their JSON data.
//!
//! | node | on | content |
//! |---|---|---|
//! | `/zkcells/global` | all | [`MemberIdentity`]; each write of a client or replicator checks its version |
//! | `…/applied` | replicas | [`Applied`]; each batch sets it with a version check |
//! | `…/undo/*` | replicas | the old states of the nodes that an unfinished round has changed |
//! | `…/follower-<session>` | replicas | ephemeral: a running process that has completed a round as replicator; its [`Definition`] |
//! | `…/writes` | primary | nothing; each write sets it, which shows its zxid and wakes replicators |
//! | `…/heartbeat-<member>` | primary | [`Heartbeat`] |
//! | `…/replicator-<member>` | primary | ephemeral: the process that copies to this replica |
//! | `…/holders-<term>` | primary | nothing; created when the grace period of the term has ended |
//! | `…/holders-<term>/<session>` | primary | ephemeral: a session that has had a lease |
//! | `…/holders-<term>/<session>-stopping` | former primary | that session has ended, and a lease was not released yet |
//! | `…/note-<path>` | primary | created and deleted at once: the event names a node to copy |
//! | `…/probe-<random>` | primary | created and deleted at once: only a superuser may read it |

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::GlobalOptions;
use crate::model::{Error, ErrorKind, MultiOp, Result, Session, Stat, Version, ZkPath, wall_clock};
use crate::tree::Scope;

/// The name prefix of `follower-<session>` nodes.
pub(super) const FOLLOWER_PREFIX: &str = "follower-";

/// The name prefix of `holders-<term>` nodes.
const HOLDERS_PREFIX: &str = "holders-";

/// The period in which one ensemble is the primary. The random `id` orders concurrent promotions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Term {
    pub(super) epoch: u64,
    pub(super) id: u32,
}

impl Term {
    /// Returns the term of the node `holders-<term>` with this `name`.
    pub(super) fn of_holders(name: &str) -> Option<Term> {
        let (epoch, id) = name.strip_prefix(HOLDERS_PREFIX)?.split_once('-')?;
        Some(Term { epoch: epoch.parse().ok()?, id: id.parse().ok()? })
    }
}

/// The position of a write in the cell's history: the term of its primary, and its zxid there.
pub(super) type Position = (Term, i64);

/// The membership record of an ensemble: its cell, all members, and the primary that it knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberIdentity {
    /// The random id of the replicated cell.
    pub(super) cell: String,
    /// The random id of this ensemble.
    pub(super) member: String,
    pub(super) members: Vec<String>,
    pub(super) primary: String,
    pub(super) term: Term,
    pub(super) definition: Definition,
    /// Whether the definition has grown since this replica's node `applied` was written.
    pub(super) needs_scan: bool,
    /// How many replicas confirm a write.
    pub(super) require: usize,
    /// How many members a promotion must seal to find every confirmed write.
    pub(super) needed: usize,
    /// How long a lease stays valid after a term check.
    pub(super) max_lease: Duration,
    /// How long a new primary grants nothing. It exceeds `max_lease` while `init` lowers that.
    pub(super) grace: Duration,
    /// The member and term of the previous primary. Set only if it is sealed and no rival promotion can have finished.
    pub(super) predecessor: Option<(String, Term)>,
    /// The term of the promotion that has sealed this ensemble. Writes of older terms are rejected.
    pub(super) sealed: Option<Term>,
    /// Set if this ensemble needs operator intervention.
    pub(super) blocked: Option<Blocked>,
}

impl MemberIdentity {
    /// Returns how many members a rival promotion has sealed at least. While `require` changes, `needed` is higher.
    pub(super) fn rival_seals(&self) -> usize {
        needed(self.members.len(), self.require)
    }
}

/// Returns how many members a promotion must seal to find every write that `require` replicas confirmed.
pub(super) fn needed(members: usize, require: usize) -> usize {
    members.saturating_sub(require.max(1)).max(1)
}

/// Which nodes a cell replicates. Writers and replicators must agree on it, or a confirmed write is never copied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Definition {
    pub(super) root: ZkPath,
    /// Sorted. None contains another.
    pub(super) excluded: Vec<ZkPath>,
    /// Whether `/zookeeper` is an ordinary node in the root, because all ensembles have a chroot.
    pub(super) includes_zookeeper: bool,
}

impl Definition {
    pub(super) fn contains(&self, path: &ZkPath) -> bool {
        path.is_in(&self.root)
            && !self.excluded.iter().any(|excluded| path.is_in(excluded))
            && (self.includes_zookeeper || path.components().next() != Some("zookeeper"))
    }

    /// Whether it contains a node that `old` does not contain.
    pub(super) fn exceeds(&self, old: &Definition) -> bool {
        let zookeeper = ZkPath::root().child("zookeeper");
        let mut borders = [&self.root, &zookeeper].into_iter().chain(&old.excluded);
        borders.any(|path| self.contains(path) && !old.contains(path))
    }
}

impl fmt::Display for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.root)?;
        if self.includes_zookeeper {
            f.write_str(" of a chroot")?;
        }
        if !self.excluded.is_empty() {
            write!(f, " without {}", list(&self.excluded))?;
        }
        Ok(())
    }
}

/// The reason why an ensemble is out of use until an operator acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Blocked {
    /// The ensemble was restored from an old backup.
    Restored,
    /// The ensemble was the primary, and missed a promotion.
    Replaced,
}

/// The replication progress of a replica, stored in its node `applied`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Applied {
    /// The replica has all changes up to this write. `None` until the first copy is complete.
    pub(super) position: Option<Position>,
    /// The term of `beat` and `newest`.
    pub(super) term: Term,
    /// The start of the last complete round. A new replicator copies what has changed since then.
    pub(super) beat: Beat,
    /// The highest zxid of a copied node.
    pub(super) newest: i64,
    /// Subtrees that the replicator may not read or write.
    pub(super) skipped: Vec<ZkPath>,
    #[serde(default, skip_serializing_if = "LowCounters::is_empty")]
    pub(super) low_counters: LowCounters,
    /// Whether the replicator of the last complete round was a superuser, from whom no ACL hides a node.
    pub(super) sees_all_nodes: bool,
    /// How many nodes a catch-up has scanned since the last complete round.
    pub(super) scanned: u64,
    /// Whether the tree is a state that the primary had. Each batch keeps this true.
    pub(super) integrity: Integrity,
}

/// The sequence counters that are lower on a replica than on the primary at the replica's position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LowCounters {
    pub(super) listed: Vec<LowCounter>,
    /// Subtrees with more such counters than can be listed.
    pub(super) unlisted: Vec<ZkPath>,
    /// The steps that all of them need.
    pub(super) steps: u64,
    /// How fast they have risen; 0 if that is not known yet.
    pub(super) steps_per_second: u32,
}

impl LowCounters {
    pub(super) fn is_empty(&self) -> bool {
        self.listed.is_empty() && self.unlisted.is_empty()
    }
}

/// The sequence counter of the directory `path` is `steps` below its value `next` on the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LowCounter {
    pub(super) path: ZkPath,
    pub(super) next: u32,
    pub(super) steps: u32,
}

/// How the tree of a replica relates to the states that the primary had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Integrity {
    /// The tree is such a state, at or after the position.
    #[default]
    AtCut,
    /// The undo records lead back to such a state. They hold `bytes` of data.
    Undoable { bytes: usize },
    /// These subtrees may have only a part of a transaction. They have all writes up to the position.
    #[serde(rename = "InDoubt")]
    MaybeInconsistent(Vec<ZkPath>),
}

impl Applied {
    /// Returns the position, if the replica's tree is exactly the primary's tree at that position.
    pub(super) fn exact_position(&self) -> Option<Position> {
        let is_whole = self.is_complete() && self.integrity == Integrity::AtCut;
        self.position.filter(|at| (self.term, self.newest) <= *at && is_whole)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.position.is_some() && self.skipped.is_empty() && self.low_counters.is_empty()
    }
}

/// A heartbeat: the state of the primary at the start of one replication round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Beat {
    /// Random; `None` before the first round of a term.
    pub(super) id: Option<u32>,
    pub(super) zxid: i64,
    /// The Unix time on the primary, in milliseconds.
    pub(super) time: i64,
    /// The version of the node `writes`.
    pub(super) writes: i32,
}

impl Beat {
    /// The time since the round, by the clock of this host.
    pub(super) fn age(&self) -> Duration {
        age(self.time)
    }
}

/// Returns the time since the Unix timestamp `millis`, by the clock of this host.
pub(super) fn age(millis: i64) -> Duration {
    wall_clock().saturating_sub(Duration::from_millis(millis.unsigned_abs()))
}

/// The last replication rounds of a replica, stored on the primary.
///
/// If the replica's `Applied` names none of them, one of the two ensembles was restored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    /// The last complete round.
    pub(super) finished: Beat,
    /// The ids of the one or two rounds that were started since.
    pub(super) started: Vec<u32>,
}

impl Heartbeat {
    /// Whether a replica whose last complete round is `beat` has the history of this primary.
    pub(super) fn knows(&self, beat: &Beat) -> bool {
        beat.id.is_none_or(|id| Some(id) == self.finished.id || self.started.contains(&id))
    }
}

/// The metadata of one ensemble, and the session in which it was read.
#[derive(Clone, Debug)]
pub(super) struct MemberState {
    pub(super) index: usize,
    pub(super) session: Session,
    pub(super) identity: MemberIdentity,
    /// The version of the identity.
    pub(super) version: Version,
    /// The replication progress. On a primary, this is the state in which it was promoted.
    pub(super) applied: Applied,
    pub(super) applied_stat: Stat,
    /// The stat of the node `writes`.
    pub(super) writes: Stat,
}

impl MemberState {
    pub(super) fn is_primary(&self) -> bool {
        self.identity.member == self.identity.primary
    }

    /// Returns the progress of the ensemble. The position of a primary is its last write.
    pub(super) fn state(&self) -> Applied {
        let term = self.identity.term;
        let mut state = if self.is_primary() {
            Applied { position: Some((term, self.writes.mzxid)), term, ..Applied::default() }
        } else {
            self.applied.clone()
        };
        if self.identity.needs_scan {
            state.skipped = vec![self.identity.definition.root.clone()];
        }
        state
    }
}

/// Returns `paths` for a message.
pub(super) fn list(paths: &[ZkPath]) -> String {
    paths.iter().map(ZkPath::as_str).collect::<Vec<_>>().join(", ")
}

pub(super) fn random() -> u32 {
    uuid::Uuid::new_v4().as_fields().0
}

pub(super) fn json(value: &impl Serialize) -> Vec<u8> {
    // Cannot fail for the types of this file.
    serde_json::to_vec(value).unwrap_or_default()
}

pub(super) fn parse<T: DeserializeOwned>(path: &ZkPath, data: &[u8]) -> Result<T> {
    serde_json::from_slice(data).map_err(|err| {
        let why = format!(
            "{path} is damaged ({err}); delete that subtree, then see the replication status"
        );
        Error::new("get", path, ErrorKind::WrongEnsemble).with_detail(why)
    })
}

/// Returns `path` as a part of a node name. It contains no dot.
pub(super) fn encode_path(path: &ZkPath) -> String {
    URL_SAFE_NO_PAD.encode(path.as_str())
}

pub(super) fn decode_path(text: &str) -> Option<ZkPath> {
    ZkPath::new(String::from_utf8(URL_SAFE_NO_PAD.decode(text).ok()?).ok()?).ok()
}

impl GlobalOptions {
    pub(super) fn undo(&self) -> ZkPath {
        self.home.child("undo")
    }

    pub(super) fn applied(&self) -> ZkPath {
        self.home.child("applied")
    }

    pub(super) fn writes(&self) -> ZkPath {
        self.home.child("writes")
    }

    pub(super) fn heartbeat(&self, member: &str) -> ZkPath {
        self.home.child(&format!("heartbeat-{member}"))
    }

    pub(super) fn replicator(&self, member: &str) -> ZkPath {
        self.home.child(&format!("replicator-{member}"))
    }

    pub(super) fn follower(&self, session: i64) -> ZkPath {
        self.home.child(&format!("{FOLLOWER_PREFIX}{session:x}"))
    }

    pub(super) fn holders(&self, term: Term) -> ZkPath {
        self.home.child(&format!("{HOLDERS_PREFIX}{}-{}", term.epoch, term.id))
    }

    pub(super) fn note(&self, path: &ZkPath) -> ZkPath {
        self.home.child(&format!("note-{}", encode_path(path)))
    }

    /// Returns the path that `note` names.
    pub(super) fn path_of_note(&self, note: &ZkPath) -> Option<ZkPath> {
        decode_path(note.name().strip_prefix("note-").filter(|_| note.is_in(&self.home))?)
    }

    /// Returns the replicated nodes at and below `root`.
    pub(super) fn scope(&self, root: &ZkPath) -> Scope {
        let reserved = Scope::reserved(&ZkPath::root()).into_iter();
        let reserved = reserved.filter(|path| self.is_reserved(path));
        let excluded = reserved.chain([self.home.clone()]).chain(self.excluded.iter().cloned());
        Scope { roots: vec![root.clone()], excluded: excluded.collect() }
    }

    pub(super) fn is_replicated(&self, path: &ZkPath) -> bool {
        path.is_in(&self.top)
            && !path.is_in(&self.home)
            && !self.is_reserved(path)
            && !self.excluded.iter().any(|excluded| path.is_in(excluded))
    }

    pub(super) fn definition(&self) -> Definition {
        let is_near_zookeeper = self.top.components().next().is_none_or(|it| it == "zookeeper");
        Definition {
            root: self.top.clone(),
            excluded: Scope::new(self.excluded.iter().cloned()).roots,
            includes_zookeeper: self.has_chroots && is_near_zookeeper,
        }
    }

    /// Whether `op` stores an application's data in a `/zookeeper` that is not replicated. Quotas belong there.
    pub(super) fn would_be_lost(&self, op: &MultiOp) -> bool {
        let mut names = op.path().components();
        matches!(op, MultiOp::Create { .. } | MultiOp::Set { .. })
            && !self.has_chroots
            && names.next() == Some("zookeeper")
            && names.next() != Some("quota")
    }

    fn is_reserved(&self, path: &ZkPath) -> bool {
        let name = path.components().next();
        name == Some("zkcells") || (name == Some("zookeeper") && !self.has_chroots)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition(root: &str, excluded: &[&str]) -> Definition {
        let path = |text: &&str| ZkPath::new(text).unwrap();
        let options = GlobalOptions::default().with_top(path(&root));
        options.with_excluded(excluded.iter().map(path)).definition()
    }

    #[test]
    fn the_order_and_nesting_of_exclusions_do_not_matter() {
        assert_eq!(definition("/", &["/b", "/a/x", "/a"]), definition("/", &["/a", "/b"]));
    }

    #[test]
    fn a_wider_root_or_a_dropped_exclusion_exceeds_a_definition() {
        let old = definition("/a", &["/a/locks"]);
        for (root, excluded, exceeds) in [
            ("/a", &["/a/locks", "/a/more"][..], false),
            ("/a/b", &[], false),
            ("/a", &["/a/locks/one"], true),
            ("/a/locks/one", &[], true),
            ("/", &["/a/locks"], true),
        ] {
            assert_eq!(definition(root, excluded).exceeds(&old), exceeds, "{root} {excluded:?}");
        }
    }
}
