//! `GlobalConn::init`: sets up a replicated cell, and applies changes of its configuration.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::nodes::{Applied, Definition, MemberIdentity, MemberState, Term, json, needed, random};
use super::route::Route;
use super::topology::MemberSurvey;
use super::{GlobalConn, ReplicatedCell};
use crate::cells::Replicas;
use crate::conn::ConnExt as _;
use crate::model::{Error, ErrorKind, Mode, Moment, Multi, Op, Request, Result, Version, ZkPath};
use crate::runtime::background::sleep;
use crate::tree::{self, ScanOptions};

/// The pause between two checks whether the replicas are complete.
const SETTLE_INTERVAL: Duration = Duration::from_millis(100);

/// The policy of `init` for an ensemble that already has nodes or an invalid identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Existing {
    /// Fail with an error.
    #[default]
    Refuse,
    /// Replace the ensemble's tree with the primary's.
    Overwrite,
}

/// The operator's choices for [`GlobalConn::init_with`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Setup {
    /// What happens to an ensemble that already has nodes.
    pub existing: Existing,
    /// Confirms that the ensembles that were removed or replaced were not promoted, and stay off.
    ///
    /// Without it, `init` removes no member, because the member could be a second primary. An ensemble that has lost
    /// its data counts as replaced: it looks the same as a new ensemble at the old address.
    pub removed_are_off: bool,
    /// Allows changing the cell's `top` and `excluded`. From then on, clients with the old values are refused.
    pub redefine: bool,
}

impl From<Existing> for Setup {
    fn from(existing: Existing) -> Self {
        Setup { existing, ..Setup::default() }
    }
}

impl GlobalConn {
    /// Makes the ensembles the members of the cell, stores `require`, `max_lease`, `top` and `excluded`, and waits
    /// until all have the tree. Meanwhile, [`status`](Self::status) shows the progress.
    ///
    /// Run it once for a new cell, and again after one of these options has changed, or an ensemble was added.
    /// If an ensemble was removed or has lost its data, use [`Setup::removed_are_off`].
    /// If `max_lease` is lower than before, the call waits for the old `max_lease`.
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if a replica has nodes that were not replicated so far, the primary is lost, or
    /// [removed ensembles](Setup::removed_are_off) may have been promoted. `Config` if the cell has another `top` or
    /// `excluded`; see [`Setup::redefine`]. `BadArguments` if `max_lease` is out of range. The error of an unreachable
    /// ensemble.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, another call finishes the setup. If a replica was being overwritten, that call may
    /// need [`Setup::removed_are_off`].
    pub async fn init(&self) -> Result<()> {
        self.init_with(Existing::Refuse).await
    }

    /// Like [`init`](Self::init), with the operator's choices, or only with a policy for [`Existing`] nodes.
    #[doc(hidden)]
    pub async fn init_with(&self, setup: impl Into<Setup>) -> Result<()> {
        self.set_up(setup.into()).await.map_err(Error::after_write)
    }

    async fn set_up(&self, setup: Setup) -> Result<()> {
        let cell = &self.0;
        if !Replicas::MAX_LEASES.contains(&cell.options.max_lease) {
            let why = "max_lease must be between one second and one hour";
            return Err(cell.error(ErrorKind::BadArguments, why));
        }
        cell.enroll(setup).await?;
        self.settled().await?;
        // All members have all earlier writes now, so only the new settings count.
        let survey = MemberSurvey::take(cell, |_| false).await;
        let MemberIdentity { members, require, max_lease, grace, .. } = &survey.primary()?.identity;
        if grace > max_lease {
            // Longer leases may still be valid. If an identity changes meanwhile, `configure` fails.
            sleep(*grace).await;
        }
        let settings = |it: &mut MemberIdentity| {
            it.needed = needed(members.len(), *require);
            it.grace = *max_lease;
        };
        cell.configure(&survey, settings).await?;
        cell.current_route().await.map(drop)
    }

    /// Waits until all replicas have all earlier changes, for an hour at most.
    ///
    /// # Errors
    ///
    /// `NotReplicated` if a replica is not valid or has no replicator.
    #[doc(hidden)]
    pub async fn settled(&self) -> Result<()> {
        let cell = &self.0;
        let end = Moment::after(Duration::from_secs(3600));
        loop {
            let route = cell.current_route().await?;
            let flushed =
                cell.flush(&route, &[], |have| have.len() + 1 >= cell.ensembles.len()).await;
            let status = self.recorded_status().await;
            let err = match flushed {
                Ok(()) if status.iter().all(|it| it.is_complete || it.problem.is_some()) => {
                    return Ok(());
                }
                Ok(()) => {
                    cell.error(ErrorKind::NotReplicated, "sequence counters are still being raised")
                }
                Err(err) => err,
            };
            let working =
                status.iter().filter(|it| it.problem.is_none() && it.replicator.is_some()).count();
            // Waiting helps only while each replica has a replicator. `WrongEnsemble` means that the route was
            // outdated, so the next attempt may succeed anyway.
            if end.is_past()
                || (working + 1 < cell.ensembles.len() && err.kind() != ErrorKind::WrongEnsemble)
            {
                return Err(err);
            }
            sleep(SETTLE_INTERVAL).await;
        }
    }
}

impl ReplicatedCell {
    /// Returns the index of the ensemble `number`.
    pub(super) fn index(&self, number: usize) -> Result<usize> {
        let count = self.ensembles.len();
        if (1..=count).contains(&number) {
            return Ok(number - 1);
        }
        let why = format!("there is no ensemble {number}; they are numbered from 1 to {count}");
        Err(self.error(ErrorKind::BadArguments, why))
    }

    fn admin_request(&self) -> Request {
        Request::new(Op::Session, self.options.home.clone()).with_timeout(self.options.wait)
    }

    /// Returns the route to the primary, after a fresh read has shown that its identity is unchanged.
    pub(super) async fn current_route(self: &Arc<Self>) -> Result<Arc<Route>> {
        let request = self.admin_request();
        while !request.deadline().is_past() {
            self.start();
            // Operators need no term check, so the call is only for the reason why there is no route.
            tokio::select! {
                biased;
                _ = self.next_route() => {}
                session = async { self.call(request.clone(), None).await } => drop(session?),
            }
            let Some(route) = self.route.borrow().clone() else {
                MemberSurvey::take(self, |it| it.is_new() || it.primary().is_ok())
                    .await
                    .primary()?;
                continue;
            };
            match self.read_fresh(route.index).await? {
                Some(now) if now.version == route.version => return Ok(route),
                _ => self.invalidate_route(&route),
            }
        }
        Err(self.error(ErrorKind::NotSent, "the primary is unreachable"))
    }

    /// Waits until `enough` replicas have all earlier changes, and have copied `paths` again.
    pub(super) async fn flush(
        &self,
        route: &Route,
        paths: &[ZkPath],
        enough: impl Fn(&[usize]) -> bool,
    ) -> Result<()> {
        let request = self.admin_request();
        let position = (route.identity.term, self.announce(route, &request, paths).await?);
        self.wait_for(position, paths, enough, request.deadline()).await
    }

    /// Gives all ensembles identities with the same members. Returns whether anything has changed.
    pub(super) async fn enroll(&self, setup: Setup) -> Result<bool> {
        use ErrorKind::{BadVersion, NodeExists, SessionExpired};
        let mut heard = BTreeSet::new();
        for step in 0..20 {
            match self.enroll_step(setup, &mut heard).await {
                Ok(false) => return Ok(step > 0),
                // These three errors only mean that the survey is outdated, and the next step takes a new one.
                Err(err) if !matches!(err.kind(), NodeExists | BadVersion | SessionExpired) => {
                    return Err(err);
                }
                _ => {}
            }
        }
        Err(self.error(ErrorKind::Contended, "another client is changing the members; try again"))
    }

    /// Surveys the ensembles and makes the next change that `enroll` needs. Returns `false` if none is left.
    ///
    /// `heard` has the member ids of all steps so far, because a step that overwrites a member gives it a new id.
    async fn enroll_step(&self, setup: Setup, heard: &mut BTreeSet<String>) -> Result<bool> {
        let existing = setup.existing;
        let survey = MemberSurvey::take(self, |_| false).await;
        let count = self.ensembles.len();
        survey.first_error().map_or(Ok(()), Err)?;
        let primary = if survey.is_new() { None } else { Some(survey.primary()?) };
        if let Some(sealed) = primary.filter(|it| it.identity.sealed.is_some()) {
            return Err(self.sealed_error(sealed.index));
        }
        if let Some(primary) = primary.filter(|_| !setup.redefine) {
            self.check_definition(primary)?;
        }
        let mut joining = Vec::new();
        for index in (0..count).filter(|index| *index != primary.map_or(0, |it| it.index)) {
            let is_joining = |it: &&MemberState| it.index == index && it.state().position.is_none();
            match survey.replica(index) {
                Ok(_) => continue,
                Err(err) if err.kind() != ErrorKind::WrongEnsemble => return Err(err),
                // An earlier step has given it an identity, but has not added it to the list of members yet.
                Err(_) if survey.members().iter().any(is_joining) => continue,
                Err(_) if existing == Existing::Overwrite => {}
                // An invalid identity is replaced only with `Overwrite`, even if the tree is empty.
                Err(err) if matches!(survey.replies[index], Ok(Some(_))) => return Err(err),
                Err(_) => self.check_empty(index, None).await?,
            }
            joining.push(index);
        }
        heard.extend(survey.member_ids());
        if let Some(primary) = primary.filter(|_| !setup.removed_are_off) {
            self.check_removed(primary, heard).await?;
        }
        let id = || format!("{:08x}{:08x}", random(), random());
        let require = self.options.required(count);
        let max_lease = self.options.max_lease;
        let Some(MemberState { identity: old, .. }) = primary else {
            // A new cell starts with the first ensemble as its only member. Later steps add the others.
            let member = id();
            let identity = MemberIdentity {
                cell: id(),
                members: vec![member.clone()],
                primary: member.clone(),
                member,
                term: Term { epoch: 1, id: random() },
                definition: self.options.definition(),
                needs_scan: false,
                require,
                needed: needed(count, require),
                max_lease,
                grace: max_lease,
                predecessor: None,
                sealed: None,
                blocked: None,
            };
            return self.create_identity(&survey, 0, identity).await.map(|()| true);
        };
        if joining.is_empty() && self.redefine(&survey, existing).await? {
            return Ok(true);
        }
        for index in &joining {
            let identity = MemberIdentity { member: id(), sealed: None, ..old.clone() };
            self.create_identity(&survey, *index, identity).await?;
        }
        let members = survey.member_ids();
        // Earlier writes were confirmed by the old settings.
        let needed = old.needed.max(needed(count, require.min(old.require)));
        let settings = |it: &mut MemberIdentity| {
            it.members = members.clone();
            it.require = require;
            it.needed = needed;
            it.max_lease = max_lease;
            it.grace = old.grace.max(max_lease);
        };
        // The survey lacks the ids of the ensembles that have just joined, so the next step stores the members.
        Ok(!joining.is_empty() || self.configure(&survey, settings).await?)
    }

    /// Fails if a member of the cell was not `heard`, so that it may have been promoted.
    ///
    /// No member is exempt. Even a former primary may have become a replica, and then the primary, out of sight.
    async fn check_removed(
        &self,
        primary: &MemberState,
        heard: &mut BTreeSet<String>,
    ) -> Result<()> {
        let has_all =
            |heard: &BTreeSet<_>| primary.identity.members.iter().all(|id| heard.contains(id));
        if !has_all(heard) {
            // Another `init` may have added an ensemble after the survey had read it, and before it read the primary.
            heard.extend(MemberSurvey::take(self, |_| false).await.member_ids());
        }
        if has_all(heard) {
            return Ok(());
        }
        let why = "an ensemble was removed or replaced, or has lost its data; if it still exists elsewhere, it could be a \
             second primary, so make sure that it was not promoted and stays off, and declare that removed ensembles are off";
        Err(self.error(ErrorKind::WrongEnsemble, why))
    }

    /// Gives the members the definition of this connection, the primary last. Returns whether any has changed.
    async fn redefine(&self, survey: &MemberSurvey<'_>, existing: Existing) -> Result<bool> {
        let new = self.options.definition();
        let primary = &survey.primary()?.identity.member;
        // All members are checked before any is changed, so that a refusal changes nothing.
        for member in survey.members().into_iter().filter(|it| it.identity.definition != new) {
            let old = &member.identity.definition;
            if new.exceeds(old)
                && member.identity.member != *primary
                && existing == Existing::Refuse
            {
                self.check_empty(member.index, Some(old)).await?;
            }
        }
        for member in survey.members().into_iter().filter(|it| it.identity.definition != new) {
            self.create_parents(member.index).await?;
        }
        self.configure(survey, |it| {
            it.needs_scan |= new.exceeds(&it.definition) && it.member != *primary;
            it.definition = new.clone();
        })
        .await
    }

    /// Fails if replication would overwrite a node of the ensemble `index` that the definition `old` has not covered.
    async fn check_empty(&self, index: usize, old: Option<&Definition>) -> Result<()> {
        let top = &self.options.top;
        let excluded = self.options.scope(top).excluded;
        let mut nodes = tree::scan(
            self.ensemble(index),
            top,
            ScanOptions { excluded, ..ScanOptions::default() },
        );
        let node = loop {
            let node = match nodes.next().await {
                Some(Err(err)) if err.kind() == ErrorKind::NoNode => continue,
                Some(node) => node?,
                None => return Ok(()),
            };
            // An empty node that only leads to the replicated tree holds nothing that could be lost.
            let is_only_parent = node.data.is_empty()
                && (node.path == *top || old.is_some_and(|old| old.root.is_in(&node.path)));
            if !is_only_parent && !old.is_some_and(|old| old.contains(&node.path)) {
                break node;
            }
        };
        let advice = "check the order of the ensembles, \
                      or take it over, which overwrites it";
        Err(self.wrong_ensemble(index, &format!("has nodes, such as {}; {advice}", node.path)))
    }

    async fn create_parents(&self, index: usize) -> Result<()> {
        for parent in [&self.options.home, &self.options.top].into_iter().filter_map(ZkPath::parent)
        {
            tree::ensure_path(self.ensemble(index), parent).await?;
        }
        Ok(())
    }

    async fn create_identity(
        &self,
        survey: &MemberSurvey<'_>,
        index: usize,
        identity: MemberIdentity,
    ) -> Result<()> {
        let conn = self.ensemble(index);
        let options = &self.options;
        self.create_parents(index).await?;
        let term =
            if identity.member == identity.primary { Term::default() } else { identity.term };
        let applied = json(&Applied { term, ..Applied::default() });
        if let Ok(Some(old)) = &survey.replies[index] {
            let reset = Multi::new().set(options.applied(), applied, Version::Any);
            return self.update_identity(old, reset, |it| *it = identity).await;
        }
        let mut nodes = Multi::new()
            .create(&options.home, json(&identity), Mode::Persistent)
            .create(options.applied(), applied, Mode::Persistent)
            .create(options.writes(), "", Mode::Persistent);
        if identity.member == identity.primary {
            // A new cell has no grace period.
            nodes = nodes.create(options.holders(identity.term), "", Mode::Persistent);
        }
        conn.multi(nodes).await.map(drop)
    }

    /// Changes the identities of all members, the primary last. Returns whether any has changed.
    async fn configure(
        &self,
        survey: &MemberSurvey<'_>,
        change: impl Fn(&mut MemberIdentity),
    ) -> Result<bool> {
        let mut members = survey.members();
        members.sort_by_key(|it| it.is_primary());
        members.retain(|it| {
            let mut changed = it.identity.clone();
            change(&mut changed);
            changed != it.identity
        });
        for member in &members {
            self.update_identity(member, Multi::new(), &change).await?;
        }
        Ok(!members.is_empty())
    }
}
