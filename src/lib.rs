//! One tree over many ZooKeeper ensembles.
//!
//! Large deployments run many ZooKeeper ensembles, one *cell* for each site, and a global cell that spans them
//! all. This crate makes them one tree: `/zk/<cell>/…` names a node anywhere, `/zk/local/…` means the cell that
//! this process runs in, `/zk/global/…` the cell that spans sites.
//!
//! # A tour
//!
//! A configuration lists the cells; a [`MetaConn`] connects to all of them. The cells of this
//! example are in memory, so it runs without servers.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells::prelude::*;
//!
//! let cells = Cells::builder()
//!     .cell("nyc", "memory:")
//!     .cell("sjc", "memory:")
//!     .local_cell("nyc")
//!     .build()?;
//! let conn = MetaConn::new(cells);
//!
//! // Operations are methods of `ConnExt`. A path is a string, checked at the call.
//! conn.create("/zk/local/motd", "hello", Mode::Persistent).await?;
//! let (node, watch) = conn.get_watch("/zk/nyc/motd").await?;
//! conn.set("/zk/nyc/motd", "bye", Version::Exact(node.stat.version)).await?;
//! assert_eq!(watch.await.path, "/zk/nyc/motd");
//!
//! // Code branches on the kind of an error; its text is one human-readable line.
//! let err = conn.get("/zk/sjc/motd").await.unwrap_err();
//! assert_eq!(err.kind(), ErrorKind::NoNode);
//! assert_eq!(err.to_string(), "get /zk/sjc/motd: no such node");
//!
//! // Whole trees, wildcards over all cells, and compare-and-set with retries.
//! for tablet in ["/zk/nyc/vt/tablets/1", "/zk/sjc/vt/tablets/2"] {
//!     tree::create_all(&conn, tablet, "", Mode::Persistent).await?;
//! }
//! let matches = wildcard::resolve(&conn, "/zk/*/vt/tablets/*").await?;
//! assert_eq!(matches.found, ["/zk/nyc/vt/tablets/1", "/zk/sjc/vt/tablets/2"]);
//! conn.retry_change("/zk/nyc/count", Mode::Persistent, |node| {
//!     let count = node.map_or(0, |node| node.data.len());
//!     Ok(Some("x".repeat(count + 1)))
//! })
//! .await?;
//! conn.close().await?;
//! # Ok(()) }
//! ```
//!
//! # What most programs need
//!
//! | to do this | use |
//! |---|---|
//! | read the configuration | [`Cells::from_env`] |
//! | connect to all cells | [`MetaConn`] |
//! | read, write and watch a node | [`ConnExt`] |
//! | handle an error | [`Error::kind`] |
//! | create, read or delete a subtree | [`tree::create_all`], [`tree::read()`], [`tree::remove_all`] |
//! | read a subtree with its stats and ACLs, or compare two subtrees | [`tree::scan()`], [`tree::diff()`] |
//! | change a node that others change, too | [`ConnExt::retry_change`] |
//! | find nodes in all cells, or read their data | [`wildcard::resolve`], [`wildcard::read`] |
//! | keep such nodes in memory | [`view::watch`] |
//! | keep a read-only copy of a subtree in another cell | [`mirror::Mirror`] |
//! | take a lock | [`recipes::Lock`] |
//! | elect a leader | [`recipes::Election`] |
//!
//! # Where to look for the rest
//!
//! | topic | items |
//! |---|---|
//! | operations | [`ConnExt`], on any [`Conn`]; [`Error`] and [`ErrorKind`] |
//! | connections | [`ZkConn`] (one ensemble), [`MetaConn`] (all cells), [`GlobalConn`] (a subtree and its copies), [`MemoryConn`] (for tests), [`CachedConn`], [`MountedConn`], [`ScopedConn`] (timeouts), [`ConnCache`] |
//! | configuration | [`cells`], [`SessionOptions`], [`Auth`], [`Tls`] |
//! | many nodes | [`tree`] (create, delete, scan, diff), [`wildcard`], [`view`] |
//! | copies, renames, and changes of many cells by a plan | the crate `zkcells-change` |
//! | global data that each site reads locally | [`mirror`], [`GlobalConn`] |
//! | coordination | [`change`]; [`recipes`]: locks, read-write locks, semaphores, elections, barriers, queues, counters, groups, typed nodes, shard locks, PID nodes, fenced registers |
//! | service discovery | [`naming`] |
//! | backups, and the data directories of servers | the crate `zkcells-data` |
//! | your own connections | [`Conn`], [`conn::plumbing`] |
//! | logs and metrics | [`telemetry`] |
//! | tests | [`MemoryConn`] and [`fault`], [`MetaConn::with_conn`]; the crate `zkcells-test-server` |
//!
//! SemVer covers only this crate, and not the crates `zkcells-*`.
//!
//! # Features
//!
//! | feature | what it adds |
//! |---|---|
//! | `cache` (default) | [`CachedConn`] |
//! | `sasl` (default) | SASL authentication with DIGEST-MD5 |
//! | `tls` | TLS connections with PEM files, on `ring`: see [`Tls`]; needs a C compiler |
//! | `key-stores` | `tls` with PKCS12 and JKS files, and with encrypted keys |
//! | `tls-aws-lc-rs` | all of `key-stores`, on `aws-lc-rs` and without `ring` |
//! | `dns-srv` | addresses such as `dns-srv://zk.example`: see [`Hosts`] |
//! | `kerberos` | [`Auth::kerberos`]; building it needs the Debian packages `libkrb5-dev` and `libclang-dev` |
//!
//! If your program already has rustls with its default provider, `aws-lc-rs`, choose `tls-aws-lc-rs`. With both providers
//! in one program, rustls's `ClientConfig::builder()` panics until you install a default, which zkcells never does.
//!
//! [`promises`] describes what each operation guarantees under each fault, and [`limits`] lists the rare exceptions.

#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod cells;
/// The options and the result of [`ConnExt::retry_change`], which updates a node that several clients write.
pub mod change {
    pub use crate::conn::change::{ChangeOptions, Changed};
}
pub mod conn;
mod global;
#[doc(hidden)]
pub mod internal;
pub mod mirror;
mod model;
pub mod naming;
pub mod null {
    //! Null data, which ZooKeeper distinguishes from empty data.
    //!
    //! Java clients create nodes with null data, and some of them fail on empty data in its place. Most
    //! programs need not care: here, null is empty [`Bytes`](crate::Bytes) that [`is_null`] recognizes. So exact copies
    //! keep it, and all other code sees empty data.
    //!
    //! Sessions with servers keep null only if [`SessionOptions::with_null_data`](crate::SessionOptions::with_null_data)
    //! is set. Otherwise they read and write empty data.
    //!
    //! ```
    //! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    //! use zkcells::{ConnExt, MemoryConn, Mode, null};
    //! let conn = MemoryConn::new();
    //! conn.create("/brokers", null::data(), Mode::Persistent).await?;
    //! let node = conn.get("/brokers").await?;
    //! assert!(node.data.is_empty() && null::is_null(&node.data));
    //! assert!(!null::is_null(b"") && !null::is_same(&node.data, b""));
    //! assert_eq!(null::to_option(node.data), None);
    //! # Ok(()) }
    //! ```

    pub use crate::model::null::{data, is_null, is_same, to_option};
}
// The first definition of a link wins, so these pages link to the API here, and to its source in the manual.
#[doc = include_str!("manual_links.md")]
#[doc = include_str!("../etc/docs/promises.md")]
pub mod promises {}
#[doc = include_str!("manual_links.md")]
#[doc = include_str!("../etc/docs/limits.md")]
pub mod limits {}
/// The traits and types that nearly every program needs: `use zkcells::prelude::*`.
pub mod prelude {
    #[doc(no_inline)]
    pub use crate::{
        Cells, Conn, ConnExt, ErrorKind, MetaConn, Mode, Version, ZkPath, recipes, tree, view,
        wildcard,
    };
}
pub mod recipes;
mod runtime;
#[cfg(test)]
mod spy;
// For the source that `spy` shares with the testkit.
#[cfg(test)]
extern crate self as zkcells;
pub mod telemetry;
pub mod tree;
pub mod view;
/// What only programs that come from Vitess's package `go/zk`, or run beside Vitess, need.
///
/// To share a lock with a current release, see [`Layout`](crate::recipes::Layout#locks-of-todays-vitess). The guide
/// "Migrating from other tools" lists the differences of the command `zk`.
///
/// # Where the configuration differs
///
/// - The whole file is validated, so an empty or invalid address is an error even in a cell that you do not use. So is
///   a key that is not a cell's name, such as `_comment`, and `global` beside `<cell>-global`.
/// - No cell can be named `local`, as one is in Vitess's sample file. Give it another name and `"root": "/zk/local"`,
///   and set `ZK_CLIENT_LOCAL_CELL` to that name. That variable cannot be `global`.
/// - The local cell is the longest configured cell that the host name starts with, in whole words and numbers. If the
///   host name has no dash, Vitess takes its first two characters. So the host `nydb12` is in the cell `ny` only for
///   Vitess, and if `pa` and `pa1` are both cells, the host `pa1` is in `pa` for Vitess, but in `pa1` here.
///
/// # Where the behaviour differs
///
/// - A lock does not outlive its process, and dropping its guard releases it.
/// - A PID node does not replace an old node, unless you choose `PidPolicy::Replace`.
/// - A leader keeps leading if another client writes `leader`. `Election::run` restores that node if it is deleted or
///   cleared, but `campaign` and `zk elect` do not. While the node has foreign data, no new leader is elected.
/// - `wildcard::resolve` returns only nodes that exist. Vitess returns literal paths unchecked. Unreachable cells are
///   listed beside the result, which is an error only if no cell replies. `{a,b}` matches `a` or `b`, unless you use
///   `wildcard::escape`. `**` and `[!` are errors.
/// - `tree::walk` returns full paths, whereas `ChildrenRecursive` returns relative ones.
/// - A `create` below `/zk/local` returns a path with `local`, not with the cell's name.
/// - A `QueueLock` records the turn in the queue's node, so it refuses a node that has other data.
/// - Cell names may contain `-`.
/// - A trailing slash is `BadPath`, except in a sequential `create`.
/// - The prefix is always `/zk`. `MountedConn` shows a cell without it.
/// - `tree::put` always creates missing parents, whereas `retry_change` never does. Both refuse ephemeral modes.
/// - `remove_all` ignores versions; `remove_all_if` takes an expected version.
/// - A `GlobalConn` covers one subtree of one source ensemble, which [mirrors](crate::mirror) copy to the others. The
///   copies are read-only, have their own paths and versions, and by default lack ephemeral nodes. Reads use only the
///   source, unless you call `with_compared_reads`.
pub mod vitess {
    pub use crate::cells::subprocess::Subprocess;
    pub use crate::model::{PERM_DIRECTORY, PERM_FILE, is_directory};
    pub use crate::recipes::common::topo_owner::TopoOwner;
    pub use crate::recipes::common::topo_paths::check_not_topo_lock;
}
pub mod wildcard;

#[doc(no_inline)]
pub use bytes::Bytes;
pub use cells::{Address, Cells, CellsBuilder};
#[cfg(feature = "cache")]
pub use conn::cached::{CacheOptions, CachedConn, CachedReply};
#[doc(hidden)] // A test hook.
pub use conn::intercept::Intercept;
pub use conn::meta::MetaConn;
pub use conn::meta::pool::ConnCache;
pub use conn::mounted::MountedConn;
pub use conn::options::SessionOptions;
pub use conn::scoped::ScopedConn;
pub use conn::zk::ZkConn;
pub use conn::{Call, Conn, ConnExt, MemoryConn, MemoryEnsemble, Pending};
pub use global::GlobalConn;
pub use model::{
    Acl, Auth, BoxError, CellName, CellState, Children, CreateOptions, DEFAULT_TIMEOUT, Error,
    ErrorKind, Event, EventKind, Failed, Hosts, Identity, IntoDeadline, IntoPath, Lease, Loss,
    Mode, Moment, Multi, MultiOp, MultiReply, Node, Partial, Perms, Read, ReadReply, Result,
    Secret, Session, SessionState, Stat, StorePassword, Tls, TreeEvent, TreeWatch, Updates,
    Version, Watch, ZkPath, fault,
};

/// The examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

#[cfg(doctest)]
#[doc = include_str!("../etc/docs/recipes.md")]
mod recipes_guide {}

#[cfg(all(doctest, feature = "cache"))]
#[doc = include_str!("../etc/docs/outages.md")]
mod outages_guide {}
