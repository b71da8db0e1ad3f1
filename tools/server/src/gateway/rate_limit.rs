//! `RateLimit`: one budget of requests for each client address, by the generic cell rate algorithm.
//!
//! No request is refused. A connection whose address is in debt is not read for a while.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use zkcells::Moment;

/// An idle address saves up the requests of this much time.
const BURST: Duration = Duration::from_secs(1);

/// The largest debt, so that an address recovers soon after it has stopped.
const MAX_DEBT: Duration = Duration::from_secs(5);

/// The budgets of all addresses.
pub(crate) struct RateLimit {
    interval: Duration,
    /// For each address, the time up to which its budget is spent.
    spent: Mutex<HashMap<IpAddr, Arc<Mutex<Moment>>>>,
}

/// The budget of one address.
pub(crate) struct Budget {
    interval: Duration,
    spent: Arc<Mutex<Moment>>,
}

impl RateLimit {
    pub(crate) fn new(per_second: NonZeroU32) -> Self {
        RateLimit { interval: Duration::from_secs(1) / per_second.get(), spent: Mutex::default() }
    }

    pub(crate) fn budget(&self, address: IpAddr) -> Budget {
        let full = || Arc::new(Mutex::new(Moment::now().minus(BURST)));
        let spent = self.spent.lock().entry(address).or_insert_with(full).clone();
        Budget { interval: self.interval, spent }
    }

    /// Forgets the addresses that have a full budget and no connection.
    pub(crate) fn tidy(&self) {
        let is_used = |spent: &Arc<Mutex<Moment>>| {
            Arc::strong_count(spent) > 1 || spent.lock().elapsed() < BURST
        };
        self.spent.lock().retain(|_, spent| is_used(spent));
    }
}

impl Budget {
    /// Spends `requests`. Returns how long it takes to pay the debt; zero if there is none.
    pub(crate) fn spend(&self, requests: usize, now: Moment) -> Duration {
        let cost = self.interval.saturating_mul(requests.try_into().unwrap_or(u32::MAX));
        let mut spent = self.spent.lock();
        // Each request moves `spent` forward by one interval. Time before `now` is credit, and time after it is debt.
        *spent = (*spent).max(now.minus(BURST)).plus(cost).min(now.plus(MAX_DEBT));
        spent.duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_the_budget_of_their_address_and_no_other() {
        let limit = RateLimit::new(NonZeroU32::new(100).unwrap());
        let [first, second, other] = [1, 1, 2].map(|host| limit.budget([10, 0, 0, host].into()));
        let now = Moment::now();
        assert_eq!(first.spend(100, now), Duration::ZERO);
        assert_eq!(second.spend(50, now), Duration::from_millis(500));
        assert_eq!(other.spend(1, now), Duration::ZERO);
        assert_eq!(first.spend(1_000_000, now), MAX_DEBT);
        drop((first, second));
        limit.tidy();
        assert_eq!(limit.budget([10, 0, 0, 1].into()).spend(0, now), MAX_DEBT);
    }
}
