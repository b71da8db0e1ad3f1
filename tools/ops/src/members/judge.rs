//! Turns a survey into a report, without I/O.
//!
//! A [`Survey`] has the raw replies of each address, and its [`Roster`] has one [`Row`] for each server. A server
//! *commits* if a test transaction has succeeded through it. Each check adds findings, or is left unchecked with a
//! reason. `conclude` then derives the verdict.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use zkcells_wire::membership::Membership;
use zkcells_wire::parse_version;
use zkcells_wire::rules::has_create2_in_multi;

use super::observed::{Observed, PortState, Resumption, Survey};
use super::roster::{Roster, Row};
use super::unchecked::NO_VIEW_OF_PEERS;
use super::words::{DIGEST_MISMATCHES, FLUSHES, PROPERTIES, SETTINGS};
use crate::model::text::{counted, grouped, listed, rough, share};
use crate::model::{
    Check, CheckOptions, Finding, MemberState, MemberStatus, Report, Role, Severity, Verdict,
};

/// The checks that a survey can make.
const SURVEY_CHECKS: [Check; 27] = [
    Check::NoQuorum,
    Check::NotOneEnsemble,
    Check::TwoLeaders,
    Check::TreesDiffer,
    Check::DiskStalled,
    Check::MemberDown,
    Check::MemberSlow,
    Check::MemberNotServing,
    Check::MemberLagging,
    Check::NoVote,
    Check::ConfigsDiffer,
    Check::AddressesDiffer,
    Check::EvenVoters,
    Check::MixedVersions,
    Check::StaleConnectString,
    Check::PeerPort,
    Check::NextElection,
    Check::FrequentElections,
    Check::DigestMismatch,
    Check::SettingsDiffer,
    Check::CertificateExpires,
    Check::Reservation,
    Check::BusyClient,
    Check::ConnectionsNearLimit,
    Check::LocalSessions,
    Check::UnsafeSetting,
    Check::Configuration,
];

pub(crate) const NO_SERVER: &str = "no server could be used";

/// Servers show how often they have looked for a leader since their start, but only the time of the last search. So
/// elections count as frequent from this number, while the last one is this recent.
///
/// A follower of ZooKeeper 3.8.0 that starts during writes can need several elections to join a healthy ensemble
/// (ZOOKEEPER-4394, listed as fixed in 3.9.3).
const MANY_ELECTIONS: u64 = 4;
const RECENT_ELECTION: Duration = Duration::from_secs(60);

/// A certificate is reported this long before it expires.
const CERTIFICATE_WARNING: Duration = Duration::from_secs(14 * 86_400);

pub(crate) const OUTNUMBERED: &str = "half or more of the servers in the connect string are not members of the ensemble that replies, \
    which may be a server that has lost its data; find out which servers have the data, and leave only those in the connect string";

pub(crate) const NO_MEMBERSHIP: &str = "no server lists the members; allow conf in 4lw.commands.whitelist, or pass --auth \
    credentials that may read /zookeeper/config, which needs ZooKeeper 3.5 or later";

const SKIPPED_CREATES: &str = "under a newer leader, members before 3.7.2, and 3.8.0 and 3.8.1, silently skip a create2 in a multi";

/// From this age, a reservation has probably been forgotten.
const FORGOTTEN: Duration = Duration::from_secs(3600);

/// A client is not reported with fewer connections or watches than this, whatever its share.
const MANY_CONNECTIONS: u64 = 100;
pub(crate) const MANY_WATCHES: u64 = 10_000;

/// The checks that need the list of members.
const NEED_MEMBERSHIP: [Check; 5] = [
    Check::NoVote,
    Check::ConfigsDiffer,
    Check::AddressesDiffer,
    Check::EvenVoters,
    Check::StaleConnectString,
];

struct Judge<'a> {
    survey: &'a Survey,
    roster: Roster<'a>,
    options: &'a CheckOptions,
    report: Report,
}

impl Survey {
    /// Returns the members, the verdict and the findings that follow from this survey. The report names no cell.
    pub fn judge(&self, options: &CheckOptions) -> Report {
        let mut report = Report::new("");
        report.checks.require(&SURVEY_CHECKS, options);
        report.client_certificate_expiry = self.client_certificate_expiry;
        let mut judge = Judge { survey: self, roster: Roster::of(self), options, report };
        judge.record_unchecked();
        judge.states();
        judge.membership();
        judge.next_election();
        judge.certificates();
        judge.reservations();
        judge.trees();
        judge.settings();
        judge.different_settings();
        judge.clients();
        judge.report.members = judge.roster.rows.iter().map(|row| row.status.clone()).collect();
        judge.conclude();
        judge.report
    }
}

impl Judge<'_> {
    fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        for finding in findings {
            self.report.add(finding, self.options);
        }
    }

    fn leave_unchecked(&mut self, checks: &[Check], reason: &str) {
        self.report.checks.leave(checks, reason);
    }

    fn commits(&self) -> bool {
        self.roster.rows.iter().any(Row::commits)
    }

    /// Whether no server claims to serve, and most have shown that they do not. Silence shows nothing.
    fn lacks_quorum(&self) -> bool {
        let rows = &self.roster.rows;
        let is_out = |row: &&Row<'_>| {
            matches!(row.status.state, MemberState::Down | MemberState::NotServing)
        };
        let may_serve = |row: &Row<'_>| row.observed().is_some_and(|it| it.write.is_some());
        self.survey.reference().is_none()
            && !rows.iter().filter(|row| !is_out(row)).any(may_serve)
            && rows.iter().filter(is_out).count() * 2 > rows.len()
    }

    /// Whether the survey does not show if `row` works. A timeout counts against it only if a leader commits in time.
    fn is_unknown(&self, row: &Row<'_>) -> bool {
        row.status.state == MemberState::Unchecked
            || (row.status.state == MemberState::Slow && self.roster.leader().is_none())
    }

    /// Records for each check whether every server could be examined.
    fn record_unchecked(&mut self) {
        let why_incomplete = self.why_incomplete();
        for check in SURVEY_CHECKS {
            let why_unchecked = match check {
                Check::NoQuorum if self.commits() || self.lacks_quorum() => None,
                Check::NoQuorum => why_incomplete.clone(),
                Check::Configuration => None,
                _ if !self.commits() => Some(NO_SERVER.into()),
                Check::Reservation => None,
                // The checks that are declared up to this one need a view of the whole ensemble.
                _ if check <= Check::StaleConnectString && why_incomplete.is_some() => {
                    why_incomplete.clone()
                }
                _ => self.roster.rows.iter().find_map(|row| self.survey.why_unchecked(check, row)),
            };
            self.report.checks.record(check, why_unchecked);
        }
    }

    /// Returns why the survey does not show the whole ensemble, if it does not.
    fn why_incomplete(&self) -> Option<String> {
        let roster = &self.roster;
        let mut unchecked = roster.rows.iter().filter(|row| self.is_unknown(row));
        if let Some(row) = roster.rows.iter().find(|row| row.rejects_client()) {
            return row.status.problem.clone();
        }
        if roster.rows.iter().any(|row| row.status.role == Some(Role::Gateway)) {
            return Some(
                "the address belongs to a gateway; check the cell with the addresses of its servers"
                    .into(),
            );
        }
        if let Some(problem) = roster.balancer_problem() {
            return Some(problem);
        }
        if roster.is_outnumbered() {
            return Some(OUTNUMBERED.into());
        }
        if let Some(row) = unchecked.next() {
            let others = match unchecked.count() {
                0 => String::new(),
                count => format!("; {count} more cannot be checked"),
            };
            let is_waiting = |it: &Row<'_>| it.status.state == MemberState::NotServing;
            let advice = if row.seen.is_none() {
                "; list an address for each member"
            } else if row.status.state == MemberState::Slow {
                "; try a longer --probe-timeout"
            } else if !self.commits() && roster.rows.iter().any(is_waiting) {
                "; if those servers are off, see \"Recover a lost quorum\" in the operating guide"
            } else {
                ""
            };
            return Some(format!("{}{others}{advice}", row.status.with_problem()));
        }
        let is_standalone =
            roster.leader().is_some_and(|it| it.status.role == Some(Role::Standalone));
        if roster.membership.is_none() && self.commits() && !is_standalone {
            return Some(NO_MEMBERSHIP.into());
        }
        roster
            .leader()
            .is_none()
            .then(|| "none of the queried servers reports that it is the leader".into())
    }

    fn states(&mut self) {
        let rows = &self.roster.rows;
        let rejection = rows.iter().find(|row| row.rejects_client());
        let mut findings = Vec::from_iter(
            rejection.map(|row| Finding::new(Check::Configuration, row.status.with_problem())),
        );
        if self.lacks_quorum() {
            findings.push(self.no_quorum());
            return self.add(findings);
        }
        let foreign = rows.iter().filter(|row| row.status.state == MemberState::Foreign);
        let foreign: Vec<_> = foreign.filter_map(|it| it.status.address.as_ref()).collect();
        if !foreign.is_empty() {
            let own =
                listed(self.roster.committing().filter_map(|(status, _)| status.address.as_ref()));
            let evidence = format!("sessions of {} are unknown to {own}", listed(foreign));
            findings.push(Finding::new(Check::NotOneEnsemble, evidence));
        }
        findings.extend(rows.iter().filter_map(|row| self.finding_about(row)));
        findings.extend(self.lost_followers());
        self.add(findings);
    }

    fn no_quorum(&self) -> Finding {
        let rows = &self.roster.rows;
        let problems: Vec<_> = rows.iter().map(|row| row.status.with_problem()).collect();
        let finding = Finding::new(Check::NoQuorum, problems.join("; "));
        if rows.iter().all(|row| row.status.state == MemberState::Down) {
            finding.with_advice("check the address and the network, and start the servers")
        } else if rows.len() == 1 {
            finding.with_advice("check that server and the network; if the ensemble has other members, list the address of each, because they may have a quorum")
        } else {
            finding
        }
    }

    fn finding_about(&self, Row { status, seen, .. }: &Row<'_>) -> Option<Finding> {
        let is_outside = status.role == Some(Role::NonMember)
            || (status.id.is_none() && self.roster.knows_all_members());
        let still_leads = seen.map(|entry| entry.observed).is_some_and(|it| {
            it.first().mode == Some("leader") && it.later_srvr.is_some() && it.leads()
        });
        let check = match status.state {
            MemberState::Ok | MemberState::Foreign | MemberState::Unchecked => return None,
            MemberState::Lagging
                if still_leads && self.roster.leader().is_some_and(|it| it.status != *status) =>
            {
                let evidence = format!(
                    "{status} claims to be the leader, but another member commits the transactions"
                );
                return Some(Finding::new(Check::TwoLeaders, evidence).of(status.id));
            }
            _ if is_outside => return None,
            MemberState::Down => Check::MemberDown,
            MemberState::Slow => Check::MemberSlow,
            MemberState::NotServing => Check::MemberNotServing,
            MemberState::Lagging => Check::MemberLagging,
            MemberState::DiskStalled => Check::DiskStalled,
        };
        Some(Finding::new(check, status.with_problem()).of(status.id))
    }

    /// Reports that the leader has lost some of the voters that could not be checked.
    fn lost_followers(&self) -> Option<Finding> {
        let states = || self.roster.voters().map(|row| row.status.state);
        states().find(|state| *state == MemberState::Unchecked)?;
        let known = states().filter(|it| ![MemberState::Ok, MemberState::Unchecked].contains(it));
        let lost = self.roster.lost_followers().filter(|lost| *lost > known.count())?;
        let followers = counted(states().count() as u64 - 1, "follower");
        Some(Finding::new(Check::MemberDown, format!("the leader has lost {lost} of {followers}")))
    }

    /// Whether some members would log transactions that others do not fully apply.
    fn may_skip_creates(&self) -> bool {
        let members = self.roster.committing();
        let versions = members.filter_map(|(it, _)| parse_version(it.version.as_deref()?));
        versions.map(has_create2_in_multi).collect::<BTreeSet<_>>().len() > 1
    }

    fn membership(&mut self) {
        let mut findings = Vec::new();
        let versions = group_by(
            self.roster.committing().filter_map(|(it, _)| Some((it.version.clone()?, it))),
        );
        if versions.len() > 1 {
            let groups = versions
                .iter()
                .map(|(version, members)| format!("{version} on {}", listed(members)));
            let mut finding =
                Finding::new(Check::MixedVersions, groups.collect::<Vec<_>>().join("; "));
            if self.may_skip_creates() {
                finding.evidence += &format!("; {SKIPPED_CREATES}");
                finding.advice +=
                    "; see \"Mixed server versions\" in the guide \"Promises under faults\"";
            }
            findings.push(finding);
        }
        let Some(membership) = &self.roster.membership else {
            self.add(findings);
            if self.roster.leader().is_none_or(|row| row.status.role != Some(Role::Standalone)) {
                self.leave_unchecked(&NEED_MEMBERSHIP, NO_MEMBERSHIP);
            }
            return;
        };
        for (status, _) in
            self.roster.committing().filter(|(it, _)| it.role == Some(Role::NonMember))
        {
            let evidence =
                format!("{status} serves clients, but it is not in the leader's configuration");
            findings.push(Finding::new(Check::NoVote, evidence).of(status.id));
        }
        let view =
            |server: &Observed| {
                let members = server.membership()?.members.into_iter();
                Some(listed(members.map(|it| {
                    format!("{}{}", it.id, if it.is_observer { " (observer)" } else { "" })
                })))
            };
        let views =
            group_by(self.roster.committing().filter_map(|(it, server)| Some((view(server)?, it))));
        if views.len() > 1 {
            let groups = views
                .iter()
                .map(|(view, members)| format!("{} has the members {view}", listed(members)));
            let finding = Finding::new(Check::ConfigsDiffer, groups.collect::<Vec<_>>().join("; "));
            let reliable = self.roster.committing().filter(|(_, it)| !it.may_list_old_members());
            let reliable: BTreeSet<_> = reliable.filter_map(|(_, server)| view(server)).collect();
            findings.push(if reliable.len() > 1 {
                finding
            } else {
                let advice = "a leader can show the members of an old snapshot; check its zoo.cfg, or allow conf in 4lw.commands.whitelist";
                finding.with_severity(Severity::Notice).with_advice(advice)
            });
        }
        let conflicts = membership
            .members
            .iter()
            .filter_map(|it| address_conflict(&self.roster, it.id, |_| true));
        findings.extend(conflicts.map(|evidence| Finding::new(Check::AddressesDiffer, evidence)));
        findings.extend(wildcard_address(membership));
        let voters = membership.voters().count();
        if voters % 2 == 0 && voters > 0 && !membership.has_groups {
            let evidence = format!("{voters} voters tolerate no more failures than {}", voters - 1);
            findings.push(Finding::new(Check::EvenVoters, evidence));
        }
        findings.extend(self.stale_connect_string());
        self.add(findings);
    }

    fn stale_connect_string(&self) -> Option<Finding> {
        let rows = &self.roster.rows;
        let surplus: Vec<_> =
            self.roster.surplus().filter_map(|it| it.status.address.as_ref()).collect();
        // One address may be a load balancer's, and a site may use observers only.
        let lists_voters = rows.iter().filter(|row| row.is_listed).count() > 1
            && self.roster.voters().any(|row| row.is_listed);
        let missing =
            self.roster.voters().filter(|row| lists_voters && !row.is_listed && row.seen.is_some());
        let missing: Vec<_> = missing.map(|row| &row.status).collect();
        let mut parts = Vec::new();
        if !surplus.is_empty() {
            parts
                .push(format!("the connect string has {}, which is not a member", listed(surplus)));
        }
        if !missing.is_empty() {
            parts.push(format!("the connect string lacks {}", listed(missing)));
        }
        let members = rows.iter().filter(|row| row.is_member());
        let current: Option<Vec<_>> = members.map(|row| row.status.address.clone()).collect();
        let finding = (!parts.is_empty())
            .then(|| Finding::new(Check::StaleConnectString, parts.join("; ")))?;
        Some(match current {
            // Clients that obeyed would move to an empty tree.
            _ if self.roster.is_outnumbered() => finding.with_advice(OUTNUMBERED),
            Some(current) => finding.with_advice(format!("change it to {}", current.join(","))),
            None => finding,
        })
    }

    /// Looks for what would show at the next election, and for signs that it comes soon.
    fn next_election(&mut self) {
        let mut findings = Vec::new();
        for (status, server) in self.roster.committing() {
            let ports = status.id.and_then(|id| self.survey.peer_ports.get(&id));
            let problem = match ports.map(|it| (&it.election, it.quorum.as_ref())) {
                Some((PortState::Refused, _)) if self.survey.has_open_election_port() => Some(
                    "its election port refuses connections, although another voter's port accepts them",
                ),
                Some((PortState::Filtered, _)) if self.survey.has_open_election_port() => Some(
                    "its election port cannot be reached, unlike its client port and another voter's election port",
                ),
                Some((_, Some(PortState::Filtered | PortState::Unreachable(_)))) => {
                    Some("its quorum port is filtered, unlike its election port")
                }
                Some((_, Some(PortState::Open))) if self.survey.has_refusing_quorum_port() => Some(
                    "a proxy or another process listens on its quorum port; unless it is a proxy, the member cannot lead",
                ),
                _ => None,
            };
            findings.extend(
                problem.map(|it| {
                    Finding::new(Check::PeerPort, format!("{status}: {it}")).of(status.id)
                }),
            );
            let since = server.metric("uptime").map(Duration::from_millis);
            if let Some((count, since)) = server.metric("looking_count").zip(since)
                && count >= MANY_ELECTIONS
                && since < RECENT_ELECTION
            {
                let evidence = format!(
                    "{status} has entered leader election {count} times since it started, most recently {} ago",
                    rough(since)
                );
                findings.push(Finding::new(Check::FrequentElections, evidence).of(status.id));
            }
        }
        self.add(findings);
        if self.roster.voters().count() > 1 {
            self.leave_unchecked(&[Check::NextElection], NO_VIEW_OF_PEERS);
        }
    }

    fn certificates(&mut self) {
        let finding = |owner: String, expiry: u64| {
            let Some(left) = expiry.checked_sub(self.survey.time).map(Duration::from_secs) else {
                let evidence = format!("the certificate of {owner} has expired");
                return Some(
                    Finding::new(Check::CertificateExpires, evidence)
                        .with_severity(Severity::Failure),
                );
            };
            let evidence = format!("the certificate of {owner} expires in {}", rough(left));
            let finding = Finding::new(Check::CertificateExpires, evidence);
            (left < CERTIFICATE_WARNING)
                .then_some(Finding { seconds_left: Some(left.as_secs()), ..finding })
        };
        let own =
            self.survey.client_certificate_expiry.and_then(|it| finding("this client".into(), it));
        let of_member = |Row { status, .. }: &Row<'_>| {
            Some(finding(status.to_string(), status.certificate_expiry?)?.of(status.id))
        };
        let findings: Vec<_> = self.roster.rows.iter().filter_map(of_member).chain(own).collect();
        self.add(findings);
    }

    fn reservations(&mut self) {
        let Some(reservations) = &self.survey.reservations else {
            return self
                .leave_unchecked(&[Check::Reservation], "/zkcells/maintenance could not be read");
        };
        for it in reservations.iter().filter(|it| it.is_granted) {
            let severity = if it.age < FORGOTTEN { Severity::Notice } else { Severity::Warning };
            self.add([Finding::new(Check::Reservation, it.to_string())
                .of(Some(it.claim.member))
                .with_severity(severity)]);
        }
    }

    /// Uses the best evidence that there is: the nodes, the digests, the node counts, or the members' own alarms.
    fn trees(&mut self) {
        let mut findings = self.different_nodes();
        for evidence in [Self::different_digests, Self::different_counts, Self::digest_alarms] {
            if findings.is_empty() {
                findings = evidence(self);
            }
        }
        findings.extend(self.own_digest_alarm());
        self.add(findings);
    }

    fn own_digest_alarm(&self) -> Option<Finding> {
        let status = &self.roster.leader().filter(|_| self.survey.has_unreliable_digests())?.status;
        let evidence = format!("{status} has mispredicted the digest of its own tree");
        Some(Finding::new(Check::DigestMismatch, evidence).of(status.id))
    }

    fn different_nodes(&self) -> Vec<Finding> {
        let Some(trees) = &self.survey.trees else { return Vec::new() };
        let Some(difference) = &trees.difference else { return Vec::new() };
        let ids = |group: &Vec<u64>| group.iter().copied().map(Some).collect();
        self.blame(difference.clone(), trees.groups.iter().map(ids).collect())
    }

    fn different_digests(&self) -> Vec<Finding> {
        let servers = self.roster.committing().filter(|(_, it)| it.has_digests() == Some(true));
        let digests = servers.flat_map(|(it, server)| {
            let real = server.digests.iter().flatten().filter(|(_, digest)| **digest != 0);
            real.map(move |(zxid, digest)| (*zxid, (*digest, it)))
        });
        // Only the latest transaction that most members show counts: one may have been repaired since.
        let latest =
            group_by(digests).into_iter().max_by_key(|(zxid, values)| (values.len(), *zxid));
        let Some((zxid, values)) = latest else { return Vec::new() };
        self.disagreement(zxid, values, |digest| format!("the digest {digest}"))
    }

    fn different_counts(&self) -> Vec<Finding> {
        let counts = self
            .roster
            .committing()
            .filter_map(|(it, server)| server.nodes_at.map(|(zxid, nodes)| (zxid, (nodes, it))));
        let each = group_by(counts)
            .into_iter()
            .map(|(zxid, values)| self.disagreement(zxid, values, |nodes| counted(*nodes, "node")));
        each.into_iter().find(|findings| !findings.is_empty()).unwrap_or_default()
    }

    fn digest_alarms(&self) -> Vec<Finding> {
        let mismatches = |server: &Observed| server.growth(DIGEST_MISMATCHES);
        let alarmed = self.roster.committing().filter(|(_, it)| mismatches(it) > Some(0));
        let alarmed: Vec<_> = alarmed.map(|(status, _)| status).collect();
        if alarmed.is_empty() || self.survey.has_unreliable_digests() {
            return Vec::new();
        }
        // The members that differ from the leader may differ from each other, too.
        let mut groups: Vec<_> = alarmed.iter().map(|it| vec![it.id]).collect();
        // A member without digests raises no alarm, whatever its tree.
        let agrees = |it: &Observed| {
            it.leads() || (mismatches(it) == Some(0) && it.has_digests() == Some(true))
        };
        let agreeing = self.roster.committing().filter(|(_, it)| agrees(it));
        groups.push(agreeing.map(|(status, _)| status.id).collect());
        self.blame(format!("the digest of {} differs from the leader's", listed(&alarmed)), groups)
    }

    /// Returns findings if the members have different `values` after `zxid`.
    fn disagreement<T: Ord>(
        &self,
        zxid: i64,
        values: Vec<(T, &MemberStatus)>,
        describe: impl Fn(&T) -> String,
    ) -> Vec<Finding> {
        let groups = group_by(values.into_iter());
        if groups.len() < 2 {
            return Vec::new();
        }
        let parts: Vec<_> = groups
            .iter()
            .map(|(value, members)| format!("{} on {}", describe(value), listed(members)))
            .collect();
        let ids = groups.values().map(|members| members.iter().map(|it| it.id).collect());
        self.blame(format!("after {zxid:#x}: {}", parts.join("; ")), ids.collect())
    }

    /// Returns the findings about `groups` of members with different trees.
    ///
    /// Members are blamed only if a majority of all voters, and not only of those that were compared, has another tree.
    fn blame(&self, evidence: String, groups: Vec<Vec<Option<u64>>>) -> Vec<Finding> {
        let finding = Finding::new(Check::TreesDiffer, evidence);
        // Older members all skip the same writes, so their agreement proves nothing.
        if self.may_skip_creates() {
            let advice = format!(
                "{SKIPPED_CREATES}, so keep the data of the newer members; {}",
                finding.advice
            );
            return vec![finding.with_advice(advice)];
        }
        let is_majority = |group: &Vec<Option<u64>>| {
            let own = self.roster.voters().filter(|row| group.contains(&row.status.id));
            own.count() * 2 > self.roster.voters().count()
        };
        if !groups.iter().any(is_majority) {
            return vec![finding];
        }
        let odd: BTreeSet<_> = groups.iter().filter(|it| !is_majority(it)).flatten().collect();
        odd.into_iter().map(|id| finding.clone().of(*id)).collect()
    }

    fn different_settings(&mut self) {
        let servers = || self.roster.committing();
        let mut values = Vec::new();
        for (name, _) in SETTINGS.into_iter().filter(|(name, _)| *name != "serverId") {
            let known =
                servers().filter_map(|(it, server)| Some((server.setting(name)?.to_string(), it)));
            values.push((name, group_by(known)));
        }
        for name in PROPERTIES {
            let known = servers().filter(|(_, server)| server.properties.is_some());
            let known = known
                .map(|(it, server)| (server.property(name).unwrap_or("the default").into(), it));
            values.push((name.trim_start_matches("zookeeper."), group_by(known)));
        }
        let mut findings = Vec::new();
        for (name, groups) in values.into_iter().filter(|(_, groups)| groups.len() > 1) {
            let parts: Vec<_> = groups
                .iter()
                .map(|(value, members)| format!("{value} on {}", listed(members)))
                .collect();
            findings.push(Finding::new(
                Check::SettingsDiffer,
                format!("{name} is {}", parts.join("; ")),
            ));
        }
        self.add(findings);
    }

    fn settings(&mut self) {
        let servers: Vec<_> = self.roster.committing().collect();
        let members_with = |has: &dyn Fn(&Observed) -> bool| {
            let members: Vec<_> =
                servers.iter().filter(|(_, it)| has(it)).map(|(status, _)| status).collect();
            (!members.is_empty()).then(|| listed(members))
        };
        let mut findings = Vec::new();
        let is_local = |it: &Observed| {
            it.resumption == Some(Resumption::LocalSession) || it.metric("local_sessions") > Some(0)
        };
        if let Some(members) = members_with(&is_local) {
            findings.push(Finding::new(
                Check::LocalSessions,
                format!("new sessions are local on {members}"),
            ));
        }
        let skips_fsync = |it: &Observed| {
            let never_syncs = it.growth(FLUSHES) > Some(0) && it.metric("cnt_fsynctime") == Some(0);
            never_syncs || it.property("zookeeper.forceSync") == Some("no")
        };
        if let Some(members) = members_with(&skips_fsync) {
            let evidence =
                format!("forceSync=no on {members}: a power failure loses confirmed writes");
            findings.push(Finding::new(Check::UnsafeSetting, evidence));
        }
        if let Some(members) = members_with(&|it| it.property("zookeeper.skipACL") == Some("yes")) {
            let evidence = format!("skipACL=yes on {members}: every client has all permissions");
            findings.push(Finding::new(Check::UnsafeSetting, evidence));
        }
        if let Some(members) = members_with(&|it| it.admin_problem.is_some()) {
            let why =
                servers.iter().find_map(|(_, it)| it.admin_problem.as_deref()).unwrap_or_default();
            let evidence = format!("no admin server was found for {members}; {why}");
            let advice =
                "check --admin-port, and admin.enableServer in zoo.cfg; HTTPS may need --admin-ca";
            let finding = Finding::new(Check::Configuration, evidence);
            findings.push(finding.with_severity(Severity::Warning).with_advice(advice));
        }
        self.add(findings);
    }

    fn clients(&mut self) {
        let mut findings = Vec::new();
        let mut totals = BTreeMap::<&str, u64>::new();
        let all_watches =
            self.roster.committing().filter_map(|(it, _)| it.watches).fold(0, u64::saturating_add);
        for (status, server) in self.roster.committing() {
            let limit = server.setting("maxClientCnxns").filter(|limit| *limit > 0);
            for (ip, count) in server.connections.iter().flatten() {
                *totals.entry(ip).or_default() += count;
                if let Some(limit) = limit.filter(|limit| self.options.is_near(*count, *limit)) {
                    let evidence =
                        format!("{ip} has {} to {status}", share(*count, limit, "connections"));
                    findings
                        .push(Finding::new(Check::ConnectionsNearLimit, evidence).of(status.id));
                }
            }
            if let Some((session, watches)) =
                server.top_watcher.filter(|it| it.1 >= MANY_WATCHES && it.1 > all_watches / 2)
            {
                let evidence = format!(
                    "session {session:#x} on {status} has {}",
                    share(watches, all_watches, "watches")
                );
                findings.push(Finding::new(Check::BusyClient, evidence));
            }
        }
        let all: u64 = totals.values().sum();
        for (ip, count) in
            totals.into_iter().filter(|it| it.1 >= MANY_CONNECTIONS && it.1 > all / 2)
        {
            findings.push(Finding::new(
                Check::BusyClient,
                format!("{ip} has {}", share(count, all, "connections")),
            ));
        }
        self.add(findings);
        let unlisted = self
            .roster
            .committing()
            .find(|(it, server)| it.watches >= Some(MANY_WATCHES) && server.top_watcher.is_none());
        if let Some((status, _)) = unlisted {
            let watches = grouped(status.watches.unwrap_or_default());
            let reason = format!(
                "the {watches} watches of {status} were not listed; zk doctor lists up to 500,000, if wchc is allowed"
            );
            self.leave_unchecked(&[Check::BusyClient], &reason);
        }
    }

    fn conclude(&mut self) {
        let roster = &self.roster;
        let voters = roster.voters().count();
        let healthy = roster.voters().filter(|row| row.status.state == MemberState::Ok).count();
        let majority =
            roster.membership.as_ref().filter(|it| !it.has_groups).map(|it| it.majority());
        // An unreachable voter may be switched off, so it is not spare, unless the leader counts it as a follower.
        let may_have_lost_voter = roster.leader().is_some()
            && roster.balancer_problem().is_none()
            && roster.lost_followers() != Some(0);
        let can_count_spares =
            may_have_lost_voter || !roster.voters().any(|row| self.is_unknown(row));
        let is_standalone =
            roster.leader().is_some_and(|row| row.status.role == Some(Role::Standalone));
        self.report.voters =
            if is_standalone { Some(1) } else { roster.membership.as_ref().map(|_| voters) };
        self.report.spare_voters = match majority {
            Some(majority) if can_count_spares => Some(healthy.saturating_sub(majority)),
            _ => is_standalone.then_some(0),
        };
        let share = format!("{healthy} of {}", counted(voters as u64, "voter"));
        let summary = match self.report.spare_voters {
            _ if is_standalone => "standalone".into(),
            Some(0) if Some(healthy) < majority => {
                format!("a quorum commits, but only {share} passed all checks")
            }
            Some(0) => format!("{share} ok, none to spare"),
            Some(spare) => format!("{share} ok, {spare} to spare"),
            None => {
                let servers = roster.rows.iter().filter(|it| it.status.state == MemberState::Ok);
                format!("{} ok", counted(servers.count() as u64, "server"))
            }
        };
        let why_incomplete = self.why_incomplete();
        self.report.verdict = match why_incomplete {
            Some(_) => Verdict::Unknown,
            // The findings about these voters may have been skipped.
            None if healthy < voters => Verdict::Degraded,
            None => Verdict::Healthy,
        };
        self.report.summary = why_incomplete.unwrap_or(summary);
        // The verdicts "degraded" and "failing" imply that the ensemble works. So findings change the verdict only if
        // it is known whether there is a quorum.
        if self.commits() || self.lacks_quorum() {
            self.apply_findings();
        }
        // Behind one address, it is chance whether a member's problem shows.
        if self.report.verdict == Verdict::Degraded
            && let Some(why) = self.roster.balancer_problem()
        {
            self.report.verdict = Verdict::Unknown;
            self.report.summary = why;
        }
    }

    /// Makes the verdict as bad as the findings about members.
    fn apply_findings(&mut self) {
        let report = &mut self.report;
        let Some(worst) = report.findings.iter().find(|finding| finding.decides_verdict()) else {
            return;
        };
        report.verdict = match (worst.check, worst.severity) {
            (Check::NoQuorum, _) => Verdict::Down,
            (_, Severity::Failure) => Verdict::Failing,
            _ => Verdict::Degraded,
        };
        let problem = match worst.check {
            Check::NoQuorum => "no server commits a transaction",
            Check::NotOneEnsemble => "the servers are not one ensemble",
            Check::TreesDiffer => "the members have different trees",
            Check::TwoLeaders => "two servers claim to be the leader",
            Check::NoVote => "a server serves clients, but is not a member",
            Check::ConfigsDiffer => "the members have different configurations",
            Check::MemberDown if worst.member.is_none() => &worst.evidence,
            _ => return,
        };
        report.summary = problem.into();
    }
}

/// Returns a finding if a dynamic configuration has a host such as `0.0.0.0`, which each member takes for itself.
///
/// Static configurations are not shared, so there a member may have such a host in its own line.
pub(crate) fn wildcard_address(membership: &Membership) -> Option<Finding> {
    let is_shared = membership.version != 0 && membership.members.len() > 1;
    let it = membership.members.iter().find(|it| is_shared && it.has_wildcard_host())?;
    let evidence = format!("the dynamic configuration has {} for member {}", it.host, it.id);
    let advice = "other machines cannot reach it there after a restart or an election; set its host name with reconfig";
    Some(Finding::new(Check::AddressesDiffer, evidence).of(Some(it.id)).with_advice(advice))
}

/// Describes how the addresses for the member `id` differ among the members for which `counts` is true, if they do.
pub(crate) fn address_conflict(
    roster: &Roster<'_>,
    id: u64,
    counts: impl Fn(u64) -> bool,
) -> Option<String> {
    let viewers = roster
        .committing()
        .filter(|(it, server)| it.id.is_some_and(&counts) && !server.may_list_old_members());
    let viewers = viewers.filter(|(it, _)| it.role != Some(Role::NonMember));
    let views = group_by(viewers.filter_map(|(viewer, server)| {
        let membership = server.membership()?;
        // A member often binds its own ports to all addresses.
        let it = membership.member(id).filter(|it| !it.has_wildcard_host())?;
        Some((
            format!("{}:{}:{}", it.host.to_lowercase(), it.quorum_port, it.election_port),
            viewer.id?,
        ))
    }));
    let parts: Vec<_> = views
        .iter()
        .map(|(address, ids)| format!("{address} for member {}", listed(ids)))
        .collect();
    (parts.len() > 1).then(|| format!("member {id} is at {}", parts.join(", but at ")))
}

fn group_by<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<K, Vec<V>>::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().push(value);
    }
    groups
}
