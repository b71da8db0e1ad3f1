//! The safety rules that every change passes, whichever subcommand or page has planned it.
//!
//! 1. **A change never makes data more open than it was**, unless the user has asked for exactly that.
//! 2. **An empty shell variable never widens a change.** It leaves a slash at the end of a path.
//!
//! The rules see only the plan, the trees that it touches, and how the paths were typed.

use std::collections::{BTreeMap, HashMap};

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use zkcells::internal::Namespace;
use zkcells::{Conn, Error, ErrorKind, Perms, Result, ZkPath};

use crate::new_acls::{NewAcls, ParentAcls, is_missing, read_parent_acls};
use crate::openness::public_access;
use crate::rollout::{Edit, Edits, Plan, key_of};

/// Where the ACLs of a plan come from, which decides what they may open to unauthenticated clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclOrigin {
    /// They come from other nodes. They may not open an existing node, or make a new one more open than its parent.
    #[default]
    Copied,
    /// They were in this place before, as in a rename. They may not open an existing node.
    InPlace,
    /// The user has asked for them.
    Requested,
}

/// Why a plan must not be written.
#[derive(Clone, Debug, Default)]
pub struct Objections {
    /// The first node that the plan would open to unauthenticated clients. No confirmation overrides that.
    pub exposure: Option<Error>,
    /// The first subtree that was typed with a final slash. Only a user who has seen the plan overrides that.
    pub final_slash: Option<Error>,
}

impl Objections {
    /// Checks whether the plan may be written, given whether the user sees and confirms it.
    ///
    /// # Errors
    ///
    /// The first objection that remains, which is `Cancelled`.
    pub fn check(&self, is_reviewed: bool) -> Result<()> {
        let final_slash = self.final_slash.as_ref().filter(|_| !is_reviewed);
        final_slash.or(self.exposure.as_ref()).cloned().map_or(Ok(()), Err)
    }
}

/// Returns the objection to the first of `subtrees` that ends with a slash. The root cannot be typed without one.
pub(crate) fn final_slash(subtrees: &[String]) -> Option<Error> {
    let path = subtrees.iter().find(|path| path.ends_with('/') && *path != "/")?;
    let why = "the path ends with a slash, perhaps from an empty variable, so nothing was changed; \
               remove the slash to select this node and all below it";
    Some(Error::new("", path.escape_debug().to_string(), ErrorKind::Cancelled).with_detail(why))
}

/// The search for a node that a plan would open to unauthenticated clients.
pub(crate) struct Exposure<'a> {
    pub(crate) conn: &'a dyn Conn,
    pub(crate) plan: &'a Plan,
    pub(crate) origin: AclOrigin,
    pub(crate) namespace: Namespace,
    /// ACLs that were read with the plan.
    pub(crate) known: &'a ParentAcls,
    /// Has the ACLs of the creates without one, if these are copies.
    pub(crate) defaults: Option<&'a NewAcls>,
}

/// What unauthenticated clients may do with a node whose ACL a plan sets, perhaps several times.
struct AclChange {
    /// `None` if the plan creates the node.
    before: Option<Perms>,
    after: Perms,
}

impl Exposure<'_> {
    /// Returns the objection to the first such node.
    pub(crate) async fn find(&self) -> Result<Option<Error>> {
        if self.origin == AclOrigin::Requested {
            return Ok(None);
        }
        let cells: Vec<_> = self.plan.cells().iter().map(|it| self.in_cell(&it.edits)).collect();
        Ok(try_join_all(cells).await?.into_iter().flatten().next())
    }

    async fn in_cell(&self, edits: &Edits) -> Result<Option<Error>> {
        let changes = acl_changes(edits)?;
        for (path, AclChange { before, after }) in &changes {
            if let Some(verbs) = before.and_then(|before| gain(before, *after)) {
                let why = format!(
                    "it is protected, and anyone could {verbs} it afterwards; nothing was changed; \
                     plan the copy with --exclude to leave it out, or with --allow-public to accept that"
                );
                return Ok(Some(Error::new("", path, ErrorKind::Cancelled).with_detail(why)));
            }
        }
        if self.origin == AclOrigin::InPlace {
            return Ok(None);
        }
        let mut public = public_nodes(edits, &changes, self.defaults)?;
        public.retain(|parent, _| self.namespace.place(parent).cell().is_some());
        let unread = public.keys().filter(|it| !self.known.contains_key(*it)).cloned().collect();
        let read = read_parent_acls(self.conn, unread).await;
        for (parent, acl) in public
            .keys()
            .flat_map(|it| read.get_key_value(it).or_else(|| self.known.get_key_value(it)))
        {
            let allowed = match acl {
                Ok(acl) => public_access(acl),
                Err(err) if err.kind() == ErrorKind::NoAuth => Perms::NONE,
                // The create will fail.
                Err(err) if is_missing(err) => continue,
                Err(err) => return Err(err.clone()),
            };
            for (path, access) in public.get(parent).into_iter().flatten() {
                if let Some(verbs) = gain(allowed, *access) {
                    return Ok(Some(more_open_than_parent(path, verbs)));
                }
            }
        }
        Ok(None)
    }
}

/// It does not advise `--no-acl`, which would also drop the ACLs of the private nodes in a tree.
fn more_open_than_parent(path: &ZkPath, verbs: &str) -> Error {
    Error::new("", path, ErrorKind::Cancelled).with_detail(format!(
        "anyone could {verbs} this new node, although its parent denies that; nothing was changed; \
         to accept that, plan the copy with --allow-public; zk acl set -R can then restrict it"
    ))
}

/// Returns the nodes whose ACLs `edits` set. The ACLs in between only last while the plan is written.
fn acl_changes(edits: &Edits) -> Result<BTreeMap<ZkPath, AclChange>> {
    let mut changes = BTreeMap::new();
    for edit in edits.without_creates() {
        let edit = edit?;
        let Edit::SetAcl { before, acl } = &edit else { continue };
        let first = AclChange {
            before: (!edit.is_later_acl()).then(|| public_access(&before.acl)),
            after: Perms::NONE,
        };
        changes.entry(before.path.clone()).or_insert(first).after = public_access(acl);
    }
    Ok(changes)
}

/// Returns the existing nodes below which `edits` create nodes that unauthenticated clients may use. Each has the first such node for
/// each kind of access.
///
/// A create without an ACL counts only if `defaults` has one for its cell.
fn public_nodes(
    edits: &Edits,
    changes: &BTreeMap<ZkPath, AclChange>,
    defaults: Option<&NewAcls>,
) -> Result<BTreeMap<ZkPath, Vec<(ZkPath, Perms)>>> {
    let mut public = BTreeMap::<_, Vec<(ZkPath, Perms)>>::new();
    // The nearest existing ancestor of each new node, by the key of that node. Parents are created first.
    let mut ancestors = HashMap::<u64, ZkPath>::new();
    let mut default = None;
    for edit in edits.iter() {
        let edit = edit?;
        let path = edit.path();
        let Some((acl, parent)) = edit.new_acl().zip(path.parent()) else { continue };
        let ancestor = ancestors.get(&key_of(&parent)).cloned().unwrap_or(parent);
        let default = default.get_or_insert_with(|| defaults?.configured(path));
        let acl = default.as_deref().filter(|_| acl.is_empty()).unwrap_or(acl);
        let access = changes.get(path).map_or_else(|| public_access(acl), |it| it.after);
        if access != Perms::NONE {
            let nodes = public.entry(ancestor.clone()).or_default();
            if nodes.iter().all(|(_, known)| *known != access) {
                nodes.push((path.clone(), access));
            }
        }
        ancestors.insert(key_of(path), ancestor);
    }
    Ok(public)
}

/// Returns the verbs for what `after` allows and `before` does not.
fn gain(before: Perms, after: Perms) -> Option<&'static str> {
    match [Perms::READ, Perms::WRITE].map(|it| after.has(it) && !before.has(it)) {
        [true, true] => Some("read and overwrite"),
        [true, false] => Some("read"),
        [false, true] => Some("overwrite"),
        [false, false] => None,
    }
}

#[cfg(test)]
mod tests {
    use zkcells::{Acl, ConnExt as _, CreateOptions, MemoryConn};

    use super::*;
    use crate::executor::{Approval, Proposal};
    use crate::journal::Change;

    #[tokio::test]
    async fn the_executor_enforces_the_rules_for_any_caller() {
        let conn = MemoryConn::new();
        let private =
            CreateOptions::default().with_acl(vec![Acl::new(Perms::ALL, "ip", "127.0.0.1")]);
        conn.create("/vault", "", private).await.unwrap();
        for (path, typed, why) in
            [("/vault/a", "/a", "anyone could read"), ("/a", "/a/", "a slash")]
        {
            let open = CreateOptions::default().with_acl(Acl::open());
            let plan = Plan::from_iter([Edit::create(path.parse().unwrap(), "".into(), open)]);
            let mut proposal = Proposal::new(Change::new("test".into(), plan));
            proposal.namespace = Namespace::Single;
            proposal.subtrees = vec![typed.into()];
            let assessed = proposal.assess(&conn).await.unwrap();
            let refusal = assessed.begin(&conn, Approval::InAdvance).await.unwrap_err();
            assert!(refusal.to_string().contains(why), "{refusal}");
        }
    }
}
