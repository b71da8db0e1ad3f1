//! A gateway notifies its service manager.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use zkcells_testkit::cells::fresh_root;

use super::*;
use crate::support::command::{signal, zk};

#[tokio::test]
async fn a_socket_with_a_path_or_an_abstract_name_is_notified() {
    let dir = tempfile::TempDir::new().unwrap();
    let path = dir.path().join("notify");
    let name = fresh_root();
    for (variable, address) in [
        (path.display().to_string(), SocketAddr::from_pathname(&path)),
        (format!("@{name}"), SocketAddr::from_abstract_name(&name)),
    ] {
        let socket = UnixDatagram::bind_addr(&address.unwrap()).unwrap();
        socket.set_nonblocking(true).unwrap();
        let socket = tokio::net::UnixDatagram::from_std(socket).unwrap();
        let expect = async |state: &str| {
            let mut message = [0; 100];
            let length = soon(state, socket.recv(&mut message)).await.unwrap();
            assert_eq!(str::from_utf8(&message[..length]).unwrap().trim_end(), state);
        };
        let mut command = tokio::process::Command::from(zk());
        command.args(["--server", "memory:", "gateway", "--port", "0"]);
        command.env("NOTIFY_SOCKET", variable).stdout(Stdio::null()).stderr(Stdio::null());
        let gateway = command.kill_on_drop(true).spawn().unwrap();
        expect("READY=1").await;
        signal(gateway.id().unwrap(), "-TERM");
        expect("STOPPING=1").await;
    }
}
