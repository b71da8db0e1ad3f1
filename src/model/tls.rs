//! TLS settings.

use std::path::PathBuf;

/// How to encrypt the connections to an ensemble: trusted CAs, and a client certificate.
///
/// All files are PEM. They are read again for each new connection, so replaced certificates need no restart;
/// open connections continue. The default trusts the operating system's CAs.
///
/// There is no fallback to plain text. Servers are verified by the host name in the address, or by
/// [`server_name`](Self::server_name).
///
/// ```
/// use zkcells::{SessionOptions, Tls};
/// let tls = Tls::default().with_ca("ca.pem").with_identity("client.pem", "client.key");
/// let options = SessionOptions::default().with_tls(tls);
/// # assert!(options.tls.is_some());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Tls {
    /// The trusted CA certificates; `None` uses the operating system's trust store.
    pub ca: Option<PathBuf>,
    /// The client certificate, followed by its intermediate certificates, for servers that require client
    /// authentication.
    pub cert: Option<PathBuf>,
    /// The private key of [`cert`](Self::cert).
    pub key: Option<PathBuf>,
    /// The name in the certificates of the servers, if it is not the host name in the address.
    pub server_name: Option<String>,
}

impl Tls {
    /// These settings, with missing values taken from `other`.
    pub(crate) fn or(self, other: Tls) -> Tls {
        Tls {
            ca: self.ca.or(other.ca),
            cert: self.cert.or(other.cert),
            key: self.key.or(other.key),
            server_name: self.server_name.or(other.server_name),
        }
    }

    /// Trusts only the CAs in the file `ca`.
    #[must_use]
    pub fn with_ca(mut self, ca: impl Into<PathBuf>) -> Self {
        self.ca = Some(ca.into());
        self
    }

    /// Sets the client certificate and its private key.
    #[must_use]
    pub fn with_identity(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        (self.cert, self.key) = (Some(cert.into()), Some(key.into()));
        self
    }

    /// Sets the name that the certificates of the servers must have.
    #[must_use]
    pub fn with_server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }
}
