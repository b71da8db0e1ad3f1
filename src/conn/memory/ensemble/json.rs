//! Loads nodes into a `MemoryEnsemble`, from a JSON object of paths and values or from saved entries.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use zkcells_text::json::{self, Members};

use super::state::EnsembleState;
use super::transaction::is_system_node;
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, MAX_REQUEST, Op, Request, Result, Version, ZkPath,
};
use crate::tree::Entry;
use crate::tree::ancestors::MAX_NEW_LEVELS;

/// The size limit of a file with a tree.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// Returns the text of a file for [`MemoryEnsemble::from_json`](crate::MemoryEnsemble::from_json).
///
/// # Errors
///
/// `Io` if it cannot be read, is no text, or is larger than 256 MiB.
pub fn read_tree_file(file: &Path) -> Result<String> {
    File::open(file).and_then(|open| json::read_object(&open, MAX_FILE_BYTES)).map_err(|err| {
        Error::new("load", file.display().to_string(), ErrorKind::Io)
            .with_detail("expected a readable file with JSON such as {\"/zk/nyc/motd\": \"hello\"}")
            .with_cause(err)
    })
}

/// Parses `text` into paths and data, parents first. `source` names its origin in errors.
///
/// # Errors
///
/// `BadData`, with the source, the key and what was expected.
pub(crate) fn parse(text: &str, source: &str) -> Result<BTreeMap<ZkPath, String>> {
    let fail = |detail: String| Error::new("load", source, ErrorKind::BadData).with_detail(detail);
    let expected = "expected an object of paths and values, as in {\"/zk/nyc/motd\": \"hello\"}";
    let text = zkcells_text::decode(text.as_bytes()).map_err(|err| fail(err.into()))?;
    let entries: Members<'_> =
        json::parse(&text).map_err(|why| fail(format!("{why}; {expected}")))?;
    let mut nodes = BTreeMap::new();
    for (key, value) in entries.0 {
        let path = ZkPath::new(&key).map_err(|err| {
            let why = err.detail().unwrap_or_default();
            fail(format!("key {key:?}: {why}; expected an absolute path such as \"/zk/nyc/motd\""))
        })?;
        if path.components().count() > MAX_NEW_LEVELS {
            let start: String = key.chars().take(80).collect();
            return Err(fail(format!(
                "key {start:?}…: a path may have at most {MAX_NEW_LEVELS} levels"
            )));
        }
        let data = match value.get() {
            string if string.starts_with('"') => {
                json::parse(string).map_err(|why| fail(format!("key {key:?}: {why}")))?
            }
            other => json::compact(other),
        };
        if nodes.insert(path, data).is_some() {
            return Err(fail(format!("key {key:?} appears twice; expected each path once")));
        }
    }
    Ok(nodes)
}

impl EnsembleState {
    /// Deletes all nodes, and loads the `saved` nodes, parents first, and the nodes of the JSON `text`.
    ///
    /// Sessions survive, and their watches fire. Sequence numbers restart. All advances of the clock are undone,
    /// unless a [`MemoryConn`](crate::MemoryConn) may have seen them.
    ///
    /// # Errors
    ///
    /// `BadData` if `text` is not in the format of [`from_json`](super::MemoryEnsemble::from_json), and the
    /// errors of creates.
    pub fn reset(&mut self, saved: &[Entry], text: &str) -> Result<()> {
        let nodes = parse(text, "JSON text")?;
        let is_deletable = |path: &&ZkPath| !is_system_node(path.as_str());
        let mut paths: Vec<ZkPath> = self.paths().filter(is_deletable).cloned().collect();
        paths.sort_unstable_by(|one, other| other.cmp(one));
        self.delete_nodes(&paths);
        self.tree.restart();
        if self.clients.is_empty() {
            let millis = self.clock.rewind();
            self.next_container_check -= millis;
            for frontend in &self.frontends {
                frontend.clock_rewound(millis);
            }
        }
        self.restore(saved)?;
        self.fill(nodes)?;
        self.age_tree();
        Ok(())
    }

    /// Creates nodes, parents first. Missing parents become empty nodes.
    pub(crate) fn fill(&mut self, nodes: BTreeMap<ZkPath, String>) -> Result<()> {
        for (path, data) in nodes {
            let data = Bytes::from(data);
            let set = Op::Set { data: data.clone(), version: Version::Any };
            Request::new(set, path.clone()).check(MAX_REQUEST)?;
            self.create_or_set(&path, data).map_err(|err| err.with_op("create").at(&path))?;
        }
        Ok(())
    }

    /// Creates the persistent nodes of `saved`, parents first, and gives them their stats, ACLs and modes.
    pub(crate) fn restore(&mut self, saved: &[Entry]) -> Result<()> {
        let saved = || saved.iter().filter(|entry| !entry.stat.is_ephemeral());
        for entry in saved() {
            let created = self.create_or_set(&entry.path, entry.data.clone());
            created.map_err(|err| err.with_op("create").at(&entry.path))?;
        }
        // Afterwards, because creating a child changes the stat of its parent.
        for entry in saved() {
            self.tree.restore(entry);
            self.zxid = self.zxid.max(entry.stat.mzxid).max(entry.stat.pzxid);
        }
        Ok(())
    }

    fn create_or_set(&mut self, path: &ZkPath, data: Bytes) -> Result<()> {
        if self.tree.get(path).is_some() {
            return self.write(None, |writes| writes.set(path, Some(data), Version::Any)).map(drop);
        }
        let above = std::iter::successors(Some(path.clone()), ZkPath::parent);
        let missing: Vec<_> = above.take_while(|at| self.tree.get(at).is_none()).collect();
        for at in missing.iter().rev() {
            let data = if at == path { data.clone() } else { Bytes::new() };
            let options = CreateOptions::default().with_acl(Acl::open());
            self.write(None, |writes| writes.create(at.as_str(), Some(data), &options))?;
        }
        Ok(())
    }
}
