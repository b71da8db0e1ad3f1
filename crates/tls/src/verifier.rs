//! Verifies the certificates of servers, and of the gateway's clients, against CAs that the user has named.
//!
//! `webpki` verifies ordinary certificates. It refuses some *unusual* ones that Java accepts, which are verified here:
//!
//! | certificate | rule |
//! |---|---|
//! | is itself in the trust store | needs no issuer |
//! | version 1, or `CA:TRUE` | needs a chain of CAs without name constraints |
//! | its chain has `anyExtendedKeyUsage`, or critical policies | the same |
//! | names its host only in the CN | the same, because `webpki` applies name constraints only to alternative names |
//!
//! Validity and key usage are checked for all of them, and the handshake proves that the peer has the key.
//!
//! **This file is security-critical.** OpenSSL accepts these certificates, too, but is no alternative, because it
//! cannot read JKS. No option disables a check.

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    TrustAnchor, UnixTime,
};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};
use x509_cert::der::oid::db::{rfc4519, rfc5280, rfc5912};
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::der::{AnyRef, Decode, Encode};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAltName};
use x509_cert::{Certificate, Version};

/// How many intermediate certificates of a peer are considered. It bounds the signatures to check.
const MAX_INTERMEDIATES: usize = 6;

/// The extensions that are checked here. Any other must not be critical. As in Java, any policy is acceptable.
const CHECKED_EXTENSIONS: [ObjectIdentifier; 5] = [
    BasicConstraints::OID,
    KeyUsage::OID,
    ExtendedKeyUsage::OID,
    SubjectAltName::OID,
    rfc5280::ID_CE_CERTIFICATE_POLICIES,
];

/// The size of the smallest RSA key that is supported.
const MIN_RSA_BYTES: usize = 2048 / 8;

type Verdict<T = ()> = Result<T, CertificateError>;

/// The role of the peer.
#[derive(Clone, Copy, PartialEq)]
enum PeerRole {
    Server,
    Client,
}

/// The content of a trust store, as a verifier for either side.
#[derive(Debug)]
pub struct TrustStore {
    certificates: Vec<CertificateDer<'static>>,
    /// The certificates that may sign others.
    authorities: Vec<TrustAnchor<'static>>,
    subjects: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustStore {
    /// Trusts the `certificates` that can be parsed. Returns `None` if there are none.
    pub fn new(
        certificates: Vec<CertificateDer<'static>>,
        provider: &CryptoProvider,
    ) -> Option<Self> {
        let mut authorities = Vec::new();
        let mut subjects = Vec::new();
        for der in &certificates {
            let Ok(anchor) = webpki::anchor_from_trusted_cert(der) else { continue };
            let Ok(parsed) = Certificate::from_der(der) else { continue };
            subjects.push(DistinguishedName::in_sequence(&anchor.subject));
            // As in Java, trusting a certificate that is no CA does not trust what its owner signs.
            if is_root(&parsed) {
                authorities.push(anchor.to_owned());
            }
        }
        let algorithms = provider.signature_verification_algorithms;
        let store = TrustStore { certificates, authorities, subjects, algorithms };
        (!store.subjects.is_empty()).then_some(store)
    }

    /// Verifies everything except the name. Returns the CN if that must name the server's host.
    fn verify(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: PeerRole,
        now: UnixTime,
    ) -> Verdict<Option<String>> {
        let leaf = Certificate::from_der(der).map_err(bad_encoding)?;
        check_validity_and_purpose(&leaf, role, now)?;
        if extension::<KeyUsage>(&leaf)?.is_some_and(|usage| !usage.digital_signature()) {
            return Err(CertificateError::InvalidPurpose);
        }
        if !self.supports_key(&leaf) {
            return Err(unsupported_algorithm());
        }
        let name = if role == PeerRole::Server { host_in_subject(&leaf)? } else { None };
        let is_unusual = leaf.tbs_certificate().version() == Version::V1
            || extension::<BasicConstraints>(&leaf)?.is_some_and(|it| it.ca)
            || name.is_some();
        if self.certificates.iter().any(|trusted| trusted == der) {
            return Ok(name);
        }
        let ordinary = (!is_unusual).then(|| self.verify_ordinary(der, intermediates, role, now));
        // `webpki` fails with these two errors for `anyExtendedKeyUsage` and for critical policies, which Java accepts.
        let verdict = match ordinary {
            None
            | Some(Err(
                CertificateError::InvalidPurpose | CertificateError::UnhandledCriticalExtension,
            )) => self.verify_unusual(leaf, intermediates, role, now),
            Some(verdict) => verdict,
        };
        match verdict {
            Err(CertificateError::UnknownIssuer)
                if self.has_unsupported_issuer(der, intermediates) =>
            {
                Err(unsupported_algorithm())
            }
            verdict => verdict.map(|()| name),
        }
    }

    fn supports_key(&self, certificate: &Certificate) -> bool {
        let key = certificate.tbs_certificate().subject_public_key_info();
        let id = content(&key.algorithm).unwrap_or_default();
        let is_short = key.subject_public_key.raw_bytes().len() < MIN_RSA_BYTES;
        self.algorithms.all.iter().any(|it| *it.public_key_alg_id() == *id)
            && !(is_short && key.algorithm.oid == rfc5912::RSA_ENCRYPTION)
    }

    /// Whether the chain names an issuer whose key is not supported. It only chooses the error message.
    fn has_unsupported_issuer(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        let parse = |der: &CertificateDer<'_>| Certificate::from_der(der).ok();
        let sent = intermediates.iter().take(MAX_INTERMEDIATES).filter_map(parse);
        let chain: Vec<_> = parse(leaf).into_iter().chain(sent).collect();
        let mut known = self.certificates.iter().filter_map(parse).chain(chain.iter().cloned());
        known.any(|issuer| {
            let subject = issuer.tbs_certificate().subject();
            chain.iter().any(|it| it.tbs_certificate().issuer() == subject)
                && !self.supports_key(&issuer)
        })
    }

    fn verify_ordinary(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: PeerRole,
        now: UnixTime,
    ) -> Verdict {
        let usage = match role {
            PeerRole::Server => webpki::KeyUsage::server_auth(),
            PeerRole::Client => webpki::KeyUsage::client_auth(),
        };
        let leaf = webpki::EndEntityCert::try_from(der).map_err(convert)?;
        let algorithms = self.algorithms.all;
        let roots = &self.authorities;
        let check_issuers = |path: &webpki::VerifiedPath<'_>| {
            let mut issuers =
                path.intermediate_certificates().map(|it| Certificate::from_der(&it.der()));
            // `webpki` has checked the length of the path.
            let are_allowed = issuers.all(|issuer| issuer.is_ok_and(|it| may_sign(&it, 0)));
            are_allowed.then_some(()).ok_or(webpki::Error::UnknownIssuer)
        };
        let path = leaf.verify_for_usage(
            algorithms,
            roots,
            intermediates,
            now,
            usage,
            None,
            Some(&check_issuers),
        );
        path.map(drop).map_err(convert)
    }

    /// Follows the issuers of `leaf` up to a trusted CA.
    fn verify_unusual(
        &self,
        leaf: Certificate,
        intermediates: &[CertificateDer<'_>],
        role: PeerRole,
        now: UnixTime,
    ) -> Verdict {
        let mut current = leaf;
        for depth in 0..=MAX_INTERMEDIATES {
            check_critical_extensions(&current)?;
            let is_issuer = self.issuer_test(&current)?;
            if self.authorities.iter().any(&is_issuer) {
                return Ok(());
            }
            let issuers = (intermediates.iter().take(MAX_INTERMEDIATES))
                .filter(|der| webpki::anchor_from_trusted_cert(der).is_ok_and(|it| is_issuer(&it)))
                .filter_map(|der| Certificate::from_der(der).ok());
            // A chain may have a renewed CA next to the expired one.
            let issuer =
                issuers.min_by_key(|it| check_validity_and_purpose(it, role, now).is_err());
            let Some(issuer) = issuer else { break };
            current = issuer;
            check_validity_and_purpose(&current, role, now)?;
            if !may_sign(&current, depth) {
                break;
            }
        }
        Err(CertificateError::UnknownIssuer)
    }

    /// Returns a test of whether a CA without name constraints has signed `certificate`.
    fn issuer_test(
        &self,
        certificate: &Certificate,
    ) -> Verdict<impl Fn(&TrustAnchor<'_>) -> bool + use<>> {
        let body = certificate.tbs_certificate();
        let signed = body.to_der().map_err(bad_encoding)?;
        let issuer = content(body.issuer())?;
        let id = content(body.signature())?;
        let signature = certificate.signature().clone();
        let all = self.algorithms.all.iter().copied();
        let algorithms: Vec<_> = all.filter(|it| *it.signature_alg_id() == *id).collect();
        if algorithms.is_empty() {
            return Err(unsupported_algorithm());
        }
        Ok(move |authority: &TrustAnchor<'_>| {
            *authority.subject == *issuer && authority.name_constraints.is_none() && {
                let key = webpki::spki_for_anchor(authority);
                is_signed(&key, &algorithms, &signed, signature.raw_bytes())
            }
        })
    }
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.verify(leaf, intermediates, PeerRole::Server, now)? {
            None => verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?,
            Some(pattern) if matches_host(&pattern, name) => {}
            Some(pattern) => {
                let expected = name.to_owned();
                let presented = vec![pattern];
                return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let found = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let (_, algorithms) = found.ok_or_else(unsupported_algorithm)?;
        if !is_signed(&public_key(leaf)?, algorithms, message, signed.signature()) {
            return Err(CertificateError::BadSignature.into());
        }
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(leaf)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for TrustStore {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, intermediates, PeerRole::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(leaf)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the public key of a certificate of any version.
pub(crate) fn public_key(der: &CertificateDer<'_>) -> Verdict<SubjectPublicKeyInfoDer<'static>> {
    Ok(webpki::spki_for_anchor(&webpki::anchor_from_trusted_cert(der).map_err(convert)?))
}

fn is_signed(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Ok(key) = webpki::RawPublicKeyEntity::try_from(key) else { return false };
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

/// Returns the DER of a sequence without its tag and length, as `webpki` keeps names and algorithms.
fn content(sequence: &impl Encode) -> Verdict<Vec<u8>> {
    let der = sequence.to_der().map_err(bad_encoding)?;
    Ok(AnyRef::from_der(&der).map_err(bad_encoding)?.value().to_vec())
}

fn extension<'a, T: Decode<'a> + AssociatedOid>(of: &'a Certificate) -> Verdict<Option<T>> {
    let found = of.tbs_certificate().get_extension::<T>().map_err(bad_encoding)?;
    Ok(found.map(|(_is_critical, extension)| extension))
}

/// Whether a trusted certificate may sign others. Version 1 cannot state that, and counts if it is self-signed.
fn is_root(certificate: &Certificate) -> bool {
    let body = certificate.tbs_certificate();
    may_sign(certificate, 0) || (body.version() == Version::V1 && body.subject() == body.issuer())
}

/// Whether `certificate` is a CA that allows `depth` more CAs below it.
fn may_sign(certificate: &Certificate, depth: usize) -> bool {
    let Ok(Some(basic)) = extension::<BasicConstraints>(certificate) else { return false };
    basic.ca
        && basic.path_len_constraint.is_none_or(|limit| depth <= usize::from(limit))
        && extension::<KeyUsage>(certificate).is_ok_and(|it| it.is_none_or(|it| it.key_cert_sign()))
}

fn check_validity_and_purpose(certificate: &Certificate, role: PeerRole, now: UnixTime) -> Verdict {
    let validity = certificate.tbs_certificate().validity();
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        return Err(CertificateError::NotValidYet);
    }
    if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        return Err(CertificateError::Expired);
    }
    let purpose = match role {
        PeerRole::Server => rfc5280::ID_KP_SERVER_AUTH,
        PeerRole::Client => rfc5280::ID_KP_CLIENT_AUTH,
    };
    let allows = |usage: &_| [purpose, rfc5280::ANY_EXTENDED_KEY_USAGE].contains(usage);
    if extension::<ExtendedKeyUsage>(certificate)?.is_some_and(|it| !it.0.iter().any(allows)) {
        return Err(CertificateError::InvalidPurpose);
    }
    Ok(())
}

/// Fails if no client would accept the certificate of a server now. Returns its expiry in seconds since 1970, or 0
/// if it cannot be parsed.
pub fn check_own_certificate(der: &CertificateDer<'_>) -> Verdict<u64> {
    let Ok(leaf) = Certificate::from_der(der) else { return Ok(0) };
    check_validity_and_purpose(&leaf, PeerRole::Server, UnixTime::now())?;
    Ok(leaf.tbs_certificate().validity().not_after.to_unix_duration().as_secs())
}

/// Returns when the first certificate of `chain` expires, in seconds since 1970.
///
/// Its issuers do not count, because a chain may have an expired one that the peer does not need.
pub fn expiry_of(chain: &[CertificateDer<'_>]) -> Option<u64> {
    let leaf = Certificate::from_der(chain.first()?).ok()?;
    Some(leaf.tbs_certificate().validity().not_after.to_unix_duration().as_secs())
}

/// Returns the subject of the first certificate of `chain`, as in RFC 4514. Servers take it for the `x509` identity.
pub fn subject_of(chain: &[CertificateDer<'_>]) -> Option<String> {
    Some(Certificate::from_der(chain.first()?).ok()?.tbs_certificate().subject().to_string())
}

fn check_critical_extensions(certificate: &Certificate) -> Verdict {
    let mut extensions = certificate.tbs_certificate().extensions().into_iter().flatten();
    if extensions.any(|it| it.critical && !CHECKED_EXTENSIONS.contains(&it.extn_id)) {
        return Err(CertificateError::UnhandledCriticalExtension);
    }
    Ok(())
}

/// Returns the most specific CN, which may be empty, unless there is an alternative host name or address.
fn host_in_subject(certificate: &Certificate) -> Verdict<Option<String>> {
    let names = extension::<SubjectAltName>(certificate)?.map(|it| it.0).unwrap_or_default();
    if names.iter().any(|it| matches!(it, GeneralName::DnsName(_) | GeneralName::IpAddress(_))) {
        return Ok(None);
    }
    let subject = certificate.tbs_certificate().subject();
    let last = subject.iter().filter(|part| part.oid == rfc4519::CN).last();
    Ok(Some(last.map(|cn| String::from_utf8_lossy(cn.value.value())).unwrap_or_default().into()))
}

/// Whether a CN names `host`. `*.a.b` stands for one label before `a.b`.
fn matches_host(pattern: &str, host: &ServerName<'_>) -> bool {
    let text = host.to_str();
    let text = text.trim_end_matches('.');
    match (pattern.strip_prefix("*."), host) {
        (Some(domain), ServerName::DnsName(_)) if domain.contains('.') => {
            text.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
        }
        _ => pattern.eq_ignore_ascii_case(text),
    }
}

fn bad_encoding<E>(_: E) -> CertificateError {
    CertificateError::BadEncoding
}

fn unsupported_algorithm() -> CertificateError {
    CertificateError::UnsupportedSignatureAlgorithmContext {
        signature_algorithm_id: Vec::new(),
        supported_algorithms: Vec::new(),
    }
}

fn convert(err: webpki::Error) -> CertificateError {
    use webpki::Error as Found;
    match err {
        Found::CertExpired { .. } => CertificateError::Expired,
        Found::CertNotValidYet { .. } => CertificateError::NotValidYet,
        Found::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        Found::UnsupportedCriticalExtension => CertificateError::UnhandledCriticalExtension,
        Found::UnsupportedSignatureAlgorithmContext(_) => unsupported_algorithm(),
        Found::BadDer | Found::BadDerTime | Found::TrailingData(_) => CertificateError::BadEncoding,
        // Such as another CA with the same name, or a CA that may not sign this certificate.
        _ => CertificateError::UnknownIssuer,
    }
}

/// Explains why a peer's certificate was refused. `authorities` names the trusted CAs.
pub fn explain_certificate(why: &CertificateError, authorities: &str) -> String {
    use CertificateError as Found;
    let problem = match why {
        Found::UnknownIssuer => &format!("is not signed by a CA {authorities}"),
        Found::BadSignature => "does not match its private key",
        Found::Expired | Found::ExpiredContext { .. } => "has expired",
        Found::NotValidYet | Found::NotValidYetContext { .. } => "is not valid yet",
        Found::InvalidPurpose | Found::InvalidPurposeContext { .. } => {
            "has a key usage that forbids this use"
        }
        Found::UnhandledCriticalExtension => "has a critical extension that is not supported",
        Found::UnsupportedSignatureAlgorithmContext { .. }
        | Found::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "uses an algorithm that is not supported, such as SHA-1, DSA, P-521 or RSA below 2048 bits"
        }
        Found::NotValidForNameContext { expected, presented } => {
            // An alternative name is written as `DnsName("zk.example")` or `IpAddress(10.0.0.1)`.
            let names = presented.iter().map(|text| {
                let inner = ["DnsName(", "IpAddress("].iter().find_map(|it| text.strip_prefix(it));
                inner.map_or(text.as_str(), |inner| inner.trim_end_matches(')'))
            });
            let names = names.map(|name| name.trim_matches('"').escape_debug().to_string());
            let names = names.collect::<Vec<_>>().join(", ");
            let names = if names.is_empty() { "no host" } else { &names };
            &format!("is for {names}, not for {}; see tls.server_name", expected.to_str())
        }
        _ => "is malformed",
    };
    format!("its certificate {problem}")
}
