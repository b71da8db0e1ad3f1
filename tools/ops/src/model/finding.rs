//! `Check`: everything that is looked for, with its name, its usual severity and what to do. `Finding`: one result.

use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};
use zkcells::ZkPath;

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Worth knowing, and possibly intended.
    Notice,
    /// Clients are served correctly, but that is at risk.
    Warning,
    /// Clients are not served, or a ZooKeeper guarantee is violated.
    Failure,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Severity::Notice => "notice",
            Severity::Warning => "warning",
            Severity::Failure => "failure",
        })
    }
}

/// Defines `Check` from rows of a variant, its name, its usual severity, what it finds, and the advice.
macro_rules! checks {
    ($($variant:ident, $name:literal, $severity:ident, $about:literal, $advice:literal;)*) => {
        /// One kind of problem.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Check {
            $(#[doc = $about] $variant,)*
        }

        impl Check {
            /// All checks.
            pub const ALL: &[Check] = &[$(Check::$variant,)*];

            /// Returns the name in options, JSON and metrics, such as `member-down`.
            pub fn name(self) -> &'static str {
                match self { $(Check::$variant => $name,)* }
            }

            /// Returns what the check finds, in one sentence.
            pub fn about(self) -> &'static str {
                match self { $(Check::$variant => $about,)* }
            }

            pub(crate) fn severity(self) -> Severity {
                match self { $(Check::$variant => Severity::$severity,)* }
            }

            fn advice(self) -> &'static str {
                match self { $(Check::$variant => $advice,)* }
            }
        }
    };
}

// The order matters: it sorts findings, and `decides_verdict` and `members::judge` select checks with `<=`.
checks! {
    NoQuorum, "no-quorum", Failure, "No server serves, and most refuse connections or report that they have no quorum.",
        "start a majority of the voters, with their data directories unchanged; if one does not start, run \"zk doctor --offline zoo.cfg\" there; if a majority is lost for good, see \"Recover a lost quorum\" in the operating guide";
    NotOneEnsemble, "not-one-ensemble", Failure, "The servers belong to different ensembles.",
        "clients see different trees, and a lock can have two holders; list the servers of one ensemble only, and check the server lines of each zoo.cfg";
    TwoLeaders, "two-leaders", Failure, "A former leader still claims its role.",
        "its clients read stale data; check its network, and restart it if this outlasts syncLimit";
    TreesDiffer, "trees-differ", Failure, "Members have different nodes after the same transactions.",
        "even a majority can have the wrong tree; back up each member with zk --server, and compare the backups before you change anything";
    DiskStalled, "disk-stalled", Failure, "A member no longer writes its transaction log.",
        "it does not count towards the quorum, so do not stop another member; check its disk, then restart it";
    MemberDown, "member-down", Warning, "A member refuses connections, or the leader has lost it.",
        "start it, or check the network; do not stop another member meanwhile";
    MemberSlow, "member-slow", Warning, "A member does not reply or commit in time.",
        "try a longer --probe-timeout; check the network, and the load, disks and garbage collection of the servers; do not stop another member meanwhile";
    MemberNotServing, "member-not-serving", Warning, "A member accepts connections, but is not part of a quorum.",
        "read its log, and keep its data, which the others may lack; do not stop another member meanwhile";
    MemberLagging, "member-lagging", Warning, "A member does not catch up with its leader in time.",
        "its clients read stale data; check its load and its link to the leader";
    NoVote, "no-vote", Warning, "A server serves clients, but is not a member.",
        "do not count on it for the quorum; stop it, or add it with ZooKeeper's reconfig";
    ConfigsDiffer, "configs-differ", Warning, "Members disagree about who the members are.",
        "give all members the same server lines, and restart them one at a time";
    AddressesDiffer, "addresses-differ", Warning, "Members have different addresses for the same member.",
        "a wrong address shows only at the next election, as an outage; give all members the same server lines";
    EvenVoters, "even-voters", Warning, "The number of voters is even.",
        "add or remove a voter, or make one an observer";
    MixedVersions, "mixed-versions", Warning, "Members run different versions.",
        "finish the upgrade; \"zk member restart\" restarts one member at a time";
    StaleConnectString, "stale-connect-string", Warning, "The connect string does not match the members.",
        "list the current members in the configuration";
    PeerPort, "peer-port", Warning, "The election port or the quorum port of a voter is closed.",
        "this shows only at the next election, as an outage; check its firewall and its log, and restart it before any other voter";
    NextElection, "next-election", Warning, "The voters could not elect a leader. No client can check this.",
        "check the firewalls between the voters, their quorum certificates, and initLimit";
    FrequentElections, "frequent-elections", Warning, "A member has entered leader election several times, including just now.",
        "if this repeats, look for garbage collection pauses, slow disks and lost packets, and check syncLimit; do not stop any member meanwhile";
    DigestMismatch, "digest-mismatch", Warning, "A leader or a standalone server has computed another digest of its tree than it expected.",
        "look for \"Digests are not matching\" in its log; a create below a node whose sequence counter is used up causes it, and so can faulty memory";
    SettingsDiffer, "settings-differ", Warning, "Members have different timeouts or limits.",
        "clients are treated differently after each reconnect; give all members the same settings, and apply them with \"zk member restart\"";
    CertificateExpires, "certificate-expires", Warning, "The certificate of a member, or of this client, expires within 14 days.",
        "renew it; open connections outlive the expiry, and then all fail together at the next reconnect";
    Reservation, "reservation", Notice, "A member is reserved for a stop.",
        "no other member may stop meanwhile; \"zk member wait\" or \"zk member release\" clears the reservation";
    ZxidNearEnd, "zxid-near-end", Warning, "The transaction counter of the epoch is nearly used up.",
        "when it overflows, the leader resigns and all clients are disconnected; restart the leader at a quiet time";
    SequenceNearEnd, "sequence-near-end", Warning, "The sequence counter of a node is nearly used up.",
        "when it overflows, all children get the same number, so locks get several holders; delete the node and create it again while it is not in use";
    VersionNearEnd, "version-near-end", Warning, "The version of a node is about to turn negative, or to reach -1.",
        "some clients reject negative versions, and -1 turns off compare-and-set; delete the node and create it again";
    ListingNearLimit, "listing-near-limit", Warning, "The list of a node's children is near `jute.maxbuffer`.",
        "above that limit, Java clients are disconnected whenever they list the children; delete children, or spread them over several nodes";
    EphemeralsNearLimit, "ephemerals-near-limit", Warning, "The ephemeral paths of one session are near `jute.maxbuffer`.",
        "above that limit, the transaction that closes the session can stop the ensemble; make that client delete nodes before it exits";
    NodeNearLimit, "node-near-limit", Warning, "The data of a node is near `jute.maxbuffer`.",
        "above that limit, a write disconnects its client; store less in this node";
    QuotaNearLimit, "quota-near-limit", Warning, "A quota is nearly used.",
        "delete nodes, or raise the quota with \"zk quota set\"";
    LogsOnlyGrow, "logs-only-grow", Warning, "Snapshots and transaction logs are not purged.",
        "set autopurge.purgeInterval=1 and autopurge.snapRetainCount=3, or run zkCleanup.sh regularly";
    DamagedFile, "damaged-file", Warning, "A snapshot or a transaction log is damaged, or `zoo.cfg` has a byte order mark.",
        "back up the directory, and check the disk; if the server does not start, see the recovery guide";
    WillNotStart, "will-not-start", Failure, "The server would refuse to start from its data directory.",
        "back up the directory, and correct that file";
    DiskFull, "disk-full", Warning, "The disk of a data directory has little room for the next snapshot or log.",
        "free some space; a member with a full disk exits at its next snapshot or election";
    BusyClient, "busy-client", Warning, "One client has most of the watches or connections.",
        "check that this client does not leak them; for a gateway or a proxy this is normal";
    ConnectionsNearLimit, "connections-near-limit", Warning, "A client address is near `maxClientCnxns`.",
        "further connections are closed at once; open fewer, or raise maxClientCnxns";
    EphemeralWithoutSession, "ephemeral-without-session", Failure, "An ephemeral node has outlived its session.",
        "the servers will never delete it, and it may block a lock or an election; check with --compare that all members have it, then delete it";
    MixedLockNames, "mixed-lock-names", Failure, "The contenders of a lock cannot all see each other.",
        "\"zk who\" lists the contenders";
    LockWithoutSession, "lock-without-session", Warning, "A contender of a lock is not ephemeral.",
        "it blocks the lock until it is deleted";
    Mirror, "mirror", Warning, "The copy of a mirror is stale or incomplete.",
        "its clients read old data; check that \"zk sync --follow\" runs, and read its log";
    LocalSessions, "local-sessions", Warning, "Local sessions are enabled.",
        "an expired lock holder can then still write, and elections end sessions; set localSessionsEnabled=false, unless you need read-only mode";
    QuotaNotEnforced, "quota-not-enforced", Warning, "A quota only writes log lines.",
        "set enforceQuota=true on all members; that needs ZooKeeper 3.7 and a hard limit";
    UnsafeSetting, "unsafe-setting", Warning, "A server does not sync its log to the disk, or ignores ACLs.",
        "remove this setting, unless the server is for tests";
    Configuration, "configuration", Failure, "The configuration of a cell does not match its servers.",
        "correct the cell in zk_client.json, or the options";
    Gateway, "gateway", Failure, "A gateway on this machine could not serve the cell safely.",
        "correct this before clients use the gateway";
}

impl Check {
    pub(crate) fn decides_verdict(self) -> bool {
        self <= Check::ConfigsDiffer
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl Serialize for Check {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// A problem, its evidence, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// The kind of problem.
    pub check: Check,
    /// How urgent it is.
    pub severity: Severity,
    /// The id of the member that has the problem, if it is one member's.
    pub member: Option<u64>,
    /// The node that has the problem, if it is a node's.
    pub path: Option<String>,
    /// What was observed. It does not repeat `path`.
    pub evidence: String,
    /// The time until a limit is reached at the present rate, in seconds; `None` if no growth was observed.
    pub seconds_left: Option<u64>,
    /// What to do.
    pub advice: String,
}

impl Finding {
    /// Returns a finding with the usual severity and advice of `check`.
    pub fn new(check: Check, evidence: impl Into<String>) -> Self {
        Finding {
            check,
            severity: check.severity(),
            member: None,
            path: None,
            evidence: evidence.into(),
            seconds_left: None,
            advice: check.advice().into(),
        }
    }

    /// Whether it is about the state of the members, which the [`Verdict`](crate::Verdict) sums up.
    pub(crate) fn decides_verdict(&self) -> bool {
        self.check.decides_verdict() && self.severity > Severity::Notice
    }

    /// Sets [`path`](Self::path).
    #[must_use]
    pub fn at(self, path: &ZkPath) -> Self {
        Finding { path: Some(path.to_string()), ..self }
    }

    /// Sets [`severity`](Self::severity).
    #[must_use]
    pub fn with_severity(self, severity: Severity) -> Self {
        Finding { severity, ..self }
    }

    pub(crate) fn of(self, member: Option<u64>) -> Self {
        Finding { member, ..self }
    }

    pub(crate) fn with_advice(self, advice: impl Into<String>) -> Self {
        Finding { advice: advice.into(), ..self }
    }

    /// Adds the time in which `left` more is used, if `growth` was used during `time`.
    pub(crate) fn with_forecast(mut self, left: u64, growth: u64, time: Duration) -> Self {
        if left == 0 {
            return self;
        }
        if growth == 0 {
            self.evidence += &format!("; no growth in the last {}", super::text::rough(time));
            return self;
        }
        let seconds = (left as f64 / growth as f64 * time.as_secs_f64()) as u64;
        let rough = super::text::rough(Duration::from_secs(seconds));
        self.evidence += &format!("; {rough} left at the present rate");
        Finding { seconds_left: Some(seconds), ..self }
    }
}
