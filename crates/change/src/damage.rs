//! `Damage`: what a plan would destroy. It depends on the edits alone, not on the command that has made them.

use std::net::IpAddr;

use futures::future::join_all;
use ipnet::IpNet;
use zkcells::{Acl, Conn, ConnExt as _, Error, ErrorKind, Identity, MultiOp, Perms, ZkPath, null};

use crate::rollout::{CellPlan, Edit, Plan};

/// What a plan would destroy.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Damage {
    /// How many nodes are deleted, or get other data or another ACL.
    pub nodes: usize,
    /// The cells, and the nodes directly below them, that are deleted with descendants.
    pub tops: Vec<ZkPath>,
    /// The nodes whose new ACL may not let this client change it again.
    pub lockouts: Vec<ZkPath>,
    /// Why edits cannot be rolled back.
    pub irreversible: Vec<Error>,
}

impl Damage {
    /// Assesses `plan`. The path of a cell has `cell_depth` names: 2 in `/zk`, and 0 on a single ensemble.
    ///
    /// It asks the servers who this client is, but only for an ACL that has neither `world` nor `auth` as administrator.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells_change::damage::Damage;
    /// use zkcells_change::rollout::{Plan, plan_removal};
    /// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/app/config": "on"}"#)?.connect();
    /// let edits = plan_removal(&conn, &"/app".parse()?, Default::default()).await?;
    /// let damage = Damage::of(&conn, &Plan::from_iter(edits), 0).await;
    /// assert_eq!(damage.nodes, 2);
    /// assert_eq!(damage.tops, ["/app"]);
    /// # Ok(()) }
    /// ```
    pub async fn of(conn: &dyn Conn, plan: &Plan, cell_depth: usize) -> Damage {
        let mut damage = Damage::default();
        for edit in plan.edits() {
            damage.nodes += match edit {
                Edit::Set { before, data } => usize::from(!null::is_same(&before.data, data)),
                Edit::SetAcl { .. } | Edit::Delete(_) => 1,
                Edit::Blind(MultiOp::Set { .. } | MultiOp::Delete { .. }) => 1,
                Edit::DeleteAll { nodes, .. } => nodes.unwrap_or(1),
                _ => 0,
            };
            let deletes_subtree = match edit {
                Edit::Delete(node) => node.stat.num_children > 0,
                edit => matches!(edit, Edit::DeleteAll { .. }),
            };
            if deletes_subtree && edit.path().components().count() <= cell_depth + 1 {
                damage.tops.push(edit.path().clone());
            }
            damage.irreversible.extend(irreversibility(edit));
        }
        let cells: Vec<_> = plan.cells().iter().map(|cell| lockouts(conn, cell)).collect();
        damage.lockouts = join_all(cells).await.concat();
        damage
    }
}

/// Like [`Edit::irreversibility`], but also for an edit that only a superuser can roll back.
pub fn irreversibility(edit: &Edit) -> Option<Error> {
    match edit {
        Edit::SetAcl { acl, .. } if !acl.iter().any(|entry| entry.perms.has(Perms::ADMIN)) => {
            let err = Error::new("", edit.path(), ErrorKind::NoAuth);
            Some(err.with_detail("only a superuser can change this ACL"))
        }
        _ => edit.irreversibility(),
    }
}

async fn lockouts(conn: &dyn Conn, cell: &CellPlan) -> Vec<ZkPath> {
    let mut suspects = Vec::new();
    for edit in &cell.edits {
        if let Edit::SetAcl { before, acl } = edit
            && !may_administer(acl, &[])
        {
            suspects.push((&before.path, acl));
        }
    }
    let Some((first, _)) = suspects.first() else { return Vec::new() };
    // Servers before 3.7 do not say, so each of these ACLs may lock this client out.
    let identities = conn.who_am_i(*first).await.unwrap_or_default();
    suspects.retain(|(_, acl)| !may_administer(acl, &identities));
    suspects.into_iter().map(|(path, _)| path.clone()).collect()
}

/// Whether `acl` lets a session with `identities` change the ACL. A wrong password in a `digest` entry is not noticed.
fn may_administer(acl: &[Acl], identities: &[Identity]) -> bool {
    let mut admins = acl.iter().filter(|entry| entry.perms.has(Perms::ADMIN));
    identities.iter().any(|identity| identity.scheme == "super")
        || admins.any(|entry| {
            matches!(&*entry.scheme, "world" | "auth")
                || identities.iter().any(|it| is_for(entry, it))
        })
}

fn is_for(entry: &Acl, identity: &Identity) -> bool {
    let is_in_range =
        || Some(entry.id.parse::<IpNet>().ok()?.contains(&identity.user.parse::<IpAddr>().ok()?));
    entry.scheme == identity.scheme
        && match &*entry.scheme {
            "digest" => entry.id.split(':').next() == Some(&*identity.user),
            "ip" => entry.id == identity.user || is_in_range() == Some(true),
            _ => entry.id == identity.user,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_locked_out_unless_an_administrator_matches_it() {
        let identities = [Identity::new("ip", "10.1.2.3"), Identity::new("sasl", "ann")];
        for (entry, expected) in [
            ("world:anyone:a", true),
            ("world:anyone:cdrw", false),
            ("ip:10.0.0.0/8:a", true),
            ("ip:10.0.0.0/16:a", false),
            ("sasl:ann:a", true),
            ("x509:ann:a", false),
        ] {
            assert_eq!(may_administer(&[entry.parse().unwrap()], &identities), expected, "{entry}");
        }
    }
}
