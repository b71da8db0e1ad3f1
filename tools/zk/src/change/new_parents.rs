//! Adds the creates of missing parents to a plan, ahead of their children.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use zkcells::{Acl, Conn, Error, ErrorKind, ZkPath};
use zkcells_change::new_acls::{AnonymousPerms, NewAcls};
use zkcells_change::rollout::{Edit, Plan};

use crate::term::names::with_parent_hint;

/// The missing ancestors of the nodes of one change.
pub(super) struct NewParents {
    rule: Parents,
    /// Those that the plan does not create by name, each with the ACL of the last node for which it was added.
    missing: HashMap<ZkPath, Option<Arc<[Acl]>>>,
    /// The creates of those that the change names.
    named: HashMap<ZkPath, Edit>,
    new_acls: Option<NewAcls>,
    /// What is above each highest missing node, once a copy has needed it.
    above: HashMap<ZkPath, AnonymousPerms>,
}

impl NewParents {
    pub(super) fn new(missing: BTreeSet<ZkPath>, rule: Parents, new_acls: Option<NewAcls>) -> Self {
        let missing = missing.into_iter().map(|path| (path, None)).collect();
        NewParents { rule, missing, named: HashMap::new(), new_acls, above: HashMap::new() }
    }

    /// Uses those of `creates` that are parents, so that they get their own data.
    pub(super) fn name(&mut self, creates: &[Edit]) {
        let named = creates.iter().filter(|edit| self.missing.contains_key(edit.path()));
        self.named = named.map(|edit| (edit.path().clone(), edit.clone())).collect();
    }

    /// Adds `create` to `plan`, after the creates of its missing ancestors.
    pub(super) async fn add(
        &mut self,
        conn: &dyn Conn,
        plan: &mut Plan,
        create: Edit,
    ) -> Result<(), Error> {
        let path = create.path().clone();
        let acl = if let Edit::Create(node) = &create { &node.acl[..] } else { &[] };
        let acl: Arc<[Acl]> = self.model(conn, &path, acl).await?.into();
        // A parent is added again for another ACL, so that the plan refuses a conflict.
        let is_needed =
            |it: &ZkPath| self.missing.get(it).is_some_and(|last| last.as_ref() != Some(&acl));
        let ancestors = std::iter::successors(path.parent(), ZkPath::parent);
        let ancestors: Vec<ZkPath> = ancestors.take_while(is_needed).collect();
        let parent = |ancestor: &ZkPath| match self.named.get(ancestor) {
            Some(named) => Ok(named.clone()),
            None if self.rule == Parents::Created => Edit::create_parent(ancestor.clone(), &acl),
            None => Err(with_parent_hint(Error::new("", &path, ErrorKind::NoNode), &path)),
        };
        // An error names the nearest parent.
        let edits = std::iter::once(Ok(create)).chain(ancestors.iter().map(parent));
        let mut edits = edits.collect::<Result<Vec<_>, _>>()?;
        edits.reverse();
        plan.try_extend(edits)?;
        self.missing.extend(ancestors.into_iter().map(|it| (it, Some(acl.clone()))));
        self.missing.remove(&path);
        Ok(())
    }

    /// Returns the ACL from which the missing parents of a new node with `acl` get theirs.
    async fn model(
        &mut self,
        conn: &dyn Conn,
        path: &ZkPath,
        acl: &[Acl],
    ) -> Result<Vec<Acl>, Error> {
        let ancestors = std::iter::successors(path.parent(), ZkPath::parent);
        let missing = ancestors.take_while(|it| !acl.is_empty() && self.missing.contains_key(it));
        let Some((top, new_acls)) = missing.last().zip(self.new_acls.as_ref()) else {
            return Ok(acl.to_vec());
        };
        let above = match self.above.entry(top) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let above = new_acls.above(conn, unknown.key()).await?;
                unknown.insert(above)
            }
        };
        Ok(above.model(acl).to_vec())
    }
}

/// What becomes of the missing parents of a new node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parents {
    Created,
    Required,
    /// The change creates no node, so parents are not read.
    Irrelevant,
}
