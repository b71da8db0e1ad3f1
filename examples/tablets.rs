//! The service that the library guide builds: a tablet that registers itself, and follows the tablets of all cells.
//!
//! `cargo run --example tablets` runs it on cells in memory, until Ctrl-C.

use std::time::Duration;

use futures::StreamExt;
use zkcells::recipes::{Lock, PidGuard, PidNode};
use zkcells::view::{self, ViewOptions};
use zkcells::{Cells, Conn, ConnExt, MetaConn, Mode, Multi, Result, Version, tree};

fn cells() -> Result<Cells> {
    if std::env::var_os("ZK_CLIENT_CONFIG").is_some() {
        return Cells::from_env();
    }
    let cells = Cells::builder().cell("nyc", "memory:").cell("global", "memory:");
    // Nothing listens on this port, so sjc is down.
    cells.cell("sjc", "127.0.0.1:1").local_cell("nyc").build()
}

async fn register(conn: impl Conn, name: &str, address: &str) -> Result<PidGuard> {
    let path = format!("/zk/local/vt/tablets/{name}");
    PidNode::new(conn, path).with_contents(address).hold().await
}

async fn follow(conn: impl Conn) -> Result<()> {
    let tablets = view::watch(conn, "/zk/*/vt/tablets/*", ViewOptions::default())?;
    tablets.ready().await?;
    let mut changes = tablets.changes().ready_chunks(1000);
    while changes.next().await.is_some() {
        let nodes = tablets.nodes();
        for (path, node) in &nodes.found {
            println!("{path} is at {}", String::from_utf8_lossy(&node.data));
        }
        for cell in &nodes.failed {
            println!("{} is unavailable: {}", cell.prefix, cell.error);
        }
    }
    Ok(())
}

async fn count_start(conn: &impl Conn) -> Result<()> {
    tree::ensure_path(conn, "/zk/global/vt").await?;
    let change = conn.retry_change("/zk/global/vt/starts", Mode::Persistent, |node| {
        let starts: u64 = match node {
            Some(node) => str::from_utf8(&node.data)?.parse()?,
            None => 0,
        };
        Ok(Some((starts + 1).to_string()))
    });
    change.await?;
    Ok(())
}

async fn migrate(conn: impl Conn) -> Result<()> {
    tree::ensure_path(&conn, "/zk/global/vt/schema").await?;
    let lock = Lock::new(conn, "/zk/global/vt/schema-lock");
    let guard = lock.acquire().within(Duration::from_secs(60)).await?;
    let work = guard.run(async |guard| {
        // A real service would change its database here.
        guard.multi(Multi::new().set("/zk/global/vt/schema", "2", Version::Any)).await
    });
    work.await??;
    Ok(())
}

async fn serve(conn: &MetaConn) -> Result<()> {
    if let Err(error) = tokio::try_join!(count_start(conn), migrate(conn.clone())) {
        eprintln!("continuing without the global cell: {error}");
    }
    follow(conn.clone()).await
}

#[tokio::main]
async fn main() -> Result<()> {
    let conn = MetaConn::new(cells()?);
    let name = format!("db-{}", std::process::id());
    let registration = register(conn.clone(), &name, "10.0.0.7:3306").await?;
    let mut result = Ok(());
    tokio::select! {
        served = serve(&conn) => result = served,
        loss = registration.lost() => eprintln!("no longer registered: {loss:?}"),
        _ = tokio::signal::ctrl_c() => {}
    }
    // Close after an error, too. Otherwise the tablet can stay registered until its session expires.
    let closed = conn.close().await;
    result.and(closed)
}

#[tokio::test]
async fn concurrent_starts_are_all_counted() -> Result<()> {
    let conn = zkcells::MemoryConn::new();
    tokio::try_join!(count_start(&conn), count_start(&conn))?;
    assert_eq!(conn.get("/zk/global/vt/starts").await?.data, "2");
    Ok(())
}
