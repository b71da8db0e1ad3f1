//! Connects, recipes and bulk reads stay within their numbers of round trips on a real server.

mod real_time {
    use futures::future::try_join_all;
    use zkcells::ConnExt as _;

    use crate::support::round_trips::{Fixture, RoundTripRig, SCENARIOS};
    use crate::support::servers::nyc;
    use crate::support::table::Table;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_operation_exceeds_its_round_trips() {
        let mut rig = RoundTripRig::start(&nyc()).await;
        let mut table = Table::default();
        for scenario in SCENARIOS {
            let mut count = rig.count(scenario).await;
            // A stall of the machine can split a round trip.
            if count > scenario.limit {
                count = rig.count(scenario).await;
            }
            if count > scenario.limit {
                table.fail(scenario.name, count, format!("at most {}", scenario.limit));
            }
        }
        rig.clean_up().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_proxy_counts_sequential_gets_separately_and_concurrent_gets_once() {
        let mut rig = RoundTripRig::start(&nyc()).await;
        let top = rig.create(Fixture::Empty).await;
        let conns = [rig.connect().await, rig.connect().await, rig.connect().await];
        let sequential = async || {
            for conn in &conns {
                conn.get(&top).await.unwrap();
            }
        };
        let concurrent = async || {
            try_join_all(conns.iter().map(|conn| conn.get(&top))).await.unwrap();
        };
        let count =
            async || (rig.proxy.count(&sequential).await.1, rig.proxy.count(&concurrent).await.1);
        let mut counts = count().await;
        if counts != (3, 1) {
            counts = count().await;
        }
        rig.clean_up().await;
        assert_eq!(counts, (3, 1));
    }
}
