//! A server with a port for TLS and a port for plain text.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use tokio::sync::OnceCell;
use zkcells::{ErrorKind, SessionOptions, Tls, ZkConn};

use crate::cells::fresh_root;
use crate::servers::Ensemble;

/// The password of the SASL user `alice`. The user `alice2` has the same with a `2` at its end.
pub const PASSWORD: &str = "wonderland";

/// The passwords of two digest identities.
pub const DIGESTS: [(&str, &str); 2] = [("bob", "rabbithole"), ("carol", "lookingglass")];

pub struct Secured {
    pub ensemble: Ensemble,
    /// The port for TLS.
    pub address: SocketAddr,
    authority: Authority,
}

/// A certificate authority that writes to a directory of its own.
pub struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn new() -> Authority {
        let directory = std::env::temp_dir().join(fresh_root());
        std::fs::create_dir(&directory).unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        std::fs::write(directory.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Authority { directory, issuer: Issuer::new(params, key) }
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Writes `name.pem` and `name.key`: a certificate for `hosts` that expires in `year`.
    pub fn issue(&self, name: &str, hosts: &[&str], year: i32) {
        let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.not_after = date_time_ymd(year, 1, 1);
        self.sign(name, &params);
    }

    /// Writes `name.pem` and `name.key`: a client certificate with the subject `CN=common_name,O=example`.
    pub fn issue_for(&self, name: &str, common_name: &str) {
        let mut params = CertificateParams::new([]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "example");
        params.distinguished_name.push(DnType::CommonName, common_name);
        self.sign(name, &params);
    }

    fn sign(&self, name: &str, params: &CertificateParams) {
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(self.file(&format!("{name}.pem")), certificate.pem()).unwrap();
        std::fs::write(self.file(&format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

impl Drop for Authority {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

impl Secured {
    /// The server that all tests share.
    pub async fn shared() -> &'static Secured {
        static SHARED: OnceCell<Secured> = OnceCell::const_new();
        SHARED.get_or_init(|| Secured::start(&["localhost", "127.0.0.1"], 2100, "want")).await
    }

    /// Starts a server whose certificate is for `hosts` and expires in `year`.
    ///
    /// `client_auth` is `need` if clients must have a certificate, else `want`.
    pub async fn start(hosts: &[&str], year: i32, client_auth: &str) -> Secured {
        let authority = Authority::new();
        authority.issue("server", hosts, year);
        authority.issue("client", &["client"], 2100);
        Secured::start_in(authority, &format!("ssl.clientAuth={client_auth}\n")).await
    }

    /// Starts a server with the files `identity.pem` and `identity.key` that trusts the certificates in `trusted`.
    ///
    /// It requires a client certificate, unless `settings` say otherwise.
    pub async fn start_as(identity: &Path, trusted: &Path, settings: &str) -> Secured {
        let authority = Authority::new();
        authority.issue("client", &["client"], 2100);
        std::fs::copy(identity.with_extension("pem"), authority.file("server.pem")).unwrap();
        std::fs::copy(identity.with_extension("key"), authority.file("server.key")).unwrap();
        std::fs::copy(trusted, authority.file("ca.pem")).unwrap();
        Secured::start_in(authority, settings).await
    }

    async fn start_in(authority: Authority, settings: &str) -> Secured {
        let read = |name: &str| std::fs::read_to_string(authority.file(name)).unwrap();
        let store = read("server.key") + &read("server.pem");
        std::fs::write(authority.file("store.pem"), store).unwrap();
        let module = "org.apache.zookeeper.server.auth.DigestLoginModule";
        let users = format!(
            "Server {{ {module} required user_alice=\"{PASSWORD}\" user_alice2=\"{PASSWORD}2\"; }};"
        );
        std::fs::write(authority.file("jaas.conf"), users).unwrap();

        let address = super::servers::unused_address();
        let settings = format!(
            "secureClientPort={}\n\
             secureClientPortAddress=127.0.0.1\n\
             ssl.keyStore.location={}\n\
             ssl.keyStore.type=PEM\n\
             ssl.trustStore.location={}\n\
             ssl.trustStore.type=PEM\n\
             {settings}\
             authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider\n",
            address.port(),
            authority.file("store.pem").display(),
            authority.file("ca.pem").display(),
        );
        let properties = format!(
            "-Dzookeeper.serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory \
             -Djava.security.auth.login.config={}",
            authority.file("jaas.conf").display()
        );
        let ensemble = Ensemble::start_with(1, &properties, &settings).await.unwrap();
        let server = Secured { ensemble, address, authority };
        // The first handshake loads Java's cryptography, which takes seconds on a busy machine.
        let responds = || async {
            let options = SessionOptions::default().with_tls(server.tls());
            let failure = ZkConn::connect(&address.to_string(), options).await.err();
            failure.is_none_or(|err| err.kind() == ErrorKind::AuthFailed)
        };
        super::until("a handshake", responds).await;
        server
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.authority.file(name)
    }

    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// The passwords of the users, and one line of the client's key.
    pub fn secrets(&self) -> [String; 4] {
        let key = std::fs::read_to_string(self.file("client.key")).unwrap();
        [DIGESTS[0].1, DIGESTS[1].1, PASSWORD, key.lines().nth(1).unwrap()].map(String::from)
    }

    /// Returns the lines of `text` that have one of the [secrets](Self::secrets), also as a list of bytes.
    pub fn lines_with_secrets<'a>(&self, text: &'a str) -> Vec<&'a str> {
        let secrets = self.secrets();
        let bytes = secrets.each_ref().map(|secret| format!("{:?}", secret.as_bytes()));
        let has_secret = |line: &&str| {
            secrets.iter().any(|secret| line.contains(secret))
                || bytes.iter().any(|bytes| line.contains(bytes.trim_matches(['[', ']'])))
        };
        text.lines().filter(has_secret).collect()
    }

    /// Settings with which the server accepts a client.
    pub fn tls(&self) -> Tls {
        let identity = (self.file("client.pem"), self.file("client.key"));
        Tls::default().with_ca(self.file("ca.pem")).with_identity(identity.0, identity.1)
    }
}
