//! Values without I/O: what is checked, how, and the results.

mod checklist;
mod finding;
mod report;
mod target;
pub(crate) mod text;

pub(crate) use checklist::Checklist;
pub use checklist::Unchecked;
pub use finding::{Check, Finding, Severity};
pub use report::{Lag, MemberState, MemberStatus, Report, Role, Verdict};
pub use target::{CheckOptions, CompareTrees, Target};
