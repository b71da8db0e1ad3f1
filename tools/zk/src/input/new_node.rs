//! The arguments that describe a new node, for `zk create` and `zk multi`.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use zkcells::{CreateOptions, Error, ErrorKind, Mode, ZkPath};

use super::acl::parse_acl;
use super::endpoint::Endpoint;
use super::target;
use crate::exit::Stop;

/// The path, mode, ACL and data of a new node.
#[derive(Debug, clap::Args)]
pub(crate) struct NewNode {
    /// Append the parent's next sequence number to the name
    #[arg(short, long)]
    pub(crate) sequential: bool,
    /// Create a container node, which is deleted once its last child is gone
    #[arg(short, long, conflicts_with_all = ["sequential", "ttl"])]
    container: bool,
    /// Create a TTL node, which expires if it has no children and is not modified for this long
    #[arg(short, long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    ttl: Option<Duration>,
    /// The ACL, as in `zk acl set` [default: the cell's "acl", or else the ACL of a protected parent]
    #[arg(long, value_name = "ENTRIES")]
    acl: Option<String>,
    /// Read the password for a digest entry from this file instead of the terminal
    #[arg(long, value_name = "FILE", requires = "acl")]
    password_file: Option<PathBuf>,
    /// The new node
    pub(crate) path: String,
    #[command(flatten)]
    pub(crate) data: Data,
}

/// The data of a node.
#[derive(Debug, clap::Args)]
pub(crate) struct Data {
    /// The data; - reads it from standard input
    #[arg(allow_negative_numbers = true)]
    pub(crate) value: Option<String>,
    /// Read the data from this file
    #[arg(long, conflicts_with = "value")]
    file: Option<PathBuf>,
}

impl Data {
    pub(crate) fn is_missing(&self) -> bool {
        self.value.is_none() && self.file.is_none()
    }

    /// Returns the value, or the content of the file up to `max_bytes` bytes.
    pub(crate) async fn read(self, max_bytes: usize) -> Result<Bytes, Error> {
        match self.file {
            Some(file) => Endpoint::File(file).read(max_bytes).await,
            // `zk create` reads standard input itself. In `zk multi`, that may be the list of operations.
            None if self.value.as_deref() == Some("-") => {
                Err(Error::new("", "-", ErrorKind::BadData)
                    .with_detail("an operation cannot read standard input; use --file"))
            }
            None => Ok(self.value.unwrap_or_default().into()),
        }
    }
}

impl NewNode {
    /// Returns the path. After a trailing slash, the sequence number is the whole name.
    pub(crate) fn path(&self) -> Result<ZkPath, Error> {
        let path = target::literal(&self.path)?;
        if self.sequential && self.path.ends_with('/') && !path.is_root() {
            ZkPath::sequence_prefix(format!("{path}/"))
        } else {
            Ok(path)
        }
    }

    pub(crate) fn options(&self) -> Result<CreateOptions, Stop> {
        let options = CreateOptions::from(match (self.ttl, self.sequential) {
            _ if self.container => Mode::Container,
            (Some(ttl), true) => Mode::TtlSequential(ttl),
            (Some(ttl), false) => Mode::Ttl(ttl),
            (None, true) => Mode::PersistentSequential,
            (None, false) => Mode::Persistent,
        });
        Ok(match &self.acl {
            Some(list) => options.with_acl(parse_acl(list, self.password_file.as_deref())?),
            None => options,
        })
    }
}
