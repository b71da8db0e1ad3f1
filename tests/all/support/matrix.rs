//! The fault matrix: each recipe under each network fault and operator action.

use std::time::Duration;

use fastrand::Rng;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use tokio::time::sleep;
use zkcells::ConnExt as _;
use zkcells::fault::Target;
use zkcells_testkit::proxy::{FaultProxy, ProxyCounts};
use zkcells_testkit::servers::Ensemble;

use super::clients::{PATIENT, TIMEOUT, connect, run_concurrently};
use super::stalls::Stalls;

/// A fault of one request.
#[derive(Clone, Copy)]
pub struct RequestFault {
    inject: fn(&FaultProxy, Target),
    count: fn(&ProxyCounts) -> u64,
}

/// The request is applied, and its reply is lost.
pub const REPLY_LOST: RequestFault = RequestFault {
    inject: |proxy, target| proxy.swallow_reply(target),
    count: |counts| counts.swallowed,
};

/// The request does not reach the server.
pub const REQUEST_LOST: RequestFault = RequestFault {
    inject: |proxy, target| proxy.drop_request(target),
    count: |counts| counts.dropped,
};

impl RequestFault {
    /// Lets the next request that matches `target` meet the fault.
    pub fn inject(self, proxy: &FaultProxy, target: Target) {
        (self.inject)(proxy, target);
    }

    /// How many requests have met the fault.
    pub fn count(self, counts: &ProxyCounts) -> u64 {
        (self.count)(counts)
    }

    /// Fails if the fault has not affected exactly one request.
    pub fn assert_once(self, proxy: &FaultProxy) {
        assert_eq!(self.count(&proxy.fault_counts()), 1, "requests that met the fault");
    }
}

/// A fault, and what must follow from it.
pub struct Case<S> {
    pub name: &'static str,
    /// The session timeout of the client that meets the fault.
    pub session_timeout: Duration,
    pub run: fn(S) -> BoxFuture<'static, ()>,
}

macro_rules! cases {
    ($subject:ty, $session_timeout:expr; $($name:literal => $case:expr,)+) => {
        vec![$($crate::support::matrix::Case::<$subject> {
            name: $name,
            session_timeout: $session_timeout,
            run: |subject| futures::FutureExt::boxed(($case)(subject)),
        }),+]
    };
}

/// Where an entry runs.
#[derive(Clone)]
struct Place {
    /// The server that gets a proxy.
    server: String,
    healthy: String,
    /// The pause before the fault.
    phase: Duration,
}

/// One recipe and one fault.
pub struct Entry {
    name: String,
    run: Box<dyn Fn(Place) -> BoxFuture<'static, ()> + Send>,
}

/// Pairs a recipe with faults.
///
/// `new` prepares the recipe. It gets a server, another one without faults, and a session timeout.
pub fn entries<S, F>(
    recipe: &str,
    cases: Vec<Case<S>>,
    new: impl Fn(String, String, Duration) -> F + Clone + Send + 'static,
) -> Vec<Entry>
where
    S: Send + 'static,
    F: Future<Output = S> + Send + 'static,
{
    let entry = |case: Case<S>| {
        let name = format!("{recipe}, {}", case.name);
        let new = new.clone();
        let run = move |place: Place| {
            let subject = new(place.server, place.healthy, case.session_timeout);
            async move {
                let subject = subject.await;
                // So faults and renewals coincide in different ways.
                sleep(place.phase).await;
                (case.run)(subject).await;
            }
            .boxed()
        };
        Entry { name, run: Box::new(run) }
    };
    cases.into_iter().map(entry).collect()
}

/// Runs all entries, and reports those that fail. An entry that fails during a stall runs again.
pub async fn run(ensemble: &Ensemble, mut entries: Vec<Entry>, rng: &mut Rng) {
    let witnesses = join_all((1..=3).map(|n| connect(ensemble.addr(n), PATIENT))).await;
    let leader = ensemble.until_one_leads().await;
    rng.shuffle(&mut entries);
    let mut case = |entry: Entry, stalls: Stalls| {
        let server = rng.usize(1..=3);
        // The leader checks quotas, and may apply a write later than a follower has confirmed it.
        // So one of the clients is connected to the leader.
        let healthy = if server == leader { server % 3 + 1 } else { leader };
        let place = Place {
            server: ensemble.addr(server).to_owned(),
            healthy: ensemble.addr(healthy).to_owned(),
            phase: Duration::from_millis(rng.u64(..700)),
        };
        let Entry { name, run } = entry;
        (name.clone(), async move { stalls.retry(&name, move || run(place.clone())).await }.boxed())
    };
    let probe = || join_all(witnesses.iter().map(|witness| witness.sync("/").start()));
    // A lease lasts half a session. A grant and its first renewal take three round trips.
    Stalls::measure(TIMEOUT / 6, probe, |stalls| {
        run_concurrently(entries.into_iter().map(|entry| case(entry, stalls.clone())).collect())
    })
    .await;
}
