//! The router that the library guide builds. It prefers the backends of its own site, and survives cells that are down.
//!
//! This runs it on two cells in memory and one that is down, until Ctrl-C:
//!
//! ```text
//! ZK_CLIENT_CONFIG=examples/router/zk_client.json ZK_CLIENT_LOCAL_CELL=nyc cargo run --example router nyc-1 10.1.0.1:80
//! ```

use std::collections::HashSet;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use zkcells::recipes::{Group, LiveMembers, LiveValue, TypedNode};
use zkcells::{BoxError, Cells, Conn, MetaConn, Result, ZkPath};

struct Router {
    local: ZkPath,
    backends: LiveMembers,
    settings: LiveValue<Settings>,
}

impl Router {
    async fn start(conn: &MetaConn) -> Result<Router> {
        let local = Cells::path_of(&conn.cells().local()?); // for example /zk/nyc
        conn.cells().address_of(&local)?; // fails if that cell is not configured
        let backends = Group::new(conn.clone(), "/zk/*/app/backends").follow()?;
        let settings = TypedNode::new(conn.clone(), SETTINGS);
        let settings = settings.follow_or(Settings::default()).await?;
        match backends.ready().await {
            Err(error) if !error.is_transient() => Err(error),
            _ => Ok(Router { local, backends, settings }),
        }
    }

    /// Returns the address of a local backend, or else of one in another site.
    fn lookup(&self) -> Option<String> {
        let settings = self.settings.get();
        let backends = self.backends.get();
        let usable = || backends.found.iter().filter(|it| !settings.drained.contains(&it.id));
        let backend = usable().find(|it| it.path.is_in(&self.local)).or(usable().next())?;
        Some(String::from_utf8_lossy(&backend.data).into_owned())
    }
}

const SETTINGS: &str = "/zk/global/app/settings";

#[derive(Default, serde::Deserialize)]
#[serde(default)] // a later release can add fields
struct Settings {
    /// The names of the backends that get no requests.
    drained: HashSet<String>,
}

async fn register(conn: &MetaConn, name: &str, address: &str) -> Result<(), BoxError> {
    let group = Group::new(conn.clone(), "/zk/local/app/backends");
    let membership = group.join(name, address).within(Duration::MAX).await?;
    println!("registered as {}", membership.path());
    Err(format!("no longer registered: {:?}", membership.lost().await).into())
}

/// Stands in for your request handlers.
async fn serve(router: &Router) {
    loop {
        println!("routing to {:?}", router.lookup());
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().init(); // logs outages and recoveries
    let args: Vec<String> = std::env::args().collect();
    let [_, name, address] = &args[..] else { return Err("usage: router NAME ADDRESS".into()) };
    let conn = MetaConn::new(Cells::from_env()?);
    let router = Router::start(&conn).await?;
    let mut sigterm = signal(SignalKind::terminate())?;
    let result = tokio::select! {
        result = register(&conn, name, address) => result,
        () = serve(&router) => Ok(()),
        _ = sigterm.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    conn.close().await?;
    result
}

#[tokio::test(start_paused = true)]
async fn lookups_succeed_while_the_local_cell_is_down() -> Result<()> {
    let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:");
    let cells = cells.cell("global", "memory:").local_cell("nyc").build()?;
    let nyc = zkcells::MemoryConn::new();
    let conn = MetaConn::new(cells).with_conn("nyc", nyc.clone())?;
    // This backend has its own session, which the faults below do not affect.
    let near = Group::new(nyc.ensemble().connect(), "/zk/nyc/app/backends");
    let _near = near.join("nyc-1", "near:80").await?;
    let _far = Group::new(conn.clone(), "/zk/sjc/app/backends").join("sjc-1", "far:80").await?;

    // The router starts without its own cell.
    nyc.lose_connection();
    let router = Router::start(&conn).await?;
    assert_eq!(router.lookup().as_deref(), Some("far:80"));

    // It prefers that cell once it has recovered.
    nyc.accept();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(router.lookup().as_deref(), Some("near:80"));

    // In the next outage, it keeps the last known backends.
    nyc.lose_connection();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(router.lookup().as_deref(), Some("near:80"));
    Ok(())
}

#[tokio::test]
async fn concurrent_deploys_are_all_counted() -> Result<()> {
    use zkcells::{ConnExt, MemoryConn, Mode, tree};

    let conn = MemoryConn::new();
    tree::ensure_path(&conn, "/zk/global/app").await?;
    let count_deploy = || {
        conn.retry_change("/zk/global/app/deploys", Mode::Persistent, |node| {
            let deploys: u64 = match node {
                Some(node) => str::from_utf8(&node.data)?.parse()?,
                None => 0,
            };
            Ok(Some((deploys + 1).to_string()))
        })
    };
    tokio::try_join!(count_deploy(), count_deploy())?;
    assert_eq!(conn.get("/zk/global/app/deploys").await?.data, "2");
    Ok(())
}

#[tokio::test]
async fn a_deploy_drains_a_backend_under_the_lock() -> Result<()> {
    use zkcells::{MemoryConn, Multi, Version, recipes::Lock, tree};

    let conn = MemoryConn::new();
    tree::ensure_path(&conn, SETTINGS).await?;
    let lock = Lock::new(conn.clone(), "/zk/global/app/deploy-lock");
    let guard = lock.acquire().within(Duration::from_secs(60)).await?;
    let work = guard.run(async |guard| {
        guard.multi(Multi::new().set(SETTINGS, r#"{"drained": ["nyc-1"]}"#, Version::Any)).await
    });
    work.await??;

    let settings = TypedNode::<Settings>::new(conn, SETTINGS).get().await?;
    assert!(settings.value.drained.contains("nyc-1"));
    Ok(())
}
