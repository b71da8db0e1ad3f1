//! The failover drill of `etc/docs/replication.md`, word for word, on real servers.
//!
//! Only addresses, times, zxids and process names differ from the guide. `BLESS=1` prints the blocks with the actual output.

use std::process::Stdio;

use regex::Regex;
use zkcells_testkit::servers::Ensemble;

use crate::support::command::Workdir;
use crate::support::until;

const GUIDE: &str = include_str!("../../../etc/docs/replication.md");
const ADDRESSES: [&str; 3] = ["a1:2181", "b1:2181", "c1:2181"];

fn blocks(language: &str) -> Vec<&'static str> {
    let fenced = GUIDE.split("```").skip(1).step_by(2);
    fenced.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// Removes what differs from run to run.
fn normalized(text: &str) -> String {
    let volatile = [
        (r"\d+\.\d+ ?s\b", "TIME"),
        (r"(?m)(\d) +\S+:\d+( \(follow\))? +ok$", "$1 PROCESS ok"),
        (r"0x\w+", "ZXID"),
        (" +", " "),
    ];
    let replace = |text: String, (pattern, by): (&str, &str)| {
        Regex::new(pattern).unwrap().replace_all(&text, by).into_owned()
    };
    volatile.into_iter().fold(text.to_string(), replace)
}

struct Drill {
    servers: Vec<Ensemble>,
    zk: Workdir,
    followers: Vec<tokio::process::Child>,
}

impl Drill {
    async fn new() -> Drill {
        let start = ADDRESSES.map(|_| async { Ensemble::start(1).await.unwrap() });
        let servers = futures::future::join_all(start).await;
        let zk = Workdir::new(&on_servers(blocks("json drill.json")[0], &servers));
        Drill { servers, zk, followers: Vec::new() }
    }

    /// Runs `line`, and returns its output with the addresses of the guide. Messages come first.
    async fn run(&mut self, line: &str) -> String {
        let line = on_servers(line, &self.servers);
        let words = shlex::split(line.trim_end_matches(" &")).unwrap();
        let words: Vec<_> = words[1..].iter().map(String::as_str).collect();
        let mut command = tokio::process::Command::from(self.zk.zk(&words));
        if line.ends_with(" &") {
            self.followers.push(command.stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap());
            self.until_followed().await;
            return String::new();
        }
        let output = command.output().await.unwrap();
        let text = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
        // On a terminal, data gets a newline. Messages of slow machines about progress are left out.
        let lines = text.lines().filter(|line| !line.contains("its first copy"));
        let text: String = lines.flat_map(|line| [line, "\n"]).collect();
        let pairs = self.servers.iter().zip(ADDRESSES);
        pairs.fold(text, |text, (server, address)| text.replace(server.addr(1), address))
    }

    /// Waits as long as an operator needs to type the next command.
    async fn until_followed(&self) {
        until("the replicator", || async {
            let (_, status, _) = self.zk.run(&["global", "status"]);
            status.matches("(follow)").count() == 2 && status.contains("would succeed")
        })
        .await;
    }

    async fn assert_block(&mut self, block: &str) {
        let mut actual = String::new();
        for line in block.lines().filter_map(|line| line.strip_prefix("$ ")) {
            actual += &format!("$ {line}\n{}", self.run(line).await);
        }
        if std::env::var_os("BLESS").is_some() {
            return println!("{actual}");
        }
        assert_eq!(normalized(&actual), normalized(block), "\n{actual}");
    }
}

fn on_servers(text: &str, servers: &[Ensemble]) -> String {
    let pairs = servers.iter().zip(ADDRESSES);
    pairs.fold(text.into(), |text, (server, address)| text.replace(address, server.addr(1)))
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn the_failover_of_the_guide_works_as_written() {
        let [healthy, failover, returned, back] = blocks("shell-session")[..] else { panic!() };
        let mut drill = Drill::new().await;
        drill.assert_block(healthy).await;
        drill.servers[0].kill(1);
        drill.assert_block(failover).await;
        drill.servers[0].mend().await;
        drill.assert_block(returned).await;
        drill.until_followed().await;
        drill.assert_block(back).await;
    }
}
