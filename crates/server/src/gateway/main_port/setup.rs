//! `Setup`: the steps that make a route ready for a request. No request of the client is in flight meanwhile.
//!
//! | step | when | what |
//! |---|---|---|
//! | `Enter` | before the first use of a cell | The shared link catches up, as a new session would. For a resumed client, it looks for record 0. |
//! | `Adopt` | if that record exists | A [`Takeover`] attaches to the session whose reply the client has lost. |
//! | `Open` | if the shared link will not do | Opens a dedicated session, and moves the client's watches there. |
//! | `StoreFence` | before a `sync` of a client in doubt | Takes the name of record 0, so that a former gateway cannot write any more. |
//! | `StoreRecord` | before the first write | The home session stores the record of this session. |
//! | `ConfirmClient` | after that | Rule 9: the write is sent only if the client is still connected. |
//! | `StoreCopy` | outside the home | Stores the copy of record 0. |
//! | `FindRoot`, `CreateRoot` | before the first create | Creates the root of a new cell, because clients cannot name its ancestors. |

use std::time::Duration;

use zkcells::Moment;
use zkcells::unstable::Backoff;
use zkcells_wire::rules::create_flags;
use zkcells_wire::{ErrorCode, Request};

use super::client::Home;
use super::queue::{Need, Step as QueuedStep};
use super::routes::{Harm, Reading};
use super::session::{Binding, Purpose};
use super::takeover::{Takeover, Verdict, is_ahead_of};
use super::{Action, Command, Context, Dial, Greeting, Outcome, Setback, Stop};
use crate::gateway::cell::RootState;
use crate::gateway::directory::{Lookup, RecordAccess};
use crate::gateway::link::handshake;
use crate::gateway::record::SessionRecord;

/// How long a client that only reads much waits for a dedicated session. Then it stays on the shared link.
const BULK_DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// A list of records is never longer, because it has one for each cell.
const MAX_COPY_NUMBER: usize = 4096;

enum Step {
    Enter,
    Adopt(Box<Takeover>),
    Open,
    StoreFence,
    StoreRecord,
    ConfirmClient,
    /// With this number. It is 0, unless the cell was a home of the client for a while.
    StoreCopy(usize),
    /// The request creates the node at this path on the servers.
    FindRoot(String),
    /// These nodes are left to create, the next one last.
    CreateRoot(Vec<Request>),
    Over(Verdict),
}

pub(super) struct Setup {
    route: usize,
    need: Need,
    step: Step,
    /// When the request that waits for this has arrived.
    arrived: Moment,
    /// Whether the first request waits for this, and fails with it.
    pub(super) is_for_request: bool,
    /// Whether the last attempt was throttled.
    must_pause: bool,
    pauses: Backoff,
    /// Whether the directory of records has turned out to be missing before.
    has_missed_directory: bool,
}

impl Setup {
    /// Returns the next setup that `request` needs on the route `index`; `None` if the route is ready.
    pub(super) fn plan(
        cx: &Context,
        index: usize,
        need: Need,
        request: &QueuedStep,
    ) -> Option<Setup> {
        let route = &cx.routes[index];
        let needs_entering = !route.is_entered
            && (cx.client.is_resumed() || need == Need::SharedLink)
            && need != Need::ReadOnlySession
            && !(cx.client.accepts_stale()
                && route.upstream().shared.has_stale_cache(cx.clock.now));
        let step = match route.binding() {
            _ if needs_entering => Step::Enter,
            _ if need > Need::SharedLink && route.session.is_none() => Step::Open,
            Binding::None if need == Need::Fence => Step::StoreFence,
            Binding::None | Binding::Fence if need == Need::Record => Step::StoreRecord,
            _ if need == Need::Record && !route.has_root => {
                Step::FindRoot(route.mount().to_server(request.created_path()?).into_owned())
            }
            _ => return None,
        };
        Some(Setup::new(index, need, step, request.arrived))
    }

    /// Returns the setup that adds an adopted session to the client's home, if one is not listed there.
    pub(super) fn of_unlisted(cx: &Context) -> Option<Setup> {
        let index =
            cx.routes.indexes().find(|index| cx.routes[*index].binding() == Binding::Unlisted)?;
        Some(Setup {
            is_for_request: false,
            ..Setup::new(index, Need::Record, Step::StoreRecord, cx.clock.now)
        })
    }

    fn new(route: usize, need: Need, step: Step, arrived: Moment) -> Setup {
        Setup {
            route,
            need,
            step,
            arrived,
            is_for_request: true,
            must_pause: false,
            pauses: Backoff::THROTTLED,
            has_missed_directory: false,
        }
    }

    pub(super) fn act(&mut self, cx: &mut Context) -> Result<Action<Verdict>, Setback> {
        if self.must_pause {
            return Ok(Action::Command(Command::Pause(self.pauses.next_delay())));
        }
        match &mut self.step {
            Step::Enter => self.enter(cx),
            Step::Adopt(takeover) => Ok(takeover.act(cx)?),
            Step::Open => self.open(cx),
            Step::StoreFence => self.store(cx, self.route, (0, self.route)),
            Step::StoreRecord => self.store_record(cx),
            Step::ConfirmClient => Ok(Action::Command(Command::CheckClient)),
            &mut Step::StoreCopy(number) => {
                let home = cx.client.home.ok_or(Stop::Disconnect)?;
                self.store(cx, self.route, (number, home.route))
            }
            Step::FindRoot(_) => {
                let route = &mut cx.routes[self.route];
                if route.upstream().root_creates().is_empty() {
                    route.has_root = true;
                    return Ok(Action::Finish(Verdict::Alive));
                }
                let path = route.mount().meaning.root.clone();
                Ok(Action::Call(self.route, Request::Exists { path, watch: false }))
            }
            Step::CreateRoot(creates) => match creates.last() {
                Some(create) => Ok(Action::Call(self.route, create.clone())),
                None => {
                    cx.routes[self.route].has_root = true;
                    Ok(Action::Finish(Verdict::Alive))
                }
            },
            Step::Over(verdict) => Ok(Action::Finish(*verdict)),
        }
    }

    /// Whether a record that appears in the cell of the route `index` is this one's, or makes its create fail.
    pub(super) fn is_storing_for(&self, index: usize) -> bool {
        self.route == index
            && matches!(self.step, Step::StoreFence | Step::StoreRecord | Step::Adopt(_))
    }

    /// Whether the current step writes for the client, so that the audit log must have it.
    pub(super) fn is_audited(&self) -> bool {
        matches!(self.step, Step::CreateRoot(_))
    }

    pub(super) fn complete(&mut self, cx: &mut Context, outcome: Outcome) -> Result<(), Setback> {
        let is_paused = std::mem::take(&mut self.must_pause);
        match (&mut self.step, outcome) {
            (Step::Adopt(takeover), outcome) => takeover.complete(cx, outcome)?,
            (Step::ConfirmClient, Outcome::Done) if !is_paused => self.step = self.after_record(cx),
            // A pause is over, or the directory is prepared. The step runs again.
            (_, Outcome::Done) => {}
            (_, Outcome::Replied(reply)) if reply.code == ErrorCode::THROTTLED_OP => {
                if self.arrived.plus(cx.client.timeout / 3) <= cx.clock.now {
                    return Err(Setback::Unavailable);
                }
                self.must_pause = true;
            }
            (Step::Enter, Outcome::LookedUp(lookup)) => self.step = self.on_entered(cx, &lookup)?,
            (Step::Open, Outcome::Dialed(greeting)) if !greeting.timeout().is_zero() => {
                self.step = self.on_opened(cx, greeting)?;
            }
            (Step::Open, _) if self.need == Need::Bulk => {
                cx.routes[self.route].reading = Reading::Crowded;
                self.step = Step::Over(Verdict::Alive);
            }
            (Step::Open, _) => {
                let route = &mut cx.routes[self.route];
                route.harm = route.harm.max(Harm::Refused);
                return Err(Setback::Unavailable);
            }
            (Step::FindRoot(created), Outcome::Replied(reply)) => {
                let upstream = cx.routes[self.route].upstream();
                let mut creates = upstream.root_creates();
                if reply.code != ErrorCode::NO_NODE {
                    creates.clear();
                } else if upstream.root_state() != RootState::Usable {
                    return Err(Setback::Unavailable);
                }
                // The client may be about to create the root itself.
                creates.retain(|create| create.path() != Some(created));
                creates.reverse();
                self.step = Step::CreateRoot(creates);
            }
            // If a create is refused, the client's own create fails, too.
            (Step::CreateRoot(creates), Outcome::Replied(_)) => drop(creates.pop()),
            (_, Outcome::Replied(reply)) => self.on_stored(cx, reply.code)?,
            // Without the copy, only a client that has lost the replies to all its writes is worse off.
            (Step::StoreCopy(_), _) => self.step = Step::Over(Verdict::Alive),
            _ => return Err(Setback::Unavailable),
        }
        Ok(())
    }

    fn enter(&self, cx: &mut Context) -> Result<Action<Verdict>, Setback> {
        let client = &cx.client;
        let now = cx.clock.now;
        let route = &mut cx.routes[self.route];
        let upstream = route.upstream().clone();
        let deadline = client.give_up_at(&upstream, now);
        if deadline <= now {
            return Err(Setback::Unavailable);
        }
        let paths = Vec::from_iter(
            client.is_resumed().then(|| client.password.record_path(upstream.name(), 0)),
        );
        // A former gateway may store the record after the lookup, and then write.
        if let Some(path) = paths.first().filter(|_| client.is_in_doubt(now)) {
            let path = upstream.below_chroot(path);
            route.watched_record =
                upstream.shared.watch_record(client.peer.key, &path).then_some(path);
        }
        Ok(Action::Command(Command::LookUp(upstream, paths, deadline)))
    }

    fn on_entered(&self, cx: &mut Context, lookup: &Lookup) -> Result<Step, Stop> {
        let upstream = cx.routes[self.route].upstream().clone();
        if is_ahead_of(cx, &upstream, lookup) {
            // The handshake tells the client that its session has expired.
            return Err(Stop::Disconnect);
        }
        let found =
            lookup.records.iter().flatten().find_map(|data| cx.client.password.open(0, data));
        if let Some(record) = found {
            return Ok(Step::Adopt(Box::new(Takeover::adopt(cx, upstream.name(), record)?)));
        }
        let route = &mut cx.routes[self.route];
        // The link has been replaced meanwhile, and the new one has no watch on the record.
        let lacks_watch = cx.client.is_in_doubt(cx.clock.now) && route.watched_record.is_none();
        match lookup.synced {
            Some(_) if lacks_watch => return Ok(Step::Enter),
            Some((_, number)) if route.has_synced || cx.client.has_synced_all => {
                route.synced = number
            }
            _ => {}
        }
        route.is_entered = true;
        Ok(Step::Over(Verdict::Alive))
    }

    fn open(&self, cx: &Context) -> Result<Action<Verdict>, Setback> {
        let client = &cx.client;
        let now = cx.clock.now;
        let route = &cx.routes[self.route];
        let upstream = route.upstream().clone();
        let is_read_only = self.need == Need::ReadOnlySession;
        let give_up = client.give_up_at(&upstream, now);
        if self.need != Need::Bulk
            && (route.harm >= Harm::Refused || (give_up <= now && !is_read_only))
        {
            return Err(Setback::Unavailable);
        }
        // This comes first, because it may need a connection, and a herd of sessions can take them all.
        if self.need >= Need::Fence && upstream.directory.access(now).is_none() {
            return Ok(Action::Command(Command::PrepareDirectory(upstream, give_up)));
        }
        let mut handshake = handshake(client.timeout, None);
        handshake.read_only = Some(is_read_only);
        let limit = if self.need == Need::Bulk { BULK_DIAL_TIMEOUT } else { Duration::MAX };
        Ok(Action::Command(Command::Dial(Dial {
            route: self.route,
            deadline: now.plus(limit.min(client.timeout / 3)),
            patience: if is_read_only { Duration::MAX } else { client.patience(&upstream) },
            upstream,
            handshake,
        })))
    }

    fn on_opened(&self, cx: &mut Context, greeting: Greeting) -> Result<Step, Stop> {
        let now = cx.clock.now;
        let route = &mut cx.routes[self.route];
        // Rule 5: the client's timeout is at most what each cell grants. It can change only in a handshake.
        if greeting.timeout() < cx.client.timeout {
            route.upstream().set_max_timeout(greeting.timeout());
            return Err(Stop::Disconnect);
        }
        route.install(&mut cx.client, greeting, now);
        cx.client.remember();
        let path = route
            .upstream()
            .below_chroot(&cx.client.password.record_path(route.upstream().name(), 0));
        if let Some(session) = &mut route.session
            && cx.client.is_in_doubt(now)
            && self.need < Need::Fence
        {
            // The shared link's event could come after a reply on this link that shows the write.
            session.send(
                Request::Exists { path, watch: true },
                Vec::new(),
                Purpose::RecordWatch,
                now,
            );
        }
        Ok(Step::Over(Verdict::Alive))
    }

    fn store_record(&mut self, cx: &mut Context) -> Result<Action<Verdict>, Setback> {
        match cx.client.home {
            // The fence is the record 0 that the session needs.
            None if cx.routes[self.route].binding() == Binding::Fence => {
                self.list_session(cx, true)?
            }
            None => return self.store(cx, self.route, (0, self.route)),
            Some(home) if home.is_stored => {
                return self.store(cx, home.route, (home.records, self.route));
            }
            Some(_) => self.list_session(cx, false)?,
        }
        self.act(cx)
    }

    /// Lets the session of the route `owner` create the record with this `number`, for the session of `subject`.
    fn store(
        &mut self,
        cx: &mut Context,
        owner: usize,
        (number, subject): (usize, usize),
    ) -> Result<Action<Verdict>, Setback> {
        let upstream = cx.routes[owner].upstream().clone();
        let acl = match upstream.directory.access(cx.clock.now) {
            Some(RecordAccess::Readable(acl)) => acl,
            Some(RecordAccess::Unreadable) => {
                self.on_stored(cx, ErrorCode::NO_AUTH)?;
                return self.act(cx);
            }
            None => {
                let deadline = cx.client.give_up_at(&upstream, cx.clock.now);
                return Ok(Action::Command(Command::PrepareDirectory(upstream, deadline)));
            }
        };
        let password = &cx.client.password;
        let is_copy = matches!(self.step, Step::StoreCopy(_));
        let record = SessionRecord { is_copy, ..record_of(cx, subject)?.clone() };
        let create = Request::Create {
            path: upstream.below_chroot(&password.record_path(upstream.name(), number)),
            data: Some(password.seal(number, &record).ok_or(Setback::Unavailable)?),
            acl: Some(acl),
            flags: create_flags::EPHEMERAL,
        };
        Ok(Action::Call(owner, create))
    }

    fn on_stored(&mut self, cx: &mut Context, code: ErrorCode) -> Result<(), Setback> {
        let home = cx.client.home.filter(|_| matches!(self.step, Step::StoreRecord));
        let upstream = cx.routes[home.map_or(self.route, |home| home.route)].upstream().clone();
        if code == ErrorCode::NO_NODE && !std::mem::replace(&mut self.has_missed_directory, true) {
            upstream.directory.on_missing(cx.clock.now);
            return Ok(());
        }
        match (&self.step, code) {
            (Step::StoreCopy(number), ErrorCode::NODE_EXISTS) if *number < MAX_COPY_NUMBER => {
                self.step = Step::StoreCopy(number + 1)
            }
            (Step::StoreCopy(_), _) => self.step = Step::Over(Verdict::Alive),
            // Another gateway has stored it. The next connection adopts that session.
            (_, ErrorCode::NODE_EXISTS) => return Err(Stop::Disconnect.into()),
            (Step::StoreFence, code) => {
                let route = &mut cx.routes[self.route];
                route.rejects_fence = code != ErrorCode::OK;
                route.set_binding(if route.rejects_fence { Binding::None } else { Binding::Fence });
                self.step = Step::Over(Verdict::Alive);
            }
            (_, ErrorCode::OK) => self.list_session(cx, true)?,
            // Another gateway would resume the client without this session.
            (_, code) if home.is_some() => {
                upstream
                    .warn(format_args!("cannot store a session record ({code}); the write fails"));
                return Err(Setback::Unavailable);
            }
            (_, code) => {
                let advice = match code {
                    ErrorCode::EPHEMERAL_ON_LOCAL_SESSION => {
                        "set localSessionsUpgradingEnabled=true on the servers"
                    }
                    ErrorCode::NO_AUTH => {
                        "grant such clients the permission c on /zkcells/sessions, and run \"zk doctor --gateway\""
                    }
                    _ => "run \"zk doctor --gateway\"",
                };
                upstream.warn(format_args!(
                    "cannot store the session record of a client ({code}), so it loses its session with this \
                     gateway; {advice}"
                ));
                self.list_session(cx, false)?;
            }
        }
        Ok(())
    }

    /// Counts the session among the client's records. The first record makes its cell the client's home.
    fn list_session(&mut self, cx: &mut Context, is_stored: bool) -> Result<(), Setback> {
        if !is_stored {
            cx.client.core.sessions.keep_record(cx.client.id, record_of(cx, self.route)?.clone());
        }
        let home = cx.client.home.unwrap_or(Home { route: self.route, records: 0, is_stored });
        cx.client.set_home(
            Home { records: home.records + 1, ..home },
            cx.routes[home.route].mount().tag,
        );
        cx.client.remember();
        cx.routes[self.route].set_binding(Binding::Listed);
        // Rule 9: a client that has left may have looked for this record on another gateway, and missed it.
        if self.is_for_request && cx.clock.doubts(self.arrived) {
            return Err(Stop::Abort.into());
        }
        self.step = Step::ConfirmClient;
        Ok(())
    }

    fn after_record(&mut self, cx: &Context) -> Step {
        self.has_missed_directory = false;
        let needs_copy =
            cx.client.home.is_some_and(|home| home.is_stored && home.route != self.route);
        if needs_copy { Step::StoreCopy(0) } else { Step::Over(Verdict::Alive) }
    }
}

fn record_of(cx: &Context, route: usize) -> Result<&SessionRecord, Setback> {
    cx.routes.session(route).map(|session| &session.record).ok_or(Setback::Unavailable)
}
