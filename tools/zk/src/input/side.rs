//! `Side`: the connection to the source or to the target of `zk cp`, `mv`, `sync` or `diff`.

use std::path::Path;
use std::sync::Arc;

use zkcells::internal::Namespace;
use zkcells::internal::tree::Scope;
use zkcells::{Conn, Error, ErrorKind, ZkPath, wildcard};
use zkcells_data::sources::Subtree;

use super::address::{self, node_path};
use super::location::Location;
use super::target;
use crate::context::Context;
use crate::exit::Stop;
use crate::options::SideSecurity;

/// The connection to the nodes of one side.
pub(crate) struct Side {
    pub(crate) conn: Arc<dyn Conn>,
    pub(crate) namespace: Namespace,
    /// Whether the nodes were named by `zk://` addresses.
    is_address: bool,
}

impl Side {
    /// Connects to the servers of the nodes among `texts`.
    pub(crate) fn open(
        context: &mut Context,
        texts: &[String],
        security: &SideSecurity,
    ) -> Result<Side, Stop> {
        let nodes = || texts.iter().map(String::as_str).filter(|text| node_path(text).is_some());
        if nodes().next().is_none() {
            return Ok(Side {
                conn: context.conn.clone(),
                namespace: context.namespace(),
                is_address: false,
            });
        }
        let servers = address::common_servers(nodes()).map_err(Stop::Usage)?;
        Ok(Side::connect(context, servers, security)?)
    }

    fn connect(
        context: &mut Context,
        servers: Option<&str>,
        security: &SideSecurity,
    ) -> Result<Side, Error> {
        let conn = match servers {
            None if context.offline.is_some() => context.conn.clone(),
            _ if security.is_set() => context.connect_side(servers, security)?,
            Some(servers) => context.connect_ensemble(servers)?,
            None => context.conn.clone(),
        };
        let namespace = context.new_acls(&conn).namespace();
        Ok(Side { conn, namespace, is_address: servers.is_some() })
    }

    /// Like [`Location::open`], with the TLS settings and credentials of one side.
    pub(crate) fn open_tree(
        context: &mut Context,
        text: &str,
        security: &SideSecurity,
    ) -> Result<Location, Error> {
        if let Some(directory) = text.strip_prefix("dir:") {
            // As a tree, a file has no children, so a sync would delete the target's children.
            if Path::new(directory).is_file() {
                let err = Error::new("", text, ErrorKind::BadArguments);
                return Err(err.with_detail("it is not a directory; use zk cp to copy one file"));
            }
            return Location::directory(context, directory.as_ref());
        }
        if !security.is_set() || (node_path(text).is_none() && text != "/") {
            return Location::open(context, text);
        }
        let servers = address::split(text)?.map(|(servers, _)| servers);
        let root = target::literal(address::path(text))?;
        Ok(Side::connect(context, servers, security)?.location(context, root))
    }

    /// Selects the subtree at `root`.
    pub(crate) fn subtree(&self, root: ZkPath) -> Subtree<'_> {
        Subtree { conn: &*self.conn, scope: Scope::new([root]) }
    }

    /// Like [`subtree`](Self::subtree), as a `Location`.
    pub(crate) fn location(&self, context: &Context, root: ZkPath) -> Location {
        if context.offline.is_some() && !self.is_address {
            return Location::nodes(context, vec![root]);
        }
        Location::on_conn(self.conn.clone(), Scope::new([root]))
    }
}

/// Whether `text` names nodes by wildcards.
pub(crate) fn is_pattern(text: &str) -> bool {
    node_path(text).is_some_and(|path| {
        target::pattern(target::trimmed(path)).is_ok_and(|pattern| !pattern.is_literal())
    })
}

/// Escapes the wildcards of a target, so that its servers can be opened before the caller expands `text` on them.
pub(crate) fn unexpanded(text: &str) -> String {
    let path = address::path(text);
    match text.strip_suffix(path) {
        Some(servers) if is_pattern(text) => format!("{servers}{}", wildcard::escape(path)),
        _ => text.into(),
    }
}
