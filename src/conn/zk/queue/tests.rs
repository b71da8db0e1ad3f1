use super::*;
use crate::request::Op;

fn job(wait: u64) -> Job {
    let (queue, mut commands) = Queue::new(Arc::new(Meters::new("nyc")));
    drop(
        queue.push(Request::new(Op::Sync, ZkPath::root()).with_timeout(Duration::from_secs(wait))),
    );
    match commands.try_recv() {
        Ok(Command::Call(job)) => job,
        _ => panic!("no call was queued"),
    }
}

#[test]
fn calls_leave_in_order_or_at_their_deadlines() {
    let mut waiting = Waiting::default();
    for (seq, wait) in [(3, 0), (1, 60), (4, 30), (2, 0)] {
        waiting.insert(seq, job(wait));
    }
    assert!(waiting.deadline().unwrap().is_past());
    assert!(waiting.pop_overdue().is_some() && waiting.pop_overdue().is_some());
    assert!(waiting.pop_overdue().is_none());
    let left = waiting.deadline().unwrap().remaining();
    assert!(left > Duration::from_secs(20) && left <= Duration::from_secs(30));
    assert_eq!(waiting.pop().map(|(seq, _)| seq), Some(1));
    assert_eq!(waiting.pop().map(|(seq, _)| seq), Some(4));
    assert!(waiting.is_empty() && waiting.deadline().is_none());
}

#[test]
fn abandoned_calls_do_not_fill_the_queue() {
    let (queue, mut commands) = Queue::new(Arc::new(Meters::new("nyc")));
    let mut waiting = Waiting::default();
    let request = Request::new(Op::Sync, ZkPath::root());
    let kept = queue.push(request.clone());
    for seq in 0..2 * MAX_CALLS as u64 {
        if let Ok(Command::Call(job)) = commands.try_recv() {
            waiting.insert(seq, job);
        }
        let answer = futures::FutureExt::now_or_never(queue.push(request.clone()));
        assert!(answer.is_none(), "refused after {seq}: {answer:?}");
    }
    assert!(
        waiting.calls.len() <= SWEEP_AFTER.calls && waiting.deadlines.len() <= SWEEP_AFTER.calls
    );
    assert_eq!(waiting.pop().map(|(seq, _)| seq), Some(0));
    drop(kept);
}

#[test]
fn queued_requests_are_limited_by_bytes() {
    let (queue, _commands) = Queue::new(Arc::new(Meters::new("nyc")));
    let data = bytes::Bytes::from(vec![0; 1 << 20]);
    let set = Op::Set { data, version: crate::node::Version::Any };
    let request = Request::new(set, ZkPath::root());
    let most = MAX_BYTES / request.wire_size();
    let _answers: Vec<_> = (0..most).map(|_| queue.push(request.clone())).collect();
    let refused = futures::FutureExt::now_or_never(queue.push(request));
    assert_eq!(refused.unwrap().unwrap_err().kind(), ErrorKind::NotSent);
    // A small request still fits.
    let small = queue.push(Request::new(Op::Sync, ZkPath::root()));
    assert!(futures::FutureExt::now_or_never(small).is_none());
}

#[test]
fn a_place_is_released_with_its_call() {
    let (queue, mut commands) = Queue::new(Arc::new(Meters::new("nyc")));
    let request = Request::new(Op::Sync, ZkPath::root());
    let _answers: Vec<_> = (0..MAX_CALLS).map(|_| queue.push(request.clone())).collect();
    let refused = futures::FutureExt::now_or_never(queue.push(request.clone()));
    assert_eq!(refused.unwrap().unwrap_err().kind(), ErrorKind::NotSent);
    drop(commands.try_recv());
    assert!(futures::FutureExt::now_or_never(queue.push(request)).is_none());
}
