//! The safety rules that every change passes, whichever subcommand or page has planned it.
//!
//! | rule | its owner |
//! |---|---|
//! | Nobody but the caller gains access, unless the command states an ACL. | [`access`](crate::access) |
//! | Following the advice of `zk` is safe. | the [`journal`](crate::journal), which knows earlier runs and restores |
//! | What is empty by accident destroys nothing. | [`slashes`](crate::slashes) |
//!
//! The rules see only the plan, the trees that it touches, and how the paths were typed.

use serde::{Deserialize, Serialize};
use zkcells::Result;

use crate::access::Exposure;
use crate::slashes::FinalSlash;

/// Where the ACLs of a plan come from, which decides whether they are judged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclOrigin {
    /// They come from other nodes, or from the configuration.
    #[default]
    Copied,
    /// The user has asked for them, or they were judged when the plan was saved.
    #[serde(alias = "InPlace")]
    Requested,
}

/// Why a plan must not be written.
#[derive(Clone, Debug, Default)]
pub struct Objections {
    /// The first node to which another client would gain access. No confirmation overrides that.
    pub exposure: Option<Exposure>,
    /// The first argument whose final slash forbids the plan. Only a user who has seen the plan overrides that.
    pub final_slash: Option<FinalSlash>,
}

impl Objections {
    /// Checks whether the plan may be written, given whether the user sees and confirms it.
    ///
    /// # Errors
    ///
    /// The first objection that remains, which is `Cancelled`. For an exposure, it ends with the result of `advice`.
    pub fn check(
        &self,
        is_reviewed: bool,
        advice: impl Fn(&Exposure) -> &'static str,
    ) -> Result<()> {
        let final_slash = self.final_slash.as_ref().filter(|_| !is_reviewed).map(FinalSlash::error);
        let exposure = || self.exposure.as_ref().map(|it| it.error(advice(it)));
        final_slash.or_else(exposure).map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use zkcells::internal::Namespace;
    use zkcells::{Acl, Cells, ConnExt as _, CreateOptions, MemoryConn, Perms};

    use super::*;
    use crate::executor::{Approval, Proposal};
    use crate::journal::Change;
    use crate::new_acls::NewAcls;
    use crate::rollout::{Edit, Plan};
    use crate::slashes::Slashed;

    #[tokio::test]
    async fn the_executor_enforces_the_rules_for_any_caller() {
        let conn = MemoryConn::new();
        let private =
            CreateOptions::default().with_acl(vec![Acl::new(Perms::ALL, "ip", "127.0.0.1")]);
        conn.create("/vault", "", private).await.unwrap();
        let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
        for (path, names, why) in
            [("/vault/a", Slashed::Node, "anyone could read"), ("/a", Slashed::Subtree, "a slash")]
        {
            let open = CreateOptions::default().with_acl(Acl::open());
            let plan = Plan::from_iter([Edit::create(path.parse().unwrap(), "".into(), open)]);
            let mut proposal = Proposal::new(
                Change::new("test".into(), plan),
                NewAcls::new(cells.clone(), Namespace::Single),
            );
            proposal.final_slashes = vec![FinalSlash { text: "/a/".into(), names }];
            let assessed = proposal.assess(&conn).await.unwrap();
            let refusal = assessed.begin(&conn, Approval::InAdvance).await.unwrap_err();
            assert!(refusal.to_string().contains(why), "{refusal}");
        }
    }
}
