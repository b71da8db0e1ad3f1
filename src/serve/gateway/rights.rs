//! Finds ACLs that grant rights to the gateway's IP address or TLS certificate.
//!
//! Upstream servers see the gateway's identity, so every client of the gateway would inherit those rights.

use std::net::{IpAddr, UdpSocket};

use futures::future::join_all;
use futures::stream::{self, StreamExt as _};

use crate::cells::{Address, CellConfig, Cells};
use crate::conn::memory::access::in_network;
use crate::conn::{Conn as _, ConnExt as _, dialer, meta::MetaConn};
use crate::error::{Error, ErrorKind};
use crate::node::Acl;
use crate::path::{CellName, ZkPath};
use crate::tree;

/// The maximum number of concurrent ACL reads per cell.
const MAX_CONCURRENT_READS: usize = 1000;

/// Reads all ACLs. Returns an error for each cell that grants rights to the gateway or cannot be read.
pub(super) async fn check(cells: &Cells) -> Vec<Error> {
    let dialers = dialer::defaults(Some(std::time::Duration::ZERO));
    let conn = MetaConn::with_dialers(cells.clone(), dialers);
    let known = cells.known();
    let checked = join_all(known.iter().map(|cell| check_cell(&conn, cells, cell))).await;
    // An unreachable server ends the session by its timeout.
    let _ = conn.close().await;
    checked.into_iter().filter_map(Result::err).collect()
}

async fn check_cell(conn: &MetaConn, cells: &Cells, cell: &CellName) -> Result<(), Error> {
    let config = cells.cell(cell)?;
    let addresses = own_addresses(&config).await;
    if addresses.is_empty() {
        return Ok(());
    }
    let top = Cells::path_of(cell);
    let mut paths = match tree::walk_partial(conn, &top).await {
        // Nothing has been written to this cell yet.
        Err(err) if err.kind() == ErrorKind::NoNode => return Ok(()),
        found => found?.paths,
    };
    paths.push(top);
    let mut lists = stream::iter(paths)
        .map(|path| async move { (conn.acl(&path).await, path) })
        .buffer_unordered(MAX_CONCURRENT_READS);
    while let Some((acl, path)) = lists.next().await {
        match acl {
            Ok((acl, _)) => check_acl(&acl, &path, &config, &addresses)?,
            // The node was deleted meanwhile, or the gateway may not read its ACL.
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => {}
            Err(err) => return Err(err),
        }
    }
    Ok(())
}

/// Fails if an `ip` entry matches `addresses`. With a client certificate, any `x509` entry fails too.
fn check_acl(
    acl: &[Acl],
    path: &ZkPath,
    config: &CellConfig,
    addresses: &[IpAddr],
) -> Result<(), Error> {
    let has_certificate = config.tls.as_ref().is_some_and(|tls| tls.cert.is_some());
    let is_own = |entry: &&Acl| match &*entry.scheme {
        "ip" => addresses.iter().any(|own| in_network(&own.to_string(), &entry.id)),
        "x509" => has_certificate,
        _ => false,
    };
    match acl.iter().find(is_own) {
        None => Ok(()),
        Some(entry) => Err(Error::new("serve", path, ErrorKind::NoAuth).with_detail(format!(
            "its access list has {entry}, which would give these rights to all clients of this gateway; \
             change the list, or run the gateway on another machine"
        ))),
    }
}

/// Returns the local IP addresses from which this machine reaches the servers of a cell.
async fn own_addresses(config: &CellConfig) -> Vec<IpAddr> {
    let servers: Vec<String> = match &config.address {
        Address::Zk(hosts) => hosts.hosts().to_vec(),
        Address::Replicated(set) => {
            let quorums = set.quorums.iter().filter_map(|quorum| match quorum {
                Address::Zk(hosts) => Some(hosts.hosts()),
                _ => None,
            });
            quorums.flatten().cloned().collect()
        }
        Address::Memory(_) => return vec![IpAddr::from([127, 0, 0, 1])],
    };
    let mut own = Vec::new();
    for server in servers {
        for server in tokio::net::lookup_host(&server).await.into_iter().flatten() {
            let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            // Connecting a UDP socket selects the local address without sending a packet.
            let address = UdpSocket::bind(any).and_then(|socket| {
                socket.connect(server)?;
                socket.local_addr()
            });
            own.extend(address.ok().map(|address| address.ip()));
        }
    }
    own.sort_unstable();
    own.dedup();
    own
}
