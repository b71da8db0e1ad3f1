//! Runs the first commands and the programs of `etc/docs/global-data.md` against real cells.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use zkcells::mirror::Status;
use zkcells::{
    Auth, Cells, ConnExt as _, ErrorKind, MetaConn, SessionOptions, Version, ZkConn, tree,
};
use zkcells_testkit::cells::fresh_root;

use crate::support::command::{Outcome, Workdir, done, outcome};
use crate::support::servers::addrs;
use crate::support::{repository, until};

const SOURCE: &str = "/zk/global/config";
const COPIES: [&str; 2] = ["/zk/nyc/config", "/zk/sjc/config"];
/// The `root` of `nyc`, so that a program that ignores it fails. The other cells have the default.
const NYC_ROOT: &str = "/app";

/// Returns the code blocks of the guide in `language`.
fn blocks(language: &str) -> Vec<String> {
    let guide = fs::read_to_string(repository().join("etc/docs/global-data.md")).unwrap();
    let blocks = guide.split("```").skip(1).step_by(2).map(|it| it.split_once('\n').unwrap());
    blocks.filter(|(found, _)| *found == language).map(|(_, code)| code.into()).collect()
}

/// Returns the path of an example, which cargo has built.
fn example(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_zk")).with_file_name("examples").join(name);
    assert!(path.exists(), "build it before: cargo build --examples");
    path
}

/// The cells `global`, `nyc` and `sjc`, each in a new chroot, whose applications have the credentials `app:secret`.
struct Sites {
    work: Workdir,
    config: Value,
    /// A connection of an application.
    conn: MetaConn,
}

impl Sites {
    async fn new() -> Sites {
        let chroot = fresh_root();
        let mut config = json!({});
        for (cell, root) in [("global", "/zk/global"), ("nyc", NYC_ROOT), ("sjc", "/zk/sjc")] {
            let servers = ZkConn::new(&addrs(cell), SessionOptions::default()).unwrap();
            tree::ensure_path(&servers, format!("/{chroot}{root}")).await.unwrap();
            config[cell] = json!({"addrs": format!("{}/{chroot}", addrs(cell))});
        }
        config["nyc"]["root"] = json!(NYC_ROOT);
        let options = SessionOptions::default().with_auth(Auth::digest("app", "secret"));
        let cells = Cells::builder().config_json(config.to_string()).session_options(options);
        let conn = MetaConn::new(cells.build().unwrap());
        for cell in config.as_object_mut().unwrap().values_mut() {
            cell["auth"] = json!([{"scheme": "digest", "env": "APP_SECRET"}]);
        }
        Sites { work: Workdir::new(&config.to_string()), config, conn }
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        crate::cli::transcripts::prepare(&mut command);
        command.env("ZK_CLIENT_CONFIG", "cells.json").env("ZK_TIMEOUT", "60s");
        command.env("APP_SECRET", "app:secret").current_dir(&self.work.dir);
        command
    }

    /// Starts `command`, and waits until it has made `copies`.
    async fn start(&self, command: &mut Command, copies: &[&str]) -> MirrorProcess {
        let process = MirrorProcess(command.stdout(Stdio::null()).spawn().unwrap());
        for copy in copies {
            until("the first copy", || async {
                Status::read(&self.conn, *copy).await.is_ok_and(|status| status.age.is_some())
            })
            .await;
        }
        process
    }

    /// Runs the first commands of the guide.
    async fn follow(&self) -> MirrorProcess {
        let script = blocks("sh")[0].replace("zk sync", "exec zk sync");
        self.start(self.command(Path::new("bash")).args(["-ec", &script]), &COPIES).await
    }

    /// Runs the program `mirror`, which makes the copy in `nyc`.
    async fn follow_in_rust(&self) -> MirrorProcess {
        tree::ensure_path(&self.conn, SOURCE).await.unwrap();
        fs::write(self.work.dir.join("mirror.secret"), "mirror:secret").unwrap();
        self.start(&mut self.command(&example("mirror")), &[COPIES[0]]).await
    }

    /// Returns the command for the program `motd` in the site `local`.
    fn motd(&self, local: &str) -> Command {
        let mut command = self.command(&example("motd"));
        command.env("ZK_CLIENT_LOCAL_CELL", local);
        command
    }

    /// Runs `command` with a configuration in which `cell` refuses connections.
    fn run_without(&self, cell: &str, command: &mut Command) -> Outcome {
        let mut config = self.config.clone();
        config[cell] = json!("127.0.0.1:1");
        fs::write(self.work.dir.join("outage.json"), config.to_string()).unwrap();
        run(command.env("ZK_CLIENT_CONFIG", "outage.json"))
    }

    async fn assert_read_only(&self, copy: &str) {
        let err = self.conn.set(copy, "mine", Version::Any).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NoAuth);
    }
}

fn run(command: &mut Command) -> Outcome {
    outcome(command.output().unwrap())
}

struct MirrorProcess(Child);

impl Drop for MirrorProcess {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_program_of_the_guide_is_the_example() {
    let example = fs::read_to_string(repository().join("examples/motd.rs")).unwrap();
    assert_eq!(blocks("rust"), [example.split_once("\n\n").unwrap().1]);
}

#[tokio::test]
async fn each_site_reads_each_message_from_its_read_only_copy() {
    let sites = Sites::new().await;
    let _mirrors = sites.follow().await;
    for (writer, reader) in [("nyc", "sjc"), ("sjc", "nyc")] {
        let message = format!("hello from {writer}\n");
        let written = run(sites.motd(writer).arg(message.trim()));
        assert_eq!(written, done(&format!("all sites have the message\n{message}")));
        assert_eq!(sites.run_without("global", &mut sites.motd(reader)), done(&message));
    }
    for copy in COPIES {
        sites.assert_read_only(copy).await;
    }
}

#[tokio::test]
async fn a_write_names_the_site_that_it_cannot_reach_and_is_still_copied() {
    let sites = Sites::new().await;
    let _mirrors = sites.follow().await;
    let (code, output, errors) = sites.run_without("sjc", sites.motd("nyc").arg("hello"));
    assert_eq!((code, output.as_str()), (Some(0), "hello\n"), "{errors}");
    assert!(errors.contains("/zk/sjc/config: ") && !errors.contains("nyc"), "{errors}");
    until("the copy", || async { sites.conn.get("/zk/sjc/config/motd").await.is_ok() }).await;
}

#[tokio::test]
async fn the_mirror_in_rust_protects_its_copy() {
    let sites = Sites::new().await;
    let _mirror = sites.follow_in_rust().await;
    sites.assert_read_only(COPIES[0]).await;
}

mod real_time {
    use super::*;
    use crate::support::command::signal;
    use crate::support::within;

    #[tokio::test]
    async fn the_mirror_in_rust_releases_its_lock_after_ctrl_c() {
        let sites = Sites::new().await;
        let mut mirror = sites.follow_in_rust().await;
        signal(mirror.0.id(), "-INT");
        until("the exit", || std::future::ready(mirror.0.try_wait().unwrap().is_some())).await;
        assert!(mirror.0.wait().unwrap().success());
        let is_unlocked =
            || async { !Status::read(&sites.conn, COPIES[0]).await.unwrap().has_mirror };
        within(SessionOptions::TIMEOUT / 2, "the release", until("the release", is_unlocked)).await;
    }
}
