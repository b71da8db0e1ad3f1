//! Three processes with sessions of 2 s. The holder is stopped for longer than its session, or killed.
//!
//! A process may be stopped between the check of its guard and the write. So there may be one stale
//! write for each pause, but none in a register that checks tokens.

use std::path::{Path, PathBuf};
use std::time::Duration;

use zkcells_testkit::cells::{LocalCells, fresh_root};

use crate::support::pauses::{Checks, Outcome, TIMEOUT, Writer, kill, pause};
use crate::support::random::rounds;

/// The tick time of the servers.
const TICK: Duration = Duration::from_millis(250);

/// Returns servers, the path of a lock, and a file for the writes.
fn place(name: &str) -> (String, String, PathBuf) {
    let servers = LocalCells::up().unwrap().addrs("nyc").unwrap();
    let root = fresh_root();
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(&root);
    std::fs::create_dir_all(&dir).unwrap();
    (servers, format!("/{root}/{name}"), dir.join(name))
}

fn drill(name: &str, checks: Checks, pauses: usize) -> Outcome {
    let (servers, path, file) = place(name);
    let writers: Vec<_> = (0..3).map(|_| Writer::start(&servers, &path, &file, checks)).collect();
    let outcome = pause(&writers, &file, pauses, None);
    println!("{name}: {outcome}");
    outcome
}

mod real_time {
    use super::*;

    #[test]
    fn a_paused_holder_writes_at_most_once_after_its_session() {
        let outcome = drill("checked", Checks::EachTime, rounds(3, 100));
        assert_eq!(outcome.stale_taken, 0, "{outcome}");
        assert!(outcome.stale.iter().all(|stale| *stale <= 1), "{outcome:?}");
        // Each lost holder wrote once more to the register.
        assert!(outcome.refused >= outcome.pauses && outcome.taken > 50, "{outcome}");
    }

    #[test]
    fn a_holder_that_does_not_check_its_guard_is_detected() {
        let outcome = drill("unchecked", Checks::Seldom, rounds(2, 20));
        assert_eq!(outcome.stale_taken, 0, "{outcome}");
        assert!(outcome.stale.iter().any(|stale| *stale > 1), "{outcome:?}");
    }

    /// Three workers share a shard lock. One of the holders is stopped, and the others continue without it.
    #[test]
    fn a_paused_worker_writes_at_most_once_after_its_session() {
        let (servers, path, file) = place("workers");
        let workers: Vec<_> =
            (0..3).map(|_| Writer::start_worker(&servers, &path, &file)).collect();
        let outcome = pause(&workers, &file, rounds(3, 100), None);
        println!("workers: {outcome}");
        assert_eq!(outcome.stale_taken, 0, "{outcome}");
        assert!(outcome.stale.iter().all(|stale| *stale <= 1), "{outcome:?}");
        // Each lost holder wrote once more to the register.
        assert!(outcome.refused >= outcome.pauses && outcome.taken > 50, "{outcome}");
    }

    #[test]
    fn a_killed_holder_is_followed_when_its_session_expires() {
        let (servers, path, file) = place("killed");
        let mut all = Vec::new();
        for n in 0..rounds(1, 10) {
            let path = format!("{path}-{n}");
            let file = file.with_file_name(format!("killed-{n}"));
            let start = |_| Writer::start(&servers, &path, &file, Checks::EachTime);
            all.extend(kill((0..3).map(start).collect(), &file));
        }
        let most = all.iter().max().unwrap();
        println!("killed: {} holders, the next one acquired within {most:?}", all.len());
        // The session timeout, two ticks of the servers, and a busy machine.
        let bound = TIMEOUT + 2 * TICK + Duration::from_secs(3);
        assert!(*most <= bound, "{all:?}");
    }
}
