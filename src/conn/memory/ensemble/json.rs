//! Loads nodes into a `MemoryEnsemble`, from a JSON object of paths and values or from saved entries.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::Value;

use super::state::EnsembleState;
use super::transaction::is_system_node;
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, MAX_REQUEST, Op, Request, Result, Version, ZkPath,
};
use crate::tree::Entry;

/// Parses `text` into paths and data, parents first. `source` names its origin in errors.
///
/// # Errors
///
/// `BadData`, with the source, the key and what was expected.
pub(crate) fn parse(text: &str, source: &str) -> Result<BTreeMap<ZkPath, String>> {
    let fail = |detail: String| Error::new("load", source, ErrorKind::BadData).with_detail(detail);
    let expected = "expected an object of paths and values, as in {\"/zk/nyc/motd\": \"hello\"}";
    let entries: JsonEntries = serde_json::from_str(text.trim_start_matches('\u{feff}'))
        .map_err(|err| fail(format!("{err}; {expected}")))?;
    let mut nodes = BTreeMap::new();
    for (key, value) in entries.0 {
        let path = ZkPath::new(&key).map_err(|err| {
            let why = err.detail().unwrap_or_default();
            fail(format!("key {key:?}: {why}; expected an absolute path such as \"/zk/nyc/motd\""))
        })?;
        let data = match value {
            Value::String(text) => text,
            other => other.to_string(),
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
        let mut at = ZkPath::root();
        for component in path.components() {
            at = at.child(component);
            if self.tree.get(&at).is_none() {
                let data = if at == *path { data.clone() } else { Bytes::new() };
                let options = CreateOptions::default().with_acl(Acl::open());
                self.write(None, |writes| writes.create(at.as_str(), Some(data), &options))?;
            }
        }
        Ok(())
    }
}

/// The entries of an object in order. A map of `serde_json` would drop duplicate keys.
struct JsonEntries(Vec<(String, Value)>);

impl<'de> Deserialize<'de> for JsonEntries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Pairs;
        impl<'de> Visitor<'de> for Pairs {
            type Value = JsonEntries;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonEntries, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(JsonEntries(entries))
            }
        }
        deserializer.deserialize_map(Pairs)
    }
}
