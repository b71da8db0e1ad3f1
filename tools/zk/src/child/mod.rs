//! Child processes and signals: runs commands, with or without a lock.
//!
//! `zk lock --help` and "Limits of jobs" in `etc/docs/command.md` describe what users can rely on. The limits of other
//! systems are under "macOS and Windows" in `etc/docs/configuration.md`.

pub(crate) mod cells;
pub(crate) mod guarded;
pub(crate) mod job;
pub(crate) mod once_per;
pub(crate) mod signals;
pub(crate) mod supervisor;
