//! Child processes and signals: runs a command under a lock, in a supervised process group.

pub(crate) mod command;
pub(crate) mod group;
pub(crate) mod signals;
pub(crate) mod supervise;
