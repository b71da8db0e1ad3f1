//! Finds contenders of one lock that cannot see each other's node names.
//!
//! This crate recognizes the names of all supported libraries, and Kazoo and Curator wait for its default name. But
//! those two ignore each other, so a client with a chosen layout logs a mix of names.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::warn;

use super::layout::Layout;
use super::node_names::{ContenderName, LockRole};
use crate::model::ZkPath;
use crate::recipes::common::sequence_reset::is_ordered;

/// The names of one kind of lock in one library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Of(Layout),
    /// Curator's read-write lock, which ignores the nodes of its mutex.
    CuratorReadWrite,
}

impl Style {
    fn of(layout: Layout, role: LockRole) -> Style {
        match (layout, role) {
            (Layout::Curator, LockRole::Reader | LockRole::Writer) => Style::CuratorReadWrite,
            (names, _) => Style::Of(names),
        }
    }

    /// The distinct styles of `contenders`, sorted by library.
    fn all_of<'a>(contenders: impl Iterator<Item = ContenderName<'a>>) -> Vec<Style> {
        let mut styles = Vec::new();
        for style in contenders.map(|name| Style::of(name.names, name.role)) {
            if !styles.contains(&style) {
                styles.push(style);
            }
        }
        styles.sort_by_key(Style::to_string);
        styles
    }

    /// Whether a contender with this style waits for nodes with the style `other`.
    ///
    /// This crate also writes the names of Vitess and zksync, so they count as seeing all others.
    fn sees(self, other: Style) -> bool {
        match self {
            _ if other == Style::Of(Layout::Native) => true,
            Style::Of(Layout::Native | Layout::Vitess | Layout::Zksync) => true,
            Style::Of(Layout::Curator) => other == self || other == Style::Of(Layout::Vitess),
            _ => other == self,
        }
    }
}

impl fmt::Display for Style {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Style::Of(names) => f.write_str(names.name()),
            Style::CuratorReadWrite => f.write_str("curator (read-write)"),
        }
    }
}

fn listed(styles: &[Style]) -> String {
    let names: Vec<String> = styles.iter().map(Style::to_string).collect();
    match names.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => names.concat(),
    }
}

/// Returns a warning if one of the contenders with these `names` cannot see another one, or has an unknown name.
pub fn mixed_names_warning<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut contenders = Vec::new();
    let mut unknown = None;
    for name in names {
        match ContenderName::of_contender(name) {
            Some(parsed) => contenders.push(parsed),
            None => unknown = unknown.or(Some(name)),
        }
    }
    if let Some(name) = unknown.filter(|_| !contenders.is_empty()) {
        return Some(format!(
            "the contender {} has an unknown name; its client may ignore the others, so there can be two \
             holders; use the same names in all clients",
            name.escape_debug()
        ));
    }
    if contenders.iter().filter(|name| !is_ordered(name.sequence)).count() > 1 {
        let warning = "the sequence numbers are used up, so several clients of other libraries can hold the lock; \
                       delete the directory and create it again while it is not in use";
        return Some(warning.into());
    }
    let styles = Style::all_of(contenders.into_iter());
    let blind = styles.iter().find(|one| !styles.iter().all(|other| one.sees(*other)))?;
    Some(format!(
        "the contenders mix the names of {}; by default {blind} ignores the others, so there can be two \
         holders; use the same names in all clients",
        listed(&styles)
    ))
}

/// The names that a lock uses for its nodes.
#[derive(Clone, Debug)]
pub(crate) struct NameChoice {
    pub(crate) layout: Layout,
    /// The warnings so far. Each is logged once.
    warnings: Arc<Mutex<Vec<String>>>,
}

impl NameChoice {
    pub(crate) fn new(layout: Layout) -> Self {
        NameChoice { layout, warnings: Arc::default() }
    }

    /// Logs a warning if a contender among the `children` of `dir` cannot see another one.
    pub(crate) fn warn_if_mixed(&self, dir: &ZkPath, children: &[String]) {
        // The default name is seen by all, and refuses behind all.
        if self.layout == Layout::Native {
            return;
        }
        // After the counter has overflowed, contenders of this crate also get unordered numbers. They leave at once, so
        // such numbers are no reason for a warning.
        let has_ordered_number = |name: &&str| {
            ContenderName::of_contender(name).is_some_and(|it| is_ordered(it.sequence))
        };
        let names = children.iter().map(String::as_str).filter(has_ordered_number);
        let Some(warning) = mixed_names_warning(names) else { return };
        let mut warnings = self.warnings.lock();
        if !warnings.contains(&warning) {
            warnings.push(warning.clone());
            drop(warnings);
            warn!(target: "zkcells::recipes", path = dir.as_str(), warning, "lock names differ");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_a_contender_ignores_count_as_mixed() {
        let is_mixed = |stems: [&str; 2]| {
            let names = stems.map(|stem| format!("{stem}0000000001"));
            mixed_names_warning(names.iter().map(String::as_str)).is_some()
        };
        assert!(is_mixed(["lock-", "a__lock__"]));
        assert!(is_mixed(["_c_a-lock-", "_c_a-__WRIT__"]));
        assert!(is_mixed(["_c_a-lock-", "_c_a-latch-"]));
        assert!(is_mixed(["lock-", ""]) && is_mixed(["lock-", "n_"]));
        assert!(!is_mixed(["n_", "m_"]));
        assert!(!is_mixed(["lock-", "_c_a-lock-"]));
        assert!(!is_mixed(["lock-", "_c_a-read-"]));
        assert!(!is_mixed(["a__lock__", "a__rlock__"]));
    }
}
