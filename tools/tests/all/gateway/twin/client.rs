//! A client that remembers its credentials and watches for a reconnect, as client libraries do.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use zkcells_wire::{ConnectRequest, ErrorCode, Request, ServerFrame, WatchEvent, xid};

use super::paths::Spelling;
use crate::support::raw::{CHILDREN_CHANGED, DELETED, RawClient, Reply};

/// A frame that a client has received, with the paths of the test.
#[derive(Clone, Debug)]
pub enum Seen {
    Reply(Box<Call>),
    Event(WatchEvent, Instant),
}

/// A request with its reply.
#[derive(Clone, Debug)]
pub struct Call {
    pub request: Request,
    pub reply: Reply,
    /// The zxid in the header of the reply.
    pub zxid: i64,
    pub sent: Instant,
    pub received: Instant,
}

pub struct Client {
    addr: String,
    spelling: Spelling,
    raw: Option<RawClient>,
    /// The session after the latest reply.
    pub session: ConnectRequest,
    credentials: Vec<Request>,
    watches: Watches,
}

impl Client {
    pub async fn connect(addr: &str, spelling: Spelling) -> Client {
        let raw = RawClient::connect(addr).await;
        Client {
            addr: addr.into(),
            spelling,
            session: raw.session.clone(),
            raw: Some(raw),
            credentials: Vec::new(),
            watches: Watches::default(),
        }
    }

    /// Sends all requests at once. Returns all frames up to the last reply.
    ///
    /// Panics unless the replies come in order. Only those to `addAuth` may overtake others.
    pub async fn ask(&mut self, requests: &[Request]) -> Vec<Seen> {
        let raw = self.raw.as_mut().unwrap();
        let spelled: Vec<_> = requests.iter().map(|it| self.spelling.to_port(it)).collect();
        let sent = Instant::now();
        let mut pending: VecDeque<_> = raw.send(&spelled).await.into_iter().zip(requests).collect();
        let mut seen = Vec::new();
        while let Some(oldest) = pending.front() {
            match raw.frame().await {
                Some(ServerFrame::Event { mut event, .. }) => {
                    self.spelling.restore(&mut event.path);
                    self.watches.fire(&event);
                    seen.push(Seen::Event(event, Instant::now()));
                }
                Some(ServerFrame::Reply { xid, zxid, result: mut reply }) => {
                    assert!(xid == oldest.0 || xid == xid::AUTH, "{reply:?} overtook {oldest:?}");
                    let place = pending.iter().position(|(own, _)| *own == xid).unwrap();
                    let request = pending.remove(place).unwrap().1.clone();
                    reply.iter_mut().for_each(|it| self.spelling.restore_response(it));
                    self.watches.update(&request, &reply);
                    if xid == xid::AUTH && !self.credentials.contains(&request) {
                        self.credentials.push(request.clone());
                    }
                    let call = Call { request, reply, zxid, sent, received: Instant::now() };
                    seen.push(Seen::Reply(call.into()));
                }
                _ => panic!("disconnected during {oldest:?}"),
            }
        }
        self.session.last_zxid_seen = raw.session.last_zxid_seen;
        seen
    }

    pub fn has_credentials(&self) -> bool {
        !self.credentials.is_empty()
    }

    pub fn is_connected(&self) -> bool {
        self.raw.is_some()
    }

    /// Closes the connection, and keeps the session.
    pub fn disconnect(&mut self) {
        self.raw = None;
    }

    /// Resumes the session. Returns the requests that restore its credentials and watches.
    pub async fn reconnect(&mut self) -> Vec<Request> {
        let raw = RawClient::resume(&self.addr, &self.session).await.expect("the session lives");
        assert_eq!(raw.session.session_id, self.session.session_id);
        self.raw = Some(raw);
        let mut requests = self.credentials.clone();
        requests.push(self.watches.request(self.session.last_zxid_seen));
        requests
    }
}

/// The paths that a client watches.
#[derive(Default)]
struct Watches {
    data: BTreeSet<String>,
    exist: BTreeSet<String>,
    child: BTreeSet<String>,
    persistent: BTreeSet<String>,
    recursive: BTreeSet<String>,
}

impl Watches {
    fn update(&mut self, request: &Request, reply: &Reply) {
        let list = match (request, reply) {
            (Request::GetData { watch: true, .. } | Request::Exists { watch: true, .. }, Ok(_)) => {
                &mut self.data
            }
            (Request::Exists { watch: true, .. }, Err(ErrorCode::NO_NODE)) => &mut self.exist,
            (Request::GetChildren { watch: true, .. }, Ok(_))
            | (Request::GetChildren2 { watch: true, .. }, Ok(_)) => &mut self.child,
            (Request::AddWatch { mode: 0, .. }, Ok(_)) => &mut self.persistent,
            (Request::AddWatch { .. }, Ok(_)) => &mut self.recursive,
            (Request::RemoveWatches { path, kind }, Ok(_)) => return self.remove(path, *kind),
            _ => return,
        };
        list.extend(request.path().map(String::from));
    }

    fn fire(&mut self, event: &WatchEvent) {
        if event.kind != CHILDREN_CHANGED {
            self.data.remove(&event.path);
            self.exist.remove(&event.path);
        }
        if matches!(event.kind, CHILDREN_CHANGED | DELETED) {
            self.child.remove(&event.path);
        }
    }

    /// Follows `removeWatches`, where `kind` 3 stands for all watches.
    fn remove(&mut self, path: &str, kind: i32) {
        let lists = [
            (1, &mut self.child),
            (2, &mut self.data),
            (2, &mut self.exist),
            (4, &mut self.persistent),
            (5, &mut self.recursive),
        ];
        for (_, list) in lists.into_iter().filter(|(own, _)| kind == 3 || kind == *own) {
            list.remove(path);
        }
    }

    fn request(&self, relative_zxid: i64) -> Request {
        let lists = [&self.data, &self.exist, &self.child, &self.persistent, &self.recursive];
        let [data, exist, child, persistent, recursive] =
            lists.map(|list| list.iter().cloned().collect::<Vec<_>>());
        if persistent.is_empty() && recursive.is_empty() {
            return Request::SetWatches { relative_zxid, data, exist, child };
        }
        Request::SetWatches2 { relative_zxid, data, exist, child, persistent, recursive }
    }
}
