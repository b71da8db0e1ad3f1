//! Backups, snapshots and data directories.

mod backup_sources;
mod backups;
mod cuts;
mod directories;
pub(crate) mod snapshots;
mod who;
