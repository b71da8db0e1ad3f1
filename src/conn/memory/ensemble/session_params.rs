//! `SessionParams`: the options and validated credentials with which a `MemoryConn` opens its sessions.

use super::access::ClientIdentity;
use crate::cells::MAX_SESSION_TIMEOUT;
use crate::conn::options::SessionOptions;
use crate::conn::zk::dial::read_subject;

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
                Some(identity) => {
                    // A session has one SASL identity.
                    identities.retain(|other| identity.scheme != "sasl" || other.scheme != "sasl");
                    identities.push(identity);
                }
                None => {
                    let why = "expected kerberos, or digest or sasl with user:password";
                    let why = format!("cannot authenticate with scheme {scheme}; {why}");
                    auth_failure = Some(why);
                }
            }
        }
        if let Some(tls) = options.tls.take()
            && let Some(cert) = &tls.cert
        {
            let id = read_subject(cert, &tls).unwrap_or_else(|| format!("CN={}", cert.display()));
            identities.push(ClientIdentity { scheme: "x509", id });
        }
        SessionParams { options, identities, auth_failure }
    }
}
