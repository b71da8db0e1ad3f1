//! The example's tests run in memory.

use std::time::Duration;

use axum::http::StatusCode;
use tokio::time::{sleep, timeout};
use zkcells::mirror::Mirror;
use zkcells::recipes::TypedNode;
use zkcells::{
    Cells, ConnExt as _, ErrorKind, GlobalConn, MemoryConn, MetaConn, Mode, Result, Version,
    ZkPath, tree,
};

use super::topology::{self, Action, COPIES, KEYSPACES, ServingGraph, Shard, Tablet};
use super::{lead, readiness, start_mirrors};

/// One shard with a tablet in `nyc` and one in `sjc`.
struct Fleet {
    conn: MetaConn,
    global: GlobalConn,
    mirrors: Vec<Mirror>,
    sjc: MemoryConn,
    shard: ZkPath,
    tablets: [ZkPath; 2],
}

fn cells(sites: &[&str], local: &str) -> Result<Cells> {
    let cells = sites.iter().fold(Cells::builder(), |cells, site| cells.cell(*site, "memory:"));
    cells.cell("global", "memory:").local_cell(local).build()
}

async fn ready_mirrors(conn: &MetaConn) -> Result<Vec<Mirror>> {
    let mirrors = start_mirrors(conn).await?;
    for mirror in &mirrors {
        mirror.ready().await?;
    }
    Ok(mirrors)
}

impl Fleet {
    async fn new(local: &str) -> Result<Fleet> {
        let sjc = MemoryConn::new();
        let conn = MetaConn::new(cells(&["nyc", "sjc"], local)?).with_conn("sjc", sjc.clone())?;
        let shard = topology::create_shard(&conn, "commerce", "0").await?;
        let tablets = ["/zk/nyc/vt/tablets/1".parse()?, "/zk/sjc/vt/tablets/2".parse()?];
        for (path, address) in tablets.iter().zip(["db1", "db2"]) {
            let tablet = Tablet { shard: shard.clone(), address: address.into() };
            TypedNode::new(conn.clone(), path).set(&tablet).await?;
        }
        let global = GlobalConn::from_pattern(conn.clone(), KEYSPACES, COPIES)?;
        let mirrors = ready_mirrors(&conn).await?;
        Ok(Fleet { conn, global, mirrors, sjc, shard, tablets })
    }

    /// Returns the primary according to the copy in `site`.
    async fn primary(&self, site: &str) -> Result<Option<ZkPath>> {
        let copy = format!("/zk/{site}/vt/keyspaces/commerce/shards/0");
        Ok(TypedNode::<Shard>::new(self.conn.clone(), copy).get().await?.value.primary)
    }

    async fn graph(&self, site: &str) -> Result<ServingGraph> {
        Ok(TypedNode::new(self.conn.clone(), format!("/zk/{site}/vt/serving")).get().await?.value)
    }
}

#[tokio::test(start_paused = true)]
async fn a_reparent_has_reached_every_site_when_it_returns() -> Result<()> {
    let fleet = Fleet::new("nyc").await?;
    let Fleet { conn, global, sjc, shard, tablets: [tablet, _], .. } = &fleet;
    // The mirror of this site is slow, so the read below would overtake it.
    sjc.delay(Duration::from_millis(200));
    topology::reparent(conn, global, shard, tablet).await?;
    let copy = sjc.ensemble().connect().get("/zk/sjc/vt/keyspaces/commerce/shards/0").await?;
    assert_eq!(copy.data, conn.get(shard).await?.data);
    assert_eq!(fleet.primary("nyc").await?.as_ref(), Some(tablet));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_reparent_waits_for_a_site_that_a_reload_has_added() -> Result<()> {
    let fleet = Fleet::new("nyc").await?;
    let Fleet { conn, global, shard, tablets: [first, second], .. } = &fleet;
    topology::reparent(conn, global, shard, second).await?;
    conn.replace(cells(&["ams", "nyc", "sjc"], "nyc")?)?;
    let err = topology::reparent(conn, global, shard, first).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NotReplicated);
    assert_eq!(err.detail(), Some("/zk/ams/vt/keyspaces: no mirror holds its lock"));
    assert_eq!(fleet.primary("sjc").await?.as_ref(), Some(first));

    // The new mirrors of the other sites are standbys.
    let _mirrors = ready_mirrors(conn).await?;
    topology::reparent(conn, global, shard, second).await?;
    assert_eq!(fleet.primary("ams").await?.as_ref(), Some(second));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_deleted_keyspace_ends_its_election_and_stays_deleted() -> Result<()> {
    let fleet = Fleet::new("nyc").await?;
    let conn = &fleet.conn;
    let keyspace = ZkPath::new(KEYSPACES)?.join("commerce")?;
    let delete = async {
        sleep(Duration::from_secs(1)).await;
        assert!(fleet.graph("sjc").await?.as_of.contains_key(&fleet.shard), "no tablet leads");
        tree::remove_all(conn, &keyspace).await
    };
    let run = || timeout(Duration::from_secs(600), lead(conn, "commerce"));
    let (leader, standby, deleted) = tokio::join!(run(), run(), delete);
    deleted?;
    for ended in [leader, standby] {
        let err = ended.expect("the election keeps running").unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NoNode);
        assert!(err.to_string().contains(&format!("{keyspace} does not exist")), "{err}");
    }
    sleep(Duration::from_secs(600)).await;
    assert_eq!(conn.exists(&keyspace).await?, None);
    assert_eq!(conn.exists("/zk/sjc/vt/keyspaces/commerce").await?, None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_reparent_keeps_unknown_fields_and_reaches_its_tablet() -> Result<()> {
    let Fleet { conn, global, mirrors: _running, shard, tablets: [tablet, _], .. } =
        Fleet::new("nyc").await?;
    conn.set(&shard, r#"{"primary":null,"range":"-80"}"#, Version::Any).await?;
    topology::reparent(&conn, &global, &shard, &tablet).await?;
    assert_eq!(conn.get(&shard).await?.data, format!(r#"{{"primary":"{tablet}","range":"-80"}}"#));

    let mut actions = Vec::new();
    let serving = topology::serve_tablet(&conn, &tablet, |action| actions.push(action));
    assert!(timeout(Duration::from_secs(60), serving).await.is_err());
    assert_eq!(actions, [Action::ReadShard]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_on_a_mistyped_shard_fails_and_creates_nothing() -> Result<()> {
    let Fleet { conn, global, tablets: [tablet, _], .. } = Fleet::new("nyc").await?;
    let typo: ZkPath = "/zk/global/vt/keyspaces/commerce/shards/O".parse()?;
    let err = topology::reparent(&conn, &global, &typo, &tablet).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoNode);
    assert!(err.to_string().contains(&format!("{typo} does not exist")), "{err}");
    assert_eq!(conn.exists(&typo).await?, None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_deleted_tablet_stays_deleted() -> Result<()> {
    let Fleet { conn, tablets: [tablet, _], .. } = Fleet::new("nyc").await?;
    let delete = async {
        sleep(Duration::from_secs(1)).await;
        assert!(conn.exists(tablet.join("pid")?).await?.is_some());
        tree::remove_all(&conn, &tablet).await
    };
    let serving = timeout(Duration::from_secs(600), topology::serve_tablet(&conn, &tablet, drop));
    let (served, deleted) = tokio::join!(serving, delete);
    deleted?;
    assert!(served.is_ok(), "the tablet keeps running");
    sleep(Duration::from_secs(600)).await;
    assert_eq!(conn.exists(&tablet).await?, None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_site_that_is_down_keeps_its_graph_and_does_not_stop_the_others() -> Result<()> {
    let fleet = Fleet::new("nyc").await?;
    let Fleet { conn, global, sjc, shard, tablets: [tablet, _], .. } = &fleet;
    assert!(topology::rebuild(conn).await?.is_empty());
    let before = fleet.graph("sjc").await?;
    conn.create("/zk/nyc/vt/tablets/bad", "{", Mode::Persistent).await?;

    sjc.lose_connection();
    let err = topology::reparent(conn, global, shard, tablet).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NotReplicated);
    let errors = topology::rebuild(conn).await?;
    assert!(
        matches!(&errors[..], [_, _]) && errors.iter().any(|it| it.path().starts_with("/zk/sjc")),
        "{errors:?}"
    );
    let graph = fleet.graph("nyc").await?;
    assert_eq!(
        (&graph.primaries[shard], &graph.replicas[shard][..]),
        (tablet, &["db1".into()][..])
    );
    assert_eq!(
        readiness(conn),
        (StatusCode::OK, "global: connected\nnyc: connected\nsjc: disconnected\n".into())
    );

    sjc.accept();
    assert_eq!(fleet.graph("sjc").await?, before);
    topology::rebuild(conn).await?;
    assert_eq!(fleet.graph("sjc").await?.primaries[shard], *tablet);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn neither_a_deleted_shard_nor_a_bad_one_stops_the_rebuilds() -> Result<()> {
    let fleet = Fleet::new("nyc").await?;
    let Fleet { conn, global, shard, tablets: [tablet, _], .. } = &fleet;
    let newest = topology::create_shard(conn, "commerce", "1").await?;
    topology::rebuild(conn).await?;
    conn.delete(&newest, Version::Any).await?;
    topology::rebuild(conn).await?;
    assert!(fleet.graph("nyc").await?.as_of.keys().eq([shard]));

    conn.create(&newest, "{", Mode::Persistent).await?;
    topology::reparent(conn, global, shard, tablet).await?;
    assert_eq!(topology::rebuild(conn).await?.len(), 1);
    assert_eq!(fleet.graph("nyc").await?.primaries[shard], *tablet);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_tablet_is_not_ready_while_its_own_site_is_down() -> Result<()> {
    let Fleet { conn, sjc, .. } = Fleet::new("sjc").await?;
    assert_eq!(readiness(&conn).0, StatusCode::OK);
    sjc.lose_connection();
    assert_eq!(readiness(&conn).0, StatusCode::SERVICE_UNAVAILABLE);
    Ok(())
}
