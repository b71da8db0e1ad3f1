//! A wiped cell never costs the last good archive.

use serde_json::json;
use zkcells_test_server::Server;

use crate::support::command::Workdir;

/// Each command with the file that it writes.
const COMMANDS: [(&str, &str); 2] =
    [("backup PATH -o all", "all"), ("zip PATH all.zip", "all.zip")];

const TREE: &str = r#"{"/app/a": "1", "/app/b": "2", "/db/a": "3"}"#;

async fn server(tree: &str) -> Server {
    Server::memory().with_tree(tree).unwrap().bind("127.0.0.1:0").await.unwrap()
}

/// Writes the configuration `file`, with one server for each of the cells `a` and `b`.
fn configure(work: &Workdir, file: &str, servers: &[&Server]) {
    let cell = |server: &&Server| json!({ "addrs": server.address(), "root": "/" });
    let cells: serde_json::Map<_, _> =
        ["a", "b"].map(String::from).into_iter().zip(servers.iter().map(cell)).collect();
    std::fs::write(work.dir.join(file), json!(cells).to_string()).unwrap();
}

#[track_caller]
fn zk(work: &Workdir, config: &str, line: &str, expected: i32) -> String {
    let line = format!("--config {config} --local-cell a {line}");
    let (code, _, errors) = work.run(&Vec::from_iter(line.split(' ')));
    assert_eq!(code, Some(expected), "{line}: {errors}");
    errors
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_is_kept_if_a_cell_has_lost_its_subtrees_or_its_history() {
    let [a, b] = [server(TREE).await, server(TREE).await];
    for (wiped, path, sign) in [
        (r#"{"/lock": ""}"#, "/zk/*/app", "has lost all saved subtrees"),
        (r#"{"/app": ""}"#, "/zk/*/app", "has a lower zxid"),
        (r#"{"/lock": ""}"#, "/zk/*", "has a lower zxid"),
        (r#"{"/lock": ""}"#, "/zk", "has a lower zxid"),
    ] {
        let wiped = server(wiped).await;
        for (command, file) in COMMANDS {
            let work = Workdir::new("{}");
            configure(&work, "before", &[&a, &b]);
            configure(&work, "after", &[&a, &wiped]);
            let command = command.replace("PATH", path);
            zk(&work, "before", &command, 0);
            let good = std::fs::read(work.dir.join(file)).unwrap();
            let errors = zk(&work, "after", &command, 3);
            assert!(errors.contains(sign) && errors.contains("move it away"), "{errors}");
            assert_eq!(std::fs::read(work.dir.join(file)).unwrap(), good);
            assert!(work.dir.join(format!("{file}.partial")).exists());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_is_replaced_after_ordinary_changes() {
    for (command, _) in COMMANDS {
        let [a, b] = [server(TREE).await, server(TREE).await];
        let work = Workdir::new("{}");
        configure(&work, "both", &[&a, &b]);
        configure(&work, "one", &[&a]);
        let save = |config, path| zk(&work, config, &command.replace("PATH", path), 0);
        save("both", "/zk/*/{app,d*}");
        // The subtree with the highest zxid is deleted.
        zk(&work, "both", "set /zk/b/db/a new", 0);
        save("both", "/zk/*/{app,d*}");
        zk(&work, "both", "rm -r --force-top /zk/b/db", 0);
        save("both", "/zk/*/{app,d*}");
        save("one", "/zk/*/{app,d*}");
        save("one", "/zk/a/db");
        save("one", "/zk/a/app");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_matches_in_an_old_directory_are_no_wipe() {
    for (command, _) in COMMANDS {
        let a = server(r#"{"/runs/monday": "1"}"#).await;
        let work = Workdir::new("{}");
        configure(&work, "one", &[&a]);
        let command = command.replace("PATH", "/zk/a/runs/*");
        zk(&work, "one", &command, 0);
        zk(&work, "one", "rm /zk/a/runs/monday", 0);
        zk(&work, "one", "create /zk/a/runs/tuesday 2", 0);
        zk(&work, "one", &command, 0);
        zk(&work, "one", "rm -r --force-top /zk/a/runs", 0);
        zk(&work, "one", "create -p /zk/a/runs/wednesday 3", 0);
        assert!(zk(&work, "one", &command, 3).contains("has lost all saved subtrees"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_zip_file_needs_partial() {
    let a = server(TREE).await;
    let work = Workdir::new("{}");
    configure(&work, "one", &[&a]);
    zk(&work, "one", "acl set ip:10.0.0.1:cdrwa /zk/a/app/b --yes", 0);
    zk(&work, "one", "zip /zk/a/app some.zip", 3);
    assert!(zk(&work, "one", "unzip some.zip /zk/a/old", 1).contains("add --partial"));
    zk(&work, "one", "unzip some.zip /zk/a/old --partial", 3);
    zk(&work, "one", "cat /zk/a/old/zk/a/app/a", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zip_file_with_one_name_twice_is_refused() {
    let a = server(TREE).await;
    let work = Workdir::new("{}");
    configure(&work, "one", &[&a]);
    let script = "import zipfile\nwith zipfile.ZipFile('twice.zip', 'w') as it:\n  \
                  it.writestr('/x', '1'); it.writestr('/x', '2')";
    let mut python = std::process::Command::new("python3");
    python.args(["-W", "ignore", "-c", script]).current_dir(&work.dir);
    assert!(python.status().unwrap().success());
    assert!(zk(&work, "one", "unzip twice.zip /zk/a/old", 1).contains("two files"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_is_kept_after_the_wiped_cell_has_caught_up() {
    let commands =
        ["/zk/a/app", "/zk/a"].map(|path| COMMANDS.map(|(it, _)| it.replace("PATH", path)));
    for command in commands.into_iter().flatten() {
        let work = Workdir::new("{}");
        let [before, after] = [server("{}").await, server("{}").await];
        configure(&work, "before", &[&before]);
        configure(&work, "after", &[&after]);
        zk(&work, "before", "create -p /zk/a/app/old/a 1", 0);
        zk(&work, "before", &command, 0);
        zk(&work, "after", "create -p /zk/a/app/old/a", 0);
        for _ in 0..10 {
            zk(&work, "after", "set /zk/a/app/old/a 1", 0);
        }
        assert!(zk(&work, "after", &command, 3).contains("has lost all saved nodes"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_is_kept_if_the_saved_nodes_were_all_created_again() {
    let drop_comment =
        "import zipfile\nwith zipfile.ZipFile('all.zip', 'a') as it: it.comment = b''";
    for ((command, _), is_of_earlier_release) in
        [(COMMANDS[0], false), (COMMANDS[1], false), (COMMANDS[1], true)]
    {
        let command = command.replace("PATH", "/zk/a/app");
        let work = Workdir::new("{}");
        let [before, after] = [server("{}").await, server("{}").await];
        configure(&work, "before", &[&before]);
        configure(&work, "after", &[&after]);
        zk(&work, "before", "create -p /zk/a/app/a 1", 0);
        zk(&work, "before", &command, 0);
        if is_of_earlier_release {
            let mut python = std::process::Command::new("python3");
            assert!(
                python
                    .args(["-c", drop_comment])
                    .current_dir(&work.dir)
                    .status()
                    .unwrap()
                    .success()
            );
        }
        // The new cell passes the saved zxid first.
        for n in 0..5 {
            zk(&work, "after", &format!("create /zk/a/other{n}"), 0);
        }
        zk(&work, "after", "create -p /zk/a/app/lock x", 0);
        assert!(zk(&work, "after", &command, 3).contains("has lost all saved"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_ancestor_rules_out_a_wipe_but_the_root_of_the_cell_does_not() {
    for (saved, deleted, expected) in
        [("/zk/a/app/db", "/zk/a/app/db", 0), ("/zk/a", "/zk/a/app", 3)]
    {
        for (command, _) in COMMANDS {
            let (work, server) = (Workdir::new("{}"), server(r#"{"/zk/a": ""}"#).await);
            std::fs::write(work.dir.join("one"), json!({ "a": server.address() }).to_string())
                .unwrap();
            let command = command.replace("PATH", saved);
            zk(&work, "one", "create -p /zk/a/app/db/a 1", 0);
            zk(&work, "one", &command, 0);
            zk(&work, "one", &format!("rm -r --force-top {deleted}"), 0);
            zk(&work, "one", "create -p /zk/a/app/db/lock x", 0);
            zk(&work, "one", &command, expected);
        }
    }
}
