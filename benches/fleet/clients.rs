//! A process with idle clients of this crate. `tests/rivals/kazoo_fleet.py` describes its command.

use std::any::Any;
use std::time::Duration;

use futures::future::try_join_all;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use zkcells::recipes::Group;
use zkcells::{CacheOptions, CachedConn};

use crate::servers;
use crate::side::Failure;

/// How long a preload may serve in an outage.
const MAX_STALE: Duration = Duration::from_secs(3600);

/// What a client does with its session.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// Nothing.
    Session,
    /// It is a member of a group.
    Member,
    /// It caches a subtree for outages.
    Preload,
}

/// A client that runs until it is dropped.
pub(crate) type Client = Box<dyn Any>;

/// Returns the shell command that runs [`serve`] for the servers that follow it.
pub(crate) fn command_line() -> Result<String, Failure> {
    let binary = std::env::current_exe()?.to_string_lossy().replace('\'', r"'\''");
    Ok(format!("'{binary}' --clients"))
}

/// Runs the commands on standard input, until its end.
pub(crate) async fn serve(servers: &str) -> Result<(), Failure> {
    let mut clients = Vec::new();
    while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let line = line?;
        let words: Vec<&str> = line.split_whitespace().collect();
        let reply = match words[..] {
            ["version"] => json!({ "version": env!("CARGO_PKG_VERSION") }),
            ["fleet", kind, path, count, spread_ms] => {
                let kind = match kind {
                    "Session" => Kind::Session,
                    "Member" => Kind::Member,
                    "Preload" => Kind::Preload,
                    _ => return Err(format!("no such kind: {kind}").into()),
                };
                let spread = Duration::from_millis(spread_ms.parse()?);
                clients.extend(start(servers, kind, path, count.parse()?, spread).await?);
                json!({ "pid": std::process::id() })
            }
            _ => return Err(format!("no such command: {line}").into()),
        };
        println!("{reply}");
    }
    Ok(())
}

/// Starts `count` clients with a session each, at even intervals over `spread`.
pub(crate) async fn start(
    servers: &str,
    kind: Kind,
    path: &str,
    count: u32,
    spread: Duration,
) -> Result<Vec<Client>, Failure> {
    let clients = (0..count).map(async |n| -> Result<Client, Failure> {
        sleep(spread * n / count).await;
        let conn = servers::connect(servers).await?;
        let client: Client = match kind {
            Kind::Session => Box::new(conn),
            Kind::Member => {
                Box::new(Group::new(conn, path).join(&format!("member-{n}"), "").await?)
            }
            Kind::Preload => {
                let options = CacheOptions::default().with_max_stale(MAX_STALE);
                Box::new(CachedConn::new(conn, options.with_preload(path)?))
            }
        };
        Ok(client)
    });
    try_join_all(clients).await
}
