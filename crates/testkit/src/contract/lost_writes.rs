//! Lost writes. These clauses need a subject that loses its first `set_acl`.

use zkcells::{Acl, ConnExt as _, ErrorKind, Version};

use super::Bench;

pub async fn a_write_behind_one_of_unknown_outcome_is_not_applied(b: Bench) {
    b.make("/data", "old").await;
    b.make("/ready", "old").await;
    let lost = b.conn.set_acl(b.at("/data"), Acl::open(), Version::Any).start();
    let ready = b.conn.set(b.at("/ready"), "new", Version::Exact(0)).start();
    let read = b.conn.get(b.at("/data")).start();
    assert!(ready.await.is_err(), "{b}");
    b.refused(lost.await, ErrorKind::OutcomeUnknown);
    b.ok(read.await);
    assert_eq!(b.data("/ready").await, "old", "{b}");
    b.set("/ready", "later").await;
}
