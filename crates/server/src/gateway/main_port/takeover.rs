//! `Takeover`: finds the records of a client, checks them, and attaches to its dedicated sessions.
//!
//! The first cell that a client writes to is its home. The home session owns a record for each session that writes,
//! numbered from 0. Each other such session owns a copy of record 0 in its own cell. So a gateway that looks for
//! record 0 in any cell that the client has written to finds all its sessions.
//!
//! ```text
//!  a reader ──▶ CheckPosition ───────────────────────────────────────────▶ Alive, or Expired
//!  no position ──▶ Search ──┐       ┌── once more, after the home ──┐
//!  a writer ────────────────┴──▶ ReadRecords ──▶ Attach ────────────┴────▶ Alive, or Expired
//!  a record that is found later ────┘               └──▶ ListNodes ──────▶ Alive
//! ```
//!
//! Rule 11: all checks come before the first attach, because an attach renews a session. While the result is undecided,
//! the connection closes without a reply, and the client tries another gateway.

use std::sync::Arc;

use bytes::Bytes;
use zkcells_wire::{OpCode, Request, Response};

use super::client::{Evidence, Home};
use super::session::{Binding, Stage};
use super::{Action, Command, Context, Dial, Greeting, Outcome, Stop};
use crate::gateway::cell::Upstream;
use crate::gateway::directory::Lookup;
use crate::gateway::link::handshake;
use crate::gateway::record::{ClientPosition, DIRECTORY, Meaning, SessionRecord, Standing};

const RESTORED: &str = "one of its cells was restored or wiped";

/// The result of a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Alive,
    /// The sessions that have been attached must be closed.
    Expired,
}

/// Why a takeover runs.
#[derive(Clone, Copy)]
enum Occasion {
    /// The client resumes.
    Resume(Evidence),
    /// The client is connected. It may have a session that it never heard of, because the reply was lost.
    Adoption,
}

enum Step {
    /// Makes sure that the main cell of a reader is not behind it.
    CheckPosition(Arc<Upstream>),
    /// Looks for record 0 in these cells.
    Search(Vec<Arc<Upstream>>),
    /// Reads the next records at this home.
    ReadRecords(Arc<Upstream>),
    /// Attaches to the session of this record.
    Attach(usize),
    /// Finds out whether the only session of this route owns any node but its record.
    ListNodes(usize),
    Over(Verdict),
}

/// The records of one home.
#[derive(Default)]
struct RecordList {
    records: Vec<SessionRecord>,
    /// Whether no gateway can add a record any more, and none is left to read.
    is_final: bool,
    is_stored: bool,
    /// Whether a cell has lost writes that the client has seen.
    is_doomed: bool,
}

pub(super) struct Takeover {
    occasion: Occasion,
    step: Step,
    list: RecordList,
    /// Each record 0 that has been seen, with the cell that has it.
    sightings: Vec<(String, SessionRecord)>,
    /// The cells that look like a home. A client that has lost the reply to its first write can have two.
    homes: Vec<String>,
    /// How many of them have had their turn.
    homes_read: usize,
}

impl Takeover {
    fn new(occasion: Occasion, step: Step) -> Takeover {
        let list = RecordList { is_stored: true, ..RecordList::default() };
        Takeover { occasion, step, list, sightings: Vec::new(), homes: Vec::new(), homes_read: 0 }
    }

    /// Starts to resume a client.
    pub(super) fn resume(cx: &mut Context, evidence: Evidence) -> Result<Takeover, Stop> {
        let mut takeover = Takeover::new(Occasion::Resume(evidence), Step::Over(Verdict::Alive));
        let records = cx.client.core.sessions.kept_records(cx.client.id);
        takeover.step = match evidence {
            _ if !records.is_empty() => {
                takeover.list = RecordList { records, is_final: true, ..RecordList::default() };
                takeover.check_records(cx)?
            }
            Evidence::None | Evidence::WasReader => Step::Search(cx.client.upstreams()),
            Evidence::Position(position) if position.records == 0 => {
                first_step_of_reader(cx, position)
            }
            Evidence::Position(position) => takeover.first_step_of_writer(cx, position)?,
        };
        Ok(takeover)
    }

    fn is_adoption(&self) -> bool {
        matches!(self.occasion, Occasion::Adoption)
    }

    /// Starts to adopt the sessions that the record `found` in `cell` leads to.
    pub(super) fn adopt(
        cx: &mut Context,
        cell: &str,
        found: SessionRecord,
    ) -> Result<Takeover, Stop> {
        let mut takeover = Takeover::new(Occasion::Adoption, Step::Over(Verdict::Alive));
        takeover.sight(cell, found);
        takeover.step = takeover.next_home(cx)?;
        Ok(takeover)
    }

    /// Starts to look in all cells that are up for sessions that the client does not know about.
    pub(super) fn search(cx: &Context) -> Takeover {
        let mut cells = cx.client.upstreams();
        cells.retain(|upstream| upstream.is_up());
        Takeover::new(Occasion::Adoption, Step::Search(cells))
    }

    fn first_step_of_writer(
        &mut self,
        cx: &Context,
        position: ClientPosition,
    ) -> Result<Step, Stop> {
        let client = &cx.client;
        let is_promoted =
            |upstream: &Arc<Upstream>| client.mount(upstream).meaning.had_tag(position.tag);
        match &client.tagged(position.tag)[..] {
            [] if client.upstreams().iter().any(is_promoted) => {
                Ok(expire(cx, "its first cell has a new primary"))
            }
            [] => self.refuse(
                cx,
                "its first cell is not configured here, or has another root or local cell",
            ),
            // The header cannot count further records, so only their copies show that none is missing.
            _ if position.records == ClientPosition::MAX_RECORDS => {
                Ok(Step::Search(client.upstreams()))
            }
            [home] => {
                self.homes.push(home.name().into());
                self.next_home(cx)
            }
            several => Ok(Step::Search(several.to_vec())),
        }
    }

    /// Closes the connection without a reply. A client that no gateway has accepted for T has expired.
    fn refuse(&self, cx: &Context, reason: &str) -> Result<Step, Stop> {
        if self.has_tried_for_a_timeout(cx) {
            return Ok(expire(cx, reason));
        }
        cx.client.log_refusal(format!("its session cannot resume here: {reason}"));
        Err(Stop::Disconnect)
    }

    /// Notes an attempt to resume. Returns the time since the first one; `None` if this is the first.
    fn note_attempt(&self, cx: &Context) -> Option<std::time::Duration> {
        let ticket = cx.client.presented().filter(|_| !self.is_adoption())?;
        cx.client.core.sessions.note_attempt(cx.client.id, ticket, cx.clock.now)
    }

    fn has_tried_for_a_timeout(&self, cx: &Context) -> bool {
        self.note_attempt(cx).is_some_and(|tried| tried >= cx.client.timeout)
    }

    /// Returns the verdict on sessions that cannot be attached.
    fn lost(&self, cx: &Context, reason: &str) -> Result<Step, Stop> {
        match self.occasion {
            Occasion::Resume(_) => Ok(expire(cx, reason)),
            // The client has never heard of them. It must not see their nodes, which are about to go.
            Occasion::Adoption => Err(Stop::Disconnect),
        }
    }

    pub(super) fn act(&mut self, cx: &mut Context) -> Result<Action<Verdict>, Stop> {
        let client = &cx.client;
        let now = cx.clock.now;
        let look_up = |upstream: &Arc<Upstream>, paths| {
            Command::LookUp(upstream.clone(), paths, client.give_up_at(upstream, now))
        };
        let command = match &self.step {
            Step::CheckPosition(upstream) => look_up(upstream, Vec::new()),
            Step::Search(cells) => {
                let search = |cell: &Arc<Upstream>| {
                    (
                        cell.clone(),
                        client.password.record_path(cell.name(), 0),
                        client.give_up_at(cell, now),
                    )
                };
                Command::Search(cells.iter().map(search).collect())
            }
            Step::ReadRecords(home) => {
                let numbers = self.next_numbers();
                look_up(
                    home,
                    numbers
                        .map(|number| client.password.record_path(home.name(), number))
                        .collect(),
                )
            }
            Step::Attach(number) => {
                let record = self.list.records.get(*number).ok_or(Stop::Disconnect)?;
                let upstream = client.upstream(record.cell()).ok_or(Stop::Disconnect)?;
                Command::Dial(Dial {
                    route: cx.routes.to(client, upstream.clone()),
                    handshake: handshake(client.timeout, Some((record.session, &record.password))),
                    deadline: now.plus(client.timeout / 3),
                    patience: client.patience(&upstream),
                    upstream,
                })
            }
            Step::ListNodes(route) => {
                return Ok(Action::Call(*route, Request::GetEphemerals { prefix: "/".into() }));
            }
            Step::Over(verdict) => return Ok(Action::Finish(*verdict)),
        };
        Ok(Action::Command(command))
    }

    /// Returns the numbers of the records to read next. Each batch doubles the list.
    fn next_numbers(&self) -> std::ops::Range<usize> {
        let known = self.list.records.len();
        known..(known * 2).max(2)
    }

    pub(super) fn complete(&mut self, cx: &mut Context, outcome: Outcome) -> Result<(), Stop> {
        self.step = match (&self.step, outcome) {
            (Step::CheckPosition(upstream), Outcome::LookedUp(lookup)) => {
                let is_ahead = is_ahead_of(cx, upstream, &lookup);
                if is_ahead { expire(cx, RESTORED) } else { Step::Over(Verdict::Alive) }
            }
            // The position is checked again before the client reads that cell.
            (Step::CheckPosition(_), _) => Step::Over(Verdict::Alive),
            (Step::Search(_), Outcome::Searched(found, is_complete)) => {
                self.on_searched(cx, found, is_complete)?
            }
            (Step::ReadRecords(home), Outcome::LookedUp(lookup)) => {
                self.on_records(cx, home.clone(), &lookup)?
            }
            (Step::Attach(number), Outcome::Dialed(greeting)) => {
                self.on_attached(cx, *number, greeting)?
            }
            (Step::ListNodes(route), Outcome::Replied(reply)) => {
                let directory = cx.routes[*route].upstream().below_chroot(DIRECTORY);
                let has_only_records =
                    |paths: &[String]| paths.iter().all(|it| it.starts_with(&directory));
                match reply.decode(OpCode::GetEphemerals) {
                    Ok(Response::GetEphemerals { paths }) if has_only_records(&paths) => {
                        cx.routes[*route].set_binding(Binding::Fence);
                        self.next_home(cx)?
                    }
                    _ => self.bind(cx)?,
                }
            }
            _ if self.list.is_doomed => expire(cx, RESTORED),
            // Sessions outlast an outage of their home, as they do on its servers.
            (step, _) => {
                let cell = match step {
                    Step::ReadRecords(home) => home.name(),
                    Step::Attach(number) => {
                        self.list.records.get(*number).map_or("a cell", SessionRecord::cell)
                    }
                    _ => "a cell",
                };
                cx.client.log_refusal(format!(
                    "its session cannot resume here: {cell} is down, accepts no connection, or denies access to its records"
                ));
                return Err(Stop::Disconnect);
            }
        };
        Ok(())
    }

    fn sight(&mut self, cell: &str, record: SessionRecord) {
        if !self.homes.iter().any(|home| home == record.cell()) {
            self.homes.push(record.cell().into());
        }
        self.sightings.push((cell.into(), record));
    }

    fn on_searched(
        &mut self,
        cx: &mut Context,
        found: Vec<(Arc<Upstream>, Bytes)>,
        is_complete: bool,
    ) -> Result<Step, Stop> {
        for (upstream, data) in found {
            if let Some(record) = cx.client.password.open(0, &data) {
                self.sight(upstream.name(), record);
            }
        }
        match self.occasion {
            _ if !self.homes.is_empty() => self.next_home(cx),
            Occasion::Adoption => Ok(Step::Over(Verdict::Alive)),
            Occasion::Resume(Evidence::WasReader) => {
                Ok(first_step_of_reader(cx, cx.client.position))
            }
            Occasion::Resume(_) if !is_complete => {
                self.refuse(cx, "a cell is down, and may have its records")
            }
            // Only the gateway that it comes from knows whether it has only read. It may try that one next.
            Occasion::Resume(Evidence::None) if self.note_attempt(cx).is_none() => {
                Err(Stop::Disconnect)
            }
            Occasion::Resume(_) => Ok(expire(cx, "no cell has a record of it")),
        }
    }

    /// Goes on with the records of the next home, if there is one.
    fn next_home(&mut self, cx: &Context) -> Result<Step, Stop> {
        self.list = RecordList { is_stored: true, ..RecordList::default() };
        let Some(name) = self.homes.get(self.homes_read) else {
            // Copies that only point to each other have led to no session.
            let is_lost = cx.routes.sessions().next().is_none();
            return if is_lost {
                self.lost(cx, "no cell has its records")
            } else {
                Ok(Step::Over(Verdict::Alive))
            };
        };
        self.homes_read += 1;
        match cx.client.upstream(name) {
            Some(home) => Ok(Step::ReadRecords(home)),
            None => self.refuse(cx, &format!("the cell {name} is not configured")),
        }
    }

    fn on_records(
        &mut self,
        cx: &mut Context,
        home: Arc<Upstream>,
        lookup: &Lookup,
    ) -> Result<Step, Stop> {
        self.list.is_doomed |= is_ahead_of(cx, &home, lookup);
        let numbers = self.next_numbers();
        let opened = numbers
            .clone()
            .zip(&lookup.records)
            .map_while(|(number, data)| cx.client.password.open(number, data.as_ref()?));
        self.list.records.extend(opened);
        match self.list.records.first() {
            Some(first) if first.cell() == home.name() => {}
            _ => return self.lost(cx, &format!("{} has no record of it", home.name())),
        }
        // The sessions of this list have been added to another home.
        if let Some(copy) = self.list.records.iter().find(|record| record.is_copy).cloned() {
            self.sight(home.name(), copy);
            return self.next_home(cx);
        }
        if self.list.records.len() == numbers.end {
            return Ok(Step::ReadRecords(home));
        }
        if self.lacks_a_record(cx) {
            return Ok(expire(cx, &format!("one of its records in {} was deleted", home.name())));
        }
        self.check_records(cx)
    }

    /// Whether the header or a copy of record 0 shows that the client has more sessions than the list.
    fn lacks_a_record(&self, cx: &Context) -> bool {
        let records = &self.list.records;
        let Some(first) = records.first() else { return true };
        let position = cx.client.position;
        let is_counted = position.tag == first.meaning.tag();
        let is_unlisted = |(cell, copy): &(String, SessionRecord)| {
            copy.session == first.session && !records.iter().any(|record| record.cell() == cell)
        };
        (is_counted && records.len() < position.records) || self.sightings.iter().any(is_unlisted)
    }

    /// Rule 11: checks that the client's paths mean here what they meant, and that all its cells are usable.
    fn check_records(&mut self, cx: &mut Context) -> Result<Step, Stop> {
        let mut down = None;
        for record in &self.list.records {
            let cell = record.cell();
            let Some(upstream) = cx.client.upstream(cell) else {
                return self.refuse(cx, &format!("the cell {cell} is not configured"));
            };
            let here = &cx.client.mount(&upstream).meaning;
            if *here != record.meaning {
                let is_promoted = here.epoch > record.meaning.epoch
                    && Meaning { epoch: here.epoch, ..record.meaning.clone() } == *here;
                let reason =
                    format!("{cell} has another root or primary, or the local cell differs");
                return if is_promoted { self.lost(cx, &reason) } else { self.refuse(cx, &reason) };
            }
            self.list.is_doomed |= upstream.shared.was_restored_since(record.zxid, cx.clock.now);
            if !upstream.is_up() {
                down = Some(cell);
            }
        }
        let is_stale_copy = |(_, copy): &(String, SessionRecord)| {
            self.list
                .records
                .first()
                .is_some_and(|it| it.cell() == copy.cell() && it.session != copy.session)
        };
        match down {
            _ if self.is_adoption() && self.sightings.iter().any(is_stale_copy) => {
                Err(Stop::Disconnect)
            }
            Some(_) if self.list.is_doomed => self.lost(cx, RESTORED),
            Some(cell) => self.refuse(cx, &format!("the cell {cell} is down")),
            // Each attempt of a client that never gets its greeting would renew its locks.
            None if self.has_tried_for_a_timeout(cx) => {
                Ok(expire(cx, "it has tried to resume for a session timeout"))
            }
            None => self.next_attach(cx),
        }
    }

    /// Attaches to the home last. So the records expire if another cell cannot be attached.
    fn next_attach(&mut self, cx: &mut Context) -> Result<Step, Stop> {
        for (number, record) in self.list.records.iter().enumerate().rev() {
            match cx.routes.sessions().find(|session| session.record.cell() == record.cell()) {
                None => return Ok(Step::Attach(number)),
                Some(session) if session.record.session == record.session => {}
                Some(_) => return Err(Stop::Disconnect),
            }
        }
        let first = self.list.records.first().ok_or(Stop::Disconnect)?;
        let home = cx.client.upstream(first.cell()).ok_or(Stop::Disconnect)?;
        if self.list.is_doomed {
            // The sessions are closed, because another gateway may not know of the restore.
            return Ok(expire(cx, RESTORED));
        }
        if !std::mem::replace(&mut self.list.is_final, true) {
            // The former gateway could add a record until the home session was attached.
            return Ok(Step::ReadRecords(home));
        }
        let route = cx.routes.to(&cx.client, home);
        let may_be_unused = self.is_adoption()
            && self.list.records.len() == 1
            && cx
                .routes
                .session(route)
                .is_some_and(|it| it.binding == Binding::Unlisted && it.stage == Stage::Open);
        if may_be_unused { Ok(Step::ListNodes(route)) } else { self.bind(cx) }
    }

    fn on_attached(
        &mut self,
        cx: &mut Context,
        number: usize,
        greeting: Greeting,
    ) -> Result<Step, Stop> {
        let record = self.list.records.get(number).ok_or(Stop::Disconnect)?;
        if greeting.response.timeout <= 0 || greeting.response.session_id != record.session {
            return self.lost(cx, &format!("{} no longer knows it", record.cell()));
        }
        let upstream = cx.client.upstream(record.cell()).ok_or(Stop::Disconnect)?;
        let granted = greeting.timeout();
        // Rule 5: the timeout can change only in a handshake.
        if granted < cx.client.timeout {
            upstream.set_max_timeout(granted);
            if self.is_adoption() {
                return Err(Stop::Disconnect);
            }
            cx.client.timeout = granted;
        }
        let index = cx.routes.to(&cx.client, upstream);
        let route = &mut cx.routes[index];
        route.install(&mut cx.client, greeting, cx.clock.now);
        if let Some(session) = &mut route.session {
            session.record.zxid = record.zxid;
            session.binding = Binding::Unlisted;
        }
        self.next_attach(cx)
    }

    /// Makes the cell of the list the client's home, unless it has one. The sessions of another list stay unlisted, and
    /// are added to the home next.
    fn bind(&mut self, cx: &mut Context) -> Result<Step, Stop> {
        let RecordList { records, is_stored, .. } = &self.list;
        if cx.client.home.is_none() {
            for (number, record) in records.iter().enumerate() {
                let upstream = cx.client.upstream(record.cell()).ok_or(Stop::Disconnect)?;
                let route = cx.routes.to(&cx.client, upstream);
                cx.routes[route].set_binding(Binding::Listed);
                if number == 0 {
                    let home = Home { route, records: records.len(), is_stored: *is_stored };
                    cx.client.set_home(home, cx.routes[route].mount().tag);
                }
            }
        }
        self.next_home(cx)
    }
}

/// Logs why the client's session ends.
fn expire(cx: &Context, reason: &str) -> Step {
    cx.client.log_refusal(format!("its session has expired: {reason}"));
    Step::Over(Verdict::Expired)
}

/// A reader has no sessions to attach, and only a restore of its main cell can expire it.
fn first_step_of_reader(cx: &mut Context, position: ClientPosition) -> Step {
    let Some(main) = cx.client.tagged(position.tag).pop() else {
        // Its paths may have meant something else, so all its watches fire.
        cx.client.position = ClientPosition::START;
        return Step::Over(Verdict::Alive);
    };
    let may_be_ahead = cx.client.standing(position, &main, main.shared.zxid()) == Standing::Ahead;
    if may_be_ahead && main.is_up() {
        Step::CheckPosition(main)
    } else {
        Step::Over(Verdict::Alive)
    }
}

/// Whether the client has seen more of `upstream` than it has after the `sync` of `lookup`.
pub(super) fn is_ahead_of(cx: &Context, upstream: &Upstream, lookup: &Lookup) -> bool {
    let Some((zxid, _)) = lookup.synced else { return false };
    let is_ahead = cx.client.standing(cx.client.position, upstream, zxid) == Standing::Ahead;
    if is_ahead {
        upstream.warn("a client has seen a later zxid than the cell has, so the cell was restored or wiped; the session expires");
    }
    is_ahead
}
