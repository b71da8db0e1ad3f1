//! DNS queries for `dns-srv://` addresses. Nothing is cached here, so each dial sees the current records.

use std::net::SocketAddr;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::RData;
use tokio::time::timeout;

use super::dns_reply::{DnsReply, LookupError};
use crate::model::SrvName;

/// The longest time for a lookup, with all retries and search domains.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);
/// How long to wait for one reply. A lost datagram must leave time for another query.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1500);

/// Returns the targets of the SRV records as `host:port`, at least one. The error is one line.
///
/// Like ZooKeeper's client, it ignores priorities and weights.
pub(super) async fn targets(srv: SrvName) -> Result<Vec<String>, String> {
    let lookup = async { resolver(srv.dns_server)?.srv_lookup(srv.name.as_str()).await };
    let found = match timeout(LOOKUP_TIMEOUT, lookup).await.unwrap_or(Err(NetError::Timeout)) {
        Ok(found) => found.answers().to_vec(),
        Err(err) if err.is_no_records_found() => Vec::new(),
        Err(err) => return Err(explain(&err)),
    };
    let mut targets = Vec::new();
    for record in found {
        // The target `.` means that there is no such service.
        if let RData::SRV(srv) = record.data
            && !srv.target.is_root()
            && srv.port != 0
        {
            targets.push(format!("{}:{}", srv.target.to_ascii().trim_end_matches('.'), srv.port));
        }
    }
    targets.sort_unstable();
    targets.dedup();
    if targets.is_empty() { Err("the name has no SRV records".into()) } else { Ok(targets) }
}

/// Resolves `target`, which is `host:port`, at `dns_server`.
pub(super) async fn addresses(
    target: &str,
    dns_server: SocketAddr,
) -> Result<DnsReply, LookupError> {
    let Some((host, Ok(port))) = target.rsplit_once(':').map(|(host, port)| (host, port.parse()))
    else {
        return Ok(DnsReply::UnknownHost);
    };
    let lookup = async { resolver(Some(dns_server))?.lookup_ip(format!("{host}.")).await };
    match timeout(LOOKUP_TIMEOUT, lookup).await.unwrap_or(Err(NetError::Timeout)) {
        Ok(found) => {
            Ok(DnsReply::Found(found.iter().map(|ip| SocketAddr::new(ip, port)).collect()))
        }
        Err(NetError::Dns(DnsError::ResponseCode(ResponseCode::ServFail))) => {
            Ok(DnsReply::ServerFailure)
        }
        Err(NetError::Dns(_)) => Ok(DnsReply::UnknownHost),
        Err(err) => Err(LookupError { why: explain(&err), keeps_previous: true }),
    }
}

/// Returns a resolver that queries `dns_server`, or else the servers in `/etc/resolv.conf`.
fn resolver(dns_server: Option<SocketAddr>) -> Result<TokioResolver, NetError> {
    let mut builder = match dns_server {
        None => TokioResolver::builder_tokio()?,
        Some(address) => {
            let mut server = NameServerConfig::udp_and_tcp(address.ip());
            server.connections.iter_mut().for_each(|connection| connection.port = address.port());
            let config = ResolverConfig::from_name_servers(vec![server]);
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
        }
    };
    let options = builder.options_mut();
    options.timeout = options.timeout.min(QUERY_TIMEOUT);
    options.use_hosts_file = ResolveHosts::Never;
    builder.build()
}

fn explain(err: &NetError) -> String {
    match err {
        NetError::Timeout | NetError::NoConnections => "the DNS server does not respond".into(),
        NetError::Dns(DnsError::ResponseCode(code)) => format!("the DNS server replied: {code}"),
        err => format!("the DNS lookup failed: {err}"),
    }
}
