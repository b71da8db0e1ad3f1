//! `Caller`: tells the ACL entries of the user of a command from the entries of all other clients.
//!
//! The caller is whoever the credentials of the command name, or else the user of the cell. A session has both sets of
//! credentials, so its `auth` entries may admit more than the caller. An address is never the caller, because other
//! clients can share it.

use zkcells::{Acl, Auth, Conn, ConnExt as _, Identity, Perms, Result, ZkPath};

use crate::new_acls::NewAcls;
use crate::openness::is_for;

/// The caller in one cell.
pub struct Caller<'a> {
    rule: &'a NewAcls,
    conn: &'a dyn Conn,
    /// A path in the cell.
    path: ZkPath,
    /// The identities of the session, once they were needed.
    identities: Option<Vec<Identity>>,
}

impl<'a> Caller<'a> {
    /// Returns the caller in the cell of `path`. It sends requests only when they are needed.
    pub fn new(rule: &'a NewAcls, conn: &'a dyn Conn, path: &ZkPath) -> Self {
        Caller { rule, conn, path: path.clone(), identities: None }
    }

    async fn identities(&mut self) -> Result<&[Identity]> {
        if self.identities.is_none() {
            self.identities = Some(self.rule.identities(self.conn, &self.path).await?);
        }
        Ok(self.identities.as_deref().unwrap_or_default())
    }

    pub(crate) async fn is_anonymous(&mut self) -> Result<bool> {
        Ok(self.identities().await?.iter().all(|identity| identity.scheme == "ip"))
    }

    /// Returns the identities of the session that are not the caller's.
    async fn cell_users(&mut self) -> Result<Vec<Identity>> {
        let Some(named) = self.rule.named_credentials(&self.path)? else { return Ok(Vec::new()) };
        let is_named = |identity: &Identity| match &*identity.scheme {
            "digest" => named.auth.iter().any(|auth| is_login_of(auth, identity)),
            "x509" => named.has_certificate,
            // A session has at most one such identity.
            _ => named.auth.iter().any(|auth| auth.scheme != "digest"),
        };
        let identities = self.identities().await?.iter().filter(|it| is_user(it));
        Ok(identities.filter(|it| !is_named(it)).cloned().collect())
    }

    /// Returns `acl` with the cell's users in place of `auth`. The caller's part of that entry is left out.
    pub(crate) async fn resolve(&mut self, acl: &[Acl]) -> Result<Vec<Acl>> {
        let (creators, mut entries): (Vec<_>, Vec<_>) =
            acl.iter().cloned().partition(|entry| entry.scheme == "auth");
        for creator in creators {
            let users = self.cell_users().await?;
            entries.extend(users.iter().map(|user| entry_for(user, creator.perms)));
        }
        Ok(entries)
    }

    /// Whether `entry` admits only the caller.
    pub(crate) async fn owns(&mut self, entry: &Acl) -> Result<bool> {
        if matches!(&*entry.scheme, "world" | "ip") || !self.is_in_session(entry).await? {
            return Ok(false);
        }
        Ok(!self.cell_users().await?.iter().any(|user| is_for(entry, user)))
    }

    /// Whether `entry` names an identity of the session.
    async fn is_in_session(&mut self, entry: &Acl) -> Result<bool> {
        if entry.scheme != "digest" {
            return Ok(self.identities().await?.iter().any(|identity| is_for(entry, identity)));
        }
        Ok(self.rule.logins(&self.path).iter().any(|(login, password)| {
            let own = Acl::digest(entry.perms, &login.user, password);
            // Another password is another client. A hidden hash, or one of another algorithm, has another length.
            is_for(entry, login) && (own.id == entry.id || own.id.len() != entry.id.len())
        }))
    }

    /// Whether the session may read a node with `acl`.
    ///
    /// # Errors
    ///
    /// Those of a cell that is unavailable.
    pub async fn may_read(&mut self, acl: &[Acl]) -> Result<bool> {
        for entry in acl.iter().filter(|entry| entry.perms.has(Perms::READ)) {
            if entry.scheme == "world" || self.is_in_session(entry).await? {
                return Ok(true);
            }
        }
        Ok(self.identities().await?.iter().any(|identity| identity.scheme == "super"))
    }

    /// Returns the entries, without permissions, that the servers store for `auth`.
    ///
    /// The list is empty if the servers cannot say who this client is. Its hashes are those of SHA-1.
    pub async fn stored_entries(&self) -> Vec<Acl> {
        let identities = self.conn.who_am_i(&self.path).await.unwrap_or_default();
        let logins = self.rule.logins(&self.path);
        let mut entries = Vec::new();
        for identity in identities.iter().filter(|it| is_user(it)) {
            if identity.scheme != "digest" {
                entries.push(entry_for(identity, Perms::NONE));
                continue;
            }
            // While a password is being changed, a user has two.
            let own = logins.iter().filter(|(login, _)| login == identity);
            entries.extend(own.map(|(login, it)| Acl::digest(Perms::NONE, &login.user, it)));
        }
        entries
    }
}

/// Whether `auth` entries stand for `identity`.
fn is_user(identity: &Identity) -> bool {
    !matches!(&*identity.scheme, "ip" | "super")
}

fn is_login_of(auth: &Auth, identity: &Identity) -> bool {
    auth.scheme == identity.scheme && auth.secret.expose().split(':').next() == Some(&identity.user)
}

/// Returns the entry for `identity`, as servers show it without its hash.
fn entry_for(identity: &Identity, perms: Perms) -> Acl {
    let hash = if identity.scheme == "digest" { ":x" } else { "" };
    Acl::new(perms, &*identity.scheme, format!("{}{hash}", identity.user))
}
