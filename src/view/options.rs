//! Options of a live view (an in-memory copy of a subtree): node filters and size limits.

use std::time::Duration;

use crate::wildcard::Pattern;

/// Selects the nodes of a view and limits its size.
///
/// ```
/// use zkcells::view::ViewOptions;
/// use zkcells::wildcard::Pattern;
/// let options = ViewOptions::default()
///     .with_pattern(Pattern::new("/app/*/state")?)
///     .with_max_nodes(1000);
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct ViewOptions {
    pub(crate) depth: Option<usize>,
    pub(crate) pattern: Option<Pattern>,
    pub(crate) has_descendants: bool,
    pub(crate) max_nodes: usize,
    pub(crate) max_bytes: usize,
    pub(crate) reread_every: Option<Duration>,
}

impl Default for ViewOptions {
    fn default() -> Self {
        ViewOptions {
            depth: None,
            pattern: None,
            has_descendants: false,
            max_nodes: 1_000_000,
            max_bytes: 512 << 20,
            reread_every: None,
        }
    }
}

impl ViewOptions {
    /// Sets how many levels below its path a view has; 0 is only the node itself. The default has no limit.
    #[must_use]
    pub fn with_depth(mut self, depth: usize) -> Self {
        self.depth = Some(depth);
        self
    }

    /// Keeps only nodes that match this pattern. The pattern is an absolute path, not relative to the view.
    #[must_use]
    pub fn with_pattern(mut self, pattern: Pattern) -> Self {
        self.pattern = Some(pattern);
        self
    }

    /// Also keeps the descendants of the nodes that match the pattern.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::view::{TreeView, ViewOptions};
    /// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/app/web1/state": "up"}"#)?.connect();
    /// let options = ViewOptions::default().with_pattern("/app/web*".parse()?).with_descendants();
    /// let view = TreeView::new(conn, "/app", options)?;
    /// view.ready().await?;
    /// assert!(view.get("/app/web1/state").is_some());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_descendants(mut self) -> Self {
        self.has_descendants = true;
        self
    }

    /// Ends the view with `TooLarge` if it has more nodes than this; by default 1,000,000.
    #[must_use]
    pub fn with_max_nodes(mut self, nodes: usize) -> Self {
        self.max_nodes = nodes;
        self
    }

    /// Ends the view with `TooLarge` if its paths and data have more bytes than this; by default
    /// 512 MiB.
    #[must_use]
    pub fn with_max_bytes(mut self, bytes: usize) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Sets how often to read all nodes again, which bounds the delay of changes that ZooKeeper does not report.
    /// By default, a view [checks one node at a time](super#what-a-view-shows).
    #[must_use]
    pub fn with_reread_every(mut self, interval: Duration) -> Self {
        self.reread_every = Some(interval);
        self
    }
}
