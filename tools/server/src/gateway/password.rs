//! The passwords of the read port. A session there owns nothing, so its password is all that a gateway needs to resume it.

use ring::digest::{SHA256, digest};

use super::cache::position::random;

/// The password of a session.
pub(super) struct Password([u8; 16]);

impl Password {
    /// Returns the password of a new session; `None` if the system has no random numbers.
    pub(super) fn issue() -> Option<Password> {
        random().map(Password)
    }

    /// Returns the password `presented`, if it belongs to `session`.
    pub(super) fn check(session: i64, presented: &[u8]) -> Option<Password> {
        presented.try_into().ok().map(Password).filter(|it| it.session_id() == session)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the session id. Its top bytes tell a `ZkConn` not to merge reads, which would bypass the cache.
    pub(super) fn session_id(&self) -> i64 {
        let hash = digest(&SHA256, &self.0);
        let bits = hash.as_ref().first_chunk().map_or(0, |bytes| i64::from_be_bytes(*bytes));
        zkcells_wire::rules::gateway_session(bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_resumed_only_with_its_own_password() {
        let own = Password::issue().unwrap();
        let other = Password::issue().unwrap();
        assert!(Password::check(own.session_id(), own.bytes()).is_some());
        assert!(Password::check(own.session_id(), other.bytes()).is_none());
    }
}
