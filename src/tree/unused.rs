//! Removes a directory that its creator no longer needs, unless anybody else has a use for it.

use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, Mode, Multi, RemoveIf, Result, Stat, Version, ZkPath,
};

/// The name prefix of the temporary nodes that identify a directory. No lock takes them for contenders.
const PROBE: &str = "probe-";

/// The result of an attempt to remove a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// It is gone, or must stay for good.
    Settled,
    /// It is in use, so a later attempt may succeed.
    InUse,
}

/// Deletes `dir` if it is the node that was `created`, has no children, and nobody has set its data or ACL.
///
/// # Errors
///
/// The errors of `exists` and `multi`, except those that show a change of the directory.
pub async fn remove_if_unused(conn: &dyn Conn, dir: &ZkPath, created: &Stat) -> Result<()> {
    try_remove(conn, dir, created, &RemoveIf::Unwritten).await.map(drop)
}

/// Like [`remove_if_unused`], under this `condition`. A directory with children costs only a read.
pub(crate) async fn try_remove(
    conn: &dyn Conn,
    dir: &ZkPath,
    created: &Stat,
    condition: &RemoveIf,
) -> Result<Removal> {
    let Some(stat) = conn.exists(dir).await? else { return Ok(Removal::Settled) };
    let is_disposable = match condition {
        RemoveIf::Unwritten => stat.version == 0,
        RemoveIf::UnwrittenAndUninterrupted(session) => {
            stat.version == 0 && session.interruptions() == 0
        }
        RemoveIf::WithoutData => true,
    };
    if !is_same_node(&stat, created)
        || !is_disposable
        || stat.data_length != 0
        || stat.aversion != 0
    {
        return Ok(Removal::Settled);
    }
    if stat.num_children > 0 {
        return Ok(Removal::InUse);
    }
    // A node that has replaced the directory since the read can have data at version 0, so the version is not enough.
    let steps =
        expect_creations(dir, stat.next_sequence()).delete(dir, Version::Exact(stat.version));
    let removed = match conn.multi(steps).await {
        // A barrier would count that child as a party.
        Err(err)
            if err.kind() == ErrorKind::Unsupported
                && !matches!(condition, RemoveIf::WithoutData) =>
        {
            remove_with_own_child(conn, dir, &stat).await
        }
        removed => removed.map(drop),
    };
    match removed {
        Ok(()) => Ok(Removal::Settled),
        Err(err) => match err.kind() {
            ErrorKind::NoNode | ErrorKind::NotEmpty | ErrorKind::BadVersion => Ok(Removal::InUse),
            _ => Err(err),
        },
    }
}

fn is_same_node(one: &Stat, other: &Stat) -> bool {
    // The connection may have moved to another ensemble, where the same zxid means nothing.
    one.czxid == other.czxid && one.ctime == other.ctime
}

/// Deletes `dir` if it still has this `stat`, for a session without a tunnel, whose transactions must not create nodes.
///
/// A directory cannot be replaced while it has a child, so the transaction that deletes both hits the node that was read.
async fn remove_with_own_child(conn: &dyn Conn, dir: &ZkPath, stat: &Stat) -> Result<()> {
    // The name ends in no number, so no lock takes it for a contender.
    let child = dir.child(&format!("{PROBE}{:x}-own", stat.czxid));
    let removed = async {
        conn.create(&child, "", CreateOptions::from(Mode::Ephemeral).with_acl(Acl::open())).await?;
        let now = conn.exists(dir).await?;
        if !now.is_some_and(|now| is_same_node(&now, stat) && now.aversion == stat.aversion) {
            return Err(Error::new("delete", dir, ErrorKind::NoNode));
        }
        let steps = Multi::new().delete(&child, Version::Any);
        conn.multi(steps.delete(dir, Version::Exact(stat.version))).await.map(drop)
    };
    let removed = removed.await;
    if removed.is_err() {
        // After an error, the child goes with the session.
        let _ = conn.delete(&child, Version::Any).await;
    }
    removed
}

/// Returns steps that fail with `NoNode` unless `count` children were created in `dir` so far.
///
/// That distinguishes a directory from one that has just replaced it. The steps create a sequential node, and delete it
/// by the name that it has if the count is right. Both are in one transaction, so no listing shows the node.
pub(crate) fn expect_creations(dir: &ZkPath, count: u32) -> Multi {
    let options = CreateOptions::from(Mode::PersistentSequential).with_acl(Acl::open());
    Multi::new()
        .create(dir.child(PROBE), "", options)
        .delete(dir.child(&format!("{PROBE}{count:010}")), Version::Any)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryConn;

    #[tokio::test]
    async fn without_a_tunnel_a_node_that_has_replaced_the_directory_stays() {
        let dir = ZkPath::new("/l").unwrap();
        let conn = MemoryConn::new();
        let (_, created) = conn.create(&dir, "", Mode::Persistent).await.unwrap();
        conn.delete(&dir, Version::Any).await.unwrap();
        let (_, other) = conn.create(&dir, "", Mode::Persistent).await.unwrap();
        assert!(remove_with_own_child(&conn, &dir, &created).await.is_err());
        assert_eq!(conn.exists(&dir).await.unwrap().map(|it| it.num_children), Some(0));
        remove_with_own_child(&conn, &dir, &other).await.unwrap();
        assert_eq!(conn.exists(&dir).await.unwrap(), None);
    }
}
