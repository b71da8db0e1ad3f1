//! Key stores and certificate checks that agree with Java's, for both sides of a connection.
//!
//! The clients and the servers of `zkcells` share this crate. Its API may change in any release.

#[cfg_attr(not(feature = "key-stores"), path = "no_encrypted.rs")]
mod encrypted;
mod key_store;
mod verifier;

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::crypto::{self, CryptoProvider};
use tokio_rustls::rustls::{AlertDescription, SupportedProtocolVersion, version};

use self::key_store::read_trusted;
pub use self::key_store::{Password, Unlock, read_identity};
pub use self::verifier::{
    TrustStore, check_own_certificate, expiry_of, explain_certificate, subject_of,
};

/// The message about a peer without a common algorithm.
pub const INCOMPATIBLE: &str = "it has no TLS version or cipher suite in common with this side, which needs TLS 1.3, \
    or TLS 1.2 with ECDHE and either GCM or ChaCha20";

/// The message about settings that leave no algorithm.
pub const NO_ALGORITHMS: &str = "none of the configured protocols and cipher suites is supported; expected TLSv1.3, \
    or TLSv1.2 with ECDHE and either GCM or ChaCha20";

/// Returns the cryptography of this build. It is never installed as the default of the process.
#[cfg(feature = "aws-lc-rs")]
fn provider() -> CryptoProvider {
    crypto::aws_lc_rs::default_provider()
}

/// Returns the cryptography of this build. It is never installed as the default of the process.
#[cfg(not(feature = "aws-lc-rs"))]
#[expect(deprecated, reason = "it has no post-quantum algorithms, and nor do ZooKeeper's servers")]
fn provider() -> CryptoProvider {
    crypto::ring::default_provider()
}

/// Returns the cipher suites and protocol versions that the two lists allow, by Java's names. An empty list
/// allows all.
pub fn algorithms(
    protocols: &[String],
    cipher_suites: &[String],
) -> (Arc<CryptoProvider>, Vec<&'static SupportedProtocolVersion>) {
    let allows = |list: &[String], name: &str| list.is_empty() || list.iter().any(|it| it == name);
    let mut provider = provider();
    provider.cipher_suites.retain(|suite| {
        let name = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
        allows(cipher_suites, &name)
    });
    let versions = [("TLSv1.3", &version::TLS13), ("TLSv1.2", &version::TLS12)].into_iter();
    let allowed = versions.filter(|(name, version)| {
        allows(protocols, name)
            && provider.cipher_suites.iter().any(|suite| suite.version() == *version)
    });
    let versions = allowed.map(|(_, version)| version).collect();
    (Arc::new(provider), versions)
}

/// Returns a verifier that trusts the certificates in `file`.
pub fn read_trust_store(
    file: &Path,
    unlock: Unlock<'_>,
    provider: &CryptoProvider,
) -> Result<Arc<TrustStore>, String> {
    let store = TrustStore::new(read_trusted(file, unlock)?, provider);
    store.map(Arc::new).ok_or_else(|| format!("{}: its certificates are damaged", file.display()))
}

/// Returns the name of an alert in words, such as "unknown ca".
pub fn describe_alert(alert: AlertDescription) -> String {
    let Some(name) = alert.as_str() else { return format!("number {}", u8::from(alert)) };
    let mut words = String::new();
    let mut is_in_word = false;
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && is_in_word {
            words.push(' ');
        }
        is_in_word = letter.is_ascii_lowercase();
        words.push(letter.to_ascii_lowercase());
    }
    words
}
