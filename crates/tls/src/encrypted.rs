//! The formats that need a password: PKCS12, JKS and encrypted keys in PEM.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use p12_keystore::Pkcs12Archive;
use p12_keystore::error::Error as Pkcs12Error;
use pkcs8::EncryptedPrivateKeyInfoRef;
use pkcs8::der::Decode as _;
use sha1::{Digest as _, Sha1};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use super::key_store::{CONVERT_KEY, CONVERT_STORE, DAMAGED, StoreContent, StorePart, Unlock};

impl Unlock<'_> {
    fn read(self) -> Result<String, String> {
        self.password.map_or(Ok(String::new()), |password| password.read())
    }

    fn failure(self) -> String {
        match self.password {
            None => format!("it needs a password; set {}", self.setting),
            Some(_) => "the password is wrong, or the file is damaged".into(),
        }
    }
}

/// Decrypts the key in `rest`, which is the text after its `BEGIN` line.
pub(crate) fn decrypt_pem_key(
    rest: &str,
    unlock: Unlock<'_>,
) -> Result<PrivateKeyDer<'static>, String> {
    let base64: String = rest.split('-').take(1).flat_map(str::split_whitespace).collect();
    let der = STANDARD.decode(base64).map_err(|_| DAMAGED)?;
    let encrypted = EncryptedPrivateKeyInfoRef::from_der(&der)
        .ok()
        .filter(|key| key.encryption_algorithm.pbes2().is_some())
        .ok_or_else(|| format!("the encryption of its key is not supported; {CONVERT_KEY}"))?;
    let key = encrypted.decrypt(&unlock.read()?).map_err(|_| unlock.failure())?;
    Ok(PrivateKeyDer::Pkcs8(key.as_bytes().to_vec().into()))
}

pub(crate) fn read_pkcs12(
    bytes: &[u8],
    part: StorePart,
    unlock: Unlock<'_>,
) -> Result<StoreContent, String> {
    let archive = Pkcs12Archive::from_pkcs12(bytes, &unlock.read()?);
    let Pkcs12Archive { keys, certs, .. } = archive.map_err(|err| match err {
        Pkcs12Error::MacError(_) | Pkcs12Error::UnpadError | Pkcs12Error::Pkcs5Error(_) => {
            unlock.failure()
        }
        Pkcs12Error::DerError(_) => "it is damaged, or not a PEM, PKCS12 or JKS file".into(),
        _ => format!("this kind of PKCS12 is not supported; {CONVERT_STORE}"),
    })?;
    let mut chosen = Vec::new();
    if part == StorePart::Trusted {
        // As in Java, the certificate of a private key, which has a `local_key_id`, is trusted, too. OpenSSL does not
        // mark certificates as trusted, so in a store without keys all of them count.
        let trusted =
            certs.iter().filter(|bag| bag.trusted || bag.local_key_id.is_some() || keys.is_empty());
        chosen.extend(trusted.map(|bag| &bag.cert));
    } else {
        // The chain starts at the certificate of the private key, and follows the issuers.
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

pub(crate) fn read_jks(
    bytes: &[u8],
    part: StorePart,
    unlock: Unlock<'_>,
) -> Result<StoreContent, String> {
    // The crate takes one byte for each character.
    let password: Result<Vec<u8>, _> = unlock.read()?.chars().map(u8::try_from).collect();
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
            // Of a private key's chain, only the key's own certificate is trusted.
            chain.truncate(1);
            chain.extend(store.get_trusted_certificate_entry(&alias).map(|it| it.certificate));
        }
        content.certificates.extend(chain.into_iter().map(|it| it.content.into()));
        if part == StorePart::ChainAndKey && store.is_private_key_entry(&alias) {
            let entry = store.get_private_key_entry(&alias, &password).map_err(|_| {
                "its key and the store have different passwords; change it with keytool -keypasswd"
            })?;
            content.keys.push(PrivateKeyDer::Pkcs8(entry.private_key.into()));
        }
    }
    Ok(content)
}
