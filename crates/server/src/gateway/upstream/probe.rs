//! `Probe`: in the rehearsal of a split, the gateway uses the new servers as it would after the move.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use zkcells::conn::servers::Servers;
use zkcells::{Address, CellConfig, ConnExt as _, Hosts, Moment};
use zkcells_wire::{ErrorCode, Hidden, OpCode, Request, Response};

use super::link::{LinkDialer, ServerLink, handshake};

/// How long a probe may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// The session timeout of its links, which send no pings.
const SESSION_TIMEOUT: Duration = Duration::from_secs(120);

/// How many links are opened at once.
const MAX_CONCURRENT_DIALS: usize = 16;

/// How many of the last links are opened one at a time. ZooKeeper counts a connection some time after it has accepted
/// it, so a burst can exceed `maxClientCnxns`.
const SINGLE_DIALS: usize = 64;

/// What the gateway and its clients need from the new servers.
pub(super) struct Needs {
    pub(super) links: usize,
    /// Whether a client has used SASL.
    pub(super) uses_sasl: bool,
    /// Whether the old servers enforce authentication.
    pub(super) is_enforcing: bool,
}

/// The result of a probe. Its links stay open, because gateways that share an address also share `maxClientCnxns`.
pub(super) struct Probe {
    /// The `czxid` of the plan that has requested it.
    pub(super) plan: i64,
    links: Result<Vec<HeldLink>, String>,
}

struct HeldLink {
    link: ServerLink,
    _file: OwnedSemaphorePermit,
}

impl Probe {
    /// Opens links to the servers of `config`. Each takes one of `files`.
    pub(super) async fn run(
        plan: i64,
        config: &CellConfig,
        needs: Needs,
        files: &Arc<Semaphore>,
    ) -> Probe {
        Probe { plan, links: open_all(config, needs, files).await }
    }

    /// Returns the number of links, or why the servers cannot be used.
    pub(super) fn report(&self) -> Result<usize, String> {
        self.links.as_ref().map(Vec::len).map_err(String::clone)
    }
}

async fn open_all(
    config: &CellConfig,
    needs: Needs,
    files: &Arc<Semaphore>,
) -> Result<Vec<HeldLink>, String> {
    let Address::Zk(hosts) = &config.address else { return Err("there are no servers".into()) };
    let dialer_of = |hosts: &Hosts| LinkDialer::Servers(Servers::new(hosts, config.tls.clone()));
    let deadline = Moment::after(PROBE_TIMEOUT);
    let mut links = Vec::new();
    for host in hosts.hosts() {
        let one = host.parse().map_err(|_| format!("{host} is no address"))?;
        let mut held = open(&dialer_of(&one), files, deadline).await.map_err(|why| {
            format!(
                "{host} cannot be reached ({why}); check DNS, firewalls, TLS and maxClientCnxns"
            )
        })?;
        let checked = timeout(deadline.remaining(), check_server(&mut held.link, &needs)).await;
        checked.unwrap_or(Err("does not reply")).map_err(|why| format!("{host} {why}"))?;
        links.push(held);
    }
    if needs.is_enforcing && !config.auth.is_empty() {
        let (conn, _) = config.connect_without_chroot(None).map_err(|err| err.to_string())?;
        let synced = conn.sync("/").await;
        // Otherwise the session expires.
        let _ = conn.close().await;
        synced.map_err(|err| format!("its own credentials do not work there ({err})"))?;
    }
    let all = dialer_of(hosts);
    for (goal, at_once) in
        [(needs.links.saturating_sub(SINGLE_DIALS), MAX_CONCURRENT_DIALS), (needs.links, 1)]
    {
        let dials = stream::iter(links.len()..goal).map(|_| open(&all, files, deadline));
        let mut dials = dials.buffer_unordered(at_once);
        while let Some(opened) = dials.next().await {
            let held = opened.map_err(|why| {
                format!(
                    "it cannot open the {} connections that it needs ({why}); check maxClientCnxns on the new servers",
                    needs.links
                )
            })?;
            links.push(held);
        }
    }
    Ok(links)
}

async fn open(
    dialer: &LinkDialer,
    files: &Arc<Semaphore>,
    deadline: Moment,
) -> Result<HeldLink, String> {
    let file = files.clone().try_acquire_owned();
    let _file = file.map_err(|_| "the gateway has too many open files; raise ulimit -n")?;
    let request = handshake(SESSION_TIMEOUT, None);
    let link = dialer.open(&request, deadline, |_| {}).await.map_err(|refusal| refusal.why)?;
    Ok(HeldLink { link, _file })
}

/// Fails if the server of `link` authenticates differently from the old ones. The error follows its name.
async fn check_server(link: &mut ServerLink, needs: &Needs) -> Result<(), &'static str> {
    if !needs.is_enforcing {
        let reply = link.call(&Request::Sync { path: "/".into() }).await;
        match reply.map(|it| it.code) {
            Ok(ErrorCode::OK) => {}
            Ok(ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH) => {
                return Err("enforces authentication, and the old servers do not");
            }
            _ => return Err("does not complete a sync"),
        }
    }
    if needs.uses_sasl {
        // A server with SASL replies to an empty token with a challenge or an error.
        let reply = link.call(&Request::Sasl { token: Hidden::from(&b""[..]) }).await;
        if let Ok(Ok(Response::Sasl { token })) = reply.map(|it| it.decode(OpCode::Sasl))
            && token.0.is_none_or(|challenge| challenge.is_empty())
        {
            return Err(
                "has no SASL, which clients of the cell use; give it the old servers' JAAS settings",
            );
        }
    }
    Ok(())
}
