//! TLS on the ports of the gateway.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;

use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::task::block_in_place;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};
use zkcells::{
    CellName, Cells, ConnExt as _, ErrorKind, MetaConn, Mode, SessionOptions, Tls, ZkConn,
};
use zkcells_server::{Gateway, GatewayBuilder};

use crate::support::command::zk;
use crate::support::fleet::package;
use crate::support::gateway_options::GatewayOptions as _;
use crate::support::pki::{Pki, STORE_PASSWORD, assert_verdict, refusal};
use crate::support::secured::Secured;
use crate::support::{soon, until};

fn in_memory() -> GatewayBuilder {
    Gateway::builder(Cells::builder().cell("nyc", "memory:").build().unwrap())
}

/// Starts a gateway. Returns it with its read port and the cell port of `nyc`.
async fn start(options: GatewayBuilder, tls: Tls) -> (Gateway, [String; 2]) {
    let nyc = CellName::new("nyc").unwrap();
    let options = options.with_tls(tls);
    let mut gateway = options.bind("127.0.0.1:0").await.unwrap();
    let ports = [gateway.address(), gateway.bind_cell(&nyc, "127.0.0.1:0").await.unwrap()];
    (gateway, ports.map(|port| port.to_string()))
}

/// The settings of a gateway that demands no client certificate.
fn open_to_all(pki: &Pki) -> Tls {
    Tls::default().with_identity(pki.file("server.pem"), pki.file("server.key"))
}

/// Connects without SNI and without a client certificate.
async fn connect(pki: &Pki, address: SocketAddr) -> std::io::Result<TlsStream<TcpStream>> {
    encrypt(pki, TcpStream::connect(address).await?).await
}

async fn encrypt(pki: &Pki, stream: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
    encrypt_as(pki, stream, None).await
}

async fn encrypt_as(
    pki: &Pki,
    stream: TcpStream,
    client: Option<&str>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(pki.file("site.pem")).unwrap()).unwrap();
    #[expect(deprecated, reason = "the client uses this provider, too")]
    let provider = Arc::new(crypto::ring::default_provider());
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.unwrap().with_root_certificates(roots);
    let config = match client {
        None => config.with_no_client_auth(),
        Some(name) => {
            let cert = CertificateDer::from_pem_file(pki.file(&format!("{name}.pem"))).unwrap();
            let key = PrivateKeyDer::from_pem_file(pki.file(&format!("{name}.key"))).unwrap();
            config.with_client_auth_cert(vec![cert], key).unwrap()
        }
    };
    let address = stream.peer_addr()?;
    TlsConnector::from(Arc::new(config)).connect(address.ip().into(), stream).await
}

/// Sends `request`, and returns the reply.
async fn ask(pki: &Pki, address: SocketAddr, request: &str) -> std::io::Result<String> {
    let mut stream = connect(pki, address).await?;
    let mut reply = String::new();
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_string(&mut reply).await?;
    Ok(reply)
}

#[tokio::test]
async fn all_ports_speak_tls_while_another_handshake_is_stalled() {
    let pki = Pki::new();
    let (mut gateway, ports) = start(in_memory(), open_to_all(&pki)).await;
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap();
    let [read, cell] = ports.map(|port| port.parse().unwrap());
    let get = "GET /v1/cells HTTP/1.0\r\nHost: localhost\r\n\r\n";
    for (port, request, reply) in [(read, "ruok", "imok"), (cell, "isro", "rw"), (http, get, "nyc")]
    {
        let mut stalled = TcpStream::connect(port).await.unwrap();
        stalled.write_all(&[22, 3]).await.unwrap();
        assert!(ask(&pki, port, request).await.unwrap().contains(reply));
        assert!(stalled.try_read(&mut [0]).is_err(), "the accept loop has waited for it");
    }
    let err = ZkConn::connect(&read.to_string(), SessionOptions::default()).await.unwrap_err();
    assert!(err.to_string().contains("this port is for TLS"), "{err}");
    assert!(crate::support::servers::ask(&http.to_string(), get).await.ends_with("Use https://\n"));
}

#[tokio::test]
async fn a_read_server_is_dialled_with_the_tls_of_its_cell() {
    let pki = Pki::new();
    pki.run("root other Other");
    let (_gateway, [read_port, _]) = start(in_memory(), open_to_all(&pki)).await;
    for (ca, expected) in [("site.pem", Ok(None)), ("other.pem", Err(ErrorKind::AuthFailed))] {
        let config = json!({
            "nyc": { "addrs": "127.0.0.1:1", "tls": { "ca": pki.file(ca) } },
            "nyc:_zkocc": read_port,
        });
        let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
        let found = MetaConn::from_read_servers(cells).exists("/zk/nyc/a").await;
        assert_eq!(found.map_err(|err| err.kind()), expected, "{ca}");
    }
}

#[tokio::test]
async fn the_proxy_protocol_header_comes_before_tls() {
    let pki = Pki::new();
    let options = in_memory().with_proxy_protocol_from("127.0.0.1/32".parse().unwrap());
    let (mut gateway, _) = start(options, open_to_all(&pki)).await;
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap();
    let get = "GET /healthz HTTP/1.0\r\n\r\n";
    for (port, request, expected) in [(gateway.address(), "ruok", "imok"), (http, get, " 200 ")] {
        let mut stream = TcpStream::connect(port).await.unwrap();
        stream.write_all(b"PROXY TCP4 192.0.2.1 192.0.2.99 4000 2181\r\n").await.unwrap();
        let mut stream = encrypt(&pki, stream).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut reply = String::new();
        soon("a reply", stream.read_to_string(&mut reply)).await.unwrap();
        assert!(reply.contains(expected), "{reply}");
    }
}

/// Kazoo 2.11.0 waits for its socket after each frame, so it misses the rest of a record that is decrypted already.
#[tokio::test]
async fn each_frame_ends_a_tls_record_as_kazoo_2_11_needs() {
    const REQUESTS: u8 = 50;
    let pki = Pki::new();
    let (_gateway, [read, cell]) = start(in_memory(), open_to_all(&pki)).await;
    let server = zkcells_test_server::Server::memory().with_tls(open_to_all(&pki), [0]);
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let test_server = server.members()[0].secure_address.unwrap();

    // A handshake for a new session of 30 s, and requests `exists /`.
    let mut frames =
        [&[0, 0, 0, 44][..], &[0; 14], &[0x75, 0x30], &[0; 11], &[16], &[0; 16]].concat();
    for xid in 1..=REQUESTS {
        frames.extend([0, 0, 0, 14, 0, 0, 0, xid, 0, 0, 0, 3, 0, 0, 0, 1, b'/', 0]);
    }
    for port in [read.parse().unwrap(), cell.parse().unwrap(), test_server] {
        let mut stream = connect(&pki, port).await.unwrap();
        stream.write_all(&frames).await.unwrap();
        stream.flush().await.unwrap();
        for _ in 0..=REQUESTS {
            // rustls keeps the text of each record in a buffer of its own.
            let record = soon("a record", stream.fill_buf()).await.unwrap();
            let length = 4 + u32::from_be_bytes(*record.first_chunk().unwrap()) as usize;
            assert_eq!(record.len(), length);
            stream.consume(length);
        }
    }
}

#[tokio::test]
async fn a_stalled_handshake_is_closed() {
    let pki = Pki::new();
    let (mut gateway, _) = start(in_memory(), open_to_all(&pki)).await;
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap();
    let mut stalled = TcpStream::connect(http).await.unwrap();
    stalled.write_all(&[22, 3]).await.unwrap();
    // The idle timeout of HTTP is longer than this wait.
    assert_eq!(soon("the end", stalled.read(&mut [0])).await.unwrap_or_default(), 0);
}

#[tokio::test]
async fn large_replies_arrive_completely() {
    let pki = Pki::new();
    let (_gateway, ports) = start(in_memory(), open_to_all(&pki)).await;
    let options = SessionOptions::default().with_tls(pki.trusting("site"));
    let writer = ZkConn::connect(&ports[1], options.clone()).await.unwrap();
    let data: Vec<u8> = (0..900_000_u32).map(|n| (n % 251) as u8).collect();
    writer.create("/a", data.clone(), Mode::Ephemeral).await.unwrap();
    let reader = ZkConn::connect(&ports[0], options).await.unwrap();
    for (conn, path) in [(reader, "/zk/nyc/a"), (writer, "/a")] {
        for node in futures::future::join_all([(); 8].map(|()| conn.get(path).start())).await {
            assert!(node.unwrap().data == data);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn zk_names_the_cell_port_of_a_gateway_with_tls() {
    let pki = Pki::new();
    let (_gateway, [read, cell]) = start(in_memory(), open_to_all(&pki)).await;
    let mut command = Command::from(zk());
    command.args(["--server", &read, "--tls-ca"]).arg(pki.file("site.pem"));
    let output = command.args(["touch", "/zk/nyc/a"]).output().await.unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(errors.contains(&format!("use --server {cell}, and leave out")), "{errors}");
}

#[tokio::test]
async fn client_certificates_are_demanded_on_all_ports_but_the_metrics_port() {
    let pki = Pki::new();
    pki.run(
        "sign v1 v1 site; root pinned pinned; root twin Site; sign stranger client twin
         sign for-servers client site extendedKeyUsage=serverAuth; days=-1 sign expired client site
         cat site.pem pinned.pem >clients.pem",
    );
    let tls = pki.tls("server").with_ca(pki.file("clients.pem"));
    let (mut gateway, ports) = start(in_memory(), tls).await;
    for (port, version) in ports.iter().zip(["TLSv1.2", "TLSv1.3"]) {
        pki.run(&format!("echo zookeeper.ssl.enabledProtocols={version} >version"));
        let anonymous = Tls::from_properties(pki.file("version")).unwrap();
        let anonymous = anonymous.with_ca(pki.file("site.pem"));
        for name in ["client", "v1", "pinned", "stranger", "for-servers", "expired"] {
            let [cert, key] = ["pem", "key"].map(|end| pki.file(&format!("{name}.{end}")));
            let found = refusal(port, anonymous.clone().with_identity(cert, key)).await;
            let is_good = ["client", "v1", "pinned"].contains(&name);
            assert_verdict(name, found, (!is_good).then_some("rejected the client certificate"));
        }
        assert_verdict("none", refusal(port, anonymous).await, Some("requires a client cert"));
    }
    let get = "GET /healthz HTTP/1.0\r\n\r\n";
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap();
    ask(&pki, http, get).await.unwrap_err();
    ask(&pki, gateway.address(), "ruok").await.unwrap_err();
    let metrics = gateway.bind_metrics("127.0.0.1:0", String::new).await.unwrap();
    assert!(ask(&pki, metrics, get).await.unwrap().ends_with("ok\n"));
}

#[tokio::test]
async fn certificates_are_reloaded_and_unusable_ones_are_not() {
    let pki = Pki::new();
    // Kubernetes replaces a secret by replacing a link to its directory.
    pki.run(
        "root next Next; sign second localhost next; sign newcomer newcomer next
         days=-1 sign expired localhost next
         secret() { mkdir $1; cp $2.pem $1/tls.pem; cp $3.key $1/tls.key; cp $4.pem $1/ca.pem; }
         secret 1 server server site; secret 2 second second next
         secret 3 server second site; secret 4 expired expired site; secret 6 client client site
         ln -s 1 data",
    );
    let tls = pki.tls("data/tls").with_ca(pki.file("data/ca.pem"));
    let (gateway, [port, _]) = start(in_memory(), tls).await;
    let renewed = |name| pki.tls(name).with_ca(pki.file("next.pem")).with_server_name("localhost");
    assert!(refusal(&port, renewed("newcomer")).await.is_some());
    pki.run("ln -sfn 2 data");
    until("the reload", || async { refusal(&port, renewed("newcomer")).await.is_none() }).await;
    assert_verdict("the old CA", refusal(&port, renewed("client")).await, Some("rejected"));
    for (secret, why) in
        [(3, "does not match"), (4, "has expired"), (5, "cannot be read"), (6, "key usage")]
    {
        pki.run(&format!("ln -sfn {secret} data"));
        assert_verdict("reload", gateway.reload().err().map(|err| err.to_string()), Some(why));
        assert_eq!(refusal(&port, renewed("newcomer")).await, None);
    }
    pki.run("ln -sfn 1 data");
    gateway.reload().unwrap();
    assert_eq!(refusal(&port, pki.tls("client")).await, None);
}

#[tokio::test]
async fn an_open_connection_ends_only_if_its_ca_is_removed() {
    let pki = Pki::new();
    pki.run("root next Next; cp site.pem ca.pem");
    let tls = pki.tls("server").with_ca(pki.file("ca.pem"));
    let (gateway, ports) = start(in_memory(), tls).await;
    let mut streams = Vec::new();
    for port in ports.iter().cycle().take(4) {
        let stream = TcpStream::connect(port).await.unwrap();
        let mut stream = encrypt_as(&pki, stream, Some("client")).await.unwrap();
        // A request for a new session of ten minutes.
        let connect = [44, 0, 0, 0, 600_000, 0, 0, 16, 0, 0, 0, 0].map(i32::to_be_bytes).concat();
        stream.write_all(&connect).await.unwrap();
        let mut reply = vec![0; stream.read_u32().await.unwrap() as usize];
        stream.read_exact(&mut reply).await.unwrap();
        streams.push(stream);
    }
    for (files, is_trusted) in [("next.pem site.pem", true), ("next.pem", false)] {
        pki.run(&format!("cat {files} > new.pem; mv new.pem ca.pem"));
        gateway.reload().unwrap();
        for mut stream in streams.drain(..2) {
            let ping = [8, -2, 11].map(i32::to_be_bytes).concat();
            let reply = async { stream.write_all(&ping).await.and(stream.read_u32().await) };
            assert_eq!(soon("a reply or the end", reply).await.is_ok(), is_trusted, "{files}");
        }
    }
}

#[tokio::test]
async fn the_command_reads_a_key_store_and_logs_refusals_and_bad_files() {
    let pki = Pki::new();
    pki.run(
        "openssl pkcs12 -export -in server.pem -inkey server.key -passout file:password -out p12",
    );
    let args = "--server memory: gateway --port 0 --listen-cert p12 --listen-password-file password \
                --client-ca site.pem";
    let mut command = Command::from(zk());
    command.args(args.split(' ')).current_dir(pki.file("")).kill_on_drop(true);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(child.stdout.take().unwrap()).lines().next_line().await;
    let line = line.unwrap().unwrap();
    let port = line.rsplit(' ').next().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut logged = async |part: &str| {
        let found = async { while !log.next_line().await.unwrap().unwrap().contains(part) {} };
        soon(part, found).await;
    };
    assert_eq!(refusal(port, pki.tls("client")).await, None);
    refusal(port, pki.trusting("site")).await.unwrap();
    logged("TLS handshake: it sent no client certificate").await;
    refusal(port, pki.trusting("ca")).await.unwrap();
    logged("does it trust the gateway's certificate?").await;
    pki.run("echo wrong >password");
    logged("the password is wrong, or the file is damaged; the old certificates stay").await;
    assert_eq!(refusal(port, pki.tls("client")).await, None);
}

/// A gateway to `server`, with the certificate `client`.
fn gateway_to(server: &Secured, pki: &Pki) -> GatewayBuilder {
    let nyc = json!({ "nyc": { "addrs": server.address.to_string(), "root": "/" } });
    let cells = Cells::builder()
        .config_json(nyc.to_string())
        .session_options(SessionOptions::default().with_tls(pki.tls("client")));
    Gateway::builder(cells.build().unwrap())
}

#[tokio::test]
async fn the_check_finds_a_cell_whose_certificate_is_withheld() {
    let pki = Pki::new();
    let server = Secured::start_as(&pki.file("server"), &pki.file("site.pem"), "").await;
    let found = gateway_to(&server, &pki).with_tls(open_to_all(&pki)).check().await;
    let [err] = &found[..] else { panic!("{found:?}") };
    assert!(err.kind() == ErrorKind::Config && err.to_string().contains("--client-ca"), "{err}");
    assert!(gateway_to(&server, &pki).with_tls(pki.tls("server")).check().await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn java_3_8_kazoo_2_11_and_rust_connect_to_a_server_and_through_both_ports() {
    let pki = Pki::new();
    pki.run(
        "sign v1 v1 site
         openssl pkcs12 -export -in v1.pem -inkey v1.key -passout file:password -out v1.p12",
    );
    let properties = format!(
        "zookeeper.client.secure=true\n\
         zookeeper.clientCnxnSocket=org.apache.zookeeper.ClientCnxnSocketNetty\n\
         zookeeper.ssl.keyStore.location={}\nzookeeper.ssl.keyStore.password={STORE_PASSWORD}\n\
         zookeeper.ssl.trustStore.location={}\n",
        pki.file("v1.p12").display(),
        pki.file("site.pem").display(),
    );
    std::fs::write(pki.file("client.properties"), properties).unwrap();
    let server = Secured::start_as(&pki.file("server"), &pki.file("site.pem"), "").await;
    let (_gateway, [read, cell]) = start(gateway_to(&server, &pki), pki.tls("server")).await;
    let python = block_in_place(package);
    for (port, command, dir) in [
        (server.address.to_string(), "create", "/direct"),
        (cell, "create", "/relayed"),
        (read, "get", "/zk/nyc/relayed"),
    ] {
        let tls = Tls::from_properties(pki.file("client.properties")).unwrap();
        let conn = ZkConn::connect(&port, SessionOptions::default().with_tls(tls)).await.unwrap();
        zkcells::tree::ensure_path(&conn, dir).await.unwrap();
        let others = format!(
            r#"jars=/usr/share/java
            timeout 60 java -XX:TieredStopAtLevel=1 \
                -cp "${{ZKCELLS_CLASS_PATH:-$jars/zookeeper.jar:$jars/netty-codec.jar:$jars/netty-resolver.jar}}" \
                org.apache.zookeeper.ZooKeeperMain -client-configuration client.properties \
                -server {port} {command} {dir}/java
            PYTHONPATH='{python}' timeout 60 python3 -c "if True:
                from kazoo.client import KazooClient
                zk = KazooClient('{port}', 30, use_ssl=True, ca='site.pem', certfile='v1.pem', keyfile='v1.key')
                zk.start(50)
                zk.{command}('{dir}/kazoo')
                zk.stop()""#
        );
        block_in_place(|| pki.run(&others));
        assert_eq!(conn.children(dir).await.unwrap().names, ["java", "kazoo"]);
    }
}
