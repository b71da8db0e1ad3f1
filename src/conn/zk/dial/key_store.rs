//! Reads certificates and private keys from PEM, DER, PKCS12 and JKS files. The content tells the format.
//!
//! All errors are one line of text that names the file.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use p12_keystore::Pkcs12Archive;
use p12_keystore::error::Error as Pkcs12Error;
use pkcs8::der::{Any, AnyRef, Decode as _, Encode as _, Tag, TagNumber};
use pkcs8::{EncryptedPrivateKeyInfoRef, PrivateKeyInfoRef};
use sha1::{Digest as _, Sha1};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_cert::Certificate;

use super::verifier::public_key;
use crate::model::{Secret, StorePassword};
use crate::sys::files::others_may_write;

/// A larger file is not a key store.
const MAX_FILE_BYTES: u64 = 4 << 20;

const JKS_MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];
const JCEKS_MAGIC: [u8; 4] = [0xce; 4];
/// The first byte of a certificate in DER, and of a PKCS12 file.
const SEQUENCE: u8 = 0x30;

const CONVERT_STORE: &str = "convert it with keytool -importkeystore -deststoretype pkcs12";
const CONVERT_KEY: &str = "convert it with openssl pkcs8 -topk8 -v2 aes256";

type Certificates = Vec<CertificateDer<'static>>;

/// What to read from a file. Keys are decrypted only if they are needed.
#[derive(Clone, Copy, PartialEq)]
enum StorePart {
    Trusted,
    Chain,
    ChainAndKey,
}

/// The certificates and keys that were asked for.
#[derive(Default)]
struct StoreContent {
    certificates: Certificates,
    keys: Vec<PrivateKeyDer<'static>>,
}

/// A password, and the setting that error messages name for it.
#[derive(Clone, Copy)]
pub(crate) struct Unlock<'a> {
    pub(crate) password: Option<&'a StorePassword>,
    pub(crate) setting: &'a str,
}

impl Unlock<'_> {
    fn read(self) -> Result<Secret, String> {
        match self.password {
            None => Ok(Secret::new("")),
            Some(StorePassword::Text(secret)) => Ok(secret.clone()),
            Some(StorePassword::File(file)) => Secret::from_file(file),
        }
    }

    fn failure(self) -> String {
        match self.password {
            None => format!("it needs a password; set {}", self.setting),
            Some(_) => "the password is wrong, or the file is damaged".into(),
        }
    }
}

/// Returns the certificates of a trust store. As in Java, they include the certificates of its private keys.
pub(crate) fn read_trusted(file: &Path, unlock: Unlock<'_>) -> Result<Certificates, String> {
    certificates_of(read(file, StorePart::Trusted, unlock)?.certificates, file)
}

/// Returns the certificate chain in `cert` with its private key, which is in `key` or else in `cert`.
pub(crate) fn read_identity(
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
    let mut bytes = Vec::new();
    open.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    let text = String::from_utf8_lossy(&bytes);
    let content = if bytes.len() as u64 > MAX_FILE_BYTES {
        Err("it is larger than 4 MiB".into())
    } else if bytes.starts_with(&JKS_MAGIC) {
        read_jks(&bytes, part, unlock)
    } else if bytes.starts_with(&JCEKS_MAGIC) {
        Err(format!("JCEKS is not supported; {CONVERT_STORE}"))
    } else if text.contains("-----BEGIN ") {
        read_pem(text.trim_start_matches('\u{feff}'), part, unlock)
    } else if Certificate::from_der(&bytes).is_ok() {
        Ok(StoreContent { certificates: vec![bytes.clone().into()], keys: Vec::new() })
    } else if bytes.first() == Some(&SEQUENCE) {
        read_pkcs12(&bytes, part, unlock)
    } else {
        Err("it is not a PEM, PKCS12 or JKS file".into())
    };
    content.map_err(|why| format!("{shown}: {why}"))
}

fn read_pem(text: &str, part: StorePart, unlock: Unlock<'_>) -> Result<StoreContent, String> {
    const DAMAGED: &str = "its PEM is damaged or incomplete";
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
    let base64: String = rest.split('-').take(1).flat_map(str::split_whitespace).collect();
    let der = STANDARD.decode(base64).map_err(|_| DAMAGED)?;
    let encrypted = EncryptedPrivateKeyInfoRef::from_der(&der)
        .ok()
        .filter(|key| key.encryption_algorithm.pbes2().is_some())
        .ok_or_else(|| format!("the encryption of its key is not supported; {CONVERT_KEY}"))?;
    let key = encrypted.decrypt(unlock.read()?.expose()).map_err(|_| unlock.failure())?;
    let keys = vec![PrivateKeyDer::Pkcs8(key.as_bytes().to_vec().into())];
    Ok(StoreContent { certificates, keys })
}

fn read_pkcs12(bytes: &[u8], part: StorePart, unlock: Unlock<'_>) -> Result<StoreContent, String> {
    let archive = Pkcs12Archive::from_pkcs12(bytes, unlock.read()?.expose());
    let Pkcs12Archive { keys, certs, .. } = archive.map_err(|err| match err {
        Pkcs12Error::MacError(_) | Pkcs12Error::UnpadError | Pkcs12Error::Pkcs5Error(_) => {
            unlock.failure()
        }
        Pkcs12Error::DerError(_) => "it is damaged, or not a PEM, PKCS12 or JKS file".into(),
        _ => format!("this kind of PKCS12 is not supported; {CONVERT_STORE}"),
    })?;
    let mut chosen = Vec::new();
    if part == StorePart::Trusted {
        // OpenSSL does not mark certificates as trusted.
        let trusted =
            certs.iter().filter(|bag| bag.trusted || bag.local_key_id.is_some() || keys.is_empty());
        chosen.extend(trusted.map(|bag| &bag.cert));
    } else {
        let leaf = certs.iter().find(|bag| bag.local_key_id.is_some()).or(certs.first());
        let mut next = leaf.map(|bag| &bag.cert);
        while let Some(cert) = next {
            chosen.push(cert);
            let mut all = certs.iter().map(|bag| &bag.cert);
            next = all.find(|it| it.subject() == cert.issuer() && !chosen.contains(it));
        }
    }
    let keys = keys.iter().map(|bag| PrivateKeyDer::Pkcs8(bag.key.as_der().to_vec().into()));
    let certificates = chosen.iter().map(|cert| cert.as_der().to_vec().into()).collect();
    Ok(StoreContent { certificates, keys: keys.collect() })
}

fn read_jks(bytes: &[u8], part: StorePart, unlock: Unlock<'_>) -> Result<StoreContent, String> {
    // The crate takes one byte for each character.
    let password: Result<Vec<u8>, _> = unlock.read()?.expose().chars().map(u8::try_from).collect();
    let password = password.map_err(|_| {
        format!("a JKS password must have only Latin-1 characters; {CONVERT_STORE}")
    })?;
    // The checksum comes first, so that only intact files are parsed.
    let (body, checksum) = bytes.split_last_chunk::<20>().ok_or_else(|| unlock.failure())?;
    let salted = [&jks::common::password_bytes(&password), jks::common::WHITENER_MESSAGE, body];
    if Sha1::digest(salted.concat())[..] != checksum[..] {
        return Err(unlock.failure());
    }
    let options = jks::KeyStoreOptions { case_exact_aliases: true, ..Default::default() };
    let mut store = jks::KeyStore::with_options(options);
    let loaded = store.load(bytes, &password);
    loaded.map_err(|_| format!("this kind of JKS is not supported; {CONVERT_STORE}"))?;
    let mut content = StoreContent::default();
    for alias in store.aliases() {
        let mut chain = store.get_private_key_entry_certificate_chain(&alias).unwrap_or_default();
        if part == StorePart::Trusted {
            chain.truncate(1);
            chain.extend(store.get_trusted_certificate_entry(&alias).map(|it| it.certificate));
        }
        content.certificates.extend(chain.into_iter().map(|it| it.content.into()));
        if part == StorePart::ChainAndKey && store.is_private_key_entry(&alias) {
            let entry = store.get_private_key_entry(&alias, &password).map_err(|_| {
                "its key has another password than the store; change it with keytool -keypasswd"
            })?;
            content.keys.push(PrivateKeyDer::Pkcs8(entry.private_key.into()));
        }
    }
    Ok(content)
}
