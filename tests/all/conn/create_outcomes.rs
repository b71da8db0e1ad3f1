//! A create whose reply is lost is applied once, and is never confused with another client's.

use std::time::Duration;

use zkcells::fault::OpKind;
use zkcells::recipes::Lock;
use zkcells::{
    Acl, ConnExt as _, CreateOptions, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Multi, Pending,
    Perms, SessionOptions, Version,
};
use zkcells_testkit::UntilStalled as _;

use crate::support::table::Table;

const ID: &str = "order-1";
const MODES: [Mode; 4] =
    [Mode::Persistent, Mode::PersistentSequential, Mode::Ephemeral, Mode::EphemeralSequential];
/// The path and data of a node with the id in its name, and of a node with the id in its data.
const NODES: [(&str, &str); 2] = [("/jobs/order-1", ""), ("/jobs/job", ID)];

/// Returns a client that stays disconnected after a fault, and another client.
fn clients() -> (MemoryConn, MemoryConn) {
    clients_of(&MemoryEnsemble::from_json(r#"{"/jobs": ""}"#).unwrap())
}

/// Like `clients`, on servers whose `exists` needs the `READ` permission.
fn clients_of_3_9() -> (MemoryConn, MemoryConn) {
    clients_of(&MemoryEnsemble::from_json(r#"{"/jobs": ""}"#).unwrap().with_version([3, 9, 5]))
}

fn clients_of(ensemble: &MemoryEnsemble) -> (MemoryConn, MemoryConn) {
    let conn = ensemble.connect_with(SessionOptions::default().assume_no_local_sessions());
    conn.refuse();
    (conn, ensemble.connect())
}

/// A way to create a node with an id.
#[derive(Clone, Copy, Debug)]
struct Create {
    kind: OpKind,
    mode: Mode,
    path: &'static str,
    data: &'static str,
}

impl Create {
    fn all() -> Vec<Create> {
        let mut all = Vec::new();
        for kind in [OpKind::Create, OpKind::Multi] {
            for mode in MODES {
                all.extend(NODES.map(|(path, data)| Create { kind, mode, path, data }));
            }
        }
        all
    }

    fn send(self, conn: &MemoryConn) -> Pending<()> {
        let options = CreateOptions::from(self.mode).with_id(ID);
        match self.kind {
            OpKind::Create => {
                conn.create(self.path, self.data, options).start().and_then(|_| Ok(()))
            }
            _ => conn
                .multi(Multi::new().create(self.path, self.data, options))
                .start()
                .and_then(|_| Ok(())),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_consumed_is_not_created_again() {
    let mut table = Table::default();
    for create in Create::all() {
        for (is_consumed, is_expired) in [(false, false), (true, false), (true, true)] {
            let (conn, worker) = clients();
            conn.get("/jobs").await.unwrap();
            conn.swallow_reply(create.kind);
            let created = create.send(&conn);
            if is_consumed {
                let names = worker.children("/jobs").await.unwrap().names;
                worker.delete(format!("/jobs/{}", names[0]), Version::Any).await.unwrap();
            }
            if is_expired {
                conn.expire();
            }
            conn.accept();
            let result = created.await.map_err(|err| err.kind());
            let seen = (result, worker.children("/jobs").await.unwrap().names.len());
            let expected =
                if is_consumed { (Err(ErrorKind::OutcomeUnknown), 0) } else { (Ok(()), 1) };
            table.check((create, is_consumed, is_expired), seen, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_id_matches_neither_an_older_node_nor_a_longer_id() {
    let mut table = Table::default();
    for create in Create::all() {
        for is_older in [true, false] {
            let (conn, other) = clients();
            if is_older {
                create.send(&other).await.unwrap();
            }
            conn.get("/jobs").await.unwrap();
            conn.drop_request(create.kind);
            let created = create.send(&conn);
            if is_older {
                other.create("/jobs/unrelated", "", Mode::Persistent).await.unwrap();
            } else {
                let longer = |text: &str| text.replace(ID, "order-17");
                other.create(longer(create.path), longer(create.data), create.mode).await.unwrap();
            }
            conn.accept();
            if let result @ Ok(()) = created.await {
                table.fail((create, is_older), result, "an error");
            }
        }
    }
}

fn unreadable(mode: Mode) -> CreateOptions {
    let all_but_read = Perms::WRITE | Perms::CREATE | Perms::DELETE | Perms::ADMIN;
    CreateOptions::from(mode).with_acl([Acl::world(all_but_read)])
}

#[tokio::test(start_paused = true)]
async fn a_sequential_node_is_found_among_unreadable_siblings() {
    let mut table = Table::default();
    for create in Create::all().into_iter().filter(|create| create.mode.is_sequential()) {
        for is_applied in [true, false] {
            let (conn, rival) = clients_of_3_9();
            conn.get("/jobs").await.unwrap();
            if is_applied {
                conn.swallow_reply(create.kind);
            } else {
                conn.drop_request(create.kind);
            }
            let created = create.send(&conn);
            // The check reads 32 siblings at a time.
            for _ in 0..40 {
                rival.create(create.path, "", unreadable(create.mode)).await.unwrap();
            }
            conn.accept();
            let expected = if is_applied { Ok(()) } else { Err(ErrorKind::OutcomeUnknown) };
            table.check((create, is_applied), created.await.map_err(|err| err.kind()), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unreadable_siblings_do_not_prolong_the_search_among_old_nodes() {
    let (conn, other) = clients_of_3_9();
    for number in 0..100 {
        let mode = Mode::PersistentSequential;
        let options = if number % 10 == 0 { unreadable(mode) } else { mode.into() };
        other.create("/jobs/job", "", options).await.unwrap();
    }
    conn.get("/jobs").await.unwrap();
    conn.drop_request(OpKind::Create);
    let options = CreateOptions::from(Mode::PersistentSequential).with_id(ID);
    let created = conn.create("/jobs/job", ID, options).start();
    other.create("/jobs/other", "", Mode::Persistent).await.unwrap();
    conn.accept();
    let err = created.await.unwrap_err();
    assert!(err.to_string().contains("none of the newest nodes"), "{err}");
}

#[tokio::test(start_paused = true)]
async fn a_lock_leaks_no_node_beside_an_unreadable_rival() {
    let (conn, rival) = clients_of_3_9();
    let lock = Lock::new(conn.clone(), "/jobs");
    conn.swallow_reply(OpKind::Create);
    let mut acquiring = lock.acquire();
    assert!((&mut acquiring).until_stalled().is_none());
    let options = unreadable(Mode::EphemeralSequential);
    let (waiter, _) = rival.create("/jobs/lock-", "", options).await.unwrap();
    conn.accept();
    let acquired = tokio::time::timeout(Duration::from_secs(60), acquiring).await;
    acquired.expect("the lock is blocked").unwrap().release().await;
    assert_eq!(rival.children("/jobs").await.unwrap().names, [waiter.name()]);
}

#[tokio::test(start_paused = true)]
async fn a_node_is_found_below_an_unreadable_parent() {
    let mut table = Table::default();
    for create in Create::all().into_iter().filter(|create| !create.mode.is_sequential()) {
        let (conn, other) = clients_of_3_9();
        conn.get("/jobs").await.unwrap();
        other.set_acl("/jobs", [Acl::world(Perms::CREATE)], Version::Any).await.unwrap();
        conn.swallow_reply(create.kind);
        let created = create.send(&conn);
        conn.accept();
        table.check(create, created.await.map_err(|err| err.kind()), Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_node_does_not_hide_the_outcome_of_a_multi() {
    let (conn, _) = clients_of_3_9();
    conn.get("/jobs").await.unwrap();
    conn.swallow_reply(OpKind::Multi);
    let multi = Multi::new().create("/jobs/secret", "", unreadable(Mode::Persistent)).create(
        "/jobs/order-1",
        "",
        CreateOptions::default().with_id(ID),
    );
    let written = conn.multi(multi).start();
    conn.accept();
    written.await.unwrap();
}
