//! A `GlobalConn` on the cells of a `MetaConn`: copies that match a pattern, clones, and fenced writes.

use zkcells::fault::OpKind;
use zkcells::mirror::Mirror;
use zkcells::recipes::{Guard, Lock};
use zkcells::{
    Cells, Conn, ConnExt as _, ErrorKind, GlobalConn, MemoryConn, MetaConn, MountedConn, Multi,
    Result, Version, tree,
};

use super::{ROUND, assert_error, insecure};
use crate::support::table::Table;

const TOP: &str = "/zk/global/config";
const SHARD: &str = "/zk/global/config/shard";
const LOCK: &str = "/zk/global/config/shard/lock";

fn cells(sites: &[&str]) -> Cells {
    let cells = sites.iter().fold(Cells::builder(), |cells, site| cells.cell(*site, "memory:"));
    cells.cell("global", "memory:").local_cell("nyc").build().unwrap()
}

/// The cells `global` and `nyc`, and a slow mirror between them.
struct Fleet {
    meta: MetaConn,
    conn: GlobalConn,
    /// The link of `meta` to `global`.
    link: MemoryConn,
    /// Another client of `global`.
    operator: MemoryConn,
    _mirror: Mirror,
}

impl Fleet {
    async fn new() -> Fleet {
        let link = MemoryConn::new();
        let operator = link.ensemble().connect();
        tree::ensure_path(&operator, SHARD).await.unwrap();
        let meta = MetaConn::new(cells(&["nyc"])).with_conn("global", link.clone()).unwrap();
        let conn = GlobalConn::from_pattern(meta.clone(), TOP, "/zk/*/config").unwrap();
        let mirror = slow_mirror(&link, &meta, "nyc").await;
        Fleet { meta, conn, link, operator, _mirror: mirror }
    }

    async fn set(&self, data: &str) -> Result<()> {
        self.conn.set(SHARD, data, Version::Any).await.map(drop)
    }

    async fn set_with(&self, guard: &Guard, data: &str) -> Result<usize> {
        let ops = Multi::new().set(SHARD, data, Version::Any);
        self.conn.multi_with(guard, ops).await.map(|replies| replies.len())
    }

    async fn copy(&self, site: &str) -> zkcells::Bytes {
        self.meta.get(format!("/zk/{site}/config/shard")).await.unwrap().data
    }
}

/// Starts a mirror that a write would overtake unless it waited.
async fn slow_mirror(global: &MemoryConn, meta: &MetaConn, site: &str) -> Mirror {
    let source = global.ensemble().connect();
    source.delay(ROUND / 20);
    let mirror = insecure(source, TOP, meta.clone(), &format!("/zk/{site}/config"));
    mirror.ready().await.unwrap();
    mirror
}

async fn acquire(conn: impl Conn, path: &str) -> Guard {
    Lock::new(conn, path).acquire().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_for_the_sites_that_are_configured_when_it_is_sent() {
    let fleet = Fleet::new().await;
    let earlier = fleet.conn.set(SHARD, "1", Version::Any).start();
    fleet.meta.replace(cells(&["ams", "nyc"])).unwrap();
    earlier.await.unwrap();
    assert_eq!(fleet.copy("nyc").await, "1");

    let err = fleet.set("2").await.unwrap_err();
    assert_error(&err, ErrorKind::NotReplicated, "/zk/ams/config: no mirror holds its lock");
    let mirror = slow_mirror(&fleet.link, &fleet.meta, "ams").await;
    fleet.set("3").await.unwrap();
    assert_eq!(fleet.copy("ams").await, "3");

    drop(mirror);
    fleet.meta.replace(cells(&["nyc"])).unwrap();
    fleet.set("4").await.unwrap();
    assert_eq!(fleet.copy("nyc").await, "4");
}

#[test]
fn a_pattern_that_may_miss_a_copy_is_refused() {
    let refused = Err(ErrorKind::BadArguments);
    let mut table = Table::default();
    for (top, pattern, expected) in [
        (TOP, "/zk/*/config", Ok(())),
        (TOP, "/zk/{nyc,s*}/a/b", Ok(())),
        (TOP, "/zk/nyc/config", Ok(())),
        (TOP, "/zk/x*/config", refused),
        (TOP, "/zk/{nyc,sjx}/config", refused),
        (TOP, "/zk/{global,nyc}/config", refused),
        (TOP, "/zk/{local,sjc}/config", refused),
        ("/zk/local/config", "/zk/{nyc,sjc}/config", refused),
        (TOP, "/zk/*/conf*", refused),
        (TOP, "/zk/*/{a,b}", refused),
        (TOP, "/zk/*", refused),
        (TOP, "/*/config", refused),
        (TOP, "/config", refused),
        ("/config", "/zk/*/config", Err(ErrorKind::UnknownCell)),
    ] {
        let conn = GlobalConn::from_pattern(MetaConn::new(cells(&["nyc", "sjc"])), top, pattern);
        table.check((top, pattern), conn.map(drop).map_err(|err| err.kind()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_close_waits_for_the_writes_of_all_clones_and_closes_them() {
    let fleet = Fleet::new().await;
    let written = fleet.conn.set(SHARD, "1", Version::Any).start();
    fleet.conn.clone().close().await.unwrap();
    written.await.unwrap();
    assert_eq!(fleet.set("2").await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_fenced_write_waits_for_the_copies() {
    let fleet = Fleet::new().await;
    let guard = acquire(fleet.meta.clone(), LOCK).await;
    guard.multi(Multi::new().set(SHARD, "control", Version::Any)).await.unwrap();
    assert_eq!(fleet.copy("nyc").await, "");
    assert_eq!(fleet.set_with(&guard, "1").await.unwrap(), 1);
    assert_eq!(fleet.copy("nyc").await, "1");
    let ops = Multi::new().check(SHARD, Version::Any).set(SHARD, "2", Version::Exact(0));
    let err = fleet.conn.multi_with(&guard, ops).await.unwrap_err();
    assert_eq!((err.kind(), err.index()), (ErrorKind::BadVersion, Some(1)));
}

#[tokio::test(start_paused = true)]
async fn a_former_holder_writes_nothing() {
    let fleet = Fleet::new().await;
    let guard = acquire(fleet.meta.clone(), LOCK).await;
    // The holder does not notice the deletion, so only the servers can reject the write.
    fleet.link.late_event(ROUND);
    fleet.operator.delete(guard.path(), Version::Any).await.unwrap();
    assert_eq!(fleet.set_with(&guard, "1").await.unwrap_err().kind(), ErrorKind::Revoked);

    let guard = acquire(fleet.meta.clone(), LOCK).await;
    fleet.link.refuse();
    fleet.link.drop_request(OpKind::Multi);
    let expire = async {
        tokio::time::sleep(ROUND).await;
        fleet.link.expire();
        fleet.link.accept();
    };
    let (in_flight, ()) = tokio::join!(fleet.set_with(&guard, "2"), expire);
    assert!(in_flight.is_err());
    assert_eq!(fleet.set_with(&guard, "3").await.unwrap_err().kind(), ErrorKind::SessionExpired);
    assert_eq!(fleet.operator.get(SHARD).await.unwrap().stat.version, 0);
}

#[tokio::test(start_paused = true)]
async fn a_grant_that_cannot_fence_the_write_is_refused() {
    let fleet = Fleet::new().await;
    let mount = MountedConn::new(fleet.meta.clone(), SHARD);
    let mut table = Table::default();
    for (row, guard, expected) in [
        ("connection", acquire(fleet.operator.clone(), LOCK).await, ErrorKind::BadArguments),
        ("mount", acquire(mount, "/other").await, ErrorKind::BadArguments),
        ("cell", acquire(fleet.meta.clone(), "/zk/nyc/lock").await, ErrorKind::CrossCell),
    ] {
        let written = fleet.set_with(&guard, "1").await.map_err(|err| err.kind());
        table.check(row, written, Err(expected));
    }
    assert_eq!(fleet.operator.get(SHARD).await.unwrap().stat.version, 0);
}
