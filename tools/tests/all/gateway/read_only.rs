//! `zk` and a gateway on a real server in read-only mode, which has lost its quorum.

use serde_json::json;
use zkcells::{CellName, Cells, ConnExt as _, SessionOptions, ZkConn};
use zkcells_server::Gateway;

use crate::support::command::{Workdir, done};
use crate::support::read_only::{
    LOCAL_SESSIONS, read_only_allowed, read_only_ensemble, until_error, until_read_only,
};
use crate::support::until;

#[tokio::test(flavor = "multi_thread")]
async fn the_command_and_a_cell_port_use_a_read_only_server_only_if_that_is_allowed() {
    let ensemble = read_only_ensemble(LOCAL_SESSIONS).await;
    ensemble.kill(2);
    ensemble.kill(3);
    until_read_only(&ensemble).await;
    until_error(&ensemble.addrs(), SessionOptions::default(), "allow_read_only").await;

    let cell =
        json!({ "nyc": { "addrs": ensemble.addrs(), "root": "/", "allow_read_only": true } });
    let dir = Workdir::new(&cell.to_string());
    assert_eq!(dir.run(&["cat", "/zk/nyc/a"]), done("old"));
    assert!(dir.run(&["cells"]).1.contains(" read-only "));
    let with_flag = ["--server", ensemble.addr(1), "--allow-read-only"];
    assert_eq!(dir.run(&[&with_flag[..], &["cat", "/a"]].concat()), done("old"));
    let (code, _, errors) = dir.run(&[&with_flag[..], &["backup", "/", "-o", "all.zst"]].concat());
    assert_eq!(code, Some(3), "{errors}");
    assert!(
        errors.contains("inconsistent backup") && errors.contains("read-only mode"),
        "{errors}"
    );

    // A gateway passes on a read-only session only if the client allows it.
    let cells = Cells::builder().config_json(cell.to_string()).build().unwrap();
    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let port = gateway.bind_cell(&CellName::new("nyc").unwrap(), "127.0.0.1:0").await.unwrap();
    until_error(&port.to_string(), SessionOptions::default(), "no server reached").await;
    let relayed = ZkConn::new(&port.to_string(), read_only_allowed()).unwrap();
    until("a relayed read", || async { relayed.get("/a").await.is_ok() }).await;
    assert!(relayed.session("/").await.unwrap().is_read_only());
}
