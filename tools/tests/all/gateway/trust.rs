//! What a gateway must not pass on to its clients: its address, a second name for a node, or a revoked login.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use zkcells::{
    Acl, CellName, Cells, ConnExt as _, ErrorKind, Mode, Perms, SessionOptions, Version, ZkConn,
};
use zkcells_server::Gateway;
use zkcells_test_server::Server;

use crate::support::gateway_options::GatewayOptions as _;

/// Returns a server with the node `/app/config`, and the cell `nyc` whose root is `/app`.
async fn cell() -> (Server, Cells) {
    let server = Server::memory().with_tree(r#"{"/app/config": "secret"}"#).unwrap();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let mut file = tempfile::NamedTempFile::new().unwrap();
    let config = json!({ "nyc": { "addrs": server.address(), "root": "/app" } });
    serde_json::to_writer(&mut file, &config).unwrap();
    (server, Cells::builder().config_file(file.path()).local_cell("nyc").build().unwrap())
}

/// Returns the status of a request with `token` for the node `config`.
async fn status(http: SocketAddr, token: &str) -> u16 {
    let mut socket = tokio::net::TcpStream::connect(http).await.unwrap();
    let request = format!(
        "GET /v1/zk/nyc/config HTTP/1.1\r\nHost: {http}\r\nAuthorization: Bearer {token}\r\nConnection: close\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Waits until a request with `token` has the `expected` status.
async fn until_status(http: SocketAddr, token: &str, expected: u16) {
    for _ in 0..1200 {
        if status(http, token).await == expected {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the status is not {expected}");
}

#[tokio::test]
async fn a_cell_port_refuses_to_create_the_path_of_its_root() {
    let (_server, cells) = cell().await;
    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    gateway.bind_cell(&CellName::new("nyc").unwrap(), "127.0.0.1:0").await.unwrap();
    let port = gateway.cell_ports()[0].1.to_string();
    let conn = ZkConn::connect(&port, SessionOptions::default()).await.unwrap();
    let refused = conn.create("/app", "", Mode::Persistent).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::BadArguments);
    conn.create("/apple", "", Mode::Persistent).await.unwrap();
}

#[tokio::test]
async fn a_cell_whose_root_trusts_the_address_of_the_gateway_is_not_served() {
    let (server, cells) = cell().await;
    let admin = server.ensemble().connect_as_superuser();
    let trust = |perms| vec![Acl::new(perms, "ip", "127.0.0.0/8"), Acl::world(Perms::READ)];
    admin.set_acl("/app", trust(Perms::ALL), Version::Any).await.unwrap();

    let insecure = Gateway::builder(cells.clone()).with_shared_certificates();
    let mut insecure = insecure.bind("127.0.0.1:0").await.unwrap();
    until_status(insecure.bind_http("127.0.0.1:0", String::new).await.unwrap(), "", 200).await;

    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    gateway.bind_cell(&CellName::new("nyc").unwrap(), "127.0.0.1:0").await.unwrap();
    let port = gateway.cell_ports()[0].1.to_string();
    let read =
        async || ZkConn::connect(&port, SessionOptions::default()).await?.get("/config").await;
    // On a busy machine, a client can come before the check. It is then disconnected.
    let mut attempts = 0..600;
    while let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(2), read()).await {
        assert!(attempts.next().is_some(), "the cell is served");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap();
    assert_ne!(status(http, "").await, 200);

    admin.set_acl("/app", trust(Perms::READ), Version::Any).await.unwrap();
    until_status(http, "", 200).await;
}

#[tokio::test]
async fn a_removed_token_stops_working_without_a_signal() {
    let (_server, cells) = cell().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let [old, new] = ["old-0123456789abcdef", "new-0123456789abcdef"];
    std::fs::write(&file, old).unwrap();
    let options = Gateway::builder(cells).with_http_token_file(file.path());
    let ui = options.bind_only_http("127.0.0.1:0").await.unwrap();
    until_status(ui.address(), old, 200).await;
    std::fs::write(&file, new).unwrap();
    until_status(ui.address(), new, 200).await;
    assert_eq!(status(ui.address(), old).await, 401);
}
