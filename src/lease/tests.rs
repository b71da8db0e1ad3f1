use super::*;

fn lease(timeout: Duration, until: Deadline) -> (LeaseSender, Lease) {
    let (_, session) = Session::channel("nyc", 7, timeout, 1, Deadline::now());
    Lease::channel(ZkPath::root(), session, Some(until))
}

#[tokio::test]
async fn a_late_renewal_does_not_revive_a_lease() {
    let (sender, lease) = lease(Duration::ZERO, Deadline::now());
    assert!(!lease.is_valid());
    sender.renew(Deadline::after(Duration::from_secs(10)));
    assert!(!lease.is_valid());
    sender.lose(Loss::Unproven);
    sender.lose(Loss::Deleted);
    assert_eq!(lease.lost().await, Loss::Unproven);
}

#[tokio::test]
async fn a_lease_ends_with_its_sender() {
    let (sender, lease) = lease(Duration::from_secs(40), Deadline::after(Duration::from_secs(20)));
    drop(sender);
    assert_eq!(lease.lost().await, Loss::SessionEnded);
    assert!(!lease.is_valid());
}

#[tokio::test]
async fn a_release_ends_the_lease_for_all_clones() {
    let (sender, lease) = lease(Duration::from_secs(40), Deadline::after(Duration::from_secs(20)));
    let other = lease.clone();
    assert!(!sender.is_released());
    lease.release();
    assert!(sender.is_released());
    assert_eq!(other.lost().await, Loss::Released);
}
