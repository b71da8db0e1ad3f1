//! The options of `zk gateway` that record and limit what a gateway's clients do.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use zkcells_server::{GatewayBuilder, IpNet};

/// The options for the audit log, slow requests, `zk top`, the rate limit and the PROXY protocol.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Traffic")]
pub(super) struct TrafficArgs {
    /// Append a line of JSON to this file for each write: who, which path, and the result; never data.
    /// `-` is standard output. SIGHUP opens the file again
    #[arg(long, value_name = "FILE")]
    audit_log: Option<PathBuf>,
    /// Log requests that take at least this long
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    #[arg(value_parser = zkcells_text::parse_duration)]
    slow_request: Duration,
    /// Slow down each client address to N requests a second on the ZooKeeper ports
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    rate_limit: Option<NonZeroU32>,
    /// Keep no statistics for `zk top`, which show all clients to the users of --http
    #[arg(long)]
    no_top: bool,
    /// Require a PROXY protocol header (v1 or v2) from this load balancer or network, and use its client
    /// address for limits and logs; may be repeated. It applies to --port and --http
    #[arg(long, value_name = "IP[/BITS]", value_parser = parse_network)]
    proxy_protocol_from: Vec<IpNet>,
}

fn parse_network(text: &str) -> Result<IpNet, &'static str> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(IpNet::from(address.to_canonical()));
    }
    text.parse().map_err(|_| "expected an IP address or a network, such as 10.0.0.0/24")
}

fn parse_rate(text: &str) -> Result<NonZeroU32, &'static str> {
    text.parse().map_err(|_| "expected a number above 0; for no limit, omit the option")
}

impl TrafficArgs {
    /// Whether the audit log goes to standard output.
    pub(super) fn uses_stdout(&self) -> bool {
        self.audit_log.as_ref().is_some_and(|file| file.as_os_str() == "-")
    }

    pub(super) fn apply(&self, options: &mut GatewayBuilder) {
        options.slow_request = self.slow_request;
        options.audit_log.clone_from(&self.audit_log);
        options.rate_limit = self.rate_limit;
        options.proxy_protocol_sources.clone_from(&self.proxy_protocol_from);
        options.has_top = !self.no_top;
        options.web.hides_traffic = self.no_top;
    }
}
