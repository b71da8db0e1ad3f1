//! Finds the snapshots and transaction logs of a data directory.

use std::fs;
use std::path::{Path, PathBuf};

use zkcells::Error;

use super::input::{file_error, read_error};

/// A snapshot or log, with the zxid in its name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NumberedFile {
    /// The last transaction before a snapshot, or the first of a log.
    pub zxid: i64,
    /// The file.
    pub path: PathBuf,
}

/// Returns the `version-2` of `directory` if it has one, or else `directory`.
pub(super) fn files_directory(directory: &Path) -> PathBuf {
    let inner = directory.join("version-2");
    if inner.is_dir() { inner } else { directory.into() }
}

impl NumberedFile {
    /// Parses a name such as `snapshot.1a.gz`, where `kind` is `snapshot`.
    pub(super) fn new(path: &Path, kind: &str) -> Option<Self> {
        let rest = path.file_name()?.to_str()?.strip_prefix(kind)?.strip_prefix('.')?;
        let number = [".gz", ".snappy"].iter().find_map(|end| rest.strip_suffix(end));
        let zxid = u64::from_str_radix(number.unwrap_or(rest), 16).ok()?.try_into().ok()?;
        Some(NumberedFile { zxid, path: path.into() })
    }

    /// Lists the files of one `kind`, `snapshot` or `log`, in `directory` or its `version-2`, oldest first.
    ///
    /// # Errors
    ///
    /// `Io` if the directory cannot be read, `BadData` if such a name is not a regular file.
    pub fn list(directory: &Path, kind: &str) -> Result<Vec<Self>, Error> {
        let directory = &files_directory(directory);
        let mut files = Vec::new();
        for entry in fs::read_dir(directory).map_err(|err| read_error(directory, &err))? {
            let path = entry.map_err(|err| read_error(directory, &err))?.path();
            match NumberedFile::new(&path, kind) {
                // Opening a pipe would block.
                Some(_) if !path.is_file() => {
                    return Err(file_error(&path, "it is not a regular file"));
                }
                file => files.extend(file),
            }
        }
        files.sort_unstable();
        Ok(files)
    }
}
