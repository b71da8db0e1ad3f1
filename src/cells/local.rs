//! Finds the local cell: from a setting, the environment, or the host name.

use crate::model::{CellName, Error, ErrorKind, Result};

use super::environment::Environment;
use super::file::FileEntries;

pub(super) const LOCAL_CELL_VARIABLE: &str = "ZK_CLIENT_LOCAL_CELL";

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
/// Vitess takes the leading letters. Until 2014, it took the part before the first `-`, or else two characters.
/// Sites have both, so the second guess applies if only that one is configured.
fn cell_of_host(host: &str, is_configured: impl Fn(&str) -> bool) -> Result<CellName> {
    let lower = host.to_lowercase();
    let short = lower.split('.').next().unwrap_or_default();
    let letters: String = short.chars().take_while(|c| c.is_alphabetic()).collect();
    let (first, second) = match short.split_once('-') {
        Some((site, _)) => (site.to_string(), letters),
        None => (letters, short.chars().take(2).collect()),
    };
    let is_second = first.is_empty() || (!is_configured(&first) && is_configured(&second));
    let guess = if is_second { second } else { first };
    let why = match parse(&guess) {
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
    fn a_configured_cell_decides_among_the_rules() {
        let is_configured = |name: &str| ["lw", "lwc", "sj"].contains(&name);
        for (host, cell) in
            [("lwc01", "lwc"), ("lwc01-db", "lwc"), ("sjl1", "sj"), ("sjl-1", "sjl")]
        {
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
