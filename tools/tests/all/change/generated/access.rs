//! Nobody but the caller gains access, unless the command states an ACL.
//!
//! Each node starts with its own path as its data, so the data of a copy names its source.

use std::process::Stdio;

use fastrand::Rng;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use zkcells::{Acl, Perms};

use super::world::{CELLS, Run, Tree, World, cell_of, is_in, parent};
use super::{Fault, Findings, pick, rows, trials};
use crate::support::command::outcome;

/// The nodes of each cell, parents first.
const NODES: [&str; 7] = ["/t", "/t/p", "/t/p/x", "/t/p/y", "/t/q", "/t/q/z", "/u"];
/// The clients whose access is judged. The first is any unauthenticated client.
const CLIENTS: [&str; 7] = ["world", "10.0.0.0/8", "127.0.0.1", "ann", "bob", "staging", "live"];
/// What each refusal of the rule says.
const REFUSAL: &str = " could ";

fn entry(client: &str, perms: Perms) -> Acl {
    match client {
        "world" => Acl::world(perms),
        _ if is_address(client) => Acl::new(perms, "ip", client),
        _ => Acl::digest(perms, client, "secret"),
    }
}

fn is_address(client: &str) -> bool {
    client.contains('.')
}

/// Returns what the entries that name `client` give it.
fn named_perms(acl: &[Acl], client: &str) -> Perms {
    let own = acl.iter().filter(|it| it.id == entry(client, Perms::NONE).id);
    own.fold(Perms::NONE, |perms, entry| perms | entry.perms)
}

fn allows(acl: &[Acl], client: &str, perm: Perms) -> bool {
    named_perms(acl, client).has(perm) || named_perms(acl, "world").has(perm)
}

/// The settings and the command of one trial.
struct Trial {
    /// The user of `--auth`.
    auth: Option<&'static str>,
    /// The user of each cell.
    users: [Option<&'static str>; 2],
    script: String,
    /// The root of the backup, if the command reads one.
    saved_root: Option<String>,
    /// The tree from which data is copied.
    source: Tree,
}

impl Trial {
    /// Fills `world`, and draws a command for `template`.
    async fn draw(world: &World, rng: &mut Rng, template: &str) -> Trial {
        let auth = pick(rng, &[Some("ann"), None]);
        let users = pick(
            rng,
            &[[None; 2], [Some("live"); 2], [Some("live"); 2], [Some("staging"), Some("live")]],
        );
        let mut trial =
            Trial { auth, users, script: String::new(), saved_root: None, source: Tree::new() };
        world.configure([0, 1].map(|cell| trial.draw_settings(rng, cell)));
        for user in ["ann", "staging", "live"] {
            world.write(user, &format!("{user}:secret"));
        }
        world.write("files/x", "from a file");
        world.write("files/p/new", "from a file");
        let layout = rng.fork();
        for cell in [0, 1] {
            let mut layout = if rng.f32() < 0.7 { layout.clone() } else { rng.fork() };
            trial.fill(world, &mut layout, cell).await;
        }
        if rng.bool() {
            world.remove(&format!("/zk/b{}", pick(rng, &NODES))).await;
        }
        trial.source = world.tree().await;
        let mut script = template.to_owned();
        if template.contains("saved.") {
            script = trial.save(world, rng, script).await;
            trial.drift(world, rng).await;
        }
        trial.script = trial.with_options(&fill_paths(&script, rng, &world.tree().await));
        trial
    }

    fn caller(&self, cell: usize) -> Option<&'static str> {
        self.auth.or(self.users[cell])
    }

    fn draw_settings(&self, rng: &mut Rng, cell: usize) -> Value {
        let mut settings = json!({});
        if let Some(user) = self.users[cell] {
            settings["auth"] = json!([{"scheme": "digest", "file": user}]);
        }
        let mut defaults = vec![json!("world")];
        if self.caller(cell).is_some() {
            defaults.push(json!("creator"));
            defaults.push(json!(["auth::cdrwa", "world:anyone:r"]));
            defaults.push(json!(["auth::cdrwa", "ip:10.0.0.0/8:r"]));
        }
        if rng.f32() < 0.35 {
            settings["acl"] = pick(rng, &defaults);
        }
        settings
    }

    /// Returns an ACL under which the caller can work.
    fn draw_acl(&self, rng: &mut Rng, cell: usize) -> Vec<Acl> {
        let owner = entry(self.caller(cell).unwrap_or("127.0.0.1"), Perms::ALL);
        match rng.u8(..12) {
            0..4 => Acl::open(),
            4..7 => vec![owner],
            7 => vec![owner, entry("world", Perms::READ)],
            8 => vec![owner, entry("world", Perms::READ | Perms::CREATE)],
            9 => vec![owner, entry("10.0.0.0/8", Perms::READ)],
            10 => vec![owner, entry("bob", Perms::READ)],
            _ => vec![owner, entry("bob", Perms::ALL)],
        }
    }

    /// Creates the nodes of `cell`. Most have the ACL of their parent.
    async fn fill(&self, world: &World, rng: &mut Rng, cell: usize) {
        let root = format!("/zk/{}", CELLS[cell]);
        let is_root_open = rng.f32() < 0.8;
        let root_acl = if is_root_open { Acl::open() } else { self.draw_acl(rng, cell) };
        world.set_acl(&root, &root_acl).await;
        let mut acls = std::collections::BTreeMap::from([("", root_acl)]);
        for node in NODES {
            let inherits = !parent(node).is_empty() && rng.f32() < 0.6;
            let acl = if inherits { acls[parent(node)].clone() } else { self.draw_acl(rng, cell) };
            let path = format!("{root}{node}");
            world.create(&path, &path, &acl).await;
            acls.insert(node, acl);
        }
    }

    /// Saves a subtree of the cell `a`, and returns `script` with its paths.
    async fn save(&mut self, world: &World, rng: &mut Rng, script: String) -> String {
        let root = format!("/zk/a{}", pick(rng, &["/t", "/t", "/t/p", "/t/q/z"]));
        let save = if script.contains(".zip") {
            "zk zip ROOT saved.zip"
        } else {
            "zk backup ROOT -o saved.zst"
        };
        world.prepare(&self.with_options(&save.replace("ROOT", &root))).await;
        let saved: Vec<_> = self.source.keys().filter(|path| is_in(path, &root)).collect();
        let script =
            script.replace("SAVED_ROOT", &root).replace("SAVED", pick(rng, &saved).as_str());
        self.saved_root = Some(root);
        script
    }

    /// Changes the cell `a` after its backup: a subtree may get another ACL, and one is deleted.
    async fn drift(&self, world: &World, rng: &mut Rng) {
        if rng.bool() {
            let top = format!("/zk/a{}", pick(rng, &["/t", "/t", "/t/p"]));
            let acl = self.draw_acl(rng, 0);
            for path in self.source.keys().filter(|path| is_in(path, &top)) {
                world.set_acl(path, &acl).await;
            }
        }
        world.remove(&format!("/zk/a{}", pick(rng, &NODES))).await;
    }

    fn with_options(&self, script: &str) -> String {
        match self.auth {
            Some(user) => script.replace("zk ", &format!("zk --auth digest:{user} ")),
            None => script.into(),
        }
    }

    /// Returns the node of `source` whose parent decides about the new node `path`. For a missing parent, that is the
    /// source of the copy below it.
    fn source_of<'a>(&self, path: &str, after: &'a Tree) -> Option<&'a str> {
        let below = after.iter().filter(|(other, _)| is_in(other, path));
        below.map(|(_, node)| &*node.data).find(|data| self.source.contains_key(*data))
    }

    /// Returns how `after` breaks the rule.
    fn judge(&self, before: &Tree, after: &Tree) -> Vec<Fault> {
        let mut faults = Vec::new();
        let drops_acls = self.script.contains("--no-acl");
        for (path, node) in after.iter().filter(|(path, _)| path.starts_with("/zk/")) {
            let caller = self.caller(cell_of(path));
            let old = before.get(path).filter(|old| old.czxid == node.czxid);
            let is_written = old.is_none_or(|old| old.data != node.data);
            let source = self.source.get(&node.data).filter(|_| is_written);
            for client in CLIENTS.into_iter().filter(|client| Some(*client) != caller) {
                let is_user = client != "world" && !is_address(client);
                if drops_acls && is_user {
                    continue;
                }
                let perms = named_perms(&node.acl, client);
                let mut add = |kind| {
                    let detail = format!("{client} at {path}, which has {:?}", node.acl);
                    faults.push(Fault { kind, detail });
                };
                let all = [Perms::READ, Perms::WRITE, Perms::CREATE, Perms::DELETE, Perms::ADMIN];
                let mut held = all.into_iter().filter(|perm| perms.has(*perm));
                if old.is_some_and(|old| held.any(|perm| !allows(&old.acl, client, perm))) {
                    add("a permission on an existing node");
                }
                if perms.has(Perms::READ)
                    && source.is_some_and(|source| !allows(&source.acl, client, Perms::READ))
                {
                    add("READ on data that its source hides");
                }
                let is_gain = |perm| {
                    perms.has(perm)
                        && !allows(&after[parent(path)].acl, client, perm)
                        && !self.is_excused(path, client, perm, after)
                };
                if old.is_none() && (is_gain(Perms::READ) || is_gain(Perms::WRITE)) {
                    add("access to a new node that its parent denies");
                }
            }
        }
        faults
    }

    /// Whether the rule lets `client` have `perm` on the new node `path`, although its parent denies that.
    fn is_excused(&self, path: &str, client: &str, perm: Perms, after: &Tree) -> bool {
        let is_recipe = ["lock", "elect", "register", "queue", "barrier"]
            .iter()
            .any(|it| self.script.contains(it));
        let is_shared = allows(&after[parent(path)].acl, "world", Perms::READ | Perms::CREATE);
        if is_shared && (is_recipe || self.caller(cell_of(path)).is_none()) {
            return true;
        }
        let Some(source) = self.source_of(path, after) else { return false };
        if self.saved_root.as_deref() == Some(source) {
            let is_user = client != "world" && !is_address(client);
            return is_user || (path == source && path.matches('/').count() == 3);
        }
        !allows(&self.source[parent(source)].acl, client, perm)
    }
}

/// Replaces the remaining words in capitals, except for `ALLOW`.
fn fill_paths(script: &str, rng: &mut Rng, tree: &Tree) -> String {
    let nodes: Vec<_> = tree.keys().filter(|path| path.starts_with("/zk/")).collect();
    let below_roots: Vec<_> = nodes.iter().filter(|path| path.matches('/').count() > 2).collect();
    let from = *pick(rng, &below_roots);
    let twin = format!("/zk/{}{}", CELLS[1 - cell_of(from)], &from["/zk/a".len()..]);
    let outside: Vec<_> = nodes.iter().filter(|path| !is_in(path, from)).collect();
    let child = format!("{}/new", pick(rng, &outside));
    let new = if rng.f32() < 0.3 { format!("{child}/deep") } else { child.clone() };
    let unrelated: Vec<_> =
        below_roots.iter().filter(|it| !is_in(it, from) && !is_in(from, it)).collect();
    let to = if rng.bool() || unrelated.is_empty() { &new } else { **pick(rng, &unrelated) };
    let words = [
        ("NO_ACL", pick(rng, &["", "", "--no-acl"])),
        ("FROM", from),
        ("TWIN", &twin),
        ("CHILD", &child),
        ("NEW", &new),
        ("TO", to),
        ("HOLD", "sh -c 'echo held; cat'"),
    ];
    words.iter().fold(script.into(), |script, (word, value)| script.replace(word, value))
}

/// Runs `script`, and returns the tree at its end, or while its job holds a lock.
async fn run(world: &World, script: &str) -> (Run, Tree) {
    let mut child = world.shell(script).stdin(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    while lines.next_line().await.unwrap().is_some_and(|line| line != "held") {}
    let tree = world.tree().await;
    let (code, _, output) = outcome(child.wait_with_output().await.unwrap());
    (Run { code, output }, tree)
}

/// Runs the `trials`, with `option` in the commands that take `--allow-public`.
async fn search(trials: Vec<Rng>, option: &str) -> Findings {
    let mut templates = rows::column(|row| row.access);
    // Copies have the most cases.
    let copies = templates.iter().copied().filter(|template| template.contains("NO_ACL"));
    templates.extend(copies.collect::<Vec<_>>().repeat(2));
    templates.retain(|template| option.is_empty() || template.contains("NO_ACL"));
    let mut findings = Findings::default();
    for mut rng in trials {
        let world = World::start().await;
        let template = pick(&mut rng, &templates);
        let trial = Trial::draw(&world, &mut rng, template).await;
        let before = world.tree().await;
        let script = trial.script.replace("ALLOW", option);
        let (Run { code, output }, after) = run(&world, &script).await;
        let config = std::fs::read_to_string(world.file("cells.json")).unwrap();
        let story = format!("{script}\n{config}\n{output}");
        findings.trials += 1;
        findings.applied += usize::from(code == Some(0));
        findings.add(template, &story, trial.judge(&before, &after));
        if code != Some(0) && output.contains(REFUSAL) && template.contains("ALLOW") {
            let (forced, after) =
                run(&world, &trial.script.replace("ALLOW", "--allow-public")).await;
            if forced.code == Some(0) && trial.judge(&before, &after).is_empty() {
                findings.needless_refusals.push(story);
            }
        }
    }
    findings
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_but_the_caller_gains_access() {
    search(trials(80, 300), "").await.assert_none();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_judge_notices_what_allow_public_opens() {
    assert!(!search(trials(30, 30), "--allow-public").await.faults.is_empty());
}
