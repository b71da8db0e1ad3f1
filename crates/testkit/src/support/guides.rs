//! The README and the guides, as files.

use std::fs;
use std::path::PathBuf;

/// Returns the Markdown files at the top of the repository and in `etc/docs`.
pub fn markdown_files() -> Vec<PathBuf> {
    let root = super::repository();
    let entries = [".", "etc/docs"].iter().flat_map(|it| fs::read_dir(root.join(it)).unwrap());
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "md")).collect()
}
