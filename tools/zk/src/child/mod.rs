//! Child processes and signals: runs commands, with or without a lock.

pub(crate) mod cells;
pub(crate) mod directories;
pub(crate) mod guarded;
pub(crate) mod job;
pub(crate) mod once_per;
pub(crate) mod signals;
pub(crate) mod supervisor;
