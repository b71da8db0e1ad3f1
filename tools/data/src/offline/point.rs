//! The point up to which a data directory is read, as `--at` names it.

use std::str::FromStr;
use std::time::SystemTime;

use jiff::tz::TimeZone;
use zkcells::Stat;

use super::Transaction;

/// A point in the history of an ensemble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// After the transaction with this id.
    Zxid(i64),
    /// After the transactions up to this time, by the leader's clock.
    Time(SystemTime),
}

impl Point {
    pub(super) fn is_before(self, transaction: &Transaction) -> bool {
        match self {
            Point::Zxid(zxid) => zxid < transaction.zxid,
            Point::Time(time) => {
                time < Stat { mtime: transaction.time, ..Stat::default() }.modified()
            }
        }
    }
}

/// Reads a zxid, a time, or how long ago it was.
impl FromStr for Point {
    type Err = String;

    fn from_str(text: &str) -> Result<Point, String> {
        if let Some(zxid) =
            zkcells_wire::parse_id(text).or(text.parse().ok()).filter(|zxid| *zxid >= 0)
        {
            return Ok(Point::Zxid(zxid));
        }
        let local = || text.parse::<jiff::civil::DateTime>()?.to_zoned_datetime(TimeZone::system());
        let time = text.parse().or_else(|_| local().map(|time| time.timestamp()));
        let time = time.or_else(|_| {
            let span = zkcells_text::parse_duration(text.trim_end_matches(" ago"))?;
            jiff::Timestamp::now().checked_sub(span).map_err(|err| err.to_string())
        });
        let time =
            time.and_then(|time| time.try_into().map_err(|err: jiff::Error| err.to_string()));
        time.map(Point::Time).map_err(|why| {
            format!(
                "expected a zxid such as 0x10000002a, or a time such as 10m, '2026-03-01 14:30:00' or \
                 2026-03-01T13:30:00Z ({why})"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_point_is_a_zxid_or_a_time() {
        assert_eq!(Point::from_str("0x2a"), Ok(Point::Zxid(42)));
        assert_eq!(Point::from_str("42"), Ok(Point::Zxid(42)));
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(60_500);
        assert_eq!(Point::from_str("1970-01-01T01:01:00.5+01:00"), Ok(Point::Time(time)));
        assert!(matches!(Point::from_str("2026-03-01 14:30:00.123"), Ok(Point::Time(_))));
        assert!(
            matches!(Point::from_str("10m"), Ok(Point::Time(time)) if time.elapsed().unwrap().as_secs() >= 600)
        );
        assert!(Point::from_str("-1").is_err() && Point::from_str("yesterday").is_err());
    }
}
