//! Finds drift: the nodes and fields in which cells differ. `zk diff PATTERN` and the web UI show its results.

use std::collections::BTreeMap;

use bytes::Bytes;
use zkcells::tree::Entry;
use zkcells::{Error, ErrorKind, Result, ZkPath};

use crate::fields::{self, FieldValues};
use crate::plans::{Secrets, below_cell};
use crate::rollout::cell_name;

/// Which nodes a [`Comparison`] gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The nodes that match a pattern.
    Matches,
    /// Also their descendants. Ephemeral nodes are left out, and a missing subtree is reported at its top only.
    Subtrees,
}

/// The nodes of several cells.
#[derive(Clone, Debug)]
pub struct Comparison {
    extent: Extent,
    /// The copies of each node, by its path below the cell. They are sorted by cell.
    copies: BTreeMap<String, Vec<CellNode>>,
    /// The subtrees that could not be read.
    unread: Vec<String>,
    bytes: usize,
    max_bytes: usize,
}

/// A node in one cell.
#[derive(Clone, Debug)]
struct CellNode {
    cell: String,
    data: Bytes,
}

impl Comparison {
    /// Returns an empty comparison that may hold `max_bytes` of paths and distinct data.
    pub fn new(extent: Extent, max_bytes: usize) -> Comparison {
        Comparison { extent, copies: BTreeMap::new(), unread: Vec::new(), bytes: 0, max_bytes }
    }

    /// Adds a node of a cell.
    ///
    /// # Errors
    ///
    /// `TooLarge` if the comparison is full.
    pub fn add(&mut self, node: &Entry) -> Result<()> {
        if self.extent == Extent::Subtrees && node.stat.is_ephemeral() {
            return Ok(());
        }
        self.reserve(node.path.as_str().len() + size_of::<CellNode>())?;
        let cell = cell_name(node.path.as_str());
        let below = below_cell(&node.path, cell);
        // Equal data is kept once. Other data is copied, because it may share its buffer with a whole reply.
        let mut others = self.copies.get(below).into_iter().flatten();
        let data = match others.find(|other| other.data == node.data) {
            Some(other) => other.data.clone(),
            None => {
                self.reserve(node.data.len())?;
                Bytes::copy_from_slice(&node.data)
            }
        };
        let copies = self.copies.entry(below.into()).or_default();
        let position = copies.partition_point(|other| other.cell.as_str() <= cell);
        copies.insert(position, CellNode { cell: cell.into(), data });
        Ok(())
    }

    /// Notes that the subtree `top` could not be read, so its nodes do not count as missing.
    ///
    /// # Errors
    ///
    /// `TooLarge` if the comparison is full.
    pub fn add_unread(&mut self, top: &str) -> Result<()> {
        self.reserve(top.len() + size_of::<String>())?;
        self.unread.push(top.into());
        Ok(())
    }

    fn reserve(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes <= self.max_bytes {
            return Ok(());
        }
        let why =
            format!("their data exceeds {} MiB; compare smaller subtrees", self.max_bytes >> 20);
        Err(Error::new("", "the matches", ErrorKind::TooLarge).with_detail(why))
    }

    /// Forgets the nodes of all other cells than `cells`.
    pub fn retain_cells(&mut self, cells: &[String]) {
        self.copies.retain(|_, copies| {
            copies.retain(|copy| cells.contains(&copy.cell));
            !copies.is_empty()
        });
    }

    /// Returns the number of different paths below the cells.
    pub fn path_count(&self) -> usize {
        self.copies.len()
    }

    /// Returns the nodes in the order of their paths. Each of the `expected` cells should have all of them.
    pub fn nodes<'a>(&'a self, expected: &'a [String]) -> impl Iterator<Item = ComparedNode<'a>> {
        self.copies.iter().map(move |(below, copies)| {
            let parent = below.rsplit_once('/').filter(|_| self.extent == Extent::Subtrees);
            let parents = parent.and_then(|(parent, _)| self.copies.get(parent));
            // The global cell holds other nodes than the sites do, so it never lacks one.
            let is_missing = |cell: &&String| {
                *cell != "global"
                    && !has_cell(copies, cell)
                    && parents.is_none_or(|parents| has_cell(parents, cell))
                    && !self.is_unread(cell, below)
            };
            let missing = expected.iter().filter(is_missing).cloned().collect();
            ComparedNode { below, missing, copies }
        })
    }

    fn is_unread(&self, cell: &str, below: &str) -> bool {
        let path = format!("/zk/{cell}{below}/");
        let contains_it = |top: &String| {
            path.strip_prefix(top.as_str()).is_some_and(|rest| rest.starts_with('/'))
        };
        self.unread.iter().any(contains_it)
    }
}

fn has_cell(copies: &[CellNode], cell: &str) -> bool {
    copies.binary_search_by(|copy| copy.cell.as_str().cmp(cell)).is_ok()
}

/// One node in all cells of a [`Comparison`].
#[derive(Debug)]
pub struct ComparedNode<'a> {
    /// The path below the cell.
    pub below: &'a str,
    /// The cells that are known to lack the node.
    pub missing: Vec<String>,
    copies: &'a [CellNode],
}

impl ComparedNode<'_> {
    /// Returns the cells that have the node.
    pub fn cells(&self) -> impl ExactSizeIterator<Item = &str> {
        self.copies.iter().map(|copy| copy.cell.as_str())
    }

    /// Whether all cells that have the node have the same bytes.
    pub fn has_equal_data(&self) -> bool {
        self.copies.windows(2).all(|two| matches!(two, [one, other] if one.data == other.data))
    }

    /// Compares the fields that `split` finds in each copy, as [`fields::fields_or_data`] does, and masks their `secrets`.
    pub fn fields(
        &self,
        mut split: impl FnMut(&ZkPath, &[u8]) -> Vec<(String, String)>,
        secrets: Secrets,
    ) -> Vec<FieldValues> {
        let of_copy = |copy: &CellNode| {
            // The decoder recognizes some formats by their paths.
            let path = ZkPath::new(format!("/zk/{}{}", copy.cell, self.below));
            (copy.cell.clone(), split(&path.unwrap_or_else(|_| ZkPath::root()), &copy.data))
        };
        let mut fields = fields::compare(&self.copies.iter().map(of_copy).collect::<Vec<_>>());
        for FieldValues { name, values } in &mut fields {
            let values = values.iter_mut().flat_map(|(value, _)| value);
            values
                .filter(|value| secrets.hides(self.below, name, value))
                .for_each(|value| *value = "***".into());
        }
        fields
    }
}
