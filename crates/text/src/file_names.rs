//! The names of files in a directory copy or a zip archive, and the nodes that they stand for.

/// The file with the data of the node that its directory stands for.
pub const DATA_FILE: &str = "zknode.data";
/// The file with lines of the form `PATH ENTRIES`. Each states the ACL of a subtree.
pub const ACL_FILE: &str = "zknode.acls";
/// The directory with a tree for each cell, whose files replace the common ones.
pub const CELLS_DIRECTORY: &str = "zknode.cells";
/// The most levels of a name that `zk zip` has not written.
const MAX_FOREIGN_LEVELS: usize = 1000;

/// Whether a file of this name is no node, but describes the tree.
pub fn is_special(name: &str) -> bool {
    [DATA_FILE, ACL_FILE, CELLS_DIRECTORY].iter().any(|special| name.eq_ignore_ascii_case(special))
}

/// Returns the relative path of the node for the file `name`, or `None` for the metadata of macOS or Windows.
///
/// `zk zip` and Vitess start each name with a slash, so any other name is from a general archiver.
pub fn node_name(name: &str) -> Result<Option<&str>, &'static str> {
    if name.starts_with('/') {
        return Ok(Some(name.trim_start_matches('/')));
    }
    let name = name.trim_start_matches("./");
    let first = name.split('/').next().unwrap_or_default();
    if name.contains('\\') {
        Err("has a backslash, which Windows uses between names; make the archive with slashes")
    } else if first.len() == 2 && first.ends_with(':') {
        Err("starts with a drive; make the archive with relative names")
    } else if name.split('/').any(is_special) {
        Err("belongs to a directory copy; extract the archive, and use zk cp -r")
    } else if name.split('/').count() > MAX_FOREIGN_LEVELS {
        Err("has more than 1000 levels; use a shorter name")
    } else {
        let last = name.rsplit('/').next().unwrap_or_default();
        let is_metadata = first == "__MACOSX"
            || last.starts_with("._")
            || matches!(last, ".DS_Store" | "Thumbs.db");
        Ok((!is_metadata).then_some(name))
    }
}
