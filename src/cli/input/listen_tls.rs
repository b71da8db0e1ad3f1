//! The options with which `zk serve` accepts TLS.

use std::path::PathBuf;

use crate::model::{StorePassword, Tls};

/// The certificates of the gateway's own ports.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS for the gateway's clients")]
pub(crate) struct ListenTlsArgs {
    /// Accept only TLS on all ports except DNS, with this certificate: PEM, or a PKCS12 or JKS key store.
    /// The files are reloaded when they change
    #[arg(long, value_name = "FILE", conflicts_with = "memory")]
    listen_cert: Option<PathBuf>,
    /// The private key for --listen-cert, unless that file contains it
    #[arg(long, value_name = "FILE", requires = "listen_cert")]
    #[arg(conflicts_with = "memory")]
    listen_key: Option<PathBuf>,
    /// A file with the password of the key store or of the encrypted key
    #[arg(long, value_name = "FILE", requires = "listen_cert")]
    #[arg(conflicts_with = "memory")]
    listen_password_file: Option<PathBuf>,
    /// Admit only clients with a certificate that this file trusts: PEM, PKCS12 or JKS. It gives them
    /// no x509 identity
    #[arg(long, value_name = "FILE", requires = "listen_cert")]
    #[arg(conflicts_with = "memory")]
    client_ca: Option<PathBuf>,
    /// A file with the password of --client-ca
    #[arg(long, value_name = "FILE", requires = "client_ca")]
    #[arg(conflicts_with = "memory")]
    client_ca_password_file: Option<PathBuf>,
}

impl ListenTlsArgs {
    /// Returns the settings, or `None` if the ports are not encrypted.
    pub(crate) fn tls(&self) -> Option<Tls> {
        Some(Tls {
            cert: Some(self.listen_cert.clone()?),
            key: self.listen_key.clone(),
            password: self.listen_password_file.clone().map(StorePassword::File),
            ca: self.client_ca.clone(),
            ca_password: self.client_ca_password_file.clone().map(StorePassword::File),
            ..Tls::default()
        })
    }
}
