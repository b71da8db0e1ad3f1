//! Following the advice of `zk` is safe.
//!
//! A trial stops a change or its undo, lets a worker consume some nodes, and then does what the output says.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use fastrand::Rng;
use regex::Regex;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::Notify;
use zkcells::{Acl, Perms};
use zkcells_testkit::proxy::Direction;

use super::world::{CELLS, Run, Tree, World, parent};
use super::{Fault, Findings, pick, rows, trials};
use crate::support::command::{exit_code, signal};

/// Three items fit into a transaction, so a queue takes several.
const ITEM_BYTES: usize = 16_000;
const ITEMS: usize = 8;
/// The opcodes of create, delete, setData, setACL, multi and create2.
const WRITES: [i32; 6] = [1, 2, 5, 7, 14, 15];
/// How many pieces of advice are followed in one trial.
const MAX_STEPS: usize = 5;

async fn start() -> World {
    let world = World::start().await;
    let acl = [Acl::world(Perms::ALL), Acl::new(Perms::READ, "ip", "10.0.0.1")];
    for cell in CELLS {
        let app = format!("/zk/{cell}/app");
        let config = json!({"cell": cell, "hosts": ["db1", "db2", "db3"], "pool": 1});
        world.create(&app, "", &acl).await;
        world.create(&format!("{app}/config"), &config.to_string(), &acl).await;
        world.create(&format!("{app}/name"), "", &acl).await;
        world.create(&format!("{app}/queue"), "", &acl).await;
        for number in 0..ITEMS {
            let path = format!("{app}/queue/item-{cell}{number}");
            world.create(&path, &format!("{path}{}", " ".repeat(ITEM_BYTES)), &acl).await;
        }
    }
    world.write("files/config", "{}");
    world.write("files/extra", "new");
    world.write("operations", "create -s /zk/a/app/queue/job- value\nset /zk/a/app/name value");
    world
}

/// Makes the file that `command` reads.
async fn prepare(world: &World, command: &str) {
    for (file, script) in [
        ("a.zst", "zk backup /zk/a/app -o a.zst"),
        ("a.zip", "zk zip /zk/a/app a.zip"),
        ("append.plan", "zk patch '/zk/*/app/config' hosts.-=db9 --save append.plan"),
    ] {
        if command.contains(file) {
            world.prepare(script).await;
        }
    }
}

/// Whether the request `frame` changes a node. A transaction of one check does not: it is how `zk` syncs.
fn is_write(frame: &[u8]) -> bool {
    let number = |at: usize| Some(i32::from_be_bytes(frame.get(at..at + 4)?.try_into().unwrap()));
    let is_one_check = [number(4), number(8)] == [Some(14), Some(13)]
        && number(17).is_some_and(|path| frame.len() == 34 + path as usize);
    number(4).is_some_and(|code| WRITES.contains(&code)) && !is_one_check
}

/// Runs `command` until its write number `stop`, which gets no reply. Then sends it `signal_name`.
async fn run_until_write(
    world: &World,
    command: &str,
    stop: usize,
    signal_name: &str,
    rng: &mut Rng,
) -> Run {
    // Either the last requests arrive, or they are lost, too.
    let lost = pick(rng, &[Direction::ToClient, Direction::ToClient, Direction::Both]);
    let writes = Arc::new(AtomicUsize::new(0));
    let reached = Arc::new(Notify::new());
    for proxy in &world.proxies {
        let shared = (Arc::downgrade(proxy), writes.clone(), reached.clone());
        proxy.rewrite(move || {
            let (proxy, writes, reached) = shared.clone();
            let mut requests = 0;
            move |direction, frame: zkcells::Bytes| {
                requests += usize::from(direction == Direction::ToServer);
                // The first frame is the handshake.
                let is_request = direction == Direction::ToServer && requests > 1;
                if is_request && is_write(&frame) && writes.fetch_add(1, Ordering::SeqCst) == stop {
                    proxy.upgrade()?.black_hole(lost);
                    reached.notify_one();
                }
                Some(frame)
            }
        });
    }
    let mut child = world.shell(&format!("exec {command} > /dev/null")).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut output = String::new();
    loop {
        tokio::select! {
            () = reached.notified() => {
                // The worker finds more to consume if the requests on their way arrive first.
                tokio::time::sleep(std::time::Duration::from_millis(30)).await;
                signal(child.id().unwrap(), signal_name);
            }
            line = lines.next_line() => {
                let Some(line) = line.unwrap() else { break };
                output += &format!("{line}\n");
                // All that remains is to wait for replies that do not come.
                if line.starts_with("zk: interrupted") {
                    child.start_kill().unwrap();
                }
            }
        }
    }
    let code = exit_code(child.wait().await.unwrap());
    for (proxy, server) in world.proxies.iter().zip(&world.servers) {
        // No write of this run may arrive during the next one.
        for session in proxy.sessions() {
            server.expire(session);
        }
        proxy.cut();
        proxy.heal();
        proxy.rewrite(|| |_, frame| Some(frame));
    }
    Run { code, output }
}

/// One trial, with all that its judge must remember.
struct Story {
    world: World,
    rng: Rng,
    original: Tree,
    /// The tree after one uninterrupted run.
    intended: Tree,
    /// The data of the items that the worker has consumed.
    consumed: BTreeSet<String>,
    /// Those among them that `zk` had restored or moved.
    consumed_after_write: BTreeSet<String>,
    text: String,
    faults: Vec<Fault>,
}

impl Story {
    /// Prepares the cells for `change`, and finds out what it does if nothing stops it.
    async fn new(change: &str, rng: Rng) -> Story {
        let twin = start().await;
        prepare(&twin, change).await;
        twin.prepare(change).await;
        let world = start().await;
        prepare(&world, change).await;
        Story {
            original: world.tree().await,
            intended: twin.tree().await,
            world,
            rng,
            consumed: BTreeSet::new(),
            consumed_after_write: BTreeSet::new(),
            text: String::new(),
            faults: Vec::new(),
        }
    }

    /// Runs `command`, and stops it somewhere.
    async fn stop(&mut self, command: &str) -> Run {
        let before = self.world.tree().await;
        let can_skip_cell = command.contains("/zk/*/") || command.contains(" undo ");
        let run = if can_skip_cell && self.rng.f32() < 0.2 {
            self.run_in_outage(command).await
        } else {
            let stop = pick(&mut self.rng, &[0, 0, 0, 1, 1, 1, 2, 3]);
            let signal = pick(&mut self.rng, &["-TERM", "-TERM", "-TERM", "-KILL"]);
            run_until_write(&self.world, command, stop, signal, &mut self.rng).await
        };
        self.judge(command, &run, &before).await;
        self.consume().await;
        run
    }

    /// Runs `command` with `--partial` while the cell `b` is down.
    async fn run_in_outage(&self, command: &str) -> Run {
        self.world.configure([json!({}), json!({"addrs": "127.0.0.1:1"})]);
        // Without a timeout, `zk` gives up on the cell after a second.
        let run = self.world.run(&format!("ZK_TIMEOUT= {command} --partial")).await;
        self.world.configure([json!({}), json!({})]);
        run
    }

    async fn run(&mut self, command: &str) -> Run {
        let before = self.world.tree().await;
        let run = self.world.run(command).await;
        self.judge(command, &run, &before).await;
        run
    }

    async fn consume(&mut self) {
        let share = pick(&mut self.rng, &[0.0, 0.4, 0.4]);
        for (path, node) in self.world.tree().await {
            if path.contains("/item-") && self.rng.f32() < share {
                self.world.remove(&path).await;
                self.text += &format!("a worker consumes {path}\n");
                if self.original.get(&path).is_none_or(|old| old.czxid != node.czxid) {
                    self.consumed_after_write.insert(node.data.clone());
                }
                self.consumed.insert(node.data);
            }
        }
    }

    async fn judge(&mut self, command: &str, run: &Run, before: &Tree) {
        self.text += &format!("$ {command}\n{}? {:?}\n", run.output, run.code);
        let after = self.world.tree().await;
        let is_undo = command.contains(" undo ");
        let is_copy = ["zk sync", "zk restore", "zk cp"].iter().any(|it| self.text.contains(it));
        let mut add = |kind, path: &str| self.faults.push(Fault { kind, detail: path.into() });
        for (path, node) in &after {
            let mut known =
                [&self.original, &self.intended].into_iter().filter_map(|it| it.get(path));
            // A copy raises a counter through a temporary child, and a worker can change which number is next.
            let is_numbered = path.contains("/job-");
            if !is_numbered && !known.any(|it| it.data == node.data) {
                add("an edit is applied twice", path);
            }
            let is_recreated = !before.contains_key(path)
                && self.consumed_after_write.contains(&node.data)
                && (before.contains_key(parent(path)) || self.text.contains("zk mv"));
            // The undo of a copy restores other nodes than those that the copy has made.
            if is_undo && is_recreated && !(is_copy && path.starts_with("/zk/a/")) {
                add("an undo recreates a consumed node", path);
            }
        }
        if after.keys().filter(|path| path.contains("/job-")).count() > 1 {
            add("an edit is applied twice", "/zk/a/app/queue");
        }
        if is_undo && run.code == Some(0) {
            for path in after.keys().chain(self.original.keys()) {
                let is_as_before = match (self.original.get(path), after.get(path)) {
                    (Some(old), Some(now)) => now.has_content_of(old),
                    (Some(old), None) => self.consumed.contains(&old.data),
                    (None, _) => false,
                };
                if !is_as_before {
                    add("an undo succeeds, but the change stays", path);
                }
            }
        }
    }

    /// Returns the commands that `run` advises without a terminal. It has run `last`, which serves `change`.
    fn advised(run: &Run, last: &str, change: &str) -> Vec<String> {
        let mut commands = Vec::new();
        let undo = Regex::new("zk undo ([0-9]+-[0-9a-f]{6})(.*)").unwrap();
        for found in undo.captures_iter(&run.output) {
            let is_elsewhere = found[2].contains("this undo") || found[2].contains("terminal");
            // Changes of other runs may be mentioned while this one is planned.
            let is_mention = found[2].contains("with the same configuration");
            if !is_elsewhere && !is_mention {
                commands.push(format!("zk undo {} --yes", &found[1]));
            }
        }
        if run.output.contains("repeat the original command")
            || run.output.contains("repeat the command")
        {
            commands.extend([change.to_owned(), change.to_owned()]);
        }
        let remaining = Regex::new("run it on only ('[^']*'|[^ ,;\n]*)").unwrap();
        if let Some(found) = remaining.captures(&run.output) {
            commands = vec![change.replace("'/zk/*/app/config'", &found[1])];
        }
        // A process that was killed has given no advice, and the manual says to run it again.
        let may_repeat = last.contains(" undo ") || last.starts_with("zk patch");
        if run.code.is_none() && commands.is_empty() && may_repeat {
            commands.push(last.into());
        }
        commands
    }

    /// Tells the story of `change`. Returns whether there was advice to follow.
    async fn tell(&mut self, change: &str) -> bool {
        let mut last = change.to_owned();
        let mut run;
        if self.rng.bool() {
            run = self.stop(change).await;
        } else {
            run = self.run(change).await;
            self.consume().await;
            let Some(undo) = Story::advised(&run, change, change).pop() else { return false };
            run = self.stop(&undo).await;
            last = undo;
        }
        let mut has_followed = false;
        for _ in 0..MAX_STEPS {
            let commands = Story::advised(&run, &last, change);
            if commands.is_empty() {
                break;
            }
            let next = pick(&mut self.rng, &commands);
            // The rest of a patch is another command, so each part has its own undo.
            let is_part = next.starts_with("zk patch") && next != change;
            run = self.run(&next).await;
            has_followed = true;
            if is_part {
                let config = |tree: &Tree| {
                    CELLS.map(|cell| tree[&format!("/zk/{cell}/app/config")].data.clone())
                };
                if config(&self.world.tree().await) != config(&self.intended) {
                    self.faults.push(Fault { kind: "the advice does not finish", detail: next });
                }
                break;
            }
            last = next;
        }
        has_followed
    }
}

async fn search(trials: Vec<Rng>, templates: &[&'static str]) -> Findings {
    let mut findings = Findings::default();
    for mut rng in trials {
        let template = pick(&mut rng, templates);
        let change = template.replace(" WAVES", pick(&mut rng, &["", "", " --waves 1"]));
        let mut story = Story::new(&change, rng).await;
        findings.trials += 1;
        findings.applied += usize::from(story.tell(&change).await);
        findings.add(template, &story.text, story.faults);
    }
    findings
}

#[tokio::test(flavor = "multi_thread")]
async fn following_the_advice_is_safe() {
    let mut templates = rows::column(|row| row.advice);
    // Only these can apply an edit twice, or restore a consumed node.
    let is_risky =
        |template: &&str| ["hosts", "zk rm", "zk mv"].iter().any(|it| template.contains(it));
    templates.extend(Vec::from_iter(templates.iter().copied().filter(is_risky)).repeat(2));
    search(trials(30, 90), &templates).await.assert_none();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_judge_notices_a_repeat_on_a_machine_without_the_journal() {
    let append = "zk patch '/zk/*/app/config' hosts.-=db9 --yes";
    let mut story = Story::new(append, Rng::with_seed(1)).await;
    let partial = story.run_in_outage(append).await;
    assert!(Story::advised(&partial, append, append).iter().any(|it| it == append));
    story.run(append).await;
    assert!(story.faults.is_empty(), "{}", story.text);
    std::fs::remove_dir_all(story.world.file("journal")).unwrap();
    story.run(append).await;
    assert!(!story.faults.is_empty(), "{}", story.text);
}
