//! `FencedRegister`: a value in a node that rejects writes with an outdated fencing token.
//!
//! ```text
//! <path>    {"fence":{"newest":"nyc/w/0x1a","exclusive":"nyc/w/0x1a","write":"3f…"}}\n
//!           the value, byte for byte
//! ```
//!
//! A write reads the node, and fails if there is a newer token. Then it sets token and value in one
//! compare-and-set, so no other write gets in between. A holder that was paused, cut off or slow is rejected
//! once the next holder has written.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::common::{Json, LockMode, Token, directory, random_id};
use crate::conn::change::{Changed, retry_change};
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, IntoPath, Mode, Node, Result, Stat, ZkPath,
};

/// A value in a node that only the newest token can write.
///
/// The register need not be in the lock's cell, but all tokens must come from one cell.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::{FencedRegister, Lock};
/// use zkcells::{ErrorKind, MemoryConn};
/// let conn = MemoryConn::new();
/// let lock = Lock::new(conn.clone(), "/app/lock");
/// let register = FencedRegister::new(conn.clone(), "/app/state");
///
/// let paused = lock.acquire().await?.token().clone();
/// let guard = lock.acquire().await?;
/// register.write(guard.token(), "new").await?;
/// let err = register.write(&paused, "old").await.unwrap_err();
/// assert_eq!(err.kind(), ErrorKind::StaleToken);
/// assert_eq!(register.read().await?.unwrap().data, "new");
/// # Ok(()) }
/// ```
///
/// The node remembers the tokens, so do not delete it.
///
/// The register learns a token only when that token first writes. Until the new holder has written, the register still
/// accepts writes from the previous holder.
///
/// Based on Kleppmann, *How to do distributed locking* (2016), and the sequencers of Chubby.
#[derive(Clone, Debug)]
pub struct FencedRegister {
    conn: Arc<dyn Conn>,
    path: Result<ZkPath>,
    acl: Vec<Acl>,
}

/// The value of a [`FencedRegister`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FencedValue {
    /// The data that was written last.
    pub data: Bytes,
    /// The newest token so far; `None` after a reset.
    pub token: Option<Token>,
    /// The stat of the node.
    pub stat: Stat,
}

/// The tokens that the node remembers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Fence {
    /// The newest token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    newest: Option<String>,
    /// The newest exclusive token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exclusive: Option<String>,
    /// The id of the last write.
    #[serde(default)]
    write: String,
}

/// The first line of the node.
#[derive(Serialize, Deserialize)]
struct FenceHeader {
    fence: Fence,
}

impl FencedRegister {
    /// A register at `path`. No request is sent; the first write creates the node.
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        FencedRegister { conn: Arc::new(conn), path: path.into_path(), acl: Vec::new() }
    }

    /// Uses `acl` for the node, if it has to be created.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Writes `data`, unless `token` is stale. An exclusive token is stale after any newer token, a shared
    /// token only after a newer exclusive token.
    ///
    /// # Errors
    ///
    /// - `StaleToken` if the write of a newer token has fenced off `token`, which means that its holder has lost the
    ///   lock. The error shows both tokens.
    /// - `BadArguments` for a token of another cell.
    /// - `BadData` if the node holds something other than a register.
    /// - `OutcomeUnknown` if the reply was lost, and either another write came after it or the node could not be read
    ///   again.
    /// - `Contended`, and the errors of `get` and `set`.
    ///
    /// # Cancel safety
    ///
    /// A write that was sent is applied even if the future is dropped.
    pub async fn write(&self, token: &Token, data: impl AsRef<[u8]>) -> Result<Stat> {
        const OP: &str = "write";
        let path = self.path(OP)?;
        let id = random_id();
        let mut unknown_outcome: Option<Error> = None;
        // The `czxid` and version on which the last attempt was based; `Some(None)` if the node did not exist.
        let mut tried_version = None;
        // Only the first unknown outcome leads to another attempt.
        loop {
            let changed = self
                .change(&path, &id, |old| {
                    let (mut fence, _) = decode(OP, &path, old)?;
                    let seen = old.map(|node| (node.stat.czxid, node.stat.version));
                    match &unknown_outcome {
                        // The write with the lost reply was applied, so there is nothing left to write.
                        Some(_) if fence.write == id => return Ok(None),
                        // Another write came in between, and may have replaced the one with the lost reply.
                        Some(unknown_outcome) if tried_version != Some(seen) => {
                            return Err(Error::clone(unknown_outcome));
                        }
                        _ => tried_version = Some(seen),
                    }
                    fence.admit(token).map_err(|err| err.at(&path))?;
                    fence.write.clone_from(&id);
                    Ok(Some(encode(&fence, data.as_ref())))
                })
                .await;
            match changed {
                Ok(changed) => {
                    let stat = changed.into_node().map(|node| node.stat);
                    return stat.ok_or_else(|| Error::new(OP, &path, ErrorKind::Unexpected));
                }
                Err(err)
                    if err.kind() == ErrorKind::OutcomeUnknown && unknown_outcome.is_none() =>
                {
                    unknown_outcome = Some(err.with_op(OP));
                }
                Err(err) => {
                    return Err(match unknown_outcome {
                        // This error reveals nothing about the write whose reply was lost.
                        Some(unknown) if !err.may_have_applied() => unknown.with_cause(err),
                        _ => err.with_op(OP),
                    });
                }
            }
        }
    }

    /// The value; `None` before the first write. The result can be stale, like any read.
    ///
    /// # Errors
    ///
    /// `BadData` if the node holds something else, and the errors of `get`.
    pub async fn read(&self) -> Result<Option<FencedValue>> {
        const OP: &str = "read";
        let path = self.path(OP)?;
        let found = self.conn.get_opt(&path).await.map_err(|err| err.with_op(OP))?;
        let Some(node) = found else { return Ok(None) };
        let (fence, data) = decode(OP, &path, Some(&node))?;
        let token = fence.newest.as_deref().map(str::parse).transpose()?;
        Ok(Some(FencedValue { data, token, stat: node.stat }))
    }

    /// Forgets all tokens and keeps the value.
    ///
    /// Use it after you have restored the lock's cell from a backup, or when you move the lock to another cell, because
    /// tokens then restart at a lower value. First make sure that no client still holds an old token, since its writes
    /// would be accepted.
    ///
    /// A node with other data becomes a register with that data as its value.
    ///
    /// # Errors
    ///
    /// `NoNode`, and the errors of [`retry_change`](crate::ConnExt::retry_change).
    pub async fn reset(&self) -> Result<()> {
        const OP: &str = "reset";
        let path = self.path(OP)?;
        let changed = retry_change(&self.conn, &path, Mode::Persistent, |old| {
            let node = old.ok_or_else(|| Error::new(OP, &path, ErrorKind::NoNode))?;
            let data = decode(OP, &path, old).map_or_else(|_| node.data.clone(), |(_, data)| data);
            Ok(Some(encode(&Fence::default(), &data)))
        });
        changed.await.map(drop).map_err(|err| err.with_op(OP))
    }

    fn path(&self, op: &'static str) -> Result<ZkPath> {
        self.path.clone().map_err(|err| err.with_op(op))
    }

    /// Same as [`retry_change`], and creates missing ancestors.
    async fn change(
        &self,
        path: &ZkPath,
        id: &str,
        mut compute: impl FnMut(Option<&Node>) -> Result<Option<Bytes>>,
    ) -> Result<Changed> {
        let options = CreateOptions::from(Mode::Persistent).with_acl(self.acl.clone()).with_id(id);
        let mut compute = |node: Option<&Node>| Ok(compute(node)?);
        let changed = retry_change(&self.conn, path, &options, &mut compute).await;
        match (changed, path.parent()) {
            (Err(err), Some(parent)) if err.kind() == ErrorKind::NoNode => {
                directory::make(&self.conn, &parent, "", &self.acl, Mode::Persistent).await?;
                retry_change(&self.conn, path, &options, compute).await
            }
            (changed, _) => changed,
        }
    }
}

impl Fence {
    /// Records `token`, or returns why it is rejected.
    fn admit(&mut self, token: &Token) -> Result<()> {
        let refusal = |kind| Error::new("write", "", kind);
        let newest: Option<Token> = self.newest.as_deref().map(str::parse).transpose()?;
        let exclusive: Option<Token> = self.exclusive.as_deref().map(str::parse).transpose()?;
        if let Some(newest) = newest.as_ref().filter(|newest| newest.cell() != token.cell()) {
            return Err(refusal(ErrorKind::BadArguments).with_detail(format!(
                "{token} is not from the cell of earlier tokens, {}; reset the register to accept it",
                newest.cell()
            )));
        }
        let newer = match token.mode() {
            LockMode::Exclusive => &newest,
            LockMode::Shared => &exclusive,
        };
        if let Some(newer) = newer.as_ref().filter(|newer| token.zxid() < newer.zxid()) {
            return Err(refusal(ErrorKind::StaleToken)
                .with_detail(format!("{token} is older than {newer}, which has written already")));
        }
        let text = || Some(token.to_string());
        if newest.is_none_or(|newest| newest < *token) {
            self.newest = text();
        }
        if token.mode() == LockMode::Exclusive {
            self.exclusive = text();
        }
        Ok(())
    }
}

/// Splits the data of `node` into the stored tokens and the value.
fn decode(op: &'static str, path: &ZkPath, node: Option<&Node>) -> Result<(Fence, Bytes)> {
    let Some(node) = node else { return Ok((Fence::default(), Bytes::new())) };
    let end = node.data.iter().position(|byte| *byte == b'\n');
    let header = end.and_then(|end| FenceHeader::from_json(&node.data[..end]));
    match (header, end) {
        (Some(header), Some(end)) => Ok((header.fence, node.data.slice(end + 1..))),
        _ => Err(Error::new(op, path, ErrorKind::BadData)
            .with_detail("it is not a fenced register; reset it to keep its data as the value")),
    }
}

fn encode(fence: &Fence, data: &[u8]) -> Bytes {
    let header = FenceHeader { fence: fence.clone() }.to_json();
    [&header, b"\n".as_slice(), data].concat().into()
}

#[cfg(test)]
mod tests {
    use zkcells_testkit::UntilStalled as _;

    use super::*;
    use crate::conn::MemoryEnsemble;
    use crate::model::Version;
    use crate::model::fault::OpKind;
    use crate::tree;

    fn token(mode: LockMode, zxid: i64) -> Token {
        Token::new("nyc", mode, zxid)
    }

    fn register(ensemble: &MemoryEnsemble) -> FencedRegister {
        FencedRegister::new(ensemble.connect(), "/app/state")
    }

    #[tokio::test]
    async fn an_older_token_is_rejected_and_an_equal_token_accepted() {
        let register = register(&MemoryEnsemble::new());
        let old = token(LockMode::Exclusive, 5);
        let new = token(LockMode::Exclusive, 7);
        register.write(&new, "a").await.unwrap();
        let err = register.write(&old, "b").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::StaleToken);
        let why = "nyc/w/0x5 is older than nyc/w/0x7, which has written already";
        assert_eq!(err.to_string(), format!("write /app/state: stale token: {why}"));
        register.write(&new, "c\nd").await.unwrap();
        let value = register.read().await.unwrap().unwrap();
        assert_eq!((value.data.as_ref(), value.token), (&b"c\nd"[..], Some(new)));
    }

    #[tokio::test]
    async fn readers_are_refused_by_newer_writers_only() {
        let register = register(&MemoryEnsemble::new());
        register.write(&token(LockMode::Exclusive, 5), "").await.unwrap();
        register.write(&token(LockMode::Shared, 9), "").await.unwrap();
        register.write(&token(LockMode::Shared, 8), "").await.unwrap();
        for stale in [token(LockMode::Exclusive, 6), token(LockMode::Shared, 4)] {
            let err = register.write(&stale, "").await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::StaleToken, "{stale}");
        }
        // After an older reader, the newest token is still known.
        let err = register.write(&token(LockMode::Exclusive, 8), "").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::StaleToken);
    }

    #[tokio::test]
    async fn a_token_of_another_cell_is_refused_until_a_reset() {
        let register = register(&MemoryEnsemble::new());
        register.write(&token(LockMode::Exclusive, 5), "kept").await.unwrap();
        let other = Token::new("sjc", LockMode::Exclusive, 3);
        let err = register.write(&other, "").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadArguments);
        register.reset().await.unwrap();
        let value = register.read().await.unwrap().unwrap();
        assert_eq!((value.data.as_ref(), value.token), (&b"kept"[..], None));
        register.write(&other, "").await.unwrap();
    }

    #[tokio::test]
    async fn foreign_data_is_kept_until_a_reset() {
        let ensemble = MemoryEnsemble::new();
        let conn = ensemble.connect();
        let register = register(&ensemble);
        tree::create_all(&conn, "/app/state", "theirs", Mode::Persistent).await.unwrap();
        let err = register.write(&token(LockMode::Exclusive, 1), "").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadData);
        assert_eq!(conn.get("/app/state").await.unwrap().data, "theirs");
        register.reset().await.unwrap();
        assert_eq!(register.read().await.unwrap().unwrap().data, "theirs");
    }

    #[tokio::test]
    async fn a_write_with_a_lost_reply_is_recognized() {
        let ensemble = MemoryEnsemble::new();
        let conn = Arc::new(ensemble.connect());
        let register = FencedRegister::new(conn.clone(), "/state");
        let token = token(LockMode::Exclusive, 5);
        register.write(&token, "a").await.unwrap();
        conn.swallow_reply(OpKind::Set);
        let stat = register.write(&token, "b").await.unwrap();
        assert_eq!(conn.fault_counts().swallowed, 1);
        assert_eq!(stat.version, 1, "written once");
        assert_eq!(register.read().await.unwrap().unwrap().data, "b");
    }

    /// A register whose first set loses its reply. Another client writes `theirs` right after it.
    fn overtaken(ensemble: &MemoryEnsemble, theirs: Bytes) -> FencedRegister {
        let mut done = false;
        let spy = crate::spy::Spy::meddling(ensemble.connect(), move |request, conn| {
            let is_set = matches!(request.op, crate::model::Op::Set { .. });
            if !is_set || std::mem::replace(&mut done, true) {
                return None;
            }
            // As far as the connection knows, it was applied or not, before another write.
            let set = conn.set(&request.path, &theirs, Version::Any).start();
            assert!(set.until_stalled().is_some());
            Some(request.error(ErrorKind::OutcomeUnknown))
        });
        FencedRegister::new(spy, "/app/state")
    }

    #[tokio::test]
    async fn an_unknown_outcome_before_another_write_stays_unknown() {
        for newest in [9, 5] {
            let ensemble = MemoryEnsemble::new();
            let other = register(&ensemble);
            let mine = token(LockMode::Exclusive, 5);
            other.write(&mine, "a").await.unwrap();
            let mut fence = Fence { write: "theirs".into(), ..Fence::default() };
            fence.admit(&token(LockMode::Exclusive, newest)).unwrap();
            let register = overtaken(&ensemble, encode(&fence, b"new"));
            let err = register.write(&mine, "b").await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::OutcomeUnknown, "{err}");
            assert_eq!(other.read().await.unwrap().unwrap().data, "new");
        }
    }

    #[tokio::test]
    async fn an_unknown_outcome_before_an_outage_stays_unknown() {
        let mut is_down = false;
        let spy = crate::spy::Spy::meddling(crate::MemoryConn::new(), move |request, _| {
            if is_down {
                return Some(request.error(ErrorKind::NotSent));
            }
            is_down = request.op.is_write();
            is_down.then(|| request.error(ErrorKind::OutcomeUnknown))
        });
        let register = FencedRegister::new(spy, "/state");
        let err = register.write(&token(LockMode::Exclusive, 5), "a").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::OutcomeUnknown, "{err}");
    }
}
