//! Values without I/O: what is checked, how, and the results.

mod finding;
mod report;
mod target;
pub(crate) mod text;

pub use finding::{Check, Finding, Severity, Unchecked};
pub use report::{Lag, MemberState, MemberStatus, Report, Role, Verdict};
pub use target::{CheckOptions, Target};
