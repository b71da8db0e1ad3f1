//! `SessionParams`: the options and validated credentials with which a `MemoryConn` opens its sessions.

use super::access::ClientIdentity;
use crate::cells::MAX_SESSION_TIMEOUT;
use crate::conn::options::SessionOptions;

/// The parameters of a new session, with validated credentials.
#[derive(Clone, Debug)]
pub(crate) struct SessionParams {
    /// The options without secrets. Only hashes of the secrets are kept.
    pub(crate) options: SessionOptions,
    pub(crate) identities: Vec<ClientIdentity>,
    /// If set, every call fails with `AuthFailed` and this reason.
    pub(crate) auth_failure: Option<String>,
}

impl From<SessionOptions> for SessionParams {
    fn from(mut options: SessionOptions) -> Self {
        // The timeout is never encoded here, so a timeout that is too long is clamped instead of rejected.
        options.session_timeout = Some(options.timeout().min(MAX_SESSION_TIMEOUT));
        let mut identities = vec![ClientIdentity::localhost()];
        let mut auth_failure = None;
        for auth in std::mem::take(&mut options.auth) {
            let scheme = &auth.scheme;
            match ClientIdentity::authenticate(scheme, auth.secret.expose()) {
                Some(identity) if identities.contains(&identity) => {}
                Some(identity) => identities.push(identity),
                None => {
                    let why = "expected digest and user:password";
                    let why = format!("cannot authenticate with scheme {scheme}; {why}");
                    auth_failure = Some(why);
                }
            }
        }
        SessionParams { options, identities, auth_failure }
    }
}
