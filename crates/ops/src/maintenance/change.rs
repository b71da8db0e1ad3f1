//! Adds, removes, promotes and demotes members by dynamic reconfiguration.
//!
//! Servers check little: they accept a duplicate address, an unknown id, and new voters that do not run. A change that
//! the new voters cannot acknowledge leaves the ensemble without a leader. So each step changes one member, and is
//! sent only when a majority of both the old and the new voters has just been verified as healthy.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::lookup_host;
use tokio::time::timeout;
use zkcells::conn::servers::ServerSession;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Hosts, Multi, Version, ZkPath};
use zkcells_wire::membership::{CONFIG_NODE, Member, Membership, is_loopback};

use super::gate::{exclude_others, granted_for, in_the_way};
use super::proof::{GateOptions, MemberError, Proof, TreeEvidence};
use crate::model::text::counted;
use crate::model::{MemberState, MemberStatus, Target, Unchecked};
use crate::reservation::{self, ReservationData};

/// How long the ensemble may take to show the outcome of a change. Removing the leader causes an election.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(60);

const SEVERAL_ADDRESSES: &str = "several addresses for one member are not supported";

/// What the operator wants. A member is named by its id, its address or its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeRequest<'a> {
    /// Adds a server line, or gives a vote to the observer with this name. A member's own line with another role
    /// promotes or demotes it.
    Add(&'a str),
    /// Removes a member.
    Remove(&'a str),
    /// Makes a voter an observer.
    Demote(&'a str),
    /// Adds the server line `new`, and then removes the member `old`.
    #[allow(missing_docs, reason = "the variant explains both")]
    Replace { old: &'a str, new: &'a str },
}

/// One step of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds this server.
    Add(Member),
    /// Removes this member.
    Remove(Member),
    /// Gives a member this line, which differs in its role.
    SetRole(Member),
}

impl Change {
    fn member(&self) -> &Member {
        match self {
            Change::Add(member) | Change::Remove(member) | Change::SetRole(member) => member,
        }
    }

    fn applied_to(&self, before: &Membership) -> Membership {
        let mut after = before.clone();
        after.members.retain(|it| it.id != self.member().id);
        if !matches!(self, Change::Remove(_)) {
            after.members.push(self.member().clone());
        }
        after
    }

    fn is_in(&self, membership: &Membership) -> bool {
        let role = membership.member(self.member().id).map(|it| it.is_observer);
        role == (!matches!(self, Change::Remove(_))).then_some(self.member().is_observer)
    }

    /// Returns the id of the voter that loses its vote.
    fn lost_voter(&self) -> Option<u64> {
        match self {
            Change::Remove(member) if !member.is_observer => Some(member.id),
            Change::SetRole(member) if member.is_observer => Some(member.id),
            _ => None,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Add(member) => write!(f, "add {member}"),
            Change::Remove(member) => write!(f, "remove {member}"),
            Change::SetRole(member) if member.is_observer => write!(f, "demote to {member}"),
            Change::SetRole(member) => write!(f, "promote to {member}"),
        }
    }
}

/// A checked plan to change the members, one step at a time.
///
/// ```no_run
/// # async fn replace(target: &zkcells_ops::Target) -> Result<(), zkcells_ops::MemberError> {
/// let options = zkcells_ops::GateOptions::default();
/// let request = zkcells_ops::ChangeRequest::Replace { old: "1", new: "4=zk4:2888:3888;2181" };
/// let mut plan = zkcells_ops::ChangePlan::new(target, request, &options).await?;
/// while let Some(change) = plan.apply_next().await? {
///     println!("done: {change}");
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ChangePlan<'a> {
    target: Target,
    options: &'a GateOptions,
    steps: Vec<Change>,
    /// The configuration that the next step expects.
    membership: Membership,
    /// The id and the client address of the server that is added.
    newcomer: Option<(u64, Hosts)>,
    notes: Vec<String>,
    unchecked: Vec<Unchecked>,
}

impl<'a> ChangePlan<'a> {
    /// Plans the steps for `request`. Changes nothing.
    ///
    /// A new server must already run, with the current members and itself in its configuration.
    ///
    /// # Errors
    ///
    /// `Invalid` if the line is malformed or collides with a member, if a name is not a member's, if
    /// reconfiguration is off, or if the client lacks the permission. `Unsafe` if the quorum or confirmed writes would be at risk.
    pub async fn new(
        target: &Target,
        request: ChangeRequest<'_>,
        options: &'a GateOptions,
    ) -> Result<Self, MemberError> {
        let line = match request {
            ChangeRequest::Add(name) if !name.contains('=') => None,
            ChangeRequest::Add(line) | ChangeRequest::Replace { new: line, .. } => {
                Some(parse_line(line)?)
            }
            _ => None,
        };
        let current = Proof::start(target, None, options).await?;
        let steps = steps_for(request, line, &current)?;
        let mut newcomer = None;
        if let Some(Change::Add(member)) = steps.first() {
            check_collisions(member, &current.membership, options).await?;
            newcomer = Some((member.id, client_address(member, &current.membership, target)?));
        }
        if current.membership.version == 0 {
            return Err(reconfiguration_is_off());
        }
        let proof = match newcomer {
            Some(_) => Proof::start(target, newcomer.clone(), options).await?,
            None => current,
        };
        let membership = proof.membership.clone();
        let mut plan = ChangePlan {
            target: target.clone(),
            options,
            steps,
            membership,
            newcomer,
            notes: Vec::new(),
            unchecked: Vec::new(),
        };
        plan.check(&proof)?;
        let mut proof =
            proof.with_trees(TreeEvidence::Certain, target, plan.newcomer.clone(), options).await?;
        plan.check(&proof)?;
        proof.rely_on(&plan.involved(), options);
        plan.add_notes(&proof)?;
        plan.check_election(&mut proof).await?;
        plan.unchecked = proof.unchecked(options)?;
        if let Some(other) =
            proof.reservations().iter().find(|it| Some(it.claim.member) != plan.leaving())
        {
            return Err(in_the_way(other));
        }
        check_permission(&proof, target).await?;
        Ok(plan)
    }

    /// Returns the steps that are not applied yet.
    pub fn steps(&self) -> &[Change] {
        &self.steps
    }

    /// Returns the configuration on which the next step is conditional; after the last step, the result.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the consequences that an operator should know.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Returns what could not be checked so far. Each step adds to it.
    pub fn unchecked(&self) -> &[Unchecked] {
        &self.unchecked
    }

    fn result(&self) -> Membership {
        self.steps.iter().fold(self.membership.clone(), |before, step| step.applied_to(&before))
    }

    fn leaving(&self) -> Option<u64> {
        self.steps
            .iter()
            .find(|step| matches!(step, Change::Remove(_)))
            .map(|step| step.member().id)
    }

    fn lost_voter(&self) -> Option<u64> {
        self.steps.iter().find_map(Change::lost_voter)
    }

    fn add_notes(&mut self, proof: &Proof) -> Result<(), MemberError> {
        let before = self.membership.voters().count();
        let after = self.result().voters().count();
        let spare = after.saturating_sub(1) / 2;
        let may_be_healthy = |id| proof.problem(id).is_none() || proof.is_unchecked_voter(id);
        let loses_healthy_voter = after < before && self.lost_voter().is_some_and(may_be_healthy);
        if spare == 0 && loses_healthy_voter && !self.options.allows_degraded {
            return Err(MemberError::Unsafe(format!(
                "{} cannot tolerate a failure; use \"zk member replace\", or accept that with --allow-degraded",
                counted(after as u64, "voter")
            )));
        }
        self.notes.push(match after {
            1 => "afterwards there is one voter, so the loss of its disk loses confirmed writes"
                .into(),
            _ => format!("afterwards there are {after} voters, of which {spare} can fail"),
        });
        if let Some(id) = self.lost_voter().filter(|id| proof.may_lead(*id)) {
            let leads = if proof.leader.is_some() {
                "leads, so there will"
            } else {
                "may lead, so there may"
            };
            self.notes.push(format!(
                "member {id} {leads} be an election, and all clients reconnect; if you replace several members, replace the leader last"
            ));
        }
        Ok(())
    }

    /// Fails if the plan takes the leader's vote, and the remaining voters could not elect another.
    async fn check_election(&self, proof: &mut Proof) -> Result<(), MemberError> {
        let Some(id) = self.lost_voter().filter(|id| proof.may_lead(*id)) else { return Ok(()) };
        let voters: Vec<_> = self.result().voters().map(|it| it.id).collect();
        proof.check_election(id, &voters, self.options).await
    }

    /// Returns the servers on which the steps rely: the voters before and after them, and a server that is added.
    fn involved(&self) -> Vec<u64> {
        let changed =
            self.steps.iter().filter(|it| !matches!(it, Change::Remove(_))).map(Change::member);
        let ids: BTreeSet<_> = self.membership.voters().chain(changed).map(|it| it.id).collect();
        ids.into_iter().collect()
    }

    /// Fails unless all remaining steps are safe according to `proof`.
    fn check(&self, proof: &Proof) -> Result<(), MemberError> {
        if proof.membership.version != self.membership.version {
            return Err(changed_meanwhile());
        }
        if proof.has_different_voters(self.options) {
            let why = "the members list different voters; see zk doctor, or ignore that with --skip configs-differ";
            return Err(MemberError::Unsafe(why.into()));
        }
        proof.check_others(self.leaving())?;
        let mut before = self.membership.clone();
        for step in &self.steps {
            self.check_joining(step, proof)?;
            let after = step.applied_to(&before);
            check_step(step, [&before, &after], &|id| proof.problem(id), self.options)?;
            before = after;
        }
        Ok(())
    }

    /// Fails unless the server that joins in `step`, or gets a vote, is healthy.
    fn check_joining(&self, step: &Change, proof: &Proof) -> Result<(), MemberError> {
        let member = step.member();
        let is_absent =
            |it: &MemberStatus| matches!(it.state, MemberState::Down | MemberState::Unchecked);
        if let (Change::Add(_), Some((_, address))) = (step, &self.newcomer)
            && proof.report.member(member.id).is_none_or(is_absent)
        {
            return Err(MemberError::Unsafe(format!(
                "no server with the id {0} serves at {address}; if it runs at another address, add that to the connect string; otherwise start it first, with {0} in myid, an empty data directory, and a zoo.cfg that has the settings of the members, the lines of {CONFIG_NODE}, and {member}",
                member.id
            )));
        }
        let is_joining = !matches!(step, Change::Remove(_)) && step.lost_voter().is_none();
        proof
            .problem(member.id)
            .filter(|_| is_joining)
            .map_or(Ok(()), |why| Err(MemberError::Unsafe(why)))
    }

    /// Checks the members again, applies the next step, and returns it; `None` after the last.
    ///
    /// # Errors
    ///
    /// `Unsafe` if the step was not sent, or was refused. `Invalid` if the configuration has changed since the plan,
    /// if the client lacks the permission, or if the outcome is unknown.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the step may be applied. [`status`](crate::status) shows the members.
    pub async fn apply_next(&mut self) -> Result<Option<Change>, MemberError> {
        let Some(step) = self.steps.first().cloned() else { return Ok(None) };
        let first = Proof::start(&self.target, self.newcomer.clone(), self.options).await?;
        self.check(&first)?;
        // The connect string may have nothing but the member that leaves.
        self.target = self.target.clone().with_servers(&first.addresses());
        let leaving = self.leaving();
        let claim = ReservationData::new(step.member().id, self.options.holder.clone());
        let is_leaving = |other: &ReservationData| Some(other.member) == leaving;
        let (session, check) = exclude_others(&first, &self.target, &claim, &is_leaving).await?;
        let applied = self.apply(&step, &session, &check).await;
        // If the session cannot be closed, it expires, and its check with it.
        let _ = session.close().await;
        self.membership = applied?;
        self.steps.remove(0);
        Ok(Some(step))
    }

    async fn apply(
        &mut self,
        step: &Change,
        session: &ServerSession,
        check: &ZkPath,
    ) -> Result<Membership, MemberError> {
        let proof = Proof::start(&self.target, self.newcomer.clone(), self.options).await?;
        let compared = proof.with_trees(
            TreeEvidence::Certain,
            &self.target,
            self.newcomer.clone(),
            self.options,
        );
        let mut proof = compared.await?;
        self.check(&proof)?;
        self.check_election(&mut proof).await?;
        proof.hold(&self.involved(), &self.target, self.options).await?;
        self.check(&proof)?;
        for gap in proof.unchecked(self.options)? {
            if self.unchecked.iter().all(|known| known.check != gap.check) {
                self.unchecked.push(gap);
            }
        }
        // A session that has lost its connection sends nothing, so the reservation still holds.
        session
            .sync("/")
            .await
            .map_err(|err| MemberError::Unsafe(format!("the leader was lost: {err}")))?;
        let line = step.member().to_string();
        let id = step.member().id.to_string();
        let (joining, leaving): (&[&str], &[&str]) =
            if let Change::Remove(_) = step { (&[], &[&id]) } else { (&[&line], &[]) };
        let sending = session.reconfigure(joining, leaving, self.membership.version);
        match timeout(self.options.checks.read_timeout, sending).await {
            Ok(Err(err)) if err.kind() != ErrorKind::ConnectionLoss => Err(refusal(err)),
            _ => self.outcome(step, check).await,
        }
    }

    /// Reads the configuration through a new session, and clears the reservations of a step that was applied.
    async fn outcome(&self, step: &Change, check: &ZkPath) -> Result<Membership, MemberError> {
        let (conn, _) = self.target.connect_patiently(OUTCOME_TIMEOUT)?;
        let read = read_outcome(&*conn, step, check).await;
        // A session that cannot be closed expires.
        let _ = conn.close().await;
        match read {
            Ok(membership) if step.is_in(&membership) => Ok(membership),
            Ok(_) => Err(MemberError::Invalid(format!(
                "\"{step}\" got no reply, and the configuration does not show the change yet; check \"zk status\" before you try again"
            ))),
            Err(err) => Err(MemberError::Invalid(format!(
                "the outcome of \"{step}\" is unknown ({err}); keep all old and new members running, and check \"zk status\""
            ))),
        }
    }
}

/// Returns the steps for `request`, whose server line is `line`.
fn steps_for(
    request: ChangeRequest<'_>,
    line: Option<Member>,
    proof: &Proof,
) -> Result<Vec<Change>, MemberError> {
    let member = |name| {
        let member = proof.membership.member(proof.find(name)?.0);
        member.cloned().ok_or_else(changed_meanwhile)
    };
    let with_role = |member: Member, is_observer: bool| {
        if member.is_observer == is_observer {
            let role = if is_observer { "an observer" } else { "a voter" };
            return Err(MemberError::Invalid(format!("member {} is already {role}", member.id)));
        }
        if proof.has_several_addresses() {
            return Err(MemberError::Invalid(SEVERAL_ADDRESSES.into()));
        }
        Ok(Change::SetRole(Member { is_observer, ..member }))
    };
    let mut steps = Vec::new();
    match (request, line) {
        (ChangeRequest::Add(name), None) => steps.push(with_role(member(name)?, false)?),
        (ChangeRequest::Demote(name), _) => steps.push(with_role(member(name)?, true)?),
        (_, None) => {}
        (_, Some(new)) => {
            let is_same =
                |old: &&Member| Member { is_observer: old.is_observer, ..new.clone() } == **old;
            steps.push(match proof.membership.member(new.id).filter(is_same) {
                Some(old) => with_role(old.clone(), new.is_observer)?,
                None => Change::Add(new),
            });
        }
    }
    if let ChangeRequest::Remove(name) | ChangeRequest::Replace { old: name, .. } = request {
        steps.push(Change::Remove(member(name)?));
    }
    Ok(steps)
}

/// Fails unless healthy voters are a majority `before` and `after` the `step`.
///
/// So dead members can be removed one by one. A healthy voter may leave an ensemble with dead ones only if the options
/// allow that.
fn check_step(
    step: &Change,
    [before, after]: [&Membership; 2],
    problem: &dyn Fn(u64) -> Option<String>,
    options: &GateOptions,
) -> Result<(), MemberError> {
    if after.voters().next().is_none() {
        return Err(MemberError::Invalid("an ensemble needs a voter; add another first".into()));
    }
    let mut problems = Vec::new();
    for (membership, when) in [(before, "before"), (after, "after")] {
        problems = membership.voters().filter_map(|it| problem(it.id)).collect();
        let healthy = membership.voters().count() - problems.len();
        if healthy < membership.majority() {
            return Err(MemberError::Unsafe(format!(
                "{when} \"{step}\", a quorum needs {} voters, and only {healthy} are known to be healthy; {}",
                membership.majority(),
                problems.join("; ")
            )));
        }
    }
    // The leader counts an observer only after its promotion, and refuses a change for which it sees no quorum.
    let voting = after.voters().count() - problems.len() - 1;
    if matches!(step, Change::SetRole(member) if !member.is_observer) && voting < after.majority() {
        return Err(MemberError::Invalid(format!(
            "ZooKeeper promotes an observer only if the other voters are a majority of the result; remove member {}, \
             and add it again as a participant",
            step.member().id
        )));
    }
    let loses_healthy_voter = step.lost_voter().is_some_and(|id| problem(id).is_none());
    if loses_healthy_voter && !problems.is_empty() && !options.allows_degraded {
        return Err(MemberError::Unsafe(format!(
            "{}; repair or remove that first, or accept a bare majority with --allow-degraded",
            problems.join("; ")
        )));
    }
    Ok(())
}

async fn read_outcome(conn: &dyn Conn, step: &Change, check: &ZkPath) -> Result<Membership, Error> {
    conn.sync("/").await?;
    let config = conn.get(CONFIG_NODE).await?;
    let membership = String::from_utf8_lossy(&config.data).parse::<Membership>();
    let membership = membership
        .map_err(|why| Error::new("get", CONFIG_NODE, ErrorKind::BadData).with_detail(why))?;
    // An election has cut off the session that owns this node.
    reservation::end(conn, check.as_str()).await?;
    if matches!(step, Change::Remove(_)) && step.is_in(&membership) {
        for it in granted_for(conn, step.member().id).await? {
            reservation::end(conn, &it.path).await?;
        }
    }
    Ok(membership)
}

/// Fails unless the client may write the configuration. The transaction that tries it can never be applied.
async fn check_permission(proof: &Proof, target: &Target) -> Result<(), MemberError> {
    let session = proof.open(target).await?;
    let steps = Multi::new().set(CONFIG_NODE, "", Version::Exact(i32::MAX));
    let tried = session.multi(steps.check(format!("{CONFIG_NODE}/missing"), Version::Any)).await;
    // A session that cannot be closed expires.
    let _ = session.close().await;
    match tried {
        Err(err) if err.kind() == ErrorKind::NoAuth => Err(refusal(err)),
        _ => Ok(()),
    }
}

fn parse_line(line: &str) -> Result<Member, MemberError> {
    let invalid = |why: &str| {
        MemberError::Invalid(format!(
            "{why}; expected ID=HOST:QUORUM_PORT:ELECTION_PORT[:observer];CLIENT_PORT[;TLS_PORT], in quotes"
        ))
    };
    let member: Member = line.parse().map_err(|why: String| invalid(&why))?;
    if line.contains('|') || line.matches(';').count() > 2 {
        return Err(invalid(SEVERAL_ADDRESSES));
    }
    if member.client_port.or(member.tls_port).is_none() {
        return Err(invalid("the client port is missing"));
    }
    Ok(member)
}

async fn check_collisions(
    new: &Member,
    membership: &Membership,
    options: &GateOptions,
) -> Result<(), MemberError> {
    if let Some(old) = membership.member(new.id) {
        return Err(MemberError::Invalid(format!(
            "the id {} is taken by {old}; a new server needs a new id, because it would vote with an empty log under the old one",
            new.id
        )));
    }
    if new.tls_port.is_none() && membership.members.iter().all(|it| it.tls_port.is_some()) {
        return Err(MemberError::Invalid(
            "the other server lines end with a TLS port, and a server closes its TLS port if its line has none; add ;TLS_PORT".into(),
        ));
    }
    let members: Vec<_> =
        membership.members.iter().chain([new]).map(|it| endpoints(it, options)).collect();
    let mut members = join_all(members).await;
    let own = members.pop().unwrap_or_default();
    let mut taken: Vec<String> = members.into_iter().flatten().flatten().collect();
    for spellings in own {
        if let Some(address) = spellings.iter().find(|it| taken.contains(it)) {
            return Err(MemberError::Invalid(format!(
                "the address {address} would be in the configuration twice"
            )));
        }
        taken.extend(spellings);
    }
    Ok(())
}

/// Returns each `host:port` of `member`, as it is written, and as this machine resolves it.
async fn endpoints(member: &Member, options: &GateOptions) -> Vec<Vec<String>> {
    let peers =
        [member.quorum_port, member.election_port].map(|port| format!("{}:{port}", member.host));
    let mut all = Vec::new();
    let listener = |host: &Option<String>, port: Option<u16>| {
        let own = format!("{}:{}", member.host, port?);
        // Each machine has its own loopback interface.
        let stated = host.as_ref().and_then(|host| Some(format!("{host}:{}", port?)));
        Some(stated.filter(|it| !is_loopback(it)).unwrap_or(own))
    };
    let clients = [
        listener(&member.client_host, member.client_port),
        listener(&member.tls_host, member.tls_port),
    ];
    for written in peers.into_iter().chain(clients.into_iter().flatten()) {
        let resolved = timeout(options.checks.probe_timeout, lookup_host(written.clone())).await;
        let resolved = resolved.into_iter().flatten().flatten().map(|address| address.to_string());
        all.push(resolved.chain([written.to_lowercase()]).collect());
    }
    all
}

/// Returns where this client reaches the new member.
fn client_address(
    new: &Member,
    membership: &Membership,
    target: &Target,
) -> Result<Hosts, MemberError> {
    let listed = target.hosts().map_or(&[][..], Hosts::hosts);
    let after = Change::Add(new.clone()).applied_to(membership);
    let address = after.address_for(new, listed, target.transport()).or(new.client_address());
    Ok(address.unwrap_or_default().parse()?)
}

fn reconfiguration_is_off() -> MemberError {
    MemberError::Invalid(
        "reconfiguration is off; set reconfigEnabled=true and standaloneEnabled=false in each zoo.cfg, \
         end each server line with ;CLIENT_PORT, and apply that with \"zk member restart\""
            .into(),
    )
}

fn changed_meanwhile() -> MemberError {
    MemberError::Invalid("the members have changed since the plan was made; make a new plan".into())
}

fn refusal(err: Error) -> MemberError {
    match err.kind() {
        ErrorKind::Unsupported => reconfiguration_is_off(),
        ErrorKind::BadVersion => changed_meanwhile(),
        ErrorKind::NoAuth => MemberError::Invalid(format!(
            "permission denied: this client is not the super user of the servers, and may not write {CONFIG_NODE}; check --auth, and their superDigest"
        )),
        ErrorKind::NotSent | ErrorKind::Contended => {
            MemberError::Unsafe(err.detail().unwrap_or_default().into())
        }
        ErrorKind::BadArguments => MemberError::Invalid(
            "the servers rejected the new configuration; a single voter needs standaloneEnabled=false".into(),
        ),
        _ => err.with_op("reconfig").into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether `step` is allowed for the voters 1 to `voters`, of which `dead` are down.
    fn allows(voters: u64, dead: &[u64], step: Change) -> bool {
        let before =
            Membership { members: (1..=voters).map(member).collect(), ..Membership::default() };
        let problem = |id| dead.contains(&id).then(|| "down".to_string());
        check_step(&step, [&before, &step.applied_to(&before)], &problem, &GateOptions::default())
            .is_ok()
    }

    fn member(id: u64) -> Member {
        format!("{id}=zk{id}:1:2;3").parse().unwrap()
    }

    #[test]
    fn dead_voters_can_be_replaced_while_a_majority_is_healthy() {
        assert!(allows(5, &[4, 5], Change::Remove(member(4))));
        assert!(allows(5, &[4, 5], Change::Add(member(6))));
        assert!(!allows(5, &[4, 5], Change::Remove(member(1))));
        assert!(!allows(5, &[5], Change::Remove(member(1))));
        assert!(!allows(4, &[3, 4], Change::Remove(member(4))));
        assert!(!allows(1, &[], Change::Remove(member(1))));
    }

    #[test]
    fn an_observer_is_promoted_only_if_zookeeper_would_see_a_quorum() {
        assert!(allows(3, &[], Change::SetRole(member(4))));
        assert!(!allows(3, &[3], Change::SetRole(member(4))));
        assert!(!allows(1, &[], Change::SetRole(member(2))));
    }
}
