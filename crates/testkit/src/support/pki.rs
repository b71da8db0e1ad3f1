//! Certificates and stores as sites make them: with `openssl` and `keytool`.

use std::path::PathBuf;
use std::process::Command;

use zkcells::{Conn as _, ErrorKind, SessionOptions, Tls, ZkConn};

use super::secured::Authority;

/// The password of all stores. The file `password` has it, too.
pub const STORE_PASSWORD: &str = "canary-of-the-store";

/// Shell functions for [`Pki::run`]. `sign` without extensions makes a version 1 certificate, up to OpenSSL 3.1.
const TOOLS: &str = r#"
    umask 077
    new='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
    # root NAME CN [OPTION…]: a self-signed certificate with CA:TRUE.
    root() { openssl req -x509 $new -keyout $1.key -out $1.pem -subj "/CN=$2" -days 2 "${@:3}"; }
    # sign NAME CN ISSUER [EXTENSION…]: the file has the issuer's chain, too.
    sign() {
        openssl req $new -keyout $1.key -subj "/CN=$2" |
            openssl x509 -req -CA $3.pem -CAkey $3.key -set_serial $RANDOM -days ${days:-2} -out $1.pem \
                ${4:+-extfile <(printf '%s\n' "${@:4}")}
        cat $3.pem >>$1.pem
    }
    keytool() { command keytool -J-XX:TieredStopAtLevel=1 -noprompt -storepass:file password "$@"; }
"#;

/// A directory with the CA `site`, and its certificates `server` (for localhost) and `client`.
pub struct Pki(Authority);

impl Pki {
    pub fn new() -> Pki {
        let pki = Pki(Authority::new());
        pki.run(&format!(
            "echo {STORE_PASSWORD} >password
             root site Site
             sign server server site subjectAltName=DNS:localhost,IP:127.0.0.1
             sign client client site extendedKeyUsage=clientAuth"
        ));
        pki
    }

    /// Runs a script in the directory, and returns its output.
    pub fn run(&self, script: &str) -> String {
        let mut bash = Command::new("bash");
        bash.args(["-ec", &format!("{TOOLS}{script}")]).current_dir(self.file(""));
        let output = bash.output().unwrap();
        let [out, err] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        assert!(output.status.success(), "{script}\n{out}{err}");
        out.into()
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.0.file(name)
    }

    /// Settings that trust `site`, and present the certificate `name`.
    pub fn tls(&self, name: &str) -> Tls {
        let cert = self.file(&format!("{name}.pem"));
        let key = self.file(&format!("{name}.key"));
        self.trusting("site").with_identity(cert, key)
    }

    /// Settings that trust the certificates in `name.pem`.
    pub fn trusting(&self, name: &str) -> Tls {
        Tls::default().with_ca(self.file(&format!("{name}.pem")))
    }
}

/// Connects, and returns the reason of a refusal.
pub async fn refusal(address: &str, tls: Tls) -> Option<String> {
    match ZkConn::connect(address, SessionOptions::default().with_tls(tls)).await {
        Ok(conn) => conn.close().await.map(|()| None).unwrap(),
        Err(err) => {
            assert_eq!(err.kind(), ErrorKind::AuthFailed, "{err}");
            assert!(!format!("{err:?}").contains(STORE_PASSWORD));
            Some(err.to_string())
        }
    }
}

/// Asserts that `found` contains `expected`, or that both are absent.
#[track_caller]
pub fn assert_verdict(case: &str, found: Option<String>, expected: Option<&str>) {
    match (&found, expected) {
        (None, None) => {}
        (Some(found), Some(expected)) if found.contains(expected) => {}
        _ => panic!("{case}: found {found:?}, expected {expected:?}"),
    }
}
