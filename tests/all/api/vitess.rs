//! Each exported name of Vitess' `go/zk` has a replacement.

use std::fs;
use std::path::Path;

/// Returns the text of all source files below `directory`.
fn source(directory: &Path) -> String {
    let mut text = String::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            text.push_str(&source(&path));
        } else if path.extension().is_some_and(|it| it == "rs") {
            text.push_str(&fs::read_to_string(&path).unwrap());
        }
    }
    text
}

#[test]
fn each_name_of_vitess_is_an_alias_or_explained() {
    let root = Path::new(env!("ZKCELLS_REPOSITORY"));
    let source = ["src", "crates", "tools"].map(|folder| source(&root.join(folder))).concat();
    let guide = fs::read_to_string(root.join("etc/docs/migrating.md")).unwrap();
    let (_, table) = guide.split_once("\n## Coming from Vitess\n").unwrap();
    let explained: Vec<&str> =
        table.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next()).collect();
    for name in include_str!("../../data/vitess-names").split_whitespace() {
        let is_alias = source.contains(&format!("#[doc(alias = \"{name}\")]"));
        let is_explained = explained.iter().any(|names| names.contains(&format!("`{name}`")));
        assert!(
            is_alias != is_explained,
            "{name}: alias {is_alias}, in etc/docs/migrating.md {is_explained}"
        );
    }
}
