//! `Opening`: the options and checked credentials with which a `MemoryConn` opens each of its sessions.

use super::access::Identity;
use crate::cells::LONGEST_TIMEOUT;
use crate::conn::options::SessionOptions;

/// The parameters of a new session, with checked credentials.
#[derive(Clone, Debug)]
pub(super) struct Opening {
    /// The options without the secrets, of which only hashes are kept.
    pub(super) options: SessionOptions,
    pub(super) identities: Vec<Identity>,
    /// If set, every call fails with `AuthFailed` and this reason.
    pub(super) refused: Option<String>,
}

impl From<SessionOptions> for Opening {
    fn from(mut options: SessionOptions) -> Self {
        // Without a protocol, longer timeouts need no error.
        options.session_timeout = options.session_timeout.min(LONGEST_TIMEOUT);
        let (mut identities, mut refused) = (vec![Identity::here()], None);
        for auth in std::mem::take(&mut options.auth) {
            let scheme = &auth.scheme;
            match Identity::prove(scheme, auth.secret.expose()) {
                Some(identity) if identities.contains(&identity) => {}
                Some(identity) => identities.push(identity),
                None => {
                    let why = "expected digest and user:password";
                    let why = format!("cannot use the identity of scheme {scheme}; {why}");
                    refused = Some(why);
                }
            }
        }
        Opening { options, identities, refused }
    }
}
