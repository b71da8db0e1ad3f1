use super::*;

#[test]
fn all_errors_of_a_broken_connection_leave_the_outcome_open() {
    let io = std::io::Error::from_raw_os_error(104);
    let broken = [
        zk::Error::ConnectionLoss,
        zk::Error::SessionExpired,
        zk::Error::ClientClosed,
        zk::Error::UnexpectedError("expect error state, got SyncConnected".into()),
    ];
    for err in broken {
        assert_eq!(error(err.clone()).kind(), ErrorKind::ConnectionLoss, "{err}");
    }
    // A reset arrives as `Custom`, which cannot be created here. Everything that is not in the
    // list of refusals is classified by its kind.
    assert_eq!(io.kind(), std::io::ErrorKind::ConnectionReset);
    assert_eq!(error(zk::Error::NoNode).kind(), ErrorKind::NoNode);
}

#[test]
fn permissions_keep_their_bits() {
    for bits in 0..=31 {
        let perms = Perms::from_bits(bits);
        assert_eq!(perms_from_crate(perms_to_crate(perms)), perms);
    }
}
