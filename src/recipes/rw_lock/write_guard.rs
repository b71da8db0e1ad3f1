//! The guard of a writer, and its downgrade to a reader.

use std::ops::Deref;

use crate::conn::engine::owned_node::OwnedNode;
use crate::model::{Acl, CreateOptions, Error, ErrorKind, Loss, Mode, Multi, Version};
use crate::recipes::common::blocking_call::WaitLimit;
use crate::recipes::common::grant::loss_error;
use crate::recipes::common::guard::{Guard, Released};
use crate::recipes::common::json::Json;
use crate::recipes::common::node_names::{self, ContenderName, LockMode, Role};
use crate::recipes::common::owner::Owner;
use crate::recipes::common::token::Token;
use crate::recipes::common::waiter::{Waiter, with_long_timeout};

/// The operation name in error messages.
const VERB: &str = "downgrade";

/// The guard of a writer of an [`RwLock`](super::RwLock), which can become a reader's.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use std::sync::Arc;
/// use zkcells::MemoryConn;
/// use zkcells::recipes::{RwLock, with};
/// let lock = RwLock::new(Arc::new(MemoryConn::new()), "/app/table");
/// let writes = lock.write().await?;
/// assert!(writes.is_valid());
/// with(writes.into(), async |_| { /* alone */ }).await?;
/// # Ok(()) }
/// ```
///
/// Dropping it releases in the background, without a wait.
#[derive(Debug)]
#[must_use = "dropping it releases what is held"]
pub struct WriteGuard {
    guard: Guard,
    acl: Vec<Acl>,
}

impl WriteGuard {
    pub(super) fn new(guard: Guard, acl: Vec<Acl>) -> Self {
        WriteGuard { guard, acl }
    }

    /// Turns the writer into a reader at the same position. No other writer gets in between, and readers that
    /// are next in the queue acquire the lock.
    ///
    /// The [token](crate::recipes::Grant::token) keeps its zxid and becomes a shared one. So a resource that
    /// has seen it refuses it only after a later writer.
    ///
    /// # Errors
    ///
    /// `Revoked` or `SessionExpired` if the lock was lost; errors of creating the reader's node, such as
    /// `NoAuth`. After an error nothing is held. An unreachable cell is waited for as long as the session may
    /// live.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future releases in the background.
    pub async fn downgrade(self) -> Result<Guard, Error> {
        let WriteGuard { guard, acl } = self;
        let (writer, mut own_node) = guard.into_parts();
        let (path, session, token) = (writer.path(), writer.session(), writer.token());
        if let Some(loss) = writer.loss() {
            return Err(loss_error(VERB, path, loss));
        }
        let unexpected = || Error::new(VERB, path, ErrorKind::Unexpected);
        let dir = path.parent().ok_or_else(unexpected)?;
        let parsed = ContenderName::parse(path.name()).ok_or_else(unexpected)?;
        let id = node_names::random_id_for(parsed.names);
        let stem = node_names::stem(parsed.names, Role::Reader, &id).ok_or_else(unexpected)?;
        let reader = dir.child(&format!("{stem}{:010}", parsed.sequence));
        let owner = Owner { granted: token.zxid(), ..Owner::here(&id) };
        let options = CreateOptions::from(Mode::Ephemeral).with_acl(acl).with_id(id.as_str());
        let exchange =
            Multi::new().delete(path, Version::Any).create(&reader, owner.to_json(), options);
        let limit = WaitLimit::none(VERB, reader);
        let created =
            OwnedNode::create_last(&with_long_timeout(&writer.conn, session), session, exchange);
        let created = Waiter::new(&writer.conn, session, &limit, created).await;
        let mut waiter = created.map_err(|err| match (err.kind(), err.index()) {
            _ if session.state().is_over() => loss_error(VERB, path, Loss::SessionEnded),
            // After a lost reply, the outcome stays unknown only if both nodes are gone.
            (ErrorKind::NoNode, Some(0)) | (ErrorKind::OutcomeUnknown, _) => {
                loss_error(VERB, path, Loss::Deleted)
            }
            _ => err.with_op(VERB),
        })?;
        // The same transaction deleted the writer's node.
        own_node.disown();
        let lease = waiter.lease().await.map_err(|err| err.with_op(VERB))?;
        let token = Token::new(token.cell(), token.epoch(), LockMode::Shared, token.zxid());
        Ok(waiter.into_guard(lease, token))
    }

    /// Releases the lock, as [`Guard::release`].
    ///
    /// # Cancel safety
    ///
    /// The release goes on in the background when the future is dropped.
    pub async fn release(self) -> Released {
        self.guard.release().await
    }
}

impl Deref for WriteGuard {
    type Target = Guard;

    fn deref(&self) -> &Guard {
        &self.guard
    }
}

impl From<WriteGuard> for Guard {
    fn from(writes: WriteGuard) -> Guard {
        writes.guard
    }
}
