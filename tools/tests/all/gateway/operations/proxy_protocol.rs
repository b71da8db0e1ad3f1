//! The PROXY protocol: a trusted load balancer names the client, and nobody else can.

use std::net::IpAddr;

use tempfile::TempDir;
use zkcells_server::Limits;

use super::*;

const REFUSED: &str = "zkcells_gateway_refused_connections_total";

/// The header of version 1 for a client at `ip`, port 4000.
fn v1(ip: &str) -> String {
    format!("PROXY TCP4 {ip} 192.0.2.99 4000 2181\r\n")
}

/// The header of version 2 for the client `[2001:db8::7]:4000`.
fn v2() -> Vec<u8> {
    let source: std::net::Ipv6Addr = "2001:db8::7".parse().unwrap();
    let mut header = b"\r\n\r\n\0\r\nQUIT\n\x21\x21\0\x24".to_vec();
    header.extend(source.octets());
    header.extend([0; 16]);
    header.extend(4000_u16.to_be_bytes());
    header.extend(2181_u16.to_be_bytes());
    header
}

fn behind_balancer() -> GatewayBuilder {
    gateway_to(json!("memory:")).with_proxy_protocol_from("127.0.0.0/8".parse().unwrap())
}

/// Starts a gateway with a metrics port, and returns the address of that port.
///
/// It does not wait for the cell, because that would need a connection to the read port.
async fn start(options: GatewayBuilder) -> (Running, String) {
    let mut gateway = options.bind("127.0.0.1:0").await.unwrap();
    let read_port = gateway.address().to_string();
    let cell_port = gateway.bind_cell(&nyc_name(), "127.0.0.1:0").await.unwrap().to_string();
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
    let metrics = gateway.bind_metrics("127.0.0.1:0", String::new).await.unwrap().to_string();
    until("readiness", || async { fetch(&metrics, "/readyz").await.contains(" 200 ") }).await;
    (Running { gateway, read_port, cell_port, http }, metrics)
}

/// Opens a session at `port` after sending `header`, as a load balancer does.
async fn proxied_client(port: &str, header: impl AsRef<[u8]>) -> RawClient {
    let mut stream = TcpStream::connect(port).await.unwrap();
    stream.write_all(header.as_ref()).await.unwrap();
    RawClient::connect_on(stream, LIMIT).await
}

/// Sends `request` in one piece, and returns the reply. It is empty if the connection is refused.
async fn exchange(port: &str, request: impl AsRef<[u8]>) -> String {
    let mut stream = TcpStream::connect(port).await.unwrap();
    stream.write_all(request.as_ref()).await.unwrap();
    let mut reply = String::new();
    // A refusal with unread bytes resets the connection.
    let _ = soon("a reply", stream.read_to_string(&mut reply)).await;
    reply
}

#[tokio::test]
async fn the_audit_log_has_the_proxied_address_on_all_ports() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("audit");
    let (running, _) = start(behind_balancer().with_audit_log(&file)).await;
    let mut reader = proxied_client(&running.read_port, v1("192.0.2.1")).await;
    reader.call(create("/zk/nyc/rejected")).await.unwrap_err();
    let mut cell = proxied_client(&running.cell_port, v2()).await;
    cell.call(create("/cell")).await.unwrap();
    let put = "PUT /v1/zk/nyc/http HTTP/1.0\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n";
    running.gateway.shutdown().await;
    let ui = behind_balancer()
        .with_http_writes(zkcells_server::CellsOption::Default)
        .with_audit_log(&file);
    let ui = ui.bind_only_http("127.0.0.1:0").await.unwrap();
    exchange(&ui.address().to_string(), v1("192.0.2.3") + put).await;

    let lines = || std::fs::read_to_string(&file).unwrap();
    until("the last line", || async { lines().contains("/http") }).await;
    let mut clients = Vec::new();
    for line in lines().lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        clients.push(line["client"].as_str().unwrap().to_string());
    }
    clients.sort();
    clients.dedup();
    assert_eq!(clients, ["192.0.2.1:4000", "192.0.2.3:4000", "[2001:db8::7]:4000"]);
}

#[tokio::test]
async fn the_limit_per_address_applies_to_the_proxied_address() {
    let (running, _) = start(behind_balancer().with_max_per_address(1)).await;
    let _first = proxied_client(&running.read_port, v1("192.0.2.1")).await;
    assert_eq!(exchange(&running.read_port, v1("192.0.2.1") + "ruok").await, "");
    assert_eq!(exchange(&running.read_port, v1("192.0.2.2") + "ruok").await, "imok");
}

#[tokio::test]
async fn a_trusted_source_without_a_header_is_refused() {
    let (running, metrics) = start(behind_balancer()).await;
    assert_eq!(exchange(&running.read_port, "ruok").await, "");
    assert_eq!(exchange(&running.cell_port, "ruok").await, "");
    assert_eq!(exchange(&running.http, "GET /healthz HTTP/1.0\r\n\r\n").await, "");
    until("three refusals", || async { metric_at(&metrics, REFUSED).await == 3 }).await;
}

#[tokio::test]
async fn the_header_of_another_source_is_not_interpreted() {
    let options = gateway_to(json!("memory:"));
    let (running, _) = start(options.with_proxy_protocol_from("10.0.0.0/8".parse().unwrap())).await;
    assert_eq!(exchange(&running.read_port, "ruok").await, "imok");
    assert_eq!(exchange(&running.read_port, v1("10.0.0.1") + "ruok").await, "");
    let reply = exchange(&running.http, v1("10.0.0.1") + "GET /healthz HTTP/1.0\r\n\r\n").await;
    assert!(!reply.contains(" 200 "), "{reply}");
}

#[tokio::test]
async fn a_missing_header_does_not_hold_up_other_connections() {
    let (running, _) = start(behind_balancer()).await;
    let get = "GET /healthz HTTP/1.0\r\n\r\n";
    for (port, request, reply) in
        [(&running.read_port, "ruok", "imok"), (&running.http, get, " 200 ")]
    {
        // One after the other, their deadlines would take longer than this test may wait.
        let mut stalled = Vec::new();
        for _ in 0..30 {
            stalled.push(TcpStream::connect(port).await.unwrap());
        }
        assert!(exchange(port, v1("192.0.2.1") + request).await.contains(reply));
    }
}

#[tokio::test]
async fn a_connection_without_its_header_counts_against_the_total_limit() {
    let mut limits = Limits::default();
    limits.connections = 1;
    let (running, _) = start(behind_balancer().with_limits(limits)).await;
    let ruok = async || exchange(&running.read_port, v1("192.0.2.1") + "ruok").await;
    // On a busy machine, the deadline of the silent connection can pass first.
    until("a refusal", || async {
        let _silent = TcpStream::connect(&running.read_port).await.unwrap();
        ruok().await.is_empty()
    })
    .await;
    until("room", || async { ruok().await == "imok" }).await;
}

#[tokio::test]
async fn only_the_real_peer_can_be_a_trusted_http_proxy() {
    let get = "GET /v1/zk HTTP/1.0\r\nHost: localhost\r\nX-User: ann\r\n\r\n";
    for (trusted, status) in [("192.0.2.1", " 403 "), ("127.0.0.1", " 200 ")] {
        let trusted: IpAddr = trusted.parse().unwrap();
        let (running, _) =
            start(behind_balancer().with_http_user_header("X-User", [trusted])).await;
        let reply = exchange(&running.http, v1("192.0.2.1") + get).await;
        assert!(reply.contains(status), "{reply}");
    }
}
