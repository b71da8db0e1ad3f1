//! The options `--offline`, `--at` and `--log-dir`, which read ZooKeeper's files or a backup instead of servers.

use std::path::{Path, PathBuf};

use zkcells::Error;
use zkcells_data::offline::{self, OfflineConn, OfflineOptions, Point};
use zkcells_ops::ServerConfig;

use crate::term::output::print_error_as_typed;

/// The options for reading files.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Data directories")]
pub(crate) struct OfflineArgs {
    /// Read a server's data directory or zoo.cfg, a snapshot or a backup, in place of --server
    #[arg(long, global = true, value_name = "DIR|FILE", conflicts_with_all = ["server", "config"])]
    pub(crate) offline: Option<PathBuf>,

    /// Read a data directory as it was after this zxid, at this time, or this long ago, such as 10m
    #[arg(long, global = true, value_name = "ZXID|TIME")]
    at: Option<Point>,

    /// The server's dataLogDir, if the transaction logs are not in the data directory
    #[arg(long, global = true, value_name = "DIR")]
    log_dir: Option<PathBuf>,
}

impl OfflineArgs {
    pub(crate) fn options(&self) -> OfflineOptions {
        OfflineOptions { at: self.at, log_dir: self.log_dir.clone() }
    }

    /// Takes the directories from the `zoo.cfg` that `--offline` names, or that belongs to its directory.
    pub(crate) fn follow_server_config(&mut self) -> Result<Option<ServerConfig>, Error> {
        let Some(name) = &self.offline else { return Ok(None) };
        let config = if name.is_dir() {
            ServerConfig::of_directory(name)
        } else if !offline::is_snapshot(name)
            && !offline::is_backup(name)
            && ServerConfig::is_in(name)
        {
            let config = ServerConfig::read(name)?;
            self.offline = Some(config.data_dir.clone());
            Some(config)
        } else {
            None
        };
        self.log_dir = self.log_dir.take().or(config.as_ref().and_then(|it| it.log_dir.clone()));
        Ok(config)
    }
}

/// Reads the tree `name`, and prints the damage that did not affect it.
pub(crate) fn open(name: &Path, options: &OfflineOptions) -> Result<OfflineConn, Error> {
    let conn = OfflineConn::open(name, options)?;
    conn.warnings().iter().for_each(print_error_as_typed);
    Ok(conn)
}
