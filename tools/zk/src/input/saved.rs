//! The options `--offline`, `--at` and `--log-dir`, which read ZooKeeper's files or a backup instead of servers.

use std::path::{Path, PathBuf};

use jiff::tz::TimeZone;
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
    #[arg(long, global = true, value_name = "ZXID|TIME", value_parser = parse_point)]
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

fn parse_point(text: &str) -> Result<Point, String> {
    if let Some(zxid) = zkcells_wire::parse_id(text).or(text.parse().ok()).filter(|zxid| *zxid >= 0)
    {
        return Ok(Point::Zxid(zxid));
    }
    let local = || text.parse::<jiff::civil::DateTime>()?.to_zoned_datetime(TimeZone::system());
    let time = text.parse().or_else(|_| local().map(|time| time.timestamp()));
    let time = time.or_else(|_| {
        let span = zkcells_text::parse_duration(text.trim_end_matches(" ago"))?;
        jiff::Timestamp::now().checked_sub(span).map_err(|err| err.to_string())
    });
    let time = time.and_then(|time| time.try_into().map_err(|err: jiff::Error| err.to_string()));
    time.map(Point::Time).map_err(|why| {
        format!(
            "expected a zxid such as 0x10000002a, or a time such as 10m, '2026-03-01 14:30:00' or 2026-03-01T13:30:00Z ({why})"
        )
    })
}

/// Reads the tree `name`, and prints the damage that did not affect it.
pub(crate) fn open(name: &Path, options: &OfflineOptions) -> Result<OfflineConn, Error> {
    let conn = OfflineConn::open(name, options)?;
    conn.warnings().iter().for_each(print_error_as_typed);
    Ok(conn)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn a_point_is_a_zxid_or_a_time() {
        assert_eq!(parse_point("0x2a"), Ok(Point::Zxid(42)));
        assert_eq!(parse_point("42"), Ok(Point::Zxid(42)));
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(60_500);
        assert_eq!(parse_point("1970-01-01T01:01:00.5+01:00"), Ok(Point::Time(time)));
        assert!(matches!(parse_point("2026-03-01 14:30:00.123"), Ok(Point::Time(_))));
        assert!(
            matches!(parse_point("10m"), Ok(Point::Time(time)) if time.elapsed().unwrap().as_secs() >= 600)
        );
        assert!(parse_point("-1").is_err() && parse_point("yesterday").is_err());
    }
}
