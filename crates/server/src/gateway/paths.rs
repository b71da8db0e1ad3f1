//! Translates requests and replies between a client and the servers of a cell.
//!
//! Only these change: paths, the client's own `ephemeralOwner`, the content of `/zookeeper/config`, and ACLs if
//! the gateway has a client certificate. If `/zkcells` is a child of the cell's root, it is hidden.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use zkcells::Stat;
use zkcells_wire::raw::RawReply;
use zkcells_wire::rules::{create_flags, digest_id};
use zkcells_wire::{Acl, ErrorCode, OpCode, Request, Response, raw};

use super::cell::Upstream;
use super::record::{Meaning, OWN_TOP, Tag};

/// The node with the addresses of the servers. It reads as empty, or Curator would connect to them directly.
pub(super) const CONFIG: &str = "/zookeeper/config";

/// A path that servers reject as invalid.
const INVALID: &str = ".";

/// Where clients see the root of a cell, and where its servers store it. `/` is written as the empty string.
pub(super) struct Mount {
    /// The spellings of the root: the cell's name, and `/zk/local` for the local cell.
    names: Vec<String>,
    server: String,
    /// The path of `/zkcells` on the servers, if it is a child of the root.
    hidden: Option<String>,
    pub(super) meaning: Meaning,
    pub(super) tag: Tag,
}

impl Mount {
    /// Returns the mount of a cell whose servers have the gateway's own nodes below `own_top`.
    pub(super) fn new(names: Vec<String>, meaning: Meaning, own_top: &str) -> Arc<Mount> {
        let server = meaning.root.clone();
        let hidden = below(&server, own_top).map(|_| own_top.into());
        Arc::new(Mount { names, server, hidden, tag: meaning.tag(), meaning })
    }

    /// Returns the client's path of the cell's root.
    pub(super) fn root(&self) -> &str {
        self.names.first().filter(|name| !name.is_empty()).map_or("/", String::as_str)
    }

    pub(super) fn hides_nodes(&self) -> bool {
        self.hidden.is_some()
    }

    fn is_hidden(&self, on_server: &str) -> bool {
        self.hidden.as_ref().is_some_and(|hidden| below(hidden, on_server).is_some())
    }

    /// Whether the node at `on_server` has a hidden child.
    fn has_hidden_child(&self, on_server: &str) -> bool {
        self.hides_nodes()
            && (on_server == self.server || (on_server == "/" && self.server.is_empty()))
    }

    /// Whether `request`, which has a server-side path, counts nodes that clients must not see.
    pub(super) fn counts_hidden_nodes(&self, request: &Request) -> bool {
        matches!(request, Request::GetAllChildrenNumber { path } if self.has_hidden_child(path))
    }

    /// Returns a path that has no node, and whose parent has none either.
    fn nowhere(&self) -> String {
        format!("{}/hidden/node", self.hidden.as_deref().unwrap_or_default())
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
        let on_server: Cow<'a, str> = match rest {
            _ if self.is_root() && (self.server.is_empty() || path == CONFIG) => path.into(),
            "/" if self.is_root() => self.server.as_str().into(),
            _ if self.is_root() && !path.starts_with('/') => INVALID.into(),
            "" if self.server.is_empty() => "/".into(),
            _ => [&self.server, rest].concat().into(),
        };
        if self.is_hidden(&on_server) { self.nowhere().into() } else { on_server }
    }

    /// Like [`to_server`](Self::to_server), for a path to which the servers append a sequence number.
    fn prefix_to_server(&self, path: &str) -> String {
        let Some((_, rest)) = self.split(path).filter(|(_, rest)| rest.starts_with('/')) else {
            return INVALID.into();
        };
        let on_server = [&self.server, rest].concat();
        let is_hidden =
            on_server.rsplit_once('/').is_some_and(|(parent, _)| self.is_hidden(parent));
        if is_hidden { self.nowhere() } else { on_server }
    }

    /// Returns the client's path for `path` on the servers. `None` outside the cell's root, and for a hidden node.
    pub(super) fn to_client(&self, spelling: usize, path: &str) -> Option<String> {
        if self.is_hidden(path) {
            return None;
        }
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

/// Removes `/zkcells` from the children of a cell's root.
fn hide(children: &mut Vec<String>) {
    children.retain(|name| Some(name.as_str()) != OWN_TOP.strip_prefix('/'));
}

/// The translation for one client and one cell.
pub(super) struct Translation {
    pub(super) upstream: Arc<Upstream>,
    pub(super) mount: Arc<Mount>,
    /// The id of the client's dedicated session, and the id that the client knows.
    pub(super) owner: Option<(i64, i64)>,
    /// The `digest` identities of the client. `None` once it has an identity that the gateway cannot name.
    identities: Option<Vec<String>>,
}

impl Translation {
    /// How many `digest` identities are remembered for ACLs, and how long each may be.
    const MAX_IDENTITIES: (usize, usize) = (16, 128);

    pub(super) fn new(upstream: Arc<Upstream>, mount: Arc<Mount>) -> Self {
        Translation { upstream, mount, owner: None, identities: Some(Vec::new()) }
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
            Request::Sasl { .. } => self.identities = None,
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

    /// Keeps the gateway's certificate out of an ACL, because all clients of the gateway present it.
    ///
    /// An ACL that cannot be stored safely becomes empty, so the servers reply `InvalidACL` in request order.
    fn guard(&self, acl: &mut Option<Vec<Acl>>) {
        let Some(entries) = acl.as_mut().filter(|_| self.upstream.has_certificate()) else {
            return;
        };
        let own = self.identities.as_deref().unwrap_or_default();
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
                let of = |id: &String| Acl {
                    perms: entry.perms,
                    scheme: "digest".into(),
                    id: id.clone(),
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
            AddWatch, Delete, Exists, GetAcl, GetChildren, GetChildren2, SetAcl, SetData,
        };
        let header = (xid, zxid, reply.code);
        match (op, paths.first().filter(|_| reply.code == ErrorCode::OK)) {
            (GetChildren | GetChildren2, Some(path)) if self.has_hidden_child(path) => {
                raw::put_reply(to, xid, zxid, &self.inbound(op, paths, reply));
            }
            (_, None) | (GetChildren | Delete | AddWatch, _) => {
                raw::put_reply_with(to, header, |to| to.put_slice(&reply.body));
            }
            // These end in a stat, and what comes before it need not be decoded.
            (Exists | SetData | GetAcl | SetAcl | GetChildren2, Some(path)) => {
                match reply.split_stat() {
                    Ok((before, mut stat)) => {
                        self.stat(&mut stat, path);
                        raw::put_reply_with(to, header, |to| {
                            to.put_slice(&before);
                            raw::put_stat(to, &stat);
                        });
                    }
                    Err(code) => raw::put_reply(to, xid, zxid, &Err(code)),
                }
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
            Response::Create { path } => *path = to_client(path).unwrap_or_default(),
            Response::Create2 { path, stat }
            | Response::CreateContainer { path, stat }
            | Response::CreateTtl { path, stat } => {
                *path = to_client(path).unwrap_or_default();
                self.stat(stat, asked);
            }
            Response::GetData { data, stat } => {
                if self.is_config(asked) {
                    *data = Some(Bytes::new());
                }
                self.stat(stat, asked);
            }
            Response::SetData { stat } | Response::Check { stat } => self.stat(stat, asked),
            Response::GetChildren { children } if self.has_hidden_child(asked) => hide(children),
            Response::GetChildren2 { children, stat } if self.has_hidden_child(asked) => {
                hide(children);
                stat.num_children = children.len().try_into().unwrap_or(i32::MAX);
            }
            Response::GetEphemerals { paths } => {
                let own = paths.iter().filter_map(|path| to_client(path));
                *paths = own.filter(|path| path.starts_with(asked.trim())).collect();
            }
            _ => {}
        }
    }

    fn stat(&self, stat: &mut Stat, asked: &str) {
        if let Some((_, known)) = self.owner.filter(|(real, _)| *real == stat.ephemeral_owner) {
            stat.ephemeral_owner = known;
        }
        if self.is_config(asked) {
            stat.data_length = 0;
        }
        if self.has_hidden_child(asked) && self.upstream.directory.has_top() {
            stat.num_children = (stat.num_children - 1).max(0);
        }
    }

    fn has_hidden_child(&self, path: &str) -> bool {
        let is_root =
            |(_, rest): (usize, &str)| rest.is_empty() || (rest == "/" && self.mount.is_root());
        self.mount.hides_nodes() && self.mount.split(path).is_some_and(is_root)
    }

    /// Whether the client must not get the node at `path` as the servers have it, apart from its owner.
    pub(super) fn rewrites(&self, path: &str) -> bool {
        self.is_config(path) || self.has_hidden_child(path)
    }

    fn is_config(&self, path: &str) -> bool {
        path.ends_with("/config") && self.mount.to_server(path) == CONFIG
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(names: Vec<String>, root: &str) -> Arc<Mount> {
        let root = root.trim_end_matches('/').into();
        Mount::new(names, Meaning { cell: "nyc".into(), epoch: 0, root, local: None }, OWN_TOP)
    }

    #[test]
    fn no_path_reaches_the_nodes_of_the_gateway() {
        let whole = mount(vec!["/zk/nyc".into()], "/");
        for path in ["/zk/nyc/zkcells", "/zk/nyc/zkcells/sessions"] {
            assert_eq!(whole.to_server(path), whole.nowhere());
        }
        assert_eq!(whole.prefix_to_server("/zk/nyc/zkcells/"), whole.nowhere());
        assert_eq!(whole.to_server("/zk/nyc/zkcells2"), "/zkcells2");
        assert_eq!(whole.to_client(0, "/zkcells/sessions"), None);
        assert!(!mount(vec!["/zk/nyc".into()], "/app").hides_nodes());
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
