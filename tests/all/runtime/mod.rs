//! The library within its process: threads, clocks, logs and metrics.

mod block_on;
mod blocked_log;
#[cfg(unix)]
mod fork;
#[cfg(target_os = "linux")]
mod host_process;
mod observability;
mod paused_clock;
mod spans;
