//! Finds out whether a pattern names the local cell twice: as `local`, and by its name.

use super::Pattern;
use super::pattern::Component;
use crate::conn::Conn;
use crate::model::{CellName, Result};
use crate::tree::topology::CellList;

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
        self.try_without_repeated_cell(conn).await.unwrap_or_else(|_| self.clone())
    }

    /// Like [`without_repeated_cell`](Self::without_repeated_cell), but fails if `conn` has no session by its deadline.
    pub(super) async fn try_without_repeated_cell(&self, conn: &dyn Conn) -> Result<Pattern> {
        // The cells are below `/zk`, or below `/` in a mount of `/zk`.
        if !(self.has_local_in_braces(0) || self.spans_cells() && self.has_local_in_braces(1)) {
            return Ok(self.clone());
        }
        let list = CellList::find(conn).await?;
        Ok(match list.path.as_ref().filter(|_| self.repeated_cell(&list).is_some()) {
            Some(path) => self.without_cell(path.components().count(), CellName::local().as_str()),
            None => self.clone(),
        })
    }

    /// Returns the local cell of `list`, if the pattern has both that cell and `local`.
    pub(crate) fn repeated_cell<'a>(&self, list: &'a CellList) -> Option<&'a CellName> {
        let level = list.path.as_ref()?.components().count();
        let local = list.local.as_ref()?;
        (self.has_local_in_braces(level) && self.matches_name(level, local.as_str()))
            .then_some(local)
    }

    fn has_local_in_braces(&self, level: usize) -> bool {
        !matches!(self.components().get(level), Some(Component::Name(_)))
            && self.names_at(level).contains(&CellName::local().to_string())
    }
}
