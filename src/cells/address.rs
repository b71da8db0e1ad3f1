//! The address of a cell: the servers of an ensemble, or an in-memory ensemble.

use std::fmt;
use std::path::PathBuf;

use super::json::ConfigValue;
use crate::model::{Hosts, hosts_and_ports, safe_reason};

/// The address of a cell.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Address {
    /// The servers of one ensemble, with an optional chroot.
    Zk(Hosts),
    /// An ensemble in this process: empty, or with the tree in this JSON file.
    Memory(Option<PathBuf>),
}

const EXPECTED: &str = "expected \"host:port,host:port\", optionally followed by /chroot, or \
                        \"memory:\" or \"memory:tree.json\"";

impl Address {
    /// Parses the address of one ensemble: a string, or a list of servers.
    ///
    /// The error is the reason.
    pub(super) fn read(value: ConfigValue) -> Result<Address, String> {
        match value {
            ConfigValue::Text(text) => Address::parse(&text),
            ConfigValue::Array(servers) => Address::parse(&join_servers(servers)?),
            other => Err(format!("found {}; {EXPECTED}", other.describe())),
        }
    }

    /// Parses an address from a string, as [`read`](Self::read) does.
    pub(super) fn parse(text: &str) -> Result<Address, String> {
        let text = text.trim();
        if let Some(file) = text.strip_prefix("memory:") {
            return Ok(Address::Memory((!file.is_empty()).then(|| file.into())));
        }
        if text.is_empty() {
            return Err(format!("the address is empty; {EXPECTED}"));
        }
        let hosts = Hosts::parse(text).map_err(|why| {
            format!("{why} in {:?}; {EXPECTED}", Hosts::without_credentials(text))
        })?;
        Ok(Address::Zk(hosts))
    }
}

/// Joins the servers of one ensemble to a connect string.
///
/// Entries that are whole ensembles are rejected, because a session cannot move between ensembles.
fn join_servers(servers: Vec<ConfigValue>) -> Result<String, String> {
    let expected = "expected the servers of one ensemble: [\"host:port\", \"host:port\"]";
    let mut found = Vec::with_capacity(servers.len());
    for (index, server) in servers.into_iter().enumerate() {
        let number = index + 1;
        let ConfigValue::Text(text) = server else {
            return Err(format!("server {number}: found {}; {expected}", server.describe()));
        };
        if text.contains(',') || text.trim().starts_with("memory:") {
            let text = Hosts::without_credentials(&text);
            return Err(format!(
                "server {number}: {text:?} is a whole ensemble, but a list has single servers; {expected}"
            ));
        }
        found.push(text);
    }
    if found.is_empty() {
        return Err(format!("the list is empty; {expected}"));
    }
    Ok(found.join(","))
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Zk(hosts) => hosts.fmt(f),
            Address::Memory(None) => f.write_str("memory:"),
            Address::Memory(Some(file)) => write!(f, "memory:{}", file.display()),
        }
    }
}

/// Checks the address of a read server: hosts with ports, without a chroot.
pub(super) fn parse_read_server(text: &str) -> Result<String, String> {
    let hosts = if text.contains("://") {
        Err("a scheme is not allowed".into())
    } else {
        hosts_and_ports(text.trim(), None)
    };
    hosts.map(|hosts| hosts.join(",")).map_err(|why| {
        let why = safe_reason(text, why);
        let text = Hosts::without_credentials(text);
        format!("{why} in {text:?}; expected \"host:port,host:port\"")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Address, String> {
        Address::parse(text)
    }

    #[test]
    fn good_addresses() {
        for (given, expected) in [
            ("db1", "db1:2181"),
            ("db1:2182", "db1:2182"),
            ("db1:2181,db2", "db1:2181,db2:2181"),
            (" db1:1 , db2:2 ", "db1:1,db2:2"),
            ("10.0.0.1:2181,[::1]:2182,[fe80::1]", "10.0.0.1:2181,[::1]:2182,[fe80::1]:2181"),
            ("db1/", "db1:2181"),
            ("a:1,", "a:1"),
            (",a:1, ,b:1,/app", "a:1,b:1/app"),
            ("my_host-1.example.com/app/x", "my_host-1.example.com:2181/app/x"),
        ] {
            assert_eq!(
                parse(given).map(|address| address.to_string()),
                Ok(expected.into()),
                "{given}"
            );
        }
        assert_eq!(parse("memory:"), Ok(Address::Memory(None)));
        let tree = Address::Memory(Some("/etc/zookeeper/trees/nyc.json".into()));
        assert_eq!(tree.to_string(), "memory:/etc/zookeeper/trees/nyc.json");
        assert_eq!(parse("memory:/etc/zookeeper/trees/nyc.json"), Ok(tree));
        assert_eq!(parse("memory:/x.json"), Ok(Address::Memory(Some("/x.json".into()))));
    }

    #[test]
    fn bad_addresses_report_the_reason() {
        for (given, why) in [
            ("", "the address is empty"),
            (",", "a host is missing in \",\""),
            (" , /app", "a host is missing in \", /app\""),
            ("a:", "\"\" is not a port from 1 to 65535 in \"a:\""),
            ("a:0", "\"0\" is not a port from 1 to 65535 in \"a:0\""),
            ("a:65536", "\"65536\" is not a port from 1 to 65535 in \"a:65536\""),
            ("a:+1", "\"+1\" is not a port from 1 to 65535 in \"a:+1\""),
            ("a:x", "\"x\" is not a port from 1 to 65535 in \"a:x\""),
            (":2181", "\"\" is not a host name in \":2181\""),
            ("a b:1", "\"a b:1\" has a space (separate hosts with commas) in \"a b:1\""),
            ("a:1:2", "\"a:1:2\" has two ports (name only the client port) in \"a:1:2\""),
            ("::1", "\"::1\" has more than one colon (write IPv6 as [::1]:2181) in \"::1\""),
            ("[::1", "\"[::1\" has no closing bracket in \"[::1\""),
            ("[x]:1", "\"x\" is not an IPv6 address in \"[x]:1\""),
            ("[::1]2181", "\"2181\" is not a port in \"[::1]2181\""),
            ("http://a:1", "unknown scheme \"http\" (remove it, or write zk://) in \"http://a:1\""),
        ] {
            assert_eq!(parse(given), Err(format!("{why}; {EXPECTED}")));
        }
        for (given, why) in [
            (
                "a:1/x,b:1/x",
                "the chroot \"/x,b:1/x\" has a comma: write it once, after the last host",
            ),
            ("a:1/x/", "the chroot \"/x/\" is not a path: it must not end with /"),
            ("a:1/x/../y", "the chroot \"/x/../y\" is not a path: .. is not a name in ZooKeeper"),
        ] {
            assert_eq!(parse(given), Err(format!("{why} in {given:?}; {EXPECTED}")));
        }
    }

    #[test]
    fn a_read_server_needs_a_port_and_has_no_chroot() {
        assert_eq!(parse_read_server("a:14850, b:2"), Ok("a:14850,b:2".into()));
        assert!(parse_read_server("zk://a:1").unwrap_err().starts_with("a scheme is not allowed"));
        let expected = "expected \"host:port,host:port\"";
        assert_eq!(parse_read_server("a"), Err(format!("\"a\" has no port in \"a\"; {expected}")));
        assert_eq!(
            parse_read_server("a:1/x"),
            Err(format!("\"1/x\" is not a port from 1 to 65535 in \"a:1/x\"; {expected}"))
        );
    }
}
