//! `Checklist`: whether each check was made. A check is unchecked until some code marks it as complete.
//!
//! Nothing removes a check from the list, or the reason why it could not be made.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};

use super::finding::Check;
use super::target::CheckOptions;

/// A check that could not be run, wholly or in part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Unchecked {
    /// The check.
    pub check: Check,
    /// Why not, and how to make it possible.
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Progress {
    Due,
    Complete,
    Prevented(String),
}

/// The checks that a report or a gate is responsible for. In JSON, it is the list of those that are unchecked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checklist(BTreeMap<Check, Progress>);

impl Checklist {
    /// Adds the `checks` that `options` do not skip.
    pub(crate) fn require(&mut self, checks: &[Check], options: &CheckOptions) {
        for check in checks.iter().filter(|check| options.wants(**check)) {
            self.0.entry(*check).or_insert(Progress::Due);
        }
    }

    /// Records that `checks` were made, except where they were left unchecked.
    pub(crate) fn complete(&mut self, checks: &[Check]) {
        for (_, progress) in self.0.iter_mut().filter(|(check, _)| checks.contains(check)) {
            if *progress == Progress::Due {
                *progress = Progress::Complete;
            }
        }
    }

    /// Records why `checks` could not be made in full. A check keeps its first reason.
    pub(crate) fn leave(&mut self, checks: &[Check], reason: &str) {
        for (_, progress) in self.0.iter_mut().filter(|(check, _)| checks.contains(check)) {
            if !matches!(progress, Progress::Prevented(_)) {
                *progress = Progress::Prevented(reason.into());
            }
        }
    }

    /// Completes `check`, unless there is a reason to leave it unchecked.
    pub(crate) fn record(&mut self, check: Check, why_unchecked: Option<String>) {
        match why_unchecked {
            None => self.complete(&[check]),
            Some(reason) => self.leave(&[check], &reason),
        }
    }

    pub(crate) fn unchecked(&self) -> Vec<Unchecked> {
        let unchecked = self.0.iter().filter_map(|(check, progress)| {
            let reason = match progress {
                Progress::Complete => return None,
                Progress::Due => "it was not run".to_string(),
                Progress::Prevented(reason) => reason.clone(),
            };
            Some(Unchecked { check: *check, reason })
        });
        unchecked.collect()
    }
}

impl Serialize for Checklist {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.unchecked().serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_passes_only_if_it_was_completed_and_never_left() {
        let all = [Check::NoQuorum, Check::TwoLeaders, Check::TreesDiffer, Check::DiskStalled];
        let [passed, forgotten, left_before, left_after] = all;
        let mut list = Checklist::default();
        list.require(&all, &CheckOptions::default());
        list.leave(&[left_before], "first");
        list.complete(&[passed, left_before, left_after]);
        list.leave(&[left_before, left_after], "second");
        list.require(&all, &CheckOptions::default());
        let unchecked: Vec<_> =
            list.unchecked().into_iter().map(|it| (it.check, it.reason)).collect();
        let expected =
            [(forgotten, "it was not run"), (left_before, "first"), (left_after, "second")];
        assert_eq!(unchecked, expected.map(|(check, reason)| (check, reason.to_string())));
    }
}
