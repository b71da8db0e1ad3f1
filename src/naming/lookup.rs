//! The client operations of service discovery: `read`, `write`, `lookup` and `register`.

use sha1::{Digest as _, Sha1};

use super::entry::{MAX_LABEL_LEN, Service, ServiceEntry};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Error, ErrorKind, IntoPath, Mode, Node, Read, ReadReply, Result, Stat, Version, ZkPath,
    if_exists,
};
use crate::recipes::{PidGuard, PidNode};
use crate::tree;
use crate::tree::read::read_batch;

/// The length of the hash that keeps shortened member names distinct.
const NAME_HASH_BYTES: usize = 8;

/// Where a service can be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceTarget {
    /// The name or the address of the host.
    pub host: String,
    /// The port; 0 if none was asked for.
    pub port: u16,
    /// The SRV priority. Targets with lower values come first.
    pub priority: u16,
    /// The SRV weight: the relative chance to come first among targets of equal priority.
    pub weight: u16,
}

/// Reads the entries of the node at `path`, without its members' entries.
///
/// # Errors
///
/// The errors of `get`, and `BadData` with each bad entry.
#[doc(alias = "ReadAddrs")]
pub async fn read(conn: &dyn Conn, path: impl IntoPath) -> Result<(Service, Stat)> {
    let path = path.into_path().map_err(|err| err.with_op("name"))?;
    let node = conn.get(&path).await.map_err(|err| err.with_op("name"))?;
    Ok((parse(&path, &node)?, node.stat))
}

fn parse(path: &ZkPath, node: &Node) -> Result<Service> {
    let (service, bad) = Service::parse(&node.data);
    if bad.is_empty() {
        Ok(service)
    } else {
        Err(Error::new("name", path, ErrorKind::BadData).with_detail(bad.join("; ")))
    }
}

/// Writes the entries of the node at `path`. With `Version::Any` it creates a missing node and its ancestors.
///
/// # Errors
///
/// `BadData` if an entry is bad; then nothing is written. `BadVersion` if another client has written meanwhile.
/// Otherwise the errors of `set` and `create`.
#[doc(alias = "WriteAddrs")]
pub async fn write(
    conn: &dyn Conn,
    path: impl IntoPath,
    service: &Service,
    version: Version,
) -> Result<()> {
    let path = path.into_path().map_err(|err| err.with_op("name"))?;
    let text = service.to_json();
    let (_, bad) = Service::parse(text.as_bytes());
    if !bad.is_empty() {
        let error = Error::new("name", &path, ErrorKind::BadData);
        return Err(error.with_detail(bad.join("; ")));
    }
    let written = match version {
        Version::Any => tree::put(conn, &path, text, Mode::Persistent).await,
        _ => conn.set(&path, text, version).await,
    };
    written.map(drop).map_err(|err| err.with_op("name"))
}

/// Whether `node` is a member of its parent's service: it is ephemeral, or an instance of Curator's service discovery.
pub fn is_member(node: &Node) -> bool {
    const KEY: &[u8] = b"\"registrationTimeUTC\"";
    node.stat.is_ephemeral() || node.data.windows(KEY.len()).any(|part| part == KEY)
}

/// Finds the targets of a service and its members. `path` may end in the name of a port, as in
/// `/zk/nyc/zkns/api:_http`. Port names start with `_`, so the colon in `/services/druid:broker` is part of the path.
///
/// The first target is the one to use. The order follows priorities and weights as in
/// [RFC 2782](https://www.rfc-editor.org/rfc/rfc2782), with a new random choice each time.
///
/// # Errors
///
/// `NoNode` if there is no such node, or no good entry with this port. Otherwise the errors of `get`.
#[doc(alias = "LookupName")]
pub async fn lookup(conn: &dyn Conn, path: &str) -> Result<Vec<ServiceTarget>> {
    let (path, port) = match path.rsplit_once(':') {
        Some((path, port)) if port.starts_with('_') && !port.contains('/') => {
            (path, Some(port.to_ascii_lowercase()))
        }
        _ => (path, None),
    };
    let path = ZkPath::new(path).map_err(|err| err.with_op("name"))?;
    let own = conn.get(&path).await.map_err(|err| err.with_op("name"))?;
    // Invalid entries are skipped, so that valid entries are still found.
    let mut entries = Service::parse(&own.data).0.entries;
    if own.stat.num_children > 0 {
        let listed = if_exists(conn.children(&path).await)?;
        let names = listed.map(|children| children.names).unwrap_or_default();
        let reads = names.iter().map(|name| Read::Get(path.child(name)));
        for read in read_batch(conn, reads.collect()).await? {
            match read {
                Ok(ReadReply::Node(node)) if is_member(&node) => {
                    entries.extend(Service::parse(&node.data).0.entries);
                }
                // A child that was just deleted, or may not be read, is skipped.
                Err(err) if !matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => {
                    return Err(err);
                }
                _ => {}
            }
        }
    }
    let targets = entries.iter().filter_map(|entry| {
        let port = match &port {
            Some(name) => entry.port(name)?,
            None => 0,
        };
        let ip = entry.ipv4.map(Into::into).or(entry.ipv6.map(std::net::IpAddr::from));
        let host = ip.filter(|_| entry.host.is_empty()).map(|ip| ip.to_string());
        let host = host.unwrap_or_else(|| entry.host.clone());
        let priority = entry.priority;
        let weight = entry.weight;
        (!host.is_empty()).then_some(ServiceTarget { host, port, priority, weight })
    });
    let targets: Vec<ServiceTarget> = targets.collect();
    if targets.is_empty() {
        let error = Error::new("name", &path, ErrorKind::NoNode);
        return Err(error.with_detail(match port {
            Some(port) => format!("it has no port {port}"),
            None => "it has no entries".into(),
        }));
    }
    Ok(order_targets(targets))
}

/// Puts targets into the order in which a client tries them.
fn order_targets(mut remaining: Vec<ServiceTarget>) -> Vec<ServiceTarget> {
    // If all weights are 0, only this spreads the load.
    fastrand::shuffle(&mut remaining);
    // Targets with weight 0 come first, so that they are chosen only by the number 0.
    remaining.sort_by_key(|target| (target.priority, target.weight));
    let mut chosen = Vec::with_capacity(remaining.len());
    while let Some(first) = remaining.first() {
        let priority = first.priority;
        let same_priority = remaining.iter().take_while(|target| target.priority == priority);
        let total: u32 = same_priority.clone().map(|target| u32::from(target.weight)).sum();
        // 0 is drawn only if a target has weight 0, as its small chance. Otherwise 0 would favour the first
        // target.
        let mut number = fastrand::u32(u32::from(first.weight > 0)..=total);
        let mut index = 0;
        for target in same_priority {
            if number <= target.weight.into() {
                break;
            }
            number -= u32::from(target.weight);
            index += 1;
        }
        chosen.push(remaining.remove(index));
    }
    chosen
}

/// Adds an entry to the service at `path` for as long as this process runs, or until the guard is released. The
/// entry is an ephemeral child, recreated after session expiry.
///
/// The child is named after the address or host and the ports, as in `10-0-0-7-8080`. If that is too long for a DNS
/// label, as with many Kubernetes host names, the name is shortened and ends in a hash. The entry keeps the full host name.
///
/// To change an entry, such as its weight, release the guard and register again. The entry is missing in between. If
/// you have dropped the old guard, this call waits until the old entry is deleted. If you still hold it, the call fails
/// with `NodeExists`.
///
/// # Errors
///
/// `BadData` if the entry is bad, or has no host, address or port. Otherwise the errors of [`PidNode::hold`].
///
/// # Cancel safety
///
/// Dropping the future removes the entry in the background.
pub async fn register(
    conn: impl Conn,
    path: impl IntoPath,
    entry: ServiceEntry,
) -> Result<PidGuard> {
    let path = path.into_path().map_err(|err| err.with_op("name"))?;
    let name = member_name(&entry);
    let contents = Service::from([entry]).to_json();
    let (_, bad) = Service::parse(contents.as_bytes());
    if !bad.is_empty() || name.is_empty() {
        let error = Error::new("name", &path, ErrorKind::BadData);
        let why = if bad.is_empty() {
            "a member needs a host or an address".into()
        } else {
            bad.join("; ")
        };
        return Err(error.with_detail(why));
    }
    PidNode::new(conn, path.child(&name)).with_contents(contents).hold().await
}

/// Returns the name of a member's node. It must fit in a DNS label, because it becomes a part of a DNS name.
fn member_name(entry: &ServiceEntry) -> String {
    let ip = entry.ipv4.map(Into::into).or(entry.ipv6.map(std::net::IpAddr::from));
    let host = ip.map(|ip| ip.to_string()).unwrap_or_else(|| entry.host.clone());
    let ports = entry.ports.values().map(|port| format!("-{port}"));
    let name = host.replace(['.', ':'], "-") + &ports.collect::<String>();
    if name.len() <= MAX_LABEL_LEN {
        return name;
    }
    let hash = Sha1::digest(&name);
    let hex: String = hash.iter().take(NAME_HASH_BYTES).map(|byte| format!("{byte:02x}")).collect();
    // Without the last letter, the name could end in ten digits, which recipes take for a sequence number.
    let suffix = format!("-{hex}h");
    name.chars().take(MAX_LABEL_LEN - suffix.len()).chain(suffix.chars()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortened_name_does_not_end_like_a_sequential_node() {
        for number in 0..1000 {
            let name = member_name(&ServiceEntry::host(format!("{}{number}", "a".repeat(70))));
            assert!(!name.as_bytes()[name.len() - 10..].iter().all(u8::is_ascii_digit), "{name}");
        }
    }

    #[test]
    fn weights_decide_how_often_a_target_is_first() {
        let target = |host: &str, priority, weight| ServiceTarget {
            host: host.into(),
            port: 1,
            priority,
            weight,
        };
        let targets = || vec![target("b", 1, 3), target("c", 1, 1), target("a", 0, 0)];
        let mut first = 0;
        for _ in 0..4000 {
            let ordered = order_targets(targets());
            assert_eq!((ordered.len(), ordered[0].host.as_str()), (3, "a"));
            first += usize::from(ordered[1].host == "b");
        }
        // Three in four, give or take eleven standard deviations.
        assert!((2700..3300).contains(&first), "{first}");
    }
}
