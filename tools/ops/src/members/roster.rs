//! `Roster`: decides which address of a survey is which member, and what state each server is in.
//!
//! An address is *listed* if the connect string has it. Other addresses were discovered in the configuration of a
//! server. Several addresses may lead to one server, and the address of a load balancer may lead to several.

use zkcells_wire::membership::{Member, Membership};

use super::observed::{Observed, Resumption, Source, Survey, WriteTest, has_opened, opener_of};
use super::words::{FLUSHES, QUEUED, WordReply};
use crate::model::MemberState::{DiskStalled, Down, Foreign, Lagging, NotServing, Slow, Unchecked};
use crate::model::text::{counted, exact, printable};
use crate::model::{MemberState, MemberStatus, Role};

/// The problems of a voter that must be the leader, although it has not reported that.
const IDLE_LEADER: &str = "it serves no clients, but seems to lead, as with leaderServes=no";
const REFUSING_LEADER: &str =
    "its address refuses connections, but it seems to lead, because all other voters follow";

/// The servers of a survey, each once.
pub(crate) struct Roster<'a> {
    pub(crate) membership: Option<Membership>,
    pub(crate) rows: Vec<Row<'a>>,
    /// An address that may lead to several servers, unless each member was also tried at its own.
    balancer: Option<&'a Observed>,
}

/// One server.
pub(crate) struct Row<'a> {
    pub(crate) status: MemberStatus,
    /// `None` for a member that no address leads to, and for an address whose replies cannot be attributed to a member.
    pub(crate) seen: Option<SurveyEntry<'a>>,
    /// Whether the connect string has one of its addresses.
    pub(crate) is_listed: bool,
}

/// What a server has reported, and its index in [`Survey::servers`].
#[derive(Clone, Copy)]
pub(crate) struct SurveyEntry<'a> {
    pub(crate) index: usize,
    pub(crate) observed: &'a Observed,
}

impl<'a> Row<'a> {
    pub(crate) fn survey_index(&self) -> Option<usize> {
        self.seen.map(|entry| entry.index)
    }

    pub(crate) fn observed(&self) -> Option<&'a Observed> {
        self.seen.map(|entry| entry.observed)
    }

    pub(crate) fn is_member(&self) -> bool {
        self.status.role.is_some_and(|role| role != Role::NonMember)
    }

    pub(crate) fn is_voter(&self) -> bool {
        matches!(self.status.role, Some(Role::Leader | Role::Follower | Role::Voter))
    }

    pub(crate) fn rejects_client(&self) -> bool {
        self.observed().is_some_and(|it| matches!(it.write, Some(WriteTest::Rejected(_))))
    }

    /// Whether it has committed a transaction in this ensemble.
    pub(crate) fn commits(&self) -> bool {
        !self.is_foreign() && self.observed().is_some_and(|it| it.session().is_some())
    }

    fn is_foreign(&self) -> bool {
        self.status.state == Foreign
    }
}

impl<'a> Roster<'a> {
    pub(crate) fn of(survey: &'a Survey) -> Self {
        let membership = survey.membership();
        let mut roster = Roster { membership, rows: Vec::new(), balancer: None };
        let mut unattributed = Vec::new();
        let mut mixed = None;
        for (index, server) in survey.servers.iter().enumerate() {
            match attribution_of(server, survey, roster.membership.as_ref()) {
                Attribution::OneServer => roster.add(index, server, survey),
                Attribution::SeveralServers => mixed = Some(server),
                Attribution::Unknown => {
                    let mut status = MemberStatus::new(None, Some(server.host.clone()), Unchecked);
                    status.problem = state_of(server, survey).1;
                    unattributed.push(Row { status, seen: None, is_listed: true });
                }
                Attribution::Irrelevant => {}
            }
        }
        roster.add_missing_members(survey);
        roster.rows.extend(unattributed);
        let mixed = mixed.filter(|_| !roster.knows_all_members());
        let unconfirmed = roster.committing().find(|(_, it)| survey.may_be_balancer(it));
        roster.balancer = mixed.or(unconfirmed.map(|(_, it)| it));
        // The order matters: a role needs the final id of its row, and the corrections below need the roles.
        for row in &mut roster.rows {
            row.status.role = role_of(row, roster.membership.as_ref());
            row.status.real_host = real_host(row, roster.membership.as_ref());
        }
        roster.reconcile();
        let is_outside =
            |row: &Row<'_>| row.status.id.is_none() || row.status.role == Some(Role::NonMember);
        roster.rows.sort_by_key(|row| (is_outside(row), row.status.id));
        roster
    }

    /// Adds a row for `server`, or merges it with the row of an earlier address of the same server.
    fn add(&mut self, index: usize, server: &'a Observed, survey: &Survey) {
        let mut new = Row {
            status: status_of(server, self.id_of(server), survey),
            seen: Some(SurveyEntry { index, observed: server }),
            is_listed: server.source == Source::ConnectString,
        };
        // A server of another ensemble may have the id of a member without being that member.
        let id = new.status.id.filter(|_| !new.is_foreign());
        let is_same = |old: &&mut Row<'_>| match &self.membership {
            Some(_) => id.is_some() && old.status.id == id && !old.is_foreign(),
            // Two addresses of one standalone server know each other's sessions.
            None => old.commits() && new.commits() && is_standalone(old) && is_standalone(&new),
        };
        let Some(old) = self.rows.iter_mut().find(is_same) else { return self.rows.push(new) };
        let is_listed = old.is_listed || new.is_listed;
        match merge_of(old, &new) {
            Merge::KeepOld => old.is_listed = is_listed,
            Merge::KeepNew => *old = Row { is_listed, ..new },
            Merge::DetachOld => {
                old.status.id = None;
                self.rows.push(new);
            }
            Merge::DetachNew => {
                new.status.id = None;
                self.rows.push(new);
            }
        }
    }

    /// Returns the id that `server` states, or else the id that its session or its address implies.
    fn id_of(&self, server: &Observed) -> Option<u64> {
        if server.first().mode == Some("standalone") {
            return None;
        }
        let stated = server.setting("serverId");
        let (Some(session), Some(membership), None) = (server.session(), &self.membership, stated)
        else {
            return stated.or(server.expected_id);
        };
        // A session id contains the id of its server, but only modulo 256, so it is matched against known ids.
        if let Some(expected) = server.expected_id.filter(|id| has_opened(*id, session)) {
            return Some(expected);
        }
        let ids = membership.members.iter().map(|member| member.id);
        match ids.filter(|id| has_opened(*id, session)).collect::<Vec<_>>()[..] {
            // The server is not a member, for example because it is about to join.
            [] => Some(opener_of(session)),
            [id] => Some(id),
            _ => None,
        }
    }

    /// Adds a row for each member that no address has led to.
    fn add_missing_members(&mut self, survey: &Survey) {
        let Some(membership) = &self.membership else { return };
        let has_row = |id| self.rows.iter().any(|it| it.status.id == Some(id) && !it.is_foreign());
        let missing: Vec<_> =
            membership.members.iter().map(|it| it.id).filter(|id| !has_row(*id)).collect();
        let is_nameless =
            |it: &&mut Row<'_>| it.status.id.is_none() && !it.commits() && !it.is_foreign();
        let mut nameless: Vec<_> = self.rows.iter_mut().filter(is_nameless).collect();
        // Without client ports in the configuration, a server that is down cannot report which member it is.
        if let ([id], [row]) = (&missing[..], &mut nameless[..]) {
            row.status.id = Some(*id);
            return;
        }
        for id in missing {
            let mut status = MemberStatus::new(Some(id), None, Unchecked);
            let mut addresses = survey.servers.iter().filter(|it| it.expected_id == Some(id));
            let tried = addresses.find(|it| is_inconclusive(it, survey));
            let why =
                tried.and_then(|it| Some(format!("{}: {}", it.host, state_of(it, survey).1?)));
            status.problem = why.or_else(|| Some("no address that was tried reaches it".into()));
            self.rows.push(Row { status, seen: None, is_listed: false });
        }
    }

    /// Corrects the states of voters by what the ensemble itself shows. This machine sees only its own route to each.
    fn reconcile(&mut self) {
        let corrections: Vec<_> = self.rows.iter().map(|row| self.correction_of(row)).collect();
        for (row, correction) in self.rows.iter_mut().zip(corrections) {
            if let Some((state, problem)) = correction {
                row.status.state = state;
                row.status.problem = Some(problem);
            }
        }
    }

    /// Returns the state and the problem of `row`, if it is a voter about which the ensemble shows more.
    ///
    /// The strongest evidence decides. First, the only voter that does not follow must be the leader. Second, the
    /// leader counts its followers. Third, no voter counts as down if the others would be too few for a quorum.
    fn correction_of(&self, row: &Row<'_>) -> Option<(MemberState, String)> {
        if !row.is_voter() {
            return None;
        }
        // Only a commit proves that the ensemble has a quorum, which all evidence below relies on.
        let membership = self.membership.as_ref().filter(|_| self.rows.iter().any(Row::commits))?;
        // `Role::Voter` is a voter that has reported neither leading nor following.
        let must_lead = row.status.role == Some(Role::Voter)
            && self.voters().filter(|it| it.status.role != Some(Role::Follower)).count() == 1
            && self.leader().is_none();
        let count = |state| self.voters().filter(|it| it.status.state == state).count();
        let voters = self.voters().count();
        let lost = self.lost_followers();
        let suspects = count(Down) + count(Unchecked);
        // The leader lacks as many followers as there are suspects, and all other voters are healthy. So the suspects
        // are the voters that it has lost.
        let is_explained = suspects + count(MemberState::Ok) == voters && lost == Some(suspects);
        // With groups, a quorum need not be a majority.
        let are_too_few = !membership.has_groups && voters - count(Down) < membership.majority();
        let listens = |it: &Observed| matches!(it.srvr, WordReply::Text(_) | WordReply::HungUp);
        let problem = row.status.problem.as_deref().unwrap_or_default();
        Some(match row.status.state {
            _ if must_lead && row.observed().is_some_and(|it| it.first().is_not_serving) => {
                (Unchecked, IDLE_LEADER.into())
            }
            Down if must_lead => (Unchecked, REFUSING_LEADER.into()),
            Down if lost == Some(0) => {
                (Unchecked, format!("{problem}, but the leader counts it as a follower"))
            }
            Unchecked if is_explained => {
                let state = if row.observed().is_some_and(listens) { NotServing } else { Down };
                (state, format!("{problem}, and the leader has lost it"))
            }
            Down if are_too_few && !is_explained => {
                (Unchecked, format!("{problem}, but a majority of the voters commits transactions"))
            }
            _ => return None,
        })
    }

    /// Returns what to do if it is unknown which members are behind an address.
    pub(crate) fn balancer_problem(&self) -> Option<String> {
        let host = &self.balancer?.host;
        Some(format!(
            "{host} may be a load balancer or a port forward; list the address of each member"
        ))
    }

    /// Returns how many voters do not follow the leader, by its own count.
    pub(crate) fn lost_followers(&self) -> Option<usize> {
        let leader = self.leader()?.observed()?;
        let non_voting = leader.metric("synced_non_voting_followers")?;
        let synced = leader.metric("synced_followers")?.checked_sub(non_voting)? as usize;
        Some(self.voters().count().checked_sub(1)?.saturating_sub(synced))
    }

    /// Whether the connect string has at least as many other servers as members that commit.
    ///
    /// The ensemble that replies may then be the wrong one, such as a member that has lost its data.
    pub(crate) fn is_outnumbered(&self) -> bool {
        let members = self.rows.iter().filter(|row| row.commits() && row.is_member());
        // A server that is about to join, or has just left, has the same tree.
        let strangers = self.surplus().filter(|row| !row.commits());
        self.membership.is_some() && strangers.count() >= members.count().max(1)
    }

    /// Returns the servers of the connect string that are not members.
    pub(crate) fn surplus(&self) -> impl Iterator<Item = &Row<'a>> {
        self.rows.iter().filter(|row| {
            row.is_listed
                && !row.is_member()
                && (row.status.id.is_some() || self.knows_all_members())
        })
    }

    /// Whether each member has its own address, so that a listed address without an id is no member's.
    pub(crate) fn knows_all_members(&self) -> bool {
        self.membership.is_some() && self.rows.iter().all(|row| row.seen.is_some())
    }

    /// Returns the rows of the configured voters.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &Row<'a>> {
        self.rows.iter().filter(|row| row.is_voter())
    }

    /// Returns the rows of the servers that have committed a transaction in this ensemble.
    pub(crate) fn committing(&self) -> impl Iterator<Item = (&MemberStatus, &'a Observed)> {
        self.rows
            .iter()
            .filter(|row| row.commits())
            .filter_map(|row| Some((&row.status, row.observed()?)))
    }

    /// Returns the leader or the standalone server, if it commits.
    pub(crate) fn leader(&self) -> Option<&Row<'a>> {
        self.rows.iter().find(|row| row.commits() && row.observed().is_some_and(Observed::leads))
    }
}

/// Whose replies were received at an address. `OneServer` gets a row, `Unknown` a row without an id, and the others none.
#[derive(Debug, PartialEq)]
enum Attribution {
    OneServer,
    SeveralServers,
    Unknown,
    Irrelevant,
}

/// Decides whose replies `server` has.
///
/// An address stands for one server, unless it shows signs of a load balancer, or clients have no reason to use it.
fn attribution_of(server: &Observed, survey: &Survey, members: Option<&Membership>) -> Attribution {
    let stated = server.setting("serverId").filter(|_| server.membership().is_some());
    // Behind a load balancer, the leader's words and another member's timeout would pass for a second leader.
    if server.has_failed_write() && survey.may_be_balancer(server) && survey.reference().is_some() {
        Attribution::Unknown
    } else if stated.zip(server.session()).is_some_and(|(id, session)| !has_opened(id, session)) {
        Attribution::SeveralServers
    } else if is_unused_family(server, survey)
        || is_wrongly_discovered(server, survey, members)
        || is_inconclusive(server, survey)
    {
        Attribution::Irrelevant
    } else {
        Attribution::OneServer
    }
}

/// Whether `server` was tried only because an outdated or foreign list of members names it.
fn is_wrongly_discovered(server: &Observed, survey: &Survey, members: Option<&Membership>) -> bool {
    let is_there = |membership: &Membership, member: &Member| match server.source {
        Source::Guess => server.host.rsplit_once(':').is_some_and(|(host, _)| {
            [membership.host_of(member), &member.host].contains(&host)
                || member.tls_host.as_deref() == Some(host)
        }),
        _ => member.client_address().as_ref() == Some(&server.host),
    };
    let is_named = members.is_some_and(|all| all.members.iter().any(|it| is_there(all, it)));
    let confirms = |it: &Observed| {
        it.resumption == Some(Resumption::Known) && it.membership().as_ref() == members
    };
    // An outdated list may name an address at which a server of another ensemble runs by now.
    let may_be_outdated = survey.authority().is_some_and(Observed::may_list_old_members)
        && !survey.servers.iter().any(confirms);
    let is_foreign = server.resumption == Some(Resumption::Unknown);
    let is_own = server.session().is_some() && !is_foreign;
    let is_listed = server.source == Source::ConnectString;
    // An address that the user gave, or whose server commits in this ensemble, does not depend on any list.
    !is_listed && !is_own && (!is_named || (may_be_outdated && is_foreign))
}

/// Whether `server` is an address from a configuration that leads nowhere from here, and may be fine elsewhere.
fn is_inconclusive(server: &Observed, survey: &Survey) -> bool {
    // The same guess leads to another member, so it is right for this one, too.
    let is_good_guess =
        || survey.servers.iter().any(|it| it.expected_id.is_some() && it.session().is_some());
    let srvr = server.first();
    let is_zookeeper = server.session().is_some() || srvr.is_not_serving || srvr.mode.is_some();
    match (server.source, &server.srvr) {
        (Source::ConnectString, _) => false,
        (_, WordReply::Unreachable(_) | WordReply::NoConnection) => true,
        (Source::Membership, _) => false,
        (Source::Guess, WordReply::Refused(_) | WordReply::Silent) => !is_good_guess(),
        // Something listens on the guessed port, but it may not be ZooKeeper.
        (Source::Guess, _) => !is_zookeeper,
    }
}

/// What becomes of two rows of one server. A *detached* row stays, but without an id.
#[derive(Debug, PartialEq)]
enum Merge {
    KeepOld,
    KeepNew,
    DetachOld,
    DetachNew,
}

/// Decides which of two addresses represents their server, and whether the other is still reported.
///
/// The address in the configuration beats an alias, such as a load balancer or a forwarded port. Between equals, the
/// address that commits wins. `old` wins a tie, and if neither commits. The loser is dropped, unless it is listed and
/// fails while the winner commits: clients fail there, so the winner must not hide it. For `new`, only a failed write counts.
fn merge_of(old: &Row<'_>, new: &Row<'_>) -> Merge {
    let is_direct =
        |it: &Observed| it.expected_id == old.status.id && matches!(it.srvr, WordReply::Text(_));
    let rank = |row: &Row<'_>| (row.observed().is_some_and(is_direct), row.commits());
    let has_new_failed = new.observed().is_some_and(Observed::has_failed_write);
    if rank(new) > rank(old) && (old.commits() || new.commits()) {
        if old.is_listed && !old.commits() { Merge::DetachOld } else { Merge::KeepNew }
    } else if new.is_listed && has_new_failed && old.commits() {
        Merge::DetachNew
    } else {
        Merge::KeepOld
    }
}

fn is_standalone(row: &Row<'_>) -> bool {
    row.observed().is_some_and(|it| it.first().mode == Some("standalone") && !it.is_gateway())
}

/// Returns the host in the server line of `row`, if the address of the row does not name the member's machine.
fn real_host(row: &Row<'_>, membership: Option<&Membership>) -> Option<String> {
    let member = membership?.member(row.status.id?).filter(|it| !it.has_wildcard_host())?;
    let is_forwarded = |it: &Observed| {
        it.expected_id.is_none() && it.address.is_some_and(|address| address.ip().is_loopback())
    };
    row.observed().is_none_or(is_forwarded).then(|| member.host.clone())
}

/// Whether this is the IPv6 address of a host that serves on IPv4, or the reverse.
fn is_unused_family(server: &Observed, survey: &Survey) -> bool {
    let is_ipv4 = |it: &Observed| it.address.is_some_and(|address| address.is_ipv4());
    let replies = |it: &Observed| matches!(it.srvr, WordReply::Text(_));
    // If neither family replies, the IPv4 address is kept, so that the host is reported once.
    let is_better = |other: &Observed| {
        other.host == server.host
            && is_ipv4(other) != is_ipv4(server)
            && (replies(other) || is_ipv4(other))
    };
    !replies(server) && survey.servers.iter().any(is_better)
}

/// Returns the role of `row`. The configuration decides who votes, and the server's own mode decides the rest.
fn role_of(row: &Row<'_>, membership: Option<&Membership>) -> Option<Role> {
    let is_gateway = row.observed().is_some_and(Observed::is_gateway);
    let by_mode = match row.observed().and_then(|it| it.latest().mode) {
        Some("standalone") if is_gateway => Some(Role::Gateway),
        Some("standalone") => Some(Role::Standalone),
        Some("leader") => Some(Role::Leader),
        Some("follower") => Some(Role::Follower),
        Some("observer") => Some(Role::Observer),
        _ => None,
    };
    let Some(membership) = membership else { return by_mode };
    if row.is_foreign() {
        return Some(Role::NonMember);
    }
    Some(match (membership.member(row.status.id?), by_mode) {
        (None, _) => Role::NonMember,
        (Some(member), _) if member.is_observer => Role::Observer,
        (Some(_), Some(role @ (Role::Leader | Role::Follower))) => role,
        (Some(_), _) => Role::Voter,
    })
}

fn status_of(server: &Observed, id: Option<u64>, survey: &Survey) -> MemberStatus {
    // If one name resolves to several servers, only their IP addresses tell the rows apart.
    let shares_name = survey.servers.iter().any(|other| {
        other.host == server.host
            && other.address != server.address
            && !is_unused_family(other, survey)
    });
    let address =
        server.address.filter(|_| shares_name).map_or(server.host.clone(), |it| it.to_string());
    let (state, problem) = state_of(server, survey);
    let latest = server.latest();
    MemberStatus {
        problem,
        version: latest.version.map(printable),
        certificate_expiry: server.certificate_expiry,
        zxid: latest.zxid.map(|zxid| format!("{zxid:#x}")),
        lag: server.lag.filter(|_| state != Foreign),
        nodes: latest.nodes,
        // The reply to `srvr` counts the connection that has asked for it.
        connections: server.first().connections.map(|all| all.saturating_sub(1)),
        watches: server.metric("watch_count"),
        latency_ms: latest.latency_ms.filter(|latency| latency.is_finite()),
        ..MemberStatus::new(id, Some(address), state)
    }
}

/// Returns the state of `server` as seen from this machine, and its problem. `Roster::reconcile` may correct both.
///
/// The first fault decides, in this order: no usable reply to `srvr`, no service for this client, a stalled log, lag,
/// and a failed write test. A timeout or a failed session shows no cause, so it gives `Slow` or `Unchecked`.
fn state_of(server: &Observed, survey: &Survey) -> (MemberState, Option<String>) {
    let wait = exact(survey.probe_timeout);
    let is_log_idle = server.growth(FLUSHES) == Some(0) && server.growth(QUEUED) > Some(0);
    let lag = server.lag.filter(|lag| lag.millis.is_none());
    let (state, problem) = match (&server.srvr, &server.write) {
        (WordReply::Refused(why), _) => (Down, why.clone()),
        (WordReply::Unreachable(why), _) => (Unchecked, why.clone()),
        (WordReply::NoConnection, _) => (Unchecked, format!("no connection within {wait}")),
        (WordReply::Silent, _) => (Slow, format!("no reply within {wait}")),
        (WordReply::TooLong, _) => (Unchecked, "its reply is not a ZooKeeper reply".into()),
        // The survey skips the write test if `srvr` reports that the server is not serving.
        (_, None) => (NotServing, "it is starting, or is not part of a quorum".into()),
        _ if server.resumption == Some(Resumption::Unknown) => {
            (Foreign, "the other servers do not know its sessions".into())
        }
        (_, Some(WriteTest::Rejected(why))) => (Unchecked, why.clone()),
        _ if server.first().mode == Some("read-only") => {
            (NotServing, "it has no quorum, and is in read-only mode".into())
        }
        // Reads and pings are queued for the log, too. Only a commit proves that there was something to write.
        (_, Some(WriteTest::Committed { .. })) if is_log_idle => {
            let queued = counted(server.growth(QUEUED).unwrap_or_default(), "request");
            let why = format!("it has queued {queued} for its log, and written none within {wait}");
            (DiskStalled, why)
        }
        _ if lag.is_some() => {
            let behind = lag.and_then(|lag| lag.transactions);
            let behind = behind.map_or("an epoch".into(), |it| counted(it, "transaction"));
            (Lagging, format!("it is {behind} and more than {wait} behind the leader"))
        }
        (WordReply::HungUp, _) if server.has_failed_write() => (
            Unchecked,
            "it closes connections at once, as at maxClientCnxns or maxCnxns, or on a port for TLS"
                .into(),
        ),
        _ if server.has_failed_write() && server.first().mode.is_none() => {
            (Unchecked, "its reply is not a ZooKeeper reply".into())
        }
        (_, Some(WriteTest::Failed(why))) => {
            (Unchecked, format!("it replies to srvr, but a new session fails: {why}"))
        }
        (_, Some(WriteTest::TimedOut)) => {
            let log = if is_log_idle { ", and its log was not written" } else { "" };
            let seen =
                format!("it replies to srvr, but a new session did not commit within {wait}{log}");
            (Slow, seen)
        }
        (_, Some(WriteTest::Committed { .. })) => return (MemberState::Ok, None),
    };
    (state, Some(problem))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::tests::with_faults;
    use super::super::words::Numbers;
    use super::*;
    use crate::model::Lag;

    /// Changes what was observed at a server.
    type Change = fn(&mut Observed);

    /// Returns a write test that has committed through the server `id`.
    fn committed(id: i64) -> Option<WriteTest> {
        Some(WriteTest::Committed { session: id << 56, timeout: Duration::from_secs(10) })
    }

    /// Returns member 1 as a follower that commits, at a listed address that no server line has.
    fn follower() -> Observed {
        let srvr = WordReply::Text("Mode: follower".into());
        Observed {
            write: committed(1),
            ..Observed::new("zk1:2181".into(), Source::ConnectString, srvr)
        }
    }

    fn stall_log(server: &mut Observed) {
        let metrics = |queued: u64| Numbers::from([(FLUSHES.into(), 0), (QUEUED.into(), queued)]);
        server.metrics = Some((metrics(0), metrics(5)));
    }

    #[test]
    fn the_first_fault_of_a_server_decides_its_state() {
        // Each row adds a fault to those of the rows above it, and must take precedence over them.
        let rows: [(Change, MemberState, &str); 16] = [
            (|_| (), MemberState::Ok, ""),
            (|it| it.write = Some(WriteTest::TimedOut), Slow, "did not commit"),
            (|it| it.write = Some(WriteTest::Failed("reset".into())), Unchecked, "fails: reset"),
            (|it| it.srvr = WordReply::Text("HTTP".into()), Unchecked, "not a ZooKeeper reply"),
            (|it| it.srvr = WordReply::HungUp, Unchecked, "closes connections"),
            (|it| it.lag = Some(Lag { transactions: None, millis: None }), Lagging, "an epoch"),
            (
                |it| {
                    it.write = committed(1);
                    stall_log(it);
                },
                DiskStalled,
                "queued 5 requests",
            ),
            (|it| it.srvr = WordReply::Text("Mode: read-only".into()), NotServing, "read-only"),
            (|it| it.write = Some(WriteTest::Rejected("no auth".into())), Unchecked, "no auth"),
            (|it| it.resumption = Some(Resumption::Unknown), Foreign, "its sessions"),
            (|it| it.write = None, NotServing, "it is starting"),
            (|it| it.srvr = WordReply::TooLong, Unchecked, "not a ZooKeeper reply"),
            (|it| it.srvr = WordReply::Silent, Slow, "no reply"),
            (|it| it.srvr = WordReply::NoConnection, Unchecked, "no connection"),
            (|it| it.srvr = WordReply::Unreachable("no route".into()), Unchecked, "no route"),
            (|it| it.srvr = WordReply::Refused("refused".into()), Down, "refused"),
        ];
        let mut server = follower();
        for (change, expected, text) in rows {
            change(&mut server);
            let (state, problem) = state_of(&server, &Survey::default());
            let problem = problem.unwrap_or_default();
            assert_eq!(state, expected, "{text}");
            assert!(problem.contains(text), "{text}: {problem}");
        }
    }

    fn row_of(server: &Observed) -> Row<'_> {
        Row {
            status: status_of(server, Some(1), &Survey::default()),
            seen: Some(SurveyEntry { index: 0, observed: server }),
            is_listed: server.source == Source::ConnectString,
        }
    }

    /// Returns an address of member 1. It is a discovered alias that commits, unless `words` say otherwise.
    fn address(words: &str) -> Observed {
        let mut server = Observed { source: Source::Membership, ..follower() };
        for word in words.split(' ') {
            match word {
                "alias" => {}
                "direct" => server.expected_id = Some(1),
                "listed" => server.source = Source::ConnectString,
                "failing" => server.write = Some(WriteTest::TimedOut),
                "looking" => server.write = None,
                "closing" => server.srvr = WordReply::HungUp,
                _ => panic!("unknown word {word}"),
            }
        }
        server
    }

    #[test]
    fn the_better_address_represents_a_server_and_hides_no_failed_write() {
        for (old, new, expected) in [
            ("listed alias", "direct", Merge::KeepNew),
            ("listed alias", "listed direct failing", Merge::KeepNew),
            ("listed alias", "direct closing", Merge::KeepOld),
            ("direct", "listed alias", Merge::KeepOld),
            ("direct failing", "listed alias", Merge::KeepOld),
            ("direct", "direct", Merge::KeepOld),
            ("alias failing", "alias", Merge::KeepNew),
            ("listed alias failing", "direct failing", Merge::KeepOld),
            ("listed alias failing", "direct", Merge::DetachOld),
            ("listed alias looking", "alias", Merge::DetachOld),
            ("direct", "listed alias failing", Merge::DetachNew),
            ("direct", "listed alias looking", Merge::KeepOld),
            ("direct", "alias failing", Merge::KeepOld),
            ("direct failing", "listed alias failing", Merge::KeepOld),
        ] {
            let merge = merge_of(&row_of(&address(old)), &row_of(&address(new)));
            assert_eq!(merge, expected, "{old}, then {new}");
        }
    }

    #[test]
    fn the_strongest_evidence_corrects_a_voter() {
        // Member 3 leads. The columns after the faults are its followers, and the member that is examined.
        for (faults, synced, id, expected, ending) in [
            (["ok", "ok", "looking"], None, 3, Unchecked, IDLE_LEADER),
            (["ok", "ok", "stopped"], None, 3, Unchecked, REFUSING_LEADER),
            (["ok", "ok", "silent"], None, 3, Slow, "within 2s"),
            (["ok", "looking", "looking"], None, 2, NotServing, "of a quorum"),
            (["slow", "slow", "looking"], None, 3, NotServing, "of a quorum"),
            (["looking", "ok", "slow"], None, 1, NotServing, "of a quorum"),
            (["stopped", "ok", "ok"], Some(2), 1, Unchecked, "counts it as a follower"),
            (["stopped", "ok", "ok"], Some(1), 1, Down, "refused"),
            (["stopped", "ok", "ok"], None, 1, Down, "refused"),
            (["off", "ok", "ok"], Some(1), 1, Down, "has lost it"),
            (["throttled", "ok", "ok"], Some(1), 1, NotServing, "has lost it"),
            (["off", "stopped", "ok"], Some(1), 1, Unchecked, "within 2s"),
            (["off", "silent", "ok"], Some(1), 1, Unchecked, "within 2s"),
            (["stopped", "stopped", "ok"], Some(2), 1, Unchecked, "counts it as a follower"),
            (["stopped", "stopped", "ok"], Some(1), 1, Unchecked, "commits transactions"),
            (["stopped", "stopped", "ok"], Some(0), 1, Down, "refused"),
        ] {
            let mut survey = with_faults(faults);
            if let Some((_, metrics)) = &mut survey.servers[2].metrics {
                metrics.remove("synced_followers");
                metrics.extend(synced.map(|count: u64| ("synced_followers".to_owned(), count)));
            }
            let status = Roster::of(&survey).rows.remove(id - 1).status;
            assert_eq!(status.state, expected, "{faults:?}, {synced:?}");
            assert!(status.problem.unwrap().ends_with(ending), "{faults:?}, {synced:?}");
        }
    }

    #[test]
    fn an_observer_or_a_voter_with_groups_stays_down() {
        for (lines, expected) in [
            ("server.1=a:1:2", Unchecked),
            ("server.1=a:1:2\ngroup.1=1:2:3", Down),
            ("server.1=a:1:2:observer", Down),
        ] {
            let mut survey = with_faults(["stopped", "stopped", "ok"]);
            let leader = &mut survey.servers[2];
            leader.conf_members = Some(format!("{lines}\nserver.2=b:1:2\nserver.3=c:1:2"));
            leader.metrics = None;
            assert_eq!(Roster::of(&survey).rows[0].status.state, expected, "{lines}");
        }
    }

    #[test]
    fn an_address_stands_for_one_server_unless_it_is_a_balancer_or_unused() {
        use Attribution::{Irrelevant, OneServer, SeveralServers, Unknown};
        use Source::{ConnectString, Guess, Membership as Discovered};
        let keep: Change = |_| ();
        let alias: Change = |it| it.expected_id = None;
        let mix: Change = |it| it.write = committed(2);
        let ipv6: Change = |it| {
            it.host = "127.0.0.1:17842".into();
            it.address = "[::1]:17842".parse().ok();
        };
        let elsewhere: Change = |it| it.host = "elsewhere:2181".into();
        let http: Change = |it| it.srvr = WordReply::Text("HTTP".into());
        // The other two members were discovered, and member 2 is at 127.0.0.1:17842.
        let rows = [
            (ConnectString, "ok", alias, OneServer),
            (ConnectString, "slow", keep, OneServer),
            (ConnectString, "slow", alias, Unknown),
            (ConnectString, "ok", mix, SeveralServers),
            (ConnectString, "stopped", ipv6, Irrelevant),
            (ConnectString, "stopped", elsewhere, OneServer),
            (ConnectString, "off", keep, OneServer),
            (Discovered, "ok", elsewhere, OneServer),
            (Discovered, "stopped", elsewhere, Irrelevant),
            (Discovered, "stopped", keep, OneServer),
            (Discovered, "off", keep, Irrelevant),
            (Guess, "stopped", keep, OneServer),
            (Guess, "looking", keep, OneServer),
            (Guess, "slow", http, Irrelevant),
        ];
        for (index, (source, fault, change, expected)) in rows.into_iter().enumerate() {
            let mut survey = with_faults([fault, "ok", "ok"]);
            survey.servers.iter_mut().for_each(|server| server.source = Discovered);
            survey.servers[0].source = source;
            change(&mut survey.servers[0]);
            let found = attribution_of(&survey.servers[0], &survey, survey.membership().as_ref());
            assert_eq!(found, expected, "row {index}");
        }
    }

    fn members() -> Membership {
        "server.1=a:1:2\nserver.2=b:1:2\nserver.258=c:1:2\nserver.3=d:1:2:observer".parse().unwrap()
    }

    #[test]
    fn a_stated_id_beats_the_session_which_beats_the_address() {
        let roster = Roster { membership: Some(members()), rows: Vec::new(), balancer: None };
        for (mode, stated, opener, expected_id, id) in [
            ("standalone", Some(1), Some(1), Some(1), None),
            ("follower", Some(3), Some(1), Some(2), Some(3)),
            ("follower", None, None, Some(2), Some(2)),
            ("follower", None, Some(2), Some(258), Some(258)),
            ("follower", None, Some(1), Some(2), Some(1)),
            ("follower", None, Some(9), None, Some(9)),
            ("follower", None, Some(2), None, None),
        ] {
            let server = Observed {
                srvr: WordReply::Text(format!("Mode: {mode}")),
                settings: stated.map(|id: u64| Numbers::from([("serverId".to_owned(), id)])),
                write: opener.and_then(committed),
                expected_id,
                ..follower()
            };
            assert_eq!(
                roster.id_of(&server),
                id,
                "{mode}, {stated:?}, {opener:?}, {expected_id:?}"
            );
        }
    }

    #[test]
    fn the_configuration_decides_who_votes_and_the_mode_decides_the_rest() {
        let members = members();
        let known = Some(&members);
        for (membership, id, state, mode, expected) in [
            (None, None, Slow, "standalone\nNode count: 0", Some(Role::Gateway)),
            (None, None, Slow, "standalone", Some(Role::Standalone)),
            (None, None, Slow, "observer", Some(Role::Observer)),
            (None, None, Slow, "read-only", None),
            (known, Some(1), Foreign, "leader", Some(Role::NonMember)),
            (known, None, Slow, "leader", None),
            (known, Some(9), Slow, "follower", Some(Role::NonMember)),
            (known, Some(3), Slow, "follower", Some(Role::Observer)),
            (known, Some(1), Slow, "leader", Some(Role::Leader)),
            (known, Some(1), Slow, "follower", Some(Role::Follower)),
            (known, Some(1), Slow, "observer", Some(Role::Voter)),
        ] {
            let server = Observed { srvr: WordReply::Text(format!("Mode: {mode}")), ..follower() };
            let row = Row { status: MemberStatus::new(id, None, state), ..row_of(&server) };
            assert_eq!(role_of(&row, membership), expected, "{id:?}, {state:?}, {mode}");
        }
    }

    #[test]
    fn a_nameless_server_is_a_missing_member_only_if_there_is_one_of_each() {
        for (faults, expected) in [
            (["stopped", "ok", "ok"], vec![Some(1), Some(2), Some(3)]),
            (["stopped", "stopped", "ok"], vec![Some(1), Some(2), Some(3), None, None]),
        ] {
            let mut survey = with_faults(faults);
            survey.servers.iter_mut().for_each(|server| server.expected_id = None);
            let ids: Vec<_> = Roster::of(&survey).rows.iter().map(|row| row.status.id).collect();
            assert_eq!(ids, expected, "{faults:?}");
        }
    }
}
