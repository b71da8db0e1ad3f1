//! `Skipped`: the items that a worker does not take again, because it can neither deliver them nor set them aside.
//!
//! An item is renamed each time that a worker postpones it, so it is remembered by its first name. It can only move from
//! its lane to the delayed lane of its priority, and within that lane.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde::de::DeserializeOwned;

use super::layout::{Dirs, first_name};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Result, ZkPath, if_exists, json};

/// How a take decodes items. Clones of a queue may decode different types, so each decoder skips its own items.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Decoder {
    /// The take returns the data as it is.
    Raw,
    /// The address of the function that decodes the type.
    ///
    /// `TypeId` needs a `'static` type, and two types can have the same name. If two types share an address, they decode
    /// alike. If a type has two addresses, an item is only examined once more.
    Json(usize),
}

impl Decoder {
    pub(super) fn json<T: DeserializeOwned>() -> Self {
        Decoder::Json((json::decode::<T> as *const ()).addr())
    }
}

/// The skipped items, by their first names.
#[derive(Clone, Debug, Default)]
pub(super) struct Skipped(HashMap<String, SkippedItem>);

#[derive(Clone, Debug)]
struct SkippedItem {
    /// Its path when it was first skipped.
    path: ZkPath,
    decoders: HashSet<Decoder>,
}

impl Skipped {
    pub(super) fn insert(&mut self, item: &ZkPath, decoder: Decoder) {
        let new = || SkippedItem { path: item.clone(), decoders: HashSet::new() };
        let name = first_name(item.name()).to_owned();
        self.0.entry(name).or_insert_with(new).decoders.insert(decoder);
    }

    pub(super) fn contains(&self, name: &str, decoder: Decoder) -> bool {
        self.0.get(first_name(name)).is_some_and(|item| item.decoders.contains(&decoder))
    }

    /// Keeps only the items that have left the queue. It sends no request if no item is skipped.
    ///
    /// A worker's copies of the lanes cannot show that, because an item that has just moved may be in none of them.
    pub(super) async fn into_departed(mut self, conn: &dyn Conn, dirs: &Dirs) -> Result<Self> {
        let mut lanes = BTreeSet::new();
        for item in self.0.values() {
            lanes.extend(item.path.parent());
            lanes.extend(dirs.delayed_lane(item.path.name()));
        }
        // A delayed lane sorts after its undelayed lane, so an item that moves meanwhile is not missed.
        for lane in lanes {
            for name in if_exists(conn.children(&lane).await)?.unwrap_or_default().names {
                self.0.remove(first_name(&name));
            }
        }
        Ok(self)
    }

    pub(super) fn remove_all(&mut self, departed: &Skipped) {
        self.0.retain(|name, _| !departed.0.contains_key(name));
    }
}
