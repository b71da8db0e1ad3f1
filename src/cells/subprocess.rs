//! Arguments and environment variables that give a child process the same cells.

use super::Cells;
use super::builder::FILE_VARIABLE;

/// Arguments and environment variables that give a child process the same cells.
///
/// They contain only explicit settings, because the child inherits the environment. Cells from
/// [`CellsBuilder::cell`](super::CellsBuilder::cell) and
/// [`config_json`](super::CellsBuilder::config_json) are not included. Write them to a file.
///
/// ```
/// use zkcells::Cells;
/// let cells = Cells::builder().cell("nyc", "db1:2181").local_cell("nyc").build()?;
/// let child = cells.subprocess();
/// assert_eq!(child.args, ["--local-cell", "nyc"]);
/// let mut command = std::process::Command::new("zk");
/// command.args(&child.args).envs(child.env).arg("cells");
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subprocess {
    /// Arguments for the command `zk`.
    pub args: Vec<String>,
    /// Environment variables.
    pub env: Vec<(String, String)>,
}

impl Cells {
    /// Returns arguments and environment variables that give a child process the same cells.
    #[doc(alias = "GetZkSubprocessFlags")]
    pub fn subprocess(&self) -> Subprocess {
        let settings = &self.0.settings;
        let timeout =
            settings.session_timeout.map(|wait| humantime::format_duration(wait).to_string());
        let options = [
            ("--local-cell", settings.local_cell.clone()),
            ("--global-addrs", settings.global_addrs.clone()),
            ("--session-timeout", timeout),
            ("--max-request", settings.max_request.map(|bytes| bytes.to_string())),
        ];
        let mut child = Subprocess::default();
        for (option, value) in options {
            if let Some(value) = value {
                child.args.extend([option.to_string(), value]);
            }
        }
        if settings.allow_read_only {
            child.args.push("--allow-read-only".into());
        }
        if let Some(file) = settings.explicit_file() {
            child.env.push((FILE_VARIABLE.into(), file.to_string_lossy().into_owned()));
        }
        child
    }
}
