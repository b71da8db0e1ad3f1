//! The options with which a server accepts TLS.

use std::path::PathBuf;

use zkcells::{StorePassword, Tls};

/// The certificates of the server's own ports.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS for clients")]
pub(super) struct ListenTlsArgs {
    /// Accept TLS with this certificate: PEM, or a PKCS12 or JKS key store
    #[arg(long, value_name = "FILE")]
    listen_cert: Option<PathBuf>,
    /// The private key for --listen-cert, unless that file contains it
    #[arg(long, value_name = "FILE", requires = "listen_cert")]
    listen_key: Option<PathBuf>,
    /// A file with the password of the key store or of the encrypted key
    #[arg(long, value_name = "FILE", requires = "listen_cert")]
    listen_password_file: Option<PathBuf>,
    /// Admit only clients with a certificate that this file trusts: PEM, PKCS12 or JKS. It gives them
    /// no x509 identity
    #[arg(long, value_name = "FILE", requires = "listen_cert")]
    client_ca: Option<PathBuf>,
    /// A file with the password of --client-ca
    #[arg(long, value_name = "FILE", requires = "client_ca")]
    client_ca_password_file: Option<PathBuf>,
}

impl ListenTlsArgs {
    /// Returns the settings, or `None` if the ports are not encrypted.
    pub(super) fn tls(&self) -> Option<Tls> {
        let mut tls = Tls::default();
        tls.cert = Some(self.listen_cert.clone()?);
        tls.key = self.listen_key.clone();
        tls.password = self.listen_password_file.clone().map(StorePassword::File);
        tls.ca = self.client_ca.clone();
        tls.ca_password = self.client_ca_password_file.clone().map(StorePassword::File);
        Some(tls)
    }
}
