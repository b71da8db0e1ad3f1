//! Clients of one ensemble, one of them behind a proxy that injects faults.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::StreamExt as _;
use futures::{FutureExt as _, stream};
use tokio::time::timeout;
use zkcells::{
    Acl, Conn as _, ConnExt as _, Error, ErrorKind, Mode, Perms, Read, ReadReply, Session,
    SessionOptions, Version, ZkConn, ZkPath, tree,
};

use super::until;
use crate::cells::fresh_root;
use crate::proxy::{FaultProxy, ProxyCounts};

/// The session timeout of clients that lose their session.
pub const TIMEOUT: Duration = Duration::from_secs(6);
/// The session timeout of clients that keep their session, however busy the machine is.
pub const PATIENT: Duration = Duration::from_secs(20);
/// The additional time that servers need to expire a session: two ticks, and a busy machine.
pub const GRACE: Duration = Duration::from_secs(8);

/// Three clients, and a path for the recipe that they use.
pub struct Clients {
    pub proxy: FaultProxy,
    /// The client behind the proxy.
    pub faulty: Arc<ZkConn>,
    pub healthy: Arc<ZkConn>,
    pub third: Arc<ZkConn>,
    /// The path of the recipe, in a new directory.
    pub path: String,
    /// The directory of the nodes that the recipe creates.
    pub dir: String,
}

impl Drop for Clients {
    /// A contender or a deletion can outlive its case. It would dial the port of the proxy forever, and open
    /// a session through a later proxy that gets this port.
    fn drop(&mut self) {
        drop(self.faulty.close());
    }
}

/// Connects to an ensemble.
pub async fn connect(addrs: &str, session_timeout: Duration) -> Arc<ZkConn> {
    super::enforce_invariants();
    let options = SessionOptions::default().with_session_timeout(session_timeout);
    Arc::new(ZkConn::connect(addrs, options).await.unwrap())
}

impl Clients {
    /// Connects one client to `server` through a proxy, and the others to `healthy`.
    pub async fn new(
        name: &str,
        server: &str,
        healthy: &str,
        session_timeout: Duration,
    ) -> Clients {
        let proxy = FaultProxy::start(server).await.unwrap();
        let addr = proxy.addr();
        let (faulty, healthy, third) = tokio::join!(
            connect(&addr, session_timeout),
            connect(healthy, PATIENT),
            connect(healthy, PATIENT)
        );
        let root = format!("/{}", fresh_root());
        healthy.create(&root, "", Mode::Persistent).await.unwrap();
        let path = format!("{root}/{name}");
        Clients { proxy, faulty, healthy, third, dir: path.clone(), path }
    }

    /// Lets the client behind the proxy see all earlier writes, and clears the log of the proxy.
    pub async fn settle(&self) {
        self.faulty.sync(&self.path).await.unwrap();
        self.proxy.clear_log();
    }

    /// The session of the client behind the proxy.
    pub async fn session(&self) -> Session {
        self.faulty.session("/").await.unwrap()
    }

    /// Returns a future that ends when the servers have expired that session.
    pub async fn session_end(&self) -> BoxFuture<'static, ()> {
        let marker = format!("{}-session", self.path);
        self.faulty.create(&marker, "", Mode::Ephemeral).await.unwrap();
        let healthy = self.healthy.clone();
        async move {
            let is_gone = || async {
                healthy.sync(&marker).await.unwrap();
                healthy.exists(&marker).await.unwrap().is_none()
            };
            until("the end of the session", is_gone).await;
        }
        .boxed()
    }

    /// Reports to the client behind the proxy that its session has expired, until the client knows it.
    ///
    /// The client ignores a reply that is too late, and connects again.
    pub async fn fake_expiry(&self) {
        let session = self.session().await;
        for n in 1.. {
            self.proxy.fake_expiry();
            self.proxy.until(|counts| counts.false_expirations >= n).await;
            if timeout(Duration::from_secs(3), session.lost()).await.is_ok() {
                return;
            }
        }
    }

    /// Fails if no fault has affected a request.
    pub fn assert_faults(&self, has_happened: impl Fn(&ProxyCounts) -> bool) {
        let counts = self.proxy.fault_counts();
        assert!(has_happened(&counts), "the fault affected no request: {counts:?}");
    }

    /// The ephemeral nodes of a session in the directory of the recipe.
    pub async fn nodes_of(&self, session: i64) -> Vec<ZkPath> {
        // The session may be connected to another server.
        self.healthy.sync(&self.dir).await.unwrap();
        let paths = match tree::walk(&self.healthy, &self.dir).await {
            Err(err) if err.kind() == ErrorKind::NoNode => Vec::new(),
            found => found.unwrap(),
        };
        let found = self.healthy.read_many(paths.iter().cloned().map(Read::Exists)).await.unwrap();
        let is_owned = |found: &Result<ReadReply, Error>| matches!(found, Ok(ReadReply::Exists(Some(stat))) if stat.ephemeral_owner == session);
        let all = paths.into_iter().zip(found);
        all.filter(|(_, found)| is_owned(found)).map(|(path, _)| path).collect()
    }

    /// Waits until a session has no node in the directory of the recipe.
    pub async fn until_no_nodes_of(&self, session: i64) {
        let are_gone = || async { self.nodes_of(session).await.is_empty() };
        until("the end of the nodes", are_gone).await;
    }

    /// Allows all clients only `perms` in the directory of the recipe.
    pub async fn restrict(&self, perms: Perms) {
        let acl = vec![Acl::world(perms)];
        self.third.set_acl(&self.dir, acl.clone(), Version::Any).await.unwrap();
        // Servers apply the change at different times. One of these clients is connected to the leader.
        let is_applied = || async { self.faulty.acl(&self.dir).await.unwrap().0 == acl };
        until("the ACL", is_applied).await;
    }
}

/// The number of cases that run at the same time. More would test the machine.
const AT_ONCE: usize = 40;

/// Runs named cases concurrently, and reports all that fail.
pub async fn run_concurrently(cases: Vec<(String, BoxFuture<'static, ()>)>) {
    let count = cases.len();
    let failed: Vec<String> = stream::iter(cases)
        .map(|(name, case)| async move { Some(format!("{name}: {}", panic_of(case).await?)) })
        .buffer_unordered(AT_ONCE)
        .filter_map(std::future::ready)
        .collect()
        .await;
    assert!(failed.is_empty(), "{} of {count} cases:\n{}", failed.len(), failed.join("\n"));
    println!("{count} cases");
}

/// The message of a case that panics.
async fn panic_of(case: BoxFuture<'static, ()>) -> Option<String> {
    let panic = tokio::spawn(case).await.err()?.into_panic();
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
    Some(text.unwrap_or_default())
}
