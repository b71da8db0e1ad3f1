//! Table tests that report every failed row.

use std::fmt::{Debug, Display};

/// The failed rows of a table test. Dropping it fails the test if there are any.
#[derive(Default)]
pub struct Table {
    failures: Vec<String>,
}

impl Table {
    /// Fails `row` unless `found` equals `expected`.
    pub fn check<T: Debug + PartialEq>(&mut self, row: impl Debug, found: T, expected: T) {
        if found != expected {
            self.fail(row, found, format_args!("{expected:?}"));
        }
    }

    /// Fails `row`. `expected` describes what would have passed.
    pub fn fail(&mut self, row: impl Debug, found: impl Debug, expected: impl Display) {
        self.failures.push(format!("row {row:?}\n  expected: {expected}\n     found: {found:?}\n"));
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        let report = self.failures.concat();
        // A second panic would abort the process.
        if std::thread::panicking() {
            eprint!("{report}");
        } else {
            assert!(report.is_empty(), "{report}");
        }
    }
}

#[test]
#[should_panic(expected = "found: 1\nrow \"c\"\n  expected: 2\n     found: 3\n")]
fn a_table_reports_each_failed_row_with_both_values() {
    let mut table = Table::default();
    for (row, found) in [("a", 1), ("b", 2), ("c", 3)] {
        table.check(row, found, 2);
    }
}
