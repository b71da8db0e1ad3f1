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
//! use zkcells::{Cells, Conn, ConnExt, ErrorKind, MetaConn, Mode, Version};
//! use zkcells::{change, tree, wildcard};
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
//! change::retry_change(&conn, "/zk/nyc/count", Mode::Persistent, |node| {
//!     let count = node.map_or(0, |node| node.data.len());
//!     Ok(Some("x".repeat(count + 1)))
//! })
//! .await?;
//! conn.close().await?;
//! # Ok(()) }
//! ```
//!
//! # Where to look
//!
//! | topic | items |
//! |---|---|
//! | operations | [`ConnExt`], on any [`Conn`]; [`Error`] and [`ErrorKind`] |
//! | connections | [`ZkConn`] (one ensemble), [`MetaConn`] (all cells), [`GlobalConn`] (a replicated cell), [`MemoryConn`] (for tests), [`CachedConn`], [`MountedConn`], [`WithTimeout`], [`ConnCache`] |
//! | configuration | [`cells`], [`SessionOptions`], [`Auth`], [`Tls`] |
//! | many nodes | [`tree`], [`wildcard`], [`view`] |
//! | copies, renames, and changes of many cells by a plan | the crate `zkcells-change` |
//! | coordination | [`change`]; [`recipes`]: locks, read-write locks, semaphores, elections, barriers, queues, counters, groups, typed nodes, shard locks, PID nodes, fenced registers |
//! | service discovery | [`naming`] |
//! | backups, and the data directories of servers | the crate `zkcells-data` |
//! | tests | [`MemoryConn`] and [`fault`], [`MetaConn::with_conn`], [`Intercept`]; the crates `zkcells-server` (a test server) and `zkcells-testkit` |
//!
//! # Logs and metrics
//!
//! Connections to servers report through [`tracing`](https://docs.rs/tracing) and
//! [`metrics`](https://docs.rs/metrics). Install a subscriber and a recorder to see the reports. They never
//! contain data or secrets. Paths appear only in debug events, except in warnings of recipes and in
//! `leases lost`, so that the owner of the nodes can find them. The field `cell` is the name in the
//! configuration. For a connection without a configuration it is [`SessionOptions::with_label`], or else the
//! list of servers. If cells share a session ([`ConnCache`]), its events and gauges have the name of the cell
//! that opened it; operations are counted for each cell.
//!
//! | target | level | events |
//! |---|---|---|
//! | `zkcells::conn::zk` | warn | `cell lost`, when no server has replied for 2 s; `cell not reached yet`, after the first failed dial; `cell still unreachable`, when the reason changes to a failure of authentication or TLS; `session expired`; `session timeout shortened`; `read-only session`; `leases lost` |
//! | | info | `cell back`; `server silent`, when the session leaves a server that does not reply; `session opened`, `session closed` |
//! | | debug | `dialling`, `dial failed`, `disconnected`, `attached again`, `retrying`, `outcome resolved` (`applied`, `not applied`, `unknown`) |
//! | | trace | `request`, with its `path` on the server, `result` and `took_ms` |
//! | `zkcells::conn::global` | info | `replicator stopped`, with the reason |
//! | `zkcells::conn::meta` | info, warn | `configuration reloaded`; `reload failed`, once for each reason |
//! | `zkcells::recipes` | warn | `lock names differ`, with the lock's `path` and a `warning`: see [`recipes::LockNames`]; `member data overwritten`; `last good value kept`, with the `reason` |
//! | `zkcells` | warn | `reports dropped`, when the subscriber is too slow |
//!
//! Their fields are `cell`, `session` (in hexadecimal), `op`, and details of the event:
//! `generation`, `timeout_ms`, `away_ms`, `server`, `reason`, `outcome`, `paths`, `quorum` (its number in a
//! replicated cell).
//!
//! A subscriber may block: events of connections reach it on a separate thread. A recorder must not block: its
//! counters run on the thread of all sessions. The crate `zookeeper-client`, which this crate uses, logs
//! nothing once there is a subscriber. If your process logs through the crate `log` instead, filter the target:
//! `RUST_LOG=info,zookeeper_client=off`.
//!
//! | metric | labels | meaning |
//! |---|---|---|
//! | `zkcells_sessions_connected`, `zkcells_sessions_disconnected` | `cell` | gauges: sessions that are connected to a server, and sessions that currently are not |
//! | `zkcells_sessions_opened_total` | `cell` | opened sessions |
//! | `zkcells_watches` | `cell` | gauge: active watches, tree watches included |
//! | `zkcells_operations_ok_total`, `…_refused_total` | `cell`, `op` | operations that a server performed, or rejected, for example with `NoNode` |
//! | `zkcells_operations_not_sent_total`, `…_unknown_total` | `cell`, `op` | operations that no server received, and operations whose reply was lost or late |
//! | `zkcells_operation_seconds` | `cell`, `op` | histogram: from the call to the server's reply, queueing and dials included |
//! | `zkcells_retries_total` | `cell`, `op` | operations sent again |
//! | `zkcells_replica_lag_seconds`, `…_changes`, `zkcells_quorum_ok` | `cell`, `quorum` | gauges of a replicated cell, updated every 15 s: see [`replication::EnsembleStatus`] |
//! | `zkcells_failover_ready` | `cell` | gauge of a replicated cell, updated every 15 s: 1 if [a failover](GlobalConn::plan_failover) would succeed without accepting a loss |
//!
//! Install the recorder before the first connection is made, because handles are created once. A
//! `read_many` counts as the requests that it needs.
//!
//! # Features
//!
//! | feature | what it adds |
//! |---|---|
//! | `cache` (default) | [`CachedConn`] |
//! | `sasl` (default) | SASL authentication with DIGEST-MD5 |
//! | `tls` | TLS connections with PEM files: see [`Tls`]; needs a C compiler |
//! | `key-stores` | `tls` with PKCS12 and JKS files, and with encrypted keys |
//! | `dns-srv` | addresses such as `dns-srv://zk.example`: see [`Hosts`] |
//! | `kerberos` | [`Auth::kerberos`]; building it needs the Debian packages `libkrb5-dev` and `libclang-dev` |
//! | `unstable` | building blocks for servers and tools, which any release may change |
//!
//! [`promises`] says what each operation guarantees under each fault,
//! and [`replication`] how one tree is kept on several ensembles.

#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(
    not(feature = "unstable"),
    allow(dead_code, unreachable_pub, reason = "only `unstable` exports some items")
)]

pub mod cells;
/// Updates a node that several clients write: read, compute, compare-and-set, and retry on conflict.
pub mod change {
    pub use crate::conn::change::{ChangeOptions, Changed, retry_change};
}
pub mod conn;
mod model;
pub mod naming;
#[doc = include_str!("../etc/docs/promises.md")]
pub mod promises {}
pub mod recipes;
mod runtime;
#[cfg(any(test, feature = "unstable"))]
mod spy;
#[cfg(feature = "unstable")]
pub mod unstable;
#[doc = include_str!("../etc/docs/replication.md")]
pub mod replication {
    pub use crate::conn::global::{
        EnsembleStatus, Existing, Lag, Progress, Promotion, PromotionPlan, Replicate, Risk,
        RiskKind, Role, Setup,
    };
}
pub mod tree;
pub mod view;
pub mod wildcard;

#[doc(no_inline)]
pub use bytes::Bytes;
pub use cells::{Address, CellConfig, Cells, CellsBuilder, Reads, Replicas, Require, Subprocess};
#[cfg(feature = "cache")]
pub use conn::cached::{CacheOptions, CachedConn, CachedReply};
pub use conn::global::{GlobalConn, GlobalOptions};
pub use conn::meta::MetaConn;
pub use conn::meta::pool::ConnCache;
pub use conn::mounted::MountedConn;
pub use conn::options::SessionOptions;
pub use conn::order::Reorderable;
pub use conn::timeout::WithTimeout;
pub use conn::zk::ZkConn;
pub use conn::{
    Conn, ConnExt, Intercept, LocalSessions, MemoryConn, MemoryEnsemble, MemorySnapshot, Pending,
};
pub use model::{
    Acl, Auth, BoxError, CellName, Children, CreateOptions, DEFAULT_TIMEOUT, Error, ErrorKind,
    Event, EventKind, Failed, Hosts, Identity, IntoDeadline, IntoPath, Lease, Loss, Mode, Moment,
    Multi, MultiOp, MultiReply, Node, Partial, Perms, Read, ReadReply, Result, Secret, Session,
    SessionState, Stat, StorePassword, Tls, TreeEvent, TreeWatch, Updates, Version, Watch, ZkPath,
    fault, is_directory, null,
};

/// The examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}
