//! Opens, records, resumes and closes the dedicated sessions of a client.
//!
//! The first cell that a client writes to is its home. The home session owns a record for each session that
//! writes, numbered from 0. Each other such session owns a copy of record 0 in its own cell. So a gateway that
//! looks for record 0 in any cell that the client has written to finds all its sessions.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{sleep, timeout};
use tracing::{Level, info};
use zkcells::unstable::Backoff;
use zkcells::{Acl, Moment, Perms};
use zkcells_wire::raw::RawReply;
use zkcells_wire::rules::create_flags;
use zkcells_wire::server::watch_table::WatchTable;
use zkcells_wire::{ErrorCode, OpCode, Request, Response};

use super::dispatch::Need;
use super::route::{DedicatedSession, SessionPurpose};
use super::{ClientStop, MainPortClient};
use crate::gateway::auditor::Auditor;
use crate::gateway::cell::{LinkPermit, RootState, Unavailable, Upstream};
use crate::gateway::link::{ServerLink, handshake};
use crate::gateway::options::GatewayRule;
use crate::gateway::peer::SessionKind;
use crate::gateway::record::{ClientPosition, Password, SessionRecord, Tag};
use crate::gateway::relay::Relay;
use crate::gateway::shared_link::Phase;
use crate::gateway::stream::has_left;

/// The pause between two attempts to open a session.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long a search waits for further cells once it has found a record.
const SEARCH_GRACE: Duration = Duration::from_millis(200);

/// The cell with the client's records.
#[derive(Clone, Copy)]
pub(super) struct Home {
    route: usize,
    /// The number of records.
    count: u32,
    /// Whether the cell has the records. Otherwise only this gateway has them.
    is_stored: bool,
}

impl From<Unavailable> for ClientStop {
    fn from(_: Unavailable) -> ClientStop {
        ClientStop::Unavailable
    }
}

impl MainPortClient {
    /// Makes a route ready for a request. No request of the client is in flight.
    pub(super) async fn prepare(&mut self, index: usize, need: Need) -> Result<(), ClientStop> {
        self.route(index).check_owed_watches()?;
        if self.route(index).owes_watches {
            return Err(ClientStop::Unavailable);
        }
        self.current = index;
        if !self.route(index).is_entered {
            self.enter(index, need).await?;
        }
        let need = self.least_need(index, need);
        if need >= Need::Session && self.route(index).session.is_none() {
            self.open(index).await?;
        }
        if need == Need::Record && !self.is_ready(index, need) {
            self.record(index).await?;
        }
        Ok(())
    }

    /// Lets the shared link catch up before the client's first request to a cell, as a new session would.
    ///
    /// A resumed client may have a session here that it never heard of, because the reply was lost.
    async fn enter(&mut self, index: usize, need: Need) -> Result<(), ClientStop> {
        let upstream = self.route(index).upstream().clone();
        let deadline = self.patience(index);
        if self.is_resumed {
            let path = self.password.record_path(0);
            let found = self.wait(upstream.find_record(&path, deadline)).await??;
            self.position.limit(upstream.tag, upstream.shared.zxid().unwrap_or(i64::MAX));
            self.route_mut(index).synced = if self.has_synced_all { found.number } else { 0 };
            if let Some(record) = found.data.and_then(|data| self.password.open(0, &data))
                && self.adopt(record).await != Ok(true)
            {
                return Err(ClientStop::Disconnect);
            }
        } else if self.least_need(index, need) == Need::SharedLink {
            // A new client may read from the cache of a cell that is down.
            let is_stale = upstream.shared.status().phase == Phase::Stale && !self.has_synced_all;
            let sync = [Request::Sync { path: "/".into() }];
            let deadline = if is_stale { self.now } else { deadline };
            match self.wait(upstream.shared.call(&sync, deadline)).await? {
                Some(synced) if self.has_synced_all => self.route_mut(index).synced = synced.number,
                None if self.has_synced_all && !upstream.is_enforcing() => {
                    return Err(ClientStop::Unavailable);
                }
                _ => {}
            }
        } else {
            // The dedicated session syncs for itself.
            return Ok(());
        }
        self.route_mut(index).is_entered = true;
        Ok(())
    }

    /// Opens a link for a new session, or for the session in `record`.
    async fn dial(
        &mut self,
        index: usize,
        record: Option<&SessionRecord>,
    ) -> Result<(ServerLink, LinkPermit), ClientStop> {
        let upstream = self.route(index).upstream().clone();
        let deadline = self.patience(index);
        let request = handshake(self.timeout, record.map(|it| (it.session, &it.password[..])));
        let opening = async {
            while !deadline.is_past() {
                match upstream.open(&request, deadline).await {
                    Ok(opened) => return Ok(opened),
                    Err(refusal) if refusal.is_full => break,
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            }
            Err(ClientStop::Unavailable)
        };
        self.wait(opening).await?
    }

    async fn open(&mut self, index: usize) -> Result<(), ClientStop> {
        let (link, permit) = self.dial(index, None).await?;
        if link.timeout().is_zero() {
            return Err(ClientStop::Unavailable);
        }
        self.accept_timeout(index, link.timeout())?;
        self.install(index, link, permit)
    }

    /// Rule 5: the client's timeout is at most what each cell grants. It can change only in a handshake.
    fn accept_timeout(&mut self, index: usize, granted: Duration) -> Result<(), ClientStop> {
        if granted >= self.timeout || !self.keeps(GatewayRule::GrantedTimeout) {
            return Ok(());
        }
        self.route(index).upstream().set_max_timeout(granted);
        if self.is_greeted {
            return Err(ClientStop::Disconnect);
        }
        self.timeout = granted;
        Ok(())
    }

    /// Moves the client from the shared link to `link`, with its credentials and its watches.
    fn install(
        &mut self,
        index: usize,
        link: ServerLink,
        permit: LinkPermit,
    ) -> Result<(), ClientStop> {
        let upstream = self.route(index).upstream().clone();
        let granted = link.session().ok_or(ClientStop::Unavailable)?;
        let (watches, zxid) = upstream.shared.detach(self.peer.key);
        self.take_mail()?;
        let id = self.id;
        let now = self.now;
        let credentials = self.credentials.clone();
        let auditor = Auditor::new(&self.core, self.peer.address, Some(id));
        *self.peer.kind.lock() = SessionKind::Dedicated;
        let route = self.route_mut(index);
        let password = granted.passwd.0.unwrap_or_default().to_vec();
        route.is_entered = true;
        route.translation.owner = Some((granted.session_id, id));
        route.session = Some(Box::new(DedicatedSession {
            record: SessionRecord {
                cell: upstream.name().into(),
                session: granted.session_id,
                password,
            },
            has_record: false,
            watches: WatchTable::default(),
            last_spelling: 0,
            zxid: 0,
            awaited: 0,
            own_reply: None,
            last_request: link.opened,
            proved: link.opened,
            spoke: None,
            catch_up: Some(if watches.is_empty() { 0 } else { zxid }),
            is_muted: upstream.is_enforcing(),
            relay: Relay::new(link, permit, &upstream, auditor),
        }));
        credentials.into_iter().for_each(|auth| route.send(auth, SessionPurpose::Setup, now));
        let spelled = watches.into_iter().filter_map(|(spelling, list, path)| {
            Some((list, route.mount().to_client(spelling, &path)?))
        });
        route.set_watches(spelled.collect(), zxid, now);
        // The audit log of a cell has only the gateway's address and this id.
        let client = self.peer.address;
        let session = granted.session_id;
        zkcells::unstable::reports::send(Level::INFO, move || {
            info!(target: "zkcells::serve::gateway", cell = upstream.name(), session = %format_args!("{session:#x}"), %client, "dedicated session");
        });
        Ok(())
    }

    /// Sends a request of the gateway, with server-side paths, and does not wait for the reply.
    pub(super) fn send_own(&mut self, index: usize, request: Request, purpose: SessionPurpose) {
        let now = self.now;
        if let Some(session) = &mut self.route_mut(index).session {
            session.send(request, Vec::new(), purpose, now);
        }
    }

    /// Waits for the reply to the request that was sent with `SessionPurpose::Gateway`.
    pub(super) async fn own_reply(
        &mut self,
        index: usize,
    ) -> Result<(Vec<String>, RawReply), ClientStop> {
        loop {
            let session = self.route_mut(index).session.as_mut().ok_or(ClientStop::Disconnect)?;
            if let Some(reply) = session.own_reply.take() {
                return Ok(reply);
            }
            self.pump().await?;
        }
    }

    /// Sends a request of the gateway on a dedicated session, and waits for the reply.
    pub(super) async fn call(
        &mut self,
        index: usize,
        request: Request,
    ) -> Result<RawReply, ClientStop> {
        let give_up = Moment::after(self.timeout / 3);
        let mut pauses = Backoff::THROTTLED;
        while !give_up.is_past() {
            self.send_own(index, request.clone(), SessionPurpose::Repeatable);
            let (_, reply) = self.own_reply(index).await?;
            let session = self.route_mut(index).session.as_mut().ok_or(ClientStop::Disconnect)?;
            // A transaction passes the leader, as the throttled `sync` before it would have.
            let is_committed = request.is_transaction() && reply.code != ErrorCode::THROTTLED_OP;
            if is_committed && session.catch_up.take().is_some_and(|zxid| reply.zxid < zxid) {
                return Err(ClientStop::Disconnect);
            }
            if reply.code != ErrorCode::THROTTLED_OP && session.catch_up.is_none() {
                return Ok(reply);
            }
            self.wait(sleep(pauses.next_delay())).await?;
        }
        Err(ClientStop::Unavailable)
    }

    /// Records the session of a route before its first write.
    async fn record(&mut self, index: usize) -> Result<(), ClientStop> {
        self.create_root(index).await?;
        self.add_record(index).await?;
        // Rule 9: a client that has left may have looked for this record on another gateway, and missed it.
        let is_doubtful =
            self.queue.front().is_some_and(|step| Some(step.arrived) <= self.doubted_until);
        let may_have_left = !self.wants_close && (is_doubtful || has_left(&self.socket));
        if may_have_left && self.keeps(GatewayRule::FirstWriteWhileConnected) {
            return Err(ClientStop::Abort);
        }
        self.check_time().map(drop)
    }

    /// Creates the cell's root on an empty ensemble, because clients cannot name its ancestors.
    async fn create_root(&mut self, index: usize) -> Result<(), ClientStop> {
        let route = self.route(index);
        let mut creates = route.upstream().root_creates();
        let mount = route.translation.mount.clone();
        let Some(root) = creates.last().and_then(Request::path).map(String::from) else {
            return Ok(());
        };
        let exists = Request::Exists { path: root.clone(), watch: false };
        if self.call(index, exists).await?.code == ErrorCode::NO_NODE {
            if self.route(index).upstream().root_state() != RootState::Usable {
                return Err(ClientStop::Unavailable);
            }
            // The client may be about to create the root itself.
            if self
                .first_request()
                .and_then(Request::path)
                .is_some_and(|path| mount.to_server(path) == root)
            {
                creates.pop();
            }
            for create in creates {
                self.call(index, create).await?;
            }
        }
        Ok(())
    }

    fn record_of(&self, index: usize) -> Result<SessionRecord, ClientStop> {
        self.route(index)
            .session
            .as_ref()
            .map(|session| session.record.clone())
            .ok_or(ClientStop::Disconnect)
    }

    /// Adds the session of a route to the client's records. The first record makes its cell the client's home.
    async fn add_record(&mut self, index: usize) -> Result<(), ClientStop> {
        let record = self.record_of(index)?;
        let mut home = self.home.unwrap_or(Home { route: index, count: 0, is_stored: true });
        let upstream = self.route(home.route).upstream().clone();
        if home.is_stored {
            match self.store(home.route, home.count, &record).await? {
                ErrorCode::OK => {}
                // Another gateway serves the client.
                ErrorCode::NODE_EXISTS => return Err(ClientStop::Disconnect),
                code if home.count == 0 => {
                    let advice = match code {
                        ErrorCode::EPHEMERAL_ON_LOCAL_SESSION => {
                            "set localSessionsUpgradingEnabled=true on the servers"
                        }
                        _ => "run \"zk serve --check\"",
                    };
                    upstream.warn(format_args!(
                        "cannot store session records ({code}), so clients that write lose their sessions \
                         with this gateway; {advice}"
                    ));
                    home.is_stored = false;
                }
                // Another gateway would resume the client without this session.
                code => {
                    upstream.warn(format_args!(
                        "cannot store a session record ({code}); the write fails"
                    ));
                    return Err(ClientStop::Unavailable);
                }
            }
        }
        if !home.is_stored {
            self.core.keep_record(self.id, record);
        }
        self.set_home(Home { count: home.count + 1, ..home });
        if let Some(session) = &mut self.route_mut(index).session {
            session.has_record = true;
        }
        if home.is_stored && home.route != index {
            // Without the copy, only a client that has lost the replies to all its writes is worse off.
            match self.store(index, 0, &self.record_of(home.route)?).await {
                Ok(_) | Err(ClientStop::Unavailable) => {}
                Err(stop) => return Err(stop),
            }
        }
        Ok(())
    }

    fn set_home(&mut self, home: Home) {
        self.position.set_home(self.route(home.route).upstream().tag);
        self.home = Some(home);
    }

    /// Creates a record through the session of a route, and returns the result.
    async fn store(
        &mut self,
        index: usize,
        number: u32,
        record: &SessionRecord,
    ) -> Result<ErrorCode, ClientStop> {
        let upstream = self.route(index).upstream().clone();
        if !upstream.can_read_records() {
            return Ok(ErrorCode::NO_AUTH);
        }
        let create = Request::Create {
            path: upstream.below_chroot(&self.password.record_path(number)),
            data: Some(self.password.seal(number, record).ok_or(ClientStop::Unavailable)?),
            acl: Some(vec![Acl::world(Perms::READ).into()]),
            flags: create_flags::EPHEMERAL,
        };
        let code = self.call(index, create.clone()).await?.code;
        if code != ErrorCode::NO_NODE {
            return Ok(code);
        }
        self.wait(upstream.create_directory()).await??;
        Ok(self.call(index, create).await?.code)
    }

    /// Attaches to all sessions of a client that reconnects. Returns `false` if it has expired.
    ///
    /// While that is undecided, the connection is closed without a reply, and the client tries again.
    pub(super) async fn resume(&mut self) -> Result<bool, ClientStop> {
        let seen = self.position;
        let kept = self.core.kept_records(self.id);
        if seen.tag == Tag::UNKNOWN {
            self.position = ClientPosition::START;
        }
        if !kept.is_empty() {
            return self.resume_kept(&kept).await;
        }
        if !seen.has_home && seen.tag != Tag::UNKNOWN {
            // The client has only read.
            return Ok(true);
        }
        let mut cells = self.cells();
        // After a promotion, no cell has the tag.
        let is_home_known = cells.iter().any(|upstream| upstream.tag == seen.tag);
        cells.retain(|upstream| !is_home_known || upstream.tag == seen.tag);
        let password = self.password.clone();
        let timeout = self.timeout;
        let found = self.wait(search(&cells, &password, timeout)).await??;
        for record in found {
            if !self.adopt(record).await? {
                self.close_sessions().await?;
                return Ok(false);
            }
        }
        Ok(self.home.is_some())
    }

    /// Attaches to the sessions whose records only this gateway has.
    async fn resume_kept(&mut self, records: &[SessionRecord]) -> Result<bool, ClientStop> {
        for record in records {
            let Some(route) = self.attach(record, self.home.is_some()).await? else {
                self.close_sessions().await?;
                self.core.forget_records(self.id);
                return Ok(false);
            };
            let home = self.home.unwrap_or(Home { route, count: 0, is_stored: false });
            self.set_home(Home { count: home.count + 1, ..home });
        }
        Ok(true)
    }

    /// Attaches to the session in `first`, a record 0, and to the others that it has recorded. Returns
    /// `false` if one of them has expired.
    async fn adopt(&mut self, first: SessionRecord) -> Result<bool, ClientStop> {
        if self.sessions().any(|session| session.record.cell == first.cell) {
            return Ok(true);
        }
        // Attaching comes first: from then on, the previous gateway can add no record.
        let Some(home) = self.attach(&first, false).await? else { return Ok(false) };
        let mut adopted = vec![home];
        let mut count = 1;
        while let Some(record) = self.read_record(home, count).await? {
            count += 1;
            let is_same = |it: &DedicatedSession| {
                it.record.cell == record.cell && it.record.session == record.session
            };
            if !self.sessions().any(is_same) {
                let Some(route) = self.attach(&record, true).await? else { return Ok(false) };
                adopted.push(route);
            }
        }
        if self.home.is_none() {
            self.set_home(Home { route: home, count, is_stored: true });
            return Ok(true);
        }
        // The client has lost the reply to its first write, and has found another home since.
        for route in adopted {
            self.add_record(route).await?;
        }
        Ok(true)
    }

    async fn read_record(
        &mut self,
        home: usize,
        number: u32,
    ) -> Result<Option<SessionRecord>, ClientStop> {
        let upstream = self.route(home).upstream().clone();
        let path = self.password.record_path(number);
        let data = if upstream.is_enforcing() {
            self.wait(upstream.find_record(&path, self.patience(home))).await??.data
        } else {
            let get = Request::GetData { path: upstream.below_chroot(&path), watch: false };
            match self.call(home, get).await?.decode(OpCode::GetData) {
                Ok(Response::GetData { data, .. }) => data,
                Err(ErrorCode::NO_NODE) => None,
                _ => return Err(ClientStop::Unavailable),
            }
        };
        Ok(data.and_then(|data| self.password.open(number, &data)))
    }

    /// Attaches to the session in `record`, and returns its route. `None` if the session counts as expired.
    ///
    /// With `is_bounded`, that includes a session whose cell the client has tried for T. Otherwise each attempt of the
    /// client would renew its home session, and its locks there would stay forever.
    async fn attach(
        &mut self,
        record: &SessionRecord,
        is_bounded: bool,
    ) -> Result<Option<usize>, ClientStop> {
        let index =
            self.route_to(&record.cell).filter(|index| self.route(*index).session.is_none());
        let Some(index) = index else { return Ok(None) };
        // After a pause of this process, the client may use another gateway, and must keep its sessions there.
        if has_left(&self.socket) {
            return Err(ClientStop::Abort);
        }
        let (link, permit) = match self.dial(index, Some(record)).await {
            Err(ClientStop::Unavailable) if is_bounded && self.has_tried_for_a_timeout(index) => {
                return Ok(None);
            }
            dialled => dialled?,
        };
        if link.timeout().is_zero()
            || link.session().is_none_or(|it| it.session_id != record.session)
        {
            return Ok(None);
        }
        self.accept_timeout(index, link.timeout())?;
        self.install(index, link, permit)?;
        if let Some(session) = &mut self.route_mut(index).session {
            session.has_record = true;
        }
        Ok(Some(index))
    }

    /// Whether the client has waited T for a cell. Until then, another gateway may still reach that cell.
    fn has_tried_for_a_timeout(&self, index: usize) -> bool {
        self.core.note_refusal(self.id).min(self.route(index).upstream().down_for()) >= self.timeout
    }

    /// Looks in all cells that are up for sessions that a resumed client does not know about.
    pub(super) async fn adopt_unknown_sessions(&mut self) -> Result<(), ClientStop> {
        if !self.is_resumed || self.home.is_some() {
            return Ok(());
        }
        let mut cells = self.cells();
        cells.retain(|upstream| upstream.shared.status().down_since().is_none());
        let password = self.password.clone();
        let timeout = self.timeout;
        for record in self.wait(search(&cells, &password, timeout)).await?.unwrap_or_default() {
            if self.adopt(record).await != Ok(true) {
                return Err(ClientStop::Disconnect);
            }
        }
        Ok(())
    }

    /// Returns the cells of the client's port.
    fn cells(&self) -> Vec<Arc<Upstream>> {
        let mut cells = self.core.upstreams();
        cells.retain(|it| self.root.as_ref().is_none_or(|root| *root == it.config.name));
        cells
    }

    /// Closes all dedicated sessions, and waits until their cells have confirmed that.
    pub(super) async fn close_sessions(&mut self) -> Result<(), ClientStop> {
        for route in &mut self.routes {
            route.session.take_if(|session| session.is_muted);
            if let Some(session) = &mut route.session {
                session.catch_up = None;
                session.send(Request::CloseSession {}, Vec::new(), SessionPurpose::Close, self.now);
                session.is_muted = true;
            }
        }
        while self.sessions().next().is_some() {
            self.pump().await?;
        }
        Ok(())
    }

    /// Closes the sessions of a client whose connection has broken, which rule 3 forbids.
    pub(super) async fn abandon_sessions(&mut self) {
        for session in self.routes.iter_mut().filter_map(|route| route.session.as_mut()) {
            session.send(Request::CloseSession {}, Vec::new(), SessionPurpose::Close, self.now);
            session.relay.link.socket.close().await;
        }
    }
}

/// Looks for record 0 in all `cells` at once. Returns an empty list only if the client's session has expired.
async fn search(
    cells: &[Arc<Upstream>],
    password: &Password,
    session_timeout: Duration,
) -> Result<Vec<SessionRecord>, Unavailable> {
    let path = &password.record_path(0);
    let look = async |upstream: &Arc<Upstream>| {
        let since = upstream.shared.status().down_since().unwrap_or_else(Moment::now);
        let found = upstream.find_record(path, since.plus(session_timeout / 3)).await;
        (found, upstream.down_for() >= session_timeout)
    };
    let mut lookups: FuturesUnordered<_> = cells.iter().map(look).collect();
    let mut records = Vec::new();
    let mut has_reply = false;
    let mut is_undecided = false;
    loop {
        let next = if records.is_empty() {
            lookups.next().await
        } else {
            timeout(SEARCH_GRACE, lookups.next()).await.unwrap_or_default()
        };
        match next {
            Some((Ok(found), _)) => {
                has_reply = true;
                records.extend(found.data.and_then(|data| password.open(0, &data)));
            }
            // One cell that stays down must not lock out the clients of other cells.
            Some((Err(Unavailable), is_long_down)) => is_undecided |= !is_long_down,
            None if records.is_empty() && (is_undecided || !has_reply) => return Err(Unavailable),
            None => return Ok(records),
        }
    }
}
