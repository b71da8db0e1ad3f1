//! Reads the TLS settings of a Java client or of Kafka from a properties file.

use std::path::Path;

use zkcells_text::properties::parse;

use super::environment::read_bounded;
use crate::model::{Error, ErrorKind, Result, Secret, StorePassword, Tls};

impl Tls {
    /// Reads the settings `zookeeper.ssl.*` from the properties file of a Java client or of Kafka.
    ///
    /// As in Java, the file is Latin-1, unless it has a BOM.
    ///
    /// If the file has `zookeeper.client.secure`, it must be `true`. Other settings are ignored, and so is
    /// `zookeeper.ssl.quorum.*`. As in Java, relative file names start at the working directory. Host names are
    /// verified even if the file turns that off; a warning is logged then. The stores, their passwords, the enabled
    /// protocols and the cipher suites are used, but `zookeeper.ssl.protocol` does not limit the TLS version.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let file = std::env::temp_dir().join(format!("client-{}.properties", std::process::id()));
    /// std::fs::write(&file, "zookeeper.ssl.trustStore.location=/etc/zk/trust.jks")?;
    /// let tls = zkcells::Tls::from_properties(&file)?;
    /// assert_eq!(tls.ca, Some("/etc/zk/trust.jks".into()));
    /// # Ok(std::fs::remove_file(file)?) }
    /// ```
    ///
    /// # Errors
    ///
    /// `Config` if the file cannot be read, has no TLS settings, or has one that cannot be honoured:
    /// revocation checks, reverse DNS lookups, Kafka's config providers, or an unknown setting.
    pub fn from_properties(file: impl AsRef<Path>) -> Result<Tls> {
        let file = file.as_ref();
        let err = || Error::new("config", file.display().to_string(), ErrorKind::Config);
        read(file).and_then(|text| settings(&text)).map_err(|why| err().with_detail(why))
    }
}

/// Returns the text of a properties file. The error is one line.
pub(super) fn read(file: &Path) -> Result<String, String> {
    let bytes = read_bounded(file).map_err(|err| format!("the file cannot be read: {err}"))?;
    Ok(zkcells_text::decode_latin1(&bytes)?.into_owned())
}

/// Returns the TLS settings in the `text` of a properties file. The error is one line that quotes no value.
pub(super) fn settings(text: &str) -> Result<Tls, String> {
    let mut found = None;
    // In sorted order, `passwordPath` replaces `password`, as in Java.
    for (key, value) in parse(text)? {
        let name = match key.strip_prefix("zookeeper.ssl.") {
            Some(name) if !name.starts_with("quorum.") => name,
            None if key == "zookeeper.client.secure" => "client.enable",
            _ => continue,
        };
        let applied = apply(found.get_or_insert_default(), &name.to_lowercase(), value.trim());
        applied.map_err(|why| format!("{}: {why}", key.escape_debug()))?;
    }
    found.ok_or_else(|| "it has no settings that start with zookeeper.ssl".into())
}

/// Applies one setting, in Java's or Kafka's spelling.
fn apply(tls: &mut Tls, name: &str, value: &str) -> Result<(), &'static str> {
    let file = || (!value.is_empty()).then(|| value.into());
    let password = || (!value.is_empty()).then(|| StorePassword::Text(Secret::new(value)));
    let list = || value.split([',', ' ']).filter(|it| !it.is_empty()).map(String::from).collect();
    let expect = |allowed: &[&str], otherwise| {
        allowed.iter().any(|it| it.eq_ignore_ascii_case(value)).then_some(()).ok_or(otherwise)
    };
    match name {
        _ if value.starts_with("${") && value.ends_with('}') => {
            return Err("Kafka's config providers are not supported; write the value itself");
        }
        "keystore.location" => tls.cert = file(),
        "truststore.location" => tls.ca = file(),
        "keystore.password" => tls.password = password(),
        "truststore.password" => tls.ca_password = password(),
        "keystore.passwordpath" | "truststore.passwordpath" if value.is_empty() => {}
        "keystore.passwordpath" => tls.password = file().map(StorePassword::File),
        "truststore.passwordpath" => tls.ca_password = file().map(StorePassword::File),
        "enabledprotocols" | "enabled.protocols" => tls.protocols = list(),
        "ciphersuites" | "cipher.suites" => tls.cipher_suites = list(),
        "client.enable" => expect(&["true"], "it turns TLS off; connect without this file")?,
        "keystore.type" | "truststore.type" => {
            expect(&["", "JKS", "PKCS12", "PEM"], "expected JKS, PKCS12 or PEM")?;
        }
        "protocol" => expect(&["TLS", "TLSv1.2", "TLSv1.3"], "expected TLSv1.2 or TLSv1.3")?,
        "hostnameverification" | "endpoint.identification.algorithm" => {
            if !["true", "HTTPS"].iter().any(|on| on.eq_ignore_ascii_case(value)) {
                super::environment::warn_once(
                    "a properties file turns off host name verification, but names are verified anyway; \
                     set tls.server_name if the certificates have another name",
                );
            }
        }
        "crl" | "ocsp" | "crl.enable" | "ocsp.enable" => {
            expect(&["false"], "revocation checks are not supported; remove this setting")?;
        }
        "allowreversednslookup" => {
            expect(&["false"], "reverse lookups are not supported; remove this setting")?;
        }
        // These apply to servers, or choose among Java's implementations.
        "clientauth"
        | "clienthostnameverification"
        | "authprovider"
        | "handshakedetectiontimeoutmillis"
        | "sslprovider" => {}
        _ => return Err("this setting is not supported; remove it"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn java_and_kafka_spell_the_same_settings() {
        let java = "# a comment \\\nzookeeper.client.secure=true\r\n\
            zookeeper.clientCnxnSocket=org.apache.zookeeper.ClientCnxnSocketNetty\n\
            zookeeper.ssl.keyStore.location = /etc/\\\n    key.p12 \n\
            zookeeper.ssl.keyStore.password:a\\=\\u00e9\\\\\n\
            zookeeper.ssl.trustStore.location trust.jks\n\
            zookeeper.ssl.enabledProtocols=TLSv1.3\nzookeeper.ssl.quorum.crl=true";
        let kafka = "broker.id=1\nssl.keystore.location=other\nzookeeper.ssl.client.enable=true\n\
            zookeeper.ssl.keystore.location=/etc/key.p12\nzookeeper.ssl.keystore.password=a=é\\\\\n\
            zookeeper.ssl.truststore.location=trust.jks\nzookeeper.ssl.enabled.protocols=TLSv1.3\n\
            zookeeper.ssl.endpoint.identification.algorithm=HTTPS";
        let expected = Tls { protocols: vec!["TLSv1.3".into()], ..Tls::default() }
            .with_ca("trust.jks")
            .with_key_store("/etc/key.p12")
            .with_password(Secret::new("a=é\\"));
        assert_eq!([settings(java), settings(kafka)], [Ok(expected.clone()), Ok(expected)]);
    }

    #[test]
    fn turning_off_name_checks_changes_no_setting() {
        for line in ["hostnameVerification=false", "endpoint.identification.algorithm="] {
            assert_eq!(settings(&format!("zookeeper.ssl.{line}")), Ok(Tls::default()));
        }
    }

    #[test]
    fn a_password_file_replaces_the_password() {
        let text = "zookeeper.ssl.keyStore.passwordPath=a\nzookeeper.ssl.keyStore.password=b";
        assert_eq!(settings(text).unwrap().password, Some(StorePassword::File("a".into())));
    }

    #[test]
    fn settings_that_cannot_be_honoured_are_errors_without_their_values() {
        for (line, why) in [
            ("zookeeper.ssl.crl=true", "revocation"),
            ("zookeeper.ssl.ocsp.enable=true", "revocation"),
            ("zookeeper.client.secure=false", "turns TLS off"),
            ("zookeeper.ssl.keyStore.type=BCFKS", "expected JKS"),
            ("zookeeper.ssl.protocol=TLSv1.1", "expected TLSv1.2"),
            ("zookeeper.ssl.keystore.password=${file:canary}", "config providers"),
            ("zookeeper.ssl.keyStore.secret=canary", "not supported"),
            ("ssl.keyStore.password=canary", "no settings"),
        ] {
            let err = settings(line).unwrap_err();
            assert!(err.contains(why) && !err.contains("canary"), "{line}: {err}");
        }
    }
}
