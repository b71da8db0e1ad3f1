//! Child processes, signals, directories and terminals. No other module of `zk` asks which system it runs on.

#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "each system uses a part"))]

pub(crate) mod command;
pub(crate) mod directory;
#[cfg_attr(windows, path = "one_process.rs")]
pub(crate) mod processes;
pub(crate) mod signals;
pub(crate) mod supervisor;
#[cfg(feature = "servers")]
pub(crate) mod systemd;
pub(crate) mod terminal;
#[cfg(unix)]
mod witness;

/// The name of this system, if `zk` can neither supervise a command nor run the gateway on it.
pub(crate) const LIMITED_SYSTEM: Option<&str> = if cfg!(windows) { Some("Windows") } else { None };

/// The allocator of musl has one lock for all threads.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
