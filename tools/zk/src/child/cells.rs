//! Gives each command that `zk` starts for the user the cells of this run, through its environment.
//!
//! Credentials and TLS options are not passed on.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use zkcells::{Cells, CellsBuilder};
use zkcells_os::files::NO_DIRECTORY;

const CONFIG_VARIABLE: &str = "ZK_CLIENT_CONFIG";
const JSON_VARIABLE: &str = "ZK_CLIENT_CONFIG_JSON";
const SERVER_VARIABLE: &str = "ZK_SERVER";

/// The variable that repeats `$ZK_SERVER` if a parent has set it only because it runs a job on that server.
const PARENT_SERVER_VARIABLE: &str = "ZK_PARENT_SERVER";

/// The variable that repeats `$ZK_SERVER` if a parent runs that server, so that paths below `/zk` are meant for it.
pub(crate) const OWN_SERVER_VARIABLE: &str = "ZK_OWN_SERVER";

static OF_THIS_RUN: OnceLock<ChildCells> = OnceLock::new();

/// What the command line says about cells.
#[derive(Debug)]
pub(crate) struct ChildCells {
    /// The servers of `--server`, of `zk://` paths, or of `$ZK_SERVER`.
    pub(crate) server: Option<String>,
    /// Whether the command line names `server` for a subcommand that starts a job.
    pub(crate) is_for_job: bool,
    /// Whether the command line has a path below `/zk`.
    pub(crate) names_cell: bool,
    /// The value of `--config`.
    pub(crate) config: Option<PathBuf>,
    /// The cells without credentials, for the case that there is no `server`.
    pub(crate) cells: CellsBuilder,
    /// Variables whose inherited values would otherwise apply: those of `zk` itself, and all if `cells` cannot be built.
    pub(crate) overrides: Vec<(&'static str, String)>,
}

impl ChildCells {
    /// Makes these the cells of all children. Only the first call counts.
    pub(crate) fn install(self) {
        OF_THIS_RUN.get_or_init(|| self);
    }

    /// Returns the variables to set, and with `None`, those to remove.
    fn variables(&self) -> Vec<(String, Option<OsString>)> {
        let mut variables = Vec::new();
        let mut set = |name: &str, value: Option<OsString>| variables.push((name.into(), value));
        if let Some(server) = &self.server {
            set(SERVER_VARIABLE, Some(server.into()));
            let is_inherited = std::env::var_os(SERVER_VARIABLE).is_some_and(|it| it == **server);
            if !is_inherited {
                set(PARENT_SERVER_VARIABLE, self.is_for_job.then(|| server.into()));
            }
            let paths = if self.names_cell || !has_configuration() {
                ZkPaths::OnServer
            } else {
                ZkPaths::Ambiguous
            };
            without_configuration(paths)
                .into_iter()
                .for_each(|(name, value)| set(name, Some(value)));
        } else {
            // A second read of a pipe would block.
            let named = || std::env::var_os(CONFIG_VARIABLE).filter(|it| !it.is_empty());
            let file = self.config.clone().or_else(|| named().map(PathBuf::from));
            let is_file = file.is_none_or(|it| it.is_file());
            let cells = is_file.then(|| self.cells.clone().build().ok()).flatten();
            match cells.and_then(|cells| cells.subprocess().ok()) {
                Some(child) => {
                    let inherited =
                        child.env.into_iter().filter(|(name, _)| name != SERVER_VARIABLE);
                    inherited.for_each(|(name, value)| set(&name, Some(value.into())));
                }
                // The child then fails on that file, too, instead of using other cells.
                None => self.config.iter().for_each(|it| set(CONFIG_VARIABLE, Some(it.into()))),
            }
            if self.config.is_some() {
                set(SERVER_VARIABLE, None);
                set(JSON_VARIABLE, None);
            }
        }
        for (name, value) in &self.overrides {
            set(name, Some(value.into()));
        }
        variables
    }
}

/// What paths below `/zk` mean to a child that gets `$ZK_SERVER`, unless it configures cells of its own.
#[derive(Clone, Copy)]
pub(crate) enum ZkPaths {
    /// They are on that server.
    OnServer,
    /// They may be meant for the cells that its parent had.
    Ambiguous,
}

/// Names a configuration that cannot exist, so that a library which ignores `$ZK_SERVER` fails instead of using other cells.
fn no_configuration(paths: ZkPaths) -> OsString {
    let cells = match paths {
        ZkPaths::OnServer => "cells",
        ZkPaths::Ambiguous => "your cells",
    };
    format!(
        "{NO_DIRECTORY}/(the parent zk gave only ZK_SERVER; set ZK_CLIENT_CONFIG to use {cells})"
    )
    .into()
}

/// Returns the variables that keep a child with `$ZK_SERVER` away from all configured cells.
pub(crate) fn without_configuration(paths: ZkPaths) -> [(&'static str, OsString); 2] {
    [(CONFIG_VARIABLE, no_configuration(paths)), (JSON_VARIABLE, OsString::new())]
}

/// Whether the environment configures cells, or did so before a parent has replaced them.
pub(crate) fn has_configuration() -> bool {
    let variable = |name| std::env::var_os(name).filter(|it| !it.is_empty());
    if variable(CONFIG_VARIABLE) == Some(no_configuration(ZkPaths::OnServer)) {
        return variable(JSON_VARIABLE).is_some();
    }
    variable(CONFIG_VARIABLE).is_some()
        || Cells::builder().has_file()
        || variable("ZK_GLOBAL_ADDRS").is_some()
}

/// Tells a check of nodes below `/zk` that such paths are on the servers of this run, if it has a single ensemble.
pub(crate) fn give_zk_paths(command: &mut Command) {
    if OF_THIS_RUN.get().is_some_and(|cells| cells.server.is_some()) {
        command.envs(without_configuration(ZkPaths::OnServer));
    }
}

/// Fails if a job would get the `server` of the command line, although its environment names another one.
///
/// The inherited servers may hold the job's data, and `server` only its lock.
pub(crate) fn check_inherited_server(server: &str) -> Result<(), &'static str> {
    let of_parent = std::env::var_os(PARENT_SERVER_VARIABLE);
    match std::env::var_os(SERVER_VARIABLE).filter(|it| Some(it) != of_parent.as_ref()) {
        Some(inherited) if !inherited.is_empty() && inherited != server => Err(
            "ZK_SERVER names other servers than the command line, and the COMMAND could mean either; give it its \
             own, as in: ZK_SERVER= zk … -- env ZK_SERVER=\"$ZK_SERVER\" COMMAND, or unset ZK_SERVER",
        ),
        _ => Ok(()),
    }
}

/// Gives `command` the cells of this run, and the limit on open files that `zk` has inherited.
pub(crate) fn give_cells(command: &mut Command) -> &mut Command {
    zkcells_os::process::restore_max_open_files(command);
    // The configuration is read only when the first child starts.
    static VARIABLES: OnceLock<Vec<(String, Option<OsString>)>> = OnceLock::new();
    let variables = || OF_THIS_RUN.get().map(ChildCells::variables).unwrap_or_default();
    for (name, value) in VARIABLES.get_or_init(variables) {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}
