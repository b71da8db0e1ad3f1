//! Real ZooKeeper servers on this machine, started when a test needs them.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use zkcells::internal::wall_clock;
use zkcells::{CellName, Cells, Error, ErrorKind, MemoryEnsemble, SessionOptions};

/// The cells of `cells/cells.map`, running.
///
/// The script `cells/up` of this project starts them, once per process. They keep running after the process exits, so
/// the next process need not start them. `cells/down` stops them. This only works in a checkout of the project;
/// elsewhere, set `ZK_CLIENT_CONFIG` to your own cells.
///
/// ```no_run
/// # fn main() -> zkcells::Result<()> {
/// use zkcells_testkit::cells::LocalCells;
/// let cells = LocalCells::up()?;
/// println!("nyc listens at {}", cells.addrs("nyc")?);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct LocalCells {
    config: PathBuf,
    addrs: BTreeMap<String, String>,
}

impl LocalCells {
    /// Starts the cells if necessary, and waits until all of them serve.
    ///
    /// Blocks for a second or two if it has to start them, and otherwise for about 20 ms.
    ///
    /// # Errors
    ///
    /// `Config` with the output of `cells/up`, and how to start the cells by hand. Later calls in
    /// the same process return the same error at once.
    pub fn up() -> Result<LocalCells, Error> {
        static CELLS: OnceLock<Result<LocalCells, Error>> = OnceLock::new();
        CELLS.get_or_init(start).clone()
    }

    /// The path of `zk_client.json` for these cells, for `ZK_CLIENT_CONFIG`.
    pub fn config_path(&self) -> &Path {
        &self.config
    }

    /// The servers of a cell, for example `127.0.0.1:2181,127.0.0.1:2182`.
    ///
    /// # Errors
    ///
    /// `UnknownCell` with the names of all cells.
    pub fn addrs(&self, cell: &str) -> Result<String, Error> {
        self.addrs.get(cell).cloned().ok_or_else(|| {
            let known: Vec<&str> = self.addrs.keys().map(String::as_str).collect();
            Error::new("cells", cell, ErrorKind::UnknownCell)
                .with_detail(format!("the local cells are {}", known.join(", ")))
        })
    }

    /// The names of the cells.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.addrs.keys().map(String::as_str)
    }
}

/// The node of an aged ensemble that tests use as a chroot or `root`.
pub const AGED_ROOT: &str = "/apps/main";

/// Returns the seed for the age of the calling test's next cell, and prints how to repeat it.
///
/// It depends on `ZKCELLS_AGE`, by default 1, on the name of the thread, and on the number of its earlier calls.
pub fn next_age() -> u64 {
    thread_local!(static CALLS: Cell<u64> = const { Cell::new(0) });
    let seed: u64 =
        std::env::var("ZKCELLS_AGE").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let calls = CALLS.replace(CALLS.get() + 1);
    if calls == 0 {
        println!("ZKCELLS_AGE={seed}");
    }
    let test: u64 = std::thread::current().name().unwrap_or_default().bytes().map(u64::from).sum();
    seed.wrapping_add(test + calls)
}

/// Returns an in-memory ensemble with the [next age](next_age).
pub fn aged_ensemble() -> MemoryEnsemble {
    MemoryEnsemble::new().with_age(next_age())
}

/// A unique name for the root node of a test, also across processes.
///
/// ```
/// use zkcells_testkit::cells::fresh_root;
/// assert_ne!(fresh_root(), fresh_root());
/// ```
pub fn fresh_root() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let nanos = wall_clock().as_nanos();
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    format!("test-{}-{nanos:x}-{count}", std::process::id())
}

/// Returns the session options of a cell with `"merge_reads": false`, which only the configuration can set.
///
/// # Errors
///
/// `Config` if the library no longer has that setting.
pub fn options_without_merging() -> Result<SessionOptions, Error> {
    let json = r#"{"unmerged": {"addrs": "localhost", "merge_reads": false}}"#;
    let cells = Cells::builder().config_json(json).build()?;
    Ok(cells.cell(&CellName::new("unmerged")?)?.session_options(None))
}

fn start() -> Result<LocalCells, Error> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/cells/up");
    let wrong = |why: &str| {
        Error::new("cells", script, ErrorKind::Config)
            .with_detail(format!("{why}; start the cells by hand with: eval \"$(cells/up)\""))
    };
    let output = Command::new(script)
        .stdin(Stdio::null())
        .output()
        .map_err(|err| wrong("cannot run it").with_cause(err))?;
    if !output.status.success() {
        let printed = String::from_utf8_lossy(&output.stderr);
        return Err(wrong(printed.trim().lines().last().unwrap_or("it printed nothing")));
    }
    let printed = String::from_utf8_lossy(&output.stdout);
    let config = printed.trim().strip_prefix("export ZK_CLIENT_CONFIG=");
    let config = unquoted(config.ok_or_else(|| wrong("it names no configuration"))?);
    let text = std::fs::read_to_string(&config)
        .map_err(|err| wrong("its configuration cannot be read").with_cause(err))?;
    let addrs = serde_json::from_str(&text).map_err(|err| {
        wrong("its configuration is not a map of names to addresses").with_cause(err)
    })?;
    Ok(LocalCells { config, addrs })
}

/// Undoes the quoting of bash's `printf %q`: a backslash before each special character.
fn unquoted(word: &str) -> PathBuf {
    let mut text = String::new();
    let mut chars = word.chars();
    while let Some(c) = chars.next() {
        text.extend(if c == '\\' { chars.next() } else { Some(c) });
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_quoting_is_undone() {
        assert_eq!(
            unquoted("/srv/my\\ cells/zk_client.json"),
            Path::new("/srv/my cells/zk_client.json")
        );
    }

    #[test]
    fn roots_differ() {
        assert_ne!(fresh_root(), fresh_root());
    }
}
