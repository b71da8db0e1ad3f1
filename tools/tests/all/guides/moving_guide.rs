//! Runs the commands of "Move a cell to its own servers" in `etc/docs/backups.md` against real servers.

use std::fs;

use zkcells::{ConnExt as _, Mode, SessionOptions, Version, ZkConn};
use zkcells_testkit::servers::Ensemble;

use crate::data::snapshots::start_from;
use crate::support::LIMIT;
use crate::support::command::{Outcome, Workdir, outcome};

const OLD_SERVERS: &str = "old1:2181,old2:2181,old3:2181";
const NEW_SERVERS: &str = "new1:2181,new2:2181,new3:2181";
const SKIP_ACL: &str = "-Dzookeeper.skipACL=yes";

/// Defines `app`, which runs `zk` as the application, with its configuration file.
const PRELUDE: &str = r#"set -e; app() { zk --config cells.json --auth digest:app.txt "$@"; }"#;
const PRINT_TOKEN: &str = "app lock /zk/app/lock -- printenv ZK_TOKEN_NUMBER";
const PRINT_TREE: &str = "for node in config secret jobs; do
    app cat /zk/app/$node; app acl get /zk/app/$node; app stat /zk/app/$node
done";

/// Returns the code block of the section that contains `text`.
fn block(text: &str) -> String {
    let guide =
        fs::read_to_string(concat!(env!("ZKCELLS_REPOSITORY"), "/etc/docs/backups.md")).unwrap();
    let (_, section) = guide.split_once("\n## Move a cell to its own servers\n").unwrap();
    let found = section.split("```").skip(1).step_by(2).find(|block| block.contains(text));
    found.unwrap().split_once('\n').unwrap().1.into()
}

fn closing_script() -> String {
    block("#!/bin/bash")
}

/// The old ensemble with the cell, and the operator's directory.
struct Site {
    old: Ensemble,
    work: Workdir,
}

impl Site {
    fn new(old: Ensemble) -> Site {
        let site = Site { old, work: Workdir::new("") };
        site.set_address(&site.old);
        site.succeed(&format!(
            "umask 077
            echo superuser:local >admin.txt
            echo app:secret >app.txt
            zk --server {OLD_SERVERS} touch -p /app/jobs /app/lock /neighbor
            app create /zk/app/config first
            app set /zk/app/config second
            app create /zk/app/secret hidden
            app acl set digest:app:cdrwa /zk/app/secret --password-file app.txt
            app rm $(app create --sequential /zk/app/jobs/job- done)"
        ));
        site
    }

    fn set_address(&self, ensemble: &Ensemble) {
        let config = block("addrs").replace(NEW_SERVERS, &ensemble.addrs());
        fs::write(self.work.dir.join("cells.json"), config).unwrap();
    }

    fn run(&self, script: &str) -> Outcome {
        let script = format!("{PRELUDE}\n{script}").replace(OLD_SERVERS, &self.old.addrs());
        let mut bash = std::process::Command::new("bash");
        crate::cli::transcripts::prepare(&mut bash);
        bash.env_remove("ZK_CLIENT_CONFIG").env_remove("ZK_CLIENT_LOCAL_CELL");
        bash.env("ZK_JOURNAL", "journal").env("ZK_TIMEOUT", "60s").env("ZK_SESSION_TIMEOUT", "60s");
        bash.env("ZK_PROBE_TIMEOUT", "60s");
        outcome(bash.current_dir(&self.work.dir).args(["-c", &script]).output().unwrap())
    }

    /// Runs `script`, which must succeed, and returns its output.
    fn succeed(&self, script: &str) -> String {
        let (code, stdout, stderr) = self.run(script);
        assert_eq!(code, Some(0), "{script}\n{stdout}{stderr}");
        stdout.trim().into()
    }

    /// Asserts that `script` fails at `command`, before the new copy exists. Returns its standard error.
    fn assert_fails_at(&self, script: &str, command: &str) -> String {
        let (code, _, stderr) = self.run(script);
        assert_ne!(code, Some(0), "{stderr}");
        let last_command = stderr.lines().rfind(|line| line.starts_with('+')).unwrap();
        assert!(last_command.contains(command), "expected {command}:\n{stderr}");
        assert!(!self.work.dir.join("data").exists());
        stderr
    }

    /// Reopens the old copy, if the run that printed `stderr` has closed it.
    fn reopen(&self, stderr: &str) {
        let (_, after_apply) = stderr.split_once("apply close.plan --yes").unwrap();
        if let Some((_, rest)) = after_apply.split_once("zk undo ") {
            let id = rest.split(' ').next().unwrap();
            self.succeed(&block("undo").replace("CHANGE", id));
        }
    }

    async fn assert_moves_to(&self, new: &Ensemble) {
        let old_token: u64 = self.succeed(PRINT_TOKEN).parse().unwrap();
        let tree = self.succeed(PRINT_TREE);
        self.succeed(&closing_script());
        let snapshot = self.succeed("ls data/version-2/*");
        start_from(new, &self.work.dir.join(snapshot)).await;
        self.succeed(&block("diff app.zst").replace(NEW_SERVERS, &new.addrs()));

        for stale in
            [PRINT_TOKEN, "app set /zk/app/config lost --yes", "app create /zk/app/new lost"]
        {
            let (code, _, stderr) = self.run(stale);
            assert!(code != Some(0) && stderr.contains("permission denied"), "{stale}: {stderr}");
        }
        self.succeed(&format!("zk --server {OLD_SERVERS} set /neighbor open"));

        self.set_address(new);
        let new_token: u64 = self.succeed(PRINT_TOKEN).parse().unwrap();
        assert!(new_token > old_token, "{new_token} after {old_token}");
        assert_eq!(self.succeed(PRINT_TREE), tree);
        let job = self.succeed("app create --sequential /zk/app/jobs/job- next");
        assert_eq!(job, "/zk/app/jobs/job-0000000001");
    }
}

#[tokio::test]
async fn the_cell_moves_unchanged_and_its_old_copy_refuses_clients() {
    let site = Site::new(Ensemble::start(1).await.unwrap());
    site.assert_moves_to(&Ensemble::start(1).await.unwrap()).await;
}

#[tokio::test]
async fn a_forgotten_client_stops_the_move() {
    let site = Site::new(Ensemble::start(1).await.unwrap());
    for (write, before, fails_at) in [
        ("app create /zk/app/jobs/early x", "admin backup", "-eq 1"),
        ("app create /zk/app/jobs/late x", "admin apply", "-eq 1"),
        ("app rm /zk/app/jobs/late", "admin apply", "apply"),
        ("app set /zk/app/config third", "admin apply", "apply"),
        ("app acl set world:anyone:rwa /zk/app/config", "admin apply", "apply"),
        (PRINT_TOKEN, "admin apply", "diff"),
    ] {
        let script = closing_script().replace(before, &format!("{write}\n{before}"));
        site.reopen(&site.assert_fails_at(&script, fails_at));
    }

    let options = SessionOptions::default().with_session_timeout(LIMIT);
    let holder = ZkConn::new(&site.old.addrs(), options).unwrap();
    holder.create("/app/lock/holder", "", Mode::Ephemeral).await.unwrap();
    let stderr = site.assert_fails_at(&closing_script(), "test -z");
    // Another run would save the closed ACLs.
    site.assert_fails_at(&closing_script(), "cat /app/zkcells-moved");
    site.reopen(&stderr);
    holder.delete("/app/lock/holder", Version::Any).await.unwrap();

    site.succeed(&closing_script());
    assert_eq!(site.succeed("zk --offline data cat /app/config"), "third");
}

#[tokio::test]
async fn a_node_that_the_operator_may_not_close_stops_the_move() {
    let site = Site::new(Ensemble::start(1).await.unwrap());
    site.succeed("echo operator:secret >admin.txt");
    site.assert_fails_at(&closing_script(), "close.plan");
    site.succeed("app acl add world:anyone:r /zk/app/secret");
    site.assert_fails_at(&closing_script(), "backup");
    site.succeed("app acl set world:anyone:rw /zk/app/secret --no-admin --yes");
    site.assert_fails_at(&closing_script(), "close.plan");
}

#[tokio::test]
async fn a_server_that_ignores_acls_stops_the_move() {
    let site = Site::new(Ensemble::start_with(1, SKIP_ACL, "").await.unwrap());
    site.assert_fails_at(&closing_script(), "grep");
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn the_cell_leaves_an_ensemble_only_when_every_member_enforces_acls() {
        let site = Site::new(Ensemble::start(3).await.unwrap());
        let restart_last_member = async |properties| {
            site.old.set_properties(properties);
            site.old.kill(3);
            site.old.until_one_leads().await;
            site.old.restart(3);
            site.old.until_all_serve().await;
        };
        restart_last_member(SKIP_ACL).await;
        site.reopen(&site.assert_fails_at(&closing_script(), "grep"));
        restart_last_member("").await;
        site.assert_moves_to(&Ensemble::start(3).await.unwrap()).await;
    }
}
