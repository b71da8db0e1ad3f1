//! Live views: in-memory copies of subtrees, kept current by recursive watches.
//!
//! A [`TreeView`] has all nodes of a subtree in memory. Reading them needs no request. [`watch`]
//! returns a [`WildcardView`] of the nodes that match a pattern, such as `/zk/*/vt/tablets/*`, while cells are added,
//! removed, or cannot be reached. [`watch_json`] also decodes them.
//!
//! Both report [`Change`]s. The first changes list the current nodes, and later ones describe each difference, so
//! applying them to an empty map reproduces the view. The nodes of an unreachable cell stay in the view, and are not
//! reported as deleted.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells::view::{self, Change, ViewOptions};
//! use zkcells::{Cells, MetaConn, Mode, tree};
//!
//! let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build()?;
//! let conn = MetaConn::new(cells);
//! tree::create_all(&conn, "/zk/nyc/tablets/1", "a", Mode::Persistent).await?;
//!
//! let tablets = view::watch(conn.clone(), "/zk/*/tablets/*", ViewOptions::default())?;
//! tablets.ready().await?;
//! assert_eq!(tablets.get("/zk/nyc/tablets/1").unwrap().data, "a");
//!
//! let mut changes = tablets.changes();
//! tree::create_all(&conn, "/zk/sjc/tablets/2", "b", Mode::Persistent).await?;
//! while let Some(change) = changes.next().await {
//!     if matches!(change, Change::Created(path, _) if path == "/zk/sjc/tablets/2") {
//!         break;
//!     }
//! }
//! assert_eq!(tablets.nodes().found.len(), 2);
//! # Ok(()) }
//! ```
//!
//! Views run on a thread of this crate, so they stay current while the caller's runtime is idle, blocked or gone.
//! Only under Tokio's paused clock do they run on the caller's runtime.
//!
//! # What a view shows
//!
//! After a change, the node is read again, so a view shows the newest state and may skip states before it. A node that
//! was deleted and created again is reported as a deletion and a creation. When changes may have been missed, for
//! example during a reconnect, the whole subtree is read again, and the differences are reported.
//!
//! ZooKeeper sends no event when an ACL changes, or when a node changes that the session may not read. To find these
//! changes, views check their nodes one at a time, with one `exists` about every 10 s for all views of a session
//! together. Every second check goes to the root of a view, and also finds new children of that root. **Checking 1,000
//! nodes therefore takes over five hours.** If you need a shorter bound, use [`ViewOptions::with_reread_every`].
//!
//! If a check shows that the children of a node have changed, the view lists them again, unless it already has them all
//! and the last change was a create.
//!
//! A view is not a consistent snapshot. It lags behind the servers, even behind the writes of its own
//! connection, and can show part of a `multi`.
//!
//! The fields of a [`Stat`](crate::Stat) that describe children or the ACL date from the last read of the node.
//!
//! # Faults
//!
//! - While its cell is unreachable, or a certificate is unreadable or rejected, a view reports `Down` and keeps trying.
//!   Other cells are not affected.
//! - Silent servers are noticed only after two fifths of the session timeout. Until then, only the view's
//!   [`age`](TreeView::age) shows the outage.
//! - A view that has found nodes that it may not read reports `Partial` instead of `Live`. It tries them again every
//!   10 s. A view of `tablets/*/action` stays `Live` despite an unreadable tablet, because it never lists a tablet's
//!   children. A view of `tablets/*/{action,state}` does list them, so it reports `Partial`.
//! - After a session expiry, all nodes are read again in the new session.
//! - A consumer that is too slow gets a `Reset`, and then all nodes again.
//! - If the task of a view panics, for example in your own `Conn`, the view reports `Ended`.
//! - A view reports unreadable nodes (`Partial`), unknown cells and server errors through `ready()` and in its changes.
//! - Views and `Election::observe` report an outage as soon as the connection detects it. `ZkConn` says how long that
//!   takes if a server is silent.
//! - If an outage begins just after its first read, `TypedNode::follow` waits for the cell even without a time limit.
//! - A view's `age()` counts from the server's last reply, not from the detection of an outage.

mod cells;
mod changes;
mod checks;
mod filter;
mod json_view;
mod nodes;
mod options;
mod read;
mod stat_checks;
pub(crate) mod task;
mod tree_view;
mod updater;
mod watch;

pub use changes::{Change, State};
pub use json_view::{JsonView, watch_json};
pub use nodes::Snapshot;
pub use options::ViewOptions;
pub use tree_view::TreeView;
pub use watch::{WildcardView, watch};
