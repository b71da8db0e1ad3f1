//! `Survey`: what the comparison of two trees shows besides its edits.

use std::collections::{HashMap, HashSet};

use zkcells::internal::Position;
use zkcells::tree::Pair;
use zkcells::{Acl, Conn, Error, ErrorKind, ZkPath};
use zkcells_change::caller::Caller;
use zkcells_change::new_acls::NewAcls;
use zkcells_change::openness::is_private;

use super::targets::cell_of;
use crate::term::describe::counted;
use crate::term::names::display_name;
use crate::term::output::print_message;

/// The findings of one comparison. Its paths are in the target.
pub(super) struct Survey {
    /// The roots of the copy. Each cell in it is treated as a root, too.
    roots: HashSet<ZkPath>,
    /// The roots whose sources have a persistent child.
    filled_roots: HashSet<ZkPath>,
    /// The roots below which the target has a persistent child that the source lacks.
    shrinking_roots: Vec<ZkPath>,
    /// Each ACL of a new node in each cell, with the first of these nodes and their number.
    new_acls: HashMap<(String, Vec<Acl>), (ZkPath, usize)>,
}

impl Survey {
    pub(super) fn new(roots: impl IntoIterator<Item = ZkPath>) -> Survey {
        Survey {
            roots: roots.into_iter().collect(),
            filled_roots: HashSet::new(),
            shrinking_roots: Vec::new(),
            new_acls: HashMap::new(),
        }
    }

    pub(super) fn add(&mut self, Pair { path, source, target, .. }: &Pair) {
        let source = source.as_ref().filter(|node| !node.stat.is_ephemeral());
        let target = target.as_ref().filter(|node| !node.stat.is_ephemeral());
        if source.is_some() && Position::of(path).is_cell_root() {
            self.roots.insert(path.clone());
        }
        if let Some(node) =
            source.filter(|node| target.is_none() && is_private(&node.acl) && !node.acl.is_empty())
        {
            let key = (cell_of(path.as_str()).into(), node.acl.clone());
            self.new_acls.entry(key).or_insert_with(|| (path.clone(), 0)).1 += 1;
        }
        let Some(root) = path.parent().filter(|parent| self.roots.contains(parent)) else { return };
        if source.is_some() {
            self.filled_roots.insert(root);
        } else if target.is_some() && self.shrinking_roots.last() != Some(&root) {
            self.shrinking_roots.push(root);
        }
    }

    /// Fails if a root would lose all its children, because its source has none.
    pub(super) fn check_not_emptied(&self) -> Result<(), Error> {
        let Some(root) = self.shrinking_roots.iter().find(|it| !self.filled_roots.contains(*it))
        else {
            return Ok(());
        };
        let why = "the source has no node below this one, perhaps after a wipe; add --allow-empty to delete those nodes";
        Err(Error::new("", root, ErrorKind::BadArguments).with_detail(why))
    }

    /// Warns if the sessions of `conn`, which `rule` describes, could not read some of the new nodes.
    pub(super) async fn warn_of_unreadable(
        &self,
        rule: &NewAcls,
        conn: &dyn Conn,
    ) -> Result<(), Error> {
        let mut callers = HashMap::new();
        let mut unreadable = Vec::new();
        for ((cell, acl), nodes) in &self.new_acls {
            let caller = callers.entry(cell).or_insert_with(|| Caller::new(rule, conn, &nodes.0));
            if !caller.may_read(acl).await? {
                unreadable.push(nodes);
            }
        }
        if let Some((first, _)) = unreadable.iter().min() {
            let nodes = counted(unreadable.iter().map(|(_, count)| count).sum(), "new node");
            let first = display_name(first);
            print_message(format!(
                "you cannot read {nodes} afterwards, such as {first}: the saved ACL does not admit you"
            ));
        }
        Ok(())
    }
}
