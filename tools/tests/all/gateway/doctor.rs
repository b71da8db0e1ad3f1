//! `zk doctor --only gateway` passes only if it has seen every ACL, and knows the address that the servers see.

use std::net::SocketAddr;

use serde_json::json;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::{JoinSet, block_in_place};
use zkcells::{Acl, ConnExt as _, CreateOptions, Perms, Version};
use zkcells_test_server::Server;

use crate::support::command::{Outcome, Workdir};
use crate::support::keeper::Keeper;

fn doctor(address: SocketAddr) -> Outcome {
    let dir = Workdir::new(&json!({ "nyc": { "addrs": address, "root": "/" } }).to_string());
    block_in_place(|| dir.run(&["doctor", "--only", "gateway", "--strict"]))
}

fn readable_from(network: &str) -> CreateOptions {
    let acl = vec![Acl::new(Perms::READ, "ip", network), Acl::world(Perms::ADMIN)];
    CreateOptions::default().with_acl(acl)
}

/// Forwards connections to `server`, which sees them come from 127.0.0.2.
async fn translate_addresses(listener: TcpListener, server: SocketAddr) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        let mut link = socket.connect(server).await.unwrap();
        connections
            .spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut link).await });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_cannot_be_listed_are_reported_as_unchecked() {
    let server = Server::memory().with_tree(r#"{"/private": ""}"#).unwrap();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    assert_eq!(doctor(server.address()).0, Some(0));
    let admin = server.ensemble().connect_as_superuser();
    admin.create("/private/leak", "", readable_from("127.0.0.1")).await.unwrap();
    let own = vec![Acl::digest(Perms::ALL, "ann", "pw")];
    admin.set_acl("/private", own, Version::Any).await.unwrap();
    let (code, output, _) = doctor(server.address());
    assert!(code != Some(0) && output.contains("/zk/nyc/private"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acl_for_a_translated_address_is_found() {
    let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
    let admin = server.ensemble().connect_as_superuser();
    let acl = vec![Acl::new(Perms::WRITE, "ip", "127.0.0.2"), Acl::world(Perms::READ)];
    admin.create("/leak", "", CreateOptions::default().with_acl(acl)).await.unwrap();
    assert_eq!(doctor(server.address()).0, Some(0));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(translate_addresses(listener, server.address()));
    let (code, output, _) = doctor(address);
    assert!(code == Some(1) && output.contains("/zk/nyc/leak"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ip_acl_is_unchecked_if_the_servers_do_not_name_the_address() {
    let keeper = Keeper::start(&[]).await;
    assert_eq!(doctor(keeper.address()).0, Some(0));
    let acl = vec![Acl::new(Perms::WRITE, "ip", "10.0.0.1"), Acl::world(Perms::READ)];
    keeper.direct().create("/a", "", CreateOptions::default().with_acl(acl)).await.unwrap();
    let (code, output, _) = doctor(keeper.address());
    assert!(code != Some(0) && output.contains("lacks whoAmI"), "{output}");
}
