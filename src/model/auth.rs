//! Credentials of a session, kept out of logs.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// A larger file is not a password or a key.
const MAX_FILE_BYTES: u64 = 64 * 1024;

/// A secret text. `Debug` and `Display` print `***`.
///
/// ```
/// use zkcells::Secret;
/// assert_eq!(format!("{} {0:?}", Secret::new("hunter2")), "*** ***");
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Secret(String);

impl Secret {
    /// Wraps `text`.
    pub fn new(text: impl Into<String>) -> Self {
        Secret(text.into())
    }

    /// Reads a secret from `file`, without the byte order mark and newline that editors add.
    ///
    /// The error is one line.
    ///
    /// Rejects files that other users may write: they could replace the secret with their own.
    pub(crate) fn from_file(file: &Path) -> Result<Secret, String> {
        let shown = file.display();
        let unreadable = |err| format!("the file {shown} cannot be read: {err}");
        let open = File::open(file).map_err(unreadable)?;
        let mode = open.metadata().map_err(unreadable)?.mode();
        if mode & 0o022 != 0 {
            return Err(format!("other users may write the file {shown}; run: chmod go-w {shown}"));
        }
        let mut text = String::new();
        open.take(MAX_FILE_BYTES + 1).read_to_string(&mut text).map_err(unreadable)?;
        if text.len() as u64 > MAX_FILE_BYTES {
            return Err(format!("the file {shown} is larger than 64 KiB"));
        }
        let text = text.trim_start_matches('\u{feff}');
        let trimmed = text.strip_suffix('\n').unwrap_or(text);
        match trimmed.strip_suffix('\r').unwrap_or(trimmed) {
            "" => Err(format!("the file {shown} is empty")),
            secret => Ok(Secret::new(secret)),
        }
    }

    /// Returns the text itself, to send it to a server.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Credentials for a session: an authentication scheme of ZooKeeper and its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    /// The scheme, for example `digest`.
    pub scheme: String,
    /// The secret; for `digest` it is `user:password`.
    pub secret: Secret,
}

impl Auth {
    /// Credentials for any scheme.
    pub fn new(scheme: impl Into<String>, secret: Secret) -> Self {
        Auth { scheme: scheme.into(), secret }
    }

    /// Like [`new`](Self::new), but checks what the known schemes need. The error is one line.
    pub(crate) fn with_secret(scheme: &str, secret: Secret) -> Result<Self, String> {
        match scheme {
            "" => Err("the scheme is empty; expected digest or sasl".into()),
            "digest" | "sasl" if !secret.expose().contains(':') => {
                Err(format!("the secret of {scheme} has no colon; expected user:password"))
            }
            _ => Ok(Auth::new(scheme, secret)),
        }
    }

    /// Credentials of a user with a password.
    pub fn digest(user: &str, password: &str) -> Self {
        Auth::new("digest", Secret::new(format!("{user}:{password}")))
    }
}
