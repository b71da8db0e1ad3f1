//! Finds, suspends and kills the process of one ZooKeeper server in a test `Ensemble`.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};

/// How long a signal may take to have an effect.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A running or suspended server.
pub(super) struct Process {
    dir: PathBuf,
    pid: Pid,
}

impl Process {
    /// The server of a directory, if it is running.
    ///
    /// The pid file may be old and the pid reused. So the process must write to the log of this
    /// directory. Its command line cannot tell: it is empty during an `exec`.
    pub(super) fn of(dir: &Path) -> Option<Process> {
        let pid = fs::read_to_string(dir.join("pid")).ok()?;
        let pid = Pid::from_raw(pid.trim().parse().ok()?)?;
        let process = Process { dir: dir.to_owned(), pid };
        process.state().map(|_| process)
    }

    /// The state of the process as one letter; `None` if it is gone.
    fn state(&self) -> Option<char> {
        let proc = PathBuf::from(format!("/proc/{}", self.pid.as_raw_nonzero()));
        if fs::read_link(proc.join("fd/1")).ok()? != self.dir.join("server.log") {
            return None;
        }
        let status = fs::read_to_string(proc.join("status")).ok()?;
        let state = status.lines().find_map(|line| line.strip_prefix("State:"))?;
        state.trim().chars().next().filter(|state| *state != 'Z')
    }

    pub(super) fn stop(&self) {
        self.signal(Signal::STOP, |state| state == Some('T'));
    }

    pub(super) fn cont(&self) {
        self.signal(Signal::CONT, |state| state.is_some_and(|state| state != 'T'));
    }

    pub(super) fn kill(&self) {
        self.signal(Signal::KILL, |state| state.is_none());
    }

    /// Kills the process if it still runs.
    pub(super) fn end(&self) {
        if self.state().is_some() {
            let _ = kill_process(self.pid, Signal::KILL);
        }
        self.until("the end", |state| state.is_none());
    }

    /// Makes every write to a file fail, as if the disk were full.
    pub(super) fn fill_disk(&self) {
        let none = Rlimit { current: Some(0), maximum: Some(0) };
        if let Err(err) = prlimit(Some(self.pid), Resource::Fsize, none) {
            panic!("{}: cannot limit its file size: {err}", self.dir.display());
        }
    }

    /// Sends `signal` and waits for its effect.
    fn signal(&self, signal: Signal, seen: impl Fn(Option<char>) -> bool) {
        let dir = self.dir.display();
        assert!(self.state().is_some(), "{dir}: the server is not running");
        if let Err(err) = kill_process(self.pid, signal) {
            panic!("{dir}: {signal:?}: {err}");
        }
        self.until(&format!("{signal:?}"), seen);
    }

    fn until(&self, what: &str, seen: impl Fn(Option<char>) -> bool) {
        let end = Instant::now() + TIMEOUT;
        while !seen(self.state()) {
            assert!(Instant::now() < end, "{}: {what} has no effect", self.dir.display());
            sleep(Duration::from_millis(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_reused_pid_is_not_taken_for_the_server() {
        let dir = std::env::temp_dir().join(format!("zkcells-process-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("pid"), std::process::id().to_string()).unwrap();
        assert!(Process::of(&dir).is_none());
        fs::write(dir.join("pid"), "none").unwrap();
        assert!(Process::of(&dir).is_none());
        fs::remove_dir_all(&dir).unwrap();
        assert!(Process::of(&dir).is_none());
    }

    /// A server that is wrongly presumed dead is started twice, and two servers with one id can form
    /// two quorums.
    #[test]
    fn a_server_is_alive_during_an_exec() {
        let temp = std::env::temp_dir().canonicalize().unwrap();
        let dir = temp.join(format!("zkcells-exec-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let again = r#"[ -e "$1" ] && exec sh -c "$0" "$0" "$1""#;
        fs::write(dir.join("zoo.cfg"), "").unwrap();
        let mut server = Command::new("sh");
        server.args(["-c", again, again]).arg(dir.join("zoo.cfg"));
        let log = fs::File::create(dir.join("server.log")).unwrap();
        let mut server = server.stdout(log).spawn().unwrap();
        fs::write(dir.join("pid"), server.id().to_string()).unwrap();

        let missed = (0..2000).filter(|_| Process::of(&dir).is_none()).count();
        let check = r#"source "$0"; for _ in {1..2000}; do is_alive "$1" || exit; done"#;
        let library = concat!(env!("CARGO_MANIFEST_DIR"), "/cells/lib.bash");
        let script = Command::new("bash").args(["-c", check, library]).arg(&dir).status().unwrap();
        fs::remove_dir_all(&dir).unwrap();
        server.wait().unwrap();
        assert_eq!((missed, script.success()), (0, true));
    }
}
