//! `WatchChange`: what a request does to the watches of its client.

use zkcells_wire::server::watch_table::Kinds;
use zkcells_wire::{ErrorCode, Request};

#[derive(Clone, Copy)]
pub(super) enum WatchChange {
    None,
    Add(Kinds),
    /// Adds a data watch, even if the node is missing.
    AddOnAnyNode,
    Remove(Kinds),
}

impl WatchChange {
    /// Returns the change that `request` makes if it succeeds.
    pub(super) fn of(request: &Request) -> WatchChange {
        match request {
            Request::Exists { watch: true, .. } => WatchChange::AddOnAnyNode,
            Request::GetData { watch: true, .. } => WatchChange::Add(Kinds::DATA),
            Request::GetChildren { watch: true, .. }
            | Request::GetChildren2 { watch: true, .. } => WatchChange::Add(Kinds::CHILDREN),
            Request::AddWatch { mode: 0, .. } => WatchChange::Add(Kinds::PERSISTENT),
            Request::AddWatch { .. } => WatchChange::Add(Kinds::RECURSIVE),
            Request::RemoveWatches { kind, .. } => {
                Kinds::of(*kind, true).map_or(WatchChange::None, WatchChange::Remove)
            }
            _ => WatchChange::None,
        }
    }

    pub(super) fn adds(self) -> bool {
        matches!(self, WatchChange::Add(_) | WatchChange::AddOnAnyNode)
    }

    /// Returns the kinds that are added and the kinds that are removed, when the request has completed with `code`.
    pub(super) fn effect(self, code: ErrorCode) -> (Kinds, Kinds) {
        match (self, code) {
            (WatchChange::Add(kinds), ErrorCode::OK) => (kinds, Kinds::NONE),
            (WatchChange::AddOnAnyNode, ErrorCode::OK | ErrorCode::NO_NODE) => {
                (Kinds::DATA, Kinds::NONE)
            }
            (WatchChange::Remove(kinds), ErrorCode::OK | ErrorCode::NO_WATCHER) => {
                (Kinds::NONE, kinds)
            }
            _ => (Kinds::NONE, Kinds::NONE),
        }
    }
}
