//! Finds the local cell: from a setting, the environment, or the host name.

use crate::model::{CellName, Error, ErrorKind};

use super::environment::Environment;

pub(super) const LOCAL_CELL_VARIABLE: &str = "ZK_CLIENT_LOCAL_CELL";
const HOW_TO_SET: &str = "set the local cell (--local-cell, or ZK_CLIENT_LOCAL_CELL)";

/// The local cell, and where its name came from.
#[derive(Clone, Debug)]
pub(super) struct Local {
    pub(super) cell: Result<CellName, Error>,
    /// The source of the name for error messages, such as `from the host name nyc-db-1`.
    pub(super) origin: String,
}

impl Local {
    /// Finds the local cell. Errors are stored, because not every process needs it.
    pub(super) fn find(setting: Option<&str>, environment: &Environment) -> Local {
        let variable = environment.variable(LOCAL_CELL_VARIABLE);
        if let Some(name) = setting {
            return Local { cell: parse_from(name, "the setting"), origin: "as set".into() };
        }
        if let Some(name) = variable.filter(|name| !name.is_empty()) {
            let name = name.to_string_lossy();
            return Local {
                cell: parse_from(&name, LOCAL_CELL_VARIABLE),
                origin: format!("from {LOCAL_CELL_VARIABLE}"),
            };
        }
        match environment.host_name() {
            Ok(host) => {
                let host = host.to_string_lossy();
                Local { cell: cell_of_host(&host), origin: format!("from the host name {host}") }
            }
            Err(err) => {
                let why = format!("the host name cannot be read: {err}; {HOW_TO_SET}");
                Local { cell: Err(unknown(why)), origin: String::new() }
            }
        }
    }
}

fn unknown(why: impl Into<String>) -> Error {
    Error::new("cell", "local", ErrorKind::UnknownCell).with_detail(why)
}

fn parse_from(name: &str, source: &str) -> Result<CellName, Error> {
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

/// Returns the cell of a host name: the part before the first `-`, or the first two characters.
///
/// This is the rule of Vitess. Only the part before the first dot counts, in lower case.
fn cell_of_host(host: &str) -> Result<CellName, Error> {
    let lower = host.to_lowercase();
    let short = lower.split('.').next().unwrap_or_default();
    let guess: String = match short.split_once('-') {
        Some((site, _)) => site.to_string(),
        None => short.chars().take(2).collect(),
    };
    let why = match parse(&guess) {
        _ if guess.is_empty() || (guess.len() == short.len() && guess.len() < 2) => {
            "is too short to contain a cell".to_string()
        }
        Ok(cell) => return Ok(cell),
        Err(why) => format!("gives the cell {guess:?}, but {why}"),
    };
    Err(unknown(format!("the host name {host:?} {why}; {HOW_TO_SET}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_name_contains_the_cell() {
        for (host, cell) in [
            ("nyc-db-1.x.y", "nyc"),
            ("sjl1", "sj"),
            ("sj", "sj"),
            ("NYC-DB-1", "nyc"),
            ("SJL1.example.com", "sj"),
            ("a-1", "a"),
            ("localhost", "lo"),
        ] {
            assert_eq!(cell_of_host(host).unwrap().as_str(), cell, "{host}");
        }
    }

    #[test]
    fn a_host_name_without_a_cell_is_an_error() {
        let line = |host: &str| cell_of_host(host).unwrap_err().to_string();
        let how = "set the local cell (--local-cell, or ZK_CLIENT_LOCAL_CELL)";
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
                "cell local: unknown cell: the host name \"ünÿ\" gives the cell \"ün\", \
                 but a cell's name starts and ends with a-z or 0-9; {how}"
            )
        );
    }
}
