//! ZooKeeper's data outside a live connection: backups, the files of servers, and descriptions of nodes.
//!
//! This crate belongs to the command `zk`. Its API may change in any release.

pub mod archive;
pub mod decode;
pub mod inspect;
pub mod offline;
mod path_filter;
mod snapshot_file;
pub mod sources;

pub use self::path_filter::PathFilter;

#[cfg(doctest)]
#[doc = include_str!("../../../etc/docs/backups.md")]
mod backups_guide {}

#[cfg(not(feature = "zstd"))]
fn no_zstd() -> std::io::Error {
    let why = "this build has no zstd; build zk with the feature backups";
    std::io::Error::new(std::io::ErrorKind::Unsupported, why)
}
