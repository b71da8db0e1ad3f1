//! The `console` examples of the README and the guides work.
//!
//! A `console` block is a transcript as a terminal shows it, with standard error among standard output. The blocks
//! of one file run in order, on three empty in-memory servers named like the cells of `cells/up`. A block marked
//! `json NAME` is saved as the file `NAME` for the commands after it. `BLESS=1` rewrites the expected output.
//!
//! After a line `<!-- new servers -->`, the blocks start again with empty servers, files and journal.

use std::fs;
use std::process::Command;

use serde_json::json;
use zkcells_test_server::Server;

use crate::support::guides::markdown_files;
use crate::support::transcript;
use crate::support::transcript::Sandbox;

/// What the alias `cargo demo` runs.
const DEMO: &str = "zk --config etc/demo.json";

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
        let parts = text.split_inclusive("<!-- new servers -->\n");
        transcript::compare(&file, &text, &parts.map(with_actual_output).collect::<String>());
    }
}
