//! A gateway gives the client certificate of a cell only to clients that have a certificate of their own.

use std::process::Stdio;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use zkcells::{Acl, Cells, ConnExt as _, CreateOptions, Mode, Perms, SessionOptions, ZkConn};
use zkcells_server::Gateway;
use zkcells_testkit::cells::fresh_root;

use crate::support::command::Workdir;
use crate::support::raw::{RawClient, get};
use crate::support::secured::Secured;
use crate::support::servers::ask;
use crate::support::{soon, until};

/// The configuration of a cell that presents a client certificate to `server`.
fn with_certificate(server: &Secured) -> Value {
    let tls = json!({
        "ca": server.file("ca.pem"),
        "cert": server.file("client.pem"),
        "key": server.file("client.key"),
    });
    json!({ "addrs": server.address.to_string(), "root": "/", "tls": tls })
}

/// Creates a node that only that certificate may read. Returns its path, and the session that keeps it.
async fn private_node(server: &Secured) -> (String, ZkConn) {
    let options = SessionOptions::default().with_tls(server.tls());
    let owner = ZkConn::connect(&server.address.to_string(), options).await.unwrap();
    let path = format!("/{}", fresh_root());
    let own = CreateOptions::from(Mode::Ephemeral).with_acl(vec![Acl::creator(Perms::ALL)]);
    owner.create(&path, "canary", own).await.unwrap();
    (path, owner)
}

async fn fetch(address: &str, target: &str) -> String {
    ask(address, &format!("GET {target} HTTP/1.0\r\nHost: localhost\r\n\r\n")).await
}

#[tokio::test]
async fn no_port_serves_a_cell_with_a_certificate_at_the_start_or_after_a_reload() {
    let server = Secured::shared().await;
    let (path, _owner) = private_node(server).await;
    let mut config = json!({ "mem": "memory:", "nyc": with_certificate(server) });
    config["nyc"]["gateway_port"] = 1.into();
    let dir = Workdir::new(&config.to_string());
    let file = dir.dir.join("cells.json");
    let cells = Cells::builder().config_file(&file).build().unwrap();
    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
    let read_port = gateway.address().to_string();
    until("the other cell", || async { ask(&read_port, "isro").await == "rw" }).await;
    let mut session = RawClient::connect(&read_port).await.session;
    session.session_id = 0;
    assert!(fetch(&http, "/v1/zk/mem").await.contains(" 200 "));

    config["sjc"] = with_certificate(server);
    config["sjc"]["gateway_port"] = 2.into();
    std::fs::write(&file, config.to_string()).unwrap();
    gateway.reload().unwrap();
    assert_eq!(gateway.cell_ports().len(), 2);
    for (cell, port) in gateway.cell_ports() {
        let reply = fetch(&http, &format!("/v1/zk/{cell}{path}")).await;
        assert!(reply.contains(" 503 ") && !reply.contains("canary"), "{reply}");
        assert!(RawClient::handshake(&port.to_string(), &session).await.is_err());
        let mut reader = RawClient::connect(&read_port).await;
        reader.send(&[get(&format!("/zk/{cell}{path}")), get("/zk/mem")]).await;
        assert!(!matches!(reader.reply().await, Some(Ok(_))));
        let down = format!("zkcells_gateway_cell_up{{cell=\"{cell}\"}} 0");
        assert!(fetch(&http, "/metrics").await.contains(&down));
    }
    assert_eq!(fetch(&http, "/v1/cells").await.matches("has a client certificate").count(), 2);
}

#[tokio::test]
async fn a_reload_cannot_give_a_certificate_to_a_cell_that_is_served() {
    let server = Secured::shared().await;
    let (path, _owner) = private_node(server).await;
    let plain = json!({ "nyc": { "addrs": server.ensemble.addr(1), "root": "/" } });
    let dir = Workdir::new(&plain.to_string());
    let file = dir.dir.join("cells.json");
    let cells = Cells::builder().config_file(&file).build().unwrap();
    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
    std::fs::write(&file, json!({ "nyc": with_certificate(server) }).to_string()).unwrap();
    let err = gateway.reload().unwrap_err();
    assert!(err.to_string().contains("--client-ca"), "{err}");
    let target = format!("/v1/zk/nyc{path}");
    until("the refusal", || async { fetch(&http, &target).await.contains(" 403 ") }).await;
}

#[tokio::test]
async fn the_command_exits_if_nothing_is_left_to_serve() {
    let server = Secured::shared().await;
    let dir = Workdir::new(&json!({ "nyc": with_certificate(server) }).to_string());
    std::fs::write(dir.dir.join("tokens"), "t0ken").unwrap();
    server.authority().issue("listener", &["localhost"], 4000);
    let [cert, key, ca] = ["listener.pem", "listener.key", "ca.pem"]
        .map(|name| server.file(name).display().to_string());
    let tls = format!("--listen-cert {cert} --listen-key {key}");
    for (arguments, starts) in [
        ("gateway --port 0".into(), false),
        ("gateway --port 0 --http 127.0.0.1:0 --http-token-file tokens".into(), false),
        (format!("gateway --port 0 {tls}"), false),
        (format!("gateway --port 0 {tls} --client-ca {ca}"), true),
        ("gateway --port 0 --insecure".into(), true),
        ("gateway --port 0 --dns 127.0.0.1:0 --dns-zone zk=/zk/nyc/none".into(), true),
        ("ui --http 127.0.0.1:0".into(), false),
        ("ui --http 127.0.0.1:0 --http-token-file tokens".into(), true),
    ] {
        let mut command = Command::from(dir.zk(&arguments.split(' ').collect::<Vec<_>>()));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let line = soon("the first line", lines.next_line()).await.unwrap();
        assert_eq!(line.is_some(), starts, "{arguments}");
        if !starts {
            let output = child.wait_with_output().await.unwrap();
            let errors = String::from_utf8(output.stderr).unwrap();
            assert!(errors.contains("nyc has a client certificate"), "{errors}");
            assert_eq!(output.status.code(), Some(1));
        }
    }
}
