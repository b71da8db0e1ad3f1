//! Finds out whether a pattern names the local cell twice: as `local`, and by its name.

use super::Pattern;
use crate::cells::Cells;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{CellName, ErrorKind};

impl Pattern {
    /// Removes the cell `local` from the pattern if the pattern also matches the local cell of `conn` by its real name.
    ///
    /// The searches and views of this crate do that themselves. Use it to compare their results with the names in a
    /// pattern. The [text](Self::as_str) stays as it was written. This call cannot fail. It changes the pattern only if
    /// `conn` is, or wraps, a [`MetaConn`](crate::MetaConn), which replies without I/O.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn without_repeated_cell(&self, conn: &dyn Conn) -> Pattern {
        match self.repeated_cell(conn).await {
            Some(_) => self.without_cell(CellName::local().as_str()),
            None => self.clone(),
        }
    }

    /// Returns the name of the local cell of `conn`, if the pattern has both that cell and `local`.
    pub(crate) async fn repeated_cell(&self, conn: &dyn Conn) -> Option<String> {
        let names_local = self.named_cells().contains(&CellName::local().to_string());
        if !self.spans_cells() || !names_local {
            return None;
        }
        // Only a `MetaConn` has this error for `/`. Servers before 3.7 must not get the next request.
        if !conn.exists("/").await.is_err_and(|err| err.kind() == ErrorKind::UnknownCell) {
            return None;
        }
        let local = conn.who_am_i(Cells::PREFIX).await.ok()?.pop()?.user;
        self.matches_name(1, &local).then_some(local)
    }
}
