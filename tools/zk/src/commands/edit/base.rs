//! The *base* of an edit with wildcards: the node and the data that the user has started from.
//!
//! The edits are the differences between that data and the draft. When the user resumes, the node may have other data, and
//! another match may be the first. So the base stays in a file beside the draft: its path, a newline, and its data.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use zkcells::{Error, ErrorKind, ZkPath};

/// The start of the name of any draft.
pub(super) const PLAIN_PREFIX: &str = "zk-edit-";
/// The start of the name of a draft that has a base.
pub(super) const DRAFT_PREFIX: &str = "zk-edit-all-";

pub(super) struct Base {
    pub(super) path: ZkPath,
    pub(super) data: Bytes,
}

impl Base {
    /// Returns the file for the base of `draft`; `None` if that is no draft of an edit with wildcards.
    pub(super) fn file_of(draft: &Path) -> Option<PathBuf> {
        let name = draft.file_name()?.to_str()?.strip_prefix(DRAFT_PREFIX)?;
        Some(draft.with_file_name(format!("zk-base-{name}")))
    }

    /// Reads the base in `file`.
    pub(super) fn read(file: &Path) -> Result<Base, Error> {
        let unusable = |why: String| {
            let why = format!(
                "{why}; it has the data that your edit has started from, so put it next to your file, or \
                 make the edit again without --from"
            );
            Error::new("", file.to_string_lossy(), ErrorKind::BadArguments).with_detail(why)
        };
        let content = fs::read(file).map_err(|err| unusable(err.kind().to_string()))?;
        Base::parse(&content).ok_or_else(|| unusable("it is damaged".into()))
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
