//! `Report`: the members of an ensemble, its verdict, and its findings.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::checklist::{Checklist, Unchecked};
use super::finding::{Check, Finding, Severity};
use super::target::{CheckOptions, Target};
use super::text::listed;

/// Implements `Display` with the name that JSON has, too.
macro_rules! display_as_in_json {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let name = serde_json::to_value(self).map_err(|_| fmt::Error)?;
                f.pad(name.as_str().unwrap_or_default())
            }
        }
    )*};
}

display_as_in_json!(Verdict, Role, MemberState);

/// The state of an ensemble as a whole, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Each member has committed a transaction, and none has shown a fault.
    Healthy,
    /// Some members could not be queried, or none has committed a transaction in time.
    Unknown,
    /// The ensemble works, but a member has a fault.
    Degraded,
    /// The ensemble commits transactions, but a ZooKeeper guarantee is violated.
    Failing,
    /// No server serves, and most refuse connections or report that they have no quorum.
    Down,
}

/// What a server is in its ensemble, by the leader's configuration and its own mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Role {
    /// It reports that it is the leader.
    Leader,
    /// It votes, and follows.
    Follower,
    /// It is configured to vote, but neither leads nor follows.
    Voter,
    /// It is a member without a vote.
    Observer,
    /// It is the only server.
    Standalone,
    /// It is not a member, whatever it reports.
    NonMember,
    /// It is a gateway, behind which the members cannot be seen.
    Gateway,
}

/// How a server behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum MemberState {
    /// It has committed a transaction, and is caught up.
    Ok,
    /// It does not catch up in time.
    Lagging,
    /// It has committed a transaction, but has not written it to its own log.
    DiskStalled,
    /// It accepts connections, but it or the leader reports that it is not part of a quorum.
    NotServing,
    /// It has not replied or committed in time. It may be distant, overloaded or frozen.
    Slow,
    /// It refuses connections, or it is unreachable and the leader has lost it.
    Down,
    /// It belongs to another ensemble.
    Foreign,
    /// It is unreachable from here, refuses this client's sessions, or its reply is not understood.
    Unchecked,
}

/// How far a member is behind its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct Lag {
    /// The transactions that it lacked; `None` if it was in another epoch.
    pub transactions: Option<u64>,
    /// How long it took to get them, in milliseconds; `None` if it did not get them in time.
    pub millis: Option<u64>,
}

/// One member, or another server in the connect string. A field is `None` if it is unknown.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The server id. For a server that is not a member and refuses `conf`, it is the id modulo 256.
    pub id: Option<u64>,
    /// The `host:port` for clients.
    pub address: Option<String>,
    /// Its role.
    pub role: Option<Role>,
    /// Its state.
    pub state: MemberState,
    /// Why the state is not `Ok`.
    pub problem: Option<String>,
    /// The version of ZooKeeper.
    pub version: Option<String>,
    /// Its latest transaction, in hexadecimal.
    pub zxid: Option<String>,
    /// Its lag. A leader has none.
    pub lag: Option<Lag>,
    /// The number of nodes.
    pub nodes: Option<u64>,
    /// The number of client connections, excluding this check's own.
    pub connections: Option<u64>,
    /// The number of watches. It needs `mntr` or the admin server.
    pub watches: Option<u64>,
    /// Its average latency since it started, in milliseconds.
    pub latency_ms: Option<f64>,
    /// When the certificate of its client port expires, in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expiry: Option<u64>,
    /// The host in its server line, if `address` is missing or a forwarded port.
    #[serde(skip)]
    pub(crate) real_host: Option<String>,
}

impl MemberStatus {
    pub(crate) fn new(id: Option<u64>, address: Option<String>, state: MemberState) -> Self {
        MemberStatus {
            id,
            address,
            role: None,
            state,
            problem: None,
            version: None,
            zxid: None,
            lag: None,
            nodes: None,
            connections: None,
            watches: None,
            latency_ms: None,
            certificate_expiry: None,
            real_host: None,
        }
    }

    /// Names the server and its problem.
    pub(crate) fn with_problem(&self) -> String {
        format!("{self}: {}", self.problem.as_deref().unwrap_or("ok"))
    }

    /// Returns the host of [`address`](Self::address), without brackets.
    ///
    /// Behind a forwarded port, it is the host in the member's server line.
    pub fn host(&self) -> Option<&str> {
        let of_address = || Some(self.address.as_ref()?.rsplit_once(':')?.0);
        Some(self.real_host.as_deref().or_else(of_address)?.trim_matches(['[', ']']))
    }
}

/// Names the server, such as `member 2 (zk2:2181)`.
impl fmt::Display for MemberStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = if self.role == Some(Role::NonMember) { "server" } else { "member" };
        match (self.id, &self.address) {
            (Some(id), Some(address)) => write!(f, "{noun} {id} ({address})"),
            (Some(id), None) => write!(f, "{noun} {id}"),
            (None, address) => f.write_str(address.as_deref().unwrap_or("a server")),
        }
    }
}

/// The result of checking one ensemble, or one data directory.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The name of the cell, or of the directory.
    pub cell: String,
    /// The state of the members as a whole. It is `Unknown` for a directory.
    pub verdict: Verdict,
    /// The reason for the verdict, in one line.
    pub summary: String,
    /// How many voters the configuration has.
    pub voters: Option<usize>,
    /// How many more voters can fail without an outage, counting only those that are `Ok`.
    pub spare_voters: Option<usize>,
    /// The members by id, and then other servers.
    pub members: Vec<MemberStatus>,
    /// The problems, the worst first.
    pub findings: Vec<Finding>,
    /// How many findings of each check exceeded [`max_findings`](CheckOptions::max_findings).
    pub omitted: BTreeMap<Check, usize>,
    /// When the certificate of this client expires, in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_certificate_expiry: Option<u64>,
    #[serde(rename = "unchecked")]
    pub(crate) checks: Checklist,
}

impl Report {
    /// Returns an empty report about `name`.
    pub fn new(name: impl Into<String>) -> Self {
        Report {
            cell: name.into(),
            verdict: Verdict::Unknown,
            summary: String::new(),
            voters: None,
            spare_voters: None,
            members: Vec::new(),
            findings: Vec::new(),
            omitted: BTreeMap::new(),
            client_certificate_expiry: None,
            checks: Checklist::default(),
        }
    }

    /// Returns the highest severity of the findings.
    pub fn worst(&self) -> Option<Severity> {
        self.findings.iter().map(|finding| finding.severity).max()
    }

    /// Whether the verdict is `Unknown`, and a server has not replied or committed in time.
    pub fn is_slow(&self) -> bool {
        self.verdict == Verdict::Unknown
            && self.members.iter().any(|it| it.state == MemberState::Slow)
    }

    /// Adds `finding` in its place, unless `options` skip its check or limit its number.
    pub fn add(&mut self, finding: Finding, options: &CheckOptions) {
        if !options.wants(finding.check) {
            return;
        }
        let rank = |it: &Finding| (std::cmp::Reverse(it.severity), it.check);
        let start = self.findings.partition_point(|it| rank(it) < rank(&finding));
        let end = self.findings.partition_point(|it| rank(it) <= rank(&finding));
        if end - start < options.max_findings {
            self.findings.insert(end, finding);
        } else {
            *self.omitted.entry(finding.check).or_default() += 1;
        }
    }

    /// Lists each of `checks` as unchecked, unless it was run or `options` skip it.
    pub fn require(&mut self, checks: &[Check], options: &CheckOptions) {
        self.checks.require(checks, options);
    }

    /// Lists `check` as unchecked for `reason`, unless `options` skip it.
    pub fn leave_unchecked(&mut self, check: Check, reason: &str, options: &CheckOptions) {
        self.checks.require(&[check], options);
        self.checks.leave(&[check], reason);
    }

    /// Returns the checks that could not be run in full. One of them may have a finding, too.
    pub fn unchecked(&self) -> Vec<Unchecked> {
        self.checks.unchecked()
    }

    /// Returns the unchecked checks that could have changed the verdict or found a failure, as in
    /// `unchecked: trees-differ`. Returns `None` if there are none.
    pub fn caveat(&self) -> Option<String> {
        let mut checks: Vec<_> = self.unchecked().into_iter().map(|it| it.check).collect();
        checks.retain(|check| check.decides_verdict() || check.severity() == Severity::Failure);
        (!checks.is_empty()).then(|| format!("unchecked: {}", listed(checks)))
    }

    /// Returns the summary, followed by the [caveat](Self::caveat) if the verdict is `Healthy`.
    pub fn summary_with_caveat(&self) -> String {
        match self.caveat().filter(|_| self.verdict == Verdict::Healthy) {
            Some(caveat) => format!("{}; {caveat}", self.summary),
            None => self.summary.clone(),
        }
    }

    pub(crate) fn about(self, target: &Target) -> Self {
        Report { cell: target.config.name.to_string(), ..self }
    }

    pub(crate) fn member(&self, id: u64) -> Option<&MemberStatus> {
        self.members.iter().find(|it| it.id == Some(id) && it.state != MemberState::Foreign)
    }
}
