use super::*;
use crate::conn::MemoryQuorum;
use crate::fault::OpKind;
use crate::node::Version;
use crate::tree;

fn token(mode: LockMode, zxid: i64) -> Token {
    Token::new("nyc", 0, mode, zxid)
}

fn register(quorum: &MemoryQuorum) -> FencedRegister {
    FencedRegister::new(quorum.connect(), "/app/state")
}

#[tokio::test]
async fn an_older_token_is_refused_and_its_equal_taken() {
    let register = register(&MemoryQuorum::new());
    let (old, new) = (token(LockMode::Exclusive, 5), token(LockMode::Exclusive, 7));
    register.write(&new, "a").await.unwrap();
    let err = register.write(&old, "b").await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::StaleToken);
    let why = "nyc/0/w/0x5 is older than nyc/0/w/0x7, which has written already";
    assert_eq!(err.to_string(), format!("write /app/state: stale token: {why}"));
    register.write(&new, "c\nd").await.unwrap();
    let value = register.read().await.unwrap().unwrap();
    assert_eq!((value.data.as_ref(), value.token), (&b"c\nd"[..], Some(new)));
}

#[tokio::test]
async fn readers_are_refused_by_newer_writers_only() {
    let register = register(&MemoryQuorum::new());
    register.write(&token(LockMode::Exclusive, 5), "").await.unwrap();
    register.write(&token(LockMode::Shared, 9), "").await.unwrap();
    register.write(&token(LockMode::Shared, 8), "").await.unwrap();
    for stale in [token(LockMode::Exclusive, 6), token(LockMode::Shared, 4)] {
        let err = register.write(&stale, "").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::StaleToken, "{stale}");
    }
    // After an older reader, the newest token is still known.
    let err = register.write(&token(LockMode::Exclusive, 8), "").await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::StaleToken);
}

#[tokio::test]
async fn a_token_of_another_cell_is_refused_until_a_reset() {
    let register = register(&MemoryQuorum::new());
    register.write(&token(LockMode::Exclusive, 5), "kept").await.unwrap();
    let other = Token::new("sjc", 0, LockMode::Exclusive, 3);
    let err = register.write(&other, "").await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadArguments);
    register.reset().await.unwrap();
    let value = register.read().await.unwrap().unwrap();
    assert_eq!((value.data.as_ref(), value.token), (&b"kept"[..], None));
    register.write(&other, "").await.unwrap();
}

#[tokio::test]
async fn foreign_data_is_kept_until_a_reset() {
    let quorum = MemoryQuorum::new();
    let (conn, register) = (quorum.connect(), register(&quorum));
    tree::create_all(&conn, "/app/state", "theirs", Mode::Persistent).await.unwrap();
    let err = register.write(&token(LockMode::Exclusive, 1), "").await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Input);
    assert_eq!(conn.get("/app/state").await.unwrap().data, "theirs");
    register.reset().await.unwrap();
    assert_eq!(register.read().await.unwrap().unwrap().data, "theirs");
}

#[tokio::test]
async fn a_write_with_a_lost_reply_is_recognized() {
    let quorum = MemoryQuorum::new();
    let conn = Arc::new(quorum.connect());
    let register = FencedRegister::new(conn.clone(), "/state");
    let token = token(LockMode::Exclusive, 5);
    register.write(&token, "a").await.unwrap();
    conn.swallow_reply(OpKind::Set);
    let stat = register.write(&token, "b").await.unwrap();
    assert_eq!(conn.fault_counts().swallowed, 1);
    assert_eq!(stat.version, 1, "written once");
    assert_eq!(register.read().await.unwrap().unwrap().data, "b");
}

/// A register whose first set loses its reply. Another client writes `theirs` right after it.
fn overtaken(quorum: &MemoryQuorum, theirs: Bytes) -> FencedRegister {
    let mut done = false;
    let spy = crate::spy::Spy::meddling(quorum.connect(), move |request, conn| {
        let is_set = matches!(request.op, crate::request::Op::Set { .. });
        if !is_set || std::mem::replace(&mut done, true) {
            return None;
        }
        // As far as the connection knows, it was applied or not, before another write.
        let set = conn.set(&request.path, &theirs, Version::Any);
        assert!(futures::FutureExt::now_or_never(set).is_some());
        Some(request.error(ErrorKind::OutcomeUnknown))
    });
    FencedRegister::new(spy, "/app/state")
}

#[tokio::test]
async fn an_unknown_outcome_before_another_write_stays_unknown() {
    for newest in [9, 5] {
        let quorum = MemoryQuorum::new();
        let other = register(&quorum);
        let mine = token(LockMode::Exclusive, 5);
        other.write(&mine, "a").await.unwrap();
        let mut fence = Fence { write: "theirs".into(), ..Fence::default() };
        fence.admit(&token(LockMode::Exclusive, newest)).unwrap();
        let register = overtaken(&quorum, encode(&fence, b"new"));
        let err = register.write(&mine, "b").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::OutcomeUnknown, "{err}");
        assert_eq!(other.read().await.unwrap().unwrap().data, "new");
    }
}
