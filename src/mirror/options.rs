//! `MirrorOptions`: what a mirror copies.

use super::nodes::Selection;

/// Which nodes a [`Mirror`](super::Mirror) copies. The default is all nodes that are not ephemeral.
///
/// A copy records these options, and refuses a mirror with different ones. To change them, stop all its mirrors, and
/// delete `<target>.mirror/state`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::mirror::{Mirror, MirrorOptions};
/// use zkcells::{Auth, ConnExt, MemoryEnsemble, Mode, SessionOptions};
/// let global = MemoryEnsemble::from_json(r#"{"/services/locks": ""}"#)?;
/// let service = global.connect();
/// service.create("/services/web1", "10.0.0.1:80", Mode::Ephemeral).await?;
///
/// let site = MemoryEnsemble::new();
/// let target = site.connect_with(SessionOptions::default().with_auth(Auth::digest("mirror", "secret")));
/// let options = MirrorOptions::default().with_ephemerals().with_excluded("locks");
/// let mirror = Mirror::start_with(global.connect(), "/services", target, "/services", options)?;
/// mirror.ready().await?;
/// assert_eq!(site.connect().children("/services").await?.names, ["web1"]);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct MirrorOptions {
    pub(super) selection: Selection,
    pub(super) is_insecure: bool,
    pub(super) source_name: Option<String>,
}

impl MirrorOptions {
    /// Also copies ephemeral nodes, as persistent ones.
    ///
    /// A copied node is deleted after its original. While the site is cut off from the source, it stays, like the last
    /// known endpoints in Consul and Envoy. A copy can therefore show a former member or leader, and must never become
    /// a source.
    ///
    /// If the root of the source subtree is a container, as in Curator's registries, give it a persistent child.
    /// Otherwise ZooKeeper deletes it after its last child, which stops the mirror.
    #[must_use]
    pub fn with_ephemerals(mut self) -> Self {
        self.selection.ephemerals = true;
        self
    }

    /// Leaves out a subtree, and deletes its older copy. `subpath` is relative to the source, as in `locks/old`.
    #[must_use]
    pub fn with_excluded(mut self, subpath: impl Into<String>) -> Self {
        self.selection.exclude.insert(subpath.into());
        self
    }

    /// Runs even if the target's session has no credentials, as `zk sync --follow --insecure` does. Anyone can then write
    /// the copy, and only world-readable nodes are copied.
    ///
    /// Unlike the choice of nodes, this option is not recorded in the copy.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::mirror::{Mirror, MirrorOptions};
    /// let global = zkcells::MemoryEnsemble::from_json(r#"{"/config": ""}"#)?.connect();
    /// let options = MirrorOptions::default().with_credentials_optional();
    /// Mirror::start_with(global, "/config", zkcells::MemoryConn::new(), "/config", options)?.ready().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_credentials_optional(mut self) -> Self {
        self.is_insecure = true;
        self
    }

    /// Stops the mirror with `NoAuth` if the target's session has no credentials. This is the default.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::mirror::{Mirror, MirrorOptions};
    /// let global = zkcells::MemoryEnsemble::from_json(r#"{"/config": ""}"#)?.connect();
    /// let options = MirrorOptions::default().with_credentials_required();
    /// let mirror = Mirror::start_with(global, "/config", zkcells::MemoryConn::new(), "/config", options)?;
    /// assert_eq!(mirror.ready().await.unwrap_err().kind(), zkcells::ErrorKind::NoAuth);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_credentials_required(mut self) -> Self {
        self.is_insecure = false;
        self
    }

    /// Sets [`Status::source`](super::Status::source), for a source whose path means something else in other sites.
    #[doc(hidden)] // For `zk`, which resolves `/zk/local` itself.
    #[must_use]
    pub fn with_source_name(mut self, name: String) -> Self {
        self.source_name = Some(name);
        self
    }
}
