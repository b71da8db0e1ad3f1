//! How much the library exports beyond its public API: the names in `internal`, and the hidden items.

use std::fs;
use std::path::{Path, PathBuf};

/// The number of names that `src/internal.rs` exports.
const INTERNAL_NAMES: usize = 70;

/// The number of `doc(hidden)` markers in `src`.
const HIDDEN_MARKERS: usize = 57;

const ADVICE: &str = "If there are fewer, lower the number in this test. If there are more, use the public API, \
    or move the code to the crate that needs it. Raise the number only for shared plumbing or a test hook, and say \
    at the item why it is hidden.";

#[test]
fn internal_exports_the_recorded_number_of_names() {
    let internal = fs::read_to_string(source_folder().join("internal.rs")).unwrap();
    let names = exported_names(&internal, &sources(&source_folder())).unwrap();
    assert_eq!(names.len(), INTERNAL_NAMES, "src/internal.rs exports {names:?}. {ADVICE}");
}

#[test]
fn the_source_has_the_recorded_number_of_hidden_items() {
    let library = sources(&source_folder());
    let markers = code_lines(&library).filter(|line| line.contains("doc(hidden)")).count();
    assert_eq!(markers, HIDDEN_MARKERS, "the number of doc(hidden) in src has changed. {ADVICE}");
}

#[test]
fn exports_that_would_escape_the_count_are_refused() {
    let library = "pub mod fault;\npub(crate) mod scan;";
    let plain =
        "/// A; b.\npub mod tree {\n#[cfg(test)]\npub use crate::tree::{scan::scan, A as B,\n};\n}";
    assert_eq!(exported_names(plain, library).unwrap(), ["scan", "A"]);
    for internal in [
        "pub use crate::model::*;",
        "pub use crate::model::{Rebase, path::*};",
        "pub use crate::model::fault;",
        "pub use crate::model::fault as faults;",
        "pub use crate::model::fault::{self};",
        "pub use zkcells_wire;",
        "pub mod more;",
        "pub fn helper() {}",
    ] {
        assert!(exported_names(internal, library).is_err(), "{internal}");
    }
}

/// Returns the names that the text `internal` exports, or the statement whose names cannot be counted.
///
/// `library` is the source that declares the modules.
fn exported_names(internal: &str, library: &str) -> Result<Vec<String>, String> {
    let is_group = |line: &str| line == "}" || line.starts_with("pub mod ") && line.ends_with('{');
    let is_attribute = |line: &str| line.starts_with("#[") && line.ends_with(']');
    let code: Vec<_> =
        code_lines(internal).filter(|line| !is_group(line) && !is_attribute(line)).collect();
    let code = code.join(" ");

    // Only a `pub mod` can be exported. The groups of `internal` itself do not count.
    let library = library.replace(internal, "");
    let modules: Vec<_> = code_lines(&library)
        .filter_map(|line| line.strip_prefix("pub mod ")?.split([';', ' ']).next())
        .collect();

    let mut names = Vec::new();
    for statement in code.split(';').map(str::trim).filter(|it| !it.is_empty()) {
        let refusal = || format!("export each item by name, with `pub use crate::…`: {statement}");
        let paths = statement.strip_prefix("pub use crate::").ok_or_else(refusal)?;
        for path in paths.split([',', '}']) {
            let last = path.rsplit([':', '{']).next().unwrap();
            let Some(name) = last.split_whitespace().next() else { continue };
            if name == "*" || name == "self" || modules.contains(&name) {
                return Err(refusal());
            }
            names.push(name.to_string());
        }
    }
    Ok(names)
}

/// Returns the lines of `text` without comments and indentation.
fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(|line| line.split("//").next().unwrap().trim())
}

fn source_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// Returns the text of all files at or below `path`.
fn sources(path: &Path) -> String {
    if path.is_dir() {
        fs::read_dir(path).unwrap().map(|entry| sources(&entry.unwrap().path())).collect()
    } else {
        String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned()
    }
}
