//! Test servers that were in use before they became cells, and configurations that miss their roots.

use serde_json::{Value, json};
use zkcells::{Cells, ConnExt as _, Error, ErrorKind};
use zkcells_test_server::Server;

/// Starts a test server with the nodes of `tree`.
pub async fn server_with(tree: Value) -> Server {
    Server::memory().with_tree(tree.to_string()).unwrap().bind("127.0.0.1:0").await.unwrap()
}

/// Starts a test server with the nodes of another application.
pub async fn server_in_use() -> Server {
    server_with(json!({ "/kafka/controller": "1" })).await
}

/// Loads `config`, with `prod` as the local cell.
pub fn cells(config: Value) -> Cells {
    Cells::builder().config_json(config.to_string()).local_cell("prod").build().unwrap()
}

/// Returns entries for `server` whose root does not exist, each with a part of its message.
pub fn wrong_entries(server: &Server) -> [(Value, &'static str); 3] {
    let addrs = server.connect_string();
    [
        (json!(addrs), "have /kafka, but no /zk"),
        (json!({ "addrs": addrs, "root": "/kafak" }), "have /kafka, but no /kafak"),
        (json!({ "addrs": format!("{addrs}/kafak"), "root": "/" }), "the chroot /kafak"),
    ]
}

/// Asserts that `result` is an error whose text contains `why`, and whose kind is not `NoNode`.
#[track_caller]
pub fn assert_error_explains<T>(result: Result<T, Error>, why: &str) {
    let Err(err) = result else { panic!("no error with: {why}") };
    assert!(err.kind() != ErrorKind::NoNode && err.to_string().contains(why), "{err}");
}

/// Lists the children of `/`.
pub async fn top_level(server: &Server) -> Vec<String> {
    server.ensemble().connect().children("/").await.unwrap().names
}
