//! `zk` on ensembles that were in use before they became cells.

use zkcells::ConnExt as _;
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_wire::OpCode;

use crate::support::command::{Workdir, outcome};
use crate::support::existing_ensembles::{server_in_use, server_with};

#[tokio::test(flavor = "multi_thread")]
async fn a_first_cell_is_added_to_an_empty_file_and_needs_no_local_cell() {
    let server = server_in_use().await;
    let work = Workdir::new("\n");
    let (code, _, stderr) = work.run(&["cells", "add", "prod", &server.connect_string()]);
    assert_eq!(code, Some(0), "{stderr}");
    let listed = work.zk(&["cells"]).env_remove("ZK_CLIENT_LOCAL_CELL").output().unwrap();
    assert_eq!(outcome(listed).2, "");
    assert!(work.run(&["cells"]).2.contains("the local cell is nyc"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_nodes_get_a_second_cell_only_after_the_first_is_removed() {
    let server = Server::memory().with_tree(r#"{"/app": ""}"#).unwrap();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let work = Workdir::new("{}");
    for (line, expected, message) in [
        ("cells add nyc @/app --root /", 0, "added"),
        ("cells add twin @/app --root /", 1, "the cell nyc has these nodes"),
        ("cells add twin @ --root /app", 1, "the cell nyc has these nodes"),
        ("cells add all @", 0, "added"),
        ("cells rm nyc", 0, "removed"),
        ("cells rm nyc", 1, "unknown cell"),
        ("cells add twin @/app --root /", 0, "added"),
        ("stat /zk/all/app", 0, ""),
    ] {
        let line = line.replace('@', &server.connect_string());
        let (code, _, stderr) = work.run(&line.split(' ').collect::<Vec<_>>());
        assert!(code == Some(expected) && stderr.contains(message), "{line}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_a_cell_creates_its_root_beside_another_cell() {
    let server = Server::memory().with_tree(r#"{"/zk/sjc": ""}"#).unwrap();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let words = ["cells", "add", "nyc", &server.connect_string(), "--root", "/zk/nyc"];
    let (code, _, errors) = Workdir::new("{}").run(&words);
    assert_eq!(code, Some(0), "{errors}");
    assert!(server.ensemble().connect().exists("/zk/nyc").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_a_directory_of_files_is_not_read_for_its_stats() {
    let files = (0..40).map(|n| (format!("/app/files/{n}"), "x".repeat(5000)));
    let server = server_with(files.collect()).await;
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let work = Workdir::new("{}");
    // `who` lists the children of each node, and `backup` reads its data.
    for command in [&["who", "/app"][..], &["who", "/app/files"], &["backup", "/app", "-o", "f"]] {
        proxy.clear_log();
        assert_eq!(work.run(&[&["--server", &proxy.addr()], command].concat()).0, Some(0));
        let mut log = proxy.log();
        log.retain(|it| it.direction == Direction::ToServer);
        log.retain(|it| {
            let is_list = matches!(it.op, Some(OpCode::GetChildren | OpCode::GetChildren2));
            is_list || matches!(it.op, Some(OpCode::MultiRead | OpCode::GetData))
        });
        let paths: Vec<String> = log.into_iter().flat_map(|it| it.paths).collect();
        let names = paths.iter().filter_map(|path| path.strip_prefix("/app/files/"));
        let reads = names.filter(|name| name.parse::<usize>().is_ok()).count();
        assert_eq!(reads, 40, "{command:?}");
    }
}
