//! `Owner`: the JSON that recipes write into their nodes to identify the host, the process and the attempt.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use zkcells_os::process;

use super::json::Json;
use crate::model::system_time;

/// The owner of a node, as stored in its data.
///
/// It is JSON, with the keys of Vitess (`hostname`, `pid`) and a few more:
///
/// ```
/// use zkcells::recipes::Owner;
/// let owner = Owner::parse(br#"{"hostname": "web-7", "pid": 4711}"#).unwrap();
/// assert_eq!((owner.hostname.as_str(), owner.pid), ("web-7", 4711));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Owner {
    /// The name of the host.
    pub hostname: String,
    /// The process id.
    pub pid: u32,
    /// The random id of this attempt, if the system uses one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// When the attempt began by the owner's clock, in milliseconds since 1970; 0 if unknown.
    #[serde(default, skip_serializing_if = "is_default", rename = "time_ms")]
    pub time: u64,
    /// The zxid of the grant, if the node was created later, as after a
    /// [downgrade](crate::recipes::WriteGuard::downgrade); otherwise 0.
    #[serde(default, skip_serializing_if = "is_default", rename = "granted_zxid")]
    pub granted: i64,
    /// Why the owner holds or waits, or its address; see [`Lock::with_info`](crate::recipes::Lock::with_info).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub info: Option<String>,
}

impl fmt::Display for Owner {
    /// For example `process 4711 on web-7`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} on {}", self.pid, self.hostname)
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Owner {
    /// Returns this process, in the attempt with this `id`, which may be empty.
    ///
    /// Write it as JSON into nodes that you create yourself, such as those of a [`QueueLock`](crate::recipes::QueueLock),
    /// so that other clients can show their owner.
    ///
    /// ```
    /// use zkcells::recipes::Owner;
    /// let data = serde_json::to_vec(&Owner::here(""))?;
    /// assert_eq!(Owner::parse(&data).unwrap().pid, std::process::id());
    /// # Ok::<(), serde_json::Error>(())
    /// ```
    pub fn here(id: &str) -> Self {
        let hostname = hostname::get().map(|name| name.to_string_lossy().into_owned());
        Owner {
            hostname: hostname.unwrap_or_else(|_| "unknown".into()),
            pid: std::process::id(),
            id: id.to_owned(),
            time: system_time().as_millis().try_into().unwrap_or(u64::MAX),
            granted: 0,
            info: None,
        }
    }

    /// Parses the data of a node; `None` if it describes no owner.
    pub fn parse(data: &[u8]) -> Option<Self> {
        Json::from_json(data)
    }

    /// Whether the process still runs; `None` on another host, or if the system does not report it.
    ///
    /// A process that reuses the id does not count: it is recognized by its later start time.
    pub fn is_running(&self) -> Option<bool> {
        let here = hostname::get().ok()?;
        if here.to_string_lossy() != self.hostname {
            return None;
        }
        let Some(age) = process::age(self.pid).ok()? else { return Some(false) };
        let started = system_time().saturating_sub(age);
        // The clock may have been corrected slightly since then.
        let written = Duration::from_millis(self.time).saturating_add(Duration::from_secs(1));
        Some(self.time == 0 || started <= written)
    }

    /// When the attempt began, by the owner's clock.
    pub fn since(&self) -> Option<SystemTime> {
        (self.time > 0)
            .then(|| SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(self.time)))
            .flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_runs_until_it_exits() {
        let owner = Owner::here("0123");
        assert_eq!(owner.is_running(), Some(true));
        let elsewhere = Owner { hostname: "elsewhere".into(), ..owner.clone() };
        assert_eq!(elsewhere.is_running(), None);
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let gone = Owner { pid: child.id(), ..owner.clone() };
        child.wait().unwrap();
        assert_eq!(gone.is_running(), Some(false));
    }

    #[test]
    fn a_later_process_with_the_same_number_is_another_one() {
        let before = Owner { time: 1_000_000, ..Owner::here("0123") };
        assert_eq!(before.is_running(), Some(false));
    }

    #[test]
    fn written_owners_are_parsed() {
        let owner = Owner::here("0123");
        assert_eq!(Owner::parse(&owner.to_json()).as_ref(), Some(&owner));
        assert!(owner.since().is_some());
    }

    #[test]
    fn other_data_has_no_owner() {
        assert_eq!(Owner::parse(b""), None);
        assert_eq!(Owner::parse(b"10.0.0.7"), None);
        assert_eq!(Owner::parse(b"{}"), None);
    }
}
