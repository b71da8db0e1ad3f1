//! The rule by which `zk backup` and `zk zip` keep the last good archive of a cell that has lost its data.
//!
//! A wiped cell soon has its root again, because one lock creates it. So the file that would be replaced is the evidence.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use zkcells::internal::tree::Scope;
use zkcells::tree::Entry;
use zkcells::wildcard::Pattern;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Stat, ZkPath};

use super::new_file::NewFile;
use crate::change::targets::cell_of;
use crate::context::Context;
use crate::term::names::display_name;
use crate::term::output::print_message;

/// What the saved nodes of one cell show about its history.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct History {
    /// The node that has changed last.
    path: ZkPath,
    /// The zxid of that change.
    zxid: i64,
    /// The earliest and the latest `ctime`.
    created: (i64, i64),
}

/// The history of each cell of an archive.
#[derive(Default)]
pub(crate) struct Histories(BTreeMap<String, History>);

impl Histories {
    pub(crate) fn add(&mut self, Entry { path, stat, .. }: &Entry) {
        let zxid = last_change(stat);
        // The nodes above the cells have no history.
        if zxid == 0 {
            return;
        }
        let cell = cell_of(path.as_str());
        if !self.0.contains_key(cell) {
            self.0
                .insert(cell.into(), History { path: path.clone(), zxid, created: (i64::MAX, 0) });
        }
        let Some(known) = self.0.get_mut(cell) else { return };
        if known.zxid < zxid {
            known.path = path.clone();
            known.zxid = zxid;
        }
        // The root of a cell may survive a wipe, and every ensemble has `/zookeeper` from the start.
        if stat.ctime > 0 && !is_cell_root(path) {
            known.created = (known.created.0.min(stat.ctime), known.created.1.max(stat.ctime));
        }
    }

    pub(crate) fn to_vec(&self) -> Vec<History> {
        self.0.values().cloned().collect()
    }
}

/// What the file that would be replaced says about its cells.
pub(crate) struct LastArchive {
    /// Its roots, or all its nodes.
    pub(crate) paths: Vec<ZkPath>,
    pub(crate) histories: Vec<History>,
    /// When it was written, in milliseconds since 1970. That stands in for the histories in a file without them.
    pub(crate) written: Option<i64>,
}

impl LastArchive {
    /// Returns a time by which all its nodes in `cell` had been created.
    fn created_by(&self, cell: &str) -> Option<i64> {
        let history = self.histories.iter().find(|it| cell_of(it.path.as_str()) == cell);
        history.map(|it| it.created.1).or(self.written).filter(|time| *time > 0)
    }
}

/// What is being saved now.
pub(crate) struct NewArchive<'a> {
    /// `backup` or `archive`.
    pub(crate) noun: &'a str,
    /// The PATH arguments.
    pub(crate) patterns: &'a [Pattern],
    /// Their matches.
    pub(crate) scope: &'a Scope,
    pub(crate) histories: &'a Histories,
}

impl NewArchive<'_> {
    /// Gives `output` its name, unless the exit code shows that it is incomplete, or a cell of `last` was wiped.
    pub(crate) async fn finish(
        &self,
        context: &mut Context,
        output: NewFile,
        last: Option<LastArchive>,
    ) -> Result<(), Error> {
        if let Some(last) = last.filter(|_| context.exit_code() == 0)
            && let Some((path, loss)) = self.find_loss(&*context.conn, &last).await?
        {
            context.count_difference();
            print_message(format!(
                "{}: {loss}, perhaps after a wipe; restore the existing file if you still need to, and then move it away",
                display_name(path)
            ));
        }
        if context.exit_code() == 0 { output.finish() } else { output.finish_partial(self.noun) }
    }

    /// Returns a saved node of a cell that is still selected and has lost its data, and the sign of that.
    async fn find_loss<'a>(
        &self,
        conn: &dyn Conn,
        last: &'a LastArchive,
    ) -> Result<Option<(&'a ZkPath, &'static str)>, Error> {
        let roots: BTreeSet<&ZkPath> = self.scope.roots.iter().collect();
        let is_saved_again = |path: &&ZkPath| lineage(path).any(|it| roots.contains(&it));
        let is_selected = |path: &&ZkPath| {
            lineage(path).any(|it| self.patterns.iter().any(|pattern| pattern.matches(&it)))
        };
        let with_roots: BTreeSet<&str> =
            last.paths.iter().filter(is_saved_again).map(|it| cell_of(it.as_str())).collect();
        let cells: BTreeSet<&str> = roots.iter().map(|it| cell_of(it.as_str())).collect();
        let mut seen = BTreeSet::new();
        for path in last.paths.iter().filter(is_selected) {
            let cell = cell_of(path.as_str());
            // A cell that is no longer configured has no root.
            if !seen.insert(cell) || with_roots.contains(cell) || !has_cell(conn, path).await? {
                continue;
            }
            // New matches in an old directory have only taken the place of the saved ones.
            let is_rotated = match last.created_by(cell).filter(|_| cells.contains(cell)) {
                Some(saved) => has_ancestor_from(conn, path, saved).await?,
                None => false,
            };
            if !is_rotated {
                return Ok(Some((path, "its cell has lost all saved subtrees")));
            }
        }
        let is_in_selected_cell =
            |path: &ZkPath| cells.contains(cell_of(path.as_str())) || is_saved_again(&path);
        let histories = last.histories.iter().filter(|it| is_in_selected_cell(&it.path));
        let checks = histories.clone().map(async |history| {
            let is_lost = !history.is_reached(conn).await? && has_cell(conn, &history.path).await?;
            Ok::<_, Error>(is_lost.then_some(&history.path))
        });
        if let Some(path) = try_join_all(Vec::from_iter(checks)).await?.into_iter().flatten().next()
        {
            return Ok(Some((path, "it has a lower zxid than in the existing file")));
        }
        // A wiped cell may have passed the saved zxid, but it cannot have a node from before the wipe.
        let saved = last
            .paths
            .iter()
            .filter(|it| !is_cell_root(it))
            .chain(histories.map(|it| &it.path))
            .filter(is_saved_again);
        let mut seen = BTreeSet::new();
        for path in saved {
            let cell = cell_of(path.as_str());
            if let Some((now, saved)) = self.histories.0.get(cell).zip(last.created_by(cell))
                && now.created.0 > saved
                && seen.insert(cell)
                && !has_ancestor_from(conn, path, saved).await?
            {
                return Ok(Some((path, "its cell has lost all saved nodes")));
            }
        }
        Ok(None)
    }
}

/// Whether `path` or one of its ancestors below the root of its cell was created by `time`.
async fn has_ancestor_from(conn: &dyn Conn, path: &ZkPath, time: i64) -> Result<bool, Error> {
    for path in lineage(path).take_while(|it| !is_cell_root(it)) {
        match conn.exists(path).await {
            Ok(Some(stat)) if (1..=time).contains(&stat.ctime) => return Ok(true),
            Err(err) if err.kind() != ErrorKind::NoAuth => return Err(err),
            _ => {}
        }
    }
    Ok(false)
}

fn is_cell_root(path: &ZkPath) -> bool {
    path.as_str().strip_prefix("/zk/") == Some(cell_of(path.as_str()))
}

/// Returns `path` and its ancestors.
fn lineage(path: &ZkPath) -> impl Iterator<Item = ZkPath> + use<> {
    std::iter::successors(Some(path.clone()), ZkPath::parent)
}

fn last_change(stat: &Stat) -> i64 {
    stat.mzxid.max(stat.pzxid)
}

async fn has_cell(conn: &dyn Conn, path: &ZkPath) -> Result<bool, Error> {
    let cell = cell_of(path.as_str());
    if cell.is_empty() {
        return Ok(true);
    }
    match conn.exists(format!("/zk/{cell}")).await {
        Err(err) if err.kind() == ErrorKind::UnknownCell => Ok(false),
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(true),
        root => Ok(root?.is_some()),
    }
}

impl History {
    /// Whether the cell shows the last saved change, or a later one. If its node was deleted since, the nearest ancestor
    /// shows that.
    async fn is_reached(&self, conn: &dyn Conn) -> Result<bool, Error> {
        for path in lineage(&self.path) {
            match conn.exists(path).await {
                Ok(Some(stat)) => return Ok(last_change(&stat) >= self.zxid),
                Ok(None) => {}
                Err(err) if matches!(err.kind(), ErrorKind::NoAuth | ErrorKind::UnknownCell) => {
                    break;
                }
                Err(err) => return Err(err),
            }
        }
        Ok(true)
    }
}
