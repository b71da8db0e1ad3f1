//! TLS for `ZkConn` and the gateway: loads certificates, does the handshake, and explains its failures.

use std::fs;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, Error as TlsError, RootCertStore, crypto,
};

use crate::model::{Secret, Tls};

/// A larger file is not a list of certificates.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// Makes encrypted connections to the servers of one ensemble.
#[derive(Clone)]
pub(super) struct Encryption {
    connector: TlsConnector,
    settings: Tls,
}

impl Encryption {
    /// Reads the certificates. The error is one line of text.
    pub(super) async fn load(settings: Tls) -> Result<Self, String> {
        let read = tokio::task::spawn_blocking(move || {
            let config = client_config(&settings)?;
            Ok(Encryption { connector: Arc::new(config).into(), settings })
        });
        read.await.map_err(|err| err.to_string())?
    }

    /// Does the TLS handshake with `host` on `stream`, and verifies the server.
    pub(super) async fn handshake(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = self.settings.server_name.as_deref().unwrap_or_else(|| without_port(host));
        let name = ServerName::try_from(name.to_string())
            .map_err(|err| io::Error::new(io::ErrorKind::InvalidInput, err))?;
        self.connector.connect(name, stream).await
    }

    /// Whether another attempt would fail in the same way. A server that restarts behind a proxy
    /// only closes the connection.
    pub(super) fn is_final(&self, err: &io::Error) -> bool {
        err.kind() == io::ErrorKind::InvalidInput
            || err.get_ref().is_some_and(|err| err.is::<TlsError>())
    }

    /// Explains a failed handshake, or an error right after it.
    pub(super) fn explain(&self, err: &io::Error) -> String {
        let source = err.get_ref().and_then(|err| err.downcast_ref::<TlsError>());
        match source {
            None if err.kind() == io::ErrorKind::UnexpectedEof => {
                "it closed the connection during the TLS handshake; is its port for TLS?".into()
            }
            None if err.kind() == io::ErrorKind::InvalidInput => {
                "its name cannot be in a certificate; set tls.server_name".into()
            }
            None => super::resolve::error_text(err),
            Some(TlsError::InvalidCertificate(why)) => self.explain_certificate(why),
            Some(TlsError::AlertReceived(alert)) => match alert {
                AlertDescription::CertificateRequired
                | AlertDescription::BadCertificate
                | AlertDescription::HandshakeFailure
                    if self.settings.cert.is_none() =>
                {
                    "it demands a client certificate; set tls.cert and tls.key".into()
                }
                alert => format!("it rejected the TLS handshake: {alert:?}"),
            },
            Some(TlsError::InvalidMessage(_)) => "it does not speak TLS".into(),
            Some(err) => format!("TLS: {err}"),
        }
    }

    fn explain_certificate(&self, why: &CertificateError) -> String {
        match why {
            // The second error means another CA with the same name.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => match &self
                .settings
                .ca
            {
                Some(ca) => format!("its certificate is not signed by a CA in {}", ca.display()),
                None => "its certificate is not signed by a CA of this system; set tls.ca".into(),
            },
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "its certificate has expired".into()
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                "its certificate is not valid yet".into()
            }
            CertificateError::NotValidForNameContext { expected, presented } => {
                // Each name is written as `DnsName("zk.example")`.
                let name = |text: &String| text.split('"').nth(1).unwrap_or(text).to_string();
                let names = presented.iter().map(name).collect::<Vec<_>>().join(", ");
                let expected = expected.to_str();
                format!("its certificate is for {names}, not for {expected}; see tls.server_name")
            }
            why => format!("its certificate is not valid: {why}"),
        }
    }
}

fn without_port(host: &str) -> &str {
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    name.trim_start_matches('[').trim_end_matches(']')
}

fn client_config(settings: &Tls) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    match &settings.ca {
        Some(file) => {
            for certificate in certificates(file)? {
                let added = roots.add(certificate);
                added.map_err(|err| format!("tls.ca: {}: {err}", file.display()))?;
            }
        }
        None => {
            let found = rustls_native_certs::load_native_certs();
            let (added, _) = roots.add_parsable_certificates(found.certs);
            if added == 0 {
                return Err("this system has no trusted certificates; set tls.ca".into());
            }
        }
    }
    #[expect(
        deprecated,
        reason = "it has no post-quantum algorithms, and nor do ZooKeeper's servers"
    )]
    let provider = Arc::new(crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|err| err.to_string())?
        .with_root_certificates(roots);
    match (&settings.cert, &settings.key) {
        (None, None) => Ok(builder.with_no_client_auth()),
        (Some(cert), Some(key)) => {
            let chain = certificates(cert)?;
            let text = Secret::from_file(key)?;
            if text.expose().contains("ENCRYPTED") {
                let shown = key.display();
                return Err(format!(
                    "the private key {shown} is encrypted; decrypt it: openssl pkey -in {shown} \
                     -out FILE"
                ));
            }
            let read = PrivateKeyDer::from_pem_slice(text.expose().as_bytes());
            let read = read.map_err(|_| format!("{}: no private key in PEM", key.display()))?;
            let with = builder.with_client_auth_cert(chain, read);
            with.map_err(|err| format!("{} and {}: {err}", cert.display(), key.display()))
        }
        _ => Err("tls.cert and tls.key must be set together".into()),
    }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let shown = file.display();
    let mut text = Vec::new();
    fs::File::open(file)
        .and_then(|open| open.take(MAX_FILE_BYTES).read_to_end(&mut text))
        .map_err(|err| format!("the file {shown} cannot be read: {err}"))?;
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    match read {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!("{shown}: no certificate in PEM")),
        Err(err) => Err(format!("{shown}: {err}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_brackets_are_not_part_of_a_name() {
        for (host, name) in [("zk1.example:2281", "zk1.example"), ("[::1]:2281", "::1")] {
            assert_eq!(without_port(host), name);
        }
    }
}
