//! The sync link: a second session beside the shared link, which sends the `sync` requests of all its clients.
//!
//! A `sync` waits for the leader, and holds up all later requests of its session. On the shared link, a pause of the
//! leader would therefore stop all reads, although a follower still serves them.
//!
//! The reply to a `sync` has a zxid that covers all earlier writes. So the clients get their replies once the shared
//! link has seen that zxid, too. If it lags, or the sync link fails, the shared link sends their requests itself.
//! A later `sync` may then overtake one of the same client. That is safe, because its success covers the earlier one.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use zkcells::DEFAULT_TIMEOUT;
use zkcells::internal::Backoff;
use zkcells_wire::raw::RawReply;
use zkcells_wire::{ErrorCode, Request};

use super::cell::Upstream;
use super::link::{ServerLink, handshake};
use crate::gateway::cache::position::ClientPosition;
use crate::gateway::cache::shared_link::SharedLink;

/// Serves the `sync` requests of the shared link to `server`, in the task of that link.
pub(super) async fn run(upstream: &Upstream, server: Option<SocketAddr>) -> Infallible {
    let shared = &upstream.shared;
    loop {
        let mut opening = pin!(open(upstream, server));
        // Until the sync link is open, the shared link sends the `sync` requests itself.
        let link = loop {
            tokio::select! {
                biased;
                link = &mut opening => break link,
                clients = next_clients(shared) => shared.send_syncs(&clients),
            }
        };
        serve(shared, link).await;
    }
}

/// Opens a sync link to `server`. On any other server, nothing would notice that it is frozen or a deposed leader.
async fn open(upstream: &Upstream, server: Option<SocketAddr>) -> ServerLink {
    let request = handshake(upstream.settings.max_timeout, None);
    let mut pauses = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
    loop {
        let dialer = upstream.dialer();
        if let Ok(Some(link)) = timeout(DEFAULT_TIMEOUT, dialer.open_at(server, &request)).await
            && !link.timeout().is_zero()
        {
            return link;
        }
        sleep(pauses.next_delay()).await;
    }
}

/// Waits for clients that have sent a `sync`. One `sync` that starts afterwards serves them all.
async fn next_clients(shared: &SharedLink) -> Vec<i64> {
    poll_fn(|cx| shared.poll_syncs(cx.waker())).await
}

/// Uses `link` until it fails.
async fn serve(shared: &SharedLink, mut link: ServerLink) {
    let ping_interval = link.timeout() / 3;
    loop {
        let Ok(clients) = timeout(ping_interval, next_clients(shared)).await else {
            if call(&mut link, &Request::Ping {}).await.is_none() {
                return;
            }
            continue;
        };
        let Some(reply) = call(&mut link, &Request::Sync { path: "/".into() }).await else {
            return shared.send_syncs(&clients);
        };
        if reply.code == ErrorCode::OK && reaches(shared, reply.zxid).await {
            shared.finish_syncs(&clients, &reply);
        } else {
            shared.send_syncs(&clients);
        }
    }
}

/// Returns the reply to `request`; `None` if the link fails.
async fn call(link: &mut ServerLink, request: &Request) -> Option<RawReply> {
    // By default, these are the five ticks after which a follower gives up its leader (`syncLimit`).
    let limit = link.timeout() / 4;
    timeout(limit, link.call(request)).await.ok()?.ok()
}

/// Whether the shared link has seen `zxid`, after at most one round trip.
async fn reaches(shared: &SharedLink, zxid: i64) -> bool {
    // If the servers are read ports of other gateways, each session has its own zxids.
    if zxid <= 0 || ClientPosition::is_header(zxid) {
        return false;
    }
    // Every reply has the server's latest zxid, so a cheap read brings the shared link up to date.
    if shared.zxid() < zxid
        && let Some(replies) = shared.submit(&[Request::Exists { path: "/".into(), watch: false }])
    {
        join_all(replies).await;
    }
    shared.zxid() >= zxid
}
