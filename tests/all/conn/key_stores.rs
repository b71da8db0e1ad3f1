//! The client accepts the certificates that Java accepts, and reads the files that Java reads.

use std::sync::Arc;

use serde_json::json;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ALL_VERSIONS, ServerConfig, SupportedProtocolVersion, crypto};
use zkcells::{Cells, ConnExt as _, MetaConn, ScopedConn, Secret, StorePassword};
use zkcells_test_server::Server;

use crate::support::LIMIT;
use crate::support::pki::{Pki, STORE_PASSWORD, assert_verdict, refusal};
use crate::support::secured::Secured;
use crate::support::tls_front::tls_front;

/// Puts TLS in front of `server`, with any certificate and any key. Returns the address.
async fn front(
    server: &Server,
    pki: &Pki,
    [cert, key]: [&str; 2],
    version: &'static SupportedProtocolVersion,
) -> String {
    #[expect(deprecated, reason = "the client uses this provider, too")]
    let provider = Arc::new(crypto::ring::default_provider());
    let chain = CertificateDer::pem_file_iter(pki.file(&format!("{cert}.pem"))).unwrap();
    let key = PrivateKeyDer::from_pem_file(pki.file(&format!("{key}.key"))).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let identity = CertifiedKey::new(chain.map(Result::unwrap).collect(), key);
    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    tls_front(server.address(), config).await.to_string()
}

#[tokio::test]
async fn certificates_that_java_accepts_work_and_their_controls_fail() {
    let pki = Pki::new();
    pki.run(
        "ca=basicConstraints=critical,CA:TRUE name=subjectAltName=DNS:zk.ex.test
         root pinned zk.ex.test
         root pinned-client zk.ex.test -addext extendedKeyUsage=clientAuth
         root twin Site
         root narrow Narrow -addext 'nameConstraints=permitted;DNS:other.test'
         sign v1 zk.ex.test site
         sign cn zk.ex.test site keyUsage=digitalSignature
         sign wildcard '*.ex.test' site
         sign authority other site $ca $name
         sign middle Middle site $ca,pathlen:0
         sign deep zk.ex.test middle
         sign lower Lower middle $ca
         sign too-deep zk.ex.test lower
         sign by-leaf zk.ex.test server
         sign named-by-leaf other server $name
         openssl x509 -in server.pem -out leaf.pem
         sign no-issuer Limited site $ca keyUsage=digitalSignature
         sign by-no-issuer zk.ex.test no-issuer
         sign named-by-no-issuer other no-issuer $name
         sign by-v1 zk.ex.test v1
         sign outside zk.ex.test narrow
         sign overruled zk.ex.test site subjectAltName=DNS:other.test
         sign for-clients zk.ex.test site extendedKeyUsage=clientAuth
         sign no-signing other site keyUsage=keyAgreement $name
         sign critical zk.ex.test site 1.2.3.4=critical,ASN1:NULL
         days=-1 sign expired zk.ex.test site
         days=-1 sign old-ca Old site $ca
         sign by-old zk.ex.test old-ca
         sign address zk.ex.test site subjectAltName=IP:10.0.0.1
         sign any-usage other site extendedKeyUsage=anyExtendedKeyUsage $name
         sign policy-ca Policy site $ca certificatePolicies=critical,1.2.3.4
         sign policy other policy-ca $name
         sign narrow-any other narrow extendedKeyUsage=anyExtendedKeyUsage $name
         new='-newkey rsa:1024 -nodes' root weak Weak
         sign by-weak other weak $name",
    );
    let host = "zk.ex.test";
    let unsigned = Some("is not signed by a CA in");
    let usage = Some("has a key usage that forbids");
    let expired = Some("has expired");
    let cases = [
        (["pinned"; 2], "pinned", host, None),
        (["v1"; 2], "site", host, None),
        (["cn"; 2], "site", "ZK.ex.test", None),
        (["wildcard"; 2], "site", host, None),
        (["authority"; 2], "site", host, None),
        (["deep"; 2], "site", host, None),
        (["server"; 2], "leaf", "localhost", None),
        (["address"; 2], "site", host, Some("is for 10.0.0.1, not for zk.ex.test")),
        (["any-usage"; 2], "site", host, None),
        (["policy"; 2], "site", host, None),
        (["policy"; 2], "twin", host, unsigned),
        (["narrow-any"; 2], "narrow", host, unsigned),
        (["address"; 2], "site", "other", Some("is for 10.0.0.1, not for other")),
        (["by-weak"; 2], "weak", host, Some("algorithm that is not supported")),
        (["pinned"; 2], "site", host, unsigned),
        (["v1"; 2], "twin", host, unsigned),
        (["too-deep"; 2], "site", host, unsigned),
        (["by-leaf"; 2], "site", host, unsigned),
        (["by-leaf"; 2], "leaf", host, unsigned),
        (["named-by-leaf"; 2], "leaf", host, unsigned),
        (["by-no-issuer"; 2], "site", host, unsigned),
        (["named-by-no-issuer"; 2], "site", host, unsigned),
        (["by-v1"; 2], "site", host, unsigned),
        (["outside"; 2], "narrow", host, unsigned),
        (["pinned"; 2], "pinned", "other", Some("is for zk.ex.test, not for other")),
        (["v1"; 2], "site", "other", Some("is for zk.ex.test, not for other")),
        (["wildcard"; 2], "site", "a.zk.ex.test", Some("is for *.ex.test, not for")),
        (["overruled"; 2], "site", host, Some("is for other.test, not for")),
        (["server"; 2], "site", host, Some("is for localhost, 127.0.0.1, not for")),
        (["pinned", "v1"], "pinned", host, Some("does not match its private key")),
        (["v1", "pinned"], "site", host, Some("does not match its private key")),
        (["for-clients"; 2], "site", host, usage),
        (["pinned-client"; 2], "pinned-client", host, usage),
        (["no-signing"; 2], "site", host, usage),
        (["critical"; 2], "site", host, Some("critical extension")),
        (["expired"; 2], "site", host, expired),
        (["expired"; 2], "expired", host, expired),
        (["by-old"; 2], "site", host, expired),
    ];
    let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
    for version in ALL_VERSIONS {
        for (identity, trusted, name, expected) in cases {
            let address = front(&server, &pki, identity, version).await;
            let found = refusal(&address, pki.trusting(trusted).with_server_name(name)).await;
            assert_verdict(&format!("{identity:?}, {trusted}, {version:?}"), found, expected);
        }
    }
}

#[tokio::test]
async fn stores_of_keytool_and_openssl_work_with_a_server_that_demands_a_certificate() {
    let pki = Pki::new();
    pki.run(
        "keytool -genkeypair -keystore ec.p12 -storetype pkcs12 -keyalg EC -dname CN=ec
         keytool -genkeypair -keystore rsa.jks -storetype jks -keyalg RSA -dname CN=rsa -keypass:file password
         keytool -importcert -keystore trust.jks -storetype jks -file site.pem
         keytool -importcert -keystore pkcs12.jks -storetype pkcs12 -file site.pem
         { cat site.pem; keytool -list -rfc -keystore ec.p12; keytool -list -rfc -keystore rsa.jks; } >all.pem
         sign middle Middle site basicConstraints=CA:TRUE
         sign v1 v1 middle
         export='openssl pkcs12 -export -passout file:password'
         $export -in v1.pem -inkey v1.key -out chain.p12
         $export -in v1.pem -inkey v1.key -out legacy.p12 -legacy
         $export -in site.pem -nokeys -out no-keys.p12
         openssl pkcs8 -topk8 -in v1.key -passout file:password -out aes.key
         openssl pkcs8 -topk8 -v1 PBE-SHA1-3DES -in v1.key -passout file:password -out old.key
         openssl x509 -in site.pem -outform der -out site.cer
         cat aes.key v1.pem >bundle.pem
         head -c 300 rsa.jks >cut.jks
         head -c 300 ec.p12 >cut.p12
         root stranger stranger",
    );
    let server = Secured::start_as(&pki.file("server"), &pki.file("all.pem"), "").await;
    let address = server.address.to_string();
    let password = StorePassword::File(pki.file("password"));
    let store = |name| pki.trusting("site").with_key_store(pki.file(name));
    let opened = |name| store(name).with_password(password.clone());
    let wrong = |name| store(name).with_password(Secret::new("wrong"));
    let key = |name| opened("v1.pem").with_identity(pki.file("v1.pem"), pki.file(name));
    let locked = |name| pki.tls("client").with_ca(pki.file(name));
    let trust = |name| locked(name).with_ca_password(Secret::new(STORE_PASSWORD));
    let is_wrong = Some("the password is wrong");
    for (tls, expected) in [
        (opened("ec.p12"), None),
        (opened("rsa.jks"), None),
        (opened("chain.p12"), None),
        (opened("legacy.p12"), None),
        (opened("bundle.pem"), None),
        (key("v1.key"), None),
        (key("aes.key"), None),
        (trust("trust.jks"), None),
        (trust("pkcs12.jks"), None),
        (trust("no-keys.p12"), None),
        (locked("site.cer"), None),
        (pki.tls("stranger"), Some("it rejected the client certificate in")),
        (trust("rsa.jks"), Some("is not signed by a CA in")),
        (wrong("ec.p12"), is_wrong),
        (wrong("rsa.jks"), is_wrong),
        (wrong("bundle.pem"), is_wrong),
        (store("ec.p12"), Some("ec.p12: it needs a password; set tls.password")),
        (locked("trust.jks"), Some("trust.jks: it needs a password; set tls.ca_password")),
        (opened("trust.jks"), Some("trust.jks: it has no private key")),
        (key("client.key"), Some("does not match the certificate in")),
        (key("ec.p12"), Some("belongs to another certificate")),
        (key("old.key"), Some("convert it with openssl pkcs8")),
        (opened("cut.jks"), Some("damaged")),
        (opened("cut.p12"), Some("damaged")),
        (opened("password"), Some("it is not a PEM, PKCS12 or JKS file")),
    ] {
        assert_verdict(&format!("{tls:?}"), refusal(&address, tls).await, expected);
    }

    // As in Java, relative paths in this file would start at the working directory.
    let java = format!(
        "zookeeper.client.secure=true\n\
         zookeeper.ssl.keyStore.location={}\nzookeeper.ssl.keyStore.password={STORE_PASSWORD}\n\
         zookeeper.ssl.trustStore.location={}\nzookeeper.ssl.trustStore.passwordPath={}\n",
        pki.file("ec.p12").display(),
        pki.file("trust.jks").display(),
        pki.file("password").display(),
    );
    std::fs::write(pki.file("java.properties"), java).unwrap();
    let password = json!({ "file": "password" });
    for tls in [
        json!({ "cert": "rsa.jks", "password": password, "ca": "trust.jks", "ca_password": password }),
        json!({ "properties": "java.properties" }),
    ] {
        let config = json!({ "nyc": { "addrs": address, "root": "/", "tls": tls } });
        std::fs::write(pki.file("cells.json"), config.to_string()).unwrap();
        let conn = MetaConn::new(Cells::load(pki.file("cells.json")).unwrap());
        let listed = ScopedConn::new(conn).with_timeout(LIMIT).children("/zk/nyc").await;
        assert!(listed.is_ok(), "{tls}: {listed:?}");
    }
}
