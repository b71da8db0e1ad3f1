//! The README and the guides in `etc/docs`: their examples work, and their links resolve.
//!
//! A `console` block is a transcript as a terminal shows it, with standard error among standard output. The blocks
//! of one file run in order, on three empty in-memory servers named like the cells of `cells/up`. A block marked
//! `json NAME` is saved as the file `NAME` for the commands after it. `BLESS=1` rewrites the expected output.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use zkcells_test_server::Server;

use crate::support::transcript;
use crate::support::transcript::Sandbox;

/// What the alias `cargo demo` runs.
const DEMO: &str = "zk --config etc/demo.json";

fn root() -> &'static Path {
    Path::new(env!("ZKCELLS_REPOSITORY"))
}

fn markdown_files() -> Vec<PathBuf> {
    let entries = [".", "etc/docs"].iter().flat_map(|it| fs::read_dir(root().join(it)).unwrap());
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "md")).collect()
}

/// Returns `text` with the actual output below each command of its `console` blocks.
fn with_actual_output(text: &str) -> String {
    let sandbox = Sandbox::new("guides");
    sandbox.copy("etc");
    sandbox.copy("cells/trees");
    sandbox.copy("tools/tests/data/zookeeper");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let servers = [(); 3].map(|()| runtime.block_on(Server::memory().bind("127.0.0.1:0")).unwrap());
    let [nyc, sjc, global] = servers.each_ref().map(|server| server.address().to_string());
    let config = json!({"nyc": nyc, "sjc": sjc, "global": global});
    fs::write(sandbox.path().join("cells.json"), config.to_string()).unwrap();
    let prepare = |command: &mut Command| {
        crate::cli::transcripts::prepare(command);
        // The long timeout is for busy machines.
        command.env("ZK_CLIENT_CONFIG", "cells.json").env("ZK_TIMEOUT", "60s");
        command.env("ZK_JOURNAL", ".journal");
    };

    // Every second part is a fenced block, which starts with its language.
    let mut parts: Vec<String> = text.split("```").map(String::from).collect();
    for block in parts.iter_mut().skip(1).step_by(2) {
        let (language, body) = block.split_once('\n').unwrap();
        if let Some(name) = language.strip_prefix("json ") {
            fs::write(sandbox.path().join(name), body).unwrap();
        } else if language == "console" {
            let mut actual = String::from("console\n");
            for command in body.lines().filter_map(|line| line.strip_prefix("$ ")) {
                let script = format!("exec 2>&1; {}", command.replace("cargo demo", DEMO));
                let output = transcript::run(&script, sandbox.path(), &prepare);
                actual += &format!("$ {command}\n{output}");
            }
            *block = actual;
        }
    }
    parts.join("```")
}

#[test]
fn console_examples_print_what_the_guides_show() {
    for file in markdown_files() {
        let text = fs::read_to_string(&file).unwrap();
        transcript::compare(&file, &text, &with_actual_output(&text));
    }
}

/// Returns the anchors that GitHub gives to the headings in `file`.
fn anchors(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).unwrap().to_lowercase();
    let is_kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let headings = headings.map(|line| line.chars().filter(is_kept).collect::<String>());
    headings.map(|heading| heading.trim().replace(' ', "-")).collect()
}

#[test]
fn relative_links_resolve() {
    let mut broken = Vec::new();
    for file in markdown_files() {
        let text = fs::read_to_string(&file).unwrap();
        let prose: String = text.split("```").step_by(2).collect();
        let links = prose.split("](").skip(1).map(|rest| rest.split(')').next().unwrap());
        for link in links.filter(|link| !link.contains("://")) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { file.clone() } else { file.with_file_name(path) };
            let has_anchor = || anchor.is_empty() || anchors(&target).iter().any(|it| it == anchor);
            if !(target.exists() && has_anchor()) {
                broken.push(format!("{}: {link}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_readme_has_at_most_130_lines() {
    let lines = fs::read_to_string(root().join("README.md")).unwrap().lines().count();
    assert!(lines <= 130, "README.md has {lines} lines; move details to a guide in etc/docs");
}

#[test]
fn the_book_has_every_guide_and_no_link_leaves_it() {
    let docs = root().join("etc/docs");
    let summary = fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
    for file in markdown_files().iter().filter(|file| file.starts_with(&docs)) {
        let name = file.file_name().unwrap().to_str().unwrap();
        assert!(name == "SUMMARY.md" || summary.contains(&format!("({name})")), "{name}");
        assert!(!fs::read_to_string(file).unwrap().contains("](../"), "{name}");
    }
}
