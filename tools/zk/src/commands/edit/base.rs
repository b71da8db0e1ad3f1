//! The *base* of an edit with wildcards: the node and the data that the user has started from.
//!
//! The edits are the differences between that data and the draft. When the user resumes, the node may have other data, and
//! another match may be the first. So the base stays in a file beside the draft: its path, a newline, and its data.

use std::fs;
use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use zkcells::{Error, ErrorKind, ZkPath};

use crate::input::new_file::file_error;

/// The start of the name of a draft.
pub(super) const DRAFT_PREFIX: &str = "zk-edit-";

pub(super) struct Base {
    pub(super) path: ZkPath,
    pub(super) data: Bytes,
}

impl Base {
    /// Returns the file for the base of `draft`; `None` if that is a file of the user.
    pub(super) fn file_of(draft: &Path) -> Option<PathBuf> {
        let name = draft.file_name()?.to_str()?.strip_prefix(DRAFT_PREFIX)?;
        Some(draft.with_file_name(format!("zk-base-{name}")))
    }

    /// Reads the base in `file`. An edit without wildcards has no such file.
    pub(super) fn read(file: &Path) -> Result<Option<Base>, Error> {
        let content = match fs::read(file) {
            Err(err) if err.kind() == NotFound => return Ok(None),
            content => content.map_err(|err| file_error(file, err))?,
        };
        let why = "it is damaged; rename the file with your edits to apply all its differences from the first match";
        let damaged =
            || Error::new("", file.to_string_lossy(), ErrorKind::BadData).with_detail(why);
        Base::parse(&content).map(Some).ok_or_else(damaged)
    }

    fn parse(content: &[u8]) -> Option<Base> {
        let mut parts = content.splitn(2, |byte| *byte == b'\n');
        let path = ZkPath::new(str::from_utf8(parts.next()?).ok()?).ok()?;
        Some(Base { path, data: Bytes::copy_from_slice(parts.next()?) })
    }

    /// Returns the content of its file.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        [self.path.as_str().as_bytes(), b"\n", &self.data].concat()
    }
}
