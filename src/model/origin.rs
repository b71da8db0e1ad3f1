//! `Origin`: whether a request is part of a direct call, or of work that the library does on its own.
//!
//! In a long outage, a connection dials less often unless a direct call is pending. A fleet of idle clients has
//! requests pending, too: views, caches and recipes retry until their cell recovers.
//!
//! A request gets its origin from the future that creates it, so that no helper or wrapper has to pass it on. Requests
//! are direct by default, except in the tasks of `Background::spawn`.

use super::moment::{DEFAULT_TIMEOUT, Moment};

tokio::task_local! {
    static SCOPE: Scope;
}

/// What a request is part of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A call that expects its result soon.
    Direct,
    Background,
}

/// The origin of the requests that a future creates.
#[derive(Clone, Copy)]
enum Scope {
    Always(Origin),
    DirectUntil(Moment),
}

/// Whether the current task is one of this crate's own.
pub(crate) fn is_own_task() -> bool {
    matches!(SCOPE.try_with(|scope| *scope), Ok(Scope::Always(_)))
}

impl Origin {
    /// The origin of a request that is created now.
    pub(crate) fn current() -> Origin {
        match SCOPE.try_get() {
            Ok(Scope::Always(origin)) => origin,
            Ok(Scope::DirectUntil(end)) if end.is_past() => Origin::Background,
            Ok(Scope::DirectUntil(_)) | Err(_) => Origin::Direct,
        }
    }

    /// Runs `work`, whose requests get this origin.
    pub(crate) fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        SCOPE.scope(Scope::Always(self), work)
    }
}

/// Runs `work`, which may wait for hours, as a standby does. It is a direct call only for as long as an ordinary call
/// may take. If it is part of other work, it has the origin of that work.
pub(crate) fn as_long_wait<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let own = || Scope::DirectUntil(Moment::after(DEFAULT_TIMEOUT));
    SCOPE.scope(SCOPE.try_get().unwrap_or_else(|_| own()), work)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::paused_clock;

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_stops_being_direct_and_its_retries_do_not_start_again() {
        paused_clock::follow();
        let origins = as_long_wait(async {
            let first = as_long_wait(async { Origin::current() }).await;
            tokio::time::sleep(DEFAULT_TIMEOUT).await;
            let retry = as_long_wait(async { Origin::current() }).await;
            [first, retry, Origin::Direct.scope(async { Origin::current() }).await]
        });
        assert_eq!(origins.await, [Origin::Direct, Origin::Background, Origin::Direct]);
        assert_eq!(Origin::current(), Origin::Direct);
    }
}
