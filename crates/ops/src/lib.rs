//! Examines ZooKeeper ensembles, and restarts and changes their members safely. The guide is
//! `etc/docs/operating.md`.
//!
//! | question | function |
//! |---|---|
//! | Which members does a cell have, and is it sound? | [`status`] |
//! | What is wrong, or soon will be? | [`doctor`], [`check_files`] |
//! | May this member stop? Has it rejoined? | [`can_stop`], [`wait_for`], [`RollingRestart`] |
//! | Can the members change without risk? | [`ChangePlan`] |
//! | How does a cell move to its own servers? | [`split`] |
//!
//! The obvious signs mislead: a removed member says "follower", and a leader with a stalled disk looks perfect. So
//! each member must commit a transaction through its own session. `members::survey` records what the servers say, and
//! `members::judge` draws conclusions without I/O, so that recorded [`Survey`]s can be replayed.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells_ops::{CheckOptions, Target, Verdict, status};
//! let cells = zkcells::Cells::builder().cell("nyc", "memory:").build()?;
//! let targets = Target::all_of(&cells.cell(&zkcells::CellName::new("nyc")?)?);
//! let reports = status(&targets, &CheckOptions::default()).await;
//! assert_eq!(reports[0].verdict, Verdict::Healthy);
//! # Ok(()) }
//! ```

mod doctor;
mod maintenance;
mod members;
mod model;
mod reservation;
pub mod split;

pub use doctor::{check_files, check_servers, doctor};
pub use maintenance::{
    Change, ChangePlan, GateOptions, MemberError, Permit, RollingRestart, can_stop, release,
    wait_for,
};
pub use members::{Survey, status};
pub use model::{
    Check, CheckOptions, Finding, Lag, MemberState, MemberStatus, Report, Role, Severity, Target,
    Unchecked, Verdict,
};
