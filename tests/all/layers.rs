//! Modules import only from the layers above, in the order of the table in the crate documentation.

use std::fs;
use std::path::{Path, PathBuf};

/// All modules with their layers. Within a layer, a module may import from earlier ones.
const LAYERS: &[&[&str]] = &[
    &[
        "error",
        "path",
        "hosts",
        "auth",
        "tls",
        "deadline",
        "node",
        "null",
        "watch",
        "session",
        "lease",
        "request",
        "background",
        "reports",
        "backoff",
        "fault",
        "wire",
        "decode",
    ],
    &["conn", "cells", "tree"],
    &[
        "conn::options",
        "conn::outcome",
        "conn::rebase",
        "conn::timeout",
        "conn::bound",
        "conn::owned_node",
        "conn::meters",
        "conn::job",
        "conn::zk",
        "conn::memory",
        "conn::global",
        "conn::dialer",
        "conn::cache",
        "conn::meta",
        "conn::cached",
    ],
    &["change", "wildcard", "view", "archive"],
    &["recipes", "naming", "item", "who"],
    &["serve"],
    &["cli"],
    &["testing"],
];

/// The position of a module in the order, or `None` if it is not in the table.
fn place(module: &str) -> Option<usize> {
    LAYERS.iter().flat_map(|layer| layer.iter()).position(|known| *known == module)
}

/// The module in the table for a file.
fn module_of(file: &Path) -> String {
    let text = file.with_extension("").to_string_lossy().replace(['/', '\\'], "::");
    let mut parts = text.split("::");
    match (parts.next().unwrap(), parts.next()) {
        ("conn", Some(part)) if place(&format!("conn::{part}")).is_some() => {
            format!("conn::{part}")
        }
        (module, _) => module.to_string(),
    }
}

/// The modules in the table that an import names after `crate::`.
fn named(line: &str) -> Vec<String> {
    let uses = line.match_indices("crate::").map(|(at, _)| &line[at + "crate::".len()..]);
    uses.flat_map(|rest| {
        let name = |text: &str| -> String {
            text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
        };
        let module = name(rest);
        let below = rest.strip_prefix("conn::").unwrap_or_default();
        let parts: Vec<String> = match below.strip_prefix('{') {
            Some(list) => list.split(',').map(|part| name(part.trim())).collect(),
            None => vec![name(below)],
        };
        let inner: Vec<String> = parts
            .iter()
            .map(|part| format!("conn::{part}"))
            .filter(|inner| module == "conn" && place(inner).is_some())
            .collect();
        if inner.is_empty() { vec![module] } else { inner }
    })
    .collect()
}

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|ext| ext == "rs") {
            found.push(path);
        }
    }
}

fn each_source(mut check: impl FnMut(&Path, &str)) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    sources(&root, &mut files);
    assert!(files.len() > 30, "found only {} files", files.len());
    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        check(file.strip_prefix(&root).unwrap(), &text);
    }
}

#[test]
fn imports_point_down() {
    let mut wrong = Vec::new();
    each_source(|file, text| {
        let module = module_of(file);
        if module == "lib" || module == "bin" {
            return;
        }
        let Some(own) = place(&module) else {
            wrong.push(format!("{}: not in the table of layers", file.display()));
            return;
        };
        // Tests may import anything, and examples show code of users.
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        if file.ends_with("tests.rs") {
            return;
        }
        for line in code.lines().filter(|line| !line.trim_start().starts_with("//")) {
            for used in named(line) {
                match place(&used) {
                    Some(place) if place <= own => {}
                    Some(_) => wrong.push(format!("{}: {module} uses {used}", file.display())),
                    // Exported macros are in the root of the crate.
                    None if line.contains(&format!("{used}!")) => {}
                    None => wrong.push(format!(
                        "{}: `{}`: import it from its module",
                        file.display(),
                        line.trim()
                    )),
                }
            }
        }
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn only_conn_zk_names_the_client_crate() {
    each_source(|file, text| {
        let allowed = file.starts_with("conn/zk");
        let names = text
            .lines()
            .any(|line| line.contains("zookeeper_client") && !line.trim_start().starts_with("//"));
        assert!(allowed || !names, "{} names zookeeper_client", file.display());
    });
}

#[test]
fn imports_are_parsed() {
    assert_eq!(named("use crate::conn::{Conn, rebase};"), ["conn::rebase"]);
    assert_eq!(named("use crate::conn::{Conn, Pending};"), ["conn"]);
    assert_eq!(named("use crate::conn::zk::ZkConn;"), ["conn::zk"]);
    assert_eq!(named("    x: crate::watch::EventKind,"), ["watch"]);
    assert_eq!(module_of(Path::new("conn/zk/driver.rs")), "conn::zk");
    assert_eq!(module_of(Path::new("conn/ext.rs")), "conn");
}
