//! TLS settings.

use std::path::PathBuf;

use super::auth::Secret;

/// How to encrypt the connections to an ensemble: trusted CAs, and a client certificate.
///
/// Files are PEM, PKCS12 or JKS, whatever their names. They are read again for each new connection, so replaced
/// certificates need no restart; open connections continue. The default trusts the operating system's CAs.
/// Key stores, trust stores and password files cannot be pipes.
///
/// There is no fallback to plain text. Servers are verified by the host name in the address, or by
/// [`server_name`](Self::server_name).
///
/// Each connection passes through a local forwarding port, which accepts only sockets of the same process.
///
/// # File formats
///
/// | file | supported | not supported |
/// |---|---|---|
/// | certificates | PEM, DER | PKCS7, `TRUSTED CERTIFICATE` |
/// | key and trust stores | PKCS12, also with RC2 and 3DES; JKS | JCEKS, BCFKS; a key store with several keys; JKS without its password, or with one outside Latin-1 |
/// | encrypted PEM keys | PKCS8 with PBES2 | `Proc-Type` headers, `PBE-SHA1-3DES`; convert with `openssl pkcs8 -topk8 -v2 aes256` |
/// | keys | RSA with 2048 to 4096 bits, P-256, P-384, Ed25519 | DER files; DSA, P-521; certificates signed with SHA-1, or with ECDSA and SHA-512 |
///
/// # Accepted certificates
///
/// With the system's roots, a server needs a version 3 certificate that is not a CA, with the host among its subject
/// alternative names (SANs). With an explicit [`ca`](Self::ca), these work too, as in Java:
///
/// - a certificate that is itself in the trust store, even with `CA:TRUE`;
/// - a version 1 certificate;
/// - a certificate with the host only in its CN, unless it has a SAN with a DNS name or an IP address;
/// - a chain with `anyExtendedKeyUsage` or critical certificate policies.
///
/// Neither revocation nor the expiry of a trusted CA is checked. A certificate's extended key usage is always checked,
/// but its `keyUsage` extension only with an explicit `ca`.
///
/// Verification is stricter than Java's in these known cases:
///
/// - It checks the expiry and key usage of a directly trusted certificate, and the extended key usage of intermediate
///   CAs.
/// - With an explicit CA, it refuses certificates with dates before 1970.
/// - It tries no reverse DNS lookup; set `server_name` instead.
/// - Below a CA with name constraints, it refuses version 1 certificates, certificates with the host only in the CN,
///   and chains with `anyExtendedKeyUsage` or critical certificate policies.
/// - An issuer's name must match the CA's subject byte for byte, and a CN must be ASCII or UTF-8.
///
/// # Examples
///
/// ```
/// use zkcells::{SessionOptions, Tls};
/// let tls = Tls::default().with_ca("ca.pem").with_identity("client.pem", "client.key");
/// let options = SessionOptions::default().with_tls(tls);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Tls {
    /// The trusted CA certificates; `None` uses the operating system's trust store.
    ///
    /// Certificates that only Java accepts, such as version 1 or with the host only in the CN, need an explicit CA.
    pub ca: Option<PathBuf>,
    /// The client certificate, followed by its intermediate certificates, for servers that require client
    /// authentication.
    pub cert: Option<PathBuf>,
    /// The private key of [`cert`](Self::cert), unless that file contains it, as a key store does.
    pub key: Option<PathBuf>,
    /// The password of the key store, or of the encrypted private key.
    pub password: Option<StorePassword>,
    /// The password of [`ca`](Self::ca), if it is a PKCS12 or JKS trust store.
    pub ca_password: Option<StorePassword>,
    /// The name in the certificates of the servers, if it is not the host name in the address.
    pub server_name: Option<String>,
    /// The allowed protocols, by Java's names. Empty allows all.
    pub protocols: Vec<String>,
    /// The allowed cipher suites, by Java's names. Empty allows all.
    pub cipher_suites: Vec<String>,
}

/// The password of a key store, a trust store or a private key. It prints as `***`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StorePassword {
    /// The password itself.
    Text(Secret),
    /// A file that contains the password. It is read whenever the store is, so both can be replaced together.
    File(PathBuf),
}

impl From<Secret> for StorePassword {
    fn from(secret: Secret) -> Self {
        StorePassword::Text(secret)
    }
}

impl Tls {
    /// Returns these settings, with missing values taken from `other`.
    ///
    /// The key of `other` is used only if these settings have no certificate.
    ///
    /// ```
    /// use zkcells::Tls;
    /// let defaults = Tls::default().with_ca("ca.pem").with_identity("all.pem", "all.key");
    /// let tls = Tls::default().with_identity("app.pem", "app.key").or(defaults);
    /// assert_eq!((tls.ca, tls.cert), (Some("ca.pem".into()), Some("app.pem".into())));
    /// ```
    #[must_use]
    pub fn or(self, other: Tls) -> Tls {
        let either = |own: Vec<String>, other| if own.is_empty() { other } else { own };
        Tls {
            ca: self.ca.or(other.ca),
            key: self.key.or(other.key.filter(|_| self.cert.is_none())),
            cert: self.cert.or(other.cert),
            password: self.password.or(other.password),
            ca_password: self.ca_password.or(other.ca_password),
            server_name: self.server_name.or(other.server_name),
            protocols: either(self.protocols, other.protocols),
            cipher_suites: either(self.cipher_suites, other.cipher_suites),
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
        self.cert = Some(cert.into());
        self.key = Some(key.into());
        self
    }

    /// Sets a file with both the client certificate and its private key: PKCS12, JKS or PEM.
    ///
    /// ```
    /// use zkcells::{Secret, StorePassword, Tls};
    /// let tls = Tls::default()
    ///     .with_key_store("client.p12")
    ///     .with_password(StorePassword::File("client.password".into()))
    ///     .with_ca("trust.jks")
    ///     .with_ca_password(Secret::new("changeit"));
    /// assert!(!format!("{tls:?}").contains("changeit"));
    /// ```
    #[must_use]
    pub fn with_key_store(mut self, store: impl Into<PathBuf>) -> Self {
        self.cert = Some(store.into());
        self.key = None;
        self
    }

    /// Sets the password of the key store, or of the encrypted private key.
    #[must_use]
    pub fn with_password(mut self, password: impl Into<StorePassword>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// Sets the password of the trust store.
    #[must_use]
    pub fn with_ca_password(mut self, password: impl Into<StorePassword>) -> Self {
        self.ca_password = Some(password.into());
        self
    }

    /// Sets the name that the certificates of the servers must have.
    #[must_use]
    pub fn with_server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }
}
