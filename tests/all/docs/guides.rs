//! The README and the guides in `etc/docs`: their links resolve, and each page is where it belongs.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::support::guides::markdown_files;

fn root() -> &'static Path {
    Path::new(env!("ZKCELLS_REPOSITORY"))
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

/// Returns the label and the target of each link definition in `text`.
fn definitions(text: &str) -> BTreeMap<&str, &str> {
    text.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: ")).collect()
}

#[test]
fn the_link_of_a_rust_item_opens_the_file_that_declares_it() {
    let mut broken = Vec::new();
    for file in markdown_files() {
        let text = fs::read_to_string(&file).unwrap();
        let targets = definitions(&text);
        let prose: String = text.split("```").step_by(2).collect();
        let links = prose.split("[`").skip(1).filter_map(|rest| rest.split_once('`'));
        for (item, _) in links.filter(|(_, rest)| rest.starts_with(']') && !rest.starts_with("]("))
        {
            let target = targets.get(format!("`{item}`").as_str()).unwrap_or(&"missing");
            let source = fs::read_to_string(file.with_file_name(target)).unwrap_or_default();
            let name = item.rsplit("::").next().unwrap();
            let kinds = ["struct", "enum", "trait", "fn", "mod"];
            let is_declared = kinds.iter().any(|kind| source.contains(&format!("{kind} {name}")));
            let is_variant = source.contains(&format!("    {name},"));
            let is_module = source.starts_with("//!") && target.contains(&format!("src/{name}"));
            if !(is_declared || is_variant || is_module) {
                broken.push(format!("{}: {item}: {target}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_pages_in_the_rustdoc_link_to_items_instead_of_files() {
    let in_rustdoc = fs::read_to_string(root().join("src/manual_links.md")).unwrap();
    let in_rustdoc = definitions(&in_rustdoc);
    for page in ["etc/docs/promises.md", "etc/docs/limits.md"] {
        let text = fs::read_to_string(root().join(page)).unwrap();
        for label in definitions(&text).keys() {
            assert!(in_rustdoc.contains_key(label), "add [{label}] to src/manual_links.md");
        }
    }
}

#[test]
fn the_readme_has_at_most_130_lines() {
    let lines = fs::read_to_string(root().join("README.md")).unwrap().lines().count();
    assert!(lines <= 130, "README.md has {lines} lines; move details to a guide in etc/docs");
}

#[test]
fn the_book_has_every_guide_and_no_inline_link_leaves_it() {
    let docs = root().join("etc/docs");
    let summary = fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
    for file in markdown_files().iter().filter(|file| file.starts_with(&docs)) {
        let name = file.file_name().unwrap().to_str().unwrap();
        assert!(name == "SUMMARY.md" || summary.contains(&format!("({name})")), "{name}");
        assert!(!fs::read_to_string(file).unwrap().contains("](../"), "{name}");
    }
}

#[test]
fn the_promises_of_the_library_name_no_tool() {
    for page in ["etc/docs/promises.md", "etc/docs/limits.md"] {
        let text = fs::read_to_string(root().join(page)).unwrap();
        // A phrase can span two lines.
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        for phrase in ["`zk`", "`zk ", "`--", "gateway", "read port", "cell port", "web UI"] {
            assert!(!text.contains(phrase), "move {phrase:?} from {page} to the page of that tool");
        }
    }
}
