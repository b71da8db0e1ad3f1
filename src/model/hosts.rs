//! The servers of one ensemble, as a connect string: `h1:2181,h2:2181/chroot`.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use super::error::{Error, Result};
use super::error_kind::ErrorKind;
use super::path::ZkPath;

/// A ZooKeeper connect string: the servers of one ensemble, and a chroot.
///
/// Hosts are separated by commas, and empty entries are skipped, as in Java.
/// The default port is 2181. IPv6 addresses are written in brackets.
/// The chroot comes once, after the last host; `/` means none. The text may begin with `zk://`.
///
/// The notations of HBase (`h1,h2:2181:/hbase`, `hbase+zk://h1/hbase`), Pulsar (`zk:h1:2181/pulsar`) and
/// BookKeeper (`zk+hierarchical://h1;h2/ledgers`) are accepted, too. Their path is the chroot.
///
/// `dns-srv://NAME/chroot` takes the servers from the SRV records of `NAME`, as in ZooKeeper 3.10. It needs the
/// feature `dns-srv`. `dns-srv://NAME,dns=IP:PORT/chroot` also names the DNS server to query.
///
/// SRV records are looked up for each connection attempt, for at most 4 s; a working connection stays on its server. A
/// failed or empty lookup keeps the last servers. Priorities and weights are ignored, as in Java. The Java client does
/// not support `,dns=`.
///
/// ```
/// use zkcells::Hosts;
/// let hosts: Hosts = "zk1,zk2:2182,[::1]:2183/app".parse()?;
/// assert_eq!(hosts.to_string(), "zk1:2181,zk2:2182,[::1]:2183/app");
/// assert_eq!(hosts.chroot().as_str(), "/app");
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Hosts {
    hosts: Vec<String>,
    chroot: ZkPath,
}

impl Hosts {
    /// ZooKeeper's default port.
    pub const PORT: u16 = 2181;

    /// The cell name of an ensemble that is known only by its address.
    #[doc(hidden)] // Shared with `zk`, whose node addresses must follow the same rules.
    pub const UNNAMED_CELL: &str = "server";

    /// Returns the address `text` for a message, with `***` in place of `user:password`.
    #[doc(hidden)] // Shared with `zk`, whose node addresses must follow the same rules.
    pub fn without_credentials(text: &str) -> String {
        text.rsplit_once('@').map_or_else(|| text.into(), |(_, rest)| format!("***@{rest}"))
    }

    /// The start of a connect string whose servers are listed by SRV records.
    #[doc(hidden)] // `zk` finds and prints such addresses in its arguments, by the same rules.
    pub const SRV_SCHEME: &str = "dns-srv://";

    /// Parses a connect string. The error is the reason, and contains no password.
    pub(crate) fn parse(text: &str) -> Result<Hosts, String> {
        Hosts::parse_parts(text).map_err(|why| safe_reason(text, why))
    }

    /// Returns `text` without `zk://`, `hbase+zk://` or BookKeeper's `zk+LAYOUT://`; `None` if it has none of them.
    #[doc(hidden)] // Shared with `zk`, whose node addresses must follow the same rules.
    pub fn after_scheme(text: &str) -> Option<&str> {
        let (scheme, rest) = text.split_once("://")?;
        let layout = scheme.strip_prefix("zk+");
        let is_bookkeeper = layout.is_some_and(|it| it.bytes().all(|c| c.is_ascii_alphabetic()));
        (is_bookkeeper || matches!(scheme, "zk" | "hbase+zk")).then_some(rest)
    }

    fn parse_parts(text: &str) -> Result<Hosts, String> {
        let srv = text.strip_prefix(Self::SRV_SCHEME);
        let text = srv.or(Self::after_scheme(text)).or(after_pulsar_prefix(text)).unwrap_or(text);
        check_no_scheme(text)?;
        let (list, chroot) = text.split_at(text.find('/').unwrap_or(text.len()));
        let hosts = match srv {
            Some(_) => vec![SrvName::parse(list)?.to_string()],
            None => {
                let cluster_key = split_hbase_port(list).filter(|_| !chroot.is_empty());
                let (list, port) = cluster_key.unwrap_or((list, Self::PORT));
                hosts_and_ports(&list.replace(';', ","), Some(port))?
            }
        };
        let chroot = if chroot.is_empty() { ZkPath::root() } else { chroot_path(chroot)? };
        Ok(Hosts { hosts, chroot })
    }

    /// Each server as `host:port`; never empty. For SRV records, the only entry is the `dns-srv://` address.
    pub fn hosts(&self) -> &[String] {
        &self.hosts
    }

    /// The name whose SRV records list the servers, if this is a `dns-srv://` address.
    pub(crate) fn srv_name(&self) -> Option<SrvName> {
        SrvName::parse(self.hosts.first()?.strip_prefix(Self::SRV_SCHEME)?).ok()
    }

    /// Returns the same servers without the chroot.
    #[must_use]
    pub fn without_chroot(&self) -> Hosts {
        Hosts { hosts: self.hosts.clone(), chroot: ZkPath::root() }
    }

    pub(crate) fn with_chroot(&self, chroot: &ZkPath) -> Hosts {
        Hosts { hosts: self.hosts.clone(), chroot: chroot.clone() }
    }

    /// Whether both have the same servers, in any order.
    pub(crate) fn has_servers_of(&self, other: &Hosts) -> bool {
        let servers = |hosts: &Hosts| hosts.hosts.iter().cloned().collect::<BTreeSet<_>>();
        servers(self) == servers(other)
    }

    /// Returns the full path under which the servers store `path`, which is relative to the chroot.
    ///
    /// ```
    /// let hosts: zkcells::Hosts = "zk1:2181/app".parse()?;
    /// assert_eq!(hosts.on_servers(&"/motd".parse()?), "/app/motd");
    /// assert_eq!(hosts.without_chroot().to_string(), "zk1:2181");
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    pub fn on_servers(&self, path: &ZkPath) -> ZkPath {
        path.components().fold(self.chroot.clone(), |below, name| below.child(name))
    }

    /// The node that is the root for clients; `/` if the text had no chroot.
    pub fn chroot(&self) -> &ZkPath {
        &self.chroot
    }
}

impl FromStr for Hosts {
    type Err = Error;

    /// # Errors
    ///
    /// `Config` with the text and the part that is not valid.
    fn from_str(text: &str) -> Result<Self> {
        Hosts::parse(text).map_err(|why| {
            let shown: String = Hosts::without_credentials(text).escape_debug().take(200).collect();
            Error::new("address", format!("\"{shown}\""), ErrorKind::Config)
                .with_detail(format!("{why}; expected host:port,host:port/chroot"))
        })
    }
}

/// A name with SRV records, and the DNS server to query.
#[derive(Clone, Debug)]
pub(crate) struct SrvName {
    pub(crate) name: String,
    /// `None` for the servers in `/etc/resolv.conf`.
    pub(crate) dns_server: Option<SocketAddr>,
}

impl SrvName {
    /// Returns the domain whose hosts the records may name: the name without its labels for service and protocol, or
    /// else without its first label, unless that leaves a top-level domain.
    pub(crate) fn domain(&self) -> &str {
        let name = self.name.trim_end_matches('.');
        let mut domain = name;
        while let Some((_, rest)) = domain.split_once('.').filter(|_| domain.starts_with('_')) {
            domain = rest;
        }
        let parent = name.split_once('.').map(|(_, parent)| parent);
        parent.filter(|parent| domain == name && parent.contains('.')).unwrap_or(domain)
    }

    /// Whether the host of `target`, which is `host:port`, is in the [domain](Self::domain).
    pub(crate) fn covers(&self, target: &str) -> bool {
        let host = target.rsplit_once(':').map_or(target, |(host, _)| host);
        format!(".{host}").to_lowercase().ends_with(&format!(".{}", self.domain()).to_lowercase())
    }

    /// Parses `NAME` or `NAME,dns=IP:PORT`.
    fn parse(text: &str) -> Result<SrvName, String> {
        if !cfg!(feature = "dns-srv") {
            return Err(
                "this build has no dns-srv://; enable the feature `dns-srv` of zkcells".into()
            );
        }
        let (name, server) =
            text.split_once(",dns=").map_or((text, None), |(name, server)| (name, Some(server)));
        let is_label = |label: &str| {
            let is_plain = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_');
            (1..64).contains(&label.len()) && label.bytes().all(is_plain)
        };
        if name.len() > 253 || !name.strip_suffix('.').unwrap_or(name).split('.').all(is_label) {
            return Err(format!("dns-srv:// takes one DNS name without a port, not {name:?}"));
        }
        let parse_server = |text: &str| {
            let with_default_port = |_| text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53));
            let parsed = text.parse().or_else(with_default_port);
            parsed
                .map_err(|_| format!("dns= takes the IP or IP:PORT of a DNS server, not {text:?}"))
        };
        Ok(SrvName { name: name.into(), dns_server: server.map(parse_server).transpose()? })
    }
}

impl fmt::Display for SrvName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", Hosts::SRV_SCHEME, self.name)?;
        self.dns_server.map_or(Ok(()), |server| write!(f, ",dns={server}"))
    }
}

/// Returns `why` the address `text` is bad, or another reason if `why` may quote a password.
pub(crate) fn safe_reason(text: &str, why: String) -> String {
    if text.contains('@') { "credentials (see \"auth\") are not allowed".into() } else { why }
}

/// Fails if the hosts in `text`, whose known scheme has been removed, still have a scheme.
fn check_no_scheme(text: &str) -> Result<(), String> {
    match text.split_once("://") {
        None => Ok(()),
        Some((before, _)) if before.contains('/') => Ok(()),
        Some((before, _)) if before.contains([',', ';']) => {
            Err("a scheme is allowed only before the first host".into())
        }
        Some((scheme, _)) => Err(format!("unknown scheme {scheme:?} (remove it, or write zk://)")),
    }
}

/// Returns `text` without Pulsar's `zk:`. In `zk:2181`, that is the name of a host.
fn after_pulsar_prefix(text: &str) -> Option<&str> {
    let rest = text.strip_prefix("metadata-store:").unwrap_or(text).strip_prefix("zk:")?;
    let word = rest.split([':', ',', ';', '/']).next()?;
    let is_host = word.contains('.') || word.starts_with(|c: char| !c.is_ascii_digit());
    is_host.then_some(rest)
}

/// Splits `h1,h2:2222:`, the start of a cluster key of HBase. Its port applies to all hosts without their own.
fn split_hbase_port(list: &str) -> Option<(&str, u16)> {
    let (hosts, port) = list.strip_suffix(':')?.rsplit_once(':')?;
    Some((hosts, parse_port(port).ok()?))
}

fn chroot_path(chroot: &str) -> Result<ZkPath, String> {
    // ZooKeeper's own client takes everything after the first slash as one path, commas included:
    // there, `a/x,b/x` means the node `/x,b/x` of `a` alone.
    if chroot.contains(',') {
        return Err(format!(
            "the chroot {chroot:?} has a comma: write it once, after the last host"
        ));
    }
    ZkPath::new(chroot).map_err(|err| {
        format!("the chroot {chroot:?} is not a path: {}", err.detail().unwrap_or_default())
    })
}

/// Adds missing ports. Ignores empty parts and spaces around the parts, as ZooKeeper does.
pub(crate) fn hosts_and_ports(text: &str, default: Option<u16>) -> Result<Vec<String>, String> {
    let parts: Vec<&str> = text.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
    if parts.is_empty() {
        return Err("a host is missing".into());
    }
    parts.into_iter().map(|part| host_and_port(part, default)).collect()
}

fn host_and_port(part: &str, default: Option<u16>) -> Result<String, String> {
    if part.contains(char::is_whitespace) {
        return Err(format!("{part:?} has a space (separate hosts with commas)"));
    }
    let (host, port) = match part.strip_prefix('[') {
        Some(rest) => {
            let Some((v6, port)) = rest.split_once(']') else {
                return Err(format!("{part:?} has no closing bracket"));
            };
            if v6.contains('%') {
                return Err(format!("{v6:?} has a zone, which is not supported (use a host name)"));
            }
            if v6.parse::<Ipv6Addr>().is_err() {
                return Err(format!("{v6:?} is not an IPv6 address"));
            }
            (format!("[{v6}]"), port)
        }
        None if part.matches(':').count() == 2 && !part.contains("::") => {
            return Err(format!("{part:?} has two ports (name only the client port)"));
        }
        None if part.matches(':').count() > 1 => {
            return Err(format!("{part:?} has more than one colon (write IPv6 as [::1]:2181)"));
        }
        None => {
            let (host, port) = part.split_at(part.find(':').unwrap_or(part.len()));
            let plain = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
            if host.is_empty() || !host.chars().all(plain) {
                return Err(format!("{host:?} is not a host name"));
            }
            (host.to_string(), port)
        }
    };
    let port = match (port.strip_prefix(':'), default) {
        (Some(digits), _) => parse_port(digits)?,
        (None, _) if !port.is_empty() => return Err(format!("{port:?} is not a port")),
        (None, Some(default)) => default,
        (None, None) => return Err(format!("{part:?} has no port")),
    };
    Ok(format!("{host}:{port}"))
}

fn parse_port(digits: &str) -> Result<u16, String> {
    let plain = !digits.is_empty() && digits.bytes().all(|c| c.is_ascii_digit());
    match digits.parse() {
        Ok(port) if plain && port != 0 => Ok(port),
        _ => Err(format!("{digits:?} is not a port from 1 to 65535")),
    }
}

impl fmt::Display for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.hosts.join(","))?;
        if self.chroot.is_root() { Ok(()) } else { write!(f, "{}", self.chroot) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn srv_records_cover_only_the_domain_of_their_name() {
        for (name, target, is_covered) in [
            ("_zk._tcp.example.com.", "ZK1.Example.com:1", true),
            ("_zk._tcp.zk.example.com", "web.example.com:1", false),
            ("_zk._tcp.example.com", "badexample.com:1", false),
            ("zk.example.com", "zk1.example.com:1", true),
            ("example.com", "other.com:1", false),
            ("zk", "zk-0.zk.prod.svc:1", false),
        ] {
            let srv = SrvName { name: name.into(), dns_server: None };
            assert_eq!(srv.covers(target), is_covered, "{name}: {target}");
        }
    }

    #[test]
    fn a_bad_connect_string_reports_the_reason() {
        let err = "a:1,b:0".parse::<Hosts>().unwrap_err();
        assert_eq!(
            err.to_string(),
            "address \"a:1,b:0\": bad configuration: \"0\" is not a port from 1 to 65535; \
             expected host:port,host:port/chroot"
        );
    }

    #[test]
    fn an_unknown_or_misplaced_scheme_is_reported() {
        for (given, why) in [
            ("zookeeper://h1:2181", "unknown scheme \"zookeeper\" (remove it, or write zk://)"),
            ("zookeeper://h1:2181?backup=h2:2181,h3:2181", "unknown scheme \"zookeeper\""),
            ("ZK://h1/app", "unknown scheme \"ZK\""),
            ("jdbc:hive2://h1,h2/db", "unknown scheme \"jdbc:hive2\""),
            ("zk://h1,zk://h2", "a scheme is allowed only before the first host"),
            ("zookeeper://app:hunter2@h1", "credentials"),
            ("h1/a://b", "the chroot"),
        ] {
            let reason = Hosts::parse(given).unwrap_err();
            assert!(reason.starts_with(why), "{given}: {reason}");
        }
    }

    #[cfg(feature = "dns-srv")]
    #[test]
    fn an_srv_address_has_one_name_and_perhaps_a_dns_server() {
        for (given, shown) in [
            ("dns-srv://_zk._tcp.example./", "dns-srv://_zk._tcp.example."),
            ("dns-srv://zk/app", "dns-srv://zk/app"),
            ("dns-srv://zk,dns=::1/app", "dns-srv://zk,dns=[::1]:53/app"),
        ] {
            let hosts: Hosts = given.parse().unwrap();
            assert_eq!(hosts.to_string(), shown);
            assert!(hosts.srv_name().is_some() && shown.parse::<Hosts>().unwrap() == hosts);
        }
        for bad in ["", "zk:2181", "a,b", "a..b", "zk,dns=name", "app:hunter2@zk"] {
            let err = format!("dns-srv://{bad}").parse::<Hosts>().unwrap_err();
            assert!(!err.to_string().contains("hunter2"), "{err}");
        }
    }

    #[test]
    fn a_slash_alone_means_no_chroot() {
        let hosts: Hosts = "a:1,b:1/".parse().unwrap();
        assert_eq!(hosts, "a:1,b:1".parse().unwrap());
    }

    #[test]
    fn a_chroot_after_each_host_is_refused() {
        let err = "a:1/x,b:1/x".parse::<Hosts>().unwrap_err();
        assert_eq!(
            err.to_string(),
            "address \"a:1/x,b:1/x\": bad configuration: the chroot \"/x,b:1/x\" has a comma: \
             write it once, after the last host; expected host:port,host:port/chroot"
        );
    }

    #[test]
    fn a_chroot_follows_the_last_host() {
        let hosts: Hosts = "a,b:1/app/x".parse().unwrap();
        assert_eq!((hosts.hosts().len(), hosts.chroot().as_str()), (2, "/app/x"));
        assert_eq!(hosts.to_string(), "a:2181,b:1/app/x");
    }
}
