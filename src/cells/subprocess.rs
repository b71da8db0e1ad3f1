//! Arguments and environment variables that give a child process the same cells.

use super::Cells;
use super::builder::{FILE_VARIABLE, JSON_VARIABLE, config_error};
use super::environment::LOCAL_CELL_VARIABLE;
use crate::model::Result;

/// The variable with which `zk` connects to one ensemble instead of the cells.
const SERVER_VARIABLE: &str = "ZK_SERVER";

/// Arguments and environment variables that give a child process the same cells.
///
/// [`env`](Self::env) alone is enough, for `zk` and for a program that calls [`Cells::from_env`]. The child must also
/// inherit the environment of this process. The variables are `ZK_CLIENT_` and one of `CONFIG`, `CONFIG_JSON`,
/// `LOCAL_CELL`, `GLOBAL_ADDRS`, `SESSION_TIMEOUT`, `MAX_REQUEST`, `ALLOW_READ_ONLY`, `FOLLOW_MEMBERS`,
/// `LOCAL_SESSIONS` and `TUNNEL`. Only one of `CONFIG` and `CONFIG_JSON` applies, so the other is set to an empty
/// string. An inherited `ZK_SERVER` is emptied, too, because `zk` would use it instead of the cells.
///
/// ```
/// use zkcells::Cells;
/// # let dir = tempfile::tempdir()?;
/// # let file = dir.path().join("cells.json");
/// std::fs::write(&file, r#"{"nyc": "memory:"}"#)?;
/// let cells = Cells::builder().config_file(file).local_cell("nyc").build()?;
/// let child = cells.subprocess()?;
/// assert!(child.env.contains(&("ZK_CLIENT_LOCAL_CELL".into(), "nyc".into())));
/// let mut command = std::process::Command::new("zk");
/// command.envs(child.env).arg("cells");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subprocess {
    /// Arguments for the command `zk`, which repeat the main settings of `env`.
    pub args: Vec<String>,
    /// Environment variables.
    pub env: Vec<(String, String)>,
}

impl Cells {
    /// Returns arguments and environment variables that give a child process the same cells.
    ///
    /// # Errors
    ///
    /// `Config` if cells, TLS settings, ACLs or credentials were set in code, because the child would connect without them.
    /// Put them into the configuration file.
    #[doc(alias = "GetZkSubprocessFlags")]
    pub fn subprocess(&self) -> Result<Subprocess> {
        let settings = &self.0.settings;
        if settings.has_cells_in_code()
            || settings.options.tls.is_some()
            || !settings.options.auth.is_empty()
            || settings.options.acl.is_some()
        {
            let why = "a child process cannot get cells, TLS settings, ACLs or credentials that are set in code; \
                       put them into the configuration file";
            return Err(config_error("", why));
        }
        let timeout = settings
            .options
            .session_timeout
            .map(|wait| humantime::format_duration(wait).to_string());
        let options = [
            ("--local-cell", settings.local_cell.clone()),
            ("--global-addrs", settings.global_addrs.clone()),
            ("--session-timeout", timeout),
            ("--max-request", settings.options.max_request.map(|bytes| bytes.to_string())),
        ];
        let mut child = Subprocess::default();
        for (option, value) in options {
            if let Some(value) = value {
                child.args.extend([option.to_string(), value]);
            }
        }
        if settings.options.allow_read_only {
            child.args.push("--allow-read-only".into());
        }
        if let Some(file) = settings.explicit_file() {
            child.env.push((FILE_VARIABLE.into(), file.to_string_lossy().into_owned()));
            child.env.push((JSON_VARIABLE.into(), String::new()));
        } else if let Some(text) = settings.json_variable() {
            child.env.push((FILE_VARIABLE.into(), String::new()));
            child.env.push((JSON_VARIABLE.into(), text.to_string_lossy().into_owned()));
        }
        child
            .env
            .extend(settings.local_cell.clone().map(|cell| (LOCAL_CELL_VARIABLE.into(), cell)));
        child.env.extend(settings.variables());
        if settings.environment.variable(SERVER_VARIABLE).is_some() {
            child.env.push((SERVER_VARIABLE.into(), String::new()));
        }
        Ok(child)
    }
}
