//! Recognizes the copies of mirrors, and judges their status.

use std::time::Duration;

use zkcells::internal::MIRROR_SUFFIX;
use zkcells::mirror::Status;
use zkcells::{Error, ErrorKind, ZkPath};

use crate::model::text::{counted, rough};
use crate::model::{Check, Finding};

/// The age above which a copy is stale. With the default session timeout, a standby takes over sooner.
pub(super) const MAX_AGE: Duration = Duration::from_secs(60);
/// The most characters that are quoted from a mirror's state.
const MAX_REASON: usize = 300;

const SKIPPED_ADVICE: &str =
    "their copies are missing or old; the log of \"zk sync --follow\" names them, and says why";
const STOPPED_ADVICE: &str = "check the source; the log of \"zk sync --follow\" has the command that overwrites the copy with it";

/// Returns the path of the copy, if `path` is the node `wait` of its mirror. Unlike `state`, that node is never deleted.
pub(super) fn copy_of(path: &ZkPath) -> Option<ZkPath> {
    let copy = path.as_str().strip_suffix("/wait")?.strip_suffix(MIRROR_SUFFIX)?;
    ZkPath::new(copy).ok()
}

/// Returns the problems of a copy with this `status`. Fails if the status could not be read.
pub(super) fn judge(
    status: Result<Status, Error>,
    max_age: Duration,
) -> Result<Vec<Finding>, Error> {
    let status = match status {
        Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::BadData) => {
            return Ok(vec![Finding::new(
                Check::Mirror,
                "the state of its mirror is missing or damaged",
            )]);
        }
        status => status?,
    };
    let holder =
        if status.has_mirror { "a mirror holds the lock" } else { "no mirror holds the lock" };
    let mut findings = Vec::new();
    if let Some(why) = &status.stopped {
        let why: String = why.chars().filter(|c| !c.is_control()).take(MAX_REASON).collect();
        let evidence = format!("its mirror has stopped, because {why}");
        findings.push(Finding::new(Check::Mirror, evidence).with_advice(STOPPED_ADVICE));
    } else if status.age.is_none() {
        let evidence = format!("this copy has never been completed; {holder}");
        findings.push(Finding::new(Check::Mirror, evidence));
    } else if let Some(age) = status.age.filter(|age| *age > max_age) {
        let evidence = format!("this copy is {} old; {holder}", rough(age));
        findings.push(Finding::new(Check::Mirror, evidence));
    }
    if status.skipped > 0 {
        let evidence = format!("its mirror skips {}", counted(status.skipped as u64, "node"));
        findings.push(Finding::new(Check::Mirror, evidence).with_advice(SKIPPED_ADVICE));
    }
    Ok(findings)
}
