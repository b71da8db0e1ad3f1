//! Examines ZooKeeper ensembles, and restarts their members one at a time. The guide is
//! `etc/docs/operating.md`.
//!
//! | question | function |
//! |---|---|
//! | Which members does a cell have, and is it healthy? | [`status`] |
//! | Is this one server ready? | [`check_readiness`] |
//! | Which clients keep the servers busy? | [`TrafficMeter`] |
//! | What is wrong, or soon will be? | [`doctor`], [`check_files`] |
//! | May this member stop? Has it rejoined? | [`reserve_stop`], [`wait_for`], [`RollingRestart`] |
//!
//! `srvr`, `ruok` and `synced_followers` all look healthy for a member that was removed, or whose disk has stalled. So
//! each member must commit a no-op transaction through its own session. `members::survey` records the servers' replies,
//! and `members::judge` draws conclusions without I/O, so that recorded [`Survey`]s can be replayed.
//!
//! Every check is passed, failed, or unchecked with a reason: see [`Report`]. A server that cannot be reached, does
//! not let this client in, or replies in an unknown format is unchecked, and never down or healthy.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells_ops::{CheckOptions, Target, Verdict, status};
//! let cells = zkcells::Cells::builder().cell("nyc", "memory:").build()?;
//! let targets = [Target::new(&cells.cell(&zkcells::CellName::new("nyc")?)?)];
//! let reports = status(&targets, &CheckOptions::default()).await;
//! assert_eq!(reports[0].verdict, Verdict::Healthy);
//! # Ok(()) }
//! ```

mod doctor;
mod maintenance;
mod members;
mod model;
mod reservation;

pub use doctor::{SavedFiles, ServerConfig, check_files, check_servers, doctor, probe_quotas};
pub use maintenance::{
    GateOptions, MemberError, Permit, RollingRestart, release, reserve_stop, wait_for,
};
pub use members::{ClientTraffic, Survey, Traffic, TrafficMeter, check_readiness, status};
pub use model::{
    Check, CheckOptions, CompareTrees, Finding, Lag, MemberState, MemberStatus, Report, Role,
    Severity, Target, Unchecked, Verdict,
};
