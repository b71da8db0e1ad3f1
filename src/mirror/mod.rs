//! Mirrors: read-only copies of a subtree, which a site can read while it is cut off from the source.
//!
//! A [`Mirror`] keeps one copy up to date, and never writes to the source. Clients in any language read and watch the
//! copy like other nodes, and [`Status`] tells them how old it is. `zk sync --follow` runs the same mirrors.
//!
//! ```text
//! <target>                  the copy
//! <target>.mirror           created in one transaction with the copy, which proves that a mirror owns it
//! <target>.mirror/lock      ephemeral: the mirror that may write; other mirrors are standbys
//! <target>.mirror/state     JSON: the source's identity, the position and the age; each transaction sets it
//! <target>.mirror/wait/…    ephemeral: requests of a `GlobalConn` that waits for its writes
//! ```
//!
//! # What a copy shows
//!
//! - **States of the source, not each write.** A mirror works in *rounds*. Each round reads the changed nodes as they
//!   were at one zxid, and normally writes them to the copy atomically, in one `multi`. No node goes back in time,
//!   unless the source does.
//! - **Names and data.** Versions, sequence counters and quotas are not copied, and ephemeral nodes are copied only [on
//!   request](MirrorOptions). All copied nodes are persistent. A node that is deleted and created again appears as an
//!   update.
//! - **Data only under an ACL that it had at the source.** The source's readers get `READ`, and only the mirror's
//!   identities may write. A mirror therefore needs credentials on the target, and stops with `NoAuth` without them,
//!   unless you make them [optional](MirrorOptions::with_credentials_optional).
//!
//! After a start or an error, and when a skipped subtree can be copied again, the mirror does a *resync*: it compares
//! both trees and copies their differences.
//!
//! The copy can mix older and newer nodes in these cases, which [`Status::is_consistent`] reports as `false`:
//!
//! - A resync is in progress.
//! - A round changes an ACL, or does not fit into one `multi`.
//! - The source is too busy to be read at one zxid.
//!
//! A `multi` on the source can also reach the copy only in part, if one of its nodes is skipped.
//!
//! # Skipped nodes
//!
//! The mirror skips a node, together with its subtree, in three cases:
//!
//! - The mirror may not read the node. An unreadable node is reported as skipped even if it is ephemeral.
//! - The target rejects the node.
//! - The source hides the digest hashes of the node's readers, because the mirror lacks `ADMIN`.
//!
//! The older copy of a skipped node stays. But if the mirror can no longer confirm that the source's ACL includes all
//! readers of that copy, it revokes all read access to the copy and its descendants. A mirror without credentials
//! deletes the node's copy instead, or empties it if it is the root of the subtree.
//!
//! **A private copy keeps its readers if the mirror finds the original unreadable at a start or after a failure.** At
//! that point, a revoked permission looks the same as a wrong password, and a wrong password must not lock the readers
//! of every site out of their copies.
//!
//! # Limits
//!
//! ## Changes that arrive late
//!
//! Some changes trigger no watch event, so the mirror finds them by a periodic *comparison* of both trees. The pause
//! between comparisons is about 30 s, or 20 times as long as the comparison's reads took, whichever is longer. A
//! comparison reads the data of a node only if its stat has changed, if the node or a descendant is skipped, or after a
//! start or a reconnect.
//!
//! - A new ACL triggers no event, so it is copied with the node's next change or by the next comparison.
//! - Since ZooKeeper 3.8.4 and 3.9.2, an unreadable node has no events, so it may go unnoticed until the next comparison.
//! - During a resync, a node that has become readable can still list children that were deleted while it was private.
//!
//! ## Operations
//!
//! - There is no failover. Write and lock at the source.
//! - A mirror is not a backup, because it copies deletions. Only the deletion of the source subtree's root is not
//!   copied: the mirror stops if that node is deleted or replaced. A recursive delete removes the root last, so the
//!   copy can already be empty by then.
//! - If the source is restored from a backup and is then older than its copy, the mirror waits, but only if it can read
//!   the whole source. Once the source's zxid has passed the copy's, the mirror overwrites the copy.
//! - A mirror refuses a source that is inside another mirror's copy, unless a chroot hides the root of that copy. A
//!   source may contain a whole copy, but [`Status::age`] then does not include the lag of that inner copy.
//! - After you delete `<target>.mirror/state`, the first mirror to run records its own source and options there. That
//!   can be a mirror that was refused before and has been restarted.
//! - If several sites have the same target path, their metrics have the same `copy` label, so add a label for the site
//!   to the scrape.
//! - Transactions are as large as the connection allows. If the target has a lower `jute.maxbuffer`, set `max_request`.
//!
//! ## A wrong source address
//!
//! - A mirror stops if the source's address points to another ensemble. It resumes by itself when the address is right
//!   again, unless the readable nodes are then older than the copy.
//! - Since ZooKeeper 3.8.4 and 3.9.2, a mirror that may not read the root of the source subtree can identify it only by
//!   its parent. If that parent is `/` or unreadable, the mirror cannot tell that the address points to another
//!   ensemble. Until the address is right again, it behaves as if its read permission had been revoked.
//!
//! ## Security
//!
//! - Clients that may create or delete below the copy's parent are trusted, so protect that parent. They could put
//!   their own nodes in place of a copy that is missing or empty.
//! - Clients with `CREATE` on `<target>.mirror/wait` can request a round, as a [`GlobalConn`](crate::GlobalConn) does.
//!   That permission is copied once from the copy's parent. A request cannot choose what is written, but each round
//!   costs the source a `sync`, so a flood of requests stalls the mirror.
//! - After a standby has taken over, an ACL change from the former mirror can still arrive, if the lock was deleted by
//!   hand or the target's servers have local sessions. The late change fails its version check, unless the node's copy
//!   was deleted and created again meanwhile.
//! - Every identity of a mirror's session on the target may write the copy. Do not share that session or its
//!   credentials with an application, because the mirror reverts such writes.
//! - A mirror without credentials on the target reverts and logs other clients' writes to the copy, unless they set an
//!   ACL that locks the mirror out. To protect that copy later, delete it together with its `.mirror` sibling.
//!
//! # A connection for the target
//!
//! `examples/mirror.rs` gives the mirror its own connection with `MetaConn::with_conn`. That replaces the cell's usual
//! connection, which would also send the applications' `auth`. The cell's `root` still applies, but its other settings
//! do not, so add `with_tls` to its `SessionOptions` if the cell needs it. If the mirror's host cannot read the
//! applications' secret, leave `auth` out of its configuration file, or `with_conn` fails.
//!
//! # Decisions
//!
//! **Mirrors have no failover**, because one ensemble across three sites already survives the loss of a site.
//!
//! **A mirror copies the source's state, not a log**, so that any client can write to the source.

// `claim` checks the target and takes its lock. Then three loops run until one fails: `compare` and `requests` put
// paths into the `inbox`, and `round` copies them, by a `plan` that the `writer` applies. `revoke` removes read access
// to skipped nodes that have lost readers. After a failure, all of this starts again, so nothing that was known
// before a gap or a lost reply is trusted.
mod acl;
mod claim;
mod compare;
mod inbox;
mod ledger;
pub(crate) mod nodes;
mod options;
mod plan;
pub(crate) mod requests;
mod revoke;
mod round;
mod writer;

use std::convert::Infallible;
use std::fmt;
use std::sync::{Arc, Once};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tracing::{Level, info, warn};

pub use self::nodes::Status;
pub use self::options::MirrorOptions;

use self::claim::{Claim, Settings, Trees};
use self::inbox::Inbox;
use self::nodes::{MirrorPaths, OPERATION};
use self::round::Rounds;
use self::writer::{Writer, export_skipped};
use crate::conn::Conn;
use crate::model::{Error, ErrorKind, IntoPath, Moment, Result, Session, Updates};
use crate::runtime::background::{Background, sleep};
use crate::runtime::backoff::Backoff;
use crate::runtime::reports;

/// The thread of all mirrors, so that copying a large tree delays no session or guard.
static THREAD: Background = Background::new("zkcells-mirror", || {}).or_paused_runtime();

/// The pauses after failures.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// How much longer the pauses after `NoAuth` are, because each such attempt may scan the copy.
const DENIAL_FACTOR: u32 = 6;
/// How long an attempt must last for the pauses to start short again.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// Keeps a read-only copy of a subtree up to date, until it is dropped. See the [module](self).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::mirror::Mirror;
/// use zkcells::{ConnExt, MemoryEnsemble};
/// let global = MemoryEnsemble::from_json(r#"{"/config/pool": "10"}"#)?;
/// let site = MemoryEnsemble::new();
/// let auth = zkcells::Auth::digest("mirror", "secret");
/// let target = site.connect_with(zkcells::SessionOptions::default().with_auth(auth));
/// let mirror = Mirror::start(global.connect(), "/config", target, "/config")?;
/// mirror.ready().await?;
/// assert_eq!(site.connect().get("/config/pool").await?.data, "10");
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping a mirror stops it"]
pub struct Mirror {
    state: watch::Receiver<State>,
    /// Dropping it ends the task, which releases the lock.
    _running: oneshot::Sender<Infallible>,
}

/// What a [`Mirror`] is doing.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum State {
    /// It has not reached both ensembles yet.
    Starting,
    /// Another mirror holds the lock of the copy.
    Standby,
    /// It compares both trees, and copies their differences.
    CatchingUp,
    /// It has caught up, and copies each change.
    Following,
    /// It has failed for this reason, and tries again by itself.
    Waiting(Error),
    /// It has stopped for this reason, which needs an operator. The copy stays readable.
    ///
    /// After `WrongEnsemble`, it checks again about every five seconds. It resumes when `<target>.mirror/state` is
    /// deleted, or when the original root of the source subtree is back and is not older than the copy. Any other
    /// reason is final.
    Stopped(Error),
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            State::Starting => f.write_str("starting"),
            State::Standby => f.write_str("standby"),
            State::CatchingUp => f.write_str("catching up"),
            State::Following => f.write_str("following"),
            State::Waiting(err) => write!(f, "waiting: {err}"),
            State::Stopped(err) => write!(f, "stopped: {err}"),
        }
    }
}

impl Mirror {
    /// Starts to copy the subtree `from` of `source` to `to` on `target`, on a background thread.
    ///
    /// `to` must be missing, or be a copy that a mirror with the same credentials has created. Its missing ancestors
    /// get the connection's default ACL. To copy [null data](crate::null), both connections must keep it; the periodic
    /// comparisons treat it as empty data. Neither connection may be a cache.
    ///
    /// **Give `target` its own session and credentials.** Every identity of that session may write the copy, and the
    /// mirror later reverts such writes. Close `target` before the process exits, or a standby must wait until that
    /// session expires.
    ///
    /// # Errors
    ///
    /// `BadPath`; `BadArguments` if `to` is the root of an ensemble or a cell; `Io` if the thread cannot be started.
    /// Later errors are in the [`State`].
    pub fn start(
        source: impl Conn,
        from: impl IntoPath,
        target: impl Conn,
        to: impl IntoPath,
    ) -> Result<Mirror> {
        Mirror::start_with(source, from, target, to, MirrorOptions::default())
    }

    /// Like [`start`](Self::start), with `options`. [`MirrorOptions`] has an example.
    ///
    /// # Errors
    ///
    /// The errors of `start`, and `BadPath` for an excluded path that is not relative.
    pub fn start_with(
        source: impl Conn,
        from: impl IntoPath,
        target: impl Conn,
        to: impl IntoPath,
        options: MirrorOptions,
    ) -> Result<Mirror> {
        let scope = options.selection.scope(&from.into_path()?)?;
        let (state, states) = watch::channel(State::Starting);
        let task = MirrorTask {
            source: Arc::new(source),
            target: Arc::new(target),
            paths: MirrorPaths::new(to)?,
            settings: Arc::new(Settings { options, scope, ephemeral_warning: Once::new() }),
            state,
        };
        let no_thread = Error::new(OPERATION, &task.paths.copy, ErrorKind::Io);
        let (running, dropped) = oneshot::channel();
        let run = async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                err = task.run() => task.enter(State::Stopped(err)),
            }
        };
        THREAD.spawn(run).map_err(|why| no_thread.with_detail(why))?;
        Ok(Mirror { state: states, _running: running })
    }

    /// Returns what this mirror is doing. For the age of the copy, see [`Status::read`].
    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Returns the current state, and then the latest state after each change. It ends after a final stop.
    pub fn states(&self) -> Updates<State> {
        let mut changes = self.state.clone();
        changes.mark_changed();
        Updates::new(futures::stream::unfold(changes, |mut changes| async move {
            tokio::task::unconstrained(changes.changed()).await.ok()?;
            let state = changes.borrow_and_update().clone();
            Some((state, changes))
        }))
    }

    /// Waits until this mirror has caught up or is a standby. It has no deadline, because a first copy can take long.
    ///
    /// # Errors
    ///
    /// The reason why it has stopped:
    ///
    /// - `BadArguments` if the source is missing or ephemeral, the target is not a mirror's copy, source and target
    ///   overlap, or the source is inside a copy.
    /// - `Config` if the copy was made with other [options](MirrorOptions), or from another path.
    /// - `NoAuth` or `AuthFailed` if it may not read the root of the source subtree, or write the copy.
    /// - `WrongEnsemble` if the root of the source subtree was deleted or replaced, or if source and target overlap
    ///   behind a chroot. To accept a new source, delete `<target>.mirror/state`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn ready(&self) -> Result<()> {
        let mut states = self.states();
        while let Some(state) = states.next().await {
            match state {
                State::Following | State::Standby => return Ok(()),
                State::Stopped(err) => return Err(err),
                State::Starting | State::CatchingUp | State::Waiting(_) => {}
            }
        }
        Err(Error::new(OPERATION, "", ErrorKind::Closed))
    }
}

/// The background task of a `Mirror`.
struct MirrorTask {
    source: Arc<dyn Conn>,
    target: Arc<dyn Conn>,
    paths: MirrorPaths,
    settings: Arc<Settings>,
    state: watch::Sender<State>,
}

/// What one attempt passes on to later ones.
#[derive(Default)]
struct History {
    /// Whether both ensembles have ever accepted the credentials.
    has_connected: bool,
    has_held_lock: bool,
    has_stood_by: bool,
    /// The last session that could copy the source's top node.
    admitted: Option<Session>,
    last_error: Option<ErrorKind>,
}

impl History {
    /// Whether an error of this `kind` ends the mirror.
    fn is_permanent(&self, kind: ErrorKind) -> bool {
        use ErrorKind::*;
        match kind {
            BadArguments | BadData | BadPath | Config | NoCellRoot | UnknownCell | Unsupported => {
                true
            }
            // After a successful start, the ACL of the source's top node may have changed. The next attempt then
            // revokes access to the copy, and a later one may find the node readable again.
            NoAuth => !self.has_held_lock && !self.has_stood_by,
            // A ticket or a certificate that has worked will probably be renewed.
            AuthFailed => !self.has_connected,
            // A reload of the configuration closes a cell's connection, and opens another.
            Closed => self.last_error == Some(Closed),
            _ => false,
        }
    }
}

impl MirrorTask {
    /// Mirrors until an error that no retry can repair.
    async fn run(&self) -> Error {
        let mut pauses = RETRY_BACKOFF;
        let mut history = History::default();
        loop {
            let start = Moment::now();
            let Err(err) = self.attempt(&mut history).await;
            history.has_stood_by |= matches!(*self.state.borrow(), State::Standby);
            if history.is_permanent(err.kind()) {
                return err;
            }
            history.last_error = Some(err.kind());
            self.enter(match err.kind() {
                ErrorKind::WrongEnsemble => State::Stopped(err),
                _ => State::Waiting(err),
            });
            if start.elapsed() > STABLE_AFTER {
                pauses.reset();
            }
            let is_denied = history.last_error == Some(ErrorKind::NoAuth);
            sleep(pauses.next_delay() * if is_denied { DENIAL_FACTOR } else { 1 }).await;
        }
    }

    /// Mirrors in the current sessions until any error. That releases the lock, because a standby may do better.
    async fn attempt(&self, history: &mut History) -> Result<Infallible> {
        let trees = Trees::connect(&self.source, &self.target, &self.paths, &self.settings).await?;
        history.has_connected = true;
        history.last_error = None;
        let claim = Claim::acquire(&trees, || self.enter(State::Standby)).await?;
        let inbox = Arc::new(Inbox::default());
        if let Some(denial) = &claim.denial {
            let is_lost =
                history.admitted.as_ref().is_some_and(|it| it.is_same(&trees.source_session));
            skip_top_node(&trees, &claim, &inbox, is_lost).await?;
            return Err(denial.clone());
        }
        history.admitted = Some(trees.source_session.clone());
        if claim.acls.is_anonymous() && !history.has_held_lock {
            let copy = self.paths.copy.clone();
            reports::send(Level::WARN, move || {
                warn!(target: "zkcells::mirror", %copy,
                    "the mirror has no credentials, so it copies only world-readable nodes, and anyone can write the copy");
            });
        }
        history.has_held_lock = true;

        let mut rounds = Rounds::start(&trees, &claim, &inbox).await?;
        compare::wait_for_position(&trees, claim.record.position, |err| {
            self.enter(State::Waiting(err));
        })
        .await?;
        self.enter(State::CatchingUp);
        tokio::select! {
            biased;
            failed = rounds.run(|| self.enter(State::Following)) => failed,
            failed = requests::receive(&trees, &inbox) => failed,
            failed = compare::run(&trees, &claim, &inbox) => failed,
        }
    }

    /// Publishes and logs `state`, if it is a change.
    fn enter(&self, state: State) {
        let text = state.to_string();
        if self.state.borrow().to_string() == text {
            return;
        }
        let copy = self.paths.copy.clone();
        if matches!(state, State::Standby) {
            // The count is now up to the mirror that holds the lock.
            export_skipped(&copy, 0);
        }
        if matches!(state, State::Waiting(_) | State::Stopped(_)) {
            reports::send(Level::WARN, move || warn!(target: "zkcells::mirror", %copy, "{text}"));
        } else {
            reports::send(Level::INFO, move || info!(target: "zkcells::mirror", %copy, "{text}"));
        }
        self.state.send_replace(state);
    }
}

/// Treats the source's top node as skipped, because the mirror may not copy it.
///
/// No round can run without that node, but its copy must not keep readers that the source has revoked. The node
/// `is_lost` if this session could copy it before.
async fn skip_top_node(trees: &Trees, claim: &Claim, inbox: &Inbox, is_lost: bool) -> Result<()> {
    let mut writer = Writer::new(trees, claim, &inbox.ledger);
    // `Status::skipped` does not count descendants. It is published first, because `revoke` may write nothing.
    writer.record.skipped = 1;
    writer.commit_record().await?;
    let tops = &trees.settings.scope.roots;
    let lost = tops.iter().filter(|_| is_lost).cloned().collect();
    revoke::apply(trees, &claim.acls, &mut writer, tops, &lost).await?;
    Ok(())
}
