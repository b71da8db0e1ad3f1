//! The examples, run as a user would run them.

use std::process::Command;

/// Returns the command for an example, which cargo has built.
pub(super) fn example(name: &str) -> Command {
    let tests = std::env::current_exe().unwrap();
    let examples = tests.ancestors().map(|it| it.join("examples")).find(|it| it.is_dir());
    let mut command = Command::new(examples.unwrap().join(name));
    command.env_remove("ZK_CLIENT_CONFIG");
    command
}

#[test]
fn the_jobs_are_done_once_and_the_bad_one_is_set_aside() {
    let output = example("jobs").output().expect("build it before: cargo build --examples");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let counts = ["is done", "has failed", "SetAside"].map(|what| text.matches(what).count());
    assert_eq!(counts, [3, 1, 1], "{text}");
}
