//! Adds and removes members by dynamic reconfiguration.
//!
//! Servers check little: they accept a duplicate address, an unknown id, and new voters that do not run. A change that
//! the new voters cannot acknowledge leaves the ensemble without a leader. So each step changes one member, and is
//! sent only when every voter of the new configuration has just been proved sound.

use std::fmt;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::lookup_host;
use tokio::time::timeout;
use zkcells::unstable::servers::ServerSession;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Hosts, Multi, Version, ZkPath};
use zkcells_wire::membership::{CONFIG_NODE, Member, Membership, Transport};

use super::gate::{exclude_others, granted_for, in_the_way};
use super::proof::{GateOptions, MemberError, Proof};
use crate::model::text::counted;
use crate::model::{MemberState, Target};
use crate::reservation::{self, Claim};

/// How long the ensemble may take to show the outcome of a change. Removing the leader causes an election.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(60);

/// One step of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds this server.
    Add(Member),
    /// Removes this member.
    Remove(Member),
}

impl Change {
    fn member(&self) -> &Member {
        match self {
            Change::Add(member) | Change::Remove(member) => member,
        }
    }

    fn applied_to(&self, before: &Membership) -> Membership {
        let mut after = before.clone();
        after.members.retain(|it| it.id != self.member().id);
        if let Change::Add(member) = self {
            after.members.push(member.clone());
        }
        after
    }

    fn is_in(&self, membership: &Membership) -> bool {
        membership.member(self.member().id).is_some() == matches!(self, Change::Add(_))
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Add(member) => write!(f, "add {member}"),
            Change::Remove(member) => write!(f, "remove {member}"),
        }
    }
}

/// A checked plan to add a server, to remove a member, or to do both in that order.
///
/// ```no_run
/// # async fn replace(target: &zkcells_ops::Target) -> Result<(), zkcells_ops::MemberError> {
/// let options = zkcells_ops::GateOptions::default();
/// let new = Some("4=zk4:2888:3888;2181");
/// let mut plan = zkcells_ops::ChangePlan::new(target, new, Some("1"), &options).await?;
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
}

impl<'a> ChangePlan<'a> {
    /// Plans to add the server line `joining`, and to remove `leaving`: an id, an address or a host. Changes nothing.
    ///
    /// The new server must already run, with the current members and itself in its configuration.
    ///
    /// # Errors
    ///
    /// `Invalid` if the line is malformed or collides with a member, if `leaving` is not a member, if
    /// reconfiguration is off, or if the client lacks the permission. `Unsafe` if the quorum or confirmed writes would be at risk.
    pub async fn new(
        target: &Target,
        joining: Option<&str>,
        leaving: Option<&str>,
        options: &'a GateOptions,
    ) -> Result<Self, MemberError> {
        let joining = joining.map(parse_line).transpose()?;
        let current = Proof::start(target, None, options).await?;
        let mut steps = Vec::from_iter(joining.clone().map(Change::Add));
        if let Some(name) = leaving {
            steps.extend(
                current.membership.member(current.find(name)?.0).cloned().map(Change::Remove),
            );
        }
        let mut newcomer = None;
        if let Some(member) = &joining {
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
        };
        plan.check(&proof)?;
        plan.add_notes(&proof)?;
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

    /// Returns the consequences that an operator should know, and what could not be checked.
    pub fn notes(&self) -> &[String] {
        &self.notes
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

    fn add_notes(&mut self, proof: &Proof) -> Result<(), MemberError> {
        let before = self.membership.voters().count();
        let after = self.result().voters().count();
        let spare = after.saturating_sub(1) / 2;
        let loses_sound_voter =
            after < before && self.leaving().is_some_and(|id| proof.doubt(id).is_none());
        if after < 2 && after < before {
            return Err(MemberError::Invalid(
                "one voter cannot keep confirmed writes safe; add another first".into(),
            ));
        }
        if spare == 0 && loses_sound_voter && !self.options.allows_degraded {
            return Err(MemberError::Unsafe(format!(
                "{after} voters cannot tolerate a failure; use \"zk member replace\", or accept that with --allow-degraded"
            )));
        }
        self.notes.push(format!(
            "afterwards there are {}, of which {spare} can fail",
            counted(after as u64, "voter")
        ));
        if self.leaving() == Some(proof.leader) {
            self.notes.push(format!(
                "member {} leads, so there will be an election, and all clients reconnect; if you replace several members, take the leader last",
                proof.leader
            ));
        }
        Ok(())
    }

    /// Returns the servers that must be sound: all voters of the result, and the server that is added.
    fn needed(&self) -> Vec<u64> {
        let result = self.result();
        let is_new = |id| self.membership.member(id).is_none();
        result
            .members
            .iter()
            .filter(|it| !it.is_observer || is_new(it.id))
            .map(|it| it.id)
            .collect()
    }

    /// Fails unless the next step is safe according to `proof`.
    fn check(&self, proof: &Proof) -> Result<(), MemberError> {
        if proof.membership.version != self.membership.version {
            return Err(changed_meanwhile());
        }
        if let Some(Change::Add(member)) = self.steps.first()
            && let Some((_, address)) = &self.newcomer
            && proof
                .report
                .member(member.id)
                .is_none_or(|it| matches!(it.state, MemberState::Down | MemberState::Unchecked))
        {
            return Err(MemberError::Unsafe(format!(
                "no server with the id {0} serves at {address}; start it first, with {0} in myid, an empty data directory, and a zoo.cfg that has the settings of the members, the lines of {CONFIG_NODE}, and {member}",
                member.id
            )));
        }
        let doubts: Vec<_> = self.needed().into_iter().filter_map(|id| proof.doubt(id)).collect();
        if !doubts.is_empty() {
            return Err(MemberError::Unsafe(format!(
                "every voter of the new configuration must be sound; {}",
                doubts.join("; ")
            )));
        }
        Ok(())
    }

    /// Proves the members again, applies the next step, and returns it; `None` after the last.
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
        let claim = Claim::new(step.member().id, self.options.holder.clone());
        let is_leaving = |other: &Claim| Some(other.member) == leaving;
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
        let mut proof = Proof::start(&self.target, self.newcomer.clone(), self.options).await?;
        self.check(&proof)?;
        proof.hold(&self.needed(), &self.target, self.options).await?;
        self.check(&proof)?;
        for note in proof.notes {
            if !self.notes.contains(&note) {
                self.notes.push(note);
            }
        }
        // A session that has lost its connection sends nothing, so the reservation still holds.
        session
            .sync("/")
            .await
            .map_err(|err| MemberError::Unsafe(format!("the leader was lost: {err}")))?;
        let text = match step {
            Change::Add(member) => member.to_string(),
            Change::Remove(member) => member.id.to_string(),
        };
        let one = [text.as_str()];
        let (joining, leaving): (&[&str], &[&str]) =
            if let Change::Add(_) = step { (&one, &[]) } else { (&[], &one) };
        let sending = session.reconfigure(joining, leaving, self.membership.version);
        match timeout(self.options.checks.read_timeout, sending).await {
            Ok(Err(err)) if err.kind() != ErrorKind::ConnectionLoss => Err(refusal(err)),
            _ => self.outcome(step, check).await,
        }
    }

    /// Reads the configuration through a new session, and ends the reservations of a step that was applied.
    async fn outcome(&self, step: &Change, check: &ZkPath) -> Result<Membership, MemberError> {
        let (conn, _) = self.target.connect_patiently(OUTCOME_TIMEOUT)?;
        let read = read_outcome(&*conn, step, check).await;
        // A session that cannot be closed expires.
        let _ = conn.close().await;
        match read {
            Ok(membership) if step.is_in(&membership) => Ok(membership),
            Ok(_) => Err(MemberError::Invalid(format!(
                "\"{step}\" got no reply, and the configuration does not have it so far; check \"zk status\" before you try again"
            ))),
            Err(err) => Err(MemberError::Invalid(format!(
                "the outcome of \"{step}\" is unknown ({err}); keep all old and new members running, and check \"zk status\""
            ))),
        }
    }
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
    let session = proof.open(proof.leader, target).await?;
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
            "{why}; expected ID=HOST:QUORUM_PORT:ELECTION_PORT[:observer];CLIENT_PORT, in quotes"
        ))
    };
    let member: Member = line.parse().map_err(|why: String| invalid(&why))?;
    if line.contains('|') || line.matches(';').count() > 1 {
        return Err(invalid("several addresses for one member are not supported"));
    }
    if member.client_port.is_none() {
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
    for written in peers.into_iter().chain(member.client_address()) {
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
    let transport = if target.config.tls.is_some() { Transport::Tls } else { Transport::Plain };
    let listed = target.hosts().map_or(&[][..], Hosts::hosts);
    let after = Change::Add(new.clone()).applied_to(membership);
    let address = after.address_for(new, listed, transport).or(new.client_address());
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
        _ => err.with_op("reconfig").into(),
    }
}
