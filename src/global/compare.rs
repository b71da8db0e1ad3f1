//! Compares a read of the source with a copy, for `GlobalConn::with_compared_reads`.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::confirm::TreeCopy;
use crate::conn::ConnExt as _;
use crate::mirror::nodes::Record;
use crate::model::{
    Error, ErrorKind, Moment, Read, ReadReply, Rebase, Reply, Request, Result, Stat, ZkPath,
};

/// What a read has shown of a node of the source.
pub(super) struct Seen {
    stat: Stat,
    content: Content,
}

enum Content {
    Data(Bytes),
    Children(BTreeSet<String>),
}

impl Seen {
    pub(super) fn of(reply: &Reply) -> Option<Seen> {
        let (stat, content) = match reply {
            Reply::Node(node, _) => (node.stat, Content::Data(node.data.clone())),
            Reply::Children(children, _) => {
                (children.stat, Content::Children(children.names.iter().cloned().collect()))
            }
            _ => return None,
        };
        Some(Seen { stat, content })
    }

    /// Fails with `Diverged` if `copy` shows something else for `request`, and its mirror does not repair that.
    pub(super) async fn compare(&self, copy: &TreeCopy, request: &Request) -> Result<()> {
        let unreadable = |err: Error| {
            let why = format!("{} cannot be compared", copy.name());
            request.error(err.kind()).with_detail(why).with_cause(err)
        };
        let differences = self.differences(copy, request).await.map_err(unreadable)?;
        if differences.is_empty() {
            return Ok(());
        }
        // The other half of the time is for the second comparison.
        let deadline = Moment::after(request.deadline().remaining() / 2);
        let repair = copy.confirm(&differences, deadline).await;
        if self.differences(copy, request).await.map_err(unreadable)?.is_empty() {
            return Ok(());
        }
        let why = repair.err().unwrap_or_else(|| format!("{} differs", copy.name()));
        Err(request.error(ErrorKind::Diverged).with_detail(why))
    }

    /// Returns the paths of the source at which `copy` differs. There are none if the node has changed since the read.
    async fn differences(&self, copy: &TreeCopy, request: &Request) -> Result<Vec<ZkPath>> {
        let path = &request.path;
        let to_copy = Rebase::new(copy.top.clone(), copy.paths.copy.clone());
        let Some(copied) = to_copy.apply(path) else {
            return Ok(Vec::new());
        };
        let TreeCopy { source, conn: target, .. } = copy;
        let deadline = request.deadline();
        let found = match &self.content {
            Content::Data(data) => target
                .get(copied)
                .within(deadline)
                .await
                .map(|node| Vec::from_iter((node.data != data).then(|| path.clone()))),
            Content::Children(names) => {
                target.children(copied).within(deadline).await.map(|children| {
                    let copied = children.names.into_iter().collect();
                    names.symmetric_difference(&copied).map(|name| path.child(name)).collect()
                })
            }
        };
        let mut paths = match found {
            Ok(paths) if paths.is_empty() => return Ok(paths),
            Ok(paths) => paths,
            // The copy may lack the node or its new ACL.
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => {
                vec![path.clone()]
            }
            Err(err) => return Err(err),
        };

        let selection = match target.get_opt(&copy.paths.state).within(deadline).await? {
            Some(state) => Record::parse(&copy.paths.state, &state.data)?.selection,
            None => Default::default(),
        };
        let scope = selection.scope(&copy.top)?;
        let is_left_out = |stat: &Stat| stat.is_ephemeral() && !selection.ephemerals;
        paths.retain(|path| scope.contains(path));
        if paths.is_empty() || is_left_out(&self.stat) {
            return Ok(Vec::new());
        }

        // The mirror may have read from a server that is ahead of this session's.
        source.sync(path).within(deadline).await?;
        let stats =
            source.read_many(paths.iter().cloned().map(Read::Exists)).within(deadline).await?;
        if source.exists(path).within(deadline).await? != Some(self.stat) {
            return Ok(Vec::new());
        }
        let mut differences = Vec::new();
        for (path, stat) in paths.into_iter().zip(stats) {
            match stat {
                Ok(ReadReply::Exists(Some(stat))) if is_left_out(&stat) => {}
                Ok(_) => differences.push(path),
                // An unreadable child may be ephemeral.
                Err(err) if err.kind() == ErrorKind::NoAuth => {}
                Err(err) => return Err(err),
            }
        }
        Ok(differences)
    }
}
