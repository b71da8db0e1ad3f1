//! `Service` and `ServiceEntry`: the hosts, addresses and ports of a service name, and their JSON encoding.
//!
//! The parser accepts Vitess's `zkns` format, Vitess tablets and Curator service instances. The writer
//! produces `zkns`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::{Map, Value, json};

/// The length limits of a DNS name and of one label.
const MAX_NAME_LEN: usize = 253;
pub(super) const MAX_LABEL_LEN: usize = 63;

/// The longest text in a TXT record.
const MAX_TXT_LEN: usize = 255;

/// The name of the port that is used for all names without a port of their own.
const FALLBACK_PORT: &str = "";

/// The entries of one service name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "ZknsAddrs")]
pub struct Service {
    /// Its entries. Their order has no meaning.
    pub entries: Vec<ServiceEntry>,
}

/// One host or address of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "ZknsAddr")]
pub struct ServiceEntry {
    /// The name of the host, without a trailing dot. Empty if there are only addresses.
    pub host: String,
    /// The IPv4 address of the host.
    pub ipv4: Option<Ipv4Addr>,
    /// The IPv6 address of the host.
    pub ipv6: Option<Ipv6Addr>,
    /// The ports by name, such as `_http`. A port with an empty name is the fallback for every name.
    pub ports: BTreeMap<String, u16>,
    /// Clients use entries with the lowest priority first.
    pub priority: u16,
    /// How often clients use this entry, compared to others of the same priority. Constructors and the parser
    /// default to 1; `ServiceEntry::default()` has 0.
    pub weight: u16,
    /// The TTL in seconds. `None` uses the zone's default.
    pub ttl: Option<u32>,
    /// Strings for TXT records.
    pub txt: Vec<String>,
}

impl<const N: usize> From<[ServiceEntry; N]> for Service {
    fn from(entries: [ServiceEntry; N]) -> Self {
        Service { entries: entries.into() }
    }
}

impl From<Vec<ServiceEntry>> for Service {
    fn from(entries: Vec<ServiceEntry>) -> Self {
        Service { entries }
    }
}

impl ServiceEntry {
    /// An entry with the name of a host.
    pub fn host(name: impl Into<String>) -> ServiceEntry {
        ServiceEntry { host: name.into(), weight: 1, ..ServiceEntry::default() }
    }

    /// An entry with an address.
    pub fn address(ip: IpAddr) -> ServiceEntry {
        let (ipv4, ipv6) = match ip {
            IpAddr::V4(ip) => (Some(ip), None),
            IpAddr::V6(ip) => (None, Some(ip)),
        };
        ServiceEntry { ipv4, ipv6, weight: 1, ..ServiceEntry::default() }
    }

    /// Adds a port, by a name such as `_http`.
    #[must_use]
    pub fn with_port(mut self, name: impl Into<String>, port: u16) -> Self {
        self.ports.insert(name.into(), port);
        self
    }

    /// The port called `name`.
    pub fn port(&self, name: &str) -> Option<u16> {
        self.ports.get(name).or_else(|| self.ports.get(FALLBACK_PORT)).copied()
    }
}

impl Service {
    /// Parses the data of a node: Vitess's `zkns` format, a Curator service instance, or a Vitess tablet.
    /// Returns the valid entries, and the reason for each invalid entry.
    ///
    /// ```
    /// use zkcells::naming::Service;
    /// let text = br#"{"Entries": [{"ipv4": "10.0.0.1"}, {"ipv4": "10.0.0.1.2"}]}"#;
    /// let (service, bad) = Service::parse(text);
    /// assert_eq!(service.entries.len(), 1);
    /// assert_eq!(bad, [r#"entry 2: ipv4: "10.0.0.1.2" is not an IP address"#]);
    /// ```
    pub fn parse(data: &[u8]) -> (Service, Vec<String>) {
        let mut service = Service::default();
        let mut bad = Vec::new();
        if data.is_empty() {
            return (service, bad);
        }
        let value = match zkcells_text::decode(data)
            .map_err(String::from)
            .and_then(|text| zkcells_text::json::parse(&text))
        {
            Ok(Value::Object(object)) => object,
            Ok(_) => return (service, vec!["expected a JSON object".into()]),
            Err(err) => return (service, vec![format!("expected JSON: {err}")]),
        };
        let found = parse_entries(&value);
        let count = found.len();
        for (index, entry) in found.into_iter().enumerate() {
            match entry {
                Ok(entry) => service.entries.extend(entry),
                Err(why) if count == 1 => bad.push(why),
                Err(why) => bad.push(format!("entry {}: {why}", index + 1)),
            }
        }
        (service, bad)
    }

    /// Encodes the entries as node data in Vitess's `zkns` format.
    pub fn to_json(&self) -> String {
        let entries = self.entries.iter().map(|entry| {
            let mut object = json!({
                "host": entry.host,
                "named_port_map": entry.ports,
                "ipv4": entry.ipv4.map(|ip| ip.to_string()).unwrap_or_default(),
            });
            for (key, value, is_default) in [
                ("ipv6", json!(entry.ipv6), entry.ipv6.is_none()),
                ("priority", json!(entry.priority), entry.priority == 0),
                ("weight", json!(entry.weight), entry.weight == 1),
                ("ttl", json!(entry.ttl), entry.ttl.is_none()),
                ("txt", json!(entry.txt), entry.txt.is_empty()),
            ] {
                if !is_default {
                    object[key] = value;
                }
            }
            object
        });
        format!("{:#}\n", json!({ "entries": entries.collect::<Vec<_>>() }))
    }
}

/// Detects the format of `object`, and parses each entry. An instance that is out of service is `None`.
fn parse_entries(object: &Map<String, Value>) -> Vec<Result<Option<ServiceEntry>, String>> {
    match field(object, "entries") {
        Some(Value::Array(entries)) => {
            entries.iter().map(|one| parse_zkns_entry(one).map(Some)).collect()
        }
        Some(Value::Null) => Vec::new(),
        Some(_) => vec![Err("entries: expected a list".into())],
        None if field(object, "portmap").or(field(object, "port_map")).is_some() => {
            vec![parse_tablet(object).map(Some)]
        }
        None if is_curator_instance(object) => vec![parse_curator_instance(object)],
        None => vec![Err("expected the key entries".into())],
    }
}

/// The value of a key. Vitess's Go and Python code capitalize keys differently.
fn field<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    object.get(name).or_else(|| {
        object.iter().find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
    })
}

fn text<'a>(object: &'a Map<String, Value>, name: &str) -> Result<&'a str, String> {
    match field(object, name) {
        None | Some(Value::Null) => Ok(""),
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(format!("{name}: expected a string")),
    }
}

/// A whole number up to `max`; `None` if it is missing.
fn number(object: &Map<String, Value>, name: &str, max: u64) -> Result<Option<u64>, String> {
    match field(object, name) {
        None | Some(Value::Null) => Ok(None),
        Some(value) => match value.as_u64().filter(|number| *number <= max) {
            Some(number) => Ok(Some(number)),
            None => Err(format!("{name}: expected a number from 0 to {max}")),
        },
    }
}

fn u16_field(object: &Map<String, Value>, name: &str) -> Result<Option<u16>, String> {
    Ok(number(object, name, u16::MAX.into())?.and_then(|number| u16::try_from(number).ok()))
}

fn ip<T: std::str::FromStr>(object: &Map<String, Value>, name: &str) -> Result<Option<T>, String> {
    match text(object, name)? {
        "" => Ok(None),
        text => {
            text.parse().map(Some).map_err(|_| format!("{name}: {text:?} is not an IP address"))
        }
    }
}

/// Whether `label` can stand between two dots of a DNS name: 1 to 63 ASCII letters, digits, `-` or `_`.
///
/// ```
/// assert!(zkcells::internal::naming::is_label("web-7") && !zkcells::internal::naming::is_label("web.7"));
/// ```
pub fn is_label(label: &str) -> bool {
    (1..=MAX_LABEL_LEN).contains(&label.len()) && label.chars().all(is_label_char)
}

fn is_label_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || matches!(char, '-' | '_')
}

/// The name of a host without its trailing dot.
fn host(object: &Map<String, Value>, name: &str) -> Result<String, String> {
    let text = text(object, name)?;
    let host = text.strip_suffix('.').unwrap_or(text);
    if host.is_empty() || host.len() <= MAX_NAME_LEN && host.split('.').all(is_label) {
        Ok(host.to_string())
    } else {
        Err(format!("{name}: {text:?} is not a host name"))
    }
}

/// Ports by name. `prefix` is put before each name that is not empty.
fn ports(value: Option<&Value>, prefix: &str) -> Result<BTreeMap<String, u16>, String> {
    let map = match value {
        None | Some(Value::Null) => return Ok(BTreeMap::new()),
        Some(Value::Object(map)) => map,
        Some(_) => return Err("ports: expected an object".into()),
    };
    let port = |(name, port): (&String, &Value)| {
        let port = port.as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
        let port =
            port.ok_or_else(|| format!("port {name:?}: expected a number from 1 to 65535"))?;
        let name = if name.is_empty() { String::new() } else { format!("{prefix}{name}") };
        if name.is_empty() || name.starts_with('_') && is_label(&name) {
            Ok((name.to_ascii_lowercase(), port))
        } else {
            Err(format!("port {name:?}: expected a name such as _http"))
        }
    };
    map.iter().map(port).collect()
}

/// Parses one entry in the `zkns` format.
fn parse_zkns_entry(value: &Value) -> Result<ServiceEntry, String> {
    let object = value.as_object().ok_or("expected an object")?;
    let mut entry = ServiceEntry {
        host: host(object, "host")?,
        ipv4: ip(object, "ipv4")?,
        ipv6: ip(object, "ipv6")?,
        ports: ports(field(object, "named_port_map"), "")?,
        priority: u16_field(object, "priority")?.unwrap_or(0),
        weight: u16_field(object, "weight")?.unwrap_or(1),
        ttl: number(object, "ttl", i32::MAX as u64)?.and_then(|ttl| u32::try_from(ttl).ok()),
        txt: txt(field(object, "txt"))?,
    };
    if let Some(port) = u16_field(object, "port")?.filter(|port| *port > 0)
        && entry.ports.is_empty()
    {
        entry.ports.insert(FALLBACK_PORT.into(), port);
    }
    if entry.host.is_empty() && entry.ipv4.is_none() && entry.ipv6.is_none() && entry.txt.is_empty()
    {
        Err("expected host, ipv4, ipv6 or txt".into())
    } else {
        Ok(entry)
    }
}

fn txt(value: Option<&Value>) -> Result<Vec<String>, String> {
    let texts = match value {
        None | Some(Value::Null) => return Ok(Vec::new()),
        Some(Value::Array(texts)) => texts.iter().collect(),
        Some(text) => vec![text],
    };
    let text = |text: &Value| match text.as_str() {
        Some(text) if text.len() <= MAX_TXT_LEN && !text.chars().any(char::is_control) => {
            Ok(text.to_string())
        }
        _ => Err(format!(
            "txt: expected texts of up to {MAX_TXT_LEN} bytes without control characters"
        )),
    };
    texts.into_iter().map(text).collect()
}

/// Whether this is an instance of Curator's service discovery.
pub(super) fn is_curator_instance(object: &Map<String, Value>) -> bool {
    object.contains_key("serviceType") || object.contains_key("registrationTimeUTC")
}

/// Whether an instance of Curator's service discovery accepts requests. Spring Cloud has a status of its own.
fn is_in_service(object: &Map<String, Value>) -> bool {
    let status = field(object, "payload").and_then(|it| it.pointer("/metadata/instance_status"));
    let status = status.and_then(Value::as_str).unwrap_or_default();
    let is_up = status.is_empty() || status.eq_ignore_ascii_case("UP");
    is_up && field(object, "enabled") != Some(&Value::Bool(false))
}

/// Parses an instance of Curator's service discovery. Returns `None` if the instance is out of service.
fn parse_curator_instance(object: &Map<String, Value>) -> Result<Option<ServiceEntry>, String> {
    if !is_in_service(object) {
        return Ok(None);
    }
    let mut entry = match text(object, "address")?.parse() {
        Ok(ip) => ServiceEntry::address(ip),
        Err(_) => ServiceEntry::host(host(object, "address")?),
    };
    for (key, name) in [("port", FALLBACK_PORT), ("sslPort", "_https")] {
        if let Some(port) = u16_field(object, key)?.filter(|port| *port > 0) {
            entry.ports.insert(name.into(), port);
        }
    }
    if entry.host.is_empty() && entry.ipv4.is_none() && entry.ipv6.is_none() {
        return Err("address: it is missing".into());
    }
    Ok(Some(entry))
}

/// Parses a Vitess tablet record.
fn parse_tablet(object: &Map<String, Value>) -> Result<ServiceEntry, String> {
    let entry = ServiceEntry {
        host: host(object, "hostname")?,
        ipv4: ip(object, "ipaddr")?.or(ip(object, "ip")?),
        ports: ports(field(object, "portmap").or(field(object, "port_map")), "_")?,
        weight: 1,
        ..ServiceEntry::default()
    };
    if entry.host.is_empty() && entry.ipv4.is_none() {
        Err("hostname: it is missing".into())
    } else {
        Ok(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> (Vec<ServiceEntry>, Vec<String>) {
        let (service, bad) = Service::parse(text.as_bytes());
        (service.entries, bad)
    }

    #[test]
    fn entries_of_vitess_are_read_in_any_case() {
        let text = r#"{"Entries":[{"host":"h.example.","port":0,"named_port_map":{"_HTTP":8080},"ipv4":""}]}"#;
        assert_eq!(
            parse(text),
            (vec![ServiceEntry::host("h.example").with_port("_http", 8080)], vec![])
        );
        assert_eq!(parse(r#"{"entries": null}"#), (vec![], vec![]));
        assert_eq!(parse(""), (vec![], vec![]));
        let old = parse(r#"{"entries":[{"host":"h","port":80}]}"#).0;
        assert_eq!(old[0].port("_any"), Some(80));
    }

    #[test]
    fn what_is_written_can_be_read() {
        let mut all = ServiceEntry::address("10.0.0.1".parse().unwrap()).with_port("_vt", 1);
        all.ipv6 = "::1".parse().ok();
        all.priority = 3;
        all.weight = 0;
        all.ttl = Some(0);
        all.txt = vec!["a \"b\"".into()];
        let service = Service::from([all, ServiceEntry::host("h")]);
        assert_eq!(Service::parse(service.to_json().as_bytes()), (service, vec![]));
    }

    #[test]
    fn instances_of_curator_and_tablets_of_vitess_are_entries() {
        let curator = r#"{"name":"api","id":"7a","address":"10.0.0.1","port":8080,"sslPort":null,"payload":null,
            "registrationTimeUTC":1,"serviceType":"DYNAMIC","uriSpec":null,"enabled":true}"#;
        let entry = ServiceEntry::address("10.0.0.1".parse().unwrap()).with_port("", 8080);
        assert_eq!(parse(curator), (vec![entry], vec![]));
        assert_eq!(parse(&curator.replace("true", "false")), (vec![], vec![]));
        let tablet = r#"{"Cell":"nyc","Uid":1,"Hostname":"db1","IPAddr":"10.0.0.2","Portmap":{"vt":1,"mysql":3306}}"#;
        let (found, bad) = parse(tablet);
        assert_eq!((found[0].port("_mysql"), bad), (Some(3306), vec![]));
        assert_eq!(parse(&tablet.replace("IPAddr", "ip")).0, found);
    }

    #[test]
    fn an_invalid_entry_does_not_hide_valid_entries() {
        for bad in [
            r#"{"host":"a\tb"}"#,
            r#"{"host":"a..b"}"#,
            r#"{"host":"h","named_port_map":{"_x":0}}"#,
            r#"{"host":"h","named_port_map":{"x":1}}"#,
            r#"{"host":"h","ttl":4294967296}"#,
            r#"{"host":"h","weight":-1}"#,
            r#"{"txt":"a\nb"}"#,
            r#"{"ipv4":7}"#,
            "{}",
            "7",
        ] {
            let (entries, why) = parse(&format!(r#"{{"entries":[{bad},{{"host":"h"}}]}}"#));
            assert_eq!((entries, why.len()), (vec![ServiceEntry::host("h")], 1), "{bad}: {why:?}");
            assert!(!why[0].contains(char::is_control), "{why:?}");
        }
    }
}
