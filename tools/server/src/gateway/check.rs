//! Checks whether cells can be served: their ports, their servers and their ACLs.
//!
//! Servers see the gateway's address and certificate, so all its clients get the permissions granted to either.

use std::collections::HashMap;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use futures::future::join_all;
use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::internal::servers::Servers;
use zkcells::internal::{CellConfig, default_dialer, if_exists};
use zkcells::{
    Acl, Address, CellName, Cells, Conn as _, ConnCache, ConnExt as _, Error, ErrorKind, MetaConn,
    Moment, Tls, ZkPath, tree,
};
use zkcells_wire::rules::in_network;

use super::upstream::link::explain_full;

/// The maximum number of concurrent ACL reads per cell.
const MAX_CONCURRENT_READS: usize = 1000;

/// How many nodes are reported for one cell.
const MAX_REPORTED: usize = 100;

/// How long the servers may take to respond to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Whose ACLs a check reads.
#[derive(Clone, Copy)]
pub(super) enum AclScope {
    Roots,
    AllNodes,
}

/// Returns the problems of the cells `names`.
pub(super) async fn check(cells: &Cells, names: &[CellName], scope: AclScope) -> Vec<Error> {
    let dialer = default_dialer(Some(Duration::ZERO));
    let conn = MetaConn::from_cache(ConnCache::with_dialer(cells.clone(), dialer));
    let check_one = async |cell: &CellName| {
        let mut problems = Vec::new();
        let checked = check_cell(&conn, cells, cell, scope, &mut problems).await;
        problems.into_iter().chain(checked.err())
    };
    let problems = join_all(names.iter().map(check_one)).await;
    // If the server is unreachable, the session expires.
    let _ = conn.close().await;
    problems.into_iter().flatten().collect()
}

/// Adds the `problems` after which the check can continue. Returns the error that stops it.
async fn check_cell(
    conn: &MetaConn,
    cells: &Cells,
    cell: &CellName,
    scope: AclScope,
    problems: &mut Vec<Error>,
) -> Result<(), Error> {
    let config = cells.cell(cell)?;
    problems.extend(check_servers(&config).await.err());
    let top = Cells::path_of(cell);
    if conn.session(&top).await?.is_read_only() {
        let why =
            "its servers have no quorum, so only clients that allow read-only mode are served";
        return Err(Error::new("serve", top.as_str(), ErrorKind::NotSent).with_detail(why));
    }
    check_acls(conn, &config, scope, problems).await
}

/// Returns an error if `cell` rejects anonymous clients, but admits the gateway by its certificate alone.
pub(super) async fn check_admission(cells: &Cells, cell: &CellName) -> Option<Error> {
    let config = cells.cell(cell).ok()?;
    let with_cert = config.tls.clone().filter(|tls| tls.cert.is_some())?;
    let mut without_cert = with_cert.clone();
    without_cert.cert = None;
    without_cert.key = None;
    read_anonymously(&config, with_cert).await.ok()?;
    read_anonymously(&config, without_cert)
        .await
        .err()
        .filter(|it| it.kind() == ErrorKind::AuthFailed)?;
    Some(Error::new("serve", Cells::path_of(cell).as_str(), ErrorKind::Config).with_detail(
        "its servers admit only clients with a certificate, but this gateway presents its own \
         certificate for every client; require client certificates with --listen-cert and --client-ca",
    ))
}

/// Sends a request to a cell, with `tls` and without credentials.
async fn read_anonymously(config: &CellConfig, tls: Tls) -> Result<(), Error> {
    let mut anonymous = config.clone();
    anonymous.tls = Some(tls);
    anonymous.auth.clear();
    let conn = anonymous.connect_to_ensemble()?;
    let read = conn.exists("/").await;
    // If the server is unreachable, the session expires.
    let _ = conn.close().await;
    read.map(drop)
}

/// Fails if a server accepts no more connections from this machine.
async fn check_servers(config: &CellConfig) -> Result<(), Error> {
    let Address::Zk(hosts) = &config.address else { return Ok(()) };
    let survey = Servers::new(hosts, config.tls.clone()).survey(Moment::now(), PROBE_TIMEOUT).await;
    if survey.full.is_empty() {
        return Ok(());
    }
    let err = Error::new("serve", Cells::path_of(&config.name).as_str(), ErrorKind::NotSent);
    Err(err.with_detail(explain_full(&survey.full)))
}

/// Adds an error for each node that grants permissions to the gateway.
async fn check_acls(
    conn: &MetaConn,
    config: &CellConfig,
    scope: AclScope,
    problems: &mut Vec<Error>,
) -> Result<(), Error> {
    let addresses = own_addresses(config).await;
    let top = Cells::path_of(&config.name);
    let mut paths = match scope {
        AclScope::Roots => Vec::new(),
        AclScope::AllNodes => {
            if_exists(tree::walk_partial(conn, &top).await)?.unwrap_or_default().found
        }
    };
    paths.push(top);
    let mut lists = stream::iter(paths)
        .map(|path| async move { (conn.acl(&path).await, path) })
        .buffer_unordered(MAX_CONCURRENT_READS);
    while let Some((acl, path)) = lists.next().await {
        match acl {
            Ok(_) if problems.len() >= MAX_REPORTED => break,
            Ok((acl, _)) => problems.extend(check_acl(&acl, &path, config, &addresses).err()),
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
            "its ACL has {entry}, which gives these permissions to all clients of this gateway; \
             change the ACL, or run the gateway on another machine"
        ))),
    }
}

/// Returns the local IP addresses from which this machine reaches the servers of a cell.
async fn own_addresses(config: &CellConfig) -> Vec<IpAddr> {
    let Address::Zk(hosts) = &config.address else { return vec![IpAddr::from([127, 0, 0, 1])] };
    let mut own = Vec::new();
    for server in Servers::new(hosts, None).addresses().await {
        let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        // Connecting a UDP socket selects the local address without sending a packet.
        let address = UdpSocket::bind(any).and_then(|socket| {
            socket.connect(server)?;
            socket.local_addr()
        });
        own.extend(address.ok().map(|address| address.ip()));
    }
    own.sort_unstable();
    own.dedup();
    own
}

/// Fails if two cells have the same `gateway_port`.
pub(super) fn check_ports(cells: &Cells) -> Result<(), Error> {
    let mut owners = HashMap::new();
    for (cell, number) in cells.gateway_ports() {
        if let Some(other) = owners.insert(number, cell.clone()) {
            let why = format!("{other} also has the gateway_port {number}; give each cell its own");
            return Err(Error::new("serve", cell.as_str(), ErrorKind::Config).with_detail(why));
        }
    }
    Ok(())
}
