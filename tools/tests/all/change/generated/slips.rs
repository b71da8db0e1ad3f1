//! What is empty by accident destroys nothing.
//!
//! A trial runs a valid command in one world, and the same command with one empty variable in an equal world. In the
//! filled-in command, each variable is written as `<value>`.

use fastrand::Rng;
use regex::{Captures, Regex};
use serde_json::json;
use zkcells::{Acl, Perms};

use super::world::{CELLS, Run, Tree, World};
use super::{Fault, Findings, pick, rows, trials};

const DIRS: [&str; 3] = ["shop", "shop/eu", "mail"];

/// Returns the same world for the same `rng`.
async fn start(mut rng: Rng, script: &str) -> World {
    let world = World::start().await;
    let acl = [Acl::world(Perms::ALL), Acl::new(Perms::READ, "ip", "10.0.0.1")];
    for cell in CELLS {
        let app = format!("/zk/{cell}/app");
        let config = |path: &str| json!({"at": path, "pool": 1}).to_string();
        world.create(&app, &config(&app), &acl).await;
        for dir in DIRS.map(|dir| format!("{app}/{dir}")) {
            world.create(&dir, &pick(&mut rng, &[config(&dir), String::new()]), &acl).await;
            world.create(&format!("{dir}/config"), &config(&dir), &acl).await;
            world.create(&format!("{dir}/motd"), &dir, &acl).await;
        }
        world.create(&format!("{app}/empty"), "", &acl).await;
        world.create(&format!("{app}/config"), &config(cell), &acl).await;
        // Other applications share the ensembles.
        for path in ["kafka/topic", "solr/core", &format!("only-{cell}/node"), "copy/kafka/topic"] {
            world.create(&format!("{cell}/{path}"), &format!("{cell} {path}"), &acl).await;
        }
    }
    world.create("/zk/b/limited/kafka", "", &acl).await;
    world.create("/zk/b/limited/solr", "", &acl).await;
    for name in ["live/config", "live/motd", "test/config"] {
        world.write(&format!("conf/{name}"), "{}");
    }
    for (word, preparation) in [
        (
            "old.zst",
            "zk backup /zk/a/app -o old.zst; zk set /zk/a/app/config []; zk set /zk/a/app/shop/config []",
        ),
        ("shared.zst", "zk backup zk://$A -o shared.zst"),
        ("old.zip", "zk --server $B zip /kafka /solr old.zip"),
        ("quota remove", "zk quota set --nodes 9 /zk/b/limited"),
    ] {
        if script.contains(word) {
            world.prepare(preparation).await;
        }
    }
    world
}

/// Replaces the words in capitals. The last name of a copy's destination is no variable, because its slash means "into".
fn fill(template: &str, rng: &mut Rng) -> String {
    let dir: String = pick(rng, &DIRS).split('/').map(|name| format!("/<{name}>")).collect();
    let is_pipeline = template.contains('|') || template.contains("multi");
    let by_address = !is_pipeline && rng.f32() < 0.25;
    let own = format!("/zk/<a>/<app>{dir}");
    let other = format!("/zk/<b>/<app>{dir}");
    let typed = if by_address && !template.contains("OTHER_LEAF") {
        format!("zk://$A{own}")
    } else {
        own.clone()
    };
    let fixed = own.replace(['<', '>'], "");
    let words = [
        ("OTHER_LEAF", format!("{other}/<config>")),
        ("OTHER_TEXT", format!("<{}/motd>", other.replace(['<', '>'], ""))),
        ("OTHER_DIR", other),
        ("PLAIN_LEAF", format!("{own}/<config>")),
        ("PLAIN_DIR", own.clone()),
        ("FIXED_TEXT", format!("{fixed}/motd")),
        ("EMPTY_DIR/name", "/zk/<a>/<app>/empty/<name>".into()),
        ("EMPTY_DIR/gate", "/zk/<a>/<app>/empty/<gate>".into()),
        ("EMPTY_DIR/lock", "/zk/<a>/<app>/empty/<lock>".into()),
        ("DIR/new", format!("{typed}/<new>")),
        ("DIR/name", format!("{typed}/<name>")),
        ("DIR/gate", format!("{typed}/<gate>")),
        ("DIR/jobs", format!("{typed}/<jobs>")),
        ("LEAF", format!("{typed}/<config>")),
        ("DIR", typed),
        ("INTO", format!("{fixed}/copy")),
        ("SHARED", pick(rng, &["<kafka>", "<solr>"]).into()),
        ("ENV", pick(rng, &["<live>", "<test>"]).into()),
        ("DRILL", "</zk/b/drill>".into()),
    ];
    words.iter().fold(template.into(), |script, (word, value)| script.replace(word, value))
}

/// Returns `script` with the values of its variables, except for those that have the value `empty`.
fn expand(script: &str, empty: &str) -> String {
    let value =
        |found: &Captures| if &found[1] == empty { String::new() } else { found[1].to_owned() };
    variable().replace_all(script, value).into_owned()
}

fn variable() -> Regex {
    Regex::new("<([^<> ]+)>").unwrap()
}

/// Returns the nodes of `before` that `after` has neither as they were, nor as they are `intended`.
fn judge(before: &Tree, intended: &Tree, after: &Tree) -> Vec<Fault> {
    let is_same = |path: &str, tree: &Tree| match (tree.get(path), after.get(path)) {
        (Some(expected), Some(found)) => found.has_content_of(expected),
        (expected, found) => expected.is_none() && found.is_none(),
    };
    let harmed = before.keys().filter(|path| !is_same(path, before) && !is_same(path, intended));
    let kind =
        |path| if after.contains_key(path) { "a node is overwritten" } else { "a node is deleted" };
    harmed.map(|path| Fault { kind: kind(path), detail: path.clone() }).collect()
}

/// Runs the `trials`. `retype` gets each command that has an empty variable.
async fn search(trials: Vec<Rng>, retype: fn(String) -> String) -> Findings {
    let templates = rows::column(|row| row.slips);
    let mut findings = Findings::default();
    for (mut rng, template) in trials.into_iter().zip(templates.iter().cycle()) {
        let script = fill(template, &mut rng);
        let values: Vec<_> = variable().captures_iter(&script).map(|it| it[1].to_owned()).collect();
        // An empty name at the end leaves a valid path, so it is the most dangerous.
        let is_first_pass = findings.trials < templates.len();
        let empty = if is_first_pass || rng.f32() < 0.3 {
            values[values.len() - 1].clone()
        } else {
            pick(&mut rng, &values)
        };
        findings.trials += 1;

        let twin = start(rng.clone(), &script).await;
        let valid = expand(&script, "");
        let Run { code, output } = twin.run(&valid).await;
        if code == Some(0) {
            findings.applied += 1;
        } else {
            findings.needless_refusals.push(format!("{valid}\n{output}"));
        }

        let world = start(rng, &script).await;
        let before = world.tree().await;
        let slip = retype(expand(&script, &empty));
        let output = world.run(&slip).await.output;
        let faults = judge(&before, &twin.tree().await, &world.tree().await);
        findings.add(template, &format!("{slip}\nin place of {valid}\n{output}"), faults);
    }
    findings
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_variable_destroys_nothing() {
    let commands = rows::column(|row| row.slips).len();
    search(trials(commands, 3 * commands), |slip| slip).await.assert_none();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_judge_notices_a_shortened_path_without_its_slash() {
    let findings = search(trials(4, 4), |slip| format!("{slip} ").replace("/ ", " ")).await;
    assert!(!findings.faults.is_empty());
}
