//! The environment of a clause, with common assertions.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use zkcells::{
    Auth, Conn, ConnExt as _, Error, ErrorKind, EventKind, Mode, ScopedConn, Session, Stat,
    TreeEvent, TreeWatch, Version, Watch, ZkPath,
};

use super::{CHECK_INTERVAL, Subject, TIMEOUT};
use crate::cells::fresh_root;

/// The environment of a clause: a connection, a fresh root node, and common assertions.
///
/// `Display` shows the connection, for messages.
pub struct Bench {
    /// A connection without credentials.
    pub conn: Arc<dyn Conn>,
    pub(super) subject: Box<dyn Subject>,
    root: ZkPath,
    settle: ZkPath,
}

/// The deadline of calls without their own. Some clauses send hundreds at once, which takes long on a busy machine.
/// It is longer than the limit of a clause, so that a `close` that hangs still fails.
const CALL_TIMEOUT: Duration = CHECK_INTERVAL.saturating_mul(3);

async fn connect(subject: &dyn Subject, auth: Vec<Auth>) -> Result<Arc<dyn Conn>, Error> {
    let conn = subject.connect(auth).await?;
    Ok(Arc::new(ScopedConn::new(conn).with_timeout(CALL_TIMEOUT)))
}

impl Bench {
    /// Connects to `subject` and creates a fresh root node.
    ///
    /// # Panics
    ///
    /// If the connection or the creation fails.
    pub async fn new(subject: impl Subject) -> Bench {
        let conn = match connect(&subject, Vec::new()).await {
            Ok(conn) => conn,
            Err(err) => panic!("no connection to test: {err}: {:?}", err.detail()),
        };
        let home = subject.top().child(&fresh_root());
        let bench = Bench {
            conn,
            subject: Box::new(subject),
            root: home.child("root"),
            settle: home.child("settle"),
        };
        bench.make_all(&bench.root).await;
        bench.make_all(&bench.settle).await;
        bench
    }

    async fn make_all(&self, path: &ZkPath) {
        let mut missing = vec![path.clone()];
        while let Some(parent) = missing.last().and_then(ZkPath::parent) {
            if parent.is_root() {
                break;
            }
            let found = match self.conn.exists(&parent).await {
                Err(err) if err.kind() == ErrorKind::NoCellRoot => None,
                found => self.ok(found),
            };
            if found.is_some() {
                break;
            }
            missing.push(parent);
        }
        for path in missing.iter().rev() {
            match self.conn.create(path, "", Mode::Persistent).await {
                // Other tests create the same parents.
                Err(err) if err.kind() == ErrorKind::NodeExists => {}
                made => drop(self.ok(made)),
            }
        }
    }

    /// The path of `relative` below the root, as text. `relative` is like `/a/b`, or empty for the
    /// root.
    pub fn at(&self, relative: &str) -> String {
        format!("{}{relative}", self.root)
    }

    /// Like [`at`](Self::at), as a checked path.
    pub fn path(&self, relative: &str) -> ZkPath {
        ZkPath::new(self.at(relative)).unwrap()
    }

    /// Opens another session without credentials.
    pub async fn another(&self) -> Arc<dyn Conn> {
        self.ok(connect(&*self.subject, Vec::new()).await)
    }

    /// Opens a session as `user`, whose password is [`password`].
    pub async fn as_user(&self, user: &str) -> Arc<dyn Conn> {
        self.ok(connect(&*self.subject, vec![Auth::digest(user, password())]).await)
    }

    /// Returns the value. An error fails the clause.
    #[track_caller]
    pub fn ok<T>(&self, result: Result<T, Error>) -> T {
        match result {
            Ok(value) => value,
            Err(err) => panic!("{self}: {err}"),
        }
    }

    /// Returns the error, which must be of kind `kind`.
    #[track_caller]
    pub fn refused<T>(&self, result: Result<T, Error>, kind: ErrorKind) -> Error {
        match result {
            Ok(_) => panic!("{self}: succeeded, but must fail with: {kind}"),
            Err(err) => {
                assert_eq!(err.kind(), kind, "{self}: {err}");
                err
            }
        }
    }

    /// Creates a persistent node.
    pub async fn make(&self, relative: &str, data: &str) -> Stat {
        self.ok(self.conn.create(self.at(relative), data, Mode::Persistent).await).1
    }

    /// Sets the data of a node with any version.
    pub async fn set(&self, relative: &str, data: &str) -> Stat {
        self.ok(self.conn.set(self.at(relative), data, Version::Any).await)
    }

    /// Deletes a node with any version.
    pub async fn delete(&self, relative: &str) {
        self.ok(self.conn.delete(self.at(relative), Version::Any).await);
    }

    /// Returns the data of a node as text.
    pub async fn data(&self, relative: &str) -> String {
        let node = self.ok(self.conn.get(self.at(relative)).await);
        String::from_utf8(node.data.to_vec()).unwrap()
    }

    /// Returns the stat of a node, which must exist.
    pub async fn stat(&self, relative: &str) -> Stat {
        match self.ok(self.conn.exists(self.at(relative)).await) {
            Some(stat) => stat,
            None => panic!("{self}: {} does not exist", self.at(relative)),
        }
    }

    /// Whether a node exists.
    pub async fn is_there(&self, relative: &str) -> bool {
        self.ok(self.conn.exists(self.at(relative)).await).is_some()
    }

    /// Returns the session of `conn`.
    pub async fn session(&self) -> Session {
        self.ok(self.conn.session(self.at("")).await)
    }

    /// Waits until the watch fires.
    pub async fn fires(&self, watch: Watch) -> EventKind {
        self.fires_within(TIMEOUT, watch).await
    }

    /// Waits until the watch fires after the next check for expired nodes.
    pub async fn fires_at_the_next_check(&self, watch: Watch) -> EventKind {
        self.subject.advance(2 * CHECK_INTERVAL);
        self.fires_within(CHECK_INTERVAL + TIMEOUT, watch).await
    }

    async fn fires_within(&self, wait: Duration, watch: Watch) -> EventKind {
        let path = watch.path().clone();
        match tokio::time::timeout(wait, watch).await {
            Ok(event) => {
                assert_eq!(event.path, path, "{self}: the event is at another path");
                event.kind
            }
            Err(_) => panic!("{self}: the watch on {path} does not fire"),
        }
    }

    /// Returns the event of a watch that must have fired already.
    #[track_caller]
    pub fn expect_fired(&self, watch: Watch) -> EventKind {
        let path = watch.path().clone();
        match tokio::task::unconstrained(watch).now_or_never() {
            Some(event) => event.kind,
            None => panic!("{self}: the watch on {path} is later than the reply"),
        }
    }

    /// Writes and reads in the session of `conn`. Afterwards, events of earlier changes have
    /// arrived.
    pub async fn settle(&self, conn: &dyn Conn) {
        self.ok(conn.set(&self.settle, "", Version::Any).await);
        self.ok(conn.get(&self.settle).await);
    }

    /// Asserts that a watch of `conn` has not fired.
    pub async fn expect_quiet(&self, watch: &mut Watch) {
        self.settle(&self.conn).await;
        let fired = tokio::task::unconstrained(watch).now_or_never();
        assert_eq!(fired, None, "{self}: fired without a change");
    }

    /// Waits for the next change of the tree watch. Returns its kind, and its path below the root.
    pub async fn next_change(&self, tree: &mut TreeWatch) -> (EventKind, String) {
        match tokio::time::timeout(TIMEOUT, tree.next()).await {
            Ok(Some(TreeEvent::Changed(event))) => {
                let path = event.path.as_str();
                let below = path.strip_prefix(self.root.as_str());
                let below = below.unwrap_or_else(|| panic!("{self}: event for {path}"));
                (event.kind, below.to_string())
            }
            Ok(other) => panic!("{self}: expected a change, got {other:?}"),
            Err(_) => panic!("{self}: the tree watch on {} reports nothing", tree.path()),
        }
    }

    /// Asserts the next changes of the tree watch, in order.
    pub async fn expect_changes(&self, tree: &mut TreeWatch, changes: &[(EventKind, &str)]) {
        for (kind, below) in changes {
            assert_eq!(self.next_change(tree).await, (*kind, below.to_string()), "{self}");
        }
    }

    /// Asserts that a tree watch of `conn` has no event.
    pub async fn expect_tree_quiet(&self, tree: &mut TreeWatch) {
        self.settle(&self.conn).await;
        let changes = tokio::task::unconstrained(tree.next()).now_or_never();
        assert_eq!(changes, None, "{self}: event without a change");
    }
}

impl fmt::Display for Bench {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.conn.fmt(f)
    }
}

impl fmt::Debug for Bench {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bench").field("conn", &self.conn).field("root", &self.root).finish()
    }
}

/// The password of all users in the suite.
pub fn password() -> &'static str {
    "open sesame"
}
