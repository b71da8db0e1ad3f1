//! TLS to the servers of an ensemble: loads certificates, does the handshake, and explains its failures.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::stream::ServerStream;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, Error as TlsError, RootCertStore,
};
use zkcells_tls::{
    INCOMPATIBLE, NO_ALGORITHMS, Password, Unlock, algorithms, describe_alert, expiry_of,
    explain_certificate, read_identity, read_trust_store, subject_of,
};

use crate::model::{Secret, StorePassword, Tls};
use crate::runtime::helpers::HELPERS;

impl Password for StorePassword {
    fn read(&self) -> Result<String, String> {
        match self {
            StorePassword::Text(secret) => Ok(secret.expose().into()),
            StorePassword::File(file) => Ok(Secret::from_file(file)?.expose().into()),
        }
    }
}

/// Makes encrypted connections to the servers of one ensemble.
#[derive(Clone)]
pub(super) struct Encryption {
    connector: TlsConnector,
    settings: Arc<Tls>,
    /// The client certificate with its issuers, or nothing.
    own_chain: Arc<[CertificateDer<'static>]>,
}

impl Encryption {
    /// Reads the certificates. The error is one line of text.
    pub(super) async fn load(settings: Tls) -> Result<Self, String> {
        let read = HELPERS.run(move || {
            let (config, own_chain) = client_config(&settings)?;
            let settings = Arc::new(settings);
            Ok(Encryption {
                connector: Arc::new(config).into(),
                settings,
                own_chain: own_chain.into(),
            })
        });
        read.await?
    }

    /// Does the TLS handshake with `host` on `stream`, and verifies the server.
    pub(super) async fn handshake<S: ServerStream>(
        &self,
        host: &str,
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        let name = self.settings.server_name.as_deref().unwrap_or_else(|| without_port(host));
        let name = ServerName::try_from(name.to_string())
            .map_err(|err| io::Error::new(io::ErrorKind::InvalidInput, err))?;
        self.connector.connect(name, stream).await
    }

    /// Returns when the client certificate expires, in seconds since 1970.
    pub(super) fn own_expiry(&self) -> Option<u64> {
        expiry_of(&self.own_chain)
    }

    /// Returns the subject of the client certificate.
    pub(super) fn own_subject(&self) -> Option<String> {
        subject_of(&self.own_chain)
    }

    /// Returns when the certificate of the server at the other end of `stream` expires.
    pub(super) fn peer_expiry(&self, stream: &TlsStream<TcpStream>) -> Option<u64> {
        expiry_of(stream.get_ref().1.peer_certificates()?)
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
            Some(TlsError::InvalidCertificate(why)) => match &self.settings.ca {
                Some(ca) => explain_certificate(why, &format!("in {}", ca.display())),
                None => explain_with_system_roots(why),
            },
            Some(TlsError::AlertReceived(alert)) => match (alert, &self.settings.cert) {
                (
                    AlertDescription::CertificateRequired
                    | AlertDescription::BadCertificate
                    | AlertDescription::HandshakeFailure,
                    None,
                ) => "it requires a client certificate; set tls.cert and tls.key".into(),
                (
                    AlertDescription::BadCertificate
                    | AlertDescription::CertificateExpired
                    | AlertDescription::CertificateUnknown
                    | AlertDescription::UnknownCA
                    | AlertDescription::UnsupportedCertificate,
                    Some(cert),
                ) => {
                    let cert = cert.display();
                    let alert = describe_alert(*alert);
                    format!("it rejected the client certificate in {cert}: {alert}")
                }
                _ => format!("it rejected the TLS handshake: {}", describe_alert(*alert)),
            },
            Some(TlsError::InvalidMessage(_)) => "it does not speak TLS".into(),
            Some(TlsError::PeerIncompatible(_)) => INCOMPATIBLE.into(),
            Some(_) => "it does not follow the TLS protocol".into(),
        }
    }
}

/// Reads the subject of the client certificate in `cert`. It blocks.
pub(crate) fn read_subject(cert: &Path, settings: &Tls) -> Option<String> {
    subject_of(&own_identity(cert, settings, &algorithms(&[], &[]).0).ok()?.cert)
}

fn own_identity(
    cert: &Path,
    settings: &Tls,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    let password = settings.password.as_ref().map(|it| it as _);
    read_identity(
        cert,
        settings.key.as_deref(),
        Unlock { password, setting: "tls.password" },
        provider,
    )
}

fn without_port(host: &str) -> &str {
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    name.trim_start_matches('[').trim_end_matches(']')
}

/// Returns the standard verifier for the system's `roots`.
///
/// Anybody can get a certificate from a public CA, so the lenient rules of `TrustStore` are only for a CA that the
/// user has named.
fn system_verifier(
    roots: Vec<CertificateDer<'static>>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(roots);
    let verifier = WebPkiServerVerifier::builder_with_provider(store.into(), provider.clone());
    Ok(verifier.build().map_err(|_| "this system has no trusted certificates; set tls.ca")?)
}

/// Explains why `system_verifier` has refused a certificate.
fn explain_with_system_roots(why: &CertificateError) -> String {
    let problem = match why {
        CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
            "has no alternative names, and its CN is accepted only with an explicit CA"
        }
        // Either the handshake is forged, or a trusted CA only has the same name as the issuer.
        CertificateError::BadSignature => "has a signature that cannot be verified",
        CertificateError::Other(_) => {
            "breaks a rule for public certificates, as version 1 and CA:TRUE do"
        }
        _ => return explain_certificate(why, "of this system; set tls.ca"),
    };
    format!("its certificate {problem}; set tls.ca")
}

/// Also returns when the client certificate expires.
fn client_config(settings: &Tls) -> Result<(ClientConfig, Vec<CertificateDer<'static>>), String> {
    let (provider, versions) = algorithms(&settings.protocols, &settings.cipher_suites);
    let verifier: Arc<dyn ServerCertVerifier> = match &settings.ca {
        Some(file) => {
            let setting = "tls.ca_password";
            let password = settings.ca_password.as_ref().map(|it| it as _);
            let unlock = Unlock { password, setting };
            read_trust_store(file, unlock, &provider)?
        }
        None => system_verifier(zkcells_os::trusted_certificates(), &provider)?,
    };
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&versions)
        .map_err(|_| NO_ALGORITHMS)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    match (&settings.cert, settings.key.as_deref()) {
        (None, None) => Ok((builder.with_no_client_auth(), Vec::new())),
        (None, Some(_)) => Err("tls.key is set without tls.cert".into()),
        (Some(cert), _) => {
            let identity = own_identity(cert, settings, &provider)?;
            let chain = identity.cert.clone();
            let resolver = Arc::new(SingleCertAndKey::from(identity));
            Ok((builder.with_client_cert_resolver(resolver), chain))
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose,
        IsCa, KeyPair,
    };
    use tokio_rustls::rustls::pki_types::UnixTime;
    use zkcells_tls::TrustStore;

    use super::*;

    /// Returns whether an explicit CA accepts an edited certificate, and why the same CA as a system root refuses it.
    fn verdicts(edit: fn(&mut CertificateParams)) -> (bool, Option<String>) {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
        let mut leaf = CertificateParams::new(["zk.test".to_string()]).unwrap();
        leaf.distinguished_name.push(DnType::CommonName, "zk.test");
        edit(&mut leaf);
        let leaf = leaf.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap();

        let name = ServerName::try_from("zk.test").unwrap();
        let verify = |verifier: &dyn ServerCertVerifier| {
            verifier.verify_server_cert(leaf.der(), &[], &name, &[], UnixTime::now())
        };
        let (provider, _) = algorithms(&[], &[]);
        let explicit = TrustStore::new(vec![ca.der().clone()], &provider).unwrap();
        let system = system_verifier(vec![ca.der().clone()], &provider).unwrap();
        let refusal = verify(&*system).err().map(|err| match err {
            TlsError::InvalidCertificate(why) => explain_with_system_roots(&why),
            other => other.to_string(),
        });
        (verify(&explicit).is_ok(), refusal)
    }

    #[test]
    fn certificates_that_only_java_accepts_need_an_explicit_ca() {
        let cn_only = verdicts(|leaf| leaf.subject_alt_names.clear());
        let ca_true = verdicts(|leaf| leaf.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
        let any_usage =
            verdicts(|leaf| leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any]);
        for ((is_accepted, refusal), reason) in
            [(cn_only, "its CN"), (ca_true, "CA:TRUE"), (any_usage, "key usage")]
        {
            assert!(is_accepted, "{reason}");
            assert!(
                refusal.as_ref().is_some_and(|why| why.contains(reason)),
                "{reason}: {refusal:?}"
            );
        }
    }

    #[test]
    fn system_roots_accept_an_ordinary_certificate_until_it_expires() {
        assert_eq!(verdicts(|_| {}), (true, None));
        let expired = verdicts(|leaf| leaf.not_after = rcgen::date_time_ymd(2001, 1, 1));
        assert_eq!(expired, (false, Some("its certificate has expired".into())));
    }

    #[test]
    fn ports_and_brackets_are_not_part_of_a_name() {
        for (host, name) in [("zk1.example:2281", "zk1.example"), ("[::1]:2281", "::1")] {
            assert_eq!(without_port(host), name);
        }
    }
}
