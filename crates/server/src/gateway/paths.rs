//! Translates requests and replies between a client and the servers of a cell.
//!
//! Only these change: paths, the content of `/zookeeper/config`, and ACLs if the gateway has a client certificate.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use zkcells_wire::raw::RawReply;
use zkcells_wire::rules::{create_flags, digest_id};
use zkcells_wire::{Acl, ErrorCode, OpCode, Request, Response, raw};

use super::cell::Upstream;

/// The node with the addresses of the servers. It reads as empty, or Curator would connect to them directly.
pub(super) const CONFIG: &str = "/zookeeper/config";

/// A path that servers reject as invalid.
const INVALID: &str = ".";

/// Where clients see the root of a cell, and where its servers store it. `/` is written as the empty string.
pub(super) struct Mount {
    /// The spellings of the root: the cell's name, and `/zk/local` for the local cell.
    names: Vec<String>,
    server: String,
}

impl Mount {
    pub(super) fn new(names: Vec<String>, server: String) -> Arc<Mount> {
        Arc::new(Mount { names, server })
    }

    /// Returns the client's path of the cell's root.
    pub(super) fn root(&self) -> &str {
        self.names.first().filter(|name| !name.is_empty()).map_or("/", String::as_str)
    }

    pub(super) fn spellings(&self) -> usize {
        self.names.len()
    }

    /// Returns the index of the spelling that `path` uses, and the rest of `path`. `None` outside the cell.
    pub(super) fn split<'a>(&self, path: &'a str) -> Option<(usize, &'a str)> {
        let rest = |name: &String| if name.is_empty() { Some(path) } else { below(name, path) };
        self.names.iter().enumerate().find_map(|(index, name)| Some((index, rest(name)?)))
    }

    pub(super) fn spelling(&self, path: &str) -> usize {
        self.split(path).map_or(0, |(spelling, _)| spelling)
    }

    /// Returns `path` with the cell's other name, if it has two.
    pub(super) fn other_spelling(&self, path: &str) -> Option<String> {
        let (spelling, rest) = self.split(path)?;
        Some([self.names.get(1 - spelling)?, rest].concat())
    }

    /// Whether clients see the cell's root as `/`.
    fn is_root(&self) -> bool {
        self.names.iter().any(String::is_empty)
    }

    /// Returns the path on the servers. An invalid path stays invalid, and none leaves the cell's root.
    pub(super) fn to_server<'a>(&'a self, path: &'a str) -> Cow<'a, str> {
        let Some((_, rest)) = self.split(path) else { return INVALID.into() };
        match rest {
            _ if self.is_root() && (self.server.is_empty() || path == CONFIG) => path.into(),
            "/" if self.is_root() => self.server.as_str().into(),
            _ if self.is_root() && !path.starts_with('/') => INVALID.into(),
            "" if self.server.is_empty() => "/".into(),
            _ => [&self.server, rest].concat().into(),
        }
    }

    /// Like [`to_server`](Self::to_server), for a path to which the servers append a sequence number.
    fn prefix_to_server(&self, path: &str) -> String {
        let Some((_, rest)) = self.split(path).filter(|(_, rest)| rest.starts_with('/')) else {
            return INVALID.into();
        };
        [&self.server, rest].concat()
    }

    /// Returns the client's path for `path` on the servers. `None` outside the cell's root.
    pub(super) fn to_client(&self, spelling: usize, path: &str) -> Option<String> {
        if self.is_root() && (self.server.is_empty() || path == CONFIG) {
            return Some(path.into());
        }
        let rest =
            if path == "/" && self.server.is_empty() { "" } else { below(&self.server, path)? };
        let path = [self.names.get(spelling)?, rest].concat();
        Some(if path.is_empty() { "/".into() } else { path })
    }
}

/// Returns what follows `root` in `path`, if `path` is `root` or below it.
fn below<'a>(root: &str, path: &'a str) -> Option<&'a str> {
    path.strip_prefix(root).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// What the gateway knows about the identity that SASL has given a client. Only the server can name it.
enum SaslIdentity {
    None,
    Unknown,
    Known(String),
}

/// The translation for one client and one cell.
pub(super) struct Translation {
    pub(super) upstream: Arc<Upstream>,
    pub(super) mount: Arc<Mount>,
    /// The `digest` identities of the client. `None` once it has an identity that the gateway cannot name.
    identities: Option<Vec<String>>,
    sasl: SaslIdentity,
}

impl Translation {
    /// How many `digest` identities are remembered for ACLs, and how long each may be.
    const MAX_IDENTITIES: (usize, usize) = (16, 128);

    pub(super) fn new(upstream: Arc<Upstream>, mount: Arc<Mount>) -> Self {
        Translation { upstream, mount, identities: Some(Vec::new()), sasl: SaslIdentity::None }
    }

    /// Prepares `request` for the servers. Returns the client's paths, which the reply needs.
    pub(super) fn outbound(&mut self, request: &mut Request) -> Vec<String> {
        let mut paths = Vec::new();
        match request {
            Request::Multi { ops } | Request::MultiRead { ops } => {
                paths.extend(ops.0.iter_mut().filter_map(|op| self.operation(op)));
            }
            Request::SetWatches { data, exist, child, .. } => self.lists([data, exist, child]),
            Request::SetWatches2 { data, exist, child, persistent, recursive, .. } => {
                self.lists([data, exist, child, persistent, recursive]);
            }
            Request::GetEphemerals { prefix } => paths.push(std::mem::replace(prefix, "/".into())),
            Request::Auth { scheme, auth, .. } => self.authenticate(scheme, auth.0.as_deref()),
            Request::Sasl { .. } => self.sasl = SaslIdentity::Unknown,
            request => paths.extend(self.operation(request)),
        }
        paths
    }

    fn lists<const N: usize>(&self, lists: [&mut Vec<String>; N]) {
        for path in lists.into_iter().flatten() {
            *path = self.mount.to_server(path).into_owned();
        }
    }

    /// Translates an operation on one node, and returns the client's path.
    fn operation(&self, request: &mut Request) -> Option<String> {
        let (path, on_server) = match request {
            Request::Create { path, acl, flags, .. }
            | Request::Create2 { path, acl, flags, .. }
            | Request::CreateContainer { path, acl, flags, .. }
            | Request::CreateTtl { path, acl, flags, .. } => {
                self.guard(acl);
                let on_server =
                    create_flags::is_sequential(*flags).then(|| self.mount.prefix_to_server(path));
                (path, on_server)
            }
            Request::SetAcl { path, acl, .. } => {
                self.guard(acl);
                (path, None)
            }
            // Servers refuse to delete their root.
            Request::Delete { path, .. } if path == "/" => (path, Some("/".into())),
            Request::Delete { path, .. }
            | Request::Exists { path, .. }
            | Request::GetData { path, .. }
            | Request::SetData { path, .. }
            | Request::GetAcl { path }
            | Request::GetChildren { path, .. }
            | Request::GetChildren2 { path, .. }
            | Request::Sync { path }
            | Request::Check { path, .. }
            | Request::CheckWatches { path, .. }
            | Request::RemoveWatches { path, .. }
            | Request::GetAllChildrenNumber { path }
            | Request::AddWatch { path, .. } => (path, None),
            _ => return None,
        };
        let on_server = on_server.unwrap_or_else(|| self.mount.to_server(path).into_owned());
        Some(std::mem::replace(path, on_server))
    }

    fn authenticate(&mut self, scheme: &str, secret: Option<&[u8]>) {
        if !self.upstream.has_certificate() || matches!(scheme, "ip" | "x509") {
            return;
        }
        let id = digest_id(&String::from_utf8_lossy(secret.unwrap_or_default()));
        let (max_count, max_length) = Self::MAX_IDENTITIES;
        match self.identities.as_mut().filter(|_| scheme == "digest" && id.len() <= max_length) {
            Some(known) if known.contains(&id) => {}
            Some(known) if known.len() < max_count => known.push(id),
            _ => self.identities = None,
        }
    }

    /// Whether `request` has an `auth` entry that stands for a SASL identity which the server has not named yet.
    pub(super) fn needs_sasl_identity(&self, request: &Request) -> bool {
        matches!(self.sasl, SaslIdentity::Unknown)
            && self.upstream.has_certificate()
            && has_auth_entry(request)
    }

    /// Takes the client's SASL identity from the `reply` to a `whoAmI`.
    pub(super) fn on_who_am_i(&mut self, reply: &RawReply) {
        if let Ok(Response::WhoAmI { identities }) = reply.decode(OpCode::WhoAmI) {
            let user = identities.into_iter().find(|it| it.scheme == "sasl").and_then(|it| it.user);
            self.sasl = user.map_or(SaslIdentity::None, SaslIdentity::Known);
        }
    }

    /// Returns the schemes and ids for which an `auth` entry stands; none if the gateway cannot name them all.
    fn own_identities(&self) -> Vec<(&str, &str)> {
        let Some(digests) = &self.identities else { return Vec::new() };
        let digests = digests.iter().map(|id| ("digest", id.as_str()));
        match &self.sasl {
            SaslIdentity::None => digests.collect(),
            SaslIdentity::Unknown => Vec::new(),
            SaslIdentity::Known(user) => digests.chain([("sasl", user.as_str())]).collect(),
        }
    }

    /// Keeps the gateway's certificate out of an ACL, because all clients of the gateway present it.
    ///
    /// An ACL that cannot be stored safely becomes empty, so the servers reply `InvalidACL` in request order.
    fn guard(&self, acl: &mut Option<Vec<Acl>>) {
        let Some(entries) = acl.as_mut().filter(|_| self.upstream.has_certificate()) else {
            return;
        };
        let own = self.own_identities();
        let is_unsafe = |entry: &Acl| match entry.scheme.as_str() {
            "auth" => own.is_empty(),
            "x509" => self.upstream.may_be_own_subject(&entry.id),
            _ => false,
        };
        if entries.iter().any(is_unsafe) {
            return entries.clear();
        }
        let mut guarded: Vec<Acl> = Vec::with_capacity(entries.len());
        let mut expanded = std::collections::HashSet::new();
        for entry in entries.drain(..) {
            if entry.scheme != "auth" {
                guarded.push(entry);
            } else if expanded.insert(entry.perms & 31) {
                let of = |(scheme, id): &(&str, &str)| Acl {
                    perms: entry.perms,
                    scheme: (*scheme).into(),
                    id: (*id).into(),
                };
                guarded.extend(own.iter().map(of));
            }
        }
        *entries = guarded;
    }

    /// Appends the client's reply to a request for `op` on `paths`, with the header `xid` and `zxid`.
    pub(super) fn put_reply(
        &self,
        to: &mut BytesMut,
        (xid, zxid): (i32, i64),
        (op, paths): (OpCode, &[String]),
        reply: &RawReply,
    ) {
        use OpCode::{
            AddWatch, Delete, Exists, GetAcl, GetChildren, GetChildren2, GetData, SetAcl, SetData,
        };
        let relay =
            |to| raw::put_reply_with(to, (xid, zxid, reply.code), |to| to.put_slice(&reply.body));
        match (op, paths.first().filter(|_| reply.code == ErrorCode::OK)) {
            (_, None) | (GetChildren | Delete | AddWatch, _) => relay(to),
            (Exists | GetData | SetData | GetAcl | SetAcl | GetChildren2, Some(path))
                if !self.is_config(path) =>
            {
                relay(to)
            }
            (OpCode::Sync, Some(path)) => {
                raw::put_reply(to, xid, zxid, &Ok(Response::Sync { path: path.clone() }));
            }
            _ => raw::put_reply(to, xid, zxid, &self.inbound(op, paths, reply)),
        }
    }

    /// Decodes and translates the reply to a request for `op` on `paths`.
    pub(super) fn inbound(
        &self,
        op: OpCode,
        paths: &[String],
        reply: &RawReply,
    ) -> Result<Response, ErrorCode> {
        let mut response = reply.decode(op)?;
        match &mut response {
            Response::Multi { results } | Response::MultiRead { results } => {
                for (result, path) in results.0.iter_mut().zip(paths) {
                    result.iter_mut().for_each(|response| self.result(response, path));
                }
            }
            response => paths.iter().for_each(|path| self.result(response, path)),
        }
        Ok(response)
    }

    /// Translates the result of an operation on the client's path `asked`.
    fn result(&self, response: &mut Response, asked: &str) {
        let to_client = |path: &str| self.mount.to_client(self.mount.spelling(asked), path);
        match response {
            Response::Create { path }
            | Response::Create2 { path, .. }
            | Response::CreateContainer { path, .. }
            | Response::CreateTtl { path, .. } => *path = to_client(path).unwrap_or_default(),
            Response::GetData { data, stat } if self.is_config(asked) => {
                *data = Some(Bytes::new());
                stat.data_length = 0;
            }
            Response::Exists { stat }
            | Response::GetAcl { stat, .. }
            | Response::GetChildren2 { stat, .. }
            | Response::SetData { stat }
            | Response::SetAcl { stat }
            | Response::Check { stat }
                if self.is_config(asked) =>
            {
                stat.data_length = 0
            }
            Response::GetEphemerals { paths } => {
                let own = paths.iter().filter_map(|path| to_client(path));
                *paths = own.filter(|path| path.starts_with(asked.trim())).collect();
            }
            _ => {}
        }
    }

    /// Whether `path` is the node that clients must see as empty.
    pub(super) fn is_config(&self, path: &str) -> bool {
        path.ends_with("/config") && self.mount.to_server(path) == CONFIG
    }
}

/// Whether an ACL in `request` has an `auth` entry.
fn has_auth_entry(request: &Request) -> bool {
    match request {
        Request::Create { acl, .. }
        | Request::Create2 { acl, .. }
        | Request::CreateContainer { acl, .. }
        | Request::CreateTtl { acl, .. }
        | Request::SetAcl { acl, .. } => acl.iter().flatten().any(|entry| entry.scheme == "auth"),
        Request::Multi { ops } => ops.0.iter().any(has_auth_entry),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(names: Vec<String>, root: &str) -> Arc<Mount> {
        Mount::new(names, root.trim_end_matches('/').into())
    }

    #[test]
    fn no_path_leaves_the_root_of_its_cell() {
        let named = mount(vec!["/zk/nyc".into(), "/zk/local".into()], "/app");
        let root = mount(vec![String::new()], "/app");
        for (mount, path, plain, sequential) in [
            (&named, "/zk/nyc", "/app", INVALID),
            (&named, "/zk/local/", "/app/", "/app/"),
            (&named, "/zk/nycx", INVALID, INVALID),
            (&root, "/", "/app", "/app/"),
            (&root, "/a", "/app/a", "/app/a"),
            (&root, "", INVALID, INVALID),
            (&root, "le", INVALID, INVALID),
        ] {
            assert_eq!(mount.to_server(path), plain, "{path}");
            assert_eq!(mount.prefix_to_server(path), sequential, "{path}");
        }
    }

    #[test]
    fn paths_return_in_the_spelling_of_the_client() {
        let whole = mount(vec!["/zk/nyc".into(), "/zk/local".into()], "/");
        assert_eq!(whole.to_client(1, "/").as_deref(), Some("/zk/local"));
        assert_eq!(whole.to_client(0, "/a").as_deref(), Some("/zk/nyc/a"));
        let root = mount(vec![String::new()], "/app");
        assert_eq!(root.to_client(0, "/app").as_deref(), Some("/"));
        assert_eq!(root.to_client(0, "/apple"), None);
    }
}
