//! `Survey`: what was observed at the servers of an ensemble, without conclusions.
//!
//! A server *commits* if its [`WriteTest`] has succeeded. It is *foreign* if it belongs to another ensemble.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zkcells_wire::SrvrReply;
use zkcells_wire::membership::Membership;

use super::words::{DIGEST_MISMATCHES, Numbers, WordReply};
use crate::model::Lag;
use crate::reservation::Reservation;

/// What was observed at the servers of an ensemble during one check. It has no secrets.
///
/// It converts to and from JSON, for bug reports and tests. That format may change with any release.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Survey {
    pub(crate) probe_timeout: Duration,
    /// The servers of the connect string first.
    pub(crate) servers: Vec<Observed>,
    /// `None` if they could not be read.
    pub(crate) reservations: Option<Vec<Reservation>>,
    /// When the survey was made, in seconds since 1970.
    pub(crate) time: u64,
    /// When the certificate of this client expires, in seconds since 1970.
    pub(crate) client_certificate_expiry: Option<u64>,
    /// The ports of the voters by id, if they were tried.
    pub(crate) peer_ports: BTreeMap<u64, PeerPorts>,
    /// `None` unless the trees were read.
    pub(crate) trees: Option<TreeComparison>,
}

/// The outcome of a connection to a port that members use among themselves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PortState {
    Open,
    Refused,
    /// The attempt has timed out, or a firewall or a router has rejected it.
    Filtered,
    /// It could not be tried, for this reason.
    Unreachable(String),
}

/// The election port and the quorum port of a voter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PeerPorts {
    pub(crate) election: PortState,
    /// A follower refuses connections there. The leader's port is not tried, because it would log an error.
    pub(crate) quorum: Option<PortState>,
}

/// Returns the epoch of `zxid`, which grows with each election.
pub(crate) fn epoch_of(zxid: i64) -> i64 {
    zxid >> 32
}

/// The result of reading the trees of all members.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct TreeComparison {
    /// The ids of the members, grouped by their trees.
    pub(crate) groups: Vec<Vec<u64>>,
    /// The first difference that was found.
    pub(crate) difference: Option<String>,
    /// Why some nodes or members were not compared.
    #[serde(rename = "gap")]
    pub(crate) why_unchecked: Option<String>,
    /// A node that this client may not read.
    pub(crate) unreadable: Option<String>,
}

/// Why an address was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Source {
    ConnectString,
    /// A member's configuration names it.
    Membership,
    /// It is a member's host with the port of the connect string.
    Guess,
}

/// The outcome of a new session, and of one transaction in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WriteTest {
    Committed {
        session: i64,
        timeout: Duration,
    },
    /// The server rejects the credentials, or wants some.
    Rejected(String),
    Failed(String),
    TimedOut,
}

/// What the leader replied when it was asked to resume a session of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Resumption {
    Known,
    /// It knew the session only after an attempt to create an ephemeral node, or that attempt was refused.
    LocalSession,
    Unknown,
}

/// What was observed at one address. `None` means that it was not queried, or did not report the value.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Observed {
    pub(crate) host: String,
    pub(crate) address: Option<SocketAddr>,
    pub(crate) source: Source,
    /// The member that should be at this address.
    pub(crate) expected_id: Option<u64>,
    /// The first reply to `srvr`, and the one after all servers were tried.
    pub(crate) srvr: WordReply,
    pub(crate) later_srvr: Option<WordReply>,
    pub(crate) write: Option<WriteTest>,
    pub(crate) resumption: Option<Resumption>,
    /// The data of `/zookeeper/config`.
    pub(crate) config: Option<String>,
    /// The members in the reply to `conf`.
    pub(crate) conf_members: Option<String>,
    pub(crate) settings: Option<Numbers>,
    /// Why no admin server was found, if one was looked for.
    pub(crate) admin_problem: Option<String>,
    /// When its certificate expires, in seconds since 1970.
    pub(crate) certificate_expiry: Option<u64>,
    pub(crate) properties: Option<BTreeMap<String, String>>,
    /// The metrics before the write test, and when the log was written or the time was up.
    pub(crate) metrics: Option<(Numbers, Numbers)>,
    /// Whether a four-letter word or an admin command has timed out, so that a missing value proves no refusal.
    pub(crate) has_timed_out: bool,
    pub(crate) lag: Option<Lag>,
    /// A zxid, and the number of nodes while that zxid stood still.
    pub(crate) nodes_at: Option<(i64, u64)>,
    pub(crate) digests: Option<BTreeMap<i64, i64>>,
    pub(crate) connections: Option<Numbers>,
    /// A session, and its number of watches.
    pub(crate) top_watcher: Option<(i64, u64)>,
}

impl Survey {
    /// Returns the index of the server that the others are compared with: the leader, if it commits.
    ///
    /// Of two ensembles, the one with more committing servers counts. So a member that has lost its data, and leads an
    /// ensemble of its own, does not make the others look foreign.
    pub(crate) fn reference(&self) -> Option<usize> {
        let commits = |it: &&Observed| it.session().is_some();
        let committing = || self.servers.iter().filter(commits);
        let voters = |server: &Observed| {
            Some(server.membership()?.voters().map(|it| it.id).collect::<Vec<_>>())
        };
        let rank = |server: &Observed| {
            let own = voters(server);
            let support = committing().filter(|it| own.is_some() && voters(it) == own).count();
            // A leader shows the list of its snapshot, which is empty if it once was standalone.
            let has_followers = match server.metric("synced_followers") {
                Some(count) => count > 0,
                None => own.is_none() && server.first().mode == Some("leader"),
            };
            let is_alone =
                !has_followers && support <= 1 && own.is_none_or(|voters| voters.len() <= 1);
            // A server without peers ranks last if some follower or observer commits, because that shows a larger
            // ensemble.
            let has_rival = is_alone && committing().any(|it| !it.leads());
            // The lowest rank wins, and `false` sorts first. The last field prefers an address from a configuration,
            // because any other may be a load balancer's.
            (has_rival, !server.leads(), Reverse(support), server.expected_id.is_none())
        };
        let candidates = self.servers.iter().enumerate().filter(|(_, it)| commits(it));
        candidates.min_by_key(|(_, it)| rank(it)).map(|(index, _)| index)
    }

    /// Returns the server whose list of members counts: the reference server, unless a follower's is more reliable.
    pub(crate) fn authority(&self) -> Option<&Observed> {
        let Some(reference) = self.reference().and_then(|index| self.servers.get(index)) else {
            return self.servers.iter().find(|it| it.membership().is_some());
        };
        let follows = |it: &&Observed| {
            // After a timeout, an unconfirmed list is better than none.
            let is_fallback = it.session().is_some() && reference.membership().is_none();
            it.resumption.map_or(is_fallback, |it| it != Resumption::Unknown)
                && it.membership().is_some()
        };
        let mut followers = self.servers.iter().filter(follows);
        let is_confirmed = followers.clone().any(|it| it.membership() == reference.membership());
        let is_reliable = is_confirmed || !reference.may_list_old_members();
        Some(if is_reliable { reference } else { followers.next().unwrap_or(reference) })
    }

    /// Whether a server has just counted a digest mismatch, and the leader has counted some, too.
    ///
    /// A leader predicts the digest after each transaction, and every server compares its tree with that prediction.
    /// After a wrong prediction, all servers count a mismatch, even if their trees are equal. The leader's whole count
    /// is used, because the servers are not read at the same moment.
    pub(crate) fn has_unreliable_digests(&self) -> bool {
        let mut servers = self.servers.iter();
        servers.clone().any(|it| it.growth(DIGEST_MISMATCHES) > Some(0))
            && servers.any(|it| it.leads() && it.metric(DIGEST_MISMATCHES) > Some(0))
    }

    /// Returns the members of the ensemble; `None` if no server lists any.
    pub(crate) fn membership(&self) -> Option<Membership> {
        self.authority()?.membership()
    }

    /// Whether `server` is at the only host of the connect string, and no server line leads to that address.
    ///
    /// Each of its replies may then come from another member. A port forward looks the same.
    pub(crate) fn may_be_balancer(&self, server: &Observed) -> bool {
        let mut listed = self.servers.iter().filter(|it| it.source == Source::ConnectString);
        let names_hosts = |all: Membership| all.members.iter().any(|it| !it.has_wildcard_host());
        server.expected_id.is_none()
            && listed.all(|it| it.host == server.host)
            && self.membership().is_some_and(names_hosts)
    }
}

impl Observed {
    pub(crate) fn new(host: String, source: Source, srvr: WordReply) -> Self {
        Observed {
            host,
            address: None,
            source,
            expected_id: None,
            srvr,
            later_srvr: None,
            write: None,
            resumption: None,
            config: None,
            conf_members: None,
            settings: None,
            admin_problem: None,
            certificate_expiry: None,
            properties: None,
            metrics: None,
            has_timed_out: false,
            lag: None,
            nodes_at: None,
            digests: None,
            connections: None,
            top_watcher: None,
        }
    }

    /// Returns the first reply to `srvr`, which does not count the session of this check.
    pub(crate) fn first(&self) -> SrvrReply<'_> {
        parse(&self.srvr)
    }

    pub(crate) fn latest(&self) -> SrvrReply<'_> {
        let later = self.later_srvr.as_ref().filter(|it| parse(it).mode.is_some());
        parse(later.unwrap_or(&self.srvr))
    }

    /// Whether it computes digests of its tree; `None` if it has not shown one. Without them, it lists zeros.
    pub(crate) fn has_digests(&self) -> Option<bool> {
        Some(*self.digests.as_ref()?.last_key_value()?.1 != 0)
    }

    pub(crate) fn leads(&self) -> bool {
        matches!(self.latest().mode, Some("leader" | "standalone"))
    }

    /// Whether this is a gateway, which calls itself standalone, but has no nodes of its own.
    pub(crate) fn is_gateway(&self) -> bool {
        self.first().nodes == Some(0)
    }

    /// Whether the write test has failed or timed out. Rejected credentials do not count.
    pub(crate) fn has_failed_write(&self) -> bool {
        matches!(self.write, Some(WriteTest::Failed(_) | WriteTest::TimedOut))
    }

    /// Returns the session that has committed a transaction through this server.
    pub(crate) fn session(&self) -> Option<i64> {
        match self.write {
            Some(WriteTest::Committed { session, .. }) => Some(session),
            _ => None,
        }
    }

    pub(crate) fn membership(&self) -> Option<Membership> {
        let text = self.conf_members.as_ref().or(self.config.as_ref())?;
        let membership: Membership = text.parse().ok()?;
        // A standalone server keeps the node of the ensemble whose snapshot it has loaded.
        let is_standalone = self.first().mode == Some("standalone");
        (!membership.members.is_empty() && !is_standalone).then_some(membership)
    }

    /// Whether its list of members may be outdated. Without reconfiguration, a server writes its own file into
    /// `/zookeeper/config` only when it follows. In ZooKeeper 3.8.0 and 3.9.5, a server that has led since its start
    /// shows what its snapshot had.
    pub(crate) fn may_list_old_members(&self) -> bool {
        let is_static = self.membership().is_none_or(|it| it.version == 0);
        self.first().mode == Some("leader") && self.conf_members.is_none() && is_static
    }

    pub(crate) fn setting(&self, name: &str) -> Option<u64> {
        self.settings.as_ref()?.get(name).copied()
    }

    pub(crate) fn property(&self, name: &str) -> Option<&str> {
        self.properties.as_ref()?.get(name).map(String::as_str)
    }

    pub(crate) fn metric(&self, name: &str) -> Option<u64> {
        self.metrics.as_ref()?.1.get(name).copied()
    }

    /// Returns how much a counter has grown during the write test; `None` if it was reset, as by an election.
    pub(crate) fn growth(&self, name: &str) -> Option<u64> {
        let (before, after) = self.metrics.as_ref()?;
        after.get(name)?.checked_sub(*before.get(name)?)
    }
}

pub(crate) fn parse(reply: &WordReply) -> SrvrReply<'_> {
    match reply {
        WordReply::Text(text) => SrvrReply::parse(text),
        _ => SrvrReply::default(),
    }
}

/// Whether the server `id` may have opened `session`, whose top byte is that id modulo 256.
pub(crate) fn has_opened(id: u64, session: i64) -> bool {
    id % 256 == opener_of(session)
}

/// Returns the id of the server that has opened `session`, modulo 256.
pub(crate) fn opener_of(session: i64) -> u64 {
    session.cast_unsigned() >> 56
}
