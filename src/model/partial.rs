//! `Partial`: the result of a read that spans cells or subtrees, of which some may have failed.

use super::error::{Error, Result};
use super::error_kind::ErrorKind;
use super::namespace::Position;
use super::path::ZkPath;

/// What a read has found, and the parts of the tree that it could not read.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// let conn = zkcells::MemoryConn::new();
/// let tops = zkcells::wildcard::resolve(&conn, "/*").await?;
/// for failed in &tops.failed {
///     eprintln!("{} is unknown: {}", failed.prefix, failed.error);
/// }
/// assert_eq!(tops.complete()?, ["/zookeeper"]);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "parts of the result may have failed"]
pub struct Partial<T> {
    /// What was read, in the order that the call documents.
    pub found: Vec<T>,
    /// The parts that could not be read. If this is empty, `found` is complete.
    pub failed: Vec<Failed>,
}

impl<T> Partial<T> {
    /// Returns [`found`](Self::found) if it is complete.
    ///
    /// # Errors
    ///
    /// The first error in [`failed`](Self::failed).
    pub fn complete(self) -> Result<Vec<T>> {
        self.failed.into_iter().next().map_or(Ok(self.found), |failed| Err(failed.error))
    }

    /// Returns the names of the cells that have failed as a whole, sorted.
    ///
    /// Searches, views and groups list the same cells: those that are down, unknown or misconfigured, or have lost their
    /// root. A cell is not listed just because some of its nodes are unreadable or do not decode.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{Cells, MemoryConn, MetaConn, Mode, tree, wildcard};
    /// let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").local_cell("nyc");
    /// let sjc = MemoryConn::new();
    /// let conn = MetaConn::new(cells.build()?).with_conn("sjc", sjc.clone())?;
    /// tree::create_all(&conn, "/zk/nyc/port", "not a number", Mode::Persistent).await?;
    /// sjc.lose_connection();
    /// let ports = wildcard::read_json::<u16>(&conn, "/zk/*/port").await?;
    /// assert_eq!(ports.failed.len(), 2);
    /// assert_eq!(ports.failed_cells(), ["sjc"]);
    /// # Ok(()) }
    /// ```
    pub fn failed_cells(&self) -> Vec<&str> {
        let whole = self.failed.iter().filter(|it| it.affects_whole_cell());
        let mut cells: Vec<_> = whole.filter_map(|it| Position::of(&it.prefix).cell()).collect();
        cells.sort_unstable();
        cells.dedup();
        cells
    }
}

impl<T> Partial<(ZkPath, T)> {
    /// Converts each value. One that `convert` refuses becomes a failed part.
    pub(crate) fn try_map<U>(
        self,
        mut convert: impl FnMut(&ZkPath, T) -> Result<U>,
    ) -> Partial<(ZkPath, U)> {
        let mut converted = Partial { found: Vec::new(), failed: self.failed };
        for (path, value) in self.found {
            match convert(&path, value) {
                Ok(value) => converted.found.push((path, value)),
                Err(error) => converted.failed.push(Failed { prefix: path, error }),
            }
        }
        converted
    }
}

impl<T> Default for Partial<T> {
    fn default() -> Self {
        Partial { found: Vec::new(), failed: Vec::new() }
    }
}

/// A part of the tree that could not be read.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failed {
    /// The root of this part: `/zk/nyc` for a cell, or the path of a node that denied access or does not decode.
    ///
    /// For a cell, a view has the root of the subtree that it follows there: `/zk/nyc/app` for `/zk/*/app/*`.
    ///
    /// If a wildcard search loses its connection outside the cells, this is the part of the pattern before its first
    /// wildcard: `/app` for `/app/*/config`.
    pub prefix: ZkPath,
    /// The reason.
    pub error: Error,
}

impl Failed {
    /// Whether nothing can be read in the cell of this part. Only a few errors concern just one node.
    fn affects_whole_cell(&self) -> bool {
        match self.error.kind() {
            ErrorKind::BadData => false,
            // A group reports a node of another layout as `BadArguments`.
            ErrorKind::NoAuth | ErrorKind::BadPath | ErrorKind::BadArguments => {
                Position::of(&self.prefix).is_cell_root()
            }
            _ => true,
        }
    }
}
