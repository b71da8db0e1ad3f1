//! The audit log: one line of JSON for each write of a client, without its data.
//!
//! A thread writes the lines, so that a slow disk cannot block the gateway. While it is behind, clients that write
//! are slowed down. Lines that are lost all the same are counted, and the log gets a line with their number.

use std::io;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::{Condvar, Mutex, MutexGuard};
use zkcells::internal::wall_clock;
use zkcells::{Error, ErrorKind};
use zkcells_data::inspect::item::Item;
use zkcells_os::files;
use zkcells_test_server::internal::Warnings;

/// With this many bytes unwritten, writers are slowed down.
const BEHIND_BYTES: usize = 1 << 20;

/// With this many bytes unwritten, lines are dropped.
const MAX_BYTES: usize = 32 << 20;

/// An open audit log. Dropping it stops its thread after the last line.
pub(crate) struct AuditLog(Arc<Backlog>);

#[derive(Default)]
struct Backlog {
    state: Mutex<BacklogState>,
    changed: Condvar,
}

#[derive(Default)]
struct BacklogState {
    lines: String,
    /// The number of lines that are queued or being written.
    unwritten: u64,
    /// Whether the thread has yet to open the file again.
    must_reopen: bool,
    dropped: u64,
    /// How many of the dropped lines the log has reported.
    reported: u64,
    is_closed: bool,
}

fn open(path: &Path) -> Result<Box<dyn Write + Send>, Error> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdout()));
    }
    match files::options_with_mode(0o640).append(true).create(true).open(path) {
        Ok(file) => Ok(Box::new(file)),
        Err(err) => {
            let failed = Error::new("open", path.to_string_lossy(), ErrorKind::Io);
            Err(failed.with_detail("the audit log cannot be opened").with_cause(err))
        }
    }
}

/// Fails if the audit log could not be opened. It creates no file, and does not wait for the reader of a pipe.
pub(crate) fn check(path: &Path) -> Result<(), Error> {
    let has_directory = path.parent().is_some_and(|it| it.as_os_str().is_empty() || it.is_dir());
    if path.is_file() || path.is_dir() || !has_directory { open(path).map(drop) } else { Ok(()) }
}

/// Returns a line that has only the current time.
pub(crate) fn new_line() -> Item {
    let now = humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + wall_clock());
    Item::default().with("time", now.to_string())
}

impl AuditLog {
    /// Opens the file at `path` for appending; `-` is standard output.
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        Self::start(open(path)?, path.into())
    }

    fn start(file: Box<dyn Write + Send>, name: PathBuf) -> Result<Self, Error> {
        let backlog = Arc::new(Backlog::default());
        let own = backlog.clone();
        let thread = std::thread::Builder::new().name("zkcells-audit".into());
        match thread.spawn(move || own.write_until_closed(file, &name)) {
            Ok(_) => Ok(AuditLog(backlog)),
            Err(err) => Err(Error::new("start", "the audit log", ErrorKind::Io).with_cause(err)),
        }
    }

    /// Opens the file again, after a rotation. The thread does that, because an open can block.
    pub(crate) fn reopen(&self) {
        self.0.state.lock().must_reopen = true;
        self.0.changed.notify_one();
    }

    pub(crate) fn append(&self, line: &Item) {
        let line = format!("{line}\n");
        let mut state = self.0.state.lock();
        if state.lines.len() < MAX_BYTES {
            state.lines += &line;
            state.unwritten += 1;
        } else {
            state.dropped += 1;
        }
        self.0.changed.notify_one();
    }

    pub(crate) fn is_behind(&self) -> bool {
        self.0.state.lock().lines.len() > BEHIND_BYTES
    }

    /// Whether all lines so far are written or dropped.
    pub(crate) fn is_flushed(&self) -> bool {
        let state = self.0.state.lock();
        state.unwritten == 0 && !state.must_reopen
    }

    /// Returns the number of lines that the file neither has nor reports as dropped.
    pub(crate) fn unaccounted(&self) -> u64 {
        let state = self.0.state.lock();
        state.unwritten + state.dropped - state.reported
    }

    /// Returns the number of lines that may be missing in the log.
    pub(crate) fn dropped(&self) -> u64 {
        self.0.state.lock().dropped
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.changed.notify_one();
    }
}

impl Backlog {
    fn write_until_closed(&self, mut file: Box<dyn Write + Send>, path: &Path) {
        let warnings = Warnings::default();
        let name = path.display();
        let mut state = self.state.lock();
        let mut has_failed = false;
        loop {
            let is_reopening = std::mem::take(&mut state.must_reopen);
            if is_reopening {
                match MutexGuard::unlocked(&mut state, || open(path)) {
                    Ok(reopened) => file = reopened,
                    Err(err) => {
                        let why = std::error::Error::source(&err).map(ToString::to_string);
                        let why = why.unwrap_or_default();
                        warnings.emit(format!("cannot reopen the audit log {name}: {why}"));
                    }
                }
            }
            // After a reopen, dropped lines are reported even if no line is waiting, because writes may succeed again.
            let must_report_drops = is_reopening && state.dropped > state.reported;
            if state.lines.is_empty() && !must_report_drops {
                if state.is_closed {
                    return;
                }
                // Another reopen may have been requested while the lock was released for this one.
                if !state.must_reopen {
                    self.changed.wait(&mut state);
                }
                continue;
            }
            let lines = std::mem::take(&mut state.lines);
            let dropped = state.dropped;
            let unreported = dropped - state.reported;
            let count = state.unwritten;
            let written = MutexGuard::unlocked(&mut state, || {
                // A failed write may have left half a line.
                file.write_all(if has_failed { b"\n" } else { b"" })?;
                file.write_all(lines.as_bytes())?;
                if unreported > 0 {
                    writeln!(file, "{}", new_line().with("dropped", unreported))?;
                    warnings.emit(format!("lines are missing in the audit log {name}"));
                }
                file.flush()
            });
            state.unwritten -= count;
            has_failed = written.is_err();
            match written {
                Ok(()) => state.reported = dropped,
                Err(err) => {
                    state.dropped += count;
                    warnings.emit(format!("cannot write the audit log {name}: {err}"));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A file whose writes each wait for their result.
    struct Disk(mpsc::Receiver<bool>, mpsc::Sender<String>);

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if !self.0.recv().unwrap_or(true) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.1.send(String::from_utf8_lossy(bytes).into()).unwrap();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn log() -> (AuditLog, mpsc::Sender<bool>, mpsc::Receiver<String>) {
        let (results, next_result) = mpsc::channel();
        let (sender, written) = mpsc::channel();
        let log = AuditLog::start(Box::new(Disk(next_result, sender)), "test".into()).unwrap();
        (log, results, written)
    }

    #[test]
    fn a_blocked_disk_costs_bounded_memory_and_the_log_reports_what_is_missing() {
        let (log, results, written) = log();
        let line = Item::default().with("path", "x".repeat(MAX_BYTES / 100));
        (0..300).for_each(|_| log.append(&line));
        let dropped = log.dropped();
        assert!(log.is_behind() && dropped >= 100, "{dropped}");
        drop((results, log));
        let text: String = written.into_iter().collect();
        let lines = text.lines().map(|line| serde_json::from_str(line).unwrap());
        let count = |line: serde_json::Value| line["dropped"].as_u64().unwrap_or(1);
        assert_eq!(lines.map(count).sum::<u64>(), 300);
    }

    #[test]
    fn lines_lost_to_a_full_disk_are_reported_when_it_has_room() {
        let (log, results, written) = log();
        results.send(false).unwrap();
        log.append(&Item::default().with("path", "/lost"));
        while !log.is_flushed() {
            std::thread::yield_now();
        }
        assert_eq!((log.dropped(), log.unaccounted()), (1, 1));
        log.append(&Item::default().with("path", "/kept"));
        drop((results, log));
        let text: String = written.into_iter().collect();
        assert!(text.contains("/kept") && text.contains(r#""dropped":1"#), "{text}");
    }
}
