//! What the unit tests of the library share.

// The testkit's `Spy` wraps the types of another build of this crate, so its source is compiled here, too.
#[path = "../crates/testkit/src/spy.rs"]
#[expect(unreachable_pub, reason = "the testkit exports it")]
mod recording;

pub(crate) use self::recording::Spy;
use crate::model::{Error, Request};

/// The reply to a request that was never sent.
pub(crate) fn refuse(request: &Request, kind: crate::ErrorKind) -> Option<Error> {
    Some(request.error(kind))
}

/// Returns an in-memory ensemble with the next age. The testkit's own function returns a type of another build.
pub(crate) fn aged_ensemble() -> crate::MemoryEnsemble {
    crate::MemoryEnsemble::new().with_age(zkcells_testkit::cells::next_age())
}
