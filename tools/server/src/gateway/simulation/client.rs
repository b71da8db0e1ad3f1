//! Clients that behave as the common libraries do, and report what they see to the [`History`].
//!
//! | | Curator | Kazoo | `ZkConn` |
//! |---|---|---|---|
//! | resumes with | its last zxid | its last zxid | zxid 0 |
//! | watches after a reconnect | `setWatches` | reads again | reads again |
//! | a failed read of a watcher | three retries after `ConnectionLoss` | waits for a reconnect | the same |
//! | `ConnectionLoss` on an open connection | suspended until a reconnect | no effect | no effect |
//! | suspended for a session timeout | gives the session up | keeps trying | keeps trying |

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use zkcells::{Acl, EventKind};
use zkcells_test_server::internal::socket::Socket;
use zkcells_wire::raw::{self, RawReply};
use zkcells_wire::rules::create_flags;
use zkcells_wire::{
    ConnectRequest, ConnectResponse, ErrorCode, Hidden, OpCode, Request, Response, WatchEvent, xid,
};

use super::fleet::{CELLS, Fleet, Instance, client_host, gateway_host, number};
use super::history::{CONFIG, FLAG, History, Node, Violation};
use super::network::{Endpoint, Port};

/// An ephemeral node with the number of the session that holds it.
pub(super) const LOCK: &str = "/lock";

/// Returns the node that only `client` writes.
pub(super) fn own_node(client: usize) -> String {
    format!("/own/{client}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Library {
    Curator,
    Kazoo,
    ZkConn,
}

/// What a client does.
#[derive(Clone, Debug)]
pub(super) struct Role {
    pub(super) library: Library,
    pub(super) timeout: Duration,
    pub(super) port: Port,
    /// The cells in which it watches nodes through the read port. A name may be `local`.
    pub(super) watches: Vec<&'static str>,
    /// Whether it reads without watches through the read port, sometimes behind a `sync`.
    pub(super) polls: bool,
    /// Whether it writes its own node through a cell port.
    pub(super) writes: bool,
    /// Whether it takes the lock through a cell port.
    pub(super) locks: bool,
    pub(super) has_credentials: bool,
    /// Whether it closes its session after some steps.
    pub(super) is_short_lived: bool,
    /// Whether it wrongly keeps its lock while it is disconnected. A test uses this to show that the checks can fail.
    pub(super) ignores_disconnects: bool,
}

/// What a client must keep despite the faults of a run. Each variant includes the one before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Keeps {
    Nothing,
    Session,
    Connection,
}

/// What a request is for.
#[derive(Debug)]
enum Purpose {
    Watch(String),
    /// A read that must show at least this value.
    Poll(String, u64),
    Write(u64),
    /// A read behind a `sync`, which decides whether the write of this value was applied.
    CheckWrite(u64),
    Acquire,
    Release,
    CheckLock,
    Close,
    Other,
}

struct Call {
    xid: i32,
    op: OpCode,
    sent: Instant,
    purpose: Purpose,
}

#[derive(Debug, PartialEq)]
enum Watch {
    /// The node must be read, with this many retries.
    Due(u32),
    Reading(u32),
    /// The watch is set on the node, and must fire when that no longer has this value.
    Set(Node, u64),
    /// Only a reconnect starts the watcher again.
    Dead,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Lock {
    Free,
    /// The outcome of a create or delete is unknown.
    Unknown,
    Held,
}

/// Why a connection has closed.
enum End {
    Broken,
    SessionOver,
}

/// The state that ends with a session.
struct Session {
    number: u64,
    handshake: ConnectRequest,
    suspended_since: Option<Instant>,
    watches: BTreeMap<String, Watch>,
    /// The newest value that it has read of each node.
    seen: BTreeMap<Node, u64>,
    lock: Lock,
    /// The history's number of the last request that could find or acquire the lock.
    lock_request: u64,
    /// A value whose write has an unknown outcome.
    unknown_write: Option<u64>,
}

struct Connection {
    socket: Socket<Endpoint>,
    gateway: Instance,
    opened: Instant,
    calls: VecDeque<Call>,
    pings: VecDeque<Instant>,
    last_xid: i32,
    last_sent: Instant,
    last_heard: Instant,
    /// When the last completed request was sent.
    last_completed_sent: Instant,
}

impl Connection {
    fn send(&mut self, request: Request, purpose: Purpose) {
        self.last_xid += 1;
        let xid = match request.op() {
            OpCode::Auth => xid::AUTH,
            OpCode::SetWatches => xid::SET_WATCHES,
            _ => self.last_xid,
        };
        raw::put_request(&mut self.socket.output, xid, &request);
        self.last_sent = Instant::now();
        if xid != xid::AUTH {
            self.calls.push_back(Call { xid, op: request.op(), sent: self.last_sent, purpose });
        }
    }

    /// Returns the node that `path` means at this gateway.
    fn node(&self, path: &str) -> Node {
        let (name, rest) = path["/zk/".len()..].split_once('/').unwrap();
        let cell = CELLS.iter().position(|cell| *cell == name);
        (cell.unwrap_or(self.gateway.configuration.local), format!("/{rest}"))
    }
}

pub(super) struct Client {
    fleet: Arc<Fleet>,
    id: usize,
    role: Role,
    /// The number of clients of the run.
    count: usize,
    gateway: usize,
    session: Session,
    keeps: Keeps,
    last_success: Instant,
}

impl Session {
    fn new(role: &Role, history: &mut History) -> Session {
        let paths = role.watches.iter().flat_map(|cell| [CONFIG, FLAG].map(|it| path(cell, it)));
        Session {
            number: history.next_number(),
            handshake: ConnectRequest {
                protocol_version: 0,
                last_zxid_seen: 0,
                timeout: role.timeout.as_millis().try_into().unwrap(),
                session_id: 0,
                passwd: Hidden::from(&[0; 16][..]),
                read_only: Some(false),
            },
            suspended_since: None,
            watches: paths.map(|path| (path, Watch::Dead)).collect(),
            seen: BTreeMap::new(),
            lock: Lock::Free,
            lock_request: 0,
            unknown_write: None,
        }
    }
}

fn path(cell: &str, node: &str) -> String {
    format!("/zk/{cell}{node}")
}

fn data(value: u64) -> Option<Bytes> {
    Some(value.to_string().into())
}

impl Client {
    pub(super) fn new(
        fleet: &Arc<Fleet>,
        (id, count): (usize, usize),
        role: Role,
        keeps: Keeps,
    ) -> Client {
        let session = Session::new(&role, &mut fleet.history.lock());
        Client {
            fleet: fleet.clone(),
            gateway: fastrand::usize(..fleet.gateway_count()),
            last_success: Instant::now(),
            id,
            role,
            count,
            session,
            keeps,
        }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.fleet.history.lock()
    }

    fn note(&self, line: std::fmt::Arguments<'_>) {
        self.history().note(format_args!("client {}: {line}", self.id));
    }

    fn violated(&self, violation: Violation, detail: std::fmt::Arguments<'_>) {
        self.history().violated(violation, format_args!("client {}: {detail}", self.id));
    }

    /// Runs until `end`, and then checks that the client has recovered.
    pub(super) async fn run(mut self, end: Instant) {
        let mut connection = None;
        // Only the time ends it.
        let _ = timeout_at(end, self.keep_connected(&mut connection)).await;
        if self.last_success.elapsed() > Duration::from_secs(15) && !self.only_watches() {
            self.violated(Violation::NoProgress, format_args!("no request has succeeded"));
        }
        if self.role.is_short_lived {
            return;
        }
        let Some(connection) = connection else {
            return self.violated(Violation::NoProgress, format_args!("it is not connected"));
        };
        for (path, watch) in &self.session.watches {
            let node = connection.node(path);
            let current = self.fleet.cells[node.0].state(&node.1).await;
            if *watch != Watch::Set(node, current) {
                self.violated(
                    Violation::StaleWatcher,
                    format_args!("{path}: {watch:?}, {current:?}"),
                );
            }
        }
    }

    fn only_watches(&self) -> bool {
        !self.role.polls && !self.role.writes && !self.role.locks
    }

    async fn keep_connected(&mut self, current: &mut Option<Connection>) {
        loop {
            let pause = if self.role.library == Library::Curator { 1000 } else { 200 };
            sleep(Duration::from_millis(fastrand::u64(10..pause))).await;
            self.gateway = (self.gateway + 1) % self.fleet.gateway_count();
            let limit = self.role.timeout / self.fleet.gateway_count() as u32;
            let end = match timeout(limit, self.connect()).await.unwrap_or(Err(End::Broken)) {
                Ok(connection) => self.serve(current.insert(connection)).await,
                Err(end) => end,
            };
            if let Some(connection) = current.take() {
                self.on_disconnect(connection);
            }
            if matches!(end, End::SessionOver) || self.gives_up() {
                self.history().stop_holding(self.id);
                let session = Session::new(&self.role, &mut self.history());
                self.session = session;
            }
        }
    }

    fn gives_up(&self) -> bool {
        let is_due = self.role.library == Library::Curator
            && self
                .session
                .suspended_since
                .is_some_and(|since| since.elapsed() > self.role.timeout);
        if is_due {
            self.on_lost_session("gives its session up", self.keeps >= Keeps::Session);
        }
        is_due
    }

    fn on_lost_session(&self, how: &str, is_violation: bool) {
        self.note(format_args!("{how}"));
        if is_violation && self.session.handshake.session_id != 0 {
            self.violated(Violation::LostSession, format_args!("{how}"));
        }
    }

    async fn connect(&mut self) -> Result<Connection, End> {
        let connecting = self.fleet.network.connect(
            client_host(self.id),
            gateway_host(self.gateway),
            self.role.port,
        );
        let mut socket = Socket::new(connecting.await.map_err(|_| End::Broken)?);
        let gateway = self.fleet.gateway(self.gateway);
        let opened = Instant::now();
        socket.put(&self.session.handshake.encode());
        socket.flush().await.map_err(|_| End::Broken)?;
        let greeting = socket.frame(usize::MAX).await.map_err(|_| End::Broken)?;
        let greeting = ConnectResponse::decode(greeting).unwrap();
        if greeting.timeout == 0 {
            // Sessions of the read port must never expire.
            self.on_lost_session(
                "has expired",
                self.keeps >= Keeps::Session || self.role.port.is_none(),
            );
            return Err(End::SessionOver);
        }
        self.note(format_args!("session {} at gateway {}", self.session.number, self.gateway));
        self.session.handshake.session_id = greeting.session_id;
        self.session.handshake.passwd = greeting.passwd;
        self.session.suspended_since = None;
        self.history().connected(self.session.number);
        let now = Instant::now();
        let mut connection = Connection {
            socket,
            gateway,
            opened: now,
            calls: VecDeque::new(),
            pings: VecDeque::new(),
            last_xid: 0,
            last_sent: now,
            last_heard: now,
            last_completed_sent: opened,
        };
        if self.role.has_credentials {
            let auth = Hidden::from(&b"user:secret"[..]);
            connection
                .send(Request::Auth { kind: 0, scheme: "digest".into(), auth }, Purpose::Other);
        }
        self.restore_watches(&mut connection);
        Ok(connection)
    }

    fn restore_watches(&mut self, connection: &mut Connection) {
        let is_curator = self.role.library == Library::Curator;
        let mut data = Vec::new();
        let mut exist = Vec::new();
        for (path, watch) in &mut self.session.watches {
            match watch {
                Watch::Set(node, 0) if is_curator && path.ends_with(FLAG) => {
                    // Here, `local` may be another cell whose flag is missing, too.
                    *node = connection.node(path);
                    exist.push(path.clone());
                }
                Watch::Set(..) if is_curator => data.push(path.clone()),
                _ => *watch = Watch::Due(if is_curator { 3 } else { 0 }),
            }
        }
        if data.len() + exist.len() > 0 {
            let relative_zxid = self.session.handshake.last_zxid_seen;
            let request = Request::SetWatches { relative_zxid, data, exist, child: Vec::new() };
            connection.send(request, Purpose::Other);
        }
    }

    fn on_disconnect(&mut self, connection: Connection) {
        self.note(format_args!("disconnected"));
        if self.keeps == Keeps::Connection {
            self.violated(Violation::NeedlessDisconnect, format_args!("gateway {}", self.gateway));
        }
        self.history().disconnected(self.session.number);
        self.suspend();
        for call in connection.calls {
            self.on_failure(call.purpose, ErrorCode::CONNECTION_LOSS);
        }
    }

    fn suspend(&mut self) {
        self.session.suspended_since.get_or_insert_with(Instant::now);
        if !self.role.ignores_disconnects {
            self.history().stop_holding(self.id);
        }
    }

    /// Works until the connection closes.
    async fn serve(&mut self, connection: &mut Connection) -> End {
        let ping_interval = self.role.timeout / 3;
        let mut next_step = Instant::now();
        loop {
            self.update_lease(connection);
            self.check_watches(connection);
            self.read_watched_nodes(connection);
            let now = Instant::now();
            if next_step <= now {
                let pause = if self.only_watches() { 5000 } else { fastrand::u64(100..2500) };
                next_step = now + Duration::from_millis(pause);
                self.step(connection);
            }
            if connection.last_sent + ping_interval <= now {
                raw::put_request(&mut connection.socket.output, xid::PING, &Request::Ping {});
                connection.pings.push_back(now);
                connection.last_sent = now;
            }
            let limit = connection.last_heard + ping_interval * 2;
            if limit <= now || connection.socket.flush().await.is_err() {
                return End::Broken;
            }
            if self.gives_up() {
                return End::SessionOver;
            }
            let wake = limit.min(next_step).min(connection.last_sent + ping_interval);
            let ended = match timeout_at(wake, connection.socket.frame(usize::MAX)).await {
                Ok(Ok(payload)) => self.receive(connection, RawReply::split(payload).unwrap()),
                Ok(Err(_)) => Some(End::Broken),
                Err(_) => None,
            };
            if let Some(end) = ended {
                return end;
            }
        }
    }

    /// Records until when the client considers itself the lock holder.
    ///
    /// Clients give up a connection after 2/3 of the session timeout without a frame. But a delayed reply proves only
    /// that the session was alive after its request was sent. So the lease also ends 5/6 of the timeout after that.
    fn update_lease(&self, connection: &Connection) {
        let Some(cell) = self.role.port else { return };
        let cannot_know = self.history().was_replaced(cell, self.session.number);
        if self.session.lock != Lock::Held || self.session.suspended_since.is_some() || cannot_know
        {
            return;
        }
        let sixth = self.role.timeout / 6;
        let until =
            (connection.last_heard + sixth * 4).min(connection.last_completed_sent + sixth * 5);
        let forever = until + Duration::from_secs(3600);
        self.history().hold(
            self.id,
            cell,
            if self.role.ignores_disconnects { forever } else { until },
        );
    }

    /// Reports a violation if the event of a watch is overdue.
    fn check_watches(&self, connection: &Connection) {
        let limit = self.role.timeout + Duration::from_secs(1);
        for (path, watch) in &self.session.watches {
            let Watch::Set(node, seen) = watch else { continue };
            let outdated = if connection.node(path) == *node {
                self.history().outdated_since(node, *seen)
            } else {
                // At this gateway, `local` is another cell, so the event has been due since the reconnect.
                Some(connection.opened)
            };
            let Some(start) = outdated.map(|at| at.max(connection.opened)) else { continue };
            let gateway = gateway_host(self.gateway);
            if self.history().time_in_reach(gateway, client_host(self.id), start) > limit {
                self.violated(Violation::MissedEvent, format_args!("{path} after {seen}"));
            }
        }
    }

    fn read_watched_nodes(&mut self, connection: &mut Connection) {
        for (path, watch) in &mut self.session.watches {
            let Watch::Due(retries) = *watch else { continue };
            *watch = Watch::Reading(retries);
            let request = if path.ends_with(FLAG) {
                Request::Exists { path: path.clone(), watch: true }
            } else {
                Request::GetData { path: path.clone(), watch: true }
            };
            connection.send(request, Purpose::Watch(path.clone()));
        }
    }

    /// Sends the next requests of the client's role.
    fn step(&mut self, connection: &mut Connection) {
        if connection
            .calls
            .iter()
            .any(|call| !matches!(call.purpose, Purpose::Watch(_) | Purpose::Other))
        {
            return;
        }
        if self.role.is_short_lived && fastrand::u8(..4) == 0 {
            self.history().stop_holding(self.id);
            self.session.lock = Lock::Unknown;
            return connection.send(Request::CloseSession {}, Purpose::Close);
        }
        if self.role.writes && fastrand::u8(..4) > 0 {
            self.write(connection, own_node(self.id));
        }
        if self.role.locks {
            self.use_lock(connection, LOCK.into());
        }
        for _ in 0..if self.role.polls { fastrand::usize(1..4) } else { 0 } {
            let cell = fastrand::choice(CELLS).unwrap();
            let own = own_node(fastrand::usize(..self.count));
            let path = path(cell, if fastrand::bool() { CONFIG } else { &own });
            let mut least = 0;
            if let Some(synced) =
                fastrand::choice([None, None, None, Some("/"), Some(path.as_str())]).unwrap()
            {
                least = self.history().last_write(&connection.node(&path));
                connection.send(Request::Sync { path: synced.into() }, Purpose::Other);
            }
            let request = Request::GetData { path: path.clone(), watch: false };
            connection.send(request, Purpose::Poll(path, least));
        }
    }

    fn write(&mut self, connection: &mut Connection, path: String) {
        if let Some(value) = self.session.unknown_write {
            connection.send(Request::Sync { path: path.clone() }, Purpose::Other);
            return connection
                .send(Request::GetData { path, watch: false }, Purpose::CheckWrite(value));
        }
        let value = self.history().next_number();
        self.note(format_args!("writes {value} to {path}"));
        connection
            .send(Request::SetData { path, data: data(value), version: -1 }, Purpose::Write(value));
    }

    fn use_lock(&mut self, connection: &mut Connection, path: String) {
        if self.session.lock != Lock::Held {
            let number = self.history().next_number();
            self.session.lock_request = number;
        }
        match self.session.lock {
            Lock::Free => {
                let acl = Some(Acl::open().into_iter().map(Into::into).collect());
                let data = data(self.session.number);
                let flags = create_flags::EPHEMERAL;
                connection.send(Request::Create { path, data, acl, flags }, Purpose::Acquire);
            }
            // Like Curator's recipes, it looks for its node by name, and without a `sync`.
            Lock::Unknown => {
                connection.send(Request::GetData { path, watch: false }, Purpose::CheckLock)
            }
            Lock::Held if fastrand::u8(..8) == 0 => {
                self.note(format_args!("releases {path}"));
                self.history().stop_holding(self.id);
                self.session.lock = Lock::Unknown;
                // After a restore, the node may be a rival's, so the client leaves it. Real recipes are safe,
                // because their nodes have unique names.
                let is_replaced =
                    |cell| self.history().was_replaced(cell, self.session.lock_request);
                if !self.role.port.is_some_and(is_replaced) {
                    connection.send(Request::Delete { path, version: -1 }, Purpose::Release);
                }
            }
            Lock::Held => self.last_success = Instant::now(),
        }
    }

    fn receive(&mut self, connection: &mut Connection, reply: RawReply) -> Option<End> {
        connection.last_heard = Instant::now();
        if let Some(event) = reply.event().unwrap() {
            self.on_event(&event);
            return None;
        }
        match reply.xid {
            xid::AUTH => return None,
            xid::PING => {
                connection.last_completed_sent =
                    connection.last_completed_sent.max(connection.pings.pop_front()?);
                return None;
            }
            _ => {}
        }
        let Some(call) = connection.calls.pop_front().filter(|call| call.xid == reply.xid) else {
            self.violated(Violation::Order, format_args!("a reply with the xid {}", reply.xid));
            return Some(End::Broken);
        };
        connection.last_completed_sent = connection.last_completed_sent.max(call.sent);
        if reply.zxid > 0 && self.role.library != Library::ZkConn {
            self.session.handshake.last_zxid_seen = reply.zxid;
        }
        match (reply.decode(call.op), call.purpose) {
            (Ok(_), Purpose::Close) => return Some(End::SessionOver),
            (Err(code @ ErrorCode::CONNECTION_LOSS), purpose) => {
                self.note(format_args!("{purpose:?} fails with {code}"));
                if self.role.library == Library::Curator {
                    self.suspend();
                }
                // Without its `sync`, the read behind it decides nothing.
                if let Some(next) = connection.calls.front_mut().filter(|_| call.op == OpCode::Sync)
                {
                    next.purpose = Purpose::Other;
                }
                self.on_failure(purpose, code);
            }
            (result, purpose) => {
                self.last_success = Instant::now();
                self.on_result(connection, purpose, result);
            }
        }
        None
    }

    fn on_event(&mut self, event: &WatchEvent) {
        self.note(format_args!("{:?} of {}", event.change(), event.path));
        if event.change() == Some(EventKind::Deleted) && event.path.ends_with(CONFIG) {
            self.violated(Violation::FalseDeletion, format_args!("an event for {}", event.path));
        }
        if let Some(watch @ Watch::Set(..)) = self.session.watches.get_mut(&event.path) {
            *watch = Watch::Due(if self.role.library == Library::Curator { 3 } else { 0 });
        }
    }

    fn on_failure(&mut self, purpose: Purpose, code: ErrorCode) {
        match purpose {
            Purpose::Watch(path) => {
                let watch = self.session.watches.get_mut(&path).unwrap();
                *watch = match *watch {
                    Watch::Reading(left @ 1..) if code == ErrorCode::CONNECTION_LOSS => {
                        Watch::Due(left - 1)
                    }
                    _ => Watch::Dead,
                };
            }
            Purpose::Write(value) => self.session.unknown_write = Some(value),
            Purpose::Acquire | Purpose::Release => self.session.lock = Lock::Unknown,
            // The library does not use a session again that it has closed.
            Purpose::Close => {
                let session = Session::new(&self.role, &mut self.history());
                self.session = session;
            }
            Purpose::Poll(..) | Purpose::CheckWrite(_) | Purpose::CheckLock | Purpose::Other => {}
        }
    }

    fn on_result(
        &mut self,
        connection: &Connection,
        purpose: Purpose,
        result: Result<Response, ErrorCode>,
    ) {
        let value = match &result {
            Ok(Response::GetData { data, .. }) => Some(number(data.as_deref().unwrap())),
            _ => None,
        };
        let written = self.role.port.map(|cell| (cell, own_node(self.id)));
        match (purpose, value) {
            (Purpose::Watch(path), _) if path.ends_with(FLAG) => {
                let exists = u64::from(result.is_ok());
                self.session
                    .watches
                    .insert(path.clone(), Watch::Set(connection.node(&path), exists));
            }
            (Purpose::Watch(path), Some(value)) => {
                self.on_value(connection, &path, value);
                self.session
                    .watches
                    .insert(path.clone(), Watch::Set(connection.node(&path), value));
            }
            (Purpose::Poll(path, least), Some(value)) => {
                if value < least && !self.history().is_restored[connection.node(&path).0] {
                    self.violated(Violation::StaleRead, format_args!("{path}: {value} < {least}"));
                }
                self.on_value(connection, &path, value);
            }
            (Purpose::Write(value), _) if result.is_ok() => {
                self.history().finish_write(written.unwrap(), value);
            }
            (Purpose::CheckWrite(unknown), Some(value)) => {
                self.note(format_args!("finds {value} after the write of {unknown}"));
                self.session.unknown_write = None;
                if value < unknown {
                    tokio::spawn(watch_for_late_write(
                        self.fleet.clone(),
                        written.unwrap(),
                        unknown,
                    ));
                }
            }
            (Purpose::Acquire, _) if result == Err(ErrorCode::NODE_EXISTS) => {
                self.session.lock = Lock::Unknown;
            }
            (Purpose::Acquire, _) if result.is_ok() => self.on_acquired(),
            (Purpose::CheckLock, Some(owner)) if owner == self.session.number => self.on_acquired(),
            (Purpose::CheckLock | Purpose::Release, _) => self.session.lock = Lock::Free,
            (Purpose::Other, _) => {}
            (purpose, _) => {
                self.violated(Violation::FalseDeletion, format_args!("{purpose:?}: {result:?}"));
                self.on_failure(purpose, ErrorCode::NO_NODE);
            }
        }
    }

    fn on_acquired(&mut self) {
        self.note(format_args!("holds the lock"));
        self.session.lock = Lock::Held;
    }

    /// Checks a value that a read has returned.
    fn on_value(&mut self, connection: &Connection, path: &str, value: u64) {
        let node = connection.node(path);
        if self.history().is_restored[node.0] {
            return;
        }
        if let Some(Watch::Set(watched, seen)) = self.session.watches.get(path)
            && *watched == node
            && value > *seen
        {
            self.violated(Violation::Order, format_args!("{path} is {value} before its event"));
        }
        let newest = self.session.seen.insert(node, value).unwrap_or_default();
        if value < newest {
            self.violated(Violation::ReadWentBack, format_args!("{path}: {value} after {newest}"));
        }
    }
}

/// Reports a violation if `node` ever gets `value`.
async fn watch_for_late_write(fleet: Arc<Fleet>, node: Node, value: u64) {
    for _ in 0..100 {
        let cell = &fleet.cells[node.0];
        if cell.read(&node.1).await.is_some_and(|(found, _)| found == value) {
            let mut history = fleet.history.lock();
            if !history.is_restored[node.0] {
                history.violated(Violation::LateWrite, format_args!("{value} in {node:?}"));
            }
        }
        sleep(Duration::from_millis(200)).await;
    }
}
