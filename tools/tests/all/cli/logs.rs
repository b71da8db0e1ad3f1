//! The log of the `zk` binary: what each level shows, and that no level shows a secret or node data.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use p12_keystore::{Certificate, KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdout, Command};
use zkcells::{ConnExt as _, Mode, Secret};
use zkcells_test_server::Server;
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_wire::ConnectResponse;

use crate::support::command::{Outcome, Workdir, outcome, signal};
use crate::support::own_process::in_own_process;
use crate::support::raw::RawClient;
use crate::support::servers::{ask, nyc};
use crate::support::{raw, soon, until};

const DATA: &str = "canary-data";
const DIGEST: &str = "ann:canary-digest";
const SASL: &str = "bob:canary-sasl";
const STORE_PASSWORD: &str = "canary-store";
const TOKEN: &str = "canary-token";
const HTTP_PASSWORD: &str = "eve:canary-http";
const WRONG_PASSWORD: &str = "canary-wrong:canary-wrong";

/// A proxy to a server, which learns the passwords of all sessions.
struct Relay {
    proxy: FaultProxy,
    passwords: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Relay {
    async fn to(server: String) -> Relay {
        let proxy = FaultProxy::start(&server).await.unwrap();
        let relay = Relay { proxy, passwords: Arc::default() };
        let passwords = relay.passwords.clone();
        relay.proxy.rewrite(move || {
            let passwords = passwords.clone();
            let mut is_connected = false;
            move |direction: Direction, payload: Bytes| {
                if direction == Direction::ToClient && !is_connected {
                    is_connected = true;
                    let response = ConnectResponse::decode(payload.clone()).unwrap();
                    let password = response.passwd.0.as_deref().unwrap_or_default();
                    if password.iter().any(|byte| *byte != 0) {
                        passwords.lock().unwrap().push(password.to_vec());
                    }
                }
                Some(payload)
            }
        });
        relay
    }

    /// Returns the secrets that `log` contains: as text, as a list of bytes, escaped, in hexadecimal or in Base64.
    fn leaks(&self, log: &str) -> Vec<String> {
        let mut secrets = self.passwords.lock().unwrap().clone();
        assert!(!secrets.is_empty(), "no session was opened");
        let texts = [DATA, DIGEST, SASL, STORE_PASSWORD, TOKEN, HTTP_PASSWORD, WRONG_PASSWORD];
        secrets.extend(texts.iter().chain(&["canary"]).map(|text| text.as_bytes().to_vec()));
        let forms = secrets.into_iter().flat_map(|secret| {
            let escaped = format!("{:?}", Bytes::from(secret.clone()));
            let escaped = escaped[2..escaped.len() - 1].to_string();
            [
                String::from_utf8_lossy(&secret).into_owned(),
                format!("{secret:?}").trim_matches(['[', ']']).into(),
                escaped.replace('\\', r"\\"),
                escaped,
                secret.iter().map(|byte| format!("{byte:02x}")).collect(),
                STANDARD.encode(&secret),
            ]
        });
        forms.filter(|form| log.contains(form)).collect()
    }
}

/// Returns a directory with the secret files, and with the cell `nyc` behind `relay`.
fn site(relay: &Relay) -> Workdir {
    let site =
        Workdir::new(&json!({"nyc": {"addrs": relay.proxy.addr(), "root": "/"}}).to_string());
    for (file, text) in [
        ("digest", DIGEST),
        ("sasl", SASL),
        ("store-password", STORE_PASSWORD),
        ("wrong", WRONG_PASSWORD),
        ("tokens", TOKEN),
        ("passwords", HTTP_PASSWORD),
    ] {
        std::fs::write(site.dir.join(file), text).unwrap();
    }
    site
}

fn command(site: &Workdir, rust_log: &str, line: &str) -> Command {
    let mut command = Command::from(site.zk(&line.split(' ').collect::<Vec<_>>()));
    command.env("RUST_LOG", rust_log).env("ZK_TIMEOUT", "60s").kill_on_drop(true);
    command
}

async fn run(site: &Workdir, rust_log: &str, line: &str) -> Outcome {
    outcome(soon(line, command(site, rust_log, line).output()).await.unwrap())
}

/// Runs a command at level trace, and returns its log.
async fn traced(site: &Workdir, line: &str, code: i32) -> String {
    let (actual, _, log) = run(site, "trace", line).await;
    assert_eq!(actual, Some(code), "{line}: {log}");
    log
}

/// Returns the lines of `log`, each of which must be a JSON record.
fn records(log: &str) -> Vec<Value> {
    let parse = |line: &str| {
        let record: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"));
        for key in ["time", "level", "target", "message"] {
            assert!(record[key].is_string(), "{line}");
        }
        record
    };
    log.lines().map(parse).collect()
}

#[tokio::test]
async fn each_v_shows_more_and_a_command_is_quiet_without_it() {
    let relay = Relay::to(nyc()).await;
    let site = site(&relay);
    let ls = "ls /zk/nyc/zookeeper";
    for rust_log in ["", "other=trace"] {
        assert_eq!(run(&site, rust_log, ls).await.2, "");
    }
    let (_, _, log) = run(&site, "", &format!("{ls} -v")).await;
    assert!(log.contains("Z DEBUG dialling cell=nyc hosts=127.0.0.1:"), "{log}");
    assert!(log.contains("Z  INFO session opened cell=nyc") && !log.contains("TRACE"), "{log}");
    let (_, _, log) = run(&site, "", "-vv --log-format json acl get /zk/nyc/zookeeper/none").await;
    let records = records(&log);
    let request = records.iter().find(|it| it["path"] == "/zookeeper/none").expect(&log);
    assert!(request["result"] == "NoNode" && request["took_ms"].is_number(), "{request}");
    assert!(records.iter().any(|record| record["level"] == "ERROR"), "{log}");
}

#[tokio::test]
async fn a_command_logs_no_secret_and_no_data() {
    let relay = Relay::to(nyc()).await;
    let site = site(&relay);
    let root = fresh_root();
    let mut log = String::new();
    for (line, code) in [
        (format!("create /zk/nyc/{root} {DATA}"), 0),
        (format!("create /zk/nyc/{root} {DATA}"), 1),
        (format!("set /zk/nyc/{root} {DATA}"), 0),
        (format!("cat /zk/nyc/{root}"), 0),
        (format!("lock /zk/nyc/{root} -- true"), 0),
        (format!("rm -r --force-top /zk/nyc/{root}"), 0),
    ] {
        log += &traced(&site, &format!("--auth digest:digest {line}"), code).await;
    }
    assert!(log.contains(&format!("TRACE request cell=nyc op=set path=/{root}")), "{log}");
    assert_eq!(relay.leaks(&log), [""; 0], "{log}");
}

/// The control. Programs that use the library may log all events of `zookeeper-client`.
#[test]
fn zookeeper_client_0_11_2_logs_no_session_password_and_a_leak_is_caught() {
    in_own_process(zookeeper_client_0_11_2_logs_no_session_password_and_a_leak_is_caught, async {
        let relay = Relay::to(nyc()).await;
        let site = site(&relay);
        let file = Mutex::new(std::fs::File::create(site.dir.join("log")).unwrap());
        tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE).with_writer(file).init();
        let address = relay.proxy.addr();
        let _client = soon("a session", zookeeper_client::Client::connect(&address)).await.unwrap();
        let log = || std::fs::read_to_string(site.dir.join("log")).unwrap();
        assert!(log().contains("connect response") && relay.leaks(&log()).is_empty(), "{}", log());
        tracing::trace!(passwords = ?relay.passwords.lock().unwrap());
        assert_eq!(relay.leaks(&log()).len(), 1, "{}", log());
        tracing::trace!(data = ?Bytes::from(DATA), login = STANDARD.encode(HTTP_PASSWORD));
        let leaks = relay.leaks(&log());
        assert!(leaks.contains(&DATA.into()) && leaks.contains(&STANDARD.encode(HTTP_PASSWORD)));
    });
}

/// `zk gateway` with a cell port, whose stderr goes to the file `log`.
struct Served<'a> {
    site: &'a Workdir,
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl<'a> Served<'a> {
    fn start(site: &'a Workdir, rust_log: &str, options: &str) -> Self {
        let mut command =
            command(site, rust_log, &format!("gateway --port 0 --port nyc=0 {options}"));
        let log = std::fs::File::create(site.dir.join("log")).unwrap();
        let mut child = command.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        Served { site, output: BufReader::new(child.stdout.take().unwrap()).lines(), child }
    }

    /// Returns the address in the next line of output that starts with `name`.
    async fn address(&mut self, name: &str) -> String {
        loop {
            let line = soon(name, self.output.next_line()).await.unwrap();
            let line = line.unwrap_or_else(|| panic!("{}", self.log()));
            if let Some(address) = line.strip_prefix(&format!("{name} on ")) {
                return address.into();
            }
        }
    }

    /// Returns the address of the read port, once it accepts clients.
    async fn read_port(&mut self) -> String {
        let address = self.address("listening").await;
        until("the cell", || async { ask(&address, "isro").await == "rw" }).await;
        address
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.site.dir.join("log")).unwrap()
    }

    async fn until_logged(&self, part: &str) {
        until(part, || async { self.log().contains(part) }).await;
    }

    async fn stop(mut self) -> String {
        signal(self.child.id().unwrap(), "-TERM");
        assert!(soon("the exit", self.child.wait()).await.unwrap().success(), "{}", self.log());
        self.log()
    }
}

async fn cell_with_sasl() -> (Server, Relay) {
    let server = Server::memory().with_sasl_user(Secret::new(SASL));
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let relay = Relay::to(server.address().to_string()).await;
    (server, relay)
}

/// Returns the status of an HTTP request whose body is [`DATA`].
async fn status(address: &str, request: &str, authorization: &str) -> u16 {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "{request} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {authorization}\r\n\
         Content-Length: {}\r\n\r\n{DATA}",
        DATA.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let line = soon("a response", BufReader::new(stream).lines().next_line()).await;
    line.unwrap().unwrap().split(' ').nth(1).unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_gateway_logs_only_json_and_no_secret_and_no_data() {
    let (server, relay) = cell_with_sasl().await;
    let site = site(&relay);
    let direct = server.ensemble().connect();
    direct.create("/names", "", Mode::Persistent).await.unwrap();
    let bad_entry = json!({"entries": [{"ipv4": DATA}]}).to_string();
    direct.create("/names/web", bad_entry, Mode::Persistent).await.unwrap();
    let options = "--log-format json --http 127.0.0.1:0 --http-token-file tokens \
                   --http-password-file passwords --auth digest:digest --dns 127.0.0.1:0 \
                   --dns-zone zk=/zk/nyc/names --audit-log audit --slow-request 0s";
    let mut gateway = Served::start(&site, "trace", options);
    let read_port = gateway.read_port().await;
    let cell = gateway.address("nyc").await;
    let http = gateway.address("http").await;

    let mut client = RawClient::connect(&read_port).await;
    relay.passwords.lock().unwrap().push(client.session.passwd.0.clone().unwrap().into());
    let writes = [raw::add_auth(DIGEST), raw::create("/a"), raw::set("/a", DATA)];
    RawClient::connect(&cell).await.call_all(writes).await;
    client.call_all([raw::add_auth(DIGEST), raw::get("/zk/nyc/a")]).await;
    client.call(raw::set("/zk/nyc/a", DATA)).await.unwrap_err();
    client.call(raw::create("/zk/nyc/a\nforged")).await.unwrap_err();
    let _resumed = RawClient::resume(&read_port, &client.session).await.unwrap();
    let mut log =
        traced(&site, &format!("--server {cell} --auth sasl:sasl set /a {DATA}"), 0).await;
    log += &traced(&site, &format!("--server {cell} --auth sasl:wrong cat /a"), 1).await;

    let basic = |login| format!("Basic {}", STANDARD.encode(login));
    for (request, authorization, expected) in [
        ("GET /v1/zk/nyc/a", format!("Bearer {TOKEN}"), 200),
        ("GET /v1/zk/nyc/a", basic(HTTP_PASSWORD), 200),
        ("GET /v1/zk/nyc/a", basic(WRONG_PASSWORD), 401),
        ("GET /v1/zk/nyc/a", format!("Bearer {WRONG_PASSWORD}"), 401),
        ("GET /v1/zk/nyc/a", TOKEN.into(), 401),
    ] {
        assert_eq!(status(&http, request, &authorization).await, expected, "{authorization}");
    }
    std::fs::write(site.dir.join("tokens"), format!("{TOKEN} {TOKEN}")).unwrap();
    signal(gateway.child.id().unwrap(), "-HUP");
    for part in ["wrong token", "wrong user or password", "tokens, line 1", "has invalid", "TRACE"]
    {
        gateway.until_logged(part).await;
    }
    assert_eq!(status(&http, "GET /v1/zk", &format!("Bearer {TOKEN}")).await, 401);

    let served = gateway.stop().await;
    records(&served);
    log += &(served + &std::fs::read_to_string(site.dir.join("audit")).unwrap());
    assert_eq!(relay.leaks(&log), [""; 0], "{log}");
}

#[tokio::test]
async fn neither_side_of_tls_logs_the_password_of_its_key_store() {
    let (_server, relay) = cell_with_sasl().await;
    let site = site(&relay);
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap();
    let key = PrivateKey::from_der(&own.signing_key.serialize_der()).unwrap();
    let chain = PrivateKeyChain::new("own", key, [Certificate::from_der(own.cert.der()).unwrap()]);
    let mut store = KeyStore::new();
    store.add_entry("own", KeyStoreEntry::PrivateKeyChain(chain));
    let writer = store.writer(STORE_PASSWORD).encryption_iterations(1).mac_iterations(1);
    std::fs::write(site.dir.join("own.p12"), writer.write().unwrap()).unwrap();
    std::fs::write(site.dir.join("ca.pem"), own.cert.pem()).unwrap();

    let options = "--listen-cert own.p12 --listen-password-file store-password --client-ca ca.pem";
    let mut gateway = Served::start(&site, "trace", options);
    let cell = gateway.address("nyc").await;
    let client = format!("--server {cell} --auth sasl:sasl --tls-ca ca.pem --tls-cert own.p12");
    let create = |file| format!("{client} --tls-password-file {file} create /a {DATA}");
    let mut log = traced(&site, &create("store-password"), 0).await;
    log += &traced(&site, &create("wrong"), 1).await;
    log += &gateway.stop().await;
    assert!(log.contains("TRACE request"), "{log}");
    assert_eq!(relay.leaks(&log), [""; 0], "{log}");
}

#[tokio::test]
async fn by_default_a_gateway_logs_timestamps_and_the_cell_port_for_a_rejected_write() {
    let (_server, relay) = cell_with_sasl().await;
    let site = site(&relay);
    let mut gateway = Served::start(&site, "", "--metrics 127.0.0.1:0");
    let mut client = RawClient::connect(&gateway.read_port().await).await;
    client.call(raw::create("/zk/nyc/a")).await.unwrap_err();
    let cell_port: SocketAddr = gateway.address("nyc").await.parse().unwrap();
    gateway.until_logged(&format!("use port {}, and leave out /zk/nyc", cell_port.port())).await;
    let mut writer = RawClient::connect(&cell_port.to_string()).await;
    writer.call(raw::create("/zk/nyc/a")).await.unwrap_err();
    gateway.until_logged("read port's path on a cell port").await;
    assert_eq!(status(&gateway.address("metrics").await, "GET /metrics", "none").await, 200);
    gateway.until_logged("Z  INFO ").await;
    for line in gateway.stop().await.lines() {
        let words: Vec<_> = line.split_whitespace().collect();
        assert!(humantime::parse_rfc3339(words[0]).is_ok(), "{line}");
        assert!(["INFO", "WARN"].contains(&words[1]), "{line}");
    }
}
