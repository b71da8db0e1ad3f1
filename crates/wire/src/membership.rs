//! The members of an ensemble, in the format of `/zookeeper/config` and of the `server.` lines of `zoo.cfg`.

use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

/// The node in which servers publish their members. Everyone may read it.
pub const CONFIG_NODE: &str = "/zookeeper/config";

/// The most members that are parsed. Real ensembles have far fewer, and each one costs a client connections.
const MAX_MEMBERS: usize = 255;

/// The members of an ensemble.
///
/// ```
/// use zkcells_wire::membership::Membership;
/// let text = "server.1=zk1:2888:3888:participant;0.0.0.0:2181\nversion=100000000";
/// let membership: Membership = text.parse()?;
/// assert_eq!(membership.version, 0x1_0000_0000);
/// assert_eq!(membership.members[0].client_address().as_deref(), Some("zk1:2181"));
/// # Ok::<(), String>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The members, sorted by id. A standalone server has none.
    pub members: Vec<Member>,
    /// The version that `reconfig` compares; 0 if reconfiguration is off. The node's own version is always -1.
    pub version: i64,
    /// Whether votes have weights or groups, so that a quorum is not a simple majority.
    pub has_groups: bool,
}

/// One `server.` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The number in the server's `myid` file.
    pub id: u64,
    /// The host at which other members reach it; the first, if it has several. IPv6 addresses have brackets.
    pub host: String,
    /// The port on which it leads.
    pub quorum_port: u16,
    /// The port for elections.
    pub election_port: u16,
    /// Whether it has no vote.
    pub is_observer: bool,
    /// The host for clients; `None` if the server listens on all its addresses.
    pub client_host: Option<String>,
    /// The port for clients; `None` if only the server's own `zoo.cfg` has it.
    pub client_port: Option<u16>,
    /// The host for clients with TLS; `None` if the server listens on all its addresses.
    pub tls_host: Option<String>,
    /// The port for clients with TLS. Only ZooKeeper 3.10 and later have it in the line.
    pub tls_port: Option<u16>,
}

impl Membership {
    /// Returns the member with this id.
    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the members that vote.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_observer)
    }

    /// Returns how many voters a quorum needs, if votes have no [groups](Self::has_groups).
    pub fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Returns where a client reaches `member`, if it was configured with `listed`, a list of `host:port`.
    ///
    /// The configuration seldom has ports for TLS, and often none at all. Then the member is expected at the port that
    /// all of `listed` have in common, unless it shares its host with another member.
    pub fn address_for(
        &self,
        member: &Member,
        listed: &[String],
        transport: Transport,
    ) -> Option<String> {
        if let (Transport::Tls, Some(port)) = (transport, member.tls_port) {
            let host = member.tls_host.as_ref().unwrap_or(&member.host);
            return (!is_wildcard(host)).then(|| format!("{host}:{port}"));
        }
        let host = self.host_of(member);
        if is_wildcard(host) {
            return None;
        }
        let ports: Vec<u16> =
            listed.iter().filter_map(|it| split_port(it).ok()).map(|it| it.1).collect();
        let is_listed = |other: &Member| other.client_port.is_some_and(|it| ports.contains(&it));
        // A `client_port` is normally not for TLS. A TLS client uses these ports only if it was configured with one.
        let has_usable_ports = transport == Transport::Plain || self.members.iter().any(is_listed);
        if has_usable_ports && member.client_port.is_some() && !self.has_private_port(member) {
            return member.client_address();
        }
        let port = ports.first().filter(|first| ports.iter().all(|port| port == *first))?;
        let sharing = self.members.iter().filter(|other| self.host_of(other) == host);
        (sharing.count() == 1).then(|| format!("{host}:{port}"))
    }

    /// Returns the host at which clients on other machines reach `member`.
    pub fn host_of<'a>(&self, member: &'a Member) -> &'a str {
        if self.has_private_port(member) { &member.host } else { member.host_for_clients() }
    }

    /// Whether the client port of `member` is on the loopback interface of its own machine, as with Strimzi.
    ///
    /// That shows when another member, on another host, has the same loopback address.
    fn has_private_port(&self, member: &Member) -> bool {
        let address = member.client_address().filter(|it| is_loopback(it));
        let has_same =
            |other: &Member| other.host != member.host && other.client_address() == address;
        address.is_some() && self.members.iter().any(has_same)
    }
}

/// Whether `address`, a `host:port`, is a loopback address or `localhost`. Names are not resolved.
pub fn is_loopback(address: &str) -> bool {
    ["127.", "localhost:", "[::1]", "[0:0:0:0:0:0:0:1]"].iter().any(|it| address.starts_with(it))
}

/// Whether a client encrypts its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// It does not.
    Plain,
    /// It uses TLS.
    Tls,
}

impl Member {
    /// Returns `host:port` for clients without TLS, if the line has a client port.
    pub fn client_address(&self) -> Option<String> {
        Some(format!("{}:{}", self.host_for_clients(), self.client_port?))
    }

    /// Whether its host is `0.0.0.0` or `[::]`, as servers often have it in their own line.
    pub fn has_wildcard_host(&self) -> bool {
        is_wildcard(&self.host)
    }

    /// Returns the host to which clients connect.
    pub fn host_for_clients(&self) -> &str {
        self.client_host.as_ref().unwrap_or(&self.host)
    }
}

impl FromStr for Membership {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut membership = Membership::default();
        for line in text.lines().map(str::trim) {
            if line.starts_with("server.") {
                let member: Member = line.parse()?;
                if membership.member(member.id).is_some() {
                    return Err(format!("it lists server {} twice", member.id));
                }
                if membership.members.len() == MAX_MEMBERS {
                    return Err(format!("it lists more than {MAX_MEMBERS} servers"));
                }
                membership.members.push(member);
            } else if let Some(version) = line.strip_prefix("version=") {
                membership.version =
                    i64::from_str_radix(version, 16).map_err(|_| "its version is not a number")?;
            } else if line.starts_with("group.") || line.starts_with("weight.") {
                membership.has_groups = true;
            }
        }
        membership.members.sort_by_key(|member| member.id);
        Ok(membership)
    }
}

impl FromStr for Member {
    type Err = String;

    /// Parses a line such as `server.4=zk4:2888:3888;2181`. The prefix `server.` is optional.
    fn from_str(line: &str) -> Result<Self, String> {
        let line = line.strip_prefix("server.").unwrap_or(line);
        let (id, addresses) = line.split_once('=').ok_or("a server line has no =")?;
        let id = id.trim().parse().map_err(|_| "a server id is not a number")?;
        let mut addresses = addresses.trim().split(';');
        let peers = addresses.next().unwrap_or_default();
        let is_observer = peers.ends_with(":observer");
        let first = peers.split('|').next().unwrap_or_default();
        let first = first.trim_end_matches(":observer").trim_end_matches(":participant");
        let (rest, election_port) = split_port(first)?;
        let (host, quorum_port) = split_port(rest)?;
        let (client_host, client_port) = parse_listener(addresses.next())?;
        let (tls_host, tls_port) = parse_listener(addresses.next())?;
        Ok(Member {
            id,
            host: check_host(host)?,
            quorum_port,
            election_port,
            is_observer,
            client_host,
            client_port,
            tls_host,
            tls_port,
        })
    }
}

/// Parses `[HOST:]PORT`, which may be missing or empty.
fn parse_listener(text: Option<&str>) -> Result<(Option<String>, Option<u16>), String> {
    match text.filter(|it| !it.is_empty()) {
        None => Ok((None, None)),
        Some(port) if !port.contains(':') => Ok((None, Some(parse_port(port)?))),
        Some(address) => {
            let (host, port) = split_port(address)?;
            Ok((if is_wildcard(host) { None } else { Some(check_host(host)?) }, Some(port)))
        }
    }
}

fn is_wildcard(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

fn split_port(text: &str) -> Result<(&str, u16), String> {
    let (rest, port) = text.rsplit_once(':').ok_or("a port is missing")?;
    Ok((rest, parse_port(port)?))
}

fn parse_port(text: &str) -> Result<u16, String> {
    let port = text.parse().ok().filter(|port| *port != 0);
    port.ok_or_else(|| "a port is not a number from 1 to 65535".into())
}

/// Accepts only host names and IP addresses, because hosts are printed, and become arguments of commands.
fn check_host(host: &str) -> Result<String, String> {
    let ipv6 = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let is_name = host.len() <= 253
        && host.starts_with(|c: char| c.is_ascii_alphanumeric())
        && host.bytes().all(|c| c.is_ascii_alphanumeric() || b".-_".contains(&c));
    if is_name || ipv6.is_some_and(|it| it.parse::<Ipv6Addr>().is_ok()) {
        Ok(host.into())
    } else {
        Err("a host is neither a name nor an IP address".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_read_in_all_their_forms() {
        let bare = Member {
            id: 300,
            host: "a".into(),
            quorum_port: 1,
            election_port: 2,
            is_observer: false,
            client_host: None,
            client_port: None,
            tls_host: None,
            tls_port: None,
        };
        let plain = Member { client_port: Some(3), ..bare.clone() };
        for (line, expected) in [
            ("300=a:1:2;3", plain.clone()),
            ("server.300=a:1:2:observer", Member { is_observer: true, ..bare.clone() }),
            ("server.300=a:1:2:participant;0.0.0.0:3", plain.clone()),
            ("300=[::1]:1:2;[0:0:0:0:0:0:0:0]:3", Member { host: "[::1]".into(), ..plain.clone() }),
            (
                "300=a:1:2|b:1:2:observer;c:3",
                Member { is_observer: true, client_host: Some("c".into()), ..plain.clone() },
            ),
            ("300=a:1:2;0.0.0.0:3;0.0.0.0:4", Member { tls_port: Some(4), ..plain }),
            ("300=a:1:2;;c:4", Member { tls_host: Some("c".into()), tls_port: Some(4), ..bare }),
        ] {
            assert_eq!(line.parse(), Ok(expected), "{line}");
        }
        for line in ["a:1:2", "x=a:1:2", "1=a:1", "1=a:0:2", "1=-a:1:2", "1=a b:1:2", "1=a:1:2;b:"]
        {
            assert!(line.parse::<Member>().is_err(), "{line}");
        }
    }

    #[test]
    fn a_member_without_a_usable_port_is_expected_at_the_common_port() {
        let address = |text: &str, listed: &[&str], transport| {
            let membership: Membership = text.parse().unwrap();
            let listed: Vec<String> = listed.iter().map(ToString::to_string).collect();
            membership.address_for(&membership.members[1], &listed, transport)
        };
        let bare = "server.1=a:1:2\nserver.2=b:1:2";
        let full = "server.1=a:1:2;2181\nserver.2=b:1:2;2182";
        assert_eq!(address(bare, &["a:7"], Transport::Plain).as_deref(), Some("b:7"));
        assert_eq!(address(bare, &["a:7", "c:8"], Transport::Plain), None);
        assert_eq!(address("server.1=a:1:2\nserver.2=a:3:4", &["a:7"], Transport::Plain), None);
        assert_eq!(
            address("server.1=a:1:2;7\nserver.2=0.0.0.0:1:2;7", &["a:7"], Transport::Plain),
            None
        );
        assert_eq!(address(full, &["a:7"], Transport::Plain).as_deref(), Some("b:2182"));
        assert_eq!(address(full, &["a:2281"], Transport::Tls).as_deref(), Some("b:2281"));
        assert_eq!(address(full, &["a:2181"], Transport::Tls).as_deref(), Some("b:2182"));
        let with_tls = "server.1=a:1:2;7;8\nserver.2=b:1:2;7;9";
        assert_eq!(address(with_tls, &["a:8"], Transport::Tls).as_deref(), Some("b:9"));
        let strimzi = "server.1=a:1:2;127.0.0.1:12181\nserver.2=b:1:2;127.0.0.1:12181";
        assert_eq!(address(strimzi, &["service:2181"], Transport::Tls).as_deref(), Some("b:2181"));
    }
}
