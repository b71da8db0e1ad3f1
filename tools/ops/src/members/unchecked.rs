//! Explains why a check cannot be run for one server. Reports and gates share this logic, for different servers.
//!
//! A *word* is a four-letter command such as `mntr`, which a server refuses unless it is in its whitelist.

use super::observed::{Observed, PortState, Survey};
use super::roster::{Roster, Row, SurveyEntry};
use super::words::{DIGEST_MISMATCHES, FLUSHES};
use crate::model::{Check, MemberState};

/// The reason for all checks that a refused word prevents. They share it, so that they share one line.
pub(crate) const WORD_REFUSED: &str = "set 4lw.commands.whitelist=srvr,mntr,conf,cons,hash,dump,wchc on the servers, or pass --admin-port";

/// Replaces [`WORD_REFUSED`] after a timeout, which says nothing about the whitelist.
pub(crate) const WORD_TIMED_OUT: &str =
    "a request has timed out; try again, or with a longer --probe-timeout";

/// Why `Check::NextElection` is never made.
pub(crate) const NO_VIEW_OF_PEERS: &str = "no client can see whether the voters reach each other, accept each other's \
    quorum certificates, and catch up within initLimit";

/// Why `Check::DiskFull` and its siblings are not made for running servers.
pub(crate) const NEEDS_FILES: &str =
    "servers do not show it; run zk doctor --offline zoo.cfg on each";

impl Survey {
    /// Returns why `check` cannot be made for `row`. A server that is known to be out of order has its own finding.
    pub(crate) fn why_unchecked(&self, check: Check, row: &Row<'_>) -> Option<String> {
        if row.status.state == MemberState::Unchecked {
            return Some(row.status.with_problem());
        }
        // A member that cannot join may be the only one that has the data.
        if check == Check::TreesDiffer && row.is_member() && !row.commits() {
            return Some(format!("{}, so its tree was not compared", row.status.with_problem()));
        }
        let SurveyEntry { index, observed: server } = row.seen.filter(|_| row.commits())?;
        let is_standalone = server.first().mode == Some("standalone");
        let reason = if server.has_timed_out { WORD_TIMED_OUT } else { WORD_REFUSED };
        let needs_word = |is_known: bool| (!is_known).then(|| reason.to_string());
        let needs_metric = |is_known: bool| match server.metrics {
            Some(_) if !is_known => {
                Some("the reply to mntr lacks a metric that this check needs".into())
            }
            _ => needs_word(is_known),
        };
        match check {
            Check::NotOneEnsemble if server.resumption.is_some() => None,
            Check::NotOneEnsemble if self.reference() != Some(index) => {
                Some("a session could not be resumed on another server".into())
            }
            Check::TreesDiffer
            | Check::FrequentElections
            | Check::SettingsDiffer
            | Check::ConfigsDiffer
            | Check::PeerPort
                if is_standalone =>
            {
                None
            }
            Check::TreesDiffer => self.why_tree_unchecked(row, server),
            Check::DiskStalled => needs_metric(server.growth(FLUSHES).is_some()),
            Check::FrequentElections => needs_metric(server.metric("looking_count").is_some()),
            Check::DigestMismatch if server.leads() => needs_word(server.metrics.is_some()),
            Check::SettingsDiffer => needs_word(server.settings.is_some()),
            Check::ConfigsDiffer => needs_word(server.membership().is_some()),
            Check::PeerPort if row.is_voter() => self.why_ports_unchecked(row),
            Check::ConnectionsNearLimit => {
                needs_word(server.connections.is_some() && server.settings.is_some())
            }
            Check::BusyClient => needs_word(server.connections.is_some())
                .or(needs_metric(server.metric("watch_count").is_some())),
            Check::UnsafeSetting if server.properties.is_none() => {
                Some("only the admin server shows all settings; pass --admin-port".into())
            }
            _ => None,
        }
    }

    /// Returns why the tree of a server that commits is unchecked. Without a comparison, that means that the digests
    /// prove nothing.
    pub(crate) fn why_trees_unchecked(&self) -> Option<String> {
        let roster = Roster::of(self);
        let mut committing = roster.rows.iter().filter(|row| row.commits());
        committing.find_map(|row| self.why_unchecked(Check::TreesDiffer, row))
    }

    fn why_tree_unchecked(&self, row: &Row<'_>, server: &Observed) -> Option<String> {
        if let Some(trees) = &self.trees {
            let is_compared = trees.groups.iter().flatten().any(|id| row.status.id == Some(*id));
            return trees
                .why_unchecked
                .clone()
                .or((!is_compared).then(|| format!("{} was not compared", row.status)));
        }
        let committing = self.servers.iter().filter(|it| it.session().is_some());
        if committing.count() < 2 {
            return None;
        }
        if server.has_digests() == Some(false) {
            return Some(format!(
                "{} has digest.enabled=false; use zk doctor --compare",
                row.status
            ));
        }
        // A server lists a digest only after every 128th transaction. Until then, digests may be off.
        if server.digests.as_ref().is_some_and(|list| list.is_empty()) {
            return Some(format!("{} shows no digest yet; use zk doctor --compare", row.status));
        }
        if self.has_unreliable_digests() {
            return Some("the leader's digest is unreliable; use zk doctor --compare".into());
        }
        // A follower compares its digest with the leader's after each transaction, and counts the mismatches.
        let reports_mismatches = server.growth(DIGEST_MISMATCHES).is_some();
        // That count also stays at 0 without digests, so it proves nothing alone.
        let is_compared = server.has_digests() == Some(true)
            && (reports_mismatches || self.common_digests().is_some());
        let reason = if server.has_timed_out {
            WORD_TIMED_OUT
        } else {
            "use zk doctor --compare, or allow mntr and hash"
        };
        (!is_compared).then(|| reason.into())
    }

    /// Returns the latest zxid after which all servers that compute digests have one.
    pub(crate) fn common_digests(&self) -> Option<i64> {
        let lists = self.servers.iter().filter(|it| it.has_digests() == Some(true));
        let lists: Vec<_> = lists.filter_map(|it| it.digests.as_ref()).collect();
        let (first, others) = lists.split_first().filter(|(_, others)| !others.is_empty())?;
        first.keys().rev().copied().find(|zxid| others.iter().all(|it| it.contains_key(zxid)))
    }

    fn why_ports_unchecked(&self, row: &Row<'_>) -> Option<String> {
        let ports = self.peer_ports.get(&row.status.id?);
        // A proxy accepts connections for each follower, whether or not the port behind it is free.
        if ports.is_some_and(|it| it.quorum == Some(PortState::Open))
            && !self.has_refusing_quorum_port()
        {
            return Some(format!(
                "the quorum port of {} accepts connections although it follows; unless that is a proxy, it cannot lead",
                row.status
            ));
        }
        let why = match ports.map(|ports| &ports.election) {
            None => return Some("only zk doctor and zk member probe these ports".into()),
            Some(PortState::Open) => return None,
            Some(PortState::Unreachable(why)) => why.as_str(),
            Some(_) if self.has_open_election_port() => return None,
            Some(_) => "no election port accepts connections from this machine",
        };
        Some(format!("the election port of {} cannot be probed: {why}", row.status))
    }

    /// Whether the quorum port of a follower refuses connections, as it should.
    pub(crate) fn has_refusing_quorum_port(&self) -> bool {
        self.peer_ports.values().any(|ports| ports.quorum == Some(PortState::Refused))
    }

    /// Whether this machine may connect to election ports at all, so that a closed one means something.
    pub(crate) fn has_open_election_port(&self) -> bool {
        self.peer_ports.values().any(|ports| ports.election == PortState::Open)
    }
}
