//! `OpenDirectory`: writes files below a directory without following links.
//!
//! On Linux and macOS, each name is opened relative to its open directory. Windows uses paths, so there a
//! directory that another process replaces with a link during the copy is not noticed.

use std::fs::File;
use std::io;
use std::path::Path;

use tempfile::TempDir;

pub(crate) use system::{OpenDirectory, is_in_the_way, open_plain};

/// Finds the names that a file system takes for one file, such as `a` and `A`.
///
/// Each file system has its own rules for case and Unicode, so the names are tried in a temporary directory.
pub(crate) struct FoldedNames(TempDir);

impl FoldedNames {
    /// Returns `None` if the file system of `directory`, which need not exist yet, keeps all names apart.
    pub(crate) fn of(directory: &Path) -> Option<FoldedNames> {
        let directory = std::path::absolute(directory).ok()?;
        let existing = directory.ancestors().find(|it| it.is_dir())?;
        let builder = zkcells_os::files::temporary_with_mode(0o700);
        // A read-only directory can have writable files. The system's temporary directory probably has the same rules.
        let scratch =
            || builder.tempdir_in(existing).or_else(|_| builder.tempdir()).ok().map(FoldedNames);
        let names = scratch()?;
        let samples = ["a", "A", "\u{e9}", "e\u{301}"];
        let folds = samples.into_iter().any(|sample| !names.insert(sample.as_ref()));
        folds.then(scratch).flatten()
    }

    /// Adds the `relative` path. Returns `false` if the file system takes it for one that was added before.
    pub(crate) fn insert(&self, relative: &Path) -> bool {
        let path = self.0.path().join(relative);
        let is_new = !path.exists();
        // A name that cannot be created here fails in the copy, too.
        let _ = std::fs::create_dir_all(path);
        is_new
    }

    /// Returns an instance for any file system. A test adds a name first, as if another name had been folded into it.
    #[cfg(test)]
    pub(crate) fn always() -> FoldedNames {
        FoldedNames(TempDir::new().unwrap())
    }
}

/// Whether `name`, which has no slash, stands for a file with exactly this name.
pub(crate) fn is_plain_name(name: &str) -> bool {
    !cfg!(windows) || is_plain_on_windows(name)
}

/// Other names stand for paths, streams, devices, or other files: `a.` is `a`, and `GIT~1` may be `.git`.
fn is_plain_on_windows(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default().trim_end().to_ascii_uppercase();
    let port = stem.strip_prefix("COM").or(stem.strip_prefix("LPT"));
    let is_number = |text: &str| text.chars().count() == 1 && text.chars().all(char::is_numeric);
    let is_device = ["CON", "PRN", "AUX", "NUL", "CONIN$", "CONOUT$"].contains(&&*stem)
        || port.is_some_and(is_number);
    let is_short = stem.len() <= 8
        && stem.rsplit_once('~').is_some_and(|(_, number)| number.parse::<u32>().is_ok());
    let is_special = |c: char| c.is_control() || r#"\:*?"<>|"#.contains(c);
    !(is_device || is_short || name.contains(is_special) || name.ends_with(['.', ' ']))
}

#[cfg(unix)]
mod system {
    use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
    use std::os::unix::fs::MetadataExt as _;

    use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, RawMode, mkdirat, openat, statat};
    use rustix::io::Errno;

    use super::{File, Path, io};

    /// A link is not followed, and a named pipe does not block.
    const PLAIN_FILE: OFlags = OFlags::NOFOLLOW.union(OFlags::NONBLOCK).union(OFlags::CLOEXEC);

    /// Opens `name` for reading, unless it is a symbolic link.
    pub(crate) fn open_plain(name: &Path) -> io::Result<File> {
        Ok(openat(CWD, name, PLAIN_FILE, Mode::empty())?.into())
    }

    /// Whether `err` means that a name is a link or another kind of file.
    pub(crate) fn is_in_the_way(err: &io::Error) -> bool {
        matches!(Errno::from_io_error(err), Some(Errno::LOOP | Errno::NOTDIR))
    }

    /// A directory. The default is the current one.
    #[derive(Default)]
    pub(crate) struct OpenDirectory(Option<OwnedFd>);

    impl OpenDirectory {
        fn fd(&self) -> BorrowedFd<'_> {
            self.0.as_ref().map_or(CWD, OwnedFd::as_fd)
        }

        /// Whether `name` is a directory; `None` if it does not exist.
        pub(crate) fn is_directory(&self, name: &Path) -> Option<bool> {
            let stat = statat(self.fd(), name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
            Some(FileType::from_raw_mode(stat.st_mode) == FileType::Directory)
        }

        /// Opens the directory `name`, which is created if necessary.
        pub(crate) fn directory(&self, name: &Path, mode: u16) -> io::Result<Self> {
            match mkdirat(self.fd(), name, Mode::from_raw_mode(RawMode::from(mode))) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(err) => return Err(err.into()),
            }
            Ok(Self(Some(openat(self.fd(), name, PLAIN_FILE | OFlags::DIRECTORY, Mode::empty())?)))
        }

        /// Opens or creates `name` for writing. `None` if it is a hard link, or not a regular file.
        pub(crate) fn file(&self, name: &Path, mode: u16) -> io::Result<Option<File>> {
            let flags = PLAIN_FILE | OFlags::WRONLY | OFlags::CREATE;
            let mode = Mode::from_raw_mode(RawMode::from(mode));
            let file = File::from(openat(self.fd(), name, flags, mode)?);
            let metadata = file.metadata()?;
            Ok((metadata.is_file() && metadata.nlink() <= 1).then_some(file))
        }
    }
}

#[cfg(windows)]
mod system {
    use std::os::windows::fs::OpenOptionsExt as _;
    use std::path::PathBuf;

    use super::{File, Path, io};

    /// `FILE_FLAG_OPEN_REPARSE_POINT`: opens a link instead of its target.
    const NO_FOLLOW: u32 = 0x0020_0000;

    pub(crate) fn open_plain(name: &Path) -> io::Result<File> {
        File::options().read(true).custom_flags(NO_FOLLOW).open(name)
    }

    pub(crate) fn is_in_the_way(err: &io::Error) -> bool {
        err.kind() == io::ErrorKind::NotADirectory
    }

    #[derive(Default)]
    pub(crate) struct OpenDirectory(PathBuf);

    impl OpenDirectory {
        pub(crate) fn is_directory(&self, name: &Path) -> Option<bool> {
            Some(self.0.join(name).symlink_metadata().ok()?.is_dir())
        }

        pub(crate) fn directory(&self, name: &Path, _mode: u16) -> io::Result<Self> {
            match self.is_directory(name) {
                None => std::fs::create_dir(self.0.join(name))?,
                Some(false) => return Err(io::ErrorKind::NotADirectory.into()),
                Some(true) => {}
            }
            Ok(Self(self.0.join(name)))
        }

        pub(crate) fn file(&self, name: &Path, _mode: u16) -> io::Result<Option<File>> {
            let mut options = File::options();
            options.write(true).create(true).truncate(false).custom_flags(NO_FOLLOW);
            let file = options.open(self.0.join(name))?;
            let links = winapi_util::file::information(&file)?.number_of_links();
            Ok((file.metadata()?.is_file() && links <= 1).then_some(file))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_another_meaning_on_windows_are_not_plain() {
        for name in [r"a\b", "host:2181", "nul", "Con.txt", "com1", "a.", "a ", "GIT~1", "a*"] {
            assert!(!is_plain_on_windows(name), "{name}");
        }
        for name in ["a", "a.b", ".a", "console", "com", "com10", "a~", "é"] {
            assert!(is_plain_on_windows(name), "{name}");
        }
    }
}
