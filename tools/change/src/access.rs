//! The first of the [rules](crate::rules): nobody but the [caller](crate::caller) gains access, unless the command
//! states an ACL.
//!
//! The final ACL of each node is compared with a *limit*:
//!
//! | the node | its limit | what no other client may gain |
//! |---|---|---|
//! | exists | its old ACL | any permission |
//! | gets copied data | the ACL of the source | `READ` |
//! | is new | the ACL of its parent | `READ` or `WRITE`, unless the source's parent denies that, too |
//!
//! Each entry is judged by itself, because a client cannot relate an address to a user. `etc/docs/changes.md` lists
//! the exceptions.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use futures::future::try_join_all;
use zkcells::{Acl, Conn, Error, ErrorKind, Perms, Result, ZkPath};

use crate::caller::Caller;
use crate::new_acls::{NewAcls, is_missing, read_parent_acls};
use crate::openness::{granted, reachable};
use crate::origins::{Origins, SourceParent};
use crate::rollout::{Edit, Edits, Plan, key_of};

/// What a change would open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Opened {
    /// A node that exists.
    ExistingNode,
    /// The data of a protected source.
    CopiedData,
    /// A new node with the ACL of its source.
    NewCopy,
    /// A new node with the default ACL of its cell.
    NewNode,
}

/// A node to which another client would gain access.
#[derive(Clone, Debug)]
pub struct Exposure {
    /// The node.
    pub path: ZkPath,
    /// Which limit its ACL exceeds.
    pub opened: Opened,
    /// The client, and the permissions that it gains.
    gain: Acl,
}

impl Exposure {
    /// Returns the refusal, which ends with `advice`.
    pub fn error(&self, advice: &str) -> Error {
        let client = match &*self.gain.scheme {
            "world" => "anyone".into(),
            "digest" => format!("digest:{}", self.gain.id.split(':').next().unwrap_or_default()),
            scheme => format!("{scheme}:{}", self.gain.id),
        };
        let perms = reachable(self.gain.perms);
        let verbs = match [Perms::READ, Perms::WRITE].map(|it| perms.has(it)) {
            [true, true] => "read and overwrite",
            [true, false] => "read",
            [false, true] => "overwrite",
            [false, false] => "create or delete nodes below",
        };
        let why = match self.opened {
            Opened::ExistingNode => {
                format!("it is protected, and {client} could {verbs} it afterwards")
            }
            Opened::CopiedData => {
                format!("{client} could read this copy, although its source denies that")
            }
            Opened::NewCopy => {
                format!("{client} could {verbs} this new node, although its parent denies that")
            }
            Opened::NewNode if !is_unauthenticated(&self.gain) => format!(
                "with the \"acl\" of its cell, {client} could {verbs} a new node here, although its parent denies that; \
                 auth also stands for the cell's user, so name only yourself, with digest:USER:HASH:PERMISSIONS"
            ),
            Opened::NewNode => format!(
                "with the \"acl\" of its cell, {client} could {verbs} a new node here, although its parent denies that"
            ),
        };
        let detail = format!("{why}; nothing was changed; {advice}");
        Error::new("", &self.path, ErrorKind::Cancelled).with_detail(detail)
    }
}

/// The result of the rule for a plan.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    /// The first node that breaks the rule.
    pub(crate) exposure: Option<Exposure>,
    /// Whether only the [`Origins`] excuse some ACL. A saved plan lacks them, so it cannot be judged again.
    pub(crate) needs_origins: bool,
    /// The existing nodes whose ACLs were limits for new children.
    pub(crate) parents: Vec<ZkPath>,
}

/// One comparison of an ACL with its limit. Most nodes of a plan share theirs.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Case {
    opened: Opened,
    acl: Arc<[Acl]>,
    limit: Arc<[Acl]>,
    source_parent: SourceParent,
}

/// Distinct cases, each with its first node.
#[derive(Default)]
struct Cases {
    list: Vec<(Case, ZkPath)>,
    known: HashSet<Case>,
}

impl Cases {
    fn add(&mut self, case: Case, path: &ZkPath) {
        let is_repeat = self.list.last().is_some_and(|(last, _)| *last == case);
        if case.acl != case.limit && !is_repeat && self.known.insert(case.clone()) {
            self.list.push((case, path.clone()));
        }
    }
}

/// The rule for one plan.
pub(crate) struct Judge<'a> {
    pub(crate) conn: &'a dyn Conn,
    pub(crate) rule: &'a NewAcls,
    pub(crate) origins: &'a Origins,
    /// Whether the copies lose their ACLs, so that the target's users take the place of the source's.
    pub(crate) drops_acls: bool,
}

impl Judge<'_> {
    pub(crate) async fn plan(&self, plan: &Plan) -> Result<Verdict> {
        let cells: Vec<_> = plan.cells().iter().map(|cell| self.cell(&cell.edits)).collect();
        let mut all = Verdict::default();
        for cell in try_join_all(cells).await? {
            all.exposure = all.exposure.or(cell.exposure);
            all.needs_origins |= cell.needs_origins;
            all.parents.extend(cell.parents);
        }
        Ok(all)
    }

    async fn cell(&self, edits: &Edits) -> Result<Verdict> {
        let Survey { mut cases, below_existing, .. } = self.survey(edits)?;
        let is_unread = |parent: &&ZkPath| !self.rule.known.contains_key(*parent);
        let unread: BTreeSet<_> = below_existing.keys().filter(is_unread).cloned().collect();
        let read = read_parent_acls(self.conn, unread).await;
        let mut verdict = Verdict::default();
        for (parent, children) in below_existing {
            let limit: Arc<[Acl]> = match read.get(&parent).or(self.rule.known.get(&parent)) {
                Some(Ok(acl)) => acl.as_slice().into(),
                // The create will fail.
                Some(Err(err)) if is_missing(err) => continue,
                Some(Err(err)) if err.kind() != ErrorKind::NoAuth => return Err(err.clone()),
                _ => Arc::default(),
            };
            for (case, path) in children.list {
                cases.add(Case { limit: limit.clone(), ..case }, &path);
            }
            verdict.parents.push(parent);
        }
        let Some((_, first)) = cases.list.first() else { return Ok(verdict) };
        let mut caller =
            Caller::new(self.rule, self.conn, &first.parent().unwrap_or_else(ZkPath::root));
        for (case, path) in &cases.list {
            for gain in gains(case, self.drops_acls, &mut caller).await? {
                match self.unexcused(case, gain) {
                    Some(gain) => {
                        verdict.exposure =
                            Some(Exposure { path: path.clone(), opened: case.opened, gain });
                        return Ok(verdict);
                    }
                    None => verdict.needs_origins = true,
                }
            }
        }
        Ok(verdict)
    }

    /// Returns the part of `gain` that the origins do not excuse.
    fn unexcused(&self, case: &Case, gain: Acl) -> Option<Acl> {
        if self.origins.states_acls && matches!(case.opened, Opened::ExistingNode | Opened::NewCopy)
        {
            return None;
        }
        // Nothing else compares the cell's user with the source, so the source's parent is no excuse.
        if self.drops_acls && !is_unauthenticated(&gain) {
            return Some(gain);
        }
        let perms = match &case.source_parent {
            SourceParent::Open => gain.perms,
            SourceParent::Protected(acl) => gain.perms & reachable(granted(acl, &gain)),
            SourceParent::Unreadable if gain.scheme != "world" => gain.perms,
            SourceParent::Unsaved if is_unauthenticated(&gain) => gain.perms,
            SourceParent::Unreadable | SourceParent::Unsaved | SourceParent::Same => Perms::NONE,
        };
        (perms != Perms::NONE).then(|| Acl::new(perms, gain.scheme, gain.id))
    }

    fn survey(&self, edits: &Edits) -> Result<Survey> {
        let mut survey = Survey::default();
        // Earlier ACLs only last while the plan is written.
        for edit in edits.without_creates() {
            if let Edit::SetAcl { before, acl } = edit? {
                let acl = survey.shared(&acl);
                survey.planned.insert(key_of(&before.path), acl);
            }
        }
        let mut default = None;
        for edit in edits.iter() {
            let edit = edit?;
            let path = edit.path();
            let last = survey.planned.get(&key_of(path)).cloned();
            let acl = match (&edit, edit.new_acl()) {
                (Edit::SetAcl { before, .. }, _) if !edit.is_later_acl() => {
                    let limit = before.acl.as_slice().into();
                    survey.add(Opened::ExistingNode, last.unwrap_or_default(), limit, path);
                    continue;
                }
                (Edit::Set { before, .. }, _) => last.unwrap_or_else(|| survey.shared(&before.acl)),
                (_, Some(first)) => {
                    let own = last.unwrap_or_else(|| survey.shared(first));
                    let default =
                        default.get_or_insert_with(|| self.rule.configured(path).map(Arc::from));
                    self.add_new_node(&mut survey, path, own, default.as_ref())
                }
                _ => continue,
            };
            if let Some(source) = self.origins.source_of(path) {
                survey.add(Opened::CopiedData, acl, source.clone(), path);
            }
        }
        Ok(survey)
    }

    /// Adds the new node `path`, and returns its ACL: its `own`, or else the `default` of its cell.
    fn add_new_node(
        &self,
        survey: &mut Survey,
        path: &ZkPath,
        own: Arc<[Acl]>,
        default: Option<&Arc<[Acl]>>,
    ) -> Arc<[Acl]> {
        let (acl, opened) = match default {
            _ if !own.is_empty() => (own, Some(Opened::NewCopy)),
            Some(default) => (default.clone(), Some(Opened::NewNode)),
            // `NewAcls` leaves a node open only below a parent that allows that.
            None => (survey.open.clone(), None),
        };
        survey.planned.insert(key_of(path), acl.clone());
        let parent = path.parent().filter(|parent| self.rule.is_in_cell(parent));
        let Some((opened, parent)) = opened.zip(parent) else { return acl };
        let limit = survey.planned.get(&key_of(&parent)).cloned();
        if limit.as_ref() == Some(&acl) {
            return acl;
        }
        let cases = match limit {
            Some(_) => &mut survey.cases,
            None => survey.below_existing.entry(parent).or_default(),
        };
        let source_parent = self.origins.parent_of(path);
        cases.add(
            Case { opened, acl: acl.clone(), limit: limit.unwrap_or_default(), source_parent },
            path,
        );
        acl
    }
}

/// The comparisons that the edits of one cell need.
struct Survey {
    cases: Cases,
    /// The cases whose limits have yet to be read, by their parents.
    below_existing: BTreeMap<ZkPath, Cases>,
    /// The final ACL of each node that is new or gets another ACL, by the [`key_of`] its path.
    planned: HashMap<u64, Arc<[Acl]>>,
    open: Arc<[Acl]>,
    /// The result of the last call of `shared`.
    last: Arc<[Acl]>,
}

impl Default for Survey {
    fn default() -> Self {
        Survey {
            cases: Cases::default(),
            below_existing: BTreeMap::new(),
            planned: HashMap::new(),
            open: Acl::open().into(),
            last: Arc::default(),
        }
    }
}

impl Survey {
    /// Returns `acl` without another copy, if the previous node has it, too.
    fn shared(&mut self, acl: &[Acl]) -> Arc<[Acl]> {
        if *self.last != *acl {
            self.last = acl.into();
        }
        self.last.clone()
    }

    fn add(&mut self, opened: Opened, acl: Arc<[Acl]>, limit: Arc<[Acl]>, path: &ZkPath) {
        self.cases.add(Case { opened, acl, limit, source_parent: SourceParent::Open }, path);
    }
}

/// Returns the entries of `case` that give another client than the caller more than the limit, each with its gain.
async fn gains(case: &Case, drops_acls: bool, caller: &mut Caller<'_>) -> Result<Vec<Acl>> {
    // Whoever configures a cell means its named users to have access.
    let counts = |entry: &&Acl| {
        is_unauthenticated(entry)
            || if case.opened == Opened::NewNode { entry.scheme == "auth" } else { !drops_acls }
    };
    let counted = case.acl.iter().filter(counts);
    let exceeding: Vec<_> =
        counted.filter(|it| excess(case.opened, it, &case.limit) != Perms::NONE).cloned().collect();
    if exceeding.is_empty()
        || (case.opened == Opened::NewNode
            && is_shared(&case.limit)
            && caller.is_anonymous().await?)
    {
        return Ok(Vec::new());
    }
    let limit = caller.resolve(&case.limit).await?;
    let mut gains = Vec::new();
    for entry in caller.resolve(&exceeding).await? {
        let perms = excess(case.opened, &entry, &limit);
        if perms != Perms::NONE && !caller.owns(&entry).await? {
            gains.push(Acl::new(perms, entry.scheme, entry.id));
        }
    }
    Ok(gains)
}

/// Returns the permissions that count for `opened`, and that `entry` gives beyond `limit`.
fn excess(opened: Opened, entry: &Acl, limit: &[Acl]) -> Perms {
    let allowed = granted(limit, entry);
    let (given, allowed) = match opened {
        Opened::ExistingNode => (entry.perms, allowed),
        Opened::CopiedData => (reachable(entry.perms) & Perms::READ, reachable(allowed)),
        Opened::NewCopy | Opened::NewNode => {
            (reachable(entry.perms) & (Perms::READ | Perms::WRITE), reachable(allowed))
        }
    };
    given & Perms::from_bits(!allowed.bits())
}

fn is_unauthenticated(entry: &Acl) -> bool {
    matches!(&*entry.scheme, "world" | "ip")
}

/// Whether a node with `acl` lets anyone read it and create children, so that it protects at most its own data.
pub(crate) fn is_shared(acl: &[Acl]) -> bool {
    granted(acl, &Acl::world(Perms::NONE)).has(Perms::READ | Perms::CREATE)
}

/// Judges the nodes that a recipe creates below `dir` with the cell's `default` ACL. `parent` is the nearest existing ACL.
pub(crate) async fn judge_default(
    caller: &mut Caller<'_>,
    dir: &ZkPath,
    default: &[Acl],
    parent: &[Acl],
) -> Result<Option<Exposure>> {
    let opened = Opened::NewNode;
    let case = Case {
        opened,
        acl: default.into(),
        limit: parent.into(),
        source_parent: SourceParent::Open,
    };
    let gain = gains(&case, false, caller).await?.into_iter().next();
    Ok(gain.map(|gain| Exposure { path: dir.clone(), opened, gain }))
}
