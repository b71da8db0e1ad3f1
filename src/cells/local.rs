//! Finds the local cell: from a setting, the environment, or the host name.

use crate::model::{CellName, Error, ErrorKind, Result};

use super::environment::{Environment, LOCAL_CELL_VARIABLE};
use super::file::FileEntries;

/// Returns the advice for a local cell that is unknown or was guessed.
pub(super) fn how_to_set() -> String {
    format!("set the local cell with {LOCAL_CELL_VARIABLE}")
}

/// The local cell, and where its name came from.
#[derive(Clone, Debug)]
pub(super) struct Local {
    pub(super) cell: Result<CellName>,
    /// The source of the name for error messages, such as `from the host name nyc-db-1`.
    pub(super) origin: String,
    /// Whether the name comes from the host name.
    pub(super) is_guessed: bool,
}

impl Local {
    /// Finds the local cell. Errors are stored, because not every process needs it.
    pub(super) fn find(
        setting: Option<&str>,
        environment: &Environment,
        entries: &FileEntries,
    ) -> Local {
        let variable = environment.variable(LOCAL_CELL_VARIABLE);
        if let Some(name) = setting {
            return Local {
                cell: parse_from(name, "the setting"),
                origin: "as set".into(),
                is_guessed: false,
            };
        }
        if let Some(name) = variable.filter(|name| !name.is_empty()) {
            let name = name.to_string_lossy();
            return Local {
                cell: parse_from(&name, LOCAL_CELL_VARIABLE),
                origin: format!("from {LOCAL_CELL_VARIABLE}"),
                is_guessed: false,
            };
        }
        match environment.host_name() {
            Ok(host) => {
                let host = host.to_string_lossy();
                let has_key = |key: &str| entries.cells.contains_key(key);
                let cell =
                    cell_of_host(&host, |name| has_key(name) || has_key(&format!("{name}-global")));
                Local { cell, origin: format!("from the host name {host}"), is_guessed: true }
            }
            Err(err) => {
                let why = format!("the host name cannot be read: {err}; {}", how_to_set());
                Local { cell: Err(unknown(why)), origin: String::new(), is_guessed: true }
            }
        }
    }
}

fn unknown(why: impl Into<String>) -> Error {
    Error::new("cell", "local", ErrorKind::UnknownCell).with_detail(why)
}

fn parse_from(name: &str, source: &str) -> Result<CellName> {
    match parse(name) {
        Ok(cell) => Ok(cell),
        Err(why) => Err(unknown(format!("{source} is {name:?}, but {why}"))),
    }
}

/// Parses the name of a cell. `local` and `global` are rejected.
fn parse(name: &str) -> Result<CellName, String> {
    let cell =
        CellName::new(name).map_err(|err| err.detail().unwrap_or("it is invalid").to_string())?;
    if cell.is_local() || cell.is_global() {
        return Err(format!("{name} cannot be the local cell"));
    }
    Ok(cell)
}

/// Returns the cell of a host name. Only the part before the first dot counts, in lower case.
///
/// The result is the longest configured cell that the name starts with, in whole words and numbers. Without one,
/// the guess is the part before the first `-`, or else the leading letters, as in Vitess.
fn cell_of_host(host: &str, is_configured: impl Fn(&str) -> bool) -> Result<CellName> {
    let lower = host.to_lowercase();
    let short = lower.split('.').next().unwrap_or_default();
    for (start, rest) in (1..=short.len()).rev().filter_map(|end| short.split_at_checked(end)) {
        let splits = |class: fn(char) -> bool| start.ends_with(class) && rest.starts_with(class);
        if !splits(char::is_alphabetic)
            && !splits(char::is_numeric)
            && is_configured(start)
            && let Ok(cell) = parse(start)
        {
            return Ok(cell);
        }
    }
    let letters = short.split(|c: char| !c.is_alphabetic()).next().unwrap_or_default();
    let guess = match short.split_once('-') {
        Some((site, _)) => site,
        None if letters.is_empty() => short,
        None => letters,
    };
    let why = match parse(guess) {
        _ if guess.is_empty() || (guess.len() == short.len() && guess.len() < 2) => {
            "is too short to contain a cell".to_string()
        }
        Ok(cell) => return Ok(cell),
        Err(why) => format!("gives the cell {guess:?}, but {why}"),
    };
    Err(unknown(format!("the host name {host:?} {why}; {}", how_to_set())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_name_contains_the_cell() {
        for (host, cell) in [
            ("nyc-db-1.x.y", "nyc"),
            ("lwc01", "lwc"),
            ("sj", "sj"),
            ("NYC-DB-1", "nyc"),
            ("SJL1.example.com", "sjl"),
            ("a-1", "a"),
            ("dc1-db", "dc1"),
        ] {
            assert_eq!(cell_of_host(host, |_| false).unwrap().as_str(), cell, "{host}");
        }
    }

    #[test]
    fn the_longest_configured_cell_wins_unless_it_splits_a_word() {
        let is_configured =
            |name: &str| ["lw", "lwc", "fr", "us", "us-east", "dc1"].contains(&name);
        for (host, cell) in [
            ("lwc01", "lwc"),
            ("lwc01-db", "lwc"),
            ("us-east-db1", "us-east"),
            ("us-east", "us-east"),
            ("us-db1", "us"),
            ("frank", "frank"),
            ("fra1", "fra"),
            ("dc1db", "dc1"),
            ("dc10-db", "dc10"),
        ] {
            assert_eq!(cell_of_host(host, is_configured).unwrap().as_str(), cell, "{host}");
        }
    }

    #[test]
    fn a_host_name_without_a_cell_is_an_error() {
        let line = |host: &str| cell_of_host(host, |_| false).unwrap_err().to_string();
        let how = "set the local cell with ZK_CLIENT_LOCAL_CELL";
        for host in ["", "x", "-foo", ".nyc-1"] {
            assert_eq!(
                line(host),
                format!(
                    "cell local: unknown cell: the host name {host:?} is too short to contain a \
                     cell; {how}"
                )
            );
        }
        assert_eq!(
            line("local-1"),
            format!(
                "cell local: unknown cell: the host name \"local-1\" gives the cell \"local\", \
                 but local cannot be the local cell; {how}"
            )
        );
        assert_eq!(
            line("ünÿ"),
            format!(
                "cell local: unknown cell: the host name \"ünÿ\" gives the cell \"ünÿ\", \
                 but a cell's name starts and ends with a-z or 0-9; {how}"
            )
        );
    }
}
