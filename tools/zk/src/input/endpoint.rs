//! `Endpoint`: a node, a file or a standard stream, as a source or destination of data.
//!
//! `zk cp` copies between endpoints. `create`, `set`, `edit` and `multi` read their input through them.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use zkcells::{Error, ErrorKind, ZkPath};

use super::local_name::check_local_name;
use super::new_file::file_error;
use super::{address, target};
use crate::sys::directory::is_plain_name;
use crate::term::names::{display_name, is_node};

/// A source or destination of data.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Endpoint {
    Node(ZkPath),
    File(PathBuf),
    /// Standard input or output.
    Stream,
}

impl Endpoint {
    /// Parses a command-line argument. Wildcards are refused, and servers are left to the caller.
    pub(crate) fn new(text: &str) -> Result<Endpoint, Error> {
        if let Some((_, path)) = address::split(text)? {
            return Ok(Endpoint::Node(target::literal(path)?));
        }
        Ok(match text {
            "-" => Endpoint::Stream,
            text if is_node(text) => Endpoint::Node(target::literal(text)?),
            text if text.starts_with('/')
                && text.trim_start_matches('/').to_lowercase().starts_with("zk/") =>
            {
                let why = "nodes start with /zk/; write that, or file: before a local file";
                return Err(Error::new("", text, ErrorKind::BadArguments).with_detail(why));
            }
            // With --server, a name with a leading slash is a node.
            text => {
                let name = text.strip_prefix("file:").or(text.strip_prefix("dir:"));
                let name = PathBuf::from(name.unwrap_or(text));
                check_local_name(&name)?;
                Endpoint::File(name)
            }
        })
    }

    /// Returns the data that an argument stands for: standard input for `-`, and otherwise itself.
    pub(crate) async fn data_of(argument: &str, max_bytes: usize) -> Result<Bytes, Error> {
        match argument {
            "-" => Endpoint::Stream.read(max_bytes).await,
            text => Ok(text.to_owned().into()),
        }
    }

    /// Returns the path of a node; `None` for files and streams.
    pub(crate) fn path(&self) -> Option<&ZkPath> {
        if let Endpoint::Node(path) = self { Some(path) } else { None }
    }

    /// Returns the name for messages.
    pub(crate) fn display_name(&self) -> String {
        self.path().map_or_else(|| self.to_string(), display_name)
    }

    /// Returns where `from` is copied to if this is a directory.
    pub(crate) fn child_for(&self, from: &Endpoint) -> Result<Endpoint, Error> {
        let name = match from {
            Endpoint::Node(path) => path.name().to_string(),
            Endpoint::File(file) => {
                file.file_name().unwrap_or_default().to_string_lossy().into_owned()
            }
            Endpoint::Stream => String::new(),
        };
        if name.is_empty() {
            let why = format!(
                "the source has no name; add one to the destination, such as {}/NAME",
                self.display_name()
            );
            let err = Error::new("", from.to_string(), ErrorKind::BadArguments);
            return Err(err.with_detail(why));
        }
        Ok(match self {
            Endpoint::Node(path) => Endpoint::Node(path.join(name)?),
            // On Windows, a name such as `..\a` or `C:\a` would lead out of the directory.
            Endpoint::File(_) if !is_plain_name(&name) => {
                let err = Error::new("", from.to_string(), ErrorKind::BadArguments);
                return Err(err.with_detail("this name is reserved in directories; name a file"));
            }
            Endpoint::File(file) => Endpoint::File(file.join(name)),
            Endpoint::Stream => Endpoint::Stream,
        })
    }

    /// Reads a file or standard input, up to `max_bytes` bytes.
    ///
    /// # Errors
    ///
    /// `TooLarge` for more than `max_bytes` bytes.
    pub(crate) async fn read(&self, max_bytes: usize) -> Result<Bytes, Error> {
        match self {
            // Nodes are read through `DataReader`.
            Endpoint::Node(path) => Err(Error::unexpected_reply("get", path)),
            Endpoint::File(file) => {
                read(&self.to_string(), File::open(file).await, max_bytes).await
            }
            Endpoint::Stream => read("standard input", Ok(tokio::io::stdin()), max_bytes).await,
        }
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Endpoint::Node(path) => write!(f, "{path}"),
            Endpoint::File(file) => write!(f, "{}", file.display()),
            Endpoint::Stream => f.write_str("-"),
        }
    }
}

async fn read<R: AsyncRead + Unpin>(
    name: &str,
    from: io::Result<R>,
    max_bytes: usize,
) -> Result<Bytes, Error> {
    let failed = |err| file_error(name.as_ref(), err);
    let mut data = Vec::new();
    from.map_err(failed)?
        .take(max_bytes as u64 + 1)
        .read_to_end(&mut data)
        .await
        .map_err(failed)?;
    if data.len() > max_bytes {
        let err = Error::new("", name, ErrorKind::TooLarge);
        return Err(err.with_detail(format!(
            "a node holds less than {max_bytes} bytes; if the servers allow more, use --max-request"
        )));
    }
    Ok(data.into())
}

#[cfg(test)]
mod tests {
    use crate::term::names::is_node;

    #[test]
    fn paths_below_zk_are_nodes() {
        for node in ["/zk", "/zk/", "/zk/nyc/x"] {
            assert!(is_node(node), "{node}");
        }
        for file in ["/zkfoo", "zk/nyc", "./zk/nyc", "-", "/"] {
            assert!(!is_node(file), "{file}");
        }
    }
}
