//! Stalls of the machine or the servers. They make short sessions expire, so a case that meets one may run again.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;
use zkcells_testkit::servers::ask;

/// How often a case runs at most.
const ATTEMPTS: usize = 3;

/// The time at which the latest stall ended.
#[derive(Clone)]
pub struct Stalls(watch::Receiver<Instant>);

impl Stalls {
    /// Runs `work`, and repeats `probe` meanwhile. More than `limit` between two replies is a stall.
    pub async fn measure<P: Future, W: Future<Output = ()>>(
        limit: Duration,
        probe: impl Fn() -> P,
        work: impl FnOnce(Stalls) -> W,
    ) {
        let (latest, stalls) = watch::channel(Instant::now());
        let probing = async {
            loop {
                let start = Instant::now();
                sleep(Duration::from_millis(50)).await;
                probe().await;
                let is_stall = start.elapsed() > limit;
                latest.send_modify(|end| *end = if is_stall { Instant::now() } else { *end });
            }
        };
        tokio::select! {
            () = work(Stalls(stalls)) => {}
            () = probing => {}
        }
    }

    /// Runs `case`. Runs it again if it failed and there was a stall meanwhile.
    pub async fn retry<F: Future<Output = ()>>(mut self, name: &str, mut case: impl FnMut() -> F) {
        for attempt in 1.. {
            let start = Instant::now();
            let Err(panic) = AssertUnwindSafe(case()).catch_unwind().await else { return };
            // A stall is known only when it has ended.
            self.0.mark_unchanged();
            self.0.changed().await.unwrap();
            if *self.0.borrow() <= start || attempt == ATTEMPTS {
                resume_unwind(panic);
            }
            println!("{name}: again, after a stall");
        }
    }
}

/// Runs `case`. Runs it again if it failed, and this process or one of `servers` stood still meanwhile.
///
/// A stall counts if it can break a connection with `session_timeout`: that takes a quarter of it.
pub async fn again_after_stall<F: Future<Output = ()>>(
    servers: &str,
    session_timeout: Duration,
    case: impl FnMut() -> F,
) {
    let probe = || join_all(servers.split(',').map(|server| ask(server, "ruok")));
    Stalls::measure(session_timeout / 4, probe, |stalls| stalls.retry("the case", case)).await;
}

#[tokio::test]
async fn a_failed_case_runs_again_only_after_a_stall() {
    // With the first limit each probe is a stall, with the second none is.
    for (limit, expected) in [(Duration::ZERO, ATTEMPTS), (Duration::MAX, 1)] {
        let attempts = &std::cell::Cell::new(0);
        let case = || async move {
            attempts.set(attempts.get() + 1);
            panic!("this case always fails");
        };
        let run = Stalls::measure(limit, || async {}, |stalls| stalls.retry("the case", case));
        assert!(AssertUnwindSafe(run).catch_unwind().await.is_err(), "the failure was lost");
        assert_eq!(attempts.get(), expected);
    }
}
