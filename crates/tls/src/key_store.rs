//! Reads certificates and private keys from PEM, DER, PKCS12 and JKS files. The format is detected from the content.
//!
//! All errors are one line of text that names the file.

use std::fs::File;
use std::path::Path;

use pkcs8::PrivateKeyInfoRef;
use pkcs8::der::{Any, AnyRef, Decode as _, Encode as _, Tag, TagNumber};

use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_cert::Certificate;
use zkcells_os::files::others_may_write;

use super::encrypted::{decrypt_pem_key, read_jks, read_pkcs12};
use super::verifier::public_key;

/// A larger file is not a key store.
const MAX_FILE_BYTES: u64 = 4 << 20;

const JKS_MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];
const JCEKS_MAGIC: [u8; 4] = [0xce; 4];
/// The first byte of a certificate in DER, and of a PKCS12 file.
const SEQUENCE: u8 = 0x30;

pub(crate) const DAMAGED: &str = "its PEM is damaged or incomplete";
pub(crate) const CONVERT_STORE: &str =
    "convert it with keytool -importkeystore -deststoretype pkcs12";
pub(crate) const CONVERT_KEY: &str = "convert it with openssl pkcs8 -topk8 -v2 aes256";

type Certificates = Vec<CertificateDer<'static>>;

/// What to read from a file. Keys are decrypted only if they are needed.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum StorePart {
    Trusted,
    Chain,
    ChainAndKey,
}

/// The certificates and keys that were asked for.
#[derive(Default)]
pub(crate) struct StoreContent {
    pub(crate) certificates: Certificates,
    pub(crate) keys: Vec<PrivateKeyDer<'static>>,
}

/// The source of a password. It is asked only for a file that needs one.
pub trait Password {
    /// Returns the password, or one line that explains why it cannot be read.
    fn read(&self) -> Result<String, String>;
}

/// A password, and the setting that error messages name for it.
#[derive(Clone, Copy)]
pub struct Unlock<'a> {
    /// The password, if one is configured.
    pub password: Option<&'a dyn Password>,
    /// The name of its setting.
    pub setting: &'a str,
}

/// Returns the certificates of a trust store. As in Java, they include the certificates of its private keys.
pub(crate) fn read_trusted(file: &Path, unlock: Unlock<'_>) -> Result<Certificates, String> {
    certificates_of(read(file, StorePart::Trusted, unlock)?.certificates, file)
}

/// Returns the certificate chain in `cert` with its private key, which is in `key` or else in `cert`.
pub fn read_identity(
    cert: &Path,
    key: Option<&Path>,
    unlock: Unlock<'_>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    let key_file = key.unwrap_or(cert);
    let StoreContent { mut certificates, keys } = read(key_file, StorePart::ChainAndKey, unlock)?;
    if key_file != cert {
        certificates = read(cert, StorePart::Chain, unlock)?.certificates;
    }
    let shown = key_file.display();
    let key = match &keys[..] {
        [key] => key,
        [] => return Err(format!("{shown}: it has no private key")),
        _ => {
            return Err(format!(
                "{shown}: it has {} private keys; copy one to a new store with keytool \
                 -importkeystore -srcalias NAME",
                keys.len()
            ));
        }
    };
    let chain = certificates_of(certificates, cert)?;
    let leaf = chain.first().and_then(|leaf| Some((leaf, public_key(leaf).ok()?)));
    let (leaf, expected) =
        leaf.ok_or_else(|| format!("{}: its certificate is damaged", cert.display()))?;
    let load = |key| provider.key_provider.load_private_key(key).ok();
    let signer = load(key.clone_key()).or_else(|| load(with_public_key(key, leaf)?));
    let signer = signer.ok_or_else(|| {
        format!(
            "{shown}: its private key belongs to another certificate, or is not supported; expected \
             RSA with 2048 to 4096 bits, EC with P-256 or P-384, or Ed25519"
        )
    })?;
    // rustls would compare them, but cannot parse a version 1 certificate.
    if signer.public_key().is_some_and(|found| found != expected) {
        let cert = cert.display();
        return Err(format!("{shown}: its private key does not match the certificate in {cert}"));
    }
    Ok(CertifiedKey::new(chain, signer))
}

fn certificates_of(found: Certificates, file: &Path) -> Result<Certificates, String> {
    if found.is_empty() {
        let advice = "convert PKCS7 or a TRUSTED CERTIFICATE with openssl";
        return Err(format!(
            "{}: it has no certificate in a supported format; {advice}",
            file.display()
        ));
    }
    Ok(found)
}

/// Adds the public key of `certificate` to an EC key. keytool leaves it out, and ring demands it.
fn with_public_key(key: &PrivateKeyDer<'_>, certificate: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let PrivateKeyDer::Pkcs8(key) = key else { return None };
    let info = PrivateKeyInfoRef::from_der(key.secret_pkcs8_der()).ok()?;
    let fields = AnyRef::from_der(info.private_key.as_bytes()).ok()?;
    let certificate = Certificate::from_der(certificate).ok()?;
    let public = &certificate.tbs_certificate().subject_public_key_info().subject_public_key;
    let public = Any::new(TagNumber(1).context_specific(true), public.to_der().ok()?).ok()?;
    let sec1 = Any::new(Tag::Sequence, [fields.value(), &public.to_der().ok()?].concat()).ok()?;
    Some(PrivateKeyDer::Sec1(sec1.to_der().ok()?.into()))
}

fn read(file: &Path, part: StorePart, unlock: Unlock<'_>) -> Result<StoreContent, String> {
    let shown = file.display();
    let unreadable = |err| format!("the file {shown} cannot be read: {err}");
    let open = File::open(file).map_err(unreadable)?;
    if part == StorePart::ChainAndKey && others_may_write(&open.metadata().map_err(unreadable)?) {
        return Err(format!("other users may write the file {shown}; run: chmod go-w {shown}"));
    }
    let bytes = zkcells_text::read_at_most(&open, MAX_FILE_BYTES).map_err(unreadable)?;
    // Only the comments of a PEM file are not ASCII, and they may have any encoding.
    let pem = zkcells_text::decode_latin1(&bytes).ok().filter(|text| text.contains("-----BEGIN "));
    let content = if bytes.starts_with(&JKS_MAGIC) {
        read_jks(&bytes, part, unlock)
    } else if bytes.starts_with(&JCEKS_MAGIC) {
        Err(format!("JCEKS is not supported; {CONVERT_STORE}"))
    } else if let Some(text) = pem {
        read_pem(&with_clean_lines(&text), part, unlock)
    } else if Certificate::from_der(&bytes).is_ok() {
        Ok(StoreContent { certificates: vec![bytes.clone().into()], keys: Vec::new() })
    } else if bytes.first() == Some(&SEQUENCE) {
        read_pkcs12(&bytes, part, unlock)
    } else {
        Err("it is not a PEM, PKCS12 or JKS file".into())
    };
    content.map_err(|why| format!("{shown}: {why}"))
}

/// Moves each `BEGIN` to the start of its line, where the parser looks for it.
///
/// Files that `cat` has joined may lack a line end between them, or have a byte order mark there.
fn with_clean_lines(text: &str) -> String {
    let ascii: String = text.chars().filter(char::is_ascii).collect();
    let mut clean = String::new();
    for (_, line) in zkcells_text::lines(&ascii) {
        let line = line.trim();
        match line.find("-----BEGIN ").filter(|_| line.starts_with("-----END ")) {
            Some(at) => clean.extend([line[..at].trim_end(), "\n", &line[at..], "\n"]),
            None => clean.extend([line, "\n"]),
        }
    }
    clean
}

fn read_pem(text: &str, part: StorePart, unlock: Unlock<'_>) -> Result<StoreContent, String> {
    if text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(format!("its key has OpenSSL's traditional encryption; {CONVERT_KEY}"));
    }
    let certificates: Result<_, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let certificates = certificates.map_err(|_| DAMAGED)?;
    if part != StorePart::ChainAndKey {
        return Ok(StoreContent { certificates, keys: Vec::new() });
    }
    let Some((_, rest)) = text.split_once("-----BEGIN ENCRYPTED PRIVATE KEY-----") else {
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes());
        return Ok(StoreContent { certificates, keys: key.into_iter().collect() });
    };
    Ok(StoreContent { certificates, keys: vec![decrypt_pem_key(rest, unlock)?] })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_pem_files_lose_no_certificate() {
        let pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----";
        let file = tempfile::NamedTempFile::new().unwrap();
        for between in ["\n", "", " ", "\t", "\u{feff}", "\r\n\u{feff}", "\n# café\n  "] {
            let text = format!("{pem}{between}{pem}");
            let wide =
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.into_bytes(), wide] {
                std::fs::write(&file, bytes).unwrap();
                let unlock = Unlock { password: None, setting: "" };
                assert_eq!(read_trusted(file.path(), unlock).unwrap().len(), 2, "{between:?}");
            }
        }
    }
}
