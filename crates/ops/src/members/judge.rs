//! Turns a survey into a report, without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::observed::{Observed, Resumption, Survey};
use super::roster::{Roster, Row};
use super::words::FLUSHES;
use crate::model::text::{counted, grouped, listed, share};
use crate::model::{
    Check, CheckOptions, Finding, MemberState, MemberStatus, Report, Role, Severity, Verdict,
};

/// The reason for all checks that a refused word prevents. They share it, so that they share one line.
pub(crate) const WORD_REFUSED: &str = "set 4lw.commands.whitelist=srvr,mntr,conf,cons,hash,dump,wchc on the servers, or give --admin-port";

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
    roster: Roster<'a>,
    options: &'a CheckOptions,
    report: Report,
}

impl Survey {
    /// Returns the members, the verdict and the findings that follow from this survey. The report names no cell.
    pub fn judge(&self, options: &CheckOptions) -> Report {
        let mut judge = Judge { roster: Roster::of(self), options, report: Report::new("") };
        judge.states();
        judge.membership();
        judge.reservations(self);
        judge.trees();
        judge.settings();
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

    fn leave(&mut self, checks: &[Check], reason: &str) {
        self.report.leave_unchecked(checks, reason, self.options);
    }

    /// Lists `check` as unchecked if `is_known` is false for a server that commits.
    fn need(&mut self, check: Check, is_known: impl Fn(&Observed) -> bool) {
        if !self.roster.committing().all(|(_, server)| is_known(server)) {
            self.leave(&[check], WORD_REFUSED);
        }
    }

    /// Whether each member has its own row, so that a listed address without an id is no member's.
    fn knows_all_members(&self) -> bool {
        self.roster.membership.is_some() && self.roster.rows.iter().all(|row| row.seen.is_some())
    }

    fn states(&mut self) {
        let rows = &self.roster.rows;
        let has_state = |state| rows.iter().filter(move |row| row.status.state == state);
        let rejection = rows.iter().find(|row| row.rejects_client());
        let mut findings = Vec::from_iter(
            rejection.map(|row| Finding::new(Check::Configuration, described(&row.status))),
        );
        if !rows.iter().any(Row::commits) && self.roster.balancers.is_empty() && rejection.is_none()
        {
            let problems: Vec<_> = rows.iter().map(|row| described(&row.status)).collect();
            let finding = Finding::new(Check::NoQuorum, problems.join("; "));
            let follows = |row: &Row<'_>| {
                row.observed().is_some_and(|it| it.first().mode == Some("follower"))
            };
            findings.push(if rows.iter().all(|row| row.status.state == MemberState::Down) {
                finding.with_advice("check the address and the network, and start the servers")
            } else if rows.iter().all(|row| row.status.state == MemberState::Frozen) {
                finding.with_advice("check the network and the machines; a port for TLS needs --tls")
            } else if rows.iter().filter(|row| follows(row)).count() * 2 > rows.len() {
                finding.with_advice("the followers still wait for their leader, and should elect another within syncLimit; check again")
            } else {
                finding
            });
            let stalled = has_state(MemberState::DiskStalled);
            findings.extend(stalled.map(|it| {
                Finding::new(Check::DiskStalled, described(&it.status)).of(it.status.id)
            }));
            return self.add(findings);
        }
        let foreign: Vec<_> =
            has_state(MemberState::Foreign).filter_map(|it| it.status.address.as_ref()).collect();
        if !foreign.is_empty() {
            let own =
                listed(self.roster.committing().filter_map(|(status, _)| status.address.as_ref()));
            let evidence = format!("sessions of {} are unknown to {own}", listed(foreign));
            findings.push(Finding::new(Check::NotOneEnsemble, evidence));
        }
        for Row { status, seen, .. } in rows {
            let is_outside = status.role == Some(Role::NonMember)
                || (status.id.is_none() && self.knows_all_members());
            let still_leads = seen.is_some_and(|(_, it)| {
                it.first().mode == Some("leader") && it.later_srvr.is_some() && it.leads()
            });
            let check = match status.state {
                MemberState::Ok | MemberState::Foreign | MemberState::Unchecked => continue,
                MemberState::Lagging | MemberState::NotServing
                    if still_leads
                        && self.roster.leader().is_some_and(|it| it.status != *status) =>
                {
                    Check::TwoLeaders
                }
                _ if is_outside => continue,
                MemberState::Down => Check::MemberDown,
                MemberState::Frozen => Check::MemberFrozen,
                MemberState::NotServing => Check::MemberNotServing,
                MemberState::Lagging => Check::MemberLagging,
                MemberState::DiskStalled => Check::DiskStalled,
            };
            let evidence = match check {
                Check::TwoLeaders => format!(
                    "{status} says that it leads, but another member commits the transactions"
                ),
                _ => described(status),
            };
            findings.push(Finding::new(check, evidence).of(status.id));
        }
        self.add(findings);
        self.unasked_members();
        self.need(Check::DiskStalled, |server| server.growth(FLUSHES).is_some());
        let untested = self.roster.committing().filter(|(_, it)| it.resumption.is_none());
        if untested.count() > 1 {
            self.leave(
                &[Check::NotOneEnsemble],
                "a session could not be resumed on another server",
            );
        }
    }

    /// Reports the voters that could not be asked, if the leader lacks followers, too.
    fn unasked_members(&mut self) {
        if self.roster.voters().all(|row| row.status.state != MemberState::Unchecked) {
            return;
        }
        let leader = self.roster.leader().and_then(Row::observed);
        let synced = leader.and_then(|it| {
            it.metric("synced_followers")?.checked_sub(it.metric("synced_non_voting_followers")?)
        });
        let followers = self.roster.voters().count().saturating_sub(1) as u64;
        if let Some(synced) = synced.filter(|synced| *synced < followers) {
            let evidence = format!("the leader has {synced} of {}", counted(followers, "follower"));
            self.add([Finding::new(Check::MemberDown, evidence)]);
        }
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
            findings
                .push(Finding::new(Check::MixedVersions, groups.collect::<Vec<_>>().join("; ")));
        }
        let Some(membership) = &self.roster.membership else {
            self.add(findings);
            if self.roster.leader().is_none_or(|row| row.status.role != Some(Role::Standalone)) {
                self.leave(&NEED_MEMBERSHIP, "no server lists the members in /zookeeper/config");
            }
            return;
        };
        for (status, _) in
            self.roster.committing().filter(|(it, _)| it.role == Some(Role::NonMember))
        {
            let evidence =
                format!("{status} serves clients, but the leader's configuration does not have it");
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
        let is_member = |row: &Row<'_>| row.status.role.is_some_and(|role| role != Role::NonMember);
        let is_surplus = |row: &&Row<'_>| {
            row.is_listed
                && !is_member(row)
                && (row.status.id.is_some() || self.knows_all_members())
        };
        let surplus: Vec<_> =
            rows.iter().filter(is_surplus).filter_map(|it| it.status.address.as_ref()).collect();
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
        let current =
            rows.iter().filter(|row| is_member(row)).filter_map(|row| row.status.address.clone());
        let advice = format!("change it to {}", current.collect::<Vec<_>>().join(","));
        (!parts.is_empty())
            .then(|| Finding::new(Check::StaleConnectString, parts.join("; ")).with_advice(advice))
    }

    fn reservations(&mut self, survey: &Survey) {
        let Some(reservations) = &survey.reservations else {
            return self.leave(&[Check::Reservation], "/zkcells/maintenance could not be read");
        };
        for it in reservations.iter().filter(|it| it.is_granted) {
            let severity = if it.age < FORGOTTEN { Severity::Notice } else { Severity::Warning };
            self.add([Finding::new(Check::Reservation, it.to_string())
                .of(Some(it.claim.member))
                .with_severity(severity)]);
        }
    }

    fn trees(&mut self) {
        let servers: Vec<_> = self.roster.committing().collect();
        if servers.len() < 2 {
            return;
        }
        let digests = servers.iter().flat_map(|(it, server)| {
            server.digests.iter().flatten().map(move |(zxid, digest)| (*zxid, (*digest, *it)))
        });
        // Only the latest common transaction counts: a member may have been repaired since.
        let digests = group_by(digests).into_iter().rev().find(|(_, values)| values.len() > 1);
        let compared = digests.as_ref().map_or(0, |(_, values)| values.len());
        let counts = servers
            .iter()
            .filter_map(|(it, server)| server.nodes_at.map(|(zxid, nodes)| (zxid, (nodes, *it))));
        let mut findings = Vec::new();
        if let Some((zxid, values)) = digests {
            findings = disagreement(zxid, values, |digest| format!("the digest {digest}"));
        }
        for (zxid, values) in group_by(counts) {
            if findings.is_empty() {
                findings = disagreement(zxid, values, |nodes| counted(*nodes, "node"));
            }
        }
        let alarmed =
            servers.iter().filter(|(_, it)| it.growth("digest_mismatches_count") > Some(0));
        let alarmed: Vec<_> = alarmed.map(|(status, _)| *status).collect();
        if findings.is_empty() && !alarmed.is_empty() {
            // If most followers differ from the leader, the leader's tree is the odd one.
            let odd = if alarmed.len() * 2 < servers.len() {
                alarmed.first().and_then(|it| it.id)
            } else {
                None
            };
            let evidence = format!("the digest of {} differs from the leader's", listed(&alarmed));
            findings.push(
                Finding::new(Check::TreesDiffer, evidence).of(odd.filter(|_| alarmed.len() == 1)),
            );
        }
        let has_alarms =
            servers.iter().all(|(_, it)| it.growth("digest_mismatches_count").is_some());
        if findings.is_empty() && !has_alarms && compared < servers.len() {
            self.leave(&[Check::TreesDiffer], "use --compare, or allow mntr");
        }
        self.add(findings);
    }

    fn settings(&mut self) {
        let servers: Vec<_> = self.roster.committing().collect();
        let those = |has: &dyn Fn(&Observed) -> bool| {
            let members: Vec<_> =
                servers.iter().filter(|(_, it)| has(it)).map(|(status, _)| status).collect();
            (!members.is_empty()).then(|| listed(members))
        };
        let mut findings = Vec::new();
        let is_local = |it: &Observed| {
            it.resumption == Some(Resumption::LocalSession) || it.metric("local_sessions") > Some(0)
        };
        if let Some(members) = those(&is_local) {
            findings.push(Finding::new(
                Check::LocalSessions,
                format!("new sessions are local on {members}"),
            ));
        }
        let skips_fsync = |it: &Observed| {
            let never_syncs = it.growth(FLUSHES) > Some(0) && it.metric("cnt_fsynctime") == Some(0);
            never_syncs || it.property("zookeeper.forceSync") == Some("no")
        };
        if let Some(members) = those(&skips_fsync) {
            let evidence =
                format!("forceSync=no on {members}: a power failure loses confirmed writes");
            findings.push(Finding::new(Check::UnsafeSetting, evidence));
        }
        if let Some(members) = those(&|it| it.property("zookeeper.skipACL") == Some("yes")) {
            let evidence = format!("skipACL=yes on {members}: every client has all permissions");
            findings.push(Finding::new(Check::UnsafeSetting, evidence));
        }
        if let Some(members) = those(&|it| it.has_admin == Some(false)) {
            let finding = Finding::new(
                Check::Configuration,
                format!("no admin server was found for {members}"),
            );
            findings.push(
                finding
                    .with_severity(Severity::Warning)
                    .with_advice("check --admin-port, and admin.enableServer in zoo.cfg"),
            );
        }
        let has_properties = servers.iter().all(|(_, it)| it.properties.is_some());
        self.add(findings);
        if !has_properties {
            self.leave(
                &[Check::UnsafeSetting],
                "only the admin server shows all settings; give --admin-port",
            );
        }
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
        self.need(Check::ConnectionsNearLimit, |it| {
            it.connections.is_some() && it.settings.is_some()
        });
        self.need(Check::BusyClient, |it| it.connections.is_some() && it.metrics.is_some());
        let unlisted = self
            .roster
            .committing()
            .find(|(it, server)| it.watches >= Some(MANY_WATCHES) && server.top_watcher.is_none());
        if let Some((status, _)) = unlisted {
            let watches = grouped(status.watches.unwrap_or_default());
            let reason = format!(
                "the {watches} watches of {status} were not listed; zk doctor lists up to 500,000, if wchc is allowed"
            );
            self.leave(&[Check::BusyClient], &reason);
        }
    }

    fn conclude(&mut self) {
        let roster = &self.roster;
        let voters = roster.voters().count();
        let sound = roster.voters().filter(|row| row.status.state == MemberState::Ok).count();
        let majority =
            roster.membership.as_ref().filter(|it| !it.has_groups).map(|it| it.majority());
        let unasked = roster.voters().any(|row| row.status.state == MemberState::Unchecked);
        let is_standalone =
            roster.leader().is_some_and(|row| row.status.role == Some(Role::Standalone));
        self.report.voters =
            if is_standalone { Some(1) } else { roster.membership.as_ref().map(|_| voters) };
        self.report.spare_voters = match majority {
            Some(majority) if !unasked => Some(sound.saturating_sub(majority)),
            _ => is_standalone.then_some(0),
        };
        let rejection = roster.rows.iter().find(|row| row.rejects_client());
        let unasked_row = roster.rows.iter().find(|row| row.status.state == MemberState::Unchecked);
        let doubt = if let Some(row) = rejection {
            row.status.problem.clone()
        } else if roster.rows.iter().any(|row| row.status.role == Some(Role::Gateway)) {
            Some(
                "the address is a gateway's; check the cell with the addresses of its servers"
                    .into(),
            )
        } else if let (Some(server), true) =
            (roster.balancers.first(), unasked || roster.rows.is_empty())
        {
            Some(format!(
                "{} leads to several servers; list each server's own address",
                server.host
            ))
        } else if let Some(row) = unasked_row {
            Some(described(&row.status))
        } else if roster.leader().is_none() {
            Some("no server that was asked says that it leads".into())
        } else {
            None
        };
        let summary = match self.report.spare_voters {
            _ if is_standalone => "standalone".into(),
            Some(0) => format!("{sound} of {} ok, none to spare", counted(voters as u64, "voter")),
            Some(spare) => {
                format!("{sound} of {} ok, {spare} to spare", counted(voters as u64, "voter"))
            }
            None => format!(
                "{} ok",
                counted(
                    roster.rows.iter().filter(|it| it.status.state == MemberState::Ok).count()
                        as u64,
                    "server"
                )
            ),
        };
        if let Some(doubt) = &doubt {
            let about_members =
                |check: &Check| *check > Check::NoQuorum && *check <= Check::StaleConnectString;
            let checks: Vec<_> = Check::ALL.iter().copied().filter(about_members).collect();
            self.report.unchecked.retain(|it| !checks.contains(&it.check));
            self.leave(&checks, doubt);
        }
        self.report.verdict = if doubt.is_some() { Verdict::Unknown } else { Verdict::Healthy };
        self.report.summary = doubt.unwrap_or(summary);
        apply_findings(&mut self.report);
    }
}

/// Makes the verdict of `report` as bad as its findings about members.
pub(crate) fn apply_findings(report: &mut Report) {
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
        Check::TwoLeaders => "two servers say that they lead",
        Check::NoVote => "a server serves clients, but is not a member",
        Check::ConfigsDiffer => "the members have different configurations",
        _ => return,
    };
    report.summary = problem.into();
}

/// Says how the addresses for the member `id` differ among the members for which `counts` is true, if they do.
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

/// Returns a server and its problem.
pub(crate) fn described(status: &MemberStatus) -> String {
    format!("{status}: {}", status.problem.as_deref().unwrap_or("ok"))
}

fn group_by<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<K, Vec<V>>::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().push(value);
    }
    groups
}

/// Returns findings if the members have different `values` after `zxid`. They blame the minority, if there is one.
fn disagreement<T: Ord>(
    zxid: i64,
    values: Vec<(T, &MemberStatus)>,
    describe: impl Fn(&T) -> String,
) -> Vec<Finding> {
    let total = values.len();
    let groups = group_by(values.into_iter());
    if groups.len() < 2 {
        return Vec::new();
    }
    let parts: Vec<_> = groups
        .iter()
        .map(|(value, members)| format!("{} on {}", describe(value), listed(members)))
        .collect();
    let finding =
        Finding::new(Check::TreesDiffer, format!("after {zxid:#x}: {}", parts.join("; ")));
    let is_majority = |members: &Vec<&MemberStatus>| members.len() * 2 > total;
    if !groups.values().any(is_majority) {
        return vec![finding];
    }
    let odd: BTreeSet<_> =
        groups.values().filter(|it| !is_majority(it)).flatten().map(|it| it.id).collect();
    odd.into_iter().map(|id| finding.clone().of(id)).collect()
}
