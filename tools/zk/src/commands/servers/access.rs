//! The options that decide who can use a port: `--insecure`, and the HTTP login.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use zkcells_server::LoginOptions;

use super::listen_tls::ListenTlsArgs;

/// The options that all servers have.
#[derive(Debug, clap::Args)]
pub(super) struct ExposureArgs {
    /// Listen on non-loopback addresses without TLS or a login
    #[arg(long, help_heading = None)]
    pub(super) insecure: bool,
    /// Also accept this host name over HTTP, such as behind an ingress; may be repeated.
    /// IP addresses, localhost and this machine's name are always allowed
    #[arg(long, help_heading = None, value_name = "NAME", value_parser = parse_host_name)]
    pub(super) allow_host: Vec<String>,
    /// Exit when the parent process exits
    #[arg(long, help_heading = None)]
    pub(super) exit_with_parent: bool,
}

fn parse_host_name(text: &str) -> Result<String, String> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if text.is_empty() || !text.chars().all(is_valid) {
        return Err("expected one host name without scheme or port, such as zk.example".into());
    }
    Ok(text.into())
}

impl ExposureArgs {
    /// Whether other machines can reach `ip`, and `--insecure` does not allow that.
    ///
    /// DNS and metrics are never checked: they are read-only, and meant for everyone.
    pub(super) fn is_exposed(&self, ip: IpAddr) -> bool {
        !self.insecure && !ip.to_canonical().is_loopback()
    }

    /// Rejects an exposed ZooKeeper port without TLS. `remedy` precedes `--insecure` in the message.
    pub(super) fn check_zookeeper(&self, address: IpAddr, remedy: &str) -> Result<(), String> {
        if !self.is_exposed(address) {
            return Ok(());
        }
        Err(format!(
            "--address {address} accepts clients from other machines without TLS; add \
             {remedy}--insecure on a trusted network"
        ))
    }
}

/// Who may use the HTTP port.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Access over HTTP")]
pub(super) struct LoginArgs {
    /// Require a bearer token. FILE has lines such as TOKEN or NAME:TOKEN
    #[arg(long, value_name = "FILE")]
    http_token_file: Option<PathBuf>,
    /// Require a password, which browsers ask for. FILE has lines such as USER:PASSWORD
    #[arg(long, value_name = "FILE")]
    http_password_file: Option<PathBuf>,
    /// Require this header, in which a trusted proxy names the user: X-Forwarded-User
    #[arg(long, value_name = "NAME", requires = "trusted_proxy")]
    http_user_header: Option<String>,
    /// The address of a proxy that may send --http-user-header; may be repeated
    #[arg(long, value_name = "IP", requires = "http_user_header")]
    trusted_proxy: Vec<IpAddr>,
}

impl LoginArgs {
    pub(super) fn options(&self) -> LoginOptions {
        LoginOptions {
            token_file: self.http_token_file.clone(),
            password_file: self.http_password_file.clone(),
            user_header: self.http_user_header.clone().map(|it| (it, self.trusted_proxy.clone())),
        }
    }

    pub(super) fn has_login(&self) -> bool {
        self.has_secrets() || self.http_user_header.is_some()
    }

    fn has_secrets(&self) -> bool {
        self.http_token_file.is_some() || self.http_password_file.is_some()
    }

    /// Rejects these options, for a server without HTTP.
    pub(super) fn check_unused(&self) -> Result<(), String> {
        if self.has_login() {
            return Err("the login options apply only to --http; add --http".into());
        }
        Ok(())
    }

    /// Rejects an exposed HTTP port without a login, or with one that is sent in plain text.
    pub(super) fn check(
        &self,
        exposure: &ExposureArgs,
        http: SocketAddr,
        tls: &ListenTlsArgs,
    ) -> Result<(), String> {
        if !exposure.is_exposed(http.ip()) {
            return Ok(());
        }
        if !self.has_login() {
            return Err(format!(
                "--http {http} serves other machines without a login; add --http-password-file, \
                 --http-token-file or --http-user-header, or --insecure on a trusted network"
            ));
        }
        if self.has_secrets() && tls.tls().is_none() {
            return Err(format!(
                "--http {http} receives passwords or tokens from other machines without TLS; add \
                 --listen-cert, or --insecure on a trusted network"
            ));
        }
        Ok(())
    }
}
