//! The passwords of the read port. A session there owns nothing, so its password is all that a gateway needs to resume it.

use std::collections::HashSet;

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

use super::cache::position::random;

/// The maximum number of revoked marks. Beyond it, all sessions lose theirs.
const MAX_REVOKED: usize = 100_000;

/// Identifies the gateway process whose caches are all that a session has read.
///
/// Only such a session can be sure that a stale cache is not older than what it has seen.
type Mark = [u8; 4];

const NO_MARK: Mark = [0; 4];

/// The password of a session.
pub(super) struct Password {
    secret: [u8; 12],
    mark: Mark,
}

impl Password {
    pub(super) fn bytes(&self) -> Vec<u8> {
        [&self.secret[..], &self.mark].concat()
    }

    /// Returns the session id. Its top bytes tell a `ZkConn` not to merge reads, which would bypass the cache.
    pub(super) fn session_id(&self) -> i64 {
        let hash = digest(&SHA256, &self.secret);
        let bits = hash.as_ref().first_chunk().map_or(0, |bytes| i64::from_be_bytes(*bytes));
        zkcells_wire::rules::gateway_session(bits)
    }

    /// Whether the session has read nothing but the caches of this gateway.
    pub(super) fn is_marked(&self) -> bool {
        self.mark != NO_MARK
    }
}

/// Gives out passwords, and checks them.
pub(super) struct Passwords(Mutex<Marks>);

struct Marks {
    own: Mark,
    /// The sessions whose clients still present that mark, although they have read from a server.
    revoked: HashSet<i64>,
}

impl Marks {
    fn new() -> Marks {
        Marks { own: random().unwrap_or(NO_MARK), revoked: HashSet::new() }
    }
}

impl Passwords {
    pub(super) fn new() -> Passwords {
        Passwords(Mutex::new(Marks::new()))
    }

    /// Returns the password of a new session; `None` if the system has no random numbers.
    pub(super) fn issue(&self) -> Option<Password> {
        Some(Password { secret: random()?, mark: self.0.lock().own })
    }

    /// Returns the password with which `session` continues, if `presented` belongs to it.
    pub(super) fn check(&self, session: i64, presented: &[u8]) -> Option<Password> {
        let (secret, mark) = presented.split_first_chunk()?;
        let marks = self.0.lock();
        let is_marked = mark == marks.own && !marks.revoked.contains(&session);
        let mark = if is_marked { marks.own } else { NO_MARK };
        Some(Password { secret: *secret, mark }).filter(|it| it.session_id() == session)
    }

    /// Removes the mark of a session that is about to read from a server, which may be ahead of the caches.
    pub(super) fn revoke_mark(&self, password: &mut Password) {
        if std::mem::replace(&mut password.mark, NO_MARK) == NO_MARK {
            return;
        }
        let mut marks = self.0.lock();
        marks.revoked.insert(password.session_id());
        if marks.revoked.len() > MAX_REVOKED {
            *marks = Marks::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_gateway_accepts_the_password_of_a_session_and_no_other() {
        let own = Passwords::new().issue().unwrap();
        let other = Passwords::new().issue().unwrap();
        assert!(Passwords::new().check(own.session_id(), &own.bytes()).is_some());
        assert!(Passwords::new().check(own.session_id(), &other.bytes()).is_none());
    }

    #[test]
    fn a_mark_ends_at_another_gateway_and_with_a_dedicated_session() {
        let resume =
            |at: &Passwords, it: &Password| at.check(it.session_id(), &it.bytes()).unwrap();
        let gateway = Passwords::new();
        let first = gateway.issue().unwrap();
        let mut second = resume(&gateway, &first);
        assert!(second.is_marked());
        assert!(!resume(&gateway, &resume(&Passwords::new(), &second)).is_marked());
        gateway.revoke_mark(&mut second);
        assert!(!resume(&gateway, &first).is_marked());
    }
}
