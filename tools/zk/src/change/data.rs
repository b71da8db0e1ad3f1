//! Plans changes to the data of nodes, for `zk set`, `patch`, `edit`, `cp`, `unzip` and `dns set`.
//!
//! [`update`] computes the new data from the old data, while a [`Put`] overwrites it. A write is normally conditional
//! on the version that was read. A *blind* write is not, and cannot be undone. It is used for nodes that are
//! unreadable, or that other clients keep changing.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use zkcells::tree::Entry;
use zkcells::wildcard::Pattern;
use zkcells::{Acl, CreateOptions, Error, ErrorKind, MultiOp, Version, ZkPath, null};
use zkcells_change::plans::below_cell;
use zkcells_change::rollout::Edit;

use super::targets::{Matches, cell_of};
use super::{Found, JsonArgs, Parents, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::target::unmatched_names;
use crate::term::describe::counted;
use crate::term::names::display_name;
use crate::term::output::print_message;

/// How many bytes of puts are collected before their nodes are read.
const MAX_UNPLANNED_BYTES: usize = 32 << 20;
/// How many of the missing matches of a wildcard are named.
const MAX_MISSING_NODES: usize = 10;

/// Returns the new data for a node.
pub(crate) type Compute<'a> = &'a (dyn Fn(&Entry) -> Result<Bytes, Error> + Sync);

/// Gives each existing node of `matches` the data that `compute` returns. Returns whether that has succeeded.
pub(crate) async fn update(
    context: &mut Context,
    mut planner: Planner<'_>,
    matches: Matches,
    json: JsonArgs,
    compute: Compute<'_>,
) -> Result<bool, Stop> {
    let (named, pattern) = (matches.named.clone(), matches.pattern.clone());
    let paths = planner.paths_of(matches);
    // After a conflict with another writer, the nodes are read again and `compute` sees their new data.
    while planner.needs_attempt() {
        let mut missing = Vec::new();
        let mut edit_of = |_, path: &ZkPath, found| match found {
            Found::Node(before) => {
                let data = compute(&before)?;
                let edit = (data != before.data).then_some(Edit::Set { before, data });
                json.check(edit.as_slice()).map(|()| edit)
            }
            Found::Missing if !named.contains(path) => {
                missing.push(path.clone());
                Ok(None)
            }
            Found::Missing => Err(Error::new("", path, ErrorKind::NoNode)),
            Found::Unreadable(err) => Err(err),
        };
        planner.add_nodes(&paths, Parents::Irrelevant, &mut edit_of).await;
        report_missing(&planner, &missing, paths.len())?;
        require_names(&mut planner, pattern.as_ref(), &paths, &missing);
        planner.check_repeat(context, compute)?;
        planner.execute(context).await?;
    }
    Ok(planner.applied().is_some())
}

/// Names the matches that are `missing`. Fails if all of the `total` are.
fn report_missing(planner: &Planner<'_>, missing: &[ZkPath], total: usize) -> Result<(), Error> {
    if !missing.is_empty() && missing.len() == total && !planner.has_failures() {
        return Err(Error::from(ErrorKind::NoNode).with_detail("nothing matches"));
    }
    let mut cells_by_node: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for path in missing {
        let cell = cell_of(path.as_str());
        cells_by_node.entry(below_cell(path, cell)).or_default().push(cell);
    }
    for (node, cells) in cells_by_node.iter().take(MAX_MISSING_NODES) {
        let place =
            if cells == &[""] { String::new() } else { format!(" in {}", cells.join(", ")) };
        print_message(format!("{}: the node is missing{place}", display_name(node)));
    }
    if cells_by_node.len() > MAX_MISSING_NODES {
        print_message(format!(
            "and {}",
            counted(cells_by_node.len() - MAX_MISSING_NODES, "more node")
        ));
    }
    Ok(())
}

/// Fails the change if all `paths` with one of the names of `pattern` are `missing`.
fn require_names(
    planner: &mut Planner<'_>,
    pattern: Option<&Pattern>,
    paths: &[ZkPath],
    missing: &[ZkPath],
) {
    // A part that has failed may have the name.
    let Some(pattern) = pattern.filter(|_| !planner.has_failures()) else { return };
    let missing: HashSet<_> = missing.iter().collect();
    let found: Vec<_> = paths.iter().filter(|path| !missing.contains(path)).cloned().collect();
    for (_, err) in unmatched_names(pattern, &found, std::iter::empty()) {
        planner.fail(err);
    }
}

/// The data that a node is to have, whatever it has now.
pub(crate) struct Put {
    pub(crate) path: ZkPath,
    pub(crate) data: Bytes,
    /// The ACL if the node is new. Empty for the default ACL.
    pub(crate) acl: Vec<Acl>,
    /// The `czxid` and `aversion` of the existing node when the caller checked that its ACL is at least as strict as
    /// `acl`. `None` if the node was missing, or if `acl` is empty.
    pub(crate) checked: Option<(i64, i32)>,
    /// Whether the source is an open node, so that a new copy inherits no ACL.
    pub(crate) stays_open: bool,
    /// Whether only a wildcard has led to the node.
    pub(crate) is_match: bool,
    /// Whether the data was read from standard input or a file, which a failed command leaves empty.
    pub(crate) is_input: bool,
}

/// Fails if the empty input of a command would erase the data of the node `path`, which is `found`.
pub(crate) fn check_input(path: &ZkPath, found: &Found, input: &[u8]) -> Result<(), Error> {
    let has_data = match found {
        Found::Node(node) => !node.data.is_empty(),
        Found::Unreadable(_) => true,
        Found::Missing => false,
    };
    if !has_data || !input.is_empty() {
        return Ok(());
    }
    let why = "the input is empty, perhaps after a failed command, so nothing was changed; \
               to erase the data, use zk set PATH ''";
    Err(Error::new("", path, ErrorKind::BadData).with_detail(why))
}

impl Put {
    pub(crate) fn new(path: ZkPath, data: Bytes) -> Self {
        Put {
            path,
            data,
            acl: Vec::new(),
            checked: None,
            stays_open: false,
            is_match: false,
            is_input: false,
        }
    }

    /// Fails if the data is protected, and `found` is not the node whose ACL was checked.
    fn check_protection(&self, found: &Found) -> Result<(), Error> {
        let is_checked = match found {
            Found::Node(node) => self.checked == Some((node.stat.czxid, node.stat.aversion)),
            Found::Unreadable(_) => self.checked.is_some(),
            Found::Missing => self.checked.is_none(),
        };
        if is_checked || self.acl.is_empty() {
            return Ok(());
        }
        let why = "another client has just replaced it or its ACL; try again";
        Err(Error::new("", &self.path, ErrorKind::BadVersion).with_detail(why))
    }
}

/// What becomes of a [`Put`] to a missing node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfMissing {
    /// It is created, with its parents.
    Create,
    /// It fails, unless only a wildcard has led to it.
    Fail,
}

/// How each [`Put`] of a change is written.
#[derive(Clone, Copy)]
pub(crate) struct PutRules {
    pub(crate) if_missing: IfMissing,
    /// The version that existing nodes must have.
    pub(crate) version: Version,
    /// Whether a node that has the data is written all the same, which fires its watches.
    pub(crate) writes_equal: bool,
    pub(crate) json: JsonArgs,
}

impl PutRules {
    /// Returns the rules that create or overwrite each node, unless it has the data.
    pub(crate) fn new(json: JsonArgs) -> Self {
        PutRules { if_missing: IfMissing::Create, version: Version::Any, writes_equal: false, json }
    }

    /// Returns the edit that `put` makes of the node `before`.
    fn replace(self, put: &Put, before: Entry) -> Result<Option<Edit>, Error> {
        let found = before.stat.version;
        if let Version::Exact(expected) = self.version
            && expected != found
        {
            let err = Error::new("", &put.path, ErrorKind::BadVersion);
            return Err(err.with_detail(format!("expected version {expected}, found {found}")));
        }
        let is_needed = self.writes_equal || !null::is_same(&before.data, &put.data);
        let edit = is_needed.then(|| Edit::Set { before, data: put.data.clone() });
        self.json.check(edit.as_slice()).map(|()| edit)
    }

    fn blind(self, put: &Put) -> Edit {
        Edit::Blind(MultiOp::set(put.path.clone(), put.data.clone(), self.version))
    }
}

/// Whether a put to an existing node is conditional on the version that was read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    Conditional,
    Blind,
}

/// The puts of one change. Only the last few are kept in memory; the others are planned at once.
pub(crate) struct Puts<'a> {
    pub(crate) planner: Planner<'a>,
    rules: PutRules,
    unplanned: Vec<Put>,
    unplanned_bytes: usize,
    /// The number of puts that were planned early, and dropped to save memory.
    planned: usize,
    /// The wildcard matches that are skipped because their nodes are missing.
    missing: Vec<ZkPath>,
    /// The pattern of the puts, and all paths that it stands for.
    matched: (Option<Pattern>, Vec<ZkPath>),
}

impl<'a> Puts<'a> {
    pub(crate) fn new(planner: Planner<'a>, rules: PutRules) -> Self {
        Puts {
            planner,
            rules,
            unplanned: Vec::new(),
            unplanned_bytes: 0,
            planned: 0,
            missing: Vec::new(),
            matched: (None, Vec::new()),
        }
    }

    /// Adds `put`. Parents must come before their children.
    pub(crate) async fn add(&mut self, put: Put) {
        if self.unplanned_bytes > MAX_UNPLANNED_BYTES {
            self.plan(WriteMode::Conditional).await;
            self.planned += std::mem::take(&mut self.unplanned).len();
            self.unplanned_bytes = 0;
        }
        self.unplanned_bytes += size_of::<Put>() + put.data.len();
        self.unplanned.push(put);
    }

    /// Writes all puts. Other writers cannot make the change of a single node fail, unless the rules have a version.
    pub(crate) async fn write(mut self, context: &mut Context) -> Result<(), Stop> {
        let total = self.planned + self.unplanned.len();
        while self.planner.needs_attempt() {
            let is_blind = total == 1 && self.planner.is_busy();
            if is_blind {
                self.planner.note_blind_write();
            }
            self.plan(if is_blind { WriteMode::Blind } else { WriteMode::Conditional }).await;
            let (missing, (pattern, paths)) = (std::mem::take(&mut self.missing), &self.matched);
            report_missing(&self.planner, &missing, total)?;
            require_names(&mut self.planner, pattern.as_ref(), paths, &missing);
            if self.planned > 0 {
                // The first puts were dropped, so the change cannot be planned again after a conflict.
                return self.planner.run(context).await.map(drop);
            }
            self.planner.execute(context).await?;
        }
        Ok(())
    }

    async fn plan(&mut self, mode: WriteMode) {
        let Puts { planner, rules, unplanned, missing, .. } = self;
        let mut edit_of = |position: usize, path: &ZkPath, found| {
            let Some(put) = unplanned.get(position) else { return Ok(None) };
            put.check_protection(&found)?;
            if put.is_input {
                check_input(path, &found, &put.data)?;
            }
            match (found, rules.if_missing) {
                (Found::Node(before), _) => Ok(rules
                    .replace(put, before)?
                    .map(|edit| if mode == WriteMode::Blind { rules.blind(put) } else { edit })),
                (Found::Unreadable(_), _) => Ok(Some(rules.blind(put))),
                (Found::Missing, IfMissing::Create) => {
                    let acl = if put.stays_open { Acl::open() } else { put.acl.clone() };
                    let options = CreateOptions::default().with_acl(acl);
                    Ok(Some(Edit::create(path.clone(), put.data.clone(), options)))
                }
                (Found::Missing, IfMissing::Fail) if put.is_match => {
                    missing.push(path.clone());
                    Ok(None)
                }
                (Found::Missing, IfMissing::Fail) => {
                    Err(Error::new("", path, ErrorKind::NoNode).with_detail("add -c to create it"))
                }
            }
        };
        let paths: Vec<_> = unplanned.iter().map(|put| put.path.clone()).collect();
        let creates = rules.if_missing == IfMissing::Create;
        let parents = if creates { Parents::Created } else { Parents::Irrelevant };
        planner.add_nodes(&paths, parents, &mut edit_of).await;
    }
}

/// The data of an argument.
pub(crate) enum Value {
    Typed(Bytes),
    /// It was read from standard input.
    Input(Bytes),
}

/// Writes `data` to all `matches`. A plain path is written even if it has that data.
pub(crate) async fn put_to_matches(
    context: &mut Context,
    mut planner: Planner<'_>,
    matches: Matches,
    data: Value,
    mut rules: PutRules,
) -> Result<(), Stop> {
    rules.writes_equal = !matches.is_pattern;
    let is_input = matches!(data, Value::Input(_));
    let (Value::Typed(data) | Value::Input(data)) = data;
    let (named, pattern) = (matches.named.clone(), matches.pattern.clone());
    let paths = planner.paths_of(matches);
    let mut puts = Puts { matched: (pattern, paths.clone()), ..Puts::new(planner, rules) };
    for path in paths {
        let is_match = !named.contains(&path);
        puts.add(Put { is_match, is_input, ..Put::new(path, data.clone()) }).await;
    }
    puts.write(context).await
}
