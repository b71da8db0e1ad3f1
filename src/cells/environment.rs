//! The process environment as `CellsBuilder` reads it, in a struct that tests can fake; its files, and its warnings.

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::Mutex;

use crate::model::panics::contain;

/// The maximum size of a configuration file.
const MAX_FILE_BYTES: u64 = 1 << 20;

pub(super) const LOCAL_CELL_VARIABLE: &str = "ZK_CLIENT_LOCAL_CELL";

type Variables = dyn Fn(&str) -> Option<OsString> + Send + Sync;
type HostName = dyn Fn() -> io::Result<OsString> + Send + Sync;

/// Environment variables, the host name, and the default configuration file.
#[derive(Clone)]
pub(super) struct Environment {
    variables: Arc<Variables>,
    host_name: Arc<HostName>,
    pub(super) default_file: PathBuf,
}

impl Environment {
    /// Returns the environment of this process.
    pub(super) fn real() -> Self {
        Environment {
            variables: Arc::new(|name| std::env::var_os(name)),
            host_name: Arc::new(hostname::get),
            default_file: zkcells_os::DEFAULT_CONFIG.into(),
        }
    }

    pub(super) fn variable(&self, name: &str) -> Option<OsString> {
        (self.variables)(name)
    }

    /// Returns the name of the user's own configuration file, which need not exist.
    pub(super) fn user_file(&self) -> Option<PathBuf> {
        zkcells_os::USER_CONFIG_DIRS.iter().find_map(|(variable, below)| {
            let base = PathBuf::from(self.variable(variable)?);
            base.is_absolute().then(|| base.join(below).join("zookeeper").join("zk_client.json"))
        })
    }

    pub(super) fn host_name(&self) -> io::Result<OsString> {
        (self.host_name)()
    }

    /// Returns an environment for tests. The default file does not exist.
    #[cfg(test)]
    pub(super) fn fake(host: &str, variables: &[(&str, &str)]) -> Self {
        let variables: std::collections::HashMap<String, String> =
            variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let host = host.to_string();
        Environment {
            variables: Arc::new(move |name| variables.get(name).map(OsString::from)),
            host_name: Arc::new(move || Ok(OsString::from(&host))),
            default_file: "/nonexistent/zk_client.json".into(),
        }
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Environment")
    }
}

pub(super) fn read_bounded(file: &Path) -> std::io::Result<Vec<u8>> {
    zkcells_text::read_at_most(&File::open(file)?, MAX_FILE_BYTES)
}

/// Logs that a setting is not honoured. Each text is logged once, however often its file is read.
pub(super) fn warn_once(warning: &str) {
    static LOGGED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut logged = LOGGED.lock();
    if !logged.iter().any(|it| it == warning) {
        logged.push(warning.to_owned());
        drop(logged);
        contain(|| tracing::warn!(target: "zkcells::cells", warning, "configuration"));
    }
}
