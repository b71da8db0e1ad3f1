//! A user with `digest` credentials, and an ACL that protects her nodes.

use zkcells::{Acl, Auth, Perms, SessionOptions};

/// The options of a session that authenticates as Ann.
pub fn ann() -> SessionOptions {
    SessionOptions::default().with_auth(Auth::digest("ann", "secret"))
}

/// The ACL that lets Ann do anything, and others read.
pub fn protected() -> Vec<Acl> {
    vec![Acl::digest(Perms::ALL, "ann", "secret"), Acl::world(Perms::READ)]
}
