//! Replaces `encrypted` in builds without the feature `key-stores`.

use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use super::key_store::{StoreContent, StorePart, Unlock};

fn unsupported<T>(what: &str) -> Result<T, String> {
    Err(format!("this build cannot read {what}; enable the feature key-stores of zkcells"))
}

pub(crate) fn decrypt_pem_key(_: &str, _: Unlock<'_>) -> Result<PrivateKeyDer<'static>, String> {
    unsupported("encrypted keys")
}

pub(crate) fn read_pkcs12(_: &[u8], _: StorePart, _: Unlock<'_>) -> Result<StoreContent, String> {
    unsupported("PKCS12")
}

pub(crate) fn read_jks(_: &[u8], _: StorePart, _: Unlock<'_>) -> Result<StoreContent, String> {
    unsupported("JKS")
}
