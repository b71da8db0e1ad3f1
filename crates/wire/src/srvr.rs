//! Parses the reply to `srvr`, the only four-letter word that servers enable by default, and version numbers.

/// What a server reports about itself. A field is `None` if its line is missing or malformed.
///
/// ```
/// use zkcells_wire::SrvrReply;
/// let reply = SrvrReply::parse("Zookeeper version: 3.9.5-293c895, built on 2026-02-11\nMode: leader\n");
/// assert_eq!(reply.version, Some("3.9.5"));
/// assert_eq!(reply.mode, Some("leader"));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct SrvrReply<'a> {
    /// The role, such as `leader`, `follower`, `observer`, `standalone` or `read-only`.
    pub mode: Option<&'a str>,
    /// Whether the server reports that it serves no requests, as it does without a quorum.
    pub is_not_serving: bool,
    /// The version, without the build.
    pub version: Option<&'a str>,
    /// Whether the server is ClickHouse Keeper, whose versions are unrelated to ZooKeeper's.
    pub is_keeper: bool,
    /// The average latency since the server started, in milliseconds.
    pub latency_ms: Option<f64>,
    /// The number of packets that it has received.
    pub received: Option<u64>,
    /// The number of its connections, including the one for this query.
    pub connections: Option<u64>,
    /// The number of queued requests.
    pub outstanding: Option<u64>,
    /// The latest transaction that it has seen.
    pub zxid: Option<i64>,
    /// The number of nodes.
    pub nodes: Option<u64>,
}

impl<'a> SrvrReply<'a> {
    /// Parses `text`. Unknown lines are ignored.
    pub fn parse(text: &'a str) -> Self {
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let number = |name| field(name)?.parse().ok();
        let keeper_version = field("ClickHouse Keeper version:");
        SrvrReply {
            mode: field("Mode:"),
            is_not_serving: text.contains("not currently serving"),
            version: field("Zookeeper version:").or(keeper_version).and_then(without_build),
            is_keeper: keeper_version.is_some(),
            latency_ms: field("Latency min/avg/max:")
                .and_then(|all| all.split('/').nth(1)?.parse().ok()),
            received: number("Received:"),
            connections: number("Connections:"),
            outstanding: number("Outstanding:"),
            zxid: field("Zxid:").and_then(crate::parse_id),
            nodes: number("Node count:"),
        }
    }
}

fn without_build(version: &str) -> Option<&str> {
    let mut parts = version.split(|c: char| !c.is_ascii_alphanumeric() && c != '.');
    parts.next().filter(|version| !version.is_empty())
}

/// Returns the first three numbers of a ZooKeeper version, or `None` if it has fewer. Vendors append their own.
///
/// ```
/// use zkcells_wire::parse_version;
/// assert_eq!(parse_version("3.8.1.7.1"), Some([3, 8, 1]));
/// assert_eq!(parse_version("3.8"), None);
/// ```
pub fn parse_version(version: &str) -> Option<[u32; 3]> {
    let mut numbers = version.split('.').map_while(|number| number.parse().ok());
    Some([numbers.next()?, numbers.next()?, numbers.next()?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_fields_of_a_leader_are_parsed() {
        let text = "Zookeeper version: 3.8.0\nLatency min/avg/max: 0/3.9/101\nReceived: 10126\n\
            Sent: 12376\nConnections: 1\nOutstanding: 2\nZxid: 0x100006444\nMode: leader\n\
            Node count: 19490\nProposal sizes last/min/max: 87/36/1048055\n";
        let expected = SrvrReply {
            mode: Some("leader"),
            version: Some("3.8.0"),
            latency_ms: Some(3.9),
            received: Some(10126),
            connections: Some(1),
            outstanding: Some(2),
            zxid: Some(0x1_0000_6444),
            nodes: Some(19490),
            ..SrvrReply::default()
        };
        assert_eq!(SrvrReply::parse(text), expected);
    }

    #[test]
    fn other_replies_are_distinguished() {
        let keeper = SrvrReply::parse("ClickHouse Keeper version: v24.3.1.1-stable-abc\n");
        assert!(keeper.is_keeper);
        assert_eq!(keeper.version, Some("v24.3.1.1"));
        assert!(
            SrvrReply::parse("This ZooKeeper instance is not currently serving requests\n")
                .is_not_serving
        );
        assert_eq!(SrvrReply::parse("Zookeeper version:\nZxid: x\n"), SrvrReply::default());
    }
}
