//! `Auditor`: turns the writes of one client, and their results, into lines of the audit log.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use zkcells::CellName;
use zkcells_data::inspect::item::Item;
use zkcells_wire::raw::RawReply;
use zkcells_wire::{ErrorCode, OpCode, Request, Response};

use super::audit::{AuditLog, new_line};
use crate::mount::{CONFIG, Mount};

/// The result of a write that has succeeded, as far as its client knows.
const OK: &str = "Ok";

/// The result of a write whose client got no reply.
pub(crate) const OUTCOME_UNKNOWN: &str = "OutcomeUnknown";

/// How many bytes of one identity are logged, and of all that a client claims. Each line repeats them.
const MAX_IDENTITY_BYTES: usize = 256;

/// The last identity of a client that has claimed more than are logged.
const MORE_IDENTITIES: &str = "…";

/// How many operations of a failed multi are logged. It has changed nothing, and any client could flood the log with
/// it.
const MAX_FAILED_PARTS: usize = 100;

/// How many bytes of a path are logged.
const MAX_PATH: usize = 4096;

/// The identity of a client that has used SASL, unless the server names it.
const UNNAMED_SASL: &str = "sasl";

/// One operation that changes a node.
#[derive(Clone)]
pub(crate) struct AuditedOp {
    op: OpCode,
    /// The path as `/zk/<cell>/…`.
    path: String,
}

impl AuditedOp {
    pub(crate) fn new(op: OpCode, path: &str) -> Self {
        let start = truncated(path, MAX_PATH);
        let path = [start, if start.len() < path.len() { "…" } else { "" }].concat();
        AuditedOp { op: if op == OpCode::Create2 { OpCode::Create } else { op }, path }
    }
}

/// A write that was sent to a cell.
struct SentWrite {
    xid: i32,
    op: OpCode,
    parts: Vec<AuditedOp>,
    /// How many identities the client had when it sent the write.
    identities: usize,
}

/// The lines for one write, which wait until its client has the reply. Dropping it logs a success as unknown.
pub(crate) struct Receipt {
    log: Arc<AuditLog>,
    /// The fields that all lines have.
    common: Item,
    op: OpCode,
    parts: Vec<AuditedOp>,
    /// What the cell has replied.
    result: &'static str,
}

impl Receipt {
    /// Logs that the client has been sent the reply.
    pub(crate) fn log_reply(mut self) {
        self.write(self.result);
    }

    /// Logs one line for each operation that changes a node.
    fn write(&mut self, result: &str) {
        let may_be_applied = result == OK || result == OUTCOME_UNKNOWN;
        let limit = if may_be_applied { usize::MAX } else { MAX_FAILED_PARTS };
        for part in self.parts.drain(..).filter(|part| part.op != OpCode::Check).take(limit) {
            let line = self
                .common
                .clone()
                .with("op", part.op.name())
                .with("path", &part.path)
                .with("multi", self.op == OpCode::Multi)
                .with("result", result);
            self.log.append(&line);
        }
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        self.write(if self.result == OK { OUTCOME_UNKNOWN } else { self.result });
    }
}

/// The writer of one client's lines. Dropping it logs the writes that have no reply.
pub(crate) struct Auditor {
    log: Arc<AuditLog>,
    client: SocketAddr,
    identities: Vec<String>,
    session: Option<i64>,
    cell: Option<CellName>,
    /// Where the cell is on its servers, if requests have the paths of the servers.
    mount: Option<Arc<Mount>>,
    in_flight: VecDeque<SentWrite>,
}

/// Returns the operations of `request`, or `request` itself.
fn parts_of(request: &Request) -> &[Request] {
    match request {
        Request::Multi { ops } => &ops.0,
        request => std::slice::from_ref(request),
    }
}

/// Returns the path of the node that `response` reports as created.
fn created_path(response: &Response) -> Option<&str> {
    match response {
        Response::Create { path }
        | Response::Create2 { path, .. }
        | Response::CreateContainer { path, .. }
        | Response::CreateTtl { path, .. } => Some(path),
        _ => None,
    }
}

/// Returns the start of `path` that has at most `limit` bytes.
pub(crate) fn truncated(path: &str, limit: usize) -> &str {
    (0..=limit.min(path.len())).rev().find_map(|end| path.get(..end)).unwrap_or_default()
}

fn shortened(identity: &str) -> String {
    truncated(identity, MAX_IDENTITY_BYTES).replace(char::is_control, "?")
}

impl Auditor {
    /// Returns `None` if there is no audit log.
    pub(crate) fn new(
        log: Option<&Arc<AuditLog>>,
        client: SocketAddr,
        session: Option<i64>,
    ) -> Option<Box<Self>> {
        Some(Box::new(Auditor {
            log: log?.clone(),
            client,
            identities: Vec::new(),
            session,
            cell: None,
            mount: None,
            in_flight: VecDeque::new(),
        }))
    }

    /// Notes the cell to which the client writes.
    pub(crate) fn set_cell(&mut self, cell: CellName, mount: Option<Arc<Mount>>) {
        self.cell = Some(cell);
        self.mount = mount;
    }

    /// Adds an identity that the gateway or a server has verified.
    pub(crate) fn add_identity(&mut self, identity: &str) {
        let identity = shortened(identity);
        if !self.identities.contains(&identity) {
            self.identities.push(identity);
        }
    }

    /// Adds an identity that the client only claims, unless it has claimed too many.
    fn add_claim(&mut self, identity: &str) {
        // Quotes and a comma come with each.
        let bytes: usize = self.identities.iter().map(|it| it.len() + 3).sum();
        let fits = bytes < MAX_IDENTITY_BYTES || self.identities.iter().any(|it| it == identity);
        self.add_identity(if fits { identity } else { MORE_IDENTITIES });
    }

    /// Notes the identity in `request`, if it authenticates. Credentials of other schemes may be tokens.
    pub(crate) fn note_credentials(&mut self, request: &Request) {
        match request {
            Request::Auth { scheme, auth, .. } if scheme == "digest" => {
                let secret = String::from_utf8_lossy(auth.0.as_deref().unwrap_or_default());
                let user = secret.split_once(':').map_or("***", |(user, _)| user);
                self.add_claim(&format!("digest:{user}"));
            }
            // Servers ignore the credentials of these schemes.
            Request::Auth { scheme, .. } if matches!(&**scheme, "ip" | "x509" | "sasl") => {}
            Request::Auth { scheme, .. } => {
                // With swapped arguments, the scheme is the secret.
                let is_name = scheme.chars().all(|c| c.is_ascii_alphanumeric());
                self.add_claim(&format!("{}:***", if is_name { scheme } else { "***" }));
            }
            Request::Sasl { .. } if !self.identities.iter().any(|it| it.starts_with("sasl:")) => {
                self.add_identity(UNNAMED_SASL);
            }
            _ => {}
        }
    }

    /// Notes the `user` that the server has named for the client's SASL exchange; `None` if that has failed.
    pub(crate) fn name_sasl_user(&mut self, user: Option<&str>) {
        if let Some(at) = self.identities.iter().position(|it| it == UNNAMED_SASL) {
            self.identities.splice(at..=at, user.map(|user| shortened(&format!("sasl:{user}"))));
        }
    }

    /// Returns the path in the tree of all cells for a path on the servers.
    fn in_tree(&self, path: &str) -> Option<String> {
        self.mount.as_ref()?.to_client(0, path)
    }

    /// Notes `request`, which has server-side paths. `paths` are the client's; the gateway's own requests have none.
    pub(crate) fn on_request(&mut self, xid: i32, request: &Request, paths: &[String]) {
        self.note_credentials(request);
        let parts = match request {
            Request::Reconfig { .. } => vec![AuditedOp::new(OpCode::Reconfig, CONFIG)],
            write if write.is_transaction() && !paths.is_empty() => {
                let part = |(op, asked): (&Request, &String)| {
                    let path = op.path().and_then(|path| self.in_tree(path));
                    AuditedOp::new(op.op(), path.as_ref().unwrap_or(asked))
                };
                parts_of(write).iter().zip(paths).map(part).collect()
            }
            _ => return,
        };
        let identities = self.identities.len();
        self.in_flight.push_back(SentWrite { xid, op: request.op(), parts, identities });
    }

    /// Returns the lines for the write that `reply` belongs to. Its client may never learn of it.
    pub(crate) fn on_reply(&mut self, reply: &RawReply) -> Option<Receipt> {
        if self.in_flight.front()?.xid != reply.xid {
            return None;
        }
        let SentWrite { op, mut parts, identities, .. } = self.in_flight.pop_front()?;
        let result = reply.decode(op);
        let responses: Vec<&Response> = match &result {
            Ok(Response::Multi { results }) => {
                results.0.iter().map_while(|it| it.as_ref().ok()).collect()
            }
            result => result.iter().collect(),
        };
        // The name of a sequential node is known only now.
        for (part, response) in parts.iter_mut().zip(responses) {
            if let Some(path) = created_path(response).and_then(|path| self.in_tree(path)) {
                *part = AuditedOp::new(part.op, &path);
            }
        }
        let mut receipt = self.receipt(identities, op, parts);
        receipt.result = name_of(&result);
        Some(receipt)
    }

    /// Logs a write that the read port has completed with `code`.
    pub(crate) fn on_refusal(&self, request: &Request, code: ErrorCode) {
        let part = |op: &Request| {
            let path = if op.op() == OpCode::Reconfig { Some(CONFIG) } else { op.path() };
            AuditedOp::new(op.op(), path.unwrap_or_default())
        };
        let parts: Vec<_> = parts_of(request).iter().map(part).collect();
        self.write(request.op(), &parts, name_of(&Err(code)));
    }

    /// Logs one line for each of the `parts` of a request for `op` that changes a node.
    pub(crate) fn write(&self, op: OpCode, parts: &[AuditedOp], result: &str) {
        self.receipt(self.identities.len(), op, parts.to_vec()).write(result);
    }

    /// Returns the lines for a write, with only the first `identities` of the client.
    fn receipt(&self, identities: usize, op: OpCode, parts: Vec<AuditedOp>) -> Receipt {
        let id = |session: i64| format!("{session:#x}");
        let common = new_line()
            .with("client", self.client)
            .with("identities", self.identities.get(..identities))
            .with("session", self.session.map(id))
            .with("cell", self.cell.as_ref().map(CellName::as_str));
        Receipt { log: self.log.clone(), common, op, parts, result: OUTCOME_UNKNOWN }
    }
}

/// Returns the name of a result. A multi fails as a whole, with the error of one operation.
fn name_of(result: &Result<Response, ErrorCode>) -> &'static str {
    let code = match result {
        Ok(Response::Multi { results }) => {
            let mut codes = results.0.iter().filter_map(|it| it.as_ref().err().copied());
            codes.find(|code| *code != ErrorCode::OK).unwrap_or(ErrorCode::OK)
        }
        Ok(_) => ErrorCode::OK,
        Err(code) => *code,
    };
    code.name().unwrap_or("Unknown")
}

impl Drop for Auditor {
    fn drop(&mut self) {
        for write in std::mem::take(&mut self.in_flight) {
            self.receipt(write.identities, write.op, write.parts).write(OUTCOME_UNKNOWN);
        }
    }
}
