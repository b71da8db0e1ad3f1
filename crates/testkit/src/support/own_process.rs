//! Tests that need a process of their own.

use std::any::type_name;
use std::future::Future;
use std::process::Command;

/// The variable with the name of the only test in a process that [`in_own_process`] has started.
const ONLY_TEST: &str = "ZKCELLS_TEST_ONLY";

/// Runs `scenario` in a new process, where `test` is the only test.
///
/// For what a process has only once, such as its log subscriber. `test` is the calling test.
pub fn in_own_process<T: Fn()>(_: T, scenario: impl Future<Output = ()>) {
    let (_, test) = type_name::<T>().split_once("::").unwrap();
    if std::env::var(ONLY_TEST).is_ok_and(|name| name == test) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        return runtime.block_on(scenario);
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output =
        command.args(["--exact", "--nocapture", test]).env(ONLY_TEST, test).output().unwrap();
    let printed = output.stdout;
    let errors = output.stderr;
    let printed = String::from_utf8_lossy(&printed);
    let errors = String::from_utf8_lossy(&errors);
    // A name that matches no test would pass, too.
    let has_passed = output.status.success() && printed.contains(" 1 passed;");
    assert!(has_passed, "{test} in a process of its own: {}\n{printed}{errors}", output.status);
}
