//! The settings of a replicated cell: its ensembles, and which of them must confirm writes.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use super::address::Address;
use super::json::ConfigValue;
use crate::model::ZkPath;

/// How many subtrees may be excluded. Each event is compared with all of them.
const MAX_EXCLUDED: usize = 256;

/// How many replicas must confirm a write, in addition to the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Require {
    /// All replicas. If one ensemble is lost, no write is lost.
    #[default]
    All,
    /// At least this many. The others get the write in the background.
    AtLeast(usize),
}

/// Which ensembles serve reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Reads {
    /// The primary.
    #[default]
    Primary,
    /// All ensembles. If they still differ after a second read, the read fails with
    /// [`Diverged`](crate::ErrorKind::Diverged). It also fails if an ensemble does not reply.
    Compare,
}

/// The ensembles of a replicated cell, and its settings.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Replicas {
    /// The addresses of the ensembles, the primary first.
    pub ensembles: Vec<Address>,
    /// How many replicas must confirm a write.
    pub require: Require,
    /// The longest lease, and so the longest time for which a new primary grants nothing.
    pub max_lease: Duration,
    /// Which ensembles serve reads.
    pub reads: Reads,
    /// The subtrees that are not replicated, relative to the cell: `/locks` is `/zk/<cell>/locks`.
    pub excluded: Vec<ZkPath>,
}

const EXPECTED: &str = "expected the ensembles, the primary first: \
                        [\"a1:2181,a2:2181\", \"b1:2181,b2:2181\"]";

impl Replicas {
    pub(crate) const DEFAULT_MAX_LEASE: Duration = Duration::from_secs(30);
    pub(crate) const MAX_LEASES: RangeInclusive<Duration> =
        Duration::from_secs(1)..=Duration::from_secs(3600);

    /// Parses the list of ensembles. The error is the reason.
    pub(super) fn parse(items: Vec<ConfigValue>, directory: &Path) -> Result<Replicas, String> {
        let mut ensembles = Vec::with_capacity(items.len());
        for (index, item) in items.into_iter().enumerate() {
            let number = index + 1;
            let address = Address::read(item, directory);
            let address = address.map_err(|why| format!("ensemble {number}: {why}"))?;
            // Each `memory:` address is a separate ensemble, so it may be repeated.
            if !matches!(address, Address::Memory(_)) && ensembles.contains(&address) {
                return Err(format!("ensemble {number}: {address} is listed twice; {EXPECTED}"));
            }
            ensembles.push(address);
        }
        if ensembles.is_empty() {
            return Err(format!("the list is empty; {EXPECTED}"));
        }
        Ok(Replicas {
            ensembles,
            require: Require::All,
            max_lease: Replicas::DEFAULT_MAX_LEASE,
            reads: Reads::Primary,
            excluded: Vec::new(),
        })
    }

    /// Whether all ensembles are in memory.
    pub fn is_memory(&self) -> bool {
        self.ensembles.iter().all(|address| matches!(address, Address::Memory(_)))
    }
}

pub(super) fn parse_require(value: ConfigValue) -> Result<Require, String> {
    match &value {
        ConfigValue::Text(text) if text == "all" => return Ok(Require::All),
        ConfigValue::Number(number) => {
            if let Ok(count) = number.parse() {
                return Ok(Require::AtLeast(count));
            }
        }
        _ => {}
    }
    Err(format!(
        "require: found {}; expected \"all\" or a number of replicas, such as 1",
        value.describe()
    ))
}

pub(super) fn parse_max_lease(value: ConfigValue) -> Result<Duration, String> {
    if let ConfigValue::Text(text) = &value
        && let Ok(duration) = humantime::parse_duration(text)
        && Replicas::MAX_LEASES.contains(&duration)
    {
        return Ok(duration);
    }
    Err(format!("max_lease: found {}; expected a duration from \"1s\" to \"1h\"", value.describe()))
}

pub(super) fn parse_exclude(value: ConfigValue) -> Result<Vec<ZkPath>, String> {
    const EXPECTED: &str =
        "expected paths within the cell, such as [\"/locks\"] for /zk/<cell>/locks";
    let ConfigValue::Array(items) = value else {
        return Err(format!("exclude: found {}; {EXPECTED}", value.describe()));
    };
    if items.len() > MAX_EXCLUDED {
        return Err(format!(
            "exclude: found {} paths; expected at most {MAX_EXCLUDED}",
            items.len()
        ));
    }
    let parse = |item: ConfigValue| {
        let path = match &item {
            ConfigValue::Text(text) if !text.starts_with("/zk/") && !text.contains(['*', '?']) => {
                ZkPath::new(text).ok().filter(|path| !path.is_root())
            }
            _ => None,
        };
        path.ok_or_else(|| {
            format!("exclude: found {}; {EXPECTED}, without wildcards", item.describe())
        })
    };
    items.into_iter().map(parse).collect()
}

pub(super) fn parse_reads(value: ConfigValue) -> Result<Reads, String> {
    match &value {
        ConfigValue::Text(text) if text == "primary" || text == "first" => Ok(Reads::Primary),
        ConfigValue::Text(text) if text == "compare" => Ok(Reads::Compare),
        _ => Err(format!("reads: found {}; expected \"primary\" or \"compare\"", value.describe())),
    }
}

/// Prints the ensembles, the primary first: `a1:2181,a2:2181 | b1:2181`.
impl fmt::Display for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown: Vec<String> = self.ensembles.iter().map(ToString::to_string).collect();
        f.write_str(&shown.join(" | "))
    }
}
