//! On which server a cell port resumes a session.

mod real_time {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use zkcells_testkit::cells::fresh_root;
    use zkcells_testkit::servers::Ensemble;
    use zkcells_wire::ConnectRequest;

    use crate::gateway::operations::*;
    use crate::support::shared::ensemble;

    /// Counts the handshakes that ask the server behind `proxy` for `session`. The first `refusals` of them fail.
    fn count_resumes(proxy: &FaultProxy, session: i64, refusals: usize) -> Arc<AtomicUsize> {
        let count = Arc::new(AtomicUsize::new(0));
        let shared = count.clone();
        proxy.rewrite(move || {
            let count = shared.clone();
            move |direction, payload: bytes::Bytes| {
                let request = ConnectRequest::decode(payload.clone());
                let is_resume = direction == Direction::ToServer
                    && request.is_ok_and(|it| it.session_id == session);
                let is_refused = is_resume && count.fetch_add(1, Ordering::SeqCst) < refusals;
                (!is_refused).then_some(payload)
            }
        });
        count
    }

    /// Moves a session to a gateway, while its last write waits in a follower that has `fault`.
    /// The other server closes new connections during `full_for`.
    async fn resume_beside_stalled_follower(
        fault: fn(&Ensemble, usize),
        full_for: Option<Duration>,
    ) {
        let ensemble = ensemble().await;
        let leader = ensemble.until_one_leads().await;
        let follower = leader % 3 + 1;
        ensemble.until_serving(follower).await;
        let path = format!("/{}", fresh_root());
        let mut old = RawClient::connect(ensemble.addr(follower)).await;
        old.call_all([create(&path)]).await;
        // The gateway prefers the follower, because it is nearer.
        let near = FaultProxy::start(ensemble.addr(follower)).await.unwrap();
        let far = FaultProxy::start(ensemble.addr(leader)).await.unwrap();
        far.round_trip(Duration::from_millis(30));
        let on_follower = count_resumes(&near, old.session.session_id, 0);
        // Two refusals make the dial survey the servers again.
        let on_leader = count_resumes(&far, old.session.session_id, 2);
        let addrs = format!("{},{}", near.addr(), far.addr());
        let running = Running::start(gateway_to(whole(&addrs))).await;

        fault(&ensemble, follower);
        old.send(&[set(&path, "old")]).await;
        let being_full = async {
            if let Some(time) = full_for {
                far.refuse();
                tokio::time::sleep(time).await;
                far.accept();
            }
        };
        let ((), new) =
            tokio::join!(being_full, RawClient::resume(&running.cell_port, &old.session));
        let mut new = new.unwrap();
        new.call_all([set(&path, "new")]).await;
        ensemble.mend().await;

        // ZooKeeper 3.8.0 applies the old write only after some of these handshakes, so they are counted, too.
        assert_eq!(on_follower.load(Ordering::SeqCst), 0);
        assert_ne!(on_leader.load(Ordering::SeqCst), 0);
        let read = RawClient::connect(ensemble.addr(follower)).await.call(get(&path)).await;
        let Ok(Response::GetData { data, .. }) = read else { panic!("{read:?}") };
        assert_eq!(data.unwrap(), "new");
    }

    #[tokio::test]
    async fn a_frozen_follower_is_not_asked_for_the_session() {
        resume_beside_stalled_follower(Ensemble::stop, None).await;
    }

    #[tokio::test]
    async fn an_isolated_follower_is_not_asked_for_the_session() {
        resume_beside_stalled_follower(Ensemble::cut_from_peers, None).await;
    }

    #[tokio::test]
    async fn an_isolated_follower_is_not_asked_while_the_others_are_briefly_full() {
        resume_beside_stalled_follower(Ensemble::cut_from_peers, Some(Duration::from_millis(150)))
            .await;
    }

    #[tokio::test]
    async fn while_commits_stall_only_the_last_attempt_of_an_impatient_client_resumes() {
        let ensemble = ensemble().await;
        let leader = ensemble.until_one_leads().await;
        let session = RawClient::connect(ensemble.addr(leader)).await.session;
        let proxy = FaultProxy::start(ensemble.addr(leader)).await.unwrap();
        let resumes = count_resumes(&proxy, session.session_id, 0);
        let addrs = format!("{},{}", proxy.addr(), crate::support::servers::unused_address());
        let running = Running::start(gateway_to(whole(&addrs))).await;

        ensemble.cut_from_peers(leader);
        let attempts = async {
            loop {
                let attempt = RawClient::handshake(&running.cell_port, &session);
                if let Ok(reply) = tokio::time::timeout(Duration::from_millis(600), attempt).await {
                    return reply;
                }
                // The next attempt must not merely join the check that this one has started.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let mut resumed = soon("a resume", attempts).await.unwrap();
        ensemble.join_peers(leader);
        resumed.call_all([sync("/")]).await;
        assert_eq!(resumes.load(Ordering::SeqCst), 1);
    }
}
