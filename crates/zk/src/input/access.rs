//! The options of `zk serve` that decide who can use a port: the HTTP login, the metrics port and `--insecure`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use zkcells_server::GatewayBuilder;

const HEADING: &str = "Access";

/// The HTTP login, the metrics port and `--insecure`.
#[derive(Debug, clap::Args)]
pub(crate) struct AccessArgs {
    /// Require a bearer token for --http. FILE has lines such as TOKEN or NAME:TOKEN
    #[arg(long, help_heading = HEADING, value_name = "FILE", requires = "http")]
    #[arg(conflicts_with = "memory")]
    http_token_file: Option<PathBuf>,
    /// Require a password for --http, which browsers ask for. FILE has lines such as USER:PASSWORD
    #[arg(long, help_heading = HEADING, value_name = "FILE", requires = "http")]
    #[arg(conflicts_with = "memory")]
    http_password_file: Option<PathBuf>,
    /// Require this header for --http, in which a trusted proxy names the user: X-Forwarded-User
    #[arg(long, help_heading = HEADING, value_name = "NAME", requires_all = ["http", "trusted_proxy"])]
    #[arg(conflicts_with = "memory")]
    http_user_header: Option<String>,
    /// The address of a proxy that may send --http-user-header; may be repeated
    #[arg(long, help_heading = HEADING, value_name = "IP", requires = "http_user_header")]
    #[arg(conflicts_with = "memory")]
    trusted_proxy: Vec<IpAddr>,
    /// Serve only /metrics, /healthz and /readyz at this address, without a login. /metrics then leaves --http
    #[arg(long, help_heading = HEADING, value_name = "IP:PORT", conflicts_with = "memory")]
    pub(crate) metrics: Option<SocketAddr>,
    /// Listen on other addresses than loopback without TLS or a login
    #[arg(long, help_heading = HEADING)]
    insecure: bool,
}

/// Where a server listens. DNS and metrics are missing: they are read-only, and meant for everyone.
pub(crate) struct Listeners {
    pub(crate) zookeeper: IpAddr,
    pub(crate) http: Option<SocketAddr>,
    pub(crate) control: Option<SocketAddr>,
    pub(crate) is_memory: bool,
    pub(crate) has_tls: bool,
}

impl AccessArgs {
    /// Returns `options` with the logins.
    pub(crate) fn apply(&self, options: GatewayBuilder) -> GatewayBuilder {
        let options =
            self.http_token_file.iter().fold(options, GatewayBuilder::with_http_token_file);
        let options =
            self.http_password_file.iter().fold(options, GatewayBuilder::with_http_password_file);
        match &self.http_user_header {
            Some(name) => options.with_http_user_header(name, self.trusted_proxy.clone()),
            None => options,
        }
    }

    /// Rejects a port that other machines can reach unprotected, unless `--insecure` allows it.
    pub(crate) fn check(&self, listeners: &Listeners) -> Result<(), String> {
        let is_exposed = |ip: IpAddr| !self.insecure && !ip.to_canonical().is_loopback();
        let Listeners { zookeeper, http, control, is_memory, has_tls } = *listeners;
        if is_exposed(zookeeper) && !has_tls {
            let remedy = if is_memory { "" } else { "--listen-cert, or " };
            return Err(format!(
                "--address {zookeeper} accepts clients from other machines without TLS; add \
                 {remedy}--insecure on a trusted network"
            ));
        }
        if let Some(control) = control.filter(|control| is_exposed(control.ip())) {
            return Err(format!(
                "--control {control} lets other machines reset the tree; add --insecure on a \
                 trusted network"
            ));
        }
        let Some(http) = http.filter(|http| is_exposed(http.ip())) else { return Ok(()) };
        let has_secrets = self.http_token_file.is_some() || self.http_password_file.is_some();
        if !has_secrets && self.http_user_header.is_none() {
            return Err(format!(
                "--http {http} serves other machines without a login; add --http-password-file, \
                 --http-token-file or --http-user-header, or --insecure on a trusted network"
            ));
        }
        if has_secrets && !has_tls {
            return Err(format!(
                "--http {http} receives passwords or tokens from other machines without TLS; add \
                 --listen-cert, or --insecure on a trusted network"
            ));
        }
        Ok(())
    }
}
